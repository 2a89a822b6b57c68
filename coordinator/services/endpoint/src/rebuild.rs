//! Rebuilds the prompt of an API request, so that a verifier need not trust the server's.

use crate::error::ApiError;
use crate::fields::Fields;
use crate::messages::TextParts;
use crate::request::{self, Prompt};
use crate::{conversation, responses};
use obelysk_model::chat::ChatTemplate;
use obelysk_model::import::TextTokenizer;

/// The reason why a request's prompt cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RebuildError(String);

impl From<ApiError> for RebuildError {
    fn from(error: ApiError) -> Self {
        Self(error.message)
    }
}

/// Returns the token ids of the prompt in a request body for the Chat Completions, Completions or
/// Responses API. Only the parameters that determine the prompt are used. A verifier should warn
/// of the [`skipped_parameters`].
///
/// # Errors
/// The server would refuse the prompt, or the request has several prompts, or it refers to an
/// earlier response instead of repeating it.
pub fn rebuild_prompt(
    body: &[u8],
    tokenizer: &TextTokenizer,
    template: Option<&ChatTemplate>,
) -> Result<Vec<u32>, RebuildError> {
    rebuild_prompt_with(body, tokenizer, template, TextParts::default())
}

/// Returns the names of the parameters that [`rebuild_prompt`] leaves out, as the server does,
/// because they are invalid or unsupported. The request's author may have meant another prompt.
///
/// # Errors
/// The body is not a JSON object, or the server would refuse one of its values.
pub fn skipped_parameters(body: &[u8]) -> Result<Vec<String>, RebuildError> {
    Ok(Fields::read_leniently(body, false)?.skipped().to_vec())
}

/// Like [`rebuild_prompt`], for a server that joins text parts in this way.
///
/// # Errors
/// As [`rebuild_prompt`].
pub fn rebuild_prompt_with(
    body: &[u8],
    tokenizer: &TextTokenizer,
    template: Option<&ChatTemplate>,
    text_parts: TextParts,
) -> Result<Vec<u32>, RebuildError> {
    let mut fields = Fields::read_leniently(body, false)?;
    if fields.get("input").is_some() {
        responses::to_chat_request(&mut fields, &|_| None)?;
    }
    let prompt = if fields.get("prompt").is_some() && fields.get("messages").is_none() {
        let [(prompt, _)] = <[_; 1]>::try_from(request::parse_prompts("prompt", &mut fields)?)
            .map_err(|_| RebuildError("it has several prompts: keep one".to_owned()))?;
        prompt
    } else {
        conversation::take(&mut fields, text_parts)?.prompt
    };
    let failed = |error: &dyn std::error::Error| RebuildError(error.to_string());
    let template =
        template.ok_or_else(|| RebuildError("the model has no chat template".to_owned()));
    match prompt {
        Prompt::Ids(ids) => Ok(ids),
        Prompt::Text(text) => tokenizer.encode(&text).map_err(|error| failed(&error)),
        Prompt::Messages(messages) => {
            let text = template?
                .render(&messages)
                .map_err(|error| failed(&error))?;
            tokenizer
                .encode_plain(&text)
                .map_err(|error| failed(&error))
        }
        Prompt::Conversation(parsed) => Ok(conversation::encode(&parsed, template?, tokenizer)?),
    }
}
