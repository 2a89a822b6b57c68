//! Measures how far the integer model is from the float model, on text that was not used for
//! calibration.

pub mod by_length;
mod classifier;
pub(crate) mod decoder;
mod gate;
pub(crate) mod int16;
mod logits;

pub use classifier::{ClassifierFidelity, classifier_inputs, compare_classifier};
pub use decoder::{DecoderFidelity, compare_decoder};
pub use gate::LowFidelity;

use crate::graph::{FloatError, Graph, Op, Values, evaluate};

use crate::import::{ImportError, TextTokenizer};
use crate::infer::{self, InferError, ModelTrace};
use crate::tables::NORM_UNIT;
use crate::weights::IntegerModel;
use obelysk_protocol::circuit::descriptor::{Encoder, MAX_INT8_TOKENS};
use serde::Serialize;
use serde_json::Value;
use std::collections::BTreeMap;
use thiserror::Error;

/// Built-in test text: at least 200 sentences, 1 to 256 tokens, disjoint from calibration.
const SENTENCES: &str = include_str!("../../data/sentences.txt");
const DIALOGUES: &str = include_str!("../../data/dialogues.txt");
const PROGRAMS: &str = include_str!("../../data/programs.txt");

/// The reason fidelity could not be measured.
#[derive(Debug, Error)]
pub enum FidelityError {
    /// The tokenizer failed on a sentence.
    #[error(transparent)]
    Tokenizer(#[from] ImportError),
    /// The float model failed on a sentence.
    #[error(transparent)]
    Float(#[from] FloatError),
    /// The integer model failed on a sentence.
    #[error(transparent)]
    Infer(#[from] InferError),
    /// The float graph and the integer model have different layers.
    #[error(
        "the float graph has no node `{0}`; the graph and the integer model come from different \
         models"
    )]
    Node(String),
    /// No sentence was given.
    #[error("no sentence to measure on: pass at least one")]
    Empty,
}

/// Mean and worst value of a cosine similarity.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Cosine {
    /// Mean over sentences.
    pub mean: f64,
    /// Minimum over sentences.
    pub worst: f64,
}

/// The fidelity report of an encoder, which is printed after quantising.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Fidelity {
    /// Number of sentences measured.
    pub sentences: usize,
    /// Number of tokens measured.
    pub tokens: usize,
    /// Cosine similarity of the final sentence embeddings.
    pub embedding: Cosine,
    /// Text of the worst sentence.
    pub worst_sentence: String,
    /// Cosine similarity of the token vectors after the embedding norm (first entry) and after each
    /// layer.
    pub layers: Vec<Cosine>,
    /// Share of saturated values per tensor, by name; zero for most.
    pub saturation: BTreeMap<String, f64>,
}

/// Running totals over all sentences.
#[derive(Default)]
struct EncoderTotals {
    /// Cosine similarities per layer (the embedding norm first) and sentence.
    cosines: Vec<Vec<f64>>,
    /// Number of clipped values and total number of values, by tensor name.
    clip_counts: BTreeMap<String, (u64, u64)>,
}

/// Returns the built-in test sentences.
pub fn builtin_sentences() -> impl Iterator<Item = &'static str> {
    SENTENCES.lines().filter(|l| !l.is_empty())
}

/// Returns the default evaluation text for decoders: the built-in sentences, dialogues and source
/// code.
#[must_use]
pub fn builtin_text() -> String {
    [SENTENCES, DIALOGUES, PROGRAMS].join("\n")
}

/// Converts a report to its stored form, with each measured number rounded to eight digits. CPUs
/// may differ in the last digits, and the report's digest is part of the model id.
#[must_use]
pub fn stored_report(report: &impl Serialize) -> Value {
    // Reports have strings as their only keys, so they always convert.
    round_floats(serde_json::to_value(report).unwrap_or_default())
}

/// Records in a stored report that the float model's weights were dequantised from `format`, as
/// returned by [`crate::import::dequantised_from`].
#[must_use]
pub fn with_source_format(mut report: Value, format: Option<&str>) -> Value {
    if let (Some(fields), Some(format)) = (report.as_object_mut(), format) {
        fields.insert("dequantised_from".to_owned(), format.into());
    }
    report
}

fn round_floats(report: Value) -> Value {
    match report {
        Value::Number(number) if number.is_f64() => {
            let rounded = number
                .as_f64()
                .and_then(|value| format!("{value:.7e}").parse().ok());
            rounded
                .and_then(serde_json::Number::from_f64)
                .map_or(Value::Number(number), Value::Number)
        }
        Value::Array(list) => list.into_iter().map(round_floats).collect(),
        Value::Object(fields) => fields
            .into_iter()
            .map(|(name, value)| (name, round_floats(value)))
            .collect(),
        other => other,
    }
}

/// Measures an encoder's fidelity on `sentences`. Each sentence is truncated to the number of
/// tokens that the model and a proof support.
///
/// # Errors
/// See [`FidelityError`].
pub fn measure<'s>(
    graph: &Graph,
    tokenizer: &TextTokenizer,
    model: &IntegerModel,
    sentences: impl IntoIterator<Item = &'s str>,
) -> Result<Fidelity, FidelityError> {
    let encoder = model
        .descriptor
        .encoder()
        .ok_or_else(|| InferError::Kind(model.descriptor.name().to_owned(), "an encoder"))?;
    let max_tokens = MAX_INT8_TOKENS.min(encoder.positions as usize);
    let mut totals = EncoderTotals::default();
    let mut embedding_cosines = Vec::new();
    let mut tokens = 0;
    let mut worst = (f64::INFINITY, String::new());
    for sentence in sentences {
        let ids = tokenizer.encode_truncated(sentence, max_tokens)?;
        let values = evaluate(graph, &ids)?;
        let trace = infer::run(model, &ids)?;
        let integer_embedding = infer::embedding(&encoder.output, &trace.pooled, trace.tokens);
        let cos = cosine(
            integer_embedding
                .iter()
                .copied()
                .zip(values.output().iter().copied()),
        );
        if cos < worst.0 {
            worst = (cos, sentence.to_owned());
        }
        embedding_cosines.push(cos);
        totals.add_layer_cosines(graph, &values, &trace)?;
        totals.add_encoder_saturation(encoder, &trace);
        tokens += ids.len();
    }
    if embedding_cosines.is_empty() {
        return Err(FidelityError::Empty);
    }
    let share = |(clipped_count, total): (u64, u64)| clipped_count as f64 / total.max(1) as f64;
    Ok(Fidelity {
        sentences: embedding_cosines.len(),
        tokens,
        embedding: summarise(&embedding_cosines),
        worst_sentence: worst.1,
        layers: totals.cosines.iter().map(|c| summarise(c)).collect(),
        saturation: totals
            .clip_counts
            .into_iter()
            .map(|(name, counts)| (name, share(counts)))
            .collect(),
    })
}

impl EncoderTotals {
    fn add_layer_cosines(
        &mut self,
        graph: &Graph,
        values: &Values,
        trace: &ModelTrace,
    ) -> Result<(), FidelityError> {
        let outputs =
            std::iter::once(&trace.embed.norm.u).chain(trace.layers.iter().map(|l| &l.ffn.norm.u));
        for (i, u) in outputs.enumerate() {
            let name = if i == 0 {
                "embed.norm".to_owned()
            } else {
                format!("layer.{}.norm2", i - 1)
            };
            let node = graph
                .find(&name)
                .ok_or_else(|| FidelityError::Node(name.clone()))?;
            let Op::Norm { gain, bias, .. } = &graph.nodes[node].op else {
                return Err(FidelityError::Node(name));
            };
            // `u` is the norm's integer output, before its gain and bias. `unit` is the real value
            // of one step of it.
            let unit = ((gain.data.len() as f64).sqrt() / NORM_UNIT) as f32;
            let rows = u
                .chunks_exact(trace.t_pad)
                .zip(gain.data.iter().zip(bias.data.iter()));
            let dequantised = rows.flat_map(|(row, (g, b))| {
                row[..trace.tokens]
                    .iter()
                    .map(move |&u| f32::from(u) * unit * g + b)
            });
            if self.cosines.len() <= i {
                self.cosines.push(Vec::new());
            }
            self.cosines[i].push(cosine(dequantised.zip(values.nodes[node].iter().copied())));
        }
        Ok(())
    }

    fn add_encoder_saturation(&mut self, encoder: &Encoder, trace: &ModelTrace) {
        for (l, (spec, layer_trace)) in encoder.layers.iter().zip(&trace.layers).enumerate() {
            let linears = [
                ("q", &layer_trace.q.acc, spec.q.e),
                ("k", &layer_trace.k.acc, spec.k.e),
                ("v", &layer_trace.v.acc, spec.v.e),
                ("o", &layer_trace.o.acc, spec.o.e),
                ("up", &layer_trace.up.acc, spec.up.e),
                ("down", &layer_trace.down.acc, spec.down.e),
            ];
            for (name, acc, e) in linears {
                // An accumulator is clipped if it does not fit in 16 bits after `e` bits are
                // dropped with rounding.
                let is_clipped =
                    |a: i32| !(-32_768..32_768).contains(&((i64::from(a) + (1 << (e - 1))) >> e));
                self.tally_clipped(format!("layer.{l}.{name}"), acc, trace, is_clipped);
            }
            self.tally_clipped(
                format!("layer.{l}.act"),
                &layer_trace.act,
                trace,
                |a: i16| a == i16::MAX || a == i16::MIN,
            );
        }
    }

    fn tally_clipped<T: Copy>(
        &mut self,
        name: String,
        values: &[T],
        trace: &ModelTrace,
        is_clipped: impl Fn(T) -> bool,
    ) {
        let unpadded = values
            .chunks_exact(trace.t_pad)
            .flat_map(|row| &row[..trace.tokens]);
        let (clipped_count, total) = self.clip_counts.entry(name).or_default();
        for &v in unpadded {
            *clipped_count += u64::from(is_clipped(v));
            *total += 1;
        }
    }
}

/// Returns the cosine similarity of two vectors given as pairs of components, or 1 if both are
/// zero.
fn cosine(pairs: impl Iterator<Item = (f32, f32)>) -> f64 {
    let mut ab = 0f64;
    let mut aa = 0f64;
    let mut bb = 0f64;
    for (a, b) in pairs {
        let a = f64::from(a);
        let b = f64::from(b);
        ab += a * b;
        aa += a * a;
        bb += b * b;
    }
    cosine_from_sums(ab, aa, bb)
}

/// Returns the cosine of two vectors `a` and `b` from their three dot products.
fn cosine_from_sums(ab: f64, aa: f64, bb: f64) -> f64 {
    if aa == 0.0 && bb == 0.0 {
        1.0
    } else {
        ab / (aa.sqrt() * bb.sqrt()).max(1e-300)
    }
}

fn summarise(cosines: &[f64]) -> Cosine {
    Cosine {
        mean: cosines.iter().sum::<f64>() / cosines.len().max(1) as f64,
        worst: cosines.iter().copied().fold(f64::INFINITY, f64::min),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    /// Both values were measured on the same model, with and without fused multiply-add in the C
    /// library's exponential.
    #[test]
    fn stored_report_ignores_last_digit_differences_between_cpus() {
        let report = |divergence: f64| json!({ "divergence": divergence, "tokens": 11220, "layers": [{ "mean": 0.99, "worst": -1.0 }] });
        let [with_fma, without_fma] = [0.0001547888097046836, 0.00015478880970468375]
            .map(|value| stored_report(&report(value)));
        assert_eq!(with_fma, without_fma);
        assert_eq!(with_fma, report(0.00015478881));
        assert_eq!(stored_report(&1234.567890123), json!(1234.5679));
    }
}
