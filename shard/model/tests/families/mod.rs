//! Tests the import of the decoder families against `transformers`, and their refusals.
//! `tests/transformers/families.py` writes the reference data in this folder.

mod spellings;

use crate::decoder_import::{edit_json, import_and_build, rewrite_tensors};
use obelysk_model::graph::decoder_forward::{Stage, forward};
use obelysk_model::import::{ImportError, decoder_architectures, omits_vision_tower};
use obelysk_test_models::tiny::Variant;
use serde::Deserialize;
use serde_json::{Value, json};
use std::path::Path;
use tempfile::TempDir;

/// Equivalent forms of a `config.json`, a text, and its last token's logits in `transformers`.
#[derive(Deserialize)]
pub struct Case {
    pub weights: String,
    pub configs: Vec<Value>,
    pub ids: Vec<u32>,
    pub logits: Vec<f32>,
}

impl Case {
    /// Returns the first case with these weights.
    fn named(weights: &str) -> Self {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("families/cases.jsonl");
        let text = std::fs::read_to_string(path).unwrap();
        let line = text
            .lines()
            .find(|line| line.contains(&format!("\"weights\": \"{weights}\"")));
        serde_json::from_str(line.unwrap()).unwrap()
    }

    /// Writes the checkpoint with its first configuration.
    fn write(&self) -> TempDir {
        let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        let weights = tests.join(format!("families/{}.safetensors", self.weights));
        std::fs::copy(weights, path("model.safetensors")).unwrap();
        std::fs::copy(
            tests.join("quantised/tokenizer.json"),
            path("tokenizer.json"),
        )
        .unwrap();
        std::fs::write(path("config.json"), self.configs[0].to_string()).unwrap();
        folder
    }

    fn assert_logits(&self, folder: &Path) {
        let (_, graph) = import_and_build(folder).unwrap();
        let logits = forward(&graph, &self.ids, &mut |_, _, _, _| ()).unwrap();
        let last = &logits[logits.len() - graph.config.vocab..];
        for (ours, theirs) in last.iter().zip(&self.logits) {
            assert!(
                (ours - theirs).abs() < 2e-5,
                "{ours}, {theirs}: {}",
                self.weights
            );
        }
    }
}

pub fn write_model(variant: Variant) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    variant.write(folder.path(), 1, &variant.options()).unwrap();
    folder
}

pub fn assert_refused(folder: &Path, phrase: &str) {
    let message = import_and_build(folder).err().expect(phrase).to_string();
    assert!(message.contains(phrase), "{phrase}: {message}");
}

#[test]
fn logits_match_transformers() {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("families");
    // Only this model's tokenizer is kept.
    let folder = write_model(Variant::Granite);
    let mut untested = decoder_architectures();
    for line in std::fs::read_to_string(data.join("cases.jsonl"))
        .unwrap()
        .lines()
    {
        let case: Case = serde_json::from_str(line).unwrap();
        for config in case.configs {
            let weights = format!("{}.safetensors", case.weights);
            std::fs::copy(data.join(weights), folder.path().join("model.safetensors")).unwrap();
            std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
            let is_multimodal = config["vision_config"].is_object();
            assert_eq!(omits_vision_tower(folder.path()).unwrap(), is_multimodal);
            let (_, graph) =
                import_and_build(folder.path()).unwrap_or_else(|error| panic!("{error}: {config}"));
            untested.retain(|name| *name != graph.config.architecture);
            let logits = forward(&graph, &case.ids, &mut |_, _, _, _| ()).unwrap();
            let last = &logits[logits.len() - graph.config.vocab..];
            for (ours, theirs) in last.iter().zip(&case.logits) {
                assert!((ours - theirs).abs() < 2e-5, "{ours}, {theirs}: {config}");
            }
        }
    }
    // `decoder_float.rs` compares the first two with candle or with their published formulas.
    // `transformers` lacks the last, which `spellings.rs` compares with MiMo-V2-Flash.
    let older = ["Gemma2ForCausalLM", "GPT2LMHeadModel", "MiMoV2ForCausalLM"];
    assert_eq!(untested, older, "add a case to families.py");
}

#[test]
fn tiny_variants_run_only_their_active_experts_and_have_no_int8_form() {
    for variant in Variant::ALL {
        let folder = write_model(variant);
        let (_, graph) = import_and_build(folder.path()).unwrap();
        let slots = graph.config.experts().map_or(1, |experts| experts.active);
        let mut products = 0;
        // With one token, most experts have nothing to do.
        let logits = forward(&graph, &[7], &mut |_, stage, values, _| {
            if stage == Stage::Product {
                products = values.len();
            }
        });
        assert!(logits.unwrap().iter().all(|logit| logit.is_finite()));
        assert_eq!(products, slots * graph.config.ffn, "{variant:?}");
        assert!(matches!(
            graph.layer(0),
            Err(ImportError::NotQuantisable(_))
        ));
    }
}

#[test]
fn unsupported_settings_are_refused_with_their_cause() {
    use Variant::{
        DeepSeekV3, Gemma3, Gemma4, Gemma4Moe, GptOss, Granite, GraniteMoe, Llama4Maverick,
        Llama4Scout, Mixtral, Olmoe, Qwen3Moe, SmolLm3,
    };
    for (variant, field, value, phrase) in [
        (GraniteMoe, "num_local_experts", json!(4), "4 experts"),
        (Mixtral, "num_local_experts", json!(8), "routes to 5"),
        (Olmoe, "num_experts", json!(1u64 << 40), "2 to 256"),
        (Olmoe, "num_experts", json!(1), "2 to 256"),
        (Olmoe, "num_local_experts", json!(6), "the same number"),
        (Olmoe, "num_experts_per_tok", json!(6), "per token"),
        (Olmoe, "num_experts_per_tok", json!(0), "positive"),
        (Olmoe, "clip_qkv", json!(8.0), "clip_qkv"),
        (Olmoe, "mlp_only_layers", json!([0]), "every layer"),
        (Olmoe, "decoder_sparse_step", json!(2), "every layer"),
        (Qwen3Moe, "n_shared_experts", json!(1), "shared experts"),
        (Qwen3Moe, "mlp_only_layers", json!([0]), "mlp.gate_proj"),
        (DeepSeekV3, "n_group", json!(3), "equal groups"),
        (
            DeepSeekV3,
            "num_experts_per_tok",
            json!(5),
            "enough experts",
        ),
        (DeepSeekV3, "qk_rope_head_dim", json!(7), "even"),
        (
            DeepSeekV3,
            "kv_lora_rank",
            json!(1u64 << 40),
            "kv_lora_rank",
        ),
        (Gemma4, "num_global_key_value_heads", json!(3), "divisor"),
        (
            Gemma4,
            "per_layer_config",
            json!({ "0": { "head_dim": 4 } }),
            "per_layer_config",
        ),
        (
            Gemma4,
            "per_layer_config",
            json!({ "9": {} }),
            "per_layer_config",
        ),
        (Gemma4Moe, "num_experts", json!(257), "2 to 256"),
        (Gemma4Moe, "num_experts", json!(4), "routes to 5"),
        (Gemma4Moe, "top_k_experts", json!(6), "per token"),
        (Gemma4Moe, "top_k_experts", json!(null), "enable_moe_block"),
        (Gemma4Moe, "intermediate_size", json!(8), "mlp.gate_proj"),
        (Gemma4Moe, "enable_moe_block", json!(false), "experts."),
        (Granite, "mlp_bias", json!(true), "mlp_bias"),
        (Granite, "logits_scaling", json!(1e-99), "logits_scaling"),
        (Gemma3, "sliding_window", json!(null), "sliding_window"),
        (Gemma3, "rope_parameters", json!({}), "no rope_scaling"),
        (SmolLm3, "no_rope_layers", json!([1]), "each layer"),
        (
            Llama4Maverick,
            "num_local_experts",
            json!(128),
            "routes to 5",
        ),
        (Llama4Maverick, "moe_layers", json!([0, 1]), "router.weight"),
        (Llama4Maverick, "moe_layers", json!([-1]), "layer indices"),
        (Llama4Scout, "num_experts_per_tok", json!(2), "one routed"),
        (Llama4Scout, "floor_scale", json!(1), "floor_scale"),
        (Llama4Scout, "layer_types", json!(["x", "y"]), "chunked"),
        (GptOss, "num_local_experts", json!(32), "routes to 5"),
        (GptOss, "intermediate_size", json!(64), "gate_up_proj"),
        (GptOss, "swiglu_limit", json!(1e-30), "swiglu_limit"),
    ] {
        let folder = write_model(variant);
        edit_json(folder.path(), "config.json", |config| config[field] = value);
        assert_refused(folder.path(), phrase);
    }
}

#[test]
fn unsupported_families_are_refused_from_their_config_alone() {
    let folder = tempfile::tempdir().unwrap();
    for (config, phrase) in [
        (
            json!({ "model_type": "blip", "vision_config": {} }),
            "vision model",
        ),
        (
            json!({ "model_type": "vit", "patch_size": 16 }),
            "vision model",
        ),
        (
            json!({ "model_type": "llama4", "vision_config": {} }),
            "text_config",
        ),
        (json!({ "model_type": "qwen3_next" }), "2 to 256 experts"),
        (
            json!({ "model_type": "olmoe", "num_experts_per_tok": 17 }),
            "at most 16",
        ),
    ] {
        std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
        assert_refused(folder.path(), phrase);
    }
}

#[test]
fn a_refusal_lists_everything_that_is_missing() {
    let folder = tempfile::tempdir().unwrap();
    let gemma = json!({ "num_kv_shared_layers": 4, "enable_moe_block": true });
    let kimi = json!({ "model_type": "deepseek_v3", "n_routed_experts": 384, "q_lora_rank": null });
    let qwen = json!({ "num_experts": 512, "linear_conv_kernel_dim": 2, "attention_bias": true });
    for (mut config, phrases) in [
        (
            json!({ "model_type": "gemma4", "text_config": gemma }),
            ["embeddings per layer", "an earlier layer", "num_experts"],
        ),
        (kimi, ["3 unsupported settings", "2 to 256", "q_lora_rank"]),
        (
            json!({ "model_type": "qwen3_5_moe", "text_config": qwen, "vision_config": {} }),
            ["2 to 256", "convolution", "biases in attention"],
        ),
    ] {
        config["quantization_config"] = json!({ "quant_method": "hqq" });
        std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
        for phrase in phrases.into_iter().chain(["hqq"]) {
            assert_refused(folder.path(), phrase);
        }
    }
}

#[test]
fn the_manual_lists_every_family() {
    let manual = std::fs::read_to_string("../../../docs/reference/architectures.md").unwrap();
    for name in decoder_architectures() {
        assert!(manual.contains(&format!("`{name}`")), "{name}");
    }
}

#[test]
fn a_further_layer_is_ignored_only_if_it_drafts_tokens() {
    for (marker, is_draft) in [("eh_proj", true), ("input_layernorm", false)] {
        let folder = write_model(Variant::DeepSeekV3);
        rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
            let mut names = vec![name.to_owned()];
            if name == "model.norm.weight" {
                names.extend([marker, "enorm"].map(|part| format!("model.layers.2.{part}.weight")));
            }
            names
                .into_iter()
                .map(|name| (name, dtype, shape.clone(), bytes.clone()))
                .collect()
        });
        assert_eq!(import_and_build(folder.path()).is_ok(), is_draft);
    }
}

#[test]
fn missing_and_surplus_experts_are_named() {
    const LAST: &str = "model.layers.1.mlp.experts.4.up_proj.weight";
    const SURPLUS: &str = "model.layers.1.mlp.experts.5.up_proj.weight";
    for (replacements, culprit) in [(vec![], LAST), (vec![LAST, SURPLUS], SURPLUS)] {
        let folder = write_model(Variant::Olmoe);
        rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
            let names = if name == LAST {
                replacements.clone()
            } else {
                vec![name]
            };
            let copy = |name: &str| (name.to_owned(), dtype, shape.clone(), bytes.clone());
            names.into_iter().map(copy).collect()
        });
        assert_refused(folder.path(), culprit);
    }
}
