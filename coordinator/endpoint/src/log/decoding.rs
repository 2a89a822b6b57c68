//! Records what a proof needs to know about an answer besides its tokens, temperature and seed.

use obelysk_model::infer::int16::score::GivenCompletion;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::lists::{Truncation, TruncationError};
use obelysk_response::reply::RequestedDecoding;
use obelysk_response::schema::Constraint;
use serde::{Deserialize, Serialize};

/// How an answer was decoded and scored. The default is a plain answer of Obelysk's own engine.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "Fields", into = "Fields")]
#[non_exhaustive]
pub struct Decoding {
    /// The name of the floating-point engine that generated the answer, if one did.
    pub upstream: Option<String>,
    /// The top-k and top-p with which it was sampled.
    pub truncation: Option<Truncation>,
    /// The number of alternatives for each token, if the client received log-probabilities.
    pub top_logprobs: Option<u32>,
    /// Whether the client also received the log-probabilities of the prompt's tokens.
    pub scores_prompt: bool,
    /// The schema that the answer follows.
    pub constraint: Option<Constraint>,
}

/// The JSON form of [`Decoding`]. An unknown key could change what the answer claims to be, so it
/// is an error.
#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Fields {
    #[serde(skip_serializing_if = "Option::is_none")]
    upstream: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_k: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_p: Option<f64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    top_logprobs: Option<u32>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    scores_prompt: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    constraint: Option<Constraint>,
}

/// The key that a body of [`super::VERSION_DECODING`] adds.
#[derive(Deserialize)]
struct BodyWithDecoding {
    decoding: Decoding,
}

impl Decoding {
    /// Reads the decoding of a log entry from its version and the JSON of its body.
    ///
    /// # Errors
    /// The version announces a decoding that is missing or malformed.
    pub fn of_entry(version: u8, body: &str) -> Result<Self, serde_json::Error> {
        if version != super::VERSION_DECODING {
            return Ok(Self::default());
        }
        serde_json::from_str(body).map(|body: BodyWithDecoding| body.decoding)
    }

    /// Whether the answer's proof needs no lists of tokens.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        *self == Self::default()
    }

    /// Returns only what determines the tokens, which is all that an audit proves.
    #[must_use]
    pub fn without_logprobs(self) -> Self {
        Self {
            top_logprobs: None,
            scores_prompt: false,
            ..self
        }
    }

    /// Returns the sequence that the proof of an answer states. Only a completion has
    /// log-probabilities, so a scored prompt becomes part of it, except for its first token.
    pub(crate) const fn proved_sequence(&self, logged: Sequence) -> Sequence {
        if !self.scores_prompt {
            return logged;
        }
        Sequence {
            prompt: 1,
            completion: (logged.prompt + logged.completion).saturating_sub(1),
            sampling: logged.sampling,
        }
    }

    /// Describes the answer with these ids, of prompt and completion, for measuring its gaps and
    /// log-probabilities.
    #[must_use]
    pub fn given_completion(&self, ids: &[u32], sequence: Sequence) -> GivenCompletion {
        let (prompt, completion) = ids.split_at(ids.len().min(sequence.prompt as usize));
        GivenCompletion::new(prompt.to_vec(), completion.to_vec())
            .sampled(sequence.sampling)
            .truncated(self.truncation)
            .logprobs(self.top_logprobs)
    }
}

impl From<RequestedDecoding> for Decoding {
    fn from(requested: RequestedDecoding) -> Self {
        Self {
            upstream: requested.upstream,
            truncation: requested.truncation,
            top_logprobs: requested.top_logprobs,
            scores_prompt: requested.scores_prompt,
            constraint: requested.constraint,
        }
    }
}

impl From<Decoding> for Fields {
    fn from(decoding: Decoding) -> Self {
        Self {
            upstream: decoding.upstream,
            top_k: decoding.truncation.map(Truncation::top_k),
            top_p: decoding.truncation.map(Truncation::top_p),
            top_logprobs: decoding.top_logprobs,
            scores_prompt: decoding.scores_prompt,
            constraint: decoding.constraint,
        }
    }
}

impl TryFrom<Fields> for Decoding {
    type Error = TruncationError;

    fn try_from(fields: Fields) -> Result<Self, TruncationError> {
        Ok(Self {
            upstream: fields.upstream,
            truncation: Truncation::new(fields.top_k, fields.top_p)?,
            top_logprobs: fields.top_logprobs,
            scores_prompt: fields.scores_prompt,
            constraint: fields.constraint,
        })
    }
}
