//! Parses `config.json` into the settings that an architecture's builder needs, and rejects
//! unsupported settings.

use super::ImportError;
use super::decoder::DecoderSpec;
use super::family::{Family, check_common_settings};
use super::fields::Fields;
use super::multimodal::text_settings;
use super::sentence::{SentencePipeline, reject_embedding_decoder};
use serde_json::json;
use std::path::Path;

/// Upper limit on every dimension, so that the product of two cannot overflow. The largest
/// published vocabulary has 2^18 entries.
pub(super) const MAX_DIMENSION: usize = 1 << 27;

/// Dimensions and settings of a model.
#[derive(Clone, Debug, PartialEq)]
pub enum ModelConfig {
    /// A text encoder: one vector per text.
    Encoder(EncoderConfig),
    /// A causal language model: one distribution per token.
    Decoder(DecoderSpec),
}

/// Dimensions and settings of an encoder.
#[derive(Clone, Debug, PartialEq)]
pub struct EncoderConfig {
    /// Architecture name as published.
    pub architecture: String,
    /// Vocabulary size.
    pub vocab: usize,
    /// Hidden width.
    pub width: usize,
    /// Number of transformer layers.
    pub layers: usize,
    /// Number of attention heads.
    pub heads: usize,
    /// Inner width of the feed-forward block.
    pub ffn: usize,
    /// Rows of the position table.
    pub positions: usize,
    /// Rows of the token-type table.
    pub types: usize,
    /// Epsilon of every norm.
    pub norm_eps: f64,
    /// Activation of the feed-forward block.
    pub activation: HiddenAct,
    /// The method that combines the token vectors into one embedding.
    pub pooling: Pooling,
}

/// Supported activation functions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HiddenAct {
    /// `x Phi(x)`, exact, where `Phi` is the standard normal distribution function.
    Gelu,
    /// `x / (1 + exp(-x))`.
    Silu,
    /// `x Phi(x)` with Phi approximated by a hyperbolic tangent.
    GeluTanh,
}

/// Pooling methods that can be proved.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pooling {
    /// Mean over tokens, then division by the L2 norm.
    MeanNormalised,
    /// Mean over tokens, without normalisation.
    Mean,
}

impl Pooling {
    /// Converts the mean over a text's tokens into the text's embedding.
    #[must_use]
    pub fn apply_to_mean(self, mean: Vec<f64>) -> Vec<f32> {
        let length = match self {
            Self::MeanNormalised => mean.iter().map(|v| v * v).sum::<f64>().sqrt().max(1e-12),
            Self::Mean => 1.0,
        };
        mean.into_iter().map(|v| (v / length) as f32).collect()
    }
}

impl ModelConfig {
    /// Reads `config.json` and related files. For an encoder, also reads the sentence-transformers
    /// settings.
    pub(super) fn read(folder: &Path) -> Result<(Self, Option<SentencePipeline>), ImportError> {
        let mut fields = text_settings(Fields::read(&folder.join("config.json"))?)?;
        let (family, architecture) = Family::detect(&mut fields)?;
        check_common_settings(family, &mut fields)?;
        if family == Family::Bert {
            let sentence = SentencePipeline::read(folder)?;
            let config = EncoderConfig::read(architecture, fields, sentence.pooling)?;
            return Ok((Self::Encoder(config), Some(sentence)));
        }
        reject_embedding_decoder(architecture, folder)?;
        Ok((
            Self::Decoder(DecoderSpec::read(family, architecture, fields, folder)?),
            None,
        ))
    }

    /// Returns the maximum number of tokens in a sequence.
    #[must_use]
    pub fn positions(&self) -> usize {
        match self {
            Self::Encoder(config) => config.positions,
            Self::Decoder(config) => config.positions,
        }
    }

    /// Returns the architecture name as published.
    #[must_use]
    pub fn architecture(&self) -> &str {
        match self {
            Self::Encoder(config) => &config.architecture,
            Self::Decoder(config) => &config.architecture,
        }
    }
}

impl EncoderConfig {
    fn read(architecture: &str, mut fields: Fields, pooling: Pooling) -> Result<Self, ImportError> {
        let defaults = Family::Bert.defaults();
        match fields.take_string("hidden_act")?.as_deref() {
            None | Some("gelu") => {}
            Some(other) => {
                return Err(fields.unsupported_error("hidden_act", &other.into(), "gelu"));
            }
        }
        fields.require_if_present("position_embedding_type", &json!("absolute"), "absolute")?;
        fields.require_if_present(
            "is_decoder",
            &json!(false),
            "false (bidirectional attention)",
        )?;
        let config = Self {
            architecture: architecture.to_owned(),
            vocab: fields.take_size_or("vocab_size", MAX_DIMENSION, defaults.vocab)?,
            width: fields.take_size_or("hidden_size", MAX_DIMENSION, defaults.width)?,
            layers: fields.take_size_or("num_hidden_layers", MAX_DIMENSION, defaults.layers)?,
            heads: fields.take_size_or("num_attention_heads", MAX_DIMENSION, defaults.heads)?,
            ffn: fields.take_size_or("intermediate_size", MAX_DIMENSION, defaults.ffn)?,
            positions: fields.take_size_or(
                "max_position_embeddings",
                MAX_DIMENSION,
                defaults.positions,
            )?,
            types: fields.take_size_or("type_vocab_size", MAX_DIMENSION, 2)?,
            norm_eps: fields.take_epsilon("layer_norm_eps", defaults.norm_eps)?,
            activation: HiddenAct::Gelu,
            pooling,
        };
        if !config.width.is_multiple_of(config.heads) {
            let heads = json!(format!(
                "{} with hidden_size {}",
                config.heads, config.width
            ));
            return Err(fields.unsupported_error(
                "num_attention_heads",
                &heads,
                "a divisor of hidden_size",
            ));
        }
        Ok(config)
    }

    /// Returns the number of channels per head.
    #[must_use]
    pub fn head_dim(&self) -> usize {
        self.width / self.heads
    }
}
