//! The server's two pure functions: from a request to the token ids of its prompt, and from the ids
//! of a completion to reasoning, content and tool calls.
//!
//! [`read_request`] parses a body, [`Prompt::encode`] gives the ids and the [`ReplyFormat`], and a
//! [`ReplyDecoder`] reads the completion token by token. Audits and verifiers repeat these steps.

mod abilities;
pub(crate) mod anthropic;
pub(crate) mod api;
mod billing_line;
mod call_ids;
mod calls;
pub(crate) mod channels;
mod constrain;
mod control_tokens;
mod conversation;
mod decoder;
mod decoding;
mod default_sampling;
mod encoders;
mod error;
mod exact_schemas;
mod fields;
mod level;
mod logprobs;
mod markers;
pub mod messages;
mod obedience;
mod output;
mod overlap;
mod pair;
mod parameters;
mod probe;
mod prompt;
mod rebuild;
mod request;
mod response_format;
mod responses;
mod store;
mod stored;
mod survey;
mod tags;
mod terms;
mod text;
mod token_choices;
mod token_limits;
mod tools;
mod translation;

pub use abilities::Abilities;
pub use anthropic::MESSAGE_PREFIX;
pub use api::Api;
pub use call_ids::call_id;
pub use decoder::{ReplyDecoder, ReplyFormat, Step};
pub use decoding::{AnswerDecoding, options_json};
pub use default_sampling::{DefaultSampling, DefaultSamplingError};
pub use encoders::{
    EncoderAnswer, EncoderOptions, EncoderResponse, EncoderTask, is_truncation, max_pair_tokens,
};
pub use error::RequestError;
pub use fields::{Fields, Kind, MAX_BODY_BYTES, SeedSource, TokenOptions};
pub use level::{OLDEST_VERIFIER, UnknownLevel, VerifierLevel};
pub use logprobs::LogprobWriter;
pub use output::{
    CHAT_PREFIX, COMPLETION_PREFIX, RESPONSE_PREFIX, Reply, ToolCall, finish_reason, usage,
};
pub use overlap::{has_one_reading, is_only_for_messages};
pub use pair::TextPair;
pub use parameters::changes_answer;
pub use prompt::{Chat, Completion, EncodedPrompt, Prompt};
pub use rebuild::prompt_warnings;
pub use rebuild::{read_parameters, rebuild_prompt, skipped_parameters};
pub use request::{MAX_ANSWERS, Request, RequestRules, read_request};
pub(crate) use responses::ToolNames;
pub use responses::{ResponseContext, ResponseWriter, to_chat_request};
pub use store::ResponseStore;
pub use stored::{Dialect, with_earlier_top_k};
pub use terms::Terms;
pub use text::decode_as_served;
pub(crate) use text::special_name;
pub use token_limits::{EndTokens, TOKEN_LIMITS};
pub use tools::STRICT;
pub use tools::call_openings;
pub(crate) use tools::{MAX_NAME_BYTES, MAX_TOOLS};
pub(crate) use translation::Context;
pub use translation::{ApiWriter, Translation, error_body, translate, translate_saved};
