//! Exports and verifies log excerpts. An excerpt has a range of lines (the answers' metadata) and
//! bodies (their texts and token ids), verbatim, with a Merkle path to the root of the whole log.
//!
//! | File in the archive | Content |
//! |---|---|
//! | `log/meta.json` | first answer, the log's length and root, the path from the last line to it |
//! | `log/log.jsonl`, `log/bodies/NNNNNN.jsonl`, `log/erased.jsonl` | as in the log; where a text is left out, its line is empty |
//! | `log/checkpoint`, `log/key.pub` | length and root as the log signed them, if it did |
//!
//! An unpacked excerpt can be verified like a log, but not appended to. It contains no proofs,
//! because they may reveal answers outside the range.

use super::reader::{read, texts_with_key};
use super::{
    BODIES_PER_FILE, CHAIN_FILE, DataKey, Line, LogError, META_FILE, body_file, chain,
    check_bodies, checkpoint, erased,
};
use crate::id::parse_hex;
use crate::tree::{LeafPosition, Tree, root_from_path};
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::Write;
use std::ops::RangeInclusive;
use std::path::Path;

const FORMAT: &str = "obelysk.log-excerpt/1";
/// Name of the log's folder, as in the server's state folder.
const FOLDER: &str = "log";

/// `meta.json` of an excerpt. Digests are in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Excerpt {
    format: String,
    /// Number of the first answer.
    pub first: u64,
    /// Number of answers in the whole log.
    pub size: u64,
    /// Merkle root of those answers.
    pub root: String,
    /// Merkle path from the excerpt's last line to the root.
    path: Vec<String>,
}

/// A verified excerpt's metadata, and its lines with their hashes.
pub type VerifiedExcerpt = (Excerpt, Vec<(Line, Digest)>);

/// Writes an archive of these answers. `key` is needed if the log is encrypted. The archive is not encrypted.
///
/// # Errors
/// The log is invalid, too short or encrypted with another key, or the archive cannot be written.
pub fn export_range(
    folder: &Path,
    key: Option<&DataKey>,
    answers: RangeInclusive<u64>,
    out: impl Write,
) -> Result<Excerpt, LogError> {
    let from = *answers.start();
    let to = *answers.end();
    // Read the checkpoint before the lines: a running server may log and sign more answers in
    // between.
    let covering_checkpoint = checkpoint(folder)?;
    let lines = chain(folder)?;
    let too_short_error = || LogError::Short {
        size: to.saturating_add(1),
        found: lines.len() as u64,
    };
    let range = usize::try_from(from)
        .ok()
        .zip(usize::try_from(to).ok())
        .filter(|(from, to)| from <= to);
    let exported_lines = range
        .and_then(|(from, to)| lines.get(from..=to))
        .ok_or_else(too_short_error)?;
    check_bodies(folder, key, exported_lines)?;
    // Use the checkpoint if it covers these answers, since the recipient may already have it.
    let covering_checkpoint =
        covering_checkpoint.filter(|(_, covering_checkpoint)| covering_checkpoint.size > to);
    let size = covering_checkpoint
        .as_ref()
        .map_or(lines.len() as u64, |(_, signed)| signed.size);
    let hashes = lines
        .iter()
        .take(usize::try_from(size).unwrap_or(usize::MAX))
        .map(|(_, hash)| *hash)
        .collect();
    let tree = Tree::new(hashes);
    let root = tree.root().unwrap_or_default();
    if covering_checkpoint
        .as_ref()
        .is_some_and(|(_, signed)| signed.root != root)
    {
        return Err(LogError::Signed {
            path: folder.to_owned(),
            signed: size,
        });
    }
    let path = tree
        .path(usize::try_from(to).unwrap_or(usize::MAX))
        .unwrap_or_default();
    let path = path.iter().map(hex::encode).collect();
    let excerpt = Excerpt {
        format: FORMAT.to_owned(),
        first: from,
        size,
        root: hex::encode(root),
        path,
    };
    let mut archive = Archive {
        builder: tar::Builder::new(out),
        // `t` is in milliseconds.
        unix_s: exported_lines.last().map_or(0, |(line, _)| line.t / 1000),
    };
    let written = archive.write_excerpt(
        folder,
        key,
        &excerpt,
        answers,
        covering_checkpoint.map(|(text, _)| text),
    );
    written.map(|()| excerpt)
}

/// The tar archive of an excerpt, while it is being written.
struct Archive<W: Write> {
    builder: tar::Builder<W>,
    /// Modification time of every file: the time of the last exported answer.
    unix_s: u64,
}

impl<W: Write> Archive<W> {
    fn add_file(&mut self, name: &str, text: &str) -> Result<(), LogError> {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_mtime(self.unix_s);
        let path = Path::new(FOLDER).join(name);
        self.builder
            .append_data(&mut header, &path, text.as_bytes())
            .map_err(|source| LogError::File { path, source })
    }

    fn write_excerpt(
        &mut self,
        folder: &Path,
        key: Option<&DataKey>,
        excerpt: &Excerpt,
        answers: RangeInclusive<u64>,
        checkpoint_text: Option<String>,
    ) -> Result<(), LogError> {
        self.add_file(META_FILE, &serde_json::json!(excerpt).to_string())?;
        if let (Some(text), Some(key)) = (checkpoint_text, super::key(folder)?) {
            self.add_file("checkpoint", &text)?;
            self.add_file("key.pub", &format!("{key}\n"))?;
        }
        let erasures: String = erased(folder)?
            .range(answers.clone())
            .map(|n| super::erased_line(*n))
            .collect();
        if !erasures.is_empty() {
            self.add_file("erased.jsonl", &erasures)?;
        }
        // Process one body file at a time, because all bodies may not fit in memory.
        let mut lines = String::new();
        let mut next_number = *answers.start();
        let to = *answers.end();
        while next_number <= to {
            let last_in_file =
                to.min(next_number - next_number % BODIES_PER_FILE + BODIES_PER_FILE - 1);
            // Empty lines replace the earlier bodies of this file, so that each body keeps its
            // position.
            let mut bodies =
                "\n".repeat(usize::try_from(next_number % BODIES_PER_FILE).unwrap_or_default());
            for (line, body) in texts_with_key(
                folder,
                key,
                (next_number..=last_in_file).collect::<BTreeSet<u64>>(),
            )?
            .into_values()
            {
                lines += &(line + "\n");
                bodies += &(body + "\n");
            }
            let path = body_file(Path::new(""), next_number);
            self.add_file(&path.to_string_lossy(), &bodies)?;
            next_number = last_in_file + 1;
        }
        self.add_file(CHAIN_FILE, &lines)?;
        self.builder.finish().map_err(|source| LogError::File {
            path: CHAIN_FILE.into(),
            source,
        })
    }
}

/// Verifies an excerpt: each body matches its hash, each line follows the previous one, and the
/// last line is included under the stated root. Returns `None` if the folder is not an excerpt. The
/// caller must authenticate the root separately, for example with a checkpoint.
///
/// # Errors
/// The metadata is malformed, one of these checks fails, or the excerpt's checkpoint is invalid or
/// states another size or root.
pub fn check(folder: &Path) -> Result<Option<VerifiedExcerpt>, LogError> {
    let path = folder.join(META_FILE);
    let meta: Value = std::fs::read(&path)
        .ok()
        .and_then(|bytes| serde_json::from_slice(&bytes).ok())
        .unwrap_or_default();
    if meta["format"] != FORMAT {
        return Ok(None);
    }
    let excerpt: Excerpt =
        serde_json::from_value(meta).map_err(|_| LogError::Format(path.clone()))?;
    let lines = read(folder, excerpt.first)?.lines;
    check_bodies(folder, None, &lines)?;
    let hashes: Option<Vec<Digest>> = excerpt.path.iter().map(|hash| parse_hex(hash)).collect();
    let computed_root = lines.last().zip(hashes).and_then(|((line, hash), path)| {
        let position = LeafPosition {
            index: line.n,
            size: excerpt.size,
        };
        root_from_path(*hash, position, &path)
    });
    let signed = checkpoint(folder)?.map(|(_, signed)| (signed.size, signed.root));
    if computed_root.is_none()
        || computed_root != parse_hex(&excerpt.root)
        || signed
            .is_some_and(|signed| Some(signed) != computed_root.map(|root| (excerpt.size, root)))
    {
        let number = lines.last().map_or(excerpt.first, |(line, _)| line.n);
        return Err(LogError::Line {
            path: folder.join(CHAIN_FILE),
            number,
            what: "it is not in the log whose root the excerpt states",
        });
    }
    Ok(Some((excerpt, lines)))
}
