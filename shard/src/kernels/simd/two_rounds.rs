//! Computes the first two sumcheck rounds of an affine LogUp chunk in one pass, in the base field.
//!
//! The summand is a symmetric bilinear form in the two children's inputs. Products of inputs are
//! summed at a few points `(x, y)` of the first two variables, before any challenge is known. The
//! chunk becomes extension elements only afterwards, at a quarter of its length.

use super::affine::AffineChunk;
use super::lines::Quadratic;
use crate::packed::lockstep::lockstep;
use crate::packed::wide::WideSum;
use crate::packed::{PackedM31, PackedQM31, cast_packs, cast_packs_mut, vectorised};
use obelysk_protocol::field::{ONE, QM31, ZERO, multiply, signed};

/// The most inputs for which this takes less work than extension elements do.
pub(super) const MAX_INPUTS: usize = 3;
/// Number of points. In order, they are (0, 0), (1, 0), (∞, 0), (0, ∞), (1, ∞), (∞, ∞) and (∞, 1).
const POINTS: usize = 7;
/// Number of points without an infinite coordinate. Only these have linear and constant terms.
const FINITE_POINTS: usize = 2;
/// Number of fractions that share a weight.
const WIDTH: usize = 8;
/// Number of packs of weights for which the inputs' values stay in the L1 cache.
const TILE: usize = 8;

/// The summand's sums over all other variables, at each point.
pub(super) type Grid = [QM31; POINTS];

/// Returns the first round's leading coefficient. `z` is the claim's second coordinate.
pub(super) fn first_round(grid: &Grid, z: QM31) -> QM31 {
    (ONE - z) * grid[2] + z * grid[6]
}

/// Returns the second round's values at 0 and infinity, as polynomials in the first challenge.
pub(super) fn second_round(grid: &Grid) -> [Quadratic; 2] {
    [0, 3].map(|first| [0, 1, 2].map(|x| grid[first + x]))
}

/// Returns a chunk's sums. `total_weight` is the sum of the weights, which must fill whole tiles.
pub(super) fn grid(
    chunk: &AffineChunk<'_>,
    mu: QM31,
    weights: &[PackedQM31],
    total_weight: QM31,
) -> Grid {
    let inputs = chunk.input_count();
    let pairs: Vec<(usize, usize)> = (0..inputs)
        .flat_map(|i| (0..=i).map(move |j| (i, j)))
        .collect();
    let coefficient = |i: usize, j: usize| {
        let batched = chunk.num[j] + multiply(mu, chunk.den[j]);
        multiply(chunk.num[i], chunk.den[j]) + multiply(chunk.den[i], batched)
    };
    let mut grid = [ZERO; POINTS];
    // The odd leaves of a weighted tree have the numerator t for 1, which adds `(t - 1) d0`.
    let asymmetry = chunk.odd_weight.map(|weight| weight - ONE);
    let even_coefficient = |i: usize| multiply(asymmetry.unwrap_or(ZERO), chunk.den[i]);
    grid[..FINITE_POINTS].fill((coefficient(0, 0) + even_coefficient(0)) * total_weight);
    let mut buffer = chunk.buffer(WIDTH);
    let mut values: Vec<PackedM31> = crate::unfilled::vec(inputs * 2 * POINTS * TILE);
    vectorised!(chunk.registers, U => {
        let buffer = cast_packs_mut::<_, U>(&mut buffer);
        // The indices are the input, the child, the point and the pack of weights.
        let values: &mut [[[[PackedM31<U>; TILE]; POINTS]; 2]] = bytemuck::cast_slice_mut(&mut values);
        let mut bilinear = vec![[WideSum::<U>::zero(); POINTS]; pairs.len()];
        let mut linear = vec![[WideSum::<U>::zero(); FINITE_POINTS]; inputs];
        let mut even_only = vec![[WideSum::<U>::zero(); FINITE_POINTS]; asymmetry.map_or(0, |_| inputs)];
        let mut terms = [PackedM31::<U>::broadcast(signed(0)); TILE];
        for (tile, weights) in cast_packs::<_, U>(weights).as_chunks::<TILE>().0.iter().enumerate() {
            // Evaluate every input at the points.
            for step in 0..TILE {
                chunk.load(tile * TILE + step, WIDTH, buffer);
                for (input, values) in values.iter_mut().enumerate() {
                    for (child, values) in values.iter_mut().enumerate() {
                        let [a, b, c, d] = lockstep!(k => buffer[chunk.place(WIDTH, 2 * k + child, input)]);
                        for (out, &value) in values.iter_mut().zip(&[a, b, b - a, c - a, d - b, (d - c) - (b - a), d - c]) {
                            out[step] = value;
                        }
                    }
                }
            }
            // Sum the products of one child's input with the other child's.
            for (&(i, j), sums) in pairs.iter().zip(&mut bilinear) {
                let [[a0, a1], [b0, b1]] = [&values[i], &values[j]];
                for (point, sum) in sums.iter_mut().enumerate() {
                    for (step, term) in terms.iter_mut().enumerate() {
                        let product = a0[point][step] * b1[point][step];
                        *term = if i == j { product } else { product + a1[point][step] * b0[point][step] };
                    }
                    sum.add_inner_product(weights, &terms);
                }
            }
            for ([even, odd], sums) in values.iter().zip(&mut linear) {
                for (point, sum) in sums.iter_mut().enumerate() {
                    for (step, term) in terms.iter_mut().enumerate() {
                        *term = even[point][step] + odd[point][step];
                    }
                    sum.add_inner_product(weights, &terms);
                }
            }
            for ([even, _], sums) in values.iter().zip(&mut even_only) {
                for (sum, terms) in sums.iter_mut().zip(even) {
                    sum.add_inner_product(weights, terms);
                }
            }
        }
        let bilinear = pairs.iter().zip(&bilinear).map(|(&(i, j), sums)| (coefficient(i + 1, j + 1), &sums[..]));
        let linear = linear.iter().enumerate().map(|(i, sums)| (coefficient(0, i + 1), &sums[..]));
        let even_only = even_only.iter().enumerate().map(|(i, sums)| (even_coefficient(i + 1), &sums[..]));
        for (coefficient, sums) in bilinear.chain(linear).chain(even_only) {
            for (out, sum) in grid.iter_mut().zip(sums) {
                *out += multiply(coefficient, sum.total());
            }
        }
    });
    grid
}
