//! Supports proofs that hide the prompt or completion: reads and writes the opening file that
//! reveals the hidden tokens.

#[cfg(feature = "prover")]
use crate::Error;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::masks::Key;
use obelysk_protocol::verifier::text::TextOpening;
use serde::{Deserialize, Serialize};
#[cfg(feature = "prover")]
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

/// The format name in an opening file.
pub const FORMAT: &str = "obelysk.opening/1";

/// The JSON contents of an opening file: the hidden token ids and their salt in hexadecimal.
#[derive(Serialize, Deserialize)]
struct OpeningFile {
    format: String,
    salt: String,
    ids: Vec<u32>,
}

/// Returns the opening file of a proof file.
pub fn path(proof: &Path) -> PathBuf {
    proof.with_added_extension("opening")
}

/// Checks that a proof with hidden text can be saved under this name.
///
/// # Errors
/// An opening file is there already. It cannot be made again, so it is never replaced.
#[cfg(feature = "prover")]
pub fn check_unused(proof: &Path) -> Result<(), Error> {
    let path = path(proof);
    if path.symlink_metadata().is_err() {
        return Ok(());
    }
    let text = "it is the only opening of an earlier proof; give this proof another name, or \
                remove that file";
    let error = io::Error::new(io::ErrorKind::AlreadyExists, text);
    Err(Error::Write(path, error))
}

/// Writes the opening file next to the proof, readable only by its owner, and returns its path.
///
/// # Errors
/// The file cannot be written, or has another proof's opening.
#[cfg(feature = "prover")]
pub fn write(proof: &Path, opening: &TextOpening) -> Result<PathBuf, Error> {
    let file = OpeningFile {
        format: FORMAT.to_owned(),
        salt: hex::encode(opening.salt.bytes()),
        ids: opening.ids.clone(),
    };
    let path = path(proof);
    let bytes = serde_json::to_vec(&file)?;
    if std::fs::read(&path).is_ok_and(|stored| stored == bytes) {
        return Ok(path);
    }
    if let Err(error) = create_private(&path, &bytes) {
        if error.kind() == io::ErrorKind::AlreadyExists {
            check_unused(proof)?;
        }
        return Err(Error::Write(path, error));
    }
    Ok(path)
}

/// Creates a file with mode 0600 atomically and durably. Of several processes, only one succeeds.
#[cfg(feature = "prover")]
fn create_private(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let absolute = std::path::absolute(path)?;
    let mut file = tempfile::NamedTempFile::new_in(absolute.parent().unwrap_or(&absolute))?;
    file.write_all(bytes)?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)?;
    obelysk_files::sync_parent(path)
}

/// Parses the contents of an opening file. There is no error message, because it could quote the
/// hidden text.
pub fn parse(text: &str) -> Option<TextOpening> {
    let file: OpeningFile = serde_json::from_str(text).ok()?;
    let mut salt = [0; 32];
    hex::decode_to_slice(&file.salt, &mut salt).ok()?;
    (file.format == FORMAT).then(|| TextOpening {
        salt: Key::new(salt),
        ids: file.ids,
    })
}

/// Returns whether the statement hides any token of this prompt or completion.
pub fn is_hidden(ids: &[u32]) -> bool {
    ids.contains(&HIDDEN_ID)
}
