//! Encodes rows with the circle FFT. It also holds the twiddle tables that all rows share,
//! including the inverse twiddles for folding codewords.
//!
//! A message has `2^h` elements, and its codeword consists of `2^b` parts of that length, where `b`
//! is `blowup_log`.

use crate::kernels::CodeShape;
use crate::kernels::reference::code;
use crate::packed::{N_LANES, PackedM31, Registers, cast_packs, cast_packs_mut, fft, vectorised};
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_protocol::field::{FieldExpOps, M31};
use obelysk_protocol::verifier::code::{CodeDomain, double_x};

/// The twiddle tables for one codeword length.
pub(super) struct TwiddleTables {
    pub domain: CodeDomain,
    /// `doubled[k][block]` is twice the twiddle of layer `k`, the form that the FFT expects.
    doubled: Vec<Vec<u32>>,
    /// `inverse[round][pair]` is `1 / twiddle(round, pair)`, for folding codewords.
    pub inverse: Vec<Vec<M31>>,
}

impl TwiddleTables {
    pub(super) fn new(log_n: u32) -> Self {
        let domain = CodeDomain::new(log_n);
        let points = domain.even_points();
        // Layer 0 uses the y-coordinates of the circle points, and layer 1 their x-coordinates.
        // Each later layer takes every other x-coordinate of the previous layer and applies
        // `double_x`.
        let mut inverse = vec![M31::batch_inverse(
            &points.iter().map(|p| p.1).collect::<Vec<_>>(),
        )];
        let mut xs: Vec<M31> = points.iter().step_by(2).map(|p| p.0).collect();
        let mut doubled = vec![points.iter().map(|p| p.1.0 * 2).collect()];
        while inverse.len() < log_n as usize {
            doubled.push(xs.iter().map(|x| x.0 * 2).collect());
            inverse.push(M31::batch_inverse(&xs));
            xs = xs.iter().step_by(2).map(|&x| double_x(x)).collect();
        }
        Self {
            domain,
            doubled,
            inverse,
        }
    }

    /// Returns the FFT's twiddles for one part of `2^h` symbols.
    pub(super) fn of_part(&self, h: usize, part: usize) -> Vec<&[u32]> {
        // Layer `k` has `2^(h - 1 - k)` butterfly blocks in each part, with one twiddle each.
        let blocks = |k: usize| part << (h - 1 - k)..(part + 1) << (h - 1 - k);
        (0..h).map(|k| &self.doubled[k][blocks(k)]).collect()
    }

    /// Returns the twiddle of one block of a layer.
    pub(super) fn twiddle(&self, layer: usize, block: usize) -> M31 {
        M31::from_u32_unchecked(self.doubled[layer][block] / 2)
    }
}

/// Returns the number of packs needed for `len` base elements.
pub(super) fn pack_count(len: usize) -> usize {
    len.div_ceil(N_LANES)
}

/// Allocates a zeroed, aligned buffer for `len` base elements. Pages use no memory until they are
/// touched.
pub(super) fn aligned_zeros(len: usize) -> Vec<PackedM31> {
    crate::zeroed::vec(pack_count(len))
}

/// Like [`aligned_zeros`], for a caller that writes all `len` elements. Lanes past them are zero.
pub(super) fn aligned_unfilled(len: usize) -> Vec<PackedM31> {
    let mut packs = crate::unfilled::vec(pack_count(len));
    cast_slice_mut::<_, u32>(&mut packs)[len..].fill(0);
    packs
}

/// Returns whether a code is too small for the 16-lane FFT.
pub(super) fn is_small(shape: CodeShape) -> bool {
    shape.h < fft::MIN_LOG
}

/// Encodes the aligned message `src` (length `2^h`) into `dst` (length `2^(h+b)`). The output
/// symbols are canonical.
pub(super) fn encode_row(
    registers: Registers,
    tables: &TwiddleTables,
    shape: CodeShape,
    src: &[PackedM31],
    dst: &mut [PackedM31],
) {
    encode_at(registers, tables, shape, src, dst, None);
}

/// Like [`encode_row`], but computes only the given `positions` (in ascending order), if any are
/// given. For a few positions, this costs less than half of a full encoding.
///
/// The top `b` FFT layers only copy values, because the message is zero-extended. That leaves one
/// FFT of size `2^h` per part of the codeword.
pub(super) fn encode_at(
    registers: Registers,
    tables: &TwiddleTables,
    shape: CodeShape,
    src: &[PackedM31],
    dst: &mut [PackedM31],
    positions: Option<&[usize]>,
) {
    if is_small(shape) {
        let codeword = code::encode(&cast_slice::<_, M31>(src)[..1 << shape.h], &tables.domain);
        cast_slice_mut::<_, M31>(dst)[..codeword.len()].copy_from_slice(&codeword);
        return;
    }
    let h = shape.h as usize;
    for (part, out) in dst.chunks_exact_mut(pack_count(1 << h)).enumerate() {
        encode_part(
            registers,
            tables,
            h,
            src,
            out,
            part,
            fft::PositionFilter(positions_in_part(positions, h, part).as_deref()),
        );
    }
}

/// Returns the positions that fall into one part, relative to the start of that part.
fn positions_in_part(positions: Option<&[usize]>, h: usize, part: usize) -> Option<Vec<usize>> {
    positions.map(|all| {
        all.iter()
            .filter(|&p| p >> h == part)
            .map(|p| p & ((1 << h) - 1))
            .collect()
    })
}

/// Computes part `part` of a codeword, which has `2^h` symbols.
pub(super) fn encode_part(
    registers: Registers,
    tables: &TwiddleTables,
    h: usize,
    src: &[PackedM31],
    out: &mut [PackedM31],
    part: usize,
    filter: fft::PositionFilter<'_>,
) {
    let twiddles = tables.of_part(h, part);
    vectorised!(registers, U => fft::transform::<U>(cast_packs(src), cast_packs_mut(out), &twiddles, filter));
}

/// Like [`encode_at`], for a message with a tail (appended random coefficients). Each part adds a
/// different multiple of the tail to its copy of the message. Overwrites `src`.
pub(super) fn encode_tailed(
    registers: Registers,
    tables: &TwiddleTables,
    shape: CodeShape,
    src: &mut [PackedM31],
    dst: &mut [PackedM31],
    tail: &[M31],
    positions: Option<&[usize]>,
) {
    if is_small(shape) {
        let codeword = code::encode(
            &[&cast_slice::<_, M31>(src)[..1 << shape.h], tail].concat(),
            &tables.domain,
        );
        cast_slice_mut::<_, M31>(dst)[..codeword.len()].copy_from_slice(&codeword);
        return;
    }
    let message = cast_slice::<_, M31>(src)[..tail.len()].to_vec();
    for (part, out) in dst.chunks_exact_mut(pack_count(1 << shape.h)).enumerate() {
        // The tail follows the `2^h` coefficients, so FFT layer `h` adds it to even parts and
        // subtracts it from odd parts, scaled by that layer's twiddle.
        let twiddle = tables.domain.twiddle(shape.h, part >> 1);
        let multiple = if part & 1 == 0 { twiddle } else { -twiddle };
        for ((sum, &m), &t) in cast_slice_mut::<_, M31>(src)
            .iter_mut()
            .zip(&message)
            .zip(tail)
        {
            *sum = m + multiple * t;
        }
        let h = shape.h as usize;
        encode_part(
            registers,
            tables,
            h,
            src,
            out,
            part,
            fft::PositionFilter(positions_in_part(positions, h, part).as_deref()),
        );
    }
}
