//! Decides in which basis an int16 decoder's residual stream is quantised. The choice changes the
//! weights, and therefore the model id, but neither the circuits nor the cost of a proof.

use crate::models::model_files::ModelFiles;
use crate::models::model_folder::ModelFolder;
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::{Plan, StepError};
use serde::{Deserialize, Serialize};
use std::path::Path;

/// The basis of a 16-bit decoder's residual stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Basis {
    /// Spreads outliers over all channels, which is more precise for large models.
    Rotated,
    /// Keeps the checkpoint's channels.
    Original,
}

impl Basis {
    /// Applies the requested basis, or the model's default, to a plan.
    pub fn apply(requested: Option<Self>, plan: Plan) -> Result<Plan, StepError> {
        if requested.map_or(plan.is_rotated_by_default(), |basis| basis == Self::Rotated) {
            plan.with_rotated_basis()
        } else {
            Ok(plan)
        }
    }

    /// Returns the basis that an int16 decoder's manifest records, if it is at hand and has one.
    pub(super) fn of(model: &ModelFolder) -> Option<Self> {
        model.registered.descriptor.int16()?;
        let is_rotated = ModelFiles::of(model).listing().ok()?.is_rotated()?;
        Some(if is_rotated {
            Self::Rotated
        } else {
            Self::Original
        })
    }
}

/// The bases in which a registration may have been made.
#[derive(Clone, Copy, Debug)]
pub(crate) struct BasisGuess {
    /// The one to try first.
    pub likely: Basis,
    /// The other one, unless the manifest or the architecture rules it out.
    pub other: Option<Basis>,
}

impl BasisGuess {
    /// Reads the manifest of `claimed`, or else guesses from the default for `source`. A wrong
    /// guess confirms nothing false, because the caller compares the recomputed weights.
    pub(crate) fn new(claimed: &ModelFolder, source: &Path) -> Self {
        let rotated_plan = claimed.registered.descriptor.int16().and_then(|_| {
            Plan::read(source, &QuantiseOptions::default())
                .and_then(Plan::with_rotated_basis)
                .ok()
        });
        let (likely, other) = match (rotated_plan, Basis::of(claimed)) {
            (None, _) => (Basis::Original, None),
            (_, Some(recorded)) => (recorded, None),
            (Some(plan), _) if plan.is_rotated_by_default() => {
                (Basis::Rotated, Some(Basis::Original))
            }
            _ => (Basis::Original, Some(Basis::Rotated)),
        };
        Self { likely, other }
    }
}
