//! Leaves, nodes and nonces of the suite Poseidon252, many at once: in the lanes of the processor's registers, and on all its cores.
//!
//! The suite in `protocol` is the definition, and tests hold every kind of registers against it. Nothing here is for a verifier.
#![deny(unsafe_code)]

mod lanes;
mod permutation;

use lanes::Registers;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Digest;
use rayon::prelude::*;

/// An integer below 2^256, lowest word first.
type Number = [u64; 4];
/// What is permuted.
type State = [Number; 3];

/// Hashes of one task: a millisecond's work or so.
const TASK: usize = 128;
/// Tasks of a search that are begun together.
const SEARCHED: usize = 64;
/// Symbols in one field element.
const SYMBOLS: usize = 8;
/// Domains of the suite's tags.
const LEAF: u64 = 16;
const POW: u64 = 5;

/// Digests of `count` leaves of `width` symbols each; `fill` writes those of the leaf with a number.
#[must_use]
pub fn leaves(count: usize, width: usize, fill: &(dyn Fn(usize, &mut [M31]) + Sync)) -> Vec<Digest> {
    leaves_on(Registers::best(), count, width, fill)
}

/// The level of a tree above these digests, one for each pair.
#[must_use]
pub fn level(below: &[Digest]) -> Vec<Digest> {
    level_on(Registers::best(), below)
}

/// The smallest nonce whose hash after `prefix` has `bits` zeros.
#[must_use]
pub fn grind(prefix: &Digest, bits: u32) -> u64 {
    grind_on(Registers::best(), prefix, bits)
}

fn leaves_on(on: Registers, count: usize, width: usize, fill: &(dyn Fn(usize, &mut [M31]) + Sync)) -> Vec<Digest> {
    let mut out = vec![Digest::default(); count];
    // A list is its tag, its symbols and a 1, in pairs.
    let packed = width.div_ceil(SYMBOLS);
    let element = |symbols: &[M31], i: usize| match i.checked_sub(1) {
        None => small(LEAF << 32 | width as u64),
        Some(i) if i < packed => pack(&symbols[SYMBOLS * i..width.min(SYMBOLS * (i + 1))]),
        Some(i) => small(u64::from(i == packed)),
    };
    out.par_chunks_mut(TASK).enumerate().for_each(|(task, out)| {
        let mut symbols = vec![M31::from_u32_unchecked(0); out.len() * width];
        for i in 0..out.len() {
            fill(task * TASK + i, &mut symbols[i * width..][..width]);
        }
        let mut states = vec![State::default(); out.len()];
        for first in (0..packed + 2).step_by(2) {
            for (i, state) in states.iter_mut().enumerate() {
                let symbols = &symbols[i * width..][..width];
                absorb(state, [element(symbols, first), element(symbols, first + 1)]);
            }
            on.permute(&mut states);
        }
        squeeze(&states, out);
    });
    out
}

fn level_on(on: Registers, below: &[Digest]) -> Vec<Digest> {
    let mut out = vec![Digest::default(); below.len() / 2];
    out.par_chunks_mut(TASK).zip(below.par_chunks(2 * TASK)).for_each(|(out, below)| {
        let mut states: Vec<State> = below.chunks_exact(2).map(|pair| [number(&pair[0]), number(&pair[1]), small(2)]).collect();
        on.permute(&mut states);
        squeeze(&states, out);
    });
    out
}

fn grind_on(on: Registers, prefix: &Digest, bits: u32) -> u64 {
    // Tag and prefix are the same first pair of every list.
    let mut start = [[small(POW << 32), number(prefix), small(0)]];
    on.permute(&mut start);
    let search = |task: u64| {
        let nonces = task * TASK as u64..(task + 1) * TASK as u64;
        let mut states = [start[0]; TASK];
        states.iter_mut().zip(nonces.clone()).for_each(|(state, nonce)| absorb(state, [small(nonce), small(1)]));
        on.permute(&mut states);
        nonces.zip(states).find(|(_, state)| state[0][0].trailing_zeros() >= bits).map(|(nonce, _)| nonce)
    };
    let together = |first: u64| (0..SEARCHED).into_par_iter().with_max_len(1).find_map_first(|i| search(first + i as u64));
    // Short searches end before a second thread would have started.
    let found = (0..4).find_map(search).or_else(|| (4..u64::MAX / (TASK * SEARCHED) as u64).step_by(SEARCHED).find_map(together));
    found.unwrap_or(u64::MAX)
}

const fn small(n: u64) -> Number {
    [n, 0, 0, 0]
}

/// Up to eight symbols of 31 bits, lowest first.
fn pack(symbols: &[M31]) -> Number {
    let mut out = small(0);
    symbols.iter().enumerate().for_each(|(i, symbol)| place(&mut out, 31 * i, symbol.0.into()));
    out
}

/// Sets bits of a number that are zero, from bit `at` on.
fn place(number: &mut Number, at: usize, bits: u64) {
    let shifted = u128::from(bits) << (at % 64);
    number[at / 64] |= shifted as u64;
    if let Some(next) = number.get_mut(at / 64 + 1) {
        *next |= (shifted >> 64) as u64;
    }
}

/// Adds a pair of elements to a state as integers: the permutation reduces them.
fn absorb(state: &mut State, pair: [Number; 2]) {
    for (sum, other) in state.iter_mut().zip(pair) {
        let mut carry = false;
        for (word, other) in sum.iter_mut().zip(other) {
            (*word, carry) = word.carrying_add(other, carry);
        }
    }
}

fn squeeze(states: &[State], out: &mut [Digest]) {
    for (digest, state) in out.iter_mut().zip(states) {
        digest.as_chunks_mut().0.iter_mut().rev().zip(state[0]).for_each(|(bytes, word)| *bytes = word.to_be_bytes());
    }
}

fn number(digest: &Digest) -> Number {
    std::array::from_fn(|i| u64::from_be_bytes(digest.as_chunks().0[3 - i]))
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::field::P;
    use obelysk_protocol::transcript::{Blake2s, HashSuite as _, Poseidon252, pow_ok};
    use starknet_types_core::felt::Felt;
    use starknet_types_core::hash::Poseidon;

    fn bytes(seed: usize) -> Digest {
        Blake2s::hash(9, &seed.to_le_bytes())
    }

    #[test]
    fn every_kind_of_registers_permutes_as_the_library_does() {
        let p = number(&Felt::MAX.to_bytes_be());
        let edges = [small(0), small(1), p, [1, p[1], p[2], p[3]], [u64::MAX; 4], [u64::MAX, u64::MAX, u64::MAX, (1 << 59) - 1]];
        let mut states: Vec<State> = (0..216).map(|i| [edges[i % 6], edges[i / 6 % 6], edges[i / 36]]).collect();
        states.extend((0..1001).map(|i| [0, 1, 2].map(|k| number(&bytes(3 * i + k)))));
        let felt = |n: Number| Felt::from_bytes_le_slice(n.map(u64::to_le_bytes).as_flattened());
        let permuted = |state: &State| {
            let mut state = state.map(felt);
            Poseidon::hades_permutation(&mut state);
            state.map(|felt| number(&felt.to_bytes_be()))
        };
        let expected: Vec<State> = states.iter().map(permuted).collect();
        for on in Registers::all() {
            let mut found = states.clone();
            on.permute(&mut found);
            assert!(found == expected, "{on:?}");
        }
    }

    #[test]
    fn leaves_and_nodes_are_the_suites() {
        let symbol = |leaf: usize, i: usize| match (leaf + i) % 3 {
            0 => M31::from_u32_unchecked(P - 1),
            _ => M31::from_u32_unchecked((number(&bytes(100 * leaf + i))[0] % u64::from(P)) as u32),
        };
        for (count, width) in [(0, 3), (3, 0), (1, 1), (9, 7), (TASK + 2, 8), (17, 9), (6, 16), (6, 17), (5, 70)] {
            let leaf = |leaf: usize| Poseidon252::leaf(&(0..width).map(|i| symbol(leaf, i)).collect::<Vec<_>>());
            let expected: Vec<Digest> = (0..count).map(leaf).collect();
            let above = Poseidon252::nodes(expected.as_chunks().0);
            let fill = |leaf: usize, out: &mut [M31]| out.iter_mut().enumerate().for_each(|(i, out)| *out = symbol(leaf, i));
            for on in Registers::all() {
                assert_eq!(leaves_on(on, count, width, &fill), expected, "{on:?} {count} {width}");
                assert_eq!(level_on(on, &expected), above, "{on:?} {count}");
            }
        }
    }

    #[test]
    fn the_nonce_is_the_smallest() {
        for bits in [0, 3, 9, 13] {
            let prefix = Poseidon252::pow_prefix(&Digest::default(), bits);
            let smallest = (0..).find(|&nonce| pow_ok::<Poseidon252>(&prefix, bits, nonce));
            assert_eq!(Some(grind(&prefix, bits)), smallest, "{bits}");
        }
    }
}
