//! Reads and validates a Hugging Face model folder: `config.json`, safetensors, `tokenizer.json`
//! and the sentence-transformers settings. [`file::unpack`] turns GGUF and ONNX files into such
//! folders.
//!
//! The importer reads what `transformers` reads and ignores what it ignores. An unsupported setting
//! that would change the computed function is never ignored: it causes an error that names the
//! setting.

mod byte_source;
mod classifier;
mod config;
mod decoder;
mod encoded;
pub(crate) mod encoders;
mod error;
mod experts;
pub(crate) mod extras;
mod families;
mod fields;
pub mod file;
mod fp8;
mod gguf;
pub(crate) mod heads;
pub(crate) mod layout;
mod multimodal;
mod mxfp4;
mod names;
mod onnx;
mod quantised;
mod rope;
pub(crate) mod sentence;
mod shards;
pub(crate) mod slices;
mod tensors;
mod tokenizer;
mod unsupported;
mod windows;

pub use byte_source::{ByteRange, ByteSource};
pub use classifier::ClassifierHeads;
pub use config::{EncoderConfig, HiddenAct, ModelConfig, Pooling};
pub use decoder::DecoderSpec;
pub use error::ImportError;
pub use experts::{ClampedSwiglu, ExpertConfig};
pub use families::decoder_architectures;
pub use multimodal::omits_vision_tower;
pub use quantised::dequantised_from;
pub use sentence::SentenceSettings;
pub use tensors::{FloatTensor, TensorStore};
pub use tokenizer::TextTokenizer;

#[doc(hidden)]
pub use crate::compat::import::*;

pub(crate) use error::{ADAPTER_FILE, ADAPTER_HINT, detect_wrong_format, unsupported_weights_hint};
pub(crate) use experts::ExpertGroups;
pub(crate) use tensors::Region;

use std::path::Path;

/// A model as published, in floats.
#[derive(Clone)]
pub struct ImportedModel {
    /// Dimensions and settings.
    pub config: ModelConfig,
    /// All tensors by name, without a leading `bert.`. Values are read on demand.
    pub tensors: TensorStore,
    /// Converts text to token ids, including special tokens.
    pub tokenizer: TextTokenizer,
}

/// Reads a model folder.
///
/// # Errors
/// See [`ImportError`].
pub fn import_model(folder: &Path) -> Result<ImportedModel, ImportError> {
    if folder.join(ADAPTER_FILE).is_file() {
        return Err(ImportError::OtherWeights {
            folder: folder.to_owned(),
            found: ADAPTER_HINT.to_owned(),
        });
    }
    let (config, tokenizer) = read_config_and_tokenizer(folder)?;
    Ok(ImportedModel {
        config,
        tensors: TensorStore::read(folder)?,
        tokenizer,
    })
}

/// Reads the configuration and the tokenizer of a folder. The weights need not be present yet.
///
/// # Errors
/// As [`import`], except for errors in the weights.
pub(crate) fn read_config_and_tokenizer(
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

fn read_file(path: &Path) -> Result<Vec<u8>, ImportError> {
    std::fs::read(path).map_err(|source| ImportError::File {
        path: path.to_owned(),
        source,
    })
}
