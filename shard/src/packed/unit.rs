//! Defines [`Unit`], the SIMD register operations that packed field arithmetic needs from each
//! instruction set.

use super::lockstep::lockstep;
use super::{PackedM31, reduced};
use std::fmt::Debug;

/// A SIMD register of [`Self::LANES`] 32-bit words.
///
/// Every method must be inlined into the function that enables the target features; otherwise each
/// single instruction would cost a function call. Code that is generic over `Unit` is therefore
/// `#[inline(always)]`, or does its work inside [`Self::run`], closures included.
pub trait Unit: Copy + Debug + Send + Sync + 'static {
    /// Number of words in a register: a power of two, at most sixteen.
    const LANES: usize;
    /// log2 of [`Self::LANES`].
    const LOG: usize = Self::LANES.trailing_zeros() as usize;
    /// Whether the CPU has only sixteen such registers, of which two make a pack.
    const HAS_FEW_REGISTERS: bool = false;
    /// The registers that hold sixteen words. The memory layout is the same for every instruction
    /// set.
    type Pack: Copy + Debug + Send + Sync + 'static;

    /// Runs `f` with the target features enabled. Only [`super::vectorised`] may make the outermost
    /// call, because it has checked that the CPU supports them.
    fn run<R>(f: impl FnOnce() -> R) -> R;

    /// Runs an operation on packs that many loops use. It is inlined, except on rarely used targets
    /// where the inlined code would be large.
    #[inline(always)]
    fn shared<R>(f: impl FnOnce() -> R) -> R {
        f()
    }

    /// Builds `N` packs; `f(i)` returns register `i` of each pack.
    fn packs<const N: usize>(f: impl FnMut(usize) -> [Self; N]) -> [Self::Pack; N];
    /// Returns register `i` of a pack.
    fn at(pack: &Self::Pack, i: usize) -> Self;

    /// Hints that the cache line at `address` will be read soon. Any address is allowed.
    #[inline(always)]
    fn prefetch<T>(_address: *const T) {}

    /// Fills every lane with `v`.
    fn splat(v: u32) -> Self;
    /// Loads the first [`Self::LANES`] words of a slice.
    fn load(v: &[u32]) -> Self;
    fn store(self, v: &mut [u32]);
    /// Adds lane by lane, wrapping at 2^32.
    fn add(self, o: Self) -> Self;
    /// Subtracts lane by lane, wrapping at 2^32.
    fn sub(self, o: Self) -> Self;
    /// Returns the unsigned minimum of each lane.
    fn min(self, o: Self) -> Self;
    fn xor(self, o: Self) -> Self;
    /// Shifts each word right by one bit.
    fn halved(self) -> Self;
    /// Rotates each word right by `R` bits; `R` must equal `32 - L`.
    fn rotated<const R: i32, const L: i32>(self) -> Self;
    /// Moves the odd words into the even lanes and leaves the odd lanes unspecified. If it suits
    /// the instruction set better, the upper half of the register counts as odd and the lower half
    /// as even, here and in [`Self::products`] and [`Self::split`].
    fn odd(self) -> Self;
    /// Returns [`Self::odd`] of a register that is in memory, where the load can do the shuffle.
    #[inline(always)]
    fn load_odd(&self) -> Self {
        self.odd()
    }
    /// Multiplies the even words into 64-bit products.
    fn products(self, o: Self) -> Self;
    /// Adds 64-bit lanes.
    fn add_wide(self, o: Self) -> Self;
    /// Replaces each 64-bit lane with its high word.
    fn high_words(self) -> Self;
    /// Replaces each 64-bit lane with its low word.
    fn low_words(self) -> Self;
    /// Splits 64-bit lanes into high and low words. The words of `odd` belong in the odd lanes, but
    /// get there only through [`Self::in_order`].
    fn split(self, odd: Self) -> (Self, Self);
    /// Puts the lanes of a value that was computed from [`Self::split`] in order.
    #[inline(always)]
    fn in_order(self) -> Self {
        self
    }

    /// Prepares a factor for [`Self::times`] by doubling it, so that the high word of a product
    /// holds the bits above the lowest 31.
    #[inline(always)]
    fn factor(self) -> Self {
        self.add(self)
    }
    /// Like [`Self::factor`], for an input that is already doubled.
    #[inline(always)]
    fn factor_from_twice(self) -> Self {
        self
    }
    /// Multiplies modulo `p = 2^31 - 1`; inputs and results are at most p. The second factor is
    /// passed as the result of [`Self::factor`] and [`Self::odd`] of that result.
    #[inline(always)]
    fn times(self, [even, odd]: [Self; 2]) -> Self {
        let (high, low) = self.products(even).split(self.odd().products(odd));
        reduced(high.add(low.halved())).in_order()
    }

    /// Like [`Self::times`], for a register that is in memory.
    #[inline(always)]
    fn load_times(&self, factor: [Self; 2]) -> Self {
        self.times(factor)
    }

    /// Applies [`Self::times`] to four registers.
    #[inline(always)]
    fn times_four(v: [Self; 4], factors: [[Self; 2]; 4]) -> [Self; 4] {
        lockstep!(k => v[k].times(factors[k]))
    }

    /// Interleaves two registers as `a0 b0 a1 b1 …`.
    fn interleave(self, o: Self) -> (Self, Self);
    /// Separates the words of two registers into even and odd words.
    fn deinterleave(self, o: Self) -> (Self, Self);
    /// Reads `from` as sixteen rows, and writes each column to one pack of `to`. Both have the same
    /// number of packs, a power of two and at least 4.
    #[inline(always)]
    fn transpose(from: &[PackedM31<Self>], to: &mut [PackedM31<Self>]) {
        // Each pass exchanges the lowest bit of the lane with the next bit of the pack's index.
        for (to, [a, b]) in to.as_chunks_mut::<2>().0.iter_mut().zip(from.as_chunks().0) {
            *to = a.deinterleave(*b).into();
        }
        for bit in 1..to.len().ilog2() {
            for block in to.chunks_exact_mut(2 << bit) {
                let (low, high) = block.split_at_mut(1 << bit);
                for (a, b) in low.iter_mut().zip(high) {
                    (*a, *b) = a.deinterleave(*b);
                }
            }
        }
    }
    /// Fills a register by repeating the first `2^log` words of a slice.
    fn repeat(v: &[u32], log: usize) -> Self;
}
