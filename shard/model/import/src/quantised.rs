//! Recognises the `quantization_config` of checkpoints whose weights the importer dequantises.
//!
//! Such a model is registered as the float function of its dequantised weights. Engines that also
//! quantise activations or the KV cache compute slightly different logits.

use super::ImportError;
use super::config::MAX_DIMENSION;
use super::fields::Fields;
use super::multimodal::text_settings;
use super::unpacked::{GGUF, LINK_PREFIX};
use serde_json::Value;
use std::collections::BTreeSet;
use std::path::Path;

/// Describes how a checkpoint's weights are encoded, as far as their names and shapes do not tell.
#[derive(Clone, Debug, Default)]
pub struct WeightEncoding {
    /// The format's name in reports, or `None` for floats.
    pub name: Option<String>,
    /// How integers are packed into words.
    pub packing: Packing,
    /// Whether every integer weight must have zero points.
    pub needs_zeros: bool,
    /// Whether every integer weight must list the group of each input.
    pub needs_groups: bool,
    /// MiMo's arrangement of its queries, keys and values.
    pub shards: Option<AttentionShards>,
}

/// A library's way to store integer weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Packing {
    /// The checkpoint declares no integer weights.
    #[default]
    None,
    /// compressed-tensors.
    CompressedTensors {
        /// The bits of a weight, if all layers agree.
        bits: Option<usize>,
    },
    /// AWQ's format `gemm`.
    Awq,
    /// GPTQ.
    Gptq {
        /// Whether each zero point is stored less one, as in the first version of the format.
        has_lowered_zeros: bool,
    },
}

/// The heads of a checkpoint that was quantised in shards for tensor parallelism. Each shard has its
/// share of the queries, then of the keys, then of the values.
#[derive(Clone, Copy, Debug)]
pub struct AttentionShards {
    /// Number of shards.
    pub count: usize,
    /// Number of query heads in all shards.
    pub heads: usize,
    /// Channels of a query or key head.
    pub key_dim: usize,
    /// Channels of a value head.
    pub value_dim: usize,
    /// Number of rows that share an FP8 scale.
    pub block_rows: usize,
}

/// Returns the name of the format that the weights of the model in `folder` are dequantised from,
/// or `None` if they are stored as floats.
///
/// # Errors
/// Fails if `config.json` cannot be read, or names a quantisation that is not supported.
pub fn dequantised_from(folder: &Path) -> Result<Option<String>, ImportError> {
    Ok(WeightEncoding::read(folder)?.name)
}

impl WeightEncoding {
    /// Reads the encoding of the model in `folder`.
    ///
    /// # Errors
    /// As [`dequantised_from`].
    pub fn read(folder: &Path) -> Result<Self, ImportError> {
        let mut fields = text_settings(Fields::read(&folder.join("config.json"))?)?;
        let shards = AttentionShards::read(&mut fields)?;
        Ok(Self {
            shards,
            ..Self::take(&mut fields)?
        })
    }

    /// Reads the format from the fields of a `config.json`.
    pub(super) fn take(fields: &mut Fields) -> Result<Self, ImportError> {
        let Some(config) = fields.take("quantization_config") else {
            return Ok(Self::default());
        };
        let file = fields.file().to_owned();
        let method = ["quant_method", "quant_algo"]
            .into_iter()
            .find_map(|key| config[key].as_str())
            .unwrap_or("quantization_config");
        let is_unpacked = || {
            file.with_file_name(format!("{LINK_PREFIX}{GGUF}"))
                .is_file()
        };
        let encoding = match method {
            GGUF if is_unpacked() => {
                let types = config["types"].as_array().into_iter().flatten();
                let types: Vec<&str> = types.filter_map(Value::as_str).collect();
                Ok(Self::named(
                    format!("GGUF {}", types.join(", ")),
                    Packing::None,
                ))
            }
            "mxfp4" => Ok(Self::named("MXFP4", Packing::None)),
            // With this `store_dtype`, the experts have a 4-bit format of their publisher's.
            _ if is_fp8(method, &config) => {
                require(&config, "store_dtype", |name| *name != "mxfp4")
                    .map(|()| Self::named("FP8", Packing::None))
            }
            "compressed-tensors" => read_compressed_tensors(&config),
            "awq" => read_awq(&config),
            "gptq" => read_gptq(&config),
            _ if config["quant_algo"].is_string() => read_modelopt(&config),
            _ => Err(String::new()),
        };
        encoding.map_err(|setting| ImportError::Quantised {
            file,
            method: if setting.is_empty() {
                method.to_owned()
            } else {
                format!("{method}, with {setting}")
            },
        })
    }

    fn named(name: impl Into<String>, packing: Packing) -> Self {
        Self {
            name: Some(name.into()),
            packing,
            ..Self::default()
        }
    }
}

impl AttentionShards {
    /// Returns the shards of MiMo's own FP8 checkpoints: one for each key head of full attention.
    fn read(fields: &mut Fields) -> Result<Option<Self>, ImportError> {
        let class = &fields.peek("architectures")[0];
        let is_mimo = [class, fields.peek("model_type")].iter().any(|name| {
            let name = name.as_str().unwrap_or_default();
            name.starts_with("MiMoV2") || name.starts_with("mimo_v2")
        });
        if !is_mimo {
            return Ok(None);
        }
        let block_rows = fields.peek("quantization_config")["weight_block_size"][0].as_u64();
        let block_rows = block_rows.filter(|rows| (1..=MAX_DIMENSION as u64).contains(rows));
        let mut size = |name, default| fields.take_size_or(name, MAX_DIMENSION, default);
        Ok(Some(Self {
            count: size("num_key_value_heads", 4)?,
            heads: size("num_attention_heads", 64)?,
            key_dim: size("head_dim", 192)?,
            value_dim: size("v_head_dim", 128)?,
            block_rows: block_rows.unwrap_or(128) as usize,
        }))
    }
}

/// Checks a setting, unless it is absent. The error names it with its value.
fn require(config: &Value, key: &str, is_supported: impl Fn(&Value) -> bool) -> Result<(), String> {
    let value = &config[key];
    if value.is_null() || is_supported(value) {
        return Ok(());
    }
    if value.is_object() {
        return Err(format!("`{key}`"));
    }
    Err(format!("`{key}` {:.60}", value.to_string()))
}

/// Returns whether a value is one of these names, in any case.
fn is_one_of(value: &Value, names: &[&str]) -> bool {
    let value = value.as_str().unwrap_or_default();
    names.iter().any(|name| value.eq_ignore_ascii_case(name))
}

/// Returns whether a group has a size that the shapes determine. -1 means a whole row.
fn is_supported_group(size: &Value) -> bool {
    *size == -1 || has_supported_blocks(size)
}

fn read_awq(config: &Value) -> Result<WeightEncoding, String> {
    for key in ["version", "format", "checkpoint_format"] {
        require(config, key, |name| is_one_of(name, &["gemm"]))?;
    }
    require(config, "backend", |name| !is_one_of(name, &["llm-awq"]))?;
    require(config, "bits", |bits| *bits == 4)?;
    require(config, "group_size", is_supported_group)?;
    require(config, "adapter", |_| false)?;
    Ok(WeightEncoding::named("AWQ int4", Packing::Awq))
}

fn read_gptq(config: &Value) -> Result<WeightEncoding, String> {
    const FORMATS: [&str; 2] = ["checkpoint_format", "format"];
    for key in FORMATS {
        require(config, key, |name| is_one_of(name, &["gptq", "gptq_v2"]))?;
    }
    // `dynamic` overrides these two settings for some modules.
    let overrides = config["dynamic"].as_object().into_iter().flatten();
    for settings in overrides.map(|(_, settings)| settings).chain([config]) {
        require(settings, "bits", |bits| {
            matches!(bits.as_u64(), Some(2..=4 | 8))
        })?;
        require(settings, "group_size", is_supported_group)?;
    }
    require(config, "is_marlin_format", |flag| *flag == false)?;
    require(config, "pack_dtype", |name| is_one_of(name, &["int32"]))?;
    // A rotation also acts on activations, and an adapter corrects the weights from another file.
    require(config, "rotation", |_| false)?;
    require(config, "adapter", |_| false)?;
    let format = FORMATS
        .iter()
        .map(|key| &config[key])
        .find(|name| !name.is_null());
    let packing = Packing::Gptq {
        has_lowered_zeros: format.is_none_or(|name| is_one_of(name, &["gptq"])),
    };
    let bits = config["bits"].as_u64().unwrap_or(4);
    Ok(WeightEncoding {
        needs_groups: config["desc_act"] == true,
        ..WeightEncoding::named(format!("GPTQ int{bits}"), packing)
    })
}

fn read_modelopt(config: &Value) -> Result<WeightEncoding, String> {
    const FP8: [&str; 3] = ["FP8", "FP8_PER_CHANNEL_PER_TOKEN", "MXFP8"];
    const NVFP4: [&str; 3] = ["NVFP4", "W4A16_NVFP4", "W4A8_NVFP4_FP8"];
    let layers: Vec<&Value> = match config["quantized_layers"].as_object() {
        Some(layers) if config["quant_algo"] == "MIXED_PRECISION" => layers.values().collect(),
        _ => vec![config],
    };
    let mut names = BTreeSet::new();
    for layer in layers {
        let is_nvfp4 = is_one_of(&layer["quant_algo"], &NVFP4);
        require(layer, "quant_algo", |name| {
            is_nvfp4 || is_one_of(name, &FP8)
        })?;
        require(layer, "group_size", is_supported_group)?;
        names.insert(if is_nvfp4 { "NVFP4" } else { "FP8" });
    }
    Ok(WeightEncoding::named(
        Vec::from_iter(names).join(", "),
        Packing::None,
    ))
}

fn read_compressed_tensors(config: &Value) -> Result<WeightEncoding, String> {
    const FORMATS: [&str; 8] = [
        "float-quantized",
        "int-quantized",
        "naive-quantized",
        "pack-quantized",
        "nvfp4-pack-quantized",
        "mxfp4-pack-quantized",
        "mxfp8-quantized",
        "mixed-precision",
    ];
    // Transforms rotate activations at run time, which changes the function.
    require(config, "transform_config", |value| {
        value
            .as_object()
            .is_some_and(|transforms| transforms.is_empty())
    })?;
    require(&config["sparsity_config"], "format", |name| {
        *name == "dense"
    })?;
    require(config, "format", |name| is_one_of(name, &FORMATS))?;
    let mut names = BTreeSet::new();
    let mut widths = BTreeSet::new();
    let mut integers = Vec::new();
    let groups = config["config_groups"].as_object().into_iter().flatten();
    for (_, group) in groups.filter(|(_, group)| !group["weights"].is_null()) {
        let weights = &group["weights"];
        require(group, "format", |name| is_one_of(name, &FORMATS))?;
        require(weights, "group_size", is_supported_group)?;
        require(weights, "block_structure", has_supported_blocks)?;
        let is_float = weights["type"] == "float";
        require(weights, "symmetric", |flag| *flag == true || !is_float)?;
        require(weights, "type", |name| is_one_of(name, &["int", "float"]))?;
        names.insert(match weights["num_bits"].as_u64().unwrap_or(8) {
            8 if is_float => "FP8".to_owned(),
            4 if is_float && weights["group_size"] == 32 => "MXFP4".to_owned(),
            4 if is_float => "NVFP4".to_owned(),
            bits @ 1..=8 if !is_float => {
                widths.insert(bits as usize);
                integers.push(weights);
                format!("compressed-tensors int{bits}")
            }
            bits => return Err(format!("`num_bits` {bits}")),
        });
    }
    if names.is_empty() {
        return Err("no `weights` in `config_groups`".to_owned());
    }
    let packing = Packing::CompressedTensors {
        bits: widths.first().copied().filter(|_| widths.len() == 1),
    };
    Ok(WeightEncoding {
        needs_zeros: integers.iter().all(|weights| weights["symmetric"] == false),
        needs_groups: integers
            .iter()
            .all(|weights| weights["actorder"] == "group"),
        ..WeightEncoding::named(Vec::from_iter(names).join(", "), packing)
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
