//! Recovers how a registered model was cut into slices, so that its id can be reproduced.

use crate::models::model_folder::ModelFolder;
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::Plan;
use std::path::Path;

/// Returns a limit on a slice's weights that cuts `source` like `model`, unless the default does.
pub(super) fn weights_limit(model: &ModelFolder, source: &Path) -> Option<u64> {
    let descriptor = model.registered.descriptor.int16()?;
    let plan = Plan::read(source, &QuantiseOptions::default()).ok()?;
    plan.find_slice_weights(descriptor)
}
