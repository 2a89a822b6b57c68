//! Parses `config.json` into the settings that an architecture's builder needs, and rejects
//! unsupported settings.

use super::ImportError;
use super::decoder::DecoderSpec;
use super::encoders::Architecture;
use super::families::Family;
use super::fields::Fields;
use super::multimodal::text_settings;
use super::sentence::{SentencePipeline, reject_embedding_decoder};
use serde_json::json;
use std::path::Path;

/// Upper limit on every dimension, so that the product of two cannot overflow. The largest
/// published vocabulary has 2^18 entries.
pub const MAX_DIMENSION: usize = 1 << 27;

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
        let file = folder.join("config.json");
        match Fields::read(&file) {
            Ok(fields) => Self::from_fields(fields, folder),
            Err(error) => {
                // Repairing the file would not help if the model is not supported.
                if let Some(fields) = Fields::read_python_json(&file) {
                    Self::from_fields(fields, folder)?;
                }
                Err(error)
            }
        }
    }

    fn from_fields(
        fields: Fields,
        folder: &Path,
    ) -> Result<(Self, Option<SentencePipeline>), ImportError> {
        let mut fields = text_settings(fields)?;
        if let Some(encoder) = Architecture::detect(&fields) {
            check_common_settings(&mut fields)
                .into_iter()
                .collect::<Result<(), _>>()?;
            fields.require_if_present("attention_chunk_size", &json!(null), "none")?;
            let (config, sentence) = encoder.read(fields, folder)?;
            return Ok((Self::Encoder(config), sentence));
        }
        let config = fields.read_all(|fields| {
            for result in check_common_settings(fields) {
                fields.defer(result);
            }
            let family = Family::detect(fields)?;
            fields.defer(reject_embedding_decoder(family.architecture, folder));
            DecoderSpec::read(family, fields, folder)
        })?;
        Ok((Self::Decoder(config), None))
    }

    /// Returns the maximum number of tokens in a sequence.
    #[must_use]
    pub fn positions(&self) -> usize {
        match self {
            Self::Encoder(config) => config.positions,
            Self::Decoder(config) => config.positions,
        }
    }

    /// Returns whether the model is a classifier or a reranker.
    #[must_use]
    pub fn is_classifier(&self) -> bool {
        matches!(self, Self::Encoder(config) if Architecture::of(config).is_ok_and(|found| found.is_classifier))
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
    /// Returns the number of channels per head.
    #[must_use]
    pub fn head_dim(&self) -> usize {
        self.width / self.heads
    }
}

/// Checks each of the settings that `transformers` reads for every model.
fn check_common_settings(fields: &mut Fields) -> [Result<(), ImportError>; 4] {
    [
        super::quantised::WeightEncoding::take(fields).map(drop),
        fields.require_if_present(
            "is_encoder_decoder",
            &json!(false),
            "false (a single stack of layers)",
        ),
        fields.require_if_present(
            "add_cross_attention",
            &json!(false),
            "false (no cross-attention)",
        ),
        fields.require_if_present(
            "transformers_weights",
            &json!("model.safetensors"),
            "its weights in model.safetensors, or shards with an index",
        ),
    ]
}
