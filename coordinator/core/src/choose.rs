//! Chooses the node for a work item: the node assigned to its group, or else an idle node with no
//! more urgent work of its own (work stealing). A disputed item goes to the referee (the
//! coordinator's own prover) if there is one, or else to an uninvolved node.
//!
//! A node's *rank* is the code of the earliest kind of work that it has yet to finish (forward 0,
//! commit 1, prove 2, open 3, joint 4); a lower rank means more urgent work.
//!
//! A node is *late* if its lease has run far longer than expected, and *suspended* if it keeps
//! failing. The *usable* nodes are the available nodes that have the model, without those that are
//! late, suspended or excluded from the job, unless that would leave none.

use std::collections::BTreeSet;

use obelysk_net::engine::WorkKind;

use crate::agenda::NO_WORK_RANK;
use crate::job::{Item, Job};
use crate::member_table::ConnectionState;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

/// Number of lease durations for which a dispute waits for an uninvolved node that is late,
/// suspended or reconnecting. The limit lets the job continue if that node never recovers.
const DISPUTE_WAIT_LEASES: u64 = 8;

/// The outcome of choosing a node for an item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Choice {
    /// This node can take the item now.
    Node(NodeId),
    /// A suitable node exists but is busy, late, suspended or reconnecting.
    WaitForNode,
    /// No connected node can take the item.
    NoNode,
    /// The item is disputed and no uninvolved node is available to settle the dispute.
    UnresolvedDispute,
}

/// The item for which a node is being chosen, with its context.
struct ChoiceContext<'a> {
    id: JobId,
    job: &'a Job,
    work: Work,
    item: &'a Item,
    /// The parties to the item's dispute, if it has one.
    dispute_parties: BTreeSet<NodeId>,
    /// Whether some usable node has not yet failed at this item.
    has_untried_node: bool,
    /// Nodes that failed at this item more often than this must wait for their turn.
    max_failures: usize,
}

impl State {
    pub(super) fn choose_node(&self, id: JobId, work: Work) -> Choice {
        let Some(job) = self.jobs.get(&id) else {
            return Choice::NoNode;
        };
        let Some(item) = job.items.get(&work) else {
            return Choice::NoNode;
        };
        let usable = job.workers.usable();
        let mut context = ChoiceContext {
            id,
            job,
            work,
            item,
            dispute_parties: BTreeSet::new(),
            has_untried_node: true,
            max_failures: 0,
        };
        // Either party to a dispute may be the one that lies, so a third must repeat the item: the
        // referee if there is one, or else another node.
        if let Some(dispute) = &item.dispute {
            if let Some(referee) = self.referee(job) {
                return if referee.running_epoch.is_none() {
                    Choice::Node(NodeId::REFEREE)
                } else {
                    Choice::WaitForNode
                };
            }
            context.dispute_parties.insert(dispute.reporter);
            context
                .dispute_parties
                .extend(job.suspect_result(work).map(|(_, author)| author));
            if usable.is_subset(&context.dispute_parties) {
                // A third node may be only briefly away, so the dispute waits for it, but not for
                // ever.
                let should_wait = self.now_ms.saturating_sub(dispute.since_ms)
                    < self.dispute_wait_ms()
                    && self.expected_candidates(&context).next().is_some();
                return if should_wait {
                    Choice::WaitForNode
                } else {
                    Choice::UnresolvedDispute
                };
            }
        }
        context.has_untried_node = usable
            .iter()
            .any(|node| self.is_suitable(&context, *node) && !context.has_failed_on(*node));
        if !context.has_untried_node && !usable.iter().any(|node| self.is_suitable(&context, *node))
        {
            return Choice::NoNode;
        }
        if !context.has_untried_node && self.awaits_second_opinion(&context) {
            return Choice::WaitForNode;
        }
        // Only the nodes with the fewest failures stay eligible, so that one faulty node cannot use
        // up all attempts.
        context.max_failures = item
            .failures
            .iter()
            .filter(|(node, _)| usable.contains(node) && self.is_suitable(&context, *node))
            .map(|(node, _)| item.failures_of(*node))
            .min()
            .unwrap_or(0);
        if let Some(graph) = &job.graph {
            let node =
                self.choose_task_node(job, graph, work, |node| self.is_eligible(&context, node));
            return node.map_or(Choice::WaitForNode, Choice::Node);
        }
        // The assigned node comes first, because another may have to load the weights and commit
        // again.
        let assigned = self.eligible_assigned_node(&context);
        if let Some(assigned) = assigned {
            if job.workers.is_free(assigned) {
                return Choice::Node(assigned);
            }
            if !is_stealable(work.kind) {
                return Choice::WaitForNode;
            }
        }
        self.choose_stealer(&context, assigned)
            .map_or(Choice::WaitForNode, Choice::Node)
    }

    fn dispute_wait_ms(&self) -> u64 {
        self.policy
            .lease_ms
            .saturating_mul(DISPUTE_WAIT_LEASES)
            .min(self.policy.wait_deadline_ms)
    }

    /// Returns whether a doubted item waits, for at most one lease duration, for an untried node
    /// that is not usable now. Otherwise a lying stage could confirm its own result, or use up the
    /// item's attempts, while the other nodes finish items whose leases were revoked.
    fn awaits_second_opinion(&self, context: &ChoiceContext<'_>) -> bool {
        let is_recent = |since_ms| self.now_ms.saturating_sub(since_ms) < self.policy.lease_ms;
        context.item.doubted_since_ms.is_some_and(is_recent)
            && self
                .expected_candidates(context)
                .any(|node| !context.has_failed_on(node))
    }

    /// Returns the nodes that suit the item, even if they are now late, suspended, stuck on an
    /// expired lease, or within their time to reconnect.
    fn expected_candidates(&self, context: &ChoiceContext<'_>) -> impl Iterator<Item = NodeId> {
        self.members.iter().filter_map(move |(node, member)| {
            let is_candidate = matches!(
                member.connection_state,
                ConnectionState::Connected | ConnectionState::Disconnected { .. }
            ) && member.models.contains(&context.job.model)
                && !context.job.excluded_nodes.contains(&node)
                && self.is_suitable(context, node);
            is_candidate.then_some(node)
        })
    }

    /// Returns whether the item could be given to this idle node.
    pub(super) fn would_take(&self, id: JobId, job: &Job, work: Work, node: NodeId) -> bool {
        let Some(item) = job.items.get(&work) else {
            return false;
        };
        if item.dispute.is_none() && !item.was_tried() {
            // Fast path for the common case, which does not consider other nodes.
            let assigned = job.assigned_node(work.group).filter(|assigned| {
                job.workers.usable().contains(assigned)
                    && self.has_memory_for(id, job, work, *assigned)
            });
            let is_assigned_node = assigned == Some(node);
            let allowed = assigned.is_none()
                || is_assigned_node
                || (is_stealable(work.kind) && self.may_steal(id, job, work, node, assigned));
            return allowed
                && self.has_memory_for(id, job, work, node)
                && !self.yields_to_larger_node(id, job, work, node);
        }
        matches!(self.choose_node(id, work), Choice::Node(_))
    }

    /// Returns whether the node has the memory for the item, is no party to its dispute, and may vote on it.
    fn is_suitable(&self, context: &ChoiceContext<'_>, node: NodeId) -> bool {
        !context.dispute_parties.contains(&node)
            && self.has_memory_for(context.id, context.job, context.work, node)
            && self.may_vote(context.job, context.work, node)
    }

    /// Returns whether the node is usable and suitable. A node that failed at the item is eligible
    /// only once no untried node is left, and then takes turns with the others that failed.
    fn is_eligible(&self, context: &ChoiceContext<'_>, node: NodeId) -> bool {
        context.job.workers.usable().contains(&node)
            && self.is_suitable(context, node)
            && !(context.has_untried_node && context.has_failed_on(node))
            && context.item.failures_of(node) <= context.max_failures
            && !self.yields_to_larger_node(context.id, context.job, context.work, node)
            && self.can_start(context.job, node)
    }

    fn eligible_assigned_node(&self, context: &ChoiceContext<'_>) -> Option<NodeId> {
        context
            .job
            .assigned_node(context.work.group)
            .filter(|assigned| self.is_eligible(context, *assigned))
    }

    /// Returns whether `node` may steal an item from its assigned node. It must have no more urgent
    /// work of its own, and must be expected to finish the item sooner.
    fn may_steal(
        &self,
        id: JobId,
        job: &Job,
        work: Work,
        node: NodeId,
        assigned: Option<NodeId>,
    ) -> bool {
        let Some(assigned) = assigned else {
            return true;
        };
        let rank = job.workers.rank(node);
        rank > work.kind.code()
            && self.speed(node) >= self.min_steal_speed(id, job, work.kind, rank, assigned)
            && self.is_worth_fetching(id, job, work, node, assigned)
            && self.is_move_worthwhile(job, work, node, assigned)
    }

    /// Returns the minimum speed at which stealing pays off. At that speed a node finishes the
    /// item, including any work that it must redo, before the assigned node finishes its queue and
    /// its running item (on average half done).
    fn min_steal_speed(
        &self,
        id: JobId,
        job: &Job,
        kind: WorkKind,
        rank: u8,
        assigned: NodeId,
    ) -> u64 {
        // Solves `penalty / speed <= (queue_len + 1/2) / assigned_speed` for `speed`, with both
        // sides doubled to stay in integers.
        self.speed(assigned)
            .saturating_mul(2 * self.steal_penalty(id, kind, rank, assigned))
            .div_ceil(2 * job.agenda.queue_len(assigned) + 1)
    }

    /// Returns the factor by which an item takes longer on a node other than the assigned one,
    /// which has already committed to the group's values and caches them.
    ///
    /// Committing takes about 0.7 times as long as proving.
    /// A node that steals a commit must
    /// also prove the group. If it has work of its own (see its rank), that proof is delayed or
    /// another node redoes the commit. There is no penalty while the assigned node works on another
    /// job, since that can take arbitrarily long.
    pub(super) fn steal_penalty(
        &self,
        id: JobId,
        kind: WorkKind,
        rank: u8,
        assigned: NodeId,
    ) -> u64 {
        let running = self
            .members
            .get(assigned)
            .and_then(|member| self.leases.get(member.running_epoch?));
        // Redoing the commit gives `1 + 0.7`, rounded up, for a proof.
        match kind {
            _ if running.is_some_and(|lease| lease.job != id) => 1,
            WorkKind::Forward => 1,
            WorkKind::Commit if rank == NO_WORK_RANK => 1,
            _ => 2,
        }
    }

    /// Returns the fastest idle node that may steal an item that its assigned node cannot take now.
    /// It prefers the node that last worked on the group, then nodes that have the group's
    /// weights.
    fn choose_stealer(
        &self,
        context: &ChoiceContext<'_>,
        assigned: Option<NodeId>,
    ) -> Option<NodeId> {
        let job = context.job;
        let work = context.work;
        if let Some(last_node) = self.fleet.last_node.get(&(job.model, work.group)).copied()
            && job.workers.is_free(last_node)
            && self.is_eligible(context, last_node)
            && self.may_steal(context.id, job, work, last_node, assigned)
        {
            return Some(last_node);
        }
        let min_speed = |rank| {
            assigned.map_or(0, |assigned| {
                self.min_steal_speed(context.id, job, work.kind, rank, assigned)
            })
        };
        let is_worthwhile = |node: NodeId| {
            assigned.is_none_or(|assigned| self.is_move_worthwhile(job, work, node, assigned))
        };
        let fastest_matching = |predicate: &dyn Fn(NodeId) -> bool| {
            let fastest_of_rank = |(rank, nodes): (u8, &mut dyn Iterator<Item = (u64, NodeId)>)| {
                let min_speed = min_speed(rank);
                nodes
                    .take_while(|(speed, _)| *speed >= min_speed)
                    .find(|(_, node)| {
                        predicate(*node) && self.is_eligible(context, *node) && is_worthwhile(*node)
                    })
            };
            let free = job
                .workers
                .free_nodes_from_rank(assigned.map_or(0, |_| work.kind.code() + 1));
            let best = free.filter_map(|(rank, mut nodes)| fastest_of_rank((rank, &mut nodes)));
            best.max_by_key(|(speed, node)| (*speed, u32::MAX - node.0))
                .map(|(_, node)| node)
        };
        let has_weights = |node: NodeId| {
            self.fleet
                .weights
                .download_delay_ms(node, job.model, work.group)
                == 0
        };
        let is_worth_fetching_to = |node: NodeId| {
            !has_weights(node)
                && assigned.is_none_or(|assigned| {
                    self.is_worth_fetching(context.id, job, work, node, assigned)
                })
        };
        fastest_matching(&has_weights).or_else(|| {
            if self.fleet.weights.is_fetched_on_demand(job.model) {
                fastest_matching(&is_worth_fetching_to)
            } else {
                None
            }
        })
    }

    /// Returns whether a node may take a second lease on an item that another node is running.
    pub(super) fn may_hedge(&self, id: JobId, work: Work, node: NodeId) -> bool {
        let Some(job) = self.jobs.get(&id) else {
            return false;
        };
        let is_avoided = |item: &Item| item.avoided_nodes.contains(&node);
        job.workers.trusts(node)
            && self.has_memory_for(id, job, work, node)
            && !self.yields_to_larger_node(id, job, work, node)
            && !job.items.get(&work).is_some_and(is_avoided)
            && self.may_vote(job, work, node)
            && self.can_start(job, node)
    }
}

impl ChoiceContext<'_> {
    fn has_failed_on(&self, node: NodeId) -> bool {
        self.item.was_tried_by(node)
    }
}

/// Returns whether an item of this kind may go to another node while its assigned node is busy. The
/// forward pass is sequential, so its next step gains nothing from a second node.
pub(super) const fn is_stealable(kind: WorkKind) -> bool {
    !matches!(kind, WorkKind::Forward)
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, VecDeque};

    use obelysk_net::engine::Verdict;
    use obelysk_wire::BlobRef;

    use super::*;
    use crate::job::{Dispute, ResultRecord};
    use crate::messages::{Effect, Input};
    use crate::types::Policy;

    const POLICY: Policy = Policy {
        lease_ms: 60_000,
        away_grace_ms: 500,
        wait_deadline_ms: 200_000,
        retry_pause_ms: 100,
    };
    const MODEL: [u8; 32] = [7; 32];

    /// A manually driven cluster: every result is valid, and challenges arrive when the test
    /// supplies them.
    struct TestCluster {
        state: State,
        now: u64,
        running: BTreeMap<NodeId, (u64, JobId, Work)>,
        challenge_requests: BTreeMap<JobId, Vec<BlobRef>>,
    }

    impl TestCluster {
        fn with_nodes(nodes: u32) -> Self {
            let mut cluster = Self {
                state: State::new(POLICY),
                now: 0,
                running: BTreeMap::new(),
                challenge_requests: BTreeMap::new(),
            };
            for node in (1..=nodes).map(NodeId) {
                cluster.apply_input(Input::NodeMeasured {
                    node,
                    core_us: Some([50_000; 4]),
                    memory_bytes: 0,
                });
                cluster.apply_input(Input::NodeJoined {
                    node,
                    models: BTreeSet::from([MODEL]),
                    cores: 1,
                    held: BTreeSet::new(),
                });
            }
            cluster
        }

        fn apply_input(&mut self, input: Input) {
            let mut inputs = VecDeque::from([input]);
            while let Some(input) = inputs.pop_front() {
                self.now += 1;
                for effect in self.state.apply(self.now, input) {
                    match effect {
                        Effect::Assign {
                            node,
                            epoch,
                            job,
                            work,
                            ..
                        } => drop(self.running.insert(node, (epoch, job, work))),
                        Effect::Check {
                            job, work, epoch, ..
                        } => {
                            inputs.push_back(Input::CheckResult {
                                job,
                                work,
                                epoch,
                                verdict: Verdict::Accept,
                            });
                        }
                        Effect::DeriveChallenge { job, commits, .. } => {
                            drop(self.challenge_requests.insert(job, commits))
                        }
                        _ => {}
                    }
                }
            }
        }

        fn submit(&mut self, job: JobId) {
            self.apply_input(Input::JobSubmitted {
                job,
                model: MODEL,
                spec: BlobRef::of(&job.0),
                groups: 1,
            });
        }

        /// Completes the node's items until it receives no more.
        fn run_until_idle(&mut self, node: NodeId) {
            while let Some((epoch, ..)) = self.running.remove(&node) {
                let output = BlobRef::of(&epoch.to_le_bytes());
                self.apply_input(Input::WorkDone {
                    node,
                    epoch,
                    output,
                    core_us: 50_000,
                    peak_bytes: 1,
                });
            }
        }
    }

    #[test]
    fn a_proof_does_not_wait_for_an_assigned_node_that_runs_another_job() {
        let first = JobId([1; 32]);
        let mut cluster = TestCluster::with_nodes(2);
        cluster.submit(first);
        let assigned = *cluster
            .running
            .keys()
            .next()
            .expect("a node gets the first item");
        let other = NodeId(3 - assigned.0);
        cluster.run_until_idle(assigned);
        let commits = cluster
            .challenge_requests
            .remove(&first)
            .expect("a challenge is requested after the commit");
        for job in [2, 3].map(|n| JobId([n; 32])) {
            if !cluster.running.contains_key(&assigned) {
                cluster.submit(job);
            }
        }
        cluster.run_until_idle(other);
        cluster.apply_input(Input::ChallengeDerived {
            job: first,
            commits,
            result: Ok(BlobRef::of(b"challenge")),
        });
        let leased_item = cluster
            .running
            .get(&other)
            .map(|(_, job, work)| (*job, *work));
        assert_eq!(
            leased_item,
            Some((first, Work::new(WorkKind::Prove, 0))),
            "{assigned} runs {:?}",
            cluster.running.get(&assigned)
        );
    }

    #[test]
    fn nodes_that_failed_at_an_item_take_turns() {
        let mut cluster = TestCluster::with_nodes(2);
        cluster.submit(JobId([1; 32]));
        let mut tried = Vec::new();
        for _ in 0..6 {
            let (node, (epoch, ..)) = cluster.running.pop_first().expect("leased");
            tried.push(node);
            cluster.apply_input(Input::WorkFailed {
                node,
                epoch,
                disagrees: false,
                reason: "out of memory".to_owned(),
            });
            cluster.now += 1000;
            cluster.apply_input(Input::Tick);
        }
        assert!(tried.chunks(2).all(|pair| pair[0] != pair[1]), "{tried:?}");
    }

    const DISPUTED_JOB: JobId = JobId([9; 32]);
    const DISPUTED_WORK: Work = Work::new(WorkKind::Commit, 0);

    /// Returns a cluster in which two nodes dispute an item while the third is late with another
    /// job, and that third node.
    fn dispute_with_a_late_third_node() -> (TestCluster, NodeId) {
        let mut cluster = TestCluster::with_nodes(3);
        cluster.submit(JobId([1; 32]));
        let (&third, &(epoch, ..)) = cluster.running.first_key_value().expect("leased");
        cluster.state.leases.mark_late(epoch);
        cluster.state.leases.extend_to(epoch, u64::MAX);
        // Keeps the late item from being hedged.
        for node in (1..=3).map(NodeId).filter(|node| *node != third) {
            let other_job = cluster.state.jobs.get_mut(&JobId([1; 32])).expect("open");
            other_job
                .item_mut(Work::FIRST)
                .unwrap()
                .lost_nodes
                .insert(node);
        }
        let author = NodeId(third.0 % 3 + 1);
        let reporter = NodeId(author.0 % 3 + 1);
        let mut job = Job::new(crate::JobId([1; 32]), MODEL, BlobRef::of(b"spec"), 1);
        let forward = ResultRecord {
            node: author,
            needs: job.item_inputs(Work::FIRST).expect("ready"),
            output: BlobRef::of(b"forward"),
        };
        job.set_result(Work::FIRST, forward);
        job.item_mut(DISPUTED_WORK).unwrap().dispute = Some(Dispute {
            reporter,
            reason: "it differs".to_owned(),
            needs: job.item_inputs(DISPUTED_WORK).expect("ready"),
            since_ms: cluster.state.now_ms,
        });
        cluster.state.jobs.insert(DISPUTED_JOB, job);
        cluster.state.queue.push(DISPUTED_JOB);
        cluster.state.init_worker_set(DISPUTED_JOB);
        cluster.apply_input(Input::Tick);
        assert_eq!(cluster.state.jobs[&DISPUTED_JOB].unresolved_disputes, 0);
        assert_eq!(
            cluster.state.choose_node(DISPUTED_JOB, DISPUTED_WORK),
            Choice::WaitForNode
        );
        (cluster, third)
    }

    #[test]
    fn a_dispute_waits_for_a_late_third_node() {
        let (mut cluster, third) = dispute_with_a_late_third_node();
        let (epoch, ..) = cluster.running.remove(&third).expect("running");
        cluster.apply_input(Input::WorkDone {
            node: third,
            epoch,
            output: BlobRef::of(b"late"),
            core_us: 50_000,
            peak_bytes: 1,
        });
        let leased_item = cluster
            .running
            .get(&third)
            .map(|(_, job, work)| (*job, *work));
        assert_eq!(leased_item, Some((DISPUTED_JOB, DISPUTED_WORK)));
        assert_eq!(cluster.state.audit(), Ok(()));
    }

    #[test]
    fn a_dispute_waits_for_a_third_node_only_while_it_may_reconnect() {
        for returns in [true, false] {
            let (mut cluster, node) = dispute_with_a_late_third_node();
            cluster.apply_input(Input::Cancel {
                job: JobId([1; 32]),
            });
            cluster.apply_input(Input::NodeAway { node });
            cluster.apply_input(Input::Tick);
            assert_eq!(cluster.state.jobs[&DISPUTED_JOB].unresolved_disputes, 0);
            if returns {
                cluster.apply_input(Input::NodeJoined {
                    node,
                    models: BTreeSet::from([MODEL]),
                    cores: 1,
                    held: BTreeSet::new(),
                });
                assert_eq!(cluster.running[&node].1, DISPUTED_JOB);
            }
            cluster.now += POLICY.away_grace_ms + 1;
            cluster.apply_input(Input::Tick);
            let ties = cluster.state.jobs[&DISPUTED_JOB].unresolved_disputes;
            assert_eq!(ties, u32::from(!returns));
            assert_eq!(cluster.state.audit(), Ok(()));
        }
    }

    #[test]
    fn a_dispute_ends_in_a_tie_if_the_third_node_stays_late() {
        let (mut cluster, _) = dispute_with_a_late_third_node();
        let deadline = cluster.now + cluster.state.dispute_wait_ms();
        while cluster.now < deadline {
            assert_eq!(cluster.state.jobs[&DISPUTED_JOB].unresolved_disputes, 0);
            cluster.now += 999;
            cluster.apply_input(Input::Tick);
            assert_eq!(cluster.state.audit(), Ok(()));
        }
        assert_eq!(cluster.state.jobs[&DISPUTED_JOB].unresolved_disputes, 1);
    }
}
