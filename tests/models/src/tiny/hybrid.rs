//! Writes a tiny checkpoint of Qwen3.5, whose even layers have the gated delta rule.

use super::{Family, Options, uniform, unit_gain_spread};
use obelysk_model::toy::Prng;
use serde_json::json;
use std::io;
use std::path::Path;

const KEY_HEADS: usize = 2;
const VALUE_HEADS: usize = 4;
const HEAD_DIM: usize = 8;
const TAPS: usize = 4;

/// Like [`write`](super::write), for `Qwen3_5ForCausalLM`.
///
/// # Errors
/// The same.
pub fn write_hybrid(folder: &Path, seed: u64, options: &Options) -> io::Result<()> {
    let mut config = super::config(Family::Qwen3, options);
    config["architectures"] = json!(["Qwen3_5ForCausalLM"]);
    config["model_type"] = json!("qwen3_5_text");
    config["full_attention_interval"] = json!(2);
    config["linear_num_key_heads"] = json!(KEY_HEADS);
    config["linear_num_value_heads"] = json!(VALUE_HEADS);
    config["linear_key_head_dim"] = json!(HEAD_DIM);
    config["linear_value_head_dim"] = json!(HEAD_DIM);
    if let Some(fields) = config.as_object_mut() {
        fields.retain(|name, _| !name.contains("window"));
    }
    super::write_settings(Family::Qwen3, &config, folder, options)?;

    let mut tensors = super::tensors(Family::Qwen3, seed, options);
    // These gains are stored less one.
    for (_, (_, gains)) in tensors.iter_mut().filter(|(name, _)| name.contains("norm")) {
        gains.iter_mut().for_each(|gain| *gain -= 1.0);
    }
    let mut rng = Prng::new(!seed);
    for layer in 0..options.layers {
        let prefix = format!("model.layers.{layer}");
        let own = if layer.is_multiple_of(2) {
            tensors.retain(|name, _| !name.starts_with(&format!("{prefix}.self_attn.")));
            delta_tensors(options.width)
        } else {
            // Each head's gate follows its query.
            let shape = vec![2 * options.heads * options.head_dim, options.width];
            vec![("self_attn.q_proj.weight", shape, 0.0)]
        };
        for (name, shape, centre) in own {
            let values = uniform(
                &mut rng,
                &shape,
                centre,
                unit_gain_spread(shape[shape.len() - 1]),
            );
            tensors.insert(format!("{prefix}.{name}"), (shape, values));
        }
    }
    super::save(&tensors, options, folder)
}

/// Returns the name, the shape and the mean of each tensor of the delta rule.
fn delta_tensors(width: usize) -> Vec<(&'static str, Vec<usize>, f32)> {
    let values = VALUE_HEADS * HEAD_DIM;
    let projected = 2 * KEY_HEADS * HEAD_DIM + values;
    vec![
        (
            "linear_attn.in_proj_qkv.weight",
            vec![projected, width],
            0.0,
        ),
        ("linear_attn.in_proj_z.weight", vec![values, width], 0.0),
        (
            "linear_attn.in_proj_a.weight",
            vec![VALUE_HEADS, width],
            0.0,
        ),
        (
            "linear_attn.in_proj_b.weight",
            vec![VALUE_HEADS, width],
            0.0,
        ),
        ("linear_attn.conv1d.weight", vec![projected, 1, TAPS], 0.0),
        ("linear_attn.dt_bias", vec![VALUE_HEADS], 0.0),
        // The heads forget so slowly that their state outlasts a chunk.
        ("linear_attn.A_log", vec![VALUE_HEADS], -4.0),
        ("linear_attn.norm.weight", vec![HEAD_DIM], 1.0),
        ("linear_attn.out_proj.weight", vec![width, values], 0.0),
    ]
}
