//! Stitches the segments' results into one proof, and verifies it again as a whole.

use obelysk_node::engine::{CheckError, Pieces};
use obelysk_node::job_bytes::{Boundaries, decode_claims, decode_segment};
use obelysk_protocol::circuit::segment::Circuit;
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::aggregate::{SegmentBoundaries, verify_bytes, verify_secure};
use obelysk_protocol::verifier::opening::CombinedProof;
use obelysk_protocol::verifier::proof::{Proof, SegmentProof};
use obelysk_protocol::verifier::text;
use obelysk_shard::job::Backend;

use super::error::SegmentError;
use super::segments::decode_opening_proof;
use crate::ProofChecker;
use crate::error::results_error;
use crate::job::Job;

impl<S: HashSuite, B: Backend> ProofChecker<S, B> {
    /// Returns the proof of a job whose segments each have their own opening.
    pub(crate) fn finish_segments(
        &self,
        job: &Job,
        results: Pieces<'_>,
    ) -> Result<Vec<u8>, CheckError> {
        if job.has_aggregated_opening() {
            return Err(results_error("the segments are not opened yet"));
        }
        self.stitch(job, results, None)
    }

    /// Stitches the segment results into one proof, verifies it, and returns its bytes.
    pub(super) fn stitch(
        &self,
        job: &Job,
        results: Pieces<'_>,
        opening: Option<CombinedProof>,
    ) -> Result<Vec<u8>, CheckError> {
        let open_job = self
            .open_segments(job, results.challenge)
            .map_err(results_error)?;
        let segment_total = job.segment_count();
        if results.proves.len() != segment_total || results.opens.len() != segment_total {
            return Err(results_error("a segment is missing"));
        }
        let mut segment_boundaries = Vec::new();
        let mut segments = Vec::new();
        for (segment_index, (claims, opening)) in
            results.proves.iter().zip(results.opens).enumerate()
        {
            let circuit = self
                .circuit(job, &open_job.statement, segment_index)
                .map_err(results_error)?;
            let (boundaries, proof) =
                decode_segment_proof(job, segment_index, &circuit, claims, opening)
                    .map_err(results_error)?;
            segment_boundaries.push(boundaries);
            segments.push(proof);
        }
        let boundaries: Vec<QM31> = segment_boundaries
            .iter()
            .flat_map(|b| b.1.iter().copied())
            .collect();
        let columns = job.boundary_columns();
        // A segment's boundary values are the pair (incoming, outgoing), and `boundaries` joins all
        // the outgoing ones. Each incoming one must equal the previous segment's outgoing one.
        if let Some(segment_index) = (0..segment_total).find(|&segment_index| {
            SegmentBoundaries::default()
                .with_incoming(&segment_boundaries[segment_index].0)
                .with_outgoing(&segment_boundaries[segment_index].1)
                != SegmentBoundaries::select(&boundaries, columns, segment_index)
        }) {
            return Err(results_error(format!(
                "segment {segment_index} does not continue from the one before it"
            )));
        }
        let bytes = Proof {
            header: job
                .header::<S>(results.challenge, boundaries)
                .map_err(results_error)?,
            segments,
            opening,
        }
        .write();
        match job.spec.own.text() {
            Some(opening) => {
                text::verify_opened(&job.model, &bytes, opening).map_err(results_error)?
            }
            // The header is the job's own, so its token lists need no policy.
            None if job.spec.own.has_lists() => {
                verify_secure::<S>(&job.model, &bytes).map_err(results_error)?
            }
            None => verify_bytes::<S>(&job.model, &bytes).map_err(results_error)?,
        };
        Ok(bytes)
    }
}

/// Decodes a segment's prove and open results into its boundary values and its proof.
fn decode_segment_proof(
    job: &Job,
    segment: usize,
    circuit: &Circuit,
    claims: &[u8],
    opening: &[u8],
) -> Result<(Boundaries, SegmentProof), SegmentError> {
    if job.model.epoch.is_some() {
        return decode_segment(
            claims,
            &job.model,
            job.spec.own.input().tokens(),
            segment,
            circuit,
        )
        .map_err(SegmentError::from);
    }
    let (boundaries, claims) = decode_claims(
        claims,
        &job.model,
        job.spec.own.input().tokens(),
        segment,
        circuit,
    )?;
    Ok((
        boundaries,
        SegmentProof {
            claims,
            pads: None,
            opening: decode_opening_proof(job, circuit, opening)?,
        },
    ))
}
