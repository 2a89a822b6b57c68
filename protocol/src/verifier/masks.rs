//! Evaluates the head's columns of masks and of bounds directly from the statement, so that the
//! verifier holds one bit for each masked logit and nothing for the others.

use super::error::VerifyError;
use super::points::coordinates;
use super::statement_data::StatementData;
use crate::circuit::continued::Text;
use crate::circuit::descriptor::Descriptor;
use crate::circuit::expr::Source;
use crate::circuit::lists::{HeadRow, LogitBounds, TokenMask};
use crate::circuit::sampling::LogitNoise;
use crate::circuit::segment::{Circuit, PublicColumn};
use crate::field::mle::eq_vector;
use crate::field::{Element, multiply};

/// The mask or the bounds of each row of the head. The default suits circuits that refer to none.
#[derive(Default)]
pub(super) struct StatementMasks {
    rows: Vec<HeadRow>,
    bounds: LogitBounds,
}

/// Returns the rows of the head whose masks or bounds a column refers to.
pub(super) fn referenced_rows(column: &LogitNoise) -> impl Iterator<Item = usize> {
    let rows = column.rows.iter().flatten();
    rows.filter_map(|row| Some(row.masked_row()? as usize))
}

fn as_references(column: &PublicColumn) -> Option<&LogitNoise> {
    match column {
        PublicColumn::Noise(column) => referenced_rows(column).next().map(|_| column),
        _ => None,
    }
}

impl StatementMasks {
    /// Reads the statement's masks and bounds if its circuit refers to them.
    pub(crate) fn for_circuit(
        circuit: &Circuit,
        descriptor: &Descriptor,
        text: Text<'_>,
    ) -> Result<Self, VerifyError> {
        let has_references = circuit.public.iter().find_map(as_references).is_some();
        let Some(model) = descriptor.int16().filter(|_| has_references) else {
            return Ok(Self::default());
        };
        Ok(Self {
            rows: text.head_rows()?,
            bounds: LogitBounds::new(model, text)?,
        })
    }

    /// Returns the sum of `eq(z, row) value(row)` over the rows that a column refers to. A row for
    /// which `value` has no result is an error about `what`.
    fn sum_over_rows<E: Element>(
        &self,
        circuit: &Circuit,
        column: &LogitNoise,
        z: &[E],
        what: &'static str,
        value: impl Fn(&HeadRow) -> Option<E>,
    ) -> Result<E, VerifyError> {
        let row_weights = eq_vector(coordinates("a row's point", z, 0, circuit.token_log)?);
        let mut sum = E::ZERO;
        for (row, &weight) in column.rows.iter().zip(&row_weights) {
            let Some(index) = row.and_then(|row| row.masked_row()) else {
                continue;
            };
            let index = index as usize;
            let value = self.rows.get(index).and_then(&value);
            sum += multiply(weight, value.ok_or(VerifyError::Dangling { what, index })?);
        }
        Ok(sum)
    }

    /// Evaluates a column of allowed tokens at `z`.
    ///
    /// The weights `eq(z, cell)` of all cells add up to 1, so it has the value
    /// `1 - sum of eq(z, cell)` over the forbidden cells.
    fn evaluate_masks<E: Element>(
        &self,
        circuit: &Circuit,
        column: &LogitNoise,
        z: &[E],
    ) -> Result<E, VerifyError> {
        let weights = token_weights(circuit, column, z)?;
        let forbidden =
            |row: &HeadRow| Some(forbidden_weight(row.mask.as_ref()?, column.first, &weights));
        Ok(E::ONE - self.sum_over_rows(circuit, column, z, "a mask", forbidden)?)
    }

    /// Evaluates a column of bounds at `z`, computing those of one row at a time.
    fn evaluate_bounds<E: Element>(
        &self,
        circuit: &Circuit,
        column: &LogitNoise,
        z: &[E],
    ) -> Result<E, VerifyError> {
        let weighted_sum = E::int_weights(token_weights(circuit, column, z)?);
        let count = column.count as usize;
        let row_value = |row: &HeadRow| {
            let bounds = self.bounds.of_tokens(row.bounded?, column.first, count)?;
            Some(weighted_sum(&bounds))
        };
        self.sum_over_rows(circuit, column, z, "the bounds of a row", row_value)
    }
}

/// Returns `eq(z, token)` for each token of a column.
fn token_weights<E: Element>(
    circuit: &Circuit,
    column: &LogitNoise,
    z: &[E],
) -> Result<Vec<E>, VerifyError> {
    coordinates("a row's point", z, circuit.token_log, column.log_channels).map(eq_vector)
}

impl<E: Element> StatementData<E> for StatementMasks {
    fn numerator(
        &self,
        circuit: &Circuit,
        z: &[E],
        source: Source,
    ) -> Option<Result<E, VerifyError>> {
        let Source::Public(index) = source else {
            return None;
        };
        let column = as_references(circuit.public.get(index as usize)?)?;
        Some(self.evaluate_masks(circuit, column, z))
    }

    fn bounds(
        &self,
        circuit: &Circuit,
        column: &LogitNoise,
        z: &[E],
    ) -> Option<Result<E, VerifyError>> {
        Some(self.evaluate_bounds(circuit, column, z))
    }
}

/// Adds up the weights of the forbidden tokens among those from `first` on. All weights add up to 1,
/// so it suffices to add those of the rarer kind of token.
fn forbidden_weight<E: Element>(mask: &TokenMask, first: u32, weights: &[E]) -> E {
    let tokens = || weights.iter().zip(first..);
    let allowed = tokens().filter(|&(_, id)| mask.allows(id)).count();
    let adds_allowed = allowed < weights.len() / 2;
    let rarer = tokens().filter(|&(_, id)| mask.allows(id) == adds_allowed);
    let sum = rarer.fold(E::ZERO, |sum, (&weight, _)| sum + weight);
    if adds_allowed { E::ONE - sum } else { sum }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::circuit::lists::{MaskStorage, SequenceLists, encode};
    use crate::circuit::{PublicInput, Sequence};
    use crate::field::{M31, QM31};
    use crate::verifier::plan::source_eval;
    use crate::verifier::registered::Registered;
    use crate::verifier::statement::{LazyStatement, StatementView};

    #[test]
    fn masks_in_the_statement_have_the_values_of_the_provers_tables() {
        let file = include_bytes!("../../../tests/golden/groups-1/proofs/registered.obr");
        let registered = Registered::read(file).unwrap();
        let model = &registered;
        let vocab = registered.descriptor.vocab();
        // The second of the three blocks of rows has no mask.
        let mask = |row: u32| match row {
            0..5 | 60..130 => TokenMask::free(),
            _ if row.is_multiple_of(2) => (0..vocab).filter(|id| id % row != 2).collect(),
            _ => TokenMask::from_iter([1, row % vocab]),
        };
        let input = PublicInput {
            ids: vec![1; 142],
            sequences: vec![Sequence::greedy(2, 140)],
            output: encode(&[SequenceLists::masked((0..140).map(mask).collect())]),
        };
        let head = model.segments(&input).count() - 1;
        let mode = registered.default_mode() as u8;
        let statement = LazyStatement::for_registered_suite(&registered, input, mode).unwrap();
        let [tables, references] = [MaskStorage::Circuit, MaskStorage::Statement]
            .map(|storage| statement.build_segment(model, head, storage).unwrap());
        assert!(references.estimated_bytes() < tables.estimated_bytes());
        let masks =
            StatementMasks::for_circuit(&references, &registered.descriptor, statement.text())
                .unwrap();
        let coordinate = |i: u32| QM31::from_m31_array([3, 5, 7, 11].map(|k| M31::from(k * i + 2)));
        let z: Vec<QM31> = (0..32).map(coordinate).collect();

        let sources = |circuit: &Circuit| -> Vec<Source> {
            circuit.lookups.iter().filter_map(|l| l.masked).collect()
        };
        assert!(sources(&tables).len() >= 2 && sources(&tables) == sources(&references));
        for source in sources(&tables) {
            let expected = source_eval(&tables, &z, source, &[]).unwrap();
            let evaluate = |masks: &StatementMasks| {
                let value = masks.numerator(&references, &z, source);
                value.unwrap_or_else(|| source_eval(&references, &z, source, &[]))
            };
            assert_eq!(evaluate(&masks), Ok(expected));
            // A verifier without the statement's masks fails, and does not take them for 0.
            let without_masks = evaluate(&StatementMasks::default());
            assert!(without_masks.is_err() && source_eval(&references, &z, source, &[]).is_err());
        }
    }
}
