//! Computes the weights of many aligned blocks of one hypercube.

use super::{Element, multiply};

/// The weights at a point `z`. Blocks that are near each other share the factors of their high
/// bits, so a block takes about two multiplications if the blocks are visited in order.
pub(crate) struct BlockWeights<'a, E> {
    z: &'a [E],
    offset: u64,
    /// Entry `k` is the weight of the highest `k` bits of `offset`.
    prefixes: Vec<E>,
}

impl<'a, E: Element> BlockWeights<'a, E> {
    /// Starts with a point of at most 64 coordinates.
    pub(crate) fn new(z: &'a [E]) -> Self {
        Self {
            z,
            offset: 0,
            prefixes: vec![E::ONE],
        }
    }

    /// Returns `eq(offset >> log_size, z[log_size..])`.
    pub(crate) fn of(&mut self, offset: u64, log_size: usize) -> E {
        let vars = self.z.len();
        let changed_bits = (u64::BITS - (offset ^ self.offset).leading_zeros()) as usize;
        self.prefixes
            .truncate(1 + vars.saturating_sub(changed_bits));
        self.offset = offset;
        for known in self.prefixes.len() - 1..vars - log_size {
            let bit = vars - 1 - known;
            let factor = if offset >> bit & 1 == 1 {
                self.z[bit]
            } else {
                E::ONE - self.z[bit]
            };
            self.prefixes.push(multiply(self.prefixes[known], factor));
        }
        self.prefixes[vars - log_size]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::{QM31, eq_at_offset};

    #[test]
    fn a_weight_does_not_depend_on_the_previous_block() {
        let z: Vec<QM31> = (1..5)
            .map(|k| QM31::from_u32_unchecked(k, 7, k * k, 3))
            .collect();
        let blocks = || (0..32).flat_map(|offset| (0..=z.len()).map(move |log| (offset, log)));
        let mut weights = BlockWeights::new(&z);
        for (offset, log) in blocks().flat_map(|a| blocks().flat_map(move |b| [a, b])) {
            assert_eq!(
                weights.of(offset, log),
                eq_at_offset(offset >> log, &z[log..])
            );
        }
    }
}
