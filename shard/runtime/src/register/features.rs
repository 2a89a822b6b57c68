//! Decides what happens to a model whose int16 form needs layer features, which format 2 cannot
//! describe.

use super::{RegisterOptions, Suite};
use crate::earlier_formats::purposes;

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
        match options.suite {
            Suite::Blake2s => Self::Use,
            Suite::Poseidon252 => purposes::contract_features(options),
        }
    }
}
