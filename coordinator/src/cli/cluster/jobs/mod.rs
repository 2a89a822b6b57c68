//! Implements `obelysk job`, with which a client manages its own jobs and an administrator
//! everyone's. `job show` and `job logs` are in `monitor`.

pub mod args;
mod fetch;
pub(super) mod listing;

use super::access::AccessArgs;
use super::admin_client::AdminClient;
use super::args::AdminArgs;
use super::local_cluster::runtime;
use super::monitor::job::{self, find_job};
use super::monitor::observe::is_finished;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use args::JobCommand;
use listing::ListedJob;
use obelysk_node::service::ServiceError;
use obelysk_protocol::wire::{JobCancel, JobEntry, Message};
use obelysk_sdk::Error;
use obelysk_sdk::error::ClusterError;
use std::collections::BTreeSet;
use std::time::Duration;

/// Runs `job …`.
pub fn run(out: &Out, home: &Home, command: JobCommand) -> Result<(), Failure> {
    match command {
        JobCommand::List { all, access } => {
            listing::print(out, &list(out, home, &access)?, all);
            Ok(())
        }
        JobCommand::Wait {
            id,
            timeout,
            access,
        } => {
            let timeout = timeout.map(Duration::from_secs);
            let status = access.cluster(out, home)?.wait(id, timeout)?;
            out.field("job", status.id);
            let job = ListedJob::from(status);
            out.json(&job.json());
            out.field("done", job.summary());
            Ok(())
        }
        JobCommand::Fetch(args) => fetch::run(out, home, &args),
        JobCommand::Cancel { id, access } => cancel(out, home, &id, &access),
        JobCommand::Show { id, credential } => {
            job::show(out, home, &id, &credential.for_request(home)?)
        }
        JobCommand::Logs {
            id,
            follow,
            credential,
        } => job::logs(out, home, &id, follow, &credential.for_request(home)?),
    }
}

/// Returns the jobs, with unfinished ones first and the newest first within each group.
fn list(out: &Out, home: &Home, access: &AccessArgs) -> Result<Vec<ListedJob>, Failure> {
    let mut statuses = match access.cluster(out, home)?.jobs() {
        Ok(statuses) => statuses,
        Err(error) => {
            let entries = admin_list(home, admin_of_earlier_release(home, access, error)?)?;
            return Ok(entries.into_iter().map(ListedJob::from).collect());
        }
    };
    statuses.reverse();
    statuses.sort_by_key(|status| status.state.has_ended());
    let retained: BTreeSet<_> = statuses.iter().map(|status| status.id.0).collect();
    let mut jobs: Vec<_> = statuses.into_iter().map(ListedJob::from).collect();
    if let Some(admin) = access.as_admin(home) {
        let entries = admin_list(home, admin)?;
        jobs.iter_mut().for_each(|job| job.add_time_left(&entries));
        // A job's log outlasts its proof.
        let is_forgotten = |entry: &JobEntry| is_finished(entry) && !retained.contains(&entry.job);
        let forgotten = entries.into_iter().filter(is_forgotten);
        jobs.extend(forgotten.map(ListedJob::from));
    }
    Ok(jobs)
}

/// Lists the jobs with the admin query that every release answers.
fn admin_list(home: &Home, admin: &AdminArgs) -> Result<Vec<JobEntry>, Failure> {
    runtime()?.block_on(async {
        let client = AdminClient::open(home, admin).await?;
        let entries = client.jobs().await;
        client.close();
        entries
    })
}

fn cancel(out: &Out, home: &Home, id: &str, access: &AccessArgs) -> Result<(), Failure> {
    let error = match access.cluster(out, home)?.cancel(id) {
        Ok(status) => {
            let done = format!("job {} is cancelled", status.id);
            let mut value = ListedJob::from(status).json();
            value["done"] = done.as_str().into();
            out.json(&value);
            out.line(done);
            return Ok(());
        }
        Err(error) => error,
    };
    let admin = admin_of_earlier_release(home, access, error)?;
    runtime()?.block_on(async {
        let client = AdminClient::open(home, admin).await?;
        let job = find_job(&client, id).await?.job;
        client
            .execute(out, Message::JobCancel(JobCancel { job }))
            .await?;
        client.close();
        Ok(())
    })
}

/// Returns the admin options if `error` only says that the coordinator has no jobs service. Such a
/// coordinator still lists and cancels jobs for an administrator.
fn admin_of_earlier_release<'a>(
    home: &Home,
    access: &'a AccessArgs,
    error: Error,
) -> Result<&'a AdminArgs, Failure> {
    let is_earlier = matches!(
        error,
        Error::Cluster(ClusterError::Service(ServiceError::Unsupported(_)))
    );
    let admin = access.as_admin(home).filter(|_| is_earlier);
    admin.ok_or_else(|| error.into())
}
