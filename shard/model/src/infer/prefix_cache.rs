//! Decides which KV caches a generator retains after their sequences end, and finds the longest
//! prefix from which a new sequence can start.
//!
//! A position's key and value depend only on the tokens up to it, never on sampling, masks or
//! batching. A copied prefix therefore equals a computed one.

use super::sequences::InputToken;
use obelysk_protocol::circuit::descriptor::Descriptor;
use std::collections::BTreeMap;

/// Minimum length of a reused prefix. Fewer rows add almost nothing to the time of a pass.
pub const MIN_CACHED_TOKENS: usize = 16;
/// Maximum number of retained sequences, because each request is compared with those of its scope.
const MAX_RETAINED: usize = 1024;

/// Identifies the sequences that may share KV caches. A hit shows in the response time, so people
/// who must not learn each other's prompts need different scopes.
pub type CacheScope = [u8; 32];

/// Returns the size of one token's keys and values in all layers of a decoder, or 0 for an encoder.
#[must_use]
pub fn kv_bytes_per_token(descriptor: &Descriptor) -> usize {
    let (layers, channels) = match descriptor {
        Descriptor::Encoder(_) => (0, 0),
        Descriptor::Int8(model) => (model.layers.len(), model.kv_heads * model.head_dim),
        Descriptor::Int16(model) => {
            let layers = model.layers.iter().filter(|layer| layer.has_attention());
            (layers.count(), model.kv_heads * model.head_dim)
        }
    };
    layers * channels as usize * 2 * size_of::<i16>()
}

/// Returns the number of leading tokens that two texts have in common.
fn common_length(a: &[u32], b: &[u32]) -> usize {
    a.iter().zip(b).take_while(|(a, b)| a == b).count()
}

/// A sequence whose KV cache others may copy.
struct Entry {
    scope: CacheScope,
    /// The tokens that are in the KV cache.
    ids: Vec<u32>,
    /// The time of the last use of a retained sequence, or `None` while it is running.
    used_at: Option<u64>,
}

/// The first tokens of a sequence, which another one shares.
#[derive(Clone, Copy)]
pub(super) struct Hit {
    pub sequence: usize,
    /// The number of tokens that can be copied.
    pub tokens: usize,
    /// The number of common tokens. It is larger if a recurrent state cannot resume there.
    pub shared: usize,
}

/// An index of running and retained sequences. The generator holds their KV caches.
#[derive(Default)]
pub(super) struct PrefixCache {
    /// Maximum number of tokens in all retained sequences.
    max_tokens: usize,
    /// The memory of a sequence's recurrent states, counted in tokens.
    state_tokens: usize,
    entries: BTreeMap<usize, Entry>,
    clock: u64,
}

impl PrefixCache {
    pub(crate) fn new(max_tokens: usize) -> Self {
        Self {
            max_tokens,
            ..Self::default()
        }
    }

    /// Counts this many more tokens for each retained sequence.
    pub(crate) fn with_state_tokens(self, state_tokens: usize) -> Self {
        Self {
            state_tokens,
            ..self
        }
    }

    /// Adds an empty, running sequence. Returns the longest prefix of `ids` that it can copy from another
    /// sequence of the scope, and marks that one as used. `resumable` takes a sequence and a number of
    /// its tokens, and says how many of them can be copied.
    pub(crate) fn join(
        &mut self,
        sequence: usize,
        scope: CacheScope,
        ids: &[u32],
        resumable: impl Fn(usize, usize) -> usize,
    ) -> Option<Hit> {
        if self.max_tokens == 0 {
            return None;
        }
        let entry = Entry {
            scope,
            ids: Vec::new(),
            used_at: None,
        };
        self.entries.insert(sequence, entry);
        let hit = self
            .in_scope(scope)
            .map(|(sequence, entry)| (sequence, common_length(&entry.ids, ids)))
            .filter(|&(_, shared)| shared >= MIN_CACHED_TOKENS)
            .map(|(sequence, shared)| Hit {
                sequence,
                tokens: resumable(sequence, shared),
                shared,
            })
            .max_by_key(|hit| (hit.tokens, hit.shared))?;
        self.clock += 1;
        let source = self.entries.get_mut(&hit.sequence)?;
        source.used_at = source.used_at.map(|_| self.clock);
        Some(hit)
    }

    fn in_scope(&self, scope: CacheScope) -> impl Iterator<Item = (usize, &Entry)> {
        let entries = self.entries.iter();
        entries
            .filter(move |(_, entry)| entry.scope == scope)
            .map(|(sequence, entry)| (*sequence, entry))
    }

    /// Records tokens whose keys and values were appended to their sequences.
    pub(crate) fn record(&mut self, tokens: impl IntoIterator<Item = InputToken>) {
        for token in tokens {
            if let Some(entry) = self.entries.get_mut(&token.sequence) {
                entry.ids.push(token.id);
            }
        }
    }

    /// Retains a sequence that has ended, if that is of any use. Returns the sequences whose KV
    /// caches must be freed, which may include this one.
    pub(crate) fn retain(&mut self, sequence: usize) -> Vec<usize> {
        let Some(mut ended) = self
            .entries
            .remove(&sequence)
            .filter(|entry| (MIN_CACHED_TOKENS..=self.max_tokens).contains(&entry.ids.len()))
        else {
            return vec![sequence];
        };
        let retained = || {
            self.in_scope(ended.scope)
                .filter(|(_, entry)| entry.used_at.is_some())
        };
        if retained().any(|(_, entry)| entry.ids.starts_with(&ended.ids)) {
            return vec![sequence];
        }
        // A conversation's turn replaces the one before it.
        let mut freed: Vec<usize> = retained()
            .filter(|(_, entry)| ended.ids.starts_with(&entry.ids))
            .map(|(sequence, _)| sequence)
            .collect();
        self.entries.retain(|sequence, _| !freed.contains(sequence));
        self.clock += 1;
        ended.used_at = Some(self.clock);
        self.entries.insert(sequence, ended);
        while self.is_over_limit() {
            freed.extend(self.evict(None));
        }
        freed
    }

    fn retained(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().filter(|e| e.used_at.is_some())
    }

    /// Returns the number of tokens in all retained sequences.
    pub(crate) fn tokens(&self) -> usize {
        self.retained()
            .map(|entry| entry.ids.len() + self.state_tokens)
            .sum()
    }

    fn is_over_limit(&self) -> bool {
        self.tokens() > self.max_tokens || self.retained().count() > MAX_RETAINED
    }

    /// Removes and returns the least recently used retained sequence, other than `spared`.
    pub(crate) fn evict(&mut self, spared: Option<usize>) -> Option<usize> {
        let (_, sequence) = self
            .entries
            .iter()
            .filter(|(sequence, _)| Some(**sequence) != spared)
            .filter_map(|(sequence, entry)| Some((entry.used_at?, *sequence)))
            .min()?;
        self.entries.remove(&sequence);
        Some(sequence)
    }
}

#[cfg(test)]
mod tests;
