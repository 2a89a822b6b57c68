//! Creates, rotates and revokes API keys. A key has 256 random bits, and the key file stores only
//! its hash.

use crate::id::random;
use crate::shared::{KEYS_OBJECT, Store};
use obelysk_files::{Access, FileLock};
use obelysk_net::identity::{IdentityError, private_folder, read_private, unix_now, write_private};
use ring::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

/// Prefix of every key, so that secret scanners can recognise it.
const PREFIX: &str = "obk-";
const FILE_NAME: &str = "keys.toml";
const FORMAT_1: &str = "obelysk.keys/1";
/// The format of a file with an operator's key or a quota of proved tokens. A reader of format 1 would take the
/// former for a buyer's key, and drop the latter.
const FORMAT_2: &str = "obelysk.keys/2";
/// Size limit of the key file, enough for a few thousand keys.
const MAX_BYTES: u64 = 1 << 20;
/// Number of attempts to change shared keys, each of which fails only if another command succeeds.
const MAX_UPDATE_TRIES: usize = 32;
/// Maximum length of a key's name, in characters.
const MAX_NAME_CHARS: usize = 64;

/// TOML has no larger integers.
const MAX_INTEGER: u64 = i64::MAX as u64;

/// An error while reading or changing API keys.
#[derive(Debug, thiserror::Error)]
pub enum KeysError {
    /// The file cannot be read or written.
    #[error(transparent)]
    File(#[from] IdentityError),
    /// The file's content is invalid.
    #[error("{} is not a key file that this release can read: {reason}", path.display())]
    Content {
        /// The file.
        path: PathBuf,
        /// A description of the problem.
        reason: String,
    },
    /// No unrevoked key has this id or name.
    #[error("there is no key `{0}`: `obelysk key list` shows them")]
    Unknown(String),
    /// The name is invalid or already in use.
    #[error(
        "`{0}` cannot be a key's name: give up to {MAX_NAME_CHARS} characters that no other key \
         has"
    )]
    Name(String),
    /// The file at this path has no room for the change.
    #[error(
        "{} would exceed its limit of {MAX_BYTES} bytes, so nothing was changed; delete the entries of \
         revoked and expired keys from it", .0.display()
    )]
    Full(PathBuf),
    /// The system's random number generator failed.
    #[error("the system has no randomness")]
    Randomness,
}

/// The stored record of an API key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct KeyEntry {
    /// Public identifier, used in the log and to revoke the key.
    pub id: String,
    /// Human-readable name.
    pub name: String,
    /// SHA-256 of the key, in hexadecimal.
    pub sha256: String,
    /// Creation time.
    pub created_unix_s: u64,
    /// Expiry time; 0 means never.
    #[serde(default)]
    pub expires_unix_s: u64,
    /// Models that the key may use; empty means all.
    #[serde(default)]
    pub models: Vec<String>,
    /// Maximum number of requests per minute; 0 means unlimited.
    #[serde(default)]
    pub per_minute: u32,
    /// Whether it was revoked.
    #[serde(default)]
    pub revoked: bool,
    /// Whether it is an operator's, which creates keys and reads their usage, and gets no answers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub operator: bool,
}

impl KeyEntry {
    /// Whether the key is neither revoked nor expired.
    #[must_use]
    pub fn is_active(&self) -> bool {
        !self.revoked && (self.expires_unix_s == 0 || self.expires_unix_s > unix_now())
    }

    /// Returns `open`, `expired` or `revoked`.
    #[must_use]
    pub fn state(&self) -> &'static str {
        match self {
            key if key.revoked => "revoked",
            key if !key.is_active() => "expired",
            _ => "open",
        }
    }

    /// Describes the key, without its hash, for the commands and the operator's routes.
    #[must_use]
    pub fn json(&self, quotas: Quotas) -> Value {
        json!({
            "id": self.id, "name": self.name, "state": self.state(), "operator": self.operator, "models": self.models,
            "created_unix_s": self.created_unix_s, "expires_unix_s": (self.expires_unix_s > 0).then_some(self.expires_unix_s),
            "per_minute": (self.per_minute > 0).then_some(self.per_minute),
            "monthly_tokens": quotas.monthly_tokens, "monthly_proved_tokens": quotas.monthly_proved_tokens,
        })
    }
}

/// A key's limits for a calendar month in UTC. `None` means unlimited.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Quotas {
    /// The limit on prompt and completion tokens.
    pub monthly_tokens: Option<u64>,
    /// The limit on proved and compressed tokens.
    pub monthly_proved_tokens: Option<u64>,
}

#[derive(Serialize, Deserialize)]
pub(crate) struct KeyFileContent {
    format: String,
    #[serde(default)]
    keys: Vec<KeyEntry>,
    /// The quotas of prompt and completion tokens, by key id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    monthly_tokens: BTreeMap<String, u64>,
    /// Those of proved and compressed tokens.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    monthly_proved_tokens: BTreeMap<String, u64>,
}

impl KeyFileContent {
    fn lowest_format(&self) -> &'static str {
        if self.monthly_proved_tokens.is_empty() && !self.keys.iter().any(|key| key.operator) {
            FORMAT_1
        } else {
            FORMAT_2
        }
    }

    fn quotas(&self, id: &str) -> Quotas {
        Quotas {
            monthly_tokens: self.monthly_tokens.get(id).copied(),
            monthly_proved_tokens: self.monthly_proved_tokens.get(id).copied(),
        }
    }

    fn set_quotas(&mut self, id: &str, quotas: Quotas) {
        for (table, quota) in [
            (&mut self.monthly_tokens, quotas.monthly_tokens),
            (
                &mut self.monthly_proved_tokens,
                quotas.monthly_proved_tokens,
            ),
        ] {
            match quota {
                Some(quota) => table.insert(id.to_owned(), quota.min(MAX_INTEGER)),
                None => table.remove(id),
            };
        }
    }

    /// Returns the newest unrevoked key with this id or name. A buyer may have chosen the name, so one that is
    /// another key's id never counts.
    fn find(&mut self, id_or_name: &str) -> Result<&mut KeyEntry, KeysError> {
        let is_id = self.keys.iter().any(|key| key.id == id_or_name);
        let is_named = |key: &KeyEntry| id_or_name == if is_id { &key.id } else { &key.name };
        let key = (self.keys.iter_mut()).rfind(|key| !key.revoked && is_named(key));
        key.ok_or_else(|| KeysError::Unknown(id_or_name.to_owned()))
    }
}

/// The options of a new key.
#[derive(Clone, Debug, Default)]
pub struct NewKey {
    /// Human-readable name.
    pub name: String,
    /// Lifetime in seconds; `None` means until the key is revoked.
    pub ttl_s: Option<u64>,
    /// Models that the key may use; empty means all.
    pub models: Vec<String>,
    /// Maximum number of requests per minute; 0 means unlimited.
    pub per_minute: u32,
    /// Its monthly limits.
    pub quotas: Quotas,
    /// Whether it is an operator's key.
    pub is_operator: bool,
}

/// The API key file in a server's state folder.
#[derive(Clone, Debug)]
pub struct KeyFile {
    path: PathBuf,
    /// Set if the keys are read and changed in a bucket, from which servers copy them to `path`.
    shared: Option<Store>,
}

impl KeyFile {
    /// Returns the key file in this folder.
    #[must_use]
    pub fn in_folder(folder: &Path) -> Self {
        Self {
            path: folder.join(FILE_NAME),
            shared: None,
        }
    }

    pub(crate) fn in_store(folder: &Path, store: Store) -> Self {
        Self {
            shared: Some(store),
            ..Self::in_folder(folder)
        }
    }

    /// Returns the file's path.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Reads all keys. A missing file gives an empty list.
    ///
    /// # Errors
    /// The file cannot be read, or is not a key file of this format.
    pub fn read(&self) -> Result<Vec<KeyEntry>, KeysError> {
        Ok(self.read_content()?.keys)
    }

    /// Like [`Self::read`], but gives each key with its quotas.
    ///
    /// # Errors
    /// As [`Self::read`].
    pub fn read_with_quotas(&self) -> Result<Vec<(KeyEntry, Quotas)>, KeysError> {
        let content = self.read_content()?;
        let with_quotas = |key: &KeyEntry| (key.clone(), content.quotas(&key.id));
        Ok(content.keys.iter().map(with_quotas).collect())
    }

    /// Changes the quotas of the key with this id or name, and returns it with them.
    ///
    /// # Errors
    /// As [`Self::revoke`].
    pub fn change_quotas(
        &self,
        id_or_name: &str,
        change: impl Fn(Quotas) -> Quotas,
    ) -> Result<(KeyEntry, Quotas), KeysError> {
        self.update(|content| {
            let key = content.find(id_or_name)?.clone();
            let quotas = change(content.quotas(&key.id));
            content.set_quotas(&key.id, quotas);
            Ok((key, quotas))
        })
    }

    pub(crate) fn read_content(&self) -> Result<KeyFileContent, KeysError> {
        Ok(self.read_versioned()?.0)
    }

    /// Returns the keys, and the version of their object if they are shared.
    fn read_versioned(&self) -> Result<(KeyFileContent, Option<String>), KeysError> {
        if let Some(store) = &self.shared {
            let object = store.get_versioned(KEYS_OBJECT);
            let (bytes, version) = object.map_err(|error| store_error(store, &error))?;
            return Ok((self.parse(&bytes)?, Some(version)));
        }
        let content = match read_private(&self.path, MAX_BYTES)? {
            Some(bytes) => self.parse(&bytes)?,
            None => KeyFileContent {
                format: FORMAT_1.to_owned(),
                keys: Vec::new(),
                monthly_tokens: BTreeMap::new(),
                monthly_proved_tokens: BTreeMap::new(),
            },
        };
        Ok((content, None))
    }

    fn parse(&self, bytes: &[u8]) -> Result<KeyFileContent, KeysError> {
        let invalid = |reason: String| KeysError::Content {
            path: self.path.clone(),
            reason,
        };
        let text = obelysk_files::decode_text(bytes).map_err(|error| invalid(error.to_string()))?;
        let content: KeyFileContent =
            toml::from_str(&text).map_err(|error| invalid(error.message().to_owned()))?;
        if [FORMAT_1, FORMAT_2].contains(&content.format.as_str()) {
            Ok(content)
        } else {
            Err(invalid(format!("its format is {}", content.format)))
        }
    }

    /// Creates a key and returns its secret, which is not stored anywhere.
    ///
    /// # Errors
    /// The name is invalid or in use, the system has no randomness, or the file cannot be updated.
    pub fn create(&self, options: NewKey) -> Result<(String, KeyEntry), KeysError> {
        // One write, so that no server ever knows the key without its quota.
        self.update(|content| {
            let (secret, entry) = add_key(&mut content.keys, options.clone())?;
            content.set_quotas(&entry.id, options.quotas);
            Ok((secret, entry))
        })
    }

    /// Revokes a key by its id or name. A running server applies this within a second.
    ///
    /// # Errors
    /// No unrevoked key has this id or name, or the file cannot be updated.
    pub fn revoke(&self, id_or_name: &str) -> Result<KeyEntry, KeysError> {
        self.change(id_or_name, |key| {
            key.revoked = true;
            Ok(())
        })
    }

    /// Replaces a key's secret. The id stays the same, so the new secret has access to the old
    /// one's answers.
    ///
    /// # Errors
    /// As [`Self::revoke`], or the system has no randomness.
    pub fn renew(&self, id_or_name: &str) -> Result<(String, KeyEntry), KeysError> {
        let mut secret = String::new();
        let entry = self.change(id_or_name, |key| {
            secret = generate_secret()?;
            key.sha256 = hash(&secret);
            Ok(())
        })?;
        Ok((secret, entry))
    }

    /// Applies `change` to the newest unrevoked key with this id or name, under the file lock.
    fn change(
        &self,
        id_or_name: &str,
        mut change: impl FnMut(&mut KeyEntry) -> Result<(), KeysError>,
    ) -> Result<KeyEntry, KeysError> {
        self.update(|content| {
            let key = content.find(id_or_name)?;
            change(key)?;
            Ok(key.clone())
        })
    }

    /// Reads, changes and writes the keys. Shared keys are read again if another machine was faster.
    fn update<T>(
        &self,
        mut change: impl FnMut(&mut KeyFileContent) -> Result<T, KeysError>,
    ) -> Result<T, KeysError> {
        let _lock = self.lock()?;
        for _ in 0..MAX_UPDATE_TRIES {
            let (mut content, version) = self.read_versioned()?;
            let outcome = change(&mut content)?;
            content.format = content.lowest_format().to_owned();
            let text = self.encode(&content)?;
            let Some(store) = &self.shared else {
                write_private(&self.path, text.as_bytes())?;
                return Ok(outcome);
            };
            let written = store.put_if(KEYS_OBJECT, text.as_bytes(), version.as_deref());
            // A repeated request reports a conflict with its own first attempt.
            let is_stored =
                || (store.get_versioned(KEYS_OBJECT)).is_ok_and(|it| it.0 == text.as_bytes());
            if written.map_err(|error| store_error(store, &error))? || is_stored() {
                return Ok(outcome);
            }
        }
        Err(KeysError::File(IdentityError::File {
            path: self.path.display().to_string(),
            cause: "other commands keep changing the shared keys; try again".to_owned(),
        }))
    }

    /// Locks the key file, so that concurrent commands do not overwrite each other's changes.
    fn lock(&self) -> Result<FileLock, KeysError> {
        let folder = self.path.parent().unwrap_or(Path::new("."));
        private_folder(folder)?;
        let path = folder.join("keys.lock");
        FileLock::acquire(&path, Access::Umask).map_err(|error| KeysError::Content {
            path,
            reason: error.to_string(),
        })
    }

    pub(crate) fn encode(&self, content: &KeyFileContent) -> Result<String, KeysError> {
        let text = toml::to_string(content).map_err(|error| KeysError::Content {
            path: self.path.clone(),
            reason: error.to_string(),
        })?;
        // A larger file could not be read again, so the server would reject every key.
        if text.len() as u64 > MAX_BYTES {
            return Err(KeysError::Full(self.path.clone()));
        }
        Ok(text)
    }
}

/// Adds a key, and returns it with its secret.
fn add_key(keys: &mut Vec<KeyEntry>, options: NewKey) -> Result<(String, KeyEntry), KeysError> {
    let name_taken = keys
        .iter()
        .any(|key| key.name == options.name && key.is_active());
    if name_taken
        || options.name.is_empty()
        || options.name.chars().count() > MAX_NAME_CHARS
        || options.name.chars().any(char::is_control)
    {
        return Err(KeysError::Name(options.name));
    }
    let secret = generate_secret()?;
    // The id names the owner of proofs and reports, and is short enough to repeat by chance.
    let id = loop {
        let id = hex::encode(random::<4>().ok_or(KeysError::Randomness)?);
        if keys.iter().all(|key| key.id != id) {
            break id;
        }
    };
    let entry = KeyEntry {
        id,
        name: options.name,
        sha256: hash(&secret),
        created_unix_s: unix_now(),
        expires_unix_s: options
            .ttl_s
            .map_or(0, |ttl| unix_now().saturating_add(ttl).min(MAX_INTEGER)),
        models: options.models,
        per_minute: options.per_minute,
        revoked: false,
        operator: options.is_operator,
    };
    keys.push(entry.clone());
    Ok((secret, entry))
}

fn store_error(store: &Store, cause: &dyn std::fmt::Display) -> KeysError {
    KeysError::File(IdentityError::File {
        path: format!("the keys in {}", store.url()),
        cause: cause.to_string(),
    })
}

fn generate_secret() -> Result<String, KeysError> {
    Ok(format!(
        "{PREFIX}{}",
        hex::encode(random::<32>().ok_or(KeysError::Randomness)?)
    ))
}

/// Returns the hash under which a key is stored.
#[must_use]
pub fn hash(key: &str) -> String {
    hex::encode(digest(&SHA256, key.as_bytes()).as_ref())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_stored_as_hashes_and_can_be_revoked() {
        let folder = tempfile::tempdir().unwrap();
        let file = KeyFile::in_folder(&folder.path().join("new"));
        assert_eq!(file.read().unwrap(), []);
        let new_key = |name: &str| NewKey {
            name: name.to_owned(),
            ..NewKey::default()
        };
        let (secret, created) = file.create(new_key("app")).unwrap();
        assert!(secret.starts_with("obk-") && secret.len() == 68 && created.is_active());
        assert!(
            !std::fs::read_to_string(file.path())
                .unwrap()
                .contains(&secret[4..])
        );
        assert!(matches!(
            file.create(new_key("app")),
            Err(KeysError::Name(_))
        ));
        let (_, expired) = file
            .create(NewKey {
                ttl_s: Some(0),
                ..new_key("short")
            })
            .unwrap();
        assert!(!expired.is_active());
        let (new_secret, renewed) = file.renew("app").unwrap();
        assert!(
            new_secret != secret && renewed.id == created.id && renewed.sha256 == hash(&new_secret)
        );
        assert_eq!(file.revoke("app").unwrap().id, created.id);
        assert!(matches!(
            file.revoke(&created.id),
            Err(KeysError::Unknown(_))
        ));
        // The name of a revoked key can be reused.
        file.create(new_key("app")).unwrap();
        assert_eq!(
            file.read()
                .unwrap()
                .iter()
                .filter(|key| key.is_active())
                .count(),
            1
        );
        assert_eq!(
            hash("abc"),
            "ba7816bf8f01cfea414140de5dae2223b00361a396177a9cb410ff61f20015ad"
        );
    }

    #[test]
    fn a_name_does_not_capture_another_keys_id() {
        let folder = tempfile::tempdir().unwrap();
        let file = KeyFile::in_folder(&folder.path().join("state"));
        let create = |name: &str| {
            let options = NewKey {
                name: name.to_owned(),
                ..NewKey::default()
            };
            file.create(options).unwrap().1
        };
        let first = create("first");
        create(&first.id);
        assert_eq!(file.revoke(&first.id).unwrap().name, "first");
        assert!(matches!(file.renew(&first.id), Err(KeysError::Unknown(_))));
    }

    #[test]
    fn only_an_operator_or_a_quota_of_proved_tokens_needs_format_2() {
        let folder = tempfile::tempdir().unwrap();
        let file = KeyFile::in_folder(&folder.path().join("state"));
        let format = || file.read_content().unwrap().format;
        let mut options = NewKey {
            name: "buyer".to_owned(),
            ..NewKey::default()
        };
        options.quotas.monthly_proved_tokens = Some(1);
        file.create(options).unwrap();
        assert_eq!(format(), FORMAT_2);
        file.change_quotas("buyer", |_| Quotas::default()).unwrap();
        assert_eq!(format(), FORMAT_1);
        let options = NewKey {
            name: "shop".to_owned(),
            is_operator: true,
            ..NewKey::default()
        };
        file.create(options).unwrap();
        assert_eq!(format(), FORMAT_2);
    }

    #[test]
    fn a_key_that_would_make_the_file_unreadable_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let file = KeyFile::in_folder(&folder.path().join("state"));
        let large_key = |name: &str| NewKey {
            name: name.to_owned(),
            models: vec!["m".repeat(MAX_BYTES as usize / 2)],
            ..NewKey::default()
        };
        let (_, first) = file.create(large_key("first")).unwrap();
        let error = file.create(large_key("second")).unwrap_err().to_string();
        assert!(error.contains("would exceed its limit"), "{error}");
        assert!(file.read().unwrap() == [first]);
        assert!(file.revoke("first").unwrap().revoked);
    }
}
