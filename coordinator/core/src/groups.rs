//! Chooses the plan of a job with layer groups, and acts on its groups' results.
//!
//! A group's prove item includes its opening, and is checked without the hidden states around it.
//! Those are read only if two valid neighbours disagree, which makes their boundary *contested*, or if
//! the item is disputed.

use obelysk_net::engine::WorkKind;

use crate::job::{Job, ResultRecord};
use crate::job_plan::JobPlan;
use crate::limits::MAX_JOBS;
use crate::messages::{Effect, emit_event};
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

/// Maximum number of marked models: those that a cluster can publish, and those of its jobs.
const MAX_GROUPED_MODELS: usize = 256 + MAX_JOBS;

impl State {
    /// Declares that a model's jobs have one item of each kind per layer group. An unmarked job
    /// gives the same proof, with more leases and transfers.
    pub fn mark_grouped(&mut self, model: [u8; 32]) {
        if self.grouped_models.len() >= MAX_GROUPED_MODELS {
            self.grouped_models.pop_first();
        }
        self.grouped_models.insert(model);
        for job in self.jobs.values_mut().filter(|job| job.model == model) {
            job.plan = JobPlan::GROUPS;
        }
    }

    /// Returns the plan for a new job of this model.
    pub(super) fn plan_for(&self, model: &[u8; 32]) -> JobPlan {
        if self.grouped_models.contains(model) {
            JobPlan::GROUPS
        } else {
            JobPlan::SEGMENTS
        }
    }

    /// Returns whether an item's result is checked against its hidden states. Otherwise their
    /// digests are enough.
    #[must_use]
    pub fn checks_states(&self, job: JobId, work: Work) -> bool {
        self.jobs.get(&job).is_none_or(|job| {
            let mut own_boundaries = job.contested.range(work.segment..=work.segment + 1);
            // A new leader reads the states until it knows of the groups. If they started a dispute,
            // a piece that is accepted without them would get the honest reporter quarantined.
            let is_disputed = job
                .items
                .get(&work)
                .is_some_and(|item| item.dispute.is_some());
            !job.plan.has_whole_pieces
                || (work.kind == WorkKind::Prove
                    && (is_disputed || own_boundaries.next().is_some()))
        })
    }

    /// Explains the failure that the next [`Input::Finished`](crate::Input::Finished) reports: the
    /// piece of `group` does not continue from the one before it. Both are then checked again.
    pub fn contest_boundary(&mut self, job: JobId, group: u32) {
        if let Some(job) = self
            .jobs
            .get_mut(&job)
            .filter(|job| job.pending_finish.is_some())
        {
            job.newly_contested = Some(group).filter(|group| (1..job.segments).contains(group));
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
        self.pending_finish = None;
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
        self.plan.has_whole_pieces
            && work.kind == WorkKind::Forward
            && self
                .accepted(WorkKind::Commit, work.segment)
                .is_some_and(|commit| {
                    commit.node == result.node
                        && commit.needs.inputs == result.needs.inputs
                        && commit.needs.against != Some(result.output)
                })
    }

    /// Draws the consequences of a group's accepted result.
    pub(super) fn on_group_result(
        &mut self,
        id: JobId,
        work: Work,
        node: NodeId,
        effects: &mut Vec<Effect>,
    ) {
        match work.kind {
            // Any other node would have to commit to the whole group again.
            WorkKind::Commit if node != NodeId::REFEREE => {
                self.assign_segment(work.segment, node);
                self.needs_planning = true;
            }
            WorkKind::Prove => self.accept_empty_opening(id, work.segment, node, effects),
            _ => {}
        }
    }
}
