//! Defines the optional sections of a descriptor (`docs/specification/proof-format.md`,
//! "Sections"). `encode/sections.rs` encodes them. The section *one witness* selects circuits that
//! admit at most one answer per input, whatever the weights are. The section of layer features is
//! not part of [`Sections`], because it follows from the layers (`features.rs`).
//!
//! Released types cannot gain fields, yet a [`Descriptor`] alone must determine its bytes and its
//! circuits, because released functions take no other argument. The one-witness section is
//! therefore stored in an unused bit of [`Int16Model::hidden_biases`]. No other file depends on
//! this representation.

use super::{Descriptor, Int16Model};

/// The bit of [`Int16Model::hidden_biases`] that stands for the one-witness section. It is valid
/// only if the weights are not hidden.
const ONE_WITNESS_BIT: u8 = 0x80;

/// The optional sections of a descriptor. The default has none, and is encoded in the format of
/// earlier releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Sections {
    one_witness: bool,
}

/// A section was given to a model that cannot have it.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the one-witness section applies only to 16-bit decoders whose weights are not hidden")]
#[non_exhaustive]
pub struct SectionError;

impl Sections {
    /// Adds the section that selects circuits with at most one witness, whatever the weights are.
    #[must_use]
    pub const fn with_one_witness(mut self) -> Self {
        self.one_witness = true;
        self
    }

    /// Returns whether the one-witness section is present. Models with hidden weights use the
    /// one-witness circuits without it: see [`Int16Model::has_one_witness`].
    #[must_use]
    pub const fn one_witness(&self) -> bool {
        self.one_witness
    }

    /// Returns whether no section is present.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

impl Int16Model {
    /// Returns whether the model's circuits have at most one witness for any weights, even weights
    /// that break the bounds checked at registration.
    #[must_use]
    pub const fn has_one_witness(&self) -> bool {
        self.hidden_weights || self.hidden_biases & ONE_WITNESS_BIT != 0
    }

    /// Returns [`Self::hidden_biases`] without the bit that stores the one-witness section.
    #[must_use]
    pub const fn hidden_bias_bits(&self) -> u8 {
        if self.hidden_weights {
            self.hidden_biases
        } else {
            self.hidden_biases & !ONE_WITNESS_BIT
        }
    }
}

impl Descriptor {
    /// Returns the descriptor's optional sections.
    #[must_use]
    pub fn sections(&self) -> Sections {
        Sections {
            one_witness: self
                .int16()
                .is_some_and(|model| !model.hidden_weights && model.has_one_witness()),
        }
    }

    /// Replaces the descriptor's sections, which changes the model id. The one-witness section
    /// tightens two bounds on the weights, so the weights must be checked again.
    ///
    /// # Errors
    /// [`SectionError`] if a section does not apply to this model. The descriptor is then
    /// unchanged.
    pub fn set_sections(&mut self, sections: &Sections) -> Result<(), SectionError> {
        match self {
            Self::Language(model) if !model.hidden_weights => {
                model.hidden_biases = model.hidden_bias_bits()
                    | if sections.one_witness {
                        ONE_WITNESS_BIT
                    } else {
                        0
                    };
                Ok(())
            }
            _ if sections.is_empty() => Ok(()),
            _ => Err(SectionError),
        }
    }
}
