//! Computes a label and scores from the state that a classifier's proof states, as
//! `docs/specification/classifiers.md` defines.

use data_encoding::BASE64;
use serde::de::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Name of the file with a classifier's labels and head.
pub const CLASSIFIER_FILE: &str = "classifier.json";
/// Maximum number of labels. Every response has a score for each.
pub const MAX_LABELS: usize = 1 << 16;
const FORMAT: u32 = 1;

/// The function between the head's two layers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Activation {
    /// The hyperbolic tangent.
    Tanh,
    /// `max(x, 0)`.
    Relu,
}

/// The function from logits to scores.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Scoring {
    /// Probabilities of labels that exclude each other.
    Softmax,
    /// Probabilities of independent labels.
    Sigmoid,
    /// The logits themselves.
    Identity,
}

/// A linear layer.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Linear {
    #[serde(serialize_with = "write_floats", deserialize_with = "read_floats")]
    weights: Vec<f32>,
    #[serde(serialize_with = "write_floats", deserialize_with = "read_floats")]
    biases: Vec<f32>,
}

/// A classifier's labels and head.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Classifier {
    format: u32,
    labels: Vec<String>,
    activation: Activation,
    scoring: Scoring,
    dense: Linear,
    output: Linear,
}

/// A classifier's result for one input.
#[derive(Clone, Debug, PartialEq, Serialize)]
#[non_exhaustive]
pub struct Classification {
    /// The label with the first largest logit.
    pub label: String,
    /// All of the model's labels, in the order of `scores` and `logits`.
    pub labels: Vec<String>,
    /// The probabilities of the labels, or their logits if the model's publisher says so.
    pub scores: Vec<f32>,
    /// The outputs of the head.
    pub logits: Vec<f32>,
}

// Logits and scores are never NaN.
impl Eq for Classification {}

impl Linear {
    /// Creates a layer with one row of `weights` for each of the `biases`.
    #[must_use]
    pub const fn new(weights: Vec<f32>, biases: Vec<f32>) -> Self {
        Self { weights, biases }
    }

    fn is_valid(&self, inputs: usize, outputs: usize) -> bool {
        self.biases.len() == outputs
            && inputs.checked_mul(outputs) == Some(self.weights.len())
            && self
                .weights
                .iter()
                .chain(&self.biases)
                .all(|v| v.is_finite())
    }

    fn apply(&self, input: &[f64]) -> impl Iterator<Item = f64> {
        let rows = self.weights.chunks_exact(input.len().max(1));
        rows.zip(&self.biases).map(move |(row, &bias)| {
            let terms = row.iter().zip(input);
            terms.fold(bias.into(), |sum: f64, (&weight, x)| {
                sum + f64::from(weight) * x
            })
        })
    }
}

impl Classifier {
    /// Creates the head `scoring(output(activation(dense(state))))`.
    ///
    /// # Errors
    /// The shapes do not fit, or a weight is not finite.
    pub fn new(
        labels: Vec<String>,
        dense: Linear,
        activation: Activation,
        output: Linear,
        scoring: Scoring,
    ) -> serde_json::Result<Self> {
        let width = dense.biases.len();
        Self {
            format: FORMAT,
            labels,
            activation,
            scoring,
            dense,
            output,
        }
        .checked(width)
    }

    /// Parses the [`CLASSIFIER_FILE`] of a model with `width` channels.
    ///
    /// # Errors
    /// The file is malformed, has another format, or does not fit the model.
    pub fn parse(bytes: &[u8], width: usize) -> serde_json::Result<Self> {
        serde_json::from_slice::<Self>(bytes)?.checked(width)
    }

    fn checked(self, width: usize) -> serde_json::Result<Self> {
        let problem = if self.format != FORMAT {
            "its format needs a newer Obelysk"
        } else if !(1..=MAX_LABELS).contains(&self.labels.len()) {
            "it has no labels, or too many"
        } else if !self.dense.is_valid(width, width)
            || !self.output.is_valid(width, self.labels.len())
        {
            "its weights are not finite, or do not fit the model"
        } else {
            return Ok(self);
        };
        Err(serde_json::Error::custom(problem))
    }

    /// Returns the names of the labels.
    #[must_use]
    pub fn labels(&self) -> &[String] {
        &self.labels
    }

    /// Applies the head to a proof's output. Returns `None` if that has another width.
    #[must_use]
    pub fn classify(&self, state: &[i64]) -> Option<Classification> {
        self.classify_floats(&state.iter().map(|&v| v as f64).collect::<Vec<_>>())
    }

    /// Like [`Self::classify`], for the state of a float model.
    #[must_use]
    pub fn classify_floats(&self, state: &[f64]) -> Option<Classification> {
        let activate = |x: f64| match self.activation {
            Activation::Tanh => libm::tanh(x),
            Activation::Relu => x.max(0.0),
        };
        let hidden: Vec<f64> = self.dense.apply(state).map(activate).collect();
        let round = |logit: f64| (logit as f32).clamp(f32::MIN, f32::MAX);
        let logits: Vec<f32> = self.output.apply(&hidden).map(round).collect();
        if state.len() != self.dense.biases.len() || logits.iter().any(|logit| logit.is_nan()) {
            return None;
        }
        let largest = logits.iter().copied().fold(f32::MIN, f32::max);
        let best = logits.iter().position(|&logit| logit == largest)?;
        let weight = |logit: &f32| libm::exp(f64::from(*logit) - f64::from(largest));
        let total: f64 = logits.iter().map(weight).sum();
        let score = |logit: &f32| match self.scoring {
            Scoring::Softmax => (weight(logit) / total) as f32,
            Scoring::Sigmoid => (1.0 / (1.0 + libm::exp(-f64::from(*logit)))) as f32,
            Scoring::Identity => *logit,
        };
        Some(Classification {
            label: self.labels.get(best)?.clone(),
            labels: self.labels.clone(),
            scores: logits.iter().map(score).collect(),
            logits,
        })
    }
}

/// Encodes little-endian floats in base64, which no JSON parser rounds.
#[must_use]
pub fn floats_in_base64(values: &[f32]) -> String {
    let bytes: Vec<u8> = values.iter().flat_map(|v| v.to_le_bytes()).collect();
    BASE64.encode(&bytes)
}

fn write_floats<S: Serializer>(values: &[f32], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&floats_in_base64(values))
}

fn read_floats<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Vec<f32>, D::Error> {
    let bytes = BASE64.decode(String::deserialize(deserializer)?.as_bytes());
    match bytes.map_err(D::Error::custom)?.as_chunks() {
        (values, []) => Ok(values.iter().copied().map(f32::from_le_bytes).collect()),
        _ => Err(D::Error::custom("a weight is incomplete")),
    }
}
