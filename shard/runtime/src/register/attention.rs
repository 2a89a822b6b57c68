//! Decides whether an int16 decoder gets fine attention. That changes its function and its id, but no
//! weight, so a registered model converts without being quantised again.

use super::{Format, RegisterOptions, Security, Suite, Trees, Weights};
use crate::Error;
use crate::error::RegistrationError;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use serde::{Deserialize, Serialize};

/// The precision of a 16-bit decoder's attention weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Attention {
    /// 15 bits, for texts of up to 16,384 tokens. Answers lose precision as the text grows.
    Standard,
    /// 20 bits, which stay precise in long texts. Continued proofs then cover 32,768 tokens.
    Fine,
}

impl Attention {
    /// Returns the attention of a model. Only int16 decoders can have the fine one.
    pub(crate) fn of(descriptor: &Descriptor) -> Self {
        match descriptor.int16() {
            Some(model) if model.has_fine_attention() => Self::Fine,
            _ => Self::Standard,
        }
    }

    /// Returns whether a model's circuits and weights allow fine attention.
    pub(super) fn can_be_fine(descriptor: &Descriptor) -> bool {
        (descriptor.int16()).is_some_and(|model| model.has_one_witness() && !model.hidden_weights)
    }

    /// Gives a model this attention.
    pub(super) fn apply(self, descriptor: &mut Descriptor) -> Result<(), Error> {
        // A registration from elsewhere can mix both kinds.
        let is_settled = match (self, descriptor.int16()) {
            (Self::Standard, Some(model)) => {
                (model.layers.iter()).all(|layer| !layer.features.fine_attention)
            }
            _ => self == Self::of(descriptor),
        };
        if is_settled {
            return Ok(());
        }
        let can_be_fine = Self::can_be_fine(descriptor);
        match descriptor {
            Descriptor::Int16(model) if can_be_fine => {
                model.set_fine_attention(self == Self::Fine);
                Ok(())
            }
            _ => Err(RegistrationError::UnsupportedAttention.into()),
        }
    }
}

impl RegisterOptions {
    /// Returns the options with which the folder of a registered model gives its twin with fine
    /// attention.
    #[must_use]
    pub fn converting(self, model: &Registered) -> Self {
        self.attention(Attention::Fine)
            .security(Security::of(model))
    }

    /// Refuses fine attention together with an option that rules out continued proofs.
    pub(super) fn check_attention(&self, trees: Trees) -> Result<(), Error> {
        let is_continuable = trees == Trees::Groups
            && self.suite == Suite::Blake2s
            && !self.hidden
            && self.weights != Some(Weights::Int8)
            && self.format != Some(Format::V2);
        if self.attention == Some(Attention::Fine) && !is_continuable {
            return Err(RegistrationError::UnsupportedAttention.into());
        }
        Ok(())
    }
}
