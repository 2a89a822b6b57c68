//! Implements `obelysk cluster job`, with which a client manages its own jobs and an administrator
//! everyone's. `job show` and `job logs` are in `monitor`.

pub(crate) mod args;
mod fetch;
pub(super) mod listing;

use super::access::AccessArgs;
use super::admin_client::AdminClient;
use super::args::AdminArgs;
use super::local_cluster::runtime;
use super::monitor::job;
use super::monitor::observe::is_finished;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use args::JobCommand;
use listing::ListedJob;
use obelysk_wire::JobEntry;
use std::collections::BTreeSet;
use std::time::Duration;

/// Runs `job …`.
pub(crate) fn run(out: &Out, home: &Home, command: JobCommand) -> Result<(), Failure> {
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
    let mut statuses = access.cluster(out, home)?.jobs()?;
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

/// Lists the jobs that the ledger has, with their time left.
fn admin_list(home: &Home, admin: &AdminArgs) -> Result<Vec<JobEntry>, Failure> {
    runtime()?.block_on(async {
        let client = AdminClient::open(home, admin).await?;
        let entries = client.jobs().await;
        client.close();
        entries
    })
}

fn cancel(out: &Out, home: &Home, id: &str, access: &AccessArgs) -> Result<(), Failure> {
    let status = access.cluster(out, home)?.cancel(id)?;
    let done = format!("job {} is cancelled", status.id);
    let mut value = ListedJob::from(status).json();
    value["done"] = done.as_str().into();
    out.json(&value);
    out.line(done);
    Ok(())
}
