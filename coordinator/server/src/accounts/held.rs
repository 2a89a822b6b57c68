//! Limits the proofs that are held for their owners. The proof of a detached job is never deleted early, so a
//! further such job is refused when there is no room for it.

use std::sync::atomic::Ordering;

use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::JobOutcome;
use obelysk_net::identity::unix_now;
use obelysk_net::usage::format_bytes;

use super::admission::JobRefusal;
use super::owner::Owner;
use super::slots::may_take;
use super::state::{Accounts, JobRecord, job_key};
use super::task_jobs;
use crate::delivery::record::Deliveries;
use crate::records::Transaction;

/// Time for which an ended job is retained. A client that has gone away has a week to fetch its proof.
pub(crate) const RETENTION_S: u64 = 7 * 86_400;
/// Maximum number of held proofs, which the ledger's size sets.
pub(crate) const MAX_HELD: usize = 512;
/// The same if proofs also wait to be submitted.
pub(crate) const MAX_HELD_BESIDE_UNSENT: usize = 256;

impl JobRecord {
    /// Returns whether its proof, if it gets one, must wait for its owner.
    pub(crate) const fn is_held(&self) -> bool {
        self.is_detached && !self.is_claimed
    }
}

impl Accounts {
    pub(crate) fn max_retained_bytes(&self) -> u64 {
        self.max_retained_bytes.load(Ordering::Relaxed)
    }

    pub(crate) fn set_max_retained_bytes(&self, bytes: u64) {
        self.max_retained_bytes.store(bytes, Ordering::Relaxed);
    }

    /// Returns the owner and the size of each held proof. One that does not exist yet has the size 0.
    fn held_proofs(&self, records: &Transaction<'_>) -> Vec<(Owner, u64)> {
        let is_recent = |ended_unix_s: u64| ended_unix_s + RETENTION_S >= unix_now();
        let mut jobs: std::collections::BTreeMap<JobId, u64> =
            self.opening.lock().keys().map(|id| (*id, 0)).collect();
        {
            let ledger = self.ledger.lock();
            jobs.extend(ledger.open_jobs().map(|(id, _)| (id, 0)));
            jobs.extend(ledger.ended_jobs().filter_map(|(id, job)| match &job.end {
                JobOutcome::Proved { proof, .. } if is_recent(job.ended_unix_s) => {
                    Some((id, proof.length))
                }
                _ => None,
            }));
        }
        let proofs = jobs.into_iter().filter_map(|(id, bytes)| {
            let record = records.get::<JobRecord>(&job_key(id))?;
            record.is_held().then_some((record.owner, bytes))
        });
        let results = task_jobs::all_jobs(records).into_iter();
        let results =
            results.filter(|it| it.is_held() && it.status.ended_unix_s.is_none_or(is_recent));
        proofs
            .chain(results.map(|it| (it.owner, it.status.proof_bytes.unwrap_or(0))))
            .collect()
    }

    /// Checks that a further detached job of a credential could be stored, and its proof be held. One credential
    /// gets at most half of the room.
    pub(super) fn check_detached(
        &self,
        records: &Transaction<'_>,
        owner: Owner,
    ) -> Result<(), JobRefusal> {
        let held = self.held_proofs(records);
        let total = |proofs: &[(Owner, u64)]| {
            proofs
                .iter()
                .map(|(_, bytes)| *bytes)
                .fold(0, u64::saturating_add)
        };
        let own: Vec<_> = held
            .iter()
            .copied()
            .filter(|(it, _)| *it == owner)
            .collect();
        let capacity = match Deliveries::read(&self.ledger).has_destination() {
            true => MAX_HELD_BESIDE_UNSENT,
            false => MAX_HELD,
        };
        let max_bytes = self.max_retained_bytes();
        let describe = |proofs: &[(Owner, u64)]| {
            format!("{} jobs with {}", proofs.len(), format_bytes(total(proofs)))
        };
        if own.len() >= MAX_HELD / 2 || total(&own) > max_bytes / 2 {
            Err(JobRefusal::OwnUnfetched(describe(&own)))
        } else if !may_take(capacity, held.len(), own.len()) || total(&held) > max_bytes {
            Err(JobRefusal::Unfetched(describe(&held)))
        } else {
            Ok(())
        }
    }

    /// Stops holding a proof that has reached its contract, which may be all that its owner wanted.
    pub(crate) fn release_proof(&self, job: JobId) {
        let mut records = self.records.lock();
        if let Some(mut record) = records.get::<JobRecord>(&job_key(job)) {
            record.is_detached = false;
            records.set(&job_key(job), &record);
        }
    }
}
