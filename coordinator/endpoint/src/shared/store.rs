//! Names and encrypts the objects of a shared state.

use super::SharedError;
use super::follower::HEARTBEAT_OBJECT;
use crate::log::DataKey;
use obelysk_net::identity::Id;
use serde::Serialize;
use serde::de::DeserializeOwned;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// The object with the content of `keys.toml`.
pub(crate) const KEYS_OBJECT: &str = "keys";
/// The folder with a subfolder for each state. Only the one that the identity names is in use.
const STATES_FOLDER: &str = "state";
const PROOFS_FOLDER: &str = "proofs";
const RESPONSES_FOLDER: &str = "responses";
/// Time for which a request may refer to an earlier response.
const RESPONSE_LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// An object's content, and its version for a conditional write.
pub type VersionedObject = (Vec<u8>, String);
/// An object's name, and the time when it was written.
pub type ListedObject = (String, SystemTime);

/// A bucket with conditional writes, in which a read sees every write that has ended. All methods block, and
/// fail if the bucket is unreachable or refuses.
pub trait ObjectStore: Send + Sync {
    /// Reads an object of any size.
    fn get(&self, name: &str) -> io::Result<Option<Vec<u8>>>;
    /// Reads an object in one request, with its version.
    fn get_versioned(&self, name: &str) -> io::Result<Option<VersionedObject>>;
    /// Writes an object atomically.
    fn put(&self, name: &str, bytes: Vec<u8>) -> io::Result<()>;
    /// Writes an object if it has this version, or without one if it is absent. Returns whether it did.
    fn put_if(&self, name: &str, bytes: Vec<u8>, version: Option<&str>) -> io::Result<bool>;
    /// Deletes an object if it exists.
    fn delete(&self, name: &str) -> io::Result<()>;
    /// Lists all objects below a folder.
    fn list(&self, folder: &str) -> io::Result<Vec<ListedObject>>;
}

/// The objects of one shared state. Each is sealed to its name, so none can be read, changed or moved
/// without the key.
#[derive(Clone)]
pub(crate) struct Store {
    objects: Arc<dyn ObjectStore>,
    url: String,
    prefix: String,
    key: DataKey,
}

impl std::fmt::Debug for Store {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.url)
    }
}

impl Store {
    pub(super) fn new(
        objects: Arc<dyn ObjectStore>,
        url: &str,
        secret: &[u8; 32],
        state: Id<16>,
    ) -> Self {
        Self {
            objects,
            url: url.to_owned(),
            prefix: format!("{STATES_FOLDER}/{state}/"),
            // Each state has a key of its own, also if an operator uses one secret for several.
            key: DataKey::new(blake3::keyed_hash(secret, &state.0).as_bytes()),
        }
    }

    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    pub(super) const fn key(&self) -> &DataKey {
        &self.key
    }

    fn path(&self, name: &str) -> String {
        format!("{}{name}", self.prefix)
    }

    /// Returns the error for an object that this state cannot do without.
    pub(super) fn damaged(&self, name: &str, what: &str) -> SharedError {
        SharedError::Mismatch(format!(
            "the object {}/{} {what}: only servers may change or delete objects there",
            self.url,
            self.path(name)
        ))
    }

    fn open(&self, name: &str, sealed: Vec<u8>) -> Result<Vec<u8>, SharedError> {
        (self.key.open(name, sealed)).ok_or_else(|| self.damaged(name, "was changed"))
    }

    pub(super) fn get(&self, name: &str) -> Result<Option<Vec<u8>>, SharedError> {
        let sealed = self.objects.get(&self.path(name))?;
        sealed.map(|sealed| self.open(name, sealed)).transpose()
    }

    /// Reads an object that must exist.
    pub(crate) fn get_versioned(&self, name: &str) -> Result<VersionedObject, SharedError> {
        let object = self.objects.get_versioned(&self.path(name))?;
        let (sealed, version) = object.ok_or_else(|| self.damaged(name, "is missing"))?;
        Ok((self.open(name, sealed)?, version))
    }

    pub(super) fn put(&self, name: &str, bytes: &[u8]) -> Result<(), SharedError> {
        Ok((self.objects).put(&self.path(name), self.key.seal(name, bytes)?)?)
    }

    pub(crate) fn put_if(
        &self,
        name: &str,
        bytes: &[u8],
        version: Option<&str>,
    ) -> Result<bool, SharedError> {
        let sealed = self.key.seal(name, bytes)?;
        Ok(self.objects.put_if(&self.path(name), sealed, version)?)
    }

    pub(crate) fn delete(&self, name: &str) -> Result<(), SharedError> {
        Ok(self.objects.delete(&self.path(name))?)
    }

    /// Returns the names in a folder that were written at least this long ago, by this machine's clock.
    fn older_than(&self, folder: &str, age: Duration) -> Result<Vec<String>, SharedError> {
        let listed = self.objects.list(&self.path(folder))?.into_iter();
        let old = listed.filter(|(_, time)| time.elapsed().unwrap_or_default() >= age);
        let name = |(path, _): ListedObject| Some(path.strip_prefix(&self.prefix)?.to_owned());
        Ok(old.filter_map(name).collect())
    }

    /// Deletes the states that are this one, or else all others: those of imports that failed or lost a race.
    pub(super) fn delete_states(&self, own: bool) -> Result<(), SharedError> {
        let paths = self.objects.list(STATES_FOLDER)?.into_iter().map(|it| it.0);
        let with_id = |path: String| Some((path.split('/').nth(1)?.parse().ok()?, path));
        let paths: Vec<(Id<16>, String)> = paths.filter_map(with_id).collect();
        // A state that has had a prover was in use, and only its identity is missing.
        let used = paths.iter().filter(|it| it.1.ends_with(HEARTBEAT_OBJECT));
        let used: Vec<Id<16>> = used.map(|it| it.0).collect();
        for (id, path) in &paths {
            if path.starts_with(&self.prefix) == own && !used.contains(id) {
                self.objects.delete(path)?;
            }
        }
        Ok(())
    }

    /// Returns a name that confirms no guess of `secret`, such as the hash of a proof.
    fn hidden_name(&self, folder: &str, secret: &str) -> String {
        let digest = (self.key).file_digest(blake3::hash(secret.as_bytes()).as_bytes());
        format!("{folder}/{}", hex::encode(digest))
    }

    /// Returns the name of the proof that a single server would have at this path.
    pub(crate) fn proof_name(&self, path: &Path) -> String {
        let mut parts = path.iter().rev().map(|part| part.to_string_lossy());
        let (file, folder) = (parts.next(), parts.next());
        let name = [folder, file].map(Option::unwrap_or_default).join("/");
        self.hidden_name(PROOFS_FOLDER, &name)
    }

    pub(crate) fn put_proof(&self, path: &Path, bytes: &[u8]) -> Result<(), SharedError> {
        self.put(&self.proof_name(path), bytes)
    }

    pub(crate) fn get_proof(&self, path: &Path) -> Result<Vec<u8>, SharedError> {
        // Clients see this error, so it names no bucket.
        let failed = |error: SharedError| {
            tracing::error!(%error, "cannot read a proof");
            io::Error::other("the server's log says why")
        };
        let name = self.proof_name(path);
        let missing = || self.damaged(&name, "is missing");
        Ok((self.get(&name).and_then(|it| it.ok_or_else(missing))).map_err(failed)?)
    }

    pub(crate) fn delete_proof(&self, path: &Path) -> Result<(), SharedError> {
        self.delete(&self.proof_name(path))
    }

    pub(crate) fn proofs_older_than(&self, age: Duration) -> Result<Vec<String>, SharedError> {
        self.older_than(PROOFS_FOLDER, age)
    }

    /// Returns the name of the items that an API key has stored under an id.
    pub(super) fn response_name(&self, key: &str, id: &str) -> String {
        self.hidden_name(RESPONSES_FOLDER, &format!("{key}/{id}"))
    }

    pub(crate) fn delete_old_responses(&self) -> Result<(), SharedError> {
        self.delete_responses(RESPONSE_LIFETIME)
    }

    pub(super) fn delete_responses(&self, age: Duration) -> Result<(), SharedError> {
        let old = self.older_than(RESPONSES_FOLDER, age)?;
        old.iter().try_for_each(|name| self.delete(name))
    }
}

pub(super) fn to_json(value: &impl Serialize) -> Result<Vec<u8>, SharedError> {
    Ok(serde_json::to_vec(value).map_err(io::Error::from)?)
}

/// Parses an object that has passed authentication, so that only a later format can fail.
pub(super) fn from_json<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, SharedError> {
    serde_json::from_slice(bytes).map_err(|_| newer_release())
}

pub(super) fn newer_release() -> SharedError {
    SharedError::Mismatch("a newer release has written the shared state: upgrade".to_owned())
}
