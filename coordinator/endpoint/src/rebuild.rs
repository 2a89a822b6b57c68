//! Rebuilds the prompt of an API request, so that a verifier need not trust the server's.

use obelysk_model::chat::ChatTemplate;
use obelysk_model::import::TextTokenizer;
use obelysk_response::reply::{self, Dialect, RequestError};
use obelysk_response::warnings::Warnings;

/// The reason why a request's prompt cannot be rebuilt.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct RebuildError(String);

impl From<RequestError> for RebuildError {
    fn from(error: RequestError) -> Self {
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
    rebuild_prompt_with(body, tokenizer, template, Dialect::default())
}

/// Returns the names of the parameters that [`rebuild_prompt`] leaves out, as the server does,
/// because they are invalid or unsupported. The request's author may have meant another prompt.
///
/// # Errors
/// The body is not a JSON object, or the server would refuse one of its values.
pub fn skipped_parameters(body: &[u8]) -> Result<Vec<String>, RebuildError> {
    Ok(reply::skipped_parameters(body)?)
}

/// Like [`rebuild_prompt`], for a server with this dialect.
///
/// # Errors
/// As [`rebuild_prompt`].
pub fn rebuild_prompt_with(
    body: &[u8],
    tokenizer: &TextTokenizer,
    template: Option<&ChatTemplate>,
    dialect: Dialect,
) -> Result<Vec<u32>, RebuildError> {
    let template = template.map(AsRef::as_ref);
    Ok(reply::rebuild_prompt(body, tokenizer, template, dialect)?)
}

/// Returns the ways in which a chat's rebuilt prompt may not be what the request's author meant.
///
/// # Errors
/// As [`rebuild_prompt`].
pub fn prompt_warnings(
    body: &[u8],
    tokenizer: &TextTokenizer,
    template: &ChatTemplate,
    dialect: Dialect,
) -> Result<Warnings, RebuildError> {
    Ok(reply::prompt_warnings(
        body,
        tokenizer,
        template.as_ref(),
        dialect,
    )?)
}
