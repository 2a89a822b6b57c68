//! Proves the weighted sum of values in fine attention (`docs/specification/layer-features.md`).
//!
//! The weights sum to 2^20, so `S = sum p v` has 36 bits, and the field holds only its residue. Each
//! value is therefore split as `v = 32 v' + r`, with r in `[0, 32)`. The *coarse sum* `A = sum p v'`
//! fits the field, and so does `S - 32 A = sum p r`. With the *carry* `C = floor(sum p r / 32)`, the
//! result `A + C = floor(S / 32)` has the unit and the range of a standard layer's sum.

use super::super::builder::{Builder, Window};
use super::super::expr::Expr;
use super::super::segment::Factor;
use super::mix::SUM_WINDOW;
use super::softmax::{FINE_BITS, MASS_LOG};

/// Number of bits of the carry's low limb. Its high limb has [`FINE_BITS`].
pub const CARRY_LOW_BITS: usize = MASS_LOG;
/// The unit of a coarse value.
const UNIT: i64 = 1 << FINE_BITS;
/// The most that a row's weights sum to, and one more than the largest carry.
const MASS: i64 = UNIT << MASS_LOG;
/// The range of a 16-bit value without its low bits.
const COARSE_WINDOW: Window = (-(1 << 15) / UNIT, (1 << 15) / UNIT - 1);

/// The products of a sum: each one's number of summed variables, and its factors.
pub(super) type Products = Vec<(usize, Vec<Factor>)>;

/// Adds the column `floor(v / 32)` for a column of 16-bit values.
pub(super) fn coarse_values(builder: &mut Builder, name: &str, values: u32) -> u32 {
    let log_size = builder.circuit().columns[values as usize].log_size;
    let coarse = builder.bound_column(name, log_size, COARSE_WINDOW);
    let remainder = Expr::weighted([(values, 1), (coarse, -UNIT)]);
    // The two lookups leave 2^16 residues, so they also bound the cells of an inherited page.
    let range = builder.range_table(FINE_BITS);
    builder.lookup(range, vec![remainder], log_size, false);
    coarse
}

/// Returns `floor(S / 32)`, which lies in [`SUM_WINDOW`]. The products are those of the weights with
/// the values, and with their coarse columns.
pub(super) fn weighted_sum(
    builder: &mut Builder,
    name: &str,
    [whole, coarse]: [Products; 2],
    log_size: usize,
) -> Expr {
    let whole_window = (SUM_WINDOW.0 * UNIT, SUM_WINDOW.1 * UNIT);
    let whole = builder.sum(&format!("{name}.sum"), whole, log_size, whole_window);
    let coarse = builder.sum(&format!("{name}.coarse"), coarse, log_size, SUM_WINDOW);
    let mut add_limb = |limb: usize, bits: usize| {
        builder.bound_column(
            &format!("{name}.carry.{limb}"),
            log_size,
            (0, (1 << bits) - 1),
        )
    };
    let low = add_limb(0, CARRY_LOW_BITS);
    let high = add_limb(1, FINE_BITS);
    let sum = coarse + Expr::weighted([(low, 1), (high, 1 << CARRY_LOW_BITS)]);
    // Over the integers, `S - 32 (A + C)` is `sum p r - 32 C`, whose terms are below 2^25.
    let window = (-UNIT * (MASS - 1), (UNIT - 1) * MASS);
    let range = builder.range_table(FINE_BITS);
    builder.lookup_over_integers(
        &format!("{name}.carry.rest"),
        range,
        vec![whole - sum.clone().scale(UNIT)],
        log_size,
        None,
        &[Some(window)],
    );
    sum
}
