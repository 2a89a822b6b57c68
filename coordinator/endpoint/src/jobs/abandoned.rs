//! Deletes the records of batches that have ended, and cancels the jobs that they leave behind.

use super::{OPEN, RecordedBatch};
use crate::database::{DatabaseError, Parameter, parameters};
use crate::proofs::EITHER_VARIANT;
use crate::store::Store;
use obelysk_net::service::{Dialer, ServiceError, jobs};
use std::collections::BTreeSet;
use std::time::Duration;

const INTERVAL: Duration = Duration::from_secs(3);
/// A job that the cluster does not show to this server may be on its way there, or be another team's. Its row stays
/// this long for the server that has submitted it.
const UNKNOWN_JOB_RETENTION_MS: u64 = 600_000;

/// An open job whose batch has ended.
#[derive(Debug, PartialEq, Eq)]
pub(super) struct AbandonedJob {
    pub(super) id: String,
    is_old: bool,
}

/// Deletes the batches of which an answer awaits no proof.
fn delete_ended_batches(store: &Store) -> Result<(), DatabaseError> {
    let database = store.database();
    let mut members = Vec::new();
    for row in database.read("SELECT id, members FROM batches", &[])? {
        let (id, batch): (_, RecordedBatch) = (row.text(0)?, row.json(1)?);
        let variant = batch.variant.number();
        members.extend((batch.answers.into_iter()).map(|answer| (id.clone(), answer, variant)));
    }
    if !members.is_empty() {
        database.write(
            "DELETE FROM batches WHERE id IN (SELECT member.value->>0 FROM json_rows($1) AS member \
             WHERE NOT EXISTS (SELECT 1 FROM promises WHERE promises.id = member.value->>1 \
                 AND promises.variant IN (CAST(member.value->>2 AS BIGINT), $2)))",
            parameters![Parameter::rows(members)?, EITHER_VARIANT],
        )?;
    }
    Ok(())
}

/// Deletes the rows that nobody needs, including the jobs in `ended`, and returns the jobs to cancel.
pub(super) fn sweep(store: &Store, ended: &[String]) -> Result<Vec<AbandonedJob>, DatabaseError> {
    delete_ended_batches(store)?;
    let database = store.database();
    let sql = "SELECT id, state, created_ms, now_ms() FROM jobs WHERE batch NOT IN (SELECT id FROM batches)";
    let mut abandoned = Vec::new();
    let mut finished = Vec::new();
    for row in database.read(sql, &[])? {
        let id = row.text(0)?;
        if row.text(1)? == OPEN && !ended.contains(&id) {
            let is_old = row.number(2)? + UNKNOWN_JOB_RETENTION_MS < row.number(3)?;
            abandoned.push(AbandonedJob { id, is_old });
        } else {
            finished.push([id]);
        }
    }
    if !finished.is_empty() {
        let sql = "DELETE FROM jobs WHERE id IN (SELECT value->>0 FROM json_rows($1))";
        database.write(sql, &[Parameter::rows(finished)?])?;
    }
    Ok(abandoned)
}

async fn cancel(dialer: &mut Dialer, job: &str) -> Result<(), ServiceError> {
    if !jobs::status(dialer, job).await?.state.has_ended() {
        jobs::cancel(dialer, job).await?;
        tracing::info!(job, "cancelled a job whose proof is not needed");
    }
    Ok(())
}

/// Keeps cancelling the jobs that no server will join, such as those of erased answers. It never completes.
pub async fn cancel_abandoned(store: Store, mut dialer: Dialer) {
    let mut ended = Vec::new();
    // Each question costs a connection, so the cluster is asked about an unknown job only every so often.
    let mut unknown = BTreeSet::new();
    for round in (0..10).cycle() {
        tokio::time::sleep(INTERVAL).await;
        if round == 0 {
            unknown.clear();
        }
        let (store, earlier) = (store.clone(), std::mem::take(&mut ended));
        // Health checks report a database that is away.
        let Ok(Ok(jobs)) = tokio::task::spawn_blocking(move || sweep(&store, &earlier)).await
        else {
            continue;
        };
        for job in jobs {
            if unknown.contains(&job.id) {
                continue;
            }
            match cancel(&mut dialer, &job.id).await {
                Err(ServiceError::NotFound(_)) if !job.is_old => _ = unknown.insert(job.id),
                Ok(()) | Err(ServiceError::NotFound(_)) => ended.push(job.id),
                Err(error) => {
                    tracing::debug!(%error, "a job was not cancelled");
                    break;
                }
            }
        }
    }
}
