//! Implements the Poseidon252 hash suite (Starknet's Poseidon over its 252-bit field), which a
//! contract can afford to recompute. Digests, states and absorbed data are field elements, packed
//! so that a contract can hash its calldata unchanged.
//!
//! Every hash except a Merkle inner node is `Poseidon::hash_array` of a list whose first element is
//! a tag that encodes domain (a byte that names the purpose of the hash), label and length.

use super::suite::{Datum, Digest, ForkName, HashSuite, domain};
use crate::field::{M31, QM31};
use starknet_types_core::felt::Felt;
use starknet_types_core::hash::{Poseidon, StarkHash as _};

/// Starknet's Poseidon; about 800 times slower than Blake2s on a CPU, cheap in a contract.
#[derive(Clone, Copy, Debug, Default)]
pub struct Poseidon252;

/// Maximum length of a label in bytes. Together with the domain and the length, it fills 248 bits.
const MAX_LABEL_LEN: usize = 26;
/// Number of bytes packed big-endian into one field element: the most that always stay below the
/// modulus.
const BYTES_PER_FELT: usize = 31;
/// Number of M31 symbols packed into one field element.
const SYMBOLS_PER_FELT: usize = 8;
/// Number of 32-bit integers packed into one field element.
const U32S_PER_FELT: usize = 7;

/// Returns the tag `label 2^40 + domain 2^32 + n`, with the label's bytes read as a big-endian
/// integer. `n` is the length of the data, or a parameter such as a stream index.
fn tag(domain: u8, label: &str, n: usize) -> Felt {
    debug_assert!(u32::try_from(n).is_ok());
    debug_assert!(
        label.len() <= MAX_LABEL_LEN && !label.starts_with('\0'),
        "the label {label:?} does not fit a tag"
    );
    let mut bytes = [0u8; 32];
    bytes[BYTES_PER_FELT - 4 - label.len()..BYTES_PER_FELT - 4].copy_from_slice(label.as_bytes());
    bytes[BYTES_PER_FELT - 4] = domain;
    bytes[BYTES_PER_FELT - 3..].copy_from_slice(&(n as u32).to_be_bytes());
    Felt::from_bytes_be(&bytes)
}

/// Packs integers of `bits` bits each into one field element, lowest first. They must fit in 252
/// bits.
fn pack(bits: usize, values: impl IntoIterator<Item = u32>) -> Felt {
    let mut limbs = [0u64; 4];
    for (i, v) in values.into_iter().enumerate() {
        let limb = bits * i / 64;
        let shift = bits * i % 64;
        limbs[limb] |= u64::from(v) << shift;
        if shift + bits > 64 {
            limbs[limb + 1] |= u64::from(v) >> (64 - shift);
        }
    }
    let mut bytes = [0u8; 32];
    for (out, limb) in bytes
        .as_chunks_mut::<8>()
        .0
        .iter_mut()
        .zip(limbs.iter().rev())
    {
        out.copy_from_slice(&limb.to_be_bytes());
    }
    Felt::from_bytes_be(&bytes)
}

/// Packs M31 symbols, 8 per field element.
fn pack_symbols(symbols: &[M31]) -> impl Iterator<Item = Felt> {
    symbols
        .chunks(SYMBOLS_PER_FELT)
        .map(|chunk| pack(31, chunk.iter().map(|s| s.0)))
}

/// Packs QM31 elements, 2 per field element, with their coordinates in order.
fn pack_felts(values: &[QM31]) -> impl Iterator<Item = Felt> {
    values
        .chunks(SYMBOLS_PER_FELT / 4)
        .map(|pair| pack(31, pair.iter().flat_map(|v| v.to_m31_array()).map(|c| c.0)))
}

/// Packs bytes in chunks of 31. A shorter last chunk is read as an integer of its own length.
fn pack_bytes(bytes: &[u8]) -> impl Iterator<Item = Felt> {
    bytes.chunks(BYTES_PER_FELT).map(Felt::from_bytes_be_slice)
}

/// Hashes the tag followed by `elements`.
fn hash(tag: Felt, elements: impl IntoIterator<Item = Felt>) -> Digest {
    let felts: Vec<Felt> = std::iter::once(tag).chain(elements).collect();
    Poseidon::hash_array(&felts).to_bytes_be()
}

/// Like [`hash`], with `state` inserted after the tag.
fn hash_with_state(tag: Felt, state: &Digest, elements: impl IntoIterator<Item = Felt>) -> Digest {
    hash(
        tag,
        std::iter::once(Felt::from_bytes_be(state)).chain(elements),
    )
}

/// Returns the digest that a transcript absorbs in place of a large byte string.
#[must_use]
pub fn digest_of_large(data: &[u8]) -> Digest {
    hash(tag(domain::LARGE, "", data.len()), pack_bytes(data))
}

impl HashSuite for Poseidon252 {
    const ID: u8 = 2;
    const NAME: &'static str = "poseidon252";
    const OPENS_TABLES: bool = true;
    /// The field's modulus is 2^251 + 17 2^192 + 1, so the low 224 bits of an element are within
    /// 2^-55 of uniform. The high bits are not.
    const UNIFORM_BYTES: usize = 28;

    fn uniform(digest: &Digest) -> Digest {
        let mut bytes = *digest;
        bytes.reverse();
        bytes
    }

    fn absorb(state: &Digest, label: &str, datum: Datum<'_>) -> Digest {
        let tag = |domain, n| tag(domain, label, n);
        match datum {
            Datum::Bytes(data) => {
                hash_with_state(tag(domain::ABSORB, data.len()), state, pack_bytes(data))
            }
            Datum::Large(data) => Self::absorb(state, label, Datum::Digest(&digest_of_large(data))),
            Datum::Felts(values) => hash_with_state(
                tag(domain::ABSORB_FELTS, values.len()),
                state,
                pack_felts(values),
            ),
            Datum::Digest(d) => hash_with_state(
                tag(domain::ABSORB_DIGEST, 1),
                state,
                [Felt::from_bytes_be(d)],
            ),
            Datum::U64(v) => hash_with_state(tag(domain::ABSORB_U64, 1), state, [Felt::from(v)]),
            Datum::U32s(values) => {
                let packed = values
                    .chunks(U32S_PER_FELT)
                    .map(|chunk| pack(32, chunk.iter().copied()));
                hash_with_state(tag(domain::ABSORB_U32S, values.len()), state, packed)
            }
        }
    }

    fn draw(state: &Digest, label: &str) -> Digest {
        hash_with_state(tag(domain::DRAW, label, 0), state, [])
    }

    fn stream(seed: &Digest, index: u64) -> Digest {
        hash_with_state(tag(domain::STREAM, "", index as usize), seed, [])
    }

    fn pow_prefix(state: &Digest, bits: u32) -> Digest {
        hash_with_state(tag(domain::POW_PREFIX, "", bits as usize), state, [])
    }

    fn pow(prefix: &Digest, nonce: u64) -> Digest {
        hash_with_state(tag(domain::POW, "", 0), prefix, [Felt::from(nonce)])
    }

    fn digest(state: &Digest) -> Digest {
        hash_with_state(tag(domain::DIGEST, "", 0), state, [])
    }

    fn fork(seed: &Digest, name: &ForkName) -> Digest {
        // From the lowest bit: the version (32 bits), the suite, mode and kind (8 bits each), and
        // the index.
        let bytes = [Self::ID, name.mode, name.kind as u8]
            .iter()
            .rev()
            .fold(0u128, |sum, &b| sum << 8 | u128::from(b));
        let packed = u128::from(name.version) | bytes << 32 | u128::from(name.index) << 56;
        hash_with_state(tag(domain::FORK, "", 0), seed, [Felt::from(packed)])
    }

    fn leaf(symbols: &[M31]) -> Digest {
        hash(tag(domain::LEAF, "", symbols.len()), pack_symbols(symbols))
    }

    fn packed_part(symbols: &[M31]) -> Digest {
        debug_assert!(symbols.len() <= SYMBOLS_PER_FELT);
        let packed = pack_symbols(symbols).next();
        packed.unwrap_or(Felt::ZERO).to_bytes_be()
    }

    fn joint_leaf(parts: &[Digest]) -> Digest {
        let felts = parts.iter().map(Felt::from_bytes_be);
        hash(tag(domain::JOINT_LEAF, "", parts.len()), felts)
    }

    /// Hashes with a single permutation whose capacity element is 2. The hash of a list ends in
    /// such a permutation only in case of a collision, so nodes need no tag.
    fn node(left: &Digest, right: &Digest) -> Digest {
        Poseidon::hash(&Felt::from_bytes_be(left), &Felt::from_bytes_be(right)).to_bytes_be()
    }

    fn is_canonical(digest: &Digest) -> bool {
        Felt::from_bytes_be(digest).to_bytes_be() == *digest
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transcript::ForkKind;

    fn felt(hex: &str) -> Felt {
        Felt::from_hex_unchecked(hex)
    }

    fn hash_felts(felts: &[Felt]) -> Digest {
        Poseidon::hash_array(felts).to_bytes_be()
    }

    fn test_state() -> (Digest, Felt) {
        let felt = Felt::from(123_456_789u64);
        (felt.to_bytes_be(), felt)
    }

    fn pow2(n: u32) -> Felt {
        Felt::TWO.pow(n)
    }

    #[test]
    fn tags_are_label_domain_and_length() {
        // "init" = 0x696e6974.
        assert_eq!(tag(1, "init", 5), felt("0x696e69740100000005"));
        assert_eq!(tag(3, "", 7), felt("0x300000007"));
        let longest = "abcdefghijklmnopqrstuvwxyz";
        assert_eq!(longest.len(), MAX_LABEL_LEN);
        assert_eq!(
            tag(16, longest, 0),
            Felt::from_bytes_be_slice(longest.as_bytes()) * pow2(40) + Felt::from(16u64) * pow2(32)
        );
    }

    #[test]
    fn bytes_are_absorbed_in_chunks_of_31() {
        let (state, felt) = test_state();
        let data: Vec<u8> = (1..=33).collect();
        let expected = [
            tag(1, "x", 33),
            felt,
            Felt::from_bytes_be_slice(&data[..31]),
            Felt::from(32u64 * 256 + 33),
        ];
        assert_eq!(
            Poseidon252::absorb(&state, "x", Datum::Bytes(&data)),
            hash_felts(&expected)
        );
        assert_eq!(
            Poseidon252::absorb(&state, "x", Datum::Bytes(&[])),
            hash_felts(&[tag(1, "x", 0), felt])
        );
        let digest = hash_felts(&[tag(12, "", 33), expected[2], expected[3]]);
        let expected = [tag(9, "x", 1), felt, Felt::from_bytes_be(&digest)];
        assert_eq!(
            Poseidon252::absorb(&state, "x", Datum::Large(&data)),
            hash_felts(&expected)
        );
        assert_eq!(
            Poseidon252::absorb(&state, "x", Datum::Digest(&digest)),
            hash_felts(&expected)
        );
    }

    #[test]
    fn numbers_are_packed_low_first() {
        let (state, felt) = test_state();
        let coordinates = |v: &[u64]| {
            v.iter()
                .rev()
                .fold(Felt::ZERO, |sum, &c| sum * pow2(31) + Felt::from(c))
        };
        let values: Vec<QM31> = (0..3)
            .map(|k| QM31::from_u32_unchecked(2_147_483_646, 4 * k + 1, 4 * k + 2, 4 * k + 3))
            .collect();
        let max_m31 = 2_147_483_646;
        let pair = coordinates(&[max_m31, 1, 2, 3, max_m31, 5, 6, 7]);
        let odd = coordinates(&[max_m31, 9, 10, 11]);
        let absorbed = |n: usize| Poseidon252::absorb(&state, "f", Datum::Felts(&values[..n]));
        assert_eq!(absorbed(0), hash_felts(&[tag(8, "f", 0), felt]));
        assert_eq!(
            absorbed(1),
            hash_felts(&[tag(8, "f", 1), felt, coordinates(&[max_m31, 1, 2, 3])])
        );
        assert_eq!(absorbed(2), hash_felts(&[tag(8, "f", 2), felt, pair]));
        assert_eq!(absorbed(3), hash_felts(&[tag(8, "f", 3), felt, pair, odd]));
        let words = [u32::MAX, 1, 2, 3, 4, 5, u32::MAX, 7];
        let packed = |v: &[u32]| {
            v.iter()
                .rev()
                .fold(Felt::ZERO, |sum, &c| sum * pow2(32) + Felt::from(c))
        };
        let expected = [
            tag(11, "n", 8),
            felt,
            packed(&words[..7]),
            packed(&words[7..]),
        ];
        assert_eq!(
            Poseidon252::absorb(&state, "n", Datum::U32s(&words)),
            hash_felts(&expected)
        );
        let expected = [tag(10, "u", 1), felt, Felt::from(u64::MAX)];
        assert_eq!(
            Poseidon252::absorb(&state, "u", Datum::U64(u64::MAX)),
            hash_felts(&expected)
        );
        let symbols: Vec<M31> = (0..9)
            .map(|k| M31::from_u32_unchecked(max_m31 as u32 - k))
            .collect();
        let expected = [
            tag(16, "", 9),
            coordinates(&[0, 1, 2, 3, 4, 5, 6, 7].map(|k| max_m31 - k)),
            Felt::from(max_m31 - 8),
        ];
        assert_eq!(Poseidon252::leaf(&symbols), hash_felts(&expected));
        let parts = [&symbols[..8], &symbols[8..]].map(Poseidon252::packed_part);
        assert_eq!(
            Poseidon252::joint_leaf(&parts),
            hash_felts(&[tag(17, "", 2), expected[1], expected[2]])
        );
    }

    #[test]
    fn draws_grinding_forks_and_nodes_match_the_specified_hashes() {
        let (state, felt) = test_state();
        assert_eq!(
            Poseidon252::draw(&state, "alpha"),
            hash_felts(&[tag(2, "alpha", 0), felt])
        );
        assert_eq!(
            Poseidon252::stream(&state, 9),
            hash_felts(&[tag(3, "", 9), felt])
        );
        assert_eq!(
            Poseidon252::pow_prefix(&state, 20),
            hash_felts(&[tag(4, "", 20), felt])
        );
        assert_eq!(
            Poseidon252::pow(&state, u64::MAX),
            hash_felts(&[tag(5, "", 0), felt, Felt::from(u64::MAX)])
        );
        assert_eq!(
            Poseidon252::digest(&state),
            hash_felts(&[tag(7, "", 0), felt])
        );
        let name = ForkName {
            version: u32::MAX,
            mode: 3,
            kind: ForkKind::Segment,
            index: 5,
        };
        let packed = Felt::from(u32::MAX)
            + Felt::TWO * pow2(32)
            + Felt::THREE * pow2(40)
            + Felt::TWO * pow2(48);
        let packed = packed + Felt::from(5u64) * pow2(56);
        assert_eq!(
            Poseidon252::fork(&state, &name),
            hash_felts(&[tag(6, "", 0), felt, packed])
        );
        assert_eq!(
            Poseidon252::node(&state, &[0; 32]),
            Poseidon::hash(&felt, &Felt::ZERO).to_bytes_be()
        );
        let mut permuted = [felt, Felt::ZERO, Felt::TWO];
        Poseidon::hades_permutation(&mut permuted);
        assert_eq!(
            Poseidon252::node(&state, &[0; 32]),
            permuted[0].to_bytes_be()
        );
    }

    #[test]
    fn non_canonical_digests_are_detected() {
        assert!(Poseidon252::is_canonical(&Felt::MAX.to_bytes_be()));
        let mut above = Felt::MAX.to_bytes_be();
        above[31] += 1;
        assert!(!Poseidon252::is_canonical(&above) && !Poseidon252::is_canonical(&[0xff; 32]));
    }
}
