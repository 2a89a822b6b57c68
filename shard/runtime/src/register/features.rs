//! Decides what happens to a model whose int16 form needs layer features, which format 2 cannot
//! describe.

use super::purpose::Purpose;
use super::{Format, RegisterOptions, Suite, Trees};
use obelysk_model::steps::Plan;

/// How a registration treats layer features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FeaturePolicy {
    /// They are used.
    #[default]
    Use,
    /// Int8 weights are preferred to them, because the name is registered with those.
    KeepInt8,
    /// They are used only if needed or requested, so that earlier releases' ids stay.
    ForContract,
}

impl FeaturePolicy {
    /// Returns the policy for a new name.
    pub fn for_options(options: &RegisterOptions) -> Self {
        let has_groups = options.trees == Some(Trees::Groups);
        match options.suite {
            Suite::Blake2s => Self::Use,
            Suite::Poseidon252 if has_groups && options.is_for(Purpose::Starknet) => Self::Use,
            Suite::Poseidon252 => Self::ForContract,
        }
    }

    /// Returns whether the model gets int8 weights when the user has chosen no precision.
    pub(super) fn prefers_int8(self, plan: &Plan, format: Format) -> bool {
        plan.first_feature().is_some()
            && (self != Self::Use || format == Format::V2)
            && plan.config().quantisable().is_ok()
    }
}
