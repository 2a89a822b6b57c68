//! Implements the Fiat–Shamir transcript: labelled, length-prefixed absorption, domain-separated
//! challenges, grinding (proof of work) and stretching (slow challenges).
//!
//! The transcript does not enforce any protocol. The order of calls *is* the protocol, and the
//! verifier defines that order.

mod blake2s;
pub mod blake2s_constants;
mod machine;
mod poseidon252;
mod stitch;
mod suite;

pub use blake2s::{Blake2s, JOINT_PERSONAL, LEAF_PERSONAL, NODE_PERSONAL};
pub use machine::{Absorbed, Machine};
pub use poseidon252::Poseidon252;
pub use poseidon252::digest_of_large;
pub use stitch::{ForkKind, Seed, fork};
pub use suite::{Datum, Digest, ForkName, HashSuite, domain};

use crate::field::{Element, M31, P, QM31};
use std::marker::PhantomData;

/// Hashes that a stretched challenge costs per unit of degree. A challenge with the error `d / q`
/// then gives a prover `1 / (17 q)` per hash, which is below 2^-128; 16 would fall just short.
pub(crate) const HASHES_PER_DEGREE: usize = 17;
/// The degree that every stretched challenge pays for. It covers the rounds of all sumchecks.
const MIN_DEGREE: usize = 5;

/// A running transcript on a [`Machine`], which is usually a hash suite.
#[derive(Clone, Debug)]
pub struct Transcript<S: Machine> {
    state: S::Digest,
    is_stretched: bool,
}

impl<S: HashSuite> Transcript<S> {
    /// Starts a transcript whose first absorbed datum is `label`.
    #[must_use]
    pub fn new(label: &str) -> Self {
        Self::on(S::default(), label)
    }

    /// Draws `count` independent, uniform positions in `[0, 2^log_size)`. Duplicates are kept.
    pub fn draw_positions(&mut self, label: &str, log_size: u32, count: usize) -> Vec<usize> {
        let mut stream = WordStream::<S>::new(self.draw_seed(label));
        let mask = (1u64 << log_size) - 1;
        (0..count)
            .map(|_| (u64::from(stream.next_word()) & mask) as usize)
            .collect()
    }

    /// Returns the prefix for a grinding search, which is bound to the state and to the number of
    /// bits.
    #[must_use]
    pub fn pow_prefix(&self, bits: u32) -> Digest {
        S::pow_prefix(&self.state, bits)
    }
}

impl<M: Machine> Transcript<M> {
    /// Like [`Self::new`], on any machine.
    #[must_use]
    pub fn on(machine: M, label: &str) -> Self {
        let mut transcript = Self::from_state(machine.constant_digest(&[0; 32]));
        transcript.absorb_bytes("init", label.as_bytes());
        transcript
    }

    pub(crate) const fn from_state(state: M::Digest) -> Self {
        Self {
            state,
            is_stretched: false,
        }
    }

    /// Returns the machine, which turns a proof's data into hints.
    #[must_use]
    pub fn machine(&self) -> M {
        M::holding(&self.state)
    }

    /// Sets whether each later challenge costs `HASHES_PER_DEGREE` hashes per unit of its degree,
    /// for prover and verifier alike. A fork does not inherit this.
    #[must_use]
    pub fn with_stretching(mut self, is_stretched: bool) -> Self {
        self.is_stretched = is_stretched;
        self
    }

    /// Returns whether challenges are stretched.
    #[must_use]
    pub(crate) fn is_stretched(&self) -> bool {
        self.is_stretched
    }

    /// Returns the raw state, which a verifier that runs in several steps saves between them. Other
    /// parties should be given [`Self::digest`] instead.
    #[must_use]
    pub fn state(&self) -> &M::Digest {
        &self.state
    }

    /// Returns the digest of the current state, which commits to everything absorbed and drawn so
    /// far.
    #[must_use]
    pub fn digest(&self) -> M::Digest {
        M::public_digest(&self.state)
    }

    fn absorb(&mut self, label: &str, data: Absorbed<'_, M>) {
        self.state = M::after_absorbing(&self.state, label, data);
    }

    /// Absorbs bytes under a label. Different sequences of calls always have different encodings.
    pub fn absorb_bytes(&mut self, label: &str, data: &[u8]) {
        self.absorb(label, Absorbed::Constant(Datum::Bytes(data)));
    }

    /// Like [`Self::absorb_bytes`], for data that not every verifier holds. A suite designed for
    /// contracts absorbs only its digest.
    pub fn absorb_large(&mut self, label: &str, data: &[u8]) {
        self.absorb(label, Absorbed::Constant(Datum::Large(data)));
    }

    /// Absorbs a Merkle root or another digest.
    pub fn absorb_digest(&mut self, label: &str, d: &M::Digest) {
        self.absorb(label, Absorbed::Digest(d));
    }

    /// Absorbs field elements in canonical form.
    pub fn absorb_felts(&mut self, label: &str, values: &[M::Element]) {
        self.absorb(label, Absorbed::Elements(values));
    }

    /// Absorbs an unsigned integer.
    pub fn absorb_u64(&mut self, label: &str, v: u64) {
        self.absorb(label, Absorbed::Constant(Datum::U64(v)));
    }

    /// Absorbs a list of unsigned integers.
    pub fn absorb_u32s(&mut self, label: &str, values: &[u32]) {
        self.absorb(label, Absorbed::Constant(Datum::U32s(values)));
    }

    /// Like [`Self::absorb_u32s`], for integers that differ between proofs of one length.
    pub fn absorb_words(&mut self, label: &str, words: &[M::Word]) {
        self.absorb(label, Absorbed::Words(words));
    }

    /// Advances the state by a draw under `label`.
    fn advance(&mut self, label: &str, degree: usize) {
        self.state = M::after_drawing(&self.state, label);
        if self.is_stretched {
            // The XOR of many hashes is uniform until the last of them is known, so nobody learns
            // the next challenge for less.
            let hashes = degree.max(MIN_DEGREE).saturating_mul(HASHES_PER_DEGREE);
            self.state = M::after_stretching(&self.state, "stretch", hashes);
        }
    }

    /// Draws the seed of a stream of uniform words.
    pub fn draw_seed(&mut self, label: &str) -> M::Digest {
        self.advance(label, MIN_DEGREE);
        self.state
    }

    /// Draws one challenge, uniform in QM31 (words equal to p are rejected, so there is no bias).
    ///
    /// # Soundness
    /// Unless grinding precedes it, its error must be at most `5 / q`, where `q` is the size of
    /// QM31. Otherwise use [`Self::draw_with_degree`].
    pub fn draw(&mut self, label: &str) -> M::Element {
        self.draw_with_degree(label, MIN_DEGREE)
    }

    /// Draws a challenge whose error is at most `degree / q`, such as one whose powers batch
    /// `degree` claims. Only a stretched transcript reads the degree.
    pub fn draw_with_degree(&mut self, label: &str, degree: usize) -> M::Element {
        self.advance(label, degree);
        let mut challenge = [M::Element::ZERO];
        M::challenges(&self.state, &mut challenge);
        challenge[0]
    }

    /// Draws `n` challenges at once, as the point of a multilinear polynomial, of degree `n`.
    pub fn draw_many(&mut self, label: &str, n: usize) -> Vec<M::Element> {
        self.advance(label, n);
        let mut point = vec![M::Element::ZERO; n];
        M::challenges(&self.state, &mut point);
        point
    }

    /// Checks and absorbs a grinding nonce. `bits = 0` still absorbs, so the format does not depend
    /// on parameters.
    pub fn accept_pow(&mut self, bits: u32, nonce: u64) -> bool {
        let is_valid;
        (self.state, is_valid) = M::after_grinding(&self.state, "pow", bits, nonce);
        is_valid
    }
}

/// Returns whether the hash of `prefix` and `nonce` has at least `bits` trailing zero bits.
#[must_use]
pub fn pow_ok<S: HashSuite>(prefix: &Digest, bits: u32, nonce: u64) -> bool {
    let h = S::uniform(&S::pow(prefix, nonce));
    let low = u64::from_le_bytes([h[0], h[1], h[2], h[3], h[4], h[5], h[6], h[7]]);
    low.trailing_zeros() >= bits
}

/// An unbounded stream of uniform 32-bit words, made by hashing a seed with a counter.
struct WordStream<S: HashSuite> {
    seed: Digest,
    counter: u64,
    words: [u32; 8],
    /// Number of entries of `words` that have been consumed.
    used: usize,
    suite: PhantomData<S>,
}

impl<S: HashSuite> WordStream<S> {
    const fn new(seed: Digest) -> Self {
        Self {
            seed,
            counter: 0,
            words: [0; 8],
            used: S::UNIFORM_BYTES / 4,
            suite: PhantomData,
        }
    }

    fn next_word(&mut self) -> u32 {
        if self.used == S::UNIFORM_BYTES / 4 {
            let h = S::uniform(&S::stream(&self.seed, self.counter));
            for (w, b) in self.words.iter_mut().zip(h.as_chunks::<4>().0) {
                *w = u32::from_le_bytes(*b);
            }
            self.counter += 1;
            self.used = 0;
        }
        let w = self.words[self.used];
        self.used += 1;
        w
    }

    fn next_m31(&mut self) -> M31 {
        loop {
            let w = self.next_word() & P;
            if w != P {
                return M31::from_u32_unchecked(w);
            }
        }
    }

    fn next_qm31(&mut self) -> QM31 {
        QM31::from_m31_array([
            self.next_m31(),
            self.next_m31(),
            self.next_m31(),
            self.next_m31(),
        ])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Checks that every bit of every word is unbiased. The count over 4,000 samples deviates by 6
    /// standard deviations with a probability of about one in a billion.
    fn assert_words_are_uniform<S: HashSuite>() {
        const SAMPLES: usize = 4_000;
        let mut transcript = Transcript::<S>::new("uniform");
        let mut ones = [[0usize; 32]; 8];
        for i in 0..SAMPLES {
            let mut stream = WordStream::<S>::new(transcript.draw_seed(&format!("{i}")));
            for ones in &mut ones[..S::UNIFORM_BYTES / 4] {
                let word = stream.next_word();
                ones.iter_mut()
                    .enumerate()
                    .for_each(|(bit, ones)| *ones += (word >> bit & 1) as usize);
            }
        }
        let is_balanced = |ones: &usize| ones.abs_diff(SAMPLES / 2) < 6 * 32;
        assert!(
            ones[..S::UNIFORM_BYTES / 4]
                .as_flattened()
                .iter()
                .all(is_balanced),
            "{}: {ones:?}",
            S::NAME
        );
    }

    /// Checks that grinding `g` bits takes about 2^g attempts. With fewer, it would add less
    /// security than the soundness budget assumes.
    fn grinding_has_the_expected_cost<S: HashSuite>() {
        let prefixes = 0..64u64;
        let tries = |i: u64| {
            let prefix = Transcript::<S>::new(&i.to_string()).pow_prefix(8);
            (0..)
                .find(|&nonce| pow_ok::<S>(&prefix, 8, nonce))
                .map_or(0, |nonce: u64| nonce + 1)
        };
        // The mean over 64 searches has expected value 256 and standard deviation 32.
        let mean = prefixes.map(tries).sum::<u64>() / 64;
        assert!(
            (128..512).contains(&mean),
            "{}: {mean} tries for 8 bits",
            S::NAME
        );
    }

    #[test]
    fn challenge_words_and_grinding_hashes_are_uniform() {
        assert_words_are_uniform::<Blake2s>();
        assert_words_are_uniform::<Poseidon252>();
        grinding_has_the_expected_cost::<Blake2s>();
        grinding_has_the_expected_cost::<Poseidon252>();
    }

    #[test]
    fn word_equal_to_p_is_skipped() {
        let words = [P, 1, P | 1 << 31, 2, 3, 4, 5, 6];
        let mut stream = WordStream::<Blake2s> {
            seed: [0; 32],
            counter: 0,
            words,
            used: 0,
            suite: PhantomData,
        };
        assert_eq!(stream.next_qm31(), QM31::from_u32_unchecked(1, 2, 3, 4));
    }

    #[test]
    fn label_and_data_boundaries_matter() {
        let mut a = Transcript::<Blake2s>::new("t");
        let mut b = Transcript::<Blake2s>::new("t");
        a.absorb_bytes("ab", b"c");
        b.absorb_bytes("a", b"bc");
        assert_ne!(a.digest(), b.digest());
    }

    #[test]
    fn a_nonce_is_bound_to_its_bits() {
        let transcript = Transcript::<Blake2s>::new("t");
        let nonce = (0..)
            .find(|&n| pow_ok::<Blake2s>(&transcript.pow_prefix(6), 6, n))
            .unwrap();
        assert!(transcript.clone().accept_pow(6, nonce));
        assert_ne!(transcript.pow_prefix(6), transcript.pow_prefix(7));
    }

    #[test]
    fn both_suites_give_different_transcripts() {
        let a = Transcript::<Blake2s>::new("t").draw("x");
        let b = Transcript::<Poseidon252>::new("t").draw("x");
        assert_ne!(a, b);
    }
}
