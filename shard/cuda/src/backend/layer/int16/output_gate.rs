//! Projects the output of attention, or of the delta rule, through any output gate.

use super::{Cells, Int16Pass};
use crate::device::Device;
use obelysk_protocol::circuit::descriptor::{FeatureMatrix, Int16Layer};

/// Number of bits in the low limb of a mix that a gate reads.
const GATED_LOW_BITS: u8 = 8;

impl<D: Device> Int16Pass<'_, '_, D> {
    /// Returns the accumulators of the output projection of `mixed`. `normed` has all rows of the text.
    pub(super) fn project_output(
        &mut self,
        spec: &Int16Layer,
        mixed: Cells<D>,
        normed: &Cells<D>,
    ) -> Option<Cells<D>> {
        let low = spec.o.low;
        if !spec.has_output_gate() {
            self.write_two_limbs(&mixed, "mix", low)?;
            return self.multiply_next(1, &mixed, 2, low);
        }
        let normed = self.select_rows(normed);
        let acc = self.multiply_feature(FeatureMatrix::OutputGate, &normed, 1, 0)?;
        let gate = self.finish_projection("gate", &acc, &[])?;
        let gated = self.apply_gate(spec, &gate, Some(&mixed), low)?;
        if spec.features.delta_rule.is_some() {
            return self.multiply_feature(FeatureMatrix::DeltaOutput, &gated, 2, low);
        }
        self.write_two_limbs(&mixed, "mix", GATED_LOW_BITS)?;
        self.multiply_next(1, &gated, 2, low)
    }
}
