//! Encodes the blobs exchanged during a proof job: specification, boundaries (the hidden states
//! between groups), commitments and challenge. All encodings are little-endian, bounded and
//! canonical. The table gives the result of each kind of work item, which covers one layer group.
//!
//! | Kind | Blob |
//! |---|---|
//! | forward | the hidden state after the group, 2 bytes per value of an encoder, 3 of an int8
//! decoder, 4 of an int16 decoder; with grants then its [`state_salt`]; empty after the head |
//! | commit | value root, BLAKE3 of the forward blob, and for an encoder's head the pooled output
//! as `i64` |
//! | prove | the group's piece of the proof |
//!
//! `group_job.rs` has the blobs of a continued proof's links.

use crate::error::Error;
use crate::ungrouped::modes::JobMode;
use obelysk_gates::compressed::Statement;
use obelysk_protocol::PROTOCOL_VERSION;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_SEQUENCES};
use obelysk_protocol::circuit::lists::{self, MAX_OUTPUT_VALUES, SequenceLists};
use obelysk_protocol::circuit::padded::Padded;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::field::QM31;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::boundary::boundary_count;
use obelysk_protocol::verifier::bytes::{BytesError, Reader};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::open_statement;
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_shard::hiding::SharedKeys;

const MAGIC: [u8; 4] = *b"OBKJ";
/// Maximum number of output channels or segments in a challenge; the same limit as in a proof
/// header.
const MAX_COUNT: usize = 1 << 16;
const GRANT_BYTES: usize = 2 * size_of::<Digest>();
/// Maximum number of token ids, as in a proof header: every row (a token that the model reads) has
/// one id, and every sequence, which has at least one row, predicts one more.
const MAX_IDS: usize = MAX_LONG_TOKENS + MAX_SEQUENCES;
/// The word that separates a job's token ids from its token lists. No vocabulary has this id.
const LISTS_MARKER: u32 = u32::MAX - 1;
/// Maximum number of words in [`JobSpec::ids`]. A value of the token lists takes two.
const MAX_WORDS: usize = MAX_IDS + 1 + 2 * MAX_OUTPUT_VALUES;

/// An error in decoding a blob.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JobBytesError {
    /// Truncated, oversized or not canonical.
    #[error("{what}: {source}")]
    Bytes {
        /// The kind of blob.
        what: &'static str,
        /// The decoding error.
        source: BytesError,
    },
    /// The bytes were readable, but their content is invalid.
    #[error("{what}: {cause}")]
    Content {
        /// The kind of blob.
        what: &'static str,
        /// A description of the problem.
        cause: String,
    },
}

/// Returns a function that labels a decoding error with the kind of blob.
pub(crate) fn decode_error(what: &'static str) -> impl Fn(BytesError) -> JobBytesError {
    move |source| JobBytesError::Bytes { what, source }
}

/// Fails if a blob has bytes left after decoding.
pub(crate) fn expect_end(what: &'static str, reader: &Reader<'_>) -> Result<(), JobBytesError> {
    match reader.remaining() {
        0 => Ok(()),
        n => Err(JobBytesError::Content {
            what,
            cause: format!("{n} unexpected trailing bytes"),
        }),
    }
}

/// The authorisation of one proof, issued by the owner of a model's hidden weights before nodes
/// work on it; see [`super::hidden::permit`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Permit {
    /// Number of proofs counted for this registration before this one.
    pub number: u64,
    /// The keys that neighbouring segments share. They also authenticate the number, the job and
    /// the hidden tokens as the registrar's.
    pub shared: SharedKeys,
    /// One grant per segment. If a permit has none, nodes receive the whole permit, and need the
    /// model's secret.
    pub grants: Vec<Grant>,
}

/// The part of a permit that only a holder of one segment's weight key can use; see
/// [`super::hidden::Share`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Grant {
    /// The segment's key for this proof, encrypted with a one-time pad.
    pub sealed: Key,
    /// Authenticates the segment's share as issued by the registrar.
    pub tag: Key,
}

impl Grant {
    pub(crate) fn read(reader: &mut Reader<'_>) -> Result<Self, BytesError> {
        Ok(Self {
            sealed: Key::new(reader.digest()?),
            tag: Key::new(reader.digest()?),
        })
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        [*self.sealed.bytes(), *self.tag.bytes()].concat()
    }
}

/// Reads the opening of the `hidden_count` tokens that a statement omits, or nothing if it omits
/// none.
pub(crate) fn read_text(
    reader: &mut Reader<'_>,
    hidden_count: usize,
) -> Result<Option<TextOpening>, BytesError> {
    Ok(match hidden_count {
        0 => None,
        _ => Some(TextOpening {
            salt: Key::new(reader.digest()?),
            ids: reader.many(hidden_count, Reader::u32)?,
        }),
    })
}

/// Appends the opening of the hidden tokens, if any: its salt, then the ids.
pub(crate) fn put_text(out: &mut Vec<u8>, text: Option<&TextOpening>) {
    if let Some(TextOpening { salt, ids }) = text {
        out.extend_from_slice(salt.bytes());
        out.extend(ids.iter().flat_map(|id| id.to_le_bytes()));
    }
}

impl Permit {
    /// Reads the permit of a statement that omits `hidden_count` tokens.
    fn read(reader: &mut Reader<'_>, hidden_count: usize) -> Result<Self, BytesError> {
        let number = reader.u64()?;
        let key = Key::new(reader.digest()?);
        let text = read_text(reader, hidden_count)?;
        // Bytes that do not form a whole grant are left for the caller's check for trailing bytes.
        let grants = reader.many(
            (reader.remaining() / GRANT_BYTES).min(MAX_COUNT),
            Grant::read,
        )?;
        Ok(Self {
            number,
            shared: SharedKeys { key, text },
            grants,
        })
    }

    /// Returns an identifier for the permit that reveals nothing about its keys.
    #[must_use]
    pub fn ticket(&self) -> Digest {
        blake3::hash(self.shared.key.bytes()).into()
    }
}

/// The specification of a proof job.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobSpec {
    /// Model id.
    pub model: Digest,
    /// Proof mode, by default 2. A layer group has one opening in every mode; see
    /// [`crate::ungrouped::modes`].
    pub mode: u8,
    /// Token ids: a decoder's prompts with their completions. The job's token lists follow if it
    /// has any, so read the ids through [`Self::token_ids`].
    pub ids: Vec<u32>,
    /// For a decoder, the division of `ids` into sequences. Empty for an encoder.
    pub sequences: Vec<Sequence>,
    /// Present if and only if the model has hidden weights.
    pub permit: Option<Permit>,
}

impl JobSpec {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.encode_without_permit();
        if let Some(Permit {
            number,
            shared: SharedKeys { key, text },
            grants,
        }) = &self.permit
        {
            out.extend_from_slice(&number.to_le_bytes());
            out.extend_from_slice(key.bytes());
            put_text(&mut out, text.as_ref());
            out.extend(grants.iter().flat_map(Grant::bytes));
        }
        out
    }

    /// Returns the encoding without the permit. A permit is issued for these bytes.
    #[must_use]
    pub(crate) fn encode_without_permit(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        out.push(self.mode);
        out.extend_from_slice(&self.model);
        out.extend_from_slice(&(self.ids.len() as u32).to_le_bytes());
        self.ids
            .iter()
            .for_each(|id| out.extend_from_slice(&id.to_le_bytes()));
        out.extend_from_slice(&(self.sequences.len() as u32).to_le_bytes());
        self.sequences
            .iter()
            .flat_map(Sequence::words)
            .for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        out
    }

    /// Returns this job with the token lists of its sequences, one entry for each.
    #[must_use]
    pub fn with_lists(self, lists: &[SequenceLists]) -> Self {
        self.with_list_values(&lists::encode(lists))
    }

    /// Like [`Self::with_lists`], for the lists as a statement's output has them.
    pub(super) fn with_list_values(mut self, values: &[i64]) -> Self {
        self.ids.truncate(self.token_ids().len());
        if !values.is_empty() {
            self.ids.push(LISTS_MARKER);
            self.ids
                .extend(values.iter().flat_map(|&v| [v as u32, (v >> 32) as u32]));
        }
        self
    }

    /// Returns the job that proves the same answer as a padded statement. A model key covers its compressed proof.
    ///
    /// # Errors
    /// [`Error::NotCompressible`] unless this is one greedy and exact answer, with at most choices, of a model whose
    /// proofs can be compressed.
    pub fn padded(&self, model: &Registered) -> Result<Self, Error> {
        let padded = Padded::new(&model.descriptor, &self.input());
        let input = padded
            .map_err(|error| Error::NotCompressible(error.to_string()))?
            .input();
        Statement::blank(model, &input, self.mode)?;
        let spec = Self {
            ids: input.ids,
            sequences: input.sequences,
            ..self.clone()
        };
        Ok(spec.with_list_values(&input.output))
    }

    /// Returns the token ids, without the token lists.
    #[must_use]
    pub fn token_ids(&self) -> &[u32] {
        self.split_words().0
    }

    /// Returns whether the job has token lists.
    #[must_use]
    pub fn has_lists(&self) -> bool {
        !self.split_words().1.is_empty()
    }

    /// Returns the token ids, and the two halves of each value of the token lists. Words that are
    /// not well-formed lists count as ids, which no model accepts.
    fn split_words(&self) -> (&[u32], &[[u32; 2]]) {
        let lengths = self
            .sequences
            .iter()
            .map(|s| u64::from(s.prompt) + u64::from(s.completion));
        let tokens = usize::try_from(lengths.sum::<u64>()).unwrap_or(usize::MAX);
        if let Some((ids @ [_, ..], [LISTS_MARKER, words @ ..])) = self.ids.split_at_checked(tokens)
            && let (pairs @ [_, ..], []) = words.as_chunks()
        {
            return (ids, pairs);
        }
        (&self.ids, &[])
    }

    /// Returns the public input. It has a decoder's token lists, but not an encoder's output, which
    /// is not known yet and which no circuit depends on.
    #[must_use]
    pub fn input(&self) -> PublicInput {
        let (ids, lists) = self.split_words();
        let value =
            |&[low, high]: &[u32; 2]| (u64::from(low) | u64::from(high) << 32).cast_signed();
        PublicInput {
            ids: ids.to_vec(),
            sequences: self.sequences.clone(),
            output: lists.iter().map(value).collect(),
        }
    }

    /// Returns the public input with the output of the head's commit item, which only an encoder
    /// has.
    #[must_use]
    pub fn input_with_output(&self, output: &[i64]) -> PublicInput {
        let mut input = self.input();
        input.output.extend_from_slice(output);
        input
    }

    /// Decodes the canonical encoding.
    ///
    /// # Errors
    /// [`JobBytesError`], also for another protocol version or an unknown mode.
    pub fn decode(data: &[u8]) -> Result<Self, JobBytesError> {
        let what = "specification";
        let to_error = decode_error(what);
        let mut reader = Reader::new(data);
        if reader.take(4).map_err(&to_error)? != MAGIC {
            return Err(JobBytesError::Content {
                what,
                cause: "it does not start with the magic bytes".into(),
            });
        }
        let version = reader.u32().map_err(&to_error)?;
        if version != PROTOCOL_VERSION {
            let cause =
                format!("protocol version {version}, but this release supports {PROTOCOL_VERSION}");
            return Err(JobBytesError::Content { what, cause });
        }
        let mode = reader.u8().map_err(&to_error)?;
        let model = reader.digest().map_err(&to_error)?;
        if JobMode::from_id(mode).is_none() {
            let cause = format!("there is no weight-binding mode {mode}");
            return Err(JobBytesError::Content { what, cause });
        }
        let n = reader.count(MAX_WORDS).map_err(&to_error)?;
        let ids = reader.many(n, Reader::u32).map_err(&to_error)?;
        let n = reader.count(MAX_SEQUENCES).map_err(&to_error)?;
        let sequences = reader
            .many(n, |reader| Sequence::read(|| reader.u32()))
            .map_err(&to_error)?;
        let mut spec = Self {
            model,
            mode,
            ids,
            sequences,
            permit: None,
        };
        if spec.token_ids().len() > MAX_IDS {
            let found = spec.token_ids().len();
            return Err(to_error(BytesError::TooMany {
                found,
                bound: MAX_IDS,
            }));
        }
        if reader.remaining() > 0 {
            spec.permit =
                Some(Permit::read(&mut reader, spec.input().hidden_tokens()).map_err(&to_error)?);
        }
        expect_end(what, &reader)?;
        Ok(spec)
    }

    /// Returns the opening of the tokens that the statement omits, if any.
    #[must_use]
    pub fn text(&self) -> Option<&TextOpening> {
        self.permit.as_ref()?.shared.text.as_ref()
    }
}

/// The data from all commit work items that the prove items need. The statement and the
/// Fiat-Shamir seed are derived from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Challenge {
    /// An encoder's pooled output. Empty for a decoder.
    pub output: Vec<i64>,
    /// The Merkle root of each group's values, and then that of the hidden tokens if there are any.
    pub roots: Vec<Digest>,
    /// The grinding (proof-of-work) nonce that precedes the seed.
    pub seed_nonce: u64,
}

/// A job's statement and its Fiat-Shamir seed.
#[derive(Debug)]
pub struct OpenJob {
    /// The statement to prove.
    pub statement: LazyStatement,
    /// The seed from which each segment's own transcript is derived.
    pub seed: Seed,
}

impl Challenge {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = (self.output.len() as u32).to_le_bytes().to_vec();
        self.output
            .iter()
            .for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        out.extend_from_slice(&(self.roots.len() as u32).to_le_bytes());
        self.roots.iter().for_each(|v| out.extend_from_slice(v));
        out.extend_from_slice(&self.seed_nonce.to_le_bytes());
        out
    }

    /// Decodes the canonical encoding.
    ///
    /// # Errors
    /// Fails if the data is truncated, has trailing bytes or has an oversized count.
    pub fn decode(data: &[u8]) -> Result<Self, JobBytesError> {
        let what = "challenge";
        let to_error = decode_error(what);
        let mut reader = Reader::new(data);
        let n = reader.count(MAX_COUNT).map_err(&to_error)?;
        let output = reader
            .many(n, |reader| reader.u64().map(u64::cast_signed))
            .map_err(&to_error)?;
        let n = reader.count(MAX_COUNT).map_err(&to_error)?;
        let roots = reader.many(n, Reader::digest).map_err(&to_error)?;
        let seed_nonce = reader.u64().map_err(&to_error)?;
        expect_end(what, &reader)?;
        Ok(Self {
            output,
            roots,
            seed_nonce,
        })
    }

    /// Returns the proof header with these boundary values.
    #[must_use]
    pub fn header<S: HashSuite>(&self, spec: &JobSpec, boundaries: Vec<QM31>) -> Header {
        let PublicInput {
            ids,
            sequences,
            output,
        } = spec.input_with_output(&self.output);
        Header {
            version: PROTOCOL_VERSION,
            suite: S::ID,
            mode: spec.mode,
            model_id: spec.model,
            ids,
            sequences,
            output,
            roots: self.roots.clone(),
            seed_nonce: self.seed_nonce,
            boundaries,
        }
    }

    /// Like [`Self::header`], in the proof format of this model.
    #[must_use]
    pub fn header_for<S: HashSuite>(
        &self,
        model: &Registered,
        spec: &JobSpec,
        boundaries: Vec<QM31>,
    ) -> Header {
        Header {
            version: model.proof_version(),
            ..self.header::<S>(spec, boundaries)
        }
    }

    /// Recomputes the statement and the seed.
    ///
    /// # Errors
    /// [`VerifyError`] if the specification and the challenge do not match the model or each other.
    pub fn open<S: HashSuite>(
        &self,
        model: &Registered,
        spec: &JobSpec,
    ) -> Result<OpenJob, VerifyError> {
        // The seed does not depend on the boundary values, which are not known yet, so zeros are
        // used as placeholders.
        let zeros = vec![QM31::default(); boundary_count(model, &spec.input())];
        let header = self.header_for::<S>(model, spec, zeros);
        let (statement, _, seed) = open_statement::<S>(model, &header)?;
        Ok(OpenJob { statement, seed })
    }
}

/// Returns the bytes per hidden-state value, in two's complement: 16 bits for an encoder, 24 for an
/// int8 decoder, 32 for an int16 decoder.
const fn value_bytes(descriptor: &Descriptor) -> usize {
    match descriptor {
        Descriptor::Encoder(_) => 2,
        Descriptor::Int8(_) => 3,
        Descriptor::Int16(_) => 4,
    }
}

/// Encodes the hidden state that a segment of this model passes to the next. Here `hidden` means
/// these activations, not secret weights or text.
#[must_use]
pub fn hidden_to_bytes(descriptor: &Descriptor, hidden: &[i32]) -> Vec<u8> {
    hidden
        .iter()
        .flat_map(|v| v.to_le_bytes().into_iter().take(value_bytes(descriptor)))
        .collect()
}

/// Decodes a hidden state, which must have `len` values.
///
/// # Errors
/// Returns [`JobBytesError::Content`] if `data` has the wrong length.
pub fn hidden_from_bytes(
    descriptor: &Descriptor,
    data: &[u8],
    len: usize,
) -> Result<Vec<i32>, JobBytesError> {
    let size = value_bytes(descriptor);
    if data.len() != len * size {
        let cause = format!("{} bytes, but this job expects {}", data.len(), len * size);
        return Err(JobBytesError::Content {
            what: "hidden state",
            cause,
        });
    }
    // The last byte carries the sign.
    let value = |b: &[u8]| {
        b.iter()
            .rev()
            .skip(1)
            .fold(i32::from(b[size - 1].cast_signed()), |v, &b| {
                v << 8 | i32::from(b)
            })
    };
    Ok(data.chunks_exact(size).map(value).collect())
}

/// Returns the salt that is appended to a hidden state in a job with grants, derived from the key
/// of its boundary. Logs and journals store the digests of states, which without a salt could
/// confirm a guess of the text.
#[must_use]
pub fn state_salt(boundary: &Key) -> Digest {
    blake3::derive_key("obelysk state salt", boundary.bytes())
}

/// Strips the boundary's salt from an encoded hidden state. Returns `data` unchanged if there is no
/// boundary key.
///
/// # Errors
/// [`JobBytesError::Content`] if `data` does not end with the salt.
pub fn strip_salt<'a>(data: &'a [u8], boundary: Option<&Key>) -> Result<&'a [u8], JobBytesError> {
    let state = boundary.map_or(Some(data), |key| data.strip_suffix(&state_salt(key)));
    state.ok_or_else(|| JobBytesError::Content {
        what: "hidden state",
        cause: "it does not end with its salt".to_owned(),
    })
}

/// The result of a commit work item.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CommitBlob {
    /// Root of the group's values.
    pub root: Digest,
    /// BLAKE3 digest of the forward blob that this item recomputed.
    pub after: Digest,
    /// The pooled output; empty except for the head.
    pub output: Vec<i64>,
}

impl CommitBlob {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let output = self.output.iter().flat_map(|v| v.to_le_bytes());
        self.root
            .into_iter()
            .chain(self.after)
            .chain(output)
            .collect()
    }

    /// Decodes the canonical encoding, which must have `channels` output values.
    ///
    /// # Errors
    /// Fails if `data` has the wrong length.
    pub fn decode(data: &[u8], channels: usize) -> Result<Self, JobBytesError> {
        let what = "commit";
        let to_error = decode_error(what);
        let mut reader = Reader::new(data);
        let root = reader.digest().map_err(&to_error)?;
        let after = reader.digest().map_err(&to_error)?;
        let output = reader
            .many(channels, |reader| reader.u64().map(u64::cast_signed))
            .map_err(&to_error)?;
        expect_end(what, &reader)?;
        Ok(Self {
            root,
            after,
            output,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_blob_has_one_encoding() {
        let sequences = vec![Sequence::greedy(1, 2), Sequence::greedy(1, 1)];
        let spec = JobSpec {
            model: [3; 32],
            mode: 1,
            ids: vec![1, 2, 3, 4, 5],
            sequences,
            permit: None,
        };
        let permit = |text| {
            Some(Permit {
                number: 7,
                shared: SharedKeys {
                    key: Key::new([8; 32]),
                    text,
                },
                grants: Vec::new(),
            })
        };
        let permitted_spec = JobSpec {
            permit: permit(None),
            ..spec.clone()
        };
        let text = TextOpening {
            salt: Key::new([9; 32]),
            ids: vec![1, 4],
        };
        let hidden_text_spec = JobSpec {
            ids: vec![u32::MAX, 2, 3, u32::MAX, 5],
            permit: permit(Some(text)),
            ..spec.clone()
        };
        assert_eq!(
            JobSpec::decode(&hidden_text_spec.encode()).as_ref(),
            Ok(&hidden_text_spec)
        );
        let grants = vec![
            Grant {
                sealed: Key::new([1; 32]),
                tag: Key::new([2; 32])
            };
            3
        ];
        let spec_with_grants = JobSpec {
            permit: hidden_text_spec
                .permit
                .clone()
                .map(|permit| Permit { grants, ..permit }),
            ..hidden_text_spec.clone()
        };
        assert_eq!(
            JobSpec::decode(&spec_with_grants.encode()).as_ref(),
            Ok(&spec_with_grants)
        );
        assert!(JobSpec::decode(&[&spec_with_grants.encode()[..], &[0]].concat()).is_err());
        assert!(
            JobSpec::decode(
                &JobSpec {
                    permit: permit(None),
                    ..hidden_text_spec
                }
                .encode()
            )
            .is_err()
        );
        let challenge = Challenge {
            output: vec![-5, 7],
            roots: vec![[1; 32], [2; 32]],
            seed_nonce: 9,
        };
        let commit = CommitBlob {
            root: [4; 32],
            after: [5; 32],
            output: vec![i64::MIN, 1],
        };
        let blobs = [spec.encode(), challenge.encode(), commit.encode()];
        assert_eq!(JobSpec::decode(&blobs[0]).as_ref(), Ok(&spec));
        let bytes = permitted_spec.encode();
        let len_without_permit = blobs[0].len();
        assert!(
            JobSpec::decode(&bytes).as_ref() == Ok(&permitted_spec)
                && bytes[..len_without_permit] == blobs[0]
        );
        assert!(
            (len_without_permit + 1..bytes.len()).all(|n| JobSpec::decode(&bytes[..n]).is_err())
        );
        for mode in [3, 255] {
            let refused = JobSpec::decode(
                &JobSpec {
                    mode,
                    ..spec.clone()
                }
                .encode(),
            );
            assert!(
                matches!(refused, Err(JobBytesError::Content { cause, .. }) if cause.contains("mode"))
            );
        }
        let aggregated = JobSpec {
            mode: 2,
            ..spec.clone()
        };
        assert_eq!(
            JobSpec::decode(&aggregated.encode()).as_ref(),
            Ok(&aggregated)
        );
        assert_eq!(Challenge::decode(&blobs[1]).as_ref(), Ok(&challenge));
        assert_eq!(CommitBlob::decode(&blobs[2], 2).as_ref(), Ok(&commit));
        let decoders: [fn(&[u8]) -> bool; 3] = [
            |data| JobSpec::decode(data).is_ok(),
            |data| Challenge::decode(data).is_ok(),
            |data| CommitBlob::decode(data, 2).is_ok(),
        ];
        for (blob, decodes) in blobs.iter().zip(decoders) {
            let longer = [&blob[..], &[0]].concat();
            assert!((0..blob.len()).all(|n| !decodes(&blob[..n])) && !decodes(&longer));
        }
    }

    #[test]
    fn hidden_states_have_one_length_and_one_encoding() {
        let encoder = obelysk_model::toy::model(1).descriptor;
        let decoder =
            obelysk_model::toy::decoder(&obelysk_model::toy::DecoderToy::default()).descriptor;
        let short = [i32::from(i16::MIN), -1, 0, i32::from(i16::MAX)];
        let long = [-(1 << 23), -1, 0x01_0203, (1 << 23) - 1];
        let bytes = hidden_to_bytes(&encoder, &short);
        assert_eq!(bytes, [0, 128, 255, 255, 0, 0, 255, 127]);
        assert_eq!(
            hidden_to_bytes(&decoder, &long),
            [0, 0, 128, 255, 255, 255, 3, 2, 1, 255, 255, 127]
        );
        for (descriptor, hidden) in [(&encoder, short), (&decoder, long)] {
            let bytes = hidden_to_bytes(descriptor, &hidden);
            assert_eq!(
                hidden_from_bytes(descriptor, &bytes, 4).as_deref(),
                Ok(&hidden[..])
            );
            for (data, len) in [(&bytes[..], 3), (&bytes[1..], 4), (&bytes[..], 5)] {
                assert!(hidden_from_bytes(descriptor, data, len).is_err());
            }
        }
    }
}
