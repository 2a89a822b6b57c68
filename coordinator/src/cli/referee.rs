//! The engine with which a coordinator settles disputes itself, for small models whose weights it has. Otherwise a third node decides.

use super::home::name_of;
use super::output::Out;
use obelysk_model::validate::{DEFAULT_RATE, Needs};
use obelysk_node::engine::Engine;
use obelysk_node::machine::MemoryBudget;
use obelysk_node::{CacheLimits, ModelFolder, SuiteEngine};
use std::path::Path;
use std::sync::Arc;

/// The largest segment of a model that the coordinator reruns items of. A segment's weights are in memory about three times while it is proved.
const MAX_SEGMENT_WEIGHT_BYTES: u64 = 256 << 20;
/// Disputes are rare, so the caches are those of a small node.
const BUDGET_BYTES: u64 = 1 << 30;

/// The referee for those of `models` that have weights here and are small enough. It spills to `folder`.
pub fn engine(out: &Out, models: Vec<ModelFolder>, folder: &Path) -> Option<Arc<dyn Engine>> {
    let with_weights = models.into_iter().filter(|model| model.path.join("descriptor.bin").is_file());
    let (small, large): (Vec<_>, Vec<_>) = with_weights.partition(is_small);
    for model in &large {
        out.note(&format!("`{}` is too large to rerun on a coordinator, so a third node settles its disputes", name_of(model)));
    }
    let limits = CacheLimits::of(MemoryBudget::new(BUDGET_BYTES)).with_spill_folder(folder.to_owned());
    (!small.is_empty()).then(|| SuiteEngine::within(None, false, small, limits).into_shared())
}

fn is_small(model: &ModelFolder) -> bool {
    let descriptor = &model.registered.descriptor;
    let needs = Needs::estimate(descriptor, descriptor.layer_count() as u64, 1, DEFAULT_RATE);
    needs.is_ok_and(|needs| needs.segments.iter().all(|segment| segment.weight_bytes <= MAX_SEGMENT_WEIGHT_BYTES))
}
