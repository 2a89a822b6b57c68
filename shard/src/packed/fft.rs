//! Computes the vectorised circle FFT of one row, from `2^h` coefficients to values in natural
//! order.
//!
//! Layer k combines the elements whose indices differ in bit k. While those elements are in
//! different registers, each pass computes two layers. The last layers combine lanes within a
//! register pair. Before each of them, an interleave moves the highest bit of the lane index into
//! the register index.

use super::lockstep::{self, lockstep};
use super::{N_LANES, PackedM31, Unit, difference, enabled, product, reduced, sum};
use obelysk_protocol::field::M31;

/// log2 of the minimum row length, which is two packs.
pub const MIN_LOG: u32 = 5;
/// log2 of the largest block that stays in the L1 cache while all its layers are computed.
const CACHE_BLOCK_LOG: usize = 12;

/// Number of register pairs whose last layers are computed together. Each pair's layers form one
/// chain of dependent instructions, which alone would leave the vector units idle.
const INTERLEAVED_PAIRS: usize = 4;

/// The doubled twiddles of one row, indexed by layer. Entry j of layer k belongs to block j, which
/// has `2^(k + 1)` elements.
pub type Twiddles<'a> = [&'a [u32]];

/// The output positions to compute, in ascending order. `None` selects all positions.
#[derive(Clone, Copy)]
pub struct PositionFilter<'a>(pub Option<&'a [usize]>);

impl PositionFilter<'_> {
    /// Keeps only the positions in block `block_index`, where blocks have `2^log` positions.
    #[inline(always)]
    fn within_block(self, block_index: usize, log: usize) -> Self {
        Self(self.0.map(|positions| {
            let from = positions.partition_point(|&position| position >> log < block_index);
            let to = positions.partition_point(|&position| position >> log <= block_index);
            &positions[from..to]
        }))
    }

    /// Returns whether any selected position is in block `block_index`, where blocks have `2^log`
    /// positions.
    #[inline(always)]
    fn overlaps_block(self, block_index: usize, log: usize) -> bool {
        self.0.is_none_or(|positions| {
            let next = positions.partition_point(|&position| position >> log < block_index);
            positions
                .get(next)
                .is_some_and(|&position| position >> log == block_index)
        })
    }
}

/// Transforms `from` into `to`. The lanes at the selected positions are canonical, and all other
/// lanes are unspecified.
///
/// # Panics
/// Panics if the lengths differ or are below `2^MIN_LOG`, or if a layer has no twiddles.
pub fn transform<U: Unit>(
    from: &[PackedM31<U>],
    to: &mut [PackedM31<U>],
    twiddles: &Twiddles<'_>,
    filter: PositionFilter<'_>,
) {
    enabled!(U => transform_row(from, to, twiddles, filter));
}

#[inline(always)]
fn transform_row<U: Unit>(
    from: &[PackedM31<U>],
    to: &mut [PackedM31<U>],
    twiddles: &Twiddles<'_>,
    filter: PositionFilter<'_>,
) {
    assert!(from.len() == to.len() && from.len() >= 2 && from.len().is_power_of_two());
    let from = as_registers(from);
    let to = as_registers_mut(to);
    let log = from.len().trailing_zeros() as usize + U::LOG;
    assert!(twiddles.len() == log);
    if log <= CACHE_BLOCK_LOG {
        to.copy_from_slice(from);
        return transform_in_cache(to, twiddles, 0, filter);
    }
    let top_layers = TwoLayerTwiddles::new(twiddles, log - 1, 0);
    let quarter = from.len() / 4;
    let (low, high) = to.split_at_mut(2 * quarter);
    let (a, b) = low.split_at_mut(quarter);
    let (c, d) = high.split_at_mut(quarter);
    let from = lockstep!(k => from[k * quarter..][..quarter].as_chunks::<2>().0);
    for (i, (((a, b), c), d)) in pairs(a)
        .zip(pairs(b))
        .zip(pairs(c))
        .zip(pairs(d))
        .enumerate()
    {
        [*a, *b, *c, *d] = top_layers.apply(lockstep!(k => from[k][i]));
    }
    for (i, part) in to.chunks_exact_mut(quarter).enumerate() {
        transform_block(part, twiddles, i, filter);
    }
}

#[expect(unsafe_code, reason = "reinterprets packs as their registers")]
pub(super) fn as_registers<U: Unit>(row: &[PackedM31<U>]) -> &[U] {
    // SAFETY: `PackedM31` is a transparent array of registers that holds sixteen words in total.
    unsafe { std::slice::from_raw_parts(row.as_ptr().cast(), row.len() * (N_LANES / U::LANES)) }
}

#[expect(unsafe_code, reason = "reinterprets packs as their registers")]
pub(super) fn as_registers_mut<U: Unit>(row: &mut [PackedM31<U>]) -> &mut [U] {
    // SAFETY: as above.
    unsafe {
        std::slice::from_raw_parts_mut(row.as_mut_ptr().cast(), row.len() * (N_LANES / U::LANES))
    }
}

#[inline(always)]
fn sum_and_difference<U: Unit>(a: U, t: U) -> (U, U) {
    (sum(a, t), difference(a, t))
}

/// Broadcasts a doubled twiddle to every lane, in the form that multiplication expects.
#[inline(always)]
fn broadcast_twiddle<U: Unit>(twiddle: u32) -> U {
    U::splat(twiddle).factor_from_twice()
}

/// Returns `a ± twiddle b`, with the same twiddle in every lane.
#[inline(always)]
fn butterfly<U: Unit>(a: U, b: U, twiddle: U) -> (U, U) {
    sum_and_difference(a, b.times([twiddle; 2]))
}

/// Returns `a ± twiddle b` for four registers. The twiddles have the form of [`Unit::times`].
#[inline(always)]
fn butterflies<U: Unit>(a: [U; 4], b: [U; 4], twiddles: [[U; 2]; 4]) -> ([U; 4], [U; 4]) {
    let products = U::times_four(b, twiddles);
    (
        lockstep::sums(a, products),
        lockstep::differences(a, products),
    )
}

/// Writes `low ± twiddle · high`. All slices have the same multiple of four packs.
#[inline(always)]
pub fn layer<U: Unit>(
    [low, high]: [&[PackedM31<U>]; 2],
    twiddle: M31,
    [sums, differences]: [&mut [PackedM31<U>]; 2],
) {
    let twiddles = [[broadcast_twiddle::<U>(2 * twiddle.0); 2]; 4];
    let inputs = as_registers(low)
        .as_chunks()
        .0
        .iter()
        .zip(as_registers(high).as_chunks().0);
    let outputs = as_registers_mut(sums)
        .as_chunks_mut()
        .0
        .iter_mut()
        .zip(as_registers_mut(differences).as_chunks_mut().0);
    for ((sum, difference), (&low, &high)) in outputs.zip(inputs) {
        (*sum, *difference) = butterflies(low, high, twiddles);
    }
}

#[inline(always)]
fn pairs<U>(registers: &mut [U]) -> std::slice::IterMut<'_, [U; 2]> {
    registers.as_chunks_mut().0.iter_mut()
}

/// The twiddles for two consecutive layers of a block.
struct TwoLayerTwiddles<U> {
    first: U,
    second: [U; 2],
}

impl<U: Unit> TwoLayerTwiddles<U> {
    /// Loads the twiddles of layer `top` and of the layer below it.
    #[inline(always)]
    fn new(twiddles: &Twiddles<'_>, top: usize, block_index: usize) -> Self {
        let below = &twiddles[top - 1][2 * block_index..2 * block_index + 2];
        Self {
            first: broadcast_twiddle(twiddles[top][block_index]),
            second: [broadcast_twiddle(below[0]), broadcast_twiddle(below[1])],
        }
    }

    #[inline(always)]
    fn apply(&self, [a, b, c, d]: [[U; 2]; 4]) -> [[U; 2]; 4] {
        let [s, t] = self.second;
        let ([a0, a1, b0, b1], [c0, c1, d0, d1]) = butterflies(
            [a[0], a[1], b[0], b[1]],
            [c[0], c[1], d[0], d[1]],
            [[self.first; 2]; 4],
        );
        let ([a0, a1, c0, c1], [b0, b1, d0, d1]) = butterflies(
            [a0, a1, c0, c1],
            [b0, b1, d0, d1],
            [[s; 2], [s; 2], [t; 2], [t; 2]],
        );
        [[a0, a1], [b0, b1], [c0, c1], [d0, d1]]
    }
}

/// Computes all layers of a block recursively. `block_index` is its index among the blocks of the
/// same size.
fn transform_block<U: Unit>(
    block: &mut [U],
    twiddles: &Twiddles<'_>,
    block_index: usize,
    filter: PositionFilter<'_>,
) {
    // This function is recursive and cannot be inlined, so it must enable the target features
    // again.
    enabled!(U => transform_block_inner(block, twiddles, block_index, filter));
}

#[inline(always)]
fn transform_block_inner<U: Unit>(
    block: &mut [U],
    twiddles: &Twiddles<'_>,
    block_index: usize,
    filter: PositionFilter<'_>,
) {
    let log = block.len().trailing_zeros() as usize + U::LOG;
    let filter = filter.within_block(block_index, log);
    if filter.0.is_some_and(<[usize]>::is_empty) {
        return;
    }
    if log <= CACHE_BLOCK_LOG {
        return transform_in_cache(block, twiddles, block_index, filter);
    }
    apply_two_layers(
        block,
        &TwoLayerTwiddles::new(twiddles, log - 1, block_index),
    );
    let quarter = block.len() / 4;
    for (i, part) in block.chunks_exact_mut(quarter).enumerate() {
        transform_block(part, twiddles, 4 * block_index + i, filter);
    }
}

#[inline(always)]
fn apply_two_layers<U: Unit>(block: &mut [U], twiddles: &TwoLayerTwiddles<U>) {
    let (low, high) = block.split_at_mut(block.len() / 2);
    let (a, b) = low.split_at_mut(low.len() / 2);
    let (c, d) = high.split_at_mut(high.len() / 2);
    for (((a, b), c), d) in pairs(a).zip(pairs(b)).zip(pairs(c)).zip(pairs(d)) {
        [*a, *b, *c, *d] = twiddles.apply([*a, *b, *c, *d]);
    }
}

/// Like [`transform_block`], but iterates layer by layer, for a block that fits in the L1 cache.
#[inline(always)]
fn transform_in_cache<U: Unit>(
    block: &mut [U],
    twiddles: &Twiddles<'_>,
    block_index: usize,
    filter: PositionFilter<'_>,
) {
    let log = block.len().trailing_zeros() as usize + U::LOG;
    let mut layer = log - 1;
    // The layers above `U::LOG` combine different pairs of registers, two layers in each pass.
    while layer > U::LOG {
        let first = block_index << (log - 1 - layer);
        for (i, part) in block.chunks_exact_mut(2 << (layer - U::LOG)).enumerate() {
            if !filter.overlaps_block(first + i, layer + 1) {
                continue;
            }
            if layer > U::LOG + 1 {
                apply_two_layers(part, &TwoLayerTwiddles::new(twiddles, layer, first + i));
            } else {
                let t = broadcast_twiddle(twiddles[layer][first + i]);
                for k in 0..2 {
                    (part[k], part[k + 2]) = butterfly(part[k], part[k + 2], t);
                }
            }
        }
        layer = U::LOG.max(layer - 2);
    }
    let first = block_index << (log - 1 - U::LOG);
    let pairs = block.as_chunks_mut::<2>().0;
    if filter.0.is_none() && pairs.len() >= INTERLEAVED_PAIRS {
        for (i, pairs) in pairs
            .as_chunks_mut::<INTERLEAVED_PAIRS>()
            .0
            .iter_mut()
            .enumerate()
        {
            apply_lane_layers(pairs, twiddles, first + INTERLEAVED_PAIRS * i);
        }
        return;
    }
    for (i, pair) in pairs.iter_mut().enumerate() {
        if filter.overlaps_block(first + i, U::LOG + 1) {
            apply_lane_layers(std::array::from_mut(pair), twiddles, first + i);
        }
    }
}

/// Computes the layers from [`Unit::LOG`] down to 0 for consecutive register pairs, of which the
/// first is at `block_index`.
#[inline(always)]
fn apply_lane_layers<U: Unit, const N: usize>(
    pairs: &mut [[U; 2]; N],
    twiddles: &Twiddles<'_>,
    block_index: usize,
) {
    let mut values = *pairs;
    for ([a, b], &twiddle) in values.iter_mut().zip(&twiddles[U::LOG][block_index..][..N]) {
        (*a, *b) = butterfly(*a, *b, broadcast_twiddle(twiddle));
    }
    // These calls are written out, because each layer must be compiled for its own constants.
    apply_lane_layer::<U, N, 1>(&mut values, twiddles, block_index);
    apply_lane_layer::<U, N, 2>(&mut values, twiddles, block_index);
    apply_lane_layer::<U, N, 3>(&mut values, twiddles, block_index);
    apply_lane_layer::<U, N, 4>(&mut values, twiddles, block_index);
    for (pair, &[a, b]) in pairs.iter_mut().zip(&values) {
        let (a, b) = a.interleave(b);
        *pair = [reduced(a), reduced(b)];
    }
}

/// Computes the layer that has `2^STEP` twiddles for each register pair, if the registers are that
/// wide.
#[inline(always)]
fn apply_lane_layer<U: Unit, const N: usize, const STEP: usize>(
    pairs: &mut [[U; 2]; N],
    twiddles: &Twiddles<'_>,
    block_index: usize,
) {
    let Some(layer) = U::LOG.checked_sub(STEP) else {
        return;
    };
    let twiddles = &twiddles[layer][block_index << STEP..][..N << STEP];
    if let Some(pairs) = pairs.as_mut_array::<4>() {
        let mixed = lockstep!(k => pairs[k][0].interleave(pairs[k][1]));
        let factors = lockstep!(k => U::repeat(&twiddles[k << STEP..], STEP).factor_from_twice());
        let (a, b) = butterflies(
            lockstep!(k => mixed[k].0),
            lockstep!(k => mixed[k].1),
            lockstep!(k => [factors[k], factors[k].odd()]),
        );
        *pairs = lockstep!(k => [a[k], b[k]]);
        return;
    }
    for (k, [a, b]) in pairs.iter_mut().enumerate() {
        let (low, high) = a.interleave(*b);
        let twiddles = U::repeat(&twiddles[k << STEP..], STEP).factor_from_twice();
        (*a, *b) = sum_and_difference(low, product(high, twiddles));
    }
}
