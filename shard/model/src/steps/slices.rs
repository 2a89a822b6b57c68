//! Lets a step handle a slice without its neighbours. A descriptor cannot begin with a slice that
//! shares a norm, so a description records every slice as if it had its own. The bounds on its
//! weights are the same either way.

use crate::import::DecoderConfig;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model, Slice};

/// Returns `slice` as a description records it.
pub(super) fn with_own_norm(mut slice: Option<Slice>) -> Option<Slice> {
    if let Some(Slice::FeedForward { shares_norm, .. }) = &mut slice {
        *shares_norm = false;
    }
    slice
}

/// Replaces a layer's slice.
pub(super) fn with_slice(mut layer: Int16Layer, slice: Option<Slice>) -> Int16Layer {
    let mut features = layer.features();
    features.slice = slice;
    layer.set_features(&features);
    layer
}

/// Extends the description of layer `index` by stand-ins for the slices that share its norm, so
/// that it reads and writes the same hidden states as in the whole model. Returns its position.
pub(super) fn add_neighbours(
    model: &mut Int16Model,
    config: &DecoderConfig,
    index: usize,
) -> usize {
    for sharing in [index, index + 1] {
        if config.shares_norm(sharing) {
            model
                .layers
                .push(with_slice(model.layers[0].clone(), config.slice(sharing)));
        }
    }
    usize::from(config.shares_norm(index))
}
