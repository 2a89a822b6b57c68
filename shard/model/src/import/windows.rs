//! Determines which layers of a decoder attend to a sliding window.

use super::ImportError;
use super::config::MAX_DIMENSION;
use super::family::Family;
use super::fields::Fields;
use serde_json::json;

/// Returns the sliding window of each layer. `unrotated` says for each layer whether it has no
/// rotary embedding, and `positions` is the maximum sequence length.
pub(super) fn read(
    family: Family,
    fields: &mut Fields,
    unrotated: &[bool],
    positions: usize,
) -> Result<Vec<Option<usize>>, ImportError> {
    let layers = unrotated.len();
    let window = read_size(family, fields, positions)?;
    let sliding: Vec<bool> = match family {
        Family::Qwen2 | Family::Qwen3 => {
            let first = match fields.take("max_window_layers") {
                // 28 is the default of the `transformers` class.
                None => 28,
                Some(n) => n.as_u64().ok_or_else(|| {
                    fields.unsupported_error("max_window_layers", &n, "a number of layers")
                })? as usize,
            };
            (0..layers).map(|l| l >= first).collect()
        }
        Family::Gemma2 | Family::GptOss => (0..layers).map(|l| l.is_multiple_of(2)).collect(),
        Family::Gemma3 => {
            let period = fields
                .take_size("sliding_window_pattern", MAX_DIMENSION)?
                .unwrap_or(6);
            (1..=layers).map(|n| !n.is_multiple_of(period)).collect()
        }
        Family::SmolLm3 => unrotated.to_vec(),
        _ => vec![true; layers],
    };
    let derived_windows: Vec<_> = sliding
        .iter()
        .map(|&slides| window.filter(|_| slides))
        .collect();
    let Some(layer_types) = fields.take_strings("layer_types")? else {
        return Ok(derived_windows);
    };
    if family == Family::Llama4 {
        // The model is limited to its first chunk, in which both kinds are the same.
        let is_known = |kind: &String| kind == "full_attention" || kind == "chunked_attention";
        if layer_types.len() == layers && layer_types.iter().all(is_known) {
            return Ok(derived_windows);
        }
        let supported = "full_attention or chunked_attention for each layer";
        return Err(fields.unsupported_error("layer_types", &json!(layer_types), supported));
    }
    let kinds = ["full_attention", "sliding_attention"];
    if layer_types.len() != layers
        || layer_types
            .iter()
            .any(|kind| !kinds.contains(&kind.as_str()))
    {
        return Err(fields.unsupported_error(
            "layer_types",
            &json!(layer_types),
            "full_attention or sliding_attention for each layer",
        ));
    }
    let listed_windows: Vec<_> = layer_types
        .iter()
        .map(|kind| window.filter(|_| kind == kinds[1]))
        .collect();
    // Follow the list where the `transformers` class does (there, a Mistral with a list is a
    // Ministral). For other families the list must agree with the derived windows.
    let uses_list = matches!(
        family,
        Family::Mistral
            | Family::Qwen2
            | Family::Qwen3
            | Family::Gemma2
            | Family::Gemma3
            | Family::SmolLm3
            | Family::GptOss
    );
    let window_missing = window.is_none() && layer_types.iter().any(|kind| kind == kinds[1]);
    if window_missing || (!uses_list && listed_windows != derived_windows) {
        return Err(fields.unsupported_error(
            "layer_types",
            &json!(layer_types),
            "a list that agrees with sliding_window",
        ));
    }
    Ok(listed_windows)
}

/// Reads the window of those layers that have one.
fn read_size(
    family: Family,
    fields: &mut Fields,
    positions: usize,
) -> Result<Option<usize>, ImportError> {
    const NAME: &str = "sliding_window";
    let class_default =
        (!fields.has(NAME)).then_some(if family == Family::GptOss { 128 } else { 4096 });
    let window = fields.take_size(NAME, MAX_DIMENSION)?;
    let mut if_enabled = |window: Option<usize>| {
        let is_enabled = fields.take_flag("use_sliding_window", false)?;
        Ok(window.filter(|_| is_enabled))
    };
    match family {
        Family::Phi3 | Family::Mixtral => Ok(window),
        Family::Gemma3 | Family::GptOss if window.or(class_default).is_none() => {
            Err(fields.missing_error(NAME, "a positive integer"))
        }
        Family::Mistral | Family::Gemma2 | Family::Gemma3 | Family::GptOss => {
            Ok(window.or(class_default))
        }
        Family::Qwen2 | Family::Qwen3 | Family::Qwen3Moe => if_enabled(window.or(class_default)),
        Family::SmolLm3 => if_enabled(window),
        // The other models attend to all tokens, but generation in `transformers` would drop the
        // keys beyond the window.
        _ if window.is_some_and(|window| window < positions) => Err(fields.unsupported_error(
            NAME,
            &json!(window),
            "none (this model family attends to all tokens)",
        )),
        _ => Ok(None),
    }
}
