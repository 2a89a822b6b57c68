//! Starts the forward pass of any segment, and finishes its witness: the multiplicities, the random
//! rows of hidden weights, and the distribution over a group of GPUs.

use super::super::CudaBackend;
use super::super::key_stream::Streams;
use super::super::launch::Column;
use super::column_store::ColumnStore;
use super::findings::Findings;
use super::int16::Int16Pass;
use super::{Cells, ForwardPass, ModelLayout};
use crate::device::{Device, DeviceError, abort_step};
use bytemuck::cast_vec;
use obelysk_model::infer::int16::accelerator::RangeMonitor;
use obelysk_model::weights::{EmbedAxis, int16_segment_shapes};
use obelysk_protocol::circuit::segment::MatrixShape;
use obelysk_protocol::circuit::short_block::ShortCircuit;
use obelysk_protocol::circuit::{Circuit, Pass, TokenBlocks};
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Stream;
use obelysk_protocol::verifier::opening::FRESH_ROWS;
use obelysk_shard::kernels::layer::{
    Int16Input, LayerValues, NoWitness, RandomRows, WitnessBuffers, WitnessInput,
};

/// The sizes that a forward pass needs before it starts.
struct SegmentShape<'a> {
    layout: ModelLayout,
    circuit: &'a Circuit,
    /// The matrices in the order of the registered weights.
    matrices: Vec<MatrixShape>,
}

impl<'a> SegmentShape<'a> {
    /// Returns `None` for a kind of segment that has no kernels.
    fn of(input: WitnessInput<'a>) -> Option<Self> {
        let of_circuit = |layout, circuit: &'a Circuit| Self {
            layout,
            circuit,
            matrices: circuit.matrices.clone(),
        };
        // An int16 decoder's circuits split some registered matrices into blocks of outputs.
        let int16 = |input: Int16Input<'a>, segment| Self {
            layout: input.model.into(),
            circuit: input.circuit,
            matrices: int16_segment_shapes(input.model, segment)
                .into_iter()
                .map(|(_, inputs, outputs)| MatrixShape { inputs, outputs })
                .collect(),
        };
        Some(match input {
            WitnessInput::EncoderEmbedding {
                encoder, circuit, ..
            } => Self {
                layout: encoder.into(),
                circuit,
                matrices: vec![MatrixShape {
                    inputs: EmbedAxis::new(encoder).rows,
                    outputs: encoder.width as usize,
                }],
            },
            WitnessInput::EncoderLayer(input) => of_circuit(input.encoder.into(), input.circuit),
            WitnessInput::EncoderHead {
                encoder, circuit, ..
            } => of_circuit(encoder.into(), circuit),
            WitnessInput::Int16Embedding(input) => int16(input, 0),
            WitnessInput::Int16LayerPass(input, pass)
                if input.layer == pass.layer && pass.layer < input.model.layers.len() =>
            {
                int16(input, pass.layer + 1)
            }
            WitnessInput::Int16Head(input) => int16(input, input.model.layers.len() + 1),
            _ => return None,
        })
    }
}

/// The result of a forward pass.
enum Output<D: Device> {
    /// The hidden state for the next segment.
    State(Cells<D>),
    /// A head passes nothing on.
    End,
}

impl<D: Device> CudaBackend<D> {
    /// Computes the witness of a segment.
    pub(super) fn compute_segment(
        &self,
        input: WitnessInput<'_>,
        weights: Option<&Column<D>>,
        random_rows: Option<RandomRows<'_>>,
    ) -> Result<LayerValues<Self>, NoWitness> {
        let (input, short) = match input {
            WitnessInput::Shortened(whole, short) if random_rows.is_none() => (*whole, Some(short)),
            _ => (input, None),
        };
        let only_pass;
        let input = match input {
            // The CPU would compute this segment only for the step to be aborted afterwards.
            WitnessInput::Int8Embedding { .. }
            | WitnessInput::Int8Layer(_)
            | WitnessInput::Int8Head(_) => abort_step(DeviceError::Int8Decoder),
            WitnessInput::Int16Layer(input) => {
                only_pass = Pass::whole(input.layer, input.input.tokens());
                WitnessInput::Int16LayerPass(input, &only_pass)
            }
            _ => input,
        };
        // An encoder's head has no weights.
        let no_weights;
        let weights = match weights {
            Some(weights) => weights,
            None => {
                no_weights = Column {
                    data: self.buffer(0),
                    len: 0,
                };
                &no_weights
            }
        };
        // The random rows of hidden weights are committed after the witness, in the same buffer.
        let spare_rows = random_rows.map_or(0, |_| FRESH_ROWS);
        let mut pass = SegmentShape::of(input)
            .and_then(|shape| ForwardPass::new(self, shape, weights, spare_rows))
            .ok_or(NoWitness::Unsupported)?;
        let monitor = match input {
            WitnessInput::Int16LayerPass(input, layer_pass) => {
                pass.retained = (self.retained_span.as_ref()).map(|span| span.steps(layer_pass));
                let spec = &input.model.layers[input.layer];
                Some(RangeMonitor::new(input.model, input.layer, spec))
            }
            _ => None,
        };
        // The caller treats the two failures differently: only refuted values can be the input's fault.
        match pass.run(input) {
            Some(output) => pass.finish(output, short, random_rows, monitor),
            None if pass.is_refuted => Err(NoWitness::Impossible),
            None => Err(NoWitness::Unsupported),
        }
    }
}

impl<'a, D: Device> ForwardPass<'a, D> {
    /// Starts a pass whose stacked rows are followed by `spare_rows` more. Returns `None` if
    /// `weights` is too short for the matrices.
    fn new(
        backend: &'a CudaBackend<D>,
        shape: SegmentShape<'a>,
        weights: &'a Column<D>,
        spare_rows: usize,
    ) -> Option<Self> {
        let SegmentShape {
            layout,
            circuit,
            matrices,
        } = shape;
        let mut end = 0;
        let with_offset = |shape: MatrixShape| {
            end += shape.inputs * shape.outputs;
            (shape, end - shape.inputs * shape.outputs)
        };
        let matrices = matrices.into_iter().map(with_offset).collect();
        (end * layout.weight_digits <= weights.len).then(|| Self {
            backend,
            store: ColumnStore::new(backend, circuit, layout.row_log, spare_rows),
            layout,
            circuit,
            findings: Findings::new(backend),
            retained: None,
            weights,
            matrices,
            hidden_biases: Vec::new(),
            link_state: None,
            is_refuted: false,
        })
    }

    /// Runs the segment and writes all its columns but the multiplicities.
    fn run(&mut self, input: WitnessInput<'_>) -> Option<Output<D>> {
        match input {
            WitnessInput::EncoderEmbedding { encoder, input, .. } => {
                self.encoder_embedding(encoder, input).map(Output::State)
            }
            WitnessInput::EncoderLayer(input) => self.encoder_layer(&input).map(Output::State),
            WitnessInput::EncoderHead { x, .. } => self.load_encoder_input(x).map(|_| Output::End),
            WitnessInput::Int16Embedding(input) if self.has_blocks_of(&input) => {
                Int16Pass::new(self, input).embedding().map(Output::State)
            }
            WitnessInput::Int16LayerPass(input, pass)
                if self.has_blocks_of(&input)
                    && is_input_of(&input, self.input_len(input.x), pass) =>
            {
                self.load_hidden_biases(input.model, input.layer + 1, input.positions.len())?;
                Int16Pass::new(self, input).layer(pass).map(Output::State)
            }
            WitnessInput::Int16Head(input) if has_whole_stream(&input, self.input_len(input.x)) => {
                self.int16_head(input).map(|()| Output::End)
            }
            _ => None,
        }
    }

    /// Checks that the circuit and the positions are those of the input's blocks of rows.
    fn has_blocks_of(&self, input: &Int16Input<'_>) -> bool {
        let blocks = TokenBlocks::blocks(input.input.tokens());
        self.token_log() == blocks.log && input.positions.len() == blocks.rows()
    }

    /// Adds the random rows or shortens the last block, counts the multiplicities and returns all columns.
    fn finish(
        mut self,
        output: Output<D>,
        short: Option<&ShortCircuit>,
        random_rows: Option<RandomRows<'_>>,
        monitor: Option<RangeMonitor<'_>>,
    ) -> Result<LayerValues<CudaBackend<D>>, NoWitness> {
        let backend = self.backend;
        let row_log = self.layout.row_log;
        if let Some(random) = random_rows {
            self.write_mask_column(random)
                .ok_or(NoWitness::Unsupported)?;
        }
        let (mut columns, mut rows) = self.store.finish().ok_or(NoWitness::Unsupported)?;
        if let Some(random) = random_rows {
            write_fresh_rows(backend, random, &rows, row_log).ok_or(NoWitness::Unsupported)?;
        }
        if let Some(short) = short {
            WitnessBuffers { columns, rows, .. } =
                backend.shorten_witness(short, &columns, row_log);
        }
        let circuit = short.map_or(self.circuit, |short| &short.circuit);
        let missing = self.findings.missing_tuple_flag();
        backend
            .write_multiplicities(circuit, &columns, missing, self.retained.as_ref())
            .ok_or(NoWitness::Unsupported)?;
        let state = match output {
            Output::State(Cells { data, len }) => Some(Column { data, len }),
            Output::End => None,
        };
        // This is the first wait, so the host allocates its copy while the kernels run.
        let download = |x: &Column<D>| {
            let len = if backend.holds_output { 0 } else { x.len };
            cast_vec(x.data.read_words(0, len))
        };
        let x = state.as_ref().map(download);
        self.findings.report(monitor)?;
        let beside = circuit.sums.iter().map(|sum| 4 << sum.log_size).sum();
        let witness = backend.distribute(
            WitnessBuffers {
                columns,
                rows,
                beside,
            },
            Some(row_log),
        );
        Ok(LayerValues {
            columns: witness.columns,
            stacked: witness.rows,
            beside: witness.beside,
            x,
            state,
            link_state: self.link_state.map(|state| state.download(backend)),
        })
    }

    /// Fills the circuit's last column, which no constraint reads, with the first random row.
    fn write_mask_column(&mut self, random: RandomRows<'_>) -> Option<()> {
        let len = 1 << self.layout.row_log;
        let data =
            self.backend
                .generate_streams(Streams::new(random.key, Stream::Cells(0), 1, len));
        let name = self.circuit.columns.last()?.name.clone();
        self.write_column(&Cells { data, len }, &[name], "")
    }
}

/// Checks that the input has the residual stream and the position of every row.
fn has_whole_stream(input: &Int16Input<'_>, state_len: usize) -> bool {
    let rows = TokenBlocks::blocks(input.input.tokens()).rows();
    input.positions.len() == rows && state_len == input.model.width as usize * rows
}

/// Checks that the pass covers blocks of the input's rows, and that the input has its hidden state.
fn is_input_of(input: &Int16Input<'_>, state_len: usize, pass: &Pass) -> bool {
    pass.tokens == TokenBlocks::blocks(input.input.tokens())
        && !pass.blocks.is_empty()
        && pass.blocks.end <= pass.tokens.count
        && state_len == pass.input_len(input.model)
}

/// Fills the last of `rows` with the random rows that are not columns of the circuit. Returns
/// `None` if the shared pads do not fit in a row.
fn write_fresh_rows<D: Device>(
    backend: &CudaBackend<D>,
    random: RandomRows<'_>,
    rows: &Column<D>,
    row_log: usize,
) -> Option<()> {
    let row_len = 1 << row_log;
    let pad_row = rows
        .data
        .arg_at(size_of::<M31>() * (rows.len - FRESH_ROWS * row_len));
    backend.write_streams(
        Streams::new(random.key, Stream::Cells(1), FRESH_ROWS, row_len),
        pad_row,
    );
    let shared = random.shared_pads;
    (shared.len() <= row_len).then(|| {
        backend.copy(
            &backend.upload_base(shared).slice(0, size_of_val(shared)),
            pad_row,
        )
    })
}
