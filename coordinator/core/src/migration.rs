//! Estimates the cost of moving a group of a large model to another node, which must load the
//! group's weights and commit to it again.
//!
//! For short items the estimate is skipped: a group moves freely, but one that generation has placed
//! stays unless a [spare node](crate::spare_nodes) takes it.

use obelysk_net::engine::WorkKind;

use crate::fleet::REFERENCE_CORE_SPEED;
use crate::job::Job;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

/// A model counts as large if committing to a group takes this many core-microseconds on average.
const MIN_LARGE_COMMIT_US: u64 = 10_000_000;
/// The time assumed for loading a placed layer group elsewhere, until a download has been timed.
/// Nodes load their own groups outside leases, so usually none has.
pub(super) const UNTIMED_GROUP_LOAD_MS: u64 = 60_000;

impl State {
    /// Returns whether `node`, even if it must download the weights, would finish the item before
    /// the group's assigned node.
    pub(super) fn is_worth_fetching(
        &self,
        id: JobId,
        job: &Job,
        work: Work,
        node: NodeId,
        assigned_node: NodeId,
    ) -> bool {
        let fetch_ms = self
            .fleet
            .weights
            .download_delay_ms(node, job.model, work.group);
        if fetch_ms == 0 {
            return true;
        }
        let Some(typical_ms) = self.fleet.quartile(job.model, work.kind) else {
            return false;
        };
        // `typical_ms` is the third quartile of recent durations, scaled to one reference core.
        let duration_ms = |node: NodeId, items: u64| {
            typical_ms
                .saturating_mul(REFERENCE_CORE_SPEED)
                .saturating_mul(items)
                / self.speed(node).max(1)
        };
        // On `node`, the item takes as long as `steal_penalty` items, because the commit may have
        // to be redone. The assigned node must finish its queue and its running item.
        fetch_ms.saturating_add(duration_ms(
            node,
            self.steal_penalty(id, work.kind, job.workers.rank(node), assigned_node),
        )) <= duration_ms(assigned_node, job.agenda.queue_len(assigned_node) + 1)
    }

    /// Re-evaluates the model's ready items after the work or download estimates have changed,
    /// because a download may have become worthwhile.
    pub(super) fn reconsider_fetches(&mut self, model: [u8; 32]) {
        if self.fleet.weights.is_fetched_on_demand(model) {
            self.jobs
                .values_mut()
                .filter(|job| job.model == model)
                .for_each(|job| job.agenda.mark_all_hot());
        }
    }

    /// Marks the jobs whose models are large, and queues their movable items for re-evaluation,
    /// because whether an item should move depends on all other jobs. Returns whether any job's
    /// items were queued.
    pub(super) fn reconsider_moves(&mut self) -> bool {
        let mut has_queued_items = false;
        for job in self.jobs.values_mut() {
            let is_large = self
                .fleet
                .mean_cost(job.model, WorkKind::Commit)
                .is_some_and(|mean| mean >= MIN_LARGE_COMMIT_US);
            // Whether a spare node takes a group depends on the other jobs too.
            let is_placed = self.placements.contains_key(&job.model);
            if (std::mem::replace(&mut job.is_costly_to_move, is_large) || is_large || is_placed)
                && job.workers.has_free_node()
            {
                job.agenda.mark_movable_hot();
                has_queued_items = true;
            }
        }
        has_queued_items
    }

    /// Returns whether `node` would finish an item before the group's assigned node would,
    /// counting the cost of the move and both nodes' backlogs across all jobs.
    pub(super) fn is_move_worthwhile(
        &self,
        job: &Job,
        work: Work,
        node: NodeId,
        assigned_node: NodeId,
    ) -> bool {
        // No other node has the keys and values that the link inherits.
        if job.relies_on_states() {
            return false;
        }
        if self.may_relieve(job, work, node) {
            return true;
        }
        if !job.is_costly_to_move {
            // A GPU commits to a group in under a second, but takes far longer to load its weights.
            return !self.has_placed_groups(job);
        }
        let total_us = self
            .expected_us(job, work)
            .saturating_add(self.backlog_us(node));
        let moved_ms = self
            .move_ms(job, work, node)
            .saturating_add(self.duration_ms(total_us, node));
        moved_ms <= self.duration_ms(self.backlog_us(assigned_node), assigned_node)
    }

    pub(super) fn has_placed_groups(&self, job: &Job) -> bool {
        self.placements.contains_key(&job.model)
    }

    /// Returns the milliseconds until a node that has not worked on this group of the job can
    /// start the item.
    fn move_ms(&self, job: &Job, work: Work, node: NodeId) -> u64 {
        let untimed_ms = if self.has_placed_groups(job) {
            UNTIMED_GROUP_LOAD_MS
        } else {
            0
        };
        self.fleet
            .weights
            .likely_download_delay_ms(node, job.model, work.group)
            .unwrap_or(untimed_ms)
            .saturating_add(self.redo_ms(job, work, node))
    }

    /// Returns the milliseconds that a node new to the group needs to repeat the items that
    /// `work` builds on; 0 for a small model.
    pub(super) fn redo_ms(&self, job: &Job, work: Work, node: NodeId) -> u64 {
        if !job.is_costly_to_move || work.kind != WorkKind::Prove {
            return 0;
        }
        let commit = Work::new(WorkKind::Commit, work.group);
        self.duration_ms(self.expected_us(job, commit), node)
    }

    /// Returns a node's backlog in core-microseconds: its queued items in all jobs, plus half of
    /// its running item.
    fn backlog_us(&self, node: NodeId) -> u64 {
        let lease = self
            .members
            .get(node)
            .and_then(|member| self.leases.get(member.running_epoch?));
        let running_us = lease
            .and_then(|lease| Some(self.expected_us(self.jobs.get(&lease.job)?, lease.work) / 2));
        let queued = self.jobs.values().flat_map(|job| {
            job.agenda
                .queue_of(node)
                .map(move |work| self.expected_us(job, work))
        });
        queued.fold(running_us.unwrap_or(0), u64::saturating_add)
    }

    /// Returns the measured cost of an item in reference core-microseconds. Until its kind has been
    /// measured, the cost is estimated from that of the commit, using the ratios of
    /// [`State::steal_penalty`]: a proof counts as one commit.
    fn expected_us(&self, job: &Job, work: Work) -> u64 {
        let commit_us = || {
            self.fleet
                .cost(job.id, job.model, Work::new(WorkKind::Commit, work.group))
        };
        match work.kind {
            WorkKind::Prove if self.fleet.mean_cost(job.model, work.kind).is_none() => commit_us(),
            _ => self.fleet.cost(job.id, job.model, work),
        }
    }

    /// Converts a cost in core-microseconds on the reference machine into milliseconds on `node`.
    pub(super) fn duration_ms(&self, core_us: u64, node: NodeId) -> u64 {
        core_us.saturating_mul(REFERENCE_CORE_SPEED) / self.speed(node).max(1) / 1000
    }
}
