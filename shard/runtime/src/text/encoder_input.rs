//! Tokenises and checks the input of an encoder.

use super::prompts::check_text_size;
use crate::error::{Error, RequestError};
use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use obelysk_model::import::{ImportError, TextTokenizer};
use obelysk_model::infer::InferError;

/// Loads an encoder's tokenizer, and refuses texts that are too large to tokenise.
fn tokenizer_for(model: &ModelFolder, texts: &[&str]) -> Result<TextTokenizer, Error> {
    let tokenizer = ModelFiles::of(model)
        .tokenizer()
        .map_err(RequestError::NoTokenizer)?;
    let context = model.registered.descriptor.positions() as usize;
    for text in texts {
        check_text_size(&tokenizer, text, context)?;
    }
    Ok(tokenizer)
}

/// Tokenises an encoder's input with the model's own tokenizer.
pub fn encode_text(model: &ModelFolder, text: &str) -> Result<Vec<u32>, Error> {
    let ids = tokenizer_for(model, &[text])?.encode(text)?;
    check_length(model, &ids)?;
    Ok(ids)
}

/// Tokenises a classifier's pair of texts with the model's own tokenizer.
pub fn encode_pair(model: &ModelFolder, text: &str, text_pair: &str) -> Result<Vec<u32>, Error> {
    if !model.registered.descriptor.is_classifier() {
        return Err(RequestError::NotAClassifier.into());
    }
    Ok(tokenizer_for(model, &[text, text_pair])?.encode_pair(text, text_pair)?)
}

/// Checks an encoder's input against the model's vocabulary and length limits.
pub fn check_encoder_input(model: &ModelFolder, ids: &[u32]) -> Result<(), Error> {
    let descriptor = &model.registered.descriptor;
    let max = descriptor.max_tokens().min(descriptor.positions() as usize);
    let vocab = descriptor.vocab();
    if ids.is_empty() {
        return Err(InferError::Empty.into());
    }
    if ids.len() > max {
        return Err(InferError::TooLong {
            tokens: ids.len(),
            max,
        }
        .into());
    }
    if let Some((position, &id)) = ids
        .iter()
        .enumerate()
        .find(|&(_, &id)| !descriptor.accepts_id(id))
    {
        return Err(InferError::Vocabulary {
            id,
            position,
            vocab,
        }
        .into());
    }
    check_length(model, ids)
}

/// Enforces an encoder's `max_seq_length`. Verification does not, so that existing proofs of longer
/// texts stay valid.
fn check_length(model: &ModelFolder, ids: &[u32]) -> Result<(), Error> {
    match ModelFiles::of(model).sentence_settings()?.content.longest {
        Some(longest) if ids.len() > longest => Err(ImportError::TooLong {
            tokens: ids.len(),
            longest,
        }
        .into()),
        _ => Ok(()),
    }
}
