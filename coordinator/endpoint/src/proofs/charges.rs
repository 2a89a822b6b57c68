//! States what each proof adds to the usage of its answer's API key.

use super::outcome::{Outcome, OutcomeLog};
use super::record::{Record, State, StoredProof};
use super::{Inner, Proofs, Variant};
use crate::id::ProofId;
use crate::log::{Line, LogError};
use crate::usage::{Charge, Usage};
use obelysk_protocol::transcript::Digest;
use serde_json::{Value, json};
use std::path::Path;

impl StoredProof {
    fn inherited_tokens(&self) -> u64 {
        (self.lineage.as_ref()).map_or(0, |lineage| lineage.inherited_tokens as u64)
    }
}

/// Returns the usage of a proof of an answer that has `tokens`, with its prompt.
fn usage(variant: Variant, tokens: u64, inherited_tokens: u64) -> Usage {
    match variant {
        Variant::Compressed => Usage {
            compressed_answers: 1,
            compressed_tokens: tokens,
            ..Usage::default()
        },
        Variant::Own | Variant::Conversation | Variant::Continued => Usage {
            proved_answers: 1,
            proved_tokens: tokens.saturating_sub(inherited_tokens),
            inherited_tokens,
            ..Usage::default()
        },
    }
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct MadeProof {
    /// The answer's number in the log. It comes first, because the proofs are sorted by it.
    entry: u64,
    unix_s: u64,
    variant: Variant,
    file: Digest,
    inherited_tokens: u64,
}

/// All proofs that a state folder has had, also the expired ones.
pub struct MadeProofs(Vec<MadeProof>);

impl MadeProofs {
    /// Reads the outcomes in a state folder, whose server may be running.
    ///
    /// # Errors
    /// They cannot be read.
    pub fn read(folder: &Path) -> Result<Self, LogError> {
        let mut proofs = Vec::new();
        for variant in Variant::ALL {
            let (outcomes, _) = OutcomeLog::read(folder, variant)?;
            for (entry, state) in outcomes.into_iter().flat_map(Outcome::states) {
                proofs.extend(state.proof().map(|proof| MadeProof {
                    entry,
                    unix_s: proof.unix_s,
                    variant,
                    file: proof.digest,
                    inherited_tokens: proof.inherited_tokens(),
                }));
            }
        }
        proofs.sort_unstable();
        // A server that shares its state may store an outcome again after a crash.
        proofs.dedup();
        Ok(Self(proofs))
    }

    /// Returns the charge of a logged answer, and then those of its proofs.
    pub fn charges(&self, line: &Line) -> impl Iterator<Item = Charge> {
        let first = self.0.partition_point(|proof| proof.entry < line.n);
        let proofs = (self.0[first..].iter()).take_while(move |proof| proof.entry == line.n);
        let charge = move |proof: &MadeProof| Charge {
            unix_s: proof.unix_s,
            usage: usage(proof.variant, line.tokens(), proof.inherited_tokens),
        };
        std::iter::once(Charge::of_answer(line)).chain(proofs.map(charge))
    }
}

impl Record {
    /// Builds the field `usage` of a proof's state, which is null until the proof is made.
    pub(super) fn usage_json(&self, wanted: Variant) -> Value {
        let Some(proof) = self.state(wanted).proof() else {
            return Value::Null;
        };
        let usage = usage(self.resolve(wanted), self.tokens, proof.inherited_tokens());
        json!({
            "proved_tokens": usage.proved_tokens, "inherited_tokens": usage.inherited_tokens,
            "compressed_tokens": usage.compressed_tokens,
        })
    }
}

impl Proofs {
    /// Adds a recorded outcome to the monthly usage, if it is a proof that the record does not have yet.
    pub(super) fn charge(&self, inner: &Inner, id: ProofId, variant: Variant, state: &State) {
        if let Some((record, proof)) = inner.records.get(&id).zip(state.proof())
            && record.stored(variant) != Some(state)
        {
            let charge = Charge {
                unix_s: proof.unix_s,
                usage: usage(variant, record.tokens, proof.inherited_tokens()),
            };
            (self.usage).add(&record.key, &hex::encode(record.model), charge);
        }
    }
}
