//! The same of a language model, of which nothing is clipped. Its integer logits lack what all tokens of a position have in common, so cosines are
//! of what is left when each position's mean is subtracted; likewise the stream behind a LayerNorm.

use super::decoder::{Position, Tally};
use super::{FidelityError, cosine};
use crate::graph::decoder::DecoderGraph;
use crate::graph::decoder_float::{Stage, forward};
use crate::infer::InferError;
use crate::infer::language::{padded_rows, run};
use crate::weights::IntegerModel;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::{PublicInput, Sequence};

impl Tally {
    /// Adds one text.
    pub fn language(
        &mut self,
        graph: &DecoderGraph,
        model: &IntegerModel,
        fraction: i32,
        ids: &[u32],
    ) -> Result<(), FidelityError> {
        let wrong = || InferError::Kind(model.descriptor.name().to_owned(), "a language model");
        let bias = &model.descriptor.language().ok_or_else(wrong)?.head.bias;
        // Every row is checked: each predicts the token after it.
        let sequences = vec![Sequence::greedy(1, ids.len() as u32 - 1)];
        let input = PublicInput { ids: ids.to_vec(), sequences, output: Vec::new() };
        let (trace, rows) = (run(model, &input)?, padded_rows(&input));
        let (inputs, config) = (&ids[..ids.len() - 1], &graph.config);
        let mut outs: Vec<Vec<f32>> = Vec::new();
        let float = forward(graph, inputs, &mut |_, stage, values, tokens| {
            if stage == Stage::Out {
                outs.push(if config.layer_norm { centred(values, tokens) } else { values.to_vec() });
            }
        })?;
        let (own, unit) = (trace.head.u.len() / config.width, 2f64.powi(-fraction));
        let compared = |(t, row): (usize, &[f32])| {
            let logit = |j: usize| i64::from(trace.head.acc[j * own + t]) + i64::from(bias.get(j).copied().unwrap_or(0));
            let real = (0..row.len()).map(|j| logit(j) as f64 * unit);
            let integer: Vec<f64> = real.map(|y| config.logit_cap.map_or(y, |c| c * libm::tanh(y / c))).collect();
            let mean = |sum: f64| sum / row.len() as f64;
            let means = [mean(row.iter().map(|&v| f64::from(v)).sum()), mean(integer.iter().sum())];
            let pair = |(&a, &b): (&f32, &f64)| ((f64::from(a) - means[0]) as f32, (b - means[1]) as f32);
            (Position::new(row, &integer, ids[t + 1]), cosine(row.iter().zip(&integer).map(pair)))
        };
        let compared: Vec<(Position, f64)> = float.par_chunks_exact(config.vocab).enumerate().map(compared).collect();
        compared.iter().for_each(|(position, _)| self.position(position));
        let cosines = compared.into_iter().map(|(_, cosine)| cosine).collect();
        self.text(cosines, outs.iter().zip(trace.layers.iter().map(|layer| &layer.ffn.x[..])), (rows, inputs.len()));
        Ok(())
    }
}

/// What a LayerNorm reads of a stream.
fn centred(x: &[f32], tokens: usize) -> Vec<f32> {
    let mut means = vec![0f64; tokens];
    let channels = (x.len() / tokens) as f64;
    for row in x.chunks_exact(tokens) {
        means.iter_mut().zip(row).for_each(|(mean, &v)| *mean += f64::from(v) / channels);
    }
    x.chunks_exact(tokens).flat_map(|row| row.iter().zip(&means).map(|(&v, mean)| (f64::from(v) - mean) as f32)).collect()
}
