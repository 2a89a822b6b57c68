//! Opens the jobs that compress or wrap a proof, and directs each on the leader: plans its graph, and verifies
//! every result before a later step uses it.

use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_blobs::BlobError;
use obelysk_coordinator_core::ledger::Run;
use obelysk_coordinator_core::{JobId, RunChange, TaskCheck, TaskRequest, TaskSettings};
use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::identity::Id;
use obelysk_net::service::jobs::{JobKind, JobState};
use obelysk_net::service::task_jobs::{
    Accepted, Compression, CompressionPlan, Outcome, OutputCheck,
};
use obelysk_net::service::tasks::Blob;
use obelysk_wire::BlobRef;
use tokio::sync::SemaphorePermit;

use super::error::RequestError;
use super::runs;
use super::{jobs, store};
use crate::accounts::{JobEnd, MODEL_NOT_ALLOWED, Owner, TaskJob};
use crate::shared::Shared;

/// Interval at which a job looks for results to verify.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn internal_error() -> RequestError {
    RequestError::Job("the coordinator's checker failed; report this with its log".to_owned())
}

async fn plan(shared: &Shared, spec: Arc<Vec<u8>>) -> Result<CompressionPlan, RequestError> {
    let checker = shared.checker.clone();
    let plan = tokio::task::spawn_blocking(move || checker.plan_compression(&spec)).await;
    plan.map_err(|_| internal_error())?
        .map_err(RequestError::Job)
}

/// Checks that a team may compress and wrap proofs of a model. An administrator may bring any registration.
async fn check_model(
    shared: &Shared,
    team: Owner,
    plan: &CompressionPlan,
) -> Result<(), RequestError> {
    shared
        .models
        .load_registration(&shared.checker, plan.model)
        .await?;
    if shared.checker.lacks(&plan.model)
        || !shared.accounts.may_use(team, &shared.models, plan.model)
    {
        let reason = format!("{MODEL_NOT_ALLOWED}, or publish it with `obelysk model push`");
        return Err(RequestError::Job(reason));
    }
    Ok(())
}

/// Opens a job, or joins the one that its owner has for this specification.
pub(super) async fn open(
    shared: &Shared,
    caller: Owner,
    request: Compression,
    spec: Vec<u8>,
) -> Result<Accepted, RequestError> {
    let owner = match request.on_behalf_of {
        Some(_) if caller != Owner::Administrator => return Err(AdmissionError::NotAdmin.into()),
        Some(job) => shared.accounts.owner_of(JobId(job.0)).unwrap_or(caller),
        None => caller,
    };
    let blob = BlobRef::of(&spec);
    let preimage = [&blob.digest[..], &owner.share_id()].concat();
    let id = JobId(blake3::derive_key("obelysk compression job", &preimage));
    let accepted = |is_joined| Accepted {
        job: Id(id.0),
        is_joined,
        earlier_source: None,
        stored_bytes: 0,
    };
    if let Some(job) = shared.accounts.task_job(id) {
        let is_lost = !store::missing_blobs(shared, job.result()).await?.is_empty();
        let has_failed = matches!(job.status.state, JobState::Failed | JobState::Cancelled);
        if request.is_repeat || !has_failed && !is_lost {
            if request.is_detached {
                shared.accounts.detach_task_job(job)?;
                shared.records.commit().await?;
            }
            return Ok(accepted(true));
        }
    }

    let mut job = TaskJob::new(
        id,
        owner,
        format!("{}{}", Run::COMPRESSION_PREFIX, Id(id.0)),
    );
    job.is_detached = request.is_detached;
    // The operator has promised to submit the proof, whatever its owner has used since.
    if request.on_behalf_of.is_none() {
        shared.accounts.admit_task_job(&job)?;
    }
    let spec = Arc::new(spec);
    let plan = plan(shared, spec.clone()).await?;
    if caller != Owner::Administrator {
        check_model(shared, caller, &plan).await?;
    }
    shared.blobs.put(Arc::unwrap_or_clone(spec)).await?;
    let run = runs::open(shared, &job, None, &[blob.into()]).await?;
    job.spec = Some(blob.into());
    job.status.kind = if plan.is_wrap {
        JobKind::Wrap
    } else {
        JobKind::Compress
    };
    job.status.model = Id(plan.model);
    job.status.tokens = plan.tokens;
    shared.accounts.open_task_job(job.clone(), run.spent());
    jobs::announce(shared, &job).await?;
    Ok(accepted(false))
}

/// Returns a blob, or `None` if the store has lost it.
pub(super) async fn read(
    shared: &Shared,
    blob: Blob,
) -> Result<Option<Arc<Vec<u8>>>, RequestError> {
    match shared.blobs.get(blob.into()).await {
        Ok(bytes) => Ok(Some(bytes)),
        Err(BlobError::Missing { .. } | BlobError::Damaged { .. }) => Ok(None),
        Err(error) => Err(error.into()),
    }
}

pub(super) fn lost() -> RequestError {
    RequestError::Job(
        "the coordinator's store has lost a part of the job; submit it again".to_owned(),
    )
}

/// Returns whether a result is valid, or `None` if its output is lost.
async fn verify(
    shared: &Shared,
    check: Arc<dyn OutputCheck>,
    step: usize,
    outputs: &[Blob],
) -> Result<Option<bool>, RequestError> {
    let &[output] = outputs else {
        return Ok(Some(false));
    };
    let Some(bytes) = read(shared, output).await? else {
        return Ok(None);
    };
    let is_valid = tokio::task::spawn_blocking(move || check.is_valid(step, &bytes)).await;
    Ok(Some(is_valid.map_err(|_| internal_error())?))
}

/// Runs a job to its end, from the results that any leader has stored.
pub(super) async fn direct(
    shared: &Shared,
    job: &TaskJob,
    spec: Arc<Vec<u8>>,
    planning: SemaphorePermit<'_>,
) -> Result<(), RequestError> {
    let plan = plan(shared, spec).await?;
    for input in plan.inputs {
        shared.blobs.touch(shared.blobs.put(input).await?).await;
    }
    drop(planning);
    let stored = store::reusable(shared, runs::get(shared, job.id()).await?).await?;
    let settings = TaskSettings {
        check: TaskCheck::Verify,
        needs: plan.needs,
        timeout_ms: shared.config.wait_deadline_ms,
        has_several_machines: false,
    };
    let opening = jobs::schedule(shared, job.id(), settings, stored).await?;
    if !jobs::is_open(shared, job) {
        return Ok(());
    }
    opening.set_steps(plan.steps).await?;

    let outputs = loop {
        let next = opening.news().unverified.pop_front();
        let outcome = opening.news().outcome.clone();
        match (outcome, next) {
            _ if !opening.is_current() => return Ok(()),
            (Some(Outcome::Done { outputs, .. }), _) => break outputs,
            (Some(Outcome::Refused(reason) | Outcome::Failed(reason)), _) => {
                return Err(RequestError::Job(reason));
            }
            (None, Some((step, result))) => {
                let is_valid = verify(shared, plan.check.clone(), step, &result.outputs).await?;
                opening
                    .send(TaskRequest::Verified {
                        step,
                        result,
                        is_valid,
                    })
                    .await?;
            }
            (None, None) => tokio::time::sleep(POLL_INTERVAL).await,
        }
    };
    let last = outputs.into_iter().flatten().next_back().ok_or_else(lost)?;
    let last = read(shared, last).await?.ok_or_else(lost)?;
    let result: Blob = (shared.blobs.put(plan.check.result(last.to_vec())).await?).into();
    // The run must retain the result before the job names it, and its specification until then.
    let files: Vec<Blob> = job.spec.into_iter().chain([result]).collect();
    runs::open(shared, job, None, &files).await?;
    jobs::end(shared, job.id(), JobEnd::Compressed(result)).await?;
    if shared
        .accounts
        .task_job(job.id())
        .and_then(|job| job.result())
        == Some(result)
    {
        runs::change(shared, job.id(), RunChange::Finished(result.into())).await?;
    }
    Ok(())
}
