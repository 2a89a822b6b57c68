//! Runs the forward pass of a model layer or a decoder's head on the GPU, and writes each array's
//! witness columns as soon as the array is computed.
//!
//! Steps and column names follow `obelysk_model::infer` and `obelysk_shard::witness`, which define
//! the values. A step returns `None` if the circuit does not have the expected shape; the segment's
//! witness is then computed on the CPU.

mod attention;
mod column_store;
mod elementwise;
mod encoder;
mod head;
mod int16;
mod multiplicities;
mod norm;
mod rope;

use super::CudaBackend;
use super::launch::{Buffer, Column};
use super::multiply::Matrices;
use crate::device::{Arg, Device};
use bytemuck::cast_vec;
use column_store::{ColumnStore, block_names};
use int16::Int16Pass;
use obelysk_protocol::circuit::descriptor::{Accumulated, Branch, Decoder, Encoder, Int16Model};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::circuit::shape::Blocks;
use obelysk_protocol::circuit::{Circuit, TokenBlocks};
use obelysk_protocol::field::{M31, signed};
use obelysk_shard::kernels::layer::{
    EncoderInput, HeadInput, Int16Input, LayerInput, LayerKernels, LayerValues, WitnessBuffers,
};

/// Number of limbs in a value of the residual stream.
const STREAM_LIMBS: usize = 3;

/// An array of 32-bit integers on the device, in channel-major order.
struct Cells<D: Device> {
    data: Buffer<D>,
    len: usize,
}

impl<D: Device> Cells<D> {
    /// Returns a view of `len` cells starting at `offset`, without copying.
    fn slice(&self, offset: usize, len: usize) -> Self {
        Self {
            data: self.data.slice(4 * offset, 4 * len),
            len,
        }
    }

    fn arg(&self) -> Arg {
        self.data.arg()
    }

    fn len_arg(&self) -> Arg {
        Arg::U64(self.len as u64)
    }
}

/// Layout parameters that all model kinds share.
struct ModelLayout {
    /// Width of the hidden state passed between layers.
    width: usize,
    /// log2 of the length of a committed row.
    row_log: usize,
    /// log2 of the input and output dimensions of a weight tile.
    tile_logs: (usize, usize),
    /// Number of base-256 digits per weight.
    weight_digits: usize,
}

impl From<&Decoder> for ModelLayout {
    fn from(decoder: &Decoder) -> Self {
        let tile_logs = (decoder.tile_k_log.into(), decoder.tile_n_log.into());
        Self {
            width: decoder.width as usize,
            row_log: decoder.row_log.into(),
            tile_logs,
            weight_digits: 1,
        }
    }
}

impl From<&Encoder> for ModelLayout {
    fn from(encoder: &Encoder) -> Self {
        let tile_logs = (encoder.tile_k_log.into(), encoder.tile_n_log.into());
        Self {
            width: encoder.width as usize,
            row_log: encoder.row_log.into(),
            tile_logs,
            weight_digits: 1,
        }
    }
}

impl From<&Int16Model> for ModelLayout {
    fn from(model: &Int16Model) -> Self {
        let tile_logs = (model.tile_k_log.into(), model.tile_n_log.into());
        Self {
            width: model.width as usize,
            row_log: model.row_log.into(),
            tile_logs,
            weight_digits: 2,
        }
    }
}

/// State of one segment's forward pass.
struct ForwardPass<'a, D: Device> {
    backend: &'a CudaBackend<D>,
    layout: ModelLayout,
    circuit: &'a Circuit,
    weights: &'a Column<D>,
    /// Matrices not used yet, with their offsets in the weights. Matrices are registered in the
    /// order in which they are used.
    matrices: Vec<(MatrixShape, usize)>,
    store: ColumnStore<'a, D>,
}

impl<D: Device> LayerKernels for CudaBackend<D> {
    // Uploads columns computed on the CPU. The first `offsets.len()` are laid out at those offsets
    // in the committed rows; `beside` counts the bytes of the others.
    fn laid(&self, columns: Vec<Vec<M31>>, offsets: &[usize], len: usize) -> WitnessBuffers<Self> {
        let mut stack = vec![signed(0); len];
        for (column, &offset) in columns.iter().zip(offsets) {
            stack[offset..offset + column.len()].copy_from_slice(column);
        }
        let rows = Column {
            data: self.upload_compressed(&stack),
            len,
        };
        let unstacked = columns.get(offsets.len()..).unwrap_or_default().concat();
        let unstacked_buffer = (!unstacked.is_empty()).then(|| self.upload_compressed(&unstacked));
        let mut end = 0;
        let column = |(i, values): (usize, &Vec<M31>)| {
            let (buffer, offset) = match (offsets.get(i), &unstacked_buffer) {
                (None, Some(unstacked_buffer)) => {
                    end += values.len();
                    (unstacked_buffer, end - values.len())
                }
                (offset, _) => (&rows.data, offset.copied().unwrap_or(0)),
            };
            Column {
                data: buffer.slice(4 * offset, 4 * values.len()),
                len: values.len(),
            }
        };
        self.distribute(
            WitnessBuffers {
                columns: columns.iter().enumerate().map(column).collect(),
                rows,
                beside: 4 * unstacked.len(),
            },
            None,
        )
    }

    // Returns a backend that reads its input hidden state from `state` instead of uploading it.
    fn receiving(&self, state: &Column<D>) -> Option<Self> {
        // The kernels that wrote the state have finished, because the host already has its copy.
        Some(Self {
            input_state: Some(self.fetch_direct(&state.data)?),
            ..self.clone()
        })
    }

    fn layer(&self, input: LayerInput<'_>, weights: &Column<D>) -> Option<LayerValues<Self>> {
        let rows = 1usize << input.circuit.token_log;
        if input.x.len() != input.decoder.width as usize * rows
            || input.circuit.visible.len() != rows
        {
            return None;
        }
        let mut pass = ForwardPass::new(
            self,
            input.decoder.into(),
            input.circuit,
            &input.circuit.matrices,
            weights,
        )?;
        let x = pass.layer(&input)?;
        pass.finish(Some(&x))
    }

    fn language_layer(
        &self,
        input: Int16Input<'_>,
        weights: &Column<D>,
    ) -> Option<LayerValues<Self>> {
        let model = input.model;
        let tokens = TokenBlocks::blocks(input.input.tokens());
        let fits = input.positions.len() == tokens.rows()
            && input.x.len() == model.width as usize * tokens.rows();
        // Hidden biases are supported only on the CPU.
        if !fits || input.circuit.token_log != tokens.log || model.hidden_bias_bits() != 0 {
            return None;
        }
        let mut pass = ForwardPass::new(
            self,
            model.into(),
            input.circuit,
            &int16::matrix_shapes(model, input.layer)?,
            weights,
        )?;
        let x = Int16Pass {
            pass: &mut pass,
            input,
        }
        .layer()?;
        pass.finish(Some(&x))
    }

    fn head(&self, input: HeadInput<'_>, weights: &Column<D>) -> Option<LayerValues<Self>> {
        let mut pass = ForwardPass::new(
            self,
            input.decoder.into(),
            input.circuit,
            &input.circuit.matrices,
            weights,
        )?;
        pass.head(&input)?;
        pass.finish(None)
    }

    fn encoder_layer(
        &self,
        input: EncoderInput<'_>,
        weights: &Column<D>,
    ) -> Option<LayerValues<Self>> {
        let mut pass = ForwardPass::new(
            self,
            input.encoder.into(),
            input.circuit,
            &input.circuit.matrices,
            weights,
        )?;
        let output = pass.encoder_layer(&input)?;
        pass.finish(Some(&output))
    }
}

impl<'a, D: Device> ForwardPass<'a, D> {
    /// Starts a pass. Returns `None` if `weights` is too short for the matrices.
    fn new(
        backend: &'a CudaBackend<D>,
        layout: ModelLayout,
        circuit: &'a Circuit,
        matrices: &[MatrixShape],
        weights: &'a Column<D>,
    ) -> Option<Self> {
        let mut end = 0;
        let with_offset = |shape: &MatrixShape| {
            end += shape.inputs * shape.outputs;
            (*shape, end - shape.inputs * shape.outputs)
        };
        let matrices = matrices.iter().map(with_offset).collect();
        let store = ColumnStore::new(backend, circuit, layout.row_log);
        (end * layout.weight_digits <= weights.len).then_some(Self {
            backend,
            layout,
            circuit,
            weights,
            matrices,
            store,
        })
    }

    /// Counts the lookup multiplicities and returns all columns.
    fn finish(self, x: Option<&Cells<D>>) -> Option<LayerValues<CudaBackend<D>>> {
        let (columns, stacked) = self.store.finish()?;
        self.backend.count_multiplicities(self.circuit, &columns)?;
        let state = x.map(|x| Column {
            data: x.data.clone(),
            len: x.len,
        });
        let beside = self.circuit.sums.iter().map(|sum| 4 << sum.log_size).sum();
        let WitnessBuffers {
            columns,
            rows: stacked,
            beside,
        } = self.backend.distribute(
            WitnessBuffers {
                columns,
                rows: stacked,
                beside,
            },
            Some(self.layout.row_log),
        );
        Some(LayerValues {
            columns,
            stacked,
            beside,
            x: x.map(|x| cast_vec(x.data.read_words(0, x.len))),
            state,
        })
    }

    /// Runs an int8 decoder layer and returns the residual stream after it.
    fn layer(&mut self, input: &LayerInput<'_>) -> Option<Cells<D>> {
        let decoder = input.decoder;
        let spec = input.spec;
        let x = self.load_input(input.x)?;
        let normed = self.stream_norm("attn_norm", &x, spec.attn_norm.eps)?;
        let mix = self.attention(input, &normed)?;
        // `delta`, the odd factor of the head dimension, is the number of parts of a value head.
        let attention_output = self.project_in_parts("o", spec.o, decoder.delta(), &mix)?;
        let x = self.add_branch("attn", &spec.attn_branch, &x, &attention_output)?;
        let normed = self.stream_norm("ffn_norm", &x, spec.ffn_norm.eps)?;
        let ffn_hidden = self.gated_ffn(input, &normed)?;
        let down = self.project_in_parts("down", spec.down, 1, &ffn_hidden)?;
        self.add_branch("ffn", &spec.ffn_branch, &x, &down)
    }

    /// Loads the input residual stream and writes its columns.
    fn load_input(&mut self, x: &[i32]) -> Option<Cells<D>> {
        let x = self.input_state(x);
        self.write_limbs(&x, &self.stream_blocks("input"), STREAM_LIMBS)?;
        Some(x)
    }

    /// Returns the block names of an array as wide as the residual stream.
    fn stream_blocks(&self, name: &str) -> Vec<String> {
        block_names(name, Blocks::of(self.layout.width).count)
    }

    fn token_log(&self) -> usize {
        self.circuit.token_log
    }

    fn token_arg(&self) -> Arg {
        Arg::U32(self.token_log() as u32)
    }

    /// Multiplies the next `count` matrices by the same input `x`, a matrix of 16-bit values with
    /// `columns` columns.
    fn multiply_next(&mut self, count: usize, x: &Buffer<D>, columns: usize) -> Option<Cells<D>> {
        let next_matrices: Vec<_> = self
            .matrices
            .drain(..count.min(self.matrices.len()))
            .collect();
        let inputs = next_matrices.first()?.0.inputs;
        if next_matrices.len() != count
            || next_matrices.iter().any(|(m, _)| m.inputs != inputs)
            || 2 * inputs * columns > x.len()
        {
            return None;
        }
        let len = next_matrices.iter().map(|(m, _)| m.outputs * columns).sum();
        let matrices = Matrices {
            weights: self.weights,
            entries: &next_matrices,
            tile_logs: self.layout.tile_logs,
        };
        let digits = self.layout.weight_digits;
        let digit_stride = self.weights.len / digits;
        Some(Cells {
            data: self
                .backend
                .multiply_all_digits(&matrices, digits, digit_stride, x, columns),
            len,
        })
    }

    /// Multiplies `x`, split into limbs, by a matrix stored in `parts` parts along its input
    /// dimension, and rounds the sum.
    fn project_in_parts(
        &mut self,
        name: &str,
        spec: Accumulated,
        parts: usize,
        x: &Cells<D>,
    ) -> Option<Cells<D>> {
        let limbs = usize::from(spec.limbs);
        let inputs = self.matrix_inputs(x, limbs);
        let columns = limbs << self.token_log();
        // This is the size of one part's inputs, at two bytes per limb.
        let bytes = 2 * limbs * x.len / parts;
        let acc = self.multiply_next(1, &inputs.slice(0, bytes), columns)?;
        for part in 1..parts {
            let partial = self.multiply_next(1, &inputs.slice(part * bytes, bytes), columns)?;
            self.backend.launch_over(
                "add_cells",
                acc.len as u64,
                &[partial.arg(), Arg::U32(0), acc.len_arg(), acc.arg()],
            );
        }
        let names = self.stream_blocks(name);
        if limbs == 1 {
            self.round(&names, spec.e, &acc)
        } else {
            self.round_limbs(&names, spec.e, &acc)
        }
    }

    /// Scales a branch's output, normalises it if the model requires that, and adds it to the
    /// residual stream `x`.
    fn add_branch(
        &mut self,
        name: &str,
        spec: &Branch,
        x: &Cells<D>,
        branch_output: &Cells<D>,
    ) -> Option<Cells<D>> {
        let rounding_offsets = |shift: u8| vec![1 << (shift - 1); spec.mult.len()];
        let normed = match &spec.norm {
            None => None,
            Some(norm) => {
                let names = self.stream_blocks(&format!("{name}.y"));
                let y = self.scale(
                    branch_output,
                    &norm.mult,
                    &rounding_offsets(norm.shift),
                    norm.shift,
                    None,
                    Some((&names, ".rho")),
                )?;
                self.write_limbs(&y, &names, STREAM_LIMBS)?;
                Some(self.stream_norm(&format!("{name}.norm"), &y, norm.norm.eps)?)
            }
        };
        let names = self.stream_blocks(&format!("{name}.x"));

        let out = self.scale(
            normed.as_ref().unwrap_or(branch_output),
            &spec.mult,
            &rounding_offsets(spec.shift),
            spec.shift,
            Some(x),
            Some((&names, ".rho")),
        )?;
        self.write_limbs(&out, &names, STREAM_LIMBS)?;
        Some(out)
    }

    /// Applies an activation function through its table and writes the outputs as columns.
    fn activate(&mut self, blocks: &[String], table: &[i16], x: &Cells<D>) -> Option<Cells<D>> {
        let table: Vec<i32> = table.iter().map(|&v| v.into()).collect();
        let out = self.apply_table(x, &table)?;
        self.write_column(&out, blocks, ".g")?;
        Some(out)
    }

    /// Runs the gated feed-forward block up to the input of its down projection.
    fn gated_ffn(&mut self, input: &LayerInput<'_>, normed: &Cells<D>) -> Option<Cells<D>> {
        let spec = input.spec;
        let ffn_blocks = Blocks::of(input.decoder.ffn as usize).count;
        let acc = self.multiply_next(2, &self.matrix_inputs(normed, 1), 1 << self.token_log())?;
        let half = acc.len / 2;
        let gate = self.requantise(
            &block_names("gate", ffn_blocks),
            &spec.gate,
            &acc.slice(0, half),
        )?;
        let gate = self.activate(&block_names("gate", ffn_blocks), &spec.activation, &gate)?;
        let up = self.round(
            &block_names("up", ffn_blocks),
            spec.up.e,
            &acc.slice(half, half),
        )?;
        let product = self.allocate_cells(up.len);
        self.backend.launch_over(
            "multiply_cells",
            up.len as u64,
            &[gate.arg(), up.arg(), up.len_arg(), product.arg()],
        );
        let hidden = self.round(
            &block_names("product", ffn_blocks),
            spec.product.e,
            &product,
        )?;
        self.write_matrix_input(
            &hidden,
            &block_names("product", ffn_blocks),
            ".h",
            spec.down.limbs,
        )?;
        Some(hidden)
    }
}
