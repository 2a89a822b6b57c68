//! Applies each step of a computation to several independent registers before the next step.
//!
//! A modular reduction is one long chain of dependent instructions. The compiler keeps the order of
//! the source, and a CPU looks ahead too little to overlap such chains by itself.

use super::Unit;
use obelysk_protocol::field::P;

/// `lockstep!(i => work)` returns the results of `work` for `i` from 0 to 3. Unlike a loop, it is
/// always unrolled.
macro_rules! lockstep {
    ($i:ident => $work:expr) => {
        $crate::packed::lockstep::lockstep!($i => $work; 0 1 2 3)
    };
    ($i:ident => $work:expr; $($index:literal)*) => {
        [$({
            let $i: usize = $index;
            $work
        }),*]
    };
}
pub(crate) use lockstep;

/// Subtracts p from every lane that is at least p.
#[inline(always)]
pub(super) fn reduced<U: Unit>(v: [U; 4]) -> [U; 4] {
    let lowered = lockstep!(k => v[k].sub(U::splat(P)));
    lockstep!(k => v[k].min(lowered[k]))
}

/// Returns `a + b` mod p.
#[inline(always)]
pub(super) fn sums<U: Unit>(a: [U; 4], b: [U; 4]) -> [U; 4] {
    reduced(lockstep!(k => a[k].add(b[k])))
}

/// Returns `a - b` mod p.
#[inline(always)]
pub(super) fn differences<U: Unit>(a: [U; 4], b: [U; 4]) -> [U; 4] {
    let wrapped = lockstep!(k => a[k].sub(b[k]));
    let raised = lockstep!(k => wrapped[k].add(U::splat(P)));
    lockstep!(k => wrapped[k].min(raised[k]))
}

/// Reduces the 64-bit sums of the even and odd lanes and merges them into registers of field
/// elements. The sums must be below `2^64 - 2^32 - 1`.
#[inline(always)]
pub(super) fn reduce_wide<U: Unit>(even: [U; 4], odd: [U; 4]) -> [U; 4] {
    // 2^32 is 2 mod p.
    let words = lockstep!(k => even[k].split(odd[k]));
    let high = reduced(lockstep!(k => words[k].0));
    let low = reduced(lockstep!(k => words[k].1));
    in_order(sums(sums(high, low), high))
}

/// Like [`reduce_wide`], for sums that are twice the wanted values.
#[inline(always)]
pub(super) fn reduce_doubled<U: Unit>(even: [U; 4], odd: [U; 4]) -> [U; 4] {
    let words = lockstep!(k => even[k].split(odd[k]));
    in_order(sums(
        reduced(lockstep!(k => words[k].0)),
        lockstep!(k => words[k].1.halved()),
    ))
}

/// Applies [`Unit::in_order`].
#[inline(always)]
pub(super) fn in_order<U: Unit>(v: [U; 4]) -> [U; 4] {
    lockstep!(k => v[k].in_order())
}
