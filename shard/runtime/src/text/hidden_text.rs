//! Supports proofs that hide the prompt or completion: reads and writes the opening file that
//! reveals the hidden tokens.

#[cfg(feature = "prover")]
use crate::Error;
#[cfg(feature = "prover")]
use obelysk_net::identity::write_private;
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::masks::Key;
use obelysk_protocol::verifier::text::TextOpening;
use serde::{Deserialize, Serialize};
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

/// Writes the opening file next to the proof, readable only by its owner, and returns its path.
#[cfg(feature = "prover")]
pub fn write(proof: &Path, opening: &TextOpening) -> Result<PathBuf, Error> {
    let file = OpeningFile {
        format: FORMAT.to_owned(),
        salt: hex::encode(opening.salt.bytes()),
        ids: opening.ids.clone(),
    };
    let path = path(proof);
    write_private(&path, &serde_json::to_vec(&file)?)?;
    Ok(path)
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
