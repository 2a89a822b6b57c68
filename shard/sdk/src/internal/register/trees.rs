//! Defines how a registration arranges its commitments into Merkle trees, and chooses the default.

use super::{Recipe, RegisterOptions};
use crate::error::{Error, RegistrationError};
use crate::internal::defaults::LATEST;
use crate::internal::model_folder::ModelFolder;
use obelysk_model::{StoredModel, WeightSource as _, store};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::size::choose_row_log;
use obelysk_shard::registration::{Codewords, RegisterError};
use std::ops::RangeInclusive;
use std::path::Path;

/// log2 of the most leaves in a joint tree that is built or recomputed. Such a tree takes 4 GiB.
const MAX_CODEWORD_LOG: u8 = 26;
/// log2 of the longest rows that an opening supports.
const MAX_ROW_LOG: u8 = 24;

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
        LATEST.recipe.trees
    }
}

/// Returns the trees with which `source` is registered in the folder `target`.
///
/// Unless the options choose, a name that is not being replaced keeps its trees, and so does a
/// source that is itself a registered model. Services register their models on every start, and
/// must get the same id after an upgrade. Joint trees do not carry over to another suite, whose
/// verifiers may refuse them.
pub(super) fn choose(
    options: &RegisterOptions,
    recipe: Recipe,
    source: &Path,
    target: &Path,
) -> Result<Trees, Error> {
    let registered_in = |folder: &Path| {
        let model = ModelFolder::open_any(folder).ok()?;
        let trees = Trees::of(&model.registered);
        let is_same_suite = model.registered.suite() == options.suite.id();
        (is_same_suite || trees == Trees::Separate).then_some(trees)
    };
    let existing = registered_in(target).filter(|_| !options.replace);
    let fallback = existing
        .or_else(|| registered_in(source))
        .unwrap_or(recipe.trees_for(options.suite, options.hidden));
    options.chosen_trees(Some(fallback))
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
            .unwrap_or_else(|| LATEST.recipe.trees_for(self.suite, self.hidden));
        if trees == Trees::Joint && stores_codewords {
            return Err(RegistrationError::JointCodewords.into());
        }
        Ok(trees)
    }
}

/// Returns log2 of the row length that the options or an existing registration prescribe. An
/// existing one counts under the same rules as in [`choose`].
pub(super) fn prescribed_row_log(
    options: &RegisterOptions,
    trees: Trees,
    source: &Path,
    target: &Path,
) -> Result<Option<u8>, Error> {
    if options.row_log.is_some() && trees != Trees::Joint {
        return Err(RegistrationError::RowLogNeedsJointTrees.into());
    }
    let registered_in = |folder: &Path| {
        let registered = ModelFolder::open_any(folder).ok()?.registered;
        joint_row_log(&registered).filter(|_| registered.suite() == options.suite.id())
    };
    Ok(options
        .row_log
        .or_else(|| registered_in(target).filter(|_| !options.replace))
        .or_else(|| registered_in(source)))
}

/// Returns log2 of the row lengths that a joint registration of this model may have.
fn supported_row_logs(descriptor: &Descriptor) -> RangeInclusive<u8> {
    let tile_log = descriptor
        .tile_k_log()
        .saturating_add(descriptor.tile_n_log());
    // Shorter rows of hidden weights would allow fewer proofs.
    let is_hidden = descriptor.int16().is_some_and(|d| d.hidden_weights);
    let shortest = if is_hidden {
        descriptor.row_log()
    } else {
        tile_log
    };
    shortest..=MAX_ROW_LOG.min(MAX_CODEWORD_LOG.saturating_sub(descriptor.blowup_log()))
}

/// Returns log2 of a joint registration's row length, if this release supports it. The registration
/// may be untrusted.
pub(super) fn joint_row_log(registered: &Registered) -> Option<u8> {
    let row_log = registered.descriptor.row_log();
    let is_supported = supported_row_logs(&registered.descriptor).contains(&row_log);
    (registered.is_joint() && is_supported).then_some(row_log)
}

/// Sets the row length of the integer model in `folder`: to `2^row_log` if that is given, and
/// otherwise to the length that suits joint trees.
pub fn set_joint_row_log(folder: &Path, row_log: Option<u8>) -> Result<(), Error> {
    let model = StoredModel::open(folder, 0)?;
    let descriptor = model.descriptor();
    let supported = supported_row_logs(descriptor);
    let row_log = match row_log {
        Some(row_log) if supported.contains(&row_log) => row_log,
        Some(_) => {
            let (min, max) = supported.into_inner();
            return Err(RegistrationError::RowLogRange { min, max }.into());
        }
        None => {
            choose_row_log(descriptor, descriptor.layer_count()).map_err(RegisterError::from)?
        }
    };
    Ok(store::set_row_log(folder, row_log)?)
}

/// Lengthens the rows of the hidden model in `folder` if its layer features need more pads than
/// they hold.
pub(super) fn lengthen_rows_for_pads(folder: &Path) -> Result<(), Error> {
    let model = StoredModel::open(folder, 0)?;
    let descriptor = model.descriptor();
    if descriptor
        .int16()
        .is_some_and(|model| model.has_layer_features())
        && let Some(row_log) = obelysk_shard::hiding::row_log_for_pads(descriptor)
    {
        store::set_row_log(folder, row_log)?;
    }
    Ok(())
}
