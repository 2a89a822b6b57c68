//! Collects the settings and the weights of a BERT encoder from the steps that its graph takes.

use super::proto::Graph;
use super::steps::{Linear, Norm, Step, StepId, Steps, Weight};
use super::storage::Storage;
use super::trace::{self, Refusal};
use crate::import::encoded::Layout;
use crate::import::file::shortest_decimal;
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// Lengths of the texts for which the graph is traced, unless the model has fewer positions. The
/// first must be at least 2, to tell positions from token types.
const TRACED_LENGTHS: [usize; 3] = [2, 7, 512];

/// A weight of the encoder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Parameter {
    /// Index into the graph's tensors.
    pub tensor: usize,
    pub layout: Layout,
}

/// The settings that all layers must share.
#[derive(Clone, Copy, Debug, PartialEq)]
struct LayerSettings {
    heads: usize,
    ffn: usize,
    eps: [f32; 2],
}

/// An encoder in the terms of `transformers`.
#[derive(Debug, Default, PartialEq)]
pub(super) struct Encoder {
    /// Contents of `config.json`.
    pub config: Value,
    /// Weights by name.
    pub parameters: BTreeMap<String, Parameter>,
    positions: usize,
    /// Total size of the matrices, counting a shared one each time that it is used.
    matrix_bytes: u64,
}

impl Encoder {
    /// Checks that `graph` is a BERT encoder, and returns it.
    pub(crate) fn recognise(graph: &Graph, storage: &Storage) -> Result<Self, Refusal> {
        let trace = |tokens: usize| {
            let (steps, output) = trace::run(graph, storage, tokens)?;
            Self::collect(&steps, output)
        };
        let [shortest, others @ ..] = TRACED_LENGTHS;
        let encoder = trace(shortest)?;
        for tokens in others {
            if trace(tokens.min(encoder.positions))? != encoder {
                return Err("its structure depends on the number of tokens".to_owned());
            }
        }
        // Every use of a matrix takes memory, so a small file must not stand for a huge model.
        if encoder.matrix_bytes > storage.size() {
            return Err("its layers share their weights, or its files are incomplete".to_owned());
        }
        Ok(encoder)
    }

    fn collect(steps: &Steps, output: StepId) -> Result<Self, Refusal> {
        let incomplete = || "its first output is not the output of a layer".to_owned();
        let norm_at = |id: StepId| match steps.get(id) {
            Step::Norm(norm) => Ok(norm),
            _ => Err(incomplete()),
        };
        // Walk back from the output to the embedding.
        let mut layers = Vec::new();
        let mut last = norm_at(output)?;
        while let Step::FeedForwardSum { up, down } = steps.get(last.input) {
            let middle = norm_at(up.input)?;
            let Step::AttentionSum { attention, output } = steps.get(middle.input) else {
                return Err(incomplete());
            };
            let linears = [
                attention.query,
                attention.key,
                attention.value,
                output,
                up,
                down,
            ];
            let settings = LayerSettings {
                heads: attention.heads,
                ffn: up.matrix.columns,
                eps: [middle.eps, last.eps],
            };
            layers.push(Layer {
                settings,
                linears,
                norms: [middle, last],
            });
            last = norm_at(attention.query.input)?;
        }
        let (Step::Embedding { tables, width, .. }, Some(layer)) =
            (steps.get(last.input), layers.first())
        else {
            return Err(incomplete());
        };
        let settings = LayerSettings {
            eps: [last.eps; 2],
            ..layer.settings
        };
        if layers.iter().any(|layer| layer.settings != settings) {
            return Err("its layers differ in heads, inner width or epsilon".to_owned());
        }
        let mut encoder = Self::default();
        let mut add_table = |name: &str, table: Option<Weight>| {
            let table = table.ok_or_else(incomplete)?;
            encoder.add(format!("embeddings.{name}_embeddings.weight"), table, false);
            table.rows.ok_or_else(incomplete)
        };
        let vocab = add_table("word", tables.word)?;
        let types = add_table("token_type", tables.token_type)?;
        let positions = add_table("position", tables.position)?;
        encoder.positions = positions;
        encoder.add_norm("embeddings.LayerNorm", last);
        for (index, layer) in layers.iter().rev().enumerate() {
            encoder.add_layer(index, layer);
        }
        encoder.config = json!({
            "model_type": "bert", "vocab_size": vocab, "hidden_size": width,
            "num_hidden_layers": layers.len(), "num_attention_heads": settings.heads,
            "intermediate_size": settings.ffn, "max_position_embeddings": positions,
            "type_vocab_size": types, "layer_norm_eps": shortest_decimal(last.eps),
        });
        Ok(encoder)
    }

    fn add(&mut self, name: String, weight: Weight, transpose: bool) {
        let layout = if weight.transposed == transpose {
            Layout::Plain
        } else {
            Layout::Transposed
        };
        let values = weight.rows.unwrap_or(0).saturating_mul(weight.columns);
        let bytes = values.saturating_mul(size_of::<f32>()) as u64;
        self.matrix_bytes = self.matrix_bytes.saturating_add(bytes);
        let tensor = weight.tensor;
        self.parameters.insert(name, Parameter { tensor, layout });
    }

    fn add_norm(&mut self, module: &str, norm: Norm) {
        self.add(format!("{module}.weight"), norm.gain, false);
        self.add(format!("{module}.bias"), norm.bias, false);
    }

    fn add_layer(&mut self, index: usize, layer: &Layer) {
        let prefix = format!("encoder.layer.{index}");
        for (module, linear) in LINEAR_MODULES.into_iter().zip(layer.linears) {
            // `MatMul` has a row for each input, and `transformers` one for each output.
            self.add(format!("{prefix}.{module}.weight"), linear.matrix, true);
            self.add(format!("{prefix}.{module}.bias"), linear.bias, false);
        }
        for (module, norm) in NORM_MODULES.into_iter().zip(layer.norms) {
            self.add_norm(&format!("{prefix}.{module}"), norm);
        }
    }
}

/// The names of a layer's projections.
const LINEAR_MODULES: [&str; 6] = [
    "attention.self.query",
    "attention.self.key",
    "attention.self.value",
    "attention.output.dense",
    "intermediate.dense",
    "output.dense",
];
/// The names of a layer's norms.
const NORM_MODULES: [&str; 2] = ["attention.output.LayerNorm", "output.LayerNorm"];

/// A layer, with its parts in the order of [`LINEAR_MODULES`] and [`NORM_MODULES`].
struct Layer {
    settings: LayerSettings,
    linears: [Linear; 6],
    norms: [Norm; 2],
}
