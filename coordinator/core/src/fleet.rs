//! Estimates of machine speed and memory, of the cost of work, and of node reliability. They are
//! learned from calibration and accepted results, and affect only scheduling, never correctness.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use obelysk_net::engine::WorkKind;
use obelysk_wire::MAX_CORES;

use crate::item_cost::{JobEstimates, scale};
use crate::rate_limit::RateLimiter;
use crate::types::{JobId, NodeId, Work};
use crate::weights::WeightLocations;

/// Maximum numbers of machines and of item costs that are tracked: more machines than any cluster
/// has, and the items of 1,000 models of 16 groups.
const MAX_MACHINES: usize = 10_000;
pub(super) const MAX_COSTS: usize = 65_536;
/// Number of recent durations tracked per kind of work. The window is short so that changes show
/// quickly.
const MAX_DURATIONS: usize = 64;
/// Minimum number of durations needed to detect stragglers.
const MIN_DURATIONS: usize = 4;
/// The unit of speed: one core on which calibration takes [`REFERENCE_US`].
pub(super) const REFERENCE_CORE_SPEED: u64 = 1024;
/// Core-microseconds that calibration takes on the reference machine, to which all speeds are
/// relative.
const REFERENCE_US: u64 = 200_000;
/// Upper bound on an item's cost in core-microseconds: a month on a hundred cores. Costs recorded
/// by an earlier leader are capped at this value.
pub(super) const MAX_CORE_US: u64 = 100 * 30 * 86_400 * 1_000_000;
/// Number of failures that a node may have within `FAULT_WINDOW_MS` before it is suspended. A job
/// tolerates twelve, so one bad machine cannot fail a job.
pub const MAX_FAULTS: usize = 6;
/// Time for which a failure counts against a node, in milliseconds.
pub(crate) const FAULT_WINDOW_MS: u64 = 3_600_000;
/// Initial and maximum duration of a suspension. The duration doubles with each suspension.
const INITIAL_SUSPENSION_MS: u64 = 30_000;
const MAX_SUSPENSION_MS: u64 = 3_600_000;

/// A model id and a work item.
pub(super) type CostKey = ([u8; 32], Work);

/// The scheduler's estimates of speeds, memory and costs, and its record of failures.
#[derive(Debug, Clone, Default)]
pub(super) struct Fleet {
    pub(super) machines: BTreeMap<NodeId, Machine>,
    pub(super) costs: BTreeMap<CostKey, Cost>,
    /// Recent durations of each kind of work, latest last, in reference milliseconds: the time that
    /// the work would take on one core of the reference machine.
    durations: BTreeMap<([u8; 32], WorkKind), VecDeque<u64>>,
    /// Third quartile of each list in `durations`.
    pub(super) quartiles: BTreeMap<([u8; 32], WorkKind), u64>,
    /// The sums of the known costs of each kind of work.
    cost_sums: BTreeMap<([u8; 32], WorkKind), CostSum>,
    /// The estimated cost of each job's circuits.
    pub(super) estimates: JobEstimates,
    /// Suspended nodes, ordered by the end of their suspension.
    suspensions: BTreeSet<(u64, NodeId)>,
    /// Reported costs of the results that are being checked, by epoch (the unique number of their
    /// lease).
    pub(super) pending_samples: BTreeMap<u64, CostSample>,
    /// The node that last worked on each group, and therefore has its weights.
    pub(super) last_node: BTreeMap<([u8; 32], u32), NodeId>,
    /// The groups whose weights each node has, for models that nodes download on demand.
    pub(super) weights: WeightLocations,
    /// Peak memory of each group of a job, as estimated from the model's dimensions.
    pub(super) group_peak_bytes: BTreeMap<JobId, Vec<u64>>,
    /// Time at which each model's cost estimates were last recorded.
    pub(super) recorded_ms: BTreeMap<[u8; 32], u64>,
    /// Rate limiters for recording machines and job sizes.
    pub(super) rate_limits: (RateLimiter<NodeId>, RateLimiter<JobId>),
    /// The job whose sizes were set last. It may not have been submitted yet.
    pub(super) last_sized_job: Option<JobId>,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Machine {
    /// Core-microseconds that the calibration job took over all kinds of work, or 0 if the machine
    /// is not calibrated.
    pub(super) calibration_us: u64,
    pub(super) memory_bytes: u64,
    /// Memory of the node's GPUs, or 0 if it has none.
    pub(super) gpu_bytes: u64,
    /// The speed of the node's GPUs, which takes the place of that of its cores.
    pub(super) gpu_speed: Option<u64>,
    /// The costs that this leader derived from the node's CPU times in the log. They are dropped if
    /// it turns out to compute on a GPU.
    pub(super) restored_costs: Vec<CostKey>,
    /// `calibration_us` and `memory_bytes` as last recorded in the log.
    pub(super) recorded: (u64, u64),
    /// Times of failures, latest last.
    faults: VecDeque<u64>,
    suspended_until_ms: u64,
    /// Duration of the latest suspension, or 0 if there has been none.
    suspension_ms: u64,
}

/// An item's cost: a moving average in reference core-microseconds, and the smallest peak memory
/// observed.
#[derive(Debug, Clone, Copy)]
pub(super) struct Cost {
    pub(super) core_us: u64,
    /// The moving average of the same items' estimates. It is 0 if they had none, or were measured by
    /// an earlier leader.
    pub(super) estimate_us: u64,
    pub(super) peak_bytes: u64,
}

/// The sums over the costs of several items.
#[derive(Debug, Clone, Copy, Default)]
struct CostSum {
    count: u64,
    core_us: u128,
    /// The part of `core_us` that belongs to costs with an estimate, and the sum of those estimates.
    estimated_core_us: u128,
    estimate_us: u128,
}

impl CostSum {
    fn add(&mut self, cost: Cost) {
        self.count += 1;
        self.core_us += u128::from(cost.core_us);
        self.estimated_core_us += u128::from(cost.core_us) * u128::from(cost.estimate_us > 0);
        self.estimate_us += u128::from(cost.estimate_us);
    }

    fn remove(&mut self, cost: Cost) {
        self.count -= 1;
        self.core_us -= u128::from(cost.core_us);
        self.estimated_core_us -= u128::from(cost.core_us) * u128::from(cost.estimate_us > 0);
        self.estimate_us -= u128::from(cost.estimate_us);
    }
}

/// The time and memory that a node reported for one result.
#[derive(Debug, Clone, Copy)]
pub(super) struct CostSample {
    pub(super) key: CostKey,
    /// The item's estimate, if its job has any.
    pub(super) estimate_us: Option<u64>,
    pub(super) node: NodeId,
    pub(super) core_us: u64,
    pub(super) peak_bytes: u64,
    pub(super) wall_ms: u64,
}

impl Fleet {
    /// Records a node's memory and calibration times. `core_us` has one entry each for forward,
    /// commit, prove and open.
    pub(super) fn set_calibration(
        &mut self,
        node: NodeId,
        core_us: Option<[u64; 4]>,
        memory_bytes: u64,
    ) {
        if self.machines.len() >= MAX_MACHINES && !self.machines.contains_key(&node) {
            return;
        }
        let machine = self.machines.entry(node).or_default();
        // A node that reconnects with work in progress is not calibrated again, so its previous
        // speed stays.
        if let Some(core_us_by_kind) = core_us {
            machine.calibration_us = core_us_by_kind
                .into_iter()
                .fold(0, u64::saturating_add)
                .max(1);
        }
        machine.memory_bytes = memory_bytes;
    }

    pub(super) fn set_job_sizes(&mut self, job: JobId, peak_bytes: Vec<u64>) {
        self.last_sized_job = Some(job);
        self.group_peak_bytes.insert(job, peak_bytes);
    }

    /// Returns the speed of one of the node's cores, where the reference core has
    /// [`REFERENCE_CORE_SPEED`]. It is clamped to between 1/64 and 64 times the reference, whatever
    /// the node reports.
    pub(super) fn core_speed(&self, node: NodeId) -> u64 {
        match self.machines.get(&node).map_or(0, |m| m.calibration_us) {
            0 => REFERENCE_CORE_SPEED,
            calibration_us => (REFERENCE_US * REFERENCE_CORE_SPEED / calibration_us)
                .clamp(REFERENCE_CORE_SPEED / 64, REFERENCE_CORE_SPEED * 64),
        }
    }

    /// Returns the speed of a machine with `cores` cores.
    pub(super) fn speed(&self, node: NodeId, cores: u32) -> u64 {
        self.gpu_speed(node)
            .unwrap_or_else(|| self.core_speed(node) * u64::from(cores.clamp(1, MAX_CORES)))
    }

    fn gpu_speed(&self, node: NodeId) -> Option<u64> {
        self.machines.get(&node)?.gpu_speed
    }

    pub(super) fn memory(&self, node: NodeId) -> u64 {
        self.machines.get(&node).map_or(0, |m| m.memory_bytes)
    }

    /// Returns an item's cost in reference core-microseconds: the measured one, else its bare estimate,
    /// else 1, so that all items weigh the same.
    pub(super) fn cost(&self, job: JobId, model: [u8; 32], work: Work) -> u64 {
        let cost = self.corrected_cost(job, model, work);
        cost.or_else(|| self.estimates.item_us(job, work))
            .unwrap_or(1)
    }

    /// Returns an item's estimate, corrected by the measured times of the same item in other jobs, or
    /// else by those of its kind. It is `None` until an item of that kind has been measured.
    pub(super) fn corrected_cost(&self, job: JobId, model: [u8; 32], work: Work) -> Option<u64> {
        let estimate_us = self.estimates.item_us(job, work);
        if let Some(cost) = self.costs.get(&(model, work)) {
            return Some(scale(cost.core_us, cost.estimate_us, estimate_us).max(1));
        }
        let sum = self.cost_sums.get(&(model, work.kind))?;
        if sum.estimate_us == 0 || estimate_us.is_none() {
            return self.mean_cost(model, work.kind);
        }
        let [core_us, measured_estimate_us] = [sum.estimated_core_us, sum.estimate_us]
            .map(|sum| u64::try_from(sum).unwrap_or(u64::MAX));
        Some(scale(core_us, measured_estimate_us, estimate_us).max(1))
    }

    /// Returns the mean cost of a kind of work over the model's measured groups.
    pub(super) fn mean_cost(&self, model: [u8; 32], kind: WorkKind) -> Option<u64> {
        let sum = self.cost_sums.get(&(model, kind))?;
        u64::try_from(sum.core_us.checked_div(u128::from(sum.count))?).ok()
    }

    /// Returns the memory that an item needs: the job's estimate if there is one, else the smallest
    /// observed peak (possibly from a smaller job), else 0.
    pub(super) fn required_memory(&self, job: JobId, model: [u8; 32], work: Work) -> u64 {
        let estimated = self
            .group_peak_bytes
            .get(&job)
            .and_then(|sizes| sizes.get(work.group as usize))
            .copied()
            .unwrap_or(0);
        let observed = self
            .costs
            .get(&(model, work))
            .map_or(0, |cost| cost.peak_bytes);
        if estimated == 0 { observed } else { estimated }
    }

    /// Returns the third quartile of this kind's durations in reference milliseconds, or `None`
    /// while there are too few samples.
    pub(super) fn quartile(&self, model: [u8; 32], kind: WorkKind) -> Option<u64> {
        self.quartiles.get(&(model, kind)).copied()
    }

    /// Returns whether a node has enough memory for an item. An unknown figure counts as enough.
    pub(super) fn has_memory_for(
        &self,
        job: JobId,
        model: [u8; 32],
        work: Work,
        node: NodeId,
    ) -> bool {
        let node_memory = self.memory(node);
        node_memory == 0 || self.required_memory(job, model, work) <= node_memory
    }

    /// Removes and returns the nodes whose suspension has ended.
    pub(super) fn take_ended_suspensions(&mut self, now_ms: u64) -> Vec<NodeId> {
        let mut resumed = Vec::new();
        while let Some((_, node)) = self
            .suspensions
            .first()
            .copied()
            .filter(|(until_ms, _)| *until_ms <= now_ms)
        {
            self.suspensions.pop_first();
            resumed.push(node);
        }
        resumed
    }

    /// Returns whether a node is currently suspended.
    pub(super) fn is_suspended(&self, node: NodeId, now_ms: u64) -> bool {
        self.machines
            .get(&node)
            .is_some_and(|m| m.suspended_until_ms > now_ms)
    }

    pub(super) fn record_fault(&mut self, node: NodeId, now_ms: u64) {
        let machine = self.machines.entry(node).or_default();
        machine.faults.push_back(now_ms);
        while machine
            .faults
            .front()
            .is_some_and(|at| at + FAULT_WINDOW_MS < now_ms)
        {
            machine.faults.pop_front();
        }
        if machine.faults.len() > MAX_FAULTS {
            machine.faults.clear();
            machine.suspension_ms =
                (machine.suspension_ms * 2).clamp(INITIAL_SUSPENSION_MS, MAX_SUSPENSION_MS);
            self.suspensions.remove(&(machine.suspended_until_ms, node));
            machine.suspended_until_ms = now_ms + machine.suspension_ms;
            self.suspensions.insert((machine.suspended_until_ms, node));
        }
    }

    /// Returns the cost of a result in reference core-microseconds.
    pub(super) fn measured_cost(
        &self,
        node: NodeId,
        cores: u32,
        core_us: u64,
        wall_ms: u64,
    ) -> u64 {
        // A GPU node's CPU time is a share of its process's, much of which is spent waiting.
        let scaled_us = match self.gpu_speed(node) {
            Some(speed) => max_core_us(wall_ms, 1).saturating_mul(speed),
            None => core_us
                .clamp(1, max_core_us(wall_ms, cores))
                .saturating_mul(self.core_speed(node)),
        };
        scaled_us / REFERENCE_CORE_SPEED
    }

    /// Updates the item's cost and its kind's durations from an accepted result.
    pub(super) fn record_sample(&mut self, sample: CostSample, cores: u32) {
        let CostSample {
            key,
            node,
            peak_bytes,
            wall_ms,
            ..
        } = sample;
        let core_us = self.measured_cost(node, cores, sample.core_us, wall_ms);
        if self.costs.len() < MAX_COSTS || self.costs.contains_key(&key) {
            let previous = self.costs.get(&key).copied();
            let peak_bytes = min_nonzero(previous.map_or(0, |it| it.peak_bytes), peak_bytes);
            let measured = Cost {
                core_us,
                estimate_us: sample.estimate_us.unwrap_or(0),
                peak_bytes,
            };
            // An average of items of unknown size cannot be combined with one of known size.
            let is_alike = |it: &Cost| (it.estimate_us > 0) == (measured.estimate_us > 0);
            let previous = previous.filter(is_alike).unwrap_or(measured);
            // Moving average in which the new sample has weight 1/4.
            let average = |old: u64, new: u64| old.saturating_mul(3).saturating_add(new) / 4;
            self.set_cost(
                key,
                Cost {
                    core_us: average(previous.core_us, core_us).max(1),
                    estimate_us: average(previous.estimate_us, measured.estimate_us),
                    peak_bytes,
                },
            );
            self.last_node.insert((key.0, key.1.group), node);
        }
        let reference_ms = wall_ms.saturating_mul(self.speed(node, cores)) / REFERENCE_CORE_SPEED;
        let durations = self.durations.entry((key.0, key.1.kind)).or_default();
        durations.push_back(reference_ms);
        if durations.len() > MAX_DURATIONS {
            durations.pop_front();
        }
        if durations.len() >= MIN_DURATIONS {
            let mut sorted: Vec<u64> = durations.iter().copied().collect();
            sorted.sort_unstable();
            let third_quartile = sorted.get(sorted.len() * 3 / 4).copied().unwrap_or(0);
            self.quartiles.insert((key.0, key.1.kind), third_quartile);
        }
    }

    pub(super) fn set_cost(&mut self, key: CostKey, cost: Cost) {
        self.forget_cost(key);
        self.costs.insert(key, cost);
        let sum = self.cost_sums.entry((key.0, key.1.kind)).or_default();
        sum.add(cost);
    }

    pub(super) fn forget_cost(&mut self, key: CostKey) {
        if let Some(cost) = self.costs.remove(&key)
            && let Some(sum) = self.cost_sums.get_mut(&(key.0, key.1.kind))
        {
            sum.remove(cost);
        }
    }
}

/// Returns the most CPU time that a node can have spent: all its cores for the whole duration.
/// Reported times are capped at this.
pub(super) fn max_core_us(wall_ms: u64, cores: u32) -> u64 {
    wall_ms
        .max(1)
        .saturating_mul(1000)
        .saturating_mul(u64::from(cores.clamp(1, MAX_CORES)))
}

/// Returns the smaller of two values, where 0 means unknown.
fn min_nonzero(a: u64, b: u64) -> u64 {
    if a == 0 || b == 0 { a.max(b) } else { a.min(b) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MODEL: [u8; 32] = [7; 32];
    const JOB: JobId = JobId([9; 32]);

    fn sample(work: Work, node: u32, core_us: u64, wall_ms: u64) -> CostSample {
        CostSample {
            key: (MODEL, work),
            estimate_us: None,
            node: NodeId(node),
            core_us,
            peak_bytes: 100 * u64::from(node),
            wall_ms,
        }
    }

    #[test]
    fn costs_are_normalised_to_the_reference_and_bounded_by_elapsed_time() {
        let mut fleet = Fleet::default();
        // Node 1 matches the reference; node 2's cores are four times slower.
        fleet.set_calibration(NodeId(1), Some([REFERENCE_US / 4; 4]), 1 << 30);
        fleet.set_calibration(NodeId(2), Some([REFERENCE_US; 4]), 0);
        assert_eq!(
            (fleet.speed(NodeId(1), 2), fleet.speed(NodeId(2), 2)),
            (2 * REFERENCE_CORE_SPEED, REFERENCE_CORE_SPEED / 2)
        );
        assert_eq!(
            fleet.speed(NodeId(3), 1),
            REFERENCE_CORE_SPEED,
            "not calibrated"
        );
        let work = Work::new(WorkKind::Prove, 3);
        assert_eq!(fleet.cost(JOB, MODEL, work), 1);
        fleet.record_sample(sample(work, 1, 8000, 10), 1);
        fleet.record_sample(sample(work, 2, 32_000, 40), 1);
        assert_eq!(
            fleet.cost(JOB, MODEL, work),
            8000,
            "four times the time on a core of a quarter of the speed"
        );
        assert_eq!(
            fleet.cost(JOB, MODEL, Work::new(WorkKind::Prove, 9)),
            8000,
            "the mean of its kind"
        );
        let other = Work::new(WorkKind::Commit, 0);
        fleet.record_sample(sample(other, 1, u64::MAX, 5), 1);
        assert_eq!(fleet.cost(JOB, MODEL, other), 5000);
        assert_eq!(
            fleet.required_memory(JobId([1; 32]), MODEL, work),
            100,
            "without an estimate, the smallest observed peak is used"
        );
        fleet.set_job_sizes(JobId([1; 32]), vec![0, 0, 0, 70_000]);
        assert_eq!(
            fleet.required_memory(JobId([1; 32]), MODEL, work),
            70_000,
            "the job's estimate overrides the peak of a smaller job"
        );
        assert_eq!(
            fleet.speed(NodeId(3), u32::MAX),
            REFERENCE_CORE_SPEED * 4096,
            "the core count is capped"
        );
    }

    #[test]
    fn a_node_that_keeps_failing_is_suspended_with_exponential_backoff() {
        let mut fleet = Fleet::default();
        let node = NodeId(1);
        for i in 0..MAX_FAULTS as u64 {
            fleet.record_fault(node, i);
        }
        assert!(!fleet.is_suspended(node, 10));
        fleet.record_fault(node, 10);
        assert!(
            fleet.is_suspended(node, 10)
                && fleet.is_suspended(node, 10 + INITIAL_SUSPENSION_MS - 1)
                && !fleet.is_suspended(node, 10 + INITIAL_SUSPENSION_MS)
        );
        let later = 10 + INITIAL_SUSPENSION_MS;
        (0..=MAX_FAULTS).for_each(|_| fleet.record_fault(node, later));
        assert!(
            fleet.is_suspended(node, later + 2 * INITIAL_SUSPENSION_MS - 1)
                && !fleet.is_suspended(node, later + 2 * INITIAL_SUSPENSION_MS)
        );
        let mut rarely_failing_fleet = Fleet::default();
        (0..100).for_each(|i| rarely_failing_fleet.record_fault(node, i * FAULT_WINDOW_MS / 3));
        assert!(!rarely_failing_fleet.is_suspended(node, 100 * FAULT_WINDOW_MS / 3));
    }
}
