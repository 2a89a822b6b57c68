//! Reads the matrices of a feed-forward block, or only the inner channels of one slice.

use super::feed_forward_layout::{BiasTensors, FeedForwardTensors, MatrixRef};
use super::{FloatDecoder, FloatLayer, TensorRef};
use crate::import::slices::Part;
use crate::import::{ImportError, Region};
use std::ops::Range;

impl FloatDecoder {
    /// Reads `gate`, `up` and `down` into `weights`, with any router and the experts' biases.
    pub(super) fn read_feed_forward(
        &self,
        part: &Part,
        tensors: &FeedForwardTensors,
        weights: &mut FloatLayer,
    ) -> Result<(), ImportError> {
        let width = self.config.width;
        let channels = part.channels.len();
        let stored_end = self.config.bias_channel().unwrap_or(part.inner);
        let stored = part.channels.start..part.channels.end.min(stored_end);
        let router = self.read_by_expert(&tensors.router)?;
        weights.choice_bias = self.read_by_expert(&tensors.choice_bias)?;
        let len = channels * width;
        weights.gate = vec![0.0; tensors.gate.len() * len + router.len()];
        weights.up = vec![0.0; tensors.up.len() * len];
        weights.down = vec![0.0; tensors.down.len() * len];
        weights.gate[tensors.gate.len() * len..].copy_from_slice(&router);
        for (matrices, stack) in [
            (&tensors.gate, &mut weights.gate),
            (&tensors.up, &mut weights.up),
        ] {
            for (matrix, out) in matrices.iter().zip(stack.chunks_exact_mut(len)) {
                self.read_matrix(matrix, stored.clone(), 0..width, out, width)?;
            }
        }
        for (matrix, out) in tensors.down.iter().zip(weights.down.chunks_exact_mut(len)) {
            self.read_matrix(matrix, 0..width, stored.clone(), out, channels)?;
        }
        match &tensors.biases {
            Some(biases) => self.read_expert_biases(part, biases, weights),
            None => Ok(()),
        }
    }

    /// Reads a tensor with a row for each expert, in the circuits' order. An absent one is empty.
    fn read_by_expert(&self, tensor: &Option<TensorRef>) -> Result<Vec<f32>, ImportError> {
        let Some((stored, experts)) = self.read_optional(tensor)?.zip(self.config.experts()) else {
            return Ok(Vec::new());
        };
        let len = stored.len() / experts.count;
        Ok(experts
            .stored_order()
            .flat_map(|e| &stored[e * len..][..len])
            .copied()
            .collect())
    }

    /// Writes some outputs and inputs of a matrix into `out`, whose rows have `row_len` values.
    fn read_matrix(
        &self,
        matrix: &MatrixRef,
        outputs: Range<usize>,
        inputs: Range<usize>,
        out: &mut [f32],
        row_len: usize,
    ) -> Result<(), ImportError> {
        /// Number of stored rows that are read at a time, so that no second copy is needed.
        const CHUNK_ROWS: usize = 256;
        if outputs.is_empty() || inputs.is_empty() {
            return Ok(());
        }
        let tensor = &matrix.tensor;
        let step = matrix.output_step;
        let stored = |outputs: Range<usize>| {
            matrix.first_output + outputs.start * step
                ..matrix.first_output + (outputs.end - 1) * step + 1
        };
        let read = |rows, columns| {
            let region = Region {
                matrix: matrix.index,
                rows,
                columns,
            };
            self.tensors.region(&tensor.name, &tensor.shape, &region)
        };
        let mut rows = out.chunks_exact_mut(row_len);
        if tensor.by_input {
            let columns = stored(outputs);
            let values = read(inputs, columns.clone())?;
            for (column, row) in (0..columns.len()).step_by(step).zip(rows) {
                let source = values[column..].iter().step_by(columns.len());
                row.iter_mut().zip(source).for_each(|(w, &v)| *w = v);
            }
            return Ok(());
        }
        for first in outputs.clone().step_by(CHUNK_ROWS) {
            let values = read(
                stored(first..outputs.end.min(first + CHUNK_ROWS)),
                inputs.clone(),
            )?;
            for (source, row) in values
                .chunks_exact(inputs.len())
                .step_by(step)
                .zip(&mut rows)
            {
                row[..inputs.len()].copy_from_slice(source);
            }
        }
        Ok(())
    }

    /// Reads the biases of gpt-oss. The circuits have none for an expert's down projection, so the
    /// first padding channel is made constant, and its column of that projection holds the bias.
    fn read_expert_biases(
        &self,
        part: &Part,
        tensors: &BiasTensors,
        weights: &mut FloatLayer,
    ) -> Result<(), ImportError> {
        let config = &self.config;
        let Some((swiglu, bias_channel)) = config.clamped_swiglu().zip(config.bias_channel())
        else {
            return Ok(());
        };
        let constant = swiglu.constant_input();
        let mut gate = Vec::new();
        let mut up = Vec::new();
        let read_all = |tensors: &[TensorRef]| -> Result<Vec<Vec<f32>>, ImportError> {
            tensors.iter().map(|tensor| self.read(tensor)).collect()
        };
        let pairs: Vec<[f32; 2]> = match &*read_all(&tensors.gate_and_up)? {
            [stacked] => stacked.as_chunks().0.to_vec(),
            separate => (separate.as_chunks().0.iter())
                .flat_map(|[gate, up]| gate.iter().zip(up).map(|(&gate, &up)| [gate, up]))
                .collect(),
        };
        for expert in pairs.chunks_exact(bias_channel) {
            for channel in part.channels.clone() {
                let [gate_bias, up_bias] = match expert.get(channel) {
                    Some(&[gate_bias, up_bias]) => [gate_bias, up_bias + 1.0],
                    None if channel == bias_channel => [constant; 2],
                    None => [0.0; 2],
                };
                gate.push(gate_bias);
                up.push(up_bias);
            }
        }
        weights.gate_bias = Some([gate, up, self.read(&tensors.router)?].concat());
        if part.channels.contains(&bias_channel) {
            let product = swiglu.gate(constant.into()) as f32 * constant;
            let rows = weights.down.chunks_exact_mut(part.channels.len());
            for (row, bias) in rows.zip(read_all(&tensors.down)?.concat()) {
                row[bias_channel - part.channels.start] = bias / product;
            }
        }
        Ok(())
    }
}
