//! Defines the optional kernels that compute a whole segment on the backend that holds its
//! weights: from the tokens or the input hidden state to the witness columns.

use super::CommitKernels;
use super::compact::CompactWitness;
use super::groups::SpanKernels;
use super::proof::ProofKernels;
use crate::witness::int16::state_cells;
use obelysk_model::infer::int16::LayerState;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::circuit::continued::{Prefix, Text};
use obelysk_protocol::circuit::descriptor::{
    Decoder, DecoderLayer, Encoder, Int16Model, LayerSpec,
};
use obelysk_protocol::circuit::input::CheckedRow;
use obelysk_protocol::circuit::short_block::ShortCircuit;
use obelysk_protocol::circuit::{Circuit, Pass, PublicInput};
use obelysk_protocol::field::{M31, signed};
use obelysk_protocol::masks::Key;

/// The inputs of one int8 decoder layer. The circuit, positions and hidden state must describe the
/// same token rows.
#[derive(Clone, Copy, Debug)]
pub struct LayerInput<'a> {
    /// The model's dimensions and parameters.
    pub decoder: &'a Decoder,
    /// The layer's parameters.
    pub spec: &'a DecoderLayer,
    /// The layer's circuit. It was built from `decoder` and `spec`, so their sizes match.
    pub circuit: &'a Circuit,
    /// The tables that the circuit was built with.
    pub tables: &'a ExpTables,
    /// Position of every row of the token axis, padding rows included.
    pub positions: &'a [u32],
    /// The input residual stream, with `width` values per token row.
    pub x: &'a [i32],
}

/// The inputs of an int8 decoder's head.
#[derive(Clone, Copy, Debug)]
pub struct HeadInput<'a> {
    /// The model's dimensions and parameters.
    pub decoder: &'a Decoder,
    /// The head's circuit, built for the same token rows.
    pub circuit: &'a Circuit,
    /// The rows whose next token is proved, each with that token.
    pub checked: &'a [CheckedRow],
    /// The input residual stream of all token rows.
    pub x: &'a [i32],
}

/// The inputs of one encoder layer.
#[derive(Clone, Copy, Debug)]
pub struct EncoderInput<'a> {
    /// The model's dimensions and parameters.
    pub encoder: &'a Encoder,
    /// The layer's parameters.
    pub spec: &'a LayerSpec,
    /// The layer's circuit, built from `encoder` and `spec`.
    pub circuit: &'a Circuit,
    /// The tables that the circuit was built with.
    pub tables: &'a ExpTables,
    /// The input hidden state, with `width` values per token row.
    pub x: &'a [i32],
}

/// The inputs of one int16 decoder layer.
#[derive(Clone, Copy, Debug)]
pub struct Int16Input<'a> {
    /// The model's dimensions and parameters.
    pub model: &'a Int16Model,
    /// The zero-based index of the layer.
    pub layer: usize,
    /// The token sequences, or a link's own rows.
    pub input: &'a PublicInput,
    /// The rest of a link's text.
    pub prefix: Option<&'a Prefix>,
    /// The layer's keys and values, or its slots, in a link's parent. Otherwise it is empty.
    pub parent: &'a LayerState,
    /// The layer's circuit, built from `model` and `input`.
    pub circuit: &'a Circuit,
    /// The tables that the circuit was built with.
    pub tables: &'a ExpTables,
    /// Position of every row of the token axis, padding rows included.
    pub positions: &'a [u32],
    /// The input residual stream, with `width` values per token row. It is empty if the backend has
    /// [held](LayerKernels::holding_output) it.
    pub x: &'a [i32],
}

impl<'a> Int16Input<'a> {
    /// Returns the rows, with those that a link inherits.
    #[must_use]
    pub const fn text(&self) -> Text<'a> {
        Text {
            input: self.input,
            prefix: self.prefix,
        }
    }
}

/// Returns the number of committed rows of these states. Each starts a new row.
#[must_use]
pub fn state_row_count(layers: &[&LayerState], row_log: usize) -> usize {
    let cells = |layer: &LayerState| layer.bytes() / size_of::<i16>();
    let rows = layers.iter().map(|it| cells(it).div_ceil(1 << row_log));
    rows.sum()
}

/// The inputs of any segment of any kind of model. The token ids must be inside the vocabulary, and
/// include those that the circuit hides.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub enum WitnessInput<'a> {
    /// An encoder's embedding.
    EncoderEmbedding {
        /// The model's dimensions and parameters.
        encoder: &'a Encoder,
        /// The embedding's circuit.
        circuit: &'a Circuit,
        /// The text.
        input: &'a PublicInput,
    },
    /// An encoder's layer.
    EncoderLayer(EncoderInput<'a>),
    /// An encoder's head, whose only witness is its input.
    EncoderHead {
        /// The model's dimensions and parameters.
        encoder: &'a Encoder,
        /// The head's circuit.
        circuit: &'a Circuit,
        /// The input hidden state.
        x: &'a [i32],
    },
    /// An int8 decoder's embedding.
    Int8Embedding {
        /// The model's dimensions and parameters.
        decoder: &'a Decoder,
        /// The embedding's circuit.
        circuit: &'a Circuit,
        /// The token sequences.
        input: &'a PublicInput,
    },
    /// An int8 decoder's layer.
    Int8Layer(LayerInput<'a>),
    /// An int8 decoder's head.
    Int8Head(HeadInput<'a>),
    /// An int16 decoder's embedding. The layer index and the residual stream are not read.
    Int16Embedding(Int16Input<'a>),
    /// An int16 decoder's layer.
    Int16Layer(Int16Input<'a>),
    /// An int16 decoder's head. The layer index is not read.
    Int16Head(Int16Input<'a>),
    /// One pass of an int16 decoder's layer, which may have features. The input has the whole
    /// hidden state that enters the pass.
    Int16LayerPass(Int16Input<'a>, &'a Pass),
    /// A segment of an int16 decoder, whose witness is wanted for the shortened form of its circuit.
    Shortened(&'a Self, &'a ShortCircuit),
}

/// The source of the random rows that are committed with the witness of hidden weights; see
/// [`crate::hiding::random_rows`]. The first is the circuit's last column, and the others follow
/// the stacked rows.
#[derive(Clone, Copy)]
#[non_exhaustive]
pub struct RandomRows<'a> {
    /// The key whose streams of cells fill the rows.
    pub key: &'a Key,
    /// The cells that replace the start of the second row: the pads shared with the neighbouring
    /// segments.
    pub shared_pads: &'a [M31],
}

/// The reason why a backend returns no witness.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NoWitness {
    /// The backend has no kernels for this segment or its shape.
    Unsupported,
    /// The computed values contradict the circuit or the claimed tokens. Either the input has no
    /// witness, or the backend miscalculated.
    Impossible,
}

/// The witness of a segment, in the backend's memory.
pub struct LayerValues<K: LayerKernels + ?Sized> {
    /// All columns in circuit order, followed by the rows of the circuit's sums, which are
    /// uncommitted columns that the product sumcheck proves.
    pub columns: Vec<<K as ProofKernels>::Base>,
    /// The same columns, laid end to end and cut into the rows that are committed; see
    /// [`Circuit::stack`].
    pub stacked: <K as CommitKernels>::Base,
    /// Bytes used by the columns in addition to the rows.
    pub beside: usize,
    /// The layer's output hidden state, or `None` for the head.
    pub x: Option<Vec<i32>>,
    /// The backend's copy of `x`, for [`LayerKernels::receiving`].
    pub state: Option<<K as CommitKernels>::Base>,
    /// The layer's keys and values, or its slots, after a link's rows.
    pub link_state: Option<LayerState>,
}

/// A segment's committed columns and the rows of its sums, in the backend's memory.
pub struct WitnessBuffers<K: LayerKernels + ?Sized> {
    /// One buffer per committed column or sum row.
    pub columns: Vec<<K as ProofKernels>::Base>,
    /// The committed columns, stacked into whole rows.
    pub rows: <K as CommitKernels>::Base,
    /// Bytes used by the columns in addition to the rows.
    pub beside: usize,
}

/// Optional kernels with which a backend computes whole segments.
pub trait LayerKernels: CommitKernels + ProofKernels {
    /// Loads columns into the backend's memory. The first `offsets.len()` columns are also stacked,
    /// at those offsets, into a buffer of `len` values.
    fn laid(&self, columns: Vec<Vec<M31>>, offsets: &[usize], len: usize) -> WitnessBuffers<Self> {
        let mut rows = vec![signed(0); len];
        for (column, &offset) in columns.iter().zip(offsets) {
            rows[offset..offset + column.len()].copy_from_slice(column);
        }
        let extra_column_bytes = columns
            .iter()
            .map(|column| size_of_val(column.as_slice()))
            .sum();
        let rows = self.base(rows);
        WitnessBuffers {
            columns: columns
                .par_iter()
                .map(|column| self.column(column))
                .collect(),
            rows,
            beside: extra_column_bytes,
        }
    }

    /// Lays the states of layers out as [`state_row_count`] committed rows.
    fn state_rows(&self, layers: &[&LayerState], row_log: usize) -> <Self as CommitKernels>::Base {
        let mut cells: Vec<M31> = Vec::with_capacity(state_row_count(layers, row_log) << row_log);
        for layer in layers {
            for page in layer.pages() {
                cells.extend(state_cells(page));
            }
            cells.resize(cells.len().next_multiple_of(1 << row_log), M31::default());
        }
        self.base(cells)
    }

    /// Compacts the columns and rows into as few bytes as possible, to save memory while other
    /// segments are processed. Returns `None` if the backend does not support compaction.
    fn wait(
        &self,
        _columns: &[<Self as ProofKernels>::Base],
        _rows: &<Self as CommitKernels>::Base,
    ) -> Option<CompactWitness> {
        None
    }

    /// Restores the buffers that were passed to [`Self::wait`]. Returns `None` if the backend does
    /// not support compaction.
    fn wake(&self, _compact: &CompactWitness) -> Option<WitnessBuffers<Self>> {
        None
    }

    /// Returns a backend handle for a single segment that reads its input directly from `state`
    /// instead of the host's copy. `state` was computed by this backend or by another of the same
    /// type. Returns `None` if the state must be transferred through the host.
    fn receiving(&self, _state: &<Self as CommitKernels>::Base) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Downloads the state that this handle has [received](Self::receiving), if any.
    fn received_state(&self) -> Option<Vec<i32>> {
        None
    }

    /// Returns a handle that does not download the output of an int16 decoder's segments, so that
    /// [`LayerValues::x`] is empty. The next segment takes that empty input, on a handle of the same
    /// device that has [received](Self::receiving) the state.
    fn holding_output(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Returns a backend handle for a single span of one proof. When it computes the span's witness,
    /// it retains the parts that are small but slow to compute, and it reuses them the next time.
    /// They are freed with the handle and with those made from it.
    fn retaining(&self) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// Returns the memory that a handle from [`Self::retaining`] holds.
    fn retained_bytes(&self) -> usize {
        0
    }

    /// Returns the kernels that merge the witnesses of layers, if the backend has them.
    fn span_kernels(&self) -> Option<&dyn SpanKernels<Self>>
    where
        Self: Sized,
    {
        None
    }

    /// Computes a segment's witness from its registered `weights`, which only an encoder's head
    /// lacks. The result equals that of the CPU's executor and [`crate::witness`].
    ///
    /// # Errors
    /// [`NoWitness`], after which the caller repeats the segment on the CPU.
    fn segment_witness(
        &self,
        _input: WitnessInput<'_>,
        _weights: Option<&<Self as CommitKernels>::Int8>,
        _random_rows: Option<RandomRows<'_>>,
    ) -> Result<LayerValues<Self>, NoWitness> {
        Err(NoWitness::Unsupported)
    }

    /// Reports that the CPU has computed a segment for which [`Self::segment_witness`] failed with
    /// `reason`. If this returns, the CPU's result is used. A GPU aborts the step instead, so that
    /// the user learns of the fault and decides whether the CPU may take over.
    fn report_missed_witness(&self, _reason: NoWitness) {}
}
