//! Derives the keys and pseudorandom field elements (symbols) that mask committed rows in
//! zero-knowledge proofs. Any machine with a key can recompute any symbol of that key's streams.
//!
//! A derived key is keyed Blake2s under its parent key, so it reveals nothing about its parent or
//! its siblings. This module generates no randomness. The caller supplies the root key and must
//! never use one key for two transcripts.

use crate::field::{M31, P};
use crate::transcript::Digest;
use std::fmt;

/// Blake2s personalisation for key derivation.
const KEY_PERSONAL: [u8; 8] = *b"obk:key\0";
/// Blake2s personalisation for symbol generation.
pub const SYMBOL_PERSONAL: [u8; 8] = *b"obk:mask";
/// Number of symbols that one hash produces.
pub const BLOCK: usize = 8;

/// A 32-byte secret key. Its `Debug` output is redacted.
#[derive(Clone, PartialEq, Eq)]
pub struct Key([u8; 32]);

/// Selects one of a key's independent streams of symbols.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stream {
    /// The tail of the row with this index: random coefficients appended to it before encoding.
    Tail(u32),
    /// The salt symbol with this index in every Merkle leaf, in leaf order.
    Salt(u32),
    /// The cells of a row that is entirely random.
    Cells(u32),
}

impl Stream {
    /// Encodes the stream as its kind and index.
    fn to_words(self) -> [u32; 2] {
        match self {
            Self::Tail(row) => [1, row],
            Self::Salt(number) => [2, number],
            Self::Cells(number) => [3, number],
        }
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key")
    }
}

impl Key {
    /// Creates a key from its bytes.
    #[must_use]
    pub fn new(bytes: [u8; 32]) -> Self {
        Self(bytes)
    }

    /// Returns the secret bytes. Pass them only to parties that may hold the key.
    #[must_use]
    pub fn bytes(&self) -> &[u8; 32] {
        &self.0
    }

    /// Derives the key of one attempt at a job. `input` is the
    /// [`crate::verifier::seed::input_digest`] of the job's statement.
    #[must_use]
    pub fn job(&self, attempt: u32, input: &Digest) -> Self {
        self.derive("job", &[&attempt.to_le_bytes(), input])
    }

    /// Derives a segment's key from the key of an attempt.
    #[must_use]
    pub fn segment(&self, index: u32) -> Self {
        self.derive("segment", &[&index.to_le_bytes()])
    }

    /// Derives, from the key of an attempt, the key of the boundary between segment `index` and the
    /// next. Both segments use it.
    #[must_use]
    pub fn boundary(&self, index: u32) -> Self {
        self.derive("boundary", &[&index.to_le_bytes()])
    }

    /// Derives the key of a segment's registered rows from the model's secret. `registration` is
    /// the digest of the rest of the registration, and `epoch` identifies one set of masked weight
    /// commitments (see [`Self::epoch`]).
    #[must_use]
    pub fn registered(&self, registration: &Digest, epoch: &[u8; 16], index: u32) -> Self {
        self.derive("registered", &[registration, epoch, &index.to_le_bytes()])
    }

    /// Derives, from the model's secret, the permit that identifies one proof made by other
    /// parties. `number` is the proof's sequence number, and `job` is the digest of the whole
    /// request. The holder of the secret hands out the permit, which reveals nothing else.
    #[must_use]
    pub fn permit(&self, number: u64, job: &Digest) -> Self {
        self.derive("permit", &[&number.to_le_bytes(), job])
    }

    /// Derives, from the model's secret, the parent of the segment keys for the proof with this
    /// permit.
    #[must_use]
    pub fn permitted(&self, permit: &Self) -> Self {
        self.derive("permitted", &[&permit.0])
    }

    /// Derives the key of a link: the proof that this secret's registration has the same weights as
    /// the older registration `old`.
    #[must_use]
    pub fn link(&self, old: &Digest) -> Self {
        self.derive("link", &[old])
    }

    /// Commits to hidden tokens, with this key as the salt.
    #[must_use]
    pub fn text(&self, ids: &[u32]) -> Digest {
        self.derive(
            "text",
            &[&ids
                .iter()
                .flat_map(|id| id.to_le_bytes())
                .collect::<Vec<u8>>()],
        )
        .0
    }

    /// Derives the epoch, which identifies the roots over a model's weights, from the digests of
    /// every segment's weights and of the rest of the registration. Different weights get different
    /// epochs, and therefore never share random symbols.
    #[must_use]
    pub fn epoch(&self, registration: &Digest, weights: &[Digest]) -> [u8; 16] {
        let parts: Vec<&[u8]> = std::iter::once(registration)
            .chain(weights)
            .map(|digest| &digest[..])
            .collect();
        let mut out = [0; 16];
        out.copy_from_slice(&self.derive("epoch", &parts).0[..16]);
        out
    }

    /// Derives a child key. The encoding is unambiguous: a zero byte terminates the label `name`,
    /// and for a given label each part has a fixed length.
    fn derive(&self, name: &str, parts: &[&[u8]]) -> Self {
        let mut state = blake2s_simd::Params::new()
            .key(&self.0)
            .personal(&KEY_PERSONAL)
            .to_state();
        state.update(name.as_bytes()).update(&[0]);
        parts.iter().for_each(|part| {
            state.update(part);
        });
        Self(*state.finalize().as_array())
    }

    /// Returns the message that is hashed for block `index` of a stream. `attempt` counts the
    /// retries of rejection sampling.
    #[must_use]
    pub fn message(stream: Stream, index: u64, attempt: u32) -> [u32; 5] {
        let [kind, number] = stream.to_words();
        [kind, number, index as u32, (index >> 32) as u32, attempt]
    }

    /// Hashes [`Self::message`] and returns the low 31 bits of each 32-bit word.
    fn hash_block(&self, stream: Stream, index: u64, attempt: u32) -> [u32; BLOCK] {
        let mut bytes = [0u8; 20];
        for (out, word) in bytes
            .as_chunks_mut::<4>()
            .0
            .iter_mut()
            .zip(Self::message(stream, index, attempt))
        {
            out.copy_from_slice(&word.to_le_bytes());
        }
        let hash = blake2s_simd::Params::new()
            .key(&self.0)
            .personal(&SYMBOL_PERSONAL)
            .hash(&bytes);
        let mut out = [0; BLOCK];
        for (out, word) in out.iter_mut().zip(hash.as_bytes().as_chunks::<4>().0) {
            *out = u32::from_le_bytes(*word) & P;
        }
        out
    }

    /// Returns symbol `i` of a stream. The symbol is uniform, because a word equal to p is
    /// resampled.
    #[must_use]
    pub fn symbol(&self, stream: Stream, i: u64) -> M31 {
        let index = i / BLOCK as u64;
        let offset = (i % BLOCK as u64) as usize;
        let word = (0..)
            .map(|attempt| self.hash_block(stream, index, attempt)[offset])
            .find(|&word| word != P);
        M31::from_u32_unchecked(word.unwrap_or_default())
    }

    /// Returns `count` symbols of a stream, starting at the beginning of block `first`.
    #[must_use]
    pub fn symbols(&self, stream: Stream, first: u64, count: usize) -> Vec<M31> {
        let mut out = Vec::with_capacity(count.next_multiple_of(BLOCK));
        for index in first..first + count.div_ceil(BLOCK) as u64 {
            let symbol = |(offset, word): (u64, u32)| match word {
                P => self.symbol(stream, index * BLOCK as u64 + offset),
                word => M31::from_u32_unchecked(word),
            };
            out.extend((0..).zip(self.hash_block(stream, index, 0)).map(symbol));
        }
        out.truncate(count);
        out
    }
}

#[cfg(test)]
mod tests;
