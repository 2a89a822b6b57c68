//! Encodes the messages of the aggregated opening: the single opening of mode 2, which all nodes
//! compute together in several steps. An oracle is one committed matrix of weights or activations,
//! with rows of `2^h` elements. Its folded row is a random combination of those rows, and the
//! combined row is a random combination of all folded rows.
//!
//! Each step's public input is a [`AggregatedRecord`] of the challenges drawn so far, and each segment
//! answers with its contribution, called a part. All encodings are little-endian, bounded and
//! canonical.
//!
//! A part begins with the BLAKE3 digest of the segment's part in the previous step (in the first
//! step, of its `open` result). The node that delivers a part is therefore accountable for all of
//! the segment's earlier parts, and a dispute involves at most two nodes.
//!
//! | Step | Part, after the digest |
//! |---|---|
//! | a round of the joint sumcheck | the share of its polynomial: values at 0, 1 and 2 |
//! | values | one per oracle, weights first |
//! | fold | the share of the combined row: `2^h` elements |
//! | answers | the opened trees, as in `proof.obk` |

use crate::job_bytes::{JobBytesError, decode_error, expect_end};
use obelysk_protocol::field::{M31, QM31, QM31_BYTES, RoundPoly};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::bytes::{Reader, put_count, put_felts};
use obelysk_protocol::verifier::opening::{MAX_ORACLES, OpeningParams, TreeOpening};
use obelysk_shard::element_bytes;
use obelysk_shard::prover::aggregate::part::RoundPart;

const MAGIC: [u8; 4] = *b"OBKO";
/// Limits on the rounds and queries of an opening. Rows have far fewer than 2^64 elements, and
/// there are only hundreds of queries.
const MAX_ROUNDS: usize = 64;
const MAX_QUERIES: usize = 1 << 16;
/// Maximum size of an opening without its oracles' trees: a hundred times that of any model so far.
const MAX_OPENING_BYTES: usize = 1 << 26;

/// The step of the aggregated opening that a segment must compute next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AggregatedStep {
    /// The round of the joint sumcheck with this index.
    Round(usize),
    /// Evaluate the segment's folded rows at the joint point.
    Values,
    /// Compute the segment's share of the combined row.
    Fold,
    /// Open the segment's Merkle trees at the queried positions.
    Answers,
}

/// All challenges drawn so far, and the state that the coordinator needs to continue. Vectors that
/// belong to later steps are still empty.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AggregatedRecord {
    /// Number of oracles of each segment.
    pub counts: Vec<u32>,
    /// Batching coefficient of each oracle in the joint sumcheck, concatenated over all segments.
    pub delta: Vec<QM31>,
    /// Round polynomials so far.
    pub polys: Vec<RoundPoly<2>>,
    /// Challenges of those rounds. Together they form the joint point.
    pub zeta: Vec<QM31>,
    /// Running claim of each segment.
    pub claims: Vec<QM31>,
    /// Value of each oracle's folded row at the joint point.
    pub values: Vec<QM31>,
    /// The grinding (proof-of-work) nonces that precede the draw of `theta`.
    pub theta_nonces: Vec<u64>,
    /// Batching coefficient of each oracle in the combined row.
    pub theta: Vec<QM31>,
    /// Queried positions, sorted and distinct.
    pub positions: Vec<usize>,
    /// The encoded opening so far, without the oracles' trees and values.
    pub opening: Vec<u8>,
}

impl AggregatedRecord {
    /// Returns the next step, for rows of `2^row_log` elements.
    #[must_use]
    pub fn step(&self, row_log: usize) -> AggregatedStep {
        match self.polys.len() {
            round if round < row_log => AggregatedStep::Round(round),
            _ if self.theta.is_empty() => AggregatedStep::Values,
            _ if self.positions.is_empty() => AggregatedStep::Fold,
            _ => AggregatedStep::Answers,
        }
    }

    /// Returns a segment's slice of a list with one entry per oracle. It is empty if the segment
    /// does not exist.
    #[must_use]
    pub fn segment_entries<'a>(&self, entries: &'a [QM31], segment: usize) -> &'a [QM31] {
        let start: usize = self.counts.iter().take(segment).map(|n| *n as usize).sum();
        let count = self.counts.get(segment).map_or(0, |n| *n as usize);
        entries.get(start..start + count).unwrap_or(&[])
    }

    fn oracle_count(&self) -> usize {
        self.counts.iter().map(|n| *n as usize).sum()
    }

    /// Returns the canonical encoding.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        let mut out = MAGIC.to_vec();
        put_count(&mut out, self.counts.len());
        self.counts
            .iter()
            .for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
        put_felts(&mut out, self.delta.iter().chain(&self.claims));
        put_count(&mut out, self.polys.len());
        put_felts(
            &mut out,
            self.polys.iter().flat_map(|p| &p.0).chain(&self.zeta),
        );
        put_count(&mut out, self.theta.len());
        put_felts(&mut out, self.values.iter().chain(&self.theta));
        put_count(&mut out, self.theta_nonces.len());
        self.theta_nonces
            .iter()
            .for_each(|n| out.extend_from_slice(&n.to_le_bytes()));
        put_count(&mut out, self.positions.len());
        self.positions
            .iter()
            .for_each(|p| out.extend_from_slice(&(*p as u64).to_le_bytes()));
        put_count(&mut out, self.opening.len());
        out.extend_from_slice(&self.opening);
        out
    }

    /// Decodes the canonical encoding.
    ///
    /// # Errors
    /// [`JobBytesError`] if the bytes are truncated, exceed a limit, or are not the canonical
    /// encoding of a record.
    pub fn decode(data: &[u8]) -> Result<Self, JobBytesError> {
        let blob_name = "joint record";
        let to_error = decode_error(blob_name);
        let mut reader = Reader::new(data);
        let invalid = |cause: &str| JobBytesError::Content {
            what: blob_name,
            cause: cause.to_owned(),
        };
        if reader.take(4).map_err(&to_error)? != MAGIC {
            return Err(invalid("it does not start with the magic bytes"));
        }
        let segment_count = reader.count(MAX_ORACLES).map_err(&to_error)?;
        let counts = reader.many(segment_count, Reader::u32).map_err(&to_error)?;
        let oracles = counts.iter().fold(0_u64, |sum, n| sum + u64::from(*n));
        let oracles = usize::try_from(oracles)
            .ok()
            .filter(|n| (1..=MAX_ORACLES).contains(n));
        let oracles =
            oracles.ok_or_else(|| invalid("it has no oracles, or more than an opening allows"))?;
        let delta = reader.many(oracles, Reader::felt).map_err(&to_error)?;
        let claims = reader
            .many(segment_count, Reader::felt)
            .map_err(&to_error)?;
        let rounds = reader.count(MAX_ROUNDS).map_err(&to_error)?;
        let polys = reader
            .many(rounds, |reader| {
                Ok(RoundPoly([reader.felt()?, reader.felt()?]))
            })
            .map_err(&to_error)?;
        let zeta = reader.many(rounds, Reader::felt).map_err(&to_error)?;
        let theta_len = reader.count(oracles).map_err(&to_error)?;
        if theta_len != 0 && theta_len != oracles {
            return Err(invalid("it does not have one weight per oracle"));
        }
        let values = reader.many(theta_len, Reader::felt).map_err(&to_error)?;
        let theta = reader.many(theta_len, Reader::felt).map_err(&to_error)?;
        let nonce_count = reader.count(MAX_ROUNDS).map_err(&to_error)?;
        let theta_nonces = reader.many(nonce_count, Reader::u64).map_err(&to_error)?;
        let position_count = reader.count(MAX_QUERIES).map_err(&to_error)?;
        let positions = reader
            .many(position_count, Reader::u64)
            .map_err(&to_error)?;
        let positions: Option<Vec<usize>> = positions
            .into_iter()
            .map(|p| usize::try_from(p).ok())
            .collect();
        let positions = positions.filter(|all| all.is_sorted_by(|a, b| a < b));
        let positions = positions.ok_or_else(|| invalid("its positions are not sorted"))?;
        let opening_len = reader.count(MAX_OPENING_BYTES).map_err(&to_error)?;
        let opening = reader.take(opening_len).map_err(&to_error)?.to_vec();
        expect_end(blob_name, &reader)?;
        Ok(Self {
            counts,
            delta,
            polys,
            zeta,
            claims,
            values,
            theta_nonces,
            theta,
            positions,
            opening,
        })
    }

    /// Returns whether every list has the right length for the current step, given the row and
    /// codeword lengths in `params`. There may not be more positions than queries.
    #[must_use]
    pub fn fits(&self, segments: usize, params: &OpeningParams) -> bool {
        let rounds = self.polys.len();
        let total_rounds = params.h as usize;
        self.counts.len() == segments
            && self.delta.len() == self.oracle_count()
            && rounds <= total_rounds
            && (rounds == total_rounds || self.theta.is_empty())
            && (!self.theta.is_empty() || self.positions.is_empty())
            && self.positions.len() <= params.queries
            && self
                .positions
                .last()
                .is_none_or(|last| last >> params.log_n() == 0)
    }
}

/// Encodes a part: the digest of the previous part, followed by the payload.
#[must_use]
pub fn part(previous: &[u8], payload: &Payload) -> Vec<u8> {
    part_after(blake3::hash(previous).as_bytes(), payload)
}

/// Like [`part`], but takes the digest of the previous part.
pub(crate) fn part_after(previous: &Digest, payload: &Payload) -> Vec<u8> {
    let mut out = previous.to_vec();
    match payload {
        Payload::Round(share) => put_felts(&mut out, share),
        Payload::Felts(values) => element_bytes::put_elements(&mut out, values),
        Payload::Trees(trees) => trees.iter().for_each(|tree| tree.write(&mut out)),
    }
    out
}

/// A segment's result in one aggregated step.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Payload {
    /// The segment's share of a sumcheck round polynomial.
    Round(RoundPart),
    /// The values at the joint point, or a share of the combined row.
    Felts(Vec<QM31>),
    /// The Merkle openings at the queried positions.
    Trees(Vec<TreeOpening<M31>>),
}

/// Decodes a part of this step into the previous part's digest and the payload. `row_counts` gives
/// the number of rows of each of the segment's oracles.
///
/// # Errors
/// [`JobBytesError`] if the bytes are not exactly one part of this step.
pub fn read_part(
    data: &[u8],
    (step, params): (AggregatedStep, &OpeningParams),
    row_counts: &[usize],
) -> Result<(Digest, Payload), JobBytesError> {
    let blob_name = "joint part";
    let to_error = decode_error(blob_name);
    let mut reader = Reader::new(data);
    let digest = reader.digest().map_err(&to_error)?;
    let payload = match step {
        AggregatedStep::Round(_) => Payload::Round([
            reader.felt().map_err(&to_error)?,
            reader.felt().map_err(&to_error)?,
            reader.felt().map_err(&to_error)?,
        ]),
        AggregatedStep::Values => Payload::Felts(
            reader
                .many(row_counts.len(), Reader::felt)
                .map_err(&to_error)?,
        ),
        AggregatedStep::Fold => {
            let bytes = reader.take(QM31_BYTES << params.h).map_err(&to_error)?;
            let share = element_bytes::elements(bytes).ok_or_else(|| JobBytesError::Content {
                what: blob_name,
                cause: "the share is not a row of field elements".to_owned(),
            })?;
            Payload::Felts(share)
        }
        AggregatedStep::Answers => {
            let trees = row_counts
                .iter()
                .map(|row_count| TreeOpening::read(&mut reader, params, *row_count))
                .collect::<Result<_, _>>();
            Payload::Trees(trees.map_err(&to_error)?)
        }
    };
    expect_end(blob_name, &reader)?;
    Ok((digest, payload))
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::{ONE, ZERO};

    fn record() -> AggregatedRecord {
        AggregatedRecord {
            counts: vec![1, 2],
            delta: vec![ONE, ZERO, ONE],
            polys: vec![RoundPoly([ONE, ONE]); 2],
            zeta: vec![ONE, ZERO],
            claims: vec![ZERO, ONE],
            values: vec![ONE; 3],
            theta_nonces: vec![7, 8],
            theta: vec![ZERO, ONE, ONE],
            positions: vec![1, 5, 6],
            opening: vec![9, 9],
        }
    }

    #[test]
    fn records_round_trip_and_malformed_encodings_are_rejected() {
        let blob = record().encode();
        assert_eq!(AggregatedRecord::decode(&blob), Ok(record()));
        let longer = [&blob[..], &[0]].concat();
        assert!(
            (0..blob.len()).all(|n| AggregatedRecord::decode(&blob[..n]).is_err())
                && AggregatedRecord::decode(&longer).is_err()
        );
        for bad in [
            AggregatedRecord {
                positions: vec![5, 1],
                ..record()
            },
            AggregatedRecord {
                counts: vec![0, 0],
                delta: vec![],
                ..record()
            },
            AggregatedRecord {
                theta: vec![ONE],
                values: vec![ONE],
                ..record()
            },
        ] {
            assert!(AggregatedRecord::decode(&bad.encode()).is_err(), "{bad:?}");
        }
        let huge = [&MAGIC[..], &2_u32.to_le_bytes(), &[255; 8]].concat();
        assert!(AggregatedRecord::decode(&huge).is_err());
    }

    #[test]
    fn the_step_follows_from_the_drawn_challenges() {
        let full = record();
        assert_eq!(
            (full.step(2), full.step(3)),
            (AggregatedStep::Answers, AggregatedStep::Round(2))
        );
        let fold = AggregatedRecord {
            positions: vec![],
            ..full.clone()
        };
        let values = AggregatedRecord {
            theta: vec![],
            ..fold.clone()
        };
        assert_eq!(
            (fold.step(2), values.step(2)),
            (AggregatedStep::Fold, AggregatedStep::Values)
        );
        assert_eq!(
            (
                full.segment_entries(&full.delta, 0),
                full.segment_entries(&full.delta, 1)
            ),
            (&[ONE][..], &[ZERO, ONE][..])
        );
        assert!(full.segment_entries(&full.delta, 2).is_empty());
    }

    #[test]
    fn positions_are_bounded_by_query_count_and_codeword_length() {
        let params = OpeningParams {
            h: 2,
            blowup_log: 1,
            tail: 0,
            salt: 0,
            queries: 3,
            g_fold: 0,
            g_query: 0,
        };
        assert!(record().fits(2, &params));
        assert!(!record().fits(
            2,
            &OpeningParams {
                queries: 2,
                ..params
            }
        ));
        let [last, beyond] = [7, 8].map(|p| AggregatedRecord {
            positions: vec![1, 5, p],
            ..record()
        });
        assert!(last.fits(2, &params) && !beyond.fits(2, &params));
    }
}
