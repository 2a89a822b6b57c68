//! Measures how far an int8 or int16 decoder is from its float model: next-token agreement,
//! perplexity, cosine similarity per layer and saturation.
//!
//! Both models run on the same text, and every position predicts the next token. The integer logits
//! are the proven values times a single power of two. If the model family soft-caps its logits, the
//! cap is applied here; it changes the probabilities but not their order.

use super::{Cosine, FidelityError, cosine, summarise};
use crate::graph::decoder::FloatDecoder;
use crate::graph::decoder_forward::{Stage, forward};
use crate::infer::decoder::{DecoderTrace, run};
use crate::infer::{InferError, padded_length};
use crate::weights::IntegerModel;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use serde::Serialize;
use std::collections::BTreeMap;

/// Distance of an integer decoder from its float model.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct DecoderFidelity {
    /// Positions compared.
    pub tokens: usize,
    /// Share of positions at which both models predict the same next token.
    pub top1_agreement: f64,
    /// Perplexity of the float model.
    pub float_perplexity: f64,
    /// Perplexity of the integer model.
    pub integer_perplexity: f64,
    /// Mean Kullback-Leibler divergence of the integer from the float distribution, nats.
    pub divergence: f64,
    /// Cosine similarity of the logits, summarised over texts.
    pub logits: Cosine,
    /// Cosine similarity of the residual stream after each layer, summarised over texts.
    pub layers: Vec<Cosine>,
    /// Share of clipped values per tensor. Tensors without clipped values are omitted.
    pub saturation: BTreeMap<String, f64>,
}

/// Running totals over all texts.
#[derive(Default)]
pub(crate) struct DecoderTotals {
    pub tokens: usize,
    pub agreeing_tokens: usize,
    pub float_loss: f64,
    pub integer_loss: f64,
    pub divergence: f64,
    /// Cosine similarity of the logits, per text.
    pub logits: Vec<f64>,
    /// Cosine similarity of the residual stream, per layer and text.
    pub layers: Vec<Vec<f64>>,
    /// Number of clipped values and total number of values, by tensor name.
    clip_counts: BTreeMap<String, (u64, u64)>,
}

/// Comparison of the two models' predictions at one position.
#[derive(Debug, PartialEq)]
pub(super) struct PositionComparison {
    pub agrees: bool,
    pub float_loss: f64,
    pub integer_loss: f64,
    pub divergence: f64,
}

impl PositionComparison {
    /// Compares the logits of both models, given the token that actually follows in the text.
    pub(crate) fn new(float: &[f32], integer: &[f64], next: u32) -> Self {
        let float: Vec<f64> = float.iter().map(|&v| f64::from(v)).collect();
        // `p` and `q` are the log-probabilities of the float and the integer model.
        let p = log_softmax(&float);
        let q = log_softmax(integer);
        Self {
            agrees: argmax(&float) == argmax(integer),
            float_loss: -p[next as usize],
            integer_loss: -q[next as usize],
            divergence: p.iter().zip(&q).map(|(p, q)| libm::exp(*p) * (p - q)).sum(),
        }
    }
}

/// Measures fidelity on token sequences of at least two tokens. `logit_fraction` is the number of
/// fraction bits of a logit, as reported by the quantiser.
///
/// # Errors
/// See [`FidelityError`].
pub fn compare_decoder(
    graph: &FloatDecoder,
    model: &IntegerModel,
    logit_fraction: i32,
    sequences: &[Vec<u32>],
) -> Result<DecoderFidelity, FidelityError> {
    let mut totals = DecoderTotals::default();
    let texts: Vec<&Vec<u32>> = sequences.iter().filter(|ids| ids.len() > 1).collect();
    match model.descriptor {
        Descriptor::Int16(_) => totals.add_int16_texts(graph, model, logit_fraction, &texts)?,
        _ => texts
            .iter()
            .try_for_each(|ids| totals.add_int8_text(graph, model, logit_fraction, ids))?,
    }
    totals.report()
}

impl DecoderTotals {
    pub(crate) fn report(self) -> Result<DecoderFidelity, FidelityError> {
        if self.tokens == 0 {
            return Err(FidelityError::Empty);
        }
        let mean = |sum: f64| sum / self.tokens as f64;
        let share = |(clipped_count, total): (u64, u64)| clipped_count as f64 / total.max(1) as f64;
        Ok(DecoderFidelity {
            tokens: self.tokens,
            top1_agreement: self.agreeing_tokens as f64 / self.tokens as f64,
            float_perplexity: libm::exp(mean(self.float_loss)),
            integer_perplexity: libm::exp(mean(self.integer_loss)),
            divergence: mean(self.divergence),
            logits: summarise(&self.logits),
            layers: self.layers.iter().map(|c| summarise(c)).collect(),
            saturation: self
                .clip_counts
                .into_iter()
                .filter(|(_, c)| c.0 > 0)
                .map(|(name, c)| (name, share(c)))
                .collect(),
        })
    }

    fn add_int8_text(
        &mut self,
        graph: &FloatDecoder,
        model: &IntegerModel,
        logit_fraction: i32,
        ids: &[u32],
    ) -> Result<(), FidelityError> {
        let wrong_kind = || InferError::Kind(model.descriptor.name().to_owned(), "a decoder");
        let mult = &model.descriptor.decoder().ok_or_else(wrong_kind)?.head.mult;
        // Every row is checked: each predicts the token after it.
        let sequences = vec![Sequence::greedy(1, ids.len() as u32 - 1)];
        let trace = run(
            model,
            &PublicInput {
                ids: ids.to_vec(),
                sequences,
                output: Vec::new(),
            },
        )?;
        let mut layer_outputs: Vec<Vec<f32>> = Vec::new();
        let inputs = &ids[..ids.len() - 1];
        let float = forward(graph, inputs, &mut |_, stage, values, _| {
            if stage == Stage::Out {
                layer_outputs.push(values.to_vec());
            }
        })?;
        let tokens = inputs.len();
        let padded_tokens = padded_length(inputs.len());
        let unit = 2f64.powi(-logit_fraction);
        let mut cosines = Vec::new();
        for (t, row) in float.chunks_exact(graph.config.vocab).enumerate() {
            let integer: Vec<f64> = (0..row.len())
                // The logit of token id `j` at position `t` is its multiplier times its clipped
                // accumulator, `t_hat`.
                .map(|j| {
                    let y = f64::from(mult[j])
                        * f64::from(trace.head.linear.t_hat[j * padded_tokens + t])
                        * unit;
                    graph.config.logit_cap.map_or(y, |c| c * libm::tanh(y / c))
                })
                .collect();
            self.add_position(&PositionComparison::new(row, &integer, ids[t + 1]));
            cosines.push(cosine(
                row.iter().copied().zip(integer.iter().map(|&v| v as f32)),
            ));
        }
        self.add_logit_cosines(&cosines);
        self.layers.resize(layer_outputs.len(), Vec::new());
        for ((float, layer), cosines) in layer_outputs
            .iter()
            .zip(&trace.layers)
            .zip(&mut self.layers)
        {
            cosines.push(stream_cosine(float, &layer.ffn.x, trace.t_pad, tokens));
        }
        self.add_saturation(model, &trace, tokens);
        Ok(())
    }

    /// Adds the comparison at one position.
    pub(super) fn add_position(&mut self, position: &PositionComparison) {
        self.tokens += 1;
        self.agreeing_tokens += usize::from(position.agrees);
        self.float_loss += position.float_loss;
        self.integer_loss += position.integer_loss;
        self.divergence += position.divergence;
    }

    /// Adds the mean of one text's per-position logit cosines.
    pub(super) fn add_logit_cosines(&mut self, logits: &[f64]) {
        self.logits
            .push(logits.iter().sum::<f64>() / logits.len().max(1) as f64);
    }

    fn add_saturation(&mut self, model: &IntegerModel, trace: &DecoderTrace, tokens: usize) {
        let Some(decoder) = model.descriptor.decoder() else {
            return;
        };
        for (l, (spec, layer_trace)) in decoder.layers.iter().zip(&trace.layers).enumerate() {
            // An accumulator is clipped if it does not fit in 16 bits after `e` bits are dropped
            // with rounding.
            let is_clipped = |acc: i32, e: u8| {
                !(-32_768..32_768).contains(&((i64::from(acc) + (1 << (e - 1))) >> e))
            };
            let linears = [
                ("q", &layer_trace.q.acc, spec.q.linear.e),
                ("k", &layer_trace.k.acc, spec.k.linear.e),
                ("v", &layer_trace.v.acc, spec.v.e),
                ("gate", &layer_trace.gate.acc, spec.gate.e),
                ("up", &layer_trace.up.acc, spec.up.e),
                ("product", &layer_trace.product.acc, spec.product.e),
            ];
            for (name, acc, e) in linears {
                self.count_clipped(format!("layer.{l}.{name}"), acc, trace.t_pad, tokens, |a| {
                    is_clipped(a, e)
                });
            }
            for (name, t_hat) in [
                ("o", &layer_trace.o.t_hat),
                ("down", &layer_trace.down.t_hat),
            ] {
                let is_saturated = |v: i16| v == i16::MAX || v == i16::MIN;
                self.count_clipped(
                    format!("layer.{l}.{name}"),
                    t_hat,
                    trace.t_pad,
                    tokens,
                    is_saturated,
                );
            }
        }
    }

    fn count_clipped<T: Copy>(
        &mut self,
        name: String,
        values: &[T],
        padded_tokens: usize,
        tokens: usize,
        is_clipped: impl Fn(T) -> bool,
    ) {
        let (clipped_count, total) = self.clip_counts.entry(name).or_default();
        for &v in values
            .chunks_exact(padded_tokens)
            .flat_map(|row| &row[..tokens])
        {
            *clipped_count += u64::from(is_clipped(v));
            *total += 1;
        }
    }
}

/// Returns the cosine similarity of a float residual stream of `tokens` tokens and an integer
/// stream whose rows are padded to `padded_tokens` tokens.
pub(super) fn stream_cosine(
    float: &[f32],
    integer: &[i32],
    padded_tokens: usize,
    tokens: usize,
) -> f64 {
    let rows = integer
        .chunks_exact(padded_tokens)
        .flat_map(|row| &row[..tokens]);
    cosine(rows.map(|&x| x as f32).zip(float.iter().copied()))
}

/// Returns the first index of the maximum, which is how the proof breaks ties.
fn argmax(values: &[f64]) -> usize {
    values
        .iter()
        .enumerate()
        .fold(0, |best, (i, v)| if *v > values[best] { i } else { best })
}

fn log_softmax(values: &[f64]) -> Vec<f64> {
    let max = values.iter().copied().fold(f64::NEG_INFINITY, f64::max);
    let log_sum = libm::log(values.iter().map(|v| libm::exp(v - max)).sum::<f64>()) + max;
    values.iter().map(|v| v - log_sum).collect()
}
