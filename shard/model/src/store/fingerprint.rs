//! Reads a segment's file again, and checks that it still has the weights of the first read.
//!
//! That check needs no public digest, so it uses a universal hash whose key never leaves the process:
//! NH, from UMAC (Black, Halevi, Krawczyk, Krovetz and Rogaway, 1999). It is several times faster
//! than BLAKE3. Under each of two keys, a change goes unnoticed with probability `2^-32`. The file's
//! headers are remembered, and not read again.

use super::DIGEST_BYTES;
use crate::weights::{Matrix, SegmentWeights};
use crate::wide;
use obelysk_parallel::prelude::*;
use std::fs::File;
use std::hash::{BuildHasher, RandomState};
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::LazyLock;

/// Bytes that one task reads and hashes. They stay in the L2 cache in between.
const PIECE_BYTES: usize = 128 << 10;
/// Bytes that NH compresses at a time. The keys are as long, and stay in the L1 cache.
const BLOCK_BYTES: usize = 4096;
/// The magic, the version and the number of matrices.
const FILE_HEADER_BYTES: usize = 8;
/// The length of a matrix's name, and its dimensions.
const MATRIX_HEADER_BYTES: usize = 9;

static KEYS: LazyLock<[[u64; BLOCK_BYTES / 8]; 2]> = LazyLock::new(|| {
    // The operating system seeds this pseudorandom function.
    let random = RandomState::new();
    [0, 1].map(|key| std::array::from_fn(|word| random.hash_one([key, word])))
});

/// The layout and keyed hashes of a segment whose digest was verified.
pub(crate) struct Fingerprint {
    pub digest: [u8; DIGEST_BYTES],
    digest_offset: usize,
    matrices: Vec<MatrixFingerprint>,
}

struct MatrixFingerprint {
    name: String,
    inputs: usize,
    outputs: usize,
    planes: [Plane; 2],
}

/// One digit of every weight of a matrix.
struct Plane {
    offset: usize,
    len: usize,
    hash: blake3::Hash,
}

/// Omits the hashes, which depend on the keys.
impl std::fmt::Debug for Fingerprint {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Fingerprint").finish_non_exhaustive()
    }
}

impl Fingerprint {
    pub(crate) fn new(segment: &SegmentWeights, digest: [u8; DIGEST_BYTES]) -> Self {
        let mut end = FILE_HEADER_BYTES;
        let mut matrices = Vec::new();
        for matrix in &segment.matrices {
            end += MATRIX_HEADER_BYTES + matrix.name.len();
            let planes = [&matrix.data, &matrix.high].map(|digits| {
                let offset = end;
                end += digits.len();
                let pieces = digits
                    .par_chunks(PIECE_BYTES)
                    .map(|piece| hash_piece(as_unsigned(piece)));
                Plane {
                    offset,
                    len: digits.len(),
                    hash: blake3::hash(pieces.into_vec().as_flattened()),
                }
            });
            matrices.push(MatrixFingerprint {
                name: matrix.name.clone(),
                inputs: matrix.inputs,
                outputs: matrix.outputs,
                planes,
            });
        }
        Self {
            digest,
            digest_offset: end,
            matrices,
        }
    }

    /// Returns the size of the weights, with a few bytes of headers.
    pub(crate) const fn bytes(&self) -> usize {
        self.digest_offset
    }

    /// Opens the file if it states the same digest. It may still be damaged.
    pub(crate) fn open(&self, path: &Path) -> Option<File> {
        let file = File::open(path).ok()?;
        let mut digest = [0; DIGEST_BYTES];
        file.read_exact_at(&mut digest, self.digest_offset as u64)
            .ok()?;
        (digest == self.digest).then_some(file)
    }

    /// Returns the same weights from the file. After `None`, a full read finds out what is wrong.
    pub(crate) fn read_again(&self, path: &Path) -> Option<SegmentWeights> {
        let file = self.open(path)?;
        let read = |matrix: &MatrixFingerprint| {
            Some(Matrix {
                name: matrix.name.clone(),
                inputs: matrix.inputs,
                outputs: matrix.outputs,
                data: matrix.planes[0].read(&file)?,
                high: matrix.planes[1].read(&file)?,
            })
        };
        let matrices = self.matrices.par_iter().map(read).collect::<Option<_>>()?;
        Some(SegmentWeights { matrices })
    }
}

impl Plane {
    #[expect(unsafe_code, reason = "clearing the vector would be another pass")]
    fn read(&self, file: &File) -> Option<Vec<i8>> {
        let mut bytes: Vec<u8> = Vec::new();
        bytes.try_reserve_exact(self.len).ok()?;
        let hashes = bytes.spare_capacity_mut()[..self.len]
            .par_chunks_mut(PIECE_BYTES)
            .enumerate()
            .map(|(index, piece)| {
                let offset = (self.offset + index * PIECE_BYTES) as u64;
                let (filled, unfilled) = rustix::io::pread(file, piece, offset).ok()?;
                unfilled.is_empty().then(|| hash_piece(filled))
            })
            .collect::<Option<Vec<_>>>()?;
        // SAFETY: the pieces cover `len` bytes, and each was filled completely.
        unsafe { bytes.set_len(self.len) };
        (blake3::hash(hashes.as_flattened()) == self.hash)
            .then(|| bytes.into_iter().map(u8::cast_signed).collect())
    }
}

#[expect(unsafe_code, reason = "slices have no safe cast")]
fn as_unsigned(digits: &[i8]) -> &[u8] {
    // SAFETY: both types are one byte, of which any value is valid.
    unsafe { std::slice::from_raw_parts(digits.as_ptr().cast(), digits.len()) }
}

/// Hashes the NH values of a piece's whole blocks, and its remaining bytes.
fn hash_piece(piece: &[u8]) -> [u8; DIGEST_BYTES] {
    let keys = &*KEYS;
    let (blocks, rest) = piece.as_chunks::<BLOCK_BYTES>();
    let mut hasher = blake3::Hasher::new();
    for block in blocks {
        let sums = wide!({
            let mut sums = [0u64; 2];
            for (at, word) in block.as_chunks().0.iter().enumerate() {
                for (sum, key) in sums.iter_mut().zip(keys) {
                    // NH adds the key to each half apart. The carry does not affect its bound: the
                    // proof fixes the key of the low half if that differs, and otherwise the
                    // carries are equal.
                    let masked = u64::from_le_bytes(*word).wrapping_add(key[at]);
                    *sum = sum.wrapping_add((masked >> 32) * u64::from(masked as u32));
                }
            }
            sums
        });
        hasher.update(sums.map(u64::to_le_bytes).as_flattened());
    }
    hasher.update(rest).finalize().into()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::store::{segment_path, write_segment};

    #[test]
    fn only_unchanged_weights_are_read_again() {
        let len = PIECE_BYTES + BLOCK_BYTES + 5;
        let weights: Vec<i16> = (0..len).map(|i| (i * i % 30_011) as i16).collect();
        let matrices = vec![
            Matrix::from_int16("q", 2, 3, &weights[..6]),
            Matrix::from_int16("down", len, 1, &weights),
        ];
        let segment = SegmentWeights { matrices };
        let folder = tempfile::tempdir().unwrap();
        let fingerprint =
            Fingerprint::new(&segment, write_segment(folder.path(), 0, &segment).unwrap());
        let path = segment_path(folder.path(), 0);
        assert!(fingerprint.read_again(&path) == Some(segment));

        let intact = std::fs::read(&path).unwrap();
        let assert_refused = |bytes: &[u8]| {
            std::fs::write(&path, bytes).unwrap();
            assert!(fingerprint.read_again(&path).is_none());
        };
        let start = intact.len() - DIGEST_BYTES - 2 * len;
        for at in [
            0,
            3,
            7,
            PIECE_BYTES - 1,
            PIECE_BYTES,
            len - 1,
            len,
            2 * len - 1,
            2 * len,
        ] {
            let mut flipped = intact.clone();
            flipped[start + at] ^= 0x80;
            assert_refused(&flipped);
        }
        for unit in [4, 8, BLOCK_BYTES] {
            let mut swapped = intact.clone();
            swapped[start..][..2 * unit].rotate_left(unit);
            assert_refused(&swapped);
        }
        assert_refused(&intact[..intact.len() - 1]);
    }
}
