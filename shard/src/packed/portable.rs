//! Implements the SIMD register operations in plain Rust. It uses four lanes, so that compilers can
//! auto-vectorise the operations to 128-bit registers.

use super::Unit;

/// A portable register of four 32-bit words.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(16))]
pub struct Plain([u32; 4]);

/// Sixteen 32-bit words, aligned so that they can be cast to any other register type.
#[derive(Clone, Copy, Debug)]
#[repr(C, align(64))]
pub struct Pack([Plain; 4]);

/// Joins adjacent 32-bit words into 64-bit lanes, low word first.
#[inline(always)]
fn join_words(v: [u32; 4]) -> [u64; 2] {
    [
        u64::from(v[0]) | u64::from(v[1]) << 32,
        u64::from(v[2]) | u64::from(v[3]) << 32,
    ]
}

/// Splits 64-bit lanes into 32-bit words, low word first.
#[inline(always)]
fn split_words(v: [u64; 2]) -> Plain {
    Plain([
        v[0] as u32,
        (v[0] >> 32) as u32,
        v[1] as u32,
        (v[1] >> 32) as u32,
    ])
}

impl Plain {
    #[inline(always)]
    fn zip_with(self, o: Self, f: impl Fn(u32, u32) -> u32) -> Self {
        let a = self.0;
        let b = o.0;
        Self([f(a[0], b[0]), f(a[1], b[1]), f(a[2], b[2]), f(a[3], b[3])])
    }
}

impl Unit for Plain {
    const LANES: usize = 4;

    type Pack = Pack;

    #[inline(always)]
    fn run<R>(f: impl FnOnce() -> R) -> R {
        f()
    }

    /// Not inlined: without wide registers, a multiplication takes hundreds of instructions, and
    /// inlining it would make the kernels take minutes to compile.
    #[inline(never)]
    fn shared<R>(f: impl FnOnce() -> R) -> R {
        f()
    }

    #[inline(always)]
    fn packs<const N: usize>(mut f: impl FnMut(usize) -> [Self; N]) -> [Self::Pack; N] {
        let four = [f(0), f(1), f(2), f(3)];
        let mut out = [Pack([four[0][0]; 4]); N];
        for (k, out) in out.iter_mut().enumerate() {
            *out = Pack([four[0][k], four[1][k], four[2][k], four[3][k]]);
        }
        out
    }

    #[inline(always)]
    fn at(pack: &Pack, i: usize) -> Self {
        pack.0[i]
    }

    #[inline(always)]
    fn splat(v: u32) -> Self {
        Self([v; 4])
    }

    #[inline(always)]
    fn load(v: &[u32]) -> Self {
        Self([v[0], v[1], v[2], v[3]])
    }

    #[inline(always)]
    fn store(self, v: &mut [u32]) {
        v[..4].copy_from_slice(&self.0);
    }

    #[inline(always)]
    fn add(self, o: Self) -> Self {
        self.zip_with(o, u32::wrapping_add)
    }

    #[inline(always)]
    fn sub(self, o: Self) -> Self {
        self.zip_with(o, u32::wrapping_sub)
    }

    #[inline(always)]
    fn min(self, o: Self) -> Self {
        self.zip_with(o, u32::min)
    }

    #[inline(always)]
    fn xor(self, o: Self) -> Self {
        self.zip_with(o, |a, b| a ^ b)
    }

    #[inline(always)]
    fn halved(self) -> Self {
        self.zip_with(self, |v, _| v >> 1)
    }

    #[inline(always)]
    fn rotated<const R: i32, const L: i32>(self) -> Self {
        self.zip_with(self, |v, _| v.rotate_right(R.cast_unsigned()))
    }

    #[inline(always)]
    fn odd(self) -> Self {
        Self([self.0[1], 0, self.0[3], 0])
    }

    #[inline(always)]
    fn products(self, o: Self) -> Self {
        let a = self.0;
        let b = o.0;
        split_words([
            u64::from(a[0]) * u64::from(b[0]),
            u64::from(a[2]) * u64::from(b[2]),
        ])
    }

    #[inline(always)]
    fn add_wide(self, o: Self) -> Self {
        let a = join_words(self.0);
        let b = join_words(o.0);
        split_words([a[0].wrapping_add(b[0]), a[1].wrapping_add(b[1])])
    }

    #[inline(always)]
    fn high_words(self) -> Self {
        self.odd()
    }

    #[inline(always)]
    fn low_words(self) -> Self {
        Self([self.0[0], 0, self.0[2], 0])
    }

    #[inline(always)]
    fn split(self, odd: Self) -> (Self, Self) {
        let e = self.0;
        let o = odd.0;
        (
            Self([e[1], o[1], e[3], o[3]]),
            Self([e[0], o[0], e[2], o[2]]),
        )
    }

    #[inline(always)]
    fn interleave(self, o: Self) -> (Self, Self) {
        let a = self.0;
        let b = o.0;
        (
            Self([a[0], b[0], a[1], b[1]]),
            Self([a[2], b[2], a[3], b[3]]),
        )
    }

    #[inline(always)]
    fn deinterleave(self, o: Self) -> (Self, Self) {
        let a = self.0;
        let b = o.0;
        (
            Self([a[0], a[2], b[0], b[2]]),
            Self([a[1], a[3], b[1], b[3]]),
        )
    }

    #[inline(always)]
    fn repeat(v: &[u32], log: usize) -> Self {
        let v = &v[..1 << log];
        let at = |i: usize| v[i % v.len()];
        Self([at(0), at(1), at(2), at(3)])
    }
}
