//! Tests the verdicts of validation on the most widely served open models, from their configurations.
//!
//! Each configuration has the published settings that differ from the defaults of its class, or for a
//! refused model those that decide the verdict.

use crate::families::write_model;
use obelysk_model::validate::{self, DEFAULT_RATE, EstimateOptions, Outcome};
use obelysk_test_models::tiny::Variant;
use serde_json::{Value, json};

/// Returns the reasons for which a model with this `config.json` is refused, if any.
fn refusal(config: &str) -> Option<String> {
    let folder = write_model(Variant::Granite);
    std::fs::write(folder.path().join("config.json"), config).unwrap();
    let options = EstimateOptions {
        tokens: 64,
        rate: DEFAULT_RATE,
    };
    let validation = validate::folder(folder.path(), None, options);
    // The folder has the weights of a tiny model.
    let failed = (validation.checks.iter())
        .find(|check| check.outcome == Outcome::Failed && check.name != "shapes and formats");
    assert_eq!(failed.is_none(), validation.needs.is_some(), "{config}");
    failed.map(|check| check.detail.clone())
}

fn multimodal(model_type: &str, text: Value) -> Value {
    json!({ "model_type": model_type, "text_config": text, "vision_config": {} })
}

#[test]
fn widely_served_models_are_accepted() {
    let fp8 = json!({ "quant_method": "fp8", "weight_block_size": [128, 128] });
    let nvfp4 = json!({ "quant_method": "modelopt", "quant_algo": "NVFP4" });
    let yarn = json!({
        "type": "yarn", "factor": 40, "mscale": 1.0, "mscale_all_dim": 1.0,
        "original_max_position_embeddings": 4096,
    });
    let has_window = |l: usize| u8::from(l > 0 && l % 6 != 5);
    let hy3 = json!({
        "model_type": "hy_v3", "max_position_embeddings": 262_144, "first_k_dense_replace": 1,
        "qk_norm": true, "route_norm": true, "num_nextn_predict_layers": 1,
    });
    let mimo_v2_5 = json!({
        "model_type": "mimo_v2", "architectures": ["MiMoV2ForCausalLM"], "vision_config": {},
        "max_position_embeddings": 1 << 20, "rope_theta": 1e7, "swa_rope_theta": 1e4,
        "hybrid_layer_pattern": Vec::from_iter((0..48).map(has_window)),
        "moe_layer_freq": Vec::from_iter((0..48).map(|l| u8::from(l > 0))),
        "sliding_window": 128, "sliding_window_size": 128, "attention_chunk_size": 128,
        "swa_num_key_value_heads": 8, "n_shared_experts": null, "routed_scaling_factor": null,
        "quantization_config": fp8,
    });
    let glm_5_2 = json!({
        "model_type": "glm_moe_dsa", "head_dim": 192, "num_experts": 256, "index_topk": 2048,
        "layer_types": vec!["deepseek_sparse_attention"; 78], "quantization_config": nvfp4,
    });
    let gemma4_31b = json!({
        "model_type": "gemma4_text", "hidden_size": 5376, "intermediate_size": 21_504,
        "num_hidden_layers": 60, "num_attention_heads": 32, "num_key_value_heads": 16,
        "num_global_key_value_heads": 4, "attention_k_eq_v": true,
        "hidden_size_per_layer_input": 0, "quantization_config": nvfp4,
    });
    let minimax_m2 = json!({
        "model_type": "minimax_m2", "rotary_dim": 64, "shared_intermediate_size": 0,
        "attn_type_list": vec![1; 62], "qk_norm_type": "per_layer", "quantization_config": fp8,
    });
    let mistral_nemo = json!({
        "model_type": "mistral", "hidden_size": 5120, "num_hidden_layers": 40, "head_dim": 128,
        "vocab_size": 131_072, "sliding_window": null,
    });
    let qwen3_vl_30b = json!({
        "num_hidden_layers": 48, "num_attention_heads": 32, "num_key_value_heads": 4,
        "head_dim": 128, "num_experts": 128, "num_experts_per_tok": 8, "moe_intermediate_size": 768,
    });
    let llama3_8b = json!({
        "model_type": "llama", "intermediate_size": 14_336, "num_key_value_heads": 8,
        "vocab_size": 128_256, "quantization_config": { "quant_method": "awq", "bits": 4 },
    });
    let deepseek = |model_type: &str| {
        json!({
            "model_type": model_type, "max_position_embeddings": 163_840, "rope_scaling": yarn,
            "quantization_config": fp8,
        })
    };
    for config in [
        hy3,
        mimo_v2_5,
        glm_5_2,
        json!({ "model_type": "gpt_oss", "quantization_config": { "quant_method": "mxfp4" } }),
        gemma4_31b,
        deepseek("deepseek_v32"),
        minimax_m2,
        mistral_nemo,
        multimodal("qwen3_vl_moe", qwen3_vl_30b),
        llama3_8b,
        deepseek("deepseek_v3"),
        json!({ "model_type": "gemma3_text" }),
    ] {
        assert_eq!(refusal(&config.to_string()), None, "{config}");
    }
}

#[test]
fn the_other_widely_served_models_are_refused_with_what_they_need() {
    let kimi_k2 = json!({
        "model_type": "kimi_k2", "architectures": ["DeepseekV3ForCausalLM"],
        "n_routed_experts": 384, "n_group": 1, "topk_group": 1,
    });
    let kimi_k3 = json!({ "model_type": "kimi_linear", "num_experts": 896 });
    let glm_5_3_flash = json!({ "model_type": "glm5_next_text", "n_routed_experts": 288 });
    let of_type = |model_type: &str| json!({ "model_type": model_type });
    let cases: [(Value, &[&str]); 13] = [
        (of_type("deepseek_v41"), &["residual streams", "n-gram"]),
        (
            multimodal("glm5_next", glm_5_3_flash),
            &[
                "decay for each channel",
                "streams",
                "choice of keys",
                "288 experts",
            ],
        ),
        (of_type("hy_v4"), &["residual streams", "choice of keys"]),
        (
            of_type("deepseek_v4"),
            &[
                "residual streams",
                "compressed keys",
                "choice of keys",
                "hash",
            ],
        ),
        (of_type("minimax_m3"), &["blocks of keys", "clamps"]),
        (of_type("laguna"), &["a gate for each head"]),
        (
            multimodal("kimi_k3", kimi_k3),
            &["decay for each channel", "896 experts"],
        ),
        (
            json!({ "model_type": "step3p7", "num_experts": 288 }),
            &["a gate for each head", "288 experts"],
        ),
        (
            json!({ "model_type": "bailing_hybrid", "num_experts": 512 }),
            &["delta rule", "512 experts"],
        ),
        (
            kimi_k2.clone(),
            &["`n_routed_experts` is `384`", "2 to 256 experts"],
        ),
        (multimodal("kimi_k25", kimi_k2), &["384 experts"]),
        (
            multimodal("qwen4", of_type("qwen4_text")),
            &["blocks of keys", "residual streams"],
        ),
        (of_type("granitemoehybrid"), &["Mamba layers"]),
    ];
    for (config, phrases) in cases {
        let reason = refusal(&config.to_string()).unwrap();
        assert!(
            phrases.iter().all(|phrase| reason.contains(phrase)),
            "{reason}"
        );
    }
}

#[test]
fn pythons_infinity_does_not_hide_the_reason() {
    let config = |model_type: &str| {
        format!(
            r#"{{"model_type": "{model_type}", "n_routed_experts": 512, "time_step_limit": [0.0, Infinity]}}"#
        )
    };
    let nemotron = refusal(&config("nemotron_h")).unwrap();
    for phrase in ["Mamba layers", "experts without a gate", "512 experts"] {
        assert!(nemotron.contains(phrase), "{nemotron}");
    }
    let supported = refusal(&config("llama")).unwrap();
    assert!(supported.contains("`Infinity`"), "{supported}");
}
