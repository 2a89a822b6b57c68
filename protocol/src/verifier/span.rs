//! Verifies one span in its fork: from its boundaries, through the steps of [`segment`], to one
//! claim per oracle for the group's opening. A span has one circuit, so these steps treat it as one
//! segment.

use super::boundary::input_for_span;
use super::continued::{histogram, state_claims};
use super::error::VerifyError;
use super::final_sumcheck::value_rows;
use super::groups::SpanProof;
use super::hiding::{PadsProof, opening_error};
use super::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use super::masks::StatementMasks;
use super::opening::{
    Claim, MAX_ROWS, OracleClaim, OracleClaimOn, ReducedOracle, ReducedOracleOn, verify_row_step,
};
use super::plan::ColumnClaims;
use super::points::Points;
use super::registered::Registered;
use super::segment::{self, ClaimsOn, OpeningClaims, TileClaim, registered_rows};
use super::statement::{LazyStatement, StatementView};
use super::statement_data::StatementData;
use super::stretching;
use crate::PROTOCOL_VERSION;
use crate::circuit::int16::IndexedScores;
use crate::circuit::segment::Circuit;
use crate::transcript::{Digest, ForkKind, Machine, Seed, Transcript, fork};

/// The result of verifying a segment's fork.
#[derive(Clone, Debug)]
pub struct VerifiedFork {
    /// The closing digest, which commits to the fork's whole transcript.
    pub digest: Digest,
    /// The claims that remain to be opened, one per oracle, weights first. Each is
    /// reduced to a claim on one combination of the oracle's rows.
    pub reduced: Vec<ReducedOracle>,
}

/// A span, and the public values against which it is verified.
pub(super) struct SpanInstance<'a, M: Machine> {
    pub model: &'a Registered,
    pub statement: &'a LazyStatement,
    pub seeds: ForkSeeds<M::Digest>,
    pub segment: SegmentInstance<'a, M::Digest>,
    pub boundaries: SegmentBoundaries<'a, M::Element>,
    /// The token ids and the output, if they are on wires.
    pub wires: Option<&'a dyn StatementData<M::Element>>,
    /// The circuit's indexed scores, which only a link can have.
    pub scores: Option<&'a IndexedScores>,
}

/// Verifies a span with public weights, and returns its closing digest. If it `is_compact`, as when
/// read from bytes, this fills in the values that the encoding leaves out. The span is valid only once
/// the claims that this adds to `reduced` are opened.
pub(super) fn verify_span<M: Machine>(
    span: &SpanInstance<'_, M>,
    proof: &mut SpanProof,
    is_compact: bool,
    reduced: &mut Vec<ReducedOracleOn<M>>,
) -> Result<M::Digest, VerifyError> {
    check_no_pads(proof.pads.as_ref())?;
    let SpanInstance {
        model,
        statement,
        seeds,
        segment,
        ..
    } = *span;
    let circuit = segment.circuit;
    let mut transcript = segment_fork::<M>(&seeds.start, statement, segment.index)
        .with_stretching(model.security.is_stretched);
    let input = input_for_span::<M>(
        model,
        statement,
        &seeds.seed,
        segment.span(),
        circuit,
        span.boundaries,
    );
    let masks = StatementMasks::for_circuit(circuit, &model.descriptor, statement.text())?;
    let data = span.wires.unwrap_or(&masks);
    let mut histogram_leaf = None;
    let mut verify_scores = |transcript: &mut _, points: &Points<_>, claims: &[_]| {
        let Some(scores) = span.scores else {
            return segment::check_all_tied(circuit).map(|()| ColumnClaims::default());
        };
        let proof = proof.histogram.as_mut().ok_or(VerifyError::Count {
            step: "histograms",
            found: 0,
            expected: 1,
        })?;
        if proof.oracle.shape(input.shape.h).rows > MAX_ROWS {
            let reason = "the model's rows are too short for a histogram of this size";
            return Err(VerifyError::Malformed(reason.to_owned()));
        }
        let bits = model.security.seed_grinding_for(circuit);
        let left = histogram::verify::<M>(transcript, scores, points, claims, proof, bits)?;
        histogram_leaf = Some((proof.oracle, left.histogram));
        Ok(left.indices)
    };
    let claims = if is_compact || span.scores.is_some() {
        let claims = &mut proof.claims;
        segment::verify_compact(&mut transcript, &input, claims, data, &mut verify_scores)?
    } else {
        let machine = transcript.machine();
        let hints = proof.claims.map(|value| machine.hint(value));
        segment::verify_with(&mut transcript, &input, &hints, data)?
    };
    // In a link of a continued proof, the same column values give the claims on keys and values.
    let states = state_claims(
        &mut transcript,
        model,
        statement,
        segment.span(),
        circuit,
        &claims.values.0,
        &proof.claims.last.columns,
    )?;
    let mut oracles = checked_oracles(model, statement, &transcript, segment, claims)?;
    oracles.extend(states);
    if let Some((histogram, leaf)) = histogram_leaf {
        oracles.push(histogram.claim(transcript.machine(), input.shape.h, &leaf));
    }
    // Each claim becomes <F, K> = v, for one combination F of the oracle's rows and a public K.
    // The group's opening then handles one row per oracle.
    let rows = verify_row_step(&mut transcript, &model.opening(), &oracles, &proof.opening);
    reduced.extend(rows.map_err(opening_error)?);
    Ok(transcript.digest())
}

/// Rejects pads in a proof for public weights, where nothing would check them.
pub(super) fn check_no_pads(pads: Option<&PadsProof>) -> Result<(), VerifyError> {
    match pads {
        None => Ok(()),
        Some(_) => Err(VerifyError::Count {
            step: "values under pads",
            found: 1,
            expected: 0,
        }),
    }
}

/// Like [`oracle_claims`], on any machine.
///
/// # Errors
/// [`VerifyError::Input`] unless the registration matches the circuit and the fork.
pub fn checked_oracles<M: Machine>(
    model: &Registered,
    statement: &impl StatementView,
    transcript: &Transcript<M>,
    instance: SegmentInstance<'_, M::Digest>,
    claims: ClaimsOn<M>,
) -> Result<Vec<OracleClaimOn<M>>, VerifyError> {
    let SegmentInstance {
        index,
        circuit,
        root,
        ..
    } = instance;
    let index = model.segments(statement.input()).registered(index);
    check_registered(model, index, circuit)?;
    stretching::check_transcript(model, transcript)?;
    if claims.tables.is_some() && model.tables.is_none() {
        return Err(VerifyError::Input(
            "the circuit opens functions that the model has not registered".to_owned(),
        ));
    }
    // The roots of weights and tables come from the registration. This is what ties the proof to
    // the model.
    let constant = |root| transcript.machine().constant_digest(&root);
    Ok(claims_under(model, circuit, index, root, claims, constant))
}

/// Returns the initial transcript of a segment's fork. `start` is the seed or, in mode 0 after the
/// first segment, the result of [`super::ungrouped::next_start`]. For a stretched registration, the
/// caller must add [`Transcript::with_stretching`].
#[must_use]
pub fn segment_fork<M: Machine>(
    start: &Seed<M::Digest>,
    statement: &impl StatementView,
    index: usize,
) -> Transcript<M> {
    fork::<M>(
        start,
        PROTOCOL_VERSION,
        statement.mode(),
        ForkKind::Segment,
        index as u32,
    )
}

/// Returns the oracles (committed matrices) that a segment opens, with their claims. The order is
/// weights, then function tables (lookup tables of functions such as activations) if they are
/// committed, then values (the segment's own columns, under `root`). `index` is the segment's
/// [index in the registration](crate::circuit::Segments::registered).
#[must_use]
pub fn oracle_claims<F>(
    model: &Registered,
    circuit: &Circuit,
    index: usize,
    root: Digest,
    claims: OpeningClaims<F>,
) -> Vec<OracleClaim<F>> {
    claims_under(model, circuit, index, root, claims, |root| root)
}

/// Like [`oracle_claims`]. `constant` gives a registered root the type of `root`.
fn claims_under<F, E, D>(
    model: &Registered,
    circuit: &Circuit,
    index: usize,
    root: D,
    claims: OpeningClaims<F, E>,
    constant: impl Fn(Digest) -> D,
) -> Vec<OracleClaim<F, E, D>> {
    let row_log = usize::from(model.descriptor.row_log());
    let to_claim = |tile_claim: TileClaim<F, E>| Claim::Tiles {
        weights: tile_claim.weights,
        point: tile_claim.point,
        value: tile_claim.value,
    };
    let weights = match (
        model.weight_root(index),
        claims.weights,
        registered_rows(circuit, row_log),
    ) {
        (Some(root), Some(tile_claim), Some(rows)) => Some(OracleClaim {
            root: constant(root),
            rows,
            claim: to_claim(tile_claim),
        }),
        _ => None,
    };
    let tables = match (model.tables, claims.tables, &circuit.functions) {
        (Some(root), Some(tile_claim), Some(functions)) => Some(OracleClaim {
            root: constant(root),
            rows: functions.rows(),
            claim: to_claim(tile_claim),
        }),
        _ => None,
    };
    let (point, value) = claims.values;
    let values = OracleClaim {
        root,
        rows: value_rows(circuit, row_log),
        claim: Claim::Point { r: point, value },
    };
    weights.into_iter().chain(tables).chain([values]).collect()
}

/// Checks that a segment has a registered root if and only if it has weight matrices.
pub(super) fn check_registered(
    model: &Registered,
    index: usize,
    circuit: &Circuit,
) -> Result<(), VerifyError> {
    if circuit.matrices.is_empty() == model.weight_root(index).is_none() {
        return Ok(());
    }
    Err(VerifyError::Input(
        "the registered roots do not match the model's segments".to_owned(),
    ))
}
