//! Rounds attention's weighted sum of values to the *mix*, the input of the output projection.
//!
//! With f fractional bits, `m = floor((sum + 2^(14-f)) / 2^(15-f))` has `16 + f` bits and is never
//! clipped. The mix and its remainder cover `[-2^30, 2^30)`, in which only the two ends are
//! congruent mod p. The sum plus the rounding constant reaches neither, so the mix is unique.

use super::super::builder::{Builder, Window};
use super::super::descriptor::Int16Layer;
use super::super::expr::Expr;
use super::residual::byte_pair_table;
use super::softmax::MASS_LOG;

/// log2 of the bound on a weighted sum. The weights are non-negative and sum to at most 2^15, and
/// values lie in `[-2^15, 2^15)`.
const SUM_LOG: usize = 30;
/// The range of a weighted sum.
pub(super) const SUM_WINDOW: Window = (-(1 << SUM_LOG), (1 << SUM_LOG) - (1 << MASS_LOG));

/// The rounding of a layer's mix, and its split into two limbs.
#[derive(Clone, Copy)]
pub(super) struct MixFormat {
    /// Number of bits that are rounded off the sum.
    shift: usize,
    /// Number of bits of the unsigned low limb. It is 8 if the mix has no fractional bits.
    low_bits: usize,
}

impl MixFormat {
    pub(crate) fn new(layer: &Int16Layer) -> Self {
        Self {
            shift: layer.features.mix_shift().into(),
            // Behind an output gate, `o` reads other limbs.
            low_bits: if layer.has_output_gate() {
                8
            } else {
                layer.o.low.into()
            },
        }
    }

    /// Returns the mix that two limbs stand for.
    pub(crate) fn value(self, low: u32, high: u32) -> Expr {
        Expr::weighted([(low, 1), (high, 1 << self.low_bits)])
    }

    /// Rounds `sum`, which lies in [`SUM_WINDOW`], and returns the columns of the two limbs.
    pub(crate) fn round(
        self,
        builder: &mut Builder,
        name: &str,
        sum: Expr,
        log_size: usize,
    ) -> [u32; 2] {
        let [low, high] = self.add_limbs(builder, name, log_size);
        let unit = 1i64 << self.shift;
        let remainder = sum + Expr::constant(unit / 2)
            - Expr::weighted([(low, unit), (high, unit << self.low_bits)]);
        // The limbs put `unit * mix` in `[-2^30, 2^30 - unit]`.
        let window = (
            SUM_WINDOW.0 + unit / 2 - ((1 << SUM_LOG) - unit),
            SUM_WINDOW.1 + unit / 2 + (1 << SUM_LOG),
        );
        let range = builder.range_table(self.shift);
        builder.lookup_over_integers(
            &format!("{name}.rest"),
            range,
            vec![remainder],
            log_size,
            None,
            &[Some(window)],
        );
        [low, high]
    }

    /// Adds the limbs with their range checks. The two bytes of a 16-bit mix share one lookup.
    fn add_limbs(self, builder: &mut Builder, name: &str, log_size: usize) -> [u32; 2] {
        let [low, high] = [0, 1].map(|limb| builder.column(&format!("{name}.{limb}"), log_size));
        if self.shift == MASS_LOG {
            let byte_pairs = byte_pair_table(builder);
            builder.lookup_over_integers(
                name,
                byte_pairs,
                vec![Expr::col(low), Expr::col(high) + Expr::constant(128)],
                log_size,
                None,
                &[None, Some((0, 255))],
            );
            builder.assume_window(high, (-128, 127));
        } else {
            let bound = 1i64 << (SUM_LOG - self.shift - self.low_bits);
            builder.bind(low, (0, (1 << self.low_bits) - 1));
            builder.bind(high, (-bound, bound - 1));
        }
        [low, high]
    }
}
