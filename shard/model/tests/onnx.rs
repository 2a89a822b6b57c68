//! Tests the import of ONNX files that PyTorch exported, against onnxruntime's outputs, and with
//! changed graphs. The files' nodes and weights have meaningless names.

use crate::unpacked::{assert_refused, find, fixture, patched, unpack, unpack_mutations};
use obelysk_model::graph::Graph;
use obelysk_model::graph::evaluate;
use obelysk_model::import::import_model;
use obelysk_model::manifest::is_listed;
use serde::Deserialize;
use std::path::{Path, PathBuf};
use tempfile::TempDir;

/// The name of the external data of `external.onnx`.
const DATA_FILE: &str = "external.data";

/// A text's token ids, and the mean of the vectors that onnxruntime computes for them.
#[derive(Deserialize)]
struct Reference {
    ids: Vec<u32>,
    mean: Vec<f32>,
}

/// A folder like that of a repository, with the tokenizer at the top and exports in `onnx`.
struct Repository(TempDir);

impl Repository {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let path = |name: &str| folder.path().join(name);
        std::fs::create_dir(path("onnx")).unwrap();
        std::fs::copy(fixture("tokenizer.json"), path("tokenizer.json")).unwrap();
        std::fs::copy(fixture(DATA_FILE), path("onnx").join(DATA_FILE)).unwrap();
        Self(folder)
    }

    fn path(&self, name: &str) -> PathBuf {
        self.0.path().join(name)
    }

    fn model(&self) -> PathBuf {
        self.path("onnx/model.onnx")
    }
}

fn read(name: &str) -> Vec<u8> {
    std::fs::read(fixture(name)).unwrap()
}

fn embed(folder: &Path, ids: &[u32]) -> Vec<f32> {
    let graph = Graph::from_imported(&import_model(folder).unwrap()).unwrap();
    evaluate(&graph, ids).unwrap().output().to_vec()
}

#[test]
fn every_style_of_export_gives_the_embedding_of_onnxruntime() {
    let reference: Reference = serde_json::from_slice(&read("onnxruntime.json")).unwrap();
    let repository = Repository::new();
    for name in [
        "eager-11.onnx",
        "sdpa-17.onnx",
        "external.onnx",
        "v5-sdpa-17.onnx",
        "dynamo-eager-18.onnx",
        "dynamo-sdpa-20.onnx",
        "dynamo-sdpa-23.onnx",
    ] {
        let unpacked = unpack(&repository.model(), &read(name)).unwrap();
        let found = embed(unpacked.path(), &reference.ids);
        assert_eq!(found.len(), reference.mean.len());
        for (found, expected) in found.iter().zip(&reference.mean) {
            assert!(
                (found - expected).abs() < 1e-5,
                "{name}: {found} {expected}"
            );
        }
        // Model ids cover this file.
        let config = std::fs::read_to_string(unpacked.path().join("config.json")).unwrap();
        assert_eq!(
            config,
            r#"{"hidden_size":8,"intermediate_size":12,"layer_norm_eps":1e-12,"max_position_embeddings":64,"model_type":"bert","num_attention_heads":2,"num_hidden_layers":2,"type_vocab_size":2,"vocab_size":28}"#
        );
        // They also cover every file with weights.
        let entries = std::fs::read_dir(unpacked.path()).unwrap().flatten();
        let links = entries.filter(|entry| entry.path().is_symlink());
        let listed = links.filter(|link| is_listed(link.file_name().to_str().unwrap()));
        assert_eq!(listed.count(), 1 + usize::from(name == "external.onnx"));
    }
}

#[test]
fn the_pooling_of_the_repository_applies() {
    let repository = Repository::new();
    let modules = r#"[{"type": "Transformer"}, {"type": "Pooling", "path": "1_Pooling"}, {"type": "Normalize"}]"#;
    std::fs::write(repository.path("modules.json"), modules).unwrap();
    std::fs::create_dir(repository.path("1_Pooling")).unwrap();
    let pooling = r#"{"pooling_mode_mean_tokens": true}"#;
    std::fs::write(repository.path("1_Pooling/config.json"), pooling).unwrap();
    let unpacked = unpack(&repository.model(), &read("eager-11.onnx")).unwrap();
    let squares = embed(unpacked.path(), &[1, 2, 3])
        .into_iter()
        .map(|value| value * value);
    assert!((squares.sum::<f32>() - 1.0).abs() < 1e-5);
}

#[test]
fn other_graphs_are_refused_with_the_first_operator_that_does_not_fit() {
    let repository = Repository::new();
    let path = repository.model();
    let valid = read("eager-11.onnx");
    let replaced = |old: &[u8], new: &[u8]| patched(&valid, find(&valid, old), new);
    // A scalar follows the tag of the raw data field and its length.
    let raw_data = |value: f32| [&b"\x4a\x04"[..], &value.to_le_bytes()].concat();
    let constant = |old: f32, new: f32| replaced(&raw_data(old), &raw_data(new));
    let fused = read("dynamo-sdpa-23.onnx");
    let attribute = |old: &[u8], new: &[u8]| patched(&fused, find(&fused, old), new);
    for (bytes, operator) in [
        (
            attribute(b"is_causal\x18\0", b"is_causal\x18\x01"),
            "`Attention`",
        ),
        (
            attribute(b"scale\x15\0\0\0", b"scale\x15\0\0\x40"),
            "`Attention`",
        ),
        (replaced(b"Erf", b"Sin"), "`Sin`"),
        (replaced(b"Softmax", b"Hardmax"), "`Hardmax`"),
        (constant(std::f32::consts::SQRT_2, 1.4), "`Div`"),
        (constant(0.5, 0.6), "`Mul`"),
        (read("causal.onnx"), "`Tile`"),
        // The rest have only operators that BERT has too.
        (read("wrong-residual.onnx"), "`Add`"),
        (read("wrong-scale.onnx"), "`Softmax`"),
        (read("classifier.onnx"), "`Gather`"),
    ] {
        assert_refused(
            &path,
            &bytes,
            &[&format!("first operator that does not fit is {operator}")],
        );
    }
    assert_refused(&path, &read("vision.onnx"), &["`Conv`", "vision"]);
    assert_refused(&path, &constant(1e-12, 1e-6), &["epsilon"]);
    std::fs::remove_file(repository.path("tokenizer.json")).unwrap();
    assert_refused(&path, &valid, &["no tokenizer.json"]);
}

#[test]
fn external_data_must_be_complete_and_in_the_folder() {
    let repository = Repository::new();
    let path = repository.model();
    let valid = read("external.onnx");
    let at = find(&valid, DATA_FILE.as_bytes());
    // This file exists, so only its location is wrong.
    let outside = repository.path("rnal.data");
    std::fs::copy(fixture(DATA_FILE), &outside).unwrap();
    for start in ["..//", "/no/"] {
        assert_refused(
            &path,
            &patched(&valid, at, start.as_bytes()),
            &["outside its folder"],
        );
    }
    std::os::unix::fs::symlink(DATA_FILE, path.with_file_name("aliasnal.data")).unwrap();
    assert_refused(&path, &patched(&valid, at, b"alias"), &["two names"]);
    let data = path.with_file_name(DATA_FILE);
    std::fs::write(&data, &read(DATA_FILE)[..read(DATA_FILE).len() - 4]).unwrap();
    assert_refused(&path, &valid, &["lacks values"]);
    std::fs::remove_file(&data).unwrap();
    assert_refused(&path, &valid, &["is missing"]);
    std::os::unix::fs::symlink(outside, data).unwrap();
    assert_refused(&path, &valid, &["outside its folder"]);
}

#[test]
#[ignore = "slow"]
fn damaged_files_are_refused_without_a_panic() {
    let repository = Repository::new();
    let path = repository.model();
    for name in ["eager-11.onnx", "sdpa-17.onnx", "dynamo-sdpa-23.onnx"] {
        let bytes = read(name);
        for length in [1, 100, bytes.len() / 2, bytes.len() - 1] {
            assert_refused(&path, &bytes[..length], &["truncated"]);
        }
        unpack_mutations(&path, &bytes, |folder| {
            let _ = Graph::from_imported(&import_model(folder).unwrap());
        });
    }
    // A graph field that claims 2^56 bytes.
    assert_refused(
        &path,
        b"\x3a\x80\x80\x80\x80\x80\x80\x80\x80\x01",
        &["only 0 remain"],
    );
    // A graph of a million empty nodes.
    let empty_nodes = [&b"\x3a\x80\x80\x80\x01"[..], &b"\x0a\x00".repeat(1 << 20)].concat();
    assert_refused(&path, &empty_nodes, &["too large"]);
}
