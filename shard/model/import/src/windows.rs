//! Determines which layers of a decoder attend to a sliding window.

use super::config::MAX_DIMENSION;
use super::fields::Fields;
use super::{DecoderSpec, ImportError};
use serde_json::json;

const SIZE: &str = "sliding_window";
const LIST: &str = "layer_types";
const CONSISTENT_LIST: &str = "a list that agrees with sliding_window";

/// Reads the window's size. `default` applies if the field is absent, but not if it is `null`.
pub(super) fn size(
    fields: &mut Fields,
    default: Option<usize>,
) -> Result<Option<usize>, ImportError> {
    let default = default.filter(|_| !fields.has(SIZE));
    Ok(fields.take_size(SIZE, MAX_DIMENSION)?.or(default))
}

/// Like [`size`], for a family that always has a window.
pub(super) fn required_size(fields: &mut Fields, default: usize) -> Result<usize, ImportError> {
    fields.take_size_or(SIZE, MAX_DIMENSION, default)
}

/// Like [`size`], for a family whose window needs `use_sliding_window`.
pub(super) fn size_if_enabled(
    fields: &mut Fields,
    default: Option<usize>,
) -> Result<Option<usize>, ImportError> {
    let is_enabled = fields.take_flag("use_sliding_window", false)?;
    Ok(size(fields, default)?.filter(|_| is_enabled))
}

/// Gives `window` to the layers that `layer_types` marks, or without that list to those of `slides`.
pub(super) fn listed_or(
    config: &mut DecoderSpec,
    fields: &mut Fields,
    window: Option<usize>,
    slides: impl Fn(usize) -> bool,
) -> Result<(), ImportError> {
    let listed = read_list(config, fields, |slides| !slides || window.is_some())?;
    let marks = listed.unwrap_or_else(|| (0..config.layers).map(slides).collect());
    config.windows = marks
        .iter()
        .map(|&slides| window.filter(|_| slides))
        .collect();
    Ok(())
}

/// Gives `window` to every layer. The family's class ignores `layer_types`, which must agree.
pub(super) fn in_all_layers(
    config: &mut DecoderSpec,
    fields: &mut Fields,
    window: Option<usize>,
) -> Result<(), ImportError> {
    config.windows.fill(window);
    read_list(config, fields, |slides| slides == window.is_some()).map(drop)
}

/// Refuses a window that the family has not read. Its model attends to all tokens, but generation in
/// `transformers` would drop the keys beyond the window.
pub(super) fn refuse_unread(config: &DecoderSpec, fields: &mut Fields) -> Result<(), ImportError> {
    if let Some(window) = size(fields, None)?.filter(|&window| window < config.positions) {
        fields.refuse(
            SIZE,
            &json!(window),
            "none (this model family attends to all tokens)",
        );
    }
    fields.require(
        "attention_chunk_size",
        &json!(null),
        "none: attention over all tokens or a window",
    );
    read_list(config, fields, |slides| !slides).map(drop)
}

/// Returns for each layer whether the list gives it a window, and refuses invalid entries.
fn read_list(
    config: &DecoderSpec,
    fields: &mut Fields,
    is_valid: impl Fn(bool) -> bool,
) -> Result<Option<Vec<bool>>, ImportError> {
    let value = fields.peek(LIST).clone();
    let list = fields.take_layer_kinds(
        LIST,
        config.transformer_layers(),
        ["full_attention", "sliding_attention"],
        "full_attention or sliding_attention for each layer",
    )?;
    if !list.iter().flatten().copied().all(is_valid) {
        fields.refuse(LIST, &value, CONSISTENT_LIST);
    }
    Ok(list)
}
