//! Tests that slicing a float model leaves its logits unchanged.

use crate::decoder_import::{edit_json, import_and_build};
use crate::families::write_model;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::graph::decoder_forward::forward;
use obelysk_model::import::ImportError;
use obelysk_test_models::tiny::{self, Family, Options, Variant};
use serde_json::json;
use std::path::Path;
use tempfile::TempDir;

fn write_family(family: Family, options: &Options) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(family, folder.path(), 1, options).unwrap();
    folder
}

pub fn assert_slices_agree(folder: &Path, max_weights: u64) {
    let (imported, whole) = import_and_build(folder).unwrap();
    let config = whole.config.with_slice_weights(max_weights).unwrap();
    assert!(config.is_sliced());
    assert_eq!(config.with_slice_weights(u64::MAX).unwrap(), whole.config);
    let sliced = FloatDecoder::from_parts(&config, &imported.tensors).unwrap();
    assert!(matches!(
        sliced.layer(0),
        Err(ImportError::NotQuantisable(_))
    ));
    for l in 0..config.layers {
        let layer = sliced.float_layer(l).unwrap();
        let matrices = [
            layer.latents,
            layer.q,
            layer.k,
            layer.v,
            layer.o,
            layer.gate,
            layer.up,
            layer.down,
        ];
        let weights = matrices.concat().len() as u64;
        assert_eq!(weights, config.layer_weights(l));
        assert!(weights <= max_weights || config.has_attention(l));
    }
    let ids: Vec<u32> = (10..40).map(|id| id % config.vocab as u32).collect();
    let logits = |graph| forward(graph, &ids, &mut |_, _, _, _| ()).unwrap();
    for (a, b) in logits(&whole).iter().zip(logits(&sliced)) {
        assert!((a - b).abs() < 1e-4, "{a}, {b}: {}", config.architecture);
    }
}

#[test]
fn sliced_models_equal_whole_ones() {
    for family in [Family::Qwen2, Family::Qwen3, Family::Phi3] {
        assert_slices_agree(
            write_family(family, &Options::for_family(family)).path(),
            16_000,
        );
    }
    for variant in Variant::ALL {
        if !matches!(variant, Variant::Gemma3 | Variant::Gemma4) {
            assert_slices_agree(write_model(variant).path(), 16_000);
        }
    }
}

#[test]
fn wide_blocks_are_read_by_row_and_have_a_bounded_number_of_slices() {
    let options = Options {
        width: 4,
        ffn: 8200,
        ..Options::for_family(Family::Llama)
    };
    let folder = write_family(Family::Llama, &options);
    assert_slices_agree(folder.path(), 50_000);
    let (_, graph) = import_and_build(folder.path()).unwrap();
    let error = graph.config.with_slice_weights(0).unwrap_err();
    assert!(error.to_string().contains("more than 1024 slices"));
}

#[test]
fn post_norms_and_ungated_blocks_are_not_sliced() {
    for family in [Family::Gemma2, Family::Gpt2] {
        let folder = write_family(family, &Options::for_family(family));
        let (_, graph) = import_and_build(folder.path()).unwrap();
        let error = graph.config.with_slice_weights(16_000).unwrap_err();
        assert!(error.to_string().contains("cannot be sliced"));
    }
}

#[test]
fn llama4_ends_before_chunks_or_the_temperature_take_effect() {
    let folder = write_model(Variant::Llama4Scout);
    for (field, value, positions) in [
        ("max_position_embeddings", json!(10_485_760), 8191),
        ("attn_temperature_tuning", json!(false), 8192),
        ("attention_chunk_size", json!(null), 10_485_760),
    ] {
        edit_json(folder.path(), "config.json", |config| config[field] = value);
        let (_, graph) = import_and_build(folder.path()).unwrap();
        assert_eq!(graph.config.positions, positions);
    }
}
