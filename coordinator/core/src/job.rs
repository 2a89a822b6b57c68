//! The scheduler's state for one job: its work items, challenge, group assignments and resource
//! usage. Node state is tracked elsewhere.
//!
//! An *epoch* is the unique number of a lease.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_net::engine::WorkKind;
use obelysk_net::engine::links::LinkStates;
use obelysk_wire::BlobRef;

use crate::agenda::Agenda;
use crate::member_table::Member;
use crate::outcome::{JobEvent, Report};
use crate::task_graph::Graph;
use crate::types::{JobId, Needs, NodeId, Work};
use crate::worker_set::WorkerSet;

/// A result, with its author and the inputs that it was computed from.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ResultRecord {
    pub(super) node: NodeId,
    /// The engine's `inputs`, the public input (`extra`), and the earlier result that this one is
    /// checked `against`.
    pub(super) needs: Needs,
    pub(super) output: BlobRef,
}

impl ResultRecord {
    /// Returns whether `blob` is the result, or one of the blobs that the result is checked
    /// against.
    pub(super) fn uses(&self, blob: BlobRef) -> bool {
        self.output == blob
            || self.needs.extra == blob
            || self
                .needs
                .inputs
                .iter()
                .chain(&self.needs.against)
                .any(|b| *b == blob)
    }
}

/// A result that is being checked.
#[derive(Debug, Clone)]
pub(super) struct CandidateResult {
    pub(super) epoch: u64,
    pub(super) record: ResultRecord,
    pub(super) core_us: u64,
    pub(super) peak_bytes: u64,
}

/// One work item.
#[derive(Debug, Clone, Default)]
pub(super) struct Item {
    pub(super) accepted: Option<ResultRecord>,
    pub(super) candidate: Option<CandidateResult>,
    /// Epoch of the live lease. An expired lease appears only in the lease table.
    pub(super) lease: Option<u64>,
    /// Epoch of a second live lease, granted because the first is slow.
    pub(super) hedge_lease: Option<u64>,
    /// Number of hedge leases granted so far.
    pub(super) hedge_count: u32,
    /// Nodes that disconnected or timed out while running this item.
    pub(super) lost_nodes: BTreeSet<NodeId>,
    /// Nodes that returned the item, or reconnected without it. Other nodes are preferred.
    pub(super) avoided_nodes: BTreeSet<NodeId>,
    /// Number of times that a node's process restarted while running this item.
    pub(super) restarts: usize,
    pub(super) failures: Vec<(NodeId, String)>,
    /// The leases that failed for lack of memory, by epoch, each with its node.
    pub(super) out_of_memory: BTreeMap<u64, NodeId>,
    /// Earliest time at which the item may be leased again.
    pub(super) not_before_ms: u64,
    /// Time at which the item first failed or was cross-checked, if its job's forward results came
    /// from stages. It then needs another node, because its own may be a lying stage.
    pub(super) doubted_since_ms: Option<u64>,
    pub(super) dispute: Option<Dispute>,
}

/// A node's claim that the result preceding an item is wrong. It lapses as soon as the item's
/// inputs change.
#[derive(Debug, Clone)]
pub(super) struct Dispute {
    pub(super) reporter: NodeId,
    pub(super) reason: String,
    pub(super) needs: Needs,
    /// Time at which the dispute began.
    pub(super) since_ms: u64,
}

impl Item {
    /// Returns whether the item is waiting for a lease.
    pub(super) const fn is_open(&self) -> bool {
        self.accepted.is_none() && self.candidate.is_none() && self.lease.is_none()
    }

    /// Returns whether the node has already attempted the item without success.
    pub(super) fn was_tried_by(&self, node: NodeId) -> bool {
        self.lost_nodes.contains(&node)
            || self.avoided_nodes.contains(&node)
            || self
                .failures
                .iter()
                .any(|(failed_node, _)| *failed_node == node)
    }

    /// Returns how often the node has reported that it could not do the item.
    pub(super) fn failures_of(&self, node: NodeId) -> usize {
        let failures = self.failures.iter();
        failures.filter(|(failed, _)| *failed == node).count()
    }

    /// Returns whether any node has attempted the item without success.
    pub(super) fn was_tried(&self) -> bool {
        !(self.lost_nodes.is_empty() && self.avoided_nodes.is_empty() && self.failures.is_empty())
    }

    /// Clears an ended lease from the item.
    pub(super) fn release(&mut self, epoch: u64) {
        self.lease.take_if(|lease| *lease == epoch);
        self.hedge_lease.take_if(|lease| *lease == epoch);
    }
}

/// The job's Fiat-Shamir challenge, and the commits that it was drawn from.
#[derive(Debug, Clone)]
pub(super) struct Challenge {
    pub(super) commits: Vec<BlobRef>,
    pub(super) blob: BlobRef,
}

/// Whether a job's forward results came from the pipeline stages that generated its text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ForwardSource {
    /// The results come from ordinary forward items.
    WorkItems,
    /// The results came from the stages. Each stage commits to its own groups, so a stage that
    /// lies consistently is never contradicted. The nodes that restore a link's states count as stages.
    Stages,
    /// The results came from the stages, the last group rejected the text, and every group is
    /// being committed again by another node.
    CrossCheckedStages {
        /// The first lease that was granted after the rejection.
        first_epoch: u64,
    },
}

/// Time of the first lease and of the last accepted result of one kind of work, and its CPU time.
#[derive(Debug, Clone, Copy, Default)]
struct PhaseStats {
    first_ms: Option<u64>,
    last_ms: u64,
    core_us: u64,
}

#[derive(Debug, Clone)]
pub(super) struct Job {
    pub(super) id: JobId,
    pub(super) model: [u8; 32],
    /// The blob that contains the job's specification.
    pub(super) spec: BlobRef,
    /// Number of layer groups.
    pub(super) groups: u32,
    /// Set if the job compresses or registers. It then has no model, specification or groups.
    pub(super) graph: Option<Box<Graph>>,
    /// The groups whose piece did not continue from the one before it.
    pub(super) contested: BTreeSet<u32>,
    /// Such a group, from its discovery until the pending join has failed.
    pub(super) newly_contested: Option<u32>,
    /// Modify items only through [`Job::item_mut`] and the methods that record results, so that
    /// every change is tracked.
    pub(super) items: BTreeMap<Work, Item>,
    challenge: Option<Challenge>,
    /// Number of layer groups whose accepted commit is the one that the challenge was drawn from.
    commits_in_challenge: u32,
    /// Number of accepted items of each kind.
    accepted_counts: [u32; WorkKind::EVERY.len()],
    /// The commits from which a challenge is currently being derived.
    pub(super) pending_challenge_commits: Option<Vec<BlobRef>>,
    /// Set while the checker lacks the job's model, and so can neither derive a challenge nor assemble a proof.
    pub(super) awaits_model: bool,
    /// Whether the checker is assembling the proof.
    pub(super) is_finishing: bool,
    /// The assigned (preferred) node of each group.
    assigned_nodes: BTreeMap<u32, NodeId>,
    /// Nodes excluded from this job after a dispute that no third party could settle.
    pub(super) excluded_nodes: BTreeSet<NodeId>,
    /// The states that the job reads and leaves, if it is a link of a continued proof.
    pub(super) link: Option<LinkStates>,
    /// Number of disputes that no third party could settle.
    pub(super) unresolved_disputes: u32,
    pub(super) forward_source: ForwardSource,
    /// The last forward result as it was offered, if its author chose all tokens of the text.
    pub(super) text_source: Option<ResultRecord>,
    /// Time since which no node has been able to work on the job.
    pub(super) waiting_since_ms: Option<u64>,
    /// The reason that no connected node can work on the waiting job, if known.
    pub(super) wait_reason: Option<String>,
    /// Whether the job fails without waiting for its deadline, because no suitable node will join.
    pub(super) is_hopeless: bool,
    /// Index of the items by scheduling state.
    pub(super) agenda: Agenda,
    /// The nodes that may work on this job.
    pub(super) workers: WorkerSet,
    /// Set if groups must be assigned to nodes again.
    pub(super) needs_planning: bool,
    /// Set if some groups were left without an assigned node.
    pub(super) has_unassigned_groups: bool,
    /// Set if the model's placement has changed, and some layer groups may have yet to follow it.
    pub(super) is_behind_placement: bool,
    /// Set if the job has changed since the last check for steps that need no node.
    pub(super) needs_advance: bool,
    /// Whether a ready item is waiting for a node that is merely busy. Valid only if
    /// `is_awaits_cache_valid` is set.
    pub(super) awaits_busy_node: bool,
    pub(super) is_awaits_cache_valid: bool,
    /// Set if the job's groups are expensive to move to another node.
    pub(super) is_costly_to_move: bool,
    /// Items whose agenda entries may be out of date.
    changed_items: BTreeSet<Work>,
    /// The current challenge at the time of the last agenda update.
    agenda_challenge: Option<BlobRef>,
    /// Reference to the empty blob.
    pub(super) empty_blob: BlobRef,
    phases: BTreeMap<WorkKind, PhaseStats>,
    peak_bytes: u64,
}

impl Job {
    pub(super) fn new(id: JobId, model: [u8; 32], spec: BlobRef, groups: u32) -> Self {
        let works = || {
            WorkKind::OF_GROUP
                .into_iter()
                .flat_map(move |kind| (0..groups).map(move |group| Work::new(kind, group)))
        };
        Self {
            id,
            model,
            spec,
            groups,
            graph: None,
            contested: BTreeSet::new(),
            newly_contested: None,
            items: works().map(|work| (work, Item::default())).collect(),
            challenge: None,
            commits_in_challenge: 0,
            accepted_counts: [0; WorkKind::EVERY.len()],
            pending_challenge_commits: None,
            awaits_model: false,
            is_finishing: false,
            assigned_nodes: BTreeMap::new(),
            excluded_nodes: BTreeSet::new(),
            link: None,
            unresolved_disputes: 0,
            forward_source: ForwardSource::WorkItems,
            text_source: None,
            waiting_since_ms: None,
            wait_reason: None,
            is_hopeless: false,
            agenda: Agenda::default(),
            workers: WorkerSet::default(),
            needs_planning: true,
            has_unassigned_groups: true,
            is_behind_placement: false,
            needs_advance: true,
            awaits_busy_node: false,
            is_awaits_cache_valid: false,
            is_costly_to_move: false,
            changed_items: works().collect(),
            agenda_challenge: None,
            empty_blob: BlobRef::of(&[]),
            phases: BTreeMap::new(),
            peak_bytes: 0,
        }
    }

    /// Creates a job whose items are the votes on a graph's steps.
    pub(super) fn of_tasks(id: JobId, graph: Box<Graph>) -> Self {
        Self {
            items: graph.items().map(|work| (work, Item::default())).collect(),
            changed_items: graph.items().collect(),
            graph: Some(graph),
            ..Self::new(id, [0; 32], BlobRef::of(&[]), 0)
        }
    }

    /// Returns whether a node has the job's model, or takes tasks if the job has those.
    pub(super) fn runs_on(&self, member: &Member) -> bool {
        match self.graph {
            Some(_) => member.task_offer.is_some(),
            None => member.models.contains(&self.model),
        }
    }

    /// Returns an item for modification and marks it as changed. Do not change its accepted result
    /// this way.
    pub(super) fn item_mut(&mut self, work: Work) -> Option<&mut Item> {
        let item = self.items.get_mut(&work)?;
        self.changed_items.insert(work);
        self.needs_advance = true;
        Some(item)
    }

    /// Marks an item for re-evaluation.
    pub(super) fn touch(&mut self, work: Work) {
        if self.items.contains_key(&work) {
            self.changed_items.insert(work);
        }
    }

    pub(super) fn touch_all(&mut self) {
        self.changed_items = self.items.keys().copied().collect();
    }

    /// Returns whether the job's agenda or group assignments need updating.
    pub(super) fn needs_refresh(&self, now_ms: u64) -> bool {
        self.needs_planning
            || !self.changed_items.is_empty()
            || self.agenda.has_ended_pause(now_ms)
            || self.current_challenge() != self.agenda_challenge
    }

    /// Removes and returns the items whose state may differ from their agenda entry.
    pub(super) fn take_changed_items(&mut self, now_ms: u64) -> BTreeSet<Work> {
        let due = self.agenda.ended_pauses(now_ms);
        self.changed_items.extend(due);
        let challenge = self.current_challenge();
        if challenge != self.agenda_challenge {
            self.agenda_challenge = challenge;
            let challenge_dependents = self
                .items
                .range(Work::new(WorkKind::Prove, 0)..)
                .map(|(work, _)| *work);
            self.changed_items.extend(challenge_dependents);
        }
        std::mem::take(&mut self.changed_items)
    }

    /// Returns the accepted result of an item.
    pub(super) fn accepted(&self, kind: WorkKind, group: u32) -> Option<&ResultRecord> {
        self.items.get(&Work::new(kind, group))?.accepted.as_ref()
    }

    pub(super) fn output(&self, kind: WorkKind, group: u32) -> Option<BlobRef> {
        self.accepted(kind, group).map(|record| record.output)
    }

    /// Returns all accepted results of a kind in group order, or `None` while any is missing.
    pub(super) fn outputs(&self, kind: WorkKind) -> Option<Vec<BlobRef>> {
        if self.accepted_count(kind) < self.groups {
            return None;
        }
        (0..self.groups)
            .map(|group| self.output(kind, group))
            .collect()
    }

    /// Returns the number of accepted items of a kind.
    pub(super) const fn accepted_count(&self, kind: WorkKind) -> u32 {
        self.accepted_counts[kind.code() as usize]
    }

    /// Records the accepted result of an item, replacing any earlier one.
    pub(super) fn set_result(&mut self, work: Work, record: ResultRecord) {
        self.retract(work, "it is replaced");
        let output = record.output;
        self.items.entry(work).or_default().accepted = Some(record);
        self.count_result(work, output, true);
    }

    /// Retracts an accepted result. Results built on it stay until the new result shows whether it
    /// differs.
    pub(super) fn retract(&mut self, work: Work, reason: &str) -> Option<JobEvent> {
        let record = self.items.get_mut(&work)?.accepted.take()?;
        self.count_result(work, record.output, false);
        Some(JobEvent::Redo {
            work,
            reason: reason.to_owned(),
        })
    }

    /// Updates the counters, and marks dependent items as changed, after a result is added or
    /// retracted.
    fn count_result(&mut self, work: Work, output: BlobRef, is_added: bool) {
        let adjust = |count: &mut u32| *count = if is_added { *count + 1 } else { *count - 1 };
        adjust(&mut self.accepted_counts[work.kind.code() as usize]);
        let is_in_challenge =
            |challenge: &Challenge| challenge.commits.get(work.group as usize) == Some(&output);
        if work.kind == WorkKind::Commit && self.challenge.as_ref().is_some_and(is_in_challenge) {
            adjust(&mut self.commits_in_challenge);
        }
        self.needs_advance = true;
        self.changed_items.insert(work);
        let dependents = self.dependents(work);
        self.changed_items.extend(dependents);
    }

    /// Removes and returns the results being checked that are `blob` or are checked against it.
    pub(super) fn drop_candidates_with(&mut self, blob: BlobRef) -> Vec<CandidateResult> {
        let uses_blob = |item: &Item| {
            item.candidate
                .as_ref()
                .is_some_and(|candidate| candidate.record.uses(blob))
        };
        let works: Vec<Work> = self
            .items
            .iter()
            .filter(|(_, item)| uses_blob(item))
            .map(|(work, _)| *work)
            .collect();
        works
            .into_iter()
            .filter_map(|work| self.item_mut(work)?.candidate.take())
            .collect()
    }

    pub(super) const fn challenge(&self) -> Option<&Challenge> {
        self.challenge.as_ref()
    }

    pub(super) fn set_challenge(&mut self, challenge: Option<Challenge>) {
        self.challenge = challenge;
        self.needs_advance = true;
        let commits = self
            .challenge
            .as_ref()
            .map_or(&[][..], |challenge| &challenge.commits);
        let matching = (0..self.groups)
            .zip(commits)
            .filter(|(group, commit)| self.output(WorkKind::Commit, *group) == Some(**commit));
        self.commits_in_challenge = u32::try_from(matching.count()).unwrap_or(u32::MAX);
    }

    /// Returns the challenge, provided that it was drawn from the currently accepted commits.
    pub(super) fn current_challenge(&self) -> Option<BlobRef> {
        let is_settled = self.accepted_count(WorkKind::Forward) == self.groups
            && self.commits_in_challenge == self.groups;
        self.challenge
            .as_ref()
            .filter(|_| is_settled)
            .map(|challenge| challenge.blob)
    }

    /// Returns all commits, once none of them can become stale. While a forward item is being
    /// redone, a commit built on its old result is still accepted and must not be used for a
    /// challenge.
    pub(super) fn settled_commits(&self) -> Option<Vec<BlobRef>> {
        if self.accepted_count(WorkKind::Forward) < self.groups {
            return None;
        }
        self.outputs(WorkKind::Commit)
    }

    pub(super) fn assigned_node(&self, group: u32) -> Option<NodeId> {
        self.assigned_nodes.get(&group).copied()
    }

    /// Assigns a group to a node.
    pub(super) fn assign_group(&mut self, group: u32, node: NodeId) {
        if self.assigned_nodes.insert(group, node) != Some(node) {
            WorkKind::OF_GROUP
                .into_iter()
                .for_each(|kind| self.touch(Work::new(kind, group)));
        }
    }

    /// Returns the rank (the code of the earliest unfinished kind of work) of each node that has
    /// unfinished assigned items.
    pub(super) fn node_ranks(&self) -> BTreeMap<NodeId, u8> {
        self.agenda.ranks()
    }

    pub(super) fn record_start(&mut self, kind: WorkKind, now_ms: u64) {
        self.phases
            .entry(kind)
            .or_default()
            .first_ms
            .get_or_insert(now_ms);
    }

    pub(super) fn record_usage(
        &mut self,
        kind: WorkKind,
        now_ms: u64,
        candidate: &CandidateResult,
    ) {
        let phase = self.phases.entry(kind).or_default();
        phase.last_ms = now_ms;
        phase.core_us = phase.core_us.saturating_add(candidate.core_us);
        self.peak_bytes = self.peak_bytes.max(candidate.peak_bytes);
    }

    /// Like [`Job::record_usage`], for work done under an earlier leader. That leader used another
    /// clock, so no wall time is added.
    pub(super) fn record_earlier_usage(&mut self, kind: WorkKind, core_us: u64, peak_bytes: u64) {
        let phase = self.phases.entry(kind).or_default();
        phase.core_us = phase.core_us.saturating_add(core_us);
        self.peak_bytes = self.peak_bytes.max(peak_bytes);
    }

    /// Returns the core-microseconds spent on results of this kind so far.
    pub(super) fn core_us(&self, kind: WorkKind) -> u64 {
        self.phases.get(&kind).map_or(0, |phase| phase.core_us)
    }

    pub(super) fn report(&self) -> Report {
        let phase = |(kind, stats): (&WorkKind, &PhaseStats)| {
            (
                kind.name(),
                stats
                    .last_ms
                    .saturating_sub(stats.first_ms.unwrap_or(stats.last_ms)),
                stats.core_us,
            )
        };
        Report {
            phases: self.phases.iter().map(phase).collect(),
            peak_bytes: self.peak_bytes,
            nodes: self
                .items
                .values()
                .filter_map(|item| item.accepted.as_ref())
                .map(|record| record.node)
                .collect(),
        }
    }
}
