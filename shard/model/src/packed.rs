//! Packs weights into a compact form that is fast to unpack. Generation reads every weight for
//! every token, so its speed is limited by memory bandwidth.
//!
//! Most int16 weights need only 10 to 12 bits. Every 16 rows form a panel (see `vector::panels`),
//! which stores that many bits per weight and keeps its few outliers in a separate list. Packing is
//! lossless: products equal those of the original matrices.
//!
//! A row holds the weights of one output, and a column is one input vector. In formulas, `n`
//! indexes outputs, `k` inputs and `t` columns.

use crate::biases::Biases;
use crate::gains;
use crate::vector::panels::{
    BIT_WIDTHS, BLOCK_LINES, LANES, Line, PackedLines, PackedPanel, Panels, Products, flatten, pack,
};
use crate::vector::{GROUP, prefetch};
use crate::weights::{Matrix, SegmentWeights};
use crate::wide;
use obelysk_parallel::prelude::*;
use std::ops::Range;

/// Number of rows unpacked at a time before multiplication: the two panels that the widest kernel
/// multiplies together. Every task starts at a multiple of it.
const UNPACK_BATCH_ROWS: usize = 2 * LANES;
/// Number of weights per parallel task. This is a few microseconds of work, so threads rarely fetch
/// new tasks and still finish at about the same time.
const WEIGHTS_PER_TASK: usize = 1 << 16;
/// Number of rows that one task packs.
const ROWS_PER_PACK_TASK: usize = 4 * LANES;
/// Number of packed bits that take as long to read as one outlier takes to read and multiply.
const OUTLIER_COST_BITS: usize = 320;

/// A panel's bit width and its start offsets in the packed lines and the outlier list.
#[derive(Clone, Copy, Debug)]
struct PanelHeader {
    bits: usize,
    line_offset: usize,
    outlier_offset: usize,
}

/// A weight that needs more bits than its panel stores. The panel has a zero in its position.
#[derive(Clone, Copy, Debug)]
struct Outlier {
    input: u32,
    /// The row within the panel.
    lane: u8,
    weight: i16,
}

/// A [`Matrix`] in packed form.
#[derive(Debug, Default)]
pub struct PackedMatrix {
    /// K: length of the input axis.
    pub inputs: usize,
    /// N: length of the output axis.
    pub outputs: usize,
    /// One entry per panel plus a sentinel, so that each panel ends where the next entry starts.
    panels: Vec<PanelHeader>,
    lines: PackedLines,
    /// Each panel's outliers, ordered by pair of inputs.
    outliers: Vec<Outlier>,
    /// The decoded values of a gain matrix. Empty for other matrices.
    pub(crate) gains: Vec<i32>,
}

/// The matrices of a segment in packed form.
#[derive(Debug, Default)]
pub struct PackedWeights {
    /// The matrices, in the order of [`SegmentWeights::matrices`].
    pub matrices: Vec<PackedMatrix>,
    /// The biases of a model with hidden weights, decoded from the matrices that store them.
    pub biases: Biases,
}

impl PackedWeights {
    /// Packs a segment. Returns `None` if a matrix's number of weights does not match its
    /// dimensions.
    #[must_use]
    pub fn new(weights: &SegmentWeights) -> Option<Self> {
        Some(Self {
            matrices: weights
                .matrices
                .iter()
                .map(PackedMatrix::new)
                .collect::<Option<_>>()?,
            biases: Biases::from_weights(weights),
        })
    }

    /// Returns the memory use in bytes.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let bytes = |matrix: &PackedMatrix| {
            matrix.lines.bytes()
                + size_of_val(&matrix.panels[..])
                + size_of_val(&matrix.outliers[..])
                + size_of_val(&matrix.gains[..])
        };
        self.matrices.iter().map(bytes).sum::<usize>() + self.biases.bytes()
    }
}

/// The panels that one task packs.
#[derive(Default)]
struct PackedPart {
    panels: Vec<PanelHeader>,
    lines: Vec<Line>,
    outliers: Vec<Outlier>,
}

impl PackedPart {
    /// Appends a panel, using the bit width that is fastest to multiply.
    fn push_panel(&mut self, panel: &mut [Line]) {
        let cost = |&bits: &usize| {
            panel.len() * 2 * LANES * bits + count_outliers(panel, bits) * OUTLIER_COST_BITS
        };
        let bits = BIT_WIDTHS.into_iter().min_by_key(cost).unwrap_or(16);
        self.panels.push(PanelHeader {
            bits,
            line_offset: self.lines.len(),
            outlier_offset: self.outliers.len(),
        });
        let largest = largest_weight(bits);
        wide!(for (index, line) in panel.iter_mut().enumerate() {
            let mut has_outlier = false;
            for &weight in &line.0 {
                has_outlier |= is_outlier(weight, largest);
            }
            if !has_outlier {
                continue;
            }
            for (at, weight) in line.0.iter_mut().enumerate() {
                if is_outlier(*weight, largest) {
                    self.outliers.push(Outlier {
                        input: (2 * index + at % 2) as u32,
                        lane: (at / 2) as u8,
                        weight: std::mem::take(weight),
                    });
                }
            }
        });
        pack(panel, bits, &mut self.lines);
    }
}

impl PackedMatrix {
    fn new(matrix: &Matrix) -> Option<Self> {
        let has_valid_size = matrix.inputs.checked_mul(matrix.outputs) == Some(matrix.data.len())
            && (matrix.high.is_empty() || matrix.high.len() == matrix.data.len());
        if !has_valid_size || u32::try_from(matrix.inputs).is_err() {
            return None;
        }
        let pack_rows = |first: usize| {
            let rows = first..matrix.outputs.min(first + ROWS_PER_PACK_TASK);
            let mut weights = Vec::new();
            matrix.widen(rows.clone(), &mut weights);
            // A matrix without inputs still has rows.
            let length = matrix.inputs.max(1);
            weights.resize(rows.len() * length, 0);
            let mut part = PackedPart::default();
            part.lines.reserve(weights.len() / (2 * LANES));
            for panel in Panels::from_vectors(&weights, length, stride(length)).panels_mut() {
                part.push_panel(panel);
            }
            part
        };
        let parts: Vec<PackedPart> = (0..matrix.outputs.div_ceil(ROWS_PER_PACK_TASK))
            .into_par_iter()
            .map(|i| pack_rows(i * ROWS_PER_PACK_TASK))
            .collect();
        let mut packed = Self {
            inputs: matrix.inputs,
            outputs: matrix.outputs,
            lines: PackedLines::new(&Vec::from_iter(parts.iter().map(|part| &part.lines[..]))),
            ..Self::default()
        };
        packed
            .outliers
            .reserve_exact(parts.iter().map(|part| part.outliers.len()).sum());
        packed
            .panels
            .reserve_exact(matrix.outputs.div_ceil(LANES) + 1);
        let mut line_offset = 0;
        for part in parts {
            let outlier_offset = packed.outliers.len();
            packed
                .panels
                .extend(part.panels.iter().map(|panel| PanelHeader {
                    line_offset: line_offset + panel.line_offset,
                    outlier_offset: outlier_offset + panel.outlier_offset,
                    ..*panel
                }));
            line_offset += part.lines.len();
            packed.outliers.extend_from_slice(&part.outliers);
        }
        packed.panels.push(PanelHeader {
            bits: 0,
            line_offset,
            outlier_offset: packed.outliers.len(),
        });
        if gains::is_gain_matrix(&matrix.name) {
            packed.gains = gains::read(matrix, usize::MAX);
        }
        Some(packed)
    }

    /// Returns the distance between the starts of two input columns. Values beyond [`Self::inputs`]
    /// are zero padding.
    #[must_use]
    pub(crate) fn stride(&self) -> usize {
        stride(self.inputs)
    }

    /// Returns the part for `inputs` of the panel that starts at row `first`, and its outliers.
    #[inline]
    fn panel(&self, first: usize, inputs: &Range<usize>) -> (PackedPanel<'_>, &[Outlier]) {
        let header = self.panels[first / LANES];
        let end = self.panels[first / LANES + 1];
        let mut outliers = &self.outliers[header.outlier_offset..end.outlier_offset];
        if inputs.len() < self.stride() {
            let before =
                |input: usize| outliers.partition_point(|outlier| (outlier.input as usize) < input);
            outliers = &outliers[before(inputs.start)..before(inputs.end)];
        }
        let blocks = inputs.start / (2 * BLOCK_LINES)..inputs.end / (2 * BLOCK_LINES);
        let panel = self.lines.panel(header.line_offset, header.bits, blocks);
        (panel, outliers)
    }

    /// Implements [`Self::multiply`] for `C` columns, without unpacking the weights to memory.
    fn multiply_few_columns<const C: usize>(
        &self,
        rows: Range<usize>,
        inputs: Range<usize>,
        columns: &[i16],
        out: &mut [i32],
    ) {
        let stride = inputs.len();
        let out = out.as_chunks_mut::<C>().0;
        for (first, out) in rows.step_by(LANES).zip(out.chunks_mut(LANES)) {
            let (panel, outliers) = self.panel(first, &inputs);
            prefetch(outliers);
            // The next panel cannot start before its end is known.
            prefetch(
                self.panels
                    .get(first / LANES + 2..first / LANES + 3)
                    .unwrap_or_default(),
            );
            let mut sums = panel.products::<C>(columns);
            for outlier in outliers {
                for (t, sums) in sums.iter_mut().enumerate() {
                    let value = columns[t * stride + outlier.input as usize - inputs.start];
                    let sum = &mut sums[usize::from(outlier.lane)];
                    *sum = sum.wrapping_add(i32::from(outlier.weight) * i32::from(value));
                }
            }
            for (lane, out) in out.iter_mut().enumerate() {
                for (out, sums) in out.iter_mut().zip(&sums) {
                    *out = sums[lane];
                }
            }
        }
    }

    /// Computes `out[n - rows.start][t] = sum_k w[n][k] columns[t][k - inputs.start]` with wrapping
    /// 32-bit sums. `rows` must start at a panel, `inputs` must be whole groups, and `out` must be
    /// zero.
    fn multiply(&self, rows: Range<usize>, inputs: Range<usize>, columns: &[i16], out: &mut [i32]) {
        let column_count = columns.len() / inputs.len();
        match column_count {
            1 => return self.multiply_few_columns::<1>(rows, inputs, columns, out),
            2 => return self.multiply_few_columns::<2>(rows, inputs, columns, out),
            _ => {}
        }
        let mut weights = Panels::zeros(UNPACK_BATCH_ROWS, inputs.len());
        for (first, values) in rows
            .step_by(UNPACK_BATCH_ROWS)
            .zip(out.chunks_mut(UNPACK_BATCH_ROWS * column_count))
        {
            let row_count = values.len() / column_count;
            for (first, lines) in (first..first + row_count)
                .step_by(LANES)
                .zip(weights.panels_mut())
            {
                let (panel, outliers) = self.panel(first, &inputs);
                prefetch(outliers);
                panel.unpack(lines);
                for outlier in outliers {
                    let input = outlier.input as usize - inputs.start;
                    lines[input / 2].0[2 * usize::from(outlier.lane) + input % 2] = outlier.weight;
                }
            }
            weights.set_vector_count(row_count);
            let mut out = Products {
                values,
                row_stride: 1,
                vector_stride: column_count,
            };
            weights.add_products(columns, &mut out);
        }
    }

    /// Multiplies the first `outputs` rows by all columns, in parallel chunks of rows, and returns
    /// the result of `map` for each chunk in row order. `map` receives a chunk's row range and its
    /// products, indexed by `(n - rows.start) * columns + t`.
    pub(crate) fn map_products<T: Send>(
        &self,
        outputs: usize,
        columns: &[i16],
        map: impl Fn(Range<usize>, &[i32]) -> T + Sync,
    ) -> Vec<T> {
        let column_count = columns.len() / self.stride();
        let rows = rows_per_task(self.stride());
        let multiply_chunk = |first: usize| {
            let rows = first..outputs.min(self.outputs).min(first + rows);
            let mut out = vec![0i32; rows.len() * column_count];
            self.multiply(rows.clone(), 0..self.stride(), columns, &mut out);
            map(rows, &out)
        };
        let tasks = outputs.min(self.outputs).div_ceil(rows);
        (0..tasks)
            .into_par_iter()
            .map(|task| multiply_chunk(task * rows))
            .collect()
    }

    /// Computes `out[n][t] = sum_k w[n][first + k] x[k][t]`, and reads only the groups of inputs
    /// that this needs.
    pub(crate) fn multiply_inputs(&self, first: usize, x: &[i16], column_count: usize) -> Vec<i32> {
        let inputs = first / GROUP * GROUP..stride(first + x.len() / column_count);
        let mut columns = vec![0i16; column_count * inputs.len()];
        for (t, column) in columns.chunks_exact_mut(inputs.len()).enumerate() {
            for (out, line) in column[first % GROUP..]
                .iter_mut()
                .zip(x.chunks_exact(column_count))
            {
                *out = line[t];
            }
        }
        let rows = rows_per_task(inputs.len());
        let mut out = vec![0i32; self.outputs * column_count];
        out.par_chunks_mut(rows * column_count)
            .enumerate()
            .for_each(|(task, out)| {
                let rows = task * rows..task * rows + out.len() / column_count;
                self.multiply(rows, inputs.clone(), &columns, out);
            });
        out
    }
}

pub(crate) fn rows_per_task(inputs: usize) -> usize {
    (WEIGHTS_PER_TASK / inputs)
        .max(1)
        .next_multiple_of(UNPACK_BATCH_ROWS)
}

/// Returns the length of an input column, including zero padding, for a matrix with `inputs`
/// inputs.
#[must_use]
pub fn stride(inputs: usize) -> usize {
    inputs.max(1).next_multiple_of(GROUP)
}

/// Multiplies several matrices by the same columns and concatenates the results. Each matrix's
/// result is indexed by `n * columns + t`.
#[must_use]
pub(crate) fn multiply_all<'a>(
    matrices: impl IntoIterator<Item = &'a PackedMatrix> + Clone,
    columns: &[i16],
) -> Vec<i32> {
    let column_count = |matrix: &PackedMatrix| columns.len() / matrix.stride();
    let mut out = vec![
        0i32;
        matrices
            .clone()
            .into_iter()
            .map(|matrix| matrix.outputs * column_count(matrix))
            .sum()
    ];
    let mut remaining_out = &mut out[..];
    let mut tasks = Vec::new();
    for matrix in matrices {
        let (matrix_out, after) = remaining_out.split_at_mut(matrix.outputs * column_count(matrix));
        remaining_out = after;
        let rows = rows_per_task(matrix.stride());
        tasks.extend(
            matrix_out
                .chunks_mut(rows * column_count(matrix))
                .enumerate()
                .map(|(i, out)| (matrix, i * rows, out)),
        );
    }
    tasks.into_par_iter().for_each(|(matrix, first, out)| {
        matrix.multiply(
            first..first + out.len() / column_count(matrix),
            0..matrix.stride(),
            columns,
            out,
        )
    });
    out
}

/// Returns the largest weight that fits in `bits` bits with its sign.
const fn largest_weight(bits: usize) -> i16 {
    i16::MAX >> (16 - bits)
}

/// Returns whether a weight is outside `[-largest - 1, largest]`.
#[inline(always)]
const fn is_outlier(weight: i16, largest: i16) -> bool {
    weight ^ (weight >> 15) > largest
}

/// Counts the weights of a panel that do not fit in `bits` bits.
fn count_outliers(panel: &[Line], bits: usize) -> usize {
    let largest = largest_weight(bits);
    let count_chunk = |weights: &[i16]| {
        usize::from(wide!({
            let mut count = 0u16;
            for &weight in weights {
                count += u16::from(is_outlier(weight, largest));
            }
            count
        }))
    };
    // The chunks are short enough for 16-bit counters.
    flatten(panel).chunks(1 << 15).map(count_chunk).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::toy::Prng;

    /// Returns a matrix with several kinds of panel: small weights with a few outliers, and only
    /// large weights.
    fn mixed_width_matrix(inputs: usize, outputs: usize) -> Matrix {
        let mut rng = Prng::new(inputs as u64);
        let mut weight = |i: usize| {
            let max_weight = [500, 511, 2000, 2047, 32_639][i / inputs / LANES % 5];
            // Truncating these extreme weights to 10 or 12 bits would change them greatly.
            match i % 411 {
                0 => [32_639, -32_639, 32_256, 30_720][i / 411 % 4],
                1 => rng.range(-32_639, 32_639) as i16,
                _ => rng.range(-max_weight, max_weight) as i16,
            }
        };
        let weights: Vec<i16> = (0..inputs * outputs).map(&mut weight).collect();
        Matrix::from_int16("m", inputs, outputs, &weights)
    }

    #[test]
    fn packed_products_equal_unpacked_products() {
        for (inputs, outputs, column_count) in [
            (1, 1, 1),
            (64, 5, 2),
            (100, 70, 1),
            (101, 83, 2),
            (576, 300, 3),
            (1536, 11, 9),
        ] {
            let matrix = mixed_width_matrix(inputs, outputs);
            let packed = PackedWeights::new(&SegmentWeights {
                matrices: vec![matrix.clone()],
            })
            .unwrap();
            let panels = &packed.matrices[0].panels;
            let kinds = [10, 12, 16].map(|bits| panels.iter().any(|panel| panel.bits == bits));
            assert!(outputs < 5 * LANES || kinds == [true; 3], "{kinds:?}");
            assert!(inputs < 100 || !packed.matrices[0].outliers.is_empty());
            let mut rng = Prng::new(3);
            let mut columns = vec![0i16; column_count * stride(inputs)];
            for column in columns.chunks_exact_mut(stride(inputs)) {
                column[..inputs]
                    .iter_mut()
                    .for_each(|v| *v = rng.range(-32_768, 32_767) as i16);
            }
            let mut rows = Vec::new();
            matrix.widen(0..outputs, &mut rows);
            let product = |i: usize| {
                let row = &rows[i / column_count * inputs..][..inputs];
                let column = &columns[i % column_count * stride(inputs)..];
                row.iter().zip(column).fold(0i32, |sum, (&w, &v)| {
                    sum.wrapping_add(i32::from(w) * i32::from(v))
                })
            };
            let expected: Vec<i32> = (0..outputs * column_count).map(product).collect();
            let twice = multiply_all([&packed.matrices[0]; 2], &columns);
            assert_eq!(twice, [&expected[..]; 2].concat());
            let parts = packed.matrices[0].map_products(outputs, &columns, |rows, products| {
                (rows, products.to_vec())
            });
            assert_eq!(
                parts
                    .iter()
                    .flat_map(|part| part.1.clone())
                    .collect::<Vec<_>>(),
                expected
            );
            assert!(parts.into_iter().flat_map(|part| part.0).eq(0..outputs));
        }
    }

    #[test]
    fn a_product_with_some_inputs_treats_the_others_as_zero() {
        let packed = PackedMatrix::new(&mixed_width_matrix(512, 83)).unwrap();
        let mut rng = Prng::new(4);
        for (inputs, column_count) in [(0..64, 1), (128..228, 2), (80..96, 1), (256..512, 5)] {
            let mut x = Vec::new();
            let mut columns = vec![0; 512 * column_count];
            for k in inputs.clone() {
                for column in columns.as_chunks_mut::<512>().0 {
                    column[k] = rng.range(-32_768, 32_767) as i16;
                    x.push(column[k]);
                }
            }
            assert_eq!(
                packed.multiply_inputs(inputs.start, &x, column_count),
                multiply_all([&packed], &columns)
            );
        }
    }

    #[test]
    fn small_weights_pack_tightly_and_wrong_dimensions_are_rejected() {
        let mut matrix = Matrix::from_int16("m", 640, 16, &[300; 10_240]);
        let weights = |matrix: &Matrix| {
            PackedWeights::new(&SegmentWeights {
                matrices: vec![matrix.clone()],
            })
        };
        assert!(
            weights(&matrix).unwrap().bytes() < 10_240 * 10 / 8 + 2 * size_of::<PanelHeader>() + 1
        );
        matrix.high.pop();
        assert!(weights(&matrix).is_none());
        matrix.high.clear();
        assert!(weights(&matrix).is_some());
        matrix.outputs += 1;
        assert!(weights(&matrix).is_none());
    }
}
