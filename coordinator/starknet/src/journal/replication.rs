//! Copies the journals of a submission to replicated storage, so that another machine can resume it.
//!
//! A signed transaction is sent only once its copy is stored. The successor therefore knows every
//! transaction that may still be executed and every fee, and a machine that has lost the right to
//! store copies sends nothing new.

use super::{AttemptStatus, Entry, Journal, MAX_BYTES};
use crate::command::CommandFuture;
use crate::{ChainError, Felt};
use std::collections::BTreeMap;
use std::fs::OpenOptions;
use std::io::{self, Read as _, Write as _};
use std::path::{Component, Path, PathBuf};
use std::pin::Pin;
use std::sync::Arc;
use tokio::sync::Mutex;

/// Storage that outlives this machine.
pub trait CheckpointStore: Send + Sync {
    /// Replaces the stored checkpoint, which is one line of text, and returns whether it is durable.
    /// `progress` describes the submission to people.
    fn save(
        &self,
        checkpoint: String,
        progress: String,
    ) -> Pin<Box<dyn Future<Output = bool> + Send + '_>>;
}

/// The text of each journal, by its path within the home folder. A checkpoint is this map as JSON.
type Copies = BTreeMap<PathBuf, String>;

struct Replication {
    home: PathBuf,
    store: Box<dyn CheckpointStore>,
    stored: Mutex<Copies>,
}

tokio::task_local! {
    static REPLICATION: Arc<Replication>;
}

/// Restores the journals of a checkpoint under `home`, and makes a command save its journals to
/// `store`.
///
/// # Errors
/// Fails if the checkpoint is damaged, or a journal is in use or cannot be written.
pub fn attach<'a>(
    command: CommandFuture<'a>,
    home: &Path,
    checkpoint: Option<&str>,
    store: Box<dyn CheckpointStore>,
) -> Result<CommandFuture<'a>, ChainError> {
    let copies = serde_json::from_str::<Copies>(checkpoint.unwrap_or("{}"))
        .ok()
        .filter(|copies| copies.keys().all(|name| is_journal_name(name)))
        .ok_or_else(|| {
            ChainError::Input(
                "the replicated journal is unreadable: upgrade this coordinator".to_owned(),
            )
        })?;
    for (name, copy) in &copies {
        let path = home.join(name);
        restore(&path, copy).map_err(|error| ChainError::Write {
            path,
            reason: error.to_string(),
        })?;
    }
    let replication = Replication {
        home: home.to_owned(),
        store,
        stored: Mutex::new(copies),
    };
    Ok(Box::pin(REPLICATION.scope(Arc::new(replication), command)))
}

fn is_journal_name(name: &Path) -> bool {
    name.extension()
        .is_some_and(|extension| extension == "journal")
        && name
            .components()
            .all(|part| matches!(part, Component::Normal(_)))
}

/// Replaces a journal by its copy, unless it already has all the copy's transactions.
fn restore(path: &Path, copy: &str) -> io::Result<()> {
    path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
    let file = OpenOptions::new()
        .read(true)
        .append(true)
        .create(true)
        .open(path)?;
    file.try_lock()?;
    // Dropping a journal releases its lock.
    let mut journal = Journal {
        path: path.to_owned(),
        file,
        records: Vec::new(),
    };
    let mut local = Vec::new();
    (&journal.file).take(MAX_BYTES).read_to_end(&mut local)?;
    if signed_hashes(&local).starts_with(&signed_hashes(copy.as_bytes())) {
        return Ok(());
    }
    if !signed_hashes(copy.as_bytes()).starts_with(&signed_hashes(&local)) {
        // Transactions that only this machine sent stay on record.
        std::fs::copy(path, path.with_extension("diverged"))?;
    }
    // After a crash here, the journal is restored again.
    journal.file.set_len(0)?;
    journal.file.write_all(copy.as_bytes())
}

/// Returns whether the journal at `path` records a signed transaction.
pub(crate) fn has_transactions(path: &Path) -> bool {
    let mut text = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(MAX_BYTES).read_to_end(&mut text));
    read.is_ok() && !signed_hashes(&text).is_empty()
}

/// Returns the entries on the complete lines of a journal.
fn entries(text: &[u8]) -> impl Iterator<Item = Entry> {
    text.split_inclusive(|byte| *byte == b'\n')
        .filter_map(|line| serde_json::from_slice(line.strip_suffix(b"\n")?).ok())
}

fn signed_hashes(text: &[u8]) -> Vec<Felt> {
    entries(text)
        .filter_map(|entry| match entry {
            Entry::Signed { attempt, .. } => Some(attempt.hash),
            _ => None,
        })
        .collect()
}

impl Journal {
    /// Saves a copy of this journal to the attached store, if there is one.
    pub(crate) async fn replicate(&self, progress: String) -> Result<(), ChainError> {
        let Ok(replication) = REPLICATION.try_with(Arc::clone) else {
            return Ok(());
        };
        if self.records.iter().all(|record| record.attempts.is_empty()) {
            return Ok(());
        }
        let name = self
            .path
            .strip_prefix(&replication.home)
            .map_err(|e| self.error(e.to_string()))?;
        let copy = self.compact_copy().map_err(|e| self.error(e.to_string()))?;
        let mut stored = replication.stored.lock().await;
        if stored.get(name) == Some(&copy) {
            return Ok(());
        }
        let mut copies = stored.clone();
        copies.insert(name.to_owned(), copy);
        let checkpoint = serde_json::to_string(&copies).map_err(|e| self.error(e.to_string()))?;
        if !replication.store.save(checkpoint, progress).await {
            return Err(self.error("it cannot be replicated, so nothing more was sent".to_owned()));
        }
        *stored = copies;
        Ok(())
    }

    /// Returns the journal without the large parts that are never read again: settled paymaster
    /// messages, which repeat all calldata, and the events of all steps but the last.
    fn compact_copy(&self) -> io::Result<String> {
        let is_open = |hash: Felt| {
            let mut attempts = self.records.iter().flat_map(|record| &record.attempts);
            attempts.any(|(attempt, status)| attempt.hash == hash && *status == AttemptStatus::Open)
        };
        let mut copy = String::new();
        for mut entry in entries(&std::fs::read(&self.path)?) {
            match &mut entry {
                Entry::Signed { attempt, .. } if !is_open(attempt.hash) => attempt.offer = None,
                Entry::Landed { step, landed } | Entry::Carried { step, landed, .. }
                    if *step + 1 < self.records.len() =>
                {
                    landed.events.clear()
                }
                _ => {}
            }
            copy += &serde_json::to_string(&entry)?;
            copy.push('\n');
        }
        Ok(copy)
    }
}
