//! Reads a log from the start and checks that every line follows the previous one. A last line
//! without a newline is left over from a crash, and is dropped.
//!
//! Each answer has a line in the hash chain, with its format version `v` and entry number `n`, and
//! a body with its texts and token ids in a separate file.

use super::encryption::{DataKey, body_context, require_key};
use super::line::{Body, Line, VERSION, VERSION_DECODING, VERSION_DERIVED_SEED, body_hash, leaf};
use super::requester::requester_of;
use super::{AnswerDecoding, BODIES_PER_FILE, CHAIN_FILE, Entry, LogError, StoredEntry, body_file};
use crate::scope::Requester;
use obelysk_protocol::transcript::Digest;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{BufRead as _, BufReader, ErrorKind, Read, Seek, SeekFrom};
use std::path::Path;

/// The verified lines of a log.
pub struct Chain {
    /// All lines with their hashes.
    pub lines: Vec<(Line, Digest)>,
    /// Total length in bytes of the complete lines.
    pub length: u64,
}

/// The lines of a file, each with its end offset.
type Lines = Vec<(String, u64)>;

/// Reads all newline-terminated lines of a file. A missing file gives an empty list.
pub(crate) fn complete_lines(path: &Path) -> Result<Lines, LogError> {
    let file_error = |source| LogError::File {
        path: path.to_owned(),
        source,
    };
    let file = match File::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        file => file.map_err(file_error)?,
    };
    let mut reader = BufReader::new(file);
    let mut lines = Vec::new();
    let mut offset = 0;
    loop {
        let mut line = Vec::new();
        let read = reader.read_until(b'\n', &mut line).map_err(file_error)?;
        if line.pop() != Some(b'\n') {
            return Ok(lines);
        }
        offset += read as u64;
        // Invalid UTF-8 is caught later, when the line is parsed as JSON.
        lines.push((String::from_utf8_lossy(&line).into_owned(), offset));
    }
}

/// Reads and verifies the chain, whose first line must have the number `first_number`.
///
/// # Errors
/// Names the first invalid line.
pub fn read(folder: &Path, first_number: u64) -> Result<Chain, LogError> {
    let path = folder.join(CHAIN_FILE);
    let mut previous_hash = None;
    let mut chain = Chain {
        lines: Vec::new(),
        length: 0,
    };
    for (number, (text, end)) in (first_number..).zip(complete_lines(&path)?) {
        let damaged = |what| LogError::Line {
            path: path.clone(),
            number,
            what,
        };
        let line: Line =
            serde_json::from_str(&text).map_err(|_| damaged("it is not a valid log line"))?;
        if ![VERSION, VERSION_DERIVED_SEED, VERSION_DECODING].contains(&line.v) {
            return Err(damaged("a newer release wrote it"));
        }
        // In an excerpt, the predecessor of the first line is not available to compare.
        let follows_previous = previous_hash.map_or(
            first_number > 0 || line.prev == hex::encode([0; 32]),
            |last: Digest| line.prev == hex::encode(last),
        );
        if line.n != number || !follows_previous {
            return Err(damaged("it does not follow the line before"));
        }
        let hash = leaf(&text);
        previous_hash = Some(hash);
        chain.lines.push((line, hash));
        chain.length = end;
    }
    Ok(chain)
}

/// Reads the line of one entry, and only a few of the others.
///
/// # Errors
/// The line is missing or changed.
pub fn line_of(folder: &Path, entry: Entry) -> Result<Line, LogError> {
    let path = folder.join(CHAIN_FILE);
    let text = File::open(&path).and_then(|file| find_line(file, entry.number));
    let text = text.map_err(|source| LogError::File { path, source })?;
    text.filter(|text| leaf(text) == entry.hash)
        .and_then(|text| serde_json::from_str(&text).ok())
        .ok_or(LogError::Changed {
            number: entry.number,
        })
}

/// Returns the last line whose entry number is at most `number`, by binary search.
fn find_line(file: impl Read + Seek, number: u64) -> std::io::Result<Option<String>> {
    let mut reader = BufReader::new(file);
    // That line starts in `low..high`, and some line starts at `low`.
    let mut low = 0;
    let mut high = reader.seek(SeekFrom::End(0))?;
    while low + 1 < high {
        let middle = low.midpoint(high);
        let start = reader.seek(SeekFrom::Start(middle - 1))? + reader.skip_until(b'\n')? as u64;
        let mut text = Vec::new();
        reader.read_until(b'\n', &mut text)?;
        // The last line may be incomplete, and then counts as a later one.
        if serde_json::from_slice(&text).is_ok_and(|line: Line| line.n <= number) {
            low = start;
        } else {
            high = middle;
        }
    }
    reader.seek(SeekFrom::Start(low))?;
    reader.lines().next().transpose()
}

/// Returns the length in bytes of the committed bodies in the newest body file, for a log of
/// `line_count` lines.
pub(crate) fn bodies_length(folder: &Path, line_count: u64) -> Result<u64, LogError> {
    let bodies_in_file = usize::try_from(line_count % BODIES_PER_FILE).unwrap_or(usize::MAX);
    let lines = complete_lines(&body_file(folder, line_count))?;
    match bodies_in_file.checked_sub(1) {
        None => Ok(0),
        Some(last) => lines.get(last).map(|(_, end)| *end).ok_or(LogError::Body {
            number: line_count - 1,
        }),
    }
}

/// Returns the plaintext of a stored body. One that does not decrypt, because it was erased or
/// changed, is empty and so matches no hash.
fn decrypt_body<'t>(key: Option<&DataKey>, number: u64, stored: &'t str) -> Cow<'t, str> {
    match key {
        Some(key) => key
            .open_line(&body_context(number), stored)
            .unwrap_or_default()
            .into(),
        None => stored.into(),
    }
}

/// Verifies the body of each of these lines and passes it to `visit`, in order.
///
/// # Errors
/// A body is missing or changed.
pub(crate) fn for_each_body<'l>(
    folder: &Path,
    key: Option<&DataKey>,
    lines: impl Iterator<Item = &'l Line>,
    mut visit: impl FnMut(&'l Line, &str),
) -> Result<(), LogError> {
    let key = require_key(folder, key)?;
    let mut current_file: Option<(u64, Lines)> = None;
    for line in lines {
        let file = line.n / BODIES_PER_FILE;
        if current_file
            .as_ref()
            .is_none_or(|(number, _)| *number != file)
        {
            current_file = Some((file, complete_lines(&body_file(folder, line.n))?));
        }
        let index = usize::try_from(line.n % BODIES_PER_FILE).unwrap_or(usize::MAX);
        let text = current_file
            .as_ref()
            .and_then(|(_, texts)| texts.get(index))
            .map(|(stored, _)| decrypt_body(key, line.n, stored))
            .filter(|text| body_hash(text) == line.body);
        visit(line, &text.ok_or(LogError::Body { number: line.n })?);
    }
    Ok(())
}

/// Reads and verifies the bodies of these lines.
///
/// # Errors
/// A body is missing or changed.
pub fn bodies<'l>(
    folder: &Path,
    lines: impl Iterator<Item = &'l Line>,
) -> Result<BTreeMap<u64, Body>, LogError> {
    bodies_with_key(folder, None, lines)
}

/// As [`bodies`], with the key if the log is encrypted.
pub(crate) fn bodies_with_key<'l>(
    folder: &Path,
    key: Option<&DataKey>,
    lines: impl Iterator<Item = &'l Line>,
) -> Result<BTreeMap<u64, Body>, LogError> {
    let bodies = whole_bodies(folder, key, lines)?.into_iter();
    Ok(bodies.map(|(number, whole)| (number, whole.body)).collect())
}

/// A body, with the keys that [`Body`] lacks and a proof depends on.
pub struct WholeBody {
    pub body: Body,
    pub decoding: AnswerDecoding,
    pub requester: Requester,
}

impl WholeBody {
    fn parse(line: &Line, text: &str) -> serde_json::Result<Self> {
        let body = serde_json::from_str(text)?;
        Ok(Self {
            decoding: super::decoding_of(line.v, text)?,
            requester: requester_of(line, &body, text)?,
            body,
        })
    }

    /// Reads a body as its file has it. Returns `None` if it is erased or changed.
    pub(crate) fn of_stored(key: Option<&DataKey>, line: &Line, stored: &str) -> Option<Self> {
        let text = Some(decrypt_body(key, line.n, stored)).filter(|it| body_hash(it) == line.body);
        Self::parse(line, &text?).ok()
    }
}

/// Passes every entry to `visit` as the files have it, in order.
///
/// # Errors
/// A body is missing, or `visit` fails.
pub(crate) fn for_each_stored<E: From<LogError>>(
    folder: &Path,
    mut visit: impl FnMut(StoredEntry) -> Result<(), E>,
) -> Result<(), E> {
    let mut bodies = Vec::new().into_iter();
    for (number, (line, _)) in (0..).zip(complete_lines(&folder.join(CHAIN_FILE))?) {
        if number % BODIES_PER_FILE == 0 {
            bodies = complete_lines(&body_file(folder, number))?.into_iter();
        }
        let (body, _) = bodies.next().ok_or(LogError::Changed { number })?;
        visit(StoredEntry { line, body })?;
    }
    Ok(())
}

/// As [`bodies_with_key`], with the decoding and the requester of each answer.
pub(crate) fn whole_bodies<'l>(
    folder: &Path,
    key: Option<&DataKey>,
    lines: impl Iterator<Item = &'l Line>,
) -> Result<BTreeMap<u64, WholeBody>, LogError> {
    let mut parsed = Vec::new();
    for_each_body(folder, key, lines, |line, text| {
        parsed.push((line.n, WholeBody::parse(line, text)))
    })?;
    parsed
        .into_iter()
        .map(|(number, body)| Ok((number, body.map_err(|_| LogError::Body { number })?)))
        .collect()
}

/// Returns the raw line and body of each of these answers.
///
/// # Errors
/// A line or body is missing.
pub fn texts(
    folder: &Path,
    numbers: BTreeSet<u64>,
) -> Result<BTreeMap<u64, (String, String)>, LogError> {
    texts_with_key(folder, None, numbers)
}

/// As [`texts`], with the key if the log is encrypted.
pub(crate) fn texts_with_key(
    folder: &Path,
    key: Option<&DataKey>,
    numbers: BTreeSet<u64>,
) -> Result<BTreeMap<u64, (String, String)>, LogError> {
    let key = require_key(folder, key)?;
    let lines = complete_lines(&folder.join(CHAIN_FILE))?;
    let mut out = BTreeMap::new();
    let mut current_file = None::<(u64, Lines)>;
    for number in numbers {
        let file = number / BODIES_PER_FILE;
        if current_file
            .as_ref()
            .is_none_or(|(other, _)| *other != file)
        {
            current_file = Some((file, complete_lines(&body_file(folder, number))?));
        }
        let line = lines.get(usize::try_from(number).unwrap_or(usize::MAX));
        let body = current_file.as_ref().and_then(|(_, texts)| {
            texts.get(usize::try_from(number % BODIES_PER_FILE).unwrap_or(usize::MAX))
        });
        let ((line, _), (body, _)) = line.zip(body).ok_or(LogError::Changed { number })?;
        let body = decrypt_body(key, number, body).into_owned();
        out.insert(number, (line.clone(), body));
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::log::{Answer, Log};
    use std::io::Cursor;

    /// A file in memory that counts the bytes that are read from it.
    struct CountingFile<'a> {
        content: Cursor<&'a str>,
        bytes_read: usize,
    }

    impl Read for CountingFile<'_> {
        fn read(&mut self, buffer: &mut [u8]) -> std::io::Result<usize> {
            self.content
                .read(buffer)
                .inspect(|count| self.bytes_read += count)
        }
    }

    impl Seek for CountingFile<'_> {
        fn seek(&mut self, position: SeekFrom) -> std::io::Result<u64> {
            self.content.seek(position)
        }
    }

    #[tokio::test]
    async fn a_line_is_found_without_reading_those_before_it() {
        let folder = tempfile::tempdir().unwrap();
        let (log, _) = Log::open(folder.path()).unwrap();
        log.append(Answer::numbered(0)).await.unwrap();
        let (mut line, _) = read(folder.path(), 0).unwrap().lines.remove(0);
        let numbered = |number| {
            line.n = number;
            line.key = "k".repeat(number as usize % 97);
            serde_json::to_string(&line).unwrap()
        };
        let lines: Vec<String> = (0..10_000).map(numbered).collect();
        for (count, unfinished) in [(1, ""), (2, "{\"v\""), (3, ""), (10_000, "{\"v\"")] {
            let text = lines[..count].join("\n") + "\n" + unfinished;
            for number in (0..count).step_by(331).chain([count / 2, count - 1]) {
                let mut file = CountingFile {
                    content: Cursor::new(&text),
                    bytes_read: 0,
                };
                let found = find_line(&mut file, number as u64).unwrap();
                assert_eq!(found.as_ref(), Some(&lines[number]));
                assert!(file.bytes_read < 300_000, "{}", file.bytes_read);
            }
        }
        assert_eq!(find_line(Cursor::new(""), 0).unwrap(), None);
    }
}
