//! Runs sixteen Blake2s compressions (RFC 7693) in parallel SIMD lanes.

use super::lockstep::lockstep;
use super::{N_LANES, Unit};

/// The Blake2s initialisation vector.
pub const IV: [u32; 8] = [
    0x6a09_e667,
    0xbb67_ae85,
    0x3c6e_f372,
    0xa54f_f53a,
    0x510e_527f,
    0x9b05_688c,
    0x1f83_d9ab,
    0x5be0_cd19,
];

/// The message schedule: the order in which each round reads the message words.
const SIGMA: [[usize; 16]; 10] = [
    [0, 1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15],
    [14, 10, 4, 8, 9, 15, 13, 6, 1, 12, 0, 2, 11, 7, 5, 3],
    [11, 8, 12, 0, 5, 2, 15, 13, 10, 14, 3, 6, 7, 1, 9, 4],
    [7, 9, 3, 1, 13, 12, 11, 14, 2, 6, 5, 10, 4, 0, 15, 8],
    [9, 0, 5, 7, 2, 4, 10, 15, 14, 1, 11, 12, 6, 8, 3, 13],
    [2, 12, 6, 10, 0, 11, 8, 3, 4, 13, 7, 5, 15, 14, 1, 9],
    [12, 5, 1, 15, 14, 13, 4, 10, 0, 7, 6, 3, 9, 2, 8, 11],
    [13, 11, 7, 14, 12, 1, 3, 9, 5, 0, 15, 4, 8, 6, 2, 10],
    [6, 15, 14, 9, 11, 3, 0, 8, 12, 2, 13, 7, 1, 4, 10, 5],
    [10, 2, 8, 4, 7, 6, 1, 5, 15, 11, 9, 14, 3, 12, 13, 0],
];

/// One 32-bit word of each of sixteen hash instances.
pub type Word = [u32; N_LANES];

/// Absorbs one block; `bytes` counts everything absorbed, this block included.
#[inline(always)]
pub fn compress<U: Unit>(state: &mut [Word; 8], block: &[Word; 16], bytes: u64, is_last: bool) {
    compress_words::<U>(
        state,
        #[inline(always)]
        |i| &block[i],
        bytes,
        is_last,
    );
}

/// Like [`compress`], for a block whose words are not adjacent in memory.
#[inline(always)]
pub fn compress_words<'a, U: Unit>(
    state: &mut [Word; 8],
    word: impl Fn(usize) -> &'a Word,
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
    // Process one register's worth of instances at a time, so that all sixteen state words stay in
    // registers.
    for first in (0..N_LANES).step_by(U::LANES) {
        let end = run_rounds(
            &load_words::<U, 8>(state, first),
            &lockstep!(i => U::load(&word(i)[first..]); 0 1 2 3 4 5 6 7 8 9 10 11 12 13 14 15),
            counter_and_flag,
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
fn run_rounds<U: Unit>(start: &[U; 8], message: &[U; 16], [low, high, last]: [u32; 3]) -> [U; 8] {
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
    round::<U, 0>(&mut v, message);
    round::<U, 1>(&mut v, message);
    round::<U, 2>(&mut v, message);
    round::<U, 3>(&mut v, message);
    round::<U, 4>(&mut v, message);
    round::<U, 5>(&mut v, message);
    round::<U, 6>(&mut v, message);
    round::<U, 7>(&mut v, message);
    round::<U, 8>(&mut v, message);
    round::<U, 9>(&mut v, message);
    let v = v.as_flattened();
    let mut end = *start;
    for (i, end) in end.iter_mut().enumerate() {
        *end = end.xor(v[i]).xor(v[i + 8]);
    }
    end
}

#[inline(always)]
fn round<U: Unit, const R: usize>(v: &mut [[U; 4]; 4], m: &[U; 16]) {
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
