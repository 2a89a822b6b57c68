//! Defines the states of an answer's proofs and the JSON object that the API shows for one.

use super::HASH_CONTEXT;
use super::lineage::Lineage;
use crate::id::{ProofId, in_hex};
use crate::log::{DataKey, Entry};
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use std::sync::Arc;
use std::time::Instant;

/// The reason why an erased answer has no proof.
pub(crate) const ERASED: &str = "its text was erased";

/// One of an answer's proofs. Each variant has its own files, and the journal of a shared state has
/// its name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Variant {
    /// The answer's own proof, which needs no other. Several answers may share it.
    #[serde(rename = "released")]
    Own,
    /// A [stored](super::stored) proof of its conversation.
    #[serde(rename = "preferred")]
    Conversation,
    /// Its continued proof, which may inherit from an earlier one.
    Continued,
    /// Its own proof as a padded statement, compressed.
    Compressed,
}

impl Variant {
    pub const ALL: [Self; 4] = [
        Self::Own,
        Self::Conversation,
        Self::Continued,
        Self::Compressed,
    ];

    /// Returns the folder of the proofs. Their outcomes are in this name with `.jsonl`.
    pub const fn folder(self) -> &'static str {
        match self {
            Self::Own => "proofs",
            Self::Conversation => "proofs-2",
            Self::Continued => "proofs-3",
            Self::Compressed => "proofs-4",
        }
    }

    /// Returns the query that selects this variant on the proof routes.
    const fn query(self) -> &'static str {
        match self {
            Self::Own => "",
            Self::Conversation => "?scope=conversation&grammar=2",
            Self::Continued => "?scope=conversation&grammar=2&continued=true",
            Self::Compressed => "?form=compressed",
        }
    }
}

/// The state of an answer's proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum State {
    /// The answer is still being generated.
    Answering,
    /// No proof was requested.
    NotRequested,
    /// Another variant was requested, or the queue had no room. It is queued as soon as a client asks about it.
    Deferred,
    Queued,
    Proving,
    Proved(StoredProof),
    Failed(String),
    /// The proof was deleted, normally at the end of its retention period.
    Expired,
}

impl State {
    const fn name(&self) -> &'static str {
        match self {
            Self::Answering => "answering",
            Self::NotRequested => "not_asked",
            Self::Deferred | Self::Queued => "queued",
            Self::Proving => "proving",
            Self::Proved(_) => "proved",
            Self::Failed(_) => "failed",
            Self::Expired => "expired",
        }
    }

    pub const fn is_pending(&self) -> bool {
        matches!(
            self,
            Self::Answering | Self::Deferred | Self::Queued | Self::Proving
        )
    }

    /// Whether a logged answer has no such proof, and none is on its way or has failed.
    pub const fn is_missing(&self) -> bool {
        matches!(self, Self::NotRequested | Self::Deferred | Self::Expired)
    }

    pub const fn proof(&self) -> Option<&StoredProof> {
        match self {
            Self::Proved(proof) => Some(proof),
            _ => None,
        }
    }

    /// Returns the name of the proof's file, if there is one.
    pub fn file(&self) -> Option<Digest> {
        self.proof().map(|proof| proof.digest)
    }
}

/// A stored proof.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredProof {
    /// The name of the file: its BLAKE3 hash, which is keyed if the log is encrypted.
    #[serde(with = "in_hex")]
    pub digest: Digest,
    /// In an encrypted log: the proof's own hash, encrypted.
    pub encrypted_hash: Option<String>,
    pub bytes: u64,
    /// Index of the answer's sequence in the proof.
    pub sequence: u32,
    /// Creation time.
    pub unix_s: u64,
    /// The place of a continued proof in its chain.
    pub lineage: Option<Box<Lineage>>,
}

impl StoredProof {
    /// Returns the BLAKE3 hash of the proof as clients download it, in hexadecimal.
    pub fn hash(&self, key: Option<&DataKey>) -> Option<String> {
        match &self.encrypted_hash {
            Some(line) => key?.open_line(HASH_CONTEXT, line),
            None => Some(hex::encode(self.digest)),
        }
    }
}

/// The progress of a running proof.
#[derive(Clone, Copy, Debug)]
pub struct Progress {
    pub started_at: Instant,
    pub percent: u8,
    /// Hash of the statement being proved, unless its proof is continued. An identical answer waits
    /// for this proof instead of getting its own.
    pub statement_hash: Option<Digest>,
}

impl Progress {
    /// Estimates the remaining time. Below 5 % there is too little to go by.
    fn remaining_s(self) -> Option<f64> {
        let share_left = f64::from(100 - self.percent.min(100)) / f64::from(self.percent);
        (self.percent >= 5).then(|| (self.started_at.elapsed().as_secs_f64() * share_left).ceil())
    }
}

/// The tracking record of one answer's proofs.
#[derive(Clone, Debug)]
pub struct Record {
    /// Id of the API key that owns the answer.
    pub key: Arc<str>,
    pub model: Digest,
    /// The answer's place in the log; `None` until it is logged.
    pub entry: Option<Entry>,
    /// The number of its tokens, with the prompt; 0 until it is logged.
    pub tokens: u64,
    pub own: State,
    /// `None` unless the state folder came with such a proof.
    pub conversation: Option<State>,
    /// `None` if no continued proof was planned.
    pub continued: Option<State>,
    /// `None` unless a compressed proof was demanded.
    pub compressed: Option<State>,
    /// Whether a client has waited for one of its proofs.
    pub is_awaited: bool,
    /// Whether a client has asked for its own proof, which a continued one must then not replace.
    pub wants_own: bool,
    /// The time since which one of its proofs has been queued or in progress.
    pub queued_unix_s: Option<u64>,
}

impl Record {
    pub const fn new(key: Arc<str>, model: Digest, own: State) -> Self {
        Self {
            key,
            model,
            entry: None,
            tokens: 0,
            own,
            conversation: None,
            continued: None,
            compressed: None,
            is_awaited: false,
            wants_own: false,
            queued_unix_s: None,
        }
    }

    /// Whether one of its proofs is queued or in progress.
    pub(crate) fn is_in_queue(&self) -> bool {
        let mut states = Variant::ALL.into_iter().filter_map(|it| self.stored(it));
        states.any(|state| matches!(state, State::Queued | State::Proving))
    }

    /// Returns the variant that a client gets if it asks for `wanted`.
    pub const fn resolve(&self, wanted: Variant) -> Variant {
        match wanted {
            Variant::Continued if self.prefers_continued() => Variant::Continued,
            Variant::Continued | Variant::Conversation => self.conversation_or_own(),
            Variant::Own | Variant::Compressed => wanted,
        }
    }

    /// Whether a client that accepts a continued proof is told about that one. An expired one yields to
    /// a stored proof, and is otherwise the one that a demand renews.
    const fn prefers_continued(&self) -> bool {
        match self.continued {
            None | Some(State::Failed(_)) => false,
            Some(State::Expired) => {
                self.own.proof().is_none() && !matches!(self.conversation, Some(State::Proved(_)))
            }
            Some(_) => true,
        }
    }

    /// Returns the state that a client sees. A deferred proof expires with any other, so that
    /// only an explicit demand proves an old answer again.
    pub fn state(&self, wanted: Variant) -> &State {
        let state = match self.stored(self.resolve(wanted)) {
            Some(state) => state,
            None if wanted == Variant::Compressed && self.entry.is_some() => &State::NotRequested,
            None => &self.own,
        };
        let mut all = Variant::ALL.into_iter().filter_map(|it| self.stored(it));
        let expired = all.find(|other| *state == State::Deferred && **other == State::Expired);
        expired.unwrap_or(state)
    }

    /// Returns the state of the proof that is stored as this variant.
    pub fn stored(&self, variant: Variant) -> Option<&State> {
        match variant {
            Variant::Own => Some(&self.own),
            Variant::Conversation => self.conversation.as_ref(),
            Variant::Continued => self.continued.as_ref(),
            Variant::Compressed => self.compressed.as_ref(),
        }
    }

    pub fn set(&mut self, variant: Variant, state: State) {
        match variant {
            Variant::Own => self.own = state,
            Variant::Conversation => self.conversation = Some(state),
            Variant::Continued => self.continued = Some(state),
            Variant::Compressed => self.compressed = Some(state),
        }
    }

    /// Whether another proof was made or planned in place of its own, which is then made on request.
    pub(crate) const fn has_other_proof(&self) -> bool {
        self.continued.is_some() || self.conversation.is_some()
    }

    /// Returns its continued proof's place in the chain, if that proof is stored.
    pub(crate) fn lineage(&self) -> Option<&Lineage> {
        self.continued.as_ref()?.proof()?.lineage.as_deref()
    }

    /// Builds the API's JSON object for one of the proofs.
    pub fn json(
        &self,
        id: ProofId,
        wanted: Variant,
        key: Option<&DataKey>,
        progress: Option<Progress>,
    ) -> Value {
        let state = self.state(wanted);
        let proof = state.proof();
        let progress = progress.filter(|_| *state == State::Proving);
        let reason = match state {
            State::Failed(reason) => Some(reason),
            _ => None,
        };
        let entry =
            |entry: Entry| json!({ "number": entry.number, "hash": hex::encode(entry.hash) });
        json!({
            "id": id.to_string(),
            "object": "obelysk.proof",
            "state": state.name(),
            "model_id": hex::encode(self.model),
            "percent": proof.map(|_| 100).or(progress.map(|progress| progress.percent)),
            "left_s": progress.and_then(Progress::remaining_s),
            "reason": reason,
            "file_url": proof.map(|_| format!("/v1/proofs/{id}/proof.obk{}", wanted.query())),
            "file_bytes": proof.map(|proof| proof.bytes),
            "file_blake3": proof.and_then(|proof| proof.hash(key)),
            "sequence": proof.map(|proof| proof.sequence),
            "entry": self.entry.map(entry),
            "usage": self.usage_json(wanted),
        })
    }
}
