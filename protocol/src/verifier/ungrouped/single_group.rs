//! Verifies formats 2 and 3, in which all segments form one group that has no fork of its own.

use super::Ungrouped;
use super::encoding::read_segment;
use super::registration::joint_layout;
use super::segment_opening::verify_segment;
use super::sequential::next_start;
use super::soundness::segment_budget;
use crate::transcript::{HashSuite, Transcript};
use crate::verifier::error::VerifyError;
use crate::verifier::groups::{
    GroupClaims, GroupInstance, no_claims, verify_aggregated_in, verify_opening, verify_spans,
};
use crate::verifier::hiding::verify_batched_fork;
use crate::verifier::instance::{ForkSeeds, SegmentInstance};
use crate::verifier::joint::TreeLayout;
use crate::verifier::opening::{CombinedProof, ReducedOracle};
use crate::verifier::proof::{Header, SegmentProof};
use crate::verifier::registered::Registered;
use crate::verifier::seed::absorb_closing;
use crate::verifier::soundness;
use crate::verifier::source::ProofSource;

impl Ungrouped {
    /// Verifies all segments, and any aggregated opening, in the main transcript. Returns the
    /// security in bits.
    pub(in crate::verifier) fn verify<S: HashSuite>(
        &self,
        transcript: &mut Transcript<S>,
        header: &Header,
        instance: &GroupInstance<'_, S>,
        parts: &mut dyn ProofSource,
    ) -> Result<f64, VerifyError> {
        let GroupInstance {
            model, statement, ..
        } = *instance;
        if self.is_joint() {
            let segments = model.segments(&statement.input);
            let layout = joint_layout(model.tables, segments);
            let claims = &mut *no_claims(model);
            let (_, span_bits) = verify_spans(transcript, instance, claims, parts)?;
            let opening_bits = verify_opening(transcript, instance, layout, claims, parts)?;
            return Ok(soundness::weaker(span_bits, opening_bits));
        }
        let (claims, segment_bits) = verify_separate_segments(transcript, header, instance, parts)?;
        if !statement.mode.opens_each() {
            let layout = TreeLayout::Separate;
            let opening_bits = verify_opening(transcript, instance, layout, &*claims, parts)?;
            return Ok(soundness::weaker(segment_bits, opening_bits));
        }
        // Every segment has opened its own claims, so nothing would check a further opening.
        match parts.opening(&|_| Ok(None))? {
            None => Ok(segment_bits),
            Some(_) => Err(VerifyError::Count {
                step: "openings of all segments",
                found: 1,
                expected: 0,
            }),
        }
    }
}

/// Like [`verify_spans`], for format 2. Every segment has its own root of values, and its encoding
/// leaves nothing out.
fn verify_separate_segments<S: HashSuite>(
    transcript: &mut Transcript<S>,
    header: &Header,
    instance: &GroupInstance<'_, S>,
    parts: &mut dyn ProofSource,
) -> Result<(Box<dyn GroupClaims<S>>, f64), VerifyError> {
    let GroupInstance {
        model, statement, ..
    } = *instance;
    let mode = statement.mode;
    let params = model.opening();
    let mut seeds = ForkSeeds::new(instance.seed);
    let mut reduced = Vec::new();
    let mut batched = Vec::new();
    let mut security_bits = f64::INFINITY;
    for (span, &boundaries) in instance.group.spans().iter().zip(&instance.boundaries) {
        let index = span.start;
        let built = statement.cached_span(model, span)?;
        let circuit = &built.circuit;
        let proof =
            parts.span(&|reader| read_segment(reader, circuit, &params, mode).map(Into::into))?;
        let own = SegmentInstance::new(index, circuit, header.roots[index]);
        let in_segment = |error| VerifyError::Segment {
            index,
            source: Box::new(error),
        };
        let closing = if model.has_hidden_weights() && !mode.opens_each() {
            let fork = verify_batched_fork::<S>(model, statement, seeds, own, boundaries, &proof)
                .map_err(in_segment)?;
            batched.push(fork.segment);
            parts.retain(proof, boundaries);
            fork.digest
        } else {
            let proof = SegmentProof::from(proof);
            let fork = verify_segment::<S>(model, statement, seeds, own, boundaries, &proof)
                .map_err(in_segment)?;
            reduced.extend(fork.reduced);
            parts.retain(proof.into(), boundaries);
            fork.digest
        };
        absorb_closing(transcript, &closing);
        seeds.start = next_start(mode, seeds.start, closing);
        let bits = soundness::minimum(&segment_budget(model, mode, circuit));
        security_bits = soundness::weaker(security_bits, bits);
    }
    Ok(match model.epoch {
        None => (Box::new(reduced), security_bits),
        Some(_) => (Box::new(batched), security_bits),
    })
}

/// Verifies the aggregated opening of all segments' reduced claims. The main transcript must have
/// absorbed every closing digest. It is for proofs without passes.
///
/// # Errors
/// [`VerifyError::Opening`] if the opening does not verify.
pub fn verify_aggregated<S: HashSuite>(
    transcript: &mut Transcript<S>,
    model: &Registered,
    reduced: &[ReducedOracle],
    proof: &CombinedProof,
) -> Result<(), VerifyError> {
    verify_aggregated_in(transcript, model, model.tree_layout(), reduced, proof)
}
