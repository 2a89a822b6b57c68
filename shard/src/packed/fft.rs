//! Computes the vectorised circle FFT of one row, from `2^h` coefficients to values in natural
//! order.
//!
//! Layer k combines the elements whose indices differ in bit k. The last layers combine lanes within
//! a register pair. Before each of them, an interleave moves the highest bit of the lane index into
//! the register index.
//!
//! A pass over a large block computes two layers, to save memory traffic. In the cache, a pass
//! computes one layer and multiplies a step ahead of its additions, which use other vector units.

use super::lockstep::{self, lockstep};
use super::{N_LANES, PackedM31, Unit, difference, enabled, product, reduced, sum};
use obelysk_protocol::field::M31;

/// log2 of the minimum row length, which is two packs.
pub(crate) const MIN_LOG: u32 = 5;
/// log2 of the largest block that stays in the L1 cache while all its layers are computed.
const CACHE_BLOCK_LOG: usize = 12;
/// log2 of the largest block that stays in the L2 cache, where a pass computes only one layer.
const ONE_LAYER_BLOCK_LOG: usize = 15;

/// The doubled twiddles of one row, indexed by layer. Entry j of layer k belongs to block j, which
/// has `2^(k + 1)` elements.
pub(crate) type Twiddles<'a> = [&'a [u32]];

/// The output positions to compute, in ascending order. `None` selects all positions.
#[derive(Clone, Copy)]
pub(crate) struct PositionFilter<'a>(pub Option<&'a [usize]>);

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
}

/// Transforms `from` into `to`. The lanes at the selected positions are canonical, and all other
/// lanes are unspecified.
///
/// # Panics
/// Panics if the lengths differ or are below `2^MIN_LOG`, or if a layer has no twiddles.
pub(crate) fn transform<U: Unit>(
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
        return transform_block(to, twiddles, 0, filter);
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
#[inline(always)]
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
    let twiddle = [broadcast_twiddle::<U>(2 * twiddle.0); 2];
    let low = as_registers(low).as_chunks::<4>().0;
    let high = as_registers(high).as_chunks::<4>().0;
    let sums = as_registers_mut(sums).as_chunks_mut::<4>().0;
    let differences = as_registers_mut(differences).as_chunks_mut::<4>().0;
    let mut products = lockstep!(k => high[0][k].load_times(twiddle));
    for (i, ((sums, differences), low)) in sums.iter_mut().zip(differences).zip(low).enumerate() {
        // The last step's products are not used.
        let next = high.get(i + 1).unwrap_or(low);
        products = lockstep!(k => {
            let product = next[k].load_times(twiddle);
            (sums[k], differences[k]) = sum_and_difference(low[k], products[k]);
            product
        });
    }
}

/// Like [`layer`], on the two halves of a block, whose length is a power of two.
#[inline(always)]
pub(crate) fn layer_in_place<U: Unit>(block: &mut [PackedM31<U>], twiddle: M31) {
    let layer = (block.len() * N_LANES).ilog2() as usize - 1;
    apply_layer(
        as_registers_mut(block).as_chunks_mut().0,
        layer,
        &[2 * twiddle.0],
    );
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
    let parts = if log > ONE_LAYER_BLOCK_LOG || (filter.0.is_some() && block.len() >= 8) {
        apply_two_layers(
            block,
            &TwoLayerTwiddles::new(twiddles, log - 1, block_index),
        );
        4
    } else if log > CACHE_BLOCK_LOG {
        apply_layer(
            block.as_chunks_mut().0,
            log - 1,
            &twiddles[log - 1][block_index..],
        );
        2
    } else if block.len() >= 8 {
        return transform_in_cache(block, twiddles, block_index);
    } else {
        let (low, high) = block.split_at_mut(block.len() / 2);
        for (low, high) in low.iter_mut().zip(high) {
            (*low, *high) = butterfly(
                *low,
                *high,
                broadcast_twiddle(twiddles[log - 1][block_index]),
            );
        }
        if let [a, b] = block {
            (*a, *b) = lane_layers_of_pair(*a, *b, twiddles, block_index);
            return;
        }
        2
    };
    for (i, part) in block.chunks_exact_mut(block.len() / parts).enumerate() {
        transform_block(part, twiddles, parts * block_index + i, filter);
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

/// Computes all positions of a block of at least eight registers, layer by layer.
#[inline(always)]
fn transform_in_cache<U: Unit>(block: &mut [U], twiddles: &Twiddles<'_>, block_index: usize) {
    let log = block.len().ilog2() as usize + U::LOG;
    for layer in (U::LOG + 2..log).rev() {
        apply_layer(
            block.as_chunks_mut().0,
            layer,
            &twiddles[layer][block_index << (log - 1 - layer)..],
        );
    }
    // These calls are written out, because each layer must be compiled for its own constants.
    let block = block.as_chunks_mut().0;
    apply_low_layer::<U, 5>(block, twiddles, block_index);
    apply_low_layer::<U, 4>(block, twiddles, block_index);
    apply_low_layer::<U, 3>(block, twiddles, block_index);
    apply_low_layer::<U, 2>(block, twiddles, block_index);
    apply_low_layer::<U, 1>(block, twiddles, block_index);
    apply_low_layer::<U, 0>(block, twiddles, block_index);
}

/// Computes a layer that combines registers at least four apart. `twiddles` starts at this block.
#[inline(always)]
fn apply_layer<U: Unit>(block: &mut [[U; 4]], layer: usize, twiddles: &[u32]) {
    let distance_log = layer - U::LOG - 2;
    let distance = 1 << distance_log;
    let first = [broadcast_twiddle(twiddles[0]); 2];
    let mut products = lockstep!(k => block[distance][k].load_times(first));
    let mut low = 0;
    let mut high = distance;
    loop {
        let next = (high + 1) | distance;
        if next >= block.len() {
            break;
        }
        let twiddle = [broadcast_twiddle(twiddles[next >> (distance_log + 1)]); 2];
        products = lockstep!(k => {
            let product = block[next][k].load_times(twiddle);
            (block[low][k], block[high][k]) = sum_and_difference(block[low][k], products[k]);
            product
        });
        low = next - distance;
        high = next;
    }
    block[high] = lockstep::differences(block[low], products);
    block[low] = lockstep::sums(block[low], products);
}

/// Computes a layer that [`apply_layer`] cannot, and does nothing for any other.
#[inline(always)]
fn apply_low_layer<U: Unit, const LAYER: usize>(
    block: &mut [[U; 8]],
    twiddles: &Twiddles<'_>,
    block_index: usize,
) {
    if LAYER > U::LOG + 1 {
        return;
    }
    let count = (4 * U::LANES) >> LAYER;
    let twiddles = &twiddles[LAYER][block_index * block.len() * count..][..block.len() * count];
    let mut steps = block.iter_mut().zip(twiddles.chunks_exact(count));
    let Some((mut current, first)) = steps.next() else {
        return;
    };
    let mut products = lockstep!(k => low_product::<U, LAYER>(current, first, k));
    for (next, twiddles) in steps {
        products = lockstep!(k => {
            let product = low_product::<U, LAYER>(next, twiddles, k);
            finish_low_butterfly::<U, LAYER>(current, products[k], k);
            product
        });
        current = next;
    }
    lockstep!(k => finish_low_butterfly::<U, LAYER>(current, products[k], k));
}

/// Returns which two of eight registers butterfly `k` of a low layer combines.
#[inline(always)]
fn low_operands<U: Unit, const LAYER: usize>(k: usize) -> [usize; 2] {
    let distance = if LAYER > U::LOG { 2 } else { 1 };
    let low = 2 * k - k % distance;
    [low, low + distance]
}

/// Returns the product of that butterfly. `twiddles` are those of all eight registers.
#[inline(always)]
fn low_product<U: Unit, const LAYER: usize>(v: &[U; 8], twiddles: &[u32], k: usize) -> U {
    let count_log = U::LOG.saturating_sub(LAYER);
    let even = U::repeat(&twiddles[(k * U::LANES) >> LAYER..], count_log).factor_from_twice();
    let odd = if count_log == 0 { even } else { even.odd() };
    v[low_operands::<U, LAYER>(k)[1]].load_times([even, odd])
}

#[inline(always)]
fn finish_low_butterfly<U: Unit, const LAYER: usize>(v: &mut [U; 8], product: U, k: usize) {
    let [low, high] = low_operands::<U, LAYER>(k);
    let (a, b) = sum_and_difference(v[low], product);
    // An interleave prepares the next layer, or restores the order after the last.
    (v[low], v[high]) = match LAYER {
        0 => reduced(a).interleave(reduced(b)),
        _ if LAYER <= U::LOG => a.interleave(b),
        _ => (a, b),
    };
}

/// Computes the layers below [`Unit::LOG`] for the register pair at `pair_index`.
#[inline(always)]
fn lane_layers_of_pair<U: Unit>(
    mut a: U,
    mut b: U,
    twiddles: &Twiddles<'_>,
    pair_index: usize,
) -> (U, U) {
    for step in 1..=U::LOG {
        let (low, high) = a.interleave(b);
        let twiddles = U::repeat(&twiddles[U::LOG - step][pair_index << step..], step);
        (a, b) = sum_and_difference(low, product(high, twiddles.factor_from_twice()));
    }
    reduced(a).interleave(reduced(b))
}
