//! The weighted usage of each job and of each owner of jobs, for fair queuing.
//!
//! Both levels work alike: a lease adds its cost, divided by a weight, and the lowest usage goes
//! next. The owner is chosen first, so that submitting more jobs gains nothing. A cost is estimated when
//! its item starts. In the owner's usage, the measured one replaces it when the item ends.

use std::collections::BTreeMap;

use crate::types::JobId;

/// Priority of a job that does not specify one.
pub const DEFAULT_PRIORITY: u8 = 5;
/// Fixed-point scale of usage values, so that dividing by a weight keeps precision.
const USAGE_SCALE: i128 = 1 << 20;

/// The credential that submitted a job, with its weight.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Owner {
    pub(super) id: [u8; 32],
    pub(super) weight: u32,
}

/// The scheduling state of a job's share.
#[derive(Debug, Clone, Copy)]
struct JobShare {
    priority: u8,
    owner: Owner,
    /// Cost of the job's leased items, divided by its weight. `None` until it is submitted.
    usage: Option<i128>,
}

impl Default for JobShare {
    fn default() -> Self {
        Self {
            priority: DEFAULT_PRIORITY,
            owner: Owner {
                id: [0; 32],
                weight: 1,
            },
            usage: None,
        }
    }
}

/// The weighted usage of jobs and their owners.
#[derive(Debug, Clone, Default)]
pub(super) struct Shares {
    jobs: BTreeMap<JobId, JobShare>,
    /// The job that was described last; it may not have been submitted yet.
    last_described_job: Option<JobId>,
    owner_usage: BTreeMap<[u8; 32], i128>,
    /// The highest usage at which an owner was served.
    served_usage: i128,
    /// The most unused share that an owner can save up, in core-microseconds.
    pub(super) credit_us: u64,
}

/// Divides a cost by a priority's weight and an owner's. The highest priority counts a tenth of the
/// lowest, so low-priority jobs wait longer but never starve.
fn weighted(cost: u64, priority: u8, weight: u32) -> i128 {
    i128::from(cost) * USAGE_SCALE / ((i128::from(priority) + 1) * i128::from(weight.max(1)))
}

impl Shares {
    fn describe(&mut self, job: JobId) -> &mut JobShare {
        if !self.jobs.contains_key(&job) {
            self.last_described_job = Some(job);
        }
        self.jobs.entry(job).or_default()
    }

    pub(super) fn set_priority(&mut self, job: JobId, priority: u8) {
        self.describe(job).priority = priority.min(obelysk_wire::MAX_PRIORITY);
    }

    pub(super) fn set_owner(&mut self, job: JobId, owner: Owner) {
        self.describe(job).owner = owner;
    }

    fn share(&self, job: JobId) -> JobShare {
        self.jobs.get(&job).copied().unwrap_or_default()
    }

    pub(super) fn priority(&self, job: JobId) -> u8 {
        self.share(job).priority
    }

    pub(super) fn owner(&self, job: JobId) -> [u8; 32] {
        self.share(job).owner.id
    }

    /// Returns a job's weighted usage so far.
    pub(super) fn usage(&self, job: JobId) -> i128 {
        self.share(job).usage.unwrap_or(0)
    }

    /// Returns the weighted usage of a job's owner. It trails the others' by at most its credit, so
    /// an owner that was idle goes first for a short job, but cannot crowd them out.
    fn owner_usage(&self, job: JobId) -> i128 {
        let owner = self.share(job).owner;
        let lowest = self.lowest_usage(owner);
        (self.owner_usage.get(&owner.id)).map_or(lowest, |u| lowest.max(*u))
    }

    /// Returns the usage of an owner that has saved up its whole credit.
    fn lowest_usage(&self, owner: Owner) -> i128 {
        let priority = obelysk_wire::MAX_PRIORITY;
        self.served_usage - weighted(self.credit_us, priority, owner.weight)
    }

    /// Returns the place of a job's owner in the order of service. The lowest goes next.
    pub(super) fn owner_rank(&self, job: JobId) -> (bool, i128) {
        let usage = self.owner_usage(job);
        if usage >= self.served_usage {
            return (true, usage);
        }
        // Owners with credit go first, and spend it in proportion to their weights. Their usages would
        // put the one with the least weight far ahead, because its credit is divided by less.
        (false, usage - self.lowest_usage(self.share(job).owner))
    }

    /// Adds the cost of a leased item to the usage of its job and of that job's owner.
    pub(super) fn charge(&mut self, job: JobId, cost: u64) {
        let before = self.owner_usage(job);
        self.served_usage = self.served_usage.max(before);
        let share = self.jobs.entry(job).or_default();
        let cost = cost.max(1);
        *share.usage.get_or_insert(0) += weighted(cost, share.priority, 1);
        let after = before + weighted(cost, share.priority, share.owner.weight);
        self.owner_usage.insert(share.owner.id, after);
    }

    /// Replaces the estimate with which a job's owner was charged for an item by its measured cost. The
    /// estimate is a mean over all jobs of a model, so alone it would give long texts far more than their share.
    pub(super) fn correct(&mut self, job: JobId, charged: u64, measured: u64) {
        let JobShare {
            priority, owner, ..
        } = self.share(job);
        if let Some(usage) = self.owner_usage.get_mut(&owner.id) {
            *usage += weighted(measured, priority, owner.weight)
                - weighted(charged, priority, owner.weight);
        }
    }

    /// Starts a new job at the lowest usage of its owner's jobs, because starting at zero would let
    /// it crowd them out. Also drops the entries of finished jobs.
    pub(super) fn sync_with_jobs(&mut self, jobs: &[JobId]) {
        for job in jobs {
            let share = self.share(*job);
            if share.usage.is_none() {
                let siblings = jobs
                    .iter()
                    .map(|other| self.share(*other))
                    .filter(|other| other.owner.id == share.owner.id);
                let lowest = siblings.filter_map(|other| other.usage).min();
                self.jobs.entry(*job).or_default().usage = lowest.or(Some(0));
            }
        }
        let unsubmitted = self.last_described_job.filter(|job| {
            let share = self.jobs.get(job);
            share.is_some_and(|share| share.usage.is_none())
        });
        if self.jobs.len() > jobs.len() + usize::from(unsubmitted.is_some()) {
            self.jobs
                .retain(|job, _| Some(*job) == unsubmitted || jobs.contains(job));
            // An owner that has saved up its whole credit needs no entry.
            let lowest = self.served_usage - weighted(self.credit_us, 0, 1);
            self.owner_usage.retain(|_, usage| *usage > lowest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEM_US: u64 = 1_000_000;

    /// Jobs that always have an item ready.
    struct Queue {
        shares: Shares,
        jobs: Vec<JobId>,
    }

    impl Queue {
        fn new(credit_items: u64) -> Self {
            let shares = Shares {
                credit_us: credit_items * ITEM_US,
                ..Shares::default()
            };
            let jobs = Vec::new();
            Self { shares, jobs }
        }

        fn submit(&mut self, owner: u8, weight: u32, priority: u8) {
            let job = JobId([u8::try_from(self.jobs.len()).unwrap(); 32]);
            let id = [owner; 32];
            self.shares.set_priority(job, priority);
            self.shares.sync_with_jobs(&self.jobs);
            self.shares.set_owner(job, Owner { id, weight });
            self.jobs.push(job);
            self.shares.sync_with_jobs(&self.jobs);
        }

        /// Serves items, and returns how many of them were this owner's.
        fn serve(&mut self, items: usize, owner: u8) -> usize {
            let mut count = 0;
            for _ in 0..items {
                let order =
                    |job: &&JobId| (self.shares.owner_rank(**job), self.shares.usage(**job));
                let job = *self.jobs.iter().min_by_key(order).unwrap();
                self.shares.charge(job, ITEM_US);
                count += usize::from(self.shares.owner(job) == [owner; 32]);
            }
            count
        }
    }

    #[test]
    fn owners_share_by_weight_and_priority_however_many_jobs_they_have() {
        for (weight, priority, expected) in [(1, 5, 600), (3, 5, 900), (1, 1, 300)] {
            let mut queue = Queue::new(0);
            (0..50).for_each(|_| queue.submit(1, 1, 5));
            queue.submit(2, weight, priority);
            assert!(queue.serve(1200, 2).abs_diff(expected) <= 1);
        }
    }

    #[test]
    fn owners_that_arrive_together_spend_their_credit_by_weight() {
        let mut queue = Queue::new(600);
        queue.submit(1, 1, 9);
        queue.submit(2, 3, 9);
        assert!(queue.serve(400, 2).abs_diff(300) <= 1);
    }

    #[test]
    fn an_idle_owner_goes_first_until_its_credit_is_spent() {
        let mut queue = Queue::new(20);
        (0..50).for_each(|_| queue.submit(1, 1, 9));
        queue.serve(1000, 1);
        queue.submit(2, 1, 9);
        assert_eq!(queue.serve(20, 2), 20);
        assert!(queue.serve(100, 2).abs_diff(50) <= 1);
    }
}
