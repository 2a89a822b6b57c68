//! Defines the registration formats available to an int16 decoder with public weights. All other
//! models use format 2.

use crate::Error;
use crate::error::RegistrationError;
use obelysk_protocol::circuit::descriptor::{Descriptor, Sections};
use obelysk_protocol::circuit::encode;
use serde::{Deserialize, Serialize};

/// A version of the descriptor encoding. It determines which sections (optional parts of a
/// descriptor) are written.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Format {
    /// A prompt is guaranteed a unique answer only if the weights have been checked.
    V2,
    /// A prompt is guaranteed a unique answer, regardless of the weights.
    #[default]
    V3,
}

impl Format {
    /// Refuses a model that has a layer feature, if this format cannot describe it.
    pub fn check_feature(self, feature: Option<&'static str>) -> Result<(), Error> {
        match feature {
            Some(feature) if self == Self::V2 => {
                Err(RegistrationError::FeatureInFormat2(feature).into())
            }
            _ => Ok(()),
        }
    }

    /// Returns the format of a descriptor.
    pub fn of(descriptor: &Descriptor) -> Self {
        if encode::version(descriptor) < 3 {
            Self::V2
        } else {
            Self::V3
        }
    }

    /// Returns the descriptor sections that this format contains.
    pub fn sections(self) -> Sections {
        match self {
            Self::V2 => Sections::default(),
            Self::V3 => Sections::default().with_one_witness(),
        }
    }
}
