//! Verifies one span in its fork: from its boundaries, through the steps of [`segment`], to one
//! claim per oracle for the group's opening. A span has one circuit, so these steps treat it as one
//! segment.

use super::boundary::input_for_span;
use super::error::VerifyError;
use super::final_sumcheck::value_rows;
use super::groups::SpanProof;
use super::hiding::{PadsProof, opening_error};
use super::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use super::masks::StatementMasks;
use super::opening::{Claim, OracleClaim, ReducedOracle, verify_row_step};
use super::registration::Registration;
use super::segment::{self, OpeningClaims, TileClaim, registered_rows};
use super::statement::StatementView;
use super::stretching;
use super::value::Clear;
use crate::PROTOCOL_VERSION;
use crate::circuit::segment::Circuit;
use crate::transcript::{Digest, ForkKind, HashSuite, Seed, Transcript, fork};

/// The result of verifying a segment's fork.
#[derive(Clone, Debug)]
pub struct VerifiedFork {
    /// The closing digest, which commits to the fork's whole transcript.
    pub digest: Digest,
    /// The claims that remain to be opened, one per oracle, weights first. Each is
    /// reduced to a claim on one combination of the oracle's rows.
    pub reduced: Vec<ReducedOracle>,
}

/// Verifies a span with public weights. If it `is_compact`, as when read from bytes, this fills in
/// the values that the encoding leaves out. The span is valid only once its claims are opened.
pub(super) fn verify_span<S: HashSuite>(
    model: &Registration<'_>,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &mut SpanProof,
    is_compact: bool,
) -> Result<VerifiedFork, VerifyError> {
    check_no_pads(proof.pads.as_ref())?;
    let SegmentInstance { index, circuit, .. } = instance;
    let mut transcript = segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.params.is_stretched);
    let input = input_for_span::<S>(
        model,
        statement,
        &seeds.seed,
        instance.span(),
        circuit,
        boundaries,
    );
    let masks = StatementMasks::for_circuit(circuit, statement.input())?;
    let claims = if is_compact {
        segment::verify_compact(&mut transcript, &input, &mut proof.claims, &masks)?
    } else {
        segment::reduce_with_masks(&mut transcript, &input, &proof.claims, &mut Clear, &masks)?
    };
    let oracles = checked_oracles(model, statement, &transcript, instance, claims)?;
    // Each claim becomes <F, K> = v, for one combination F of the oracle's rows and a public K.
    // The group's opening then handles one row per oracle.
    let reduced = verify_row_step(&mut transcript, &model.opening(), &oracles, &proof.opening)
        .map_err(opening_error)?;
    Ok(VerifiedFork {
        digest: transcript.digest(),
        reduced,
    })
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

/// Like [`oracle_claims`], after checking that the registration matches the circuit and the fork.
pub(super) fn checked_oracles<S: HashSuite>(
    model: &Registration<'_>,
    statement: &impl StatementView,
    transcript: &Transcript<S>,
    instance: SegmentInstance<'_>,
    claims: OpeningClaims,
) -> Result<Vec<OracleClaim>, VerifyError> {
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
    Ok(oracle_claims(model, circuit, index, root, claims))
}

/// Returns the initial transcript of a segment's fork. `start` is the seed or, in mode 0 after the
/// first segment, the result of [`super::earlier_formats::next_start`]. For a stretched registration, the
/// caller must add [`Transcript::with_stretching`].
#[must_use]
pub fn segment_fork<S: HashSuite>(
    start: &Seed,
    statement: &impl StatementView,
    index: usize,
) -> Transcript<S> {
    fork::<S>(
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
    model: &Registration<'_>,
    circuit: &Circuit,
    index: usize,
    root: Digest,
    claims: OpeningClaims<F>,
) -> Vec<OracleClaim<F>> {
    let row_log = usize::from(model.descriptor.row_log());
    let to_claim = |tile_claim: TileClaim<F>| Claim::Tiles {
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
            root,
            rows,
            claim: to_claim(tile_claim),
        }),
        _ => None,
    };
    let tables = match (model.tables, claims.tables, &circuit.functions) {
        (Some(root), Some(tile_claim), Some(functions)) => Some(OracleClaim {
            root,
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
    model: &Registration<'_>,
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
