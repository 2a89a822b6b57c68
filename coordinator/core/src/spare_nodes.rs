//! Lets nodes beyond a model's layer groups prove its other jobs.
//!
//! A *spare* node has no group in the model's placement. Loading a group takes far longer than
//! proving it, so a spare node loads only one, and only after jobs have waited for that group about
//! as long as the load takes. A short burst therefore moves no weights.

use obelysk_net::engine::WorkKind;

use crate::job::Job;
use crate::migration::UNTIMED_GROUP_LOAD_MS;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

impl State {
    /// Returns whether a spare node may take a group of a job from its busy node.
    pub(super) fn may_relieve(&self, job: &Job, work: Work, node: NodeId) -> bool {
        if work.kind != WorkKind::Commit || !self.is_spare(job, node) {
            return false;
        }
        let weights = &self.fleet.weights;
        match weights.likely_download_delay_ms(node, job.model, work.group) {
            Some(0) => true,
            _ if weights.holds_any(node, job.model) => false,
            load_ms => {
                weights.waited_ms(job.model, work.group) >= load_ms.unwrap_or(UNTIMED_GROUP_LOAD_MS)
            }
        }
    }

    /// Records a new lease: the time for which it makes other jobs wait, or the group that it loads.
    pub(super) fn note_group_lease(&mut self, id: JobId, work: Work, node: NodeId) {
        let Some(job) = self.jobs.get(&id).filter(|job| self.has_placed_groups(job)) else {
            return;
        };
        let model = job.model;
        let is_waiting =
            |(other, job): (&JobId, &Job)| *other != id && job.agenda.queue_len(node) > 0;
        if self.is_spare(job, node) && !self.fleet.weights.holds_any(node, model) {
            self.fleet.weights.clear_wait(model, work.group);
            // The node is free again before its result is accepted, and must not take a second group.
            self.fleet.weights.mark_resident(node, model, work.group);
        } else if self.jobs.iter().any(is_waiting) {
            let ms = self.duration_ms(self.fleet.cost(id, model, work), node);
            self.fleet.weights.add_wait(model, work.group, ms);
        }
    }

    fn is_spare(&self, job: &Job, node: NodeId) -> bool {
        self.placements
            .get(&job.model)
            .is_some_and(|nodes| !nodes.contains(&node))
    }
}
