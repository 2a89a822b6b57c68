//! Tells the scheduler who owns each job, and bills the owners for the GPUs that their jobs occupy.

use std::collections::BTreeMap;
use std::time::Instant;

use obelysk_coordinator_core::JobId;
use obelysk_net::service::accounts::Usage;

use super::Scheduler;

impl Scheduler {
    pub(super) fn set_owner(&mut self, job: JobId) {
        if let Some(owner) = self.accounts.owner_of(job) {
            let weight = self.accounts.limits(owner).weight;
            self.state.set_job_owner(job, owner.share_id(), weight);
        }
    }

    /// Bills the time since the last call to the jobs that have a lease on a GPU now.
    pub(super) fn bill_gpus(&mut self) {
        let since = std::mem::replace(&mut self.gpus_billed_at, Instant::now());
        let elapsed_us = u64::try_from(since.elapsed().as_micros()).unwrap_or(0);
        let mut by_job: BTreeMap<JobId, Usage> = BTreeMap::new();
        for (node, job) in self.state.gpu_leases() {
            let gpus = self.nodes.get(&node).map_or(1, |record| record.offer.gpus);
            by_job.entry(job).or_default().gpu_us += elapsed_us * u64::from(gpus);
        }
        for (job, usage) in by_job {
            self.accounts.charge_job(job, &usage);
        }
    }
}
