//! Measures how far an int16 decoder is from its float model. An int16 decoder clips nothing. Its
//! logits omit an offset that is common to all tokens at a position, so cosines are computed after
//! subtracting each position's mean. The same is done for the residual stream of a model with
//! LayerNorm.

use super::FidelityError;
use super::decoder::{DecoderTotals, stream_cosine};
use super::logits::LogitPair;
use crate::graph::decoder::{FloatDecoder, FloatLayer};
use crate::graph::decoder_forward as float;
use crate::import::DecoderSpec;
use crate::infer::InferError;
use crate::infer::int16::{self as integer, padded_rows};
use crate::quantise::int16::Rotation;
use crate::suppress::lower_logits;
use crate::weights::{IntegerModel, SegmentWeights};
use obelysk_protocol::circuit::descriptor::{Int16Model, SoftCap};
use obelysk_protocol::circuit::int16::ScoreCapTable;
use obelysk_protocol::circuit::{PublicInput, Sequence};

/// The state of one text between two segments: the residual streams of both models, each followed
/// by any norm that the next slice shares.
pub(crate) struct StreamPair {
    /// The text. Every row is checked: each predicts the token after it.
    pub input: PublicInput,
    /// Float residual stream, `width x tokens`, without the text's last token.
    pub float: Vec<f32>,
    /// Integer residual stream, `width x padded rows`.
    pub integer: Vec<i32>,
}

/// The same layer in the float model and in the integer model.
pub(crate) struct LayerPair<'a> {
    pub config: &'a DecoderSpec,
    /// Index of the layer in `config`.
    pub float_index: usize,
    pub float: &'a FloatLayer,
    pub descriptor: &'a Int16Model,
    /// Index of the layer in `descriptor`.
    pub integer_index: usize,
    pub integer: &'a SegmentWeights,
    /// The rotation from the float stream's basis to the integer stream's, if they differ.
    pub rotation: Option<&'a Rotation>,
}

impl StreamPair {
    /// Builds the public input for a text of at least two tokens.
    pub(crate) fn input(ids: &[u32]) -> PublicInput {
        PublicInput {
            ids: ids.to_vec(),
            sequences: vec![Sequence::greedy(1, ids.len() as u32 - 1)],
            output: Vec::new(),
        }
    }

    /// Embeds a text of at least two tokens, giving the streams before the first layer.
    pub(crate) fn embed(
        graph: &FloatDecoder,
        descriptor: &Int16Model,
        weights: &SegmentWeights,
        ids: &[u32],
    ) -> Result<Self, FidelityError> {
        let input = Self::input(ids);
        let integer = integer::embed(descriptor, weights, &input)?.x;
        Ok(Self {
            input,
            float: float::embed(graph, &ids[..ids.len() - 1])?,
            integer,
        })
    }

    /// Runs one layer of both models, and returns the cosine similarity of the two streams after
    /// it.
    pub(crate) fn run_layer(&mut self, layer: &LayerPair<'_>) -> Result<f64, FidelityError> {
        let tokens = self.input.tokens();
        self.integer = integer::layer(
            layer.descriptor,
            layer.integer_index,
            layer.integer,
            &self.integer,
            &self.input,
        )?
        .output_state();
        self.float = float::layer(
            layer.config,
            layer.float_index,
            layer.float,
            &self.float,
            tokens,
            &mut |_, _, _, _| (),
        );
        let rows = padded_rows(&self.input);
        let float = &self.float[..layer.config.width * tokens];
        let centred = layer
            .config
            .layer_norm
            .then(|| subtract_token_means(float, tokens));
        let rotated = layer.rotation.map(|rotation| {
            let mut stream = float.to_vec();
            rotation.rotate_columns(&mut stream);
            stream
        });
        Ok(stream_cosine(
            centred.or(rotated).as_deref().unwrap_or(float),
            &self.integer[..layer.config.width * rows],
            rows,
            tokens,
        ))
    }
}

/// How the head's accumulators become logits. A descriptor has these only with its last layer.
#[derive(Clone, Copy)]
pub(crate) struct HeadFormat<'a> {
    /// Fractional bits of an integer logit.
    pub fraction: i32,
    /// The integer model's own cap on logits.
    pub cap: Option<SoftCap>,
    pub suppressed: &'a [u32],
}

impl DecoderTotals {
    /// Adds all texts, reading each float layer once.
    pub(super) fn add_int16_texts(
        &mut self,
        graph: &FloatDecoder,
        model: &IntegerModel,
        fraction: i32,
        texts: &[&Vec<u32>],
    ) -> Result<(), FidelityError> {
        let wrong_kind =
            || InferError::Kind(model.descriptor.name().to_owned(), "an int16 decoder");
        let descriptor = model.descriptor.int16().ok_or_else(wrong_kind)?;
        let segment = |i: usize| model.weights.segments.get(i).ok_or(InferError::Segment(i));
        let embedding = segment(0)?;
        let mut stream_pairs: Vec<StreamPair> = texts
            .iter()
            .map(|ids| StreamPair::embed(graph, descriptor, embedding, ids))
            .collect::<Result<_, _>>()?;
        for l in 0..graph.config.layers {
            let float = &graph
                .float_layer(l)
                .map_err(crate::graph::FloatError::from)?;
            let integer = segment(l + 1)?;
            let layer = LayerPair {
                config: &graph.config,
                float_index: l,
                float,
                descriptor,
                integer_index: l,
                integer,
                rotation: None,
            };
            self.layers.push(
                stream_pairs
                    .iter_mut()
                    .map(|streams| streams.run_layer(&layer))
                    .collect::<Result<_, _>>()?,
            );
        }
        let head = segment(descriptor.layers.len() + 1)?;
        self.add_logits(
            graph,
            descriptor,
            head,
            HeadFormat {
                fraction,
                cap: descriptor.logit_cap(),
                suppressed: &descriptor.suppressed_tokens(),
            },
            &stream_pairs,
        )
    }

    /// Adds the logits of texts that have passed all layers.
    pub(crate) fn add_logits(
        &mut self,
        graph: &FloatDecoder,
        descriptor: &Int16Model,
        weights: &SegmentWeights,
        format: HeadFormat<'_>,
        texts: &[StreamPair],
    ) -> Result<(), FidelityError> {
        let HeadFormat {
            fraction,
            cap,
            suppressed,
        } = format;
        let float_head = graph.head().map_err(crate::graph::FloatError::from)?;
        let table = cap.map(ScoreCapTable::new);
        for text in texts {
            let mut integer =
                integer::head_accumulators(descriptor, weights, &text.integer, &text.input)?;
            if let Some(table) = &table {
                integer.iter_mut().for_each(|sum| *sum = table.apply(*sum));
            }
            let tokens = text.input.tokens();
            let mut float = float::logits_by_id(graph, &float_head, &text.float, tokens)?;
            let integer_stride = integer.len() / descriptor.head_outputs();
            lower_logits(&mut float, tokens, descriptor.vocab, suppressed);
            lower_logits(&mut integer, integer_stride, descriptor.vocab, suppressed);
            let comparisons = LogitPair {
                next_ids: &text.input.ids[1..],
                float: &float,
                integer: &integer,
                integer_stride,
                bias: &descriptor.head.bias,
                unit: 2f64.powi(-fraction),
                cap: graph.config.logit_cap.filter(|_| cap.is_none()),
            }
            .compare();
            for comparison in &comparisons {
                self.add_position(&comparison.prediction);
            }
            let cosines: Vec<f64> = comparisons.iter().map(|c| c.cosine).collect();
            self.add_logit_cosines(&cosines);
        }
        Ok(())
    }
}

/// Subtracts each token's mean from a stream, as LayerNorm does.
fn subtract_token_means(x: &[f32], tokens: usize) -> Vec<f32> {
    let mut means = vec![0f64; tokens];
    let channels = (x.len() / tokens) as f64;
    for row in x.chunks_exact(tokens) {
        means
            .iter_mut()
            .zip(row)
            .for_each(|(mean, &v)| *mean += f64::from(v) / channels);
    }
    x.chunks_exact(tokens)
        .flat_map(|row| {
            row.iter()
                .zip(&means)
                .map(|(&v, mean)| (f64::from(v) - mean) as f32)
        })
        .collect()
}
