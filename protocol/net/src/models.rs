//! Model manifests, which list a registered model's files by digest, and the query for the models
//! that a coordinator has published. This manifest is a list for file transfers, and is not the
//! manifest of tokenizer and configuration digests that the model id covers.
//!
//! A manifest lists the files that a node cannot compute locally: the weights, and the files common
//! to all segments. Committed weights (the data from which the weights' Merkle commitment is
//! opened) are left out. They are many times larger than the weights they are computed from, and a
//! node that computes them itself knows that they come from the registered weights. A joint tree of
//! weights is listed, because no node has all the weights that it is computed from.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use obelysk_wire::{BlobRef, Message, ModelEntry, ModelsAfter};
use quinn::Connection;

use crate::error::TransportError;

use crate::transport::{FileSource, read_file_outline, read_message, write_message};

/// The model's registration, which is the only file that a verifier needs.
pub const REGISTERED_FILE: &str = "registered.obr";
/// File name suffix of committed weights.
pub const COMMITTED_SUFFIX: &str = ".obw";
/// The one Merkle tree over all weights of a registration with joint trees.
pub const WEIGHT_TREE_FILE: &str = "weights.obt";
/// File name suffix of the keys of hidden weights.
pub(crate) const KEY_SUFFIX: &str = ".key";
/// Files that count the proofs of hidden weights, and the marker `linked`, which records that a
/// proof linking this registration to a newer one was started. They exist only on the machine that
/// issues permits, the authorisations for single proofs.
pub const COUNT_FILES: [&str; 4] = ["linked", "proofs.count", "proofs.lock", "proofs.new"];
/// The secret of hidden weights. It also stays on that machine; a node receives only the keys of
/// the segments that it works on.
pub const SECRET_FILE: &str = "weights.secret";
/// Maximum size of a manifest: a line of 150 bytes for each file of a model with 2,000 segments,
/// with a fourfold margin.
pub const MAX_MANIFEST_BYTES: u64 = 1 << 20;
/// Maximum number of files in a model: one per segment, and as many again.
const MAX_FILES: usize = 8192;
/// Maximum length of a file name.
const MAX_FILE_NAME: usize = 128;
/// First line of a manifest.
const MANIFEST_HEADER: &str = "obelysk model 1";
/// Maximum number of pages, of 128 models each, to request from a coordinator.
const MAX_PAGES: usize = 8;

/// A file of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelFile {
    /// File name within the model's folder.
    pub name: String,
    /// Digest and length of the content.
    pub blob: BlobRef,
}

impl ModelFile {
    /// Returns the index of the segment whose weights this file holds, or `None` for any other
    /// file.
    #[must_use]
    pub fn segment(&self) -> Option<u32> {
        self.segment_index(".bin")
    }

    /// Returns the index of the segment whose weights or key this file holds, or `None` for any
    /// other file. The "owner" is thus a segment, not a person. Only nodes that work on this
    /// segment should receive the file. [`WEIGHT_TREE_FILE`] belongs to segment 0, whose node opens
    /// it for all segments.
    #[must_use]
    pub fn owner(&self) -> Option<u32> {
        self.segment()
            .or_else(|| self.segment_index(KEY_SUFFIX))
            .or_else(|| (self.name == WEIGHT_TREE_FILE).then_some(0))
    }

    fn segment_index(&self, suffix: &str) -> Option<u32> {
        let index: u32 = self
            .name
            .strip_prefix("segment-")?
            .strip_suffix(suffix)?
            .parse()
            .ok()?;
        (format!("segment-{index:04}{suffix}") == self.name).then_some(index)
    }
}

/// Returns the name of the file that holds the key of a segment's hidden weights.
#[must_use]
pub fn key_file(segment: u32) -> String {
    format!("segment-{segment:04}{KEY_SUFFIX}")
}

/// The list of the files in a registered model's folder that other machines need.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ModelManifest {
    /// Model id.
    pub model: [u8; 32],
    /// The model's files, sorted by name.
    pub files: Vec<ModelFile>,
}

/// A folder with a registered model.
pub trait RegisteredFolder {
    /// Returns the folder's path.
    fn path(&self) -> &Path;
    /// Returns the id of the model in the folder.
    fn id(&self) -> [u8; 32];

    /// Writes any missing segment key files, which other machines receive instead of
    /// [`SECRET_FILE`].
    ///
    /// # Errors
    /// A message with the cause and a remedy.
    fn write_keys(&self) -> Result<(), String> {
        Ok(())
    }
}

/// The reason why no manifest can be built for a model's folder.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum FolderError {
    /// [`RegisteredFolder::write_keys`] failed with this message.
    #[error("cannot write the keys of the model's hidden weights: {0}")]
    Keys(String),
    /// The folder, or a file in it, cannot be read.
    #[error("cannot read {}: {cause}; check that it exists and that this user may read it", path.display())]
    Read {
        /// The file or folder.
        path: PathBuf,
        /// The operating system's error.
        cause: io::Error,
    },
    /// The name of this file is not valid UTF-8.
    #[error("the name of {} is not valid UTF-8; move that file out of the model's folder", .0.display())]
    FileName(PathBuf),
    /// This folder has more files than a manifest can list.
    #[error("{} has more than {MAX_FILES} files, which is too many for a model; move out the files that do not belong to it", .0.display())]
    TooManyFiles(PathBuf),
}

/// The reason why bytes are not a valid manifest.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ManifestError {
    /// The manifest has this many bytes, which is more than [`MAX_MANIFEST_BYTES`].
    #[error("it is too large ({0} bytes)")]
    TooLarge(usize),
    /// The manifest is not UTF-8.
    #[error("it is not text")]
    NotText,
    /// The first line is not the header of this format.
    #[error("it does not begin with `{MANIFEST_HEADER}`")]
    Header,
    /// The second line is not a model id.
    #[error("it names no model")]
    NoModel,
    /// This line does not consist of a digest, a length and a name.
    #[error("line `{0}` is not a valid file entry")]
    Entry(String),
    /// This file name is unsafe, or does not sort after the previous one.
    #[error("`{0}` is not a valid file name, or is out of order")]
    FileName(String),
    /// The bytes are not the manifest's canonical encoding, or they list too many files.
    #[error("it is not canonically encoded, or has too many files")]
    NotCanonical,
}

impl ModelManifest {
    /// Builds the manifest of a registered model, reading each file once. Blocking.
    ///
    /// # Errors
    /// [`FolderError`] if the keys cannot be written, a file cannot be read or has a name that is
    /// not UTF-8, or there are too many files.
    pub fn from_folder(
        folder: &impl RegisteredFolder,
    ) -> Result<(Self, Vec<FileSource>), FolderError> {
        folder.write_keys().map_err(FolderError::Keys)?;
        let model = folder.id();
        let folder = folder.path();
        let entries = std::fs::read_dir(folder).map_err(|cause| FolderError::Read {
            path: folder.to_owned(),
            cause,
        })?;
        let mut names = Vec::new();
        for entry in entries.flatten().filter(|entry| entry.path().is_file()) {
            let name = entry
                .file_name()
                .into_string()
                .map_err(|_| FolderError::FileName(entry.path()))?;
            if is_safe_file_name(&name)
                && !name.ends_with(COMMITTED_SUFFIX)
                && !COUNT_FILES.contains(&&*name)
                && name != SECRET_FILE
            {
                names.push(name);
            }
        }
        names.sort();
        if names.len() > MAX_FILES {
            return Err(FolderError::TooManyFiles(folder.to_owned()));
        }
        let open = |path: PathBuf| match read_file_outline(&path) {
            Ok(outline) => Ok(FileSource {
                path,
                outline: Arc::new(outline),
            }),
            Err(cause) => Err(FolderError::Read { path, cause }),
        };
        let sources: Vec<FileSource> = names
            .iter()
            .map(|name| open(folder.join(name)))
            .collect::<Result<_, _>>()?;
        let files = names
            .into_iter()
            .zip(&sources)
            .map(|(name, file)| ModelFile {
                name,
                blob: file.outline.blob(),
            });
        Ok((
            Self {
                model,
                files: files.collect(),
            },
            sources,
        ))
    }

    /// Returns the total size of all files in bytes.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.files
            .iter()
            .fold(0, |sum, file| sum.saturating_add(file.blob.length))
    }

    /// Returns the files that every node needs, whichever segments it works on.
    pub fn common(&self) -> impl Iterator<Item = &ModelFile> {
        self.files
            .iter()
            .filter(|file| file.owner().is_none() && !file.name.ends_with(COMMITTED_SUFFIX))
    }

    /// Returns the file with a segment's weights.
    #[must_use]
    pub fn weights(&self, segment: u32) -> Option<&ModelFile> {
        self.files
            .iter()
            .find(|file| file.segment() == Some(segment))
    }

    /// Returns the file with the key of a segment's hidden weights.
    #[must_use]
    pub fn key(&self, segment: u32) -> Option<&ModelFile> {
        let name = key_file(segment);
        self.files.iter().find(|file| file.name == name)
    }

    /// Returns the files that a segment needs beside its weights and the common files.
    pub fn companions(&self, segment: u32) -> impl Iterator<Item = &ModelFile> {
        self.files
            .iter()
            .filter(move |file| file.owner() == Some(segment) && file.segment().is_none())
    }

    /// Encodes the manifest for storage and transfer. Equal manifests give equal bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut text = format!("{MANIFEST_HEADER}\n{}\n", hex::encode(self.model));
        for ModelFile { name, blob } in &self.files {
            text.push_str(&format!(
                "{} {} {name}\n",
                hex::encode(blob.digest),
                blob.length
            ));
        }
        text.into_bytes()
    }

    /// Parses a manifest.
    ///
    /// # Errors
    /// [`ManifestError`]. Only the exact output of [`ModelManifest::encode`] is accepted.
    pub fn parse(bytes: &[u8]) -> Result<Self, ManifestError> {
        if bytes.len() as u64 > MAX_MANIFEST_BYTES {
            return Err(ManifestError::TooLarge(bytes.len()));
        }
        let text = std::str::from_utf8(bytes).map_err(|_| ManifestError::NotText)?;
        let mut lines = text.lines();
        if lines.next() != Some(MANIFEST_HEADER) {
            return Err(ManifestError::Header);
        }
        let model = lines
            .next()
            .and_then(parse_digest)
            .ok_or(ManifestError::NoModel)?;
        let mut files: Vec<ModelFile> = Vec::new();
        for line in lines {
            let mut fields = line.splitn(3, ' ');
            let digest = fields.next().and_then(parse_digest);
            let length = fields.next().and_then(|n| n.parse::<u64>().ok());
            let (Some(digest), Some(length), Some(name)) = (digest, length, fields.next()) else {
                return Err(ManifestError::Entry(line.to_owned()));
            };
            if !is_safe_file_name(name)
                || files.last().is_some_and(|last| last.name.as_str() >= name)
            {
                return Err(ManifestError::FileName(name.to_owned()));
            }
            files.push(ModelFile {
                name: name.to_owned(),
                blob: BlobRef { digest, length },
            });
        }
        let manifest = Self { model, files };
        // Require the canonical encoding: a plus sign or a leading zero would give the same
        // manifest different bytes.
        if manifest.files.len() > MAX_FILES || manifest.encode() != bytes {
            return Err(ManifestError::NotCanonical);
        }
        Ok(manifest)
    }
}

/// Returns whether a file name is safe, meaning that it cannot point outside its folder on any
/// operating system.
fn is_safe_file_name(name: &str) -> bool {
    let allowed = |c: u8| c.is_ascii_alphanumeric() || b"-_.".contains(&c);
    !name.is_empty()
        && name.len() <= MAX_FILE_NAME
        && !name.starts_with('.')
        && name.bytes().all(allowed)
}

fn parse_digest(text: &str) -> Option<[u8; 32]> {
    hex::FromHex::from_hex(text).ok()
}

/// Lists the models that the coordinator has published.
///
/// # Errors
/// [`TransportError`] if the coordinator refuses or answers unexpectedly, or the connection breaks.
pub async fn published_models(connection: &Connection) -> Result<Vec<ModelEntry>, TransportError> {
    let mut entries: Vec<ModelEntry> = Vec::new();
    for _ in 0..MAX_PAGES {
        let model = entries.last().map_or([0; 32], |last| last.model);
        let (mut send, mut recv) = connection
            .open_bi()
            .await
            .map_err(|e| crate::transport::connection_error(&e))?;
        write_message(&mut send, &Message::ModelsAfter(ModelsAfter { model })).await?;
        match read_message(&mut recv).await? {
            Some(Message::Models(page)) if page.models.is_empty() => break,
            Some(Message::Models(page)) => entries.extend(page.models),
            Some(Message::Refused(refusal)) => {
                return Err(TransportError::Refused {
                    reason: refusal.reason,
                    retry: refusal.retry,
                });
            }
            Some(other) => {
                return Err(TransportError::Unexpected {
                    expected: "a list of models",
                    got: other.id(),
                });
            }
            None => return Err(TransportError::Truncated("before a list of models")),
        }
    }
    Ok(entries)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_manifest() -> ModelManifest {
        let file = |name: &str, byte: u8| ModelFile {
            name: name.to_owned(),
            blob: BlobRef::of(&[byte; 9]),
        };
        ModelManifest {
            model: [0xab; 32],
            files: vec![file("a.bin", 1), file("b-2.obw", 2)],
        }
    }

    struct Folder(PathBuf);

    impl RegisteredFolder for Folder {
        fn path(&self) -> &Path {
            &self.0
        }

        fn id(&self) -> [u8; 32] {
            [0xab; 32]
        }
    }

    #[test]
    fn folder_errors_give_their_own_remedy() {
        let dir = tempfile::tempdir().expect("folder");
        let folder = Folder(dir.path().join("model"));
        let message = || {
            ModelManifest::from_folder(&folder)
                .expect_err("no manifest")
                .to_string()
        };
        let missing = message();
        assert!(
            missing.starts_with("cannot read") && !missing.contains("free space"),
            "{missing}"
        );
        std::fs::create_dir(&folder.0).expect("created");
        for index in 0..=MAX_FILES {
            std::fs::write(folder.0.join(index.to_string()), b"").expect("written");
        }
        let crowded = message();
        assert!(
            crowded.contains("too many") && !crowded.contains("free space"),
            "{crowded}"
        );
    }

    #[test]
    fn only_the_canonical_manifest_encoding_is_accepted() {
        let manifest = sample_manifest();
        let bytes = manifest.encode();
        assert_eq!(ModelManifest::parse(&bytes), Ok(manifest.clone()));
        assert_eq!(manifest.bytes(), 18);
        let text = String::from_utf8(bytes.clone()).expect("text");
        let invalid = [
            text.replace(MANIFEST_HEADER, "obelysk model 2"),
            text.replace("a.bin", "../a.bin"),
            text.replace("a.bin", "/etc/passwd"),
            text.replace("a.bin", ".hidden"),
            text.replace("a.bin", "a/b"),
            text.replace("a.bin", "c.bin"),
            text.replace("b-2.obw", "a.bin"),
            text.replace(" 9 ", " 09 "),
            text.replace(" 9 ", " +9 "),
            text.to_uppercase(),
            text.trim_end().to_owned(),
            format!("{text}\n"),
        ];
        for text in invalid {
            assert!(ModelManifest::parse(text.as_bytes()).is_err(), "{text}");
        }
        for cut in 0..bytes.len() {
            assert_ne!(ModelManifest::parse(&bytes[..cut]), Ok(manifest.clone()));
        }
        assert!(ModelManifest::parse(&[0xff; 10]).is_err());
    }
}
