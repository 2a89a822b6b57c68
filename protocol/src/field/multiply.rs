//! Multiplies extension elements with one reduction per coordinate. The operator `*` reduces after
//! every base-field step, and takes about three times as long.

use super::{M31, P, QM31};

const MODULUS: u64 = P as u64;

/// Returns `a * b`.
#[must_use]
pub fn multiply(a: QM31, b: QM31) -> QM31 {
    let [a0, a1, a2, a3] = widen(a);
    let [b0, b1, b2, b3] = widen(b);
    // An element is `(a0 + a1 i) + (a2 + a3 i) u`, where `i² = -1` and `u² = 2 + i`.
    let plain = [a0, a1, a2, a3];
    let conjugate = [a0, MODULUS - a1, a2, MODULUS - a3];
    // `t0 + t1 i` is `(2 + i) (b2 + b3 i)`.
    let t0 = (2 * b2 + MODULUS - b3) % MODULUS;
    let t1 = (b2 + 2 * b3) % MODULUS;
    QM31::from_m31(
        dot(conjugate, [b0, b1, t0, t1]),
        dot(plain, [b1, b0, t1, t0]),
        dot(conjugate, [b2, b3, b0, b1]),
        dot(plain, [b3, b2, b1, b0]),
    )
}

#[inline(always)]
fn widen(QM31(low, high): QM31) -> [u64; 4] {
    [
        low.0.0.into(),
        low.1.0.into(),
        high.0.0.into(),
        high.1.0.into(),
    ]
}

/// Returns the inner product of values up to p. Four such products fit in 64 bits.
#[inline(always)]
fn dot(x: [u64; 4], y: [u64; 4]) -> M31 {
    let sum = x[0] * y[0] + x[1] * y[1] + x[2] * y[2] + x[3] * y[3];
    M31::from_u32_unchecked((sum % MODULUS) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn products_equal_those_of_the_operator() {
        let values = [0, 1, 0x2545_f491, 1 << 30, P - 1].map(M31::from_u32_unchecked);
        let element =
            |i: usize| QM31::from_m31_array([1, 5, 25, 125].map(|unit| values[i / unit % 5]));
        for a in (0..625).map(element) {
            assert!(
                (0..625).map(element).all(|b| multiply(a, b) == a * b),
                "{a}"
            );
        }
    }
}
