//! Decides what happens to a model whose int16 form needs layer features, which neither format 2
//! nor the contract supports.

use super::{Format, Suite};
use crate::Error;
use crate::error::RegistrationError;
use obelysk_model::steps::Plan;

/// How a registration treats layer features.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum FeaturePolicy {
    /// They are used.
    #[default]
    Use,
    /// Int8 weights are preferred to them, because the name is registered with those.
    KeepInt8,
    /// They are refused, because a contract must verify the proofs.
    ForContract,
}

impl FeaturePolicy {
    /// Returns the policy for a new name.
    pub fn for_suite(suite: Suite) -> Self {
        match suite {
            Suite::Blake2s => Self::Use,
            Suite::Poseidon252 => Self::ForContract,
        }
    }

    /// Refuses a model that has `feature`, if this policy or the format rules it out.
    pub fn check(self, feature: Option<&'static str>, format: Format) -> Result<(), Error> {
        match feature {
            Some(feature) if self == Self::ForContract => {
                Err(RegistrationError::FeatureInContract(feature).into())
            }
            Some(feature) if format == Format::V2 => {
                Err(RegistrationError::FeatureInFormat2(feature).into())
            }
            _ => Ok(()),
        }
    }

    /// Returns whether the model gets int8 weights when the user has chosen no precision.
    pub(super) fn prefers_int8(self, plan: &Plan, format: Format) -> bool {
        plan.first_feature().is_some()
            && (self != Self::Use || format == Format::V2)
            && plan.config().quantisable().is_ok()
    }
}
