//! Decides whether a registration gets layer groups, or keeps or is asked for an earlier format.

use crate::error::{Error, RegistrationError};
use crate::host::Host;
use crate::models::defaults::LATEST;
use crate::register::{Format, Recipe, RegisterOptions, Suite, Trees};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::Codewords;

/// The trees that a registration gets.
pub(crate) struct TreeChoice<'a> {
    pub trees: Trees,
    /// An existing registration with these trees and the requested number of groups, whose layout
    /// is kept.
    pub precedent: Option<&'a Registered>,
}

impl<'a> TreeChoice<'a> {
    /// The options decide first, then the `existing` registrations in order, then the recipe.
    /// Shared trees do not carry over to another suite, whose verifiers may refuse them.
    pub fn new(
        options: &RegisterOptions,
        recipe: Recipe,
        existing: impl Iterator<Item = &'a Registered>,
    ) -> Result<Self, Error> {
        let carries_over =
            |model: &&Registered| model.suite() == options.suite.id() || !model.is_joint();
        let mut existing = existing.filter(carries_over).peekable();
        let default = recipe.trees_for(options.suite, options.hidden);
        let kept = existing.peek().map_or(default, |model| Trees::of(model));
        let trees = options.chosen_trees(Some(kept))?;
        options.check_row_log(trees)?;
        let precedent = existing.find(|model| {
            Trees::of(model) == trees
                && options
                    .groups
                    .is_none_or(|count| count == model.groups().count())
        });
        Ok(Self { trees, precedent })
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

    /// Returns the trees to assume before the name is looked up, which may have shared ones.
    pub(crate) fn likely_trees(&self) -> Result<Trees, Error> {
        self.chosen_trees(Some(Trees::Joint))
    }

    /// Refuses a row length for trees that have no choice of it.
    pub(crate) fn check_row_log(&self, trees: Trees) -> Result<(), RegistrationError> {
        if self.row_log.is_some() && trees == Trees::Separate {
            return Err(RegistrationError::RowLogNeedsJointTrees);
        }
        Ok(())
    }
}

/// Says what a finished registration loses by an earlier format that the user did not ask for, and
/// whether earlier modes and releases can use it. `is_new` is false if it kept a name's layout.
pub(crate) fn note_limits(
    host: &dyn Host,
    options: &RegisterOptions,
    recipe: Recipe,
    trees: Trees,
    is_new: bool,
    model: &Registered,
) {
    if trees == Trees::Joint
        && options.trees.is_none()
        && options.groups.is_none()
        && is_new
        && options.suite != Suite::Poseidon252
    {
        host.note(
            "this model has joint trees, as in earlier releases; clusters prove faster with \
             --trees groups",
        );
    }
    if model.params().is_stretched {
        host.note(
            "at this security level, proofs cannot use mode 0, and earlier releases cannot verify \
             them",
        );
    }
    if options.format.is_none()
        && recipe.format != Format::V2
        && model
            .descriptor
            .int16()
            .is_some_and(|d| !d.has_one_witness())
    {
        host.note(
            "this model keeps format 2, and therefore its id. Verifiers must check its weights to \
             know that a prompt has only one answer; register the float model with --replace to \
             make that check unnecessary",
        );
    }
}
