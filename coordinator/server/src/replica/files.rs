//! Reads and writes the files in a coordinator's state folder, which show whether the coordinator
//! is standalone, joining or a Raft member.

use std::fs;
use std::path::{Path, PathBuf};

use obelysk_coordinator_raft::member::Member;
use obelysk_net::identity::{
    Credential, Id, IdentityError, MAX_CREDENTIAL_BYTES, NodeKey, private_folder, read_private,
    read_private_text, write_private,
};

use super::ReplicaError;

/// The key and certificate that this coordinator presents to other coordinators.
pub(crate) const CREDENTIAL_FILE: &str = "peer.toml";
/// The key alone, until there is a certificate.
pub(crate) const KEY_FILE: &str = "peer.key";
/// The replicated log.
pub(crate) const LOG_DIR: &str = "raft";
/// Marker written before the log is started, so that a lost log is not mistaken for one that never
/// existed.
pub(crate) const LOG_MARKER_FILE: &str = "raft.begun";
/// The seed peers: the coordinators whose messages are accepted until there is a log.
pub(crate) const SEEDS_FILE: &str = "peer.seeds";
/// The log of a standalone coordinator.
pub(crate) const STANDALONE_LOG: &str = "ledger";
/// The standalone log is moved here once the Raft log has replaced it. It contains the authority's
/// key, and may be deleted.
const RETIRED_LOG: &str = "ledger.moved";
/// Maximum size of a key file. An elliptic-curve key in PKCS #8 is under 200 bytes.
const MAX_KEY_BYTES: u64 = 4096;

/// Returns whether the folder belongs to a past, current or joining member of a replicated group of
/// coordinators.
#[must_use]
pub fn is_replica(state_dir: &Path) -> bool {
    [CREDENTIAL_FILE, KEY_FILE, LOG_DIR, LOG_MARKER_FILE]
        .iter()
        .any(|name| state_dir.join(name).exists())
}

/// Returns whether the folder holds a standalone coordinator's log, or no coordinator state at all.
pub(super) fn is_standalone(state_dir: &Path) -> bool {
    state_dir.join(STANDALONE_LOG).exists() || !is_replica(state_dir)
}

pub(crate) fn has_log(state_dir: &Path) -> bool {
    fs::read_dir(state_dir.join(LOG_DIR)).is_ok_and(|mut files| files.next().is_some())
}

/// Returns the coordinators that a joining member accepts until the log provides the membership.
pub(super) fn load_seeds(state_dir: &Path) -> Vec<Member> {
    let text = fs::read_to_string(state_dir.join(SEEDS_FILE)).unwrap_or_default();
    let member = |line: &str| {
        let mut fields = line.split(' ').map(str::to_owned);
        let key: Id<32> = fields.next()?.parse().ok()?;
        Some(Member {
            key: key.0,
            peer: fields.next()?,
            service: fields.next()?,
        })
        .filter(|member| member.check().is_ok())
    };
    text.lines().filter_map(member).collect()
}

pub(super) fn save_seeds(state_dir: &Path, seeds: &[Member]) -> Result<(), ReplicaError> {
    let line = |member: &Member| format!("{} {} {}\n", Id(member.key), member.peer, member.service);
    Ok(write_private(
        &state_dir.join(SEEDS_FILE),
        seeds.iter().map(line).collect::<String>().as_bytes(),
    )?)
}

/// Returns whether a log was ever started. If not, this key has made no Raft promises.
pub(super) fn log_was_started(state_dir: &Path) -> bool {
    state_dir.join(LOG_MARKER_FILE).exists()
}

/// Creates the log folder if needed, records that a log has been started, and returns the folder's
/// path.
pub(super) fn prepare_log_folder(state_dir: &Path) -> Result<PathBuf, ReplicaError> {
    let path = state_dir.join(LOG_DIR);
    private_folder(&path)?;
    if !log_was_started(state_dir) {
        write_private(&state_dir.join(LOG_MARKER_FILE), b"")?;
    }
    Ok(path)
}

/// Moves the standalone log aside, so that it is no longer used.
pub(super) fn retire_standalone_log(state_dir: &Path) -> Result<(), ReplicaError> {
    let from = state_dir.join(STANDALONE_LOG);
    let to = state_dir.join(RETIRED_LOG);
    let disk_error = |e: std::io::Error| ReplicaError::Disk {
        path: from.display().to_string(),
        cause: e.to_string(),
    };
    if to.exists() {
        fs::remove_dir_all(&to).map_err(disk_error)?;
    }
    if from.exists() {
        obelysk_files::rename(&from, &to).map_err(disk_error)
    } else {
        Ok(())
    }
}

pub(crate) fn load_credential(state_dir: &Path) -> Result<Option<Credential>, ReplicaError> {
    let path = state_dir.join(CREDENTIAL_FILE);
    let Some(text) = read_private_text(&path, MAX_CREDENTIAL_BYTES)? else {
        return Ok(None);
    };
    let file_error = |cause: String| IdentityError::File {
        path: path.display().to_string(),
        cause,
    };
    let damaged = "is damaged; restore it, or remove this coordinator from the cluster and join \
                   again with an empty folder";
    let credential = Credential::from_text(&text).map_err(|_| file_error(damaged.to_owned()))?;
    Ok(Some(credential))
}

pub(super) fn save_credential(
    state_dir: &Path,
    credential: &Credential,
) -> Result<(), ReplicaError> {
    private_folder(state_dir)?;
    write_private(
        &state_dir.join(CREDENTIAL_FILE),
        credential.to_text()?.as_bytes(),
    )?;
    // The key is now part of the credential file.
    let _ = fs::remove_file(state_dir.join(KEY_FILE));
    Ok(())
}

/// Returns the folder's key, generating one if needed. A new key is saved before it is sent
/// anywhere, so a lost response can be retried with the same key.
pub(super) fn load_or_create_key(state_dir: &Path) -> Result<NodeKey, ReplicaError> {
    if let Some(credential) = load_credential(state_dir)? {
        return Ok(credential.key);
    }
    private_folder(state_dir)?;
    let path = state_dir.join(KEY_FILE);
    if let Some(bytes) = read_private(&path, MAX_KEY_BYTES)? {
        return Ok(NodeKey::from_pkcs8(&bytes)?);
    }
    let key = NodeKey::generate()?;
    write_private(&path, &key.to_pkcs8())?;
    Ok(key)
}
