//! Computes many exponentials at once, with exactly the results of `libm::exp`. Model ids depend on
//! those results.
//!
//! The method is that of FreeBSD's `e_exp.c`, which `libm` follows: write `x = k ln 2 + r`,
//! approximate `exp(r)` by a rational function, and multiply by `2^k`. Here it has no branches, so
//! that it vectorises.

/// Below this magnitude, `2^k` and the result are normal numbers.
const MAX_MAGNITUDE: f64 = 708.0;
/// Below this magnitude, about `2^-28`, the result is `1 + x`.
const TINY: f64 = f64::from_bits(0x3e30_0001 << 32);
/// Below this magnitude, about `ln 2 / 2`, `k` is zero.
const HALF_LN_2: f64 = f64::from_bits(0x3fd6_2e43 << 32);
/// The leading bits of `ln 2`, whose product with `k` is exact, and its remaining bits.
const LN_2_HIGH: f64 = f64::from_bits(0x3fe6_2e42_fee0_0000);
const LN_2_LOW: f64 = f64::from_bits(0x3dea_39ef_3579_3c76);
/// Coefficients of the polynomial in `r^2`, lowest degree first.
const COEFFICIENTS: [f64; 5] = [
    f64::from_bits(0x3fc5_5555_5555_553e),
    f64::from_bits(0xbf66_c16c_16be_bd93),
    f64::from_bits(0x3f11_566a_af25_de2c),
    f64::from_bits(0xbebb_bd41_c5d2_6bf1),
    f64::from_bits(0x3e66_3769_72be_a4d0),
];
/// Adding this to an integer `k` leaves the exponent field of `2^k` in the sum's lowest bits.
const EXPONENT_OFFSET: f64 = ((1u64 << 52) + 1023) as f64;

/// Replaces every value with its exponential.
pub(crate) fn exp_in_place(values: &mut [f64]) {
    #[cfg(target_arch = "x86_64")]
    {
        #[target_feature(enable = "avx512f")]
        fn avx512(values: &mut [f64]) {
            exp_all(values);
        }
        if is_x86_feature_detected!("avx512f") {
            // SAFETY: AVX-512F support was just detected.
            return unsafe { avx512(values) };
        }
    }
    crate::wide!(exp_all(values));
}

#[inline(always)]
fn exp_all(values: &mut [f64]) {
    let mut are_ordinary = true;
    for x in values.iter() {
        are_ordinary &= x.abs() < MAX_MAGNITUDE;
    }
    if are_ordinary {
        for x in values {
            *x = exp_ordinary(*x);
        }
    } else {
        for x in values {
            *x = libm::exp(*x);
        }
    }
}

/// Returns the exponential of a value whose magnitude is below [`MAX_MAGNITUDE`].
#[inline(always)]
fn exp_ordinary(x: f64) -> f64 {
    let nearest = (std::f64::consts::LOG2_E * x + 0.5f64.copysign(x)).trunc();
    let k = if x.abs() < HALF_LN_2 { 0.0 } else { nearest };
    let high = x - k * LN_2_HIGH;
    let low = k * LN_2_LOW;
    let r = high - low;
    let square = r * r;
    let [p1, p2, p3, p4, p5] = COEFFICIENTS;
    let c = r - square * (p1 + square * (p2 + square * (p3 + square * (p4 + square * p5))));
    let exp_r = 1.0 + (r * c / (2.0 - c) - low + high);
    let result = exp_r * f64::from_bits((k + EXPONENT_OFFSET).to_bits() << 52);
    if x.abs() < TINY { 1.0 + x } else { result }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::f64::consts::LN_2;

    #[test]
    fn exponentials_equal_those_of_libm_bit_for_bit() {
        // The neighbourhoods of the points at which either implementation changes its formula.
        let edges = [
            TINY,
            HALF_LN_2,
            0.5 * LN_2,
            1.5 * LN_2,
            2.5 * LN_2,
            707.9999,
        ]
        .into_iter()
        .chain([f64::from_bits(0x3ff0_a2b2 << 32)])
        .flat_map(|edge| (edge.to_bits() - 50..edge.to_bits() + 50).map(f64::from_bits));
        let linear = (0..200_000).map(|i| f64::from(i) * 0.003_539_7);
        let small = (0..100_000).map(|i| libm::exp2(f64::from(i) * -0.000_7));
        let both_signs = |x: f64| [x, -x];
        let ordinary: Vec<f64> = edges
            .chain(linear)
            .chain(small)
            .flat_map(both_signs)
            .collect();
        let extreme = [1.0, 708.0, 709.9, 745.0, 746.0, f64::INFINITY].map(both_signs);
        for inputs in [&ordinary[..], extreme.as_flattened()] {
            let mut outputs = [inputs.to_vec(), inputs.to_vec(), inputs.to_vec()];
            exp_in_place(&mut outputs[0]);
            crate::wide!(exp_all(&mut outputs[1]));
            exp_all(&mut outputs[2]);
            for (x, y) in outputs.iter().flat_map(|out| inputs.iter().zip(out)) {
                assert_eq!(y.to_bits(), libm::exp(*x).to_bits(), "exp({x:e})");
            }
        }
    }
}
