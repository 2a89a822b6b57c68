//! Stores the responses that later requests may refer to by id, in memory and, for the other servers, in the
//! shared bucket.

use super::Store;
use obelysk_response::reply::ResponseStore;
use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

/// A response is uploaded after it is sent, so a missing one is looked for again after each of these pauses.
const LOOKUP_PAUSES: [Duration; 3] = [
    Duration::ZERO,
    Duration::from_millis(200),
    Duration::from_millis(800),
];

pub(crate) struct Responses {
    memory: Mutex<ResponseStore>,
    shared: Option<Store>,
}

impl Responses {
    pub(crate) fn new(shared: Option<Store>) -> Self {
        Self {
            memory: Mutex::default(),
            shared,
        }
    }

    fn memory(&self) -> ResponseStore {
        (self.memory.lock().unwrap_or_else(PoisonError::into_inner)).clone()
    }

    /// Forgets the responses in memory, of which some may repeat an erased text.
    pub(super) fn clear(&self) {
        *self.memory.lock().unwrap_or_else(PoisonError::into_inner) = ResponseStore::default();
    }

    /// Returns the items that an API key has stored under an id. This blocks.
    pub(crate) fn get(&self, key: &str, id: &str) -> Option<String> {
        self.memory().get(key, id).or_else(|| {
            let store = self.shared.as_ref()?;
            let mut reads = LOOKUP_PAUSES.into_iter().map(|pause| {
                std::thread::sleep(pause);
                store.get(&store.response_name(key, id))
            });
            let read = reads.find_map(Result::transpose)?;
            let read = read.inspect_err(|error| tracing::warn!(%error, "cannot read a response"));
            let items = String::from_utf8(read.ok()?).ok()?;
            (self.memory()).save(key, [(id.to_owned(), items.clone())].into());
            Some(items)
        })
    }

    /// Stores the items of one response by their ids. Must be called within a tokio runtime.
    pub(crate) fn save(&self, key: &str, items: BTreeMap<String, String>) {
        if let Some(store) = &self.shared {
            for (id, items) in items.clone() {
                let (store, name) = (store.clone(), store.response_name(key, &id));
                tokio::task::spawn_blocking(move || {
                    if let Err(error) = store.put(&name, items.as_bytes()) {
                        tracing::warn!(%error, "cannot share a response");
                    }
                });
            }
        }
        // The ids are random, so no earlier response has one of them.
        self.memory().save(key, items);
    }
}
