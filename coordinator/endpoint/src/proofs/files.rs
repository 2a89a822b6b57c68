//! Writes, reads and deletes the files of proofs, in the state folder or in the shared bucket.

use super::outcome::Event;
use super::{HASH_CONTEXT, Proofs, ProveError, State, Variant, file_name};
use crate::shared::SharedError;
use obelysk_net::identity::write_private;
use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

/// Interval between searches for objects that nothing refers to, and the least age of one that is deleted.
/// A younger one may be of a server that has just taken over.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(3600);

impl Proofs {
    /// Writes a proof's file.
    pub(super) fn store_proof(&self, variant: Variant, proof: &[u8]) -> Result<Event, ProveError> {
        // A full disk must not count as a failed attempt for the answers.
        let retry_later = |error: &dyn std::fmt::Display| ProveError::Away(error.to_string());
        let hash = *blake3::hash(proof).as_bytes();
        let mut file = hash;
        let mut encrypted_proof = None;
        let mut encrypted_hash = None;
        if let Some(key) = &self.data_key {
            file = key.file_digest(&hash);
            encrypted_proof = Some(
                key.seal(&file_name(&file), proof)
                    .map_err(|error| retry_later(&error))?,
            );
            encrypted_hash = Some(
                key.seal_line(HASH_CONTEXT, &hex::encode(hash))
                    .map_err(|error| retry_later(&error))?,
            );
        }
        let bytes = encrypted_proof.as_deref().unwrap_or(proof);
        let path = self.path(variant, &file);
        match self.shared.get() {
            Some(shared) => {
                shared.catch_up().map_err(|it| retry_later(&it))?;
                // A replaced prover's outcome is refused, and its text may have been erased.
                if self.is_prover() {
                    (shared.store.put_proof(&path, bytes)).map_err(|it| retry_later(&it))?;
                }
            }
            None => write_private(&path, bytes).map_err(|it| retry_later(&it))?,
        }
        self.inner().storage.bytes += proof.len() as u64;
        Ok(Event::Proved {
            file,
            bytes: proof.len() as u64,
            encrypted_hash,
        })
    }

    /// Reads a file that [`Self::file_of`] named, and decrypts it if the log is encrypted.
    pub(crate) fn read_file(&self, path: &Path) -> std::io::Result<Vec<u8>> {
        let bytes = match self.shared.get() {
            Some(shared) => shared.store.get_proof(path)?,
            None => std::fs::read(path)?,
        };
        let Some(key) = &self.data_key else {
            return Ok(bytes);
        };
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        key.open(&name, bytes)
            .ok_or_else(|| std::io::Error::other("it is damaged"))
    }

    /// Deletes a file whose end is recorded. If that fails, it goes with the others that nothing refers to.
    pub(super) fn delete_file(&self, path: &Path) {
        match self.shared.get() {
            Some(shared) => drop(shared.store.delete_proof(path)),
            None => drop(std::fs::remove_file(path)),
        }
    }

    /// Deletes the proofs in the bucket whose outcomes were never recorded, and old responses.
    pub(super) fn clean_bucket(&self) -> Result<(), SharedError> {
        let cleaned_at = self.inner().sharing.cleaned_at;
        let is_due = cleaned_at.is_none_or(|at| at.elapsed() >= CLEANUP_INTERVAL);
        let Some(shared) = self.shared.get().filter(|_| is_due) else {
            return Ok(());
        };
        self.inner().sharing.cleaned_at = Some(Instant::now());
        shared.store.delete_old_responses()?;
        let old = shared.store.proofs_older_than(CLEANUP_INTERVAL)?;
        let _files_guard = self.lock_files();
        shared.catch_up()?;
        let mut referenced = BTreeSet::new();
        for record in self.inner().records.values() {
            for variant in Variant::ALL {
                let file = record.stored(variant).and_then(State::file);
                referenced.extend(file.map(|file| (variant, file)));
            }
        }
        let name = |(variant, file)| shared.store.proof_name(&self.path(variant, &file));
        let referenced: BTreeSet<String> = referenced.into_iter().map(name).collect();
        // Another server would write its files without this lock.
        let unused = old.iter().filter(|name| !referenced.contains(*name));
        let mut unused = unused.take_while(|_| self.is_prover());
        unused.try_for_each(|name| shared.store.delete(name))
    }
}
