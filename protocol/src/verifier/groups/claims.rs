//! Collects what a group's spans leave to its opening, which differs for public and hidden weights.

use super::SpanProof;
use crate::transcript::{Digest, HashSuite, Machine, Transcript};
use crate::verifier::bytes::{BytesError, Reader};
use crate::verifier::error::VerifyError;
use crate::verifier::hiding::{opening_error, verify_batched_fork};
use crate::verifier::joint::TreeLayout;
use crate::verifier::opening::{
    BatchedSegment, CombinedProof, OpeningParams, QueryMachine, ReducedOracle, ReducedOracleOn,
    absorb_all, read_masked_all, verify_combined_in, verify_masked_all,
};
use crate::verifier::registered::Registered;
use crate::verifier::span::{SpanInstance, verify_span};
use crate::verifier::stretching;

/// The claims of the spans that have been verified so far.
pub(in crate::verifier) trait GroupClaims<M: Machine> {
    /// Verifies a span up to its claims, and returns its closing digest.
    fn add_span(
        &mut self,
        span: &SpanInstance<'_, M>,
        proof: &mut SpanProof,
        is_compact: bool,
    ) -> Result<M::Digest, VerifyError>;

    /// Reads the opening of the claims, which prescribe its lengths.
    fn read_opening(
        &self,
        reader: &mut Reader<'_>,
        params: &OpeningParams,
    ) -> Result<CombinedProof, BytesError>;

    /// Verifies that opening.
    fn open(
        &self,
        transcript: &mut Transcript<M>,
        model: &Registered,
        layout: TreeLayout,
        proof: &CombinedProof,
    ) -> Result<(), VerifyError>;
}

/// Returns the empty list of claims that suits a model's weights.
pub(in crate::verifier) fn no_claims<S: HashSuite>(model: &Registered) -> Box<dyn GroupClaims<S>> {
    match model.epoch {
        None => Box::new(Vec::<ReducedOracle>::new()),
        Some(_) => Box::new(Vec::<BatchedSegment>::new()),
    }
}

/// With public weights, there is one claim per oracle.
impl<M: QueryMachine> GroupClaims<M> for Vec<ReducedOracleOn<M>> {
    fn add_span(
        &mut self,
        span: &SpanInstance<'_, M>,
        proof: &mut SpanProof,
        is_compact: bool,
    ) -> Result<M::Digest, VerifyError> {
        verify_span(span, proof, is_compact, self)
    }

    fn read_opening(
        &self,
        reader: &mut Reader<'_>,
        params: &OpeningParams,
    ) -> Result<CombinedProof, BytesError> {
        let rows: Vec<usize> = self.iter().map(|o| o.residual.coefficients.len()).collect();
        CombinedProof::read(reader, params, &rows)
    }

    fn open(
        &self,
        transcript: &mut Transcript<M>,
        model: &Registered,
        layout: TreeLayout,
        proof: &CombinedProof,
    ) -> Result<(), VerifyError> {
        verify_aggregated_in(transcript, model, layout, self, proof)
    }
}

/// With hidden weights, there is one claim per span.
impl<S: HashSuite> GroupClaims<S> for Vec<BatchedSegment> {
    fn add_span(
        &mut self,
        span: &SpanInstance<'_, S>,
        proof: &mut SpanProof,
        _: bool,
    ) -> Result<Digest, VerifyError> {
        let SpanInstance {
            model,
            statement,
            seeds,
            segment,
            boundaries,
            ..
        } = *span;
        let fork = verify_batched_fork::<S>(model, statement, seeds, segment, boundaries, proof)?;
        self.push(fork.segment);
        Ok(fork.digest)
    }

    fn read_opening(
        &self,
        reader: &mut Reader<'_>,
        params: &OpeningParams,
    ) -> Result<CombinedProof, BytesError> {
        let rows: Vec<_> = self.iter().map(BatchedSegment::row_counts).collect();
        read_masked_all(reader, params, &rows)
    }

    fn open(
        &self,
        transcript: &mut Transcript<S>,
        model: &Registered,
        layout: TreeLayout,
        proof: &CombinedProof,
    ) -> Result<(), VerifyError> {
        verify_masked_all(transcript, &model.opening(), layout, self, proof).map_err(opening_error)
    }
}

/// Verifies the aggregated opening of claims on public weights.
pub(in crate::verifier) fn verify_aggregated_in<M: QueryMachine>(
    transcript: &mut Transcript<M>,
    model: &Registered,
    layout: TreeLayout,
    reduced: &[ReducedOracleOn<M>],
    proof: &CombinedProof,
) -> Result<(), VerifyError> {
    stretching::check_transcript(model, transcript)?;
    let params = model.opening();
    absorb_all(transcript, &params, reduced.len());
    verify_combined_in(transcript, &params, layout, reduced, proof).map_err(opening_error)
}
