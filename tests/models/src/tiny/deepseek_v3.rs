//! Turns a tiny Mistral into a DeepSeek-V3. The first half of its layers are dense.

use super::{Options, Tensors, uniform, unit_gain_spread};
use obelysk_model::toy::Prng;
use serde_json::{Value, json};

const EXPERTS: usize = 8;
const QUERY_RANK: usize = 32;
const KV_RANK: usize = 16;

pub(super) fn adapt_config(config: &mut Value, options: &Options) {
    let half = options.head_dim / 2;
    for (name, value) in [
        ("q_lora_rank", QUERY_RANK),
        ("kv_lora_rank", KV_RANK),
        ("qk_rope_head_dim", half),
        ("qk_nope_head_dim", half),
        ("v_head_dim", half),
        ("num_key_value_heads", options.heads),
        ("n_routed_experts", EXPERTS),
        ("n_group", 2),
        ("topk_group", 1),
        ("num_experts_per_tok", 2),
        ("n_shared_experts", 2),
        ("moe_intermediate_size", options.ffn),
        ("first_k_dense_replace", options.layers / 2),
    ] {
        config[name] = json!(value);
    }
}

pub(super) fn adapt_layer(l: usize, options: &Options, rng: &mut Prng, tensors: &mut Tensors) {
    let Options {
        width,
        ffn,
        head_dim,
        ..
    } = *options;
    let prefix = format!("model.layers.{l}.");
    let is_sparse = l >= options.layers / 2;
    tensors.retain(|name, _| {
        let own = name.strip_prefix(&prefix).unwrap_or_default();
        !(own.starts_with("self_attn.") || (is_sparse && own.starts_with("mlp.")))
    });
    let mut add = |name: &str, shape: &[usize]| {
        let values = match *shape {
            [_, inputs] => uniform(rng, shape, 0.0, unit_gain_spread(inputs)),
            _ => uniform(rng, shape, 1.0, 0.25),
        };
        tensors.insert(format!("{prefix}{name}"), (shape.to_vec(), values));
    };
    let channels = options.heads * head_dim;
    add("self_attn.q_a_proj.weight", &[QUERY_RANK, width]);
    add("self_attn.q_a_layernorm.weight", &[QUERY_RANK]);
    add("self_attn.q_b_proj.weight", &[channels, QUERY_RANK]);
    add(
        "self_attn.kv_a_proj_with_mqa.weight",
        &[KV_RANK + head_dim / 2, width],
    );
    add("self_attn.kv_a_layernorm.weight", &[KV_RANK]);
    add("self_attn.kv_b_proj.weight", &[channels, KV_RANK]);
    add("self_attn.o_proj.weight", &[width, channels / 2]);
    if !is_sparse {
        return;
    }
    add("mlp.gate.weight", &[EXPERTS, width]);
    add("mlp.gate.e_score_correction_bias", &[EXPERTS]);
    let routed = (0..EXPERTS).map(|e| (format!("experts.{e}"), ffn));
    for (block, inner) in routed.chain([("shared_experts".to_owned(), 2 * ffn)]) {
        add(&format!("mlp.{block}.gate_proj.weight"), &[inner, width]);
        add(&format!("mlp.{block}.up_proj.weight"), &[inner, width]);
        add(&format!("mlp.{block}.down_proj.weight"), &[width, inner]);
    }
}
