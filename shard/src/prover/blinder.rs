//! Blinds the values that the prover sends by subtracting pads (random field elements, each used
//! once), or passes them through unchanged. The prover's steps compute with the true values in both
//! cases.

use obelysk_protocol::field::{QM31, RoundPoly, ZERO};

/// Turns true values into the values that are sent. Pads are consumed in the order in which the
/// values appear in the serialised proof.
pub(crate) enum Blinder<'a> {
    /// Values are sent in the clear.
    Clear,
    /// Values are sent under one-time pads: the next of these pads is subtracted from each value.
    Under(&'a [QM31]),
}

impl<'a> Blinder<'a> {
    /// Blinds the next value. If the pads have run out, returns zero: the proof is then rejected,
    /// but leaks nothing.
    pub(crate) fn value(&mut self, value: QM31) -> QM31 {
        let sent = self.nth(0, value);
        if let Self::Under(pads) = self {
            *pads = pads.get(1..).unwrap_or_default();
        }
        sent
    }

    /// Blinds the value that comes `i` positions ahead, without consuming any pad.
    #[must_use]
    pub(crate) fn nth(&self, i: usize, value: QM31) -> QM31 {
        match self {
            Self::Clear => value,
            Self::Under(pads) => pads.get(i).map_or(ZERO, |&pad| value - pad),
        }
    }

    /// Blinds the next values.
    pub(crate) fn values(&mut self, values: &[QM31]) -> Vec<QM31> {
        values.iter().map(|&value| self.value(value)).collect()
    }

    /// Blinds the values of a round polynomial.
    pub(crate) fn poly<const D: usize>(&mut self, poly: &RoundPoly<D>) -> RoundPoly<D> {
        RoundPoly(poly.0.map(|value| self.value(value)))
    }

    /// Splits into a blinder for the next `n` values and a blinder for the remaining values.
    #[must_use]
    pub(crate) fn split(self, n: usize) -> (Self, Self) {
        match self {
            Self::Clear => (Self::Clear, Self::Clear),
            Self::Under(pads) => {
                let (next_pads, remaining_pads) = pads.split_at(n.min(pads.len()));
                (Self::Under(next_pads), Self::Under(remaining_pads))
            }
        }
    }
}
