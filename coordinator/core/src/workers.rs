//! Keeps the cached worker states and worker sets up to date as members, leases and speeds change.
//! After a change, the affected items are marked *hot* in their job's agenda (its index of items),
//! so that the scheduler re-evaluates them.
//!
//! A job's *worker set* holds the available nodes that have its model. Those that are neither
//! suspended nor excluded from the job are *trusted*. The *usable* nodes are the trusted ones, or
//! the whole set if none is trusted.

use std::collections::BTreeMap;

use crate::inconsistency::Inconsistency;
use crate::job::Job;
use crate::member_table::ConnectionState;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};
use crate::worker_set::{WorkerSet, WorkerState, set_membership};

impl State {
    /// Updates the worker state and the worker sets of every node that has changed.
    pub(super) fn refresh_workers(&mut self) {
        let mut changed_nodes = self.members.take_changed_nodes();
        changed_nodes.append(&mut self.leases.take_changed_nodes());
        changed_nodes.extend(self.fleet.take_ended_suspensions(self.now_ms));
        for node in changed_nodes {
            self.refresh_worker(node);
        }
    }

    fn refresh_worker(&mut self, node: NodeId) {
        if node == NodeId::REFEREE {
            // The referee, the coordinator's own prover, only settles disputes.
            self.jobs
                .values_mut()
                .for_each(|job| job.agenda.mark_disputed_hot());
            return;
        }
        let worker = self.compute_worker_state(node);
        let previous_state = self.workers.get(&node).copied().unwrap_or_default();
        if worker == previous_state {
            return;
        }
        if worker.available {
            self.workers.insert(node, worker);
        } else {
            self.workers.remove(&node);
        }
        let has_new_capacity = (worker.speed, worker.memory, worker.generation)
            != (
                previous_state.speed,
                previous_state.memory,
                previous_state.generation,
            );
        let member = self.members.get(node);
        for job in self.jobs.values_mut() {
            let is_member = worker.available && member.is_some_and(|member| job.runs_on(member));
            if is_member || job.workers.all.contains(&node) {
                job.update_worker(node, worker, is_member, has_new_capacity);
            }
        }
    }

    pub(super) fn compute_worker_state(&self, node: NodeId) -> WorkerState {
        let Some(member) = self.members.get(node).filter(|member| {
            member.connection_state == ConnectionState::Connected && node != NodeId::REFEREE
        }) else {
            return WorkerState::default();
        };
        if !member
            .running_epoch
            .is_none_or(|epoch| self.leases.is_live(epoch))
        {
            return WorkerState::default();
        }
        WorkerState {
            available: true,
            idle: member.running_epoch.is_none() && !self.reservations.contains_key(&node),
            suspended: self.fleet.is_suspended(node, self.now_ms) || self.is_late(node),
            speed: self.speed(node),
            memory: self.fleet.memory(node),
            generation: member.generation,
        }
    }

    /// Builds the worker set of a newly opened job.
    pub(super) fn init_worker_set(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        for (node, worker) in &self.workers {
            let is_member = self
                .members
                .get(*node)
                .is_some_and(|member| job.runs_on(member));
            if is_member {
                job.update_worker(*node, *worker, true, false);
            }
        }
    }

    /// Excludes a node from one job.
    pub(super) fn exclude_node(&mut self, id: JobId, node: NodeId) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        job.excluded_nodes.insert(node);
        if let Some(worker) = self.workers.get(&node) {
            let is_member = job.workers.all.contains(&node);
            job.update_worker(node, *worker, is_member, false);
        }
    }

    /// Returns whether a node has enough memory for an item.
    pub(super) fn has_memory_for(&self, id: JobId, job: &Job, work: Work, node: NodeId) -> bool {
        self.fleet.has_memory_for(id, job.model, work, node)
    }

    /// Checks the cached worker states and worker sets against recomputed ones.
    pub(super) fn audit_workers(&self) -> Result<(), Inconsistency> {
        let workers: BTreeMap<NodeId, WorkerState> = self
            .members
            .iter()
            .map(|(node, _)| (node, self.compute_worker_state(node)))
            .filter(|(_, worker)| worker.available)
            .collect();
        if workers != self.workers {
            return Err(Inconsistency::WorkerStates {
                actual: format!("{:?}", self.workers),
                expected: format!("{workers:?}"),
            });
        }
        for (id, job) in &self.jobs {
            let mut expected = WorkerSet {
                ranks: job.node_ranks(),
                ..WorkerSet::default()
            };
            for (node, worker) in &workers {
                let is_member = self
                    .members
                    .get(*node)
                    .is_some_and(|member| job.runs_on(member));
                set_membership(&mut expected.all, *node, is_member);
                set_membership(
                    &mut expected.trusted,
                    *node,
                    is_member && !worker.suspended && !job.excluded_nodes.contains(node),
                );
                if is_member && worker.idle {
                    expected.idle.insert(*node, worker.speed);
                }
            }
            expected
                .idle
                .clone()
                .into_keys()
                .for_each(|node| expected.add_to_free(node));
            if expected != job.workers {
                return Err(Inconsistency::WorkerSet {
                    job: *id,
                    actual: format!("{:?}", job.workers),
                    expected: format!("{expected:?}"),
                });
            }
        }
        Ok(())
    }
}

impl Job {
    /// Updates a node in this job's worker set, and marks the affected items for re-evaluation.
    /// `has_new_capacity` means that the node's speed or memory changed, or that it reconnected.
    fn update_worker(
        &mut self,
        node: NodeId,
        worker: WorkerState,
        is_member: bool,
        has_new_capacity: bool,
    ) {
        let trusted = !worker.suspended && !self.excluded_nodes.contains(&node);
        let change = self.workers.update(
            node,
            is_member,
            trusted,
            worker.idle.then_some(worker.speed),
        );
        // `set_switched` means that the usable nodes switched between the trusted ones and the
        // whole set. `node_changed` means that this node became usable or stopped being usable.
        if change.set_switched {
            self.needs_planning = true;
            self.agenda.mark_all_hot();
        } else if change.node_changed || has_new_capacity {
            // An unassigned group may now find a node, and a group whose node left needs a new
            // one. A node that already failed at an item may now be the only candidate.
            self.needs_planning |= self.agenda.has_unfinished(node)
                || self.has_unassigned_groups
                || self.is_behind_placement;
            self.agenda.mark_unpinned_hot();
        }
        if change.set_switched {
            self.touch_all();
        } else if change.node_changed || has_new_capacity {
            let assigned_items: Vec<Work> = self.agenda.unfinished(node).collect();
            assigned_items.into_iter().for_each(|work| self.touch(work));
        }
        if change.node_changed || change.set_switched || has_new_capacity {
            // Drop the cached answer to whether an item is waiting for a node that is merely busy.
            self.is_awaits_cache_valid = false;
        }
        if has_new_capacity {
            self.agenda.mark_backlogged(node);
        }
        if self.workers.is_free(node) {
            self.agenda.wake(node);
        }
        if change.set_switched {
            self.workers
                .free
                .iter()
                .for_each(|(.., node)| self.agenda.wake(*node));
        }
    }
}
