//! Computes what an encoder's proved sums stand for.

use super::texts::TextDecoder;
use crate::models::model_folder::ModelFolder;
use obelysk_model::embedding;
use obelysk_protocol::verifier::aggregate::Accepted;

/// Computes an encoder's sentence embedding from the proved sums (the final hidden state summed
/// over all tokens), using a public formula. Returns `None` for other models, or if the
/// embedding settings are invalid.
pub fn embedding(
    model: &ModelFolder,
    text_decoder: &TextDecoder,
    accepted: &Accepted,
) -> Option<Vec<f32>> {
    let encoder = model
        .registered
        .descriptor
        .encoder()
        .filter(|encoder| !encoder.is_classifier())?;
    let settings = text_decoder.sentence_settings().ok()?.content;
    Some(embedding::embedding(
        settings,
        &encoder.output,
        &accepted.output,
        accepted.ids.len(),
    ))
}
