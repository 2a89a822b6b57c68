//! Makes a state folder a replica: founds a shared state from it, or joins the one that exists.

use super::journal::ProcessId;
use super::replica::MAX_READS;
use super::store::{ObjectStore, Store, from_json, newer_release, to_json};
use super::{Replica, SharedError, import, random_id};
use crate::checkpoint::Signer;
use crate::erase::LOG_FOLDER;
use crate::id::parse_hex;
use crate::keys::KeyFile;
use crate::log::{self, DataKey, Line, Log, LogFiles, META_FILE, SHARED_FILE, SIGNING_KEY_FILE};
use crate::proofs::delete_local_files;
use crate::seed::{SEED_KEY_FILE, SeedSigner};
use obelysk_net::identity::{FolderLock, Id, private_folder, read_private_text, write_private};
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

const FORMAT: &str = "obelysk.shared/1";
/// The object that names the state in use. Writing it founds the state.
const IDENTITY_OBJECT: &str = "identity";
/// Size limit, far above that of a key or a marker.
const MAX_FILE_BYTES: u64 = 64 << 10;
/// Time in which a running server saves its position, with a wide margin.
const FOLLOW_TIMEOUT: Duration = Duration::from_secs(10);

/// The bucket of a shared state, and the file with its key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Location {
    /// `s3://BUCKET/PREFIX`.
    pub url: String,
    /// A private file with 64 hexadecimal digits.
    pub key_file: PathBuf,
}

impl Location {
    /// Returns the location of the state that a folder is a replica of, if it is one.
    ///
    /// # Errors
    /// The folder's marker cannot be read.
    pub fn of_folder(folder: &Path) -> Result<Option<Self>, SharedError> {
        Ok(Marker::read(folder)?.map(|marker| marker.location))
    }

    fn read_secret(&self) -> Result<[u8; 32], SharedError> {
        let path = self.key_file.display();
        let Some(text) = read_private_text(&self.key_file, MAX_FILE_BYTES)? else {
            return Err(SharedError::Mismatch(format!(
                "there is no file {path}: copy the key from another server, or for the first one run \
                 `(umask 077; openssl rand -hex 32 > {path})`"
            )));
        };
        let text = String::from_iter(text.split_whitespace()).to_ascii_lowercase();
        parse_hex(&text).filter(|it| *it != [0; 32]).ok_or_else(|| {
            SharedError::Mismatch(format!(
                "{path} must have 64 random hexadecimal digits, as from `openssl rand -hex 32`"
            ))
        })
    }
}

/// The file with which a folder remembers its shared state.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Marker {
    format: String,
    #[serde(flatten)]
    location: Location,
    state: Id<16>,
    /// Number of commits that the folder has for certain.
    pub(super) position: u64,
    /// The last process to have the folder.
    pub(super) process: Option<ProcessId>,
}

impl Marker {
    fn read(folder: &Path) -> Result<Option<Self>, SharedError> {
        let path = folder.join(LOG_FOLDER).join(SHARED_FILE);
        if !path.exists() {
            return Ok(None);
        }
        let marker = serde_json::from_slice(&std::fs::read(&path)?).ok();
        let marker = marker.filter(|marker: &Self| marker.format == FORMAT);
        Ok(Some(marker.ok_or(log::LogError::Format(path))?))
    }

    pub(super) fn save(&self, folder: &Path) -> Result<(), SharedError> {
        let path = folder.join(LOG_FOLDER).join(SHARED_FILE);
        Ok(write_private(&path, &to_json(self)?)?)
    }
}

#[derive(Serialize, Deserialize)]
struct IdentityObject {
    format: String,
    state: Id<16>,
    /// The sealed [`Identity`].
    sealed: String,
}

/// The files that must be the same on all servers, in hexadecimal.
#[derive(Serialize, Deserialize)]
struct Identity {
    log_meta: String,
    signing_key: String,
    seed_key: String,
}

fn decode(text: &str) -> Result<Vec<u8>, SharedError> {
    hex::decode(text).map_err(|_| newer_release())
}

/// A state folder with the bucket that it is a replica of.
pub struct SharedState {
    pub(super) folder: PathBuf,
    pub(super) store: Store,
    state: Id<16>,
    identity: Identity,
}

impl SharedState {
    /// Prepares a folder for a server. If the bucket has no state yet, this folder's log, keys and proofs
    /// move there. Otherwise the folder must have no answers, or be a replica already.
    ///
    /// # Errors
    /// The bucket fails, the key is wrong, or the folder is in use or has another log.
    pub fn join(
        folder: &Path,
        location: &Location,
        objects: &Arc<dyn ObjectStore>,
    ) -> Result<Self, SharedError> {
        let _lock = FolderLock::take(folder)?;
        let marker = Marker::read(folder)?;
        let mut imported = None;
        if marker.is_none() && objects.get(IDENTITY_OBJECT)?.is_none() {
            imported = Some(found(folder, location, objects)?);
        }
        let shared = Self::open(folder, location, objects)?;
        check_conditional_writes(&**objects, &location.url)?;
        let mut position = 0;
        if let Some(import) = imported {
            let is_founder = import.state == shared.state;
            position = if is_founder { import.position } else { 0 };
            if let Err(error) = import.store.delete_states(!is_founder) {
                tracing::warn!(%error, "cannot delete the objects of an unfinished import");
            }
        }
        if marker.is_none() {
            shared.adopt_identity(position == 0)?;
        }
        let marker = Marker {
            format: FORMAT.to_owned(),
            location: location.clone(),
            state: shared.state,
            position: marker.as_ref().map_or(position, |it| it.position),
            process: marker.and_then(|it| it.process),
        };
        marker.save(folder)?;
        // Without its key, the folder cannot be extended apart from the others.
        match std::fs::remove_file(folder.join(LOG_FOLDER).join(SIGNING_KEY_FILE)) {
            Err(error) if error.kind() == ErrorKind::NotFound => {}
            outcome => outcome?,
        }
        shared.store.copy_keys_to(folder)?;
        Ok(shared)
    }

    /// Opens the shared state of a folder, whose server may be running.
    ///
    /// # Errors
    /// The bucket fails or has another state, or the key is wrong.
    pub fn open(
        folder: &Path,
        location: &Location,
        objects: &Arc<dyn ObjectStore>,
    ) -> Result<Self, SharedError> {
        let (url, secret) = (&location.url, location.read_secret()?);
        let object = objects.get(IDENTITY_OBJECT)?;
        let object: Option<IdentityObject> = object.as_deref().map(from_json).transpose()?;
        let own_state = Marker::read(folder)?.map(|marker| marker.state);
        let Some(object) = object.filter(|it| own_state.is_none_or(|own| own == it.state)) else {
            return Err(SharedError::Mismatch(format!(
                "{} is a replica of a state that {url} does not have: check the URL and \
                 AWS_ENDPOINT_URL, or use an empty folder with --state",
                folder.display()
            )));
        };
        if object.format != FORMAT {
            return Err(newer_release());
        }
        let store = Store::new(objects.clone(), url, &secret, object.state);
        let Some(identity) = store.key().open_line(IDENTITY_OBJECT, &object.sealed) else {
            return Err(SharedError::Mismatch(format!(
                "{} is not the key of {url}: copy it from a server that shares that state",
                location.key_file.display()
            )));
        };
        Ok(Self {
            folder: folder.to_owned(),
            store,
            state: object.state,
            identity: from_json(identity.as_bytes())?,
        })
    }

    fn signer(&self) -> Result<Signer, SharedError> {
        Signer::open(&decode(&self.identity.signing_key)?).ok_or_else(newer_release)
    }

    /// Returns whether the shared log begins with all of the folder's.
    fn continues_own_log(&self) -> Result<bool, SharedError> {
        let own = log::chain(&self.folder.join(LOG_FOLDER))?;
        let mut own = own.iter().map(|(_, hash)| *hash).peekable();
        let mut position = 0;
        while own.peek().is_some() {
            let commits = self.store.read_from(position, MAX_READS)?;
            position += commits.len() as u64;
            let entries = commits.iter().flat_map(|it| &it.events);
            let hashes = entries.filter_map(|it| Some(log::leaf(&it.answer()?.line)));
            if commits.is_empty() || hashes.zip(&mut own).any(|(shared, own)| shared != own) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Gives the folder the shared identity, unless its own log has other answers. Then it stays as it is.
    fn adopt_identity(&self, is_joining: bool) -> Result<(), SharedError> {
        let log_folder = self.folder.join(LOG_FOLDER);
        let has_answers =
            log_folder.join(META_FILE).exists() && !log::chain(&log_folder)?.is_empty();
        let is_used = has_answers || log::checkpoint(&log_folder)?.is_some();
        if is_used
            && (log::key(&log_folder)?.as_ref() != Some(self.signer()?.key())
                || is_joining && !self.continues_own_log()?)
        {
            return Err(SharedError::Mismatch(format!(
                "{} has a log of its own, and {} has another. Two logs cannot be merged: use an empty \
                 folder with --state, or share this log under another prefix",
                self.folder.display(),
                self.store.url()
            )));
        }
        private_folder(&log_folder)?;
        write_private(
            &log_folder.join(META_FILE),
            &decode(&self.identity.log_meta)?,
        )?;
        let seed_key = decode(&self.identity.seed_key)?;
        Ok(write_private(&self.folder.join(SEED_KEY_FILE), &seed_key)?)
    }

    /// Returns the API keys of all servers.
    #[must_use]
    pub fn keys(&self) -> KeyFile {
        KeyFile::in_store(&self.folder, self.store.clone())
    }

    fn marker(&self) -> Result<Marker, SharedError> {
        let missing = || log::LogError::Format(self.folder.join(LOG_FOLDER).join(SHARED_FILE));
        Ok(Marker::read(&self.folder)?.ok_or_else(missing)?)
    }

    /// Brings the folder up to date. The caller holds its lock, and needs `key` only to append answers.
    pub(super) fn replica(&self, key: Option<DataKey>) -> Result<Arc<Replica>, SharedError> {
        let (files, _) = LogFiles::open(&self.folder.join(LOG_FOLDER), key, self.signer()?)?;
        let replica = Replica::open(self.store.clone(), &self.folder, files, self.marker()?)?;
        // Only now is it certain that the folder's log is the one whose proofs the bucket has.
        delete_local_files(&self.folder)?;
        Ok(replica)
    }

    /// Opens the log for a server that holds the folder's lock, and returns it with all its lines.
    pub(crate) fn open_log(&self, key: Option<&DataKey>) -> Result<OpenLog, SharedError> {
        let log_folder = self.folder.join(LOG_FOLDER);
        let replica = self.replica(log::require_key(&log_folder, key)?.cloned())?;
        Ok(OpenLog {
            log: Log::start(replica.files.clone(), replica.clone()),
            lines: log::chain(&log_folder)?,
            replica: Some(replica),
        })
    }

    /// Returns once the folder has all that was committed before this call, so that it can be read like a
    /// single server's. If its server is running, that does the work.
    ///
    /// # Errors
    /// The bucket fails, or the running server does not follow it.
    pub fn update_folder(&self) -> Result<(), SharedError> {
        self.store.copy_keys_to(&self.folder)?;
        if let Ok(_lock) = FolderLock::take(&self.folder) {
            return self.replica(None).map(drop);
        }
        let deadline = Instant::now() + FOLLOW_TIMEOUT;
        let start = self.marker()?.position;
        let mut end = start;
        while !self.store.read_from(end, 1)?.is_empty() {
            end += (end - start).max(1);
        }
        // The journal ended before `end`, so it suffices to reach that, or wherever it ends now.
        while Instant::now() < deadline {
            let position = self.marker()?.position;
            if position >= end || self.store.read_from(position, 1)?.is_empty() {
                return Ok(());
            }
            std::thread::sleep(Duration::from_millis(100));
        }
        Err(SharedError::Mismatch(format!(
            "the server of {} is behind the others: see its log, or use another server's folder",
            self.folder.display()
        )))
    }
}

/// A server's log with all its lines.
pub(crate) struct OpenLog {
    pub(crate) log: Log,
    pub(crate) lines: Vec<(Line, Digest)>,
    /// Set if the log is shared.
    pub(crate) replica: Option<Arc<Replica>>,
}

/// A state that was uploaded, and offered as the bucket's.
struct Import {
    store: Store,
    state: Id<16>,
    position: u64,
}

/// Uploads a folder under a new id, and then names it in the identity, unless another server was faster.
/// Nobody can append to the log before all of it is there.
fn found(
    folder: &Path,
    location: &Location,
    objects: &Arc<dyn ObjectStore>,
) -> Result<Import, SharedError> {
    let state = random_id()?;
    let store = Store::new(
        objects.clone(),
        &location.url,
        &location.read_secret()?,
        state,
    );
    // A bucket that cannot decide a race is refused before it gets anything.
    let probe = format!("probe-{state}");
    objects.put(&probe, Vec::new())?;
    let checked = check_object(&**objects, &location.url, &probe, Vec::new());
    objects.delete(&probe).map_err(Into::into).and(checked)?;

    let log_folder = folder.join(LOG_FOLDER);
    private_folder(&log_folder)?;
    log::check_or_create_meta(&log_folder.join(META_FILE))?;
    SeedSigner::open(folder)?;
    let identity = Identity {
        log_meta: hex::encode(std::fs::read(log_folder.join(META_FILE))?),
        signing_key: hex::encode(log::load_or_create_signer(&log_folder)?.1),
        seed_key: hex::encode(std::fs::read(folder.join(SEED_KEY_FILE))?),
    };
    let position = import::upload(&store, folder)?;
    let identity = serde_json::json!(identity).to_string();
    let object = IdentityObject {
        format: FORMAT.to_owned(),
        state,
        sealed: store.key().seal_line(IDENTITY_OBJECT, &identity)?,
    };
    objects.put_if(IDENTITY_OBJECT, to_json(&object)?, None)?;
    Ok(Import {
        store,
        state,
        position,
    })
}

fn check_conditional_writes(objects: &dyn ObjectStore, url: &str) -> Result<(), SharedError> {
    let content = objects.get(IDENTITY_OBJECT)?;
    content.map_or(Ok(()), |it| check_object(objects, url, IDENTITY_OBJECT, it))
}

/// Makes two writes that the bucket must refuse. They have the object's content, and so change nothing.
fn check_object(
    objects: &dyn ObjectStore,
    url: &str,
    name: &str,
    content: Vec<u8>,
) -> Result<(), SharedError> {
    if objects.put_if(name, content.clone(), None)?
        || objects.put_if(name, content, Some("\"0\""))?
    {
        return Err(SharedError::Mismatch(format!(
            "the server of {url} ignores If-None-Match or If-Match in writes, so two servers could sign \
             different logs: use one with conditional writes"
        )));
    }
    Ok(())
}
