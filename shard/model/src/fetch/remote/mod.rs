//! A checkpoint that stays on the hub or in a bucket, and is read by byte range.
//!
//! [`Origin::pin`] downloads the small files and the safetensors headers, and fixes one version of every weights file.
//! [`digest_file`] streams one such file and hashes it and each of its tensors. A [`TensorCache`] then downloads single tensors
//! and accepts only bytes with those digests, so all that is computed comes from the files that the model id names.

mod cache;
mod digests;
mod error;
mod origin;
mod range;

pub use cache::{RemoteTensors, TensorCache};
pub use digests::{FileDigests, digest_file};
pub use error::RemoteError;
pub use origin::{Origin, Pinned};
pub use range::{Link, Links};

use crate::import::ImportError;
use safetensors::tensor::Metadata;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Bytes of the number with which a safetensors file begins.
const LENGTH_BYTES: u64 = 8;

/// The layout of one safetensors file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WeightsFile {
    /// Its name in the checkpoint.
    pub name: String,
    /// Its length in bytes.
    pub size: u64,
    /// Its JSON header.
    pub header: String,
    /// Its SHA-256, if the hub states one.
    pub sha256: Option<String>,
}

impl WeightsFile {
    /// The name and the byte range of each tensor, in the order of the file.
    ///
    /// # Errors
    /// A header that does not describe a file of this size.
    pub fn tensors(&self) -> Result<Vec<(String, Range<u64>)>, ImportError> {
        let invalid = |reason: String| ImportError::Safetensors { path: self.name.clone().into(), reason };
        // Deserialising checks that the tensors lie end to end and have the bytes that their shapes need.
        let metadata: Metadata = serde_json::from_str(&self.header).map_err(|error| invalid(error.to_string()))?;
        let data_start = LENGTH_BYTES + self.header.len() as u64;
        if data_start.checked_add(metadata.data_len() as u64) != Some(self.size) {
            return Err(invalid(format!("{} bytes of tensors in a file of {}", metadata.data_len(), self.size)));
        }
        let at = |offset: usize| data_start + offset as u64;
        let ranges = metadata.tensors().into_iter().map(|(name, info)| (name, at(info.data_offsets.0)..at(info.data_offsets.1)));
        let mut ranges: Vec<_> = ranges.collect();
        ranges.sort_by_key(|(_, range)| (range.start, range.end));
        Ok(ranges)
    }

    /// The bytes of the file before its first tensor.
    fn prefix(&self) -> Vec<u8> {
        [&(self.header.len() as u64).to_le_bytes(), self.header.as_bytes()].concat()
    }

    /// Fills `out` with the bytes at `offset`, if they begin in the header, and says whether they do. The importer reads a little
    /// beyond a very short header to recognise other formats; it gets zeros there.
    fn read_header_at(&self, offset: u64, out: &mut [u8]) -> bool {
        if offset >= LENGTH_BYTES + self.header.len() as u64 {
            return false;
        }
        let bytes = self.prefix().into_iter().skip(offset as usize).chain(std::iter::repeat(0));
        out.iter_mut().zip(bytes).for_each(|(slot, byte)| *slot = byte);
        true
    }
}
