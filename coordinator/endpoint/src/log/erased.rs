//! Erases bodies, which hold the texts and token ids of answers, from the log. Their lines in the
//! hash chain remain, so the chain stays valid.
//!
//! The entry numbers are recorded before the bodies are overwritten. An interrupted erasure
//! therefore never looks like tampering, and the next process resumes it.

use super::reader::complete_lines;
use super::{BODIES_PER_FILE, LogError, body_file};
use obelysk_net::identity::unix_now;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;
use std::fs::OpenOptions;
use std::io::Result;
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::Path;

const FILE_NAME: &str = "erased.jsonl";
const VERSION: u8 = 1;

/// A line of `erased.jsonl`: the number of an erased answer and the time of erasure.
#[derive(Serialize, Deserialize)]
struct ErasureRecord {
    /// Format version.
    v: u8,
    /// Log entry number of the answer.
    n: u64,
    /// Unix time in seconds.
    t: u64,
}

/// Returns the numbers of the answers whose bodies are erased or marked for erasure.
///
/// # Errors
/// The file cannot be read.
pub fn erased(folder: &Path) -> std::result::Result<BTreeSet<u64>, LogError> {
    let path = folder.join(FILE_NAME);
    let parse_record = |(number, (text, _)): (u64, (String, u64))| {
        let line = serde_json::from_str(&text)
            .ok()
            .filter(|line: &ErasureRecord| line.v == VERSION);
        line.map(|line| line.n).ok_or_else(|| LogError::Line {
            path: path.clone(),
            number,
            what: "it is not a valid erasure record",
        })
    };
    (0..)
        .zip(complete_lines(&path)?)
        .map(parse_record)
        .collect()
}

/// Formats the erasure record of answer `n`, with the current time.
pub(crate) fn erased_line(n: u64) -> String {
    serde_json::json!(ErasureRecord {
        v: VERSION,
        n,
        t: unix_now()
    })
    .to_string()
        + "\n"
}

/// Durably marks these answers for erasure.
pub(crate) fn mark_for_erasure(
    folder: &Path,
    numbers: &BTreeSet<u64>,
) -> std::result::Result<(), LogError> {
    let path = folder.join(FILE_NAME);
    let already_marked = erased(folder)?;
    let length = complete_lines(&path)?.last().map_or(0, |(_, end)| *end);
    let text: String = numbers
        .difference(&already_marked)
        .map(|n| erased_line(*n))
        .collect();
    let write = || -> Result<()> {
        let file = OpenOptions::new()
            .write(true)
            .create(true)
            .truncate(false)
            .mode(0o600)
            .open(&path)?;
        // Append after the last complete line: a crash may have left a partial one.
        file.set_len(length)?;
        file.write_all_at(text.as_bytes(), length)?;
        file.sync_all()
    };
    write().map_err(|source| LogError::File {
        path: path.clone(),
        source,
    })
}

/// Overwrites all marked bodies with spaces, in place. Writing a new file would leave the old data
/// on the disk.
pub fn overwrite(folder: &Path) -> std::result::Result<(), LogError> {
    let numbers = erased(folder)?;
    let file_indices: BTreeSet<u64> = numbers
        .iter()
        .map(|number| number / BODIES_PER_FILE)
        .collect();
    for file_index in file_indices {
        let first_number = file_index * BODIES_PER_FILE;
        let path = body_file(folder, first_number);
        let lines = complete_lines(&path)?;
        let write = || -> Result<()> {
            let handle = OpenOptions::new().write(true).open(&path)?;
            for (number, i) in (first_number..).zip(0..lines.len()) {
                // A line starts where the previous one ends. `end` includes the newline, which is
                // kept.
                let (text, end) = &lines[i];
                let start = i.checked_sub(1).map_or(0, |before| lines[before].1);
                if numbers.contains(&number) && !text.bytes().all(|byte| byte == b' ') {
                    handle.write_all_at(&vec![b' '; (end - start - 1) as usize], start)?;
                }
            }
            handle.sync_data()
        };
        write().map_err(|source| LogError::File {
            path: path.clone(),
            source,
        })?;
    }
    Ok(())
}
