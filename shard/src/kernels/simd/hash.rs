//! Computes 16 Blake2s hashes at a time, for Merkle trees, random symbols and grinding. Leaf and
//! node digests equal those of `Blake2s::hash_leaf` and `Blake2s::node`.

use crate::packed::{PackedM31, Registers, Unit, blake2s, vectorised};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{M31, P};
use obelysk_protocol::masks::{self, Key, SYMBOL_PERSONAL, Stream};
use obelysk_protocol::transcript::Digest;
use rayon::iter::{IndexedParallelIterator, ParallelIterator};

/// One message word (or state word) of each of 16 hash instances.
pub(super) type Lane = blake2s::Word;

pub(super) const ZERO: Lane = [0; 16];
/// Number of 32-bit words in a Blake2s block.
pub(super) const BLOCK: usize = 16;
/// The eight state words of 16 hash instances.
pub(super) type State = [Lane; 8];

/// The personalisation strings of the Blake2s suite. Tests compare the resulting hashes with those
/// of the suite.
const LEAF_PERSONAL: [u8; 8] = *b"obk:leaf";
const NODE_PERSONAL: [u8; 8] = *b"obk:node";
/// Personalisation of grinding hashes: the transcript's personalisation with its grinding domain in
/// the last byte.
const POW_PERSONAL: [u8; 8] = *b"obk:t\0\0\x05";
/// Number of nodes that one parallel task hashes.
const HASHES_PER_TASK: usize = 256;
/// Number of nonces that one parallel task tries.
const NONCES_PER_TASK: u64 = 1 << 12;

/// Returns the initial state of an unkeyed 32-byte Blake2s hash with the given personalisation.
pub(super) fn initial_state(personal: [u8; 8]) -> State {
    let [a, b, c, d, e, f, g, h] = personal;
    let mut words = blake2s::IV;
    // The parameter block: digest length 32, no key, fanout 1 and depth 1.
    words[0] ^= 0x0101_0020;
    words[6] ^= u32::from_le_bytes([a, b, c, d]);
    words[7] ^= u32::from_le_bytes([e, f, g, h]);
    words.map(|w| [w; 16])
}

/// Returns the initial state of a leaf hash.
pub(super) fn leaf_state() -> State {
    initial_state(LEAF_PERSONAL)
}

/// Absorbs one block; `bytes` counts everything absorbed including this block.
#[inline(always)]
pub(super) fn compress<U: Unit>(
    state: &mut State,
    block: &[Lane; BLOCK],
    bytes: usize,
    is_last_block: bool,
) {
    blake2s::compress::<U>(state, block, bytes as u64, is_last_block);
}

/// Interleaves the first half of the rows with the second half, `steps` times. Each step moves the
/// highest bit of the row index into the lane index, and the highest bit of the lane index into the
/// row index.
#[inline(always)]
fn interleave_rows<U: Unit, const N: usize>(rows: &[Lane; N], steps: usize) -> [Lane; N] {
    let mut rows: [PackedM31<U>; N] = as_packs(rows);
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

/// Reinterprets rows of words as SIMD packs.
#[inline(always)]
fn as_packs<U: Unit, const N: usize>(rows: &[Lane; N]) -> [PackedM31<U>; N] {
    let mut out = [bytemuck::Zeroable::zeroed(); N];
    for (out, row) in out.iter_mut().zip(rows) {
        *out = bytemuck::cast(*row);
    }
    out
}

/// Transposes 16 messages of 16 words into 16 words of 16 instances, or the reverse.
#[inline(always)]
pub(super) fn transpose<U: Unit>(block: &[Lane; BLOCK]) -> [Lane; BLOCK] {
    interleave_rows::<U, BLOCK>(block, 4)
}

/// Extracts the 16 digests from a finished state.
#[inline(always)]
pub(super) fn digests<U: Unit>(state: &State) -> [Digest; 16] {
    const {
        assert!(
            cfg!(target_endian = "little"),
            "digest words are little-endian"
        )
    };
    bytemuck::cast(interleave_rows::<U, 8>(state, 3))
}

/// Returns the words of 16 digests, one digest in each lane. This is the inverse of [`digests`].
#[inline(always)]
pub(super) fn digest_words<U: Unit>(digests: &[Digest; 16]) -> State {
    interleave_rows::<U, 8>(&bytemuck::cast(*digests), 4)
}

/// Computes an inner tree level by hashing every pair in `below`. The caller must use its scalar
/// path for fewer than 16 pairs.
pub(super) fn level(registers: Registers, below: &[Digest]) -> Vec<Digest> {
    debug_assert!(below.len().is_multiple_of(32));
    let start = initial_state(NODE_PERSONAL);
    let mut out = crate::unfilled::vec::<Digest>(below.len() / 2);
    out.par_chunks_mut(HASHES_PER_TASK).zip(below.par_chunks(2 * HASHES_PER_TASK)).for_each(|(out, below)| {
        vectorised!(registers, U => {
            for (out, pairs) in out.as_chunks_mut().0.iter_mut().zip(below.as_chunks::<32>().0) {
                let mut state = start;
                compress::<U>(&mut state, &transpose::<U>(&bytemuck::cast(*pairs)), 64, true);
                *out = digests::<U>(&state);
            }
        });
    });
    out
}

/// Hashes the finished states of consecutive leaves up the tree, until one state is left, and
/// returns its 16 digests. The digests stay in their lanes, so no level needs a transposition. The
/// number of states must be a power of two; they are overwritten.
pub(super) fn subtree_roots(registers: Registers, states: &mut [State]) -> [Digest; 16] {
    let start = initial_state(NODE_PERSONAL);
    vectorised!(registers, U => {
        let mut len = states.len();
        while len > 1 {
            len /= 2;
            for i in 0..len {
                let low = as_packs::<U, 8>(&states[2 * i]);
                let high = as_packs::<U, 8>(&states[2 * i + 1]);
                let mut block = [ZERO; BLOCK];
                for (k, (&low, &high)) in low.iter().zip(&high).enumerate() {
                    let (left, right) = low.deinterleave(high);
                    block[k] = bytemuck::cast(left);
                    block[8 + k] = bytemuck::cast(right);
                }
                states[i] = start;
                compress::<U>(&mut states[i], &block, 64, true);
            }
        }
        digests::<U>(&states[0])
    })
}

/// Generates the symbols of a pseudorandom stream, starting at block `first`, 16 blocks at a time.
/// Here a block is the `masks::BLOCK` symbols of one digest, unlike the Blake2s input block that
/// `BLOCK` measures. The result equals that of [`Key::symbols`].
pub(super) fn symbols(
    registers: Registers,
    key: &Key,
    stream: Stream,
    first: u64,
    out: &mut [M31],
) {
    let mut start = initial_state(SYMBOL_PERSONAL);
    // Keyed Blake2s: put the key length in the parameter block, then absorb the key as a separate
    // block.
    start[0] = start[0].map(|word| word ^ 32 << 8);
    let mut block = [ZERO; BLOCK];
    for (lane, b) in block.iter_mut().zip(key.bytes().as_chunks().0) {
        *lane = [u32::from_le_bytes(*b); 16];
    }
    vectorised!(registers, U => compress::<U>(&mut start, &block, 64, false));
    const GROUP: usize = 16 * masks::BLOCK;
    out.par_chunks_mut(HASHES_PER_TASK * GROUP)
        .enumerate()
        .for_each(|(task, out)| {
            vectorised!(registers, U => {
                for (group, out) in out.chunks_mut(GROUP).enumerate() {
                    let from = first + 16 * (task * HASHES_PER_TASK + group) as u64;
                    let mut block = [ZERO; BLOCK];
                    for lane in 0..16 {
                        let message = Key::message(stream, from + lane as u64, 0);
                        block.iter_mut().zip(message).for_each(|(word, m)| word[lane] = m);
                    }
                    let mut state = start;
                    // The hash has absorbed the 64-byte key block and the 20-byte message.
                    compress::<U>(&mut state, &block, 64 + 20, true);
                    let words: [u32; GROUP] = bytemuck::cast(digests::<U>(&state));
                    for (i, (out, word)) in (0..).zip(out.iter_mut().zip(words)) {
                        *out = match word & P {
                            // The value p is not canonical, so resample on the scalar path. This
                            // happens once in 2^31 symbols.
                            P => key.symbol(stream, from * masks::BLOCK as u64 + i),
                            word => M31::from_u32_unchecked(word),
                        };
                    }
                }
            });
        });
}

/// Returns the smallest nonce whose proof-of-work hash has `bits` zero bits. Tries 16 nonces at a
/// time.
pub(super) fn grind(registers: Registers, prefix: &Digest, bits: u32) -> u64 {
    let start = initial_state(POW_PERSONAL);
    let mut prefix_words = [ZERO; 8];
    for (lane, b) in prefix_words.iter_mut().zip(prefix.as_chunks().0) {
        *lane = [u32::from_le_bytes(*b); 16];
    }
    let first_word_mask = u32::MAX.checked_shl(bits).map_or(u32::MAX, |high| !high);
    // The 40-byte message is the prefix (words 0 to 7), then the nonce (words 8 and 9). `from` is a
    // multiple of 16, so all lanes have the same high word.
    let search = |from: u64, to: u64| {
        vectorised!(registers, U => {
            for nonce in (from..to).step_by(16) {
                // The block is built here, so that the compiler drops the additions of its zeros.
                let mut block = [ZERO; BLOCK];
                block[..8].copy_from_slice(&prefix_words);
                for (lane, low) in (0..).zip(&mut block[8]) {
                    *low = nonce as u32 | lane;
                }
                block[9] = [(nonce >> 32) as u32; 16];
                let mut state = start;
                compress::<U>(&mut state, &block, 40, true);
                if state[0].iter().fold(true, |all, word| all & (word & first_word_mask != 0)) {
                    continue;
                }
                let hash = |i: usize| u64::from(state[0][i]) | u64::from(state[1][i]) << 32;
                if let Some(i) = (0..16).find(|&i| hash(i).trailing_zeros() >= bits) {
                    return Some(nonce + i as u64);
                }
            }
            None
        })
    };
    // Start on this thread, because a short search ends before a second thread could start.
    if let Some(nonce) = search(0, NONCES_PER_TASK) {
        return nonce;
    }
    (1..u64::MAX / NONCES_PER_TASK)
        .step_by(256)
        .find_map(|first| {
            // Use rayon's search directly, because it does not start tasks that come after a task
            // that has found a nonce.
            let tasks = rayon::iter::IntoParallelIterator::into_par_iter(0..256u32).with_max_len(1);
            tasks.find_map_first(|i| {
                search(
                    (first + u64::from(i)) * NONCES_PER_TASK,
                    (first + u64::from(i) + 1) * NONCES_PER_TASK,
                )
            })
        })
        .unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_protocol::transcript::{Blake2s, HashSuite, pow_ok};

    #[test]
    fn vectorised_nodes_match_scalar_hashing() {
        let below: Vec<Digest> = (0..64u8).map(|i| Blake2s::hash(9, &[i])).collect();
        let expected: Vec<Digest> = below
            .as_chunks::<2>()
            .0
            .iter()
            .map(|p| Blake2s::node(&p[0], &p[1]))
            .collect();
        for registers in Registers::all() {
            assert_eq!(level(registers, &below), expected, "{registers:?}");
        }
    }

    #[test]
    fn vectorised_symbols_match_the_scalar_stream() {
        // The second key's stream contains a word equal to p, which must be resampled.
        for (key, stream, first) in [
            ([1; 32], Stream::Tail(3), 0),
            ([7; 32], Stream::Salt(0), 181_892_080),
            ([2; 32], Stream::Salt(1), 9),
        ] {
            let key = Key::new(key);
            for count in [0, 5, 128, 3 * 128 + 77, (HASHES_PER_TASK + 1) * 128] {
                let expected = key.symbols(stream, first, count);
                for registers in Registers::all() {
                    let mut actual = vec![M31::from_u32_unchecked(0); count];
                    symbols(registers, &key, stream, first, &mut actual);
                    assert!(actual == expected, "{registers:?} {count}");
                }
            }
        }
    }

    #[test]
    fn grinding_returns_the_smallest_nonce() {
        for (seed, bits) in [(1u8, 0), (2, 3), (3, 9), (4, 14)] {
            let prefix = Blake2s::hash(9, &[seed]);
            let smallest = (0..).find(|&n| pow_ok::<Blake2s>(&prefix, bits, n));
            for registers in Registers::all() {
                assert_eq!(
                    Some(grind(registers, &prefix, bits)),
                    smallest,
                    "{registers:?}"
                );
            }
        }
    }
}
