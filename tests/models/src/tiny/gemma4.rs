//! Turns a tiny Gemma 2 into a Gemma 4, dense or with experts. Its last layer has full attention,
//! with one KV head of twice the width whose keys are its values.

use super::{Options, Tensors, uniform, unit_gain_spread};
use obelysk_model::toy::Prng;
use serde_json::{Value, json};

/// Number of experts, of which a token uses two.
const EXPERTS: usize = 5;
/// Number of inner channels of an expert.
const EXPERT_CHANNELS: usize = 16;

pub(super) fn adapt_config(config: &mut Value, options: &Options) {
    config["hidden_size_per_layer_input"] = json!(0);
    config["attention_k_eq_v"] = json!(true);
    config["global_head_dim"] = json!(2 * options.head_dim);
    config["num_global_key_value_heads"] = json!(1);
    let mut kinds = vec!["sliding_attention"; options.layers - 1];
    kinds.push("full_attention");
    config["layer_types"] = json!(kinds);
}

pub(super) fn adapt_layer(l: usize, options: &Options, rng: &mut Prng, tensors: &mut Tensors) {
    let prefix = format!("model.layers.{l}.");
    let is_full = l + 1 == options.layers;
    // Gemma 4 adds nothing to its stored gains.
    for (name, (shape, values)) in tensors.iter_mut() {
        if shape.len() == 1
            && (name.starts_with(&prefix) || (l == 0 && name == "model.norm.weight"))
        {
            values.iter_mut().for_each(|gain| *gain += 1.0);
        }
    }
    let mut add = |name: &str, shape: &[usize], centre: f32, spread: f32| {
        let values = uniform(rng, shape, centre, spread);
        tensors.insert(format!("{prefix}{name}"), (shape.to_vec(), values));
    };
    let dim = options.head_dim << u8::from(is_full);
    add("layer_scalar", &[1], 0.2, 0.1);
    add("self_attn.q_norm.weight", &[dim], 1.0, 0.25);
    add("self_attn.k_norm.weight", &[dim], 0.2, 0.05);
    if is_full {
        let queries = options.heads * dim;
        let width = options.width;
        for (name, shape) in [
            ("q", [queries, width]),
            ("k", [dim, width]),
            ("o", [width, queries]),
        ] {
            add(
                &format!("self_attn.{name}_proj.weight"),
                &shape,
                0.0,
                unit_gain_spread(shape[1]),
            );
        }
        tensors.remove(&format!("{prefix}self_attn.v_proj.weight"));
    }
}

pub(super) fn adapt_config_with_experts(config: &mut Value, options: &Options) {
    adapt_config(config, options);
    config["enable_moe_block"] = json!(true);
    config["num_experts"] = json!(EXPERTS);
    config["top_k_experts"] = json!(2);
    config["moe_intermediate_size"] = json!(EXPERT_CHANNELS);
}

pub(super) fn adapt_layer_with_experts(
    l: usize,
    options: &Options,
    rng: &mut Prng,
    tensors: &mut Tensors,
) {
    adapt_layer(l, options, rng, tensors);
    let mut add = |name: &str, shape: &[usize], centre: f32, spread: f32| {
        let values = uniform(rng, shape, centre, spread);
        tensors.insert(format!("model.layers.{l}.{name}"), (shape.to_vec(), values));
    };
    let width = options.width;
    for name in [
        "pre_feedforward_layernorm_2.weight",
        "post_feedforward_layernorm_1.weight",
        "post_feedforward_layernorm_2.weight",
        "router.scale",
    ] {
        add(name, &[width], 1.0, 0.25);
    }
    add("router.per_expert_scale", &[EXPERTS], 1.0, 0.5);
    add("router.proj.weight", &[EXPERTS, width], 0.0, 2.0);
    for (name, [outputs, inputs]) in [
        ("experts.gate_up_proj", [2 * EXPERT_CHANNELS, width]),
        ("experts.down_proj", [width, EXPERT_CHANNELS]),
    ] {
        add(
            name,
            &[EXPERTS, outputs, inputs],
            0.0,
            unit_gain_spread(inputs),
        );
    }
}
