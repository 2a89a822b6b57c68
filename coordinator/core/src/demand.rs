//! Estimates the number of nodes that the queued work would keep busy. The estimate is a pure
//! function of a cluster view, the jobs' estimates, the measured costs of earlier items, and a policy.
//!
//! This module only produces the number. `obelysk cluster autoscale`, or another autoscaler, applies it.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::WorkKind;
use obelysk_net::engine::estimate::ItemEstimates;

use crate::item_cost::{JobEstimates, scale};
use crate::types::{JobId, NodeId, Work};
use crate::view::{ItemState, ItemView, JobView, NodeStatus, View};

/// Maximum number of (model, kind) pairs with recorded costs. A coordinator serves far fewer models
/// than a quarter of this.
const MAX_COST_ENTRIES: usize = 1024;
/// A restored mean weighs as much as this many items: enough that one outlier cannot move the
/// demand far, and few enough that it follows a changed load.
const RESTORED_ITEMS: usize = 32;
/// At this many items all sums are halved, so that they follow a change of the fleet's machines.
const MAX_ITEMS: u64 = 512;

/// The accumulated cost of the accepted items of one kind and model.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Cost {
    /// Number of accepted items.
    pub items: u64,
    /// Total CPU time in core-microseconds.
    pub core_us: u64,
    /// Total time from lease to result, in milliseconds.
    pub wall_ms: u64,
}

/// The measured cost of some items, and the sum of their estimates, which is 0 if they had none.
#[derive(Debug, Clone, Copy, Default)]
struct Measured {
    cost: Cost,
    estimate_us: u64,
}

/// Accumulated costs by model and kind of work, and the estimates of the jobs that they correct.
#[derive(Debug, Clone, Default)]
pub struct Costs {
    measured: BTreeMap<([u8; 32], WorkKind), Measured>,
    estimates: JobEstimates,
}

impl Costs {
    /// Counts one accepted item, whose size is unknown.
    pub fn add(&mut self, model: [u8; 32], kind: WorkKind, core_us: u64, wall_ms: u64) {
        self.add_estimated(model, kind, None, core_us, wall_ms);
    }

    /// Counts one accepted item of a job, beside its estimate.
    pub fn add_item(&mut self, job: JobId, model: [u8; 32], work: Work, cost: Cost) {
        let estimate_us = self.estimates.item_us(job, work);
        self.add_estimated(model, work.kind, estimate_us, cost.core_us, cost.wall_ms);
    }

    fn add_estimated(
        &mut self,
        model: [u8; 32],
        kind: WorkKind,
        estimate_us: Option<u64>,
        core_us: u64,
        wall_ms: u64,
    ) {
        let sums = self.measured.entry((model, kind)).or_default();
        if sums.estimate_us == 0 && estimate_us.is_some() {
            // Items of unknown size cannot correct an estimate.
            *sums = Measured::default();
        }
        if sums.cost.items >= MAX_ITEMS {
            let Measured { cost, estimate_us } = sums;
            for sum in [
                &mut cost.items,
                &mut cost.core_us,
                &mut cost.wall_ms,
                estimate_us,
            ] {
                *sum /= 2;
            }
        }
        let estimate_us = estimate_us.unwrap_or(sums.estimate_us / sums.cost.items.max(1));
        sums.estimate_us = sums.estimate_us.saturating_add(estimate_us);
        sums.cost.items += 1;
        sums.cost.core_us = sums.cost.core_us.saturating_add(core_us);
        sums.cost.wall_ms = sums.cost.wall_ms.saturating_add(wall_ms);
        if self.measured.len() > MAX_COST_ENTRIES {
            self.measured.pop_first();
        }
    }

    /// Sets the estimates of a job's groups, until [`Self::retain_jobs`] drops them.
    pub fn set_job_estimate(&mut self, job: JobId, groups: Vec<ItemEstimates>) {
        self.estimates.0.insert(job, groups);
    }

    /// Drops the estimates of all jobs but those for which `is_open` holds.
    pub fn retain_jobs(&mut self, is_open: impl Fn(&JobId) -> bool) {
        self.estimates.0.retain(|job, _| is_open(job));
    }

    /// Returns the cost of each model and kind that was measured.
    pub fn measured(&self) -> impl Iterator<Item = ([u8; 32], WorkKind, Cost)> {
        let entries = self.measured.iter();
        entries.map(|((model, kind), sums)| (*model, *kind, sums.cost))
    }

    /// Returns the mean estimate of the measured items of a kind, or 0 if they had none.
    #[must_use]
    pub fn mean_estimate_us(&self, model: [u8; 32], kind: WorkKind) -> u64 {
        let sums = self.measured.get(&(model, kind));
        sums.map_or(0, |sums| sums.estimate_us / sums.cost.items.max(1))
    }

    /// Replaces a cost by the means that an earlier leader measured, for items of unknown size.
    pub fn restore(&mut self, model: [u8; 32], kind: WorkKind, core_us: u64, wall_ms: u64) {
        self.measured.remove(&(model, kind));
        (0..RESTORED_ITEMS).for_each(|_| self.add(model, kind, core_us, wall_ms));
    }

    /// Sets the mean estimate of the items whose cost was just restored.
    pub fn restore_estimate(&mut self, model: [u8; 32], kind: WorkKind, estimate_us: u64) {
        if let Some(sums) = self.measured.get_mut(&(model, kind)) {
            sums.estimate_us = estimate_us.saturating_mul(sums.cost.items);
        }
    }

    /// Predicts an item's CPU time or wall time, once its kind has been measured.
    fn predict(&self, job: &JobView, work: Work, metric: impl Fn(&Cost) -> u64) -> Option<u64> {
        let sums = self.measured.get(&(job.model, work.kind))?;
        match self.estimates.item_us(job.job, work) {
            estimate_us @ Some(_) if sums.estimate_us > 0 => {
                Some(scale(metric(&sums.cost), sums.estimate_us, estimate_us))
            }
            _ => metric(&sums.cost).checked_div(sums.cost.items),
        }
    }

    /// Returns the milliseconds for which a job's measured items will still occupy nodes.
    fn node_ms(&self, job: &JobView) -> u64 {
        (job.items.iter().filter(needs_node))
            .filter_map(|item| self.predict(job, item.work, |cost| cost.wall_ms))
            .fold(0, u64::saturating_add)
    }

    /// Estimates a job's remaining time in milliseconds if it had `nodes` nodes to itself. Items in
    /// progress count in full. Returns `None` until every remaining kind of work has been measured for
    /// the model.
    #[must_use]
    pub fn time_left_ms(&self, job: &JobView, nodes: usize) -> Option<u64> {
        let mut remaining_ms = 0_u64;
        for kind in WorkKind::OF_GROUP {
            let items = u64::from(job.groups.saturating_sub(job.accepted(kind)));
            if items == 0 {
                continue;
            }
            // The forward pass is sequential; all other kinds run in parallel.
            let parallelism = if kind == WorkKind::Forward {
                1
            } else {
                (nodes as u64).clamp(1, u64::from(job.groups.max(1)))
            };
            let mut total_ms = 0_u64;
            for group in 0..job.groups {
                let item_ms = self.predict(job, Work::new(kind, group), |cost| cost.wall_ms)?;
                total_ms = total_ms.saturating_add(item_ms);
            }
            let mean_ms = total_ms / u64::from(job.groups);
            remaining_ms =
                remaining_ms.saturating_add(items.div_ceil(parallelism).saturating_mul(mean_ms));
        }
        Some(remaining_ms)
    }

    /// Like [`Self::time_left_ms`], for each of the jobs that share the nodes. It ignores weights and
    /// priorities.
    #[must_use]
    pub fn times_left_ms(&self, jobs: &[JobView], nodes: usize) -> Vec<Option<u64>> {
        let node_ms: Vec<u64> = jobs.iter().map(|job| self.node_ms(job)).collect();
        let time_left = |(job, own_ms): (&JobView, &u64)| {
            // Jobs get equal shares, so until this one ends, every other gets as much time, or all
            // that it needs.
            let shared_ms = (node_ms.iter())
                .map(|other_ms| *other_ms.min(own_ms))
                .fold(0, u64::saturating_add);
            Some((self.time_left_ms(job, nodes)?).max(shared_ms / nodes.max(1) as u64))
        };
        jobs.iter().zip(&node_ms).map(time_left).collect()
    }
}

/// Autoscaling settings.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ScalePolicy {
    /// Target time for finishing all queued work, in milliseconds.
    pub drain_target_ms: u64,
    /// Minimum number of nodes.
    pub min: u32,
    /// Maximum number of nodes.
    pub max: u32,
    /// Scale-down delay in milliseconds. The node count falls only after demand has stayed lower
    /// for this long, and then to the highest demand of that period.
    pub settle_ms: u64,
}

/// An estimate of the work that is queued or running.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Demand {
    /// Core-microseconds of all items not yet accepted whose kind and model were measured.
    pub queued_core_us: u64,
    /// Number of jobs with items of a kind that has never been measured for their model.
    pub unmeasured_jobs: u32,
    /// Maximum number of items that could run in parallel.
    pub parallel: u32,
}

impl Demand {
    /// Computes the demand of a cluster view.
    #[must_use]
    pub fn of(view: &View, costs: &Costs) -> Self {
        let mut demand = Self::default();
        for job in &view.jobs {
            let mut has_unmeasured_item = false;
            let mut open_groups = BTreeSet::new();
            for item in job.items.iter().filter(needs_node) {
                open_groups.insert(item.work.group);
                match costs.predict(job, item.work, |cost| cost.core_us) {
                    Some(core_us) => {
                        demand.queued_core_us = demand.queued_core_us.saturating_add(core_us)
                    }
                    None => has_unmeasured_item = true,
                }
            }
            demand.unmeasured_jobs += u32::from(has_unmeasured_item);
            demand.parallel = demand.parallel.saturating_add(open_groups.len() as u32);
        }
        demand
    }

    /// Returns the number of nodes, of `cores` cores each, needed to finish this work within the
    /// drain target. Without measurements it is one node per waiting job.
    #[must_use]
    pub fn nodes(&self, cores: u32, policy: &ScalePolicy) -> u32 {
        // The core-microseconds that one node supplies within the drain target.
        let capacity_us = policy
            .drain_target_ms
            .max(1)
            .saturating_mul(1000)
            .saturating_mul(u64::from(cores.max(1)));
        let nodes_for_measured_work =
            u32::try_from(self.queued_core_us.div_ceil(capacity_us)).unwrap_or(u32::MAX);
        let wanted = nodes_for_measured_work
            .max(self.unmeasured_jobs)
            .min(self.parallel);
        wanted.min(policy.max).max(policy.min)
    }
}

/// The demand of proving, on CPUs or GPUs, together with that of generation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct FleetDemand {
    cpu: Demand,
    /// Milliseconds for which the items not yet accepted will occupy a node. GPU work shows up here
    /// but hardly in CPU time.
    queued_node_ms: u64,
    generating_nodes: u32,
}

impl FleetDemand {
    /// Computes the autoscaling demand of a view while `generating_nodes` nodes are busy with
    /// generation stages.
    #[must_use]
    pub fn of(view: &View, costs: &Costs, generating_nodes: u32) -> Self {
        let node_ms = view.jobs.iter().map(|job| costs.node_ms(job));
        let queued_node_ms = node_ms.fold(0, u64::saturating_add);
        Self {
            cpu: Demand::of(view, costs),
            queued_node_ms,
            generating_nodes,
        }
    }

    /// Returns the demand measured in CPU time.
    #[must_use]
    pub const fn cpu(&self) -> Demand {
        self.cpu
    }

    /// Returns the number of nodes, of `cores` cores each, needed to finish proving within the
    /// drain target (by CPU time or by occupied time, whichever is higher), plus the generating
    /// nodes.
    #[must_use]
    pub fn nodes(&self, cores: u32, policy: &ScalePolicy) -> u32 {
        // One node is enough to measure unknown work. One for each job would rent a whole fleet for
        // a burst of jobs that may take seconds.
        let cpu = Demand {
            unmeasured_jobs: self.cpu.unmeasured_jobs.min(1),
            ..self.cpu
        };
        let by_cpu_time = cpu.nodes(cores, &ScalePolicy { min: 0, ..*policy });
        let by_node_time =
            u32::try_from(self.queued_node_ms.div_ceil(policy.drain_target_ms.max(1)))
                .unwrap_or(u32::MAX);
        // Work that was too quick to measure still needs a node.
        let proving = by_cpu_time.max(by_node_time.max(1).min(self.cpu.parallel));
        proving
            .saturating_add(self.generating_nodes)
            .min(policy.max)
            .max(policy.min)
    }
}

/// Returns whether an item still needs a node.
fn needs_node(item: &&ItemView) -> bool {
    !matches!(
        item.state,
        ItemState::Accepted { .. } | ItemState::Checking { .. }
    )
}

/// Returns the mean core count of the active nodes, or 1 if there are none.
#[must_use]
pub fn typical_cores(view: &View) -> u32 {
    let active = view
        .nodes
        .iter()
        .filter(|n| n.standing == NodeStatus::Here && n.node != NodeId::REFEREE);
    let (nodes, cores) = active.fold((0_u32, 0_u32), |(n, sum), node| {
        (n + 1, sum.saturating_add(node.cores))
    });
    cores.checked_div(nodes).unwrap_or(1).max(1)
}

/// Smooths the node count over time. It rises immediately and falls after a delay, so that machines
/// are not released between two jobs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Scaler {
    target_nodes: u32,
    /// The time since which demand has been below `target_nodes`, and the highest demand since
    /// then.
    low_demand_period: Option<(u64, u32)>,
}

impl Scaler {
    /// Creates a scaler that holds an earlier leader's target for the scale-down delay.
    #[must_use]
    pub const fn holding(target_nodes: u32) -> Self {
        Self {
            target_nodes,
            low_demand_period: None,
        }
    }

    /// Records the current demand and returns the target node count.
    pub fn update(&mut self, now_ms: u64, wanted: u32, policy: &ScalePolicy) -> u32 {
        if wanted >= self.target_nodes {
            *self = Self {
                target_nodes: wanted,
                low_demand_period: None,
            };
            return self.target_nodes;
        }
        let (since, peak) = self
            .low_demand_period
            .map_or((now_ms, wanted), |(since, peak)| (since, peak.max(wanted)));
        self.low_demand_period = Some((since, peak));
        if now_ms.saturating_sub(since) >= policy.settle_ms {
            *self = Self {
                target_nodes: peak,
                low_demand_period: None,
            };
        }
        self.target_nodes
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::{JobId, Work};
    use crate::view::NodeView;

    const POLICY: ScalePolicy = ScalePolicy {
        drain_target_ms: 10_000,
        min: 0,
        max: 100,
        settle_ms: 1000,
    };

    fn job(model: u8, groups: u32, done: usize) -> JobView {
        let works = WorkKind::ALL
            .into_iter()
            .flat_map(|kind| (0..groups).map(move |group| Work::new(kind, group)));
        let state = |i| {
            if i < done {
                ItemState::Accepted { node: NodeId(1) }
            } else {
                ItemState::Blocked
            }
        };
        let items = works.enumerate().map(|(i, work)| ItemView {
            work,
            state: state(i),
            disputed: false,
            tries: 0,
        });
        JobView {
            job: JobId([model; 32]),
            model: [model; 32],
            groups,
            items: items.collect(),
            challenged: false,
            finishing: false,
            waiting_since_ms: None,
            core_us: [0; 4],
        }
    }

    fn view(jobs: Vec<JobView>) -> View {
        View {
            now_ms: 0,
            nodes: Vec::new(),
            jobs,
        }
    }

    fn measured_costs(model: u8, core_us: u64) -> Costs {
        let mut costs = Costs::default();
        for kind in WorkKind::ALL {
            costs.add([model; 32], kind, core_us - 1000, 500);
            costs.add([model; 32], kind, core_us + 1000, 500);
        }
        costs
    }

    #[test]
    fn demand_without_measurements_is_one_node_per_job() {
        let demand = Demand::of(&view(vec![job(1, 6, 0), job(2, 6, 3)]), &Costs::default());
        assert_eq!(
            demand,
            Demand {
                queued_core_us: 0,
                unmeasured_jobs: 2,
                parallel: 12
            }
        );
        assert_eq!(demand.nodes(8, &POLICY), 2);
        assert_eq!(
            Demand::of(&view(vec![]), &Costs::default()).nodes(8, &POLICY),
            0
        );
    }

    #[test]
    fn core_seconds_are_spread_over_the_drain_target() {
        // 24 items of 10 core-seconds each: 240 core-seconds in 10 s is 24 cores.
        let demand = Demand::of(&view(vec![job(1, 6, 0)]), &measured_costs(1, 10_000_000));
        assert_eq!(
            demand,
            Demand {
                queued_core_us: 240_000_000,
                unmeasured_jobs: 0,
                parallel: 6
            }
        );
        assert_eq!(
            [
                demand.nodes(24, &POLICY),
                demand.nodes(8, &POLICY),
                demand.nodes(7, &POLICY)
            ],
            [1, 3, 4]
        );
        // Nodes beyond the number of groups would be idle, however much work there is.
        assert_eq!(demand.nodes(1, &POLICY), 6);
        // Accepted items no longer count, and measurements of another model are not used.
        let demand = Demand::of(
            &view(vec![job(1, 6, 12), job(2, 6, 0)]),
            &measured_costs(1, 10_000_000),
        );
        assert_eq!(
            (demand.queued_core_us, demand.unmeasured_jobs),
            (120_000_000, 1)
        );
    }

    #[test]
    fn gpu_time_and_generating_nodes_count() {
        // Each of 24 items keeps a GPU busy for 2 s, and one of its node's 32 cores for 0.1 s.
        let mut costs = Costs::default();
        WorkKind::ALL
            .into_iter()
            .for_each(|kind| costs.add([1; 32], kind, 100_000, 2000));
        let queue = view(vec![job(1, 6, 0)]);
        assert_eq!(Demand::of(&queue, &costs).nodes(32, &POLICY), 1);
        let nodes = |view: &View, generating, policy| {
            FleetDemand::of(view, &costs, generating).nodes(32, &policy)
        };
        assert_eq!(nodes(&queue, 0, POLICY), 5, "48 s within 10 s");
        assert_eq!(
            nodes(
                &queue,
                0,
                ScalePolicy {
                    drain_target_ms: 1000,
                    ..POLICY
                }
            ),
            6,
            "one for each group at most"
        );
        assert_eq!(nodes(&queue, 3, POLICY), 8);
        assert_eq!(nodes(&queue, 3, ScalePolicy { max: 7, ..POLICY }), 7);
        assert_eq!(
            nodes(&view(vec![]), 3, ScalePolicy { min: 2, ..POLICY }),
            3,
            "generating nodes are part of the minimum"
        );
    }

    #[test]
    fn node_count_respects_min_and_max() {
        let demand = Demand {
            queued_core_us: u64::MAX,
            unmeasured_jobs: 0,
            parallel: u32::MAX,
        };
        assert_eq!(demand.nodes(1, &POLICY), 100);
        assert_eq!(
            demand.nodes(
                0,
                &ScalePolicy {
                    max: 7,
                    drain_target_ms: 0,
                    ..POLICY
                }
            ),
            7
        );
        assert_eq!(
            Demand::default().nodes(1, &ScalePolicy { min: 2, ..POLICY }),
            2
        );
    }

    #[test]
    fn scaler_rises_immediately_and_falls_to_the_recent_peak_after_a_delay() {
        let mut scaler = Scaler::default();
        assert_eq!(scaler.update(0, 5, &POLICY), 5);
        assert_eq!(scaler.update(10, 1, &POLICY), 5);
        assert_eq!(scaler.update(500, 3, &POLICY), 5);
        assert_eq!(scaler.update(1009, 0, &POLICY), 5);
        assert_eq!(
            scaler.update(1010, 0, &POLICY),
            3,
            "the highest demand since it fell below 5"
        );
        assert_eq!(scaler.update(1500, 0, &POLICY), 3);
        assert_eq!(
            scaler.update(1600, 4, &POLICY),
            4,
            "rises immediately and cancels the pending scale-down"
        );
        assert_eq!(scaler.update(1700, 0, &POLICY), 4);
        assert_eq!(scaler.update(2700, 0, &POLICY), 0);
    }

    #[test]
    fn time_left_counts_sequential_and_parallel_work() {
        let costs = measured_costs(1, 10_000_000);
        // 6 sequential forwards; 6 commits and 6 proves on 4 nodes take two rounds each; 500
        // ms per item.
        assert_eq!(
            costs.time_left_ms(&job(1, 6, 0), 4),
            Some(6 * 500 + 2 * 2 * 500)
        );
        assert_eq!(costs.time_left_ms(&job(1, 6, 24), 4), Some(0));
        assert_eq!(costs.time_left_ms(&job(2, 6, 0), 4), None);
    }

    #[test]
    fn typical_cores_is_the_mean_over_active_nodes() {
        let node = |n, cores, standing| NodeView {
            node: NodeId(n),
            cores,
            standing,
            running: None,
        };
        let nodes = vec![
            node(0, 1, NodeStatus::Here),
            node(1, 8, NodeStatus::Here),
            node(2, 4, NodeStatus::Here),
            node(3, 64, NodeStatus::Quarantined),
        ];
        assert_eq!(
            typical_cores(&View {
                nodes,
                ..View::default()
            }),
            6
        );
        assert_eq!(typical_cores(&View::default()), 1);
    }
}
