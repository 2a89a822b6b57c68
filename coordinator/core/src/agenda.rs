//! A job's *agenda*: an index of its work items by state, updated incrementally. It has no access
//! to nodes or leases: the caller supplies each item's state and assigned node, and the index
//! returns the items to re-evaluate.
//!
//! The scheduler examines an item only while it is *hot*: it has just become ready, or something
//! changed that could find it a node. An item that found no node stays cold until then, so waiting
//! items cost nothing.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::WorkKind;

use crate::inconsistency::Inconsistency;
use crate::types::{NodeId, Work};

/// Rank of a node that has no unfinished items on its assigned groups. Any other node's rank is
/// the code of its earliest unfinished kind of work (forward 0, commit 1, prove 2, open 3, joint
/// 4), so a lower rank means more urgent work.
pub(super) const NO_WORK_RANK: u8 = u8::MAX;

/// The scheduling state of a work item.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Some of its inputs are missing.
    #[default]
    Blocked,
    /// It can run and has no lease.
    Ready,
    /// It becomes ready at this time, in milliseconds.
    Paused(u64),
    /// It is leased and may turn out to be a straggler. Contains the start time of its latest
    /// lease.
    Running(u64),
    /// It is being checked, or is leased but not eligible for hedging (a second lease on another
    /// node).
    Busy,
    Done,
}

impl Phase {
    const fn is_in_progress(self) -> bool {
        matches!(self, Self::Running(_) | Self::Busy)
    }
}

/// The indexed state of one work item.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub(super) phase: Phase,
    /// The node that the item's group is assigned to.
    pub(super) assigned_node: Option<NodeId>,
    /// Set if the item may have to run elsewhere than on its assigned node: there is no such node,
    /// the item failed there, the node lacks the memory, or the item is disputed.
    pub(super) is_unpinned: bool,
    pub(super) is_disputed: bool,
}

/// A job's work items, indexed by state and assigned node.
#[derive(Debug, Clone, Default)]
pub(super) struct Agenda {
    entries: BTreeMap<Work, Entry>,
    ready: BTreeSet<Work>,
    unpinned: BTreeSet<Work>,
    disputed: BTreeSet<Work>,
    paused: BTreeSet<(u64, Work)>,
    in_progress: usize,
    /// Running items by kind and start time, longest-running first.
    running: BTreeSet<(WorkKind, u64, Work)>,
    /// Unfinished items by assigned node.
    unfinished: BTreeMap<NodeId, BTreeSet<Work>>,
    /// Ready items by assigned node.
    queued: BTreeMap<NodeId, BTreeSet<Work>>,
    hot_items: BTreeSet<Work>,
    /// Idle nodes for which work may have become available.
    woken_nodes: BTreeSet<NodeId>,
    /// Assigned nodes whose expected wait has grown, so that slower nodes may now steal their
    /// items.
    backlogged_nodes: BTreeSet<NodeId>,
}

impl Agenda {
    /// Records an item's current state. Returns the previous and the new assigned node, whose first
    /// unfinished item may have changed.
    pub(super) fn update(&mut self, work: Work, entry: Entry) -> [Option<NodeId>; 2] {
        let previous_entry = self.entries.get(&work).copied().unwrap_or_default();
        if entry.phase == Phase::Ready {
            self.hot_items.insert(work);
        }
        if previous_entry == entry && self.entries.contains_key(&work) {
            return [None; 2];
        }
        let previous_node = self.unindex(work, previous_entry);
        self.entries.insert(work, entry);
        match entry.phase {
            Phase::Ready => {
                self.ready.insert(work);
                if entry.is_unpinned {
                    self.unpinned.insert(work);
                }
                if let Some(node) = entry.assigned_node {
                    self.queued.entry(node).or_default().insert(work);
                    self.backlogged_nodes.insert(node);
                }
            }
            Phase::Paused(until_ms) => {
                self.paused.insert((until_ms, work));
            }
            Phase::Running(since_ms) => {
                self.running.insert((work.kind, since_ms, work));
            }
            Phase::Blocked | Phase::Busy | Phase::Done => {}
        }
        self.in_progress += usize::from(entry.phase.is_in_progress());
        if entry.is_disputed {
            self.disputed.insert(work);
        }
        let new_node = entry.assigned_node.filter(|_| entry.phase != Phase::Done);
        if let Some(node) = new_node {
            self.unfinished.entry(node).or_default().insert(work);
        }
        [previous_node, new_node]
    }

    fn unindex(&mut self, work: Work, entry: Entry) -> Option<NodeId> {
        self.ready.remove(&work);
        self.unpinned.remove(&work);
        self.disputed.remove(&work);
        match entry.phase {
            Phase::Paused(until_ms) => {
                self.paused.remove(&(until_ms, work));
            }
            Phase::Running(since_ms) => {
                self.running.remove(&(work.kind, since_ms, work));
            }
            _ => {}
        }
        self.in_progress -= usize::from(entry.phase.is_in_progress());
        let node = entry.assigned_node?;
        if entry.phase == Phase::Ready {
            remove_from_set(&mut self.queued, node, work);
        }
        remove_from_set(&mut self.unfinished, node, work);
        Some(node)
    }

    /// Returns the node's rank: the code of the earliest kind of work that is unfinished on its
    /// assigned groups.
    pub(super) fn rank(&self, node: NodeId) -> u8 {
        self.unfinished
            .get(&node)
            .and_then(BTreeSet::first)
            .map_or(NO_WORK_RANK, |work| work.kind.code())
    }

    pub(super) fn ranks(&self) -> BTreeMap<NodeId, u8> {
        self.unfinished
            .keys()
            .map(|node| (*node, self.rank(*node)))
            .collect()
    }

    /// Returns whether the node has unfinished items assigned to it.
    pub(super) fn has_unfinished(&self, node: NodeId) -> bool {
        self.unfinished.contains_key(&node)
    }

    /// Returns the unfinished items assigned to the node.
    pub(super) fn unfinished(&self, node: NodeId) -> impl Iterator<Item = Work> {
        self.unfinished.get(&node).into_iter().flatten().copied()
    }

    /// Returns the number of ready items assigned to the node.
    pub(super) fn queue_len(&self, node: NodeId) -> u64 {
        self.queued.get(&node).map_or(0, |works| works.len() as u64)
    }

    pub(super) fn queue_of(&self, node: NodeId) -> impl Iterator<Item = Work> {
        self.queued.get(&node).into_iter().flatten().copied()
    }

    pub(super) fn unpinned(&self) -> impl Iterator<Item = Work> {
        self.unpinned.iter().copied()
    }

    /// Returns, in order, the ready items whose kind is `from` or later and has a code less than
    /// `below`.
    pub(super) fn ready_in_kind_range(
        &self,
        from: WorkKind,
        below: u8,
    ) -> impl Iterator<Item = Work> {
        self.ready
            .range(Work::new(from, 0)..)
            .copied()
            .take_while(move |work| work.kind.code() < below)
    }

    pub(super) fn ready(&self) -> impl Iterator<Item = Work> {
        self.ready.iter().copied()
    }

    /// Returns the running items of a kind with their start times, oldest first.
    pub(super) fn running(&self, kind: WorkKind) -> impl Iterator<Item = (u64, Work)> {
        let range = (kind, 0, Work::FIRST)..=(kind, u64::MAX, Work::LAST);
        self.running
            .range(range)
            .map(|(_, since_ms, work)| (*since_ms, *work))
    }

    /// Returns whether any item is leased, being checked, or paused.
    pub(super) fn is_busy(&self) -> bool {
        self.in_progress > 0 || !self.paused.is_empty()
    }

    /// Returns whether any item is running on a node or is ready for one.
    pub(super) fn has_work_for_nodes(&self) -> bool {
        !self.running.is_empty() || !self.ready.is_empty()
    }

    pub(super) fn has_ended_pause(&self, now_ms: u64) -> bool {
        self.paused
            .first()
            .is_some_and(|(until_ms, _)| *until_ms <= now_ms)
    }

    /// Returns the paused items whose pause has ended.
    pub(super) fn ended_pauses(&self, now_ms: u64) -> Vec<Work> {
        self.paused
            .range(..=(now_ms, Work::LAST))
            .map(|(_, work)| *work)
            .collect()
    }

    pub(super) fn mark_hot(&mut self, work: Work) {
        if self.ready.contains(&work) {
            self.hot_items.insert(work);
        }
    }

    pub(super) fn mark_all_hot(&mut self) {
        self.hot_items.clone_from(&self.ready);
    }

    /// Marks as hot the ready items whose kind may run away from the assigned node.
    pub(super) fn mark_movable_hot(&mut self) {
        self.hot_items
            .extend(self.ready.range(Work::new(WorkKind::Commit, 0)..));
    }

    pub(super) fn mark_unpinned_hot(&mut self) {
        self.hot_items.extend(self.unpinned.iter().copied());
    }

    pub(super) fn mark_disputed_hot(&mut self) {
        let ready = self.disputed.intersection(&self.ready).copied();
        self.hot_items.extend(ready);
    }

    pub(super) fn wake(&mut self, node: NodeId) {
        self.woken_nodes.insert(node);
    }

    /// Records that the node has more work to do, or has become slower.
    pub(super) fn mark_backlogged(&mut self, node: NodeId) {
        self.backlogged_nodes.insert(node);
    }

    pub(super) fn has_woken(&self) -> bool {
        !self.woken_nodes.is_empty()
    }

    pub(super) fn take_woken(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.woken_nodes)
    }

    /// Marks the queues of backlogged nodes as hot if some node is free to steal from them. Clears
    /// the backlogged set in any case.
    pub(super) fn mark_backlogged_queues_hot(&mut self, has_spare_node: bool) {
        for node in std::mem::take(&mut self.backlogged_nodes)
            .into_iter()
            .filter(|_| has_spare_node)
        {
            self.hot_items
                .extend(self.queued.get(&node).into_iter().flatten());
        }
    }

    pub(super) fn has_hot_items(&self) -> bool {
        !self.hot_items.is_empty()
    }

    /// Removes and returns the first hot item that is still ready.
    pub(super) fn pop_hot(&mut self) -> Option<Work> {
        while let Some(work) = self.hot_items.pop_first() {
            if self.ready.contains(&work) {
                return Some(work);
            }
        }
        None
    }

    /// Checks the entries against `expected`, and the secondary indexes against the entries.
    pub(super) fn audit(&self, expected: &BTreeMap<Work, Entry>) -> Result<(), Inconsistency> {
        if let Some((work, entry)) = expected
            .iter()
            .find(|(work, entry)| self.entries.get(work) != Some(entry))
        {
            return Err(Inconsistency::AgendaEntry {
                work: *work,
                actual: format!("{:?}", self.entries.get(work)),
                expected: format!("{entry:?}"),
            });
        }
        let mut rebuilt = Self::default();
        for (work, entry) in expected {
            rebuilt.update(*work, *entry);
        }
        let sets = |agenda: &Self| {
            (
                agenda.ready.clone(),
                agenda.unpinned.clone(),
                agenda.disputed.clone(),
                agenda.paused.clone(),
            )
        };
        let other_indexes = |agenda: &Self| {
            (
                agenda.in_progress,
                agenda.running.clone(),
                agenda.unfinished.clone(),
                agenda.queued.clone(),
            )
        };
        if sets(self) != sets(&rebuilt) || other_indexes(self) != other_indexes(&rebuilt) {
            return Err(Inconsistency::AgendaIndexes {
                actual: format!("{self:?}"),
                expected: format!("{rebuilt:?}"),
            });
        }
        if self.has_hot_items() || !self.woken_nodes.is_empty() {
            Err(Inconsistency::Unprocessed)
        } else {
            Ok(())
        }
    }
}

/// Removes an item from a node's set, and removes the set if it becomes empty.
fn remove_from_set(map: &mut BTreeMap<NodeId, BTreeSet<Work>>, node: NodeId, work: Work) {
    if let Some(works) = map.get_mut(&node) {
        works.remove(&work);
        if works.is_empty() {
            map.remove(&node);
        }
    }
}
