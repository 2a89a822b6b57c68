//! Tests GGUF files of Gemma 3, Granite, mixtures of experts and YaRN against their checkpoints,
//! and against llama.cpp.

use super::writer::{Gguf, text};
use super::{assert_close, logits, mistral};
use crate::decoder_import::edit_json;
use crate::slices::assert_slices_agree;
use crate::unpacked::{assert_refused, unpack};
use candle_core::Tensor;
use candle_core::quantized::GgmlDType;
use candle_core::quantized::gguf_file::Value::{F32, U32};
use obelysk_model::import::import_model;
use obelysk_test_models::tiny::{Family, Options, Variant};
use serde_json::json;
use std::path::Path;

/// A text that is longer than the sliding window.
const PROMPT: &str = "The quick brown fox jumps over the lazy dog";

fn convert(variant: Variant, folder: &Path) -> Gguf {
    let options = Options {
        ffn: 32,
        ..variant.options()
    };
    variant.write(folder, 1, &options).unwrap();
    // GGUF cannot express another attention scale for Gemma.
    edit_json(folder, "config.json", |config| {
        config["query_pre_attn_scalar"] = options.head_dim.into()
    });
    let granite = vec![
        ("embedding_scale", F32(0.75)),
        ("attention.scale", F32(0.2)),
        ("residual_scale", F32(0.6)),
        ("logit_scale", F32(6.0)),
    ];
    let gemma = vec![
        ("rope.freq_base_swa", F32(100.0)),
        ("attention.sliding_window_pattern", U32(2)),
    ];
    let qwen = vec![("expert_feed_forward_length", U32(32))];
    let (family, architecture, mut settings) = match variant {
        Variant::Granite => (Family::Mistral, "granite", granite),
        Variant::GraniteMoe => (Family::Mistral, "granitemoe", granite),
        Variant::Gemma3 => (Family::Gemma2, "gemma3", gemma),
        Variant::Qwen3Moe => (Family::Qwen3, "qwen3moe", qwen),
        _ => (Family::Mistral, "llama", Vec::new()),
    };
    settings.push(("attention.value_length", U32(options.head_dim as u32)));
    let mut gguf = Gguf::from_checkpoint(family, &options, folder);
    if !matches!(variant, Variant::Granite | Variant::Gemma3) {
        settings.extend([("expert_count", U32(5)), ("expert_used_count", U32(2))]);
        (0..options.layers).for_each(|layer| stack_experts(&mut gguf, variant, layer));
    }
    for (key, value) in std::mem::take(&mut gguf.metadata) {
        match key.split_once('.').unwrap() {
            ("general", _) => gguf.set(&key, text(architecture)),
            ("tokenizer", _) => gguf.set(&key, value),
            (_, name) => gguf.set(&format!("{architecture}.{name}"), value),
        }
    }
    for (name, value) in settings {
        gguf.set(&format!("{architecture}.{name}"), value);
    }
    gguf
}

fn stack_experts(gguf: &mut Gguf, variant: Variant, layer: usize) {
    let (block, parts) = match variant {
        Variant::Qwen3Moe => ("mlp", ["gate_proj", "up_proj", "down_proj"]),
        _ => ("block_sparse_moe", ["w1", "w3", "w2"]),
    };
    let mut take = |name: &str| {
        gguf.tensors
            .remove(&format!("blk.{layer}.{block}.{name}.weight"))
            .unwrap()
    };
    let mut tensors = Vec::new();
    if variant == Variant::GraniteMoe {
        tensors.extend(take("input_linear").chunk(2, 1).unwrap());
        tensors.extend([take("output_linear"), take("router.layer")]);
    } else {
        for part in parts {
            let experts: Vec<_> = (0..5)
                .map(|e| take(&format!("experts.{e}.{part}")))
                .collect();
            tensors.push(Tensor::stack(&experts, 0).unwrap());
        }
        tensors.push(take("gate"));
    }
    for (name, tensor) in ["gate_exps", "up_exps", "down_exps", "gate_inp"]
        .iter()
        .zip(tensors)
    {
        gguf.tensors.insert(
            format!("blk.{layer}.ffn_{name}.weight"),
            tensor.contiguous().unwrap(),
        );
    }
}

/// `expected` begins the last token's logits in llama.cpp b9222, from
/// `llama-debug -m FILE -p PROMPT -ctk f32 -ctv f32 -fa off --save-logits`.
fn assert_logits(gguf: &Gguf, checkpoint: &Path, expected: [f32; 3]) {
    let bytes = gguf.to_bytes(GgmlDType::F32);
    let unpacked = unpack(&checkpoint.join("model.gguf"), &bytes).unwrap();
    let ids = import_model(unpacked.path())
        .unwrap()
        .tokenizer
        .encode(PROMPT)
        .unwrap();
    let found = logits(unpacked.path(), &ids);
    assert_close(&found, &logits(checkpoint, &ids), "checkpoint");
    let last = &found[found.len() - found.len() / ids.len()..];
    for (ours, theirs) in last.iter().zip(expected) {
        // llama.cpp tabulates GELU in half precision.
        assert!((ours - theirs).abs() < 2e-3, "{ours}, {theirs}");
    }
}

#[test]
fn logits_match_the_checkpoint_and_llama_cpp() {
    for (variant, expected) in [
        (Variant::Gemma3, [-0.5850, -0.3325, 1.0838]),
        (Variant::Granite, [-0.6565, 0.0319, 0.1159]),
        (Variant::GraniteMoe, [-0.9965, -1.1200, 0.5262]),
        (Variant::Mixtral, [-2.6908, -1.5058, 0.3126]),
        (Variant::Qwen3Moe, [-0.8926, -0.2519, -3.5130]),
    ] {
        let folder = tempfile::tempdir().unwrap();
        assert_logits(&convert(variant, folder.path()), folder.path(), expected);
    }
}

#[test]
fn yarn_matches_the_checkpoint_and_llama_cpp() {
    let folder = tempfile::tempdir().unwrap();
    let mut gguf = mistral(folder.path());
    gguf.set("llama.rope.scaling.type", text("yarn"));
    gguf.set("llama.rope.scaling.factor", F32(4.0));
    gguf.set("llama.rope.scaling.original_context_length", U32(128));
    edit_json(folder.path(), "config.json", |config| {
        config["rope_scaling"] = json!({ "type": "yarn", "original_max_position_embeddings": 128 });
    });
    assert_logits(&gguf, folder.path(), [0.5642, -0.7132, -1.4179]);
}

#[test]
fn quantised_experts_can_be_sliced_and_must_match_their_count() {
    for (variant, key) in [
        (Variant::Mixtral, "llama.expert_count"),
        (Variant::GraniteMoe, "granitemoe.expert_count"),
    ] {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("model.gguf");
        let mut gguf = convert(variant, folder.path());
        let unpacked = unpack(&path, &gguf.to_bytes(GgmlDType::Q8_0)).unwrap();
        assert_slices_agree(unpacked.path(), 16_000);
        gguf.set(key, U32(8));
        assert_refused(
            &path,
            &gguf.to_bytes(GgmlDType::Q8_0),
            &["8 experts", "routes to 5"],
        );
    }
}
