//! Checks the results of one segment: its commit against the hidden states, and its claims and
//! opening with the verifier. Each segment is verified in its own *fork*: a Fiat-Shamir transcript
//! derived from the proof's seed.

use std::sync::Arc;

use obelysk_model::bounded_cache::Key;
use obelysk_node::engine::Verdict;
use obelysk_node::job_bytes::{Permit, decode_claims, decode_segment};
use obelysk_node::joint_trees::{SegmentValues, split_commit};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, SegmentBoundaries, SegmentInstance, VerifiedFork, boundary_point, input_for_segment,
    segment_before, segment_fork, verify_claims, verify_segment, verify_segment_opening,
};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::opening::OpeningProof;
use obelysk_protocol::verifier::proof::{MODE_AGGREGATED, MODE_FORKED, opening_shape};
use obelysk_protocol::verifier::segment::OpeningClaims;
use obelysk_shard::hidden_state;
use obelysk_shard::job::Backend;

use super::error::SegmentError;
use super::{SegmentResults, StepBlobs};
use crate::ProofChecker;
use crate::error::reject;
use crate::job::{Job, cache_key};

/// A segment whose claims have been verified: the transcript state, and the claims that remain to
/// be opened.
pub(super) struct VerifiedClaims<S: HashSuite> {
    transcript: Transcript<S>,
    opening_claims: OpeningClaims,
}

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Checks a segment's commit. `inputs` end with the hidden state after the segment.
    pub(super) fn check_commit(
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        output: &[u8],
    ) -> Result<(), Verdict> {
        let (commit, values) =
            split_commit(&job.model, output, job.output_channels(segment)).map_err(reject)?;
        if job.model.is_joint() {
            let params = job.model.opening();
            let decoded = SegmentValues::decode(values, &params).map_err(reject)?;
            if !decoded.has_canonical_hashes::<S>(&params) {
                return Err(reject("a hash of the segment's values is not canonical"));
            }
            if *blake3::hash(values).as_bytes() != commit.root {
                return Err(reject("the segment's values do not have the named digest"));
            }
        }
        if job.output_channels(segment) > 0 {
            let before = job.decode_hidden_state(segment - 1, inputs.first())?;
            if commit.output
                != hidden_state::output(&job.model.descriptor, &job.spec.own.input(), &before)
            {
                return Err(reject("the pooled output does not match the hidden state"));
            }
        }
        let after = inputs.last().copied().unwrap_or_default();
        if blake3::hash(after).as_bytes() == &commit.after {
            Ok(())
        } else {
            Err(Verdict::Dispute(
                "the hidden state after the segment differs from the accepted forward result"
                    .to_owned(),
            ))
        }
    }

    /// Verifies a segment's claims in its forked transcript. The result is cached because the
    /// opening continues from it.
    fn verify_claims_cached(
        &self,
        job: &Job,
        challenge_bytes: &[u8],
        segment: usize,
        circuit: &Circuit,
        blob: &[u8],
    ) -> Result<Arc<VerifiedClaims<S>>, SegmentError> {
        self.segment_caches.verified_claims.get_or_compute(
            claims_key(job, challenge_bytes, segment, blob),
            || {
                let open_job = self.open_segments(job, challenge_bytes)?;
                let statement = &open_job.statement;
                let (boundaries, proof) =
                    decode_claims(blob, &job.model, statement.input.tokens(), segment, circuit)?;
                let input = input_for_segment::<S>(
                    &job.model,
                    statement,
                    &open_job.seed,
                    segment,
                    circuit,
                    SegmentBoundaries::default()
                        .with_incoming(&boundaries.0)
                        .with_outgoing(&boundaries.1),
                );
                let mut transcript = segment_fork::<S>(&open_job.seed, statement, segment)
                    .with_stretching(job.model.params().is_stretched);
                let opening_claims = verify_claims(&mut transcript, &input, &proof)?;
                let felt_count = opening_claims.values.0.len()
                    + opening_claims
                        .weights
                        .as_ref()
                        .map_or(0, |w| w.weights.len() + w.point.len());
                Ok((
                    VerifiedClaims {
                        transcript,
                        opening_claims,
                    },
                    size_of::<VerifiedClaims<S>>() + size_of::<QM31>() * felt_count,
                ))
            },
        )
    }

    /// Checks a segment's proof for a model with hidden weights, where one work item proves and
    /// opens the segment. Takes the same inputs as [`Self::check_prove`].
    pub(super) fn check_hidden_prove(
        &self,
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let StepBlobs {
            public_input: challenge_bytes,
            output,
        } = blobs;
        let open_job = self.open_segments(job, challenge_bytes).map_err(reject)?;
        let model = &*job.model;
        let statement = &open_job.statement;
        let seed = &open_job.seed;
        let circuit = self.circuit(job, statement, segment).map_err(reject)?;
        let (claimed_boundaries, proof) =
            decode_segment(output, model, statement.input.tokens(), segment, &circuit)
                .map_err(reject)?;
        let permit = job.segment_permit().map_err(reject)?;
        // Recomputes the boundary values after a segment. With hidden weights the segments form a
        // ring: the head passes the hidden tokens back to the embedding.
        let boundary_values =
            |segment_index: usize, blob: Option<&&[u8]>| -> Result<Vec<QM31>, Verdict> {
                let Some(Permit { shared, .. }) = permit else {
                    return Ok(Vec::new());
                };
                let state = if segment_index + 1 == job.segment_count() {
                    shared.text_state()
                } else {
                    job.decode_hidden_state(segment_index, blob)?
                };
                Ok(shared.masked_boundary::<S>(model, statement, seed, segment_index, &state))
            };
        if claimed_boundaries
            != (
                boundary_values(segment_before(model, segment), inputs.first())?,
                boundary_values(segment, inputs.last())?,
            )
        {
            return Err(reject("the boundary values do not match the hidden states"));
        }
        let root = job.value_root(challenge_bytes, segment).map_err(reject)?;
        let boundaries = SegmentBoundaries::default()
            .with_incoming(&claimed_boundaries.0)
            .with_outgoing(&claimed_boundaries.1);
        verify_segment::<S>(
            model,
            statement,
            ForkSeeds::new(*seed),
            SegmentInstance::new(segment, &circuit, root),
            boundaries,
            &proof,
        )
        .map(drop)
        .map_err(reject)
    }

    /// Checks a segment's claims. `inputs` are the hidden state before the segment (except for
    /// segment 0) and the hidden state after it.
    pub(super) fn check_prove(
        &self,
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let StepBlobs {
            public_input: challenge_bytes,
            output,
        } = blobs;
        let open_job = self.open_segments(job, challenge_bytes).map_err(reject)?;
        let statement = &open_job.statement;
        let circuit = self.circuit(job, statement, segment).map_err(reject)?;
        let (claimed_boundaries, _) = decode_claims(
            output,
            &job.model,
            statement.input.tokens(),
            segment,
            &circuit,
        )
        .map_err(reject)?;
        let descriptor = &job.model.descriptor;
        let tokens = statement.input.tokens();
        let boundary_values = |segment_index: Option<usize>,
                               blob: Option<&&[u8]>|
         -> Result<Vec<QM31>, Verdict> {
            let Some(segment_index) =
                segment_index.filter(|segment_index| segment_index + 1 < job.segment_count())
            else {
                return Ok(Vec::new());
            };
            let point = boundary_point::<S>(&open_job.seed, statement, &job.model, segment_index);
            Ok(hidden_state::boundary(
                descriptor,
                tokens,
                segment_index,
                &job.decode_hidden_state(segment_index, blob)?,
                &point,
            ))
        };
        let before = boundary_values(segment.checked_sub(1), inputs.first())?;
        let after = boundary_values(Some(segment), inputs.last())?;
        if claimed_boundaries != (before, after) {
            return Err(reject("the boundary values do not match the hidden states"));
        }
        self.verify_claims_cached(job, challenge_bytes, segment, &circuit, output)
            .map(|_| ())
            .map_err(reject)
    }

    /// Checks a segment's opening. `inputs` are the hidden state before the segment (except for
    /// segment 0) and the result of prove.
    pub(super) fn check_open(
        &self,
        job: &Job,
        segment: usize,
        inputs: &[&[u8]],
        blobs: StepBlobs<'_>,
    ) -> Result<(), Verdict> {
        let StepBlobs {
            public_input: challenge_bytes,
            output,
        } = blobs;
        let claims = inputs.last().copied().unwrap_or_default();
        // Only a model with hidden weights has an epoch (the id of its masked commitments).
        if job.model.epoch.is_some() {
            return if output.is_empty() {
                Ok(())
            } else {
                Err(reject(
                    "unexpected opening: with hidden weights it is already part of the segment's \
                     proof",
                ))
            };
        }
        let results = SegmentResults {
            claims,
            opening_bytes: output,
        };
        let result = if job.has_aggregated_opening() {
            self.verify_fork_cached(job, challenge_bytes, segment, results)
                .map(drop)
        } else {
            self.verify_fork(job, challenge_bytes, segment, results)
                .map(drop)
        };
        result.map_err(reject)
    }

    /// Verifies a segment's claims and opening in its forked transcript.
    pub(super) fn verify_fork(
        &self,
        job: &Job,
        challenge_bytes: &[u8],
        segment: usize,
        results: SegmentResults<'_>,
    ) -> Result<VerifiedFork, SegmentError> {
        let SegmentResults {
            claims,
            opening_bytes,
        } = results;
        // In other modes a segment's transcript does not start from the seed.
        if !matches!(job.spec.own.mode, MODE_FORKED | MODE_AGGREGATED) {
            return Err(SegmentError::Mode(job.spec.own.mode));
        }
        let open_job = self.open_segments(job, challenge_bytes)?;
        let circuit = &*self.circuit(job, &open_job.statement, segment)?;
        let proof = decode_opening_proof(job, circuit, opening_bytes)?;
        let root = job.value_root(challenge_bytes, segment)?;
        let verified_claims =
            self.verify_claims_cached(job, challenge_bytes, segment, circuit, claims)?;
        let transcript = verified_claims.transcript.clone();
        let opening_claims = verified_claims.opening_claims.clone();
        let verified_fork = verify_segment_opening(
            &job.model,
            &open_job.statement,
            transcript,
            SegmentInstance::new(segment, circuit, root),
            opening_claims,
            &proof,
        );
        // An accepted opening is never checked again, so evict its claims. Otherwise they would
        // fill the cache of a long-running coordinator.
        verified_fork
            .inspect(|_| {
                self.segment_caches.verified_claims.remove(&claims_key(
                    job,
                    challenge_bytes,
                    segment,
                    claims,
                ))
            })
            .map_err(SegmentError::from)
    }
}

pub(super) fn decode_opening_proof(
    job: &Job,
    circuit: &Circuit,
    bytes: &[u8],
) -> Result<OpeningProof, SegmentError> {
    let mut reader = Reader::new(bytes);
    let shape = opening_shape(circuit, &job.model.opening());
    let opening = if job.has_aggregated_opening() {
        OpeningProof::read_rows(&mut reader, &shape)
    } else {
        OpeningProof::read(&mut reader, &shape)
    };
    let opening = opening?;
    match reader.remaining() {
        0 => Ok(opening),
        n => Err(SegmentError::TrailingBytes(n)),
    }
}

/// Returns the cache key of a segment's verified claims.
fn claims_key(job: &Job, challenge: &[u8], segment: usize, claims: &[u8]) -> Key {
    cache_key(job, &[challenge, &(segment as u64).to_le_bytes(), claims])
}
