//! Compares a classifier's logits and labels with those of its float model.

use super::{Cosine, EncoderTotals, FidelityError, cosine, summarise};
use crate::graph::{Graph, evaluate};
use crate::import::{ClassifierHeads, ImportError, ImportedModel};
use crate::infer;
use crate::weights::IntegerModel;
use obelysk_protocol::circuit::descriptor::MAX_INT8_TOKENS;
use serde::Serialize;

/// Number of a sentence's words that stand for a query.
const QUERY_WORDS: usize = 4;

/// The fidelity report of a classifier.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct ClassifierFidelity {
    /// Number of texts and pairs measured.
    pub inputs: usize,
    /// Share of them that get the float model's label.
    pub label_agreement: f64,
    /// Root mean square of the logits' errors, relative to that of the logits.
    pub relative_logit_error: f64,
    /// Largest error of a logit.
    pub worst_logit_error: f64,
    /// Cosine similarity of all logits together.
    pub logit_cosine: f64,
    /// Cosine similarity of the token vectors after the embedding norm and after each layer.
    pub layers: Vec<Cosine>,
}

/// Makes one input of each sentence, for calibrating or measuring a classifier. In turn, they are
/// the sentence alone, a pair with a related query, and a pair with an unrelated one.
///
/// # Errors
/// The tokenizer fails.
pub fn classifier_inputs<'s>(
    model: &ImportedModel,
    sentences: impl Iterator<Item = &'s str>,
) -> Result<Vec<Vec<u32>>, ImportError> {
    let mut query = String::new();
    let encode = |(index, sentence): (usize, &str)| {
        if index % 3 == 1 {
            query = sentence.split_inclusive(' ').take(QUERY_WORDS).collect();
        }
        let mut ids = match index % 3 {
            0 => model.tokenizer.encode(sentence)?,
            _ => model.tokenizer.encode_pair(query.trim_end(), sentence)?,
        };
        ids.truncate(model.config.positions().min(MAX_INT8_TOKENS));
        Ok(ids)
    };
    sentences.enumerate().map(encode).collect()
}

/// Measures a classifier's fidelity on `inputs`.
///
/// # Errors
/// See [`FidelityError`].
pub fn compare_classifier<'s>(
    graph: &Graph,
    heads: &ClassifierHeads,
    model: &IntegerModel,
    inputs: impl Iterator<Item = &'s [u32]>,
) -> Result<ClassifierFidelity, FidelityError> {
    let mut totals = EncoderTotals::default();
    let mut logits = Vec::new();
    let mut count = 0;
    let mut agreeing = 0;
    for ids in inputs {
        let values = evaluate(graph, ids)?;
        let trace = infer::run(model, ids)?;
        totals.add_layer_cosines(graph, &values, &trace)?;
        let first_token = values.output().iter().step_by(ids.len());
        let state: Vec<f64> = first_token.map(|&value| value.into()).collect();
        let (float, integer) = heads
            .float
            .classify_floats(&state)
            .zip(heads.integer.classify(&trace.pooled))
            .ok_or_else(|| FidelityError::Node("head".to_owned()))?;
        count += 1;
        agreeing += usize::from(float.label == integer.label);
        logits.extend(float.logits.into_iter().zip(integer.logits));
    }
    if count == 0 {
        return Err(FidelityError::Empty);
    }
    let errors = || {
        logits
            .iter()
            .map(|&(a, b)| (f64::from(a) - f64::from(b)).abs())
    };
    let squared_errors: f64 = errors().map(|error| error * error).sum();
    let squares: f64 = logits
        .iter()
        .map(|&(a, _)| f64::from(a) * f64::from(a))
        .sum();
    Ok(ClassifierFidelity {
        inputs: count,
        label_agreement: agreeing as f64 / count as f64,
        relative_logit_error: (squared_errors / squares.max(f64::EPSILON)).sqrt(),
        worst_logit_error: errors().fold(0.0, f64::max),
        logit_cosine: cosine(logits.iter().copied()),
        layers: totals
            .cosines
            .iter()
            .map(|layer| summarise(layer))
            .collect(),
    })
}
