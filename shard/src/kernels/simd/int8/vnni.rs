//! Implements the int8 matrix product with AVX-512 VNNI. In each of 16 lanes, one instruction
//! multiplies four unsigned digits by four weights and adds the products.
//!
//! The digits are the 16 bytes of a canonical extension element, so no centring or correction is
//! needed. A product is below 2^15 in absolute value, so 2^16 products fit in the 32-bit sums. None
//! of the instructions used here saturates.
//!
//! Intrinsics that take no pointers are safe inside functions that enable their target features.
//! The only unsafe operations are the prefetch and the calls into those functions, which a [`Vnni`]
//! value justifies.
//!
//! The code uses plain loops over full registers for two reasons: closures passed to iterators
//! would not be compiled with the target features, and any code path with a call would spill
//! registers.

use super::{BIAS, COLUMNS, Kernel, Pack, padded};
use crate::packed::N_LANES;
use bytemuck::{cast, cast_slice, pod_read_unaligned};
use obelysk_protocol::field::P;
use std::arch::x86_64::*;

/// Number of digits per extension element. Digit `k` is byte `k % 4` of coordinate `k / 4`.
const DIGITS: usize = 16;
/// Number of weights per register.
const WIDTH: usize = 64;
/// Number of rows that one instruction multiplies.
const GROUP: usize = 4;
/// Number of row groups packed at a time.
const GROUPS: usize = 16;
/// Distance in registers between consecutive pieces of packed columns. A piece is 16 columns, and
/// four pieces form a strip of `WIDTH` adjacent columns. The distance is odd, so that the pieces do
/// not map to the same cache sets.
const STRIDE: usize = GROUPS + 1;
/// Number of digits multiplied by two registers at a time. The 16 independent sums hide the
/// instruction's latency.
const HALF: usize = DIGITS / 2;
/// Number of slots, and of position digits, multiplied at a time. This also gives 16 independent
/// sums.
const QUAD: usize = 4;
/// Number of registers of a slot processed before moving to the next digits, so that 1 KiB of each
/// slot stays in the L1 cache.
const RUN: usize = 16;

/// The weights that one load reads.
type Register = [i8; WIDTH];
/// Zeros that stand in for a missing row.
static ZERO_ROW: [Register; COLUMNS.1 / WIDTH] = [[0; WIDTH]; COLUMNS.1 / WIDTH];
/// Zeros that stand in for a run of a missing slot.
static ZERO_RUN: [Register; RUN] = [[0; WIDTH]; RUN];

/// Scratch buffers for the packed weights and the sums of one task's columns.
#[derive(Default)]
pub(crate) struct Scratch {
    packed: Vec<[__m512i; STRIDE]>,
    sums: Vec<[__m512i; DIGITS]>,
}

/// A token that can exist only if the CPU supports the required AVX-512 features.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Vnni(());

impl Vnni {
    /// Returns `None` unless the CPU supports AVX-512 F, BW and VNNI.
    pub(super) fn new() -> Option<Self> {
        let has_avx512 =
            is_x86_feature_detected!("avx512f") && is_x86_feature_detected!("avx512bw");
        (has_avx512 && is_x86_feature_detected!("avx512vnni")).then_some(Self(()))
    }
}

#[expect(
    unsafe_code,
    reason = "calling a `target_feature` function from ordinary code is unsafe"
)]
impl Kernel for Vnni {
    type Rows = [i32; DIGITS];
    type Positions = [__m512i; DIGITS];
    type Scratch = Scratch;

    fn rows(self, coefficients: &[[u32; 4]]) -> Vec<Self::Rows> {
        coefficients.chunks(GROUP).map(row_digits).collect()
    }

    fn combine(
        self,
        scratch: &mut Scratch,
        rows: &[&[i8]],
        digits: &[Self::Rows],
        out: &mut [Pack],
    ) {
        // SAFETY: a `Vnni` value exists only if the three features were detected.
        unsafe { combine(scratch, rows, digits, out) }
    }

    fn positions(self, e: &[Pack]) -> Vec<Self::Positions> {
        e.chunks(WIDTH / N_LANES).map(position_digits).collect()
    }

    fn partials(self, slots: &[&[i8]], digits: &[Self::Positions], out: &mut [[i64; 4]]) {
        // SAFETY: same as in `combine`.
        unsafe { partials(slots, digits, out) }
    }
}

/// Returns digit `k` of an extension element, given the coordinate that contains it.
fn digit(coordinate: u32, k: usize) -> u8 {
    coordinate.to_le_bytes()[k % 4]
}

/// Packs digit `k` of up to four rows' coefficients into one 32-bit word for broadcasting, for
/// every `k`.
fn row_digits(c: &[[u32; 4]]) -> [i32; DIGITS] {
    std::array::from_fn(|k| {
        let mut bytes = [0u8; GROUP];
        for (b, c) in bytes.iter_mut().zip(c) {
            *b = digit(c[k / 4], k);
        }
        i32::from_le_bytes(bytes)
    })
}

/// Packs digit `k` of 64 positions into one register, for every `k`.
fn position_digits(e: &[Pack]) -> [__m512i; DIGITS] {
    std::array::from_fn(|k| {
        let mut bytes = [0u8; WIDTH];
        for (out, pack) in bytes.as_chunks_mut::<N_LANES>().0.iter_mut().zip(e) {
            for (b, &v) in out.iter_mut().zip(&pack[k / 4]) {
                *b = digit(v, k);
            }
        }
        cast(bytes)
    })
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn load(weights: &Register) -> __m512i {
    pod_read_unaligned(cast_slice(weights))
}

/// Prefetches the cache lines of the next block of rows.
struct Prefetcher<'a> {
    rows: &'a [&'a [i8]],
    offset: usize,
}

impl Prefetcher<'_> {
    /// Prefetches one more cache line. Without prefetching, a third of the time is spent waiting
    /// for rows.
    #[inline]
    #[expect(unsafe_code, reason = "the intrinsic takes a pointer")]
    fn prefetch_line(&mut self) {
        let Some((row, later_rows)) = self.rows.split_first() else {
            return;
        };
        match row.get(self.offset) {
            // SAFETY: a prefetch has no observable effect, and the address comes from a live
            // reference.
            Some(weight) => unsafe { _mm_prefetch::<_MM_HINT_T1>(weight) },
            None => (self.rows, self.offset) = (later_rows, 0),
        }
        self.offset += WIDTH;
    }
}

/// Repacks the weights for multiplication. `out[4·strip + j][g]` holds row group `g` at 16 columns
/// of the strip, with the four rows of each column adjacent. Quarter `l` of register `j` holds
/// columns `16 l + 4 j ..` of the strip's 64 columns.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn pack(rows: &[&[i8]], out: &mut [[__m512i; STRIDE]]) {
    for (g, group) in rows.chunks(GROUP).enumerate() {
        let mut full_registers: [&[Register]; GROUP] = [&ZERO_ROW; GROUP];
        let mut remainders = [[0; WIDTH]; GROUP];
        for (i, row) in group.iter().enumerate() {
            let (registers, rest) = row.as_chunks();
            full_registers[i] = registers;
            remainders[i] = padded(rest);
        }
        let strips = group.first().map_or(0, |row| row.len() / WIDTH);
        pack_group(full_registers, g, &mut out[..4 * strips]);
        pack_group(
            remainders.each_ref().map(std::slice::from_ref),
            g,
            &mut out[4 * strips..],
        );
    }
}

#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn pack_group(rows: [&[Register]; GROUP], g: usize, out: &mut [[__m512i; STRIDE]]) {
    for ((((out, a), b), c), d) in out
        .as_chunks_mut::<4>()
        .0
        .iter_mut()
        .zip(rows[0])
        .zip(rows[1])
        .zip(rows[2])
        .zip(rows[3])
    {
        let a = load(a);
        let b = load(b);
        let c = load(c);
        let d = load(d);
        let ab_low = _mm512_unpacklo_epi8(a, b);
        let ab_high = _mm512_unpackhi_epi8(a, b);
        let cd_low = _mm512_unpacklo_epi8(c, d);
        let cd_high = _mm512_unpackhi_epi8(c, d);
        out[0][g] = _mm512_unpacklo_epi16(ab_low, cd_low);
        out[1][g] = _mm512_unpackhi_epi16(ab_low, cd_low);
        out[2][g] = _mm512_unpacklo_epi16(ab_high, cd_high);
        out[3][g] = _mm512_unpackhi_epi16(ab_high, cd_high);
    }
}

#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn combine(scratch: &mut Scratch, rows: &[&[i8]], digits: &[[i32; DIGITS]], out: &mut [Pack]) {
    let columns = rows.first().map_or(0, |r| r.len());
    let pieces = 4 * columns.div_ceil(WIDTH);
    let Scratch { packed, sums } = scratch;
    packed.resize(pieces, [_mm512_setzero_si512(); STRIDE]);
    sums.clear();
    sums.resize(pieces, [_mm512_setzero_si512(); DIGITS]);
    let mut blocks = rows
        .chunks(GROUPS * GROUP)
        .zip(digits.chunks(GROUPS))
        .peekable();
    while let Some((block, digits)) = blocks.next() {
        pack(block, packed);
        // The next block has as many cache lines as the multiplications below have steps.
        let mut prefetcher = Prefetcher {
            rows: blocks.peek().map_or(&[], |b| b.0),
            offset: 0,
        };
        for (weights, sums) in packed
            .as_chunks::<2>()
            .0
            .iter()
            .zip(sums.as_chunks_mut::<2>().0)
        {
            multiply(weights, digits, 0, sums, &mut prefetcher);
            multiply(weights, digits, HALF, sums, &mut prefetcher);
        }
    }
    for (strip, out) in sums.as_chunks::<4>().0.iter().zip(out.chunks_mut(4)) {
        for (j, sums) in strip.iter().enumerate() {
            for coordinate in 0..4 {
                let quarters: [[u32; 4]; 4] =
                    cast(join_digit_sums(&sums[4 * coordinate..4 * coordinate + 4]));
                for (out, quarter) in out.iter_mut().zip(quarters) {
                    out[coordinate][4 * j..4 * j + 4].copy_from_slice(&quarter);
                }
            }
        }
    }
}

/// Multiplies two pieces of columns by the digits starting at `first` and adds the products to
/// `sums`.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn multiply(
    weights: &[[__m512i; STRIDE]],
    digits: &[[i32; DIGITS]],
    first: usize,
    sums: &mut [[__m512i; DIGITS]],
    prefetcher: &mut Prefetcher<'_>,
) {
    let [w0, w1] = weights else { return };
    let mut acc = [[_mm512_setzero_si512(); 2]; HALF];
    for ((d, &w0), &w1) in digits.iter().zip(w0).zip(w1) {
        prefetcher.prefetch_line();
        for (acc, &d) in acc.iter_mut().zip(&d[first..first + HALF]) {
            let d = _mm512_set1_epi32(d);
            *acc = [
                _mm512_dpbusd_epi32(acc[0], d, w0),
                _mm512_dpbusd_epi32(acc[1], d, w1),
            ];
        }
    }
    for (k, acc) in acc.iter().enumerate() {
        for (sums, &acc) in sums.iter_mut().zip(acc) {
            sums[first + k] = _mm512_add_epi32(sums[first + k], acc);
        }
    }
}

/// Recombines the sums of a coordinate's four digits and reduces the result, like
/// [`super::reduced`].
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn join_digit_sums(d: &[__m512i]) -> __m512i {
    let mut halves = [_mm256_setzero_si256(); 2];
    for (half, out) in halves.iter_mut().enumerate() {
        let mut sum = _mm512_setzero_si512();
        for &d in d.iter().rev() {
            let d = if half == 0 {
                _mm512_castsi512_si256(d)
            } else {
                _mm512_extracti64x4_epi64::<1>(d)
            };
            sum = _mm512_add_epi64(_mm512_slli_epi64::<8>(sum), _mm512_cvtepi32_epi64(d));
        }
        sum = _mm512_add_epi64(sum, _mm512_set1_epi64(BIAS));
        let low = _mm512_and_si512(sum, _mm512_set1_epi64(i64::from(P)));
        *out = _mm512_cvtepi64_epi32(_mm512_add_epi64(low, _mm512_srli_epi64::<31>(sum)));
    }
    let r = _mm512_inserti64x4::<1>(_mm512_castsi256_si512(halves[0]), halves[1]);
    _mm512_min_epu32(r, _mm512_sub_epi32(r, _mm512_set1_epi32(P.cast_signed())))
}

#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn partials(slots: &[&[i8]], digits: &[[__m512i; DIGITS]], out: &mut [[i64; 4]]) {
    let mut sums = vec![[_mm512_setzero_si512(); DIGITS]; slots.len().next_multiple_of(QUAD)];
    let full_registers = slots.first().map_or(0, |slot| slot.len() / WIDTH);
    for (digits, first) in digits[..full_registers].chunks(RUN).zip((0..).step_by(RUN)) {
        for (slots, sums) in slots.chunks(QUAD).zip(sums.as_chunks_mut::<QUAD>().0) {
            let mut run: [&[Register]; QUAD] = [&ZERO_RUN; QUAD];
            for (run, slot) in run.iter_mut().zip(slots) {
                *run = &slot.as_chunks().0[first..first + digits.len()];
            }
            multiply_run(run, digits, sums);
        }
    }
    if let Some(last) = digits.get(full_registers..full_registers + 1) {
        for (slots, sums) in slots.chunks(QUAD).zip(sums.as_chunks_mut::<QUAD>().0) {
            let mut remainders = [[0; WIDTH]; QUAD];
            for (rest, slot) in remainders.iter_mut().zip(slots) {
                *rest = padded(&slot[full_registers * WIDTH..]);
            }
            multiply_run(remainders.each_ref().map(std::slice::from_ref), last, sums);
        }
    }
    for (out, sums) in out.iter_mut().zip(&sums) {
        for (out, digits) in out.iter_mut().zip(sums.as_chunks::<4>().0) {
            let mut sum = 0;
            for &d in digits.iter().rev() {
                sum = (sum << 8) + i64::from(_mm512_reduce_add_epi32(d));
            }
            *out += sum;
        }
    }
}

/// Multiplies a run of four slots by all digits and adds the products to `sums`.
#[inline]
#[target_feature(enable = "avx512f,avx512bw,avx512vnni")]
fn multiply_run(
    slots: [&[Register]; QUAD],
    digits: &[[__m512i; DIGITS]],
    sums: &mut [[__m512i; DIGITS]],
) {
    for first in (0..DIGITS).step_by(QUAD) {
        let mut acc = [[_mm512_setzero_si512(); QUAD]; QUAD];
        for ((((d, w0), w1), w2), w3) in digits
            .iter()
            .zip(slots[0])
            .zip(slots[1])
            .zip(slots[2])
            .zip(slots[3])
        {
            for (acc, w) in acc.iter_mut().zip([load(w0), load(w1), load(w2), load(w3)]) {
                for (acc, &d) in acc.iter_mut().zip(&d[first..first + QUAD]) {
                    *acc = _mm512_dpbusd_epi32(*acc, d, w);
                }
            }
        }
        for (sums, acc) in sums.iter_mut().zip(acc) {
            for (sum, acc) in sums[first..first + QUAD].iter_mut().zip(acc) {
                *sum = _mm512_add_epi32(*sum, acc);
            }
        }
    }
}
