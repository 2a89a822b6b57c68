//! Former names of renamed public items, so that programs written against earlier releases keep
//! compiling. Do not use them in new code.

mod decoder_layer;
mod float_model;

pub(crate) mod root {
    pub use crate::bounded_cache as recent;
    pub use crate::random_model as shaped;
}

pub(crate) mod biases {
    pub use crate::biases::without_bias_matrices as without;
}

pub(crate) mod check {
    pub use crate::check::check_segment_weights as check_alone;
}

pub(crate) mod fidelity {
    pub use super::float_model::measure_decoder;
}

pub(crate) mod graph {
    #[doc(hidden)]
    pub mod decoder_float {
        pub use crate::compat::float_model::{embed, forward, forward_from, layer, logits};
        pub use crate::graph::decoder_forward::{FINAL, Observer, Stage};
    }
}

pub(crate) mod graph_decoder {
    pub use super::decoder_layer::DecoderLayer;
    pub use super::float_model::DecoderGraph;
}

pub(crate) mod import {
    pub use super::float_model::{Config, Imported, import};
    pub use obelysk_import::DecoderConfig;
}

pub(crate) mod infer_decoder_decode {
    pub use crate::infer::decoder::decode::InputToken as Fed;
}

pub(crate) mod infer_decoder {
    pub use crate::infer::decoder::softmax_input as key_of;
    pub use crate::infer::decoder::visible_rows as keys_of;
}

pub(crate) mod infer_int16 {
    pub use crate::infer::int16::Int16EmbedTrace as LanguageEmbedTrace;
    pub use crate::infer::int16::Int16HeadTrace as LanguageHeadTrace;
    pub use crate::infer::int16::Int16LayerTrace as LanguageLayerTrace;
    pub use crate::infer::int16::Int16Trace as LanguageTrace;
    pub use crate::infer::int16::ProjectionTrace as ReadTrace;
    pub use crate::infer::int16::ResidualAddTrace as AddedTrace;
    pub use crate::infer::int16::normalised_stream as normed;
}

pub(crate) mod infer_multiplier {
    pub use crate::infer::multiplier::with_multiplier as multiplied_by;
}

pub(crate) mod infer {
    pub use crate::infer::BatchGenerator as Running;
    pub use crate::infer::ClippedTrace as StopTrace;
    pub use crate::infer::NextToken as Next;
    pub use crate::infer::int16 as language;

    use crate::infer::{InferError, decoder::Source, sample_batch};
    use obelysk_protocol::circuit::{Sampling, descriptor::Descriptor};

    #[doc(hidden)]
    pub fn draw_batch<S: Source + ?Sized>(
        descriptor: &Descriptor,
        source: &S,
        (prompts, sampling): (&[&[u32]], Option<Sampling>),
        max_tokens: usize,
        eos: &[u32],
    ) -> Result<Vec<Vec<u32>>, InferError> {
        sample_batch(descriptor, source, prompts, sampling, max_tokens, eos)
    }
}

pub(crate) mod packed {
    pub use crate::packed::PackedMatrix as Packed;
    pub use crate::packed::multiply_all as multiplied;
}

pub(crate) mod quantise {
    pub use super::float_model::{
        Reference, quantise_decoder, quantise_imported, quantise_language,
    };
}

pub(crate) mod bounded_cache {
    pub use crate::bounded_cache::BoundedCache as Recent;
}

pub(crate) mod random_model {
    pub use crate::random_model::RandomModel as Shaped;
}

pub(crate) mod store {
    pub use crate::store::segment_index_from_name as segment_of;
}

pub(crate) mod tiny {
    pub use crate::tiny::WeightFormat as Stored;
}

pub(crate) mod toy {
    pub use crate::toy::Int16Toy as LanguageToy;
    pub use crate::toy::int16 as language;
    pub use crate::toy::int16_of as language_of;
    pub use crate::toy::model_with_shape as model_of;
}

pub(crate) mod validate {
    pub use crate::validate::EstimateOptions as Question;
    pub use crate::validate::MAX_RETAINED_CODEWORD_BYTES as WORDS_BYTES;
    pub use crate::validate::ResourceEstimate as Needs;
    pub use crate::validate::SegmentEstimate as SegmentNeeds;
}

pub(crate) mod vector {
    use crate::vector::{GROUP, dot};

    #[doc(hidden)]
    #[must_use]
    pub const fn middle(bits: usize) -> i16 {
        (1u16 << (7 + bits)).cast_signed()
    }

    /// Unpacks groups of `8 + BITS`-bit weights, stored with an offset of `middle(BITS)`. A group's
    /// low bytes are followed by `n = BYTES - GROUP` bytes of high bits. Those of weight `i` are in
    /// byte `i % n`, directly above those of weight `i - n`.
    #[doc(hidden)]
    pub fn unpack<const BITS: usize, const BYTES: usize>(bytes: &[u8], out: &mut [[i16; GROUP]]) {
        for (bytes, out) in bytes.as_chunks::<BYTES>().0.iter().zip(out) {
            let (low, high) = bytes.split_at(GROUP);
            for (i, out) in out.iter_mut().enumerate() {
                let high =
                    high[i % high.len()] >> (i / high.len() * BITS) & (u8::MAX >> (8 - BITS));
                *out = i16::from_le_bytes([low[i], high]).wrapping_sub(middle(BITS));
            }
        }
    }

    #[doc(hidden)]
    #[must_use]
    pub fn packed_dots<const BITS: usize, const BYTES: usize, const C: usize>(
        bytes: &[u8],
        columns: [&[[i16; GROUP]]; C],
    ) -> Option<[i32; C]> {
        let mut row = vec![[0; GROUP]; bytes.len() / BYTES];
        unpack::<BITS, BYTES>(bytes, &mut row);
        Some(columns.map(|column| dot(row.as_flattened(), column.as_flattened())))
    }

    #[doc(hidden)]
    pub fn products(
        rows: &[i16],
        columns: &[i16],
        length: usize,
        (out, stride): (&mut [i32], usize),
    ) {
        crate::vector::dot_products(rows, columns, length, out, stride);
    }
}

pub(crate) mod weights {
    pub use crate::weights::MAX_INT16_WEIGHT as WIDE_TOP;
    pub use crate::weights::int16_segment_shapes as language_segment_shapes;
    pub use crate::weights::int16_slot as language_slot;
}

impl crate::biases::Biases {
    #[doc(hidden)]
    pub fn of(weights: &crate::SegmentWeights) -> Self {
        Self::from_weights(weights)
    }

    #[doc(hidden)]
    pub fn or<'a>(
        &'a self,
        bias: obelysk_protocol::circuit::descriptor::Bias,
        public: &'a [i32],
    ) -> &'a [i32] {
        Self::hidden_or(self, bias, public)
    }
}

impl crate::infer::decoder::DecoderTrace {
    #[doc(hidden)]
    pub fn entering(&self, index: usize) -> &[i32] {
        Self::segment_input(self, index)
    }
}

impl<'d> crate::infer::BatchGenerator<'d> {
    #[doc(hidden)]
    pub fn join_drawn(
        &mut self,
        prompt: &[u32],
        sampling: Option<obelysk_protocol::circuit::Sampling>,
    ) -> Result<usize, crate::infer::InferError> {
        Self::join_sampled(self, prompt, sampling)
    }
}

impl crate::packed::PackedMatrix {
    #[doc(hidden)]
    pub fn parts<T: Send>(
        &self,
        outputs: usize,
        columns: &[i16],
        map: impl Fn(std::ops::Range<usize>, &[i32]) -> T + Sync,
    ) -> Vec<T> {
        Self::map_products::<T>(self, outputs, columns, map)
    }
}

impl<V, K: PartialEq> crate::bounded_cache::BoundedCache<V, K> {
    #[doc(hidden)]
    pub fn all(&self) -> Vec<std::sync::Arc<V>> {
        Self::values(self)
    }

    #[doc(hidden)]
    pub fn get_or<E>(
        &self,
        key: K,
        compute: impl FnOnce() -> Result<(V, usize), E>,
    ) -> Result<std::sync::Arc<V>, E> {
        Self::get_or_compute::<E>(self, key, compute)
    }
}

impl crate::random_model::RandomModel {
    #[doc(hidden)]
    pub fn language(shape: &crate::random_model::Shape, seed: u64) -> Self {
        Self::int16(shape, seed)
    }
}

impl crate::StoredModel {
    #[doc(hidden)]
    pub fn check_watched(
        &self,
        on_progress: &dyn Fn(usize),
    ) -> Result<(), crate::store::StoreError> {
        Self::check_with_progress(self, on_progress)
    }

    #[doc(hidden)]
    pub fn check_packing(&self) -> Result<(), crate::store::StoreError> {
        Self::check_and_pack(self)
    }
}

impl crate::tiny::Options {
    #[doc(hidden)]
    pub fn of(family: crate::tiny::Family) -> Self {
        Self::for_family(family)
    }
}

impl crate::Matrix {
    #[doc(hidden)]
    pub fn wide(name: &str, inputs: usize, outputs: usize, weights: &[i16]) -> Self {
        Self::from_int16(name, inputs, outputs, weights)
    }
}
