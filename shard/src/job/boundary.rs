//! Evaluates the hidden states before and after a segment at their boundary points.
//!
//! A CPU evaluates the states themselves. A backend with its own memory would wait for that, so it
//! evaluates the witness columns that hold the same states. The circuit's relations say which
//! columns those are, for every kind of model and segment.

use super::{Backend, Committed};
use crate::hidden_state;
use crate::kernels::proof::{ProofKernels, Sum};
use obelysk_protocol::circuit::segment::{Circuit, Coord, Value};
use obelysk_protocol::field::{QM31, ZERO, signed};
use obelysk_protocol::transcript::{HashSuite, Seed};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::StatementView;
use obelysk_protocol::verifier::boundary::boundary_point;
use obelysk_protocol::verifier::points::Points;
use obelysk_protocol::verifier::registered::Registered;
use std::collections::BTreeMap;

/// The values of the boundaries before and after a segment.
pub(super) struct BoundaryValues {
    pub before: Vec<QM31>,
    pub after: Vec<QM31>,
}

/// Returns the boundary values of a committed segment, whose circuit is `circuit`.
///
/// # Errors
/// [`VerifyError`] if the circuit does not tie its columns to the boundaries.
pub(super) fn evaluate<S: HashSuite, B: Backend>(
    backend: &B,
    registration: &Registered,
    statement: &impl StatementView,
    seed: &Seed,
    segment: usize,
    circuit: &Circuit,
    committed: &Committed<B>,
) -> Result<BoundaryValues, VerifyError> {
    let descriptor = &registration.descriptor;
    let tokens = statement.input().tokens();
    let point = |index| boundary_point::<S>(seed, statement, registration, index);
    let previous = segment.checked_sub(1);
    let last = committed.span(segment).end - 1;
    if let Some(input_state) = &committed.input_state {
        let short_block = registration.short_block_of(statement.text());
        let of_state = |index, state: &[i32]| {
            hidden_state::evaluate(descriptor, tokens, short_block, index, state, &point(index))
        };
        let output_state = committed.output_state.as_ref();
        return Ok(BoundaryValues {
            before: previous.map_or_else(Vec::new, |index| of_state(index, input_state)),
            after: output_state.map_or_else(Vec::new, |state| of_state(last, state)),
        });
    }
    let points = Points {
        boundary_in: previous.map_or_else(Vec::new, point),
        boundary_out: point(last),
        ..Points::default()
    };
    let values = from_columns(backend, circuit, &committed.columns, &points)?;
    let sides = [
        (&values.before, previous.is_some()),
        (&values.after, committed.output_state.is_some()),
    ];
    for (values, exists) in sides {
        let expected = usize::from(exists) * descriptor.boundary_columns(tokens);
        if values.len() != expected {
            return Err(VerifyError::Count {
                step: "boundary",
                found: values.len(),
                expected,
            });
        }
    }
    Ok(values)
}

/// One column's share of a boundary value.
struct Term<'a> {
    value: Value,
    weight: QM31,
    column: u32,
    point: &'a [Coord],
}

/// Computes every boundary value as the left side of the relation that claims it. All columns are
/// evaluated in one batch, so the host waits only once.
fn from_columns<K: ProofKernels>(
    backend: &K,
    circuit: &Circuit,
    columns: &[K::Base],
    points: &Points,
) -> Result<BoundaryValues, VerifyError> {
    let mut terms = Vec::new();
    let mut eq_vectors = BTreeMap::new();
    for relation in &circuit.relations {
        let [(1, value @ (Value::BoundaryIn(_) | Value::BoundaryOut(_)))] = relation.values[..]
        else {
            continue;
        };
        for (coefficient, eval) in &relation.terms {
            let point = eval.lo.as_slice();
            if !eq_vectors.contains_key(point) {
                eq_vectors.insert(point, backend.eq(&points.resolve(point)?));
            }
            for (block, &column) in eval.blocks.iter().enumerate() {
                terms.push(Term {
                    value,
                    weight: points.block_weight(eval, block)? * signed(*coefficient),
                    column,
                    point,
                });
            }
        }
    }
    let sums: Vec<Sum<'_, K>> = terms
        .iter()
        .map(|term| Sum::Column(&columns[term.column as usize], &eq_vectors[term.point]))
        .collect();
    let [mut before, mut after] = circuit.boundaries().map(|(_, count)| vec![ZERO; count]);
    for (term, sum) in terms.iter().zip(backend.round_sums(&sums)) {
        match term.value {
            Value::BoundaryIn(i) => before[i] += term.weight * sum[0],
            Value::BoundaryOut(i) => after[i] += term.weight * sum[0],
            Value::Accumulator(_) | Value::Claim(_) => {}
        }
    }
    Ok(BoundaryValues { before, after })
}
