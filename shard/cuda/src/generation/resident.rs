//! Uploads matrices, and records where their bytes are, so that proving can read generation's copy
//! of the weights.

use super::gpu::Buffer;
use super::weights::Planes;
use crate::DeviceError;
use obelysk_model::{Matrix, SegmentWeights};
use std::ops::Range;
use std::sync::Arc;

/// Most bytes that are rearranged on the host for one upload.
const MAX_STAGED_BYTES: usize = 16 << 20;
/// Most weights of a matrix that stays on the host because its pieces omit some. Routers have fewer.
const MAX_SMALL_WEIGHTS: usize = 1 << 22;

/// Some of a matrix's inputs or outputs, in the order in which a GPU stores them.
#[derive(Clone, Debug)]
pub(crate) enum Indices {
    Range(Range<usize>),
    /// The channels of some heads, which alternate with those of other heads in proof order.
    List(Arc<[u32]>),
}

impl Indices {
    /// Returns a range if the `indices` ascend without a gap.
    pub(crate) fn new(indices: &[usize]) -> Self {
        let first = indices.first().copied().unwrap_or(0);
        let range = first..first + indices.len();
        if indices.iter().copied().eq(range.clone()) {
            return Self::Range(range);
        }
        Self::List(indices.iter().map(|&index| index as u32).collect())
    }

    pub(crate) fn len(&self) -> usize {
        match self {
            Self::Range(range) => range.len(),
            Self::List(list) => list.len(),
        }
    }

    pub(crate) fn get(&self, position: usize) -> usize {
        match self {
            Self::Range(range) => range.start + position,
            Self::List(list) => list[position] as usize,
        }
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).map(|position| self.get(position))
    }

    /// Returns these entries of `values`, of which missing ones are zero.
    pub(crate) fn select(&self, values: &[i32]) -> Vec<i32> {
        let value = |index| values.get(index).copied().unwrap_or(0);
        self.iter().map(value).collect()
    }

    /// Copies these entries of `row` to the start of `out`.
    fn copy(&self, row: &[i8], out: &mut [i8]) {
        match self {
            Self::Range(range) => out[..range.len()].copy_from_slice(&row[range.clone()]),
            Self::List(list) => {
                for (out, &index) in out.iter_mut().zip(&**list) {
                    *out = row[index as usize];
                }
            }
        }
    }
}

impl From<Range<usize>> for Indices {
    fn from(range: Range<usize>) -> Self {
        Self::Range(range)
    }
}

/// Some inputs of some outputs of a matrix, on one GPU.
pub(crate) struct Piece {
    pub buffer: Arc<Buffer>,
    /// The index of the matrix in its segment.
    pub matrix: usize,
    /// The offset of the first row of low digits, and that of the first row of high digits.
    pub planes: [usize; 2],
    /// The distance between rows, in bytes.
    pub stride: usize,
    /// The output of each row.
    pub outputs: Indices,
    /// The input of each byte of a row.
    pub inputs: Indices,
}

impl Piece {
    /// Copies the piece from the host, and pads its rows with zeros.
    fn upload(&self, matrix: &Matrix) -> Result<(), DeviceError> {
        let rows_at_once = (MAX_STAGED_BYTES / self.stride).max(1);
        for (offset, digits) in self.planes.into_iter().zip(matrix.digits()) {
            if let Indices::Range(rows) = &self.outputs
                && [self.inputs.len(), self.stride] == [matrix.inputs; 2]
            {
                let bytes = rows.start * self.stride..rows.end * self.stride;
                self.buffer.upload(offset, &digits[bytes])?;
                continue;
            }
            for first in (0..self.outputs.len()).step_by(rows_at_once) {
                let rows = first..self.outputs.len().min(first + rows_at_once);
                let mut staged = vec![0; rows.len() * self.stride];
                for (row, out) in rows.zip(staged.chunks_exact_mut(self.stride)) {
                    let start = self.outputs.get(row) * matrix.inputs;
                    self.inputs.copy(&digits[start..][..matrix.inputs], out);
                }
                self.buffer.upload(offset + first * self.stride, &staged)?;
            }
        }
        Ok(())
    }
}

/// A segment's weights on the host, and the buffer that receives one slice of them.
pub(super) struct Uploader<'a> {
    pub buffer: &'a Arc<Buffer>,
    /// The name of each of the segment's matrices.
    pub names: &'a [String],
    pub weights: &'a SegmentWeights,
    /// The pieces that have been uploaded.
    pub pieces: Vec<Piece>,
}

impl<'a> Uploader<'a> {
    fn index_of(&self, name: &str) -> Option<usize> {
        self.names.iter().position(|other| other == name)
    }

    pub(crate) fn matrix(&self, name: &str) -> Option<&'a Matrix> {
        self.weights.matrices.get(self.index_of(name)?)
    }

    /// Fills `planes` with these `inputs` of the given outputs of the named matrices, one matrix
    /// after the other. Names that the segment lacks are skipped.
    pub(crate) fn stack(
        &mut self,
        planes: Planes,
        matrices: &[(&str, &Indices)],
        inputs: &Indices,
    ) -> Result<(), DeviceError> {
        let mut first_row = 0;
        for &(name, outputs) in matrices {
            let is_stored = outputs.len() > 0 && inputs.len() > 0;
            let Some(matrix) = self.index_of(name).filter(|_| is_stored) else {
                continue;
            };
            let piece = Piece {
                buffer: self.buffer.clone(),
                matrix,
                planes: [0, planes.outputs]
                    .map(|rows| planes.offset + (rows + first_row) * planes.stride),
                stride: planes.stride,
                outputs: outputs.clone(),
                inputs: inputs.clone(),
            };
            piece.upload(&self.weights.matrices[matrix])?;
            self.pieces.push(piece);
            first_row += outputs.len();
        }
        Ok(())
    }

    /// Fills `planes` with these `inputs` of the first outputs of one matrix.
    pub(crate) fn rows(
        &mut self,
        planes: Planes,
        name: &str,
        inputs: impl Into<Indices>,
    ) -> Result<(), DeviceError> {
        self.stack(
            planes,
            &[(name, &(0..planes.outputs).into())],
            &inputs.into(),
        )
    }

    /// Uploads an array, unless it is empty.
    pub(crate) fn values(&self, offset: usize, values: &[i32]) -> Result<(), DeviceError> {
        if values.is_empty() {
            return Ok(());
        }
        self.buffer.upload(offset, values)
    }
}

/// A matrix of which the GPUs hold only a converted form, such as gains or biases, or only a part,
/// such as a router whose outputs repeat to fill a tile.
pub(crate) struct SmallMatrix {
    /// The index of the matrix in its segment.
    pub index: usize,
    pub matrix: Matrix,
}

/// The weights of a segment, whose uploads have finished.
pub(crate) struct ResidentSegment {
    /// The memory of each slice.
    pub(super) buffers: Vec<Arc<Buffer>>,
    /// The large matrices. Pieces overlap where every GPU holds the whole matrix.
    pub pieces: Vec<Piece>,
    /// The matrices that have no piece.
    pub small: Vec<SmallMatrix>,
    /// Whether these determine all weights, which they do unless a large matrix has nonzero padding.
    pub(super) is_complete: bool,
}

impl ResidentSegment {
    pub(super) fn new(
        weights: &SegmentWeights,
        buffers: Vec<Arc<Buffer>>,
        mut pieces: Vec<Piece>,
    ) -> Self {
        let mut small = Vec::new();
        let mut is_complete = true;
        for (index, matrix) in weights.matrices.iter().enumerate() {
            let own: Vec<&Piece> = pieces.iter().filter(|p| p.matrix == index).collect();
            if !own.is_empty() && is_zero_outside(matrix, &own) {
                continue;
            }
            if own.is_empty() || matrix.data.len() <= MAX_SMALL_WEIGHTS {
                pieces.retain(|piece| piece.matrix != index);
                let matrix = matrix.clone();
                small.push(SmallMatrix { index, matrix });
            } else {
                is_complete = false;
            }
        }
        Self {
            buffers,
            pieces,
            small,
            is_complete,
        }
    }
}

/// Returns whether all weights outside the pieces are zero. The pieces must all have the same
/// inputs or the same outputs.
fn is_zero_outside(matrix: &Matrix, pieces: &[&Piece]) -> bool {
    let mut has_output = vec![false; matrix.outputs];
    let mut has_input = vec![false; matrix.inputs];
    for piece in pieces {
        piece.outputs.iter().for_each(|n| has_output[n] = true);
        piece.inputs.iter().for_each(|k| has_input[k] = true);
    }
    let other_inputs: Vec<usize> = (0..matrix.inputs).filter(|&k| !has_input[k]).collect();
    matrix.digits().all(|digits| {
        let mut rows = digits.chunks_exact(matrix.inputs).zip(&has_output);
        rows.all(|(row, &is_held)| {
            if is_held {
                other_inputs.iter().all(|&k| row[k] == 0)
            } else {
                row.iter().all(|&digit| digit == 0)
            }
        })
    })
}
