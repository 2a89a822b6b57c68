//! Stores an answer's [`Requester`] in its body, so that a restart changes no answer's scope.
//!
//! It is an optional key with a format number of its own, so it does not affect the line's version.

use super::{Answer, Body, Line};
use crate::id::in_hex;
use crate::scope::{Requester, Scope};
use obelysk_protocol::transcript::Digest;
use serde::de::Error as _;
use serde::{Deserialize, Serialize};

const FORMAT: u8 = 1;

/// The value of a body's key `requester`.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct StoredRequester {
    v: u8,
    /// A hash, because auditors see bodies, and a `cache_salt` is a secret.
    #[serde(with = "in_hex")]
    scope: Digest,
    continued_proofs: bool,
}

#[derive(Deserialize)]
struct BodyWithRequester {
    requester: Option<StoredRequester>,
}

impl StoredRequester {
    /// Returns `None` if the answer's key and user say it all.
    pub(crate) fn new(answer: &Answer, requester: &Requester) -> Option<Self> {
        (*requester != Requester::of_user(&answer.key, &answer.user)).then(|| Self {
            v: FORMAT,
            scope: requester.scope.user(),
            continued_proofs: requester.keeps_checkpoints,
        })
    }
}

/// Reads the requester of a log entry. `text` is the JSON of its body.
pub(crate) fn requester_of(line: &Line, body: &Body, text: &str) -> serde_json::Result<Requester> {
    match serde_json::from_str::<BodyWithRequester>(text)?.requester {
        None => Ok(Requester::of_user(&line.key, &body.user)),
        Some(stored) if stored.v == FORMAT => Ok(Requester {
            scope: Scope::new(&line.key, stored.scope),
            keeps_checkpoints: stored.continued_proofs,
        }),
        Some(_) => Err(serde_json::Error::custom("a newer release wrote it")),
    }
}
