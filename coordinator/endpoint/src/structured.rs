//! Connects a request's schemas with the generation of its answers.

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

/// Makes a request follow its schema and its strict tools. Grammars are compiled on a blocking
/// thread.
///
/// # Errors
/// The request's schema is refused, or the model's tokens cannot spell JSON.
pub async fn prepare(
    model: &Arc<Model>,
    mut request: Request,
    mut prompts: Vec<EncodedPrompt>,
) -> Result<(Request, Vec<EncodedPrompt>), ApiError> {
    if !request.may_be_constrained() {
        return Ok((request, prompts));
    }
    let model = model.clone();
    let constrain = move || {
        match model.vocabulary() {
            Ok(vocabulary) => request.constrain_at_level(&mut prompts, &vocabulary)?,
            Err(error) if request.decoding.constraint.is_some() => return Err(refusal(error)),
            // Strict tools then stay ignored.
            Err(_) => {}
        }
        Ok((request, prompts))
    };
    let constrained = tokio::task::spawn_blocking(constrain).await;
    constrained.map_err(ApiError::internal)?
}

/// Returns the source of one answer's masks. It ends without a failure where no proof has room
/// for another mask.
///
/// # Errors
/// Not even the first mask can be computed.
pub async fn masks(
    model: Arc<Model>,
    constraint: Constraint,
    failure: MaskFailure,
) -> Result<Box<NextMask<'static>>, ApiError> {
    let int16 = model.about.registered.descriptor.int16();
    let suppressed = int16.map_or(Vec::new(), |model| model.suppressed_tokens());
    let start = move || Matcher::new(&constraint, model.vocabulary()?);
    let matcher = tokio::task::spawn_blocking(start).await;
    let mut matcher = matcher.map_err(ApiError::internal)?.map_err(refusal)?;
    Ok(Box::new(move |completion| {
        let mask = matcher.usable_mask_after(completion, &suppressed);
        if let Err(error) = &mask
            && *error != SchemaError::TooManyMasks
        {
            failure.get_or_init(|| refusal(error.clone()));
        }
        mask.ok()
    }))
}
