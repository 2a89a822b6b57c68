//! Defines the accounts' state, which the other files of this module extend, and the record of a proof's job.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;

use obelysk_coordinator_consensus::ProposeError;
use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::SharedLedger;
use obelysk_coordinator_identity::Admissions;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::accounts::Limits;
use serde::{Deserialize, Serialize};

use super::owner::Owner;
use super::slots::Counts;
use crate::records::{Record, Records};

/// The default limit on the size of all retained proofs.
const DEFAULT_MAX_RETAINED_BYTES: u64 = 64 << 30;

impl Record for Limits {
    const TABLE: &'static str = "limits-1";
}

/// Job metadata that the ledger's entries lack. It is retained as long as the job.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobRecord {
    pub(crate) owner: Owner,
    /// The owner's name, which the registry forgets a week after the credential expires.
    pub(crate) owner_name: String,
    /// The idempotency key, with which its owner can join the job again.
    pub(crate) key: Id<16>,
    pub(crate) tokens: u64,
    /// Whether the job was submitted to run without a connection.
    pub(crate) is_detached: bool,
    /// Whether its owner has downloaded the proof.
    pub(crate) is_claimed: bool,
}

impl Record for JobRecord {
    const TABLE: &'static str = "jobs-1";
}

pub(super) fn job_key(job: JobId) -> String {
    Id(job.0).to_string()
}

/// The owners of jobs, and the limits and usage of credentials.
pub(crate) struct Accounts {
    pub(super) records: Arc<Records>,
    pub(super) ledger: SharedLedger,
    pub(super) admissions: Arc<Admissions>,
    /// The jobs that were admitted, and are on their way into the ledger.
    pub(super) opening: Counts<JobId>,
    pub(super) max_retained_bytes: AtomicU64,
}

impl Accounts {
    pub(crate) fn new(
        records: Arc<Records>,
        ledger: SharedLedger,
        admissions: Arc<Admissions>,
    ) -> Self {
        Self {
            records,
            ledger,
            admissions,
            opening: Counts::default(),
            max_retained_bytes: DEFAULT_MAX_RETAINED_BYTES.into(),
        }
    }

    pub(crate) fn limits(&self, owner: Owner) -> Limits {
        let limits = self.records.lock().get(&owner.to_string());
        limits.unwrap_or_default()
    }

    /// Returns a client's name, or what else identifies the owner.
    pub(crate) fn name(&self, owner: Owner) -> String {
        let clients = self.clients();
        let find = |id: NodeKeyId| clients.iter().find(|client| client.id == id);
        // The registry may have forgotten a team's first credential.
        let successor = |team| clients.iter().find(|it| self.team_of(it.id) == team);
        let client = owner
            .client()
            .and_then(|it| find(it).or_else(|| successor(it)));
        client.map_or_else(|| owner.to_string(), |client| client.name.clone())
    }

    /// Sets a record, and waits until it is committed.
    pub(crate) async fn store<T: Record + Sync>(
        &self,
        key: &str,
        record: &T,
    ) -> Result<(), ProposeError> {
        self.records.lock().set(key, record);
        self.records.commit().await
    }

    /// Returns a job's record. A job that a coordinator of log format 1 accepted has none.
    pub(crate) fn job(&self, job: JobId) -> Option<JobRecord> {
        self.records.lock().get(&job_key(job))
    }

    pub(crate) fn owner_of(&self, job: JobId) -> Option<Owner> {
        let of_proof = self.job(job).map(|record| record.owner);
        of_proof.or_else(|| self.task_job(job).map(|job| job.owner))
    }

    /// Notes that a job's owner has received its proof, so that the same request is a new job.
    pub(crate) fn mark_claimed(&self, job: JobId, receiver: Owner) {
        let mut records = self.records.lock();
        let record = records.get::<JobRecord>(&job_key(job));
        if let Some(mut record) = record.filter(|record| record.owner == receiver) {
            record.is_claimed = true;
            records.set(&job_key(job), &record);
        }
        Self::claim_task_job(&mut records, job, receiver);
    }
}
