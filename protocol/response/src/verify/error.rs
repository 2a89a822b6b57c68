//! Defines the reasons why a response is not verified.

use crate::receipt::ReceiptError;
use crate::seed::SeedError;
use crate::warnings::RefusedWarnings;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::{Rejection, Tolerance};
use obelysk_text::files::FileError;
use serde_json::Value;

/// A message quotes this many characters of a value.
const MAX_QUOTED_CHARS: usize = 200;

/// The reason why a response is not verified. Only [`Self::Rejected`] is a verdict on it.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ResponseError {
    /// The proofs do not show that the model gives this response to this request.
    #[error(transparent)]
    Rejected(#[from] Mismatch),
    /// An argument is invalid, or this kind of request or model cannot be verified.
    #[error("{0}")]
    Unusable(String),
    /// A file could not be obtained, is too large, or is not the one that was asked for.
    #[error("{0}")]
    Unavailable(String),
    /// The server will not prove an answer.
    #[error("the server has no proof of this response ({state}): {reason}")]
    NotProved {
        /// The proof's state: `failed`, `not_asked` or `expired`.
        state: String,
        /// The server's explanation.
        reason: String,
    },
    /// A proof continues the checkpoint with this id, which neither the caller nor another of the
    /// proofs has.
    #[error("{}", Rejection::NeedsCheckpoint(*.0))]
    NeedsCheckpoint(Digest),
}

impl From<FileError> for ResponseError {
    fn from(error: FileError) -> Self {
        Self::Unavailable(error.to_string())
    }
}

/// The way in which a response differs from what its proofs show. Choices are counted from 0.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum Mismatch {
    /// A proof is invalid.
    #[error(transparent)]
    Proof(#[from] Rejection),
    /// The response names another model id.
    #[error("the response is from the model {0}, not from the one that you gave")]
    Model(String),
    /// The response is malformed, or clients could read it in different ways.
    #[error("the response is not one that `obelysk serve` sends: {0}")]
    Malformed(String),
    /// The stream was stopped, or failed.
    #[error("the stream ends before the response is complete")]
    Unfinished,
    /// The response's time is not the caller's.
    #[error("the response is dated {0} seconds from the time at which the request was sent")]
    Time(u64),
    /// No proved sequence has the prompt of this choice.
    #[error("no proof has the request's prompt for choice {0}")]
    Prompt(usize),
    /// This choice was decoded with other parameters.
    #[error("choice {0} was not proved with the request's temperature, seed, top-k and top-p")]
    Sampling(usize),
    /// This choice was decoded with another min-p, penalty or bias.
    #[error("choice {choice} was not proved with the request's `{parameter}`")]
    Decoding {
        /// The answer's index.
        choice: usize,
        /// The first parameter that differs.
        parameter: &'static str,
    },
    /// The response does not have the level that the request names or needs.
    #[error("the request needs the `oldest_verifier` {0}, and the response has another")]
    Level(&'static str),
    /// This choice was decoded under another schema, or only one of proof and request has a schema.
    #[error("choice {0} was not chosen from exactly the tokens that the request allows")]
    Masks(usize),
    /// A seed is not the one that follows from the request's nonce.
    #[error(transparent)]
    Seed(#[from] SeedError),
    /// An answer is further from the model's own than the tolerance allows.
    #[error(
        "choice {choice} is not the model's own answer, and is outside the tolerance{}",
        least.map(|least| format!(": the least that admits it is {least}")).unwrap_or_default()
    )]
    Inexact {
        /// The answer's index.
        choice: usize,
        /// The least tolerance that admits it, if that is known.
        least: Option<Tolerance>,
    },
    /// This choice goes on where the request or the model ends it.
    #[error("choice {0} continues after its end token, a stop sequence or the token limit")]
    TooLong(usize),
    /// The proof of this choice lacks log-probabilities.
    #[error("the proof of choice {0} lacks the requested log-probabilities")]
    Logprobs(usize),
    /// The response has no valid receipt under the caller's key.
    #[error("the response is not the one that the server signed: {0}")]
    Receipt(#[from] ReceiptError),
    /// Verification is strict, and the verdict has warnings that are not allowed.
    #[error(transparent)]
    Warnings(#[from] RefusedWarnings),
    /// A field has another value than the proved one.
    #[error("{path} is {received}, but the proof gives {proved}")]
    Field {
        /// The field, such as `choices[0].message.content`.
        path: String,
        /// The start of its value.
        received: String,
        /// The start of the proved value.
        proved: String,
    },
}

/// Shortens a text from a server, and escapes what a terminal would interpret.
pub fn printable(text: &str) -> String {
    let mut characters = text.chars();
    let mut shown = String::new();
    for character in characters.by_ref().take(MAX_QUOTED_CHARS) {
        if character.is_ascii_graphic() {
            shown.push(character);
        } else {
            shown.extend(character.escape_debug());
        }
    }
    shown.extend(characters.next().map(|_| '…'));
    shown
}

pub(crate) fn quoted(value: &Value) -> String {
    printable(&value.to_string())
}

pub(crate) fn malformed(problem: &str) -> Mismatch {
    Mismatch::Malformed(problem.to_owned())
}

pub(crate) fn unusable_request(error: impl std::fmt::Display) -> ResponseError {
    ResponseError::Unusable(format!("the request cannot be verified: {error}"))
}
