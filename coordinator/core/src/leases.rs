//! The lease table, indexed by epoch (a lease's unique number), node, item and deadline. It also
//! tracks the nodes whose leases have changed, until the scheduler collects them.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_wire::PERMILLE;

use crate::inconsistency::Inconsistency;
use crate::types::{JobId, Needs, NodeId, Work};

/// The time-limited assignment of a work item to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Lease {
    pub(super) job: JobId,
    pub(super) work: Work,
    pub(super) node: NodeId,
    /// The blobs that the item is computed from and checked against.
    pub(super) needs: Needs,
    /// Time at which the lease was granted or adopted, or at which its node finished downloading
    /// the weights.
    pub(super) since_ms: u64,
    /// Set if an earlier leader granted the lease, so its running time is unknown.
    pub(super) is_adopted: bool,
    pub(super) deadline_ms: u64,
    pub(super) progress_permille: u32,
    /// Progress of the node's weight download in permille. It is 0 if the node already had the
    /// weights or has not reported yet.
    pub(super) download_permille: u32,
    pub(super) is_expired: bool,
    /// Set if the lease has run far longer than expected. Items no longer wait for its node.
    pub(super) is_late: bool,
    /// The estimated cost with which the job's share was charged, in reference core-microseconds.
    pub(super) charged_us: u64,
}

impl Lease {
    /// Returns whether the node has not started the work because it is still downloading weights.
    pub(super) const fn is_loading(&self) -> bool {
        self.download_permille > 0
            && self.download_permille < PERMILLE
            && self.progress_permille == 0
    }
}

/// All leases, live and expired.
#[derive(Debug, Clone, Default)]
pub(super) struct Leases {
    by_epoch: BTreeMap<u64, Lease>,
    by_node: BTreeSet<(NodeId, u64)>,
    by_item: BTreeSet<(JobId, Work, u64)>,
    /// Deadline and epoch of each live lease.
    by_deadline: BTreeSet<(u64, u64)>,
    changed_nodes: BTreeSet<NodeId>,
}

impl Leases {
    pub(super) fn get(&self, epoch: u64) -> Option<&Lease> {
        self.by_epoch.get(&epoch)
    }

    pub(super) fn len(&self) -> usize {
        self.by_epoch.len()
    }

    /// Returns whether the lease exists and has not expired.
    pub(super) fn is_live(&self, epoch: u64) -> bool {
        self.by_epoch
            .get(&epoch)
            .is_some_and(|lease| !lease.is_expired)
    }

    /// Returns whether the lease belongs to this node.
    pub(super) fn belongs_to(&self, epoch: u64, node: NodeId) -> bool {
        self.by_epoch
            .get(&epoch)
            .is_some_and(|lease| lease.node == node)
    }

    pub(super) fn insert(&mut self, epoch: u64, lease: Lease) {
        self.remove(epoch);
        self.by_node.insert((lease.node, epoch));
        self.by_item.insert((lease.job, lease.work, epoch));
        if !lease.is_expired {
            self.by_deadline.insert((lease.deadline_ms, epoch));
        }
        self.changed_nodes.insert(lease.node);
        self.by_epoch.insert(epoch, lease);
    }

    pub(super) fn remove(&mut self, epoch: u64) -> Option<Lease> {
        let lease = self.by_epoch.remove(&epoch)?;
        self.by_node.remove(&(lease.node, epoch));
        self.by_item.remove(&(lease.job, lease.work, epoch));
        self.by_deadline.remove(&(lease.deadline_ms, epoch));
        self.changed_nodes.insert(lease.node);
        Some(lease)
    }

    /// Renews a lease if its progress has increased, so that a looping engine cannot keep a lease
    /// indefinitely.
    pub(super) fn renew(&mut self, epoch: u64, permille: u32, deadline_ms: u64) {
        let Some(lease) = self
            .by_epoch
            .get_mut(&epoch)
            .filter(|lease| permille > lease.progress_permille)
        else {
            return;
        };
        lease.progress_permille = permille;
        self.set_deadline(epoch, deadline_ms);
    }

    /// Renews a lease while its node downloads weights. When the download completes, the lease's
    /// running time restarts.
    pub(super) fn renew_for_download(
        &mut self,
        epoch: u64,
        permille: u32,
        now_ms: u64,
        lease_ms: u64,
    ) {
        let Some(lease) = self.by_epoch.get_mut(&epoch) else {
            return;
        };
        lease.download_permille = permille;
        if permille == PERMILLE {
            lease.since_ms = now_ms;
            lease.is_late = false;
            self.changed_nodes.insert(lease.node);
        }
        self.set_deadline(epoch, now_ms + lease_ms);
    }

    /// Extends a lease so that it does not end before `deadline_ms`.
    pub(super) fn extend_to(&mut self, epoch: u64, deadline_ms: u64) {
        if self
            .by_epoch
            .get(&epoch)
            .is_some_and(|lease| lease.deadline_ms < deadline_ms)
        {
            self.set_deadline(epoch, deadline_ms);
        }
    }

    pub(super) fn set_deadline(&mut self, epoch: u64, deadline_ms: u64) {
        let Some(lease) = self.by_epoch.get_mut(&epoch) else {
            return;
        };
        self.by_deadline.remove(&(lease.deadline_ms, epoch));
        lease.deadline_ms = deadline_ms;
        if !lease.is_expired {
            self.by_deadline.insert((deadline_ms, epoch));
        }
    }

    /// Marks a lease as expired but keeps it in the table: a late result still counts if no other
    /// node was faster.
    pub(super) fn expire(&mut self, epoch: u64) {
        let Some(lease) = self.by_epoch.get_mut(&epoch) else {
            return;
        };
        lease.is_expired = true;
        self.by_deadline.remove(&(lease.deadline_ms, epoch));
        self.changed_nodes.insert(lease.node);
    }

    /// Returns the live leases whose deadline has passed, in the order in which they were granted.
    pub(super) fn overdue(&self, now_ms: u64) -> Vec<u64> {
        let mut epochs: Vec<u64> = self
            .by_deadline
            .range(..(now_ms, 0))
            .map(|(_, epoch)| *epoch)
            .collect();
        epochs.sort_unstable();
        epochs
    }

    /// Returns the live leases that are not marked as late.
    pub(super) fn on_time(&self) -> impl Iterator<Item = (u64, &Lease)> {
        self.by_epoch
            .iter()
            .filter(|(_, lease)| !lease.is_expired && !lease.is_late)
            .map(|(epoch, lease)| (*epoch, lease))
    }

    /// Marks a lease as late.
    pub(super) fn mark_late(&mut self, epoch: u64) {
        if let Some(lease) = self.by_epoch.get_mut(&epoch) {
            lease.is_late = true;
            self.changed_nodes.insert(lease.node);
        }
    }

    /// Returns the epochs of a node's leases in ascending order.
    pub(super) fn of_node(&self, node: NodeId) -> Vec<u64> {
        self.by_node
            .range((node, 0)..=(node, u64::MAX))
            .map(|(_, epoch)| *epoch)
            .collect()
    }

    /// Returns the epochs of an item's leases in ascending order.
    pub(super) fn of_item(&self, job: JobId, work: Work) -> Vec<u64> {
        self.by_item
            .range((job, work, 0)..=(job, work, u64::MAX))
            .map(|(.., epoch)| *epoch)
            .collect()
    }

    /// Returns the epochs of a job's leases in ascending order.
    pub(super) fn of_job(&self, id: JobId) -> Vec<u64> {
        let mut epochs: Vec<u64> = self
            .by_item
            .range((id, Work::FIRST, 0)..)
            .take_while(|(job, ..)| *job == id)
            .map(|(.., epoch)| *epoch)
            .collect();
        epochs.sort_unstable();
        epochs
    }

    /// Returns and clears the set of nodes whose leases were granted, ended or removed since the
    /// last call.
    pub(super) fn take_changed_nodes(&mut self) -> BTreeSet<NodeId> {
        std::mem::take(&mut self.changed_nodes)
    }

    /// Checks the secondary indexes against the table.
    pub(super) fn audit(&self) -> Result<(), Inconsistency> {
        let by_node = self
            .by_epoch
            .iter()
            .map(|(epoch, lease)| (lease.node, *epoch))
            .collect();
        let by_item = self
            .by_epoch
            .iter()
            .map(|(epoch, lease)| (lease.job, lease.work, *epoch))
            .collect();
        let live = self.by_epoch.iter().filter(|(_, lease)| !lease.is_expired);
        let by_deadline = live
            .map(|(epoch, lease)| (lease.deadline_ms, *epoch))
            .collect();
        if (&self.by_node, &self.by_item, &self.by_deadline) == (&by_node, &by_item, &by_deadline) {
            Ok(())
        } else {
            Err(Inconsistency::LeaseIndexes)
        }
    }
}
