//! Records the value range of every float tensor over sample sentences. The quantiser chooses its
//! scales from these ranges.
//!
//! The built-in sentences are disjoint from those used to measure fidelity.

use crate::graph::{FloatError, Graph, NodeId, Op, evaluate};
use crate::import::{ImportError, TextTokenizer};
use obelysk_parallel::prelude::*;
use thiserror::Error;

/// Built-in calibration text: several natural languages, code and numbers, with one to about two
/// hundred tokens per line.
const SENTENCES: &str = include_str!("../data/calibration.txt");

/// Reason why calibration failed.
#[derive(Debug, Error)]
pub enum CalibrateError {
    /// The tokenizer failed on a sentence.
    #[error(transparent)]
    Tokenizer(#[from] ImportError),
    /// The float model failed on a sentence.
    #[error(transparent)]
    Float(#[from] FloatError),
    /// No calibration input was given.
    #[error("no calibration sentence: pass at least one")]
    Empty,
}

/// Smallest and largest value of each channel of a node, which is one operation in the float
/// model's graph.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ranges {
    /// Smallest value per channel.
    pub lo: Vec<f32>,
    /// Largest value per channel.
    pub hi: Vec<f32>,
}

/// First and second moments of a linear layer's input. If the input comes from a norm, they
/// describe the normalised value before gain and bias.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Moments {
    token_count: usize,
    /// Sum of each channel's values.
    sum: Vec<f64>,
    /// Sum of products, row-major.
    product_sums: Vec<f64>,
}

/// Calibration statistics for all nodes of a graph.
#[derive(Clone, Debug, PartialEq)]
pub struct Calibration {
    nodes: Vec<Ranges>,
    /// Empty for nodes that no linear layer reads.
    moments: Vec<Moments>,
    /// Number of tokens processed.
    pub tokens: usize,
}

impl Ranges {
    /// Widens the ranges to include `values`, a `channels x tokens` array.
    pub(crate) fn extend(&mut self, values: &[f32], tokens: usize) {
        let rows = values.chunks_exact(tokens);
        if self.lo.is_empty() {
            self.lo = vec![f32::INFINITY; rows.len()];
            self.hi = vec![f32::NEG_INFINITY; rows.len()];
        }
        for ((lo, hi), row) in self.lo.iter_mut().zip(&mut self.hi).zip(rows) {
            *lo = row.iter().copied().fold(*lo, f32::min);
            *hi = row.iter().copied().fold(*hi, f32::max);
        }
    }

    /// Returns the largest magnitude over all channels.
    #[must_use]
    pub(crate) fn max_abs(&self) -> f64 {
        self.lo
            .iter()
            .chain(&self.hi)
            .map(|v| f64::from(v.abs()))
            .fold(0.0, f64::max)
    }
}

impl Moments {
    /// Accumulates `values`, a `channels x tokens` array.
    pub(crate) fn extend(&mut self, values: &[f32], tokens: usize) {
        let channels = values.len() / tokens;
        if self.sum.is_empty() {
            self.sum = vec![0.0; channels];
            self.product_sums = vec![0.0; channels * channels];
        }
        self.token_count += tokens;
        let rows = self
            .product_sums
            .par_chunks_exact_mut(channels)
            .zip(&mut self.sum);
        rows.zip(values.par_chunks_exact(tokens))
            .for_each(|((product, sum), a)| {
                *sum += a.iter().map(|&v| f64::from(v)).sum::<f64>();
                crate::wide!(
                    for (p, b) in product.iter_mut().zip(values.chunks_exact(tokens)) {
                        *p += f64::from(dot(a, b));
                    }
                );
            });
    }

    /// Returns the mean of each channel.
    #[must_use]
    pub(crate) fn mean(&self) -> Vec<f64> {
        self.sum
            .iter()
            .map(|s| s / self.token_count.max(1) as f64)
            .collect()
    }

    /// Returns the covariance matrix of the channels, row-major.
    #[must_use]
    pub(crate) fn covariance(&self) -> Vec<f64> {
        let mean = self.mean();
        let n = self.token_count.max(1) as f64;
        let channels = mean.len();
        self.product_sums
            .iter()
            .enumerate()
            .map(|(i, p)| p / n - mean[i / channels] * mean[i % channels])
            .collect()
    }
}

/// Computes a dot product with eight partial sums, so the loop vectorises without reordering the
/// additions within any sum.
#[inline(always)]
pub(crate) fn dot(a: &[f32], b: &[f32]) -> f32 {
    let mut sums = [0f32; 8];
    let (a8, a_rest) = a.as_chunks::<8>();
    let (b8, b_rest) = b.as_chunks::<8>();
    let remainder_sum: f32 = a_rest.iter().zip(b_rest).map(|(a, b)| a * b).sum();
    for (a, b) in a8.iter().zip(b8) {
        for (s, (a, b)) in sums.iter_mut().zip(a.iter().zip(b)) {
            *s += a * b;
        }
    }
    sums.iter().sum::<f32>() + remainder_sum
}

impl Calibration {
    fn new(graph: &Graph) -> Self {
        let nodes = graph.nodes.len();
        Self {
            nodes: vec![Ranges::default(); nodes],
            moments: vec![Moments::default(); nodes],
            tokens: 0,
        }
    }

    /// Returns the moments of a node that is the input of a linear layer. They are empty for other
    /// nodes.
    #[must_use]
    pub(crate) fn moments(&self, id: NodeId) -> &Moments {
        &self.moments[id]
    }

    /// Returns the ranges of one node.
    #[must_use]
    pub fn node(&self, id: NodeId) -> &Ranges {
        &self.nodes[id]
    }
}

/// Returns the built-in calibration sentences.
pub fn builtin_sentences() -> impl Iterator<Item = &'static str> {
    SENTENCES.lines().filter(|l| !l.is_empty())
}

/// Runs the float model over `sentences` and records the ranges. Sentences longer than `positions`
/// tokens, the size of the position table, are truncated.
///
/// # Errors
/// See [`CalibrateError`].
pub fn calibrate<'s>(
    graph: &Graph,
    tokenizer: &TextTokenizer,
    positions: usize,
    sentences: impl IntoIterator<Item = &'s str>,
) -> Result<Calibration, CalibrateError> {
    let mut calibration = Calibration::new(graph);
    for sentence in sentences {
        calibration.record(graph, &tokenizer.encode_truncated(sentence, positions)?)?;
    }
    if calibration.tokens == 0 {
        Err(CalibrateError::Empty)
    } else {
        Ok(calibration)
    }
}

/// Like [`calibrate`], for inputs given as token ids.
///
/// # Errors
/// See [`CalibrateError`].
pub fn calibrate_ids<'s>(
    graph: &Graph,
    inputs: impl IntoIterator<Item = &'s [u32]>,
) -> Result<Calibration, CalibrateError> {
    let mut calibration = Calibration::new(graph);
    for ids in inputs {
        calibration.record(graph, ids)?;
    }
    if calibration.tokens == 0 {
        Err(CalibrateError::Empty)
    } else {
        Ok(calibration)
    }
}

impl Calibration {
    /// Runs the float model on one input and adds its values to the statistics.
    fn record(&mut self, graph: &Graph, ids: &[u32]) -> Result<(), CalibrateError> {
        let values = evaluate(graph, ids)?;
        for ((ranges, value), node) in self.nodes.iter_mut().zip(&values.nodes).zip(&graph.nodes) {
            // The pooled output has no token axis.
            let is_pooled = matches!(node.op, Op::Pool { .. });
            ranges.extend(value, if is_pooled { 1 } else { values.tokens });
        }
        let mut linear_inputs: Vec<NodeId> = graph
            .nodes
            .iter()
            .filter_map(|n| linear_input(&n.op))
            .collect();
        linear_inputs.dedup();
        for id in linear_inputs {
            let moments = &mut self.moments[id];
            let value = &values.nodes[id];
            match &graph.nodes[id].op {
                Op::Norm { gain, bias, .. } => {
                    let affine = gain.data.iter().zip(bias.data.iter());
                    let rows = value.chunks_exact(values.tokens).zip(affine);
                    // With zero gain, the normalised value cannot be recovered. Use zero, which is
                    // the mean over channels.
                    let undo_affine =
                        |v: f32, g: f32, b: f32| if g.abs() < 1e-6 { 0.0 } else { (v - b) / g };
                    let normalised: Vec<f32> = rows
                        .flat_map(|(row, (&g, &b))| row.iter().map(move |&v| undo_affine(v, g, b)))
                        .collect();
                    moments.extend(&normalised, values.tokens);
                }
                _ => moments.extend(value, values.tokens),
            }
        }
        self.tokens += ids.len();
        Ok(())
    }
}

fn linear_input(op: &Op) -> Option<NodeId> {
    match op {
        Op::Linear { input, .. } => Some(*input),
        _ => None,
    }
}
