//! Provides the field M31, its degree-4 extension QM31 (S-two's tower), and the multilinear helpers
//! that prover and verifier share.
//!
//! The whole project uses one variable order: index bit `k` of a vector of length `2^n` is variable
//! `x_k`, and every sumcheck binds `x_0` (the lowest bit) first. A point `z` is a slice with `z[k]`
//! for `x_k`.

mod block_weights;
mod element;
pub mod mle;
mod mle_of_values;
mod multiply;
mod poly;

pub(crate) use block_weights::BlockWeights;
pub use element::Element;
pub(crate) use mle::IntWeights;
pub use mle::{fold, mle_eval_base};
pub use mle_of_values::*;
pub use multiply::multiply;
pub use poly::RoundPoly;
pub use stwo::core::fields::FieldExpOps;
pub use stwo::core::fields::m31::{M31, P};
pub use stwo::core::fields::qm31::QM31;

/// The additive identity of QM31.
pub const ZERO: QM31 = QM31::from_u32_unchecked(0, 0, 0, 0);
/// The multiplicative identity of QM31.
pub const ONE: QM31 = QM31::from_u32_unchecked(1, 0, 0, 0);
/// Size in bytes of a serialised QM31: four little-endian canonical M31 coordinates.
pub(crate) const QM31_BYTES: usize = 16;

/// Embeds a signed integer, reducing it mod p.
#[must_use]
#[inline]
pub fn signed(v: i64) -> M31 {
    // Almost all inputs are small. They skip the division, which would cost more than the
    // arithmetic that follows.
    let positive = if v < 0 {
        v.wrapping_add(i64::from(P))
    } else {
        v
    };
    let reduced = if (0..i64::from(P)).contains(&positive) {
        positive
    } else {
        v.rem_euclid(i64::from(P))
    };
    M31::from_u32_unchecked(reduced as u32)
}

/// Embeds a signed integer into the extension.
#[must_use]
#[inline]
pub fn signed_ext(v: i64) -> QM31 {
    QM31::from(signed(v))
}

/// Returns the canonical little-endian bytes of an extension element.
#[must_use]
pub fn to_bytes(v: QM31) -> [u8; QM31_BYTES] {
    let [a, b, c, d] = v.to_m31_array();
    (u128::from(a.0) | u128::from(b.0) << 32 | u128::from(c.0) << 64 | u128::from(d.0) << 96)
        .to_le_bytes()
}

/// Parses canonical bytes; `None` if any coordinate is `>= p` (the encoding would not be unique).
#[must_use]
pub fn from_bytes(bytes: &[u8; QM31_BYTES]) -> Option<QM31> {
    let mut c = [M31::from_u32_unchecked(0); 4];
    for (v, b) in c.iter_mut().zip(bytes.as_chunks::<4>().0) {
        let raw = u32::from_le_bytes(*b);
        if raw >= P {
            return None;
        }
        *v = M31::from_u32_unchecked(raw);
    }
    Some(QM31::from_m31_array(c))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_canonical() {
        let v = QM31::from_u32_unchecked(1, 2, P - 1, 4);
        assert_eq!(from_bytes(&to_bytes(v)), Some(v));
        let mut bad = to_bytes(v);
        bad[8..12].copy_from_slice(&P.to_le_bytes());
        assert_eq!(from_bytes(&bad), None);
    }

    #[test]
    fn signed_wraps_like_integers() {
        assert_eq!(signed(-1).0, P - 1);
        assert_eq!(signed(-5) + signed(7), signed(2));
        assert_eq!(signed(i64::from(P)).0, 0);
    }
}
