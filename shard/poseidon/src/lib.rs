//! Computes Merkle leaves, Merkle nodes and proof-of-work nonces for the Poseidon252 suite in
//! batches, using SIMD lanes and all CPU cores.
//!
//! The suite in `protocol` is the reference, and tests compare every instruction set with it.
//! Verifiers do not use this crate.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![deny(unsafe_code)]

mod joint;
mod lanes;
mod permutation;

pub use joint::JointSponges;

use lanes::InstructionSet;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Digest;
use rayon::prelude::*;

/// An integer below 2^256, least significant word first.
type U256 = [u64; 4];
/// The state of the Poseidon permutation.
type State = [U256; 3];

/// Number of hashes in one parallel task: about a millisecond of work.
const HASHES_PER_TASK: usize = 128;
/// Number of tasks that the nonce search starts at a time.
const TASKS_PER_BATCH: usize = 64;
/// Number of symbols (31-bit elements of the field M31) packed into one element of Starknet's
/// field.
const SYMBOLS_PER_ELEMENT: usize = 8;
/// Domain separator in the tag of a leaf hash.
const LEAF_DOMAIN: u64 = 16;
/// Domain separator in the tag of a proof-of-work hash.
const POW_DOMAIN: u64 = 5;

/// Hashes `count` leaves of `width` symbols each. `fill(i, out)` must write the symbols of leaf `i`
/// into `out`.
#[must_use]
pub fn leaves(
    count: usize,
    width: usize,
    fill: &(dyn Fn(usize, &mut [M31]) + Sync),
) -> Vec<Digest> {
    hash_leaves_with(InstructionSet::best(), count, width, fill)
}

/// Hashes each pair of digests in `children` and returns the next level of the Merkle tree.
#[must_use]
pub fn level(children: &[Digest]) -> Vec<Digest> {
    hash_level_with(InstructionSet::best(), children)
}

/// Returns the smallest nonce for which the hash of `prefix` and the nonce has at least `bits`
/// trailing zero bits.
#[must_use]
pub fn grind(prefix: &Digest, bits: u32) -> u64 {
    grind_with(InstructionSet::best(), prefix, bits)
}

fn hash_leaves_with(
    instruction_set: InstructionSet,
    count: usize,
    width: usize,
    fill: &(dyn Fn(usize, &mut [M31]) + Sync),
) -> Vec<Digest> {
    let mut out = vec![Digest::default(); count];
    // The sponge absorbs the tag, the packed symbols and a padding 1, two elements at a time.
    let packed_len = width.div_ceil(SYMBOLS_PER_ELEMENT);
    let element = |symbols: &[M31], i: usize| match i.checked_sub(1) {
        None => from_u64(LEAF_DOMAIN << 32 | width as u64),
        Some(i) if i < packed_len => {
            pack(&symbols[SYMBOLS_PER_ELEMENT * i..width.min(SYMBOLS_PER_ELEMENT * (i + 1))])
        }
        Some(i) => from_u64(u64::from(i == packed_len)),
    };
    out.par_chunks_mut(HASHES_PER_TASK)
        .enumerate()
        .for_each(|(task, out)| {
            let mut symbols = vec![M31::from_u32_unchecked(0); out.len() * width];
            for i in 0..out.len() {
                fill(
                    task * HASHES_PER_TASK + i,
                    &mut symbols[i * width..][..width],
                );
            }
            let mut states = vec![State::default(); out.len()];
            for first in (0..packed_len + 2).step_by(2) {
                for (i, state) in states.iter_mut().enumerate() {
                    let symbols = &symbols[i * width..][..width];
                    absorb(
                        state,
                        [element(symbols, first), element(symbols, first + 1)],
                    );
                }
                instruction_set.permute(&mut states);
            }
            squeeze(&states, out);
        });
    out
}

fn hash_level_with(instruction_set: InstructionSet, children: &[Digest]) -> Vec<Digest> {
    let mut out = vec![Digest::default(); children.len() / 2];
    out.par_chunks_mut(HASHES_PER_TASK)
        .zip(children.par_chunks(2 * HASHES_PER_TASK))
        .for_each(|(out, children)| {
            // Starknet's hash of two elements sets the third element of the state to 2.
            let mut states: Vec<State> = children
                .as_chunks::<2>()
                .0
                .iter()
                .map(|pair| [from_digest(&pair[0]), from_digest(&pair[1]), from_u64(2)])
                .collect();
            instruction_set.permute(&mut states);
            squeeze(&states, out);
        });
    out
}

fn grind_with(instruction_set: InstructionSet, prefix: &Digest, bits: u32) -> u64 {
    // The first absorbed pair, the tag and the prefix, is the same for every nonce.
    let mut prefix_state = [[from_u64(POW_DOMAIN << 32), from_digest(prefix), from_u64(0)]];
    instruction_set.permute(&mut prefix_state);
    let search = |task: u64| {
        let nonces = task * HASHES_PER_TASK as u64..(task + 1) * HASHES_PER_TASK as u64;
        let mut states = [prefix_state[0]; HASHES_PER_TASK];
        states
            .iter_mut()
            .zip(nonces.clone())
            .for_each(|(state, nonce)| absorb(state, [from_u64(nonce), from_u64(1)]));
        instruction_set.permute(&mut states);
        nonces
            .zip(states)
            .find(|(_, state)| state[0][0].trailing_zeros() >= bits)
            .map(|(nonce, _)| nonce)
    };
    let search_batch = |first: u64| {
        (0..TASKS_PER_BATCH)
            .into_par_iter()
            .with_max_len(1)
            .find_map_first(|i| search(first + i as u64))
    };
    // Try the first tasks on this thread: a short search finishes before a second thread could
    // start.
    let found = (0..4).find_map(search).or_else(|| {
        (4..u64::MAX / (HASHES_PER_TASK * TASKS_PER_BATCH) as u64)
            .step_by(TASKS_PER_BATCH)
            .find_map(search_batch)
    });
    found.unwrap_or(u64::MAX)
}

const fn from_u64(n: u64) -> U256 {
    [n, 0, 0, 0]
}

/// Packs up to eight 31-bit symbols into one integer, least significant first.
fn pack(symbols: &[M31]) -> U256 {
    let mut out = from_u64(0);
    symbols
        .iter()
        .enumerate()
        .for_each(|(i, symbol)| set_bits(&mut out, 31 * i, symbol.0.into()));
    out
}

/// ORs `bits` into `number` at bit position `offset`. The target bits must be zero.
fn set_bits(number: &mut U256, offset: usize, bits: u64) {
    let shifted = u128::from(bits) << (offset % 64);
    number[offset / 64] |= shifted as u64;
    if let Some(next) = number.get_mut(offset / 64 + 1) {
        *next |= (shifted >> 64) as u64;
    }
}

/// Adds a pair of elements to the state as plain integers; the permutation reduces them modulo p,
/// the prime of Starknet's field.
fn absorb(state: &mut State, pair: [U256; 2]) {
    for (sum, other) in state.iter_mut().zip(pair) {
        let mut carry = false;
        for (word, other) in sum.iter_mut().zip(other) {
            (*word, carry) = word.carrying_add(other, carry);
        }
    }
}

/// Writes the first element of each state as a big-endian digest.
fn squeeze(states: &[State], out: &mut [Digest]) {
    for (digest, state) in out.iter_mut().zip(states) {
        digest
            .as_chunks_mut()
            .0
            .iter_mut()
            .rev()
            .zip(state[0])
            .for_each(|(bytes, word)| *bytes = word.to_be_bytes());
    }
}

fn from_digest(digest: &Digest) -> U256 {
    std::array::from_fn(|i| u64::from_be_bytes(digest.as_chunks().0[3 - i]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::P;
    use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252, pow_ok};
    use starknet_types_core::felt::Felt;
    use starknet_types_core::hash::Poseidon;

    fn pseudo_random_digest(seed: usize) -> Digest {
        Blake2s::hash(9, &seed.to_le_bytes())
    }

    #[test]
    fn every_instruction_set_matches_the_starknet_permutation() {
        let p = from_digest(&Felt::MAX.to_bytes_be());
        let edge_cases = [
            from_u64(0),
            from_u64(1),
            p,
            [1, p[1], p[2], p[3]],
            [u64::MAX; 4],
            [u64::MAX, u64::MAX, u64::MAX, (1 << 59) - 1],
        ];
        let mut states: Vec<State> = (0..216)
            .map(|i| [edge_cases[i % 6], edge_cases[i / 6 % 6], edge_cases[i / 36]])
            .collect();
        states.extend(
            (0..1001).map(|i| [0, 1, 2].map(|k| from_digest(&pseudo_random_digest(3 * i + k)))),
        );
        let felt = |n: U256| Felt::from_bytes_le_slice(n.map(u64::to_le_bytes).as_flattened());
        let permuted = |state: &State| {
            let mut state = state.map(felt);
            Poseidon::hades_permutation(&mut state);
            state.map(|felt| from_digest(&felt.to_bytes_be()))
        };
        let expected: Vec<State> = states.iter().map(permuted).collect();
        for instruction_set in InstructionSet::all() {
            let mut actual = states.clone();
            instruction_set.permute(&mut actual);
            assert!(actual == expected, "{instruction_set:?}");
        }
    }

    #[test]
    fn leaves_and_nodes_match_the_reference_suite() {
        let symbol = |leaf: usize, i: usize| match (leaf + i) % 3 {
            0 => M31::from_u32_unchecked(P - 1),
            _ => M31::from_u32_unchecked(
                (from_digest(&pseudo_random_digest(100 * leaf + i))[0] % u64::from(P)) as u32,
            ),
        };
        for (count, width) in [
            (0, 3),
            (3, 0),
            (1, 1),
            (9, 7),
            (HASHES_PER_TASK + 2, 8),
            (17, 9),
            (6, 16),
            (6, 17),
            (5, 70),
        ] {
            let leaf = |leaf: usize| {
                Poseidon252::leaf(&(0..width).map(|i| symbol(leaf, i)).collect::<Vec<_>>())
            };
            let expected: Vec<Digest> = (0..count).map(leaf).collect();
            let parents = Poseidon252::nodes(expected.as_chunks().0);
            let fill = |leaf: usize, out: &mut [M31]| {
                out.iter_mut()
                    .enumerate()
                    .for_each(|(i, out)| *out = symbol(leaf, i))
            };
            for instruction_set in InstructionSet::all() {
                assert_eq!(
                    hash_leaves_with(instruction_set, count, width, &fill),
                    expected,
                    "{instruction_set:?} {count} {width}"
                );
                assert_eq!(
                    hash_level_with(instruction_set, &expected),
                    parents,
                    "{instruction_set:?} {count}"
                );
            }
        }
    }

    #[test]
    fn grinding_finds_the_smallest_nonce() {
        for bits in [0, 3, 9, 13] {
            let prefix = Poseidon252::pow_prefix(&Digest::default(), bits);
            let smallest = (0..).find(|&nonce| pow_ok::<Poseidon252>(&prefix, bits, nonce));
            assert_eq!(Some(grind(&prefix, bits)), smallest, "{bits}");
        }
    }
}
