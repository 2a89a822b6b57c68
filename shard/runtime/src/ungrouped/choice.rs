//! Decides whether a registration gets layer groups, or keeps or is asked for other trees.

use crate::error::{Error, RegistrationError};
use crate::host::Host;
use crate::models::defaults::LATEST;
use crate::register::purpose::Purpose;
use crate::register::{Format, Recipe, RegisterOptions, Suite, Trees};
use obelysk_protocol::verifier::registered::Registered;

/// The trees that a registration gets.
pub(crate) struct TreeChoice<'a> {
    pub trees: Trees,
    /// An existing registration with these trees and the requested number of groups, whose layout
    /// is kept.
    pub precedent: Option<&'a Registered>,
}

impl<'a> TreeChoice<'a> {
    /// The options decide first, then the registrations of the name and the source, then the recipe.
    /// Shared trees do not carry over to another suite, whose verifiers may refuse them.
    pub(crate) fn new(
        options: &RegisterOptions,
        recipe: Recipe,
        named: Option<&'a Registered>,
        source: Option<&'a Registered>,
    ) -> Result<Self, Error> {
        let carries_over =
            |model: &&Registered| model.suite() == options.suite.id() || !model.is_joint();
        // One joint tree already is the fewest groups, so a repeated command keeps the name's id.
        let joint = named.filter(|model| carries_over(model) && Trees::of(model) == Trees::Joint);
        if joint.is_some() && options.wants_fewest_groups() && options.trees.is_none() {
            return Ok(Self {
                trees: Trees::Joint,
                precedent: joint,
            });
        }
        let existing = named.into_iter().chain(source);
        let mut existing = existing.filter(carries_over).peekable();
        let default = recipe.trees_for(options.suite, options.hidden);
        let kept = existing.peek().map_or(default, |model| Trees::of(model));
        let trees = options.chosen_trees(Some(kept))?;
        options.check_row_log(trees)?;
        let precedent = existing.find(|model| {
            Trees::of(model) == trees
                && options
                    .group_count()
                    .is_none_or(|count| count == model.groups().count())
        });
        Ok(Self { trees, precedent })
    }
}

impl RegisterOptions {
    /// Returns whether the model should have as few groups as it can.
    pub(crate) fn wants_fewest_groups(&self) -> bool {
        self.groups
            .map_or(self.is_for(Purpose::SmallProofs), |count| count == 1)
    }

    /// Returns the number of groups that these options ask for. A proof of one group can be neither
    /// compressed nor continued, and is no smaller than one of two, so only a contract gets one.
    pub(crate) fn group_count(&self) -> Option<usize> {
        if !self.wants_fewest_groups() {
            self.groups
        } else if self.suite == Suite::Poseidon252 || self.trees == Some(Trees::Joint) {
            Some(1)
        } else {
            Some(2)
        }
    }

    /// Returns the trees that these options lead to, given those of an `existing` registration.
    pub fn chosen_trees(&self, existing: Option<Trees>) -> Result<Trees, Error> {
        let requested = match (self.trees, self.group_count()) {
            (trees, None) => trees,
            (None | Some(Trees::Groups | Trees::Joint), Some(1)) => Some(Trees::Joint),
            (None | Some(Trees::Groups), Some(_)) => Some(Trees::Groups),
            (Some(_), Some(_)) => return Err(RegistrationError::GroupsWithOtherTrees.into()),
        };
        let default = || LATEST.recipe.trees_for(self.suite, self.hidden);
        Ok(requested.or(existing).unwrap_or_else(default))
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

/// Says what a finished registration loses by a format that it took from its name or source.
pub(crate) fn note_limits(
    host: &dyn Host,
    options: &RegisterOptions,
    recipe: Recipe,
    trees: Trees,
    model: &Registered,
) {
    if trees != Trees::Groups && options.trees.is_none() && options.suite != Suite::Poseidon252 {
        host.note(
            "this model keeps its id, and so has no layer groups, and a cluster proves it on one \
             node. To get groups under a new id, pass --groups 2 or more, and --replace",
        );
    }
    if model.security.is_stretched {
        host.note("at this security level, proofs cannot use mode 0");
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
