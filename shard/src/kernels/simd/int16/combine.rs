//! Computes linear combinations of int16 rows with extension-field coefficients, as exact integer
//! matrix products.
//!
//! Each coordinate of a coefficient is split into three limbs in `(-2^10, 2^10]`. A limb times a
//! 16-bit number lies in `[-2^25, 2^25)`, so the sums of 64 rows fit in 32 bits.

use crate::kernels::tiles::Runs;
use crate::packed::{N_LANES, PackedQM31};
use bytemuck::{cast_mut, cast_ref};
use obelysk_model::vector::{COMBINATIONS, RowBlock, prefetch};
use obelysk_model::wide;
use obelysk_protocol::field::{P, QM31, ZERO, signed};

const LIMBS: usize = 3;
const LIMB_BITS: usize = 11;
const BLOCK_ROWS: usize = 64;
/// Columns of a block. It and the next one then stay in the L2 cache.
const BLOCK_COLUMNS: usize = 256;

/// The words of a pack, indexed by `[coordinate][lane]`.
type Words = [u32; 4 * N_LANES];

/// The coefficients of up to [`BLOCK_ROWS`] rows.
struct BlockCoefficients {
    /// Indexed by `[row / 2][limb][coordinate][row % 2]`.
    limbs: Vec<[[i16; 2]; COMBINATIONS]>,
    /// Cancels the offsets of the weights and of the sums.
    correction: Words,
}

impl BlockCoefficients {
    fn new(coefficients: &[QM31]) -> Self {
        const HALF: i64 = 1 << (LIMB_BITS - 1);
        let mut limbs = vec![[[0; 2]; COMBINATIONS]; coefficients.len().div_ceil(2)];
        for (row, coefficient) in coefficients.iter().enumerate() {
            for (coordinate, value) in coefficient.to_m31_array().into_iter().enumerate() {
                let mut rest = i64::from(value.0);
                for limb in 0..LIMBS {
                    let low = (rest + HALF - 1) % (2 * HALF) - (HALF - 1);
                    limbs[row / 2][4 * limb + coordinate][row % 2] = low as i16;
                    rest = (rest - low) >> LIMB_BITS;
                }
            }
        }
        let total = coefficients.iter().fold(ZERO, |sum, &c| sum + c);
        let of_weights = (total * signed(RowBlock::OFFSET.into())).to_m31_array();
        let of_sums = signed((0..LIMBS).map(|limb| 1 << (limb * LIMB_BITS)).sum());
        Self {
            limbs,
            correction: std::array::from_fn(|word| (-(of_weights[word / N_LANES] + of_sums)).0),
        }
    }
}

/// A linear combination of rows that consist of runs.
pub(super) struct Combination(Vec<BlockCoefficients>);

/// Some columns of one run of up to [`BLOCK_ROWS`] rows.
#[derive(Clone, Copy)]
struct Block<'a> {
    rows: &'a [Runs<'a>],
    coefficients: &'a BlockCoefficients,
    run: usize,
    first: usize,
    len: usize,
}

impl Combination {
    pub(crate) fn new(coefficients: &[QM31]) -> Self {
        Self(
            coefficients
                .chunks(BLOCK_ROWS)
                .map(BlockCoefficients::new)
                .collect(),
        )
    }

    /// Returns the scratch space of one thread.
    pub(crate) fn scratch() -> RowBlock {
        RowBlock::new(BLOCK_ROWS, BLOCK_COLUMNS)
    }

    /// Fills `out` with the combination of the rows' runs from `first_run` on. There must be one row
    /// for each coefficient, and a run must consist of whole packs.
    pub(crate) fn apply(
        &self,
        scratch: &mut RowBlock,
        rows: &[Runs<'_>],
        first_run: usize,
        run_len: usize,
        out: &mut [PackedQM31],
    ) {
        bytemuck::fill_zeroes(out);
        let mut blocks = Vec::new();
        for (rows, coefficients) in rows.chunks(BLOCK_ROWS).zip(&self.0) {
            for run in first_run..first_run + out.len() * N_LANES / run_len {
                blocks.extend((0..run_len).step_by(BLOCK_COLUMNS).map(|first| Block {
                    rows,
                    coefficients,
                    run,
                    first,
                    len: BLOCK_COLUMNS.min(run_len - first),
                }));
            }
        }
        for (index, block) in blocks.iter().enumerate() {
            let start = ((block.run - first_run) * run_len + block.first) / N_LANES;
            block.add_to(
                &mut out[start..][..block.len / N_LANES],
                scratch,
                blocks.get(index + 1).unwrap_or(block),
            );
        }
    }
}

impl Block<'_> {
    fn add_to(&self, out: &mut [PackedQM31], scratch: &mut RowBlock, next: &Self) {
        for (pair, rows) in self.rows.chunks(2).enumerate() {
            // Any row can stand in for a missing one, whose limbs are zero.
            let even = rows[0].digits(self.run, self.first, self.len);
            let odd = rows[rows.len() - 1].digits(self.run, self.first, self.len);
            scratch.set_pair(pair, even, odd);
        }
        // There are too many rows for the hardware prefetcher, so each panel fetches a few.
        let mut next_rows = next.rows.chunks(next.rows.len().div_ceil(out.len()));
        for (panel, out) in out.iter_mut().enumerate() {
            for row in next_rows.next().unwrap_or_default() {
                let [low, high] = row.digits(next.run, next.first, next.len);
                prefetch(low);
                prefetch(high);
            }
            let sums = scratch.combinations(panel, &self.coefficients.limbs);
            wide!(add_sums(
                cast_mut(out),
                cast_ref(&sums),
                &self.coefficients.correction
            ));
        }
    }
}

/// Joins the signed sums of the limbs modulo p, and adds them to `out`.
#[inline(always)]
fn add_sums(out: &mut Words, sums: &[Words; LIMBS], correction: &Words) {
    let add = |a: u32, b: u32| (a + b).min((a + b).wrapping_sub(P));
    for (word, out) in out.iter_mut().enumerate() {
        let mut total = add(*out, correction[word]);
        let mut high_bits = 0;
        for (limb, sums) in sums.iter().enumerate() {
            // Adding 2^31, which is 1 modulo p, makes the sum unsigned.
            let sum = sums[word] ^ (1 << 31);
            // For the same reason, the bits that a shift moves past bit 30 count from bit 0 again.
            total = add(total, (sum << (limb * LIMB_BITS)) & P);
            high_bits += sum >> (31 - limb * LIMB_BITS);
        }
        *out = add(total, high_bits);
    }
}
