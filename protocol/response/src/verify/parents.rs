//! Verifies continued proofs after the proofs that they continue, and plans the download of those
//! for which the caller has no checkpoint.
//!
//! A proof's state says which proof it continues. That only directs the downloads: a checkpoint
//! comes from a valid proof or from the caller, and a proof's own bytes name the one that it needs.

use super::compressed::TrustedKeys;
use super::error::{Mismatch, ResponseError};
use super::evidence::{CONTINUED_PROOF, Collector, invalid_state};
use obelysk_gates::compressed::is_compressed;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{self, Checkpoint, Verdict, VerifyOptions, needed_checkpoint};
use serde_json::Value;
use std::collections::BTreeSet;

/// Maximum number of earlier proofs that are downloaded for one answer. No chain of `serve` is
/// longer.
const MAX_PARENTS: usize = 1024;
/// Maximum size of their states together, which every round of downloads reads again.
const MAX_STATES_BYTES: usize = 2 << 20;
/// Maximum length of a proof's id.
const MAX_ID_BYTES: usize = 64;

/// Verifies proofs of one model, and adds their checkpoints to the caller's.
pub(super) struct ChainVerifier<'a> {
    pub registered: &'a Registered,
    pub options: VerifyOptions,
    pub checkpoints: &'a mut Vec<Checkpoint>,
    pub keys: TrustedKeys,
}

impl ChainVerifier<'_> {
    fn find(&self, id: &Digest) -> Option<&Checkpoint> {
        self.checkpoints.iter().find(|known| known.id() == id)
    }

    fn verify(&mut self, proof: &[u8]) -> Result<Verdict, ResponseError> {
        if is_compressed(proof) {
            let verdict = self.keys.verify(self.registered, proof, &self.options);
            return Ok(verdict.map_err(Mismatch::Proof)?);
        }
        let mut options = self.options.clone();
        if let Some(id) = needed_checkpoint(proof) {
            options = options.checkpoint(self.find(&id).ok_or(ResponseError::NeedsCheckpoint(id))?);
        }
        let verdict =
            verifier::verify(self.registered, proof, &options).map_err(Mismatch::Proof)?;
        let new = verdict
            .checkpoint()
            .filter(|new| self.find(new.id()).is_none());
        self.checkpoints.extend(new.cloned());
        Ok(verdict)
    }

    /// Returns the verdicts in the order of the proofs, which may continue each other in any order.
    pub(crate) fn verify_all(&mut self, proofs: &[&[u8]]) -> Result<Vec<Verdict>, ResponseError> {
        let needs = proofs.iter().map(|proof| needed_checkpoint(proof));
        let mut waiting: Vec<_> = needs.enumerate().collect();
        let mut verdicts = Vec::new();
        while !waiting.is_empty() {
            let is_ready = |(_, needed): &(usize, Option<Digest>)| {
                needed.is_none_or(|id| self.find(&id).is_some())
            };
            // If none is ready, the first reports what it lacks.
            let (index, _) = waiting.remove(waiting.iter().position(is_ready).unwrap_or(0));
            verdicts.push((index, self.verify(proofs[index])?));
        }
        verdicts.sort_by_key(|&(index, _)| index);
        Ok(verdicts.into_iter().map(|(_, verdict)| verdict).collect())
    }
}

/// Verifies a proof only for its checkpoint, which is appended to `checkpoints`.
pub(crate) fn verify_parent(
    registered: &Registered,
    model_id: Digest,
    proof: &[u8],
    checkpoints: &mut Vec<Checkpoint>,
) -> Result<(), ResponseError> {
    let options = VerifyOptions::any_statement().any_masks(true);
    let mut verifier = ChainVerifier {
        registered,
        options: options.any_decoding(true),
        checkpoints,
        keys: TrustedKeys::new(model_id, None),
    };
    verifier.verify(proof).map(drop)
}

/// The proof that another one continues, according to the server.
struct Parent {
    id: String,
    checkpoint: Digest,
}

fn read_digest(digits: &Value) -> Option<Digest> {
    hex::decode(digits.as_str()?).ok()?.try_into().ok()
}

impl Parent {
    fn named_in(state: &Value) -> Result<Option<Self>, ResponseError> {
        let parent = &state["continued"]["parent"];
        if parent.is_null() {
            return Ok(None);
        }
        // The id becomes a part of a path.
        let is_plain = |id: &&str| {
            (1..=MAX_ID_BYTES).contains(&id.len())
                && id.bytes().all(|c| c.is_ascii_alphanumeric() || c == b'_')
        };
        let id = parent["id"].as_str().filter(is_plain).map(str::to_owned);
        let (id, checkpoint) = id
            .zip(read_digest(&parent["checkpoint"]))
            .ok_or_else(|| invalid_state(state))?;
        Ok(Some(Self { id, checkpoint }))
    }
}

fn broken_chain(problem: &str) -> ResponseError {
    ResponseError::Unavailable(format!("the proofs that this one continues {problem}"))
}

impl Collector<'_> {
    /// Verifies the earlier proofs that the answers with these states need. Returns `false` if a
    /// download must come first.
    pub(super) fn verify_parents(
        &mut self,
        answers: &[(String, Value)],
        verifier: &mut ChainVerifier<'_>,
    ) -> Result<bool, ResponseError> {
        let mut coming = Vec::new();
        for (_, state) in answers {
            let Some(chain) = self.unverified_parents(state, verifier, &coming)? else {
                return Ok(false);
            };
            // The oldest comes first, so one proof at a time is in memory, and nothing more is
            // downloaded after an invalid one.
            for (parent, state) in chain.iter().rev() {
                let Some((name, proof)) = self.proof(&parent.id, CONTINUED_PROOF, state)? else {
                    return Ok(false);
                };
                let verdict = verifier.verify(proof)?;
                if verdict.checkpoint().map(Checkpoint::id) != Some(&parent.checkpoint) {
                    return Err(broken_chain(
                        "lack the checkpoints that the server announced",
                    ));
                }
                self.obsolete = Some(name);
            }
            // Later answers of the response often continue this one.
            coming.extend(read_digest(&state["continued"]["checkpoint"]));
        }
        Ok(true)
    }

    /// Follows the states from an answer's back to a checkpoint that the caller has or that is
    /// `coming`, or to a proof that needs none. Returns `None` if a state is missing.
    fn unverified_parents(
        &mut self,
        answer: &Value,
        verifier: &ChainVerifier<'_>,
        coming: &[Digest],
    ) -> Result<Option<Vec<(Parent, Value)>>, ResponseError> {
        let mut chain: Vec<(Parent, Value)> = Vec::new();
        let mut ids = BTreeSet::new();
        let mut states_bytes = 0;
        while let Some(parent) = Parent::named_in(chain.last().map_or(answer, |last| &last.1))? {
            // An earlier proof cannot wait for an answer's checkpoint, since answers come last.
            let is_coming = chain.is_empty() && coming.contains(&parent.checkpoint);
            if is_coming || verifier.find(&parent.checkpoint).is_some() {
                break;
            }
            if !ids.insert(parent.id.clone()) {
                return Err(broken_chain("form a cycle"));
            }
            states_bytes += self.state_bytes(&parent.id);
            if chain.len() == MAX_PARENTS || states_bytes > MAX_STATES_BYTES {
                return Err(broken_chain(
                    "are too many: verify earlier responses first, and keep their checkpoints",
                ));
            }
            let Some(state) = self.proved_state(&parent.id, CONTINUED_PROOF)? else {
                if let Some(download) = self.missing.last_mut() {
                    download.checkpoint = Some(hex::encode(parent.checkpoint));
                }
                return Ok(None);
            };
            chain.push((parent, state));
        }
        Ok(Some(chain))
    }
}
