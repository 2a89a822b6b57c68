//! Verifies step 1 of an opening, which combines the rows of each of a segment's oracles (committed
//! matrices) into one, and records the challenges.

use obelysk_protocol::field::{QM31, eq_at_index, eq_vector};
use obelysk_protocol::transcript::{HashSuite, Transcript};
use obelysk_protocol::verifier::opening::{
    Claim, Field, GrindingRound, OpeningError, OpeningParams, OpeningShape, OracleClaim,
    ReducedOracle, Residual, absorb_statement, label,
};

/// An oracle's reduced claim, with the challenges that combined its rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RowTrace {
    /// Row challenges, one per row variable: row `i` has the coefficient `eq(beta, i)`.
    pub beta: Vec<QM31>,
    /// The remaining claim, on the combined row.
    pub reduced: ReducedOracle,
}

/// Verifies the row rounds of a segment's oracles. `transcript` is the segment's own fork of the
/// main transcript.
///
/// # Errors
/// [`OpeningError`] if a length is wrong or a grinding nonce is invalid.
///
/// # Soundness
/// Equivalent to [`obelysk_protocol::verifier::opening::verify_rows`].
pub(crate) fn reduce_rows<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracles: &[OracleClaim],
    rounds: &[Vec<GrindingRound>],
) -> Result<Vec<RowTrace>, OpeningError> {
    let shape = OpeningShape::of(params, oracles)?;
    let has_expected_rounds =
        |(oracle, rounds): (&obelysk_protocol::verifier::opening::OracleShape, &Vec<_>)| {
            rounds.len() == oracle.row_rounds() as usize
        };
    if rounds.len() != oracles.len() || !shape.oracles.iter().zip(rounds).all(has_expected_rounds) {
        return Err(OpeningError::ProofShape { field: Field::Rows });
    }
    absorb_statement(transcript, params, oracles);
    oracles
        .iter()
        .zip(rounds)
        .map(|(oracle, rounds)| reduce_oracle(transcript, params, oracle, rounds))
        .collect()
}

/// Reduces one oracle's claim to a claim on its combined row. A point claim already contains the
/// row challenges; a claim on tiles needs one sumcheck round for each.
fn reduce_oracle<S: HashSuite>(
    transcript: &mut Transcript<S>,
    params: &OpeningParams,
    oracle: &OracleClaim,
    rounds: &[GrindingRound],
) -> Result<RowTrace, OpeningError> {
    let row_length_log = params.h as usize;
    let (beta, slots, point, value) = match &oracle.claim {
        Claim::Point { r, value } => {
            let (point, high) = r.split_at(row_length_log.min(r.len()));
            (
                high.to_vec(),
                vec![obelysk_protocol::field::ONE],
                point.to_vec(),
                *value,
            )
        }
        Claim::Tiles {
            weights,
            point,
            value,
        } => {
            let mut claim = *value;
            let mut beta = Vec::new();
            for round in rounds {
                transcript.absorb_felts(label::ROW_POLY, &round.poly.0);
                if !transcript.accept_pow(params.g_fold, round.nonce) {
                    return Err(OpeningError::Pow { step: label::ROW });
                }
                let b = transcript.draw(label::ROW);
                claim = round.poly.eval(claim, b);
                beta.push(b);
            }
            // One weight for each slot, the position of a tile within a row.
            let mut slots = vec![QM31::default(); 1 << (row_length_log - point.len())];
            for (row, weights) in weights.chunks(slots.len()).enumerate() {
                let c = eq_at_index(row, &beta);
                slots
                    .iter_mut()
                    .zip(weights)
                    .for_each(|(slot, &w)| *slot += c * w);
            }
            (beta, slots, point.clone(), claim)
        }
    };
    let mut coefficients = eq_vector(&beta);
    coefficients.truncate(oracle.rows);
    Ok(RowTrace {
        beta,
        reduced: ReducedOracle {
            root: oracle.root,
            residual: Residual {
                coefficients,
                slots,
                point,
                value,
            },
        },
    })
}
