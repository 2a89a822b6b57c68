//! 16 Blake2s hashes at a time with the leaf and node personalisation, equal to `Blake2s::leaf` and `Blake2s::node`.

use crate::packed::{PackedM31, Registers, Unit, blake2s, vectorised};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{M31, P};
use obelysk_protocol::masks::{self, Key, SYMBOL_PERSONAL, Stream};
use obelysk_protocol::transcript::Digest;
use rayon::iter::{IndexedParallelIterator, ParallelIterator};

/// One message word (or state word) of 16 instances.
pub(super) type Lane = blake2s::Word;

pub(super) const ZERO: Lane = [0; 16];
/// Words of one Blake2s block.
pub(super) const BLOCK: usize = 16;
pub(super) type State = [Lane; 8];

/// Personalisations of the Blake2s suite; the tests below hold them against the suite itself.
const LEAF_PERSONAL: [u8; 8] = *b"obk:leaf";
const NODE_PERSONAL: [u8; 8] = *b"obk:node";
/// Personalisation of grinding hashes: the transcript's personalisation with its grinding domain in the last byte.
const POW_PERSONAL: [u8; 8] = *b"obk:t\0\0\x05";
/// Nodes that one task hashes.
const TASK: usize = 256;
/// Nonces tried by one task of a parallel search.
const POW_TASK: u64 = 1 << 12;

/// Initial state of an unkeyed 32-byte Blake2s with this personalisation.
fn initial(personal: [u8; 8]) -> State {
    let [a, b, c, d, e, f, g, h] = personal;
    let mut words = blake2s::IV;
    words[0] ^= 0x0101_0020;
    words[6] ^= u32::from_le_bytes([a, b, c, d]);
    words[7] ^= u32::from_le_bytes([e, f, g, h]);
    words.map(|w| [w; 16])
}

/// Initial state of a leaf.
pub(super) fn leaf_state() -> State {
    initial(LEAF_PERSONAL)
}

/// Absorbs one block; `bytes` counts everything absorbed including this block.
#[inline(always)]
pub(super) fn compress<U: Unit>(state: &mut State, block: &[Lane; BLOCK], bytes: usize, last: bool) {
    blake2s::compress::<U>(state, block, bytes as u64, last);
}

/// Rows in halves, `steps` times: each exchanges the highest bit of a lane's index with that of its row's.
#[inline(always)]
fn exchanged<U: Unit, const N: usize>(rows: &[Lane; N], steps: usize) -> [Lane; N] {
    let mut rows: [PackedM31<U>; N] = read(rows);
    for _ in 0..steps {
        let mut out = rows;
        for i in 0..N / 2 {
            (out[2 * i], out[2 * i + 1]) = rows[i].interleave(rows[i + N / 2]);
        }
        rows = out;
    }
    let mut out = [ZERO; N];
    for (out, row) in out.iter_mut().zip(rows) {
        *out = bytemuck::cast(row);
    }
    out
}

#[inline(always)]
fn read<U: Unit, const N: usize>(rows: &[Lane; N]) -> [PackedM31<U>; N] {
    let mut out = [bytemuck::Zeroable::zeroed(); N];
    for (out, row) in out.iter_mut().zip(rows) {
        *out = bytemuck::cast(*row);
    }
    out
}

/// 16 messages of 16 words each become 16 words of 16 instances, and back.
#[inline(always)]
pub(super) fn transpose<U: Unit>(block: &[Lane; BLOCK]) -> [Lane; BLOCK] {
    exchanged::<U, BLOCK>(block, 4)
}

/// The 16 digests of a finished state.
#[inline(always)]
pub(super) fn digests<U: Unit>(state: &State) -> [Digest; 16] {
    const { assert!(cfg!(target_endian = "little"), "digest words are little-endian") };
    bytemuck::cast(exchanged::<U, 8>(state, 3))
}

/// Reads up to 64 bytes of one message as a block's words; what is missing is zero.
#[inline]
pub(super) fn message(bytes: &[u8]) -> Lane {
    let mut out = ZERO;
    bytemuck::cast_slice_mut(&mut out)[..bytes.len()].copy_from_slice(bytes);
    out
}

/// Inner level of a tree: the digests of all pairs of `below`. Few pairs are left to the caller's scalar path.
pub(super) fn level(on: Registers, below: &[Digest]) -> Vec<Digest> {
    debug_assert!(below.len().is_multiple_of(32));
    let start = initial(NODE_PERSONAL);
    let mut out = vec![[0u8; 32]; below.len() / 2];
    out.par_chunks_mut(TASK).zip(below.par_chunks(2 * TASK)).for_each(|(out, below)| {
        vectorised!(on, U => {
            for (out, pairs) in out.as_chunks_mut().0.iter_mut().zip(below.as_chunks::<32>().0) {
                let mut state = start;
                compress::<U>(&mut state, &transpose::<U>(&bytemuck::cast(*pairs)), 64, true);
                *out = digests::<U>(&state);
            }
        });
    });
    out
}

/// Symbols of a stream from block `first` on, as [`Key::symbols`]: 16 blocks at a time.
pub(super) fn symbols(on: Registers, key: &Key, stream: Stream, first: u64, out: &mut [M31]) {
    let mut start = initial(SYMBOL_PERSONAL);
    // The key's length, and the key as a block of its own.
    start[0] = start[0].map(|word| word ^ 32 << 8);
    let mut block = [ZERO; BLOCK];
    for (lane, b) in block.iter_mut().zip(key.bytes().as_chunks().0) {
        *lane = [u32::from_le_bytes(*b); 16];
    }
    vectorised!(on, U => compress::<U>(&mut start, &block, 64, false));
    const GROUP: usize = 16 * masks::BLOCK;
    out.par_chunks_mut(TASK * GROUP).enumerate().for_each(|(task, out)| {
        vectorised!(on, U => {
            for (group, out) in out.chunks_mut(GROUP).enumerate() {
                let from = first + 16 * (task * TASK + group) as u64;
                let mut block = [ZERO; BLOCK];
                for lane in 0..16 {
                    let message = Key::message(stream, from + lane as u64, 0);
                    block.iter_mut().zip(message).for_each(|(word, m)| word[lane] = m);
                }
                let mut state = start;
                compress::<U>(&mut state, &block, 64 + 20, true);
                let words: [u32; GROUP] = bytemuck::cast(digests::<U>(&state));
                for (i, (out, word)) in (0..).zip(out.iter_mut().zip(words)) {
                    *out = match word & P {
                        // Once in 2^31 symbols.
                        P => key.symbol(stream, from * masks::BLOCK as u64 + i),
                        word => M31::from_u32_unchecked(word),
                    };
                }
            }
        });
    });
}

/// The smallest nonce with `bits` zero bits, 16 at a time.
pub(super) fn grind(on: Registers, prefix: &Digest, bits: u32) -> u64 {
    let start = initial(POW_PERSONAL);
    let mut block = [ZERO; BLOCK];
    for (lane, b) in block.iter_mut().zip(prefix.as_chunks().0) {
        *lane = [u32::from_le_bytes(*b); 16];
    }
    let search = |from: u64, to: u64| {
        vectorised!(on, U => {
            let mut block = block;
            let mut found = None;
            let mut nonce = from;
            while found.is_none() && nonce < to {
                let [.., low, high, _, _, _, _, _, _] = &mut block;
                for (tried, (low, high)) in (nonce..).zip(low.iter_mut().zip(high)) {
                    (*low, *high) = (tried as u32, (tried >> 32) as u32);
                }
                let mut state = start;
                compress::<U>(&mut state, &block, 40, true);
                for i in (0..16).rev() {
                    let low = u64::from(state[0][i]) | u64::from(state[1][i]) << 32;
                    if low.trailing_zeros() >= bits {
                        found = Some(nonce + i as u64);
                    }
                }
                nonce += 16;
            }
            found
        })
    };
    // Short searches end before a second thread would have started.
    if let Some(nonce) = search(0, POW_TASK) {
        return nonce;
    }
    (1..u64::MAX / POW_TASK)
        .step_by(256)
        .find_map(|first| {
            // Rayon's own search, which begins no task behind one that has found a nonce.
            let tasks = rayon::iter::IntoParallelIterator::into_par_iter(0..256u32).with_max_len(1);
            tasks.find_map_first(|i| search((first + u64::from(i)) * POW_TASK, (first + u64::from(i) + 1) * POW_TASK))
        })
        .unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::transcript::{Blake2s, HashSuite, pow_ok};

    #[test]
    fn sixteen_nodes_equal_the_scalar_ones() {
        let below: Vec<Digest> = (0..64u8).map(|i| Blake2s::hash(9, &[i])).collect();
        let expected: Vec<Digest> = below.chunks_exact(2).map(|p| Blake2s::node(&p[0], &p[1])).collect();
        for on in Registers::all() {
            assert_eq!(level(on, &below), expected, "{on:?}");
        }
    }

    #[test]
    fn sixteen_blocks_of_symbols_equal_the_scalar_ones() {
        // One of the second key's words is p, and drawn again.
        for (key, stream, first) in
            [([1; 32], Stream::Tail(3), 0), ([7; 32], Stream::Salt(0), 181_892_080), ([2; 32], Stream::Salt(1), 9)]
        {
            let key = Key::new(key);
            for count in [0, 5, 128, 3 * 128 + 77, (TASK + 1) * 128] {
                let expected = key.symbols(stream, first, count);
                for on in Registers::all() {
                    let mut found = vec![M31::from_u32_unchecked(0); count];
                    symbols(on, &key, stream, first, &mut found);
                    assert!(found == expected, "{on:?} {count}");
                }
            }
        }
    }

    #[test]
    fn the_nonce_is_the_smallest() {
        for (seed, bits) in [(1u8, 0), (2, 3), (3, 9), (4, 14)] {
            let prefix = Blake2s::hash(9, &[seed]);
            let smallest = (0..).find(|&n| pow_ok::<Blake2s>(&prefix, bits, n));
            for on in Registers::all() {
                assert_eq!(Some(grind(on, &prefix, bits)), smallest, "{on:?}");
            }
        }
    }
}
