//! Tests slices of MXFP4 experts, and damaged ones. `families` compares their logits with
//! `transformers`.

use crate::decoder_import::{edit_json, import_and_build, rewrite_tensors};
use crate::families::{assert_refused, write_model};
use crate::slices::assert_slices_agree;
use obelysk_model::import::dequantised_from;
use obelysk_test_models::tiny::Variant;
use serde_json::{Value, json};
use tempfile::TempDir;

fn checkpoint() -> TempDir {
    let folder = write_model(Variant::GptOss);
    let weights = include_bytes!("families/gpt_oss_mxfp4.safetensors");
    std::fs::write(folder.path().join("model.safetensors"), weights).unwrap();
    let mut cases = include_str!("families/cases.jsonl").lines();
    let case = cases.find(|line| line.contains("gpt_oss_mxfp4")).unwrap();
    let case: Value = serde_json::from_str(case).unwrap();
    edit_json(folder.path(), "config.json", |config| {
        *config = case["configs"][0].clone()
    });
    folder
}

#[test]
fn slices_may_end_within_a_block() {
    let folder = checkpoint();
    assert_slices_agree(folder.path(), 5000);
    assert_eq!(dequantised_from(folder.path()).unwrap().unwrap(), "MXFP4");
}

#[test]
fn blocks_that_disagree_with_their_scales_or_the_config_are_refused() {
    for (suffix, new_shape, phrase) in [
        ("down_proj_scales", Some(vec![3, 64, 1]), "MXFP4 blocks"),
        ("down_proj_blocks", Some(vec![3, 32, 4, 8]), "16 bytes"),
        ("down_proj_scales", None, "down_proj_scales` is missing"),
        ("down_proj_blocks", None, "down_proj` is missing"),
    ] {
        let folder = checkpoint();
        rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
            let shape = if name.ends_with(suffix) {
                new_shape.clone()
            } else {
                Some(shape)
            };
            Vec::from_iter(shape.map(|shape| (name.to_owned(), dtype, shape, bytes)))
        });
        assert_refused(folder.path(), phrase);
    }
    let folder = checkpoint();
    edit_json(folder.path(), "config.json", |config| {
        config["intermediate_size"] = json!(32)
    });
    assert_refused(folder.path(), "gate_up_proj` has shape [3, 32, 128]");
}

#[test]
fn scales_that_are_nan_or_overflow_are_refused() {
    for (scale, phrase) in [(255, "NaN"), (254, "inf")] {
        let folder = checkpoint();
        rewrite_tensors(folder.path(), |name, dtype, shape, mut bytes| {
            if name.ends_with("_scales") {
                bytes[0] = scale;
            }
            vec![(name.to_owned(), dtype, shape, bytes)]
        });
        let (_, graph) = import_and_build(folder.path()).unwrap();
        let message = graph.float_layer(0).unwrap_err().to_string();
        assert!(message.contains(phrase), "{message}");
    }
}
