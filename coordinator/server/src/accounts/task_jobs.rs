//! Keeps the records of jobs that compress or register: their owners, states and bills.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_coordinator_core::JobId;
use obelysk_net::identity::{Id, unix_now};
use obelysk_net::service::accounts::Usage;
use obelysk_net::service::jobs::{JobKind, JobState, JobStatus};
use obelysk_net::service::task_jobs::Spent;
use obelysk_net::service::tasks::Blob;
use obelysk_wire::MAX_TEXT_BYTES;
use serde::{Deserialize, Serialize};

use super::admission::JobRefusal;
use super::billing::{self, Payer};
use super::held::RETENTION_S;
use super::owner::Owner;
use super::state::Accounts;
use crate::records::{Record, Transaction};
use crate::replies::clip;

/// The prefixes of the keys. Those of jobs in progress sort last, so that they can be read alone.
const ENDED: &str = "ended/";
const OPEN: &str = "open/";
/// Number of ended jobs that are retained, beside those whose results are held for their owners.
const MAX_ENDED: usize = 256;
/// The entry of [`JobStatus::core_us`] that has the job's time.
const TIME_INDEX: usize = 2;

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct TaskJob {
    pub(crate) status: JobStatus,
    pub(crate) owner: Owner,
    /// The name under which its results are stored.
    pub(crate) run: String,
    /// Set if the leader directs it.
    pub(crate) spec: Option<Blob>,
    pub(crate) is_detached: bool,
    /// Whether its owner has downloaded the result.
    pub(crate) is_claimed: bool,
    /// Counts how often it was submitted again after it had ended.
    pub(crate) attempt: u32,
    /// The part of its run's cost that has been billed.
    billed: Spent,
}

impl Record for TaskJob {
    const TABLE: &'static str = "task-jobs-1";
}

/// The way in which a job ends.
#[derive(Debug)]
pub(crate) enum JobEnd {
    Compressed(Blob),
    Published(Id<32>),
    Failed(String),
    Cancelled,
}

impl TaskJob {
    pub(crate) fn new(id: JobId, owner: Owner, run: String) -> Self {
        let mut status = JobStatus::new(Id(id.0), Id([0; 32]));
        status.owner = owner.client();
        status.groups = 1;
        status.submitted_unix_s = unix_now();
        Self {
            status,
            owner,
            run,
            spec: None,
            is_detached: false,
            is_claimed: false,
            attempt: 0,
            billed: Spent::default(),
        }
    }

    pub(crate) const fn id(&self) -> JobId {
        JobId(self.status.id.0)
    }

    pub(crate) fn result(&self) -> Option<Blob> {
        let (digest, length) = self.status.proof_digest.zip(self.status.proof_bytes)?;
        Some(Blob { digest, length })
    }

    /// Returns whether it has a result that must wait for its owner, or will have.
    pub(super) fn is_held(&self) -> bool {
        let has_result = self.result().is_some() || !self.status.state.has_ended();
        self.is_detached && !self.is_claimed && has_result && self.status.kind != JobKind::Register
    }

    fn bill(&self, records: &mut Transaction<'_>, usage: &Usage) {
        let payer = Payer {
            owner: self.owner,
            name: &self.status.owner_name,
            model: Some(self.status.model.0).filter(|model| *model != [0; 32]),
        };
        billing::add(records, &payer, usage);
    }
}

fn get(records: &Transaction<'_>, id: JobId) -> Option<TaskJob> {
    let get = |prefix| records.get(&format!("{prefix}{}", Id(id.0)));
    get(OPEN).or_else(|| get(ENDED))
}

fn set(records: &mut Transaction<'_>, job: &TaskJob) {
    let [own, other] = match job.status.state.has_ended() {
        true => [ENDED, OPEN],
        false => [OPEN, ENDED],
    }
    .map(|prefix| format!("{prefix}{}", job.status.id));
    records.set(&own, job);
    if records.get::<TaskJob>(&other).is_some() {
        records.remove::<TaskJob>(&other);
    }
}

pub(super) fn open_jobs(records: &Transaction<'_>) -> Vec<TaskJob> {
    let keys = records.keys_from::<TaskJob>(OPEN);
    keys.iter().filter_map(|key| records.get(key)).collect()
}

pub(super) fn all_jobs(records: &Transaction<'_>) -> Vec<TaskJob> {
    records.all().into_iter().map(|(_, job)| job).collect()
}

impl Accounts {
    pub(crate) fn task_job(&self, id: JobId) -> Option<TaskJob> {
        get(&self.records.lock(), id)
    }

    pub(crate) fn open_task_jobs(&self) -> Vec<TaskJob> {
        open_jobs(&self.records.lock())
    }

    pub(crate) fn task_jobs(&self) -> Vec<TaskJob> {
        all_jobs(&self.records.lock())
    }

    /// Records an admitted job, whose run has cost `spent` so far. The caller must commit the records.
    pub(crate) fn open_task_job(&self, mut job: TaskJob, spent: Spent) {
        job.status.owner_name = self.name(job.owner);
        let mut records = self.records.lock();
        let earlier = get(&records, job.id());
        job.attempt = earlier.as_ref().map_or(0, |it| it.attempt.wrapping_add(1));
        // An unfinished attempt's results are reused, and paid for once.
        match earlier.filter(|it| it.status.state != JobState::Done) {
            Some(earlier) => {
                (job.billed, job.status.core_us) = (earlier.billed, earlier.status.core_us)
            }
            None => job.billed = spent,
        }
        set(&mut records, &job);
    }

    /// Lets a job go on without a client, and holds its result.
    pub(crate) fn detach_task_job(&self, job: TaskJob) -> Result<(), JobRefusal> {
        let mut records = self.records.lock();
        if !job.is_held() {
            self.check_detached(&records, job.owner)?;
        }
        if let Some(mut job) = get(&records, job.id()) {
            (job.is_detached, job.is_claimed) = (true, false);
            set(&mut records, &job);
        }
        Ok(())
    }

    /// Bills a job up to `total`, the cost of its run. The charge and the record change together, so a new
    /// leader neither repeats a charge nor misses one.
    pub(crate) fn bill_task_job(&self, id: JobId, total: Spent) {
        let mut records = self.records.lock();
        let Some(mut job) = get(&records, id) else {
            return;
        };
        let mut usage = Usage::default();
        usage.cpu_us = total.cpu_us.saturating_sub(job.billed.cpu_us);
        usage.gpu_us = total.gpu_us.saturating_sub(job.billed.gpu_us);
        if usage != Usage::default() {
            job.billed.cpu_us += usage.cpu_us;
            job.billed.gpu_us += usage.gpu_us;
            job.status.core_us[TIME_INDEX] += usage.cpu_us;
            job.bill(&mut records, &usage);
            set(&mut records, &job);
        }
    }

    /// Bills time that has left no result in the job's run.
    pub(crate) fn bill_failed_task(&self, id: JobId, spent: Spent) {
        let mut records = self.records.lock();
        if let Some(mut job) = get(&records, id) {
            let mut usage = Usage::default();
            (usage.cpu_us, usage.gpu_us) = (spent.cpu_us, spent.gpu_us);
            job.status.core_us[TIME_INDEX] += spent.cpu_us;
            job.bill(&mut records, &usage);
            set(&mut records, &job);
        }
    }

    /// Ends a job if it is in progress, and returns it. `counts` are its steps, and those that are decided.
    pub(crate) fn end_task_job(
        &self,
        id: JobId,
        end: JobEnd,
        counts: Option<(usize, usize)>,
    ) -> Option<TaskJob> {
        let mut records = self.records.lock();
        let mut job = get(&records, id).filter(|it| !it.status.state.has_ended())?;
        let (status, mut usage) = (&mut job.status, Usage::default());
        let (steps, decided) = counts.unwrap_or_default();
        status.groups = steps.max(1) as u32;
        status.accepted.fill(decided as u32);
        status.ended_unix_s = Some(unix_now());
        status.state = JobState::Done;
        match end {
            JobEnd::Compressed(result) => {
                (status.proof_digest, status.proof_bytes) =
                    (Some(result.digest), Some(result.length));
                usage.compressed_jobs = u64::from(status.kind == JobKind::Compress);
                usage.compressed_tokens = usage.compressed_jobs * status.tokens;
            }
            JobEnd::Published(model) => status.model = model,
            JobEnd::Failed(reason) => {
                (status.state, usage.failed_jobs) = (JobState::Failed, 1);
                status.reason = clip(reason, MAX_TEXT_BYTES);
            }
            JobEnd::Cancelled => {
                (status.state, usage.cancelled_jobs) = (JobState::Cancelled, 1);
                "the job was cancelled".clone_into(&mut status.reason);
            }
        }
        if status.state == JobState::Done {
            status.accepted.fill(status.groups);
        }
        if usage != Usage::default() {
            job.bill(&mut records, &usage);
        }
        set(&mut records, &job);
        Some(job)
    }

    pub(super) fn claim_task_job(records: &mut Transaction<'_>, id: JobId, receiver: Owner) {
        if let Some(mut job) = get(records, id).filter(|job| job.owner == receiver) {
            job.is_claimed = true;
            set(records, &job);
        }
    }

    /// Deletes the records of old jobs, and returns the runs of the others.
    pub(crate) fn forget_old_task_jobs(&self) -> BTreeSet<String> {
        let mut records = self.records.lock();
        let mut jobs = all_jobs(&records);
        jobs.sort_by_key(|job| std::cmp::Reverse(job.status.ended_unix_s));
        // A clock that is weeks ahead must not expire anything on its own.
        let latest = jobs.first().and_then(|job| job.status.ended_unix_s);
        let now = latest.unwrap_or(0).min(unix_now());
        // Every owner's first job comes before anyone's second, and its unfetched results before its other jobs.
        jobs.sort_by_key(|job| job.is_claimed || job.result().is_none());
        let mut counts: BTreeMap<Owner, usize> = BTreeMap::new();
        jobs.sort_by_cached_key(|job| {
            let count = counts.entry(job.owner).or_default();
            *count += usize::from(job.status.state.has_ended() && !job.is_held());
            *count
        });
        let mut others = 0;
        jobs.retain(|job| {
            let Some(ended_unix_s) = job.status.ended_unix_s else {
                return true;
            };
            others += usize::from(!job.is_held());
            let is_retained =
                ended_unix_s + RETENTION_S >= now && (job.is_held() || others <= MAX_ENDED);
            if !is_retained {
                records.remove::<TaskJob>(&format!("{ENDED}{}", job.status.id));
            }
            is_retained
        });
        jobs.into_iter().map(|job| job.run).collect()
    }
}
