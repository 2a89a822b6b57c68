//! Proves one segment on its fork (its own Fiat-Shamir transcript, derived from the proof seed),
//! from its boundary values to the claims that must be opened. The steps are LogUp, the product
//! sumcheck and the final sumcheck. It mirrors the verifier's `segment` module.

use super::blinder::Blinder;
use super::final_sumcheck::{self, Grinder};
use super::histogram::HistogramProver;
use super::logup;
use super::product::{self, ProductWitness};
use crate::kernels::proof::{ProofKernels, Weights};
use obelysk_protocol::circuit::segment::{Circuit, PublicColumn};
use obelysk_protocol::field::QM31;
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::final_sumcheck::stack_value;
use obelysk_protocol::verifier::plan::{item_count, plan};
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::segment::{
    ClaimsProof, OpeningClaims, SegmentInput, collect_plan_input, extend_rho, join_tiles, open_fork,
};
use obelysk_protocol::verifier::tables;
use std::borrow::Cow;
use std::sync::Arc;

/// The outputs besides the proof that an opening on the same machine needs.
pub struct PendingOpening {
    /// The claims to open, with their values as sent (blinded, if pads are used).
    pub claims: OpeningClaims,
    /// Values of the weight tiles at the claims' point, in the order of the registered oracle, if
    /// the product sumcheck already computed them.
    pub partials: Option<Vec<QM31>>,
}

/// Proves a segment up to, but not including, the openings.
///
/// `columns` are the circuit's columns in order.
///
/// # Errors
/// The circuit is malformed. The input never causes an error.
pub fn prove<'a, S: HashSuite, K: ProofKernels + 'a>(
    transcript: &mut Transcript<S>,
    backend: &K,
    input: &SegmentInput<'_>,
    columns: &[K::Base],
    matrices: impl Into<Weights<'a, K>>,
    grinder: &dyn Grinder<S>,
) -> Result<(ClaimsProof, PendingOpening), VerifyError> {
    prove_blinded(
        transcript,
        Blinder::Clear,
        backend,
        input,
        columns,
        matrices,
        grinder,
    )
}

/// Like [`prove`], but sends values through `blinder`.
///
/// # Errors
/// As [`prove`].
pub(crate) fn prove_blinded<'a, S: HashSuite, K: ProofKernels + 'a>(
    transcript: &mut Transcript<S>,
    blinder: Blinder<'_>,
    backend: &K,
    input: &SegmentInput<'_>,
    columns: &[K::Base],
    matrices: impl Into<Weights<'a, K>>,
    grinder: &dyn Grinder<S>,
) -> Result<(ClaimsProof, PendingOpening), VerifyError> {
    let matrices = matrices.into();
    prove_steps(
        transcript, blinder, backend, input, columns, matrices, grinder, None,
    )
}

/// Like [`prove`], also for a circuit with indexed scores.
///
/// # Errors
/// As [`prove`].
pub fn prove_indexed<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    backend: &K,
    input: &SegmentInput<'_>,
    columns: &[K::Base],
    matrices: Weights<'_, K>,
    grinder: &dyn Grinder<S>,
    scores: Option<&mut HistogramProver<'_, K>>,
) -> Result<(ClaimsProof, PendingOpening), VerifyError> {
    let blinder = Blinder::Clear;
    prove_steps(
        transcript, blinder, backend, input, columns, matrices, grinder, scores,
    )
}

/// Like [`prove_blinded`], with the steps of any indexed scores.
fn prove_steps<S: HashSuite, K: ProofKernels>(
    transcript: &mut Transcript<S>,
    mut blinder: Blinder<'_>,
    backend: &K,
    input: &SegmentInput<'_>,
    columns: &[K::Base],
    matrices: Weights<'_, K>,
    grinder: &dyn Grinder<S>,
    scores: Option<&mut HistogramProver<'_, K>>,
) -> Result<(ClaimsProof, PendingOpening), VerifyError> {
    let circuit = input.circuit;
    // `alpha` compresses a lookup tuple into a fingerprint; `beta` is LogUp's evaluation point.
    let (alpha, beta) = open_fork(transcript, input);
    let (layers, leaf_claim) = tracing::info_span!("logup").in_scope(|| {
        let leaves = || backend.leaves(circuit, columns, alpha, beta);
        logup::prove_tree(transcript, backend, circuit, leaves, &mut blinder)
    });
    // `rho` is the point of the lookup and constraint claims. The product sumcheck fills in its own
    // final point, `kappa`.
    let mut points = Points {
        rho: extend_rho(transcript, circuit, leaf_claim.point.clone()),
        kappa: Vec::new(),
        boundary_in: input.boundary_in.point.clone(),
        boundary_out: input.boundary_out.point.clone(),
    };
    let table_values = blinder.values(&tables::values(circuit, &points)?);
    tables::absorb(transcript, circuit, &table_values);
    let (product, partials) = tracing::info_span!("products").in_scope(|| {
        let claim_vectors = scores.as_ref().map(|it| it.claim_vectors(columns, &points));
        let witness = ProductWitness {
            columns,
            matrices,
            claim_vectors: claim_vectors.transpose()?.unwrap_or_default(),
        };
        product::prove_witness(
            transcript,
            backend,
            circuit,
            &mut points,
            witness,
            &mut blinder,
        )
    })?;
    // The claims on attention weights that have no column become claims on their indices.
    let index_claims = scores.map(|it| it.prove(transcript, backend, columns, &points, grinder));
    let index_claims = index_claims.transpose()?.unwrap_or_default();
    let _span = tracing::info_span!("final").entered();
    let lambda = transcript.draw_with_degree("final.lambda", item_count(circuit));
    let mut plan = plan(
        &without_noise(circuit),
        &points,
        &collect_plan_input(
            (alpha, beta),
            lambda,
            &leaf_claim,
            input,
            &table_values,
            &product,
        ),
    )?;
    index_claims.add_to(&mut plan);
    let (final_proof, r) = final_sumcheck::prove_blinded(
        transcript,
        blinder,
        backend,
        circuit,
        &plan,
        columns,
        input.shape,
        grinder,
    );
    // Reduce the results to one claim per commitment: the stacked witness columns at `r`, the
    // weight tiles, and the committed lookup tables.
    let value = stack_value(circuit, &r, &final_proof.columns)?;
    let weights = join_tiles(
        transcript,
        circuit,
        &points,
        input.shape.h,
        &product.weights,
    )?;
    let table_claims = tables::join(transcript, circuit, &points, &table_values)?;
    let claims = OpeningClaims {
        values: (r, value),
        weights,
        tables: table_claims,
    };
    Ok((
        ClaimsProof {
            logup: layers,
            tables: table_values,
            product,
            last: final_proof,
        },
        PendingOpening { claims, partials },
    ))
}

/// Returns the circuit with its sampling noise set to zero. A plan evaluates the noise of every
/// logit, but only for its claimed sum, which the prover does not read.
fn without_noise(circuit: &Circuit) -> Cow<'_, Circuit> {
    let mut out = Cow::Borrowed(circuit);
    for (i, column) in circuit.public.iter().enumerate() {
        if let PublicColumn::Noise(noise) = column {
            let mut greedy = noise.clone();
            greedy.rows = Arc::new(vec![None; noise.rows.len()]);
            out.to_mut().public[i] = PublicColumn::Noise(greedy);
        }
    }
    out
}
