//! Keeps the recipes of the releases before layer groups, and tells them apart by their trees. They
//! determine published model ids, so never edit one.

use crate::models::reproduce::Target;
use crate::register::{Basis, Format, Precision, Recipe, Suite, TestText, Trees};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;

/// The recipe of release 4107a5c.
pub(crate) const SEPARATE_TREES: Recipe = Recipe {
    format: Format::V2,
    trees: Trees::Separate,
    hidden_trees: Trees::Separate,
    basis: Some(Basis::Original),
    precision: Some(Precision::Standard),
    test_text: Some(TestText::Full),
    slices_large_layers: false,
};

/// The recipe of release 7ca264fa.
pub(crate) const JOINT_TREES: Recipe = Recipe {
    format: Format::V3,
    trees: Trees::Joint,
    hidden_trees: Trees::Separate,
    basis: None,
    precision: None,
    test_text: None,
    slices_large_layers: true,
};

impl Recipe {
    /// Returns the trees of a new registration for which the user chose none.
    ///
    /// The contracts of earlier releases refuse layer groups, and the first ones joint trees too.
    #[must_use]
    pub(crate) fn trees_for(self, suite: Suite, hidden: bool) -> Trees {
        match suite {
            Suite::Blake2s if hidden => self.hidden_trees,
            Suite::Blake2s => self.trees,
            Suite::Poseidon252 => Trees::Separate,
        }
    }
}

impl Target {
    /// Returns the registration for which a proof was made.
    pub(crate) fn of_proof(header: &Header) -> Self {
        Self {
            id: header.model_id,
            trees: Some(Trees::of_proof(header)),
        }
    }

    /// Returns the registration with this id, whose untrusted copy may be known.
    pub(crate) fn of_published(id: Digest, published: Option<&Registered>) -> Self {
        let trees = published.map(Trees::of);
        Self { id, trees }
    }
}
