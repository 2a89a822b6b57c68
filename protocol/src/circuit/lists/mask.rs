//! Defines the sets of tokens from which a constrained answer is chosen
//! (`docs/specification/structured-output.md`).

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;

/// Maximum number of tokens that have a mask in a response of a level before 0.2.2.
pub const MAX_MASKED_TOKENS: usize = 1024;
/// Maximum number of tokens that have a mask in any proof, which is all that it may generate. Its
/// verifier holds a bit for each of their logits.
pub const MAX_LONG_MASKED_TOKENS: usize = 4096;
/// Maximum number of logits of a model whose proofs have masks, for the same reason.
pub const MAX_MASKED_LOGITS: usize = 1 << 19;
/// The output values that masks may take in a response of a level before 0.2.2. Its verifier counts
/// them to see where the answer must end.
pub const MAX_MASK_VALUES: usize = 120_000;
/// The output values that provers spend on masks otherwise. The other half of a statement's values
/// holds the most candidates and log-probabilities for every token.
pub const MAX_LONG_MASK_VALUES: usize = 1 << 20;

/// The tokens that are allowed at one position. Clones share their memory.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct TokenMask {
    words: Arc<[u32]>,
    is_free: bool,
}

impl TokenMask {
    /// Returns the mask of a *free* position, at which the model chooses among all tokens. A proof
    /// states nothing for it, so it counts against no limit.
    #[must_use]
    pub fn free() -> Self {
        Self {
            is_free: true,
            ..Self::default()
        }
    }

    /// Returns whether this is [`Self::free`].
    #[must_use]
    pub const fn is_free(&self) -> bool {
        self.is_free
    }

    /// Creates a mask in which bit `b` of word `w` allows token `32 w + b`.
    #[must_use]
    pub fn from_words(mut words: Vec<u32>) -> Self {
        while words.pop_if(|word| *word == 0).is_some() {}
        Self {
            words: words.into(),
            is_free: false,
        }
    }

    /// Returns the words, of which the last is not 0. A free mask has none.
    #[must_use]
    pub fn words(&self) -> &[u32] {
        &self.words
    }

    fn word(&self, index: usize) -> u32 {
        self.words.get(index).copied().unwrap_or(0)
    }

    /// Returns whether a token is allowed.
    #[must_use]
    pub fn allows(&self, id: u32) -> bool {
        self.is_free || self.word(id as usize / 32) >> (id % 32) & 1 == 1
    }

    /// Returns whether some token is allowed, and none outside a vocabulary of this size.
    #[must_use]
    pub fn fits(&self, vocab: u32) -> bool {
        let end = |last: &u32| 32 * self.words.len() - last.leading_zeros() as usize;
        let fits = |last| end(last) <= vocab as usize;
        self.is_free || self.words.last().is_some_and(fits)
    }

    /// Returns the allowed token with the largest logit, or the smallest id among equals.
    #[must_use]
    pub fn choose(&self, logits: &[i32]) -> Option<u32> {
        let allowed = (0..logits.len() as u32).filter(|&id| self.allows(id));
        allowed.min_by_key(|&id| Reverse(logits[id as usize]))
    }

    pub(crate) fn count(&self) -> u32 {
        self.words.iter().map(|word| word.count_ones()).sum()
    }

    /// Returns the index and the toggled bits of each word that differs from `base`.
    fn changes_from(&self, base: &Self) -> Vec<[u32; 2]> {
        (0..self.words.len().max(base.words.len()))
            .map(|index| [index as u32, self.word(index) ^ base.word(index)])
            .filter(|&[_, bits]| bits != 0)
            .collect()
    }
}

impl FromIterator<u32> for TokenMask {
    fn from_iter<I: IntoIterator<Item = u32>>(ids: I) -> Self {
        let mut words = Vec::new();
        for id in ids {
            let index = id as usize / 32;
            words.resize(words.len().max(index + 1), 0);
            words[index] |= 1 << (id % 32);
        }
        Self::from_words(words)
    }
}

/// Where a head's circuit finds the 0/1 columns of its masks, and the bounds of its bounded rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MaskStorage {
    /// In the circuit, with four bytes for each logit. Provers' kernels read these.
    Circuit,
    /// In the statement, with at most one bit for each logit. The circuit only names their rows.
    Statement,
}

/// Encodes the masks of one proof, in order. Most repeat, have few tokens, or nearly equal the
/// largest, which is that of a string's inside.
#[derive(Debug, Default)]
pub struct MaskEncoder {
    /// The number under which each mask first appeared, counted from 1.
    numbers: BTreeMap<TokenMask, u32>,
    largest: TokenMask,
    count: u32,
}

impl MaskEncoder {
    /// Returns the pairs of words that state the next mask, which must not be free.
    pub fn encode(&mut self, mask: &TokenMask) -> Vec<[u32; 2]> {
        self.count += 1;
        if let Some(&number) = self.numbers.get(mask) {
            return vec![[number, 0]];
        }
        let mut base = 0;
        let mut pairs = mask.changes_from(&TokenMask::default());
        let changes = mask.changes_from(&self.largest);
        if changes.len() < pairs.len() {
            base = self.numbers[&self.largest];
            pairs = changes;
        }
        pairs.insert(0, [base, pairs.len() as u32]);
        self.numbers.insert(mask.clone(), self.count);
        if mask.count() > self.largest.count() {
            self.largest = mask.clone();
        }
        pairs
    }
}
