//! Verifies a blob chunk by chunk. BLAKE3 is a tree hash, and each chunk of [`MAX_CHUNK_BYTES`] is
//! one of its subtrees.
//!
//! An outline is the list of those subtrees' chaining values. Merging them gives the blob's digest,
//! so the list needs no signature, and each chunk can be verified as soon as it arrives. A list
//! that does not merge to the digest is rejected.

use blake3::Hasher;
use blake3::hazmat::{
    self, ChainingValue, HasherExt as _, merge_subtrees_non_root, merge_subtrees_root,
};

use super::{BlobRef, MAX_CHUNK_BYTES};

/// Size of a chunk in bytes. Only the last chunk of a blob may be shorter.
pub const CHUNK_BYTES: u64 = MAX_CHUNK_BYTES as u64;
/// Size of one chunk's entry in an outline, in bytes.
pub(crate) const CHUNK_DIGEST_BYTES: usize = 32;
/// Maximum number of chunks in a blob. This allows 4 TiB, more than a segment of any model, with an
/// outline of 128 MiB.
pub(crate) const MAX_CHUNKS: u64 = 1 << 22;

/// Blobs are hashed without a key.
const UNKEYED: hazmat::Mode<'static> = hazmat::Mode::Hash;

/// The digests of a blob's chunks, verified against the blob's digest.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outline {
    blob: BlobRef,
    /// Empty if the blob has at most one chunk, which is then checked against the blob's own
    /// digest.
    chunks: Vec<ChainingValue>,
}

/// The error returned when an outline does not match its blob.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error(
    "the list of chunk digests does not belong to the blob; it will be requested again, check the \
     network if this repeats"
)]
pub struct OutlineMismatch;

impl BlobRef {
    /// Returns the number of chunks in the blob.
    #[must_use]
    pub const fn chunks(&self) -> u64 {
        self.length.div_ceil(CHUNK_BYTES)
    }

    /// Returns the length of chunk `index` in bytes, or 0 beyond the end.
    #[must_use]
    pub fn chunk_length(&self, index: u64) -> u64 {
        self.length
            .saturating_sub(index.saturating_mul(CHUNK_BYTES))
            .min(CHUNK_BYTES)
    }

    /// Returns the size of the blob's encoded outline in bytes, which is 0 for a single chunk.
    #[must_use]
    pub const fn outline_bytes(&self) -> u64 {
        if self.length > CHUNK_BYTES {
            self.chunks() * CHUNK_DIGEST_BYTES as u64
        } else {
            0
        }
    }
}

impl Outline {
    /// Computes the outline of a blob that is entirely in memory.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        let mut builder = OutlineBuilder::new(bytes.len() as u64);
        bytes
            .chunks(MAX_CHUNK_BYTES as usize)
            .for_each(|chunk| builder.push(chunk));
        builder.finish()
    }

    /// Reads what [`Outline::bytes`] wrote.
    ///
    /// # Errors
    /// [`OutlineMismatch`] if the length is wrong or the digests do not merge to the blob's digest.
    pub fn read(blob: BlobRef, bytes: &[u8]) -> Result<Self, OutlineMismatch> {
        if bytes.len() as u64 != blob.outline_bytes() || blob.chunks() > MAX_CHUNKS {
            return Err(OutlineMismatch);
        }
        let (chunks, _) = bytes.as_chunks::<CHUNK_DIGEST_BYTES>();
        match merge_root(chunks) {
            Some(digest) if digest != blob.digest => Err(OutlineMismatch),
            _ => Ok(Self {
                blob,
                chunks: chunks.to_vec(),
            }),
        }
    }

    /// Returns the encoded outline, as it is sent and stored.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        self.chunks.as_flattened()
    }

    /// Returns the reference to the blob.
    #[must_use]
    pub const fn blob(&self) -> BlobRef {
        self.blob
    }

    /// Returns whether `chunk` is the blob's chunk number `index`.
    #[must_use]
    pub fn verify_chunk(&self, index: u64, chunk: &[u8]) -> bool {
        if chunk.len() as u64 != self.blob.chunk_length(index) || chunk.is_empty() {
            return false;
        }
        let listed_digest = usize::try_from(index)
            .ok()
            .and_then(|position| self.chunks.get(position));
        match listed_digest {
            Some(digest) => *digest == chunk_chaining_value(index, chunk),
            None => {
                index == 0
                    && self.chunks.is_empty()
                    && self.blob.digest == *blake3::hash(chunk).as_bytes()
            }
        }
    }
}

/// Computes a blob's outline and digest incrementally, one chunk at a time.
#[derive(Debug)]
pub struct OutlineBuilder {
    length: u64,
    chunks: Vec<ChainingValue>,
    single_chunk_digest: Option<[u8; 32]>,
}

impl OutlineBuilder {
    /// Creates a builder for a blob of `length` bytes.
    #[must_use]
    pub const fn new(length: u64) -> Self {
        Self {
            length,
            chunks: Vec::new(),
            single_chunk_digest: None,
        }
    }

    /// Adds the next chunk, which must have [`CHUNK_BYTES`] bytes unless it is the last. Any excess
    /// bytes are ignored.
    pub fn push(&mut self, chunk: &[u8]) {
        let chunk = chunk.get(..MAX_CHUNK_BYTES as usize).unwrap_or(chunk);
        if self.length <= CHUNK_BYTES {
            self.single_chunk_digest = Some(*blake3::hash(chunk).as_bytes());
        } else if !chunk.is_empty() {
            self.chunks
                .push(chunk_chaining_value(self.chunks.len() as u64, chunk));
        }
    }

    /// Returns the outline. Its blob has the length given to [`Self::new`] and the digest of the
    /// chunks that were pushed.
    #[must_use]
    pub fn finish(self) -> Outline {
        let digest = merge_root(&self.chunks)
            .or(self.single_chunk_digest)
            .unwrap_or_else(|| *blake3::hash(&[]).as_bytes());
        Outline {
            blob: BlobRef {
                digest,
                length: self.length,
            },
            chunks: self.chunks,
        }
    }
}

fn chunk_chaining_value(index: u64, chunk: &[u8]) -> ChainingValue {
    Hasher::new()
        .set_input_offset(index * CHUNK_BYTES)
        .update(chunk)
        .finalize_non_root()
}

/// Merges two or more subtrees into the root digest.
fn merge_root(chunks: &[ChainingValue]) -> Option<[u8; 32]> {
    let (left, right) = split_subtrees(chunks)?;
    Some(*merge_subtrees_root(&merge_non_root(left)?, &merge_non_root(right)?, UNKEYED).as_bytes())
}

fn merge_non_root(chunks: &[ChainingValue]) -> Option<ChainingValue> {
    match split_subtrees(chunks) {
        None => chunks.first().copied(),
        Some((left, right)) => Some(merge_subtrees_non_root(
            &merge_non_root(left)?,
            &merge_non_root(right)?,
            UNKEYED,
        )),
    }
}

/// Splits the list as in BLAKE3 §2.1: the left part's length is the largest power of two below the
/// total, so the recursion depth is logarithmic.
fn split_subtrees(chunks: &[ChainingValue]) -> Option<(&[ChainingValue], &[ChainingValue])> {
    if chunks.len() < 2 {
        return None;
    }
    chunks.split_at_checked(chunks.len().div_ceil(2).next_power_of_two())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_bytes(length: usize) -> Vec<u8> {
        (0..length).map(|i| (i * 31 % 251) as u8).collect()
    }

    /// The merged digest equals the plain BLAKE3 digest of the whole blob.
    #[test]
    fn chunk_digests_merge_to_the_blob_digest() {
        let chunk_size = CHUNK_BYTES as usize;
        for length in [
            0,
            1,
            chunk_size - 1,
            chunk_size,
            chunk_size + 1,
            2 * chunk_size,
            3 * chunk_size - 5,
            5 * chunk_size,
            7 * chunk_size + 1024,
            8 * chunk_size,
        ] {
            let bytes = sample_bytes(length);
            let outline = Outline::of(&bytes);
            assert_eq!(outline.blob(), BlobRef::of(&bytes), "{length}");
            assert_eq!(outline.bytes().len() as u64, outline.blob().outline_bytes());
            assert_eq!(
                Outline::read(outline.blob(), outline.bytes()),
                Ok(outline.clone())
            );
            for (i, chunk) in bytes.chunks(chunk_size).enumerate() {
                assert!(outline.verify_chunk(i as u64, chunk), "{length}: {i}");
                assert!(
                    !outline.verify_chunk(i as u64 + 1, chunk)
                        && !outline.verify_chunk(i as u64, &chunk[1..])
                );
                let mut damaged = chunk.to_vec();
                damaged[chunk.len() / 2] ^= 1;
                assert!(!outline.verify_chunk(i as u64, &damaged), "{length}: {i}");
            }
        }
    }

    #[test]
    fn mismatched_outline_is_rejected() {
        let outline = Outline::of(&sample_bytes(3 * CHUNK_BYTES as usize));
        let mut encoded = outline.bytes().to_vec();
        assert_eq!(
            Outline::read(outline.blob(), &encoded[1..]),
            Err(OutlineMismatch)
        );
        assert_eq!(Outline::read(outline.blob(), &[]), Err(OutlineMismatch));
        encoded[40] ^= 1;
        assert_eq!(
            Outline::read(outline.blob(), &encoded),
            Err(OutlineMismatch)
        );
        let huge = BlobRef {
            digest: [0; 32],
            length: u64::MAX,
        };
        assert_eq!(Outline::read(huge, &encoded), Err(OutlineMismatch));
        let short = BlobRef {
            digest: [0; 32],
            length: 10,
        };
        assert!(
            !Outline::read(short, &[])
                .expect("a single-chunk blob has an empty outline")
                .verify_chunk(0, &sample_bytes(10))
        );
    }
}
