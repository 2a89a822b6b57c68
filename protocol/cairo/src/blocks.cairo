//! Evaluates the multilinear extension of a concatenation of blocks at a point z. Each block has
//! `2^n` entries, and its own extension at `z[..n]` is known.
//!
//! The result is `sum_i eq(offset_i >> n_i, z[n_i..]) v_i`, with entries beyond the last block
//! taken as zero. It costs one multiplication per block, because two sibling blocks are merged as
//! soon as both are present. Blocks that do not start at a multiple of their size, or that extend
//! beyond the hypercube of z, are rejected.
//!
//! In the formula, block `i` starts at `offset_i`, has `2^n_i` entries and has the known value
//! `v_i`.

use crate::field::{QM31, zero};
use crate::field::kernel::{line, not_step};
use crate::transcript::power;

/// A left block whose right sibling has not been pushed yet. Larger pending blocks are below it on
/// the stack.
#[derive(Copy, Drop)]
struct Pending {
    level: u32,
    value: QM31,
    next: Nullable<Pending>,
}

/// The blocks pushed so far.
#[derive(Copy, Drop)]
pub struct Blocks {
    z: Span<QM31>,
    top: Nullable<Pending>,
}

/// Returns an empty sequence of blocks, to be evaluated at `z`.
pub fn new(z: Span<QM31>) -> Blocks {
    Blocks { z, top: Default::default() }
}

/// Returns a sequence that begins with `count` zeros.
pub fn after_zeros(z: Span<QM31>, mut count: u32) -> Blocks {
    let (mut blocks, mut level) = (new(z), z.len());
    while count != 0 {
        level -= 1;
        let size = power(level);
        if count >= size {
            blocks.push(level, zero());
            count -= size;
        }
    }
    blocks
}

#[generate_trait]
pub impl BlocksImpl of BlocksTrait {
    /// Appends a block of `2^level` entries whose extension has the given value.
    #[inline(never)]
    fn push(ref self: Blocks, level: u32, value: QM31) {
        let (mut level, mut value) = (level, value);
        assert(level <= self.z.len(), 'block above the point');
        while !self.top.is_null() {
            let left = self.top.deref();
            if left.level != level {
                // After a smaller pending block, this block would not start at a multiple of its
                // size.
                assert(level < left.level, 'order of blocks');
                break;
            }
            // `line(a, b, t)` is `a + t (b - a)`.
            value = line(left.value, value, *self.z.at(level));
            level += 1;
            self.top = left.next;
        }
        self.top = NullableTrait::new(Pending { level, value, next: self.top });
    }

    /// Returns the extension at z of all the blocks pushed so far.
    #[inline(never)]
    fn value(self: Blocks) -> QM31 {
        if self.top.is_null() {
            return zero();
        }
        let Pending { mut level, mut value, mut next } = self.top.deref();
        while level != self.z.len() {
            let t = *self.z.at(level);
            if !next.is_null() && next.deref().level == level {
                let left = next.deref();
                value = line(left.value, value, t);
                next = left.next;
            } else {
                // The right sibling is all zeros, so multiply by `1 - t`.
                value = not_step(value, t);
            }
            level += 1;
        }
        assert(next.is_null(), 'blocks beyond the point');
        value
    }
}
