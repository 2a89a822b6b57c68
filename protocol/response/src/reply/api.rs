//! Names the HTTP APIs to which a request can be sent.

use super::encoders::EncoderTask;
use super::fields::Kind;
use serde::{Deserialize, Serialize};

/// The API that a request was sent to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Api {
    /// `/v1/chat/completions`.
    Chat,
    /// `/v1/completions`.
    Completions,
    /// `/v1/embeddings`.
    Embeddings,
    /// `/v1/responses`.
    Responses,
    /// `/classify`.
    Classify,
    /// `/v1/rerank`.
    Rerank,
    /// `/v1/messages`, which is Anthropic's.
    Messages,
}

impl Api {
    /// Returns the kind of its log entries.
    pub const fn kind(self) -> Kind {
        match self {
            Self::Chat | Self::Responses | Self::Messages => Kind::Chat,
            Self::Completions => Kind::Completion,
            Self::Embeddings | Self::Classify | Self::Rerank => Kind::Embedding,
        }
    }

    /// Returns its task, if it is an API of encoders.
    pub const fn encoder_task(self) -> Option<EncoderTask> {
        match self {
            Self::Chat | Self::Completions | Self::Responses | Self::Messages => None,
            Self::Embeddings => Some(EncoderTask::Embed),
            Self::Classify => Some(EncoderTask::Classify),
            Self::Rerank => Some(EncoderTask::Rerank),
        }
    }

    /// Returns the API of generated text to which a URL's path belongs.
    pub fn of_route(path: &str) -> Option<Self> {
        match path {
            "/v1/chat/completions" => Some(Self::Chat),
            "/v1/completions" => Some(Self::Completions),
            "/v1/responses" => Some(Self::Responses),
            "/v1/messages" => Some(Self::Messages),
            _ => path.starts_with("/v1/messages/").then_some(Self::Messages),
        }
    }

    /// Whether its requests and responses are translated to and from Chat Completions.
    pub const fn is_translated(self) -> bool {
        matches!(self, Self::Responses | Self::Messages)
    }

    /// Returns the field in which a request has its input.
    pub(crate) const fn input_field(self) -> &'static str {
        match self {
            Self::Chat | Self::Messages => "messages",
            Self::Completions => "prompt",
            Self::Rerank => "documents",
            Self::Embeddings | Self::Responses | Self::Classify => "input",
        }
    }
}
