//! Tests packed arithmetic against the scalar field, including the extreme lane values, on every
//! instruction set that the CPU supports.

use super::*;
use obelysk_protocol::field::QM31;

/// Returns a pseudorandom element for index `i`, which is often 0 or p - 1.
fn element(i: usize) -> M31 {
    match i % 7 {
        0 => M31::from_u32_unchecked(0),
        3 => M31::from_u32_unchecked(P - 1),
        _ => M31::from_u32_unchecked((i as u32).wrapping_mul(2_654_435_761) % P),
    }
}

fn elements(from: usize) -> [M31; N_LANES] {
    std::array::from_fn(|i| element(from + i * i))
}

fn extension_elements(from: usize) -> [QM31; N_LANES] {
    std::array::from_fn(|i| {
        QM31::from_m31_array([0, 11, 23, 38].map(|k| element(from + 3 * i + k)))
    })
}

/// Defines tests that run on every supported instruction set.
macro_rules! on_all {
    ($($test:ident)*) => {$(
        #[test]
        fn $test() {
            for on in Registers::all() {
                vectorised!(on, U => each::$test::<U>());
            }
        }
    )*};
}

on_all! { base_arithmetic_matches_scalar extension_arithmetic_matches_scalar deinterleave_inverts_interleave lazy_reductions_match_scalar transpose_gathers_columns }

/// The test bodies, generic over the register type.
mod each {
    use super::*;

    pub(crate) fn base_arithmetic_matches_scalar<U: Unit>() {
        for from in 0..500 {
            let a = elements(from);
            let b = elements(3 * from + 1);
            // A lane may also represent 0 as p.
            let non_canonical: PackedM31<U> =
                bytemuck::cast(b.map(|v| if v.0 == 0 { P } else { v.0 }));
            for y in [PackedM31::from_array(b), non_canonical] {
                let x = PackedM31::<U>::from_array(a);
                let lanes = [x + y, x - y, y - x, x * y, y * x, -y].map(PackedM31::to_array);
                for i in 0..N_LANES {
                    let a = a[i];
                    let b = b[i];
                    assert_eq!(
                        lanes.map(|v| v[i]),
                        [a + b, a - b, b - a, a * b, b * a, -b],
                        "{a} {b}"
                    );
                }
            }
        }
    }

    pub(crate) fn extension_arithmetic_matches_scalar<U: Unit>() {
        for from in 0..500 {
            let a = extension_elements(from);
            let b = extension_elements(5 * from + 2);
            let c = elements(from);
            let x = PackedQM31::<U>::from_array(a);
            let y = PackedQM31::from_array(b);
            let z = PackedM31::from_array(c);
            let lanes = [x + y, x - y, x * y, x * z, x + z].map(|v| v.to_array());
            for i in 0..N_LANES {
                let a = a[i];
                let b = b[i];
                let c = c[i];
                assert_eq!(lanes.map(|v| v[i]), [a + b, a - b, a * b, a * c, a + c]);
            }
            assert_eq!((x * Multiplier::new(b[3])).to_array(), a.map(|a| a * b[3]));
            let mut sum = wide::WideSum::zero();
            sum.add_product(&x, &y);
            assert_eq!(
                sum.total(),
                (0..N_LANES).fold(QM31::default(), |sum, i| sum + a[i] * b[i])
            );
        }
    }

    pub(crate) fn lazy_reductions_match_scalar<U: Unit>() {
        // The largest lanes give the largest sums.
        let lane =
            |i: usize| [P, P - 1, P, 0, element(i).0][(i.wrapping_mul(0x9e37_79b1) >> 20) % 5];
        for from in 0..300 {
            let pack = |k: usize| -> PackedM31<U> {
                let lanes: [u32; N_LANES] = std::array::from_fn(|i| {
                    if from < 2 {
                        P - from as u32
                    } else {
                        lane((16 * from + k) * N_LANES + i)
                    }
                });
                bytemuck::cast(lanes)
            };
            let inputs: [_; 16] = std::array::from_fn(pack);
            let [a, b, c, d]: [PackedQM31<U>; 4] = bytemuck::cast(inputs);
            let mut out = a;
            out.set_sum_of_products([&a, &b], [&c, &d]);
            let [a, b, c, d] = [a, b, c, d].map(PackedQM31::to_array);
            assert_eq!(
                out.to_array(),
                std::array::from_fn(|i| a[i] * b[i] + c[i] * d[i])
            );
            for count in [0, 1, 2, 3, 4, 5, 12] {
                let terms: Vec<_> = a.into_iter().enumerate().take(count).collect();
                affine::AffineMap::new(b[0], &terms).write(&inputs, true, &mut out);
                let value = |i: usize| {
                    terms
                        .iter()
                        .fold(b[0], |sum, &(k, w)| sum + w * inputs[k].to_array()[i])
                };
                assert_eq!(out.to_array(), std::array::from_fn(value));
            }
        }
    }

    pub(crate) fn transpose_gathers_columns<U: Unit>() {
        for width in [4, 8, 16, 32, 64] {
            let values: Vec<M31> = (0..width * N_LANES).map(M31::from).collect();
            let from: Vec<_> = values.chunks(N_LANES).map(PackedM31::<U>::load).collect();
            let mut to = from.clone();
            U::transpose(&from, &mut to);
            for (column, pack) in to.iter().enumerate() {
                assert_eq!(
                    pack.to_array(),
                    std::array::from_fn(|row| values[row * width + column])
                );
            }
        }
    }

    pub(crate) fn deinterleave_inverts_interleave<U: Unit>() {
        let a = elements(1);
        let b = elements(400);
        let x = PackedM31::<U>::from_array(a);
        let y = PackedM31::from_array(b);
        let (low, high) = x.interleave(y);
        let mixed: Vec<M31> = a.into_iter().zip(b).flat_map(|(a, b)| [a, b]).collect();
        assert_eq!([low.to_array(), high.to_array()].concat(), mixed);
        let (even, odd) = low.deinterleave(high);
        assert_eq!((even.to_array(), odd.to_array()), (a, b));
    }
}

/// A portable register of sixteen words. It lets any machine test the generic code with one
/// register per pack, as on AVX-512.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
struct SixteenLanes([u32; 16]);

impl SixteenLanes {
    fn zip_with(self, o: Self, f: impl Fn(u32, u32) -> u32) -> Self {
        Self(std::array::from_fn(|i| f(self.0[i], o.0[i])))
    }

    /// Applies `f` to each pair of adjacent words and stores its 64-bit result in that pair.
    fn zip_pairs_with(self, o: Self, f: impl Fn([u32; 2], [u32; 2]) -> u64) -> Self {
        let pair = |v: &Self, i: usize| [v.0[i & !1], v.0[i | 1]];
        Self(std::array::from_fn(|i| {
            (f(pair(&self, i), pair(&o, i)) >> (32 * (i % 2))) as u32
        }))
    }
}

// Inlined, these would become sixteen scalar operations at every use, which take minutes to optimise.
impl Unit for SixteenLanes {
    const LANES: usize = 16;
    type Pack = Self;

    fn run<R>(f: impl FnOnce() -> R) -> R {
        f()
    }
    fn packs<const N: usize>(mut f: impl FnMut(usize) -> [Self; N]) -> [Self; N] {
        f(0)
    }
    fn at(pack: &Self, i: usize) -> Self {
        assert_eq!(i, 0);
        *pack
    }
    #[inline(never)]
    fn splat(v: u32) -> Self {
        Self([v; 16])
    }
    #[inline(never)]
    fn load(v: &[u32]) -> Self {
        Self(std::array::from_fn(|i| v[i]))
    }
    #[inline(never)]
    fn store(self, v: &mut [u32]) {
        v[..16].copy_from_slice(&self.0);
    }
    #[inline(never)]
    fn add(self, o: Self) -> Self {
        self.zip_with(o, u32::wrapping_add)
    }
    #[inline(never)]
    fn sub(self, o: Self) -> Self {
        self.zip_with(o, u32::wrapping_sub)
    }
    #[inline(never)]
    fn min(self, o: Self) -> Self {
        self.zip_with(o, u32::min)
    }
    #[inline(never)]
    fn xor(self, o: Self) -> Self {
        self.zip_with(o, |a, b| a ^ b)
    }
    #[inline(never)]
    fn halved(self) -> Self {
        self.zip_with(self, |a, _| a >> 1)
    }
    #[inline(never)]
    fn rotated<const R: i32, const L: i32>(self) -> Self {
        self.zip_with(self, |a, _| a.rotate_right(R.cast_unsigned()))
    }
    #[inline(never)]
    fn odd(self) -> Self {
        self.zip_pairs_with(self, |a, _| a[1].into())
    }
    #[inline(never)]
    fn products(self, o: Self) -> Self {
        self.zip_pairs_with(o, |a, b| u64::from(a[0]) * u64::from(b[0]))
    }
    #[inline(never)]
    fn add_wide(self, o: Self) -> Self {
        let joined = |v: [u32; 2]| u64::from(v[0]) | u64::from(v[1]) << 32;
        self.zip_pairs_with(o, |a, b| joined(a).wrapping_add(joined(b)))
    }
    #[inline(never)]
    fn high_words(self) -> Self {
        self.odd()
    }
    #[inline(never)]
    fn low_words(self) -> Self {
        self.zip_pairs_with(self, |a, _| a[0].into())
    }
    #[inline(never)]
    fn split(self, odd: Self) -> (Self, Self) {
        let gather = |k: usize| {
            Self(std::array::from_fn(|i| {
                if i % 2 == 0 {
                    self.0[i + k]
                } else {
                    odd.0[i - 1 + k]
                }
            }))
        };
        (gather(1), gather(0))
    }
    #[inline(never)]
    fn interleave(self, o: Self) -> (Self, Self) {
        let gather = |from: usize| {
            Self(std::array::from_fn(|i| {
                if i % 2 == 0 {
                    self.0[from + i / 2]
                } else {
                    o.0[from + i / 2]
                }
            }))
        };
        (gather(0), gather(8))
    }
    #[inline(never)]
    fn deinterleave(self, o: Self) -> (Self, Self) {
        let gather = |k: usize| {
            Self(std::array::from_fn(|i| {
                if i < 8 {
                    self.0[2 * i + k]
                } else {
                    o.0[2 * (i - 8) + k]
                }
            }))
        };
        (gather(0), gather(1))
    }
    #[inline(never)]
    fn repeat(v: &[u32], log: usize) -> Self {
        Self(std::array::from_fn(|i| v[i % (1 << log)]))
    }
}

#[test]
fn sixteen_lane_register_gives_the_same_results() {
    each::base_arithmetic_matches_scalar::<SixteenLanes>();
    each::extension_arithmetic_matches_scalar::<SixteenLanes>();
    each::deinterleave_inverts_interleave::<SixteenLanes>();
    each::lazy_reductions_match_scalar::<SixteenLanes>();
    each::transpose_gathers_columns::<SixteenLanes>();
    for log in fft::MIN_LOG as usize..19 {
        let twiddles: Vec<Vec<u32>> = (0..log)
            .map(|k| {
                (0..1usize << (log - 1 - k))
                    .map(|i| 2 * element(5 * i + k).0)
                    .collect()
            })
            .collect();
        let twiddles: Vec<&[u32]> = twiddles.iter().map(Vec::as_slice).collect();
        let from: Vec<PackedM31> = (0..1usize << (log - 4))
            .map(|i| PackedM31::from_array(elements(i)))
            .collect();
        let mut plain = from.clone();
        let mut wide = from.clone();
        fft::transform::<Plain>(&from, &mut plain, &twiddles, fft::PositionFilter(None));
        fft::transform::<SixteenLanes>(
            cast_packs(&from),
            cast_packs_mut(&mut wide),
            &twiddles,
            fft::PositionFilter(None),
        );
        assert!(
            plain
                .iter()
                .zip(&wide)
                .all(|(a, b)| a.to_array() == b.to_array()),
            "2^{log}"
        );
        let positions = [1, (1 << log) / 3, (1 << log) - 1];
        wide.clone_from(&from);
        fft::transform::<SixteenLanes>(
            cast_packs(&from),
            cast_packs_mut(&mut wide),
            &twiddles,
            fft::PositionFilter(Some(&positions)),
        );
        let symbols = |packs: &[PackedM31]| positions.map(|i| packs[i / 16].to_array()[i % 16]);
        assert_eq!(symbols(&wide), symbols(&plain), "2^{log}");
    }
    let block: [blake2s::Word; 16] = std::array::from_fn(|k| elements(k).map(|v| v.0));
    let mut states = [[[7u32; 16]; 8]; 2];
    blake2s::compress::<Plain>(&mut states[0], &block, 64, true);
    blake2s::compress::<SixteenLanes>(&mut states[1], &block, 64, true);
    assert_eq!(states[0], states[1]);
}

/// Adds rows of two packs, which are fewer than four registers of sixteen lanes.
#[inline(always)]
fn check_weighted_rows<U: Unit>() {
    let largest = M31::from_u32_unchecked(P - 1);
    // The first pack has the largest lanes.
    let rows: Vec<_> = (0..12)
        .map(|j| {
            [
                bytemuck::cast([P; N_LANES]),
                PackedM31::<U>::from_array(elements(j)),
            ]
        })
        .collect();
    let weights: Vec<M31> = (0..12)
        .map(|j| {
            if j < 8 {
                largest
            } else {
                M31::from_u32_unchecked(j)
            }
        })
        .collect();
    let mut sums = [PackedM31::<U>::broadcast(largest); 2];
    wide::add_rows(&rows, &weights, largest, &mut sums);
    for (pack, sum) in sums.into_iter().enumerate() {
        for (lane, actual) in sum.to_array().into_iter().enumerate() {
            let terms = rows
                .iter()
                .zip(&weights)
                .map(|(row, &weight)| weight * row[pack].to_array()[lane]);
            assert_eq!(
                actual,
                terms.fold(largest, |sum, term| sum + largest * term)
            );
        }
    }
}

#[test]
fn weighted_rows_match_scalar() {
    check_weighted_rows::<SixteenLanes>();
    for registers in Registers::all() {
        vectorised!(registers, U => check_weighted_rows::<U>());
    }
}
