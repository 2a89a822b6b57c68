//! Finds, from a float model's shape alone, the form in which a contract can verify it.

use super::limits::ESTIMATED_TOKENS;
use super::{CHAIN_RATE, Precision, Recipe, RegisterOptions, Weights, layer_count};
use crate::error::{Error, RegistrationError};
use crate::ungrouped::purposes::cheapest_for_contract;
use obelysk_model::import::ModelConfig;
use obelysk_model::validate::{add_logit_cap, default_outline, int8_outline};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::encode::MAX_LAYERS;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::blank_input;

/// Estimates the gas of the proof of an input, or fails with the reason why it cannot be sent.
pub type ContractCheck<'a> = &'a dyn Fn(&Registered, &PublicInput) -> Result<u64, String>;

/// Returns a registration, with roots that commit to nothing, whose shortest proof fits the
/// contract. Unless the options decide, it has int16 weights, and layer groups if they save gas.
///
/// # Errors
/// It does not fit.
pub fn forecast(
    config: &ModelConfig,
    options: &RegisterOptions,
    mut recipe: Recipe,
    check: ContractCheck<'_>,
) -> Result<Registered, Error> {
    recipe.format = options.format.unwrap_or(recipe.format);
    let gas = |model: &Registered, rows: usize| {
        // A decoder's last token has a position, but no row.
        let max_rows = (model.descriptor.positions() as usize).saturating_sub(1);
        check(
            model,
            &blank_input(&model.descriptor, rows.min(max_rows).max(1)),
        )
    };
    let int8 = match config {
        ModelConfig::Decoder(config) if options.weights == Some(Weights::Int8) => {
            int8_outline(config)
        }
        _ => None,
    };
    let outline = match int8 {
        Some(outline) => outline,
        None => default_outline(config)?,
    };
    let mut outline = with_all_layers(outline, config, recipe)?;
    match &mut outline {
        Descriptor::Encoder(model) => model.blowup_log = CHAIN_RATE,
        Descriptor::Int8(model) => model.blowup_log = CHAIN_RATE,
        Descriptor::Int16(model) => {
            Precision::apply_to_outline(options.precision.or(recipe.precision), model)
        }
    }
    let typical_gas = |model: &Registered| gas(model, ESTIMATED_TOKENS).unwrap_or(u64::MAX);
    let registered = cheapest_for_contract(&outline, options, recipe, typical_gas)?;
    gas(&registered, 1).map_err(RegistrationError::NotForContract)?;
    Ok(registered)
}

/// Gives an outline the layers and the cap on logits of `config`, and the format of `recipe`.
pub fn with_all_layers(
    mut outline: Descriptor,
    config: &ModelConfig,
    recipe: Recipe,
) -> Result<Descriptor, Error> {
    fn repeat<T: Clone>(layers: &mut Vec<T>, count: usize) {
        *layers = layers.iter().cycle().take(count).cloned().collect();
    }
    let count = layer_count(config);
    if count > MAX_LAYERS {
        return Err(RegistrationError::TooManyLayers(MAX_LAYERS).into());
    }
    if outline.int16().is_some() {
        outline.set_sections(&recipe.format.sections())?;
    }
    match &mut outline {
        Descriptor::Encoder(model) => repeat(&mut model.layers, count),
        Descriptor::Int8(model) => repeat(&mut model.layers, count),
        Descriptor::Int16(model) => repeat(&mut model.layers, count),
    }
    if let (Descriptor::Int16(model), ModelConfig::Decoder(config)) = (&mut outline, config) {
        add_logit_cap(model, config);
    }
    Ok(outline)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::defaults::LATEST;
    use crate::register::Trees;
    use obelysk_model::preset;
    use obelysk_model::validate::preset_config;

    /// Forecasts a preset whose proofs take 100 gas with one group.
    fn forecast_of(name: &str, options: &RegisterOptions, grouped_gas: u64) -> Registered {
        let config = ModelConfig::Decoder(preset_config(&preset::named(name).unwrap()));
        forecast(&config, options, LATEST.recipe, &|model, _| {
            Ok(if model.is_grouped() { grouped_gas } else { 100 })
        })
        .unwrap()
    }

    #[test]
    fn large_models_get_layer_groups_that_save_gas_and_keep_their_rate() {
        let default = RegisterOptions::default();
        for (name, options, grouped_gas, groups) in [
            ("llama3-8b", default.groups(3), 101, 3),
            ("llama3-70b", default, 99, 16),
            ("llama3-70b", default, 101, 1),
            ("llama3-70b", default.trees(Trees::Joint), 99, 1),
        ] {
            let model = forecast_of(name, &options, grouped_gas);
            assert!(model.is_joint());
            assert_eq!(model.groups().count(), groups, "{name}");
            assert_eq!(model.descriptor.blowup_log(), 2, "{name}");
        }
    }

    #[test]
    fn the_forecast_has_the_cap_on_logits() {
        let model = forecast_of("gemma2-9b", &RegisterOptions::default(), 0);
        assert!(model.descriptor.int16().unwrap().logit_cap().is_some());
    }

    #[test]
    fn int8_is_chosen_only_on_request() {
        use Weights::{Int8, Int16};
        let config = ModelConfig::Decoder(preset_config(&preset::named("smollm2").unwrap()));
        let any = RegisterOptions::default();
        // The numbers are the most tokens that a contract takes with int16 and with int8 weights.
        for (options, [int16, int8], expected) in [
            (any, [100, 100], Some(Int16)),
            (any, [10, 100], Some(Int16)),
            (any, [10, 0], Some(Int16)),
            (any, [0, 100], None),
            (any.weights(Int8), [100, 100], Some(Int8)),
            (any.weights(Int16), [0, 100], None),
            (any.precision(Precision::Extended), [10, 100], Some(Int16)),
        ] {
            let found = forecast(&config, &options, LATEST.recipe, &|model, input| {
                let limit = model.descriptor.int16().map_or(int8, |_| int16);
                (input.tokens() <= limit)
                    .then_some(0)
                    .ok_or_else(String::new)
            });
            let weights = found.ok().and_then(|model| Weights::of(&model.descriptor));
            assert_eq!(weights, expected, "{int16} {int8} {options:?}");
        }
    }
}
