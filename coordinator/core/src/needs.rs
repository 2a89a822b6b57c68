//! Tracks dependencies between a job's work items: the inputs of each item, the earlier result that
//! may be at fault when an item is rejected, and the results that become stale when another
//! changes.
//!
//! A layer group's commit is checked against its forward result, and its prove item also needs the
//! challenge.

use obelysk_net::engine::WorkKind;
use obelysk_wire::BlobRef;

use crate::job::{Item, Job};
use crate::outcome::JobEvent;
use crate::types::{Needs, NodeId, Work};

impl Job {
    /// Returns an item's inputs, or `None` while any of them is missing.
    pub(super) fn item_inputs(&self, work: Work) -> Option<Needs> {
        let mut needs = Needs {
            inputs: Vec::new(),
            against: None,
            extra: self.empty_blob,
        };
        // A task's inputs cannot change while it has items, and its graph knows them.
        if self.graph.is_some() {
            return self.has_inputs(work).then_some(needs);
        }
        if let Some(previous) = work.group.checked_sub(1) {
            needs.inputs.push(self.output(WorkKind::Forward, previous)?);
        }
        if work.kind >= WorkKind::Commit {
            needs.against = Some(self.output(WorkKind::Forward, work.group)?);
        }
        if work.kind >= WorkKind::Prove {
            needs.extra = self.current_challenge()?;
        }
        Some(needs)
    }

    /// Returns whether [`Job::item_inputs`] would return `Some`.
    pub(super) fn has_inputs(&self, work: Work) -> bool {
        if let Some(graph) = &self.graph {
            return graph.steps.wanted.contains(&work);
        }
        let has_state_after = |group| self.accepted(WorkKind::Forward, group).is_some();
        work.group.checked_sub(1).is_none_or(has_state_after)
            && (work.kind < WorkKind::Commit || has_state_after(work.group))
            && (work.kind < WorkKind::Prove || self.current_challenge().is_some())
    }

    /// Returns the items that are computed from this item's result or checked against it, ignoring
    /// dependencies through the challenge.
    pub(super) fn dependents(&self, work: Work) -> Vec<Work> {
        if work.kind != WorkKind::Forward {
            return Vec::new();
        }
        let same_group =
            [WorkKind::Commit, WorkKind::Prove].map(|kind| Work::new(kind, work.group));
        let next_group = WorkKind::OF_GROUP.map(|kind| Work::new(kind, work.group + 1));
        same_group
            .into_iter()
            .chain(next_group)
            .filter(|work| self.items.contains_key(work))
            .collect()
    }

    /// Returns the earlier result of the same group that may be the real cause of an item's
    /// rejection, and that result's author.
    pub(super) fn suspect_result(&self, work: Work) -> Option<(Work, NodeId)> {
        let same_group = |kind| Work::new(kind, work.group);
        let parent = match work.kind {
            WorkKind::Commit => same_group(WorkKind::Forward),
            WorkKind::Prove => same_group(WorkKind::Commit),
            _ => return None,
        };
        Some((parent, self.accepted(parent.kind, parent.group)?.node))
    }

    /// Drops an item's dispute if the item's inputs have changed since it was raised.
    pub(super) fn drop_stale_dispute(&mut self, work: Work) {
        if self
            .items
            .get(&work)
            .is_none_or(|item| item.dispute.is_none())
        {
            return;
        }
        let Some(item_inputs) = self.item_inputs(work) else {
            return;
        };
        self.drop_dispute_unless_for(work, &item_inputs);
    }

    /// Returns whether a later result confirms this accepted result, even though its author was
    /// caught cheating elsewhere.
    fn is_confirmed(&self, work: Work, author: NodeId) -> bool {
        let group = work.group;
        match work.kind {
            // A commit recomputes the boundary, so another node's commit confirms it; the author's
            // own does not.
            WorkKind::Forward => self
                .accepted(WorkKind::Commit, group)
                .is_some_and(|record| record.node != author),
            WorkKind::Commit => self.accepted(WorkKind::Prove, group).is_some(),
            // A piece is verified alone.
            WorkKind::Prove => true,
            _ => false,
        }
    }

    /// Retracts every result of `author` that no later result confirms.
    pub(super) fn retract_unconfirmed(&mut self, author: NodeId) -> Vec<JobEvent> {
        let is_by_author = |item: &Item| {
            item.accepted
                .as_ref()
                .is_some_and(|record| record.node == author)
        };
        let suspects: Vec<Work> = self
            .items
            .iter()
            .filter(|(work, item)| is_by_author(item) && !self.is_confirmed(**work, author))
            .map(|(work, _)| *work)
            .collect();
        suspects
            .into_iter()
            .filter_map(|work| self.retract(work, "its author was quarantined"))
            .collect()
    }

    /// Retracts every accepted result, and drops every dispute, whose inputs are known to have
    /// changed. Items are visited in dependency order, so one pass is enough.
    pub(super) fn drop_stale(&mut self) -> Vec<JobEvent> {
        let works: Vec<Work> = self.items.keys().copied().collect();
        works
            .into_iter()
            .filter_map(|work| self.drop_if_stale(work))
            .collect()
    }

    /// Like [`Job::drop_stale`], for the case that only the result of `work` is new.
    /// `previous_challenge` is the challenge from before that result arrived.
    pub(super) fn drop_stale_after(
        &mut self,
        work: Work,
        previous_challenge: Option<BlobRef>,
    ) -> Vec<JobEvent> {
        if self.current_challenge() != previous_challenge {
            return self.drop_stale();
        }
        let mut works = self.dependents(work);
        works.sort_unstable();
        works
            .into_iter()
            .filter_map(|work| self.drop_if_stale(work))
            .collect()
    }

    fn drop_if_stale(&mut self, work: Work) -> Option<JobEvent> {
        let item = self
            .items
            .get(&work)
            .filter(|item| item.accepted.is_some() || item.dispute.is_some())?;
        let item_inputs = self.item_inputs(work)?;
        let is_stale = item
            .accepted
            .as_ref()
            .is_some_and(|record| record.needs != item_inputs);
        self.drop_dispute_unless_for(work, &item_inputs);
        if is_stale {
            self.retract(work, "its inputs changed")
        } else {
            None
        }
    }

    /// Drops an item's dispute unless it was raised for exactly these inputs.
    fn drop_dispute_unless_for(&mut self, work: Work, item_inputs: &Needs) {
        let is_outdated = |item: &Item| {
            item.dispute
                .as_ref()
                .is_some_and(|dispute| dispute.needs != *item_inputs)
        };
        if self.items.get(&work).is_some_and(is_outdated)
            && let Some(item) = self.item_mut(work)
        {
            item.dispute = None;
        }
    }

    /// Drops all disputes that `node` raised.
    pub(super) fn drop_disputes_raised_by(&mut self, node: NodeId) {
        let raised_by_node = |item: &Item| {
            item.dispute
                .as_ref()
                .is_some_and(|dispute| dispute.reporter == node)
        };
        let works: Vec<Work> = self
            .items
            .iter()
            .filter(|(_, item)| raised_by_node(item))
            .map(|(work, _)| *work)
            .collect();
        for work in works {
            if let Some(item) = self.item_mut(work) {
                item.dispute = None;
            }
        }
    }

    /// Returns whether any accepted result was computed from inputs that differ from the currently
    /// accepted ones.
    pub(super) fn has_stale_result(&self) -> bool {
        let inputs_changed = |(work, item): (&Work, &Item)| {
            let record = item.accepted.as_ref().map(|record| &record.needs);
            record.is_some_and(|used| {
                self.item_inputs(*work)
                    .is_some_and(|item_inputs| item_inputs != *used)
            })
        };
        self.items.iter().any(inputs_changed)
    }
}
