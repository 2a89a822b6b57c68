//! Provides a read-only snapshot of the scheduler for status output and metrics. The snapshot is a
//! copy whose size is bounded by the work in progress.

use std::collections::BTreeSet;

use obelysk_net::engine::WorkKind;

use crate::job::{Item, Job};
use crate::member_table::ConnectionState;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

/// A snapshot of the whole cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct View {
    /// Milliseconds elapsed on the scheduler's clock, which excludes jumps of the caller's clock.
    pub now_ms: u64,
    /// Nodes ordered by number, including the referee (the coordinator's own prover).
    pub nodes: Vec<NodeView>,
    /// Proofs in progress, in order of arrival.
    pub jobs: Vec<JobView>,
}

/// A snapshot of one node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeView {
    /// The node's number.
    pub node: NodeId,
    /// Number of cores it offers.
    pub cores: u32,
    /// The node's status.
    pub standing: NodeStatus,
    /// The lease of a proof's item that the node is running, if any.
    pub running: Option<RunningLease>,
}

/// A node's status in the scheduler.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum NodeStatus {
    /// The node is connected and accepts work.
    Here,
    /// The node's connection was lost; it may reconnect.
    Away,
    /// The node finishes its current work and accepts no more.
    Draining,
    /// The node was excluded for delivering a wrong result.
    Quarantined,
}

/// A lease that a node is running.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunningLease {
    /// The lease's unique number.
    pub epoch: u64,
    /// Id of the job that the item belongs to.
    pub job: JobId,
    /// The leased work item.
    pub work: Work,
    /// Progress, from 0 to 1000.
    pub permille: u32,
    /// Whether the lease has expired. The item may have been reassigned, but this node's result can
    /// still be accepted.
    pub expired: bool,
}

/// A job in progress.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobView {
    /// The job's id.
    pub job: JobId,
    /// Id of the model that is being proved.
    pub model: [u8; 32],
    /// Number of layer groups.
    pub groups: u32,
    /// All items, by kind and group.
    pub items: Vec<ItemView>,
    /// Whether the Fiat-Shamir challenge has been drawn for the currently accepted commitments.
    pub challenged: bool,
    /// Whether the complete proof is being verified.
    pub finishing: bool,
    /// Time since which no node has been able to work on the job.
    pub waiting_since_ms: Option<u64>,
    /// Core-microseconds of accepted results, in the order of [`WorkKind::ALL`].
    pub core_us: [u64; WorkKind::ALL.len()],
}

/// The memory that a node needs to finish a job.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct MemoryNeed {
    /// The estimate for the largest unfinished item, or 0 if there is none.
    pub bytes: u64,
    /// The nodes that ran out of memory on an unfinished item.
    pub exhausted_nodes: BTreeSet<NodeId>,
}

/// A work item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ItemView {
    /// The item's kind and group.
    pub work: Work,
    /// The item's state.
    pub state: ItemState,
    /// Whether a node claims that the result preceding this item is wrong.
    pub disputed: bool,
    /// Number of reported failures plus number of nodes lost while running the item.
    pub tries: u32,
}

/// The state of a work item.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ItemState {
    /// The item's inputs are not available yet.
    Blocked,
    /// The item is waiting for a node.
    Ready,
    /// A node is running the item.
    Leased {
        /// The node that holds the lease.
        node: NodeId,
        /// Progress, from 0 to 1000.
        permille: u32,
    },
    /// Its result is being checked.
    Checking {
        /// The node that delivered the result.
        node: NodeId,
    },
    /// The item's result was accepted.
    Accepted {
        /// The node that delivered the result.
        node: NodeId,
    },
}

impl JobView {
    /// Returns the number of accepted items of a kind.
    #[must_use]
    pub fn accepted(&self, kind: WorkKind) -> u32 {
        let is_accepted = |item: &&ItemView| {
            item.work.kind == kind && matches!(item.state, ItemState::Accepted { .. })
        };
        u32::try_from(self.items.iter().filter(is_accepted).count()).unwrap_or(u32::MAX)
    }
}

impl State {
    /// Returns a snapshot of all nodes and jobs.
    #[must_use]
    pub fn view(&self) -> View {
        View {
            now_ms: self.now_ms,
            nodes: self
                .members
                .iter()
                .filter_map(|(node, _)| self.node_view(node))
                .collect(),
            jobs: self
                .queue
                .iter()
                .filter(|id| self.graph(**id).is_none())
                .filter_map(|id| Some(self.job_view(*id, self.jobs.get(id)?)))
                .collect(),
        }
    }

    /// Returns the memory that a node needs to finish a job.
    #[must_use]
    pub fn memory_need(&self, id: JobId) -> MemoryNeed {
        let mut need = MemoryNeed::default();
        let Some(job) = self.jobs.get(&id) else {
            return need;
        };
        for (work, item) in job.items.iter().filter(|(_, item)| item.accepted.is_none()) {
            let bytes = self.fleet.required_memory(id, job.model, *work);
            need.bytes = need.bytes.max(bytes);
            need.exhausted_nodes.extend(item.out_of_memory.values());
        }
        need
    }

    fn node_view(&self, node: NodeId) -> Option<NodeView> {
        let member = self.members.get(node)?;
        let status = match member.connection_state {
            ConnectionState::Connected => NodeStatus::Here,
            ConnectionState::Disconnected { .. } => NodeStatus::Away,
            ConnectionState::Draining => NodeStatus::Draining,
            ConnectionState::Quarantined => NodeStatus::Quarantined,
        };
        let running = member.running_epoch.and_then(|epoch| {
            let lease = self
                .leases
                .get(epoch)
                .filter(|lease| lease.work.kind != WorkKind::Task)?;
            Some(RunningLease {
                epoch,
                job: lease.job,
                work: lease.work,
                permille: lease.progress_permille,
                expired: lease.is_expired,
            })
        });
        Some(NodeView {
            node,
            cores: member.cores,
            standing: status,
            running,
        })
    }

    fn job_view(&self, id: JobId, job: &Job) -> JobView {
        let items = job.items.iter().map(|(work, item)| ItemView {
            work: *work,
            state: self.item_state(job, *work, item),
            disputed: item.dispute.is_some(),
            tries: u32::try_from(item.failures.len() + item.lost_nodes.len()).unwrap_or(u32::MAX),
        });
        JobView {
            job: id,
            model: job.model,
            groups: job.groups,
            items: items.collect(),
            challenged: job.current_challenge().is_some(),
            finishing: job.is_finishing,
            waiting_since_ms: job.waiting_since_ms,
            core_us: WorkKind::ALL.map(|kind| job.core_us(kind)),
        }
    }

    fn item_state(&self, job: &Job, work: Work, item: &Item) -> ItemState {
        let lease = item.lease.and_then(|epoch| self.leases.get(epoch));
        match (&item.accepted, &item.candidate, lease) {
            (Some(record), _, _) => ItemState::Accepted { node: record.node },
            (None, Some(candidate), _) => ItemState::Checking {
                node: candidate.record.node,
            },
            (None, None, Some(lease)) => ItemState::Leased {
                node: lease.node,
                permille: lease.progress_permille,
            },
            (None, None, None) if job.item_inputs(work).is_some() => ItemState::Ready,
            (None, None, None) => ItemState::Blocked,
        }
    }
}

#[cfg(test)]
mod tests {
    use obelysk_wire::BlobRef;

    use super::*;
    use crate::messages::{Effect, Input};
    use crate::types::Policy;

    const MODEL: [u8; 32] = [7; 32];

    #[test]
    fn a_view_follows_a_job_from_ready_to_accepted() {
        let policy = Policy {
            lease_ms: 100,
            away_grace_ms: 50,
            wait_deadline_ms: 1000,
            retry_pause_ms: 1,
        };
        let mut state = State::new(policy);
        let job = JobId([1; 32]);
        let node = NodeId(1);
        let first = Work::new(WorkKind::Forward, 0);
        let state_of = |state: &State, work: Work| {
            let view = state.view();
            view.jobs
                .iter()
                .flat_map(|job| &job.items)
                .find(|item| item.work == work)
                .map(|item| item.state)
        };
        state.apply(
            1,
            Input::JobSubmitted {
                job,
                model: MODEL,
                spec: BlobRef::of(b"spec"),
                groups: 2,
            },
        );
        assert_eq!(state_of(&state, first), Some(ItemState::Ready));
        assert_eq!(
            state_of(&state, Work::new(WorkKind::Forward, 1)),
            Some(ItemState::Blocked)
        );
        assert_eq!(state.view().jobs[0].waiting_since_ms, Some(1));
        let joined = Input::NodeJoined {
            node,
            models: BTreeSet::from([MODEL]),
            cores: 4,
            held: BTreeSet::new(),
        };
        state.apply(2, joined);
        state.apply(
            3,
            Input::Progress {
                node,
                epoch: 1,
                permille: 250,
            },
        );
        assert_eq!(
            state_of(&state, first),
            Some(ItemState::Leased {
                node,
                permille: 250
            })
        );
        let running = RunningLease {
            epoch: 1,
            job,
            work: first,
            permille: 250,
            expired: false,
        };
        assert_eq!(
            state.view().nodes,
            [NodeView {
                node,
                cores: 4,
                standing: NodeStatus::Here,
                running: Some(running)
            }]
        );
        let output = BlobRef::of(b"boundary");
        let effects = state.apply(
            4,
            Input::WorkDone {
                node,
                epoch: 1,
                output,
                core_us: 9,
                peak_bytes: 1,
            },
        );
        assert!(
            effects
                .iter()
                .any(|effect| matches!(effect, Effect::Check { .. }))
        );
        assert_eq!(state_of(&state, first), Some(ItemState::Checking { node }));
        let verdict = obelysk_net::engine::Verdict::Accept;
        state.apply(
            5,
            Input::CheckResult {
                job,
                work: first,
                epoch: 1,
                verdict,
            },
        );
        assert_eq!(state_of(&state, first), Some(ItemState::Accepted { node }));
        let view = state.view();
        assert_eq!(
            (
                view.now_ms,
                view.jobs[0].accepted(WorkKind::Forward),
                view.jobs[0].core_us
            ),
            (5, 1, [9, 0, 0, 0])
        );
        state.apply(6, Input::NodeAway { node });
        assert_eq!(state.view().nodes[0].standing, NodeStatus::Away);
    }
}
