//! Recognises the trees of models without layer groups, and lays them out.

use crate::Error;
use crate::register::Trees;
use obelysk_model::import::DecoderSpec;
use obelysk_model::steps::{MAX_TEST_CHUNKS, test_pieces};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::verifier::continued::CONTINUED_PROOF_VERSION;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::size::choose_row_log;
use obelysk_shard::registration::{self, Codewords, RegisterError};

/// The trees of a registration without layer groups.
#[derive(Clone, Copy, Debug)]
pub(crate) enum UngroupedTrees {
    /// One tree for all segments.
    Joint,
    /// One tree for each segment.
    Separate,
}

impl Trees {
    /// Returns the trees of a registration.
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
        if header.is_grouped() || header.version == CONTINUED_PROOF_VERSION {
            Self::Groups
        } else if header.is_joint() {
            Self::Joint
        } else {
            Self::Separate
        }
    }

    /// Returns whether the stored ids of such a model depend on measuring the full test text.
    pub(crate) fn keeps_full_test_text(self, config: &DecoderSpec) -> bool {
        self == Self::Separate && test_pieces(config) == MAX_TEST_CHUNKS
    }

    /// Returns `None` for layer groups.
    pub(crate) const fn ungrouped(self) -> Option<UngroupedTrees> {
        match self {
            Self::Groups => None,
            Self::Joint => Some(UngroupedTrees::Joint),
            Self::Separate => Some(UngroupedTrees::Separate),
        }
    }
}

/// Returns the name of a registration's trees.
#[must_use]
pub fn trees_name(registered: &Registered) -> &'static str {
    Trees::of(registered).name()
}

impl UngroupedTrees {
    /// Returns the row length that is kept when a registration with this one is repeated. Separate
    /// trees always have the quantiser's.
    pub(crate) fn kept_row_log(self, row_log: Option<u8>) -> Option<u8> {
        match self {
            Self::Joint => row_log,
            Self::Separate => None,
        }
    }

    /// Chooses the row length of a joint tree, unless one is `requested`.
    pub(crate) fn choose_row_log(
        self,
        descriptor: &Descriptor,
        layers: usize,
        requested: Option<u8>,
    ) -> Result<Option<u8>, Error> {
        Ok(match (self, requested) {
            (Self::Joint, None) => {
                Some(choose_row_log(descriptor, layers).map_err(RegisterError::from)?)
            }
            _ => None,
        })
    }

    /// Records these trees in a registration's security parameters.
    pub(crate) fn mark(self, security: SecurityParams) -> SecurityParams {
        match self {
            Self::Joint => security.joint(),
            Self::Separate => security,
        }
    }

    /// Returns the size of the files of committed weights.
    pub(crate) fn committed_bytes(self, descriptor: &Descriptor) -> u64 {
        match self {
            Self::Joint => registration::weight_tree_bytes(descriptor),
            Self::Separate => (0..segment_count(descriptor))
                .map(|segment| {
                    registration::committed_bytes(descriptor, Codewords::Recomputed, segment)
                })
                .sum(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_model::{preset, validate};

    #[test]
    fn only_small_models_with_separate_trees_keep_the_full_test_text() {
        let keeps = |trees: Trees, name| {
            trees.keeps_full_test_text(&validate::preset_config(&preset::named(name).unwrap()))
        };
        assert!(keeps(Trees::Separate, "smollm2") && !keeps(Trees::Separate, "smollm2-1.7b"));
        assert!(!keeps(Trees::Joint, "smollm2") && !keeps(Trees::Groups, "smollm2"));
    }
}
