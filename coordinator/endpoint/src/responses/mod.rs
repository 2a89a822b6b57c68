//! Keeps recent responses in memory, for requests that refer to them by id. Vercel's AI SDK does so
//! by default in every conversation.

use obelysk_response::reply::ResponseWriter;
use std::collections::{BTreeMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Size limit of the store: several thousand conversations of a thousand tokens.
const MAX_BYTES: usize = 32 << 20;
/// Memory that an entry takes besides its text, roughly.
const ENTRY_BYTES: usize = 512;

/// Maps the id of a response, or of one of its output items, to a JSON list of items. The oldest
/// entries are dropped first. Clones share their contents.
#[derive(Clone, Default)]
pub struct ResponseStore(Arc<Mutex<Entries>>);

#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct OwnedId {
    /// The id of the API key, which alone can read the entry.
    key: String,
    id: String,
}

#[derive(Default)]
struct Entries {
    items: BTreeMap<OwnedId, String>,
    oldest_first: VecDeque<OwnedId>,
    bytes: usize,
}

impl OwnedId {
    fn new(key: &str, id: &str) -> Self {
        Self {
            key: key.to_owned(),
            id: id.to_owned(),
        }
    }
}

impl ResponseStore {
    fn entries(&self) -> MutexGuard<'_, Entries> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the items that are stored under `id` for this API key.
    pub fn get(&self, key: &str, id: &str) -> Option<String> {
        self.entries().items.get(&OwnedId::new(key, id)).cloned()
    }

    /// Stores what later requests may refer to, if the response is complete.
    pub fn save(&self, key: &str, writer: &mut ResponseWriter) {
        for (id, items) in writer.take_stored_items() {
            self.insert(key, &id, items);
        }
    }

    /// Stores items under a new id.
    pub fn insert(&self, key: &str, id: &str, items: String) {
        let mut entries = self.entries();
        entries.bytes += items.len() + ENTRY_BYTES;
        entries.oldest_first.push_back(OwnedId::new(key, id));
        entries.items.insert(OwnedId::new(key, id), items);
        while entries.bytes > MAX_BYTES
            && let Some(oldest) = entries.oldest_first.pop_front()
        {
            let dropped = entries.items.remove(&oldest).unwrap_or_default();
            entries.bytes -= dropped.len() + ENTRY_BYTES;
        }
    }
}

#[cfg(test)]
mod tests;
