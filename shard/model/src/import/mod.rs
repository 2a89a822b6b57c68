//! Opens the weights of a Hugging Face model folder, and converts them to floats on demand.
//! [`file::unpack`] turns GGUF and ONNX files into such folders.
//!
//! The folder's settings and tokenizer are read by [`obelysk_import`], whose types are re-exported
//! here. This module has the parts that loop over a checkpoint's bytes, and so must be optimised.

mod byte_source;
mod classifier;
mod encoded;
pub mod file;
mod fp8;
mod gguf;
mod mxfp4;
mod onnx;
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

#[doc(hidden)]
pub use crate::compat::import::*;
#[doc(hidden)]
pub use obelysk_import::hybrid;

pub(crate) use obelysk_import::{
    ExpertGroups, encoders, heads, layout, read_config_and_tokenizer, slices,
};
pub(crate) use tensors::Region;

use obelysk_import::error::{self, ADAPTER_FILE, ADAPTER_HINT, detect_wrong_format};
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
