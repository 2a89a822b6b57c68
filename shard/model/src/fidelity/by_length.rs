//! Measures how an int16 decoder's fidelity changes with the length of the text.
//!
//! Attention is causal, so one pass over a long text gives the logits at every shorter length too.
//! They are compared in *windows*: the positions before the text's end, and before each half of that.

use super::FidelityError;
use super::decoder::DecoderTotals;
use super::int16::StreamPair;
use super::logits::LogitPair;
use crate::graph::FloatError;
use crate::graph::decoder::FloatDecoder;
use crate::graph::decoder_forward as float;
use crate::infer::InferError;
use crate::infer::int16::{self as integer, LayerState, LogitCap, padded_rows, row_range};
use crate::store::StoreError;
use crate::suppress::lower_logits;
use crate::weights::SegmentWeights;
use crate::{StoredModel, WeightSource as _};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::continued::{Prefix, Text};
use obelysk_protocol::circuit::descriptor::Int16Model;
use serde::Serialize;
use std::ops::Range;

/// The length of the texts on which a registration's own report is measured.
pub const TEST_TEXT_TOKENS: usize = crate::quantise::int16::CALIBRATION_SEQUENCE_TOKENS;
/// The most positions in a window. Their logits take about 1 GB with the largest vocabularies.
const WINDOW_ROWS: usize = 1024;

/// The distance between two models' predictions.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Distance {
    /// Share of positions at which both predict the same next token.
    pub top1_agreement: f64,
    /// Mean Kullback-Leibler divergence from the reference, in nats.
    pub divergence: f64,
}

/// The fidelity in one window.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LengthFidelity {
    /// The length of the text at the window's end.
    pub tokens: usize,
    /// The number of positions in the window.
    pub positions: usize,
    /// The distance of the model with standard attention from the reference.
    pub standard: Distance,
    /// That of the model with fine attention, unless it is the reference.
    pub fine: Option<Distance>,
}

/// The reason why a text cannot be measured.
#[derive(Debug, thiserror::Error)]
pub enum LengthError {
    /// A model failed on the text.
    #[error(transparent)]
    Fidelity(#[from] FidelityError),
    /// The integer weights cannot be read.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The models cannot be compared.
    #[error("the source has another vocabulary than this model, or this is no int16 decoder")]
    OtherModel,
}

/// Returns the number of steps that [`measure`] reports.
#[must_use]
pub fn steps(model: &StoredModel, float: Option<&FloatDecoder>) -> usize {
    model.descriptor().layer_count() + float.map_or(0, |graph| graph.config.layers)
}

/// Runs the model on at least two tokens, with either kind of attention, and returns the windows in
/// ascending order. The reference is the `float` model, or else the one with fine attention.
///
/// # Errors
/// See [`LengthError`].
pub fn measure(
    model: &StoredModel,
    float: Option<&FloatDecoder>,
    ids: &[u32],
    progress: &dyn Fn(usize),
) -> Result<Vec<LengthFidelity>, LengthError> {
    let descriptor = model.descriptor().int16().filter(|descriptor| {
        float.is_none_or(|graph| graph.config.vocab == descriptor.vocab as usize)
    });
    let descriptor = descriptor.ok_or(LengthError::OtherModel)?;
    let windows = windows(ids.len());
    let embedding = model.segment(0)?;
    let start = |is_fine: bool| IntegerRun::new(descriptor, is_fine, &embedding, ids);
    let mut runs = [start(false)?, start(true)?];
    for layer in 0..descriptor.layers.len() {
        let weights = model.segment(layer + 1)?;
        for run in &mut runs {
            run.run_layer(layer, &weights)
                .map_err(FidelityError::from)?;
        }
        progress(layer + 1);
    }
    let float_progress = |done: usize| progress(descriptor.layers.len() + done);
    let float_run = float.map(|graph| FloatRun::new(graph, ids, &float_progress));
    let float_run = float_run.transpose().map_err(FidelityError::from)?;
    let head = model.segment(descriptor.layers.len() + 1)?;
    let compare = |window: &Range<usize>| -> Result<LengthFidelity, FidelityError> {
        let [standard, fine] = runs.each_ref().map(|run| run.logits(&head, ids, window));
        let (standard, fine) = (standard?, fine?);
        let mut reference = match &float_run {
            Some(run) => run.logits(window)?,
            None => fine.to_floats(),
        };
        let suppressed = descriptor.suppressed_tokens();
        lower_logits(&mut reference, window.len(), descriptor.vocab, &suppressed);
        // A cap that is not part of the proved function applies only next to the float model's.
        let cap = float.and_then(|graph| graph.config.logit_cap);
        let cap = cap.filter(|_| descriptor.logit_cap().is_none());
        let next_ids = &ids[window.start + 1..=window.end];
        Ok(LengthFidelity {
            tokens: window.end + 1,
            positions: window.len(),
            standard: standard.distance(&reference, next_ids, cap),
            fine: float.map(|_| fine.distance(&reference, next_ids, cap)),
        })
    };
    Ok(windows.iter().map(compare).collect::<Result<_, _>>()?)
}

/// Returns the rows of each window. The text's last token has no row.
fn windows(tokens: usize) -> Vec<Range<usize>> {
    let halve = |&length: &usize| Some(length / 2).filter(|&half| half >= WINDOW_ROWS);
    let window = |length: usize| (length - 1).saturating_sub(WINDOW_ROWS)..length - 1;
    let mut windows: Vec<_> = std::iter::successors(Some(tokens), halve)
        .map(window)
        .collect();
    windows.reverse();
    windows
}

/// Consecutive rows of the text, which inherit all keys before them like a link of a continued proof.
struct Part {
    rows: Range<usize>,
    input: PublicInput,
    prefix: Prefix,
    state: Vec<i32>,
}

impl Part {
    const fn text(&self) -> Text<'_> {
        Text {
            input: &self.input,
            prefix: Some(&self.prefix),
        }
    }
}

/// The integer model's pass over the text, in parts of [`WINDOW_ROWS`] rows. They begin where a chunk
/// of the delta rule does, because a recurrent state can be handed on nowhere else.
struct IntegerRun {
    descriptor: Int16Model,
    parts: Vec<Part>,
}

impl IntegerRun {
    fn new(
        descriptor: &Int16Model,
        is_fine: bool,
        embedding: &SegmentWeights,
        ids: &[u32],
    ) -> Result<Self, FidelityError> {
        let mut descriptor = descriptor.clone();
        descriptor.set_fine_attention(is_fine);
        let mut parts = Vec::new();
        let all_rows = ids.len() - 1;
        for first in (0..all_rows).step_by(WINDOW_ROWS) {
            let rows = first..all_rows.min(first + WINDOW_ROWS);
            let mut part = Part {
                input: StreamPair::input(&ids[rows.start..=rows.end]),
                // All but the text's first token count as the answer.
                prefix: Prefix::new(ids[..first].to_vec(), 1),
                state: Vec::new(),
                rows,
            };
            part.state = integer::embed_text(&descriptor, embedding, part.text())?.x;
            parts.push(part);
        }
        Ok(Self { descriptor, parts })
    }

    fn run_layer(&mut self, index: usize, weights: &SegmentWeights) -> Result<(), InferError> {
        let mut parent = LayerState::default();
        for part in &mut self.parts {
            let (trace, features) = integer::layer_of_link(
                &self.descriptor,
                index,
                weights,
                &part.state,
                part.text(),
                &parent,
                None,
            )?;
            part.state = trace.output_state();
            parent = features.state.map(|trace| trace.state).unwrap_or_default();
        }
        Ok(())
    }

    fn logits(
        &self,
        head: &SegmentWeights,
        ids: &[u32],
        window: &Range<usize>,
    ) -> Result<Logits<'_>, FidelityError> {
        let input = StreamPair::input(&ids[window.start..=window.end]);
        let rows = padded_rows(&input);
        let mut state = vec![0; self.descriptor.width as usize * rows];
        for (column, row) in window.clone().enumerate() {
            let part = &self.parts[row / WINDOW_ROWS];
            let values = part.state[row - part.rows.start..].iter();
            let cells = state[column..].iter_mut().step_by(rows);
            for (cell, &value) in cells.zip(values.step_by(padded_rows(&part.input))) {
                *cell = value;
            }
        }
        let mut sums = integer::head_accumulators(&self.descriptor, head, &state, &input)?;
        let cap = LogitCap::new(&self.descriptor);
        sums.iter_mut().for_each(|sum| *sum = cap.apply(*sum));
        let stride = sums.len() / self.descriptor.head_outputs();
        let suppressed = self.descriptor.suppressed_tokens();
        lower_logits(&mut sums, stride, self.descriptor.vocab, &suppressed);
        Ok(Logits {
            descriptor: &self.descriptor,
            positions: window.len(),
            sums,
        })
    }
}

/// The integer head's outputs in one window, indexed by `[token id][padded position]`.
struct Logits<'a> {
    descriptor: &'a Int16Model,
    positions: usize,
    sums: Vec<i32>,
}

impl Logits<'_> {
    fn stride(&self) -> usize {
        self.sums.len() / self.descriptor.head_outputs()
    }

    /// Returns the real value of one unit.
    fn unit(&self) -> f64 {
        2f64.powi(-i32::from(self.descriptor.head.fraction.unwrap_or(0)))
    }

    /// Returns the logits in the layout of the float model's.
    fn to_floats(&self) -> Vec<f32> {
        let unit = self.unit();
        let lines = self.sums.chunks_exact(self.stride());
        let mut floats = Vec::new();
        for (id, line) in lines.take(self.descriptor.vocab as usize).enumerate() {
            let bias = f64::from(self.descriptor.head.bias.get(id).copied().unwrap_or(0));
            let logit = |&sum: &i32| ((f64::from(sum) + bias) * unit) as f32;
            floats.extend(line[..self.positions].iter().map(logit));
        }
        floats
    }

    fn distance(&self, reference: &[f32], next_ids: &[u32], cap: Option<f64>) -> Distance {
        let pair = LogitPair {
            next_ids,
            float: reference,
            integer: &self.sums,
            integer_stride: self.stride(),
            bias: &self.descriptor.head.bias,
            unit: self.unit(),
            cap,
        };
        let mut totals = DecoderTotals::default();
        for comparison in pair.compare() {
            totals.add_position(&comparison.prediction);
        }
        Distance {
            top1_agreement: totals.agreeing_tokens as f64 / totals.tokens as f64,
            divergence: totals.divergence / totals.tokens as f64,
        }
    }
}

/// The float model after its pass over the text.
struct FloatRun<'a> {
    graph: &'a FloatDecoder,
    head: Vec<f32>,
    stream: Vec<f32>,
    rows: usize,
}

impl<'a> FloatRun<'a> {
    fn new(
        graph: &'a FloatDecoder,
        ids: &[u32],
        progress: &dyn Fn(usize),
    ) -> Result<Self, FloatError> {
        let rows = ids.len() - 1;
        let mut stream = float::embed(graph, &ids[..rows])?;
        for index in 0..graph.config.layers {
            let layer = graph.float_layer(index)?;
            stream = float::layer(
                &graph.config,
                index,
                &layer,
                &stream,
                rows,
                &mut |_, _, _, _| (),
            );
            progress(index + 1);
        }
        Ok(Self {
            graph,
            head: graph.head()?,
            stream,
            rows,
        })
    }

    fn logits(&self, window: &Range<usize>) -> Result<Vec<f32>, FloatError> {
        let stream = row_range(&self.stream, self.rows, window);
        float::logits_by_id(self.graph, &self.head, &stream, window.len())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_end_at_each_half_of_the_length_and_never_overlap() {
        assert_eq!(windows(4096), [0..1023, 1023..2047, 3071..4095]);
        for tokens in (2..=32_768).step_by(7) {
            let windows = windows(tokens);
            assert_eq!(windows.last().unwrap().end, tokens - 1);
            assert!(
                windows
                    .iter()
                    .all(|window| (1..=WINDOW_ROWS).contains(&window.len()))
            );
            assert!(windows.is_sorted_by(|a, b| a.end <= b.start), "{tokens}");
        }
    }
}
