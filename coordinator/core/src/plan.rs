//! Assigns a job's groups to nodes in contiguous runs, by measured speed and memory. Nodes that
//! already hold the weights are preferred when that costs little time.

use obelysk_net::engine::WorkKind;

use crate::job::Item;
use crate::partition::{Load, Machine, fits_in_memory, partition};
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

impl State {
    /// Assigns a node to every group that has no usable assigned node; other groups keep
    /// theirs. A new job reuses the assignment of its model's previous job, whose nodes hold the
    /// weights, unless that is more than 25 % slower.
    pub(super) fn plan_assignments(&mut self, id: JobId) {
        self.follow_placement(id);
        let Some(job) = self.jobs.get_mut(&id).filter(|job| job.needs_planning) else {
            return;
        };
        job.needs_planning = false;
        let usable = job.workers.usable();
        let is_assigned = |group: &u32| {
            job.assigned_node(*group)
                .is_some_and(|node| usable.contains(&node))
        };
        let unassigned: Vec<u32> = (0..job.groups)
            .filter(|group| !is_assigned(group))
            .collect();
        let nodes: Vec<NodeId> = usable.iter().copied().collect();
        job.has_unassigned_groups = !unassigned.is_empty();
        if unassigned.is_empty() || nodes.is_empty() {
            return;
        }
        let assignments = self.choose_assignments(id, &unassigned, &nodes);
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.has_unassigned_groups = assignments.iter().any(Option::is_none);
        for (group, assignment) in unassigned.into_iter().zip(assignments) {
            if let Some(node) = assignment.and_then(|i| nodes.get(i)) {
                job.assign_group(group, *node);
            }
        }
    }

    /// Moves each layer group that waits for its commit to the node that now holds its weights. A
    /// commit leaves its witness on its node, so such a group stays.
    fn follow_placement(&mut self, id: JobId) {
        let Some(job) = self.jobs.get(&id).filter(|job| job.is_behind_placement) else {
            return;
        };
        // A link is better off where its parent's keys and values are.
        let can_move = job.link.is_none_or(|it| it.parent.is_none());
        let placement = self.placements.get(&job.model).filter(|_| can_move);
        let should_move = |&(group, node): &(u32, NodeId)| {
            let commit = Work::new(WorkKind::Commit, group);
            job.items.get(&commit).is_some_and(Item::is_open)
                && !self.exceeds_gpu(id, job, commit, node)
                && self.fleet.has_memory_for(id, job.model, commit, node)
        };
        let placed = (0..job.groups).zip(placement.into_iter().flatten().copied());
        // A node may be placed before it can take items. Its groups follow then.
        let (moves, later): (Vec<_>, Vec<_>) = placed
            .filter(should_move)
            .partition(|(_, node)| job.workers.usable().contains(node));
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.is_behind_placement = !later.is_empty();
        for (group, node) in moves {
            job.assign_group(group, node);
        }
    }

    /// Returns, for each unassigned group, the index in `nodes` of the node that should get it.
    fn choose_assignments(
        &self,
        id: JobId,
        unassigned: &[u32],
        nodes: &[NodeId],
    ) -> Vec<Option<usize>> {
        let Some(job) = self.jobs.get(&id) else {
            return Vec::new();
        };

        let load = |group: &u32| {
            let work_items = WorkKind::OF_GROUP.map(|kind| Work::new(kind, *group));
            let cost = work_items
                .iter()
                .map(|work| self.fleet.cost(id, job.model, *work))
                .fold(0, u64::saturating_add);
            Load {
                cost,
                memory: work_items
                    .iter()
                    .map(|work| self.fleet.required_memory(id, job.model, *work))
                    .max()
                    .unwrap_or(0),
            }
        };
        let loads: Vec<Load> = unassigned.iter().map(load).collect();
        let machines_with = |memory: &dyn Fn(NodeId) -> u64| -> Vec<Machine> {
            let machine = |node: &NodeId| Machine {
                speed: self.speed(*node),
                memory: memory(*node),
            };
            nodes.iter().map(machine).collect()
        };
        let mut machines = machines_with(&|node| self.device_memory(node));
        let mut assignments = partition(&loads, &machines);
        if assignments.contains(&None) {
            // A node whose GPU is too small may still compute on its CPU.
            machines = machines_with(&|node| self.fleet.memory(node));
            assignments = partition(&loads, &machines);
        }
        // The placement names the node that holds each group for distributed generation. Without
        // one, a group's previous node is the one that last worked on it.
        let placement = self.placements.get(&job.model);
        let previous_node = |group: &u32| {
            let placed_node = placement
                .and_then(|placement| nodes.binary_search(placement.get(*group as usize)?).ok());
            placed_node.or_else(|| {
                nodes
                    .binary_search(self.fleet.last_node.get(&(job.model, *group))?)
                    .ok()
            })
        };
        let previous: Vec<Option<usize>> = unassigned.iter().map(previous_node).collect();
        let previous_fits = previous.iter().zip(&loads).all(|(assignment, load)| {
            assignment.is_some_and(|i| fits_in_memory(machines[i], *load))
        });
        // A placed group always stays with its weights and its input.
        let follows_placement = placement.is_some();
        let fast_enough = makespan(&loads, &machines, &previous)
            <= makespan(&loads, &machines, &assignments).saturating_mul(5) / 4;
        if previous_fits && (follows_placement || fast_enough) {
            previous
        } else {
            assignments
        }
    }
}

/// Returns the time at which the last machine finishes, in units that are meaningful only for
/// comparison.
fn makespan(loads: &[Load], machines: &[Machine], assignments: &[Option<usize>]) -> u128 {
    let mut machine_costs = vec![0_u128; machines.len()];
    for (load, assignment) in loads.iter().zip(assignments) {
        if let Some(sum) = assignment.and_then(|i| machine_costs.get_mut(i)) {
            // Scaled up so that the division by speed keeps precision.
            *sum += u128::from(load.cost) << 20;
        }
    }
    machine_costs
        .iter()
        .zip(machines)
        .map(|(sum, machine)| sum / u128::from(machine.speed.max(1)))
        .max()
        .unwrap_or(0)
}
