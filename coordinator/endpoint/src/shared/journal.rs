//! Defines the objects of the journal, and reads them.

use super::store::{Store, from_json, newer_release, to_json};
use super::{SharedError, random_id};
use crate::id::ProofId;
use crate::log::StoredEntry;
use crate::proofs::{Generating, Outcome, ProofRequest, RecordCopy, Variant};
use obelysk_net::identity::Id;
use serde::{Deserialize, Serialize};
use std::collections::BTreeSet;

const VERSION: u8 = 1;

/// The random id of one run of a server or a command.
pub(super) type ProcessId = Id<16>;

/// The state after an object, which the next writer must know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Tip {
    /// Number of entries in the log.
    pub(super) size: u64,
    /// The only process that may record outcomes.
    pub(super) prover: Option<ProcessId>,
}

/// One change. The first three are stored in every folder; the others concern only running servers.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum Event {
    Answer(StoredEntry),
    Outcome {
        variant: Variant,
        /// The ids of the outcome's answers. Empty in an import, which no running server sees.
        ids: Vec<ProofId>,
        outcome: Box<Outcome>,
    },
    /// The numbers of entries whose bodies are erased.
    Erased(BTreeSet<u64>),
    Generating(Generating),
    Request(ProofRequest),
    Record(Box<RecordCopy>),
}

impl Event {
    pub(crate) fn outcome(variant: Variant, ids: Vec<ProofId>, outcome: Outcome) -> Self {
        Self::Outcome {
            variant,
            ids,
            outcome: Box::new(outcome),
        }
    }

    pub(super) const fn answer(&self) -> Option<&StoredEntry> {
        match self {
            Self::Answer(entry) => Some(entry),
            _ => None,
        }
    }
}

/// The events that are committed together.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Commit {
    v: u8,
    /// Tells its writer that a write succeeded although the response was lost.
    pub(super) id: Id<16>,
    pub(super) tip: Tip,
    pub(super) events: Vec<Event>,
}

impl Commit {
    /// Creates the commit that follows a log of `size` entries.
    pub(super) fn new(
        size: u64,
        prover: Option<ProcessId>,
        events: Vec<Event>,
    ) -> Result<Self, SharedError> {
        let size = size + events.iter().filter_map(Event::answer).count() as u64;
        Ok(Self {
            v: VERSION,
            id: random_id()?,
            tip: Tip { size, prover },
            events,
        })
    }

    pub(super) fn parse(bytes: &[u8]) -> Result<Self, SharedError> {
        let commit: Self = from_json(bytes)?;
        (commit.v == VERSION)
            .then_some(commit)
            .ok_or_else(newer_release)
    }
}

pub(super) fn name_of(position: u64) -> String {
    format!("journal/{position:016}")
}

impl Store {
    /// Writes a commit unless its position is taken, and returns whether it did.
    pub(super) fn create(&self, position: u64, commit: &Commit) -> Result<bool, SharedError> {
        self.put_if(&name_of(position), &to_json(commit)?, None)
    }

    fn read(&self, position: u64) -> Result<Option<Commit>, SharedError> {
        let bytes = self.get(&name_of(position))?;
        bytes.as_deref().map(Commit::parse).transpose()
    }

    /// Reads a commit that must exist.
    pub(super) fn commit_at(&self, position: u64) -> Result<Commit, SharedError> {
        let missing = || self.damaged(&name_of(position), "is missing");
        self.read(position)?.ok_or_else(missing)
    }

    /// Reads up to `count` commits at once, as far as the journal goes.
    pub(super) fn read_from(&self, first: u64, count: usize) -> Result<Vec<Commit>, SharedError> {
        self.read_several(first, count, false)
    }

    /// Like [`Self::read_from`]. With `keeps_prefix`, it ends at a later commit that cannot be read.
    pub(super) fn read_several(
        &self,
        first: u64,
        count: usize,
        keeps_prefix: bool,
    ) -> Result<Vec<Commit>, SharedError> {
        std::thread::scope(|scope| {
            let later = (first + 1..).take(count - 1);
            let later: Vec<_> = later.map(|it| scope.spawn(move || self.read(it))).collect();
            let later = later.into_iter().map(|it| it.join().unwrap_or(Ok(None)));
            let commits = std::iter::once(self.read(first)).chain(later);
            let mut found = Vec::new();
            for commit in commits.map_while(Result::transpose) {
                match commit {
                    Ok(commit) => found.push(commit),
                    // The first shows a writer whether it has won.
                    Err(_) if keeps_prefix && !found.is_empty() => break,
                    Err(error) => return Err(error),
                }
            }
            Ok(found)
        })
    }
}
