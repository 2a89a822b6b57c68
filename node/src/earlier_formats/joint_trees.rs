//! Encodes what nodes and the coordinator exchange for a registration with joint trees, where one
//! Merkle tree covers the weights of all segments, and another their values.
//!
//! A segment's opened symbols have no Merkle path of their own, so the coordinator can check only
//! all segments' symbols together. If that fails, an *audit* step finds the node at fault: each
//! segment sends everything that it contributed to the tree, which must have a known digest.
//!
//! | Blob | Content, beyond that with separate trees |
//! |---|---|
//! | commit | the [`SegmentValues`] follow; their BLAKE3 digest takes the place of the root |
//! | challenge | each segment's digest from its commit follows |
//! | answers | no nodes, except for function tables; [`WeightPaths`] follow |
//! | record of an audit | `OBKA`, the audited tree as one byte, the record of the answers |
//! | part of an audit | the digest of the answers, then the values or the parts of the weights |

use crate::job_bytes::{Challenge, CommitBlob, JobBytesError, decode_error, expect_end};
use obelysk_protocol::field::{M31, QM31};
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::bytes::{Reader, put_count};
use obelysk_protocol::verifier::joint::{self, MAX_PACKED_ROWS};
use obelysk_protocol::verifier::merkle::{self, MerkleError};
use obelysk_protocol::verifier::opening::OpeningParams;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::element_bytes;
use obelysk_shard::job::{Backend, Committed};
use obelysk_shard::kernels::{CodeShape, LeafParts};
use obelysk_shard::prover::joint_tree::JointTree;

const AUDIT_MAGIC: [u8; 4] = *b"OBKA";
/// Number of base-field coordinates of an element of the extension field.
const COORDINATES: usize = 4;

fn invalid(what: &'static str, cause: &str) -> JobBytesError {
    JobBytesError::Content {
        what,
        cause: cause.to_owned(),
    }
}

/// A segment's contribution to the joint tree of values: its number of rows, then its data.
///
/// If the tree's leaves hold the symbols themselves, the data are the uncoded rows, which are
/// smaller than their codewords by the code's rate. Otherwise they are one hash per position.
#[derive(Clone, Copy, Debug)]
pub struct SegmentValues<'a> {
    rows: usize,
    data: &'a [u8],
}

impl<'a> SegmentValues<'a> {
    /// Returns the encoded values of a committed segment.
    #[must_use]
    pub fn encode<S: HashSuite, B: Backend>(
        backend: &B,
        params: &OpeningParams,
        committed: &Committed<B>,
    ) -> Vec<u8> {
        let rows = committed.row_count();
        if !joint::is_packed(params, rows) {
            return Self::encode_hashes(rows, &committed.leaf_parts::<S>(backend));
        }
        let mut out = Vec::with_capacity(size_of::<u32>() * (1 + (rows << params.h)));
        put_count(&mut out, rows);
        // A backend returns only extension-field vectors, so four rows travel as the coordinates of
        // one.
        for first in (0..rows).step_by(COORDINATES) {
            let selector = |row: usize| {
                QM31::from_m31_array(std::array::from_fn(|coordinate| {
                    M31::from_u32_unchecked(u32::from(row == first + coordinate))
                }))
            };
            let selectors: Vec<QM31> = (0..rows).map(selector).collect();
            let cells =
                backend.to_host(&backend.combine_base(committed.rows(), params.h, &selectors));
            for coordinate in 0..COORDINATES.min(rows - first) {
                element_bytes::put_coordinates(&mut out, &cells, coordinate);
            }
        }
        out
    }

    /// Encodes the values of a segment whose parts are hashes.
    #[must_use]
    pub fn encode_hashes(rows: usize, parts: &LeafParts) -> Vec<u8> {
        let mut out = Vec::new();
        put_count(&mut out, rows);
        out.extend_from_slice(parts.as_bytes());
        out
    }

    /// Returns the length of the encoded values of a segment with this many rows.
    #[must_use]
    pub fn encoded_len(params: &OpeningParams, rows: usize) -> usize {
        let data = if joint::is_packed(params, rows) {
            (size_of::<u32>() * rows) << params.h
        } else {
            size_of::<Digest>() << params.log_n()
        };
        size_of::<u32>() + data
    }

    /// Checks the encoding, without copying it.
    ///
    /// # Errors
    /// [`JobBytesError`] if the length does not fit the number of rows, or a cell is not canonical.
    pub fn decode(bytes: &'a [u8], params: &OpeningParams) -> Result<Self, JobBytesError> {
        let what = "a segment's values";
        let to_error = decode_error(what);
        let mut reader = Reader::new(bytes);
        let rows = reader.u32().map_err(&to_error)? as usize;
        let is_uncoded = joint::is_packed(params, rows);
        let length = Self::encoded_len(params, rows) - size_of::<u32>();
        let data = reader.take(length).map_err(&to_error)?;
        expect_end(what, &reader)?;
        if rows == 0 || (is_uncoded && !element_bytes::are_canonical(data)) {
            return Err(invalid(what, "they are not rows of field elements"));
        }
        Ok(Self { rows, data })
    }

    /// Returns whether every hash among the data is one that the suite can produce.
    #[must_use]
    pub fn has_canonical_hashes<S: HashSuite>(&self, params: &OpeningParams) -> bool {
        joint::is_packed(params, self.rows) || self.data.as_chunks().0.iter().all(S::is_canonical)
    }

    /// Returns the segment's parts of the tree's leaves, encoding its rows if necessary.
    pub fn leaf_parts<S: HashSuite, B: Backend>(
        &self,
        backend: &B,
        params: &OpeningParams,
    ) -> LeafParts {
        if !joint::is_packed(params, self.rows) {
            return LeafParts::from_digests(self.data.as_chunks().0.to_vec());
        }
        let code = CodeShape {
            h: params.h,
            blowup_log: params.blowup_log,
        };
        // `decode` has checked the encoding.
        let cells = element_bytes::base_elements(self.data).unwrap_or_default();
        let rows = backend.base(cells);
        backend.base_parts::<S>(&rows, self.rows, code)
    }
}

/// Decodes the parts of a segment's weights, which have `rows` rows.
#[must_use]
pub fn decode_weight_parts(bytes: &[u8], params: &OpeningParams, rows: usize) -> Option<LeafParts> {
    let rows = if joint::is_packed(params, rows) {
        rows
    } else {
        MAX_PACKED_ROWS + 1
    };
    LeafParts::from_bytes(bytes, 1 << params.log_n(), rows)
}

/// Splits the result of a commit item, which has `channels` output values, from the encoded
/// [`SegmentValues`] that follow it. There are none with separate trees.
///
/// # Errors
/// As [`CommitBlob::decode`].
pub fn split_commit<'a>(
    model: &Registered,
    blob: &'a [u8],
    channels: usize,
) -> Result<(CommitBlob, &'a [u8]), JobBytesError> {
    let length = 2 * size_of::<Digest>() + channels * size_of::<i64>();
    let split = blob
        .split_at_checked(length)
        .filter(|_| model.joint_root().is_some());
    let (commit, values) = split.unwrap_or((blob, &[]));
    Ok((CommitBlob::decode(commit, channels)?, values))
}

/// A job's challenge, with the roots that the segments' commits named.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JobChallenge {
    challenge: Challenge,
    /// The digest of each segment's values. Empty with separate trees.
    value_digests: Vec<Digest>,
}

impl JobChallenge {
    /// Combines a challenge with the digest of each segment's values, or with none for separate
    /// trees.
    #[must_use]
    pub const fn new(challenge: Challenge, value_digests: Vec<Digest>) -> Self {
        Self {
            challenge,
            value_digests,
        }
    }

    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        [&self.challenge.encode(), self.value_digests.as_flattened()].concat()
    }

    /// Decodes the challenge of a job of this model with `segments` segments.
    ///
    /// # Errors
    /// As [`Challenge::decode`].
    pub fn decode(
        bytes: &[u8],
        model: &Registered,
        segments: usize,
    ) -> Result<Self, JobBytesError> {
        let digests = usize::from(model.joint_root().is_some()) * segments;
        let (challenge, digests) =
            bytes.split_at(bytes.len().saturating_sub(digests * size_of::<Digest>()));
        Ok(Self::new(
            Challenge::decode(challenge)?,
            digests.as_chunks().0.to_vec(),
        ))
    }

    /// Returns what the proof's header holds.
    #[must_use]
    pub const fn challenge(&self) -> &Challenge {
        &self.challenge
    }

    /// Returns the root of the Merkle tree that contains a segment's values.
    #[must_use]
    pub fn value_root(&self, segment: usize) -> Option<Digest> {
        let tree = if self.value_digests.is_empty() {
            segment
        } else {
            0
        };
        self.challenge.roots.get(tree).copied()
    }

    /// Returns the root that a segment's commit named.
    #[must_use]
    pub fn commit_root(&self, segment: usize) -> Option<Digest> {
        let digest = self.value_digests.get(segment).copied();
        digest.or_else(|| self.value_root(segment))
    }
}

/// The leaves of the tree of weights at the queried positions, and their multiproof. The node of
/// segment 0 supplies them, so that only it needs the tree's file. They are empty for the other
/// segments.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WeightPaths {
    /// One leaf per position, then the multiproof.
    digests: Vec<Digest>,
}

impl WeightPaths {
    /// Reads the paths of sorted, distinct positions from the tree.
    #[must_use]
    pub fn open(tree: &JointTree, positions: &[usize]) -> Self {
        let leaves = positions.iter().map(|&position| tree.leaf(position));
        Self {
            digests: leaves.chain(tree.paths(positions)).collect(),
        }
    }

    /// Returns whether there are no paths.
    #[must_use]
    pub const fn is_empty(&self) -> bool {
        self.digests.is_empty()
    }

    /// Appends the paths to a segment's answers, followed by their number of digests.
    pub fn append_to(&self, answers: &mut Vec<u8>) {
        answers.extend_from_slice(self.digests.as_flattened());
        put_count(answers, self.digests.len());
    }

    /// Splits the paths from the answers that precede them.
    ///
    /// # Errors
    /// [`JobBytesError`] if the part is too short.
    pub fn split_from(part: &[u8]) -> Result<(&[u8], Self), JobBytesError> {
        let split = || {
            let (rest, count) = part.split_last_chunk()?;
            let length = (u32::from_le_bytes(*count) as usize).checked_mul(size_of::<Digest>())?;
            let (answers, digests) = rest.split_at(rest.len().checked_sub(length)?);
            let digests = digests.as_chunks().0.to_vec();
            Some((answers, Self { digests }))
        };
        split().ok_or_else(|| invalid("joint part", "it does not end with paths"))
    }

    /// Checks the paths against the model's root, and returns the multiproof.
    ///
    /// # Errors
    /// [`MerkleError`] if they are not those of these positions.
    pub fn verify<S: HashSuite>(
        &self,
        model: &Registered,
        positions: &[usize],
    ) -> Result<&[Digest], MerkleError> {
        let (leaves, nodes) = self
            .digests
            .split_at_checked(positions.len())
            .ok_or(MerkleError::Indices)?;
        let leaves: Vec<_> = positions.iter().copied().zip(leaves.to_vec()).collect();
        let root = model.joint_root().unwrap_or_default();
        merkle::verify::<S>(&root, model.opening().log_n(), &leaves, nodes)?;
        Ok(nodes)
    }
}

/// One of the two joint trees.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Tree {
    /// The registration's tree of weights.
    Weights = 0,
    /// The proof's tree of values.
    Values = 1,
}

impl Tree {
    /// Returns the record of the step that audits this tree, given the record of the answers.
    #[must_use]
    pub fn audit_record(self, answers_record: &[u8]) -> Vec<u8> {
        [&AUDIT_MAGIC[..], &[self as u8], answers_record].concat()
    }

    /// Returns the tree that an aggregated step audits, if any, and the rest of the step's record.
    #[must_use]
    pub fn audited_by(record: &[u8]) -> (Option<Self>, &[u8]) {
        match record.strip_prefix(&AUDIT_MAGIC) {
            Some([0, rest @ ..]) => (Some(Self::Weights), rest),
            Some([1, rest @ ..]) => (Some(Self::Values), rest),
            _ => (None, record),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::P;

    const PARAMS: OpeningParams = OpeningParams {
        h: 2,
        blowup_log: 1,
        tail: 0,
        salt: 0,
        queries: 3,
        g_fold: 0,
        g_query: 0,
    };

    fn words(words: &[u32]) -> Vec<u8> {
        words.iter().flat_map(|word| word.to_le_bytes()).collect()
    }

    #[test]
    fn values_must_have_the_length_of_their_rows_and_canonical_cells() {
        let hashes = |rows: u32| [words(&[rows]), vec![0xff; 8 * 32]].concat();
        for (bytes, is_valid) in [
            (words(&[1, 0, 1, 2, P - 1]), true),
            (words(&[1, 0, 1, 2, P]), false),
            (words(&[1, 0, 1, 2]), false),
            (words(&[1, 0, 1, 2, 3, 4]), false),
            (words(&[0]), false),
            (hashes(9), true),
            (hashes(u32::MAX), true),
            (hashes(8), false),
        ] {
            let decoded = SegmentValues::decode(&bytes, &PARAMS);
            assert_eq!(decoded.is_ok(), is_valid, "{bytes:?}");
        }
    }

    #[test]
    fn paths_split_from_answers_unless_their_count_is_too_large() {
        let paths = WeightPaths {
            digests: vec![[7; 32]; 2],
        };
        let mut part = vec![1, 2, 3];
        paths.append_to(&mut part);
        assert_eq!(WeightPaths::split_from(&part), Ok((&[1, 2, 3][..], paths)));
        for damaged in [&part[4..], &part[..3], &words(&[0, u32::MAX])] {
            assert!(WeightPaths::split_from(damaged).is_err());
        }
    }
}
