//! Computes linear combinations and inner products of int8 rows with extension-field elements, as
//! exact integer matrix products. Inner products are taken per slot, one of the equal consecutive
//! parts of a row.
//!
//! The int8 rows are never converted to field elements. Instead, each 31-bit coordinate is split
//! into digits that fit the CPU's integer instructions. The products of digits and weights are
//! summed exactly, and each sum is recombined and reduced once.
//!
//! The kernels differ only in digit size and instructions, so they all return the same bytes. The
//! kernel is selected at run time from the CPU's features.

#[cfg(target_arch = "x86_64")]
mod avx2;
mod portable;
#[cfg(target_arch = "aarch64")]
mod sdot;
#[cfg(test)]
mod tests;
#[cfg(target_arch = "x86_64")]
mod vnni;

use super::SimdExt;
use super::ext::eq;
use crate::packed::{N_LANES, Registers};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_parallel::prelude::*;
use obelysk_protocol::field::{P, QM31, signed};
use portable::Portable;

/// One coordinate of 16 adjacent elements.
type Lanes = [u32; N_LANES];
/// 16 adjacent extension elements, stored coordinate by coordinate, as in a packed extension
/// element.
type Pack = [Lanes; 4];

/// Number of rows combined before a sum is reduced. A digit below 2^8 times a byte is below 2^15,
/// so 2^16 terms would fit in 32 bits. The smaller limit splits a tall matrix into several parallel
/// tasks.
const ROWS: usize = 1 << 12;
/// Minimum and maximum number of columns per task. They keep the reads from each row long and the
/// sums within the L2 cache.
const COLUMNS: (usize, usize) = (1 << 10, 1 << 12);
/// Target number of tasks per row.
const TASKS_PER_ROW: usize = 8;
/// Number of positions of a slot multiplied before the sums are widened from 32 bits. Their digits
/// stay in the L2 cache.
const POSITIONS: usize = 1 << 15;
/// Number of slots per task: the first value applies if a slot's digits fit in the L2 cache, and
/// the second otherwise.
const SLOTS_PER_TASK: (usize, usize) = (16, 64);
/// Minimum number of weights per task. Smaller tasks are not worth running on another thread.
const MIN_TASK_WEIGHTS: usize = 1 << 17;

/// A multiple of the field's modulus p that exceeds the absolute value of every recombined sum.
/// Such a sum is at most `2^12 · 2^7 · 2^31 = 2^50`: the number of rows, times a weight, times a
/// coordinate.
const BIAS: i64 = (P as i64) << 21;

/// An exact int8 matrix product, implemented with one instruction set.
trait Kernel: Copy + Sync {
    /// The digits of the coefficients of a few adjacent rows.
    type Rows: Sync;
    /// The digits of a few adjacent positions of the extension vector.
    type Positions: Send + Sync;
    /// Scratch buffers that [`Self::combine`] reuses between calls.
    type Scratch: Default + Send;

    /// Splits row coefficients, given as canonical coordinates, into digits.
    fn rows(self, coefficients: &[[u32; 4]]) -> Vec<Self::Rows>;
    /// Computes `out[col] = sum_row coefficient[row]·rows[row][col]` for at most [`ROWS`] rows of
    /// equal length. Output lanes are in `[0, p]`, and lanes past the last column are zero.
    fn combine(
        self,
        scratch: &mut Self::Scratch,
        rows: &[&[i8]],
        digits: &[Self::Rows],
        out: &mut [Pack],
    );
    /// Splits at most [`POSITIONS`] elements of an extension vector into digits.
    fn positions(self, e: &[Pack]) -> Vec<Self::Positions>;
    /// For each slot, adds to `out` an integer that is congruent to `<slot, e>` and below 2^53 in
    /// absolute value.
    fn partials(self, slots: &[&[i8]], digits: &[Self::Positions], out: &mut [[i64; 4]]);
}

/// The instruction set used for int8 products.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Path {
    /// AVX-512 VNNI: four products per lane.
    #[cfg(target_arch = "x86_64")]
    Vnni(vnni::Vnni),
    /// AVX2: two products per lane.
    #[cfg(target_arch = "x86_64")]
    Avx2(avx2::Avx2),
    /// Arm dot-product instructions: four products per lane.
    #[cfg(target_arch = "aarch64")]
    Sdot(sdot::Sdot),
    /// 64-bit sums in plain Rust.
    Portable(Portable),
}

impl Path {
    /// Returns the paths that this CPU supports, fastest first.
    pub(crate) fn all() -> Vec<Self> {
        #[cfg(target_arch = "x86_64")]
        let found = [
            vnni::Vnni::new().map(Self::Vnni),
            avx2::Avx2::new().map(Self::Avx2),
        ];
        #[cfg(target_arch = "aarch64")]
        let found = [sdot::Sdot::new().map(Self::Sdot)];
        #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
        let found = [None];
        found
            .into_iter()
            .flatten()
            .chain([Self::Portable(Portable)])
            .collect()
    }

    /// Returns the fastest supported path.
    pub(crate) fn best() -> Self {
        Self::all()
            .first()
            .copied()
            .unwrap_or(Self::Portable(Portable))
    }

    /// Returns the path's name for reports.
    pub(crate) fn name(self) -> &'static str {
        match self {
            #[cfg(target_arch = "x86_64")]
            Self::Vnni(_) => "avx512-vnni",
            #[cfg(target_arch = "x86_64")]
            Self::Avx2(_) => "avx2",
            #[cfg(target_arch = "aarch64")]
            Self::Sdot(_) => "neon-dotprod",
            Self::Portable(_) => "portable",
        }
    }
}

/// Returns `sum_row coefficients[row]·rows[row]` for int8 rows of `n` columns.
pub(crate) fn combine(path: Path, rows: &[i8], n: usize, coefficients: &[QM31]) -> SimdExt {
    match path {
        #[cfg(target_arch = "x86_64")]
        Path::Vnni(k) => combine_with(k, rows, n, coefficients),
        #[cfg(target_arch = "x86_64")]
        Path::Avx2(k) => combine_with(k, rows, n, coefficients),
        #[cfg(target_arch = "aarch64")]
        Path::Sdot(k) => combine_with(k, rows, n, coefficients),
        Path::Portable(k) => combine_with(k, rows, n, coefficients),
    }
}

/// Returns `<slot, eq(point)>` for every slot of the int8 rows.
pub(crate) fn partials(path: Path, rows: &[i8], point: &[QM31]) -> Vec<QM31> {
    products(path, rows, &eq(Registers::best(), point))
}

/// Returns `<slot, e>` for every slot of the int8 rows.
fn products(path: Path, rows: &[i8], e: &SimdExt) -> Vec<QM31> {
    match path {
        #[cfg(target_arch = "x86_64")]
        Path::Vnni(k) => partials_with(k, rows, e),
        #[cfg(target_arch = "x86_64")]
        Path::Avx2(k) => partials_with(k, rows, e),
        #[cfg(target_arch = "aarch64")]
        Path::Sdot(k) => partials_with(k, rows, e),
        Path::Portable(k) => partials_with(k, rows, e),
    }
}

fn combine_with<K: Kernel>(k: K, rows: &[i8], n: usize, coefficients: &[QM31]) -> SimdExt {
    let width = (n / TASKS_PER_ROW)
        .clamp(COLUMNS.0, COLUMNS.1)
        .next_multiple_of(N_LANES);
    let part = |(rows, coefficients): (&[i8], &[QM31])| {
        let c: Vec<[u32; 4]> = coefficients
            .iter()
            .map(|c| c.to_m31_array().map(|v| v.0))
            .collect();
        let digits = k.rows(&c);
        let stacked: Vec<&[i8]> = rows.chunks_exact(n).take(c.len()).collect();
        let mut out = SimdExt::zeros(n);
        let packs: &mut [Pack] = cast_slice_mut(&mut out.packs);
        packs
            .par_chunks_mut(width / N_LANES)
            .enumerate()
            .for_each_init(K::Scratch::default, |scratch, (chunk, out)| {
                let columns = chunk * width..n.min((chunk + 1) * width);
                let rows: Vec<&[i8]> = stacked.iter().map(|row| &row[columns.clone()]).collect();
                k.combine(scratch, &rows, &digits, out);
            });
        out
    };
    let add = |mut a: SimdExt, b: SimdExt| {
        a.packs.iter_mut().zip(&b.packs).for_each(|(a, &b)| *a += b);
        a
    };
    let parts = rows
        .par_chunks(ROWS * n)
        .zip(coefficients.par_chunks(ROWS))
        .map(part);
    let accumulate = |sum: Option<SimdExt>, part: SimdExt| Some(sum.into_iter().fold(part, add));
    parts
        .fold(|| None, accumulate)
        .flatten()
        .reduce(add)
        .unwrap_or_else(|| SimdExt::zeros(n))
}

fn partials_with<K: Kernel>(k: K, rows: &[i8], e: &SimdExt) -> Vec<QM31> {
    let packs: &[Pack] = cast_slice(&e.packs);
    let digits: Vec<Vec<K::Positions>> = packs
        .par_chunks(POSITIONS / N_LANES)
        .map(|e| k.positions(e))
        .collect();
    let slots: Vec<&[i8]> = rows.chunks_exact(e.len).collect();
    let slots_per_task = if e.len <= POSITIONS {
        SLOTS_PER_TASK.0
    } else {
        SLOTS_PER_TASK.1
    };
    let mut sums = vec![[0i64; 4]; slots.len()];
    let tasks = sums
        .par_chunks_mut(slots_per_task)
        .zip(slots.par_chunks(slots_per_task))
        .with_min_len(MIN_TASK_WEIGHTS.div_ceil(slots_per_task * e.len));
    tasks.for_each(|(sums, slots)| {
        for (digits, first) in digits.iter().zip((0..e.len).step_by(POSITIONS)) {
            let parts: Vec<&[i8]> = slots
                .iter()
                .map(|s| &s[first..e.len.min(first + POSITIONS)])
                .collect();
            // A code has at most 2^24 positions, hence at most 2^9 parts, so the total fits in 64
            // bits.
            k.partials(&parts, digits, sums);
        }
    });
    sums.into_iter()
        .map(|s| QM31::from_m31_array(s.map(signed)))
        .collect()
}

/// Pads the weights that remain after the last full register with zeros.
fn padded<const N: usize>(rest: &[i8]) -> [i8; N] {
    let mut out = [0; N];
    out[..rest.len()].copy_from_slice(rest);
    out
}

/// Maps a coordinate to its centred representative in `(-2^30, 2^30)`.
fn centred(c: u32) -> i32 {
    if c > P / 2 {
        c.wrapping_sub(P).cast_signed()
    } else {
        c.cast_signed()
    }
}

/// Reduces a sum modulo p. Its absolute value must be below [`BIAS`].
#[inline]
fn reduced(sum: i64) -> u32 {
    let positive = (sum + BIAS).cast_unsigned();
    // As `2^31` is 1 modulo p, the high bits are added to the low 31 bits.
    let r = (positive & u64::from(P)) as u32 + (positive >> 31) as u32;
    r.min(r.wrapping_sub(P))
}
