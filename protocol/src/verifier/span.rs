//! Verifies one span in its fork: from its boundaries, through the steps of [`segment`], to one
//! claim per oracle for the group's opening. A span has one circuit, so these steps treat it as one
//! segment.

use super::boundary::input_for_span;
use super::error::VerifyError;
use super::final_sumcheck::value_rows;
use super::instance::{ForkSeeds, SegmentBoundaries, SegmentInstance};
use super::mode::Mode;
use super::opening::{self, Claim, OpeningError, OpeningProof, OracleClaim, ReducedOracle};
use super::proof::SegmentProof;
use super::registered::Registered;
use super::segment::{self, ClaimsProof, OpeningClaims, SegmentInput, TileClaim, registered_rows};
use super::statement::StatementView;
use super::{earlier_formats, hiding, stretching};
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

/// Verifies a span with public weights, as it was read from a proof's bytes. It fills in the values
/// that the encoding leaves out. The span is valid only once the returned claims are opened.
pub(super) fn verify_compact_segment<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &mut SegmentProof,
) -> Result<VerifiedFork, VerifyError> {
    let SegmentInstance { index, circuit, .. } = instance;
    let mut transcript = segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.params().is_stretched);
    let input = input_for_span::<S>(
        model,
        statement,
        &seeds.seed,
        instance.span(),
        circuit,
        boundaries,
    );
    let claims = segment::verify_compact(&mut transcript, &input, &mut proof.claims)?;
    let opening = &proof.opening;
    verify_segment_opening(model, statement, transcript, instance, claims, opening)
}

/// Verifies a segment's opening, continuing from the transcript and the claims that
/// [`verify_claims`] produced.
///
/// # Errors
/// [`VerifyError::Input`] if the registration does not match the circuit or the mode is unknown,
/// and [`VerifyError::Opening`] if the opening does not verify.
///
/// # Soundness
/// As for [`verify_segment`]. In addition, the transcript and claims must come directly from a
/// successful [`verify_claims`] for the same statement, seed and segment.
pub fn verify_segment_opening<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    mut transcript: Transcript<S>,
    instance: SegmentInstance<'_>,
    claims: OpeningClaims,
    proof: &OpeningProof,
) -> Result<VerifiedFork, VerifyError> {
    let SegmentInstance {
        index,
        circuit,
        root,
        ..
    } = instance;
    let index = model.segments(statement.input()).registered(index);
    check_registered(model, index, circuit)?;
    stretching::check_transcript(model, &transcript)?;
    if claims.tables.is_some() && model.tables.is_none() {
        return Err(VerifyError::Input(
            "the circuit opens functions that the model has not registered".to_owned(),
        ));
    }
    // The roots of weights and tables come from the registration. This is what ties the proof to
    // the model.
    let oracles = oracle_claims(model, circuit, index, root, claims);
    let params = model.opening();
    let opening_error = |e: OpeningError| VerifyError::Opening(e.to_string());
    let unknown_mode = || VerifyError::Input(format!("there is no mode {}", statement.mode()));
    let mode = Mode::from_id(statement.mode()).ok_or_else(unknown_mode)?;
    let mut reduced = Vec::new();
    if model.opens_each(mode) {
        // Only format 2 opens a segment in its own fork.
        earlier_formats::verify_own_opening(&mut transcript, &params, &oracles, proof)
            .map_err(opening_error)?;
    } else {
        // Each claim becomes <F, K> = v, for one combination F of the oracle's rows and a public K.
        // The group's opening then handles one row per oracle.
        reduced = opening::verify_rows(&mut transcript, &params, &oracles, proof, false)
            .map_err(opening_error)?;
    }
    Ok(VerifiedFork {
        digest: transcript.digest(),
        reduced,
    })
}

/// Returns the initial transcript of a segment's fork. `start` is the seed or, in mode 0 after the
/// first segment, the result of [`earlier_formats::next_start`]. For a stretched registration, the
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
    model: &Registered,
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
        model.roots.get(index).copied().flatten(),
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
    model: &Registered,
    index: usize,
    circuit: &Circuit,
) -> Result<(), VerifyError> {
    if circuit.matrices.is_empty() == model.roots.get(index).copied().flatten().is_none() {
        return Ok(());
    }
    Err(VerifyError::Input(
        "the registered roots do not match the model's segments".to_owned(),
    ))
}

/// Verifies a segment whose proof has all values: one of format 2, or one that was never encoded.
///
/// # Errors
/// [`VerifyError`] if the segment's claims or their opening do not verify. A segment with hidden
/// weights must have its own opening; [`hiding::verify_batched_fork`] verifies the others.
///
/// # Soundness
/// Unless [`Registered::opens_each`], the segment is valid only if the aggregated opening accepts
/// the returned claims.
pub fn verify_segment<S: HashSuite>(
    model: &Registered,
    statement: &impl StatementView,
    seeds: ForkSeeds,
    instance: SegmentInstance<'_>,
    boundaries: SegmentBoundaries<'_>,
    proof: &SegmentProof,
) -> Result<VerifiedFork, VerifyError> {
    let SegmentInstance {
        index,
        circuit,
        root,
        ..
    } = instance;
    let mut transcript = segment_fork::<S>(&seeds.start, statement, index)
        .with_stretching(model.params().is_stretched);
    // Only a model with hidden weights has an epoch. Its proof masks every sent value with a
    // one-time pad.
    if model.epoch.is_some() {
        let input =
            hiding::padded_input::<S>(model, statement, &seeds.seed, index, circuit, boundaries);
        earlier_formats::verify_padded(
            &mut transcript,
            model,
            statement.mode(),
            &input,
            index,
            root,
            proof,
        )?;
        return Ok(VerifiedFork {
            digest: transcript.digest(),
            reduced: Vec::new(),
        });
    }
    if proof.pads.is_some() {
        return Err(VerifyError::Count {
            step: "values under pads",
            found: 1,
            expected: 0,
        });
    }
    let input = input_for_span::<S>(
        model,
        statement,
        &seeds.seed,
        instance.span(),
        circuit,
        boundaries,
    );
    let claims = verify_claims(&mut transcript, &input, &proof.claims)?;
    verify_segment_opening(
        model,
        statement,
        transcript,
        instance,
        claims,
        &proof.opening,
    )
}

/// Verifies a single segment up to, but not including, its opening. Returns the claims that remain
/// to be opened. For a stretched registration, the caller must pass a transcript that stretches.
///
/// # Errors
/// [`VerifyError`] if a lookup, constraint or sumcheck of the segment does not verify.
pub fn verify_claims<S: HashSuite>(
    transcript: &mut Transcript<S>,
    input: &SegmentInput<'_>,
    proof: &ClaimsProof,
) -> Result<OpeningClaims, VerifyError> {
    segment::verify(transcript, input, proof)
}
