//! Derives the rules for the proofs of a registration from its trees.

use super::{JOINT_PROOF_VERSION, TreeLayout};
use crate::PROTOCOL_VERSION;
use crate::circuit::Segments;
use crate::transcript::Digest;
use crate::verifier::error::VerifyError;
use crate::verifier::groups::GROUPS_PROOF_VERSION;
use crate::verifier::mode::Mode;
use crate::verifier::registered::Registered;

impl Registered {
    /// Returns whether segments share trees: all of them, or those of each [group](Self::groups).
    #[must_use]
    pub const fn is_joint(&self) -> bool {
        self.params().has_joint_trees
    }

    /// Returns the mode to prove in when the user names none.
    #[must_use]
    pub const fn default_mode(&self) -> Mode {
        if self.is_joint() {
            Mode::Aggregated
        } else {
            Mode::Forked
        }
    }

    /// Returns the format number in the header of this registration's proofs.
    #[must_use]
    pub fn proof_version(&self) -> u32 {
        if self.is_grouped() {
            GROUPS_PROOF_VERSION
        } else if self.is_joint() {
            JOINT_PROOF_VERSION
        } else {
            PROTOCOL_VERSION
        }
    }

    /// Returns the number of value roots in the header of a proof without passes.
    #[must_use]
    pub fn value_root_count(&self) -> usize {
        self.value_roots_of(Segments::new(&self.descriptor, 1))
    }

    /// Returns the number of value roots in the header of a proof with these segments.
    pub(crate) fn value_roots_of(&self, segments: Segments) -> usize {
        if self.is_joint() {
            self.groups().count()
        } else {
            segments.count()
        }
    }

    /// Returns how the oracles of an opening are assigned to trees.
    #[must_use]
    pub const fn tree_layout(&self) -> TreeLayout<'static> {
        if self.is_joint() {
            TreeLayout::Joint {
                tables: self.tables,
            }
        } else {
            TreeLayout::Separate
        }
    }

    /// Returns whether no joint tree of weights has the root of the function tables.
    pub(in crate::verifier) fn has_consistent_roots(&self) -> bool {
        self.tables
            .is_none_or(|tables| !self.group_roots().contains(&tables))
    }
}

/// Checks that the trees of a group have different roots, by which its opening tells them apart.
pub(in crate::verifier) fn check_roots(
    model: &Registered,
    weights: Digest,
    values: Digest,
) -> Result<(), VerifyError> {
    let reason = if model.tables == Some(weights) {
        "the weights have the root of the function tables: register the model again"
    } else if [Some(weights), model.tables].contains(&Some(values)) {
        "the root of the values is a root of the registration"
    } else {
        return Ok(());
    };
    Err(VerifyError::Input(reason.to_owned()))
}
