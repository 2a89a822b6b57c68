//! Opens the jobs that register a model, and runs detached ones on the leader.

use std::sync::Arc;

use obelysk_coordinator_core::ledger::Run;
use obelysk_coordinator_core::{TaskCheck, TaskSettings};
use obelysk_net::identity::Id;
use obelysk_net::service::catalog::is_valid_name;
use obelysk_net::service::jobs::JobKind;
use obelysk_net::service::task_jobs::{Accepted, Registration};
use obelysk_net::service::tasks::Blob;
use obelysk_wire::MAX_TEXT_BYTES;

use super::error::RequestError;
use super::ids::registration_id;
use super::state::OpeningGuard;
use super::{jobs, runs, store};
use crate::accounts::{Owner, TaskJob};
use crate::replies::clip;
use crate::shared::Shared;

/// Maximum size of a detached registration's options.
const MAX_OPTIONS_BYTES: usize = 16 << 10;

/// Opens a name's job unless it is in progress. Returns its run's earlier state, and whether it was. With
/// `spec`, the leader runs it.
pub(super) async fn open_job(
    shared: &Shared,
    name: &str,
    source: Option<&str>,
    spec: Option<Blob>,
) -> Result<(Run, bool), RequestError> {
    if !is_valid_name(name) {
        return Err(RequestError::InvalidName);
    }
    let open = shared.accounts.task_job(registration_id(name));
    let open = open.filter(|job| !job.status.state.has_ended());
    if let Some(job) = open
        .as_ref()
        .filter(|it| it.spec.is_some() && it.spec != spec)
    {
        return Err(RequestError::Job(format!(
            "the leader is registering `{name}` already; wait for that with `obelysk cluster job wait {:.8}`, \
             or cancel it",
            job.status.id.to_string()
        )));
    }
    let mut job = TaskJob::new(registration_id(name), Owner::Administrator, name.to_owned());
    job.status.kind = JobKind::Register;
    job.status.model_name = Some(name.to_owned());
    job.is_detached = spec.is_some();
    job.spec = spec;
    if open.is_none() {
        shared.accounts.admit_task_job(&job)?;
    }
    let run = runs::open(shared, &job, source, spec.as_slice()).await?;
    if open.as_ref().is_none_or(|open| open.spec != spec) {
        shared.accounts.open_task_job(job.clone(), run.spent());
        jobs::announce(shared, &job).await?;
    }
    Ok((run, open.is_some()))
}

/// Opens or resumes a registration that its client directs, and displaces any earlier client.
pub(super) async fn open(
    shared: &Shared,
    request: Registration,
) -> Result<(Accepted, OpeningGuard<'_>), RequestError> {
    let (id, name) = (registration_id(&request.name), &request.name);
    let job = shared.accounts.task_job(id);
    if request.is_repeat {
        jobs::require_alive(shared, id)?;
    }
    let is_runner = request.runner.is_some();
    if is_runner && shared.tasks.runners().get(&id) != request.runner.as_ref() {
        return Err(RequestError::Job(
            "another leader runs the job now".to_owned(),
        ));
    }
    // A client that has lost the response to `Publish` only repeats that.
    let is_published =
        request.is_repeat && job.as_ref().is_some_and(|it| it.status.state.has_ended());
    let source = clip(request.source, MAX_TEXT_BYTES);
    let spec = job.and_then(|job| job.spec).filter(|_| is_runner);
    let (run, is_joined) = match is_published {
        true => (Run::default(), true),
        false => open_job(shared, name, Some(&source), spec).await?,
    };
    let earlier_source = (!run.results.is_empty()).then(|| run.source.clone());
    let stored = store::reusable(shared, run).await?;
    let outputs = stored.iter().flat_map(|it| &it.outputs);
    let outputs: std::collections::BTreeSet<&Blob> = outputs.collect();
    let accepted = Accepted {
        job: Id(id.0),
        is_joined,
        earlier_source,
        stored_bytes: outputs
            .iter()
            .map(|it| it.length)
            .fold(0, u64::saturating_add),
    };
    let settings = TaskSettings {
        check: TaskCheck::Vote(request.replicas),
        needs: request.needs,
        timeout_ms: request.timeout_ms,
        has_several_machines: request.has_several_machines,
    };
    let opening = jobs::schedule(shared, id, settings, stored).await?;
    // The job may have been cancelled since it was opened.
    jobs::require_alive(shared, id)?;
    Ok((accepted, opening))
}

/// Opens a registration that the leader runs.
pub(super) async fn detach(
    shared: &Shared,
    name: &str,
    spec: Vec<u8>,
) -> Result<Accepted, RequestError> {
    if shared.tasks.registrar.get().is_none() || spec.len() > MAX_OPTIONS_BYTES {
        let reason = "this coordinator cannot run that registration itself; remove --detach";
        return Err(RequestError::Job(reason.to_owned()));
    }
    let spec = shared.blobs.put(spec).await?.into();
    let (_, is_joined) = open_job(shared, name, None, Some(spec)).await?;
    Ok(Accepted {
        job: Id(registration_id(name).0),
        is_joined,
        earlier_source: None,
        stored_bytes: 0,
    })
}

/// Runs a detached registration, whose runner is this coordinator's own client.
pub(super) async fn direct(
    shared: &Shared,
    job: &TaskJob,
    spec: Arc<Vec<u8>>,
) -> Result<(), RequestError> {
    let failed = |reason: &dyn std::fmt::Display| {
        RequestError::Job(format!("the leader cannot run the job: {reason}"))
    };
    // It is set just after the coordinator has started.
    let registrar = shared.tasks.registrar.get().cloned();
    let registrar = registrar.ok_or(RequestError::Stopping)?;
    let runner = Id(obelysk_net::submit::submission_key().map_err(|it| failed(&it))?);
    shared.tasks.runners().insert(job.id(), runner);
    if !jobs::is_open(shared, job) {
        shared.tasks.runners().remove(&job.id());
        return Ok(());
    }
    let (sender, outcome) = tokio::sync::oneshot::channel();
    // At shutdown the process would wait for the runtime's blocking threads.
    let thread = std::thread::Builder::new().name("register".to_owned());
    let spawned = thread.spawn(move || sender.send(registrar.register(&spec, runner)));
    spawned.map_err(|error| failed(&error))?;
    outcome
        .await
        .map_err(|it| failed(&it))?
        .map_err(RequestError::Job)
}
