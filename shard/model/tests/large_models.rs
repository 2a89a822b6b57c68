//! Tests that large published mixtures of experts have circuits, from their dimensions alone, and
//! that estimates follow slices and passes.

use crate::decoder_import::edit_json;
use crate::families::write_model;
use obelysk_model::import::{DecoderSpec, ModelConfig, import_model};
use obelysk_model::quantise::QuantiseOptions;
use obelysk_model::steps::Plan;
use obelysk_model::validate::{self, DEFAULT_RATE, EstimateOptions, Outcome, ResourceEstimate};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_test_models::tiny::Variant;
use serde_json::json;

#[test]
fn published_dimensions_pass_validation() {
    // Absent fields have the defaults of the class: those of Scout, gpt-oss-120b or Mixtral 8x7B.
    let maverick = json!({
        "num_local_experts": 128, "interleave_moe_layer_step": 2, "use_qk_norm": false,
    });
    let gpt_oss_20b = json!({ "num_local_experts": 32, "num_hidden_layers": 24 });
    let qwen3_235b = json!({
        "hidden_size": 4096, "moe_intermediate_size": 1536, "num_hidden_layers": 94,
        "num_attention_heads": 64, "head_dim": 128, "norm_topk_prob": true,
    });
    let gemma4_31b = json!({
        "hidden_size": 5376, "intermediate_size": 21_504, "num_hidden_layers": 60,
        "num_attention_heads": 32, "num_key_value_heads": 16, "num_global_key_value_heads": 4,
        "attention_k_eq_v": true, "hidden_size_per_layer_input": 0,
    });
    let gemma4_26b = json!({
        "hidden_size": 2816, "intermediate_size": 2112, "num_hidden_layers": 30,
        "num_attention_heads": 16, "num_key_value_heads": 8, "num_global_key_value_heads": 2,
        "attention_k_eq_v": true, "hidden_size_per_layer_input": 0, "enable_moe_block": true,
        "num_experts": 128, "top_k_experts": 8, "moe_intermediate_size": 704,
        "sliding_window": 1024, "final_logit_softcapping": 30.0, "max_position_embeddings": 262_144,
    });
    let deepseek = json!({ "max_position_embeddings": 163_840 });
    let folder = write_model(Variant::Granite);
    let folder = folder.path();
    for (model_type, mut settings, layers, billions) in [
        ("llama4_text", json!({}), 192, 107),
        ("llama4_text", maverick, 480, 400),
        ("gpt_oss", gpt_oss_20b, 24, 22),
        ("gpt_oss", json!({}), 252, 124),
        ("mixtral", json!({}), 96, 46),
        ("qwen3_moe", qwen3_235b, 376, 235),
        ("gemma4_text", gemma4_31b, 60, 39),
        ("gemma4_text", gemma4_26b, 30, 26),
        ("deepseek_v3", deepseek, 586, 683),
    ] {
        settings["model_type"] = model_type.into();
        edit_json(folder, "config.json", |config| *config = settings);
        let ModelConfig::Decoder(config) = import_model(folder).unwrap().config else {
            panic!("not a decoder");
        };
        assert_eq!(config.layers, layers);
        assert_eq!(validate::weight_count(&config) / 1_000_000_000, billions);
        // DeepSeek-V3 would have too many slices of the default size.
        let limit = DecoderSpec::DEFAULT_SLICE_WEIGHTS << u8::from(model_type == "deepseek_v3");
        assert!((0..layers).all(|l| config.layer_weights(l) <= limit));
        assert!(config.positions > 16_384 || model_type == "llama4_text");
        Plan::read(folder, &QuantiseOptions::default()).unwrap();
        let options = EstimateOptions {
            tokens: 64,
            rate: DEFAULT_RATE,
        };
        let validation = validate::folder(folder, None, options);
        // The folder has the weights of a tiny model.
        for check in validation
            .checks
            .iter()
            .filter(|check| check.outcome == Outcome::Failed)
        {
            assert_eq!(check.name, "shapes and formats", "{model_type}: {check:?}");
        }
        let estimate = validation.needs.unwrap();
        let segments: u64 = estimate.segments.iter().map(|segment| segment.count).sum();
        assert_eq!(segments, layers as u64 + 2);
        assert!(estimate.parameters >= validate::weight_count(&config));
    }
}

#[test]
fn estimates_cover_every_pass_of_every_slice() {
    let folder = write_model(Variant::Llama4Maverick);
    edit_json(folder.path(), "config.json", |config| {
        config["max_position_embeddings"] = json!(8000)
    });
    let outline = validate::default_outline(&import_model(folder.path()).unwrap().config).unwrap();
    let input = PublicInput {
        ids: vec![0; 5001],
        sequences: vec![Sequence::greedy(1, 5000)],
        output: Vec::new(),
    };
    let bytes = validate::segment_memory_bytes(&outline, &input).unwrap();
    assert_eq!(bytes.len(), 5 * 2 + 2);
    let estimate = ResourceEstimate::estimate(&outline, 1, 5000, DEFAULT_RATE).unwrap();
    assert_eq!(estimate.tokens, 5000);
    assert_eq!(bytes.into_iter().max(), Some(estimate.memory_bytes));
}
