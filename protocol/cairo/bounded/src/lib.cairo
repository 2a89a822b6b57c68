//! The core library's bounded integers, which later editions keep to themselves, and loops that count.
//!
//! Only audited libfuncs come from here: `bounded_int_*`, `upcast` and `downcast`. Casts and loops are spelled out because core libraries differ in the
//! code that they make of them, and class hashes must not.

pub use core::internal::bounded_int::{
    AddHelper, BoundedInt, ConstrainHelper, DivRemHelper, MulHelper, SubHelper, UnitInt, add, constrain, div_rem, is_zero, mul, sub,
};
use core::ops::range::RangeIterator;

/// The same number in a type that holds all values of its own.
pub extern fn upcast<Narrow, Wide>(value: Narrow) -> Wide nopanic;

/// The same number in a narrower type, if it fits.
pub extern fn downcast<Wide, Narrow>(value: Wide) -> Option<Narrow> implicits(core::RangeCheck) nopanic;

/// The numbers from `first` on that are below `bound`, for `while let Some(i) = numbers.step()`.
pub fn range(first: u32, bound: u32) -> RangeIterator<u32> {
    RangeIterator { cur: first, end: bound }
}

#[generate_trait]
pub impl Counter of Counting {
    /// Takes the least number that is left.
    fn step(ref self: RangeIterator<u32>) -> Option<u32> {
        if self.cur < self.end {
            let least = self.cur;
            self.cur = least + 1;
            Option::Some(least)
        } else {
            Option::None
        }
    }
}
