//! Defines how a registration arranges its commitments into Merkle trees.

use serde::{Deserialize, Serialize};

/// The Merkle trees of a model's weights and of its proofs. The choice is part of the model id.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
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

/// Joint trees, as in release 0.1.2. To get the home folder's default, set no trees.
impl Default for Trees {
    fn default() -> Self {
        Self::Joint
    }
}
