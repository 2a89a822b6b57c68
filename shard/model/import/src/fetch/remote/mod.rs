//! Reads a checkpoint by byte range while it stays on the hub or in a bucket.
//!
//! [`Origin::pin`] downloads the small files and the safetensors headers, and pins one version of
//! every weights file. [`digest_file`] streams a weights file and hashes the file and each of its
//! tensors. A [`TensorCache`] then downloads single tensors and accepts only bytes with those
//! digests, so every computation uses exactly the files that the model id identifies.

mod cache;
mod digests;
mod error;
mod origin;
mod range;

pub use cache::{RemoteTensors, TensorCache};
pub use digests::{FileDigests, digest_file};
pub use error::RemoteError;
pub use origin::{Origin, PinnedCheckpoint};
pub use range::{Link, Links};

use crate::ImportError;
use safetensors::tensor::Metadata;
use serde::{Deserialize, Serialize};
use std::ops::Range;

/// Size of the header-length field at the start of a safetensors file.
const HEADER_LENGTH_BYTES: u64 = 8;

/// The layout of one safetensors file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct WeightsFile {
    /// File name in the checkpoint.
    pub name: String,
    /// File size in bytes.
    pub size: u64,
    /// The file's JSON header.
    pub header: String,
    /// The file's SHA-256, if the hub states one.
    pub sha256: Option<String>,
}

impl WeightsFile {
    /// Returns the name and byte range of each tensor, in file order.
    ///
    /// # Errors
    /// Fails if the header does not describe a file of this size.
    pub fn tensors(&self) -> Result<Vec<(String, Range<u64>)>, ImportError> {
        let invalid = |reason: String| ImportError::Safetensors {
            path: self.name.clone().into(),
            reason,
        };
        // Deserialising checks that the tensors are contiguous and that their sizes match their
        // shapes.
        let metadata: Metadata =
            serde_json::from_str(&self.header).map_err(|error| invalid(error.to_string()))?;
        let data_start = HEADER_LENGTH_BYTES + self.header.len() as u64;
        if data_start.checked_add(metadata.data_len() as u64) != Some(self.size) {
            return Err(invalid(format!(
                "the header describes {} bytes of tensors, but the file size is {}",
                metadata.data_len(),
                self.size
            )));
        }
        let file_offset = |offset: usize| data_start + offset as u64;
        let ranges = metadata.tensors().into_iter().map(|(name, info)| {
            (
                name,
                file_offset(info.data_offsets.0)..file_offset(info.data_offsets.1),
            )
        });
        let mut ranges: Vec<_> = ranges.collect();
        ranges.sort_by_key(|(_, range)| (range.start, range.end));
        Ok(ranges)
    }

    /// Returns the bytes of the file before its first tensor.
    fn header_bytes(&self) -> Vec<u8> {
        [
            &(self.header.len() as u64).to_le_bytes(),
            self.header.as_bytes(),
        ]
        .concat()
    }

    /// Fills `out` with the bytes at `offset` and returns true if `offset` is inside the header;
    /// otherwise returns false. To recognise other formats, the importer reads slightly past a very
    /// short header, and gets zeros there.
    fn read_header_at(&self, offset: u64, out: &mut [u8]) -> bool {
        if offset >= HEADER_LENGTH_BYTES + self.header.len() as u64 {
            return false;
        }
        let bytes = self
            .header_bytes()
            .into_iter()
            .skip(offset as usize)
            .chain(std::iter::repeat(0));
        out.iter_mut()
            .zip(bytes)
            .for_each(|(slot, byte)| *slot = byte);
        true
    }
}
