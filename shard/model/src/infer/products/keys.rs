//! Derives the key of a product from its matrix and its input column.
//!
//! A collision would give a wrong product, and clients choose the texts, so the hash has a secret
//! seed. BLAKE3 alone would take a third of the time that a small model saves. As in UMAC and
//! Adiantum, the universal hash NH therefore shortens the column first. For 32-bit words `m` and a
//! random `k`, one pass computes
//!
//! ```text
//! sum_i ((m[2i] + k[2i]) mod 2^32) * ((m[2i+1] + k[2i+1]) mod 2^32)   mod 2^64
//! ```
//!
//! Two inputs of equal length collide with a probability of at most `2^-32`. Four passes, each with
//! `k` shifted by two words, make that `2^-128` (Black et al., "UMAC: Fast and Secure Message
//! Authentication", 1999).

use crate::wide;
use obelysk_protocol::circuit::PublicInput;
use std::hash::{BuildHasher as _, RandomState};

/// The inputs in a pair of NH's words.
const INPUTS_PER_PAIR: usize = 4;
/// The pairs of words that NH hashes at a time. They and the key stay in the L1 cache.
const PAIRS_PER_CHUNK: usize = 512;
const PASSES: usize = 4;

/// A secret digest. The exclusive or of independent ones identifies their combination.
pub(super) type Key = u128;
pub(super) type Seed = [u8; 32];

/// Identifies a matrix of the model.
#[derive(Clone, Copy)]
pub(super) struct MatrixId {
    pub segment: usize,
    pub slot: usize,
    /// Selects an expert of a stacked matrix.
    pub first_input: usize,
    pub inputs: usize,
}

/// Returns a secret seed. The standard library keys its hasher with the system's randomness.
pub(super) fn random_seed() -> Seed {
    let state = RandomState::new();
    let words = [0u8, 1, 2, 3].map(|i| state.hash_one(i).to_le_bytes());
    blake3::hash(words.as_flattened()).into()
}

/// Returns the digest that identifies a proof's text. It is BLAKE3 of these little-endian words: the
/// number of sequences, the length of each, and all token ids.
#[must_use]
pub fn text_digest(input: &PublicInput) -> [u8; 32] {
    let lengths = (input.sequences.iter()).map(|it| it.prompt.wrapping_add(it.completion));
    let words = std::iter::once(input.sequences.len() as u32)
        .chain(lengths)
        .chain(input.ids.iter().copied());
    blake3::hash(Vec::from_iter(words.map(u32::to_le_bytes)).as_flattened()).into()
}

/// The hash functions of one cache.
pub(super) struct KeyMaker {
    seed: Seed,
    /// NH's key, in pairs of words.
    pairs: Vec<u64>,
}

/// The first byte of a hash's input, which separates its uses.
enum Domain {
    Nh,
    Owner,
    Text,
    Matrix,
    Column,
}

fn hasher(seed: &Seed, domain: Domain) -> blake3::Hasher {
    let mut hasher = blake3::Hasher::new_keyed(seed);
    hasher.update(&[domain as u8]);
    hasher
}

fn finish(hasher: &blake3::Hasher) -> Key {
    Key::from_le_bytes(hasher.finalize().as_bytes().as_chunks().0[0])
}

impl KeyMaker {
    pub(crate) fn new(seed: Seed) -> Self {
        let mut pairs = vec![[0; 8]; PAIRS_PER_CHUNK + PASSES];
        let mut stream = hasher(&seed, Domain::Nh).finalize_xof();
        stream.fill(pairs.as_flattened_mut());
        Self {
            seed,
            pairs: pairs.into_iter().map(u64::from_le_bytes).collect(),
        }
    }

    pub(crate) const fn seed(&self) -> &Seed {
        &self.seed
    }

    pub(crate) fn owner_id(&self) -> u64 {
        finish(&hasher(&self.seed, Domain::Owner)) as u64
    }

    pub(crate) fn text_key(&self, digest: &[u8; 32]) -> Key {
        finish(hasher(&self.seed, Domain::Text).update(digest))
    }

    pub(crate) fn matrix_key(&self, id: MatrixId) -> Key {
        let fields = [id.segment, id.slot, id.first_input, id.inputs].map(usize::to_le_bytes);
        finish(hasher(&self.seed, Domain::Matrix).update(fields.as_flattened()))
    }

    /// Returns `None` for a column of zeros, whose product needs no cache.
    pub(crate) fn column_key(&self, column: &[i16]) -> Option<Key> {
        if column.iter().all(|&input| input == 0) {
            return None;
        }
        let mut hasher = hasher(&self.seed, Domain::Column);
        let mut pairs = Vec::with_capacity(PAIRS_PER_CHUNK);
        for chunk in column.chunks(INPUTS_PER_PAIR * PAIRS_PER_CHUNK) {
            let (whole, rest) = chunk.as_chunks::<INPUTS_PER_PAIR>();
            pairs.clear();
            pairs.extend(whole.iter().map(|inputs| pack(inputs)));
            pairs.extend((!rest.is_empty()).then(|| pack(rest)));
            let mut sums = [[0; 8]; PASSES];
            wide!(for (pass, sum) in sums.iter_mut().enumerate() {
                *sum = nh(&pairs, &self.pairs[pass..]).to_le_bytes();
            });
            hasher.update(sums.as_flattened());
        }
        Some(finish(&hasher))
    }
}

/// Packs up to four inputs into a pair of words.
#[inline(always)]
fn pack(inputs: &[i16]) -> u64 {
    let bits = |(i, input): (usize, &i16)| u64::from(input.cast_unsigned()) << (16 * i);
    inputs.iter().enumerate().map(bits).fold(0, |a, b| a | b)
}

#[inline(always)]
fn nh(pairs: &[u64], key: &[u64]) -> u64 {
    let mut sum = 0u64;
    for (&m, &k) in pairs.iter().zip(key) {
        let low = m.wrapping_add(k) & 0xffff_ffff;
        let high = ((m >> 32) + (k >> 32)) & 0xffff_ffff;
        sum = sum.wrapping_add(low * high);
    }
    sum
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::collections::BTreeSet;

    #[test]
    fn every_input_and_the_seed_change_a_key() {
        let keys = KeyMaker::new(random_seed());
        let column = vec![-1i16; INPUTS_PER_PAIR * PAIRS_PER_CHUNK + 7];
        let changed = |at: usize| {
            let mut column = column.clone();
            column[at] = i16::MAX;
            keys.column_key(&column)
        };
        let mut seen: BTreeSet<_> = (0..column.len()).map(changed).collect();
        seen.insert(keys.column_key(&column));
        seen.insert(KeyMaker::new(random_seed()).column_key(&column));
        assert_eq!(seen.len(), column.len() + 2);
        assert_eq!(keys.column_key(&[0; 5]), None);
    }
}
