//! Computes the digests of a remote weights file and of each tensor in it, in one streaming pass
//! that stores nothing on disk.

use super::range::{RemoteFile, link_to};
use super::{Links, RemoteError, WeightsFile};
use crate::fetch::Hub;
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use std::collections::BTreeMap;

/// BLAKE3 digests, in hexadecimal.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileDigests {
    /// Digest of the whole file, as listed in the model's manifest.
    pub blake3: String,
    /// Digest of each tensor's bytes, by the tensor's name in the file.
    pub tensors: BTreeMap<String, String>,
}

/// Downloads `file` and hashes it. `hub` supplies the HTTP client; its token is not used.
///
/// # Errors
/// Returns [`RemoteError::Changed`] if the header or the SHA-256 differs from the pinned one, and
/// any download error.
pub fn digest_file(
    hub: &Hub,
    file: &WeightsFile,
    links: &Links,
) -> Result<FileDigests, RemoteError> {
    let remote = RemoteFile {
        hub,
        name: &file.name,
        link: link_to(links, &file.name)?,
    };
    let mut hashers: Vec<_> = file
        .tensors()?
        .into_iter()
        .map(|(name, range)| (name, range, blake3::Hasher::new()))
        .collect();
    let header = file.header_bytes();
    let mut unread_header = header.as_slice();
    let mut file_hasher = blake3::Hasher::new();
    let mut sha256 = Sha256::new();
    let mut offset = 0;
    remote.read(file.size, 0..file.size, &mut |bytes| {
        let (expected, rest) = unread_header.split_at(unread_header.len().min(bytes.len()));
        if !bytes.starts_with(expected) {
            return Err(remote.changed_error("its header is different".to_owned()));
        }
        unread_header = rest;
        file_hasher.update(bytes);
        if file.sha256.is_some() {
            sha256.update(bytes);
        }
        let end = offset + bytes.len() as u64;
        let first = hashers.partition_point(|(_, range, _)| range.end <= offset);
        for (_, range, hasher) in hashers[first..]
            .iter_mut()
            .take_while(|(_, range, _)| range.start < end)
        {
            hasher.update(
                &bytes[(range.start.max(offset) - offset) as usize
                    ..(range.end.min(end) - offset) as usize],
            );
        }
        offset = end;
        Ok(())
    })?;
    let found = hex::encode(sha256.finalize());
    if let Some(published) = file
        .sha256
        .as_ref()
        .filter(|published| **published != found)
    {
        return Err(remote.changed_error(format!(
            "its SHA-256 is {found}, but {published} was published"
        )));
    }
    let tensors = hashers
        .into_iter()
        .map(|(name, _, hasher)| (name, hasher.finalize().to_hex().to_string()))
        .collect();
    Ok(FileDigests {
        blake3: file_hasher.finalize().to_hex().to_string(),
        tensors,
    })
}
