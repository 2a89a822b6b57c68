//! Stores small JSON values that survive a change of leader.
//!
//! A change is visible at once, and waits in the leader's memory for the next commit. It is dropped
//! if the term ends before that.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use obelysk_coordinator_consensus::{Consensus, ProposeError, Role};
use obelysk_coordinator_core::ledger::{Entry, RecordChanges, SharedLedger, encode_records};
use obelysk_net::watch::WatchExt as _;
use serde::Serialize;
use serde::de::DeserializeOwned;

use crate::state::CoordinatorState;

/// Maximum number of entries in one proposal, so that many of them do not hold up the scheduler.
const MAX_PROPOSED_ENTRIES: usize = 256;

/// A kind of record, which is stored as JSON.
pub(crate) trait Record: Serialize + DeserializeOwned {
    /// The prefix of its keys in the ledger, such as `jobs-1`. A changed meaning needs a new one.
    const TABLE: &'static str;
}

/// The changes that are not committed yet.
#[derive(Default)]
struct Uncommitted {
    /// The term in which they were made; `None` on a follower.
    term: Option<u64>,
    changes: RecordChanges,
}

/// The cluster's records, with this leader's uncommitted changes.
pub(crate) struct Records {
    ledger: SharedLedger,
    consensus: Arc<dyn Consensus>,
    uncommitted: Mutex<Uncommitted>,
    /// Commits take turns, so that an older value cannot overwrite a newer one.
    commit_turn: tokio::sync::Mutex<()>,
}

/// Exclusive access to the records. Its changes are committed together.
pub(crate) struct Transaction<'a> {
    ledger: &'a SharedLedger,
    uncommitted: MutexGuard<'a, Uncommitted>,
}

impl Records {
    pub(crate) fn new(state: &CoordinatorState) -> Self {
        Self {
            ledger: state.ledger.clone(),
            consensus: state.consensus.clone(),
            uncommitted: Mutex::default(),
            commit_turn: tokio::sync::Mutex::default(),
        }
    }

    /// Begins a transaction. It locks the ledger at times, so the caller must not hold that lock.
    pub(crate) fn lock(&self) -> Transaction<'_> {
        let mut uncommitted = self
            .uncommitted
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let term = match self.consensus.role().get() {
            Role::Leader { term } => Some(term),
            _ => None,
        };
        if term != uncommitted.term || term.is_none() {
            *uncommitted = Uncommitted {
                term,
                changes: RecordChanges::new(),
            };
        }
        Transaction {
            ledger: &self.ledger,
            uncommitted,
        }
    }

    /// Commits entries that the scheduler does not make.
    pub(crate) async fn propose(&self, entries: &[Entry]) -> Result<(), ProposeError> {
        let term = self.lock().uncommitted.term;
        let term = term.ok_or(ProposeError::NotLeader { leader: None })?;
        for batch in entries.chunks(MAX_PROPOSED_ENTRIES) {
            self.consensus
                .propose(term, batch.iter().map(Entry::encode).collect())
                .await?;
        }
        Ok(())
    }

    /// Commits all changes so far.
    pub(crate) async fn commit(&self) -> Result<(), ProposeError> {
        let _turn = self.commit_turn.lock().await;
        let (term, changes) = {
            let records = self.lock();
            let Uncommitted { term, changes } = &*records.uncommitted;
            (*term, changes.clone())
        };
        let term = term.ok_or(ProposeError::NotLeader { leader: None })?;
        if !changes.is_empty() {
            self.consensus
                .propose(term, encode_records(&changes))
                .await?;
            let uncommitted = &mut self.lock().uncommitted.changes;
            uncommitted.retain(|key, value| changes.get(key) != Some(value));
        }
        Ok(())
    }
}

/// Encodes a change as log entries, for a caller that proposes it together with other entries.
pub(crate) fn log_entries<T: Record>(key: &str, value: &T) -> Option<Vec<Vec<u8>>> {
    let change = (
        format!("{}/{key}", T::TABLE),
        serde_json::to_vec(value).ok()?,
    );
    Some(encode_records(&RecordChanges::from([change])))
}

impl Transaction<'_> {
    pub(crate) fn get<T: Record>(&self, key: &str) -> Option<T> {
        let key = format!("{}/{key}", T::TABLE);
        let value = match self.uncommitted.changes.get(&key) {
            Some(value) => value.clone(),
            None => self.ledger.lock().records().get(&key)?.clone(),
        };
        serde_json::from_slice(&value).ok()
    }

    /// Returns the keys of a table that are at least `first`, in ascending order.
    pub(crate) fn keys_from<T: Record>(&self, first: &str) -> Vec<String> {
        let prefix = format!("{}/", T::TABLE);
        let mut exists = BTreeMap::new();
        let mut scan = |records: &BTreeMap<String, Vec<u8>>| {
            let table = records
                .range(format!("{prefix}{first}")..)
                .map_while(|(key, value)| Some((key.strip_prefix(&prefix)?, value)));
            exists.extend(table.map(|(key, value)| (key.to_owned(), !value.is_empty())));
        };
        scan(self.ledger.lock().records());
        scan(&self.uncommitted.changes);
        exists.retain(|_, exists| *exists);
        exists.into_keys().collect()
    }

    /// Returns the records of a table, in the order of their keys.
    pub(crate) fn all<T: Record>(&self) -> Vec<(String, T)> {
        let with_value = |key: String| self.get(&key).map(|value| (key, value));
        let keys = self.keys_from::<T>("");
        keys.into_iter().filter_map(with_value).collect()
    }

    pub(crate) fn set<T: Record>(&mut self, key: &str, value: &T) {
        match serde_json::to_vec(value) {
            Ok(value) => self.change::<T>(key, value),
            Err(error) => tracing::error!(table = T::TABLE, %error, "a record cannot be encoded"),
        }
    }

    pub(crate) fn remove<T: Record>(&mut self, key: &str) {
        self.change::<T>(key, Vec::new());
    }

    fn change<T: Record>(&mut self, key: &str, value: Vec<u8>) {
        let key = format!("{}/{key}", T::TABLE);
        self.uncommitted.changes.insert(key, value);
    }
}
