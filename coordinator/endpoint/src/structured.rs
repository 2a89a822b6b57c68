//! Connects a request's schema with the generation of its answers.

use crate::error::ApiError;
use crate::model::Model;
use obelysk_net::service::generate::NextMask;
use obelysk_response::reply::{EncodedPrompt, Request, RequestError};
use obelysk_response::schema::{Constraint, Matcher, SchemaError};
use std::sync::{Arc, OnceLock};

/// The reason why an answer's masks ended early, once they have.
pub type MaskFailure = Arc<OnceLock<ApiError>>;

fn refusal(error: SchemaError) -> ApiError {
    RequestError::from(error).into()
}

/// Constrains a demanded call where that is possible.
///
/// # Errors
/// The request has a schema, and the model's tokens cannot spell JSON.
pub async fn prepare(
    model: &Arc<Model>,
    request: &mut Request,
    prompts: &[EncodedPrompt],
) -> Result<(), ApiError> {
    if request.decoding.constraint.is_none() && !request.has_strict_call {
        return Ok(());
    }
    let model = model.clone();
    let vocabulary = tokio::task::spawn_blocking(move || model.vocabulary()).await;
    match (vocabulary.map_err(ApiError::internal)?, prompts) {
        (Ok(_), [prompt, ..]) => request.constrain_call(&prompt.format),
        (Err(error), _) if !request.has_strict_call => return Err(refusal(error)),
        _ => {}
    }
    Ok(())
}

/// Returns the source of one answer's masks.
///
/// # Errors
/// Not even the first mask can be computed.
pub async fn masks(
    model: Arc<Model>,
    constraint: Constraint,
    failure: MaskFailure,
) -> Result<Box<NextMask<'static>>, ApiError> {
    let start = move || Matcher::new(&constraint, model.vocabulary()?);
    let matcher = tokio::task::spawn_blocking(start).await;
    let mut matcher = matcher.map_err(ApiError::internal)?.map_err(refusal)?;
    Ok(Box::new(move |completion| {
        let mask = matcher.mask_after(completion);
        mask.map_err(|error| failure.get_or_init(|| refusal(error)))
            .ok()
    }))
}
