//! Reads the local Hugging Face cache that `huggingface_hub` fills. This module never writes to it.
//!
//! `models--ORG--NAME/refs/REVISION` names a commit, `snapshots/COMMIT/FILE` links to
//! `blobs/DIGEST`, where the digest of a large file is its SHA-256.

use std::path::{Path, PathBuf};

/// One commit of a repository in the cache. Some of its files may be missing.
#[derive(Clone, Debug)]
pub struct Snapshot {
    /// Commit id.
    pub commit: String,
    folder: PathBuf,
}

impl Snapshot {
    /// Finds the cached snapshot of a commit, or of the commit that a branch pointed to when it was
    /// last fetched.
    pub(crate) fn find(cache: &Path, repository: &str, revision: &str) -> Option<Self> {
        let base = cache.join(format!("models--{}", repository.replace('/', "--")));
        let commit = if is_commit(revision) {
            revision.to_owned()
        } else {
            let text = std::fs::read_to_string(base.join("refs").join(revision)).ok()?;
            Some(text.trim().to_owned()).filter(|text| is_commit(text))?
        };
        let folder = base.join("snapshots").join(&commit);
        folder.is_dir().then_some(Self { commit, folder })
    }

    /// Returns the folder that contains the snapshot's files.
    pub fn folder(&self) -> &Path {
        &self.folder
    }

    /// Returns the path of a file, if it is cached.
    pub fn file(&self, name: &str) -> Option<PathBuf> {
        Some(self.folder.join(name)).filter(|path| path.is_file())
    }

    /// Returns the SHA-256 that the cache records for a file (the name of its blob).
    pub(crate) fn sha256(&self, name: &str) -> Option<String> {
        let blob = std::fs::canonicalize(self.folder.join(name)).ok()?;
        let name = blob.file_name()?.to_str()?;
        is_sha256(name).then(|| name.to_owned())
    }
}

/// Returns whether `text` is a full commit id.
pub(crate) fn is_commit(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|b| b.is_ascii_hexdigit())
}

/// Returns whether `text` is a SHA-256 digest in hexadecimal.
pub(crate) fn is_sha256(text: &str) -> bool {
    text.len() == 64 && text.bytes().all(|b| b.is_ascii_hexdigit())
}
