//! Checks, before anything is committed, that a model's rows are long enough for the one-time pads
//! of every proof. It counts the pads by running the verifier's steps on all-zero proofs.

use crate::registration::blank_input;
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Layer, Int16Model};
use obelysk_protocol::circuit::input::HIDDEN_ID;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::field::ZERO;
use obelysk_protocol::transcript::{Blake2s, Digest, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{
    LazyStatement, SegmentBoundaries, StatementView as _, segment_fork,
};
use obelysk_protocol::verifier::boundary::boundary_count;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::hiding::{self, PendingClaims};
use obelysk_protocol::verifier::opening::OpeningParams;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::ungrouped::read_segment;
use std::collections::BTreeSet;

/// log2 of the minimum row length. Shorter rows cannot hold the pads of any proof.
const MIN_ROW_LOG: u8 = 10;
/// Number of pads that must stay unused. Their 16 random field elements mask what the prover sends
/// in the last joint round, a sumcheck round (`docs/specification/zero-knowledge.md`, Lemma 3).
pub(super) const SPARE_PADS: u32 = 4;
/// Size of the all-zero dummy proof. It exceeds the size of the claims and openings of any segment.
const DUMMY_PROOF_BYTES: usize = 64 << 20;

/// Returns log2 of the shortest rows, from the descriptor's up to eight times as long, that hold
/// the pads of all its proofs.
#[must_use]
pub fn row_log_for_pads(descriptor: &Descriptor) -> Option<u8> {
    let model = descriptor.int16()?;
    (model.row_log..=model.row_log.saturating_add(3)).find(|&row_log| {
        let registered = Registered {
            descriptor: Descriptor::Int16(Int16Model {
                row_log,
                ..model.clone()
            }),
            roots: Vec::new(),
            segment_digests: Vec::new(),
            tables: None,
            security: SecurityParams::with_tails(model.blowup_log),
            manifest: Digest::default(),
            epoch: Some([0; 16]),
        };
        registered.opening().validate().is_ok() && check_model(&registered).is_ok()
    })
}

/// Rejects a model whose pads do not fit in its rows.
pub(super) fn check_model(registered: &Registered) -> Result<(), VerifyError> {
    let descriptor = &registered.descriptor;
    if descriptor.row_log() < MIN_ROW_LOG {
        let reason = format!(
            "rows of 2^{} are too short for pads: register the model with a larger row_log",
            descriptor.row_log()
        );
        return Err(VerifyError::Input(reason));
    }
    // Disable grinding, because the all-zero proof has no valid nonces. No Merkle tree is opened.
    let security = SecurityParams {
        g_seed: 0,
        g_fold: 0,
        g_query: 0,
        ..registered.security
    };
    let root = |segment| (!segment_shapes(descriptor, segment).is_empty()).then(Digest::default);
    let roots = (0..segment_count(descriptor)).map(root).collect();
    let model = Registered {
        security,
        roots,
        segment_digests: Vec::new(),
        epoch: Some([0; 16]),
        ..registered.clone()
    };
    let zeros = vec![0; DUMMY_PROOF_BYTES];
    // A single sequence attends to more positions than several sequences of the same total length.
    let max_sequence_rows = descriptor
        .max_tokens()
        .min((descriptor.positions() as usize).saturating_sub(1))
        .max(1);
    for rows in BTreeSet::from([1, max_sequence_rows, descriptor.max_tokens()]) {
        // Hidden tokens need more pads than public tokens.
        let mut input = blank_input(descriptor, rows);
        input.ids.fill(HIDDEN_ID);
        let statement = LazyStatement::new::<Blake2s>(&model, input, model.default_mode() as u8)?;
        for segment in distinct_segments(descriptor) {
            check_segment_fits(&model, &statement, segment, &zeros)?;
        }
    }
    Ok(())
}

/// Returns one segment for each distinct circuit. Layers differ only in their attention window and
/// in which features they have.
fn distinct_segments(descriptor: &Descriptor) -> Vec<usize> {
    let structure = |layer: &Int16Layer| {
        let features = &layer.features;
        (
            layer.window,
            [features.stream_shift, features.mix_fraction, layer.o.low],
            features.qk_norm.map(|norm| norm.per_head),
            [features.score_cap.is_some(), features.value_norm.is_some()],
            features.latents.map(|latents| latents.channels),
            features
                .post_norms
                .map(|norms| norms.map(|norm| norm.keeps_fraction)),
            features.slice,
            features.experts.map(|experts| {
                (
                    [experts.count, experts.active],
                    [
                        experts.scales_input,
                        experts.has_biases,
                        experts.up_clamp.is_some(),
                    ],
                )
            }),
        )
    };
    let mut seen = BTreeSet::new();
    let layers = descriptor
        .int16()
        .map_or(&[][..], |descriptor| &descriptor.layers)
        .iter()
        .zip(1..)
        .filter(|&(layer, segment)| {
            let hands_on_norm = descriptor
                .int16()
                .is_some_and(|model| model.shares_norm(segment));
            seen.insert((structure(layer), hands_on_norm))
        })
        .map(|(_, segment)| segment)
        .collect::<Vec<_>>();
    [vec![0], layers, vec![segment_count(descriptor) - 1]].concat()
}

/// Replays the verifier on an all-zero proof of one segment, and checks that enough pads remain.
fn check_segment_fits(
    model: &Registered,
    statement: &LazyStatement,
    segment: usize,
    zeros: &[u8],
) -> Result<(), VerifyError> {
    let params = model.opening();
    let circuit = statement.circuit(model, segment)?;
    let seed = Seed([0; 32]);
    let proof = read_segment(&mut Reader::new(zeros), &circuit, &params, statement.mode);
    let proof = proof.map_err(|e| VerifyError::Malformed(e.to_string()))?;
    let limbs = model
        .descriptor
        .boundary_columns(statement.input().tokens());
    let boundaries = vec![ZERO; boundary_count(model, statement.input())];
    let boundary_values = SegmentBoundaries::select(&boundaries, limbs, segment);
    let padded_input = hiding::input_with_pads::<Blake2s>(
        model,
        statement,
        &seed,
        segment,
        &circuit,
        boundary_values,
    );
    let mut transcript = segment_fork::<Blake2s>(&seed, statement, segment);
    let mut pending_claims = hiding::reduce_padded_claims(
        &mut transcript,
        model,
        &padded_input,
        segment,
        Digest::default(),
        &proof.claims,
        ZERO,
    )?;
    hiding::rows(
        &mut transcript,
        &params,
        &mut pending_claims,
        &proof.opening.rows,
    )?;
    check_spare_pads(&params, &pending_claims)
}

/// Rejects a segment that leaves fewer than [`SPARE_PADS`] pads unused. The verifier does not need
/// this check, because it protects zero knowledge, not soundness.
pub(super) fn check_spare_pads(
    params: &OpeningParams,
    pending_claims: &PendingClaims,
) -> Result<(), VerifyError> {
    let PendingClaims {
        equations, free, ..
    } = pending_claims;
    hiding::check_pad_capacity(
        params,
        &PendingClaims {
            oracles: Vec::new(),
            equations: equations.clone(),
            free: free + SPARE_PADS,
        },
    )
}
