//! Defines how a registration arranges its commitments into Merkle trees.

use serde::{Deserialize, Serialize};

/// The Merkle trees of a model's weights and of its proofs. The choice is part of the model id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Trees {
    /// One tree for all weights, and one for all values of a proof. It suits a contract, and one
    /// node proves it.
    Joint,
    /// Every segment has its own trees. One node proves it.
    Separate,
    /// Each group of layers has its own trees, and one node proves it. Proofs are small, and scale
    /// to many nodes.
    Groups,
}

impl Trees {
    /// Returns the name that `model show --json` prints.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Joint => "joint",
            Self::Separate => "separate",
            Self::Groups => "groups",
        }
    }
}

/// Joint trees. To get the default of a registration, set no trees.
impl Default for Trees {
    fn default() -> Self {
        Self::Joint
    }
}
