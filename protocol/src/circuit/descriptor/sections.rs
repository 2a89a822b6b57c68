//! Defines the optional sections of a descriptor (`docs/specification/proof-format.md`,
//! "Sections"). `encode/sections.rs` encodes them. The section *one witness* selects circuits that
//! admit at most one answer per input, whatever the weights are. The section of layer features is
//! not part of [`Sections`], because it follows from the layers (`features.rs`).

use super::Descriptor;

/// The optional sections of a descriptor. The default has none.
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
    /// one-witness circuits without it: see [`Int16Model::has_one_witness`](super::Int16Model::has_one_witness).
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
            Self::Int16(model) if !model.hidden_weights => {
                model.one_witness = sections.one_witness;
                Ok(())
            }
            _ if sections.is_empty() => Ok(()),
            _ => Err(SectionError),
        }
    }
}
