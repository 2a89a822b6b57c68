//! Implements the verifier's side of the circle code: it maps stored positions to circle points,
//! folds codewords, and encodes a message at a single position.
//!
//! A message of `2^h` symbols is read as coefficients of a polynomial in the point `(x, y)` of the
//! circle `x² + y² = 1`, in the basis where index bit 0 multiplies `y` and bit `k` multiplies
//! `π^(k-1)(x)`, with `π(x) = 2x² - 1` applied `k - 1` times. Coefficients from index `2^h` on are
//! the tail: random symbols that hide the message as long as fewer positions are opened than the
//! tail has symbols.
//!
//! A codeword, or word, of rate `2^-b` is stored in bit-reversed order on
//! `CanonicCoset(h + b).circle_domain()`. The two positions that fold together are therefore the
//! neighbours `2i, 2i + 1` in every round, and folding binds the message's lowest index bit first.
//!
//! Only the prover encodes whole rows; this module never allocates a codeword.

use crate::field::{M31, ONE, QM31, multiply};
use stwo::core::circle::{CirclePointIndex, M31_CIRCLE_LOG_ORDER};

/// log2 of the largest supported codeword length. The circle group has order `2^31`, and a canonic
/// coset needs one spare bit.
pub(crate) const MAX_LOG_WORD: u32 = 28;

type Point = (M31, M31);

/// Adds two points in the circle group.
fn add_points(a: Point, b: Point) -> Point {
    (a.0 * b.0 - a.1 * b.1, a.0 * b.1 + a.1 * b.0)
}

/// Returns `π(x) = 2x² - 1`, the x-coordinate of the doubled point.
#[must_use]
pub fn double_x(x: M31) -> M31 {
    let xx = x * x;
    xx + xx - M31::from_u32_unchecked(1)
}

/// The evaluation domain of codewords of length `2^log_n`, addressed by *stored* (bit-reversed)
/// position.
#[derive(Clone, Debug)]
pub struct CodeDomain {
    log_n: u32,
    first_point: Point,
    /// `steps[k - 1]` is the group element that bit `k >= 1` of the stored position adds. It has
    /// order `2^k`, whatever the domain's size.
    steps: Vec<Point>,
}

impl CodeDomain {
    /// Creates the domain of size `2^log_n`. `log_n` is clamped to `2..=MAX_LOG_WORD`.
    #[must_use]
    pub fn new(log_n: u32) -> Self {
        let log_n = log_n.clamp(2, MAX_LOG_WORD);
        // `at(exp)` is `2^exp` times the group's generator, a point of order `2^(31 - exp)`.
        let at = |exp: u32| {
            let p = CirclePointIndex(1usize << exp).to_point();
            (p.x, p.y)
        };
        let first = at(M31_CIRCLE_LOG_ORDER - log_n - 1);
        let steps = (1..log_n).map(|k| at(M31_CIRCLE_LOG_ORDER - k)).collect();
        Self {
            log_n,
            first_point: first,
            steps,
        }
    }

    /// Returns log2 of the number of positions.
    #[must_use]
    pub fn log_n(&self) -> u32 {
        self.log_n
    }

    /// Returns the coordinates of the point stored at `position`. Bits above `log_n` are ignored.
    #[must_use]
    pub fn point(&self, position: usize) -> (M31, M31) {
        let p = self
            .steps
            .iter()
            .enumerate()
            .filter(|(k, _)| position >> (k + 1) & 1 == 1)
            .fold(self.first_point, |acc, (_, &step)| add_points(acc, step));
        if position & 1 == 1 { (p.0, -p.1) } else { p }
    }

    /// Returns the points stored at the even positions `0, 2, 4, ..`, in that order. All twiddle
    /// tables are derived from them.
    #[must_use]
    pub fn even_points(&self) -> Vec<(M31, M31)> {
        let mut out = Vec::with_capacity(1 << (self.log_n - 1));
        out.push(self.first_point);
        for &step in &self.steps {
            for i in 0..out.len() {
                out.push(add_points(out[i], step));
            }
        }
        out
    }

    /// Returns the twiddle factor that divides the odd part of the pair `(2·pair, 2·pair + 1)` in
    /// fold `round`. It is `y` in round 0, and later the x-coordinate in the line domain after
    /// `round` folds.
    #[must_use]
    pub fn twiddle(&self, round: u32, pair: usize) -> M31 {
        let (x, y) = self.point(pair << (round + 1));
        if round == 0 {
            y
        } else {
            (1..round).fold(x, |t, _| double_x(t))
        }
    }

    /// Folds a block of `2^alphas.len()` neighbouring symbols into one. `values` is block `block`
    /// of the word after `round` folds, and the result is the symbol at position `block` of the
    /// word after `round + alphas.len()` folds.
    #[must_use]
    pub fn fold_block(&self, round: u32, block: usize, values: &[QM31], alphas: &[QM31]) -> QM31 {
        debug_assert_eq!(values.len(), 1 << alphas.len());
        let inverses = self.block_inverses(round, block, alphas.len());
        let mut word = values.to_vec();
        let mut remaining_inverses = inverses.as_slice();
        for &alpha in alphas {
            let (current, later) = remaining_inverses.split_at(word.len() / 2);
            word = word
                .as_chunks::<2>()
                .0
                .iter()
                .zip(current)
                .map(|(p, &t_inv)| fold_pair(p[0], p[1], t_inv, alpha))
                .collect();
            remaining_inverses = later;
        }
        word.first().copied().unwrap_or_default()
    }

    /// Returns the inverse of [`Self::twiddle`] for every pair in `folds` successive folds of a
    /// block, in fold order, using a single field inversion.
    fn block_inverses(&self, round: u32, block: usize, folds: usize) -> Vec<M31> {
        if folds == 0 {
            return Vec::new();
        }
        // The positions of the first fold's pairs differ only in their low bits.
        let mut points = vec![self.point(block << (folds as u32 + round))];
        for step in self.steps.iter().skip(round as usize).take(folds - 1) {
            for i in 0..points.len() {
                points.push(add_points(points[i], *step));
            }
        }
        let doubled = |x: M31| (1..round).fold(x, |t, _| double_x(t));
        let mut twiddles: Vec<M31> = points
            .iter()
            .map(|&(x, y)| if round == 0 { y } else { doubled(x) })
            .collect();
        // Pair i of the next fold is at the doubled point of pair 2i of this fold. The first fold
        // is special: it drops y and keeps x.
        let mut next: Vec<M31> = points
            .iter()
            .map(|&(x, _)| if round == 0 { x } else { double_x(doubled(x)) })
            .collect();
        for _ in 1..folds {
            next = next.into_iter().step_by(2).collect();
            twiddles.extend(&next);
            next = next.into_iter().map(double_x).collect();
        }
        batch_inverse(&twiddles)
    }

    /// Returns the symbol at `position` of the encoding of `message`, on the domain after `round`
    /// folds.
    ///
    /// `round = 0` uses the circle basis, later rounds the line basis `x^(i_0) π(x)^(i_1) ..`.
    #[must_use]
    pub fn encode_at(&self, round: u32, position: usize, message: &[QM31]) -> QM31 {
        let (x, y) = self.point(position << round);
        let mut x = (1..round).fold(x, |t, _| double_x(t));
        let mut coefficients = message.to_vec();
        let mut circle_step = round == 0;
        // Each pass removes the lowest index bit, by multiplying the odd coefficients with that
        // bit's basis factor.
        while coefficients.len() > 1 {
            let factor = if circle_step { y } else { x };
            coefficients = coefficients
                .chunks(2)
                .map(|p| p[0] + p.get(1).map_or_else(QM31::default, |&odd| odd * factor))
                .collect();
            if !circle_step {
                x = double_x(x);
            }
            circle_step = false;
        }
        coefficients.first().copied().unwrap_or_default()
    }
}

/// Inverts non-zero elements with a single field inversion (Montgomery's trick).
fn batch_inverse(values: &[M31]) -> Vec<M31> {
    let one = M31::from_u32_unchecked(1);
    // before[i] is the product of the first i values.
    let products = values.iter().scan(one, |product, &v| {
        Some(std::mem::replace(product, *product * v))
    });
    let before: Vec<M31> = products.collect();
    let (Some(&last), Some(&product)) = (values.last(), before.last()) else {
        return Vec::new();
    };
    let mut prefix_inverse = (product * last).inverse();
    let mut out = before;
    for (slot, &v) in out.iter_mut().zip(values).rev() {
        *slot *= prefix_inverse;
        prefix_inverse *= v;
    }
    out
}

/// Folds the neighbouring symbols `(p, n)` with the challenge α into `(1 - α) f_e + α f_o`, with
/// even part `f_e = (p + n) / 2` and odd part `f_o = (p - n) / (2t)`. `t` is the pair's twiddle
/// factor, and `t_inv = 1 / t`.
#[must_use]
pub fn fold_pair(p: QM31, n: QM31, t_inv: M31, alpha: QM31) -> QM31 {
    // 2^30 is the inverse of 2 modulo 2^31 - 1.
    let half = M31::from_u32_unchecked(1 << 30);
    (multiply(ONE - alpha, p + n) + multiply(alpha, (p - n) * t_inv)) * half
}

#[cfg(test)]
mod tests {
    use super::*;
    use stwo::core::poly::circle::CanonicCoset;
    use stwo::core::utils::bit_reverse_index;

    #[test]
    fn points_match_the_canonic_coset() {
        for log_n in 3..8 {
            let domain = CodeDomain::new(log_n);
            let stwo = CanonicCoset::new(log_n).circle_domain();
            let evens = domain.even_points();
            for j in 0..1usize << log_n {
                let p = stwo.at(bit_reverse_index(j, log_n));
                assert_eq!(domain.point(j), (p.x, p.y));
                if j % 2 == 0 {
                    assert_eq!(evens[j / 2], (p.x, p.y));
                }
            }
        }
    }

    #[test]
    fn positions_that_fold_together_are_neighbours_in_every_round() {
        let domain = CodeDomain::new(7);
        for i in 0..64 {
            let a = domain.point(2 * i);
            let b = domain.point(2 * i + 1);
            assert_eq!((a.0, a.1), (b.0, -b.1));
        }
        for round in 1..5 {
            let x = |stored: usize| {
                (1..round).fold(domain.point(stored << round).0, |t, _| double_x(t))
            };
            for i in 0..1usize << (6 - round) {
                assert_eq!(x(2 * i), -x(2 * i + 1));
                assert_eq!(x(2 * i), domain.twiddle(round, i));
            }
        }
    }

    #[test]
    fn encoding_commutes_with_folding_in_every_round() {
        let h = 4u32;
        let b = 2u32;
        let domain = CodeDomain::new(h + b);
        let mut message: Vec<QM31> = (0..1u32 << h)
            .map(|i| QM31::from_u32_unchecked(i * i + 3, 5 * i, 77 - i, i))
            .collect();
        for round in 0..h {
            let alpha = QM31::from_u32_unchecked(round + 9, 4, 3, 2);
            let folded: Vec<QM31> = message
                .as_chunks::<2>()
                .0
                .iter()
                .map(|p| (ONE - alpha) * p[0] + alpha * p[1])
                .collect();
            for i in 0..1usize << (h + b - round - 1) {
                let pair = [
                    domain.encode_at(round, 2 * i, &message),
                    domain.encode_at(round, 2 * i + 1, &message),
                ];
                assert_eq!(
                    domain.fold_block(round, i, &pair, &[alpha]),
                    domain.encode_at(round + 1, i, &folded)
                );
            }
            message = folded;
        }
    }

    /// Returns the contribution of each of the `tail` tail coefficients to the symbol at
    /// `position`.
    fn tail_at(domain: &CodeDomain, h: u32, tail: usize, position: usize) -> Vec<M31> {
        let unit = |j: usize| {
            let mut message = vec![QM31::default(); (1 << h) + tail];
            message[(1 << h) + j] = ONE;
            domain.encode_at(0, position, &message).to_m31_array()[0]
        };
        (0..tail).map(unit).collect()
    }

    /// Returns the rank of a matrix, by Gaussian elimination.
    fn matrix_rank(mut rows: Vec<Vec<M31>>) -> usize {
        let mut rank = 0;
        let zero = M31::from_u32_unchecked(0);
        for column in 0..rows.first().map_or(0, Vec::len) {
            let Some(found) = (rank..rows.len()).find(|&r| rows[r][column] != zero) else {
                continue;
            };
            rows.swap(rank, found);
            let pivot = rows[rank].clone();
            for row in &mut rows[rank + 1..] {
                let factor = row[column] * pivot[column].inverse();
                row.iter_mut()
                    .zip(&pivot)
                    .for_each(|(v, &p)| *v -= factor * p);
            }
            rank += 1;
        }
        rank
    }

    #[test]
    fn a_tail_hides_one_position_less_than_it_has_symbols() {
        let h = 2;
        let tail = 4;
        let domain = CodeDomain::new(5);
        let basis: Vec<Vec<M31>> = (0..32)
            .map(|position| tail_at(&domain, h, tail, position))
            .collect();
        let is_hidden = |set: &[usize]| {
            matrix_rank(set.iter().map(|&i| basis[i].clone()).collect()) == set.len()
        };
        let mut leaking = 0;
        for (a, b, c) in
            (0..32).flat_map(|a| (0..a).flat_map(move |b| (0..b).map(move |c| (a, b, c))))
        {
            assert!(is_hidden(&[a, b, c]));
            // The code is not MDS: some sets with as many positions as the tail has symbols leak
            // information.
            leaking += (0..c).filter(|&d| !is_hidden(&[a, b, c, d])).count();
        }
        assert_eq!(leaking, 1_128);
    }

    #[test]
    fn tails_fold_as_messages_do() {
        let h = 6u32;
        let tail = 8;
        let domain = CodeDomain::new(8);
        let mut message: Vec<QM31> = (0..(1u32 << h) + tail)
            .map(|i| QM31::from_u32_unchecked(i * i + 3, 5 * i, 77, i))
            .collect();
        for round in 0..3 {
            let alpha = QM31::from_u32_unchecked(round + 9, 4, 3, 2);
            let folded: Vec<QM31> = message
                .as_chunks::<2>()
                .0
                .iter()
                .map(|p| (ONE - alpha) * p[0] + alpha * p[1])
                .collect();
            for i in 0..1usize << (7 - round) {
                let pair = [
                    domain.encode_at(round, 2 * i, &message),
                    domain.encode_at(round, 2 * i + 1, &message),
                ];
                assert_eq!(
                    domain.fold_block(round, i, &pair, &[alpha]),
                    domain.encode_at(round + 1, i, &folded)
                );
            }
            message = folded;
        }
        assert_eq!(message.len(), 9);
    }

    #[test]
    fn block_inverses_match_inverted_twiddles() {
        let domain = CodeDomain::new(9);
        for round in 0..6 {
            for folds in 1..4usize {
                for block in 0..1usize << (9 - round as usize - folds) {
                    let pairs = |k: usize| {
                        (0..1usize << (folds - k - 1))
                            .map(move |i| (k, (block << (folds - k - 1)) + i))
                    };
                    let twiddle = |(k, pair)| domain.twiddle(round + k as u32, pair).inverse();
                    let expected: Vec<M31> = (0..folds).flat_map(pairs).map(twiddle).collect();
                    assert_eq!(
                        domain.block_inverses(round, block, folds),
                        expected,
                        "{round} {folds} {block}"
                    );
                }
            }
        }
    }
}
