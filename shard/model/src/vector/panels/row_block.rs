//! Computes linear combinations of a few rows of int16 weights, which are given as digit planes.

use super::{InstructionSet, LANES, Line};
use crate::wide;

/// Number of linear combinations that are computed together.
pub const COMBINATIONS: usize = 12;

/// Some columns of a few rows, stored as panels of 16 columns.
#[derive(Debug)]
pub struct RowBlock {
    /// Indexed by `[pair of rows][panel]`.
    lines: Vec<Line>,
    /// Lines per pair of rows. It is odd, so that a panel's lines fall into different cache sets.
    stride: usize,
}

impl RowBlock {
    /// Each weight is stored plus this, which makes its low digit unsigned. No carry is then needed.
    pub const OFFSET: i32 = 128;

    /// Creates a block of zeros.
    #[must_use]
    pub fn new(rows: usize, columns: usize) -> Self {
        let stride = columns.div_ceil(LANES) | 1;
        Self {
            lines: vec![Line::default(); rows.div_ceil(2) * stride],
            stride,
        }
    }

    /// Sets the first columns of rows `2 * pair` and `2 * pair + 1` from their low and high digits.
    #[inline]
    pub fn set_pair(&mut self, pair: usize, even: [&[i8]; 2], odd: [&[i8]; 2]) {
        const { assert!(cfg!(target_endian = "little")) };
        let lines = &mut self.lines[pair * self.stride..][..self.stride];
        // SAFETY: a line has no padding, and any bytes are valid in both types.
        let out = unsafe { lines.align_to_mut::<[i8; 4]>().1 };
        wide!(interleave_digits(out, even[0], even[1], odd[0], odd[1]));
    }

    /// Returns `sum_row factors[row / 2][c][row % 2] * (weight + OFFSET)` for each combination `c`
    /// and each column of a panel. The sums wrap at 32 bits.
    #[must_use]
    pub fn combinations(
        &self,
        panel: usize,
        factors: &[[[i16; 2]; COMBINATIONS]],
    ) -> [[i32; LANES]; COMBINATIONS] {
        InstructionSet::best().combinations(&self.lines[panel..], self.stride, factors)
    }
}

#[inline(always)]
fn interleave_digits(
    out: &mut [[i8; 4]],
    even_low: &[i8],
    even_high: &[i8],
    odd_low: &[i8],
    odd_high: &[i8],
) {
    let len = even_low.len();
    assert!(
        out.len() >= len && even_high.len() == len && odd_low.len() == len && odd_high.len() == len
    );
    for i in 0..len {
        out[i] = [
            even_low[i] ^ i8::MIN,
            even_high[i],
            odd_low[i] ^ i8::MIN,
            odd_high[i],
        ];
    }
}
