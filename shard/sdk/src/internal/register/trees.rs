//! Defines how a registration arranges its commitments into Merkle trees, and chooses the default.

use super::{RegisterOptions, Suite};
use crate::error::{Error, RegistrationError};
use crate::internal::model_folder::ModelFolder;
use obelysk_model::{StoredModel, WeightSource as _, store};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::size::choose_row_log;
use obelysk_shard::registration::{Codewords, RegisterError};
use std::path::Path;

/// log2 of the most leaves in a joint tree that is recomputed. Such a tree takes 4 GiB.
const MAX_CODEWORD_LOG: u32 = 26;

/// The Merkle trees of a model's weights and of its proofs. The choice is part of the model id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Trees {
    /// One tree for all weights, and one for all values of a proof. Proofs are several times
    /// smaller.
    Joint,
    /// Every segment has its own trees. Readable by earlier releases.
    Separate,
}

impl Trees {
    /// Returns the trees of a registration.
    #[doc(hidden)]
    pub fn of(registered: &Registered) -> Self {
        if registered.is_joint() {
            Self::Joint
        } else {
            Self::Separate
        }
    }
}

/// The trees of a new registration with the default suite and public weights.
impl Default for Trees {
    fn default() -> Self {
        default_trees(Suite::Blake2s, false)
    }
}

/// Returns the trees of a new registration for which the user chose none.
#[must_use]
pub fn default_trees(_suite: Suite, _hidden: bool) -> Trees {
    Trees::Separate
}

/// Returns the trees with which `source` is registered in the folder `target`.
///
/// Unless the options choose, a name that is not being replaced keeps its trees, and so does a
/// source that is itself a registered model. Services register their models on every start, and
/// must get the same id after an upgrade.
pub(super) fn choose(
    options: &RegisterOptions,
    source: &Path,
    target: &Path,
) -> Result<Trees, Error> {
    let registered_in = |folder: &Path| {
        let model = ModelFolder::open_any(folder).ok()?;
        Some(Trees::of(&model.registered))
    };
    let existing = registered_in(target).filter(|_| !options.replace);
    options.chosen_trees(existing.or_else(|| registered_in(source)))
}

impl RegisterOptions {
    /// Returns the trees that these options lead to, given those of an `existing` registration.
    #[doc(hidden)]
    pub fn chosen_trees(&self, existing: Option<Trees>) -> Result<Trees, Error> {
        // Only a segment's own file can hold its codewords.
        let stores_codewords = self.codewords != Codewords::Recomputed;
        let trees = self
            .trees
            .or(stores_codewords.then_some(Trees::Separate))
            .or(existing)
            .unwrap_or_else(|| default_trees(self.suite, self.hidden));
        if trees == Trees::Joint && stores_codewords {
            return Err(RegistrationError::JointCodewords.into());
        }
        Ok(trees)
    }
}

/// Returns log2 of a joint registration's row length, unless its tree would be larger than any that
/// this release builds. The registration may be untrusted.
pub(super) fn joint_row_log(registered: &Registered) -> Option<u8> {
    let is_usable = registered.is_joint() && registered.opening().log_n() <= MAX_CODEWORD_LOG;
    is_usable.then(|| registered.descriptor.row_log())
}

/// Sets the row length of the integer model in `folder`: to `2^row_log` if that is given, and
/// otherwise to the length that suits joint trees.
pub fn set_joint_row_log(folder: &Path, row_log: Option<u8>) -> Result<(), Error> {
    let row_log = match row_log {
        Some(row_log) => row_log,
        None => {
            let model = StoredModel::open(folder, 0)?;
            let descriptor = model.descriptor();
            choose_row_log(descriptor, descriptor.layer_count()).map_err(RegisterError::from)?
        }
    };
    Ok(store::set_row_log(folder, row_log)?)
}
