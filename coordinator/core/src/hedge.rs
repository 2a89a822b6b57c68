//! Hedges stragglers with a second lease: an idle node runs the same item, the first valid result
//! wins, and the other lease is revoked without counting as a fault.
//!
//! A node that progresses very slowly cannot block an item indefinitely. Its progress reports defer
//! hedging only for a while, and if both leases of an item are slow, a third replaces the first.
//! The timeout doubles each time, so that honest work that is merely long still finishes.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use obelysk_net::engine::WorkKind;

use crate::fleet::REFERENCE_CORE_SPEED;
use crate::job::Job;
use crate::leases::Lease;
use crate::messages::Effect;
use crate::state::State;
use crate::task_messages::TaskEffect;
use crate::types::{JobId, NodeId, Work};

/// Minimum running time before an item is hedged. An eighth of the lease duration is used instead
/// if that is shorter.
const MIN_HEDGE_DELAY_MS: u64 = 2_000;
/// An item that reports at least this progress is not hedged until it has run for
/// `NEARLY_DONE_TIMEOUT_FACTOR` times its timeout.
const NEARLY_DONE_PERMILLE: u32 = 900;
const NEARLY_DONE_TIMEOUT_FACTOR: u64 = 4;
/// Hedge timeout, in lease durations, while the usual duration of a kind of work is unknown.
const DEFAULT_TIMEOUT_LEASES: u64 = 64;
/// The steps of a graph differ too much for a usual duration. A task's timeout is this multiple of its job's
/// longest task, and at least this many lease durations.
const LONGEST_TASK_FACTOR: u64 = 4;
const MIN_TASK_TIMEOUT_LEASES: u64 = 10;
/// Maximum initial hedge timeout, in lease durations. The cap is needed because the estimates rest
/// on speeds that nodes report themselves.
const MAX_TIMEOUT_LEASES: u64 = 128;
/// Number of lease durations after which a node counts as late, whatever speed it reports. Items
/// that wait for it then go to other nodes.
const LATE_LEASES: u64 = 32;
/// Maximum number of times that the timeout doubles, which allows about a thousand times the
/// expected duration.
const MAX_TIMEOUT_DOUBLINGS: u32 = 10;

impl State {
    /// Gives the stragglers of all jobs to nodes that would otherwise be idle. Returns whether any
    /// lease was granted.
    pub(super) fn hedge_stragglers(&mut self, effects: &mut Vec<Effect>) -> bool {
        let mut has_hedged = false;
        for id in self.queue.clone() {
            let (stragglers, mut idle) = self.stragglers(id);
            let mut granted = false;
            for (elapsed_ms, work) in stragglers {
                if idle.is_empty() {
                    break;
                }
                let Some(hedge_node) = self.choose_hedge_node(id, work, elapsed_ms, &idle) else {
                    continue;
                };
                if self.grant_hedge_lease(id, work, hedge_node.1, effects) {
                    idle.remove(&hedge_node);
                    granted = true;
                }
            }
            if granted {
                // Update the worker sets, so that the next job sees fewer idle nodes.
                self.refresh();
                has_hedged = true;
            }
        }
        has_hedged
    }

    /// Marks the leases that have run for too long as late. A late node is suspended until it
    /// reports, and its groups are reassigned.
    pub(super) fn mark_late_leases(&mut self) {
        let lease_ms = self.policy.lease_ms;
        let is_late = |lease: &Lease| {
            let elapsed_ms = self.now_ms.saturating_sub(lease.since_ms);
            // Fast path for the common case, which needs no duration estimate.
            if elapsed_ms <= lease_ms || lease.node == NodeId::REFEREE {
                return false;
            }
            let Some(job) = self.jobs.get(&lease.job) else {
                return false;
            };
            if lease.is_loading() {
                return elapsed_ms > self.max_timeout_ms();
            }
            // A link's time follows its history, which recent items say nothing about. And a late node
            // loses all links that rely on its states.
            if job.link.is_some() {
                return elapsed_ms > self.lease_periods_ms(LATE_LEASES);
            }
            let timeout_ms = self.straggler_timeout_ms(job, lease.work, self.speed(lease.node), 0);
            // The node may have taken over the group, or evicted its committed values.
            let redo_ms = self.redo_ms(job, lease.work, lease.node).saturating_mul(2);
            elapsed_ms
                > timeout_ms
                    .saturating_add(redo_ms)
                    .clamp(lease_ms, self.lease_periods_ms(LATE_LEASES))
        };
        let late_epochs: Vec<u64> = self
            .leases
            .on_time()
            .filter(|(_, lease)| is_late(lease))
            .map(|(epoch, _)| epoch)
            .collect();
        late_epochs
            .into_iter()
            .for_each(|epoch| self.leases.mark_late(epoch));
    }

    /// Returns whether the node's running lease is late.
    pub(super) fn is_late(&self, node: NodeId) -> bool {
        let running = self
            .members
            .get(node)
            .and_then(|member| self.leases.get(member.running_epoch?));
        running.is_some_and(|lease| lease.is_late && !lease.is_expired)
    }

    /// Grants a second lease on the item. If it already has two, the older one is revoked first.
    fn grant_hedge_lease(
        &mut self,
        id: JobId,
        work: Work,
        node: NodeId,
        effects: &mut Vec<Effect>,
    ) -> bool {
        let Some(item) = self.jobs.get_mut(&id).and_then(|job| job.item_mut(work)) else {
            return false;
        };
        if let Some(second_epoch) = item.hedge_lease.take()
            && let Some(first_epoch) = item.lease.replace(second_epoch)
            && let Some(lease) = self.leases.remove(first_epoch)
        {
            effects.push(Effect::Revoke {
                node: lease.node,
                epoch: first_epoch,
            });
        }
        let Some(epoch) = self.grant_lease(id, work, node, effects) else {
            return false;
        };
        let Some(item) = self.jobs.get_mut(&id).and_then(|job| job.item_mut(work)) else {
            return false;
        };
        item.hedge_lease = Some(epoch);
        item.hedge_count += 1;
        if let Some(graph) = self.graph(id) {
            let note = format!(
                "a node is slow {}; another also runs the task",
                graph.label(work)
            );
            self.emit_task_effects(id, [TaskEffect::Note(note)], effects);
        }
        true
    }

    /// Returns the items that have run longer than the fastest idle node's timeout, with their
    /// running times, most overdue first. Also returns the idle nodes.
    fn stragglers(&self, id: JobId) -> (Vec<(u64, Work)>, IdleNodes) {
        let mut stragglers: Vec<(u64, u64, Work)> = Vec::new();
        let Some((job, top_speed)) = self
            .jobs
            .get(&id)
            .and_then(|job| Some((job, job.workers.top_speed()?)))
        else {
            return (Vec::new(), IdleNodes::new());
        };
        for kind in WorkKind::OF_GROUP.into_iter().chain([WorkKind::Task]) {
            let min_timeout_ms = self.base_timeout_ms(job, kind, top_speed);
            for (since_ms, work) in job.agenda.running(kind) {
                let elapsed_ms = self.now_ms.saturating_sub(since_ms);
                if elapsed_ms <= min_timeout_ms {
                    break;
                }
                let hedges = job.items.get(&work).map_or(0, |item| item.hedge_count);
                if let Some(overdue_ms) = elapsed_ms
                    .checked_sub(self.straggler_timeout_ms(job, work, top_speed, hedges))
                    .filter(|overdue_ms| *overdue_ms > 0)
                {
                    stragglers.push((overdue_ms, elapsed_ms, work));
                }
            }
        }
        if stragglers.is_empty() {
            return (Vec::new(), IdleNodes::new());
        }
        stragglers.sort_unstable_by_key(|(overdue_ms, _, work)| (Reverse(*overdue_ms), *work));
        (
            stragglers
                .into_iter()
                .map(|(_, elapsed_ms, work)| (elapsed_ms, work))
                .collect(),
            job.workers.free_nodes_by_speed(),
        )
    }

    /// Returns the fastest idle node that is likely to finish an item before its current holder,
    /// judging by the time elapsed so far.
    fn choose_hedge_node(
        &self,
        id: JobId,
        work: Work,
        elapsed_ms: u64,
        idle: &IdleNodes,
    ) -> Option<(Reverse<u64>, NodeId)> {
        let job = self.jobs.get(&id)?;
        let item = job.items.get(&work)?;
        let first_lease = self.leases.get(item.lease?)?;
        let holders: Vec<NodeId> = self
            .leases
            .of_item(id, work)
            .iter()
            .filter_map(|epoch| Some(self.leases.get(*epoch)?.node))
            .collect();
        // A node without the parent's states would end the link, which only a late holder justifies.
        if !job.has_inputs(work) || (job.relies_on_states() && !first_lease.is_late) {
            return None;
        }
        let is_eligible = |node: NodeId| {
            !holders.contains(&node)
                && !item.lost_nodes.contains(&node)
                && self.may_hedge(id, work, node)
        };
        let has_weights = |node: NodeId| {
            self.fleet
                .weights
                .download_delay_ms(node, job.model, work.group)
                == 0
        };
        let with_weights = idle
            .iter()
            .copied()
            .find(|(_, node)| has_weights(*node) && is_eligible(*node));
        let (speed, node) =
            with_weights.or_else(|| idle.iter().copied().find(|(_, node)| is_eligible(*node)))?;
        let timeout_ms = self.hedge_delay_ms(job, work, speed.0, node);
        let has_estimate = self.fleet.quartile(job.model, work.kind).is_some();
        let is_worthwhile = !has_estimate
            || item.hedge_lease.is_some()
            || is_worth_hedging(first_lease, elapsed_ms, timeout_ms);
        (elapsed_ms > timeout_ms && is_worthwhile).then_some((speed, node))
    }

    /// Returns the time that an item stays with its current holder before `node`, of the given
    /// speed, may hedge it. The time is longer if `node` must commit again or download the weights.
    /// If the holder is also still downloading them, it gets the maximum timeout.
    fn hedge_delay_ms(&self, job: &Job, work: Work, speed: u64, node: NodeId) -> u64 {
        let Some(item) = job.items.get(&work) else {
            return u64::MAX;
        };
        let latest_lease = item
            .hedge_lease
            .or(item.lease)
            .and_then(|epoch| self.leases.get(epoch));
        let timeout_ms = self
            .straggler_timeout_ms(job, work, speed, item.hedge_count)
            .saturating_add(self.redo_ms(job, work, node));
        match self
            .fleet
            .weights
            .download_delay_ms(node, job.model, work.group)
        {
            0 => timeout_ms,
            _ if latest_lease.is_some_and(Lease::is_loading) => self
                .max_timeout_ms()
                .saturating_mul(1 << item.hedge_count.min(MAX_TIMEOUT_DOUBLINGS)),
            fetch_ms => timeout_ms.saturating_add(fetch_ms),
        }
    }

    /// Returns the time after which an item counts as a straggler for a node of this speed: twice
    /// the time that node would need, doubled again for each earlier hedge.
    fn straggler_timeout_ms(&self, job: &Job, work: Work, speed: u64, hedges: u32) -> u64 {
        // Groups and texts differ in size, so scale by their cost where it is known.
        let mean = self
            .fleet
            .mean_cost(job.model, work.kind)
            .unwrap_or(1)
            .max(1);
        let cost = self.fleet.cost(job.id, job.model, work).max(mean);
        let scaled_ms = u128::from(self.base_timeout_ms(job, work.kind, speed)) * u128::from(cost)
            / u128::from(mean);
        u64::try_from(scaled_ms)
            .unwrap_or(u64::MAX)
            .min(self.max_timeout_ms())
            .saturating_mul(1 << hedges.min(MAX_TIMEOUT_DOUBLINGS))
    }

    /// Returns the straggler timeout for an item of this kind with no more than average cost.
    fn base_timeout_ms(&self, job: &Job, kind: WorkKind, speed: u64) -> u64 {
        if let Some(graph) = &job.graph {
            let timeout_ms = graph.times.longest_ms.saturating_mul(LONGEST_TASK_FACTOR);
            return timeout_ms.max(self.lease_periods_ms(MIN_TASK_TIMEOUT_LEASES));
        }
        let Some(quartile) = self.fleet.quartile(job.model, kind) else {
            return self.lease_periods_ms(DEFAULT_TIMEOUT_LEASES);
        };
        // `quartile` is the third quartile of recent durations, scaled to one reference core. The
        // timeout is twice that duration at the given speed.
        let floor = MIN_HEDGE_DELAY_MS.min(self.policy.lease_ms / 8);
        let timeout_ms = quartile
            .saturating_mul(2)
            .saturating_mul(REFERENCE_CORE_SPEED)
            .checked_div(speed)
            .unwrap_or(u64::MAX);
        timeout_ms.clamp(floor, self.max_timeout_ms())
    }

    const fn max_timeout_ms(&self) -> u64 {
        self.lease_periods_ms(MAX_TIMEOUT_LEASES)
    }

    const fn lease_periods_ms(&self, leases: u64) -> u64 {
        self.policy.lease_ms.saturating_mul(leases)
    }
}

/// Idle nodes, fastest first.
type IdleNodes = BTreeSet<(Reverse<u64>, NodeId)>;

/// Returns `false` for a lease that is nearly done, unless it is far past its timeout.
const fn is_worth_hedging(lease: &Lease, elapsed_ms: u64, timeout_ms: u64) -> bool {
    lease.progress_permille < NEARLY_DONE_PERMILLE
        || elapsed_ms > timeout_ms.saturating_mul(NEARLY_DONE_TIMEOUT_FACTOR)
}
