//! Multiplies attention's weights by its values, for a tile of queries or for a single one.
//!
//! A weighted sum has 31 bits, or 36 in fine attention. Both are accumulated in 32-bit lanes, which
//! are moved to 64 bits before they could overflow. Values have 16 bits, so that cannot happen until
//! the weights that were added sum to more than [`MAX_PENDING`].

use super::attention_tiles::{KeyChunk, by_query};
use super::softmax::Weight;
use crate::wide;
use obelysk_protocol::circuit::int16::{FINE_BITS, MASS_LOG};

/// The largest sum of weights whose products with any values fit 32 bits.
const MAX_PENDING: u32 = u16::MAX as u32;

/// The dimensions of a tile's product with its values.
#[derive(Clone, Copy)]
pub(super) struct TileShape {
    pub queries: usize,
    /// Number of keys in a chunk.
    pub chunk_len: usize,
    /// Number of sums for each query.
    pub width: usize,
}

/// A weight that can multiply the values of a tile.
pub(super) trait TileWeight: Weight {
    /// The form in which a tile holds the weight.
    type Stored: Copy + Default;

    fn stored(self) -> Self::Stored;

    /// Returns the sums, indexed by `[query][channel]`, of weights that are indexed by
    /// `[chunk][query][key]`.
    fn weighted_sums(shape: TileShape, chunks: &[KeyChunk], weights: &[Self::Stored]) -> Vec<i64>;
}

impl TileWeight for u16 {
    /// Weights are negated, so that 2^15 fits.
    type Stored = i16;

    #[inline(always)]
    fn stored(self) -> i16 {
        self.wrapping_neg().cast_signed()
    }

    fn weighted_sums(shape: TileShape, chunks: &[KeyChunk], weights: &[i16]) -> Vec<i64> {
        let mut negated = vec![0; shape.queries * shape.width];
        let area = shape.queries * shape.chunk_len;
        for (chunk, weights) in chunks.iter().zip(weights.chunks_exact(area)) {
            (chunk.values).add_products(weights, &mut by_query(&mut negated, shape.width));
        }
        negated.into_iter().map(|sum| -i64::from(sum)).collect()
    }
}

impl TileWeight for u32 {
    type Stored = Self;

    #[inline(always)]
    fn stored(self) -> Self {
        self
    }

    /// Most chunks of a long text have so little weight that one product of 16-bit factors is enough.
    /// The others take two, one for the low bits of the weights and one for the rest.
    fn weighted_sums(shape: TileShape, chunks: &[KeyChunk], weights: &[Self]) -> Vec<i64> {
        let area = shape.queries * shape.chunk_len;
        let mut sums = WideSums::new(shape.queries * shape.width);
        // These factors sum to at most 2^15 in a row, like standard weights, and are negated too.
        let mut negated_high = vec![0; shape.queries * shape.width];
        let mut factors = vec![0; area];
        for (chunk, weights) in chunks.iter().zip(weights.chunks_exact(area)) {
            let rows = weights.chunks_exact(shape.chunk_len);
            let mut mass = wide!(rows.map(|row| row.iter().sum()).fold(0, Self::max));
            let mut low_mask = Self::MAX;
            if mass >= 1 << MASS_LOG {
                wide!(for (factor, &weight) in factors.iter_mut().zip(weights) {
                    *factor = ((weight >> FINE_BITS) as u16).stored();
                });
                let mut out = by_query(&mut negated_high, shape.width);
                chunk.values.add_products(&factors, &mut out);
                low_mask = (1 << FINE_BITS) - 1;
                mass = low_mask * shape.chunk_len as Self;
            }
            wide!(for (factor, &weight) in factors.iter_mut().zip(weights) {
                *factor = (weight & low_mask) as i16;
            });
            let mut out = by_query(sums.lanes_for(mass), shape.width);
            chunk.values.add_products(&factors, &mut out);
        }
        let mut sums = sums.finish();
        for (sum, high) in sums.iter_mut().zip(negated_high) {
            *sum -= i64::from(high) << FINE_BITS;
        }
        sums
    }
}

/// Returns one query's weighted sums. `values` is indexed by `[key][channel]`.
pub(super) fn row_sums<W: Weight>(
    weights: impl Iterator<Item = W>,
    values: &[i16],
    dim: usize,
) -> Vec<i64> {
    let mut sums = WideSums::new(dim);
    wide!(
        for (weight, values) in weights.map(W::into).zip(values.chunks_exact(dim)) {
            match weight {
                0 => {}
                1..=MAX_PENDING => {
                    for (sum, &value) in sums.lanes_for(weight).iter_mut().zip(values) {
                        *sum += weight.cast_signed() * i32::from(value);
                    }
                }
                _ => {
                    for (sum, &value) in sums.wide.iter_mut().zip(values) {
                        *sum += i64::from(weight) * i64::from(value);
                    }
                }
            }
        }
    );
    sums.finish()
}

/// Sums of 64 bits, of which the latest terms are still in 32-bit lanes.
struct WideSums {
    wide: Vec<i64>,
    lanes: Vec<i32>,
    /// A bound on the sum of the weights in any lane.
    pending: u32,
}

impl WideSums {
    fn new(len: usize) -> Self {
        Self {
            wide: vec![0; len],
            lanes: vec![0; len],
            pending: 0,
        }
    }

    /// Returns lanes with room for weights that sum to `mass`, which is at most [`MAX_PENDING`].
    #[inline(always)]
    fn lanes_for(&mut self, mass: u32) -> &mut [i32] {
        if self.pending + mass > MAX_PENDING {
            self.flush();
        }
        self.pending += mass;
        &mut self.lanes
    }

    #[inline(always)]
    fn flush(&mut self) {
        for (wide, lane) in self.wide.iter_mut().zip(&mut self.lanes) {
            *wide += i64::from(std::mem::take(lane));
        }
        self.pending = 0;
    }

    fn finish(mut self) -> Vec<i64> {
        self.flush();
        self.wide
    }
}

/// Drops the bits by which a weighted sum is finer than a standard one.
#[inline(always)]
pub(super) const fn standard_sum<W: Weight>(sum: i64) -> i32 {
    (sum >> (W::MASS.log() - MASS_LOG)) as i32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::vector::panels::Panels;

    #[test]
    fn fine_sums_are_exact_for_extreme_values_and_any_spread_of_the_mass() {
        const KEYS: usize = 4096;
        let shape = TileShape {
            queries: 1,
            chunk_len: 128,
            width: 3,
        };
        let values: Vec<i16> = (0..KEYS)
            .flat_map(|key| [i16::MIN, i16::MAX, (key * 40_503) as i16])
            .collect();
        let chunk = |values: &[i16]| KeyChunk {
            keys: Panels::default(),
            values: Panels::from_columns(values, shape.width),
        };
        let chunks = values.chunks(shape.chunk_len * shape.width);
        let chunks: Vec<KeyChunk> = chunks.map(chunk).collect();
        // These counts put a weight or a chunk's mass on both sides of 2^15 and of 2^16.
        for count in [1, 15, 16, 17, 31, 32, 33, 2047, 2048, 4095, KEYS] {
            for (step, shortfall) in [(1, 0), (KEYS / count, 0), (KEYS / count, 1)] {
                let mut weights = vec![0u32; KEYS];
                for weight in weights.iter_mut().step_by(step).take(count) {
                    *weight = (1 << 20) / count as u32 - shortfall;
                }
                let exact = |channel: usize| -> i64 {
                    let pairs = weights.iter().zip(values[channel..].iter().step_by(3));
                    pairs.map(|(&p, &v)| i64::from(p) * i64::from(v)).sum()
                };
                let expected = [0, 1, 2].map(exact);
                assert_eq!(u32::weighted_sums(shape, &chunks, &weights), expected);
                assert_eq!(row_sums(weights.iter().copied(), &values, 3), expected);
            }
        }
    }
}
