//! Assigns ready work items to nodes: critical path first, with jobs taking turns according to
//! their fair shares.
//!
//! Scheduling is incremental. Each job's *agenda* indexes its items by state, and only *hot* items
//! (those marked for re-evaluation) and *woken* nodes (those that have become idle or have run out
//! of more urgent work) are examined. A node's *rank* is the earliest kind of work that is
//! unfinished on its own groups. To *hedge* is to give a slow item a second lease on another
//! node.

use obelysk_net::engine::WorkKind;

use crate::agenda::{Entry, Phase};
use crate::choose::{Choice, is_stealable};
use crate::fact::Fact;
use crate::job::Job;
use crate::leases::Lease;
use crate::messages::Effect;
use crate::outcome::{JobEvent, JobFailure};
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

impl State {
    /// Runs one scheduling pass. Slow items are hedged only on a timer tick.
    pub(super) fn schedule(&mut self, is_tick: bool, out: &mut Vec<Effect>) {
        // Update the jobs' fair shares, and drop the estimates that no job or lease needs any more.
        self.sync_shares();
        self.prune_fleet();
        self.refresh();
        self.end_reservations();
        self.dispatch_fully(out);
        if is_tick && self.hedge_stragglers(out) {
            self.dispatch_fully(out);
        }
        for id in self.queue.clone() {
            if self.graph(id).is_none() {
                self.check_wait_deadline(id, out);
            }
        }
    }

    /// Dispatches repeatedly until no further assignment is made, because one assignment can make
    /// another worthwhile.
    fn dispatch_fully(&mut self, out: &mut Vec<Effect>) {
        loop {
            let first_epoch = self.next_epoch;
            let has_queued_moves = self.reconsider_moves();
            let has_queued_tasks = self.reconsider_tasks();
            self.dispatch_hot_items(out);
            if !(has_queued_moves || has_queued_tasks) || self.next_epoch == first_epoch {
                return;
            }
        }
    }

    /// Tries to assign every hot item (one marked for re-evaluation) until none is left.
    fn dispatch_hot_items(&mut self, out: &mut Vec<Effect>) {
        let mut should_find_work = true;
        loop {
            if std::mem::take(&mut should_find_work) {
                self.find_work_for_idle_nodes();
            }
            // Items are assigned one at a time, to the job with the lowest usage, so that jobs of
            // equal priority are served equally whichever arrived first.
            let Some(id) = self.next_job() else { break };
            let Some(work) = self.jobs.get_mut(&id).and_then(|job| job.agenda.pop_hot()) else {
                continue;
            };
            if self.try_assign(id, work, out) {
                self.refresh();
                should_find_work = true;
            }
        }
        self.jobs
            .values_mut()
            .for_each(|job| drop(job.agenda.take_woken()));
    }

    /// Updates the cached state of every node and item that has changed.
    pub(super) fn refresh(&mut self) {
        self.refresh_workers();
        let now_ms = self.now_ms;
        let outdated: Vec<JobId> = self
            .jobs
            .iter()
            .filter(|(_, job)| job.needs_refresh(now_ms))
            .map(|(id, _)| *id)
            .collect();
        for id in outdated {
            self.plan_assignments(id);
            self.update_agenda(id);
        }
    }

    /// Recomputes the agenda entries of a job's changed items, and wakes the idle nodes whose rank
    /// has risen.
    fn update_agenda(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        for work in job.take_changed_items(self.now_ms) {
            if let Some(item) = job.items.get_mut(&work) {
                item.hedge_lease
                    .take_if(|hedge_epoch| !self.leases.is_live(*hedge_epoch));
                if item.is_open() {
                    // The first lease has ended, so the second becomes the primary lease.
                    item.lease = item.hedge_lease.take();
                }
            }
            let job = &*job;
            let has_memory = |assigned_node: NodeId| {
                self.fleet
                    .has_memory_for(id, job.model, work, assigned_node)
            };
            let lease_start = |epoch: u64| Some(self.leases.get(epoch)?.since_ms);
            let Some(entry) = agenda_entry(job, work, self.now_ms, &has_memory, &lease_start)
            else {
                continue;
            };
            self.agenda_updates.push((work, entry));
        }
        job.is_awaits_cache_valid = false;
        for (work, entry) in self.agenda_updates.drain(..) {
            for assigned_node in job.agenda.update(work, entry).into_iter().flatten() {
                let rank = job.agenda.rank(assigned_node);
                if job.workers.set_rank(assigned_node, rank) && job.workers.is_free(assigned_node) {
                    job.agenda.wake(assigned_node);
                }
            }
        }
    }

    /// Searches for an item for each idle node that may now have work available, and marks that
    /// item as hot.
    fn find_work_for_idle_nodes(&mut self) {
        let ids: Vec<JobId> = self
            .jobs
            .iter_mut()
            .filter_map(|(id, job)| job.agenda.has_woken().then_some(*id))
            .collect();
        for id in ids {
            let woken = self
                .jobs
                .get_mut(&id)
                .map(|job| job.agenda.take_woken())
                .unwrap_or_default();
            for node in woken {
                let Some(work) = self.find_item_for(id, node) else {
                    continue;
                };
                if let Some(job) = self.jobs.get_mut(&id) {
                    job.agenda.mark_hot(work);
                    // Wake the node again, because the item may go to another node.
                    job.agenda.wake(node);
                }
            }
        }
        for job in self.jobs.values_mut() {
            // Commits are the earliest kind of work that can be stolen, so only an idle node of a
            // later rank can take items from another node's queue.
            let has_spare_node = job
                .workers
                .free_nodes_from_rank(WorkKind::Commit.code() + 1)
                .any(|(_, mut nodes)| nodes.next().is_some());
            job.agenda.mark_backlogged_queues_hot(has_spare_node);
        }
    }

    /// Returns the most urgent item that an idle node would take: its own, an unpinned one (not
    /// tied to its group's node), or one stolen from another node.
    fn find_item_for(&self, id: JobId, node: NodeId) -> Option<Work> {
        let job = self.jobs.get(&id).filter(|job| job.workers.is_free(node))?;
        if let Some(graph) = &job.graph {
            return self.find_task_for(job, graph, node);
        }
        let would_take = |work: &Work| self.would_take(id, job, *work, node);
        let own_item = job.agenda.queue_of(node).find(would_take);
        let unpinned_item = job.agenda.unpinned().find(would_take);
        // A node takes another node's item only if its kind comes before the node's own remaining
        // work.
        let stolen_item = job
            .agenda
            .ready_in_kind_range(WorkKind::Commit, job.workers.rank(node))
            .filter(|work| is_stealable(work.kind))
            .find(would_take);
        [own_item, unpinned_item, stolen_item]
            .into_iter()
            .flatten()
            .min()
    }

    /// Tries to assign one item to a node. Returns `true` if the state changed.
    fn try_assign(&mut self, id: JobId, work: Work, out: &mut Vec<Effect>) -> bool {
        let Some(job) = self.jobs.get_mut(&id) else {
            return false;
        };
        job.drop_stale_dispute(work);
        let disputed = job
            .items
            .get(&work)
            .is_some_and(|item| item.dispute.is_some());
        if !disputed && !job.workers.has_free_node() {
            return false;
        }
        match self.choose_node(id, work) {
            Choice::Node(node) => self.assign(id, work, node, out),
            Choice::UnresolvedDispute => self.break_tie(id, work, out),
            Choice::WaitForNode | Choice::NoNode => return false,
        }
        true
    }

    fn assign(&mut self, id: JobId, work: Work, node: NodeId, out: &mut Vec<Effect>) {
        let Some(epoch) = self.grant_lease(id, work, node, out) else {
            return;
        };
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        let Some(item) = job.item_mut(work) else {
            return;
        };
        item.lease = Some(epoch);
        if node != NodeId::REFEREE && item.dispute.is_none() && work.kind != WorkKind::Task {
            // Later items of this group go to the same node, which holds the group's
            // intermediate values.
            job.assign_group(work.group, node);
        }
    }

    /// Grants a node a lease on an item, in addition to any leases that the item already has.
    /// Returns the lease's epoch.
    pub(super) fn grant_lease(
        &mut self,
        id: JobId,
        work: Work,
        node: NodeId,
        out: &mut Vec<Effect>,
    ) -> Option<u64> {
        let now = self.now_ms;
        let epoch = self.next_epoch;
        let job = self.jobs.get_mut(&id)?;
        let dependencies = job.item_inputs(work)?;
        self.members.get(node)?;
        job.record_start(work.kind, now);
        job.waiting_since_ms = None;
        self.members.set_running(node, Some(epoch));
        self.next_epoch += 1;
        let since_ms = now;
        let adopted = false;
        let lease_dependencies = dependencies.clone();
        let mut deadline_ms = now + self.policy.lease_ms;
        let mut charged_us = self.fleet.cost(id, job.model, work);
        if let Some(graph) = &job.graph {
            // A task reports no progress, so its lease lasts as long as its node's stream.
            deadline_ms = u64::MAX;
            charged_us = graph.times.mean_cost_us();
        }
        let lease = Lease {
            job: id,
            work,
            node,
            needs: lease_dependencies,
            since_ms,
            is_adopted: adopted,
            deadline_ms,
            progress_permille: 0,
            download_permille: 0,
            is_expired: false,
            is_late: false,
            charged_us,
        };
        self.leases.insert(epoch, lease);
        let model = job.model;
        let spec = job.spec;
        self.shares.charge(id, charged_us);
        // Items of other jobs that are queued for this node may now be taken by other nodes.
        let other_jobs = self
            .jobs
            .iter_mut()
            .filter(|(other, job)| **other != id && job.agenda.queue_len(node) > 0);
        other_jobs.for_each(|(_, job)| job.agenda.mark_backlogged(node));
        if work.kind == WorkKind::Task {
            self.send_task(id, work, node, epoch, out);
            return Some(epoch);
        }
        self.note_group_lease(id, work, node);
        out.push(Effect::Assign {
            node,
            epoch,
            job: id,
            model,
            work,
            spec,
            needs: dependencies,
        });
        Some(epoch)
    }

    /// Sets why the connected nodes cannot work on a waiting job, which becomes part of its error.
    /// A hopeless job fails at the next input, unless a node can work on it by then. Returns
    /// whether the reason has changed.
    pub fn explain_wait(&mut self, id: JobId, reason: Option<String>, is_hopeless: bool) -> bool {
        let Some(job) = self.jobs.get_mut(&id) else {
            return false;
        };
        if job.waiting_since_ms.is_none() {
            return false;
        }
        job.is_hopeless = is_hopeless;
        let has_changed = job.wait_reason != reason;
        job.wait_reason = reason;
        has_changed
    }

    /// Tracks how long a job has had no usable node, and fails the job after the wait deadline.
    fn check_wait_deadline(&mut self, id: JobId, out: &mut Vec<Effect>) {
        let now = self.now_ms;
        let deadline = self.policy.wait_deadline_ms;
        let busy = self.is_busy(id);
        let Some(job) = self.jobs.get_mut(&id) else {
            return;
        };
        if busy {
            job.waiting_since_ms = None;
            job.wait_reason = None;
            job.is_hopeless = false;
            return;
        }
        match job.waiting_since_ms {
            None => {
                job.waiting_since_ms = Some(now);
                out.push(Effect::Notify {
                    job: id,
                    event: JobEvent::Waiting { left_ms: deadline },
                });
            }
            Some(since) if job.is_hopeless || now - since > deadline => {
                let wait_reason = job.wait_reason.take();
                let failure = self
                    .memory_failure(id, now - since)
                    .unwrap_or(JobFailure::NoNodes {
                        waited_ms: now - since,
                    });
                let reason = failure.message(wait_reason.as_deref());
                out.push(Effect::Record(Fact::Failed { job: id, reason }));
                self.close_job(id, out);
                out.push(Effect::FailJob { job: id, failure });
            }
            Some(_) => {}
        }
    }

    /// Returns a failure if a ready item needs more memory than any otherwise usable node has.
    fn memory_failure(&self, id: JobId, waited_ms: u64) -> Option<JobFailure> {
        let job = self.jobs.get(&id)?;
        let largest_memory = job
            .workers
            .usable()
            .iter()
            .map(|node| self.fleet.memory(*node))
            .max()?;
        let memory_requirement =
            |work: Work| (self.fleet.required_memory(id, job.model, work), work);
        let (required_bytes, work) = job
            .agenda
            .ready()
            .map(memory_requirement)
            .filter(|(required_bytes, _)| *required_bytes > largest_memory && largest_memory > 0)
            .max()?;
        Some(JobFailure::TooLarge {
            waited_ms,
            work,
            needed: required_bytes,
            most: largest_memory,
        })
    }

    /// Returns whether a job has work in progress, or work that waits for a node that is merely
    /// busy.
    fn is_busy(&mut self, id: JobId) -> bool {
        let Some(job) = self.jobs.get(&id) else {
            return true;
        };
        if job.pending_challenge_commits.is_some() || job.is_finishing || job.agenda.is_busy() {
            return true;
        }
        if job.is_awaits_cache_valid {
            return job.awaits_busy_node;
        }
        let awaits_busy_node = job
            .agenda
            .ready()
            .any(|work| self.choose_node(id, work) != Choice::NoNode);
        if let Some(job) = self.jobs.get_mut(&id) {
            job.is_awaits_cache_valid = true;
            job.awaits_busy_node = awaits_busy_node;
        }
        awaits_busy_node
    }
}

/// Computes an item's agenda entry from the state of its job.
pub(super) fn agenda_entry(
    job: &Job,
    work: Work,
    now_ms: u64,
    has_memory: &dyn Fn(NodeId) -> bool,
    lease_start: &dyn Fn(u64) -> Option<u64>,
) -> Option<Entry> {
    let item = job.items.get(&work)?;
    let assigned_node = job.assigned_node(work.group);
    let disputed = item.dispute.is_some();
    let phase = if item.accepted.is_some() {
        Phase::Done
    } else if item.candidate.is_some() {
        Phase::Busy
    } else if let Some(primary_epoch) = item.lease {
        let latest_start_ms =
            lease_start(item.hedge_lease.unwrap_or(primary_epoch)).filter(|_| !disputed);
        latest_start_ms.map_or(Phase::Busy, Phase::Running)
    } else if !job.has_inputs(work) {
        Phase::Blocked
    } else if item.not_before_ms > now_ms {
        Phase::Paused(item.not_before_ms)
    } else {
        Phase::Ready
    };
    let needs_other_node = || {
        assigned_node.is_none_or(|assigned_node| {
            !job.workers.usable().contains(&assigned_node) || !has_memory(assigned_node)
        })
    };
    let is_unpinned = phase == Phase::Ready && (disputed || item.was_tried() || needs_other_node());
    Some(Entry {
        phase,
        assigned_node,
        is_unpinned,
        is_disputed: disputed,
    })
}
