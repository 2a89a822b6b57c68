//! Runs sixteen Blake2s compressions (RFC 7693) in parallel SIMD lanes.

use super::lockstep::lockstep;
use super::{N_LANES, PackedM31, Unit, enabled};
use obelysk_protocol::transcript::blake2s_constants::SIGMA;

pub use obelysk_protocol::transcript::blake2s_constants::IV;

/// One 32-bit word of each of sixteen hash instances.
pub type Word = [u32; N_LANES];

/// Absorbs one block; `bytes` counts everything absorbed, this block included.
#[inline(always)]
pub fn compress<U: Unit>(state: &mut [Word; 8], block: &[Word; 16], bytes: u64, is_last: bool) {
    compress_words::<U>(
        state,
        #[inline(always)]
        |i| &block[i],
        no_prefetch,
        bytes,
        is_last,
    );
}

/// The `prefetch` of a caller whose blocks are in the cache.
#[inline(always)]
pub(crate) fn no_prefetch(_round: usize) {}

/// Like [`compress`], for a block whose words are not adjacent in memory. Each of the ten rounds
/// calls `prefetch` with its number: a CPU has too few requests in flight to fetch a block at once.
#[inline(always)]
pub(crate) fn compress_words<'a, U: Unit>(
    state: &mut [Word; 8],
    word: impl Fn(usize) -> &'a Word,
    prefetch: impl Fn(usize),
    bytes: u64,
    is_last: bool,
) {
    // A register on the stack makes the compiler align the frame, and with it all spilled registers.
    std::hint::black_box(&mut U::splat(0));
    let counter_and_flag = [
        bytes as u32,
        (bytes >> 32) as u32,
        if is_last { u32::MAX } else { 0 },
    ];
    if U::HAS_FEW_REGISTERS {
        let message =
            lockstep!(i => bytemuck::cast(*word(i % 16)); 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15 16);
        return compress_in_memory::<U>(state, &message, counter_and_flag, prefetch);
    }
    // Process one register's worth of instances at a time, so that all sixteen state words stay in
    // registers.
    for first in (0..N_LANES).step_by(U::LANES) {
        let end = run_rounds(
            &load_words::<U, 8>(state, first),
            &lockstep!(i => U::load(&word(i)[first..]); 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15),
            counter_and_flag,
            &prefetch,
        );
        for (word, end) in state.iter_mut().zip(end) {
            end.store(&mut word[first..]);
        }
    }
}

/// Loads the words of the instances that fit in one register, starting at instance `first`.
#[inline(always)]
fn load_words<U: Unit, const N: usize>(words: &[Word; N], first: usize) -> [U; N] {
    let mut out = [U::splat(0); N];
    for (out, word) in out.iter_mut().zip(words) {
        *out = U::load(&word[first..]);
    }
    out
}

/// Runs the ten rounds on the state `start` and returns the new state. The array holds the two
/// words of the byte counter and the final-block flag.
#[inline(always)]
fn run_rounds<U: Unit>(
    start: &[U; 8],
    message: &[U; 16],
    [low, high, last]: [u32; 3],
    prefetch: &impl Fn(usize),
) -> [U; 8] {
    let [a, b, c, d, e, f, g, h] = *start;
    let [i, j, k, l] = [
        U::splat(IV[0]),
        U::splat(IV[1]),
        U::splat(IV[2]),
        U::splat(IV[3]),
    ];
    let [m, n, o, p] = [
        U::splat(IV[4] ^ low),
        U::splat(IV[5] ^ high),
        U::splat(IV[6] ^ last),
        U::splat(IV[7]),
    ];
    let mut v = [[a, b, c, d], [e, f, g, h], [i, j, k, l], [m, n, o, p]];
    round::<U, 0>(&mut v, message, prefetch);
    round::<U, 1>(&mut v, message, prefetch);
    round::<U, 2>(&mut v, message, prefetch);
    round::<U, 3>(&mut v, message, prefetch);
    round::<U, 4>(&mut v, message, prefetch);
    round::<U, 5>(&mut v, message, prefetch);
    round::<U, 6>(&mut v, message, prefetch);
    round::<U, 7>(&mut v, message, prefetch);
    round::<U, 8>(&mut v, message, prefetch);
    round::<U, 9>(&mut v, message, prefetch);
    let v = v.as_flattened();
    let mut end = *start;
    for (i, end) in end.iter_mut().enumerate() {
        *end = end.xor(v[i]).xor(v[i + 8]);
    }
    end
}

#[inline(always)]
fn round<U: Unit, const R: usize>(v: &mut [[U; 4]; 4], m: &[U; 16], prefetch: &impl Fn(usize)) {
    prefetch(R);
    let s = SIGMA[R];
    // The state is a matrix, whose columns are mixed first, and then its diagonals.
    let columns = mix(
        *v,
        lockstep!(k => m[s[2 * k]]),
        lockstep!(k => m[s[2 * k + 1]]),
    );
    let diagonals = mix(
        lockstep!(row => lockstep!(k => columns[row][(k + row) % 4])),
        lockstep!(k => m[s[8 + 2 * k]]),
        lockstep!(k => m[s[9 + 2 * k]]),
    );
    *v = lockstep!(row => lockstep!(k => diagonals[row][(k + 4 - row) % 4]));
}

/// Applies the mixing function G of RFC 7693 to four columns.
#[inline(always)]
fn mix<U: Unit>([a, b, c, d]: [[U; 4]; 4], x: [U; 4], y: [U; 4]) -> [[U; 4]; 4] {
    let a = lockstep!(k => a[k].add(x[k]).add(b[k]));
    let d = lockstep!(k => d[k].xor(a[k]).rotated::<16, 16>());
    let c = lockstep!(k => c[k].add(d[k]));
    let b = lockstep!(k => b[k].xor(c[k]).rotated::<12, 20>());
    let a = lockstep!(k => a[k].add(y[k]).add(b[k]));
    let d = lockstep!(k => d[k].xor(a[k]).rotated::<8, 24>());
    let c = lockstep!(k => c[k].add(d[k]));
    let b = lockstep!(k => b[k].xor(c[k]).rotated::<7, 25>());
    [a, b, c, d]
}

/// The sixteen words of a block and an unused one, so that no `u8` offset needs a bounds check.
type Message<U> = [PackedM31<U>; 17];

/// [`SIGMA`] as offsets into the lanes of a [`Message`].
const OFFSETS: [[u8; 16]; 10] = {
    let mut offsets = [[0; 16]; 10];
    let mut i = 0;
    while i < 160 {
        offsets[i / 16][i % 16] = (SIGMA[i / 16][i % 16] * N_LANES) as u8;
        i += 1;
    }
    offsets
};

/// Compresses with the working state in memory, on two registers per pack. A state that just misses
/// the registers makes every step wait for a spilled word. Here, the other half of the instances
/// runs between a word's store and its next load.
#[inline(never)]
fn compress_in_memory<U: Unit>(
    state: &mut [Word; 8],
    message: &Message<U>,
    [low, high, last]: [u32; 3],
    prefetch: impl Fn(usize),
) {
    enabled!(U => {
        let tweaks = [0, 0, 0, 0, low, high, last, 0];
        let mut v: [PackedM31<U>; 16] = lockstep!(i => match i.checked_sub(8) {
            None => bytemuck::cast(state[i % 8]),
            Some(i) => bytemuck::cast([IV[i] ^ tweaks[i]; N_LANES]),
        }; 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15);
        for (round, offsets) in OFFSETS.iter().enumerate() {
            prefetch(round);
            // Columns come before diagonals. Each has two pairs for each half of the instances.
            lockstep!(step => mix_pair(&mut v, message, offsets, step / 4, step / 2 % 2, step % 2); 0 1 2 3 4 5 6 7);
        }
        for (i, word) in state.iter_mut().enumerate() {
            for (unit, lanes) in word.chunks_exact_mut(U::LANES).enumerate() {
                U::load(lanes).xor(v[i].at(unit)).xor(v[i + 8].at(unit)).store(lanes);
            }
        }
    });
}

/// Mixes two columns if `slope` is 0, or two diagonals if it is 1, in register `unit` of each pack.
#[inline(always)]
fn mix_pair<U: Unit>(
    v: &mut [PackedM31<U>; 16],
    message: &Message<U>,
    offsets: &[u8; 16],
    slope: usize,
    unit: usize,
    pair: usize,
) {
    let lanes = &bytemuck::cast_slice::<_, u32>(message)[unit * U::LANES..];
    let offsets = &offsets[8 * slope + 4 * pair..];
    // `mix` gets each column twice, and the compiler drops the unused results.
    let index = |row: usize, k: usize| 4 * row + (2 * pair + k % 2 + slope * row) % 4;
    let [x, y] =
        lockstep!(half => lockstep!(k => U::load(&lanes[offsets[k % 2 * 2 + half].into()..])); 0 1);
    let mixed = mix(
        lockstep!(row => lockstep!(k => v[index(row, k)].at(unit))),
        x,
        y,
    );
    lockstep!(row => lockstep!(k => v[index(row, k)].set(unit, mixed[row][k]); 0 1); 0 3 2 1);
    // This keeps the compiler from moving the state into registers.
    std::hint::black_box(v);
}
