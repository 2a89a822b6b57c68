//! Derives the keys of a tree's steps from a registration, and caches them in the home folder.
//!
//! A verifier trusts that cache, as it trusts the folder's records of checked weights. A damaged entry fails
//! its checksum, and is derived again.

use super::{while_planning, with_progress};
use crate::NodeBackend;
use crate::host::Host;
use crate::models::home::{HomeFolder, write_atomic};
use obelysk_gates::circuit::Shape;
use obelysk_gates::compressed::{DERIVATION, Statement, Tree, VerificationKey};
use obelysk_gates::{GateError, Key};
use obelysk_gates_prover::tree::derive_keys;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Registration, VerifyError};
use std::path::{Path, PathBuf};

/// The number of statements whose keys are cached. Each takes a few kilobytes.
const MAX_CACHED: usize = 4096;

/// Returns the key of a statement about this model, without any proof.
///
/// # Errors
/// [`GateError`] if such a statement has no key, or only one of another release.
pub fn key(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    model: &Registered,
    statement: &Statement,
) -> Result<VerificationKey, GateError> {
    if statement.derivation() != DERIVATION {
        return Err(VerifyError::Input(format!(
            "the proof's key comes from version {} of the derivation, but this release has version {DERIVATION}: give a key that you trust with --key, or compress the original proof again",
            statement.derivation()
        ))
        .into());
    }
    let header = statement.header();
    let blank = Statement::blank(model, &header.input(), header.mode)?;
    let keys = match load(home, &blank) {
        Some(keys) => keys,
        None => {
            let registration = Registration::from(model);
            let plan = || Tree::of_lengths(&registration, &header.input(), header.mode);
            derive(host, home, &while_planning(host, plan)?)?
        }
    };
    let last = keys.last().ok_or(GateError::TooLarge)?;
    // The context is the registration's, so a statement about another model gets no key of its own.
    Ok(blank.key(last.fixed_root()))
}

/// Derives the key of each step of a tree, and caches them.
pub(super) fn derive(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    tree: &Tree<'_>,
) -> Result<Vec<Key>, GateError> {
    let keys = with_progress(host, "deriving the key", tree, |progress| {
        derive_keys(&NodeBackend::default(), tree, progress)
    })?;
    store(home, &tree.statement(), &keys);
    Ok(keys)
}

pub(super) fn encode(keys: &[Key]) -> Vec<u8> {
    let mut bytes = Vec::new();
    keys.iter().for_each(|key| key.write(&mut bytes));
    bytes
}

pub(super) fn decode(bytes: &[u8]) -> Option<Vec<Key>> {
    let reader = &mut Reader::new(bytes);
    let mut keys = Vec::new();
    while reader.remaining() > 0 {
        keys.push(Key::read(reader).ok()?);
    }
    Some(keys)
}

/// Hashes all that a statement's keys depend on, and then `bytes`.
fn checksum(statement: &Statement, bytes: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("obelysk keys 1");
    for word in statement.claim_prefix() {
        hasher.update(&word.to_le_bytes());
    }
    hasher.update(bytes).finalize()
}

fn path(home: &HomeFolder, statement: &Statement) -> PathBuf {
    home.cache()
        .join("keys")
        .join(checksum(statement, &[]).to_string())
}

/// Returns the cached key of each step of a statement's tree.
pub(super) fn load(home: Option<&HomeFolder>, statement: &Statement) -> Option<Vec<Key>> {
    let file = std::fs::read(path(home?, statement)).ok()?;
    let (bytes, sum) = file.split_last_chunk()?;
    let keys = decode(bytes).filter(|_| checksum(statement, bytes).as_bytes() == sum)?;
    (keys.last()?.shape() == Shape::STANDARD).then_some(keys)
}

/// Caches keys that this process has computed. A failure only costs time later.
pub(super) fn store(home: Option<&HomeFolder>, statement: &Statement, keys: &[Key]) {
    let Some(home) = home else { return };
    let mut bytes = encode(keys);
    bytes.extend(checksum(statement, &bytes).as_bytes());
    write_cached(home, &path(home, statement), &bytes, MAX_CACHED);
}

/// Writes a file of the cache, and only logs a failure. The oldest files in its folder are deleted, so that it
/// has at most `max_files`.
pub(super) fn write_cached(home: &HomeFolder, path: &Path, bytes: &[u8], max_files: usize) {
    let entries = path.parent().and_then(|folder| folder.read_dir().ok());
    let mut files: Vec<_> = entries.into_iter().flatten().flatten().collect();
    files.sort_by_cached_key(|file| file.metadata().and_then(|it| it.modified()).ok());
    for file in files.iter().rev().skip(max_files - 1) {
        let _ = std::fs::remove_file(file.path());
    }
    let written = home.create().and_then(|()| {
        path.parent().map_or(Ok(()), std::fs::create_dir_all)?;
        write_atomic(path, bytes)
    });
    if let Err(error) = written {
        tracing::warn!(%error, "a result is not cached");
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::{Duration, UNIX_EPOCH};

    #[test]
    fn a_full_cache_loses_its_oldest_files() {
        let folder = tempfile::tempdir().unwrap();
        let home = HomeFolder::find(Some(folder.path().to_owned())).unwrap();
        let path = |index: u64| home.cache().join("keys").join(index.to_string());
        for index in 0..5 {
            write_cached(&home, &path(index), b"key", 3);
            let file = std::fs::File::open(path(index)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(index))
                .unwrap();
        }
        let cached = [0, 1, 2, 3, 4].map(|index| path(index).exists());
        assert_eq!(cached, [false, false, true, true, true]);
    }
}
