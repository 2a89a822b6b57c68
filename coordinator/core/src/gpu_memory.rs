//! Keeps items away from GPUs that are too small for them. An item's size is only an estimate, so
//! such a GPU still gets one attempt if no other node is left.

use crate::job::Job;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

impl State {
    /// Sets the memory of a node's GPUs, or 0 if it has none. It affects only scheduling.
    pub fn set_gpu_memory(&mut self, node: NodeId, bytes: u64) {
        if self.members.get(node).is_some() {
            self.fleet.machines.entry(node).or_default().gpu_bytes = bytes;
        }
    }

    /// Returns the memory in which a node computes at its full speed, or 0 if that is unknown.
    pub(super) fn device_memory(&self, node: NodeId) -> u64 {
        let sizes = [self.fleet.memory(node), self.gpu_memory(node)];
        sizes
            .into_iter()
            .filter(|bytes| *bytes > 0)
            .min()
            .unwrap_or(0)
    }

    fn gpu_memory(&self, node: NodeId) -> u64 {
        self.fleet
            .machines
            .get(&node)
            .map_or(0, |machine| machine.gpu_bytes)
    }

    pub(super) fn exceeds_gpu(&self, id: JobId, job: &Job, work: Work, node: NodeId) -> bool {
        let bytes = self.gpu_memory(node);
        bytes > 0 && bytes < self.fleet.required_memory(id, job.model, work)
    }

    /// Returns whether a node must leave another node's item to a larger one.
    pub(super) fn yields_to_larger_node(
        &self,
        id: JobId,
        job: &Job,
        work: Work,
        node: NodeId,
    ) -> bool {
        let is_better = |other: &NodeId| {
            !self.exceeds_gpu(id, job, work, *other)
                && self.has_memory_for(id, job, work, *other)
                && job
                    .items
                    .get(&work)
                    .is_some_and(|item| item.dispute.is_none() && !item.was_tried_by(*other))
        };
        self.exceeds_gpu(id, job, work, node)
            && job.assigned_node(work.group) != Some(node)
            && job.workers.usable().iter().any(is_better)
    }

    /// Returns whether an item is too large for the GPU of every node that has the model. A task
    /// has no such estimate.
    pub(super) fn exceeds_every_gpu(&self, id: JobId, work: Work) -> bool {
        self.jobs
            .get(&id)
            .filter(|job| job.graph.is_none())
            .is_some_and(|job| {
                self.members.iter().all(|(node, member)| {
                    node == NodeId::REFEREE
                        || !job.runs_on(member)
                        || self.exceeds_gpu(id, job, work, node)
                })
            })
    }
}
