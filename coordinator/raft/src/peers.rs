//! Records what a member knows about the others beyond the log: whether they answer, and which log
//! format they read. Any thread can read it without waiting for the consensus thread.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// The status of a member, as seen by this process.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct PeerStatus {
    /// Whether the member answers. A leader notices its loss after two seconds, and the others when
    /// their connections to it time out.
    pub is_live: bool,
    /// Whether a coordinator of another cluster answers at its address.
    pub is_foreign: bool,
    pub(crate) is_connected: bool,
    /// The tick at which its latest Raft message arrived.
    pub(crate) last_heard: Option<u64>,
}

/// The status of each member that may connect, by id.
#[derive(Debug, Clone, Default)]
pub(crate) struct PeerTable(Arc<Mutex<BTreeMap<u64, PeerStatus>>>);

impl PeerTable {
    fn lock(&self) -> MutexGuard<'_, BTreeMap<u64, PeerStatus>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn get(&self, id: u64) -> PeerStatus {
        self.lock().get(&id).copied().unwrap_or_default()
    }

    /// Changes the status of a member. Other ids are ignored, which bounds the table.
    pub(crate) fn update(&self, id: u64, change: impl FnOnce(&mut PeerStatus)) {
        if let Some(status) = self.lock().get_mut(&id) {
            change(status);
        }
    }

    /// Adds the new members, and forgets all that are not listed.
    pub(crate) fn set_members(&self, ids: impl Iterator<Item = u64>) {
        let mut table = self.lock();
        *table = ids
            .map(|id| (id, table.get(&id).copied().unwrap_or_default()))
            .collect();
    }
}
