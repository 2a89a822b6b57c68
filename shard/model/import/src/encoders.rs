//! Lists the families of encoders, and reads their configurations. All have BERT's layers, under
//! different names.

use super::classifier::HeadSettings;
use super::config::MAX_DIMENSION;
use super::fields::Fields;
use super::sentence::SentencePipeline;
use super::{EncoderConfig, HiddenAct, ImportError, Pooling};
use obelysk_text::classifier::Activation;
use serde_json::json;
use std::path::Path;

/// The names and defaults of a family in `transformers`.
#[non_exhaustive]
pub struct EncoderFamily {
    model_type: &'static str,
    keys: ConfigKeys,
    default_vocab: usize,
    default_layers: usize,
    /// The start of the names of embeddings and layers.
    pub prefix: &'static str,
    /// The names of a layer's modules.
    pub layer: LayerModules,
    /// The row of the position table for the first token.
    pub first_position: usize,
    /// Whether the embeddings have a table of token types.
    pub has_token_types: bool,
    /// The first layer of a classifier's head.
    pub dense: &'static str,
    /// The activation between the layers of that head.
    pub activation: Activation,
    /// The second layer of that head.
    pub output: &'static str,
}

/// The keys of `config.json` that differ between families.
struct ConfigKeys {
    width: &'static str,
    layers: &'static str,
    heads: &'static str,
    ffn: &'static str,
    activation: &'static str,
    /// `None` if the family always uses the default.
    norm_eps: Option<&'static str>,
}

/// The names of a layer's modules.
#[non_exhaustive]
pub struct LayerModules {
    /// The module that contains the layers.
    pub stack: &'static str,
    /// The query projection.
    pub query: &'static str,
    /// The key projection.
    pub key: &'static str,
    /// The value projection.
    pub value: &'static str,
    /// The output projection of attention.
    pub output: &'static str,
    /// The norm after attention.
    pub attention_norm: &'static str,
    /// The first layer of the feed-forward block.
    pub up: &'static str,
    /// Its second layer.
    pub down: &'static str,
    /// The norm after the feed-forward block.
    pub ffn_norm: &'static str,
}

const BERT: EncoderFamily = EncoderFamily {
    model_type: "bert",
    keys: ConfigKeys {
        width: "hidden_size",
        layers: "num_hidden_layers",
        heads: "num_attention_heads",
        ffn: "intermediate_size",
        activation: "hidden_act",
        norm_eps: Some("layer_norm_eps"),
    },
    default_vocab: 30_522,
    default_layers: 12,
    // The tensor store removes `bert.`.
    prefix: "",
    layer: LayerModules {
        stack: "encoder",
        query: "attention.self.query",
        key: "attention.self.key",
        value: "attention.self.value",
        output: "attention.output.dense",
        attention_norm: "attention.output.LayerNorm",
        up: "intermediate.dense",
        down: "output.dense",
        ffn_norm: "output.LayerNorm",
    },
    first_position: 0,
    has_token_types: true,
    dense: "pooler.dense",
    activation: Activation::Tanh,
    output: "classifier",
};

const ROBERTA: EncoderFamily = EncoderFamily {
    model_type: "roberta",
    default_vocab: 50_265,
    prefix: "roberta.",
    // Positions begin after the id of the padding token.
    first_position: 2,
    dense: "classifier.dense",
    output: "classifier.out_proj",
    ..BERT
};

const DISTILBERT: EncoderFamily = EncoderFamily {
    model_type: "distilbert",
    keys: ConfigKeys {
        width: "dim",
        layers: "n_layers",
        heads: "n_heads",
        ffn: "hidden_dim",
        activation: "activation",
        norm_eps: None,
    },
    default_layers: 6,
    prefix: "distilbert.",
    layer: LayerModules {
        stack: "transformer",
        query: "attention.q_lin",
        key: "attention.k_lin",
        value: "attention.v_lin",
        output: "attention.out_lin",
        attention_norm: "sa_layer_norm",
        up: "ffn.lin1",
        down: "ffn.lin2",
        ffn_norm: "output_layer_norm",
    },
    has_token_types: false,
    dense: "pre_classifier",
    activation: Activation::Relu,
    ..BERT
};

const ARCHITECTURES: [(&str, &EncoderFamily); 6] = [
    ("BertModel", &BERT),
    ("BertForMaskedLM", &BERT),
    ("BertForPreTraining", &BERT),
    ("BertForSequenceClassification", &BERT),
    ("DistilBertForSequenceClassification", &DISTILBERT),
    ("RobertaForSequenceClassification", &ROBERTA),
];
const DEFAULT_NORM_EPS: f64 = 1e-12;

/// A supported architecture of encoders.
#[non_exhaustive]
pub struct Architecture {
    name: &'static str,
    /// Its tensor names and defaults.
    pub family: &'static EncoderFamily,
    /// Whether it has a classifier's head.
    pub is_classifier: bool,
}

impl Architecture {
    fn named(name: &str) -> Option<Self> {
        let name = if name == BERT.model_type {
            "BertModel"
        } else {
            name
        };
        let &(name, family) = ARCHITECTURES.iter().find(|(known, _)| *known == name)?;
        Some(Self {
            name,
            family,
            is_classifier: name.ends_with("ForSequenceClassification"),
        })
    }

    /// Returns the architecture that `config` names.
    ///
    /// # Errors
    /// Fails if it is not supported.
    pub fn of(config: &EncoderConfig) -> Result<Self, ImportError> {
        Self::named(&config.architecture)
            .ok_or_else(|| ImportError::Architecture(config.architecture.clone()))
    }

    /// Returns the encoder that `config.json` names. Without a name, its model type decides.
    pub(super) fn detect(fields: &Fields) -> Option<Self> {
        let name = fields.peek("architectures").get(0);
        Self::named(name.unwrap_or(fields.peek("model_type")).as_str()?)
    }

    /// Reads the configuration, and the sentence-transformers settings of an embedding model.
    pub(super) fn read(
        &self,
        mut fields: Fields,
        folder: &Path,
    ) -> Result<(EncoderConfig, Option<SentencePipeline>), ImportError> {
        self.check_settings(&mut fields)?;
        let sentence = if self.is_classifier {
            // Invalid labels are reported before any weight is read.
            HeadSettings::read(folder)?;
            None
        } else {
            Some(SentencePipeline::read(folder)?)
        };
        let family = self.family;
        let keys = &family.keys;
        let mut size = |key, default| fields.take_size_or(key, MAX_DIMENSION, default);
        let position_rows = size("max_position_embeddings", 512)?;
        let config = EncoderConfig {
            architecture: self.name.to_owned(),
            vocab: size("vocab_size", family.default_vocab)?,
            width: size(keys.width, 768)?,
            layers: size(keys.layers, family.default_layers)?,
            heads: size(keys.heads, 12)?,
            ffn: size(keys.ffn, 3072)?,
            positions: position_rows.saturating_sub(family.first_position).max(1),
            types: if family.has_token_types {
                size("type_vocab_size", 2)?
            } else {
                1
            },
            norm_eps: match keys.norm_eps {
                Some(key) => fields.take_epsilon(key, DEFAULT_NORM_EPS)?,
                None => DEFAULT_NORM_EPS,
            },
            activation: HiddenAct::Gelu,
            pooling: sentence
                .as_ref()
                .map_or(Pooling::Mean, |sentence| sentence.pooling),
        };
        if !config.width.is_multiple_of(config.heads) {
            let heads = json!(format!(
                "{} with hidden_size {}",
                config.heads, config.width
            ));
            return Err(fields.unsupported_error(keys.heads, &heads, "a divisor of hidden_size"));
        }
        Ok((config, sentence))
    }

    /// Rejects the settings with which the model would compute another function.
    fn check_settings(&self, fields: &mut Fields) -> Result<(), ImportError> {
        let family = self.family;
        fields.take_strings("architectures")?;
        let model_type = fields.take_string("model_type")?;
        if let Some(other) =
            model_type.filter(|name| !["", family.model_type].contains(&name.as_str()))
        {
            return Err(fields.unsupported_error("model_type", &other.into(), family.model_type));
        }
        let key = family.keys.activation;
        if let Some(other) = fields.take_string(key)?.filter(|name| name != "gelu") {
            return Err(fields.unsupported_error(key, &other.into(), "gelu"));
        }
        if family.first_position > 0 {
            fields.require_if_present("pad_token_id", &json!(1), "1")?;
        }
        fields.require_if_present("position_embedding_type", &json!("absolute"), "absolute")?;
        fields.require_if_present(
            "is_decoder",
            &json!(false),
            "false (bidirectional attention)",
        )
    }
}
