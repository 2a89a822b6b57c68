//! Verifies batched openings of circle-code commitments. The claims on all oracles (matrices whose
//! encoded rows share one Merkle tree) are reduced to one point, which a single BaseFold run opens.
//!
//! The prover uses the same step numbers:
//!
//! 1. Rows: combine the rows of each oracle into one.
//! 2. Joint sumcheck: reduce all claims to one point ζ.
//! 3. Combination: combine all oracles into one word.
//! 4. Folds: fold that word down to a short message.
//! 5. Queries: check the oracles and the folds at random positions.
//!
//! A word is a codeword. Step 1 runs in a segment's own transcript, its fork. The other steps run
//! once for all oracles of a layer group, which is called the *aggregated opening*. All oracles
//! have the same codeword length. A proof whose lengths do not match the registered shape is
//! rejected before any arithmetic.

mod bits;
mod combined;
mod masked;
mod masked_all;
mod proof;
mod queries;
mod shape;

pub(crate) use bits::masked_bits;
pub use bits::{combined_bits, opening_bits, row_bits};
pub(super) use bits::{masked_all_bits, masked_fork_bits, query_bits, stretched_bits};
pub use combined::verify_combined;
pub(crate) use combined::verify_combined_in;
pub(super) use masked::verify_masked_in;
pub use masked::{
    BatchedClaim, BatchedSegment, FRESH_ROWS, MaskedClaims, fresh_coefficients, vector_weights,
    verify_masked,
};
pub use masked_all::{draw_segment_weights, read_masked_all, verify_masked_all};
pub use proof::{CombinedProof, GrindingRound, OpeningProof, TreeOpening};
pub use queries::{Folding, Queries, QueryMachine, WeightedTree};
pub use shape::{
    Claim, Form, MAX_ORACLES, MAX_POW, MAX_ROWS, OpeningParams, OpeningShape, OracleClaim,
    OracleClaimOn, OracleShape, ReducedOracle, ReducedOracleOn, Residual, STEP, absorb_all,
    absorb_statement, label, row_vars,
};

use super::merkle::MerkleError;
use super::value::Value;
use crate::transcript::{Machine, Transcript};

pub use super::ungrouped::verify_rows;

/// Names a field of the opening proof in an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Field {
    /// Row sumchecks.
    Rows,
    /// The proof of steps 2 to 5, which is missing, or present in a mode that opens all segments
    /// jointly.
    Combined,
    /// Joint sumcheck.
    Joint,
    /// Each oracle's value at ζ, the end point of the joint sumcheck.
    Values,
    /// Grinding nonces of θ, the challenge that combines the oracles.
    ThetaNonces,
    /// Roots of the folded codewords.
    Roots,
    /// Fold rounds.
    Folds,
    /// The final message, sent in the clear.
    Message,
    /// Openings of oracles.
    Oracles,
    /// Openings of the folded codewords.
    Layers,
}

/// The reason why an opening was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OpeningError {
    /// Parameters or number of oracles outside the supported ranges.
    #[error("opening parameters outside the supported ranges: check the registered descriptor")]
    Params,
    /// A claim whose lengths do not fit its oracle.
    #[error("claim {oracle} does not fit its oracle: check how the caller derived it")]
    Claim {
        /// Index of the oracle.
        oracle: usize,
    },
    /// A proof field of the wrong length.
    #[error("proof field {field:?} has the wrong length: it was made for another shape")]
    ProofShape {
        /// The field.
        field: Field,
    },
    /// A nonce without the required zero bits.
    #[error(
        "grinding before {step} is missing: the prover must search a nonce for this transcript"
    )]
    Pow {
        /// Label of the challenge.
        step: &'static str,
    },
    /// The joint sumcheck does not end at the sent values.
    #[error("values at the joint point contradict the claims: some claimed opening is false")]
    Joint,
    /// The fold sumcheck does not match the final message.
    #[error(
        "the final message contradicts the combined value: the prover did not fold the committed \
         data"
    )]
    Fold,
    /// An oracle does not open at the queried positions.
    #[error("oracle {oracle}: {source}")]
    Oracle {
        /// Index of the oracle.
        oracle: usize,
        /// The underlying Merkle error.
        source: MerkleError,
    },
    /// A committed word does not open at the queried positions.
    #[error("committed word {layer}: {source}")]
    Layer {
        /// Index of the word.
        layer: usize,
        /// The underlying Merkle error.
        source: MerkleError,
    },
    /// A word differs from the fold of the previous word.
    #[error("word {layer} is not the fold of the one before it: data or fold was altered")]
    Inconsistent {
        /// Index of the word. An index equal to the number of layers means the final message.
        layer: usize,
    },
}

/// Runs step 1 for the oracles of one segment. Each claim becomes `<F_o, K_o> = value`, where `F_o`
/// is a combination of the oracle's rows and `K_o` is a public vector, the kernel.
///
/// # Errors
/// [`OpeningError`] with the first check that fails.
///
/// # Soundness
/// The errors are those of [`opening_bits`], in the unique-decoding regime. The caller must:
///
/// - absorb all roots before drawing any coordinate of a claim;
/// - take roots and row counts from the registration or the statement, never from the proof;
/// - check grinding before the row coordinates of Point claims;
/// - check that no proof bytes are left over.
///
/// The reduced claims are proved only once [`verify_combined`] accepts them,
/// either in this transcript or in one that has absorbed its digest.
pub fn verify_row_step<M: Machine>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    oracles: &[OracleClaimOn<M>],
    proof: &OpeningProof,
) -> Result<Vec<ReducedOracleOn<M>>, OpeningError> {
    proof.check_rows(&OpeningShape::of(params, oracles)?)?;
    if proof.combined.is_some() {
        return Err(OpeningError::ProofShape {
            field: Field::Combined,
        });
    }
    absorb_statement(transcript, params, oracles);
    let machine = transcript.machine();
    let hints = |rounds: &Vec<GrindingRound>| rounds.iter().map(|r| r.hints(machine)).collect();
    let rows: Vec<_> = proof.rows.iter().map(hints).collect();
    reduce_rows::<M, M::Element>(transcript, params, oracles, &rows)
}

/// A reduced oracle on a machine, for a proof whose values have the type `V`.
type ReducedOracleFor<M, V> = ReducedOracle<
    <V as Value<<M as Machine>::Element>>::Form,
    <M as Machine>::Element,
    <M as Machine>::Digest,
>;

/// Runs step 1 on plain values, or on values that are masked with one-time pads.
///
/// # Errors
/// [`OpeningError::ProofShape`] if the number of rounds does not match the claims, and
/// [`OpeningError::Pow`] for an invalid nonce.
///
/// # Soundness
/// As [`verify_row_step`].
pub(crate) fn reduce_rows<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    oracles: &[OracleClaim<V::Form, M::Element, M::Digest>],
    rows: &[Vec<GrindingRound<V>>],
) -> Result<Vec<ReducedOracleFor<M, V>>, OpeningError> {
    let expected_rounds = |oracle: &OracleClaim<V::Form, M::Element, M::Digest>| {
        if matches!(oracle.claim, Claim::Tiles { .. }) {
            row_vars(oracle.rows) as usize
        } else {
            0
        }
    };
    if !oracles
        .iter()
        .map(expected_rounds)
        .eq(rows.iter().map(Vec::len))
    {
        return Err(OpeningError::ProofShape { field: Field::Rows });
    }
    let mut reduced = Vec::with_capacity(oracles.len());
    for (oracle, rounds) in oracles.iter().zip(rows) {
        reduced.push(ReducedOracle {
            root: oracle.root,
            residual: reduce_oracle_rows(transcript, params, oracle, rounds)?,
        });
    }
    Ok(reduced)
}

/// Checks a grinding nonce and draws the challenge that it protects.
fn draw_with_pow<M: Machine>(
    transcript: &mut Transcript<M>,
    bits: u32,
    nonce: u64,
    step: &'static str,
) -> Result<M::Element, OpeningError> {
    if !transcript.accept_pow(bits, nonce) {
        return Err(OpeningError::Pow { step });
    }
    Ok(transcript.draw(step))
}

/// Runs step 1 for one oracle. A Point claim, an evaluation at one point, needs no rounds. A Tiles
/// claim, a weighted sum of evaluations of tiles, needs a sumcheck over its row variables.
fn reduce_oracle_rows<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    params: &OpeningParams,
    oracle: &OracleClaim<V::Form, M::Element, M::Digest>,
    rounds: &[GrindingRound<V>],
) -> Result<Residual<V::Form, M::Element>, OpeningError> {
    match &oracle.claim {
        Claim::Point { r, value } => Ok(Residual::from_point(
            params.h,
            oracle.rows,
            r,
            value.clone(),
        )),
        Claim::Tiles {
            weights,
            point,
            value,
        } => {
            // The tiles' weights are structured, but only a random combination of rows tests that
            // each is close to a codeword. A sumcheck over the row index replaces them by eq(β,
            // row).
            let mut claim = value.clone();
            let mut beta = Vec::with_capacity(rounds.len());
            for round in rounds {
                transcript.absorb_felts(label::ROW_POLY, &V::sent(&round.poly.0));
                let challenge = draw_with_pow(transcript, params.g_fold, round.nonce, label::ROW)?;
                claim = round.poly.eval_at(claim, challenge);
                beta.push(challenge);
            }
            // A row of `2^h` cells has `2^slots_log` slots, each of which holds one tile.
            let slots_log = params.h.saturating_sub(point.len() as u32);
            let slots = Residual::slot_weights(weights, slots_log, &beta);
            Ok(Residual::after_rows(
                oracle.rows,
                &beta,
                slots,
                point.clone(),
                claim,
            ))
        }
    }
}
