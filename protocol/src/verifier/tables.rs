//! Handles lookup tables that the verifier opens instead of evaluating
//! (`docs/specification/soundness.md` §4.4). A function column is a table column that tabulates a
//! function, such as an activation. The prover sends the value of each such function at the point
//! rho, and these values are batched into one claim on the functions' commitment in the
//! registration. That commitment stores base-256 limbs in blocks called tiles.
//!
//! Rho is the random point at which the lookups are claimed. Values that do not match the circuit's
//! columns are rejected, as are unregistered functions, which the registration's commitment does
//! not contain.

use super::error::VerifyError;
use super::points::{Points, coordinates};
use super::segment::{TileClaim, TileClaimOn};
use super::value::{Value, weighted_sum};
use crate::circuit::functions::{FunctionLayout, LIMB_LOG, claimed_functions, function_of};
use crate::circuit::segment::{Circuit, log2_ceil};
use crate::circuit::table::TableColumn;
use crate::field::mle::{eq_vector, mle_eval_ints};
use crate::field::{Element, QM31, signed};
use crate::transcript::{Machine, Transcript};

/// Evaluates the function of each function column at the first coordinates of rho. Used by provers.
/// The result is empty if the verifier evaluates the tables itself.
///
/// # Errors
/// [`VerifyError::Point`] if rho has too few coordinates.
pub fn values(circuit: &Circuit, points: &Points) -> Result<Vec<QM31>, VerifyError> {
    let is_committed = circuit.functions.is_some();
    let value = |(f, vars): (&std::sync::Arc<Vec<i32>>, usize)| {
        Ok(mle_eval_ints(f, points.rho_range(0, vars)?))
    };
    claimed_functions(circuit)
        .filter(|_| is_committed)
        .map(value)
        .collect()
}

/// Absorbs the function values if the tables are committed. Shared with the prover.
pub fn absorb<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    values: &[V],
) {
    if circuit.functions.is_some() {
        transcript.absorb_felts("tables", &V::sent(values));
    }
}

/// Returns the values of the columns of table `index` at its row point. Committed functions are
/// taken from `claims`; all other columns are evaluated.
///
/// # Errors
/// [`VerifyError::Dangling`] for a value that is missing.
pub(super) fn column_values<E: Element, V: Value<E>>(
    circuit: &Circuit,
    index: usize,
    row_point: &[E],
    claims: &[V],
) -> Result<Vec<V::Form>, VerifyError> {
    let count_functions = |columns: &[TableColumn]| {
        columns
            .iter()
            .filter(|column| function_of(column, 0).is_some())
            .count()
    };
    let table = circuit.tables.get(index).ok_or(VerifyError::Dangling {
        what: "a table",
        index,
    })?;
    let mut claim_index = circuit.tables[..index]
        .iter()
        .map(|table| count_functions(&table.columns))
        .sum::<usize>();
    let mut next_claim = || {
        let value = claims
            .get(claim_index)
            .copied()
            .ok_or(VerifyError::Dangling {
                what: "a function's value",
                index: claim_index,
            });
        claim_index += 1;
        value.map(V::Form::from)
    };
    let value = |column: &TableColumn| match column {
        _ if circuit.functions.is_none() => Ok(column.evaluate_at(row_point).into()),
        TableColumn::Function(_) => next_claim(),
        // The function fills the lower half of the table and the upper half is 0, so its value is
        // multiplied by 1 minus the top coordinate.
        TableColumn::HalfFunction(_) => Ok(next_claim()?
            * (E::ONE - coordinates("rho", row_point, row_point.len().saturating_sub(1), 1)?[0])),
        _ => Ok(column.evaluate_at(row_point).into()),
    };
    table.columns.iter().map(value).collect()
}

/// Draws gamma and uses its eq weights to batch the values into one claim on the oracle of
/// functions. Returns `None` if there are no values. Shared with the prover.
///
/// # Errors
/// [`VerifyError::Count`] unless there is one value per function column; [`VerifyError::Dangling`]
/// for an unregistered function; [`VerifyError::Point`].
pub fn join<M: Machine, V: Value<M::Element>>(
    transcript: &mut Transcript<M>,
    circuit: &Circuit,
    points: &Points<M::Element>,
    values: &[V],
) -> Result<Option<TileClaimOn<M, V>>, VerifyError> {
    let found = values.len();
    let expected = circuit.function_claims();
    if found != expected {
        return Err(VerifyError::Count {
            step: "function claims",
            found,
            expected,
        });
    }
    let Some(layout) = circuit.functions.as_ref().filter(|_| expected > 0) else {
        return Ok(None);
    };
    let gamma = eq_vector(&transcript.draw_many("tables.gamma", log2_ceil(expected)));
    let point = points.rho_range(0, layout.tile_log)?.to_vec();
    Ok(Some(TileClaim {
        weights: tile_weights(circuit, layout, points, &gamma)?,
        point,
        value: weighted_sum(values, &gamma),
    }))
}

/// Returns the weight of every tile: `gamma_j 256^limb eq(rho[tile_log..], tile)`, summed over the
/// claims `j` on the tile's function. A tile has `2^tile_log` entries, and a function's tiles are
/// stored limb by limb from tile `function.first`.
fn tile_weights<E: Element>(
    circuit: &Circuit,
    layout: &FunctionLayout,
    points: &Points<E>,
    gamma: &[E],
) -> Result<Vec<E>, VerifyError> {
    let tile_log = layout.tile_log;
    let unknown = VerifyError::Dangling {
        what: "a function",
        index: layout.functions.len(),
    };
    let mut out = vec![E::ZERO; layout.rows() << (layout.row_log - tile_log)];
    for (function, &g) in layout
        .functions_of(circuit)
        .ok_or(unknown)?
        .into_iter()
        .zip(gamma)
    {
        let tiles = eq_vector(points.rho_range(tile_log, function.tiles_log(tile_log))?);
        for limb in 0..function.limbs {
            let weight = g * signed(1 << (LIMB_LOG * limb));
            let first = function.first + limb * tiles.len();
            out.iter_mut()
                .skip(first)
                .zip(&tiles)
                .for_each(|(out, &e)| *out += weight * e);
        }
    }
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::circuit::table::{RowIndex, Table};
    use crate::field::{M31, inner, mle_eval_base};
    use crate::transcript::Poseidon252;
    use std::sync::Arc;

    /// Returns a circuit with two tables that share a function. The second table uses it as a
    /// `HalfFunction`.
    fn evaluated_circuit() -> Circuit {
        let f = Arc::new(
            (0..16)
                .map(|k: i32| k * k * 1000 - 70_000)
                .collect::<Vec<_>>(),
        );
        let g = Arc::new((0..8).map(|k: i32| 3 - k).collect::<Vec<_>>());
        let table = |log_size, columns| Table {
            name: "t".into(),
            tag: 1,
            log_size,
            columns,
            index: RowIndex::First { offset: 0 },
            multiplicity: 0,
        };
        let (f, h) = (
            TableColumn::Function(f.clone()),
            TableColumn::HalfFunction(f),
        );
        let first = table(
            4,
            vec![
                TableColumn::Identity { offset: 0 },
                f,
                TableColumn::HalfFunction(g),
            ],
        );
        Circuit {
            tables: vec![first, table(5, vec![h, TableColumn::TopBit])],
            ..Circuit::default()
        }
    }

    fn committed_circuit(row_log: usize) -> Circuit {
        let circuit = evaluated_circuit();
        let layout = FunctionLayout::of([&circuit], row_log);
        Circuit {
            functions: Some(Arc::new(layout)),
            ..circuit
        }
    }

    fn points() -> Points {
        let rho = (0..6)
            .map(|k| QM31::from_u32_unchecked(k + 2, 30 + k, 5, 7 * k))
            .collect();
        Points {
            rho,
            ..Points::default()
        }
    }

    /// The batched claim is true of the committed digits, and the claimed values equal those that a
    /// verifier would have computed itself.
    #[test]
    fn batched_claim_matches_the_committed_digits() {
        for row_log in [2, 3, 5, 7] {
            let circuit = committed_circuit(row_log);
            let points = points();
            let values = values(&circuit, &points).unwrap();
            let claim = join(
                &mut Transcript::<Poseidon252>::new("t"),
                &circuit,
                &points,
                &values,
            )
            .unwrap()
            .unwrap();
            let layout = circuit.functions.clone().unwrap();
            let stack: Vec<M31> = layout
                .stack()
                .into_iter()
                .map(|d| signed(d.into()))
                .collect();
            let tile = |tile: &[M31]| mle_eval_base(tile, &claim.point);
            let partials: Vec<QM31> = stack.chunks(1 << layout.tile_log).map(tile).collect();
            assert_eq!(partials.len(), claim.weights.len());
            assert_eq!(
                inner(&claim.weights, &partials),
                claim.value,
                "rows of 2^{row_log}"
            );
            for (i, table) in circuit.tables.iter().enumerate() {
                let row_point = &points.rho[..table.log_size];
                let evaluated: Vec<QM31> = table
                    .columns
                    .iter()
                    .map(|column| column.evaluate(row_point))
                    .collect();
                assert_eq!(
                    column_values(&circuit, i, row_point, &values),
                    Ok(evaluated.clone())
                );
                assert_eq!(
                    column_values(&evaluated_circuit(), i, row_point, &values[..0]),
                    Ok(evaluated)
                );
            }
        }
    }

    #[test]
    fn wrong_value_counts_and_unregistered_functions_are_rejected() {
        let circuit = committed_circuit(3);
        let points = points();
        let values = values(&circuit, &points).unwrap();
        let batch_values = |circuit: &Circuit, values: &[QM31]| {
            join(
                &mut Transcript::<Poseidon252>::new("t"),
                circuit,
                &points,
                values,
            )
            .map(|_| ())
        };
        for found in [0, 2, 4] {
            let many = [values.clone(), values.clone()].concat();
            let count_error = VerifyError::Count {
                step: "function claims",
                found,
                expected: 3,
            };
            assert_eq!(batch_values(&circuit, &many[..found]), Err(count_error));
        }
        let missing = VerifyError::Dangling {
            what: "a function's value",
            index: 2,
        };
        assert_eq!(
            column_values(&circuit, 1, &points.rho[..5], &values[..2]),
            Err(missing)
        );
        let mut unregistered = circuit.clone();
        unregistered.tables[0].columns[1] = TableColumn::Function(Arc::new(vec![1; 16]));
        assert!(matches!(
            batch_values(&unregistered, &values),
            Err(VerifyError::Dangling {
                what: "a function",
                ..
            })
        ));
        // If the verifier evaluates the functions, they add nothing to the transcript.
        let mut transcript = Transcript::<Poseidon252>::new("t");
        let evaluated = evaluated_circuit();
        absorb(&mut transcript, &evaluated, &values[..0]);
        assert_eq!(
            join(&mut transcript, &evaluated, &points, &values[..0]),
            Ok(None)
        );
        assert_eq!(
            transcript.digest(),
            Transcript::<Poseidon252>::new("t").digest()
        );
    }
}
