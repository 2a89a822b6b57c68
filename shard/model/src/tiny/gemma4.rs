//! Turns a tiny Gemma 2 into a dense Gemma 4. Its last layer has full attention, with one KV head
//! of twice the width whose keys are its values.

use super::{Options, Tensors, uniform, unit_gain_spread};
use crate::toy::Prng;
use serde_json::{Value, json};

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
