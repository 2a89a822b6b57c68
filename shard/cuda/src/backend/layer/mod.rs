//! Runs the forward pass of a segment (an embedding, a layer or a head) on the GPU, and writes each
//! array's witness columns as soon as the array is computed.
//!
//! Steps and column names follow `obelysk_model::infer` and `obelysk_shard::witness`, which define
//! the values. A step returns `None` if the circuit does not have the expected shape, or if the
//! values contradict it.

mod attention;
mod column_store;
mod elementwise;
mod embedding;
mod encoder;
mod findings;
mod gather;
mod hidden_text;
mod int16;
mod multiplicities;
mod norm;
mod retained;
mod row_steps;
mod segment;
mod span;

pub(super) use retained::{RetainedResults, RetainedSpan};

use super::CudaBackend;
use super::launch::{Buffer, Column};
use super::multiply::{Activations, Matrices, Routing};
use crate::device::{Arg, Device, DeviceError, abort_step};
use column_store::{ColumnStore, block_names};
use findings::Findings;
use gather::HiddenBias;
use int16::NewState;
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::descriptor::{Encoder, Int16Model};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::circuit::shape::Blocks;
use obelysk_protocol::field::{M31, signed};
use obelysk_shard::kernels::groups::SpanKernels;
use obelysk_shard::kernels::layer::{
    LayerKernels, LayerValues, NoWitness, RandomRows, WitnessBuffers, WitnessInput,
};
use retained::RetainedSteps;
use std::sync::Arc;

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

    /// Returns the address of a cell.
    fn arg_at(&self, cell: usize) -> Arg {
        self.data.arg_at(4 * cell)
    }

    fn len_arg(&self) -> Arg {
        Arg::U64(self.len as u64)
    }

    /// Returns an array of `rows` rows as the input of a product, in `limbs` limbs of `bits` bits.
    fn activations(&self, rows: usize, limbs: usize, bits: u8) -> Activations<'_, D> {
        Activations {
            values: &self.data,
            channels: self.len / rows,
            rows,
            sources: None,
            limbs,
            limb_bits: bits,
        }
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
    hidden_biases: Vec<HiddenBias<D>>,
    store: ColumnStore<'a, D>,
    findings: Findings<D>,
    /// Set for a layer whose witness may have to be computed again.
    retained: Option<RetainedSteps<'a, D>>,
    /// The layer's keys and values, or its slots, after a link's rows.
    link_state: Option<NewState<D>>,
    /// Whether the pass ended because its values contradict the claimed tokens.
    is_refuted: bool,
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

    fn state_rows(&self, layers: &[&LayerState], row_log: usize) -> Column<D> {
        self.lay_out_states(layers, row_log)
    }

    // Returns a backend that reads its input hidden state from `state` instead of uploading it.
    fn receiving(&self, state: &Column<D>) -> Option<Self> {
        // The kernels that wrote the state have finished, because the host has waited for its segment.
        // The other GPU may have queued more since, so this must not wait for it.
        Some(Self {
            input_state: Some(self.fetch_finished(&state.data)?),
            ..self.clone()
        })
    }

    fn received_state(&self) -> Option<Vec<i32>> {
        let state = self.input_state.as_ref()?;
        let words = state.read_words(0, state.len() / size_of::<i32>());
        Some(bytemuck::cast_vec(words))
    }

    fn holding_output(&self) -> Option<Self> {
        self.group.is_none().then(|| Self {
            holds_output: true,
            ..self.clone()
        })
    }

    // A group splits its witnesses across its GPUs, but would retain results on the first alone.
    fn retaining(&self) -> Option<Self> {
        self.group.is_none().then(|| Self {
            retained_span: Some(Arc::new(RetainedSpan::new(&self.retained))),
            ..self.clone()
        })
    }

    fn retained_bytes(&self) -> usize {
        self.retained_span.as_deref().map_or(0, RetainedSpan::bytes)
    }

    fn span_kernels(&self) -> Option<&dyn SpanKernels<Self>> {
        Some(self)
    }

    fn segment_witness(
        &self,
        input: WitnessInput<'_>,
        weights: Option<&Column<D>>,
        random_rows: Option<RandomRows<'_>>,
    ) -> Result<LayerValues<Self>, NoWitness> {
        self.compute_segment(input, weights, random_rows)
    }

    fn report_missed_witness(&self, reason: NoWitness) {
        abort_step(match reason {
            NoWitness::Impossible => DeviceError::Differs {
                name: self.device.facts().name,
                what: "a segment's forward pass",
            },
            _ => DeviceError::Kernel {
                kernel: "of the forward pass".to_owned(),
                reason: "it does not support the shape of this model, which only the CPU can prove"
                    .to_owned(),
            },
        })
    }
}

impl<D: Device> ForwardPass<'_, D> {
    /// Ends the pass if a kernel has set `flag`, which means that the model does not produce the
    /// claimed tokens.
    fn require_unset(&mut self, flag: &Buffer<D>) -> Option<()> {
        self.is_refuted = flag.read_words(0, 1)[0] != 0;
        (!self.is_refuted).then_some(())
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

    /// Multiplies the next `count` matrices by the same input `x`, and adds any hidden biases.
    fn multiply_next(&mut self, count: usize, x: &Activations<'_, D>) -> Option<Cells<D>> {
        let next = self.take_matrices(count)?;
        self.multiply(&next, None, x)
    }

    /// Marks the next `count` matrices as used, and returns them with their offsets.
    fn take_matrices(&mut self, count: usize) -> Option<Vec<(MatrixShape, usize)>> {
        (count <= self.matrices.len()).then(|| self.matrices.drain(..count).collect())
    }

    /// Like [`Self::multiply_next`], for any matrices.
    fn multiply(
        &self,
        entries: &[(MatrixShape, usize)],
        routing: Option<Routing<'_>>,
        x: &Activations<'_, D>,
    ) -> Option<Cells<D>> {
        let columns = x.columns();
        let stored_inputs = entries.first()?.0.inputs;
        let inputs = routing.map_or(stored_inputs, |routing| routing.inputs);
        if entries.iter().any(|(m, _)| m.inputs != stored_inputs) || inputs > x.channels {
            return None;
        }
        let len = entries.iter().map(|(m, _)| m.outputs * columns).sum();
        if let Some(data) = self.retained.as_ref().and_then(RetainedSteps::reuse) {
            return Some(Cells { data, len });
        }
        let matrices = Matrices {
            weights: self.weights,
            entries,
            tile_logs: self.layout.tile_logs,
            routing,
        };
        let digits = self.layout.weight_digits;
        let digit_stride = self.weights.len / digits;
        let acc = Cells {
            data: self
                .backend
                .multiply_all_digits(&matrices, digits, digit_stride, x),
            len,
        };
        let mut first = 0;
        for &(shape, offset) in entries {
            let len = shape.outputs * columns;
            self.add_hidden_biases(offset, &acc.slice(first, len), columns)?;
            first += len;
        }
        if let Some(retained) = &self.retained {
            retained.retain(&acc.data);
        }
        Some(acc)
    }
}
