//! Decides whether an int16 decoder gets extended precision, which changes its circuits and its id.

use super::FeaturePolicy;
use crate::Error;
use crate::error::RegistrationError;
use obelysk_model::steps::Plan;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model, LayerFeatures};
use serde::{Deserialize, Serialize};

/// The widths from which [`Plan::is_extended_by_default`] can be true, with and without other layer
/// features. A forecast has no plan, because that needs the tokenizer.
const MIN_WIDTH_WITH_FEATURES: u32 = 1024;
pub(crate) const MIN_PLAIN_WIDTH: u32 = 4096;

/// The precision of a 16-bit decoder's intermediate values.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[cfg_attr(feature = "clap", derive(clap::ValueEnum))]
#[non_exhaustive]
pub enum Precision {
    /// Needs no layer features, so format 2 supports it.
    Standard,
    /// Scales the residual stream per layer and keeps more bits of attention's output, which wide
    /// models need.
    Extended,
}

impl Precision {
    /// Returns the precision of a model. Only int16 decoders can have extended precision.
    pub(super) fn of(descriptor: &Descriptor) -> Self {
        let mut layers = descriptor
            .int16()
            .into_iter()
            .flat_map(|model| &model.layers);
        if layers.any(|layer| layer.features.mix_fraction != 0) {
            Self::Extended
        } else {
            Self::Standard
        }
    }

    /// Gives an outline the wider attention output of extended precision, if the model may get it.
    pub(super) fn apply_to_outline(requested: Option<Self>, model: &mut Int16Model) {
        let min_width = if model.has_layer_features() {
            MIN_WIDTH_WITH_FEATURES
        } else {
            MIN_PLAIN_WIDTH
        };
        let is_extended =
            requested.map_or(model.width >= min_width, |found| found == Self::Extended);
        if !is_extended || !model.has_one_witness() {
            return;
        }
        for layer in model
            .layers
            .iter_mut()
            .filter(|layer| layer.has_attention())
        {
            layer.features.mix_fraction = LayerFeatures::MAX_MIX_FRACTION;
            layer.o.low += LayerFeatures::MAX_MIX_FRACTION;
        }
    }

    /// Applies the requested precision, or the model's default, to a plan that has its format and
    /// basis.
    pub fn apply(
        requested: Option<Self>,
        plan: Plan,
        policy: FeaturePolicy,
    ) -> Result<Plan, Error> {
        let has_one_witness = plan
            .layout()
            .int16()
            .is_some_and(|model| model.has_one_witness());
        // For the contract, a model without features gets none, because they cost gas.
        let is_optional = policy == FeaturePolicy::ForContract && plan.first_feature().is_none();
        match requested {
            Some(Self::Extended) if has_one_witness => Ok(plan.with_extended_precision()),
            Some(Self::Extended) => Err(RegistrationError::UnsupportedPrecision.into()),
            None if has_one_witness && !is_optional && plan.is_extended_by_default() => {
                Ok(plan.with_extended_precision())
            }
            _ => Ok(plan),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::register::purpose::Purpose;
    use crate::register::{Format, RegisterOptions, Suite, Trees};
    use obelysk_model::quantise::QuantiseOptions;
    use obelysk_test_models::tiny::{self, Family, Options};

    #[test]
    fn a_wide_model_is_extended_by_default_where_that_is_supported() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options {
            width: MIN_PLAIN_WIDTH as usize,
            layers: 1,
            ..Options::for_family(Family::Llama)
        };
        tiny::write(Family::Llama, dir.path(), 1, &options).unwrap();
        let original = Plan::read(dir.path(), &QuantiseOptions::default()).unwrap();
        let rotated = original.clone().with_rotated_basis().unwrap();
        let poseidon = RegisterOptions::default().suite(Suite::Poseidon252);
        let suite_only = FeaturePolicy::for_options(&poseidon);
        let for_starknet = |trees: Trees| {
            FeaturePolicy::for_options(&poseidon.purpose(Purpose::Starknet).trees(trees))
        };
        for (plan, policy, format, is_extended) in [
            (&rotated, FeaturePolicy::Use, Format::V3, true),
            (&original, FeaturePolicy::Use, Format::V3, false),
            (&rotated, FeaturePolicy::Use, Format::V2, false),
            (&rotated, suite_only, Format::V3, false),
            (&rotated, for_starknet(Trees::Joint), Format::V3, false),
            (&rotated, for_starknet(Trees::Groups), Format::V3, true),
        ] {
            let plan = plan.clone().with_sections(&format.sections()).unwrap();
            let plan = Precision::apply(None, plan, policy).unwrap();
            assert_eq!(
                plan.first_feature().is_some(),
                is_extended,
                "{policy:?} {format:?}"
            );
        }
    }
}
