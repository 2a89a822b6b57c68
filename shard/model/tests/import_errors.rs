//! Tests that invalid model folders are refused with an error that names the cause. Each test
//! modifies a tiny encoder.

use crate::encoder;
use encoder::{CONFIG, Tensors, tensors, write};
use obelysk_model::calibrate::calibrate_ids;
use obelysk_model::graph::Graph;
use obelysk_model::import::{ImportError, ImportedModel, import_model};
use obelysk_model::infer;
use obelysk_model::quantise::{QuantiseOptions, quantise};
use std::path::Path;
use tempfile::TempDir;

/// Imports and builds the tiny model after a change of its config and tensors.
fn outcome(
    config: &str,
    change: impl FnOnce(&mut Tensors, &TempDir),
) -> Result<(ImportedModel, Graph), ImportError> {
    let folder = tempfile::tempdir().unwrap();
    let mut tensors = tensors();
    write(folder.path(), config, &tensors);
    change(&mut tensors, &folder);
    if folder
        .path()
        .join("model.safetensors")
        .metadata()
        .is_ok_and(|m| m.len() > 2000)
    {
        write(folder.path(), config, &tensors);
    }
    let imported = import_model(folder.path())?;
    let graph = Graph::from_imported(&imported)?;
    Ok((imported, graph))
}

fn message(config: &str, change: impl FnOnce(&mut Tensors, &TempDir)) -> String {
    outcome(config, change)
        .err()
        .expect("must be refused")
        .to_string()
}

#[test]
fn unmodified_tiny_encoder_is_accepted() {
    let (imported, graph) = outcome(CONFIG, |_, _| {}).unwrap();
    assert_eq!(imported.tokenizer.encode("a b c").unwrap(), [1, 2, 0]);
    let inputs: [&[u32]; 2] = [&[1, 2, 3, 4, 5, 6, 7, 8, 9, 0], &[9, 9, 1]];
    let ranges = calibrate_ids(&graph, inputs).unwrap();
    let options = QuantiseOptions {
        row_log: 6,
        ..QuantiseOptions::default()
    };
    let model = quantise(&graph, &ranges, &options).unwrap().model;
    assert_eq!(
        (model.descriptor.tile_k_log(), model.descriptor.tile_n_log()),
        (2, 2)
    );
    let trace = infer::run(&model, inputs[1]).unwrap();
    let ours = infer::embedding(
        &obelysk_model::toy::encoder(&model).output,
        &trace.pooled,
        trace.tokens,
    );
    let float = obelysk_model::graph::evaluate(&graph, inputs[1]).unwrap();
    let length = float.output().iter().map(|v| v * v).sum::<f32>().sqrt();
    let cos: f32 = ours
        .iter()
        .zip(float.output())
        .map(|(a, b)| a * b / length)
        .sum();
    assert!(cos > 0.999, "{cos}");
}

#[test]
fn tensor_errors_name_the_tensor() {
    let text = message(CONFIG, |t, _| {
        drop(t.remove("encoder.layer.1.output.dense.bias"))
    });
    assert!(
        text.contains("encoder.layer.1.output.dense.bias") && text.contains("missing"),
        "{text}"
    );
    let text = message(CONFIG, |t, _| {
        t.get_mut("encoder.layer.0.output.dense.weight").unwrap().1[7] = f32::NAN
    });
    assert!(
        text.contains("encoder.layer.0.output.dense.weight") && text.contains("index 7"),
        "{text}"
    );
    let text = message(CONFIG, |t, _| {
        t.get_mut("embeddings.LayerNorm.bias").unwrap().1[3] = f32::INFINITY
    });
    assert!(
        text.contains("embeddings.LayerNorm.bias") && text.contains("inf"),
        "{text}"
    );
    let text = message(CONFIG, |t, _| {
        t.get_mut("encoder.layer.0.output.dense.weight").unwrap().0 = vec![24, 12]
    });
    assert!(
        text.contains("[24, 12]") && text.contains("[12, 24]"),
        "{text}"
    );
}

#[test]
fn damaged_files_are_refused() {
    let cut = |n: usize| {
        move |_: &mut Tensors, f: &TempDir| {
            let path = f.path().join("model.safetensors");
            let bytes = std::fs::read(&path).unwrap();
            std::fs::write(&path, &bytes[..n.min(bytes.len())]).unwrap();
        }
    };
    for n in [0, 7, 100, 1999] {
        assert!(
            matches!(
                outcome(CONFIG, cut(n)),
                Err(ImportError::Safetensors { .. })
            ),
            "{n} bytes"
        );
    }
    let remove = |name: &'static str| {
        move |_: &mut Tensors, f: &TempDir| std::fs::remove_file(f.path().join(name)).unwrap()
    };
    assert!(matches!(
        outcome(CONFIG, remove("model.safetensors")),
        Err(ImportError::NoWeights(_))
    ));
    assert!(matches!(
        outcome("{", |_, _| {}),
        Err(ImportError::Json { .. })
    ));
    let empty = tempfile::tempdir().unwrap();
    assert!(matches!(
        import_model(empty.path()),
        Err(ImportError::File { .. })
    ));
}

#[test]
fn settings_that_change_the_function_are_refused() {
    for (from, to, name) in [
        ("BertModel", "MambaForCausalLM", "MambaForCausalLM"),
        (r#""gelu""#, r#""gelu_new""#, "hidden_act"),
        (
            r#""absolute""#,
            r#""relative_key""#,
            "position_embedding_type",
        ),
        (
            r#""num_attention_heads":3"#,
            r#""num_attention_heads":5"#,
            "num_attention_heads",
        ),
        (r#""hidden_size":12"#, r#""hidden_size":0"#, "hidden_size"),
        (
            r#""vocab_size":10"#,
            r#""vocab_size":10,"is_decoder":true"#,
            "is_decoder",
        ),
    ] {
        let text = message(&CONFIG.replace(from, to), |_, _| {});
        assert!(text.contains(name), "{text}");
    }
}

/// Applies `change` to the tiny model's folder, and returns the resulting import error.
fn refused(change: impl FnOnce(&Path)) -> String {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), CONFIG, &tensors());
    change(folder.path());
    import_model(folder.path())
        .err()
        .expect("must be refused")
        .to_string()
}

#[test]
fn misnamed_files_are_reported_with_their_actual_format() {
    let pointer = "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 134\n";
    for (name, text, words) in [
        (
            "config.json",
            "<!DOCTYPE html><html>",
            "config.json web page proxy fetch",
        ),
        ("tokenizer.json", "\n<html>", "tokenizer.json web page"),
        ("tokenizer.json", pointer, "tokenizer.json Git LFS pull"),
        (
            "model.safetensors",
            pointer,
            "model.safetensors Git LFS pull",
        ),
        (
            "model.safetensors",
            "PK\u{3}\u{4}\u{14}\u{1}\u{1}\u{1}\u{8}\u{8}",
            "model.safetensors pickle PyTorch",
        ),
        (
            "model.safetensors",
            "GGUF\u{3}\u{1}\u{1}\u{1}",
            "model.safetensors GGUF",
        ),
        (
            "model.safetensors",
            "<html><body>no</body></html>",
            "model.safetensors web page",
        ),
    ] {
        let said = refused(|folder| std::fs::write(folder.join(name), text).unwrap());
        assert!(
            words.split(' ').all(|word| said.contains(word)),
            "{name}: {said}"
        );
    }
}

#[test]
fn incomplete_models_are_refused_with_a_remedy() {
    for (name, words) in [
        (
            "pytorch_model.bin",
            "pickled pytorch_model.bin transformers",
        ),
        ("model.gguf", "model.gguf safetensors"),
    ] {
        let said = refused(|folder| {
            std::fs::rename(folder.join("model.safetensors"), folder.join(name)).unwrap()
        });
        assert!(
            words.split(' ').all(|word| said.contains(word)),
            "{name}: {said}"
        );
    }
    // An adapter is refused even beside a complete model, because the model's own library would
    // load the base model that the adapter names.
    let said = refused(|folder| std::fs::write(folder.join("adapter_config.json"), "{}").unwrap());
    assert!(
        said.contains("adapter") && said.contains("merge_and_unload"),
        "{said}"
    );
    let said = refused(|folder| std::fs::remove_file(folder.join("tokenizer.json")).unwrap());
    assert!(
        said.contains("tokenizer.json") && said.contains("save_pretrained"),
        "{said}"
    );
}
