//! Decodes the text files that people save: settings, batches, keys and tokens.

use std::borrow::Cow;
use std::io;
use std::path::Path;

/// The reason why bytes are not text. It never quotes them, because they may be a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line} is neither UTF-8 nor UTF-16 with a byte order mark: save the file as UTF-8")]
pub struct TextError {
    /// The first line with a NUL or an invalid sequence, counted from 1.
    pub line: usize,
}

/// Decodes UTF-8, or the encoding that a byte order mark names, and removes that mark. Nothing is
/// guessed or replaced, because a changed prompt or password would go unnoticed.
///
/// # Errors
/// The bytes are invalid, or have a NUL, as UTF-32, UTF-16 without a mark and binary files do.
pub fn decode_text(bytes: &[u8]) -> Result<Cow<'_, str>, TextError> {
    let (text, _, has_errors) = encoding_rs::UTF_8.decode(bytes);
    let is_fault = |letter| letter == '\0' || (has_errors && letter == char::REPLACEMENT_CHARACTER);
    match text.find(is_fault) {
        Some(offset) => Err(TextError {
            line: 1 + text[..offset].matches('\n').count(),
        }),
        None => Ok(text),
    }
}

/// Reads a file with [`decode_text`].
///
/// # Errors
/// The file cannot be read, or is not text.
pub fn read_text(path: &Path) -> io::Result<String> {
    let bytes = std::fs::read(path)?;
    let text = decode_text(&bytes).map(Cow::into_owned);
    text.map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn utf16(text: &str, to_bytes: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(to_bytes).collect()
    }

    #[test]
    fn a_mark_selects_the_encoding_and_is_removed() {
        for text in ["", "é 🙂\r\n\u{fffd}\u{feff}", "中文"] {
            let marked = format!("\u{feff}{text}");
            for bytes in [
                text.as_bytes(),
                marked.as_bytes(),
                &utf16(&marked, u16::to_le_bytes),
                &utf16(&marked, u16::to_be_bytes),
            ] {
                assert_eq!(decode_text(bytes).as_deref(), Ok(text), "{bytes:?}");
            }
        }
    }

    #[test]
    fn any_other_bytes_are_refused_with_their_line() {
        for (bytes, line) in [
            (&b"a\r\nb\nAndr\xe9\n"[..], 3),
            (b"\xef\xbb\xbfa\n\xc3", 2),
            (&utf16("Hi", u16::to_le_bytes), 1),
            (&utf16("Hi", u16::to_be_bytes), 1),
            // Half a code unit, a lone surrogate, and UTF-32.
            (b"\xff\xfe\n\0A", 2),
            (b"\xff\xfe\x00\xd8", 1),
            (b"\xff\xfe\0\0A\0\0\0", 1),
        ] {
            assert_eq!(decode_text(bytes), Err(TextError { line }), "{bytes:?}");
        }
    }
}
