//! Derives the keys of a tree's steps from a registration, and caches them in the home folder.
//!
//! A verifier trusts that cache, as it trusts the folder's records of checked weights. A damaged entry fails
//! its checksum, and is derived again.

use super::{while_planning, with_progress};
use crate::NodeBackend;
use crate::host::Host;
use crate::models::home::{HomeFolder, write_atomic};
use obelysk_gates::circuit::Shape;
use obelysk_gates::compressed::{KeyList, Statement, Tree, VerificationKey};
use obelysk_gates::{GateError, Key};
use obelysk_gates_prover::derive_key;
use obelysk_gates_prover::tree::derive_later_keys;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::registered::Registered;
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
    if let Some(key) = cached_key(home, model, statement)? {
        return Ok(key);
    }
    let input = statement.original_input(model)?;
    let mode = statement.header().mode;
    let (_, keys) = plan_and_derive(host, home, model, &input, mode, None)?;
    Ok(Statement::blank(model, &input, mode)?.key(&last_root(&keys)?))
}

/// Like [`key`], but returns `None` for a key that is neither known nor cached, and so would take long to derive.
///
/// # Errors
/// As [`key`].
pub fn cached_key(
    home: Option<&HomeFolder>,
    model: &Registered,
    statement: &Statement,
) -> Result<Option<VerificationKey>, GateError> {
    let input = statement.original_input(model)?;
    let mode = statement.header().mode;
    // The context is the registration's, so a statement about another model gets no key of its own.
    let blank = Statement::blank(model, &input, mode)?;
    if let Some(key) = blank.trusted_key(None, None)? {
        return Ok(Some(key));
    }
    let keys = load(home, &Tree::name_of(model, &input, mode)?);
    keys.map(|keys| Ok(blank.key(&last_root(&keys)?)))
        .transpose()
}

fn last_root(keys: &[Key]) -> Result<Digest, GateError> {
    Ok(*keys.last().ok_or(GateError::TooLarge)?.fixed_root())
}

/// Returns the key list for a model's padded answers of up to `max_tokens` with their prompts. Unless the model is
/// known, this derives each class that the home folder has not cached, which takes minutes.
///
/// # Errors
/// [`GateError`] if the model's answers cannot be padded and compressed.
pub fn key_list(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    model: &Registered,
    max_tokens: u32,
) -> Result<KeyList, GateError> {
    match KeyList::known(&model.id()).and_then(|list| list.shortened(model, max_tokens)) {
        Some(list) => Ok(list),
        None => derive_key_list(host, home, model, max_tokens),
    }
}

/// Like [`key_list`], but also derives the list of a known model. Without `home`, it relies on no cache either.
///
/// # Errors
/// As [`key_list`].
pub fn derive_key_list(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    model: &Registered,
    max_tokens: u32,
) -> Result<KeyList, GateError> {
    let mode = model.default_mode() as u8;
    let classes = KeyList::classes(model, max_tokens);
    // Classes with the same rows follow each other, and share the steps without the head.
    let mut previous: Option<Derived<'_>> = None;
    KeyList::derive(model, max_tokens, |class| {
        let input = class.blank().input();
        if let Some(keys) = load(home, &Tree::name_of(model, &input, mode)?) {
            return last_root(&keys);
        }
        let number = classes.iter().take_while(|&&other| other <= class).count();
        host.note(&format!(
            "deriving class {number} of {}: up to {} tokens, and an answer of {}",
            classes.len(),
            class.rows,
            class.checked
        ));
        let derived = plan_and_derive(host, home, model, &input, mode, previous.as_ref())?;
        last_root(&previous.insert(derived).1)
    })
}

/// A tree, and the key of each of its steps.
type Derived<'a> = (Tree<'a>, Vec<Key>);

/// Derives and caches the keys of all statements with the lengths of `input`, or its class. The steps that it shares
/// with `sibling` are not derived again.
fn plan_and_derive<'a>(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    model: &'a Registered,
    input: &PublicInput,
    mode: u8,
    sibling: Option<&Derived<'a>>,
) -> Result<Derived<'a>, GateError> {
    let mut leaves = Vec::new();
    let (tree, shared) = while_planning(host, || {
        Tree::with_leaves(model, input, mode, sibling.map(|(tree, _)| tree), |leaf| {
            leaves.push(derive_key::<Blake2s, _>(&NodeBackend::default(), leaf));
            host.release_memory();
        })
    })?;
    let first_keys = sibling.map_or_else(Vec::new, |(_, keys)| keys[..shared].to_vec());
    let keys = derive(host, home, &tree, first_keys, leaves)?;
    Ok((tree, keys))
}

/// Derives the keys of a tree's steps, except for its first ones and its next leaves, and caches them all.
pub(super) fn derive(
    host: &dyn Host,
    home: Option<&HomeFolder>,
    tree: &Tree<'_>,
    first_keys: Vec<Key>,
    leaves: Vec<Key>,
) -> Result<Vec<Key>, GateError> {
    let keys = with_progress(host, "deriving the key", tree, |progress| {
        derive_later_keys(&NodeBackend::default(), tree, first_keys, leaves, progress)
    })?;
    store(home, &tree.name(), &keys);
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

/// Hashes a tree's [name](Tree::name), and then `bytes`.
fn checksum(name: &[u32], bytes: &[u8]) -> blake3::Hash {
    let mut hasher = blake3::Hasher::new_derive_key("obelysk keys 1");
    for word in name {
        hasher.update(&word.to_le_bytes());
    }
    hasher.update(bytes).finalize()
}

fn path(home: &HomeFolder, name: &[u32]) -> PathBuf {
    home.cache()
        .join("keys")
        .join(checksum(name, &[]).to_string())
}

/// Returns the cached key of each step of the tree with this name.
pub(super) fn load(home: Option<&HomeFolder>, name: &[u32]) -> Option<Vec<Key>> {
    let file = std::fs::read(path(home?, name)).ok()?;
    let (bytes, sum) = file.split_last_chunk()?;
    let keys = decode(bytes).filter(|_| checksum(name, bytes).as_bytes() == sum)?;
    (keys.last()?.shape() == Shape::STANDARD).then_some(keys)
}

/// Caches keys that this process has computed. A failure only costs time later.
pub(super) fn store(home: Option<&HomeFolder>, name: &[u32], keys: &[Key]) {
    let Some(home) = home else { return };
    let mut bytes = encode(keys);
    bytes.extend(checksum(name, &bytes).as_bytes());
    write_cached(&path(home, name), &bytes, MAX_CACHED);
}

/// Writes a file of the cache, and only logs a failure. The oldest files in its folder are deleted, so that it
/// has at most `max_files`.
pub(super) fn write_cached(path: &Path, bytes: &[u8], max_files: usize) {
    let entries = path.parent().and_then(|folder| folder.read_dir().ok());
    let mut files: Vec<_> = entries.into_iter().flatten().flatten().collect();
    files.sort_by_cached_key(|file| file.metadata().and_then(|it| it.modified()).ok());
    for file in files.iter().rev().skip(max_files - 1) {
        let _ = std::fs::remove_file(file.path());
    }
    let written = path.parent().map_or(Ok(()), std::fs::create_dir_all);
    let written = (written.map_err(crate::Error::from)).and_then(|()| write_atomic(path, bytes));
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
            write_cached(&path(index), b"key", 3);
            let file = std::fs::File::open(path(index)).unwrap();
            file.set_modified(UNIX_EPOCH + Duration::from_secs(index))
                .unwrap();
        }
        let cached = [0, 1, 2, 3, 4].map(|index| path(index).exists());
        assert_eq!(cached, [false, false, true, true, true]);
    }
}
