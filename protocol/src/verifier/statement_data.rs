//! Lets a statement supply those public values of a circuit that depend on it.
//!
//! A circuit is built for one statement, and normally holds all its public values. A recorded
//! verifier must serve all statements of one length, so it has the token ids and the output on wires,
//! and ignores what the circuit says about them. Masks and bounds are too large to be put into a circuit.

use super::error::VerifyError;
use crate::circuit::expr::Source;
use crate::circuit::sampling::LogitNoise;
use crate::circuit::segment::Circuit;
use crate::field::Element;

/// Evaluates the public values of one circuit that depend on the statement. `None`, the default,
/// means that the circuit's own value counts.
pub trait StatementData<E: Element> {
    /// Returns `eq(y, k)` for an entry `(t, k)` of a selection.
    fn selected(&self, _selection: usize, _entry: usize, _y: &[E]) -> Option<E> {
        None
    }

    /// Returns the value of a whole selection: the sum of `eq(rho_t, t) eq(y, k)` over its entries.
    fn selection(&self, _selection: usize, _rho_t: &[E], _y: &[E]) -> Option<E> {
        None
    }

    /// Returns the multilinear extension of `[channel < threshold]` at `z`, for one row of a public
    /// column of thresholds.
    fn below(&self, _column: usize, _row: usize, _z: &[E]) -> Option<E> {
        None
    }

    /// Returns the multilinear extension at `z` of one row of a public column of sampling noise. The
    /// noise depends on the prompt.
    fn noise(&self, _column: usize, _row: usize, _z: &[E]) -> Option<E> {
        None
    }

    /// Returns the value of each column of a lookup table at `z`.
    fn table(&self, _table: usize, _z: &[E]) -> Option<Vec<E>> {
        None
    }

    /// Returns an encoder's claimed output.
    fn output(&self) -> Option<Vec<E>> {
        None
    }

    /// Evaluates a column that refers to the bounds of the head's bounded rows at `z`.
    fn bounds(&self, _: &Circuit, _: &LogitNoise, _z: &[E]) -> Option<Result<E, VerifyError>> {
        None
    }

    /// Evaluates the public numerator of a lookup at `z`.
    fn numerator(&self, _: &Circuit, _z: &[E], _: Source) -> Option<Result<E, VerifyError>> {
        None
    }
}

/// The data of a circuit that holds all its public values.
#[derive(Clone, Copy, Debug)]
pub struct InCircuit;

impl<E: Element> StatementData<E> for InCircuit {}
