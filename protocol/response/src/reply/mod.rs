//! The server's two pure functions: from a request to the token ids of its prompt, and from the ids
//! of a completion to reasoning, content and tool calls.
//!
//! [`read_request`] parses a body, [`Prompt::encode`] gives the ids and the [`ReplyFormat`], and a
//! [`ReplyDecoder`] reads the completion token by token. Audits and verifiers repeat these steps.

mod abilities;
pub(crate) mod channels;
mod constrain;
mod conversation;
mod decoder;
mod dialect;
mod encoders;
mod error;
mod exact_schemas;
mod fields;
mod logprobs;
mod markers;
pub mod messages;
mod output;
mod pair;
mod parameters;
mod probe;
mod prompt;
mod rebuild;
mod request;
mod response_format;
mod responses;
mod tags;
mod text;
mod tools;

pub use abilities::{Abilities, RequestedDecoding};
pub use decoder::{ReplyDecoder, ReplyFormat, Step};
pub use dialect::Dialect;
pub use encoders::{
    EncoderAnswer, EncoderOptions, EncoderResponse, EncoderTask, RankedDocument, is_truncation,
    max_pair_tokens, rank_documents,
};
pub use error::RequestError;
pub use fields::{Fields, Kind, MAX_BODY_BYTES, SeedSource, TokenOptions};
pub use logprobs::LogprobWriter;
pub use output::{
    CHAT_PREFIX, COMPLETION_PREFIX, RESPONSE_PREFIX, Reply, ToolCall, call_id, finish_reason, usage,
};
pub use pair::TextPair;
pub use prompt::{Chat, Completion, EncodedPrompt, Prompt};
pub use rebuild::{rebuild_prompt, skipped_parameters};
pub use request::{MAX_ANSWERS, Request, RequestRules, read_request};
pub use responses::{ResponseContext, ResponseWriter, to_chat_request};
pub use text::decode_as_served;
pub(crate) use text::special_name;
pub use tools::STRICT;
pub(crate) use tools::{MAX_NAME_BYTES, MAX_TOOLS};
