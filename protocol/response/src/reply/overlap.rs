//! Judges a request with `messages` whose route is unknown. Chat Completions and Anthropic's
//! Messages API both have that field, and may give one body two prompts.

use super::anthropic::OWN_PARAMETERS;
use super::api::Api;
use super::conversation;
use super::level::VerifierLevel;
use super::prompt::Prompt;
use super::request::{LeveledFields, RequestRules};
use super::stored::Dialect;
use super::translation::translate_saved;

/// Returns the prompt that a request has in this API, unless it is refused there.
fn prompt(api: Api, body: &[u8]) -> Option<Prompt> {
    let rules = RequestRules {
        level: VerifierLevel::NEWEST,
        ..RequestRules::default()
    };
    let mut read = LeveledFields::read(&translate_saved(api, body).ok()?, rules).ok()?;
    let chat = conversation::take(&mut read.fields, Dialect::Current, read.level);
    Some(chat.ok()?.prompt)
}

/// Whether the Messages API accepts a request, and Chat Completions does not.
pub fn is_only_for_messages(body: &[u8]) -> bool {
    prompt(Api::Chat, body).is_none() && prompt(Api::Messages, body).is_some()
}

/// Whether a server gains nothing by answering a request in the Messages API instead of as a chat:
/// the chat is refused, has the same prompt, or gets a warning about an ignored parameter.
pub fn has_one_reading(body: &[u8]) -> bool {
    let has_own_parameter = super::Fields::parse(body)
        .is_ok_and(|fields| OWN_PARAMETERS.iter().any(|name| fields.get(name).is_some()));
    has_own_parameter
        || prompt(Api::Chat, body).is_none_or(|chat| Some(chat) == prompt(Api::Messages, body))
}
