//! A layer group's share of a job with hidden weights, and the keys that a node gets from it.
//!
//! It is the [`Share`] of each of the group's segments, with their common fields written once. All
//! tags are therefore checked against one job and one ticket.
//!
//! | Field | Bytes |
//! |---|---|
//! | magic, format | `OBKG`, u8 2 |
//! | first segment | u32 length, then its share |
//! | further segments | u32 count |
//! | each: key of the boundary after it | 32 |
//! | each: hidden tokens | u8 0; or u8 1, their salt, and each as u32 |
//! | each: grant | 64 |

use super::share::{MAGIC, put_optional_text, read_optional_text};
use super::{HiddenError, SegmentPermit, Share, bind_seed};
use crate::proving::job_bytes::{Grant, JobBytesError, JobSpec, decode_error, expect_end};
use obelysk_model::WeightSource;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Digest, Seed};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::groups::Group;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::text::TextOpening;
use obelysk_shard::group::Masking;
use obelysk_shard::hiding::EdgeKeys;
use obelysk_shard::job::Backend;
use std::ops::Range;
use std::path::{Path, PathBuf};

const FORMAT: u8 = 2;

/// The part of a job with hidden weights that a node receives for one layer group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct GroupShare {
    first: Share,
    further: Vec<FurtherSegment>,
}

/// The fields of a segment's share that do not follow from the previous segment's.
#[derive(Debug, Clone, PartialEq, Eq)]
struct FurtherSegment {
    outgoing_key: Key,
    text: Option<TextOpening>,
    grant: Grant,
}

impl GroupShare {
    /// Returns the share of these segments, or `None` if there is none or one has no grant.
    #[must_use]
    pub fn for_group(job: &JobSpec, segments: Range<usize>) -> Option<Self> {
        let mut shares = segments.map(|segment| Share::for_segment(job, segment.try_into().ok()?));
        let further = |share: Share| FurtherSegment {
            outgoing_key: share.edges.boundaries[1].clone(),
            text: share.edges.text,
            grant: share.grant,
        };
        Some(Self {
            first: shares.next()??,
            further: shares
                .map(|share| share.map(further))
                .collect::<Option<_>>()?,
        })
    }

    /// Returns the job, without its permit.
    #[must_use]
    pub fn job(&self) -> &JobSpec {
        &self.first.job
    }

    /// Returns the key of the boundary before the group.
    #[must_use]
    pub fn incoming_key(&self) -> &Key {
        &self.first.edges.boundaries[0]
    }

    /// Returns the key of the boundary after the group.
    #[must_use]
    pub fn outgoing_key(&self) -> &Key {
        self.further
            .last()
            .map_or(&self.first.edges.boundaries[1], |last| &last.outgoing_key)
    }

    /// Returns the share of each segment, in order.
    pub fn shares(&self) -> impl Iterator<Item = Share> {
        let mut further = self.further.iter();
        std::iter::successors(Some(self.first.clone()), move |previous| {
            let next = further.next()?.clone();
            Some(Share {
                job: previous.job.clone(),
                segment: previous.segment.saturating_add(1),
                edges: EdgeKeys {
                    boundaries: [previous.edges.boundaries[1].clone(), next.outgoing_key],
                    text: next.text,
                },
                grant: next.grant,
                ..*previous
            })
        })
    }

    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let first = self.first.encode();
        let mut out = [
            &MAGIC[..],
            &[FORMAT],
            &(first.len() as u32).to_le_bytes(),
            &first,
            &(self.further.len() as u32).to_le_bytes(),
        ]
        .concat();
        for segment in &self.further {
            out.extend(segment.outgoing_key.bytes());
            put_optional_text(&mut out, segment.text.as_ref());
            out.extend(segment.grant.bytes());
        }
        out
    }

    /// Decodes the canonical encoding. Returns `None` if `data` has another magic or format.
    ///
    /// # Errors
    /// Fails if the share is truncated or not canonical.
    pub fn decode(data: &[u8]) -> Result<Option<Self>, JobBytesError> {
        let Some([FORMAT, rest @ ..]) = data.strip_prefix(&MAGIC) else {
            return Ok(None);
        };
        let what = "group's share of a specification";
        let to_error = decode_error(what);
        let mut reader = Reader::new(rest);
        let length = reader.count(rest.len()).map_err(&to_error)?;
        let first = Share::decode(reader.take(length).map_err(&to_error)?)?;
        let first = first.ok_or_else(|| JobBytesError::Content {
            what,
            cause: "it does not start with a segment's share".to_owned(),
        })?;
        let hidden_tokens = first.job.input().hidden_tokens();
        let mut further = Vec::new();
        for _ in 0..reader.count(rest.len()).map_err(&to_error)? {
            further.push(FurtherSegment {
                outgoing_key: Key::new(reader.digest().map_err(&to_error)?),
                text: read_optional_text(what, &mut reader, hidden_tokens)?,
                grant: Grant::read(&mut reader).map_err(&to_error)?,
            });
        }
        expect_end(what, &reader)?;
        Ok(Some(Self { first, further }))
    }
}

/// The secrets with which a node proves one layer group of a permitted job.
pub struct GroupPermit {
    folder: PathBuf,
    ticket: Digest,
    segments: Vec<SegmentPermit>,
}

impl GroupPermit {
    /// Opens a share with the keys in a model's folder.
    ///
    /// # Errors
    /// [`HiddenError::Forbidden`] unless the registrar has permitted every segment of exactly this
    /// group. Also fails if a key is missing from the folder.
    pub fn new(
        folder: &Path,
        registered: &Registered,
        share: &GroupShare,
        group: &Group,
    ) -> Result<Self, HiddenError> {
        if share.further.len() + 1 != group.registered().len() {
            return Err(HiddenError::Forbidden);
        }
        let open = |(share, segment): (Share, usize)| {
            SegmentPermit::new(folder, registered, &share, segment)
        };
        Ok(Self {
            folder: folder.to_owned(),
            ticket: share.first.ticket,
            segments: share
                .shares()
                .zip(group.registered())
                .map(open)
                .collect::<Result<_, _>>()?,
        })
    }

    /// Returns the masking for the group's prover. Call [`Self::bind_seed`] before proving with it.
    #[must_use]
    pub fn masking<'a, B: Backend>(
        &'a self,
        backend: &'a B,
        registered: &'a Registered,
        model: &'a dyn WeightSource,
    ) -> Masking<'a, B> {
        let mut masking = Masking::new(backend, registered, model, &self.folder);
        for segment in &self.segments {
            masking.add_segment(segment.secret.clone(), segment.keys.clone());
        }
        masking
    }

    /// Records on disk that this is the permit's only seed.
    ///
    /// # Errors
    /// [`HiddenError::SecondSeed`] if it already has another, or if the record cannot be written.
    pub fn bind_seed(&self, seed: &Seed) -> Result<(), HiddenError> {
        bind_seed(&self.folder, &self.ticket, seed)
    }
}
