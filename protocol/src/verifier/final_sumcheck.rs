//! Verifies a segment's final sumcheck, which reduces all claims on committed columns to a single
//! point `r` (`docs/specification/soundness.md` §4.3). The columns are committed together in the
//! value oracle, a matrix with rows of `2^h` cells.
//!
//! Columns of different sizes are aligned at the low variables: a function of `n` variables is
//! multiplied by `prod_{j >= n} (1 - x_j)`. A column of `n` variables is claimed at `r[..n]`, and
//! its value is absorbed before `r[n]` is drawn. All column claims therefore combine into one claim
//! `P(r)`, where `P` is the stack (concatenation) of all committed columns.

use super::error::VerifyError;
use super::plan::{Plan, column_value, public_value};
use super::points::coordinates;
use super::statement_data::{InCircuit, StatementData};
use super::value::{Checks, Sum, Value};
use crate::circuit::expr::Source;
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::field::mle::{eq_at_index, eq_eval};
use crate::field::{BlockWeights, Element, QM31, RoundPoly, multiply};
use crate::transcript::{HashSuite, Machine, Transcript};
use smallvec::SmallVec;
use std::collections::btree_map::{BTreeMap, Entry};

/// The proof of the final sumcheck: round polynomials, column values and grinding nonces.
#[derive(Clone, Debug, PartialEq, Eq, Default)]
pub struct FinalProof<V = QM31> {
    /// One round polynomial per variable of the largest column.
    pub rounds: Vec<RoundPoly<4, V>>,
    /// Value of each column at its prefix of r.
    pub columns: Vec<V>,
    /// One grinding nonce per row coordinate of `r`, that is, per `r[j]` with `j >= h`.
    pub nonces: Vec<u64>,
}

/// The row length and grinding (proof of work) of the value oracle's commitment.
#[derive(Clone, Copy, Debug)]
pub struct RowShape {
    /// log2 of the length of a committed row.
    pub h: usize,
    /// Grinding bits before each coordinate of `r` that is used to combine rows.
    pub g_fold: u32,
}

/// Returns the number of rows of length `2^h` that hold all of the circuit's committed columns.
#[must_use]
pub fn value_rows(circuit: &Circuit, row_log: usize) -> usize {
    let cells: u64 = circuit
        .columns
        .iter()
        .map(|column| 1u64 << column.log_size)
        .sum();
    let rows = cells.div_ceil(1 << row_log).max(1);
    // The cap is far above any valid oracle, yet low enough that all derived sizes can be computed.
    usize::try_from(rows)
        .unwrap_or(usize::MAX)
        .min(1 << (usize::BITS - 1))
}

/// Returns the number of coordinates of `r`: `h` for the position within a row, plus those of the
/// row index.
#[must_use]
pub fn point_len(circuit: &Circuit, row_log: usize) -> usize {
    (row_log + log2_ceil(value_rows(circuit, row_log))).max(circuit.max_log())
}

/// Verifies the sumcheck rounds. Returns `r` and the claimed value of the column stack at `r`.
///
/// # Errors
/// [`VerifyError::FinalClaim`] or [`VerifyError::Grinding`] if a check fails.
/// [`VerifyError::Point`], [`VerifyError::Count`] or [`VerifyError::Dangling`] if the proof's
/// lengths do not match the circuit.
///
/// # Soundness
/// The error is `4 / q` per round, where `q` is the size of the challenge field. The returned claim
/// must be opened on the value oracle.
pub fn verify<S: HashSuite, V: Value>(
    transcript: &mut Transcript<S>,
    circuit: &Circuit,
    plan: &Plan<V::Form>,
    shape: RowShape,
    proof: &FinalProof<V>,
    checks: &mut impl Checks<V>,
) -> Result<(Vec<QM31>, V::Form), VerifyError> {
    verify_with(transcript, circuit, plan, shape, proof, checks, &InCircuit)
}

/// Like [`verify`], on any machine, for a circuit that leaves some of its data to `statement`.
pub(super) fn verify_with<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    plan: &Plan<V::Form, M::Element>,
    shape: RowShape,
    proof: &FinalProof<V>,
    checks: &mut impl Checks<V, M::Element>,
    statement: &dyn StatementData<M::Element>,
) -> Result<(Vec<M::Element>, V::Form), VerifyError> {
    let mut claim = plan.claim.clone();
    let mut r = Vec::new();
    let mut nonces = proof.nonces.iter();
    for j in 0..point_len(circuit, shape.h) {
        let poly = proof.rounds.get(j);
        // A column of j variables is claimed before r[j] is drawn. The coordinates from j on weight
        // it in P(r), and a prover who knew them could balance two false values.
        absorb_round(transcript, circuit, j, poly, &proof.columns);
        // These coordinates also combine encoded rows. That error grows with the length of a
        // codeword, and grinding makes up for it.
        if j >= shape.h {
            let accepted = nonces
                .next()
                .is_some_and(|&nonce| transcript.accept_pow(shape.g_fold, nonce));
            if !accepted {
                return Err(VerifyError::Grinding("a coordinate of r"));
            }
        }
        let x = transcript.draw("final.r");
        if let Some(poly) = poly {
            claim = poly.eval_at(claim, x);
        }
        r.push(x);
    }
    // The rounds only move a false claim along. It is caught here, or else a column value is false.
    let expected = summand_at(circuit, plan, &r, &proof.columns, statement)?;
    checks.equal(
        claim,
        expected,
        VerifyError::FinalClaim("constraints, lookups and relations"),
    )?;
    // A false column value makes P(r) false, which the opening detects.
    let value = stack_value_at(circuit, &r, &proof.columns)?;
    Ok((r, value))
}

/// Absorbs the polynomial of round `j` and the values of the columns with exactly `j` variables,
/// whose points are now complete. Shared with the prover.
///
/// The largest columns are absorbed in the first round after the last polynomial. If `r` has no
/// further coordinate, [`closing_columns`] absorbs them instead.
pub fn absorb_round<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    j: usize,
    poly: Option<&RoundPoly<4, V>>,
    columns: &[V],
) {
    if let Some(p) = poly {
        transcript.absorb_felts("final.round", &V::sent(&p.0));
    }
    transcript.absorb_felts(
        "final.columns",
        &V::sent(&values_with_log_size(circuit, j, columns)),
    );
}

/// Absorbs the columns that have as many variables as `r` has coordinates. Prover and verifier call
/// it after the last coordinate.
pub fn closing_columns<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    r_len: usize,
    columns: &[V],
) {
    transcript.absorb_felts(
        "final.columns",
        &V::sent(&values_with_log_size(circuit, r_len, columns)),
    );
}

/// Returns the claimed values of the columns that have exactly `log_size` variables.
fn values_with_log_size<V: Copy>(circuit: &Circuit, log_size: usize, columns: &[V]) -> Vec<V> {
    circuit
        .columns
        .iter()
        .zip(columns)
        .filter(|(col, _)| col.log_size == log_size)
        .map(|(_, &v)| v)
        .collect()
}

/// Evaluates the summand at `r` from the columns' claimed values. The plan lists its linear terms
/// and its non-linear terms (`chips`), in groups that share an evaluation point.
fn summand_at<E: Element, V: Value<E>>(
    circuit: &Circuit,
    plan: &Plan<V::Form, E>,
    r: &[E],
    columns: &[V],
    statement: &dyn StatementData<E>,
) -> Result<V::Sum, VerifyError> {
    let rounds = circuit.max_log();
    // `eq(point, r)`, times `1 - r[j]` for every round beyond the group's own variables.
    let eq = |point: &[E]| -> Result<E, VerifyError> {
        let vars = point.len();
        let beyond = coordinates("r", r, vars, rounds.saturating_sub(vars))?;
        Ok(eq_at_index(0, beyond) * eq_eval(point, coordinates("r", r, 0, vars)?))
    };
    let mut total = V::Sum::default();
    for group in &plan.linear {
        let eq = eq(&group.point)?;
        for &(col, coefficient) in &group.terms {
            total.add(multiply(eq, coefficient), &[column_value(columns, col)?]);
        }
    }
    let mut public_values = BTreeMap::new();
    for group in &plan.chips {
        let eq = eq(&group.point)?;
        for (coefficient, factors) in &group.terms {
            let mut weight = multiply(eq, *coefficient);
            // Public factors are evaluated once and multiplied into the weight. Committed factors
            // stay separate, because their values may be masked.
            let mut committed: SmallVec<V, 3> = SmallVec::new();
            for &source in factors {
                if let Source::Col(col) = source {
                    committed.push(column_value(columns, col)?);
                    continue;
                }
                weight *= match public_values.entry(source) {
                    Entry::Occupied(value) => *value.get(),
                    Entry::Vacant(slot) => {
                        *slot.insert(public_value(circuit, r, source, statement)?)
                    }
                };
            }
            total.add(weight, &committed);
        }
    }
    Ok(total)
}

/// Returns the column stack's value `P(r) = sum_i eq(offset_i >> n_i, r[n_i..]) v_i`, where column
/// `i` starts at cell `offset_i` of the stack and has `n_i` variables and value `v_i`.
///
/// # Errors
/// [`VerifyError::Count`] if the number of columns differs from the circuit's, and
/// [`VerifyError::Point`] if `r` is too short for a column.
pub fn stack_value<V: Value>(
    circuit: &Circuit,
    r: &[QM31],
    columns: &[V],
) -> Result<V::Form, VerifyError> {
    stack_value_at(circuit, r, columns)
}

/// Like [`stack_value`], on any machine.
///
/// # Errors
/// As [`stack_value`].
pub fn stack_value_at<E: Element, V: Value<E>>(
    circuit: &Circuit,
    r: &[E],
    columns: &[V],
) -> Result<V::Form, VerifyError> {
    let found = columns.len();
    let expected = circuit.columns.len();
    if found != expected {
        return Err(VerifyError::Count {
            step: "columns",
            found,
            expected,
        });
    }
    let (offsets, _) = circuit.placement();
    let mut value = V::Form::from(E::ZERO);
    // Columns of one size are placed in order, so each size has its own cursor.
    let mut weights: Vec<_> = (0..=r.len()).map(|_| BlockWeights::new(r)).collect();
    for ((col, offset), &v) in circuit.columns.iter().zip(offsets).zip(columns) {
        let n = coordinates("r", r, 0, col.log_size)?.len();
        value += V::Form::from(v) * weights[n].of(offset, n);
    }
    Ok(value)
}
