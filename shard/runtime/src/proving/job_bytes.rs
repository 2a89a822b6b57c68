//! Encodes the blobs exchanged while a statement is proved: specification, boundaries (the hidden
//! states between groups), commitments and challenge. All encodings are little-endian, bounded and
//! canonical. The table gives the result of each kind of work item, which covers one layer group.
//!
//! | Kind | Blob |
//! |---|---|
//! | forward | the hidden state after the group, 2 bytes per value of an encoder, 3 of an int8
//! decoder, 4 of an int16 decoder; with a permit then its [`state_salt`]; empty after the head |
//! | commit | value root, BLAKE3 of the forward blob, and for an encoder's head the pooled output
//! as `i64` |
//! | prove | the group's piece of the proof |
//!
//! A link of a continued proof adds to these blobs:
//!
//! | Blob | A link's |
//! |---|---|
//! | specification | starts with the fields that `link_spec.rs` encodes |
//! | forward | if the job restores states, it starts with the hidden state of all of the parent's rows |
//! | commit | starts with the root of the group's state |
//! | challenge | starts with those roots of all groups |

use super::link_spec::LinkSpec;
use crate::ungrouped::modes::JobMode;
use obelysk_net::service::stages::{from_payload, to_payload};
use obelysk_protocol::PROTOCOL_VERSION;
use obelysk_protocol::circuit::descriptor::{Descriptor, MAX_SEQUENCES};
use obelysk_protocol::circuit::lists::MAX_OUTPUT_VALUES;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::bytes::{BytesError, Reader};
use obelysk_protocol::verifier::registered::Registered;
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
/// The word between the token ids and the token lists, which are encoded under one count. No vocabulary
/// has this id.
const LISTS_MARKER: u32 = u32::MAX - 1;
/// The maximum of that count. A value of the token lists takes two.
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
    /// One grant per segment.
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

/// One statement to prove, as a cluster takes it: a whole proof, or one link of a continued proof.
/// `statement.rs` derives the verifier's form from it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JobSpec {
    /// Model id.
    pub model: Digest,
    /// Proof mode, by default 2. A layer group has one opening in every mode; see
    /// [`crate::ungrouped::modes`].
    pub mode: u8,
    /// Token ids: a decoder's prompts with their completions, or the own rows of a link.
    pub ids: Vec<u32>,
    /// For a decoder, the division of `ids` into sequences. Empty for an encoder.
    pub sequences: Vec<Sequence>,
    /// A decoder's token lists, as the values of a statement's output.
    pub lists: Vec<i64>,
    /// Present if and only if the model has hidden weights.
    pub permit: Option<Permit>,
    /// The inherited part of the text, if this is a link.
    pub link: Option<LinkSpec>,
}

impl JobSpec {
    /// Returns the specification of a whole proof of these tokens, without token lists or a permit.
    #[must_use]
    pub const fn new(model: Digest, mode: u8, ids: Vec<u32>, sequences: Vec<Sequence>) -> Self {
        Self {
            model,
            mode,
            ids,
            sequences,
            lists: Vec::new(),
            permit: None,
            link: None,
        }
    }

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
        let mut words = self.ids.clone();
        if !self.lists.is_empty() {
            words.push(LISTS_MARKER);
            words.extend(
                self.lists
                    .iter()
                    .flat_map(|&v| [v as u32, (v >> 32) as u32]),
            );
        }
        let mut out = self.link.as_ref().map_or_else(Vec::new, LinkSpec::encode);
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&PROTOCOL_VERSION.to_le_bytes());
        out.push(self.mode);
        out.extend_from_slice(&self.model);
        out.extend_from_slice(&(words.len() as u32).to_le_bytes());
        out.extend(words.iter().flat_map(|word| word.to_le_bytes()));
        out.extend_from_slice(&(self.sequences.len() as u32).to_le_bytes());
        self.sequences
            .iter()
            .flat_map(Sequence::words)
            .for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        out
    }

    /// Returns the public input. It has a decoder's token lists, but not an encoder's output, which
    /// is not known yet and which no circuit depends on.
    #[must_use]
    pub fn input(&self) -> PublicInput {
        PublicInput {
            ids: self.ids.clone(),
            sequences: self.sequences.clone(),
            output: self.lists.clone(),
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
    /// [`JobBytesError`], also for another protocol version, an unknown mode, or a link that contradicts
    /// itself.
    pub fn decode(data: &[u8]) -> Result<Self, JobBytesError> {
        Self::decode_link(data).unwrap_or_else(|| Self::decode_own(data))
    }

    /// Decodes a whole proof's specification, or the own rows of a link.
    pub(crate) fn decode_own(data: &[u8]) -> Result<Self, JobBytesError> {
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
        let words = reader.many(n, Reader::u32).map_err(&to_error)?;
        let n = reader.count(MAX_SEQUENCES).map_err(&to_error)?;
        let sequences = reader
            .many(n, |reader| Sequence::read(|| reader.u32()))
            .map_err(&to_error)?;
        let (ids, lists) = split_words(&words, &sequences);
        if ids.len() > MAX_IDS {
            return Err(to_error(BytesError::TooMany {
                found: ids.len(),
                bound: MAX_IDS,
            }));
        }
        let mut spec = Self::new(model, mode, ids.to_vec(), sequences);
        spec.lists = lists;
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

    /// Decodes a group's commit, which must have `channels` output values.
    ///
    /// # Errors
    /// Fails if `data` has the wrong length.
    pub fn decode_commit(&self, data: &[u8], channels: usize) -> Result<CommitBlob, JobBytesError> {
        let what = "commit";
        let to_error = decode_error(what);
        let mut reader = Reader::new(data);
        let state_root = self.link.as_ref().map(|_| reader.digest()).transpose();
        let commit = CommitBlob {
            state_root: state_root.map_err(&to_error)?,
            root: reader.digest().map_err(&to_error)?,
            after: reader.digest().map_err(&to_error)?,
            output: read_output(&mut reader, channels).map_err(&to_error)?,
        };
        expect_end(what, &reader)?;
        Ok(commit)
    }

    /// Decodes the challenge.
    ///
    /// # Errors
    /// Fails if the data is truncated, has trailing bytes or has an oversized count.
    pub fn decode_challenge(
        &self,
        model: &Registered,
        data: &[u8],
    ) -> Result<Challenge, JobBytesError> {
        let what = "challenge";
        let mut reader = Reader::new(data);
        let challenge =
            Challenge::read(&mut reader, self.state_count(model)).map_err(decode_error(what))?;
        expect_end(what, &reader)?;
        Ok(challenge)
    }
}

/// Separates the token ids from the values of the token lists. Words that are not well-formed lists count
/// as ids, which no model accepts.
fn split_words<'a>(words: &'a [u32], sequences: &[Sequence]) -> (&'a [u32], Vec<i64>) {
    let lengths = sequences
        .iter()
        .map(|s| u64::from(s.prompt) + u64::from(s.completion));
    let tokens = usize::try_from(lengths.sum::<u64>()).unwrap_or(usize::MAX);
    let value = |&[low, high]: &[u32; 2]| (u64::from(low) | u64::from(high) << 32).cast_signed();
    if let Some((ids @ [_, ..], [LISTS_MARKER, halves @ ..])) = words.split_at_checked(tokens)
        && let (pairs @ [_, ..], []) = halves.as_chunks()
    {
        return (ids, pairs.iter().map(value).collect());
    }
    (words, Vec::new())
}

fn read_output(reader: &mut Reader<'_>, channels: usize) -> Result<Vec<i64>, BytesError> {
    reader.many(channels, |reader| reader.u64().map(u64::cast_signed))
}

/// The data from all commit work items that the prove items need. The statement and the
/// Fiat-Shamir seed are derived from it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Challenge {
    /// The root of each group's state. Empty unless the statement is a link.
    pub state_roots: Vec<Digest>,
    /// An encoder's pooled output. Empty for a decoder.
    pub output: Vec<i64>,
    /// The Merkle root of each group's values, and then that of the hidden tokens if there are any.
    pub roots: Vec<Digest>,
    /// The grinding (proof-of-work) nonce that precedes the seed.
    pub seed_nonce: u64,
}

impl Challenge {
    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = self.state_roots.as_flattened().to_vec();
        out.extend_from_slice(&(self.output.len() as u32).to_le_bytes());
        self.output
            .iter()
            .for_each(|v| out.extend_from_slice(&v.to_le_bytes()));
        out.extend_from_slice(&(self.roots.len() as u32).to_le_bytes());
        self.roots.iter().for_each(|v| out.extend_from_slice(v));
        out.extend_from_slice(&self.seed_nonce.to_le_bytes());
        out
    }

    fn read(reader: &mut Reader<'_>, states: usize) -> Result<Self, BytesError> {
        let state_roots = reader.many(states, Reader::digest)?;
        let channels = reader.count(MAX_COUNT)?;
        let output = read_output(reader, channels)?;
        let roots = reader.count(MAX_COUNT)?;
        Ok(Self {
            state_roots,
            output,
            roots: reader.many(roots, Reader::digest)?,
            seed_nonce: reader.u64()?,
        })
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
    // A GPU waits for the states of int16 decoders, which are converted at the speed of a copy.
    if value_bytes(descriptor) == size_of::<i32>() {
        return to_payload(hidden);
    }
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
    if size == size_of::<i32>() {
        return Ok(from_payload(data));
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

/// Returns the salt that is appended to a hidden state in a job with a permit, derived from the key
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
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CommitBlob {
    /// Root of the group's state, in a link.
    pub state_root: Option<Digest>,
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
        let roots = self.state_root.into_iter().chain([self.root, self.after]);
        roots.flatten().chain(output).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_blob_has_one_encoding() {
        let sequences = vec![Sequence::greedy(1, 2), Sequence::greedy(1, 1)];
        let spec = JobSpec::new([3; 32], 1, vec![1, 2, 3, 4, 5], sequences);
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
            state_roots: Vec::new(),
        };
        let commit = CommitBlob {
            root: [4; 32],
            after: [5; 32],
            output: vec![i64::MIN, 1],
            state_root: None,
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
        let read_challenge = |data: &[u8]| {
            let mut reader = Reader::new(data);
            let challenge = Challenge::read(&mut reader, 0).ok();
            challenge.filter(|_| reader.remaining() == 0)
        };
        assert_eq!(read_challenge(&blobs[1]), Some(challenge));
        assert_eq!(spec.decode_commit(&blobs[2], 2).as_ref(), Ok(&commit));
        type Decodes<'a> = &'a dyn Fn(&[u8]) -> bool;
        let decoders: [Decodes<'_>; 3] = [
            &|data| JobSpec::decode(data).is_ok(),
            &|data| read_challenge(data).is_some(),
            &|data| spec.decode_commit(data, 2).is_ok(),
        ];
        for (blob, decodes) in blobs.iter().zip(decoders) {
            let longer = [&blob[..], &[0]].concat();
            assert!((0..blob.len()).all(|n| !decodes(&blob[..n])) && !decodes(&longer));
        }
    }

    #[test]
    fn token_lists_follow_the_ids_behind_a_marker() {
        let spec = JobSpec {
            lists: vec![5, -2],
            ..JobSpec::new([3; 32], 2, vec![7, 8], vec![Sequence::greedy(1, 1)])
        };
        let golden = [
            &format!("4f424b4a 02000000 02 {}", "03".repeat(32)),
            "07000000 07000000 08000000 feffffff 05000000 00000000 feffffff ffffffff",
            "01000000 01000000 01000000",
        ];
        let golden = hex::decode(golden.concat().replace(' ', "")).unwrap();
        assert_eq!(spec.encode(), golden);
        assert_eq!(JobSpec::decode(&golden), Ok(spec));
    }

    #[test]
    fn hidden_states_have_one_length_and_one_encoding() {
        let encoder = obelysk_model::toy::model(1).descriptor;
        let decoder =
            obelysk_test_models::toy::decoder(&obelysk_test_models::toy::DecoderToy::default())
                .descriptor;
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
