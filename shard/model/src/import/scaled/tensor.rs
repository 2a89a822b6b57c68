//! Dequantises a tensor as `(code - zero point) * scale`, with scales and zero points for blocks.

use super::array::{Array, Number};
use crate::import::ImportError;
use crate::import::byte_source::ByteRange;
use crate::import::encoded::{CHUNK_VALUES, EncodedTensor};
use crate::import::error::unsupported_file;
use crate::import::tensors::{Region, StoredTensor};
use std::ops::Range;

/// One number for each block of a stack of matrices.
#[derive(Clone, Debug)]
pub(super) struct Grid {
    pub array: Array,
    /// The numbers of matrices, rows and columns in a block.
    block: [usize; 3],
}

impl Grid {
    /// Spreads a tensor with one number in each word over `codes`. Returns `None` if its shape does
    /// not suit them.
    pub(crate) fn new(stored: StoredTensor, number: Number, codes: &Array) -> Option<Self> {
        let is_stack = codes.stored.shape.len() == 3;
        let shape = match *stored.shape {
            [] | [1] => [1, 1, 1],
            [matrices] if is_stack => [matrices, 1, 1],
            [channels] if channels == codes.shape[1] => [1, channels, 1],
            [rows, columns] if !is_stack => [1, rows, columns],
            [matrices, rows, columns] if is_stack => [matrices, rows, columns],
            _ => return None,
        };
        let [matrices, rows, columns] = codes.shape;
        let block = [
            [1, matrices]
                .contains(&shape[0])
                .then(|| matrices / shape[0])?,
            block_side(rows, shape[1])?,
            block_side(columns, shape[2])?,
        ];
        let array = Array::plain(stored, number, shape);
        Some(Self { array, block })
    }

    /// Returns other numbers for the same blocks, or `None` if they are too few or too many.
    pub(crate) fn with_array(&self, array: Array) -> Option<Self> {
        Some(Self {
            array: array.trimmed(self.array.shape)?,
            block: self.block,
        })
    }

    /// Returns the number of each value in a region.
    fn expand(&self, region: &Region, groups: Option<&Groups>) -> Result<Vec<f32>, ImportError> {
        let blocks = |axis: usize, range: &Range<usize>| match groups {
            Some(groups) if groups.axis == axis => groups.read(range, self.array.shape[axis]),
            _ => Ok(range.clone().map(|i| i / self.block[axis]).collect()),
        };
        let hull = |blocks: &[usize]| {
            let first = blocks.iter().copied().min().unwrap_or(0);
            first..blocks.iter().copied().fold(first, usize::max) + 1
        };
        let rows: Vec<usize> = blocks(1, &region.rows)?;
        let columns: Vec<usize> = blocks(2, &region.columns)?;
        let needed = Region {
            matrix: region.matrix / self.block[0],
            rows: hull(&rows),
            columns: hull(&columns),
        };
        let numbers = self.array.read(&needed)?;
        let mut values = Vec::with_capacity(rows.len() * columns.len());
        for row in rows {
            let row = &numbers[(row - needed.rows.start) * needed.columns.len()..];
            values.extend(columns.iter().map(|&c| row[c - needed.columns.start]));
        }
        Ok(values)
    }
}

/// Returns the side of each of so many `blocks` along `length`. The last may be partial. For two or
/// more blocks, at most one power of two fits.
pub(super) fn block_side(length: usize, blocks: usize) -> Option<usize> {
    let side = length.div_ceil(blocks.max(1)).checked_next_power_of_two()?;
    (length.div_ceil(side) == blocks).then_some(side)
}

/// The group of each input, for weights that were quantised in the order of their activations.
#[derive(Debug)]
pub(super) struct Groups {
    /// One row of indices.
    pub indices: Array,
    /// The axis of the inputs among those of the codes.
    pub axis: usize,
}

impl Groups {
    fn read(&self, inputs: &Range<usize>, count: usize) -> Result<Vec<usize>, ImportError> {
        let indices = self.indices.read(&Region {
            matrix: 0,
            rows: 0..1,
            columns: inputs.clone(),
        })?;
        let checked = |index: f32| {
            if (0.0..count as f32).contains(&index) {
                return Ok(index as usize);
            }
            let stored = &self.indices.stored;
            let problem = format!(
                "has the group {index} in `{}`, but only {count} groups; the checkpoint is damaged",
                stored.name
            );
            Err(unsupported_file(stored.file.path(), problem))
        };
        indices.into_iter().map(checked).collect()
    }
}

/// A second scale, by which the scales of blocks are multiplied or divided.
#[derive(Debug)]
pub(super) struct GlobalScale {
    pub grid: Grid,
    pub divides: bool,
}

/// A quantised matrix, or a stack of them. All its parts have the orientation of its codes.
#[derive(Debug)]
pub(super) struct ScaledTensor {
    pub codes: Array,
    pub scales: Grid,
    pub zeros: Option<Grid>,
    pub global: Option<GlobalScale>,
    pub groups: Option<Groups>,
    shape: Vec<usize>,
    /// Whether a float checkpoint has the transposed matrix.
    is_transposed: bool,
}

impl ScaledTensor {
    pub(crate) fn new(codes: Array, scales: Grid) -> Self {
        Self {
            shape: codes.shape[3 - codes.stored.shape.len()..].to_vec(),
            codes,
            scales,
            zeros: None,
            global: None,
            groups: None,
            is_transposed: false,
        }
    }

    pub(crate) fn transpose(&mut self) {
        let last = self.shape.len() - 1;
        self.shape.swap(last - 1, last);
        self.is_transposed = !self.is_transposed;
    }

    /// Dequantises a region of the codes.
    fn decode(&self, region: &Region) -> Result<Vec<f32>, ImportError> {
        let combine = |values: &mut [f32], others: Vec<f32>, operation: fn(f32, f32) -> f32| {
            for (value, other) in values.iter_mut().zip(others) {
                *value = operation(*value, other);
            }
        };
        let groups = self.groups.as_ref();
        let mut values = self.codes.read(region)?;
        if let Some(zeros) = &self.zeros {
            combine(&mut values, zeros.expand(region, groups)?, |a, b| a - b);
        }
        let mut scales = self.scales.expand(region, groups)?;
        if let Some(global) = &self.global {
            let factors = global.grid.expand(region, None)?;
            if global.divides {
                // An infinite divisor must not pass for weights of zero.
                combine(
                    &mut scales,
                    factors,
                    |a, b| if b.is_finite() { a / b } else { b },
                );
            } else {
                combine(&mut scales, factors, |a, b| a * b);
            }
        }
        combine(&mut values, scales, |a, b| a * b);
        Ok(values)
    }
}

impl EncodedTensor for ScaledTensor {
    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn read_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        match *self.shape {
            [_, columns] => self.read_region(&Region {
                matrix: 0,
                rows,
                columns: 0..columns,
            }),
            _ => self.read_matrices(rows),
        }
    }

    fn read_region(&self, region: &Region) -> Result<Vec<f32>, ImportError> {
        let (rows, columns) = if self.is_transposed {
            (&region.columns, &region.rows)
        } else {
            (&region.rows, &region.columns)
        };
        let mut values = vec![0.0; rows.len() * columns.len()];
        if values.is_empty() {
            return Ok(values);
        }
        let rows_per_chunk = (CHUNK_VALUES / columns.len()).max(1);
        for first in rows.clone().step_by(rows_per_chunk) {
            let chunk = self.decode(&Region {
                matrix: region.matrix,
                rows: first..rows.end.min(first + rows_per_chunk),
                columns: columns.clone(),
            })?;
            let done = first - rows.start;
            if !self.is_transposed {
                values[done * columns.len()..][..chunk.len()].copy_from_slice(&chunk);
                continue;
            }
            for (column, out) in values.chunks_exact_mut(rows.len()).enumerate() {
                let source = chunk[column..].iter().step_by(columns.len());
                out[done..]
                    .iter_mut()
                    .zip(source)
                    .for_each(|(w, &v)| *w = v);
            }
        }
        Ok(values)
    }

    fn ranges(&self) -> Vec<ByteRange> {
        let arrays = [
            Some(&self.scales.array),
            Some(&self.codes),
            self.zeros.as_ref().map(|zeros| &zeros.array),
            self.global.as_ref().map(|global| &global.grid.array),
            self.groups.as_ref().map(|groups| &groups.indices),
        ];
        let stored = arrays.into_iter().flatten();
        stored.map(|array| array.stored.range()).collect()
    }
}
