//! Reads tensors that are not stored as plain floats in the order that the graph builders expect.
//! They are decoded on demand, a few rows at a time.

use super::byte_source::{ByteRange, WeightFile};
use super::error::unsupported_file;
use super::{ImportError, Region};
use anamnesis::{F32Out, GgufType, dequantize_gguf};
use std::fmt::Debug;
use std::ops::Range;
use std::panic::RefUnwindSafe;

/// Number of values that are decoded at a time, unless one row has more.
pub(super) const CHUNK_VALUES: usize = 1 << 18;

/// A tensor that is decoded when it is read.
pub(super) trait EncodedTensor: Debug + Send + Sync + RefUnwindSafe {
    /// Returns the shape of the decoded tensor, slowest axis first.
    fn shape(&self) -> &[usize];

    /// Decodes a range of rows along the first axis. The caller has checked the range.
    fn read_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError>;

    /// Decodes a region, which the caller has checked. Tensors of three axes must override this.
    fn read_region(&self, region: &Region) -> Result<Vec<f32>, ImportError> {
        Ok(region.select_columns(self.read_rows(region.rows.clone())?, self.shape()[1]))
    }

    /// Decodes whole matrices of a tensor of three axes.
    fn read_matrices(&self, matrices: Range<usize>) -> Result<Vec<f32>, ImportError> {
        let mut values = Vec::new();
        for matrix in matrices {
            values.extend(self.read_region(&Region {
                matrix,
                rows: 0..self.shape()[1],
                columns: 0..self.shape()[2],
            })?);
        }
        Ok(values)
    }

    /// Returns the bytes that decoding reads.
    fn ranges(&self) -> Vec<ByteRange>;
}

/// How a tensor in a file differs from the same tensor in a checkpoint of `transformers`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Layout {
    /// It is the same.
    Plain,
    /// The matrix is stored transposed.
    Transposed,
    /// Within each head, rows `2i` and `2i + 1` are stored in place of rows `i` and
    /// `i + head_dim / 2`, because llama.cpp rotates neighbouring channels.
    RotaryPairs { head_dim: usize },
    /// Every value is stored with one added to it.
    PlusOne,
}

/// A vector or matrix in a GGUF or ONNX file.
#[derive(Clone, Debug)]
pub(super) struct FileTensor {
    file: WeightFile,
    start: u64,
    dtype: GgufType,
    layout: Layout,
    shape: Vec<usize>,
    /// Number of rows as stored. A vector is stored as one row.
    stored_rows: usize,
    /// Number of values in a stored row.
    row_len: usize,
    /// Number of bytes in a stored row.
    row_bytes: usize,
}

impl FileTensor {
    /// Describes the tensor whose bytes begin at `start`. The caller has checked that the file
    /// holds them. Returns `None` if `stored_shape` does not suit the type or the layout.
    pub(crate) fn new(
        file: WeightFile,
        start: u64,
        dtype: GgufType,
        stored_shape: &[usize],
        layout: Layout,
    ) -> Option<Self> {
        let (stored_rows, row_len) = match *stored_shape {
            [length] => (1, length),
            [rows, columns] => (rows, columns),
            _ => return None,
        };
        let mut shape = stored_shape.to_vec();
        match layout {
            Layout::Transposed if shape.len() == 2 => shape.reverse(),
            Layout::RotaryPairs { head_dim }
                if head_dim.is_multiple_of(2) && shape[0].is_multiple_of(head_dim) => {}
            Layout::Plain | Layout::PlusOne => {}
            Layout::Transposed | Layout::RotaryPairs { .. } => return None,
        }
        if shape.contains(&0) || !row_len.is_multiple_of(dtype.block_size()) {
            return None;
        }
        Some(Self {
            file,
            start,
            dtype,
            layout,
            shape,
            stored_rows,
            row_len,
            row_bytes: (row_len / dtype.block_size()).checked_mul(dtype.type_size()?)?,
        })
    }

    /// Returns one of the equal tensors that are stored one after another, starting with this one.
    pub(crate) fn nth_in_stack(&self, index: usize) -> Self {
        Self {
            start: self.start + (index * self.stored_rows * self.row_bytes) as u64,
            ..self.clone()
        }
    }

    /// Decodes stored rows, and passes them to `sink` in chunks of whole rows.
    fn decode(&self, rows: Range<usize>, mut sink: impl FnMut(&[f32])) -> Result<(), ImportError> {
        let rows_per_chunk = (CHUNK_VALUES / self.row_len).max(1);
        for first in rows.clone().step_by(rows_per_chunk) {
            let count = rows_per_chunk.min(rows.end - first);
            let mut bytes = vec![0u8; count * self.row_bytes];
            self.file
                .read_at(self.start + (first * self.row_bytes) as u64, &mut bytes)?;
            sink(&self.to_floats(&bytes, count * self.row_len)?);
        }
        Ok(())
    }

    fn to_floats(&self, bytes: &[u8], count: usize) -> Result<Vec<f32>, ImportError> {
        let singles = |bytes: &[u8]| {
            let words = bytes.as_chunks().0.iter();
            words.map(|&word| f32::from_le_bytes(word)).collect()
        };
        let halves = bytes.as_chunks::<2>().0.iter().copied();
        Ok(match self.dtype {
            GgufType::F32 => singles(bytes),
            GgufType::F16 => halves
                .map(|word| half::f16::from_le_bytes(word).to_f32())
                .collect(),
            GgufType::BF16 => halves
                .map(|word| half::bf16::from_le_bytes(word).to_f32())
                .collect(),
            dtype => singles(
                &dequantize_gguf::<F32Out>(bytes, dtype, count).map_err(|error| {
                    unsupported_file(self.file.path(), format!("cannot be dequantised: {error}"))
                })?,
            ),
        })
    }

    /// Reads a range along the first stored axis.
    fn read_stored(&self, range: Range<usize>) -> Result<Vec<f32>, ImportError> {
        let mut values = Vec::new();
        if self.shape.len() == 1 {
            self.decode(0..1, |row| values.extend(&row[range.clone()]))?;
        } else {
            values.reserve_exact(range.len() * self.row_len);
            self.decode(range, |rows| values.extend(rows))?;
        }
        Ok(values)
    }

    fn read_transposed(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        let mut values = vec![0.0; rows.len() * self.stored_rows];
        let mut column = 0;
        self.decode(0..self.stored_rows, |chunk| {
            for stored in chunk.chunks_exact(self.row_len) {
                let targets = values.iter_mut().skip(column).step_by(self.stored_rows);
                for (target, &value) in targets.zip(&stored[rows.clone()]) {
                    *target = value;
                }
                column += 1;
            }
        })?;
        Ok(values)
    }

    fn read_rotary(&self, rows: Range<usize>, head_dim: usize) -> Result<Vec<f32>, ImportError> {
        let width = self.shape.get(1).copied().unwrap_or(1);
        let half = head_dim / 2;
        let mut values = Vec::with_capacity(rows.len() * width);
        for first in (rows.start - rows.start % head_dim..rows.end).step_by(head_dim) {
            let head = self.read_stored(first..first + head_dim)?;
            for channel in (0..head_dim).filter(|channel| rows.contains(&(first + channel))) {
                let stored_row = 2 * (channel % half) + channel / half;
                values.extend(&head[stored_row * width..][..width]);
            }
        }
        Ok(values)
    }
}

impl EncodedTensor for FileTensor {
    fn shape(&self) -> &[usize] {
        &self.shape
    }

    fn read_rows(&self, rows: Range<usize>) -> Result<Vec<f32>, ImportError> {
        match self.layout {
            Layout::Plain => self.read_stored(rows),
            Layout::Transposed => self.read_transposed(rows),
            Layout::RotaryPairs { head_dim } => self.read_rotary(rows, head_dim),
            Layout::PlusOne => Ok(self.read_stored(rows)?.iter().map(|v| v - 1.0).collect()),
        }
    }

    fn ranges(&self) -> Vec<ByteRange> {
        vec![ByteRange {
            file: self.file.name(),
            bytes: self.start..self.start + (self.stored_rows * self.row_bytes) as u64,
        }]
    }
}
