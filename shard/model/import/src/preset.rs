//! Defines the built-in model presets, which record where a model is published and what shape it
//! has.
//!
//! [`Preset::check_spec`] verifies that a downloaded `config.json` matches its preset. Parsing rejects
//! unknown fields, unknown architectures, and a parameter count that does not match the shape.

use crate::DecoderSpec;
use serde::Deserialize;
use thiserror::Error;

/// The built-in preset files, by model name.
const FILES: [(&str, &str); 13] = [
    (
        "smollm2",
        include_str!("../../../../configs/models/smollm2.toml"),
    ),
    (
        "smollm2-360m",
        include_str!("../../../../configs/models/smollm2-360m.toml"),
    ),
    (
        "smollm2-1.7b",
        include_str!("../../../../configs/models/smollm2-1.7b.toml"),
    ),
    (
        "smollm3",
        include_str!("../../../../configs/models/smollm3.toml"),
    ),
    ("gpt2", include_str!("../../../../configs/models/gpt2.toml")),
    (
        "distilgpt2",
        include_str!("../../../../configs/models/distilgpt2.toml"),
    ),
    (
        "qwen2.5-0.5b",
        include_str!("../../../../configs/models/qwen2.5-0.5b.toml"),
    ),
    (
        "qwen3-14b",
        include_str!("../../../../configs/models/qwen3-14b.toml"),
    ),
    (
        "llama3-8b",
        include_str!("../../../../configs/models/llama3-8b.toml"),
    ),
    (
        "llama3-70b",
        include_str!("../../../../configs/models/llama3-70b.toml"),
    ),
    (
        "mistral-7b",
        include_str!("../../../../configs/models/mistral-7b.toml"),
    ),
    (
        "phi3-mini",
        include_str!("../../../../configs/models/phi3-mini.toml"),
    ),
    (
        "gemma2-9b",
        include_str!("../../../../configs/models/gemma2-9b.toml"),
    ),
];
/// Template for writing a custom preset.
pub const TEMPLATE: &str = include_str!("../../../../configs/models/custom.toml");

/// Architectures that presets support.
const ARCHITECTURES: [&str; 8] = [
    "LlamaForCausalLM",
    "Qwen2ForCausalLM",
    "Qwen3ForCausalLM",
    "MistralForCausalLM",
    "Phi3ForCausalLM",
    "Gemma2ForCausalLM",
    "SmolLM3ForCausalLM",
    GPT2,
];
/// The only supported architecture with a learned position table and biases on every layer.
const GPT2: &str = "GPT2LMHeadModel";

/// The location and shape of a published decoder.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Preset {
    /// Name under which the model is stored locally.
    pub name: String,
    /// Hugging Face repository, as `owner/name`.
    pub repository: String,
    /// Branch or commit.
    pub revision: String,
    /// Whether the repository requires an access token.
    pub gated: bool,
    /// The model's licence.
    pub licence: String,
    /// Architecture name as published.
    pub architecture: String,
    /// Number of transformer layers.
    pub layers: u64,
    /// Hidden width.
    pub width: u64,
    /// Number of query heads.
    pub heads: u64,
    /// Number of KV heads.
    pub kv_heads: u64,
    /// Channels per head.
    pub head_dim: u64,
    /// Inner width of the feed-forward block.
    pub ffn: u64,
    /// Vocabulary size.
    pub vocab: u64,
    /// Whether the output head shares its weights with the embedding.
    pub tied: bool,
    /// Rows of the learned position table, in architectures that have one.
    #[serde(default)]
    pub positions: Option<u64>,
    /// Number of parameters, a tied head counted once.
    pub parameters: u64,
}

/// An invalid preset, or a model that does not match its preset.
#[derive(Debug, Error)]
pub enum PresetError {
    /// The text is not a valid preset file.
    #[error("the preset does not parse: {0}; see configs/models/custom.toml for the fields")]
    Parse(#[from] toml::de::Error),
    /// No built-in preset has this name.
    #[error("there is no preset `{name}`; available presets: {known}")]
    Unknown {
        /// The requested name.
        name: String,
        /// The available names, separated by commas.
        known: String,
    },
    /// A field has an invalid value.
    #[error("preset `{name}`: {field} is {found}, but {expected} is needed; correct the preset")]
    Field {
        /// Name of the preset.
        name: String,
        /// Name of the field.
        field: &'static str,
        /// The invalid value.
        found: String,
        /// Description of the valid values.
        expected: String,
    },
    /// The downloaded `config.json` does not match the preset.
    #[error(
        "preset `{name}` expects {field} = {promised}, but config.json has {found}; the \
         repository contains a different model"
    )]
    Differs {
        /// Name of the preset.
        name: String,
        /// Name of the field.
        field: &'static str,
        /// Value in the preset.
        promised: String,
        /// Value in the config.
        found: String,
    },
}

/// Returns all built-in presets.
///
/// # Errors
/// Fails if a built-in preset file is invalid, which the tests rule out.
pub fn all() -> Result<Vec<Preset>, PresetError> {
    FILES.iter().map(|(_, text)| Preset::parse(text)).collect()
}

/// Returns the built-in preset with this name.
///
/// # Errors
/// Fails if there is no such preset.
pub fn named(name: &str) -> Result<Preset, PresetError> {
    match FILES.iter().find(|(known, _)| *known == name) {
        Some((_, text)) => Preset::parse(text),
        None => {
            let known = FILES.map(|(known, _)| known).join(", ");
            Err(PresetError::Unknown {
                name: name.to_owned(),
                known,
            })
        }
    }
}

impl Preset {
    /// Parses and validates a preset in TOML.
    ///
    /// # Errors
    /// Fails on missing, unknown or malformed fields, on an unsupported architecture, and on a
    /// parameter count that does not match the shape.
    pub fn parse(text: &str) -> Result<Self, PresetError> {
        let preset: Self = toml::from_str(text)?;
        let invalid_field = |field, found: String, expected: String| {
            Err(PresetError::Field {
                name: preset.name.clone(),
                field,
                found,
                expected,
            })
        };
        if !ARCHITECTURES.contains(&preset.architecture.as_str()) {
            return invalid_field(
                "architecture",
                preset.architecture.clone(),
                ARCHITECTURES.join(" or "),
            );
        }
        if preset.positions.is_some() != (preset.architecture == GPT2) {
            let expected = format!("a number for {GPT2} and none for others");
            return invalid_field(
                "positions",
                preset
                    .positions
                    .map_or("absent".to_owned(), |n| n.to_string()),
                expected,
            );
        }
        if preset.kv_heads == 0 || !preset.heads.is_multiple_of(preset.kv_heads) {
            return invalid_field(
                "kv_heads",
                preset.kv_heads.to_string(),
                format!("a divisor of {} heads", preset.heads),
            );
        }
        match preset.parameter_count() {
            Some(count) if count == preset.parameters => Ok(preset),
            Some(count) => invalid_field(
                "parameters",
                preset.parameters.to_string(),
                format!("{count} (computed from the shape)"),
            ),
            None => invalid_field(
                "parameters",
                preset.parameters.to_string(),
                "a shape whose parameter count fits in 64 bits".to_owned(),
            ),
        }
    }

    /// Computes the number of parameters from the shape. Returns `None` if it does not fit in 64
    /// bits.
    #[must_use]
    pub fn parameter_count(&self) -> Option<u64> {
        let width = u128::from(self.width);
        let [heads, kv, dim, ffn] =
            [self.heads, self.kv_heads, self.head_dim, self.ffn].map(u128::from);
        let product = |factors: &[u128]| factors.iter().try_fold(1u128, |p, &f| p.checked_mul(f));
        // These are per-layer counts: vectors of `width` norm parameters, per-head norms,
        // feed-forward matrices and bias values.
        let mut norms = 2;
        let mut head_norms = 0;
        let mut ffn_matrices = 3;
        let mut biases = 0;
        match self.architecture.as_str() {
            "Gemma2ForCausalLM" => norms = 4,
            "Qwen3ForCausalLM" => head_norms = 2,
            "Qwen2ForCausalLM" => biases = product(&[dim, heads.checked_add(kv.checked_mul(2)?)?])?,
            // In GPT-2, the norms have biases, and so does every matrix: q, k, v, the attention
            // output and both feed-forward matrices.
            GPT2 => (norms, ffn_matrices, biases) = (4, 2, product(&[5, width])?.checked_add(ffn)?),
            _ => {}
        }
        // The first two terms are the query and output matrices, and the key and value matrices.
        let parts = [
            product(&[2, width, heads, dim])?,
            product(&[2, width, kv, dim])?,
            product(&[ffn_matrices, width, ffn])?,
            product(&[norms, width])?,
            product(&[head_norms, dim])?,
            biases,
        ];
        let layer_parameters = parts.into_iter().try_fold(0u128, u128::checked_add)?;
        let table_rows = u128::from(self.vocab) * if self.tied { 1 } else { 2 }
            + u128::from(self.positions.unwrap_or(0));
        let final_norm = product(&[width, if self.architecture == GPT2 { 2 } else { 1 }])?;
        let total = product(&[layer_parameters, u128::from(self.layers)])?
            .checked_add(product(&[table_rows, width])?)?
            .checked_add(final_norm)?;
        u64::try_from(total).ok()
    }

    /// Checks that a downloaded model's config matches the preset.
    ///
    /// # Errors
    /// Reports the first field that differs, with both values.
    pub fn check_spec(&self, config: &DecoderSpec) -> Result<(), PresetError> {
        let numbers = [
            ("layers", self.layers, config.transformer_layers()),
            ("width", self.width, config.width),
            ("heads", self.heads, config.heads),
            ("kv_heads", self.kv_heads, config.kv_heads),
            ("head_dim", self.head_dim, config.head_dim),
            ("ffn", self.ffn, config.ffn),
            ("vocab", self.vocab, config.vocab),
        ];
        let position_table = self
            .positions
            .map(|promised| ("positions", promised, config.positions));
        let numbers = numbers.into_iter().chain(position_table);
        let numbers = numbers
            .map(|(field, promised, found)| (field, promised.to_string(), found.to_string()));
        let others = [
            (
                "architecture",
                self.architecture.clone(),
                config.architecture.clone(),
            ),
            ("tied", self.tied.to_string(), config.tied.to_string()),
        ];
        match numbers
            .chain(others)
            .find(|(_, promised, found)| promised != found)
        {
            None => Ok(()),
            Some((field, promised, found)) => Err(PresetError::Differs {
                name: self.name.clone(),
                field,
                promised,
                found,
            }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn built_in_presets_state_the_right_parameter_count() {
        let presets = all().unwrap();
        assert_eq!(presets.len(), FILES.len());
        for (preset, (name, _)) in presets.iter().zip(FILES) {
            assert_eq!(preset.name, name);
            assert_eq!(preset.parameter_count(), Some(preset.parameters));
            assert_eq!(named(name).unwrap(), *preset);
        }
        assert_eq!(Preset::parse(TEMPLATE).unwrap().name, "custom");
        assert!(
            named("no-such-model")
                .unwrap_err()
                .to_string()
                .contains("qwen3-14b")
        );
    }

    #[test]
    fn invalid_presets_are_rejected() {
        for (from, to, word) in [
            ("layers = 22", "layers = 23", "parameters"),
            ("layers = 22", "layers = 22\nrouters = 8", "routers"),
            ("layers = 22", "", "layers"),
            ("LlamaForCausalLM\"", "MambaForCausalLM\"", "architecture"),
            ("kv_heads = 4", "kv_heads = 5", "kv_heads"),
            ("kv_heads = 4", "kv_heads = 0", "kv_heads"),
            ("vocab = 32000", "vocab = 9000000000000000000", "parameters"),
            (
                "tied = false",
                "tied = false\npositions = 2048",
                "positions",
            ),
            ("LlamaForCausalLM\"", "GPT2LMHeadModel\"", "positions"),
            ("gated = false", "gated = \"no\"", "gated"),
        ] {
            assert!(TEMPLATE.contains(from), "{from}");
            let text = Preset::parse(&TEMPLATE.replace(from, to))
                .unwrap_err()
                .to_string();
            assert!(text.contains(word), "{to}: {text}");
        }
    }
}
