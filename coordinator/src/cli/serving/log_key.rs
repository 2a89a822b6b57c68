//! Creates and unlocks the data key of a log that is encrypted at rest. The log keeps that key as
//! an age file, so only the holder of the age key can read texts and proofs.

use super::home_key;
use crate::cli::common::encryption::{Key, decrypt_bytes, encrypt_bytes};
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::log_append::LOG_FOLDER;
use crate::cli::common::output::Out;
use obelysk_endpoint::log::{self, DataKey};
use obelysk_net::identity::FolderLock;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

/// Returns the path of the age key: the value of `--identity`, or else the home folder's key.
pub(crate) fn key_file(home: &Home, identity: Option<&Path>) -> PathBuf {
    identity.map_or_else(|| home_key::path(home), Path::to_owned)
}

/// Returns the data key of the log in a state folder, or `None` if the log is not encrypted.
///
/// # Errors
/// The age key is missing, or is not the log's.
pub(crate) fn unlock(
    home: &Home,
    state: &Path,
    identity: Option<&Path>,
) -> Result<Option<DataKey>, Failure> {
    let folder = state.join(LOG_FOLDER);
    let Some(wrapped_key) = log::wrapped_key(&folder)? else {
        return Ok(None);
    };
    let name = format!("the log in {}", folder.display());
    let path = key_file(home, identity);
    if !path.exists() {
        return Err(Failure::input(format!(
            "{name} is encrypted, and there is no file {}: give its key with --identity FILE",
            path.display()
        )));
    }
    let secret = decrypt_bytes(wrapped_key.as_bytes(), &Key::from_file(&path)?, &name)?;
    let secret = secret.as_slice().try_into().map_err(|_| {
        Failure::input(format!(
            "{name} has a damaged key: restore its meta.json from a backup"
        ))
    })?;
    Ok(Some(DataKey::new(secret)))
}

/// Creates an encrypted log in a state folder, unless it already has one.
///
/// # Errors
/// The folder is in use or has a plain log, or the age key cannot be read.
pub(crate) fn ensure_encrypted(
    out: &Out,
    home: &Home,
    state: &Path,
    identity: Option<&Path>,
) -> Result<(), Failure> {
    let _lock = FolderLock::take(state)?;
    let folder = state.join(LOG_FOLDER);
    if log::wrapped_key(&folder)?.is_some() {
        return Ok(());
    }
    let age_key = match identity {
        Some(path) => Key::from_file(path)?,
        None => home_key::read_or_create(out, home)?,
    };
    let secret = obelysk_endpoint::random::<32>().map(Zeroizing::new);
    let secret = secret.ok_or_else(|| Failure::input("the system has no randomness for a key"))?;
    let wrapped_key = String::from_utf8(encrypt_bytes(&*secret, &age_key.recipients()?, true)?)?;
    Ok(log::create_encrypted(
        &folder,
        &DataKey::new(&secret),
        wrapped_key,
    )?)
}
