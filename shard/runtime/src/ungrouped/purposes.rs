//! Lays out a model for a Starknet contract, where one joint tree can cost less than layer groups.
//! Each group adds an opening to a proof.

use crate::Error;
use crate::host::Host;
use crate::register::precision::MIN_PLAIN_WIDTH;
use crate::register::purpose::Purpose;
use crate::register::{FeaturePolicy, LayoutRequest, Recipe, RegisterOptions, Suite, Trees};
use obelysk_model::weights::segment_shapes;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::verifier::registered::Registered;

/// Smaller models are cheapest with one layer group. Each group adds an opening, but every call
/// that opens a tree pays for all its rows.
const MIN_GROUPED_WEIGHTS: u64 = 16_000_000_000;

/// Returns the trees for the options' purposes, before the model's size is known. `kept` is the
/// name's registration for a contract, if it stays.
pub(crate) fn trees(options: &RegisterOptions, kept: Option<&Registered>) -> Option<Trees> {
    let is_open = options.is_for(Purpose::Starknet) && options.group_count().is_none();
    let default = is_open.then(|| kept.map_or(Trees::Joint, Trees::of));
    options.trees.or(default)
}

/// Returns how a registration for a contract treats layer features. Without layer groups, it adds
/// none that the model does not need, because they cost gas.
pub(crate) fn contract_features(options: &RegisterOptions) -> FeaturePolicy {
    if options.trees == Some(Trees::Groups) && options.is_for(Purpose::Starknet) {
        FeaturePolicy::Use
    } else {
        FeaturePolicy::ForContract
    }
}

/// Lays a model out for a contract. Unless the options decide, it gets one joint tree, or layer
/// groups if they take less gas.
pub(crate) fn cheapest_for_contract(
    outline: &Descriptor,
    options: &RegisterOptions,
    recipe: Recipe,
    typical_gas: impl Fn(&Registered) -> u64,
) -> Result<Registered, Error> {
    let count = options.suite(Suite::Poseidon252).group_count();
    let lay_out = |trees| {
        let options = RegisterOptions::default()
            .purpose(Purpose::Starknet)
            .suite(Suite::Poseidon252)
            .groups(count)
            .trees(options.trees);
        let options = options.trees(options.chosen_trees(Some(trees))?);
        LayoutRequest::new(&options, recipe)?
            .resolve(outline.clone(), outline.layer_count())?
            .blank_registration()
    };
    let registered = lay_out(Trees::Joint)?;
    let may_choose_groups =
        options.trees.is_none() && count.is_none() && recipe.trees == Trees::Groups;
    if may_choose_groups && weight_count(outline) >= MIN_GROUPED_WEIGHTS {
        let grouped = lay_out(Trees::Groups)?;
        if typical_gas(&grouped) < typical_gas(&registered) {
            return Ok(grouped);
        }
    }
    Ok(registered)
}

fn weight_count(outline: &Descriptor) -> u64 {
    let shapes = (0..segment_count(outline)).flat_map(|segment| segment_shapes(outline, segment));
    shapes
        .map(|(_, inputs, outputs)| (inputs * outputs) as u64)
        .sum()
}

/// Warns if a wide model does not get extended precision, because it has no layer groups.
pub(crate) fn note_if_imprecise(host: &dyn Host, forecast: &Registered, options: &RegisterOptions) {
    let is_wide = forecast
        .descriptor
        .int16()
        .is_some_and(|model| model.width >= MIN_PLAIN_WIDTH);
    if is_wide && !forecast.is_grouped() && options.precision.is_none() {
        host.note(
            "a model this wide may fail the fidelity test without `--precision extended`, which \
             the contract supports",
        );
    }
}
