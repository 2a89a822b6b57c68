//! Opens the weights of a Hugging Face model folder, and converts them to floats on demand.
//! [`file::unpack`] turns GGUF and ONNX files into such folders.
//!
//! The folder's settings and tokenizer are read by [`obelysk_import`], whose types are re-exported
//! here. This module has the parts that loop over a checkpoint's bytes, and so must be optimised.

pub mod adapter;
mod byte_source;
mod classifier;
mod encoded;
pub mod file;
mod gguf;
mod mxfp4;
mod onnx;
mod scaled;
mod shards;
mod tensors;

pub use byte_source::ByteRange;
pub use classifier::ClassifierHeads;
pub use obelysk_import::{
    ByteSource, ClampedSwiglu, DecoderSpec, EncoderConfig, ExpertConfig, HiddenAct, ImportError,
    ModelConfig, Pooling, SentenceSettings, TextTokenizer, decoder_architectures, dequantised_from,
    end_tokens, omits_vision_tower, read_config,
};
pub use tensors::{FloatTensor, TensorStore};

pub use obelysk_import::{generation, is_new_family};

pub use obelysk_import::hybrid;

pub(crate) use obelysk_import::{
    ExpertGroups, encoders, heads, layout, quantised, read_config_and_tokenizer, slices, spellings,
};
pub(crate) use tensors::Region;

use obelysk_import::error::{self, detect_wrong_format};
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
    if adapter::is_adapter(folder) {
        let problem = "holds an adapter (adapter_config.json), and not a whole model; give it to \
                       `obelysk model register`, or merge it first with peft's `merge_and_unload`";
        return Err(error::unsupported_file(folder, problem));
    }
    let (config, tokenizer) = read_config_and_tokenizer(folder)?;
    let mut tensors = TensorStore::read(folder)?;
    if adapter::is_merged(folder) {
        adapter::merge(folder, &config, &mut tensors)?;
    }
    Ok(ImportedModel {
        config,
        tensors,
        tokenizer,
    })
}
