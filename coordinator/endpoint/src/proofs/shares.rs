//! Divides the proof queue among API keys, so that no key can lock out or hold up the others.

use super::{Inner, Proofs};
use crate::scope::PUBLIC_KEY;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;

/// The answers of one key that are queued or being proved.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyLoad {
    pub answers: usize,
    /// An estimate of the tokens for which their proofs will be charged.
    pub tokens: u64,
}

impl KeyLoad {
    const fn add_answer(&mut self, tokens: u64) {
        self.answers += 1;
        self.tokens += tokens;
    }
}

/// The division of the queue's places.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueueShares {
    /// The length up to which any key may fill the queue.
    common: usize,
    /// The places that each key has, however long the queue is.
    per_key: usize,
}

impl QueueShares {
    /// Reserves a quarter of the places in equal parts, if there are several keys. Each gets at least one.
    pub(crate) fn new(max_unproved: usize, keys: usize) -> Self {
        if keys <= 1 {
            return Self {
                common: max_unproved,
                per_key: 0,
            };
        }
        let reserved = max_unproved / 4;
        Self {
            common: max_unproved - reserved,
            per_key: (reserved / keys).max(1),
        }
    }

    /// Returns the number of answers that a key may add, if `own` of the queue's `total` are its.
    pub(crate) fn room(self, total: usize, own: usize) -> usize {
        (self.common.saturating_sub(total)).max(self.per_key.saturating_sub(own))
    }
}

impl Inner {
    /// Returns the key and the estimated tokens of each answer that is queued or being proved.
    fn unproved_tokens(&self) -> impl Iterator<Item = (&str, u64)> {
        let waiting = self.waiting.iter().map(|answer| {
            let tokens = answer.ids.len().saturating_sub(answer.inherited_tokens);
            (answer.owner.key(), tokens as u64)
        });
        let proving = (self.proving.keys()).filter_map(|(id, _)| self.records.get(id));
        waiting.chain(proving.map(|record| (&*record.key, record.tokens)))
    }

    /// Returns the load of each key that has one.
    pub(super) fn key_loads(&self) -> BTreeMap<String, KeyLoad> {
        let mut loads = BTreeMap::<String, KeyLoad>::new();
        for (key, tokens) in self.unproved_tokens() {
            loads.entry(key.to_owned()).or_default().add_answer(tokens);
        }
        loads
    }

    /// Moves a key's answers behind all others, so that the keys take turns. Public prompts stay in front,
    /// because the others inherit from them.
    pub(super) fn end_turn_of(&mut self, key: &str) {
        if key != PUBLIC_KEY {
            // The sort is stable.
            self.waiting.sort_by_key(|answer| answer.owner.key() == key);
        }
    }
}

impl Proofs {
    pub(crate) fn load_of(&self, key: &str) -> KeyLoad {
        let inner = self.inner();
        if let Some(status) = inner.sharing.other_prover() {
            return status.keys.get(key).copied().unwrap_or_default();
        }
        let mut load = KeyLoad::default();
        for (_, tokens) in inner.unproved_tokens().filter(|(owner, _)| *owner == key) {
            load.add_answer(tokens);
        }
        load
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_key_finds_its_part_after_all_others_have_taken_what_they_can() {
        for keys in 1..=16 {
            let shares = QueueShares::new(64, keys);
            let mut total = 0;
            for _ in 0..keys {
                let room = shares.room(total, 0);
                assert!(room >= 16 / keys, "{keys} keys");
                total += room;
                assert_eq!(shares.room(total, room), 0);
            }
            assert!(total <= 64, "{keys} keys");
        }
        assert_eq!(QueueShares::new(64, 1).room(0, 0), 64);
        assert_eq!(QueueShares::new(64, 1000).room(64, 0), 1);
    }
}
