//! Defines how a registration arranges its commitments into Merkle trees, and chooses the default.

use super::RegisterOptions;
use crate::error::{Error, RegistrationError};
use crate::models::defaults::LATEST;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::Codewords;

/// The Merkle trees of a model's weights and of its proofs. The choice is part of the model id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Trees {
    /// One tree for all weights, and one for all values of a proof. Proofs are smallest, but a
    /// cluster's coordinator does much of the work.
    Joint,
    /// Every segment has its own trees. Readable by earlier releases.
    Separate,
    /// Each group of layers has its own trees, and one node proves it. Proofs are small, and scale
    /// to many nodes.
    Groups,
}

impl Trees {
    /// Returns the trees of a registration.
    #[doc(hidden)]
    pub fn of(registered: &Registered) -> Self {
        if registered.is_grouped() {
            Self::Groups
        } else if registered.is_joint() {
            Self::Joint
        } else {
            Self::Separate
        }
    }

    /// Returns the trees of the registration for which a proof was made.
    pub(crate) fn of_proof(header: &Header) -> Self {
        if header.is_grouped() {
            Self::Groups
        } else if header.is_joint() {
            Self::Joint
        } else {
            Self::Separate
        }
    }

    /// Returns the value of `--trees`.
    #[doc(hidden)]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Joint => "joint",
            Self::Separate => "separate",
            Self::Groups => "groups",
        }
    }
}

/// Joint trees, as in release 7ca264fa. To get the home folder's default, set no trees.
impl Default for Trees {
    fn default() -> Self {
        Self::Joint
    }
}

impl RegisterOptions {
    /// Returns the trees that these options lead to, given those of an `existing` registration.
    #[doc(hidden)]
    pub fn chosen_trees(&self, existing: Option<Trees>) -> Result<Trees, Error> {
        // Only a segment's own file can hold its codewords.
        let stores_codewords = self.codewords != Codewords::Recomputed;
        let requested = match (self.trees, self.groups) {
            (trees, None) => trees,
            (None | Some(Trees::Groups | Trees::Joint), Some(1)) => Some(Trees::Joint),
            (None | Some(Trees::Groups), Some(_)) => Some(Trees::Groups),
            (Some(_), Some(_)) => return Err(RegistrationError::GroupsWithOtherTrees.into()),
        };
        let trees = requested
            .or(stores_codewords.then_some(Trees::Separate))
            .or(existing)
            .unwrap_or_else(|| LATEST.recipe.trees_for(self.suite, self.hidden));
        if trees != Trees::Separate && stores_codewords {
            return Err(RegistrationError::JointCodewords.into());
        }
        Ok(trees)
    }
}
