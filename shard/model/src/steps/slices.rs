//! Lets a step handle a slice without its neighbours. A descriptor cannot begin with a slice that
//! shares a norm, so a description records every slice as if it had its own. The bounds on its
//! weights are the same either way.

use crate::import::DecoderSpec;
use obelysk_protocol::circuit::descriptor::{Int16Layer, Int16Model, Slice};
use std::collections::BTreeSet;

/// Returns `slice` as a description records it.
pub(super) fn with_own_norm(mut slice: Option<Slice>) -> Option<Slice> {
    if let Some(Slice::FeedForward { shares_norm, .. }) = &mut slice {
        *shares_norm = false;
    }
    slice
}

/// See [`super::Plan::find_slice_weights`].
pub(super) fn find_limit(config: &DecoderSpec, model: &Int16Model) -> Option<u64> {
    let matches = |config: &DecoderSpec| {
        let wanted = model.layers.iter().map(|layer| layer.features.slice);
        wanted.eq((0..config.layers).map(|index| config.slice(index)))
    };
    if matches(config) {
        return None;
    }
    // A limit can be lowered to the size of the largest feed-forward slice that respects it.
    let weights = |layer: &Int16Layer| {
        let rows = 3 * u64::from(layer.inner_width(model));
        let rows = layer.features.experts.map_or(rows, |experts| {
            (rows + 1).saturating_mul(experts.count.into())
        });
        rows.saturating_mul(model.width.into())
    };
    let limits: BTreeSet<u64> = model.layers.iter().map(weights).chain([u64::MAX]).collect();
    limits
        .into_iter()
        .find(|&limit| config.with_slice_weights(limit).as_ref().is_ok_and(matches))
}

/// Replaces a layer's slice.
pub(super) fn with_slice(mut layer: Int16Layer, slice: Option<Slice>) -> Int16Layer {
    layer.features.slice = slice;
    layer
}

/// Extends the description of layer `index` by stand-ins for the slices that share its norm, so
/// that it reads and writes the same hidden states as in the whole model. Returns its position.
pub(super) fn add_neighbours(model: &mut Int16Model, config: &DecoderSpec, index: usize) -> usize {
    for sharing in [index, index + 1] {
        if config.shares_norm(sharing) {
            model
                .layers
                .push(with_slice(model.layers[0].clone(), config.slice(sharing)));
        }
    }
    usize::from(config.shares_norm(index))
}
