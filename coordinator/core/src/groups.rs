//! Decides how the results of a job's layer groups are checked against each other.
//!
//! A group's prove item includes its opening, and is checked without the hidden states around it.
//! Those are read only if two valid neighbours disagree, which makes their boundary *contested*, or if
//! the item is disputed.

use obelysk_net::engine::WorkKind;

use crate::job::{Job, ResultRecord};
use crate::messages::{Effect, emit_event};
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

impl State {
    /// Returns whether an item's result is checked against its hidden states. Otherwise their
    /// digests are enough.
    #[must_use]
    pub fn checks_states(&self, job: JobId, work: Work) -> bool {
        self.jobs.get(&job).is_none_or(|job| {
            let mut own_boundaries = job.contested.range(work.group..=work.group + 1);
            // If the states started a dispute, a piece that is accepted without them would get the honest
            // reporter quarantined.
            let is_disputed = job
                .items
                .get(&work)
                .is_some_and(|item| item.dispute.is_some());
            work.kind == WorkKind::Prove && (is_disputed || own_boundaries.next().is_some())
        })
    }

    /// Explains the failure that the next [`Input::Finished`](crate::Input::Finished) reports: the
    /// piece of `group` does not continue from the one before it. Both are then checked again.
    pub fn contest_boundary(&mut self, job: JobId, group: u32) {
        if let Some(job) = self.jobs.get_mut(&job).filter(|job| job.is_finishing) {
            job.newly_contested = Some(group).filter(|group| (1..job.groups).contains(group));
        }
    }

    /// Returns whether a node has announced that it can work on a model.
    #[must_use]
    pub fn has_model(&self, node: NodeId, model: &[u8; 32]) -> bool {
        self.members
            .get(node)
            .is_some_and(|member| member.models.contains(model))
    }
}

impl Job {
    /// Retracts the two pieces at a newly contested boundary, and returns whether there is one. A
    /// root fixes its group's boundary values, so a liar cannot answer differently the second time.
    pub(super) fn reopen_contested(&mut self, id: JobId, effects: &mut Vec<Effect>) -> bool {
        let Some(group) = self
            .newly_contested
            .take()
            .filter(|group| self.contested.insert(*group))
        else {
            return false;
        };
        self.is_finishing = false;
        self.needs_advance = true;
        for neighbour in [group - 1, group] {
            let reason = "two groups disagree about the hidden state between them";
            if let Some(event) = self.retract(Work::new(WorkKind::Prove, neighbour), reason) {
                emit_event(id, event, effects);
            }
        }
        true
    }

    /// Returns whether a forward result differs from the state that its author's commit named for
    /// the same input.
    pub(super) fn contradicts_own_commit(&self, work: Work, result: &ResultRecord) -> bool {
        work.kind == WorkKind::Forward
            && self
                .accepted(WorkKind::Commit, work.group)
                .is_some_and(|commit| {
                    commit.node == result.node
                        && commit.needs.inputs == result.needs.inputs
                        && commit.needs.against != Some(result.output)
                })
    }
}
