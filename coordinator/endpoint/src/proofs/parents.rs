//! Remembers the checkpoints of recent continued proofs, and chooses the one that an answer continues.
//! A parent's proof reveals all its tokens, so it has the answer's scope, or is a public prompt. In an
//! anonymous scope, or if it did not ask for a continued proof, the answer must also have all those tokens itself.

use super::batch::QueuedAnswer;
use super::lineage::{Lineage, Parent};
use super::{Inner, Proofs};
use crate::id::ProofId;
use crate::log::{self, AnswerDecoding, DataKey, Line, LogError};
use crate::scope::{PUBLIC_KEY, Scope};
use obelysk_net::identity::unix_now;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::path::Path;

/// Maximum number of checkpoints that are remembered, at up to 64 KB each.
pub(super) const MAX_CANDIDATES: usize = 2048;
/// Maximum number of proofs in a chain, all of which a new client must fetch.
const MAX_DEPTH: u32 = 1024;
/// A client must verify the whole parent. So that must save it a block of this many tokens, or else
/// the parent's tokens divided by [`SHARE_DIVISOR`]. A template's first tokens alone do neither.
const MIN_INHERITED_TOKENS: usize = 64;
const SHARE_DIVISOR: usize = 4;

/// The reasons why a proof has no parent.
const NO_COMMON_PREFIX: &str =
    "no recent proof for this API key and user shares enough of the prompt's beginning";
const NO_EARLIER_TEXT: &str = "the request has no `user` or `cache_salt`, and does not begin with \
    the whole text of a recent proof";
const CHAIN_ENDED: &str = "the chain of earlier proofs is too long or too old, so a new one starts";

/// A continued proof that may become a parent.
#[derive(Clone)]
pub struct Candidate {
    pub parent: Parent,
    pub scope: Scope,
    pub checkpoint: Checkpoint,
    /// The token after the checkpoint's rows, which the proof reveals too.
    pub last_token: u32,
}

impl Candidate {
    /// Whether a text, with this token after these rows, begins with all of the proof's text.
    fn begins(&self, rows: &[u32], last_token: u32) -> bool {
        let rest = rows.strip_prefix(self.checkpoint.ids());
        rest.is_some_and(|rest| *rest.first().unwrap_or(&last_token) == self.last_token)
    }

    fn begins_answer(&self, answer: &QueuedAnswer) -> bool {
        (answer.ids.split_last()).is_some_and(|(last, rows)| self.begins(rows, *last))
    }

    /// Whether the answer's client may see this proof, although it is no public prompt.
    fn is_visible_to(&self, answer: &QueuedAnswer) -> bool {
        // Without the request's consent, a chain shows no text beyond the answer's own, such as another chat.
        let may_see_more = answer.keeps_checkpoints && !self.scope.is_anonymous();
        self.scope == answer.owner && (may_see_more || self.begins_answer(answer))
    }
}

/// Whether an answer's proof may be offered as a parent. Masks and biases are tokens of its request that
/// are not in its text, so repeating the text does not entitle a stranger to them.
pub(super) fn may_be_parent(scope: &Scope, decoding: &AnswerDecoding) -> bool {
    !scope.is_anonymous()
        || (decoding.constraint.is_none() && decoding.parameters.logit_bias().len() == 0)
}

/// The proofs that can be continued.
#[derive(Default)]
pub(crate) struct Parents {
    /// The least recently used comes first.
    candidates: VecDeque<Candidate>,
    /// The model and the current tokens of each public prompt, by its number.
    public: BTreeMap<usize, (Digest, Vec<u32>)>,
}

impl Parents {
    /// Whether the operator still declares this proof's prompt public. Its rows are that prompt.
    fn is_public(&self, candidate: &Candidate) -> bool {
        let checkpoint = &candidate.checkpoint;
        let is_its_prompt = |(model, ids): &(Digest, Vec<u32>)| {
            model == checkpoint.model_id() && ids == checkpoint.ids()
        };
        candidate.scope.is_public() && self.public.values().any(is_its_prompt)
    }

    /// Whether an answer begins with the whole text of a proof in its scope.
    pub(super) fn has_earlier_turn(&self, answer: &QueuedAnswer) -> bool {
        self.candidates.iter().any(|candidate| {
            candidate.scope == answer.owner
                && *candidate.checkpoint.model_id() == answer.model
                && candidate.begins_answer(answer)
        })
    }

    pub(crate) fn clear(&mut self) {
        self.candidates.clear();
    }

    /// Adds a proof, or marks it as the most recently used.
    pub(crate) fn remember(&mut self, candidate: Candidate) {
        self.candidates.retain(|it| it.parent != candidate.parent);
        self.candidates.push_back(candidate);
        if self.candidates.len() > MAX_CANDIDATES {
            let oldest = self.candidates.iter().position(|it| !self.is_public(it));
            self.candidates.remove(oldest.unwrap_or_default());
        }
    }
}

impl Inner {
    /// Whether a chain may grow. A proof stays as long as its descendants, so a chain ends once its
    /// first proof is due to expire.
    fn is_open(&self, lineage: &Lineage) -> bool {
        let age_s = unix_now().saturating_sub(lineage.since);
        lineage.depth < MAX_DEPTH && self.retention.is_none_or(|it| age_s <= it.as_secs())
    }

    /// Returns the proof from which an answer inherits the most tokens, or why there is none.
    /// Among equals, it takes the one that a new client verifies soonest.
    pub(super) fn choose_parent(&self, answer: &QueuedAnswer) -> Result<&Candidate, &'static str> {
        let mut reason = if answer.owner.is_anonymous() {
            NO_EARLIER_TEXT
        } else {
            NO_COMMON_PREFIX
        };
        let mut best = None;
        for candidate in &self.parents.candidates {
            let is_allowed = candidate.is_visible_to(answer) || self.parents.is_public(candidate);
            if !is_allowed || *candidate.checkpoint.model_id() != answer.model {
                continue;
            }
            let rows = candidate.checkpoint.ids();
            let common = candidate.checkpoint.inheritable(answer.prompt());
            let is_worthwhile =
                common >= MIN_INHERITED_TOKENS.min(rows.len().div_ceil(SHARE_DIVISOR));
            match self.lineage(candidate.parent.id).filter(|_| is_worthwhile) {
                Some(lineage) if self.is_open(lineage) => {
                    let rank = (common, Reverse(lineage.depth), Reverse(rows.len()));
                    if best.is_none_or(|(best_rank, _)| rank > best_rank) {
                        best = Some((rank, candidate));
                    }
                }
                Some(_) => reason = CHAIN_ENDED,
                None => {}
            }
        }
        best.map(|(_, candidate)| candidate).ok_or(reason)
    }

    /// Finds the latest continued proofs of these models again, after a restart. Their tokens and
    /// scopes are only in the log, so that erasing an answer leaves no copy.
    pub(super) fn restore_parents(
        &mut self,
        log_folder: &Path,
        key: Option<&DataKey>,
        lines: &[(Line, Digest)],
        models: &[Digest],
    ) -> Result<(), LogError> {
        let mut proved: Vec<(&Line, ProofId)> = Vec::new();
        for (line, _) in lines {
            if let Ok(id) = line.id.parse()
                && let Some(record) = self.records.get(&id)
                && record.lineage().is_some()
                && models.contains(&record.model)
            {
                proved.push((line, id));
            }
        }
        proved.sort_by_key(|(line, _)| (line.key == PUBLIC_KEY, line.n));
        let latest = &proved[proved.len().saturating_sub(MAX_CANDIDATES)..];
        let mut bodies = log::whole_bodies(log_folder, key, latest.iter().map(|&(line, _)| line))?;
        let candidate = |&(line, id): &(&Line, ProofId)| {
            let record = self.records.get(&id)?;
            let whole = bodies.remove(&line.n)?;
            let (&last_token, rows) = whole.body.ids.split_last()?;
            if !may_be_parent(&whole.requester.scope, &whole.decoding) {
                return None;
            }
            Some(Candidate {
                parent: Parent { id, entry: line.n },
                checkpoint: record
                    .lineage()?
                    .checkpoint
                    .with_rows(record.model, rows, key)?,
                scope: whole.requester.scope,
                last_token,
            })
        };
        let candidates = latest.iter().filter_map(candidate).collect();
        self.parents.candidates = self.without_mixed_chains(candidates);
        Ok(())
    }

    /// Removes the anonymous proofs that may have an ancestor with another text. A stored anonymous proof may
    /// continue any proof of its API key.
    fn without_mixed_chains(&self, mut candidates: VecDeque<Candidate>) -> VecDeque<Candidate> {
        let mut by_depth: Vec<(&Lineage, &Candidate)> = (candidates.iter())
            .filter_map(|candidate| Some((self.lineage(candidate.parent.id)?, candidate)))
            .collect();
        by_depth.sort_by_key(|(lineage, _)| lineage.depth);
        let mut unmixed: BTreeMap<ProofId, &Candidate> = BTreeMap::new();
        for (lineage, child) in by_depth {
            let is_visible = |parent: Parent| {
                unmixed.get(&parent.id).is_some_and(|parent| {
                    parent.scope.is_public()
                        || parent.begins(child.checkpoint.ids(), child.last_token)
                })
            };
            // All that the ancestors of a public prompt show was declared public too.
            if !child.scope.is_anonymous()
                || child.scope.is_public()
                || lineage.parent.is_none_or(is_visible)
            {
                unmixed.insert(child.parent.id, child);
            }
        }
        let unmixed: BTreeSet<ProofId> = unmixed.into_keys().collect();
        candidates.retain(|candidate| unmixed.contains(&candidate.parent.id));
        candidates
    }
}

impl Proofs {
    /// Lets all scopes inherit these tokens, in place of the earlier ones of the public prompt with
    /// this number. Returns whether they have a proof that can be continued.
    pub(crate) fn declare_public(&self, number: usize, model: Digest, ids: &[u32]) -> bool {
        let mut inner = self.inner();
        inner.parents.public.insert(number, (model, ids.to_vec()));
        inner.parents.candidates.iter().any(|candidate| {
            let checkpoint = &candidate.checkpoint;
            candidate.scope.is_public()
                && (*checkpoint.model_id(), checkpoint.ids()) == (model, ids)
                && inner
                    .lineage(candidate.parent.id)
                    .is_some_and(|it| inner.is_open(it))
        })
    }
}
