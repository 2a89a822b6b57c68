//! Feeds the results of distributed generation into the scheduler: the placement of a model's
//! groups on nodes, and forward results that were computed before their job was submitted. A
//! *stage* is a node that ran consecutive layers during generation.

use obelysk_net::engine::WorkKind;
use obelysk_wire::BlobRef;

use crate::job::{ForwardSource, Job, ResultRecord};
use crate::limits::MAX_ATTEMPTS;
use crate::messages::{Effect, emit_event};
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

/// Maximum number of models whose placement is stored: as many as a cluster can publish.
const MAX_PLACED_MODELS: usize = 256;

impl Job {
    /// Notes that an item failed. If stages ran the job's text, the node may be one that lied. The
    /// head's commit is exempt, because a false text makes it fail on every node.
    pub(super) fn doubt_stage(&mut self, work: Work, now_ms: u64) {
        if self.forward_source != ForwardSource::WorkItems
            && !self.checks_text_of_stages(work)
            && let Some(item) = self.item_mut(work)
        {
            item.doubted_since_ms.get_or_insert(now_ms);
        }
    }

    /// Returns whether the item is the commit of the last group for a text that stages generated.
    /// It fails on an honest node if one of them lied. So does every commit that compares restored
    /// states with a checkpoint.
    fn checks_text_of_stages(&self, work: Work) -> bool {
        self.forward_source != ForwardSource::WorkItems
            && work.kind == WorkKind::Commit
            && (work.group == self.groups - 1 || self.restores_states())
    }

    /// Returns whether the commits of all groups before this item's are accepted.
    fn has_commits_before(&self, work: Work) -> bool {
        (0..work.group).all(|group| self.accepted(WorkKind::Commit, group).is_some())
    }

    /// Returns the node that is contradicted if another disagrees with the item's inputs.
    ///
    /// The last layer group has no output state, so its commit can only contradict the text. No
    /// node answers for that, except a stage that chose the tokens from the same input.
    pub(super) fn accountable_node(&self, work: Work) -> Option<NodeId> {
        let (suspect, author) = self.suspect_result(work)?;
        let checks_text = work == Work::new(WorkKind::Commit, self.groups - 1);
        let chose_text = self.accepted(suspect.kind, suspect.group) == self.text_source.as_ref();
        (!checks_text || chose_text).then_some(author)
    }

    /// Returns whether a failure of this item starts the cross-check or falls within it.
    pub(super) fn awaits_cross_check(&self, work: Work) -> bool {
        self.checks_text_of_stages(work)
            && (self.forward_source == ForwardSource::Stages || !self.has_commits_before(work))
    }

    /// Returns whether a result is a stage's commit to its own group that was under way when the
    /// cross-check began. It confirms nothing.
    pub(super) fn predates_cross_check(&self, work: Work, node: NodeId, epoch: u64) -> bool {
        let ForwardSource::CrossCheckedStages { first_epoch } = self.forward_source else {
            return false;
        };
        work.kind == WorkKind::Commit
            && epoch < first_epoch
            && work.group + 1 < self.groups
            && self
                .suspect_result(work)
                .is_some_and(|(_, stage)| stage == node)
    }
}

impl State {
    /// Sets the node that holds each group of a model. Later jobs start from this assignment, and
    /// waiting layer groups follow it. It affects only scheduling, never correctness.
    pub fn place_model(&mut self, model: [u8; 32], nodes: Vec<NodeId>) {
        if self.placements.len() < MAX_PLACED_MODELS || self.placements.contains_key(&model) {
            for (group, node) in (0..).zip(&nodes) {
                self.fleet.weights.mark_resident(*node, model, group);
            }
            self.placements.insert(model, nodes);
            for job in self.jobs.values_mut().filter(|job| job.model == model) {
                job.is_behind_placement = true;
                job.needs_planning = true;
            }
        }
    }

    /// Returns the speed of a node's cores or GPUs, which is meaningful only relative to other nodes.
    #[must_use]
    pub fn node_speed(&self, node: NodeId) -> u64 {
        self.speed(node)
    }

    /// Supplies the first forward results of the next job to be submitted, each with its author.
    /// They are accepted when the job opens and, like all forward results, are trusted until a
    /// commit contradicts them.
    ///
    /// The caller must have checked their lengths, that the authors generated the job's text, and
    /// that each author computed its result from the preceding result: an author is quarantined for
    /// a result that does not follow from its predecessor.
    pub fn offer_forward_results(&mut self, job: JobId, results: Vec<(NodeId, BlobRef)>) {
        self.offered_forwards = Some((job, results));
    }

    /// Declares that the author of the job's last offered result chose all of its tokens, from that
    /// result's input. With layer groups, it is then quarantined if other nodes find them false.
    ///
    /// No claim about the model's output may come from the client or from another node, or they
    /// could have an honest stage blamed.
    pub fn attribute_text_to_last_stage(&mut self, job: JobId) {
        self.attributed_job = Some(job);
    }

    /// Handles a failed commit of the last group for a text that the stages generated, which may
    /// mean that a stage lied.
    ///
    /// On the first failure, every other commit is reassigned to a node that did not compute that
    /// group, so that a lying stage is contradicted. Returns whether those commits are still in
    /// progress. Until they finish, the head's failures are not counted; otherwise the job would
    /// fail first.
    pub(super) fn cross_check_stages(
        &mut self,
        id: JobId,
        work: Work,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let retry_at_ms = self.now_ms + self.policy.retry_pause_ms * MAX_ATTEMPTS as u64;
        let is_head = |job: &&mut Job| job.checks_text_of_stages(work);
        let Some(job) = self.jobs.get_mut(&id).filter(is_head) else {
            return false;
        };
        let is_first = job.forward_source == ForwardSource::Stages;
        // The author of a group's forward result is the stage that ran it. A link's commit may fail
        // before later groups have one, so each failure looks for stages that are not yet checked.
        let commits = (0..work.group).map(|group| Work::new(WorkKind::Commit, group));
        let is_unchecked = |(commit, stage): &(Work, NodeId)| {
            is_first || (job.restores_states() && !job.items[commit].avoided_nodes.contains(stage))
        };
        let stages = commits.filter_map(|commit| Some((commit, job.suspect_result(commit)?.1)));
        let unchecked: Vec<(Work, NodeId)> = stages.filter(is_unchecked).collect();
        if is_first || !unchecked.is_empty() {
            job.forward_source = ForwardSource::CrossCheckedStages {
                first_epoch: self.next_epoch,
            };
            for (commit, stage) in unchecked {
                if job
                    .accepted(commit.kind, commit.group)
                    .is_some_and(|record| record.node == stage)
                {
                    job.retract(commit, "the stages are cross-checked")
                        .into_iter()
                        .for_each(|event| emit_event(id, event, effects));
                }
                // Running commits are not revoked. Their nodes would be unavailable until they
                // stop, and the liar could be the only node left to take the items.
                if let Some(item) = job.item_mut(commit) {
                    item.avoided_nodes.insert(stage);
                    item.doubted_since_ms.get_or_insert(self.now_ms);
                }
            }
        }
        let in_progress = !job.has_commits_before(work);
        if let Some(item) = job.item_mut(work).filter(|_| in_progress) {
            item.not_before_ms = retry_at_ms;
        }
        in_progress
    }

    /// Accepts the forward results that were supplied for a job that has just opened.
    pub(super) fn accept_offered_forwards(&mut self, id: JobId, effects: &mut Vec<Effect>) {
        let is_attributed = self.attributed_job.take() == Some(id);
        let Some((_, results)) = self.offered_forwards.take().filter(|(job, _)| *job == id) else {
            return;
        };
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        for (group, (node, output)) in (0..job.groups).zip(results) {
            let work = Work::new(WorkKind::Forward, group);
            let is_trusted = self.members.get(node).is_some() && !self.members.is_quarantined(node);
            let Some(needs) = job.item_inputs(work).filter(|_| is_trusted) else {
                return;
            };
            job.forward_source = ForwardSource::Stages;
            let record = ResultRecord {
                node,
                needs,
                output,
            };
            if is_attributed && group + 1 == job.groups {
                job.text_source = Some(record.clone());
            }
            job.accept(id, work, record, None, effects);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, VecDeque};

    use obelysk_net::engine::Verdict;

    use super::*;
    use crate::messages::Input;
    use crate::types::Policy;

    const MODEL: [u8; 32] = [7; 32];
    const JOB: JobId = JobId([1; 32]);

    /// Opens a job of three groups on nodes 1 to 3, with forward results from the given authors.
    fn open_job(authors: &[u32]) -> (State, Vec<Effect>) {
        let mut state = State::new(Policy {
            lease_ms: 1000,
            away_grace_ms: 500,
            wait_deadline_ms: 10_000,
            retry_pause_ms: 1,
        });
        for node in [1, 2, 3].map(NodeId) {
            state.apply(
                0,
                Input::NodeJoined {
                    node,
                    models: BTreeSet::from([MODEL]),
                    cores: 1,
                    held: BTreeSet::new(),
                },
            );
        }
        state.place_model(MODEL, [3, 1, 2].map(NodeId).into());
        state.offer_forward_results(
            JOB,
            authors
                .iter()
                .map(|&node| (NodeId(node), BlobRef::of(&node.to_le_bytes())))
                .collect(),
        );
        let effects = state.apply(
            1,
            Input::JobSubmitted {
                job: JOB,
                model: MODEL,
                spec: BlobRef::of(b"spec"),
                groups: 3,
            },
        );
        (state, effects)
    }

    fn first_assignments(authors: &[u32]) -> Vec<(String, u32)> {
        let (state, effects) = open_job(authors);
        assert_eq!(state.audit(), Ok(()));
        let assigned = |effect| {
            if let Effect::Assign { work, node, .. } = effect {
                Some((work.to_string(), node.0))
            } else {
                None
            }
        };
        let mut assigned: Vec<_> = effects.into_iter().filter_map(assigned).collect();
        assigned.sort();
        assigned
    }

    #[test]
    fn with_all_forward_results_commits_start_immediately_on_the_placed_nodes() {
        let expected = [("commit/0", 3), ("commit/1", 1), ("commit/2", 2)]
            .map(|(work, node)| (work.to_owned(), node));
        assert_eq!(first_assignments(&[3, 1, 2]), expected);
    }

    #[test]
    fn forward_work_resumes_at_the_first_missing_or_untrusted_result() {
        let expected =
            [("commit/0", 3), ("forward/1", 1)].map(|(work, node)| (work.to_owned(), node));
        assert_eq!(first_assignments(&[3]), expected);
        assert_eq!(first_assignments(&[3, 9, 2]), expected);
    }

    /// Node 1 lies about group 1 and confirms the lie with its own commit, so the last group
    /// rejects the text.
    #[test]
    fn a_stage_that_lies_consistently_is_found_before_the_job_fails() {
        let (mut state, effects) = open_job(&[3, 1, 2]);
        let mut effects = VecDeque::from(effects);
        let mut quarantined = Vec::new();
        for now in 2..5000 {
            let input = match effects.pop_front() {
                Some(Effect::Assign {
                    node, epoch, work, ..
                }) if work.group == 2 => Input::WorkFailed {
                    node,
                    epoch,
                    disagrees: false,
                    reason: "the completion is not the model's".to_owned(),
                },
                Some(Effect::Assign { node, epoch, .. }) => Input::WorkDone {
                    node,
                    epoch,
                    output: BlobRef::of(b"true"),
                    core_us: 1,
                    peak_bytes: 1,
                },
                Some(Effect::Check {
                    node,
                    job,
                    work,
                    epoch,
                    needs,
                    ..
                }) => {
                    let contradicts = needs.against == Some(BlobRef::of(&1_u32.to_le_bytes()))
                        && node != NodeId(1);
                    let verdict = if contradicts {
                        Verdict::Dispute("it differs".to_owned())
                    } else {
                        Verdict::Accept
                    };
                    Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict,
                    }
                }
                Some(Effect::Quarantine { node, .. }) => {
                    quarantined.push(node);
                    continue;
                }
                Some(Effect::FailJob { .. }) => return assert_eq!(quarantined, [NodeId(1)]),
                _ => Input::Tick,
            };
            effects.extend(state.apply(now, input));
            assert_eq!(state.audit(), Ok(()));
        }
        panic!("the job did not end");
    }
}
