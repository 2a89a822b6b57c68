//! Handles the inputs that change membership: joining, disconnecting, draining, leaving and timing
//! out. Leases are identified by their *epoch*, a unique number.

use std::collections::BTreeSet;

use obelysk_wire::MAX_CORES;

use crate::job::{ForwardSource, Job};
use crate::leases::Lease;
use crate::limits::{MAX_ATTEMPTS, MAX_NODE_DEATHS};
use crate::member_table::{ConnectionState, Member};
use crate::messages::Effect;
use crate::outcome::{JobEvent, JobFailure};
use crate::state::State;
use crate::task_graph::step_of;
use crate::task_messages::TaskEffect;
use crate::types::{JobId, NodeId, Work};

impl State {
    /// Handles the passing of time: expires overdue leases and removes nodes that did not
    /// reconnect.
    pub(super) fn tick(&mut self, effects: &mut Vec<Effect>) {
        let now = self.now_ms;
        for epoch in self.leases.overdue(now) {
            self.leases.expire(epoch);
            let Some(lease) = self.leases.get(epoch).cloned() else {
                continue;
            };
            self.reclaim_item(
                &lease,
                epoch,
                Some("made no progress for a whole lease"),
                effects,
            );
        }
        self.mark_late_leases();
        // A dispute waits only for a limited time for a node that is late or suspended, so mark the
        // disputed items for re-evaluation ("hot").
        for job in self.jobs.values_mut() {
            job.agenda.mark_disputed_hot();
            // The wait for a second opinion on a stage's item is limited too.
            if job.forward_source != ForwardSource::WorkItems {
                job.agenda.mark_unpinned_hot();
            }
        }
        for id in self.queue.clone() {
            self.check_task_deadline(id, effects);
        }
        // Record the changes to machines and jobs that the log's rate limit had deferred.
        self.record_deferred(effects);
        for node in self
            .members
            .disconnected_before(now.saturating_sub(self.policy.away_grace_ms))
        {
            self.remove_node(
                node,
                Some("its connection broke and it did not return"),
                effects,
            );
        }
    }

    pub(super) fn on_node_joined(
        &mut self,
        node: NodeId,
        models: BTreeSet<[u8; 32]>,
        cores: u32,
        held_epochs: &BTreeSet<u64>,
        effects: &mut Vec<Effect>,
    ) {
        if self.members.is_quarantined(node) {
            effects.push(Effect::Quarantine {
                node,
                reason: "it was quarantined before".to_owned(),
            });
            return;
        }
        for epoch in self
            .leases
            .of_node(node)
            .into_iter()
            .filter(|epoch| !held_epochs.contains(epoch))
        {
            if let Some(lease) = self.leases.remove(epoch) {
                self.reclaim_item(&lease, epoch, None, effects);
                // The node never received the lease, or lost it. That can happen once, but a node
                // that always does so must not keep getting the item.
                self.avoid_lease_node(&lease);
                // The assignment may also still be waiting for the log and arrive later, so revoke
                // it.
                effects.push(Effect::Revoke { node, epoch });
            }
        }
        // The node's device is running the latest lease that the node holds, or is about to deliver
        // its result; the node describes that lease next. Leases whose result has already arrived,
        // and only awaits an acknowledgement, are skipped.
        let reported: BTreeSet<u64> = self
            .members
            .get(node)
            .map(|member| &member.reported_epochs & held_epochs)
            .unwrap_or_default();
        let is_delivered =
            |epoch: u64| reported.contains(&epoch) || self.is_being_checked(node, epoch);
        let is_pending = |epoch: &u64| {
            (*epoch < self.first_epoch_of_term && !is_delivered(*epoch))
                || self.leases.belongs_to(*epoch, node)
        };
        let running = held_epochs.iter().rev().copied().find(is_pending);
        let cores = cores.clamp(1, MAX_CORES);
        let connection_state = ConnectionState::Connected;
        let held_epochs = held_epochs.clone();
        self.members.insert(
            node,
            Member {
                models,
                task_offer: None,
                task_epoch: None,
                task_since_ms: 0,
                cores,
                connection_state,
                running_epoch: running,
                held_epochs,
                reported_epochs: reported,
                generation: 0,
            },
        );
    }

    /// Replaces the models that a node gets work on, from the next input on.
    pub fn set_node_models(&mut self, node: NodeId, models: BTreeSet<[u8; 32]>) {
        self.members.set_models(node, models);
    }

    /// Handles a restart of a node's process. Any item that the previous process was running may
    /// have crashed it.
    pub(super) fn on_node_restarted(&mut self, node: NodeId, effects: &mut Vec<Effect>) {
        const REASON: &str = "its process was restarted";
        self.state_holders.forget_node(node);
        for epoch in self.leases.of_node(node) {
            let Some(lease) = self.leases.remove(epoch) else {
                continue;
            };
            // An expired lease was counted when it expired.
            self.reclaim_item(
                &lease,
                epoch,
                (!lease.is_expired).then_some(REASON),
                effects,
            );
            effects.push(Effect::Revoke { node, epoch });
            let Some(item) = self
                .jobs
                .get_mut(&lease.job)
                .and_then(|job| job.item_mut(lease.work))
            else {
                continue;
            };
            item.restarts += 1;
            let work = lease.work;
            let times = item.restarts;
            // Without this limit, a single machine would be restarted by its supervisor
            // indefinitely.
            if times >= MAX_ATTEMPTS {
                self.fail_job(
                    lease.job,
                    JobFailure::Failing {
                        work,
                        times,
                        node,
                        reason: REASON.to_owned(),
                    },
                    effects,
                );
            }
        }
    }

    /// Handles work that a node returns because it is about to be shut down. The node gets no more
    /// work until it sends a new greeting, the message with which it connects.
    pub(super) fn on_work_returned(&mut self, node: NodeId, epoch: u64, effects: &mut Vec<Effect>) {
        self.on_node_draining(node);
        // A result that is being checked stays. Any other item becomes open again, or continues
        // under its other lease.
        if self.is_being_checked(node, epoch) {
            return;
        }
        effects.push(Effect::Ack { node, epoch });
        if let Some(lease) = self.close_lease(node, epoch) {
            self.avoid_lease_node(&lease);
        }
    }

    /// Makes the lease's item prefer other nodes, if there are any.
    fn avoid_lease_node(&mut self, lease: &Lease) {
        if let Some(item) = self
            .jobs
            .get_mut(&lease.job)
            .and_then(|job| job.item_mut(lease.work))
        {
            item.avoided_nodes.insert(lease.node);
        }
    }

    pub(super) fn on_node_disconnected(&mut self, node: NodeId) {
        let since_ms = self.now_ms;
        if self.members.get(node).is_some_and(|member| {
            matches!(
                member.connection_state,
                ConnectionState::Connected | ConnectionState::Draining
            )
        }) {
            self.members
                .set_connection_state(node, ConnectionState::Disconnected { since_ms });
        }
    }

    pub(super) fn on_node_draining(&mut self, node: NodeId) {
        if self.members.is_connected(node) {
            self.members
                .set_connection_state(node, ConnectionState::Draining);
        }
    }

    /// Removes a node that has left. A `reason` marks an unclean departure, which counts against
    /// the item that the node was running.
    pub(super) fn remove_node(
        &mut self,
        node: NodeId,
        reason: Option<&str>,
        effects: &mut Vec<Effect>,
    ) {
        if self
            .members
            .get(node)
            .is_none_or(|member| member.connection_state == ConnectionState::Quarantined)
        {
            return;
        }
        self.members.remove(node);
        self.drop_leases(node, reason, effects);
    }

    pub(super) fn drop_leases(
        &mut self,
        node: NodeId,
        reason: Option<&str>,
        effects: &mut Vec<Effect>,
    ) {
        for epoch in self.leases.of_node(node) {
            if let Some(lease) = self.leases.remove(epoch) {
                // An expired lease was counted when it expired.
                let reason = reason.filter(|_| !lease.is_expired);
                self.reclaim_item(&lease, epoch, reason, effects);
            }
        }
    }

    /// Releases a lease's item. With a `reason`, the node counts as taken down by the item,
    /// provided that the item's inputs have not changed since it was leased.
    fn reclaim_item(
        &mut self,
        lease: &Lease,
        epoch: u64,
        reason: Option<&str>,
        effects: &mut Vec<Effect>,
    ) {
        let id = lease.job;
        let work = lease.work;
        let node = lease.node;
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let counts_against_item =
            reason.is_some() && job.item_inputs(work).as_ref() == Some(&lease.needs);
        let Some(item) = job.item_mut(work) else {
            return;
        };
        item.release(epoch);
        let Some(reason) = reason else { return };
        if counts_against_item {
            item.lost_nodes.insert(node);
        }
        let lost_count = item.lost_nodes.len();
        let lost_node_names = item
            .lost_nodes
            .iter()
            .map(ToString::to_string)
            .collect::<Vec<_>>()
            .join(", ");
        if let Some(graph) = &job.graph {
            let text = format!(
                "lost its connection when {} ({reason}); if it was killed for lack of memory, give it more",
                graph.label(work)
            );
            let step = step_of(work);
            self.emit_task_effects(id, [TaskEffect::Failed { step, node, text }], effects);
        } else {
            let reason = reason.to_owned();
            let event = JobEvent::Lost { work, node, reason };
            effects.push(Effect::Notify { job: id, event });
        }
        if counts_against_item && lost_count >= MAX_NODE_DEATHS {
            self.fail_job(
                id,
                JobFailure::Lethal {
                    work,
                    nodes: lost_count,
                    who: lost_node_names,
                },
                effects,
            );
        }
    }

    /// Returns the referee (the coordinator's own prover), if there is one for this job's model.
    pub(super) fn referee(&self, job: &Job) -> Option<&Member> {
        self.members
            .get(NodeId::REFEREE)
            .filter(|member| member.models.contains(&job.model))
    }

    /// Returns whether this node's result for this epoch is being checked.
    pub(super) fn is_being_checked(&self, node: NodeId, epoch: u64) -> bool {
        let candidate_of =
            |(id, work): &(JobId, Work)| self.jobs.get(id)?.items.get(work)?.candidate.as_ref();
        let candidate = self.checking.get(&epoch).and_then(candidate_of);
        candidate.is_some_and(|candidate| candidate.epoch == epoch && candidate.record.node == node)
    }
}

#[cfg(test)]
mod tests {
    use obelysk_net::engine::Verdict;
    use obelysk_wire::BlobRef;

    use super::*;
    use crate::fact::Fact;
    use crate::messages::Input;
    use crate::types::Policy;

    const POLICY: Policy = Policy {
        lease_ms: 60_000,
        away_grace_ms: 30_000,
        wait_deadline_ms: 200_000,
        retry_pause_ms: 1,
    };
    const MODEL: [u8; 32] = [7; 32];
    const JOB: JobId = JobId([1; 32]);

    fn joined(node: u32, cores: u32) -> Input {
        Input::NodeJoined {
            node: NodeId(node),
            models: BTreeSet::from([MODEL]),
            cores,
            held: BTreeSet::new(),
        }
    }

    /// The scheduler and the current time in milliseconds.
    struct TestCluster(State, u64);

    impl TestCluster {
        /// Creates a cluster with `nodes` nodes and one job of one group. Also returns the node
        /// and epoch of the first lease.
        fn with_nodes(nodes: u32) -> (Self, (NodeId, u64)) {
            let mut cluster = Self(State::new(POLICY), 0);
            (1..=nodes).for_each(|node| drop(cluster.apply(joined(node, 1))));
            let submitted = Input::JobSubmitted {
                job: JOB,
                model: MODEL,
                spec: BlobRef::of(b"spec"),
                groups: 1,
            };
            let first =
                first_assignment(&cluster.apply(submitted)).expect("the first item is leased");
            (cluster, first)
        }

        fn apply(&mut self, input: Input) -> Vec<Effect> {
            self.1 += 10;
            let effects = self.0.apply(self.1, input);
            self.0.audit().expect("the cached state is consistent");
            effects
        }
    }

    fn first_assignment(effects: &[Effect]) -> Option<(NodeId, u64)> {
        effects.iter().find_map(|effect| match effect {
            Effect::Assign { node, epoch, .. } => Some((*node, *epoch)),
            _ => None,
        })
    }

    fn failure(effects: &[Effect]) -> Option<String> {
        effects.iter().find_map(|effect| match effect {
            Effect::FailJob { failure, .. } => Some(failure.to_string()),
            _ => None,
        })
    }

    /// The supervisor restarts the process each time, long before the disconnect grace period ends.
    #[test]
    fn an_item_that_crashes_processes_is_counted_even_if_they_restart_immediately() {
        let (mut cluster, (mut node, _)) = TestCluster::with_nodes(4);
        let mut victims = BTreeSet::new();
        loop {
            assert!(
                victims.insert(node),
                "{node} got the item twice while other nodes were idle"
            );
            let mut effects = cluster.apply(Input::NodeRestarted { node });
            effects.extend(cluster.apply(joined(node.0, 1)));
            let is_lost_event = |effect: &Effect| {
                matches!(
                    effect,
                    Effect::Notify {
                        event: JobEvent::Lost { .. },
                        ..
                    }
                )
            };
            assert!(effects.iter().any(is_lost_event), "{effects:?}");
            match first_assignment(&effects) {
                Some((next, _)) => node = next,
                None => {
                    break assert!(
                        failure(&effects).is_some_and(|why| why.contains("took down 3 nodes")),
                        "{effects:?}"
                    );
                }
            }
        }
        assert_eq!(victims.len(), MAX_NODE_DEATHS);
        let (mut single_node, (node, _)) = TestCluster::with_nodes(1);
        let mut restart = || {
            let mut effects = single_node.apply(Input::NodeRestarted { node });
            effects.extend(single_node.apply(joined(node.0, 1)));
            failure(&effects)
        };
        assert!((1..MAX_ATTEMPTS).all(|_| restart().is_none()));
        assert!(restart().is_some_and(|why| why.contains("its process was restarted")));
    }

    #[test]
    fn a_node_that_returns_or_loses_an_item_gets_it_again_only_as_a_last_resort() {
        let (mut cluster, (first, _)) = TestCluster::with_nodes(2);
        let (second, epoch) =
            first_assignment(&cluster.apply(joined(first.0, 1))).expect("the item is reassigned");
        assert_ne!(first, second, "the first node reconnected without the item");
        let returned = cluster.apply(Input::WorkReturned {
            node: second,
            epoch,
        });
        let (third, epoch) = first_assignment(&returned).expect("the item is reassigned");
        assert_eq!(third, first, "no other node is left");
        let returned = cluster.apply(Input::WorkReturned { node: third, epoch });
        assert_eq!(first_assignment(&returned), None, "both nodes are draining");
        assert_eq!(
            first_assignment(&cluster.apply(joined(second.0, 1))).map(|(node, _)| node),
            Some(second),
            "the node rejoined instead of leaving"
        );
    }

    #[test]
    fn reported_cpu_time_is_bounded_by_cores_and_elapsed_time() {
        let (mut cluster, (node, epoch)) = TestCluster::with_nodes(1);
        cluster.apply(joined(2, u32::MAX));
        let output = BlobRef::of(b"hidden state");
        cluster.apply(Input::WorkDone {
            node,
            epoch,
            output,
            core_us: u64::MAX,
            peak_bytes: 1,
        });
        let work = Work::new(obelysk_net::engine::WorkKind::Forward, 0);
        let effects = cluster.apply(Input::CheckResult {
            job: JOB,
            work,
            epoch,
            verdict: Verdict::Accept,
        });
        let recorded_core_us = effects.iter().find_map(|effect| match effect {
            Effect::Record(Fact::Accepted { core_us, .. }) => Some(*core_us),
            _ => None,
        });
        assert!(
            recorded_core_us.is_some_and(|us| (1..=50_000).contains(&us)),
            "{recorded_core_us:?} of one core in 30 ms"
        );
        assert_eq!(
            cluster.0.members.get(NodeId(2)).map(|member| member.cores),
            Some(MAX_CORES)
        );
    }
}
