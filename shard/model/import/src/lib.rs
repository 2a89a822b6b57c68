//! Downloads a Hugging Face model folder, and reads everything in it but the weights: `config.json`,
//! the tokenizer, the chat template and the sentence-transformers settings.
//!
//! The importer reads what `transformers` reads and ignores what it ignores. An unsupported setting
//! that would change the computed function is never ignored: it causes an error that names the
//! setting.
//!
//! This crate is barely optimised, so loops over weights belong in `obelysk-model`, and a function
//! that such a loop calls needs `#[inline]`. Only `fetch` uses the network.
//!
//! This crate is internal to Obelysk, and `obelysk-model` re-exports it. Applications should use
//! `obelysk-sdk`.
#![deny(unsafe_code)]

pub mod adapter;
mod byte_source;
pub mod chat;
mod classifier;
mod config;
mod decoder;
pub mod encoders;
pub mod error;
mod experts;
pub mod extras;
mod families;
pub mod fetch;
mod fields;
mod files;
pub mod generation;
pub mod heads;
pub mod hybrid;
pub mod layout;
pub mod multimodal;
pub mod names;
pub mod preset;
pub mod quantised;
mod released_families;
mod rope;
pub mod sentence;
pub mod slices;
pub mod spellings;
mod tokenizer;
pub mod unpacked;
mod unsupported;
mod windows;

pub use byte_source::ByteSource;
pub use classifier::HeadSettings;
pub use config::{EncoderConfig, HiddenAct, MAX_DIMENSION, ModelConfig, Pooling};
pub use decoder::DecoderSpec;
pub use error::ImportError;
pub use experts::{ClampedSwiglu, ExpertConfig, ExpertGroups};
pub use families::decoder_architectures;
pub use files::read_json;
pub use multimodal::omits_vision_tower;
pub use quantised::dequantised_from;
pub use released_families::is_new_family;
pub use sentence::SentenceSettings;
pub use tokenizer::{MISTRAL_PATTERN, QWEN2_PATTERN, SPACE_MARKER, TextTokenizer};

use error::{ADAPTER_FILE, ADAPTER_HINT, detect_wrong_format, unsupported_weights_hint};
use files::read_file;
use std::path::Path;

/// Reads the configuration and the tokenizer of a folder. The weights need not be present yet.
///
/// # Errors
/// Fails if either is missing, invalid or not supported.
pub fn read_config_and_tokenizer(
    folder: &Path,
) -> Result<(ModelConfig, TextTokenizer), ImportError> {
    let (config, sentence) = ModelConfig::read(folder)?;
    let tokenizer = TextTokenizer::published(folder)?;
    let tokenizer = match sentence {
        Some(sentence) => sentence.configure_tokenizer(tokenizer, config.positions())?,
        None => tokenizer,
    };
    Ok((config, tokenizer))
}

/// Reads a model's configuration. The folder needs neither weights nor a tokenizer.
///
/// # Errors
/// Fails if the configuration is missing, invalid or not supported.
pub fn read_config(folder: &Path) -> Result<ModelConfig, ImportError> {
    Ok(ModelConfig::read(folder)?.0)
}

/// Returns a model's EOS token ids as `transformers` chooses them: from `generation_config.json` if
/// it names any, else from `config.json`, else from the model's class. The list is empty if neither
/// file exists.
///
/// # Errors
/// Fails on invalid JSON or invalid token ids.
pub fn end_tokens(folder: &Path) -> Result<Vec<u32>, ImportError> {
    decoder::end_tokens(folder)
}
