//! Decides whether an int16 decoder may get layer features that it does not need.

use super::{RegisterOptions, Suite};
use crate::ungrouped::purposes;

/// How a registration treats layer features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FeaturePolicy {
    /// They are used.
    #[default]
    Use,
    /// They are used only if needed or requested, because they cost gas.
    ForContract,
}

impl FeaturePolicy {
    /// Returns the policy for a new name.
    pub(crate) fn for_options(options: &RegisterOptions) -> Self {
        match options.suite {
            Suite::Blake2s => Self::Use,
            Suite::Poseidon252 => purposes::contract_features(options),
        }
    }
}
