//! Computes a few symbols of the codeword of a long row.
//!
//! The row is cut into *windows* of 32 cells. After all FFT layers above a window, each wanted window
//! of the codeword is a linear combination of the row's windows. The row is read once, in *strips*:
//! 128 *pieces* of four windows at equal distances, which the top layers combine with each other.
//!
//! While many wanted windows share a block, its butterflies serve them all. Once few are left, each
//! is summed directly, with one reduction for all its terms.

use super::encode::{TwiddleTables, aligned_unfilled};
use crate::kernels::CodeShape;
use crate::packed::fft::{self, PositionFilter};
use crate::packed::wide::add_rows;
use crate::packed::{N_LANES, PackedM31, Registers, Unit, cast_packs, cast_packs_mut, vectorised};
use bytemuck::{Zeroable, cast_slice, cast_slice_mut};
use obelysk_protocol::field::{M31, signed};

/// log2 of the shortest row for which this is used: one strip.
pub(super) const MIN_ROW_LOG: u32 = (TOP_LAYERS + PIECE_LOG) as u32;
/// log2 of the number of pieces in a strip, which then takes 64 KiB.
const TOP_LAYERS: usize = 7;
const PIECE_LOG: usize = 7;
const PIECE_PACKS: usize = (1 << PIECE_LOG) / N_LANES;
const WINDOW_LOG: usize = fft::MIN_LOG as usize;
const WINDOW_PACKS: usize = (1 << WINDOW_LOG) / N_LANES;
/// The most wanted windows in a block that are summed directly. A term costs about a third of a
/// butterfly.
const MAX_SUMMED_WINDOWS: usize = 3;

type Window = [PackedM31; WINDOW_PACKS];

/// Number of pieces by which prefetching runs ahead.
const PREFETCH_DISTANCE: usize = 6;

/// Prefetches a piece that is read soon after the one at cell `first`, in rows of `2^h` cells. The
/// pieces of a strip are too far apart for the hardware prefetcher.
pub(super) fn prefetch_piece<T>(registers: Registers, cells: &[T], first: usize, h: u32) {
    let ahead = cells.get(prefetched_piece(first, h)..).unwrap_or_default();
    let lines = ahead
        .iter()
        .take(1 << PIECE_LOG)
        .step_by(size_of::<PackedM31>() / size_of::<T>());
    vectorised!(registers, U => for line in lines { U::prefetch(line); });
}

/// Returns the first cell of the piece that [`prefetch_piece`] fetches.
pub(super) const fn prefetched_piece(first: usize, h: u32) -> usize {
    first + (PREFETCH_DISTANCE << h >> TOP_LAYERS)
}

/// Encodes rows at one set of positions.
pub(super) struct SparseEncoder<'a> {
    registers: Registers,
    tables: &'a TwiddleTables,
    /// log2 of the number of strips.
    strips_log: usize,
    /// The windows of the codeword that contain a position, in ascending order.
    wanted: Vec<WantedWindow<'a>>,
    /// The index of each position in the wanted windows, laid end to end.
    offsets: Vec<usize>,
}

/// A window of the codeword.
struct WantedWindow<'a> {
    index: usize,
    /// The twiddles of the layers within the window.
    twiddles: Vec<&'a [u32]>,
    /// The weight of each window of a strip. A shorter block uses the first entries.
    window_weights: Vec<M31>,
    /// The weight of each strip.
    strip_weights: Vec<M31>,
}

/// The buffers of one thread.
pub(super) struct Buffers {
    /// A strip of the row, followed by room for its transform.
    strip: Vec<PackedM31>,
    /// The sum of the strips so far, for each wanted window.
    sums: Vec<Window>,
}

/// Returns the weights with which these FFT layers combine their inputs at a position. Each layer
/// adds its twiddle times the upper half to the lower half, or subtracts it.
fn input_weights(
    tables: &TwiddleTables,
    position: usize,
    layers: impl Iterator<Item = usize>,
) -> Vec<M31> {
    let mut weights = vec![signed(1)];
    for layer in layers {
        let twiddle = tables.twiddle(layer, position >> (layer + 1));
        let factor = if position >> layer & 1 == 0 {
            twiddle
        } else {
            -twiddle
        };
        for i in 0..weights.len() {
            weights.push(weights[i] * factor);
        }
    }
    weights
}

impl<'a> SparseEncoder<'a> {
    pub(crate) fn new(
        registers: Registers,
        tables: &'a TwiddleTables,
        shape: CodeShape,
        positions: &[usize],
    ) -> Self {
        let h = shape.h as usize;
        let mut indices: Vec<usize> = positions.iter().map(|p| p >> WINDOW_LOG).collect();
        indices.sort_unstable();
        indices.dedup();
        let wanted = |&index: &usize| WantedWindow {
            index,
            twiddles: tables.of_part(WINDOW_LOG, index),
            window_weights: input_weights(
                tables,
                index << WINDOW_LOG,
                (WINDOW_LOG..PIECE_LOG).chain(h - TOP_LAYERS..h),
            ),
            strip_weights: input_weights(tables, index << WINDOW_LOG, PIECE_LOG..h - TOP_LAYERS),
        };
        let offset = |&position: &usize| {
            let window = indices.partition_point(|&index| index < position >> WINDOW_LOG);
            (window << WINDOW_LOG) + position % (1 << WINDOW_LOG)
        };
        Self {
            registers,
            tables,
            strips_log: h - TOP_LAYERS - PIECE_LOG,
            wanted: indices.iter().map(wanted).collect(),
            offsets: positions.iter().map(offset).collect(),
        }
    }

    pub(crate) fn buffers(&self) -> Buffers {
        Buffers {
            strip: aligned_unfilled(2 << MIN_ROW_LOG),
            sums: crate::unfilled::vec(self.wanted.len()),
        }
    }

    /// Returns one row's symbols at the positions. `read` writes the row's cells that start at the
    /// given column.
    pub(crate) fn symbols(
        &self,
        buffers: &mut Buffers,
        read: &dyn Fn(usize, &mut [M31]),
    ) -> Vec<M31> {
        let (strip, scratch) = buffers.strip.split_at_mut(PIECE_PACKS << TOP_LAYERS);
        buffers.sums.fill(Window::zeroed());
        let part = |window: &WantedWindow<'_>| {
            window.index >> (self.strips_log + TOP_LAYERS + PIECE_LOG - WINDOW_LOG)
        };
        for strip_index in 0..1 << self.strips_log {
            for (i, piece) in strip
                .as_chunks_mut::<PIECE_PACKS>()
                .0
                .iter_mut()
                .enumerate()
            {
                read(
                    ((i << self.strips_log) + strip_index) << PIECE_LOG,
                    cast_slice_mut(piece),
                );
            }
            // Every part of the codeword starts from the whole row.
            let mut first = 0;
            for wanted in self.wanted.chunk_by(|a, b| part(a) == part(b)) {
                self.descend(
                    Some(strip),
                    scratch,
                    strip_index,
                    wanted,
                    &mut buffers.sums[first..],
                );
                first += wanted.len();
            }
        }
        for (wanted, sum) in self.wanted.iter().zip(&mut buffers.sums) {
            let message = *sum;
            vectorised!(self.registers, U => {
                fft::transform::<U>(cast_packs(&message), cast_packs_mut(sum), &wanted.twiddles, PositionFilter(None));
            });
        }
        let symbols: &[M31] = cast_slice(&buffers.sums);
        self.offsets.iter().map(|&offset| symbols[offset]).collect()
    }

    /// Runs the remaining top layers on a block of a strip, and adds the results to the sums of the
    /// wanted windows, which all lie in that block. The input is `from`, if given.
    fn descend(
        &self,
        from: Option<&[PackedM31]>,
        block: &mut [PackedM31],
        strip_index: usize,
        wanted: &[WantedWindow<'_>],
        sums: &mut [Window],
    ) {
        let windows = block.len() / WINDOW_PACKS;
        if wanted.len() <= MAX_SUMMED_WINDOWS || block.len() == PIECE_PACKS {
            for (wanted, sum) in wanted.iter().zip(sums) {
                let scale = wanted.strip_weights[strip_index];
                add_windows(
                    self.registers,
                    from.unwrap_or(block),
                    &wanted.window_weights[..windows],
                    scale,
                    sum,
                );
            }
            return;
        }
        let bit = self.strips_log + windows.ilog2() as usize - 1;
        let twiddle = self
            .tables
            .twiddle(WINDOW_LOG + bit, wanted[0].index >> (bit + 1));
        let (even, odd) =
            wanted.split_at(wanted.partition_point(|window| window.index >> bit & 1 == 0));
        let half = block.len() / 2;
        vectorised!(self.registers, U => {
            let block = cast_packs_mut::<_, U>(block);
            match from {
                Some(from) => fft::layer::<U>(cast_packs::<_, U>(from).split_at(half).into(), twiddle, block.split_at_mut(half).into()),
                None => fft::layer_in_place::<U>(block, twiddle),
            }
        });
        let (even_block, odd_block) = block.split_at_mut(half);
        self.descend(None, even_block, strip_index, even, sums);
        self.descend(None, odd_block, strip_index, odd, &mut sums[even.len()..]);
    }
}

/// Adds `scale` times the weighted sum of a block's windows to `sum`.
fn add_windows(
    registers: Registers,
    block: &[PackedM31],
    weights: &[M31],
    scale: M31,
    sum: &mut Window,
) {
    vectorised!(registers, U => {
        let windows = cast_packs::<_, U>(block).as_chunks::<WINDOW_PACKS>().0;
        add_rows(windows, weights, scale, cast_packs_mut(sum.as_mut_slice()));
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
        [MIN_ROW_LOG, MIN_ROW_LOG + 2]
            .into_iter()
            .for_each(compare_symbols);
    }

    fn compare_symbols(h: u32) {
        let code = CodeShape { h, blowup_log: 2 };
        let scramble = |i: usize| i.wrapping_mul(0x9e37_79b1) >> 7;
        let digits: Vec<i8> = (0..4 << code.h).map(|i| scramble(i) as i8).collect();
        let last = (1 << code.log_n()) - 1;
        let positions: Vec<usize> = (0..90)
            .map(|i| scramble(i) & last)
            .chain([last, 1, 33, 70, 127])
            .collect();
        for backend in Simd::all() {
            let rows = backend.base(join_digit_planes(&digits, 2));
            let expected = backend.words_at(&backend.encode_base(&rows, code), code, &positions);
            assert!(backend.symbols_base(&rows, code, &positions) == expected);
            assert!(backend.symbols_digits(&digits, 2, code, &positions) == expected);
        }
    }
}
