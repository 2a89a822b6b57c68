//! Computes a few symbols of the codeword of a row that does not fit in the cache.
//!
//! The top layers of the FFT treat the row as a matrix, and transform each of its columns alone.
//! They are therefore run on a narrow strip of columns at a time, and only for the blocks that
//! contain a wanted position. The row is read once, and the lower layers see only those blocks.

use super::encode::{TwiddleTables, aligned_zeros, encode_part};
use crate::kernels::CodeShape;
use crate::packed::fft::PositionFilter;
use crate::packed::{N_LANES, PackedM31, Registers, cast_packs, cast_packs_mut, vectorised};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_protocol::field::M31;

/// log2 of the shortest row for which this is used. Shorter rows fit in the L2 cache.
pub(super) const MIN_ROW_LOG: u32 = 18;
/// Number of top layers. Below them, nearly every query has a block to itself.
const TOP_LAYERS: usize = 8;
/// Number of columns in a strip, which then takes 128 KiB.
const STRIP_COLUMNS: usize = 128;
const STRIP_PACKS: usize = STRIP_COLUMNS / N_LANES;

/// Encodes rows at one set of positions.
pub(super) struct SparseEncoder<'a> {
    registers: Registers,
    tables: &'a TwiddleTables,
    positions: &'a [usize],
    /// log2 of the length of a block.
    block_log: usize,
    /// The blocks of the codeword that contain a position, in ascending order.
    blocks: Vec<usize>,
}

/// The buffers of one thread.
pub(super) struct Buffers {
    /// A strip of the row, followed by room for its halves at every layer.
    strip: Vec<PackedM31>,
    /// The wanted blocks after the top layers.
    blocks: Vec<PackedM31>,
    encoded_block: Vec<PackedM31>,
}

impl<'a> SparseEncoder<'a> {
    pub fn new(
        registers: Registers,
        tables: &'a TwiddleTables,
        shape: CodeShape,
        positions: &'a [usize],
    ) -> Self {
        let block_log = shape.h as usize - TOP_LAYERS;
        let mut blocks: Vec<usize> = positions.iter().map(|p| p >> block_log).collect();
        blocks.sort_unstable();
        blocks.dedup();
        Self {
            registers,
            tables,
            positions,
            block_log,
            blocks,
        }
    }

    pub fn buffers(&self) -> Buffers {
        Buffers {
            strip: aligned_zeros((3 * STRIP_COLUMNS) << TOP_LAYERS),
            blocks: aligned_zeros(self.blocks.len() << self.block_log),
            encoded_block: aligned_zeros(1 << self.block_log),
        }
    }

    /// Returns one row's symbols at the positions. `read` writes the row's cells that start at the
    /// given column.
    pub fn symbols(&self, buffers: &mut Buffers, read: &dyn Fn(usize, &mut [M31])) -> Vec<M31> {
        let block_packs = (1 << self.block_log) / N_LANES;
        let (strip, scratch) = buffers.strip.split_at_mut(STRIP_PACKS << TOP_LAYERS);
        for first_pack in (0..block_packs).step_by(STRIP_PACKS) {
            for (i, piece) in strip.chunks_exact_mut(STRIP_PACKS).enumerate() {
                read(
                    (i * block_packs + first_pack) * N_LANES,
                    cast_slice_mut(piece),
                );
            }
            let mut outputs = buffers.blocks.chunks_exact_mut(block_packs);
            let mut store = |piece: &[PackedM31]| {
                if let Some(block) = outputs.next() {
                    block[first_pack..][..STRIP_PACKS].copy_from_slice(piece);
                }
            };
            // Every part of the codeword starts from the whole row.
            for part in self
                .blocks
                .chunk_by(|a, b| a >> TOP_LAYERS == b >> TOP_LAYERS)
            {
                self.descend(strip, TOP_LAYERS, part, scratch, &mut store);
            }
        }
        let mut symbols = vec![M31::from_u32_unchecked(0); self.positions.len()];
        let offset = |position: usize| position % (1 << self.block_log);
        for (&index, block) in self
            .blocks
            .iter()
            .zip(buffers.blocks.chunks_exact(block_packs))
        {
            let is_inside = |position: usize| position >> self.block_log == index;
            let inside = self.positions.iter().copied().filter(|&p| is_inside(p));
            let mut wanted: Vec<usize> = inside.map(offset).collect();
            wanted.sort_unstable();
            let filter = PositionFilter(Some(&wanted));
            let out = &mut buffers.encoded_block;
            encode_part(
                self.registers,
                self.tables,
                self.block_log,
                block,
                out,
                index,
                filter,
            );
            for (symbol, &position) in symbols.iter_mut().zip(self.positions) {
                if is_inside(position) {
                    *symbol = cast_slice::<_, M31>(out)[offset(position)];
                }
            }
        }
        symbols
    }

    /// Runs the remaining `layers` top layers on a strip, and passes the strip of each of `blocks`
    /// to `store`, in order. The indices of the blocks differ only in their lowest `layers` bits.
    fn descend(
        &self,
        strip: &[PackedM31],
        layers: usize,
        blocks: &[usize],
        scratch: &mut [PackedM31],
        store: &mut dyn FnMut(&[PackedM31]),
    ) {
        let Some(&first) = blocks.first() else { return };
        let Some(below) = layers.checked_sub(1) else {
            return store(strip);
        };
        let twiddle = self.tables.twiddle(self.block_log + below, first >> layers);
        let (even, odd) = blocks.split_at(blocks.partition_point(|block| block >> below & 1 == 0));
        let (low, high) = strip.split_at(strip.len() / 2);
        let (halves, scratch) = scratch.split_at_mut(strip.len());
        let (sums, differences) = halves.split_at_mut(low.len());
        if even.is_empty() || odd.is_empty() {
            let twiddle = if odd.is_empty() { twiddle } else { -twiddle };
            add_multiple(self.registers, low, high, twiddle, sums);
            return self.descend(sums, below, blocks, scratch, store);
        }
        butterflies(self.registers, low, high, twiddle, sums, differences);
        self.descend(sums, below, even, scratch, store);
        self.descend(differences, below, odd, scratch, store);
    }
}

/// Computes `out = low + twiddle · high`.
fn add_multiple(
    registers: Registers,
    low: &[PackedM31],
    high: &[PackedM31],
    twiddle: M31,
    out: &mut [PackedM31],
) {
    vectorised!(registers, U => {
        let twiddle = PackedM31::<U>::broadcast(twiddle);
        let inputs = cast_packs::<_, U>(low).iter().zip(cast_packs::<_, U>(high));
        for (out, (&low, &high)) in cast_packs_mut::<_, U>(out).iter_mut().zip(inputs) {
            *out = low + high * twiddle;
        }
    });
}

/// Computes `low + twiddle · high` and `low - twiddle · high`.
fn butterflies(
    registers: Registers,
    low: &[PackedM31],
    high: &[PackedM31],
    twiddle: M31,
    sums: &mut [PackedM31],
    differences: &mut [PackedM31],
) {
    vectorised!(registers, U => {
        let twiddle = PackedM31::<U>::broadcast(twiddle);
        let inputs = cast_packs::<_, U>(low).iter().zip(cast_packs::<_, U>(high));
        let outputs = cast_packs_mut::<_, U>(sums).iter_mut().zip(cast_packs_mut::<_, U>(differences));
        for ((sum, difference), (&low, &high)) in outputs.zip(inputs) {
            let product = high * twiddle;
            *sum = low + product;
            *difference = low - product;
        }
    });
}

#[cfg(test)]
mod tests {
    use super::MIN_ROW_LOG;
    use crate::kernels::reference::join_digit_planes;
    use crate::kernels::simd::Simd;
    use crate::kernels::{CodeShape, CommitKernels};

    #[test]
    fn symbols_of_long_rows_are_those_of_their_codewords() {
        let code = CodeShape {
            h: MIN_ROW_LOG,
            blowup_log: 2,
        };
        let scramble = |i: usize| i.wrapping_mul(0x9e37_79b1) >> 7;
        let digits: Vec<i8> = (0..4 << code.h).map(|i| scramble(i) as i8).collect();
        let last = (1 << code.log_n()) - 1;
        let positions: Vec<usize> = (0..90)
            .map(|i| scramble(i) & last)
            .chain([last, 1])
            .collect();
        for backend in Simd::all() {
            let rows = backend.base(join_digit_planes(&digits, 2));
            let expected = backend.words_at(&backend.encode_base(&rows, code), code, &positions);
            assert!(backend.symbols_base(&rows, code, &positions) == expected);
            assert!(backend.symbols_digits(&digits, 2, code, &positions) == expected);
        }
    }
}
