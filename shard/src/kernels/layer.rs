//! A model's layer, or a decoder's head, computed where its weights lie, from the received hidden state to the committed columns.

use super::CommitKernels;
use super::proof::ProofKernels;
use super::waiting::Waiting;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::attention::ExpTables;
use obelysk_protocol::circuit::descriptor::{Decoder, DecoderLayer, Encoder, LanguageModel, LayerSpec};
use obelysk_protocol::circuit::input::Checked;
use obelysk_protocol::circuit::{Circuit, PublicInput};
use obelysk_protocol::field::{M31, signed};

/// A layer and what it starts from; circuit, positions and values are of the same rows.
#[derive(Clone, Copy, Debug)]
pub struct LayerInput<'a> {
    /// The model.
    pub decoder: &'a Decoder,
    /// The layer.
    pub spec: &'a DecoderLayer,
    /// Its circuit, which was built from both: their sizes fit together.
    pub circuit: &'a Circuit,
    /// The tables that the circuit was built with.
    pub tables: &'a ExpTables,
    /// Position of every row of the token axis, padding rows included.
    pub positions: &'a [u32],
    /// Received residual stream, `width` times as many values as there are rows.
    pub x: &'a [i32],
}

/// The head and what it starts from.
#[derive(Clone, Copy, Debug)]
pub struct HeadInput<'a> {
    /// The model.
    pub decoder: &'a Decoder,
    /// Its head's circuit, which was built for the same rows.
    pub circuit: &'a Circuit,
    /// Rows whose next token is proven, with that token.
    pub checked: &'a [Checked],
    /// Received residual stream of all rows.
    pub x: &'a [i32],
}

/// A layer of an encoder and what it starts from.
#[derive(Clone, Copy, Debug)]
pub struct EncoderInput<'a> {
    /// The model.
    pub encoder: &'a Encoder,
    /// The layer.
    pub spec: &'a LayerSpec,
    /// Its circuit, which was built from both.
    pub circuit: &'a Circuit,
    /// The tables that the circuit was built with.
    pub tables: &'a ExpTables,
    /// Received hidden state, `width` times as many values as there are rows.
    pub x: &'a [i32],
}

/// A layer of a language model and what it starts from.
#[derive(Clone, Copy, Debug)]
pub struct LanguageInput<'a> {
    /// The model.
    pub model: &'a LanguageModel,
    /// Number of the layer, from 0.
    pub layer: usize,
    /// The texts.
    pub input: &'a PublicInput,
    /// The layer's circuit, which was built from both.
    pub circuit: &'a Circuit,
    /// The tables that the circuit was built with.
    pub tables: &'a ExpTables,
    /// Position of every row of the token axis, padding rows included.
    pub positions: &'a [u32],
    /// Received residual stream, `width` times as many values as there are rows.
    pub x: &'a [i32],
}

/// Committed values of a layer or a head, where the backend keeps them.
pub struct LayerValues<K: LayerKernels + ?Sized> {
    /// All columns in the circuit's order, and behind them the rows of its sums.
    pub columns: Vec<<K as ProofKernels>::Base>,
    /// The same stacked in whole rows, see [`Circuit::stack`].
    pub stacked: <K as CommitKernels>::Base,
    /// Bytes that columns take beside the rows.
    pub beside: usize,
    /// The hidden state after a layer; nothing follows the head.
    pub x: Option<Vec<i32>>,
    /// The same where the backend has it, for [`LayerKernels::receiving`].
    pub state: Option<<K as CommitKernels>::Base>,
}

/// A segment's committed columns, and the rows of its sums, where the backend keeps them.
pub struct Laid<K: LayerKernels + ?Sized> {
    /// One for each.
    pub columns: Vec<<K as ProofKernels>::Base>,
    /// The committed ones, stacked in whole rows.
    pub rows: <K as CommitKernels>::Base,
    /// Bytes that columns take beside the rows.
    pub beside: usize,
}

/// Kernels of a backend that may compute layers, and a decoder's head, by itself.
pub trait LayerKernels: CommitKernels + ProofKernels {
    /// Takes columns, the first of which begin at `offsets` of `len` stacked values.
    fn laid(&self, columns: Vec<Vec<M31>>, offsets: &[usize], len: usize) -> Laid<Self> {
        let mut rows = vec![signed(0); len];
        for (column, &at) in columns.iter().zip(offsets) {
            rows[at..at + column.len()].copy_from_slice(column);
        }
        let beside = columns.iter().map(|column| size_of_val(column.as_slice())).sum();
        let rows = self.base(rows);
        Laid { columns: columns.par_iter().map(|column| self.column(column)).collect(), rows, beside }
    }

    /// The same in as few bytes as they need, while other segments are at work; nothing from a backend that does not do this.
    fn wait(&self, _columns: &[<Self as ProofKernels>::Base], _rows: &<Self as CommitKernels>::Base) -> Option<Waiting> {
        None
    }

    /// What [`Self::wait`] was given, from a backend that does this.
    fn wake(&self, _waiting: &Waiting) -> Option<Laid<Self>> {
        None
    }

    /// This backend for the one segment that receives `state`, which it or another of its kind has computed: it reads that instead of the
    /// host's copy. Nothing if the state can only come by way of the host.
    fn receiving(&self, _state: &<Self as CommitKernels>::Base) -> Option<Self>
    where
        Self: Sized,
    {
        None
    }

    /// The values that `obelysk_model::infer::decoder::layer` and [`crate::witness::decoder::columns`] give, with registered `weights`.
    /// Nothing if this backend does not compute layers, or if there is no witness: the processors' way says why.
    fn layer(&self, _input: LayerInput<'_>, _weights: &<Self as CommitKernels>::Int8) -> Option<LayerValues<Self>> {
        None
    }

    /// The same for `obelysk_model::infer::layer` and [`crate::witness::encoder::columns`].
    fn encoder_layer(&self, _input: EncoderInput<'_>, _weights: &<Self as CommitKernels>::Int8) -> Option<LayerValues<Self>> {
        None
    }

    /// The same for `obelysk_model::infer::language::layer` and [`crate::witness::language::columns`].
    fn language_layer(&self, _input: LanguageInput<'_>, _weights: &<Self as CommitKernels>::Int8) -> Option<LayerValues<Self>> {
        None
    }

    /// The same for `obelysk_model::infer::decoder::head`; nothing, too, if the model does not continue with the checked tokens.
    fn head(&self, _input: HeadInput<'_>, _weights: &<Self as CommitKernels>::Int8) -> Option<LayerValues<Self>> {
        None
    }
}
