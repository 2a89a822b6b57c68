//! Reads single weights out of the resident matrices, for embeddings, gains and biases, so that
//! none of them passes through the host.

use super::{Cells, ForwardPass};
use crate::device::{Arg, Device};
use bytemuck::{Pod, Zeroable, cast_slice};
use obelysk_model::weights::int16_segment_shapes;
use obelysk_protocol::circuit::descriptor::{BIAS_RADIX, Bias, Int16Model};
use obelysk_protocol::circuit::shape::Blocks;
use std::ops::Range;

/// Marks a column that reads nothing, and a row without a token. Must match `gather.cu`.
pub(super) const NO_INDEX: u32 = u32::MAX;

/// The weights that one matrix contributes to a gathered array.
pub(super) struct Selection {
    /// The index of the matrix among those not used yet.
    pub(super) matrix: usize,
    /// The factor of each weight.
    pub(super) factor: u32,
    /// The matrix input that each column of the array reads. Any further columns read nothing.
    pub(super) inputs: Vec<u32>,
}

/// One digit of a [`Selection`], as `gather.cu` reads it.
#[derive(Clone, Copy, Pod, Zeroable)]
#[repr(C)]
struct GatherTerm {
    offset: u64,
    inputs: u32,
    factor: u32,
}

/// The biases of one projection of a model with hidden weights.
pub(super) struct HiddenBias<D: Device> {
    /// The offset of the projection's matrix in the weights.
    matrix_offset: usize,
    /// The biases, indexed by the output within its block, then by the block.
    values: Cells<D>,
    blocks: Blocks,
    /// The columns of the projection's product to which the biases are added.
    columns: Range<usize>,
}

/// Returns the inputs of a matrix of biases or gains that hold one limb. Inputs `2 i` and `2 i + 1`
/// belong to block i.
fn inputs_of_limb(blocks: Blocks, limb: u32) -> Vec<u32> {
    (0..blocks.count as u32).map(|i| 2 * i + limb).collect()
}

impl<D: Device> ForwardPass<'_, D> {
    /// Returns the sum of the selections, with `columns` values for every output of their matrices.
    /// In a group, each GPU reads the weights that it stores.
    pub(super) fn gather(&self, selections: &[Selection], columns: usize) -> Option<Cells<D>> {
        let outputs = self.matrices.get(selections.first()?.matrix)?.0.outputs;
        let plane = self.weights.len / self.layout.weight_digits;
        let mut terms = Vec::new();
        let mut indices = Vec::new();
        for selection in selections {
            let &(shape, offset) = self.matrices.get(selection.matrix)?;
            if shape.outputs != outputs
                || selection.inputs.iter().any(|&k| k as usize >= shape.inputs)
            {
                return None;
            }
            for digit in 0..self.layout.weight_digits {
                terms.push(GatherTerm {
                    offset: (offset + digit * plane) as u64,
                    inputs: shape.inputs as u32,
                    factor: selection.factor << (8 * digit),
                });
                indices.extend(&selection.inputs);
                indices.resize(terms.len() * columns, NO_INDEX);
            }
        }
        let len = outputs * columns;
        let (tile_inputs_log, tile_outputs_log) = self.layout.tile_logs;
        let mut first = 0;
        let mut parts = Vec::new();
        for shard in self.weights.data.slices(&(0..self.weights.len)) {
            let gpu = self.backend.owner_of(&shard);
            // The indices may be hidden tokens, so they stay out of the cache of constants.
            let tables = gpu.upload(&[cast_slice::<_, u8>(&terms), cast_slice(&indices)].concat());
            let part = gpu.buffer(size_of::<i32>() * len);
            let args = [
                shard.arg(),
                Arg::U64(first),
                Arg::U64(first + shard.len() as u64),
                Arg::U32(tile_inputs_log as u32),
                Arg::U32(tile_outputs_log as u32),
                tables.arg(),
                Arg::U32(terms.len() as u32),
                tables.arg_at(size_of_val(terms.as_slice())),
                Arg::U64(columns as u64),
                Arg::U64(len as u64),
                part.arg(),
            ];
            gpu.launch_over("gather_weights", len as u64, &args);
            first += shard.len() as u64;
            parts.push(part.slice(0, size_of::<i32>() * len));
        }
        let mut parts = parts.iter().map(|part| self.backend.to_local(part));
        let sum = Cells {
            data: parts.next()?,
            len,
        };
        for part in parts {
            let args = [part.arg(), Arg::U32(0), sum.len_arg(), sum.arg()];
            self.backend.launch_over("add_cells", len as u64, &args);
        }
        Some(sum)
    }

    /// Decodes the hidden biases of a segment that has not used any matrix yet. From then on, every
    /// product includes them in its first `rows` rows.
    pub(super) fn load_hidden_biases(
        &mut self,
        model: &Int16Model,
        segment: usize,
        rows: usize,
    ) -> Option<()> {
        let shapes = int16_segment_shapes(model, segment);
        let index_of = |name: &str| shapes.iter().position(|(other, ..)| other == name);
        for bias in model.hidden_biases_of(segment) {
            let blocks = model.blocks_of(bias);
            let matrix = index_of(bias.name())?;
            let digit = |digit: u32| Selection {
                matrix,
                factor: BIAS_RADIX.pow(digit),
                inputs: inputs_of_limb(blocks, digit),
            };
            // A branch's projection has the rows of two limbs, and the high limb gets the biases.
            let first_column = if matches!(bias, Bias::O | Bias::Down) {
                rows
            } else {
                0
            };
            let projection = index_of(bias.name().strip_suffix(".bias")?)?;
            let hidden_bias = HiddenBias {
                matrix_offset: self.matrices.get(projection)?.1,
                values: self.gather(&[digit(0), digit(1)], blocks.count)?,
                blocks,
                columns: first_column..first_column + rows,
            };
            self.hidden_biases.push(hidden_bias);
        }
        Some(())
    }

    /// Adds the hidden biases, if any, to `acc`, the product of the matrix at `matrix_offset` with
    /// `columns` columns.
    pub(super) fn add_hidden_biases(
        &self,
        matrix_offset: usize,
        acc: &Cells<D>,
        columns: usize,
    ) -> Option<()> {
        let Some(bias) = self
            .hidden_biases
            .iter()
            .find(|bias| bias.matrix_offset == matrix_offset)
        else {
            return Some(());
        };
        if bias.columns.end > columns || acc.len != bias.values.len * columns {
            return None;
        }
        self.add_per_output(&bias.values, bias.blocks, &bias.columns, acc);
        Some(())
    }

    /// Returns one limb of the gains in `matrix`, an index among those not used yet. Each gain is
    /// repeated for one block of rows.
    pub(super) fn gather_gains(
        &self,
        matrix: usize,
        blocks: Blocks,
        limb: u32,
    ) -> Option<Cells<D>> {
        let selection = Selection {
            matrix,
            factor: 1,
            inputs: inputs_of_limb(blocks, limb),
        };
        let values = self.gather(&[selection], blocks.count)?;
        let rows = 1 << self.token_log();
        let gains = self.zero_cells(values.len * rows);
        self.add_per_output(&values, blocks, &(0..rows), &gains);
        Some(gains)
    }

    /// Adds one value for each output, in the order of [`HiddenBias::values`], to some columns of
    /// `acc`.
    fn add_per_output(
        &self,
        values: &Cells<D>,
        blocks: Blocks,
        columns: &Range<usize>,
        acc: &Cells<D>,
    ) {
        let n = (values.len * columns.len()) as u64;
        let args = [
            values.arg(),
            Arg::U32(blocks.log as u32),
            Arg::U64(blocks.count as u64),
            Arg::U64((acc.len / values.len) as u64),
            Arg::U64(columns.len() as u64),
            Arg::U64(n),
            acc.data.arg_at(size_of::<i32>() * columns.start),
        ];
        self.backend.launch_over("add_biases", n, &args);
    }
}
