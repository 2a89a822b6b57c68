//! Multiplies int16 matrices with one output per SIMD lane, so that no sum has to be reduced across
//! lanes. All sums wrap at 32 bits, and are therefore the same in any order.
//!
//! One factor is stored in panels. A panel holds [`LANES`] vectors, as one [`Line`] for every two
//! inputs. The kernels multiply a line by two values of the other factor, and add both products to
//! each lane's sum.
//!
//! A panel can also be bit-packed. Each block of [`BLOCK_LINES`] lines then takes only `bits`
//! lines: at every position of a line, the block's values form one little-endian bit string.

mod kernels;
pub(super) mod row_block;
#[cfg(test)]
mod tests;

use crate::wide;
use kernels::InstructionSet;
use std::ops::Range;

/// Number of vectors in a panel. A line is then one cache line and one AVX-512 register.
pub const LANES: usize = 16;
/// Number of lines that are bit-packed together. With 16, any bit width fills whole 16-bit words.
pub(crate) const BLOCK_LINES: usize = 16;
/// The bit widths for which there are kernels.
pub(crate) const BIT_WIDTHS: [usize; 7] = [9, 10, 11, 12, 13, 14, 16];
/// Number of streams over which packed lines are spread. A core reads four sequential streams from
/// memory faster than one, because the hardware prefetches each of them.
const STREAMS: usize = 4;

/// Two consecutive inputs of each vector of a panel, indexed by `2 * lane + input % 2`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[repr(C, align(64))]
pub struct Line(pub [i16; 2 * LANES]);

/// Returns all values of some lines. The compiler vectorises a flat loop more reliably.
pub fn flatten(lines: &[Line]) -> &[i16] {
    // SAFETY: a line consists of `2 * LANES` values, without padding.
    unsafe { std::slice::from_raw_parts(lines.as_ptr().cast(), lines.len() * 2 * LANES) }
}

/// The matrix to which products are added. The product of row `r` and vector `v` of the panels is
/// at index `r * row_stride + v * vector_stride`.
pub struct Products<'a> {
    pub values: &'a mut [i32],
    pub row_stride: usize,
    pub vector_stride: usize,
}

/// Vectors of the same length, stored as consecutive panels and padded with zeros.
#[derive(Debug, Default)]
pub(crate) struct Panels {
    lines: Vec<Line>,
    vectors: usize,
    lines_per_panel: usize,
}

impl Panels {
    /// Returns whether panels are the faster way to multiply by `vectors` vectors of `length`
    /// values. Rows of odd length cannot be multiplied by panels at all.
    pub(crate) fn suit(vectors: usize, length: usize) -> bool {
        vectors >= LANES && length > 0 && length.is_multiple_of(2)
    }

    /// Creates panels of zeros.
    pub(crate) fn zeros(vectors: usize, length: usize) -> Self {
        let lines_per_panel = length.div_ceil(2);
        Self {
            lines: vec![Line::default(); vectors.div_ceil(LANES) * lines_per_panel],
            vectors,
            lines_per_panel,
        }
    }

    /// Creates panels from consecutive vectors of `length` values, padded to `padded_length`.
    pub(crate) fn from_vectors(values: &[i16], length: usize, padded_length: usize) -> Self {
        let mut panels = Self::zeros(values.len() / length, padded_length);
        for (panel, values) in panels.panels_mut().zip(values.chunks(LANES * length)) {
            for (lane, vector) in (0..LANES).zip(values.chunks_exact(length)) {
                let (pairs, remainder) = vector.as_chunks::<2>();
                for (line, pair) in panel.iter_mut().zip(pairs) {
                    line.0.as_chunks_mut().0[lane] = *pair;
                }
                if let [last] = remainder {
                    panel[pairs.len()].0[2 * lane] = *last;
                }
            }
        }
        panels
    }

    /// Creates panels from the columns of a row-major matrix that has an even number of rows.
    pub(crate) fn from_columns(values: &[i16], columns: usize) -> Self {
        let mut panels = Self::zeros(columns, values.len() / columns);
        let lines_per_panel = panels.lines_per_panel;
        wide!(
            for (index, rows) in values.chunks_exact(2 * columns).enumerate() {
                let (even, odd) = rows.split_at(columns);
                for (panel, (even, odd)) in even.chunks(LANES).zip(odd.chunks(LANES)).enumerate() {
                    let line = &mut panels.lines[panel * lines_per_panel + index];
                    match (even.as_array::<LANES>(), odd.as_array::<LANES>()) {
                        // A known length lets the compiler use whole registers.
                        (Some(even), Some(odd)) => interleave(even, odd, line),
                        _ => interleave(even, odd, line),
                    }
                }
            }
        );
        panels
    }

    /// Returns the lines of each panel.
    pub(crate) fn panels_mut(&mut self) -> impl Iterator<Item = &mut [Line]> {
        self.lines.chunks_exact_mut(self.lines_per_panel)
    }

    /// Sets the number of vectors, which may not need more panels than were created.
    pub(crate) fn set_vector_count(&mut self, vectors: usize) {
        self.vectors = vectors;
    }

    /// Adds the dot product of each of `rows` with each vector to `out`. The rows are consecutive,
    /// and as long as the padded vectors.
    pub(crate) fn add_products(&self, rows: &[i16], out: &mut Products<'_>) {
        InstructionSet::best().add_products(self, rows.as_chunks().0, out);
    }
}

#[inline(always)]
fn interleave(even: &[i16], odd: &[i16], line: &mut Line) {
    let pairs = line.0.as_chunks_mut().0;
    for (pair, (&even, &odd)) in pairs.iter_mut().zip(even.iter().zip(odd)) {
        *pair = [even, odd];
    }
}

/// The output of [`pack`] for consecutive panels. Line `i` is in stream `i % STREAMS`.
#[derive(Debug, Default)]
pub(crate) struct PackedLines {
    /// The streams, padded to the same length.
    lines: Vec<Line>,
}

impl PackedLines {
    /// Spreads the lines of all parts over the streams.
    pub(crate) fn new(parts: &[&[Line]]) -> Self {
        let stream_len = parts
            .iter()
            .map(|part| part.len())
            .sum::<usize>()
            .div_ceil(STREAMS);
        let mut lines = Vec::with_capacity(STREAMS * stream_len);
        for stream in 0..STREAMS {
            lines.extend(
                parts
                    .iter()
                    .copied()
                    .flatten()
                    .skip(stream)
                    .step_by(STREAMS),
            );
            lines.resize((stream + 1) * stream_len, Line::default());
        }
        Self { lines }
    }

    pub(crate) fn bytes(&self) -> usize {
        size_of_val(&self.lines[..])
    }

    /// Returns some blocks of the panel that starts at line `start`.
    #[inline]
    pub(crate) fn panel(&self, start: usize, bits: usize, blocks: Range<usize>) -> PackedPanel<'_> {
        let stream_len = self.lines.len() / STREAMS;
        let mut streams: [&[Line]; STREAMS] = Default::default();
        for (line, stream) in (start + blocks.start * bits..).zip(&mut streams) {
            *stream = &self.lines[line % STREAMS * stream_len + line / STREAMS..];
        }
        PackedPanel {
            bits,
            blocks: blocks.len(),
            streams,
        }
    }
}

/// A bit-packed panel.
#[derive(Clone, Copy, Debug)]
pub(crate) struct PackedPanel<'a> {
    /// Bits per value: one of [`BIT_WIDTHS`].
    bits: usize,
    blocks: usize,
    /// Line `i` of the panel is `streams[i % STREAMS][i / STREAMS]`.
    streams: [&'a [Line]; STREAMS],
}

impl<'a> PackedPanel<'a> {
    /// Returns the next block's part of each stream, and moves the streams past it.
    #[inline(always)]
    fn take_block<const BITS: usize>(&mut self) -> [&'a [Line]; STREAMS] {
        let mut block = self.streams;
        for (stream, lines) in block.iter_mut().enumerate() {
            let (own, rest) = lines.split_at((BITS - stream).div_ceil(STREAMS));
            *lines = own;
            self.streams[(stream + STREAMS - BITS % STREAMS) % STREAMS] = rest;
        }
        block
    }

    /// Writes the panel's lines to `out`.
    pub(crate) fn unpack(self, out: &mut [Line]) {
        InstructionSet::best().unpack(self, out);
    }

    /// Returns the dot products of the panel's vectors with each of `C` consecutive rows, without
    /// unpacking the panel to memory.
    pub(crate) fn products<const C: usize>(self, rows: &[i16]) -> [[i32; LANES]; C] {
        InstructionSet::best().packed_products(self, rows.as_chunks().0)
    }
}

/// Appends a bit-packed copy of `panel` to `out`. The panel must consist of whole blocks, and its
/// values must fit in `bits` bits with their sign.
pub fn pack(panel: &[Line], bits: usize, out: &mut Vec<Line>) {
    InstructionSet::best().pack(panel, bits, out);
}
