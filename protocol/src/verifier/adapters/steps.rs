//! Provides the verifier's steps for callers that have a [`Registered`]. Each converts it, and calls
//! the documented step.

use crate::circuit::{Circuit, PublicInput, Segments};
use crate::field::QM31;
use crate::transcript::{Digest, HashSuite, Seed, Transcript};
use crate::verifier::affine::Affine;
use crate::verifier::bytes::{BytesError, Reader};
use crate::verifier::error::VerifyError;
use crate::verifier::groups::{
    self, AssembleError, Group, ProofLayout, SpanCircuit, VerifiedGroup,
};
use crate::verifier::hiding::{self, PendingClaims};
use crate::verifier::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use crate::verifier::joint::GroupOracles;
use crate::verifier::mode::Mode;
use crate::verifier::opening::{OpeningProof, OracleClaim};
use crate::verifier::proof::{Header, SegmentProof};
use crate::verifier::registered::Registered;
use crate::verifier::registration::Registration;
use crate::verifier::segment::{ClaimsProof, OpeningClaims, SegmentInput};
use crate::verifier::soundness::{self, Entry};
use crate::verifier::span::{self, VerifiedFork};
use crate::verifier::statement::{LazyStatement, StatementView};
use crate::verifier::{boundary, earlier_formats, seed, stretching};
use std::borrow::Cow;
use std::ops::Range;

#[doc(hidden)]
pub use crate::verifier::segment::verify as verify_claims;

impl ProofLayout {
    #[doc(hidden)]
    #[must_use]
    pub fn new(model: &Registered, input: &PublicInput) -> Self {
        Self::for_tokens(model, input.tokens())
    }

    #[doc(hidden)]
    #[must_use]
    pub fn for_tokens(model: &Registered, tokens: usize) -> Self {
        Registration::from(model).layout(tokens)
    }
}

impl GroupOracles {
    #[doc(hidden)]
    #[must_use]
    pub fn new(model: &Registered, segments: Segments) -> Self {
        Self::of(&model.into(), segments)
    }
}

#[doc(hidden)]
pub fn check_suite<S: HashSuite>(model: &Registered) -> Result<(), VerifyError> {
    Registration::from(model).check_suite::<S>()
}

#[doc(hidden)]
pub fn open_statement<S: HashSuite>(
    model: &Registered,
    header: &Header,
) -> Result<(LazyStatement, Transcript<S>, Seed), VerifyError> {
    seed::open_statement(&model.into(), header)
}

#[doc(hidden)]
#[must_use]
pub fn main_transcript<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
) -> Transcript<S> {
    seed::main_transcript(&model.into(), statement)
}

#[doc(hidden)]
#[must_use]
pub fn input_digest<S: HashSuite>(model: &Registered, statement: &impl StatementView) -> Digest {
    seed::input_digest::<S>(&model.into(), statement)
}

#[doc(hidden)]
pub fn seed_grinding(
    model: &Registered,
    statement: &impl StatementView,
) -> Result<u32, VerifyError> {
    let circuit = |span| span_circuit(model, statement, span);
    stretching::seed_bits_with(&model.into(), statement.text(), circuit)
}

#[doc(hidden)]
#[must_use]
pub fn boundary_count(model: &Registered, input: &PublicInput) -> usize {
    boundary::boundary_count(&model.into(), input)
}

#[doc(hidden)]
#[must_use]
pub fn boundary_point<S: HashSuite>(
    seed: &Seed,
    statement: &impl StatementView,
    model: &Registered,
    index: usize,
) -> Vec<QM31> {
    boundary::boundary_point::<S>(seed, statement, &model.into(), index)
}

#[doc(hidden)]
#[must_use]
pub fn segment_before(model: &Registered, index: usize) -> usize {
    boundary::segment_before(&model.into(), index)
}

#[doc(hidden)]
#[must_use]
pub fn input_for_span<'a, S: HashSuite>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed,
    span: Range<usize>,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_>,
) -> SegmentInput<'a> {
    boundary::input_for_span::<S>(&model.into(), statement, seed, span, circuit, boundaries)
}

#[doc(hidden)]
#[must_use]
pub fn input_for_segment<'a, S: HashSuite>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed,
    index: usize,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_>,
) -> SegmentInput<'a> {
    input_for_span::<S>(
        model,
        statement,
        seed,
        index..index + 1,
        circuit,
        boundaries,
    )
}

#[doc(hidden)]
#[must_use]
pub fn oracle_claims<F>(
    model: &Registered,
    circuit: &Circuit,
    index: usize,
    root: Digest,
    claims: OpeningClaims<F>,
) -> Vec<OracleClaim<F>> {
    span::oracle_claims(&model.into(), circuit, index, root, claims)
}

#[doc(hidden)]
pub fn verify_segment<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &SegmentProof,
) -> Result<VerifiedFork, VerifyError> {
    earlier_formats::verify_segment::<S>(
        &model.into(),
        statement,
        seeds,
        instance,
        boundaries,
        proof,
    )
}

#[doc(hidden)]
pub fn verify_segment_opening<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    transcript: Transcript<S>,
    instance: SegmentInstance<'_>,
    claims: OpeningClaims,
    proof: &OpeningProof,
) -> Result<VerifiedFork, VerifyError> {
    earlier_formats::verify_segment_opening(
        &model.into(),
        statement,
        transcript,
        instance,
        claims,
        proof,
    )
}

#[doc(hidden)]
pub fn check_sequential(
    model: &Registered,
    mode: Mode,
    circuit: &Circuit,
) -> Result<(), VerifyError> {
    earlier_formats::check_sequential(&model.into(), mode, circuit)
}

#[doc(hidden)]
#[must_use]
pub fn group_fork<S: HashSuite>(model: &Registered, seed: &Seed, group: usize) -> Transcript<S> {
    groups::opening_fork(&model.into(), seed, group)
}

#[doc(hidden)]
pub fn read_boundaries(
    reader: &mut Reader<'_>,
    model: &Registered,
    input: &PublicInput,
    group: &Group,
) -> Result<Vec<Vec<QM31>>, BytesError> {
    group.read_boundaries(reader, &model.into(), input)
}

#[doc(hidden)]
pub fn verify_piece<S: HashSuite>(
    model: &Registered,
    statement: &LazyStatement,
    seed: &Seed,
    group: &Group,
    root: Digest,
    piece: &[u8],
) -> Result<VerifiedGroup, VerifyError> {
    group.verify_piece::<S>(&model.into(), statement, seed, root, piece)
}

#[doc(hidden)]
pub fn assemble_bytes(
    model: &Registered,
    header: Header,
    pieces: &[&[u8]],
) -> Result<Vec<u8>, AssembleError> {
    groups::join_pieces(&model.into(), header, pieces)
}

#[doc(hidden)]
pub fn span_circuit<'a>(
    model: &Registered,
    statement: &'a impl StatementView,
    span: Range<usize>,
) -> Result<Cow<'a, Circuit>, VerifyError> {
    if span.len() == 1 {
        return statement.circuit(model, span.start);
    }
    let circuits = span
        .clone()
        .map(|index| statement.circuit(model, index).map(Cow::into_owned));
    let merged =
        SpanCircuit::of_segments(&model.into(), span, circuits.collect::<Result<_, _>>()?)?;
    Ok(Cow::Owned(merged.circuit))
}

#[doc(hidden)]
#[must_use]
pub fn aggregated_budget(model: &Registered) -> Vec<Entry> {
    aggregated_budget_for(model, Segments::new(&model.descriptor, 1))
}

#[doc(hidden)]
#[must_use]
pub fn aggregated_budget_for(model: &Registered, segments: Segments) -> Vec<Entry> {
    soundness::opening_budget(&model.into(), segments)
}

#[doc(hidden)]
pub fn check_supported(model: &Registered, mode: u8) -> Result<(), VerifyError> {
    earlier_formats::check_supported(&model.into(), mode).map(drop)
}

#[doc(hidden)]
#[must_use]
pub fn with_mask_column(model: &Registered, circuit: Circuit) -> Circuit {
    hiding::add_mask_column(&model.into(), circuit)
}

#[doc(hidden)]
#[must_use]
pub fn boundary_weight<S: HashSuite>(
    seed: &Seed,
    statement: &impl StatementView,
    model: &Registered,
    index: usize,
) -> QM31 {
    hiding::boundary_pad_weight::<S>(seed, statement, &model.into(), index)
}

#[doc(hidden)]
#[must_use]
pub fn padded_input<'a, S: HashSuite>(
    model: &Registered,
    statement: &'a impl StatementView,
    seed: &Seed,
    index: usize,
    circuit: &'a Circuit,
    boundaries: SegmentBoundaries<'_>,
) -> SegmentInput<'a, Affine> {
    hiding::input_with_pads::<S>(&model.into(), statement, seed, index, circuit, boundaries)
}

#[doc(hidden)]
pub fn reduce_claims<S: HashSuite>(
    transcript: &mut Transcript<S>,
    model: &Registered,
    input: &SegmentInput<'_, Affine>,
    index: usize,
    root: Digest,
    sent: &ClaimsProof,
    inverse: QM31,
) -> Result<PendingClaims, VerifyError> {
    hiding::reduce_padded_claims(transcript, &model.into(), input, index, root, sent, inverse)
}
