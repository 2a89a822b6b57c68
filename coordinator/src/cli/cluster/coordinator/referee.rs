//! Builds the referee: the engine with which a coordinator settles disputes (conflicting results
//! from nodes) by rerunning the work itself. It covers only small models whose weights are local.
//! For other models, a third node decides.

use crate::cli::common::home::name_of;
use crate::cli::common::output::Out;
use obelysk_model::weights::segment_shapes;
use obelysk_net::engine::Engine;
use obelysk_node::{CacheLimits, SuiteEngine};
use obelysk_runtime::machine::MemoryBudget;
use obelysk_runtime::models::model_folder::ModelFolder;
use std::sync::Arc;

/// Maximum weight size of a work item that the coordinator will rerun. Proving it takes about three
/// times that much memory.
const MAX_ITEM_WEIGHT_BYTES: usize = 256 << 20;
/// The referee's memory budget. Disputes are rare, so its caches are sized like those of a small
/// node.
const BUDGET_BYTES: u64 = 1 << 30;

/// Builds the referee for the models that have local weights and are small enough, or returns
/// `None` if there are none.
pub(crate) fn build_engine(out: &Out, models: Vec<ModelFolder>) -> Option<Arc<dyn Engine>> {
    let with_weights = models
        .into_iter()
        .filter(|model| model.path.join("descriptor.bin").is_file());
    let (small_models, large_models): (Vec<_>, Vec<_>) = with_weights.partition(is_small);
    for model in &large_models {
        out.note(&format!(
            "`{}` is too large to rerun on a coordinator, so a third node settles its disputes",
            name_of(model)
        ));
    }
    let limits = CacheLimits::from_budget(MemoryBudget::new(BUDGET_BYTES));
    (!small_models.is_empty())
        .then(|| SuiteEngine::with_limits(None, false, small_models, limits).into_shared())
}

/// Returns whether the weights of every work item are within the limit.
fn is_small(model: &ModelFolder) -> bool {
    let registered = &model.registered;
    let descriptor = &registered.descriptor;
    registered
        .groups()
        .ranges()
        .iter()
        .cloned()
        .all(|segments| {
            let shapes = segments.flat_map(|segment| segment_shapes(descriptor, segment));
            let weights: usize = shapes.map(|(_, inputs, outputs)| inputs * outputs).sum();
            weights * descriptor.weight_digits() <= MAX_ITEM_WEIGHT_BYTES
        })
}
