//! Rebuilds the prompt of an API request, so that a verifier need not trust the server's.

use super::abilities::Abilities;
use super::api::Api;
use super::error::RequestError;
use super::fields::{Fields, Kind};
use super::level::VerifierLevel;
use super::prompt::Prompt;
use super::request::{self, LeveledFields, Request, RequestRules};
use super::stored::Dialect;
use super::translation::translate_saved;
use super::{conversation, overlap};
use crate::warnings::Warnings;
use obelysk_text::chat::Template;
use obelysk_text::tokenizer::Tokenize;

/// Returns the token ids of the prompt in a request body for any API of generated text. One that
/// is valid for both Chat Completions and Messages counts as a chat request. Only the parameters
/// that determine the prompt are used. A verifier should warn of the [`skipped_parameters`].
///
/// # Errors
/// The server would refuse the prompt, or the request has several prompts, or it refers to an
/// earlier response instead of repeating it.
pub fn rebuild_prompt(
    body: &[u8],
    tokenizer: &dyn Tokenize,
    template: Option<&Template>,
    dialect: Dialect,
) -> Result<Vec<u32>, RequestError> {
    Ok(read_prompt(body, dialect)?
        .encode(tokenizer, template, dialect)?
        .ids)
}

/// Returns the ways in which the prompt of [`rebuild_prompt`] may not be what the request's author
/// meant.
///
/// # Errors
/// As [`rebuild_prompt`].
pub fn prompt_warnings(
    body: &[u8],
    tokenizer: &dyn Tokenize,
    template: &Template,
    dialect: Dialect,
) -> Result<Warnings, RequestError> {
    Ok(read_prompt(body, dialect)?.warnings(tokenizer, template))
}

/// Reads the parameters of a request body for [`rebuild_prompt`], as a server that obeys all it can.
///
/// # Errors
/// As [`rebuild_prompt`].
pub fn read_parameters(body: &[u8]) -> Result<Request, RequestError> {
    let mut fields = Fields::parse(&as_chat_or_completion(body, Dialect::Current)?)?;
    let kind = match fields.get("messages") {
        Some(_) => Kind::Chat,
        None => Kind::Completion,
    };
    // A saved request need not name its model.
    fields.set("model", "".into());
    let rules = RequestRules {
        strict_parameters: false,
        ..RequestRules::SERVED
    };
    request::read_request(kind, &fields.into_body(), rules, |_| Abilities::ALL)
}

fn as_chat_or_completion(body: &[u8], dialect: Dialect) -> Result<Vec<u8>, RequestError> {
    let api = if read_fields(body, dialect)?.fields.get("input").is_some() {
        Api::Responses
    } else if overlap::is_only_for_messages(body) {
        Api::Messages
    } else {
        Api::Chat
    };
    translate_saved(api, body)
}

fn read_prompt(body: &[u8], dialect: Dialect) -> Result<Prompt, RequestError> {
    let LeveledFields {
        mut fields, level, ..
    } = read_fields(&as_chat_or_completion(body, dialect)?, dialect)?;
    if fields.get("prompt").is_some() && fields.get("messages").is_none() {
        let several = |_| {
            RequestError::invalid_field(
                "invalid_value",
                "prompt",
                "it has several prompts: keep one",
            )
        };
        let prompts = request::parse_prompts("prompt", &mut fields)?;
        let [(prompt, _)] = <[_; 1]>::try_from(prompts).map_err(several)?;
        Ok(prompt)
    } else {
        Ok(conversation::take(&mut fields, dialect, level)?.prompt)
    }
}

/// Returns the names of the parameters that [`rebuild_prompt`] leaves out, as earlier servers do,
/// because they are invalid or unsupported. The request's author may have meant another prompt.
///
/// # Errors
/// The body is not a JSON object, or the server would refuse one of its values.
pub fn skipped_parameters(body: &[u8]) -> Result<Vec<String>, RequestError> {
    Ok(read_fields(body, Dialect::Current)?
        .fields
        .skipped()
        .to_vec())
}

/// Reads a request at the level that it names or needs, and else at the default one of the
/// dialect's release.
fn read_fields(body: &[u8], dialect: Dialect) -> Result<LeveledFields, RequestError> {
    let mut rules = RequestRules::default();
    if dialect == Dialect::Current {
        rules.level = VerifierLevel::NEWEST;
    }
    LeveledFields::read(body, rules)
}
