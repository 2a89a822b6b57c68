//! Decides whether the server's operator could have chosen an answer's sampling seed, and with it
//! the answer. A derived seed is computed from the server's key and a client's nonce. Specified in
//! `docs/specification/seeds.md`, "Audits".

use super::{AnswerError, ReportEntry};
use crate::log::{Body, BodyExtension, Line, VERSION, VERSION_DECODING, VERSION_DERIVED_SEED};
use crate::seed::Derivation;
use obelysk_protocol::transcript::Digest;
use obelysk_response::reply::MAX_ANSWERS;

/// The sampled answers that pass an audit although no client confirms their seed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub enum AllowSeeds {
    /// No unconfirmed seed passes.
    #[default]
    None,
    /// Answers with a valid seed derivation pass.
    Derived,
    /// Every answer passes unless a client's request contradicts it.
    Any,
}

/// How far an auditor can trust the seed of a sampled answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SeedStatus {
    /// A client's own copy of its request determines the seed.
    Confirmed,
    /// The seed is derived from a key and a nonce that only the log vouches for.
    Derived,
    /// The operator may have picked the seed freely.
    Unconfirmed,
    /// A client's request has the entry's nonce or number, but does not match this answer.
    Contradicted,
    /// The clients sent this request less often than the log has answers to it.
    Repeated,
}

impl AllowSeeds {
    /// Returns the reason why an answer with this seed status fails, or `None` if it passes.
    pub(super) const fn failure_reason(self, status: SeedStatus) -> Option<&'static str> {
        match (status, self) {
            (SeedStatus::Contradicted, _) => Some(
                "it contradicts the client's request with the same nonce or entry number: the \
                 model, prompt, temperature, seed, key, number of answers or entry number differs",
            ),
            (SeedStatus::Repeated, _) => {
                Some("the log has more answers with its nonce than the clients requested")
            }
            (SeedStatus::Confirmed, _) | (SeedStatus::Derived, Self::Derived) | (_, Self::Any) => {
                None
            }
            (SeedStatus::Derived, _) => Some(
                "its seed is correctly derived, but the operator could have chosen the nonce: \
                 give the client's request with --requests, or accept it with --allow-seeds \
                 derived",
            ),
            (SeedStatus::Unconfirmed, _) => Some(
                "the operator could have chosen its seed: give the client's request with \
                 --requests, or accept it with --allow-seeds any",
            ),
        }
    }
}

/// The seed derivation of a body that may have none.
#[derive(serde::Deserialize)]
struct OptionalDerivation {
    seed_derivation: Option<Derivation>,
}

/// Returns the unverified seed derivation in an entry's body, if the entry's version has one.
pub(super) fn logged_derivation(
    entry: &ReportEntry,
    line: &Line,
) -> Result<Option<Derivation>, AnswerError> {
    match line.v {
        VERSION => Ok(None),
        VERSION_DERIVED_SEED => match serde_json::from_str::<BodyExtension>(&entry.body) {
            Ok(extension) => Ok(Some(extension.seed_derivation)),
            Err(_) => Err(AnswerError::MalformedDerivation),
        },
        VERSION_DECODING => match serde_json::from_str::<OptionalDerivation>(&entry.body) {
            Ok(body) => Ok(body.seed_derivation),
            Err(_) => Err(AnswerError::MalformedDerivation),
        },
        other => Err(AnswerError::Version(other)),
    }
}

/// Checks the derivation of an entry that claims one.
pub(super) fn check_derivation(
    entry: &ReportEntry,
    line: &Line,
    body: &Body,
    model_id: &Digest,
) -> Result<(), AnswerError> {
    let Some(derivation) = logged_derivation(entry, line)? else {
        return Ok(());
    };
    if derivation.index as usize >= MAX_ANSWERS {
        return Err(AnswerError::SeedIndex(derivation.index));
    }
    let sampling = line.sequence().sampling.ok_or(AnswerError::NotSampled)?;
    let prompt = body
        .ids
        .get(..line.prompt_tokens as usize)
        .ok_or(AnswerError::MissingPrompt)?;
    derivation
        .verify(model_id, sampling, prompt)
        .map_err(|error| AnswerError::Derivation(error.to_string()))
}
