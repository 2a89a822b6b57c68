//! Defines hash suites: the hash operations that transcripts, forks (the transcripts that are
//! derived from the proof's seed, one per segment or boundary) and Merkle trees need. Each suite
//! has its own encoding.
//!
//! Every encoding is injective in all arguments of a call. A suite may encode two kinds of
//! [`Datum`] identically: Blake2s encodes all kinds as bytes, and Poseidon252 encodes a large byte
//! string as its digest. This is safe because each label absorbs one fixed kind, which the prover
//! never chooses.

use super::ForkKind;
use crate::field::{M31, QM31};

/// A 32-byte digest. Poseidon252 digests are big-endian field elements below 2^252.
pub type Digest = [u8; 32];

/// One-byte domain separators. A value is never reused for another purpose.
pub mod domain {
    /// Absorbing bytes.
    pub const ABSORB: u8 = 1;
    /// Drawing a challenge.
    pub const DRAW: u8 = 2;
    /// A block of the stream that a challenge is read from.
    pub const STREAM: u8 = 3;
    /// The prefix that all nonces of a proof of work share.
    pub const POW_PREFIX: u8 = 4;
    /// One nonce of a proof of work.
    pub const POW: u8 = 5;
    /// Forking a transcript.
    pub const FORK: u8 = 6;
    /// A transcript's digest.
    pub const DIGEST: u8 = 7;
    /// This domain and the following ones are for suites that do not encode all absorbed data as
    /// bytes.
    pub(crate) const ABSORB_FELTS: u8 = 8;
    /// Absorbing a digest.
    pub(crate) const ABSORB_DIGEST: u8 = 9;
    /// Absorbing a 64-bit number.
    pub(crate) const ABSORB_U64: u8 = 10;
    /// Absorbing 32-bit words.
    pub(crate) const ABSORB_U32S: u8 = 11;
    /// Hashing a large input before it is absorbed.
    pub(crate) const LARGE: u8 = 12;
    /// Merkle leaves, in suites that have no personalisation field.
    pub(crate) const LEAF: u8 = 16;
    /// Leaves of joint trees, in suites that have no personalisation field.
    pub(crate) const JOINT_LEAF: u8 = 17;
    /// A statement, as a compressed proof names it.
    pub const CLAIM: u8 = 32;
    /// A key and a claim, as the proof for a contract names them.
    pub const WRAP: u8 = 33;
    /// The wires that pass between sections of a recorded computation.
    pub const LINK: u8 = 34;
    /// A padded statement with its filler, as the inner steps of its compression name it.
    pub const PADDED: u8 = 35;
}

/// The data that a transcript absorbs in one call.
#[derive(Clone, Copy, Debug)]
pub enum Datum<'a> {
    /// Bytes.
    Bytes(&'a [u8]),
    /// A large byte string. A suite designed for contracts absorbs it as the [`Datum::Digest`] of
    /// its hash, so that a contract needs only the digest.
    Large(&'a [u8]),
    /// Elements of the extension field.
    Felts(&'a [QM31]),
    /// A digest of this suite, or 32 bytes that are checked to be a valid digest before anything
    /// depends on them.
    Digest(&'a Digest),
    /// One integer.
    U64(u64),
    /// Integers.
    U32s(&'a [u32]),
}

/// Identifies a fork among all those that start from the same seed.
#[derive(Clone, Copy, Debug)]
pub struct ForkName {
    /// Protocol version.
    pub version: u32,
    /// Id of the proof's mode, which determines how commitments are opened.
    pub mode: u8,
    /// Purpose of the fork.
    pub kind: ForkKind,
    /// Index among the forks of this kind.
    pub index: u32,
}

/// The hash operations that the transcript and the Merkle trees need.
pub trait HashSuite: Clone + Copy + Default + std::fmt::Debug + Send + Sync + 'static {
    /// Identifier absorbed into every statement.
    const ID: u8;
    /// Human-readable name.
    const NAME: &'static str;
    /// Whether models registered for this suite commit to their function tables and open them, for
    /// verifiers that cannot afford to evaluate the tables.
    const OPENS_TABLES: bool = false;
    /// Number of leading bytes of [`Self::uniform`] that are statistically close to uniform. A
    /// multiple of 4, and at least 8.
    const UNIFORM_BYTES: usize = 32;
    /// Reorders a digest's bytes so that the uniform ones come first. Challenges, query positions
    /// and grinding results are read from these.
    ///
    /// A digest that is a field element has biased bytes. Using them would cost bits of security in
    /// every query and every grinding step.
    fn uniform(digest: &Digest) -> Digest {
        *digest
    }
    /// Returns the state after absorbing `datum` under `label`.
    fn absorb(state: &Digest, label: &str, datum: Datum<'_>) -> Digest;
    /// Returns the state after a draw under `label`. It also seeds the stream of drawn words.
    fn draw(state: &Digest, label: &str) -> Digest;
    /// Returns block `index` of the word stream for `seed`.
    fn stream(seed: &Digest, index: u64) -> Digest;
    /// Returns the prefix for a grinding search of `bits` bits.
    fn pow_prefix(state: &Digest, bits: u32) -> Digest;
    /// Returns the hash that decides whether a grinding nonce is valid.
    fn pow(prefix: &Digest, nonce: u64) -> Digest;
    /// Returns the public digest of a state.
    fn digest(state: &Digest) -> Digest;
    /// Returns the initial state of a fork.
    fn fork(seed: &Digest, name: &ForkName) -> Digest;
    /// Hashes a Merkle leaf, which holds the symbols at one position.
    fn leaf(symbols: &[M31]) -> Digest;
    /// Hashes a Merkle inner node.
    fn node(left: &Digest, right: &Digest) -> Digest;
    /// Applies [`Self::leaf`] to each leaf. A suite can override this to hash several messages at
    /// once.
    fn leaves(symbols: &[&[M31]]) -> Vec<Digest> {
        symbols.iter().map(|s| Self::leaf(s)).collect()
    }
    /// Applies [`Self::node`] to each pair. A suite can override this to hash several messages at
    /// once.
    fn nodes(children: &[[Digest; 2]]) -> Vec<Digest> {
        children
            .iter()
            .map(|[left, right]| Self::node(left, right))
            .collect()
    }
    /// Packs at most 8 symbols into a part of a joint leaf, padded with zeros. The packing is
    /// injective for a fixed number of symbols.
    fn packed_part(symbols: &[M31]) -> Digest {
        debug_assert!(symbols.len() <= 8);
        let mut part = Digest::default();
        for (bytes, symbol) in part.as_chunks_mut::<4>().0.iter_mut().zip(symbols) {
            bytes.copy_from_slice(&symbol.0.to_le_bytes());
        }
        part
    }
    /// Hashes a leaf of a joint tree, which holds one part per oracle. Its domain differs from
    /// those of [`Self::leaf`] and [`Self::node`].
    fn joint_leaf(parts: &[Digest]) -> Digest {
        Self::absorb(&[0; 32], "joint leaf", Datum::Bytes(parts.as_flattened()))
    }
    /// Applies [`Self::joint_leaf`] to each leaf. A suite can override this to hash several
    /// messages at once.
    fn joint_leaves(parts: &[&[Digest]]) -> Vec<Digest> {
        parts.iter().map(|p| Self::joint_leaf(p)).collect()
    }
    /// Returns whether the bytes are the canonical encoding of a digest. Other encodings are
    /// rejected, so that a proof has a unique encoding.
    fn is_canonical(_digest: &Digest) -> bool {
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transcript::{Blake2s, Poseidon252};

    fn assert_batches_match<S: HashSuite>() {
        // Batch sizes below, at and above any SIMD width, with empty, short, full-block and long
        // leaves.
        for n in [0u32, 1, 7, 8, 9, 33] {
            let symbols: Vec<Vec<M31>> = (0..n)
                .map(|i| (0..i * 16 % 70).map(M31::from_u32_unchecked).collect())
                .collect();
            let single_hashes: Vec<Digest> = symbols.iter().map(|s| S::leaf(s)).collect();
            assert_eq!(
                S::leaves(&symbols.iter().map(Vec::as_slice).collect::<Vec<_>>()),
                single_hashes
            );
            let pairs: Vec<[Digest; 2]> = single_hashes
                .iter()
                .zip(single_hashes.iter().rev())
                .map(|(a, b)| [*a, *b])
                .collect();
            assert_eq!(
                S::nodes(&pairs),
                pairs.iter().map(|[a, b]| S::node(a, b)).collect::<Vec<_>>()
            );
            let parts: Vec<&[Digest]> = (0..n as usize).map(|i| &single_hashes[i..]).collect();
            assert_eq!(
                S::joint_leaves(&parts),
                parts.iter().map(|p| S::joint_leaf(p)).collect::<Vec<_>>()
            );
        }
    }

    #[test]
    fn batched_hashes_match_single_hashes() {
        assert_batches_match::<Blake2s>();
        assert_batches_match::<Poseidon252>();
    }

    /// Checks that calls give different results when they differ in the label, in the split between
    /// label and data, or in the length of all-zero data.
    fn assert_calls_distinct<S: HashSuite>() {
        let state = [3; 32];
        let zero = QM31::default();
        let mut all = vec![
            state,
            S::digest(&state),
            S::draw(&state, ""),
            S::draw(&state, "a"),
            S::stream(&state, 0),
        ];
        all.extend([
            S::stream(&state, 1),
            S::pow_prefix(&state, 0),
            S::pow_prefix(&state, 1),
            S::pow(&state, 0),
        ]);
        all.push(S::pow(&state, 1));
        let zeros = [0u8; 70];
        for label in ["", "a", "ab"] {
            all.extend(
                [0, 1, 2, 30, 31, 32, 33, 62, 63]
                    .map(|n| S::absorb(&state, label, Datum::Bytes(&zeros[..n]))),
            );
        }
        all.push(S::absorb(&state, "a", Datum::Bytes(b"b")));
        all.push(S::absorb(&state, "a", Datum::Bytes(b"b\0")));
        all.push(S::absorb(&state, "a", Datum::Bytes(b"\0b")));
        all.extend(
            [1usize, 2, 3].map(|n| S::absorb(&state, "felts", Datum::Felts(&vec![zero; n]))),
        );
        all.extend(
            [1usize, 2, 7, 8].map(|n| S::absorb(&state, "numbers", Datum::U32s(&vec![0; n]))),
        );
        all.extend([
            S::absorb(&state, "digest", Datum::Digest(&[0; 32])),
            S::absorb(&state, "u64", Datum::U64(0)),
        ]);
        let name = ForkName {
            version: 1,
            mode: 1,
            kind: ForkKind::Segment,
            index: 0,
        };
        let forks = [
            name,
            ForkName { version: 2, ..name },
            ForkName { mode: 0, ..name },
            ForkName {
                kind: ForkKind::Boundary,
                ..name
            },
            ForkName { index: 1, ..name },
        ];
        all.extend(forks.map(|name| S::fork(&state, &name)));
        all.push(S::fork(&[4; 32], &name));
        let count = all.len();
        all.sort_unstable();
        all.dedup();
        assert_eq!(all.len(), count, "{}", S::NAME);
    }

    #[test]
    fn different_calls_have_different_encodings() {
        assert_calls_distinct::<Blake2s>();
        assert_calls_distinct::<Poseidon252>();
    }
}
