//! Copies a single server's folder into a new shared state.

use super::SharedError;
use super::journal::{Commit, Event};
use super::store::{KEYS_OBJECT, Store, to_json};
use crate::erase::{self, LOG_FOLDER};
use crate::keys::KeyFile;
use crate::log;
use crate::proofs::{OutcomeLog, Variant, file_path};
use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;
use std::path::Path;

/// Size at which a commit is full. A new server reads 32 at once.
const COMMIT_BYTES: usize = 2 << 20;

/// Writes events to a journal that no other process knows yet.
struct Importer<'a> {
    store: &'a Store,
    position: u64,
    size: u64,
    events: Vec<Event>,
    bytes: usize,
}

impl Importer<'_> {
    fn push(&mut self, event: Event) -> Result<(), SharedError> {
        self.bytes += to_json(&event)?.len();
        self.events.push(event);
        if self.bytes >= COMMIT_BYTES {
            self.flush()?;
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), SharedError> {
        let commit = Commit::new(self.size, None, std::mem::take(&mut self.events))?;
        (self.store).put(&super::journal::name_of(self.position), &to_json(&commit)?)?;
        self.position += 1;
        self.size = commit.tip.size;
        self.bytes = 0;
        Ok(())
    }
}

/// Uploads the log, the outcomes, the proofs and the API keys, and returns the number of commits. The caller
/// holds the folder's lock.
pub(super) fn upload(store: &Store, folder: &Path) -> Result<u64, SharedError> {
    let log_folder = folder.join(LOG_FOLDER);
    // A log that contradicts its own checkpoint must not become that of all servers.
    log::signed(&log_folder, &log::chain(&log_folder)?)?;
    erase::finish(folder)?;
    let mut importer = Importer {
        store,
        position: 0,
        size: 0,
        events: Vec::new(),
        bytes: 0,
    };
    log::for_each_stored(&log_folder, |entry| importer.push(Event::Answer(entry)))?;
    for variant in Variant::ALL {
        let mut files = BTreeMap::new();
        for outcome in OutcomeLog::open(folder, variant)?.1 {
            files.extend(outcome.clone().states().map(|(n, state)| (n, state.file())));
            importer.push(Event::outcome(variant, Vec::new(), outcome))?;
        }
        for file in files.into_values().flatten().collect::<BTreeSet<_>>() {
            let path = file_path(folder, variant, &file);
            match std::fs::read(&path) {
                Err(error) if error.kind() == ErrorKind::NotFound => {}
                bytes => store.put_proof(&path, &bytes?)?,
            }
        }
    }
    importer.flush()?;
    let keys = KeyFile::in_folder(folder);
    store.put(KEYS_OBJECT, keys.encode(&keys.read_content()?)?.as_bytes())?;
    Ok(importer.position)
}
