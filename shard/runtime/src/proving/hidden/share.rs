//! A segment's share of a job with hidden weights: the statement, and only the secrets that are
//! needed to prove that segment. The job carries a permit, which authorises one proof and whose id
//! is its ticket.
//!
//! The registrar (the owner of the hidden weights) creates a [`Grant`] for every segment, under the
//! key of that segment's weights. The coordinator, which needs none of these keys, extracts the
//! shares from the job specification. A node opens its share, and refuses any that the registrar
//! did not issue.
//!
//! | Field | Bytes |
//! |---|---|
//! | magic, format | `OBKG`, u8 1 |
//! | job | u32 length, then the specification without its permit |
//! | number of the permit, segment, ticket | u64, u32, 32 |
//! | keys of the boundaries before and after | 32 each |
//! | hidden tokens | u8 0; or u8 1, their salt, and each as u32 |
//! | grant | 32 sealed, 32 the tag of all before |

use super::{HiddenError, keys_equal};
use crate::proving::job_bytes::{
    Grant, JobBytesError, JobSpec, Permit, decode_error, expect_end, put_text, read_text,
};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_shard::hiding::{EdgeKeys, ProofKeys, SegmentKeys, SegmentSecret};

pub(super) const MAGIC: [u8; 4] = *b"OBKG";
const FORMAT: u8 = 1;

/// The part of a job with hidden weights that a node receives for one segment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Share {
    /// The job, without its permit.
    pub job: JobSpec,
    /// Number of proofs counted before this one; see [`Permit::number`].
    pub number: u64,
    /// Index of the segment.
    pub segment: u32,
    /// The permit's id; see [`Permit::ticket`].
    pub ticket: Digest,
    /// The keys that the segment shares with its neighbours.
    pub edges: EdgeKeys,
    /// The segment's sealed key, and the tag that authenticates the whole share.
    pub grant: Grant,
}

impl Share {
    /// Returns a segment's share, or `None` if the job has no grant for that segment.
    #[must_use]
    pub fn for_segment(job: &JobSpec, segment: u32) -> Option<Self> {
        let permit = job.permit.as_ref()?;
        Some(Self::from_grant(
            job,
            permit,
            segment,
            permit.grants.len(),
            permit.grants.get(segment as usize)?.clone(),
        ))
    }

    fn from_grant(
        job: &JobSpec,
        permit: &Permit,
        segment: u32,
        segments: usize,
        grant: Grant,
    ) -> Self {
        let job = JobSpec {
            lists: job.lists.clone(),
            ..JobSpec::new(job.model, job.mode, job.ids.clone(), job.sequences.clone())
        };
        let edges = permit.shared.edges(segment as usize, segments);
        Self {
            job,
            number: permit.number,
            segment,
            ticket: permit.ticket(),
            edges,
            grant,
        }
    }

    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let job = self.job.encode_without_permit();
        let mut out = [
            &MAGIC[..],
            &[FORMAT],
            &(job.len() as u32).to_le_bytes(),
            &job,
        ]
        .concat();
        out.extend(
            [
                &self.number.to_le_bytes()[..],
                &self.segment.to_le_bytes(),
                &self.ticket,
            ]
            .concat(),
        );
        out.extend(self.edges.boundaries.iter().flat_map(Key::bytes));
        put_optional_text(&mut out, self.edges.text.as_ref());
        out.extend(self.grant.bytes());
        out
    }

    /// Decodes the canonical encoding. Returns `None` if `data` does not start with a share's magic
    /// bytes.
    ///
    /// # Errors
    /// Fails if the share is truncated, not canonical or in another release's format.
    pub fn decode(data: &[u8]) -> Result<Option<Self>, JobBytesError> {
        let Some(rest) = data.strip_prefix(&MAGIC) else {
            return Ok(None);
        };
        let what = "share of a specification";
        let to_error = decode_error(what);
        let mut reader = Reader::new(rest);
        let refuse = |cause: &str| {
            Err(JobBytesError::Content {
                what,
                cause: cause.to_owned(),
            })
        };
        if reader.u8().map_err(&to_error)? != FORMAT {
            return refuse("it was written by another release");
        }
        let length = reader.count(rest.len()).map_err(&to_error)?;
        let job = JobSpec::decode_own(reader.take(length).map_err(&to_error)?)?;
        let number = reader.u64().map_err(&to_error)?;
        let segment = reader.u32().map_err(&to_error)?;
        let ticket = reader.digest().map_err(&to_error)?;
        let boundaries = [
            reader.digest().map_err(&to_error)?,
            reader.digest().map_err(&to_error)?,
        ]
        .map(Key::new);
        if job.permit.is_some() {
            return refuse("it contains a permit");
        }
        let text = read_optional_text(what, &mut reader, job.input().hidden_tokens())?;
        let grant = Grant::read(&mut reader).map_err(&to_error)?;
        expect_end(what, &reader)?;
        Ok(Some(Self {
            job,
            number,
            segment,
            ticket,
            edges: EdgeKeys { boundaries, text },
            grant,
        }))
    }

    /// Computes the authentication tag over all fields except the tag, under the key of the
    /// segment's weights.
    fn tag(&self, key: &Key) -> Key {
        let bytes = self.encode();
        key.permit(
            self.number,
            &blake3::hash(&bytes[..bytes.len() - size_of::<Digest>()]).into(),
        )
    }

    /// Checks that the registrar permitted this job, and returns the segment's keys. An unpermitted
    /// job could open more of the model's rows than is safe.
    ///
    /// # Errors
    /// Returns [`HiddenError::Forbidden`] if the proof limit is exceeded, the share is for another
    /// segment, or its tag is wrong.
    pub fn open(
        &self,
        registered: &Registered,
        secret: &SegmentSecret,
    ) -> Result<SegmentKeys, HiddenError> {
        let within_limit = registered
            .max_proofs()
            .is_some_and(|max_proofs| self.number < max_proofs);
        if !within_limit
            || self.segment as usize != secret.segment
            || !keys_equal(&self.grant.tag, &self.tag(&secret.key))
        {
            return Err(HiddenError::Forbidden);
        }
        Ok(SegmentKeys {
            own: xor_pad(&self.grant.sealed, &secret.key, &self.ticket),
            edges: self.edges.clone(),
        })
    }
}

/// Appends whether a segment gets the hidden tokens, and if so the tokens with their salt.
pub(super) fn put_optional_text(out: &mut Vec<u8>, text: Option<&TextOpening>) {
    out.push(text.is_some().into());
    put_text(out, text);
}

/// Reads what [`put_optional_text`] wrote, for a statement that omits this many tokens.
pub(super) fn read_optional_text(
    what: &'static str,
    reader: &mut Reader<'_>,
    hidden_tokens: usize,
) -> Result<Option<TextOpening>, JobBytesError> {
    let has_text = reader.u8().map_err(decode_error(what))?;
    if has_text > u8::from(hidden_tokens > 0) {
        return Err(JobBytesError::Content {
            what,
            cause: "it contains hidden tokens that its statement does not omit".to_owned(),
        });
    }
    read_text(reader, hidden_tokens * usize::from(has_text)).map_err(decode_error(what))
}

/// Seals or unseals a segment's per-proof key with a one-time pad. Each ticket corresponds to one
/// such key, so the pad is never reused.
fn xor_pad(proof_key: &Key, weight_key: &Key, ticket: &Digest) -> Key {
    let pad = weight_key.permitted(&Key::new(*ticket));
    Key::new(std::array::from_fn(|i| {
        proof_key.bytes()[i] ^ pad.bytes()[i]
    }))
}

/// Creates the grants of a permit from the model's secret and the weight keys of all segments.
pub(super) fn grants(
    secret: &Key,
    weight_keys: &[Key],
    job: &JobSpec,
    permit: &Permit,
) -> Vec<Grant> {
    let keys = ProofKeys::from_permit(secret, permit.shared.clone());
    let segments = weight_keys.len();
    let grant = |(key, segment): (&Key, u32)| {
        let sealed = xor_pad(
            &keys.for_segment(segment as usize, segments).own,
            key,
            &permit.ticket(),
        );
        let share = Share::from_grant(
            job,
            permit,
            segment,
            segments,
            Grant {
                sealed,
                tag: Key::new([0; 32]),
            },
        );
        Grant {
            tag: share.tag(key),
            ..share.grant
        }
    };
    weight_keys.iter().zip(0..).map(grant).collect()
}

#[cfg(test)]
mod tests;
