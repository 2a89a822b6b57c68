//! Defines a recipe: the defaults with which one release registers models, and which therefore
//! determine its model ids. Options and an existing registration of the name take precedence.

use super::{Basis, Format, Precision, TestText, Trees};
use obelysk_model::steps::{Plan, StepError};

/// The registration defaults of one release. `None` leaves the choice to the model's size and
/// architecture.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Recipe {
    /// The format of an int16 decoder. With format 2, a model that needs layer features gets int8
    /// weights.
    pub format: Format,
    /// The trees of public weights in the default suite.
    pub trees: Trees,
    /// The trees of hidden weights.
    pub hidden_trees: Trees,
    /// The basis of an int16 decoder's residual stream.
    pub basis: Option<Basis>,
    /// The precision of an int16 decoder's intermediate values.
    pub precision: Option<Precision>,
    /// The part of the test text on which an int16 decoder is measured.
    pub test_text: Option<TestText>,
    /// Whether layers above 2^30 weights are cut into slices.
    pub slices_large_layers: bool,
}

impl Recipe {
    /// Cuts a plan's layers as requested, or else as this recipe does for a model of its own
    /// `format`.
    ///
    /// # Errors
    /// The architecture or its size does not allow these slices.
    pub(crate) fn slice(
        self,
        plan: Plan,
        requested: Option<u64>,
        format: Format,
    ) -> Result<Plan, StepError> {
        let keeps_layers_whole = !self.slices_large_layers && format == self.format;
        match requested {
            Some(max_weights) => plan.with_slice_weights(max_weights),
            None if keeps_layers_whole && plan.config().is_sliced() => {
                plan.with_slice_weights(u64::MAX)
            }
            None => Ok(plan),
        }
    }
}
