//! Recognises the `quantization_config` of checkpoints whose weights the importer dequantises.
//!
//! Such a model is registered as the float function of its dequantised weights. Engines that also
//! quantise activations or the KV cache compute slightly different logits.

use super::ImportError;
use super::fields::Fields;
use super::multimodal::text_settings;
use super::unpacked::{GGUF, LINK_PREFIX};
use serde_json::Value;
use std::path::Path;

/// Returns the name of the format that the weights of the model in `folder` are dequantised from,
/// or `None` if they are stored as floats.
///
/// # Errors
/// Fails if `config.json` cannot be read, or names a quantisation that is not supported.
pub fn dequantised_from(folder: &Path) -> Result<Option<String>, ImportError> {
    take_format(&mut text_settings(Fields::read(
        &folder.join("config.json"),
    )?)?)
}

/// Like [`dequantised_from`], for the fields of a `config.json`.
pub(super) fn take_format(fields: &mut Fields) -> Result<Option<String>, ImportError> {
    let Some(config) = fields.take("quantization_config") else {
        return Ok(None);
    };
    let method = ["quant_method", "quant_algo"]
        .into_iter()
        .find_map(|key| config[key].as_str())
        .unwrap_or("quantization_config");
    let is_unpacked = || {
        let link = fields.file().with_file_name(format!("{LINK_PREFIX}{GGUF}"));
        link.is_file()
    };
    if method == GGUF && is_unpacked() {
        let types = config["types"].as_array().into_iter().flatten();
        let types: Vec<&str> = types.filter_map(Value::as_str).collect();
        return Ok(Some(format!("GGUF {}", types.join(", "))));
    }
    if method == "mxfp4" {
        return Ok(Some("MXFP4".to_owned()));
    }
    if is_fp8(method, &config) {
        return Ok(Some("FP8".to_owned()));
    }
    Err(ImportError::Quantised {
        file: fields.file().to_owned(),
        method: method.to_owned(),
    })
}

/// Returns whether the configuration describes FP8 weights that only need to be multiplied by their
/// scales.
fn is_fp8(method: &str, config: &Value) -> bool {
    match method {
        "fp8" | "fbgemm_fp8" | "FP8" => has_supported_blocks(&config["weight_block_size"]),
        "modelopt" => config["quant_algo"] == "FP8",
        "compressed-tensors" => {
            let is_fp8_group = |group: &Value| {
                let weights = &group["weights"];
                weights["type"] == "float"
                    && weights["num_bits"] == 8
                    && weights["symmetric"] != false
                    && has_supported_blocks(&weights["block_structure"])
                    && has_supported_blocks(&weights["group_size"])
            };
            // Transforms rotate activations at run time, which changes the function.
            let transforms = config["transform_config"].as_object();
            let groups = config["config_groups"].as_object();
            transforms.is_none_or(|transforms| transforms.is_empty())
                && groups
                    .is_some_and(|groups| !groups.is_empty() && groups.values().all(is_fp8_group))
        }
        _ => false,
    }
}

/// Returns whether block sizes are absent or powers of two. Only then do the shapes of a weight and
/// its scales determine them.
fn has_supported_blocks(sizes: &Value) -> bool {
    match sizes {
        Value::Null => true,
        Value::Array(sizes) => sizes.iter().all(has_supported_blocks),
        size => size.as_u64().is_some_and(u64::is_power_of_two),
    }
}
