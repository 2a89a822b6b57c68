//! Computes the log-probabilities of a finished answer, and writes them as OpenAI's API does.
//!
//! They come from the same pass over the answer that its proof is later built from, so the client
//! receives exactly the proved values, whichever engine generated the tokens.

use crate::error::ApiError;
use crate::log::{Answer, AnswerDecoding, Kind, given_completion};
use crate::model::Model;
use crate::scoring;
use obelysk_response::reply::LogprobWriter;
use serde_json::Value;
use std::sync::Arc;

/// Returns the `logprobs` of an answer's choice, or null if the request did not ask for them.
///
/// # Errors
/// The model cannot be run over the answer.
pub async fn of_answer(
    model: &Arc<Model>,
    answer: &Answer,
    decoding: &AnswerDecoding,
) -> Result<Value, ApiError> {
    let Some(alternatives) = decoding.parameters.top_logprobs() else {
        return Ok(Value::Null);
    };
    let sequence = decoding.proved_sequence(answer.sequence());
    let mut given = given_completion(decoding, &answer.ids, sequence);
    if let Some(constraint) = decoding.constraint.clone() {
        let model = model.clone();
        let add_masks = move || scoring::with_masks(&model, &constraint, given);
        let masked = tokio::task::spawn_blocking(add_masks).await;
        given = masked
            .map_err(ApiError::internal)?
            .map_err(ApiError::internal)?;
    }
    let unscored = answer
        .ids
        .first()
        .copied()
        .filter(|_| decoding.scores_prompt);
    let kind = answer.kind;
    let measured = scoring::for_client(model, given).await?;
    let model = model.clone();
    let write = move || {
        let writer = LogprobWriter::new(&model.about.tokenizer, alternatives as usize);
        Ok(match kind {
            Kind::Chat => writer.chat(measured.score.tokens()),
            _ => writer.completion(unscored, measured.score.tokens()),
        })
    };
    tokio::task::spawn_blocking(write)
        .await
        .map_err(ApiError::internal)?
}
