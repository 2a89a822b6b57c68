//! Evaluates multilinear extensions (MLEs) over the Boolean hypercube. Variables are ordered lowest
//! first. Most functions take any [`Element`], so that the verifier can also record them as gates.

use super::multiply::{coordinates, reduce};
use super::{Element, M31, QM31, ZERO, multiply, signed};

/// Returns `eq(z, i)` for all `i` in `[0, 2^n)`. Bit `k` of `i` is matched with `z[k]`.
#[must_use]
pub fn eq_vector<E: Element>(z: &[E]) -> Vec<E> {
    let mut out = vec![E::ONE; 1 << z.len()];
    for (k, &t) in z.iter().enumerate() {
        let (without_bit, with_bit) = out.split_at_mut(1 << k);
        for (low, high) in without_bit.iter_mut().zip(with_bit) {
            *high = multiply(*low, t);
            *low -= *high;
        }
    }
    out
}

/// Returns `eq(a, b) = prod_k (a_k b_k + (1 - a_k)(1 - b_k))`. The caller must pass points of equal
/// length.
#[must_use]
pub fn eq_eval<E: Element>(a: &[E], b: &[E]) -> E {
    debug_assert_eq!(a.len(), b.len());
    a.iter().zip(b).fold(E::ONE, |acc, (&x, &y)| {
        let xy = multiply(x, y);
        multiply(acc, xy + xy + E::ONE - x - y)
    })
}

/// Returns `eq(bits(index), z)`, the weight of one hypercube corner at `z`.
#[must_use]
pub fn eq_at_index<E: Element>(index: usize, z: &[E]) -> E {
    eq_at_offset(index as u64, z)
}

/// Like [`eq_at_index`], for an index that may not fit in `usize`.
#[must_use]
pub fn eq_at_offset<E: Element>(index: u64, z: &[E]) -> E {
    z.iter().enumerate().fold(E::ONE, |acc, (k, &t)| {
        multiply(acc, if index >> k & 1 == 1 { t } else { E::ONE - t })
    })
}

/// Returns `sum_k 2^k z_k`, the multilinear extension of `i -> i` and the closed form of every
/// range table.
#[must_use]
pub fn identity_mle<E: Element>(z: &[E]) -> E {
    z.iter().rev().fold(E::ZERO, |acc, &t| acc + acc + t)
}

/// Evaluates the multilinear extension of `[i < bound]` at `z` in O(n). It walks the bits of
/// `bound` from the top and tracks the weight of the prefix that equals `bound`.
#[must_use]
pub fn lt_mle<E: Element>(bound: usize, z: &[E]) -> E {
    if bound >> z.len() != 0 {
        return E::ONE;
    }
    let mut prefix = E::ONE;
    let mut below = E::ZERO;
    for (k, &t) in z.iter().enumerate().rev() {
        let with_one = multiply(prefix, t);
        prefix -= with_one;
        if bound >> k & 1 == 1 {
            below += prefix;
            prefix = with_one;
        }
    }
    below
}

/// Binds the lowest variable: `out[i] = (1 - r) v[2i] + r v[2i+1]`.
#[must_use]
pub fn fold(v: &[QM31], r: QM31) -> Vec<QM31> {
    v.as_chunks::<2>()
        .0
        .iter()
        .map(|p| p[0] + multiply(r, p[1] - p[0]))
        .collect()
}

/// Evaluates the multilinear extension of `v`, of length `2^z.len()`, at `z`.
#[must_use]
pub fn mle_eval<E: Element>(v: &[E], z: &[E]) -> E {
    debug_assert_eq!(v.len(), 1 << z.len());
    inner(v, &eq_vector(z))
}

/// Evaluates the multilinear extension of a base-field vector at `z`.
#[must_use]
pub fn mle_eval_base(v: &[M31], z: &[QM31]) -> QM31 {
    debug_assert_eq!(v.len(), 1 << z.len());
    v.iter()
        .zip(eq_vector(z))
        .fold(ZERO, |acc, (&a, e)| acc + e * a)
}

/// Evaluates the multilinear extension of a vector of small integers at `z`. The vector has at most
/// `2^z.len()` entries and is padded with zeros.
///
/// The vector is processed in rows, so no allocation has its full size and each row costs
/// one extension-field multiplication.
#[must_use]
pub fn mle_eval_ints<E: Element>(v: &[i32], z: &[E]) -> E {
    debug_assert!(v.len() <= 1 << z.len());
    let (low, high) = z.split_at((z.len() / 2 + 1).min(z.len()).min(INT_ROW_LOG));
    let row_value = E::int_weights(eq_vector(low));
    let rows = eq_vector(high);
    v.chunks(1 << low.len())
        .zip(rows)
        .fold(E::ZERO, |acc, (row, e)| acc.plus_product(e, row_value(row)))
}

/// log2 of the number of integer products that are added up before a reduction mod p.
const INT_ROW_LOG: usize = 9;
/// Integers in `[-2^20, 2^20)` take the fast path. It adds this offset, because only unsigned
/// products vectorise on every CPU. `2^9` products of 21 and 31 bits add up to less than `2^61`.
const INT_OFFSET: i32 = 1 << 20;

/// A vector of extension-field weights, unpacked by coordinate for repeated inner products with
/// small integers.
#[derive(Clone, Debug)]
pub(crate) struct IntWeights(Vec<WeightRow>);

impl IntWeights {
    /// Unpacks the weights into their four base-field coordinates.
    #[must_use]
    pub(crate) fn new(weights: &[QM31]) -> Self {
        Self(
            weights
                .chunks(1 << INT_ROW_LOG)
                .map(WeightRow::new)
                .collect(),
        )
    }

    /// Returns the inner product with `v` over their common prefix.
    #[must_use]
    pub(crate) fn inner(&self, v: &[i32]) -> QM31 {
        let rows = self.0.iter().zip(v.chunks(1 << INT_ROW_LOG));
        rows.fold(ZERO, |sum, (row, v)| sum + row.inner(v))
    }
}

/// At most `2^INT_ROW_LOG` weights.
#[derive(Clone, Debug)]
struct WeightRow {
    coordinates: [Vec<u32>; 4],
    /// The sum of the weights times [`INT_OFFSET`].
    offset: QM31,
}

impl WeightRow {
    fn new(weights: &[QM31]) -> Self {
        Self {
            coordinates: [0, 1, 2, 3].map(|k| weights.iter().map(|&w| coordinates(w)[k]).collect()),
            offset: weights.iter().fold(ZERO, |sum, &w| sum + w) * signed(INT_OFFSET.into()),
        }
    }

    fn inner(&self, v: &[i32]) -> QM31 {
        self.small_inner(v).unwrap_or_else(|| {
            QM31::from_m31_array(
                self.coordinates
                    .each_ref()
                    .map(|w| wide_inner_product(v, w)),
            )
        })
    }

    /// Returns the inner product with one reduction, or `None` if an integer is missing or large.
    fn small_inner(&self, v: &[i32]) -> Option<QM31> {
        let v = v.get(..self.coordinates[0].len())?;
        let weights = self.coordinates.each_ref().map(|w| &w[..v.len()]);
        let mut sums = [0u64; 4];
        let mut bits = 0;
        for i in 0..v.len() {
            let unsigned = v[i].wrapping_add(INT_OFFSET).cast_unsigned();
            bits |= unsigned;
            for (sum, w) in sums.iter_mut().zip(weights) {
                *sum = sum.wrapping_add(u64::from(unsigned) * u64::from(w[i]));
            }
        }
        // If all integers were small, nothing has wrapped.
        (bits < 2 * INT_OFFSET.cast_unsigned()).then(|| {
            let [a, b, c, d] = sums.map(reduce);
            QM31::from_u32_unchecked(a, b, c, d) - self.offset
        })
    }
}

/// Returns the inner product with integers of any size. Each product is below `2^62` and is reduced
/// separately.
fn wide_inner_product(v: &[i32], w: &[u32]) -> M31 {
    let products = v
        .iter()
        .zip(w)
        .map(|(&v, &w)| signed(i64::from(v) * i64::from(w)));
    products.fold(M31::from_u32_unchecked(0), |acc, p| acc + p)
}

/// Returns the inner product over the common prefix of two vectors.
#[must_use]
pub fn inner<E: Element>(a: &[E], b: &[E]) -> E {
    a.iter()
        .zip(b)
        .fold(E::ZERO, |acc, (&x, &y)| acc.plus_product(x, y))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::field::{ONE, P, signed_ext};

    fn test_point(n: u32) -> Vec<QM31> {
        (0..n)
            .map(|k| QM31::from_u32_unchecked(7 * k + 3, k * k + 1, 11, 5 + k))
            .collect()
    }

    #[test]
    fn closed_forms_equal_the_sums() {
        let z = test_point(5);
        let ids: Vec<QM31> = (0..32).map(signed_ext).collect();
        assert_eq!(identity_mle(&z), mle_eval(&ids, &z));
        for bound in 0..=33usize {
            let lt: Vec<QM31> = (0..32)
                .map(|i| if i < bound { ONE } else { ZERO })
                .collect();
            assert_eq!(lt_mle(bound, &z), mle_eval(&lt, &z), "bound {bound}");
        }
        for i in 0..32 {
            assert_eq!(eq_at_index(i, &z), eq_vector(&z)[i]);
        }
    }

    #[test]
    fn sums_of_integers_equal_sums_of_field_elements() {
        for (n, scale) in [
            (0, 1i64),
            (3, 7),
            (10, 1 << 20),
            (12, 1 << 20),
            (12, (1 << 31) - 1),
            (11, -(1 << 20)),
        ] {
            let z = test_point(n);
            // Uses extreme values of both signs, and an incomplete last row.
            let v: Vec<i32> = (0..(1i64 << n) - i64::from(n > 1))
                .map(|i| if i % 5 == 0 { -scale } else { scale } as i32)
                .collect();
            let mut base: Vec<M31> = v.iter().map(|&v| signed(v.into())).collect();
            base.resize(1 << n, signed(0));
            assert_eq!(
                mle_eval_ints(&v, &z),
                mle_eval_base(&base, &z),
                "{n} {scale}"
            );
            let top = QM31::from_u32_unchecked(P - 1, P - 1, P - 1, P - 1);
            let sum = v.iter().fold(ZERO, |acc, &v| acc + top * signed(v.into()));
            assert_eq!(
                IntWeights::new(&vec![top; v.len()]).inner(&v),
                sum,
                "{n} {scale}"
            );
        }
        assert_eq!(
            mle_eval_ints(&[i32::MIN; 4], &test_point(2)),
            mle_eval_base(&[signed(i32::MIN.into()); 4], &test_point(2))
        );
    }

    #[test]
    fn integers_at_the_edge_of_the_fast_path_are_summed_over_the_common_prefix() {
        let top = QM31::from_u32_unchecked(P - 1, P - 1, 1, P - 2);
        let weights = IntWeights::new(&[top; 1030]);
        for value in [-INT_OFFSET - 1, -INT_OFFSET, 0, INT_OFFSET - 1, INT_OFFSET] {
            for len in [0, 1, 511, 512, 513, 1029, 1030, 2000] {
                let sum = signed(i64::from(value) * len.min(1030) as i64);
                assert_eq!(weights.inner(&vec![value; len]), top * sum, "{value} {len}");
            }
        }
    }

    #[test]
    fn folding_binds_the_lowest_variable() {
        let z = test_point(4);
        let v: Vec<QM31> = (0..16).map(|i| signed_ext(i * i - 40)).collect();
        let direct = mle_eval(&v, &z);
        let folded = z.iter().fold(v, |acc, &r| fold(&acc, r));
        assert_eq!(folded, vec![direct]);
        assert_eq!(eq_eval(&z, &z), mle_eval(&eq_vector(&z), &z));
    }
}
