//! Tests the forms of checkpoints that publishers and quantisers write, but `transformers` does not.
//! Each is made from one that it wrote, and must give the same logits.

use super::{Case, assert_refused};
use crate::decoder_import::{edit_json, import_and_build, rewrite_tensors};
use obelysk_model::import::omits_vision_tower;
use safetensors::Dtype;
use serde_json::json;

/// Returns the transposed matrices of a stack of bf16 matrices.
fn transpose(bytes: &[u8], rows: usize, columns: usize) -> Vec<u8> {
    let matrices = bytes.as_chunks::<2>().0.chunks(rows * columns);
    let transposed = matrices
        .flat_map(|matrix| (0..columns).flat_map(move |c| matrix[c..].iter().step_by(columns)));
    transposed.flatten().copied().collect()
}

#[test]
fn qwen3_vl_publishes_its_experts_transposed() {
    let case = Case::named("qwen3_vl_moe");
    let folder = case.write();
    rewrite_tensors(folder.path(), |name, dtype, shape, bytes| match *shape {
        [experts, rows, columns] if name.contains(".experts.") => {
            vec![(
                name.to_owned(),
                dtype,
                vec![experts, columns, rows],
                transpose(&bytes, rows, columns),
            )]
        }
        _ => vec![(name.to_owned(), dtype, shape, bytes)],
    });
    case.assert_logits(folder.path());
}

#[test]
fn stacked_experts_may_be_split_into_matrices() {
    for (name, is_interleaved) in [("llama4_text", false), ("gpt_oss", true)] {
        let case = Case::named(name);
        let folder = case.write();
        rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
            let Some((block, tensor)) = name.split_once(".experts.") else {
                return vec![(name.to_owned(), dtype, shape, bytes)];
            };
            // Both families store [experts, inputs, outputs]. A bias has no inputs.
            let (kind, inputs) = if shape.len() == 3 {
                ("weight", shape[1])
            } else {
                ("bias", 1)
            };
            let outputs = shape[shape.len() - 1];
            let letters: &[&str] = if tensor.starts_with("down") {
                &["down"]
            } else {
                &["gate", "up"]
            };
            let count = outputs / letters.len();
            let by_output = transpose(&bytes, inputs, outputs);
            let mut tensors = Vec::new();
            for (e, expert) in by_output.chunks(2 * inputs * outputs).enumerate() {
                for (i, letter) in letters.iter().enumerate() {
                    let row = |r: usize| {
                        if is_interleaved {
                            r * letters.len() + i
                        } else {
                            i * count + r
                        }
                    };
                    let rows =
                        (0..count).flat_map(|r| &expert[2 * inputs * row(r)..][..2 * inputs]);
                    let name = format!("{block}.experts.{e}.{letter}_proj.{kind}");
                    let shape = [count, inputs][..shape.len() - 1].to_vec();
                    tensors.push((name, dtype, shape, rows.copied().collect()));
                }
            }
            tensors
        });
        case.assert_logits(folder.path());
    }
}

#[test]
fn mimo_is_read_under_its_publishers_settings() {
    // This case has other rotations, so that reading the defaults would show.
    let case = Case::named("mimo_sparse");
    let folder = case.write();
    edit_json(folder.path(), "config.json", |config| {
        let object = config.as_object_mut().unwrap();
        for name in [
            "rope_parameters",
            "mlp_layer_types",
            "layer_types",
            "rms_norm_eps",
        ] {
            object.remove(name).unwrap();
        }
        let published = json!({
            "model_type": "mimo_v2", "architectures": ["MiMoV2ForCausalLM"], "vision_config": {},
            "rope_theta": 30.0, "swa_rope_theta": 7.0, "partial_rotary_factor": 0.5,
            "rope_scaling": { "type": "default" }, "layernorm_epsilon": 0.01,
            "hybrid_layer_pattern": [0, 1], "moe_layer_freq": [1, 1], "attention_chunk_size": 4,
            "swa_num_key_value_heads": 2, "swa_head_dim": 12, "n_shared_experts": null,
        });
        object.extend(published.as_object().unwrap().clone());
    });
    rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
        let mut tensors = vec![(name.to_owned(), dtype, shape, bytes)];
        if name == "model.norm.weight" {
            for module in [
                "visual.merger",
                "audio_encoder.norm",
                "speech_embeddings.0",
                "model.mtp.layers.0.enorm",
            ] {
                tensors.push((format!("{module}.weight"), Dtype::BF16, vec![1], vec![1, 1]));
            }
        }
        tensors
    });
    case.assert_logits(folder.path());
    assert!(omits_vision_tower(folder.path()).unwrap());
}

#[test]
fn an_indexer_limits_the_length_and_is_left_out_only_in_its_families() {
    for name in ["deepseek_v32", "glm_moe_dsa"] {
        let case = Case::named(name);
        let folder = case.write();
        let (_, graph) = import_and_build(folder.path()).unwrap();
        assert_eq!(graph.config.positions, case.ids.len());
        edit_json(folder.path(), "config.json", |config| {
            config["model_type"] = json!("deepseek_v3");
            config["n_group"] = json!(1);
            config["topk_group"] = json!(1);
        });
        assert_refused(folder.path(), "indexer");
    }
}

#[test]
fn unsupported_settings_of_the_newer_families_are_named() {
    for (name, key, value, phrase) in [
        (
            "granite4_dense",
            "layer_types",
            json!(["attention", "mamba"]),
            "Mamba layers",
        ),
        ("granite4_dense", "layer_types", json!(null), "Mamba layers"),
        ("hy_v3", "route_norm", json!(false), "route_norm"),
        (
            "minimax_m2",
            "attn_type_list",
            json!([1, 0]),
            "linear attention",
        ),
        ("minimax_m2", "rotary_dim", json!(14), "whole pairs"),
        (
            "mimo_v2_flash",
            "add_full_attention_sink_bias",
            json!(true),
            "add_full",
        ),
        (
            "mimo_v2_flash",
            "swa_num_key_value_heads",
            json!(3),
            "swa_num_key",
        ),
        (
            "mimo_v2_flash",
            "hybrid_layer_pattern",
            json!([0]),
            "each layer",
        ),
        (
            "mimo_v2_flash",
            "rope_scaling",
            json!({ "type": "yarn" }),
            "yarn",
        ),
        (
            "glm_moe_dsa",
            "rope_interleave",
            json!(false),
            "rope_interleave",
        ),
    ] {
        let folder = Case::named(name).write();
        edit_json(folder.path(), "config.json", |config| config[key] = value);
        assert_refused(folder.path(), phrase);
    }
}
