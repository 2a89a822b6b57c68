//! Saves and loads an integer model as a folder: `descriptor.bin`, one `segment-NNNN.bin` per
//! segment, `tokenizer.json` and, for some encoders, `sentence.json`.
//!
//! Loading treats the files as untrusted: it verifies the digests and every length, and runs the
//! full registration check ([`check`]). The layout of a segment file is `magic, version, matrix
//! count, (name, inputs, outputs, int8 data)*, BLAKE3 of the preceding bytes`, little-endian.
//! Version 2 holds int16 weights: each matrix's data are the low bytes, and the high bytes follow.

mod fingerprint;
mod segment_reader;

pub(crate) use fingerprint::Fingerprint;

use crate::check::{CheckError, check};
use crate::import::{ImportError, TextTokenizer};
use crate::source::WeightSource;
use crate::weights::{IntegerModel, SegmentWeights, Weights};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::encode::{DecodeError, decode, encode};
use obelysk_text::files::ENCODER_FILES;
use segment_reader::ReadError;
use std::fs::File;
use std::io::{Read, Write};
use std::path::{Path, PathBuf};
use thiserror::Error;

const MAGIC: [u8; 4] = *b"OBKS";
/// File format versions: 1 for int8 weights, 2 for int16 weights stored as two 8-bit digits.
const VERSIONS: [u16; 2] = [1, 2];
pub(crate) const DIGEST_BYTES: usize = 32;
/// Maximum length of a matrix name in bytes.
const MAX_NAME_BYTES: usize = 64;
/// Maximum number of matrices in a segment.
const MAX_MATRICES: u16 = 64;
/// Matrices are written in chunks of this size, so that a segment is never in memory twice.
const CHUNK_BYTES: usize = 1 << 20;

/// Error from reading or writing a model folder.
#[derive(Debug, Error)]
pub enum StoreError {
    /// A file cannot be read or written.
    #[error("cannot access {path}: {source}")]
    File {
        /// The file.
        path: PathBuf,
        /// The underlying I/O error.
        source: std::io::Error,
    },
    /// `descriptor.bin` cannot be decoded.
    #[error("descriptor: {0}")]
    Descriptor(#[from] DecodeError),
    /// A segment file is damaged.
    #[error("{path}: {reason}; copy the model again")]
    Segment {
        /// The file.
        path: PathBuf,
        /// Description of the damage.
        reason: &'static str,
    },
    /// The requested segment does not exist.
    #[error(
        "segment {index} was requested, but the model has {segments} segments: the request \
         belongs to another model"
    )]
    Index {
        /// The requested segment index.
        index: usize,
        /// Number of segments in the model.
        segments: usize,
    },
    /// The tokenizer cannot be loaded.
    #[error(transparent)]
    Tokenizer(#[from] ImportError),
    /// The model fails the registration check.
    #[error(transparent)]
    Check(#[from] CheckError),
}

impl IntegerModel {
    /// Writes the model, and the tokenizer if given, into `folder` (created if absent).
    ///
    /// # Errors
    /// Fails if a file cannot be written.
    pub fn save(&self, folder: &Path, tokenizer: Option<&TextTokenizer>) -> Result<(), StoreError> {
        save(self, folder)?;
        tokenizer
            .iter()
            .flat_map(|t| t.files())
            .try_for_each(|(name, bytes)| write(&folder.join(name), &bytes))
    }

    /// Reads and checks a model.
    ///
    /// # Errors
    /// Fails if a file is unreadable or damaged, or if the model fails the registration check.
    pub fn load(folder: &Path) -> Result<Self, StoreError> {
        let descriptor = read_descriptor(folder)?;
        // There is one segment per layer, plus the embedding and the head.
        let segments =
            (0..descriptor.layer_count() + 2).map(|index| Ok(read_segment(folder, index)?.0));
        let weights = Weights {
            segments: segments.collect::<Result<_, StoreError>>()?,
        };
        check(&descriptor, &weights)?;
        Ok(Self {
            descriptor,
            weights,
        })
    }

    /// Reads the tokenizer stored beside a model.
    ///
    /// # Errors
    /// Fails if `tokenizer.json` is missing or invalid.
    pub fn load_tokenizer(folder: &Path) -> Result<TextTokenizer, StoreError> {
        Ok(TextTokenizer::read(&folder.join("tokenizer.json"))?)
    }
}

/// Writes a model's descriptor and segments into `folder` (created if absent), one segment in
/// memory at a time.
///
/// # Errors
/// Fails if a segment cannot be loaded or a file cannot be written.
pub fn save(model: &dyn WeightSource, folder: &Path) -> Result<(), StoreError> {
    std::fs::create_dir_all(folder).map_err(|source| StoreError::File {
        path: folder.into(),
        source,
    })?;
    write_descriptor(folder, model.descriptor())?;
    (0..model.segments()).try_for_each(|index| {
        let path = segment_path(folder, index);
        let segment = model.segment(index)?;
        let written = File::create(&path).and_then(|mut file| stream_segment(&segment, &mut file));
        written
            .map(drop)
            .map_err(|source| StoreError::File { path, source })
    })
}

/// Writes a model's descriptor into `folder`.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_descriptor(folder: &Path, descriptor: &Descriptor) -> Result<(), StoreError> {
    write(&descriptor_path(folder), &encode(descriptor))
}

/// Writes the file of segment `index` into `folder` and flushes it to disk. After a crash, the file
/// is either complete or absent. Returns the digest stored at the end of the file.
///
/// # Errors
/// Fails if the file cannot be written.
pub fn write_segment(
    folder: &Path,
    index: usize,
    segment: &SegmentWeights,
) -> Result<[u8; DIGEST_BYTES], StoreError> {
    let path = segment_path(folder, index);
    // A segment can have gigabytes. With a fixed temporary name, a retry overwrites the file that a
    // killed process left behind.
    let temp_path = path.with_extension("new");
    let written = File::create(&temp_path).and_then(|mut file| {
        let digest = stream_segment(segment, &mut file)?;
        file.sync_all()?;
        obelysk_files::rename(&temp_path, &path)?;
        Ok(digest)
    });
    written.map_err(|source| {
        // Remove the partial file, since the disk may be full. Only the original error is reported.
        let _ = std::fs::remove_file(&temp_path);
        StoreError::File { path, source }
    })
}

/// Reads the weights of segment `index` from `folder`. Verifies the file's digest, but does not run
/// the registration check.
///
/// # Errors
/// Fails if the file cannot be read or is damaged.
pub fn load_segment(folder: &Path, index: usize) -> Result<SegmentWeights, StoreError> {
    Ok(read_segment(folder, index)?.0)
}

/// Verifies and returns the digest at the end of the file of segment `index`, without loading the
/// weights into memory.
///
/// # Errors
/// Fails if the file cannot be read or is damaged.
pub fn verified_digest(folder: &Path, index: usize) -> Result<[u8; DIGEST_BYTES], StoreError> {
    let path = segment_path(folder, index);
    let mut stored = [0; DIGEST_BYTES];
    let mut hasher = blake3::Hasher::new();
    let read = File::open(&path).and_then(|mut file| {
        let body = file.metadata()?.len().saturating_sub(DIGEST_BYTES as u64);
        hasher.update_reader((&mut file).take(body))?;
        file.read_exact(&mut stored)
    });
    match read {
        Err(source) => Err(StoreError::File { path, source }),
        Ok(()) if hasher.finalize() == stored => Ok(stored),
        Ok(()) => Err(StoreError::Segment {
            path,
            reason: "the BLAKE3 digest does not match",
        }),
    }
}

/// Copies a stored model's descriptor, its segments and, if present, an encoder's own files. The
/// weights are not validated: the code that opens the copy checks them.
///
/// # Errors
/// Fails if the descriptor cannot be decoded or a file cannot be read or written.
pub fn copy(from: &Path, to: &Path) -> Result<(), StoreError> {
    let segments = read_descriptor(from)?.layer_count() + 2;
    let settings = ENCODER_FILES
        .iter()
        .map(|name| from.join(name))
        .filter(|path| path.is_file());
    for path in std::iter::once(descriptor_path(from))
        .chain((0..segments).map(|index| segment_path(from, index)))
        .chain(settings)
    {
        let name = path.file_name().unwrap_or_default();
        std::fs::copy(&path, to.join(name)).map_err(|source| StoreError::File { path, source })?;
    }
    Ok(())
}

/// Sets the code rate of a stored model's commitments to `2^-blowup_log`. The weights and scales do
/// not change.
///
/// # Errors
/// Fails if the descriptor cannot be decoded or a file cannot be read or written.
pub fn set_rate(folder: &Path, blowup_log: u8) -> Result<(), StoreError> {
    let mut descriptor = read_descriptor(folder)?;
    match &mut descriptor {
        Descriptor::Encoder(d) => d.blowup_log = blowup_log,
        Descriptor::Int8(d) => d.blowup_log = blowup_log,
        Descriptor::Int16(d) => d.blowup_log = blowup_log,
    }
    write(&descriptor_path(folder), &encode(&descriptor))
}

pub(crate) fn descriptor_path(folder: &Path) -> PathBuf {
    folder.join("descriptor.bin")
}

pub(crate) fn read_descriptor(folder: &Path) -> Result<Descriptor, StoreError> {
    Ok(decode(&read(&descriptor_path(folder))?)?)
}

/// Reads a segment and returns it with the verified digest from the end of its file.
pub(crate) fn read_segment(
    folder: &Path,
    index: usize,
) -> Result<(SegmentWeights, [u8; DIGEST_BYTES]), StoreError> {
    let path = segment_path(folder, index);
    let decode = || {
        let mut file = File::open(&path).map_err(ReadError::Io)?;
        let len = file.metadata().map_err(ReadError::Io)?.len();
        segment_reader::decode(&mut file, len)
    };
    decode().map_err(|error| match error {
        ReadError::Io(source) => StoreError::File { path, source },
        ReadError::Invalid(reason) => StoreError::Segment { path, reason },
    })
}

pub(crate) fn segment_path(folder: &Path, index: usize) -> PathBuf {
    folder.join(segment_file(index))
}

/// Returns the name of the file that stores the weights of segment `index`.
#[must_use]
pub fn segment_file(index: usize) -> String {
    format!("segment-{index:04}.bin")
}

/// Returns the segment index for a weight file's name, or `None` for any other name.
#[must_use]
pub fn segment_index_from_name(name: &str) -> Option<usize> {
    let index = name
        .strip_prefix("segment-")?
        .strip_suffix(".bin")?
        .parse()
        .ok()?;
    (segment_file(index) == name).then_some(index)
}

pub(crate) fn write(path: &Path, bytes: &[u8]) -> Result<(), StoreError> {
    std::fs::write(path, bytes).map_err(|source| StoreError::File {
        path: path.into(),
        source,
    })
}

fn read(path: &Path) -> Result<Vec<u8>, StoreError> {
    std::fs::read(path).map_err(|source| StoreError::File {
        path: path.into(),
        source,
    })
}

/// Returns the canonical encoding of a segment's weights, including the digest.
#[must_use]
#[cfg(test)]
pub(crate) fn encode_segment(segment: &SegmentWeights) -> Vec<u8> {
    let mut out = Vec::with_capacity(
        segment
            .matrices
            .iter()
            .map(|m| m.data.len() + m.high.len() + 64)
            .sum::<usize>()
            + 64,
    );
    // Writing to a vector cannot fail.
    let _ = stream_segment(segment, &mut out);
    out
}

/// Writes the canonical encoding of a segment and returns its trailing digest.
fn stream_segment(
    segment: &SegmentWeights,
    out: &mut dyn Write,
) -> std::io::Result<[u8; DIGEST_BYTES]> {
    let mut hasher = blake3::Hasher::new();
    let mut put = |bytes: &[u8]| {
        hasher.update(bytes);
        out.write_all(bytes)
    };
    let is_int16 = segment.matrices.iter().any(|m| !m.high.is_empty());
    put(&MAGIC)?;
    put(&VERSIONS[usize::from(is_int16)].to_le_bytes())?;
    put(&(segment.matrices.len() as u16).to_le_bytes())?;
    let mut buffer = Vec::new();
    for matrix in &segment.matrices {
        put(&[matrix.name.len() as u8])?;
        put(matrix.name.as_bytes())?;
        put(&(matrix.inputs as u32).to_le_bytes())?;
        put(&(matrix.outputs as u32).to_le_bytes())?;
        for chunk in matrix
            .digits()
            .flat_map(|digits| digits.chunks(CHUNK_BYTES))
        {
            buffer.clear();
            buffer.extend(chunk.iter().map(|q| q.cast_unsigned()));
            put(&buffer)?;
        }
    }
    let digest = *hasher.finalize().as_bytes();
    out.write_all(&digest)?;
    Ok(digest)
}

/// Decodes exactly one segment. Never panics on any input.
///
/// # Errors
/// Returns a description of the defect if the bytes are not a valid segment.
#[cfg(test)]
pub(crate) fn decode_segment(bytes: &[u8]) -> Result<SegmentWeights, &'static str> {
    match segment_reader::decode(&mut &bytes[..], bytes.len() as u64) {
        Ok((segment, _)) => Ok(segment),
        Err(ReadError::Invalid(reason)) => Err(reason),
        // Reading from a slice cannot fail.
        Err(ReadError::Io(_)) => Err("there is not enough memory for the weights"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toy;

    #[test]
    fn round_trip_through_a_folder() {
        let folder = tempfile::tempdir().unwrap();
        let model = toy::model(11);
        model.save(folder.path(), None).unwrap();
        assert_eq!(IntegerModel::load(folder.path()).unwrap(), model);
    }

    #[test]
    fn segments_are_found_by_the_names_of_their_files() {
        for index in [0, 7, 1234, 20_000] {
            assert_eq!(segment_index_from_name(&segment_file(index)), Some(index));
        }
        for name in [
            "segment-7.bin",
            "segment-00007.bin",
            "segment-+007.bin",
            "segment-0007",
            "descriptor.bin",
            "",
        ] {
            assert_eq!(segment_index_from_name(name), None, "{name}");
        }
    }

    #[test]
    fn truncated_or_corrupted_segments_are_rejected() {
        let bytes = encode_segment(&toy::model(11).weights.segments[1]);
        assert!(decode_segment(&bytes).is_ok());
        for n in (0..bytes.len()).step_by(7) {
            assert!(decode_segment(&bytes[..n]).is_err());
            let mut changed = bytes.clone();
            changed[n] ^= 1;
            assert!(decode_segment(&changed).is_err(), "byte {n}");
        }
    }

    #[test]
    fn models_that_fail_the_registration_check_do_not_load() {
        let folder = tempfile::tempdir().unwrap();
        let mut model = toy::model(11);
        model.weights.segments[1].matrices[0].data[0] = -128;
        model.save(folder.path(), None).unwrap();
        assert!(matches!(
            IntegerModel::load(folder.path()),
            Err(StoreError::Check(CheckError::Weight { .. }))
        ));
    }
}
