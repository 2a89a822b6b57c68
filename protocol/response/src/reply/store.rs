//! Keeps recent responses in memory, for requests that refer to them by id. Vercel's AI SDK does so
//! by default in every conversation.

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

    /// Stores the items of one response by their ids. Stores nothing and returns `false` if an id
    /// already has other items, since a reference to it would have two meanings.
    pub fn save(&self, key: &str, stored_items: BTreeMap<String, String>) -> bool {
        let mut entries = self.entries();
        let conflicts = |(id, items): (&String, &String)| {
            let earlier = entries.items.get(&OwnedId::new(key, id));
            earlier.is_some_and(|earlier| earlier != items)
        };
        if stored_items.iter().any(conflicts) {
            return false;
        }
        for (id, items) in stored_items {
            entries.insert(OwnedId::new(key, &id), items);
        }
        true
    }
}

impl Entries {
    fn insert(&mut self, id: OwnedId, items: String) {
        if self.items.contains_key(&id) {
            return;
        }
        self.bytes += items.len() + ENTRY_BYTES;
        self.oldest_first.push_back(id.clone());
        self.items.insert(id, items);
        while self.bytes > MAX_BYTES
            && let Some(oldest) = self.oldest_first.pop_front()
        {
            let dropped = self.items.remove(&oldest).unwrap_or_default();
            self.bytes -= dropped.len() + ENTRY_BYTES;
        }
    }
}
