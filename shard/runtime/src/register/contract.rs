//! Finds, from a float model's shape alone, the form in which a contract can verify it.

use super::limits::ESTIMATED_TOKENS;
use super::{
    Basis, CHAIN_RATE, LayoutRequest, Precision, Recipe, RegisterOptions, Suite, Trees, Weights,
};
use crate::error::{Error, RegistrationError};
use obelysk_model::import::ModelConfig;
use obelysk_model::validate::{default_outline, int8_outline};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::encode::MAX_LAYERS;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::registration::blank_input;

/// Fails with the reason why the contract could not verify the proof of an input.
pub type ContractCheck<'a> = &'a dyn Fn(&Registered, &PublicInput) -> Result<(), String>;

/// Returns a registration, with roots that commit to nothing, whose shortest proof fits the
/// contract. Unless the options decide, it has int16 weights if a typical text fits, because those
/// keep the model's answers and clusters support them.
///
/// # Errors
/// No form fits.
pub fn forecast(
    config: &ModelConfig,
    options: &RegisterOptions,
    mut recipe: Recipe,
    check: ContractCheck<'_>,
) -> Result<Registered, Error> {
    recipe.format = options.format.unwrap_or(recipe.format);
    let attempt = |outline, rows: usize| -> Result<Registered, Error> {
        let mut outline = with_all_layers(outline, config, recipe)?;
        match &mut outline {
            Descriptor::Encoder(model) => model.blowup_log = CHAIN_RATE,
            Descriptor::Decoder(model) => model.blowup_log = CHAIN_RATE,
            Descriptor::Language(model) => {
                Precision::apply_to_outline(options.precision.or(recipe.precision), model)
            }
        }
        let layers = outline.layer_count();
        let layout_options = RegisterOptions::default()
            .suite(Suite::Poseidon252)
            .groups(options.groups)
            .trees(options.chosen_trees(Some(Trees::Joint))?);
        let layout = LayoutRequest::new(&layout_options, recipe)?.resolve(outline, layers)?;
        let registered = layout.blank_registration()?;
        // A decoder's last token has a position, but no row.
        let max_rows = (registered.descriptor.positions() as usize).saturating_sub(1);
        let input = blank_input(&registered.descriptor, rows.min(max_rows).max(1));
        check(&registered, &input).map_err(RegistrationError::NotForContract)?;
        Ok(registered)
    };
    let needs_int16 = options.basis == Some(Basis::Rotated)
        || options.precision == Some(Precision::Extended)
        || options.slice_weights.is_some();
    let int8 = match config {
        ModelConfig::Decoder(config) if !needs_int16 => int8_outline(config),
        _ => None,
    };
    match (options.weights, int8) {
        (Some(Weights::Int8), Some(int8)) => attempt(int8, 1),
        (None, Some(int8)) => attempt(default_outline(config)?, ESTIMATED_TOKENS)
            .or_else(|_| attempt(int8, 1))
            .or_else(|_| attempt(default_outline(config)?, 1)),
        _ => attempt(default_outline(config)?, 1),
    }
}

/// Gives an outline the number of layers of `config`, and the format of `recipe`.
pub fn with_all_layers(
    mut outline: Descriptor,
    config: &ModelConfig,
    recipe: Recipe,
) -> Result<Descriptor, Error> {
    fn repeat<T: Clone>(layers: &mut Vec<T>, count: usize) {
        *layers = layers.iter().cycle().take(count).cloned().collect();
    }
    let count = match config {
        ModelConfig::Encoder(config) => config.layers,
        ModelConfig::Decoder(config) => config.layers,
    };
    if count > MAX_LAYERS {
        return Err(RegistrationError::TooManyLayers(MAX_LAYERS).into());
    }
    if outline.int16().is_some() {
        outline.set_sections(&recipe.format.sections())?;
    }
    match &mut outline {
        Descriptor::Encoder(model) => repeat(&mut model.layers, count),
        Descriptor::Decoder(model) => repeat(&mut model.layers, count),
        Descriptor::Language(model) => repeat(&mut model.layers, count),
    }
    Ok(outline)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::models::defaults::LATEST;
    use obelysk_model::preset;
    use obelysk_model::validate::preset_config;

    #[test]
    fn the_forecast_has_the_requested_layer_groups() {
        let default = RegisterOptions::default();
        for (name, options, groups) in [("smollm2", default, 1), ("smollm2", default.groups(3), 3)]
        {
            let config = ModelConfig::Decoder(preset_config(&preset::named(name).unwrap()));
            let model = forecast(&config, &options, LATEST.recipe, &|_, _| Ok(())).unwrap();
            assert!(model.is_joint());
            assert_eq!(model.groups().count(), groups, "{name}");
        }
    }

    #[test]
    fn int16_is_chosen_unless_only_int8_fits_a_typical_text() {
        use Weights::{Int8, Int16};
        let config = ModelConfig::Decoder(preset_config(&preset::named("smollm2").unwrap()));
        let any = RegisterOptions::default();
        // The numbers are the most tokens that a contract takes with int16 and with int8 weights.
        for (options, [int16, int8], expected) in [
            (any, [100, 100], Some(Int16)),
            (any, [10, 100], Some(Int8)),
            (any, [10, 0], Some(Int16)),
            (any, [0, 0], None),
            (any.weights(Int8), [100, 100], Some(Int8)),
            (any.weights(Int16), [0, 100], None),
            (any.precision(Precision::Extended), [10, 100], Some(Int16)),
        ] {
            let found = forecast(&config, &options, LATEST.recipe, &|model, input| {
                let limit = model.descriptor.int16().map_or(int8, |_| int16);
                (input.tokens() <= limit)
                    .then_some(())
                    .ok_or_else(String::new)
            });
            let weights = found.ok().and_then(|model| Weights::of(&model.descriptor));
            assert_eq!(weights, expected, "{int16} {int8} {options:?}");
        }
    }
}
