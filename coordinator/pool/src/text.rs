//! Provides text helpers: reading secret files, and sanitising untrusted text for display.

use crate::PoolError;
use obelysk_starknet::account::read_secret;
use std::path::Path;
use zeroize::Zeroizing;

/// Reads a text file that must be readable only by its owner, and removes trailing line breaks.
pub(crate) fn read_secret_file(path: &Path) -> Result<Zeroizing<String>, PoolError> {
    let bytes = read_secret(path)?;
    let text = obelysk_files::decode_text(&bytes)
        .map_err(|error| PoolError::Input(format!("{}: {error}", path.display())))?;
    let text = Zeroizing::new(text.into_owned());
    Ok(Zeroizing::new(
        text.trim_end_matches(['\r', '\n']).to_owned(),
    ))
}

/// Truncates text to `max_chars` characters and replaces control characters, so that it is safe to
/// print to a terminal.
pub fn sanitise(text: &str, max_chars: usize) -> String {
    text.chars()
        .take(max_chars)
        .map(|c| if c.is_control() { ' ' } else { c })
        .collect()
}

/// Formats a count with its noun: "1 note", "2 notes".
pub(crate) fn pluralise(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
