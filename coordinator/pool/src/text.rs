//! Provides text helpers: decoding files in the encodings that editors use, and sanitising
//! untrusted text for display.

use crate::PoolError;
use obelysk_starknet::account::read_secret;
use std::path::Path;
use zeroize::Zeroizing;

/// Decodes UTF-8 or UTF-16 text. The encoding is taken from the byte-order mark or, without one,
/// from the zero byte that UTF-16 has next to an initial ASCII character. Invalid sequences become
/// U+FFFD.
pub fn decode(bytes: &[u8]) -> String {
    let decode_utf16 = |bytes: &[u8], to_unit: fn([u8; 2]) -> u16| {
        let units = bytes.as_chunks().0.iter().map(|pair| to_unit(*pair));
        char::decode_utf16(units)
            .map(|decoded| decoded.unwrap_or(char::REPLACEMENT_CHARACTER))
            .collect()
    };
    match bytes {
        [0xef, 0xbb, 0xbf, text @ ..] => String::from_utf8_lossy(text).into_owned(),
        [0xff, 0xfe, text @ ..] => decode_utf16(text, u16::from_le_bytes),
        [0xfe, 0xff, text @ ..] => decode_utf16(text, u16::from_be_bytes),
        [1..=255, 0, ..] => decode_utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => decode_utf16(bytes, u16::from_be_bytes),
        _ => String::from_utf8_lossy(bytes).into_owned(),
    }
}

/// Reads a text file that must be readable only by its owner, and removes trailing line breaks.
pub fn read_secret_file(path: &Path) -> Result<Zeroizing<String>, PoolError> {
    let text = Zeroizing::new(decode(&read_secret(path)?));
    if text.contains(char::REPLACEMENT_CHARACTER) {
        return Err(PoolError::Input(format!(
            "{} is neither UTF-8 nor UTF-16: save it as UTF-8",
            path.display()
        )));
    }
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
pub fn pluralise(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
