//! Tests that encoders published with sentence-transformers are imported as that library reads
//! them, in the layouts of its various releases.

use crate::encoder;
use encoder::{CONFIG, tensors, write};
use obelysk_model::calibrate::{self, calibrate, calibrate_ids};
use obelysk_model::embedding::embedding;
use obelysk_model::graph::{Graph, evaluate};
use obelysk_model::import::{
    ImportError, ImportedModel, ModelConfig, Pooling, SentenceSettings, import_model,
};
use obelysk_model::quantise::{QuantiseOptions, quantise};
use obelysk_model::{IntegerModel, fidelity, infer, toy};
use serde_json::{Value, json};
use std::path::Path;
use tempfile::TempDir;

/// Writes the tiny encoder together with extra `files`.
fn write_encoder(files: &[(&str, Value)]) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    write(folder.path(), CONFIG, &tensors());
    for (name, value) in files {
        let path = folder.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, value.to_string()).unwrap();
    }
    folder
}

/// Returns one entry of `modules.json`.
fn module_entry(i: usize, path: &str, class: &str) -> Value {
    json!({ "idx": i, "name": i.to_string(), "path": path, "type": format!("sentence_transformers.models.{class}") })
}

/// Returns a `modules.json` with a transformer, a pooling module in the folder `pooling` and,
/// optionally, normalisation.
fn modules_file(pooling: &str, normalise: bool) -> (&'static str, Value) {
    let steps = [
        module_entry(0, "", "Transformer"),
        module_entry(1, pooling, "Pooling"),
        module_entry(2, "2_Normalize", "Normalize"),
    ];
    (
        "modules.json",
        steps[..2 + usize::from(normalise)]
            .iter()
            .cloned()
            .collect(),
    )
}

fn import_with_files(files: &[(&str, Value)]) -> Result<ImportedModel, ImportError> {
    import_model(write_encoder(files).path())
}

fn imported_pooling(files: &[(&str, Value)]) -> Result<Pooling, String> {
    match import_with_files(files).map_err(|e| e.to_string())?.config {
        ModelConfig::Encoder(config) => Ok(config.pooling),
        ModelConfig::Decoder(_) => panic!("an encoder was read as a decoder"),
    }
}

#[test]
fn pooling_settings_are_read_in_every_layout() {
    let mean = json!({ "word_embedding_dimension": 12, "pooling_mode_cls_token": false, "pooling_mode_mean_tokens": true });
    let cls = json!({ "word_embedding_dimension": 12, "pooling_mode_cls_token": true, "pooling_mode_mean_tokens": false });
    let newer_layout = |mode: Value| json!({ "embedding_dimension": 12, "pooling_mode": mode, "include_prompt": true });
    for (settings, expected) in [
        (mean.clone(), Ok(())),
        (json!({ "word_embedding_dimension": 12 }), Ok(())),
        (newer_layout(json!("mean")), Ok(())),
        (newer_layout(json!(["mean"])), Ok(())),
        (cls.clone(), Err("cls")),
        (newer_layout(json!("lasttoken")), Err("lasttoken")),
        (newer_layout(json!(["cls", "mean"])), Err("cls and mean")),
    ] {
        let read = imported_pooling(&[
            modules_file("1_Pooling", true),
            ("1_Pooling/config.json", settings.clone()),
        ]);
        match expected {
            Ok(()) => assert_eq!(read, Ok(Pooling::MeanNormalised), "{settings}"),
            Err(mode) => {
                let text = read.unwrap_err();
                assert!(
                    text.contains("1_Pooling/config.json") && text.contains(&format!("`{mode}`")),
                    "{text}"
                );
            }
        }
    }
    // `modules.json` gives the location of the pooling settings; files that it does not list are
    // not read.
    let both = [
        modules_file("pool", true),
        ("pool/config.json", cls.clone()),
        ("1_Pooling/config.json", mean.clone()),
    ];
    assert!(
        imported_pooling(&both)
            .unwrap_err()
            .contains("pool/config.json")
    );
    let both = [
        modules_file("pool", true),
        ("pool/config.json", mean.clone()),
        ("1_Pooling/config.json", cls.clone()),
    ];
    assert_eq!(imported_pooling(&both), Ok(Pooling::MeanNormalised));
    assert_eq!(
        imported_pooling(&[("1_Pooling/config.json", cls)]),
        Ok(Pooling::Mean)
    );
    let outside = imported_pooling(&[modules_file("../elsewhere", true)]).unwrap_err();
    assert!(outside.contains("../elsewhere"), "{outside}");
}

#[test]
fn unprovable_modules_and_settings_are_rejected() {
    let dense = json!([
        module_entry(0, "", "Transformer"),
        module_entry(1, "1_Pooling", "Pooling"),
        module_entry(2, "2_Dense", "Dense")
    ]);
    let settings = ("1_Pooling/config.json", json!({ "pooling_mode": "mean" }));
    let word_embeddings = json!([
        module_entry(0, "", "WordEmbeddings"),
        module_entry(1, "1_Pooling", "Pooling")
    ]);
    let in_subfolder = json!([
        module_entry(0, "0_Transformer", "Transformer"),
        module_entry(1, "1_Pooling", "Pooling")
    ]);
    for (steps, word) in [
        (dense, "Dense"),
        (word_embeddings, "WordEmbeddings"),
        (in_subfolder, "0_Transformer"),
        (json!([]), "0 steps"),
    ] {
        let text = imported_pooling(&[("modules.json", steps), settings.clone()]).unwrap_err();
        assert!(
            text.contains(word) && text.contains("modules.json"),
            "{text}"
        );
    }
    let default_prompt = (
        "config_sentence_transformers.json",
        json!({ "prompts": { "query": "q: " }, "default_prompt_name": "query" }),
    );
    let text = imported_pooling(&[
        modules_file("1_Pooling", true),
        settings.clone(),
        default_prompt,
    ])
    .unwrap_err();
    assert!(
        text.contains("default_prompt_name") && text.contains("`query`"),
        "{text}"
    );
    // This tokenizer is case-sensitive.
    let lower_case = (
        "sentence_bert_config.json",
        json!({ "max_seq_length": 8, "do_lower_case": true }),
    );
    let text =
        imported_pooling(&[modules_file("1_Pooling", true), settings, lower_case]).unwrap_err();
    assert!(text.contains("do_lower_case"), "{text}");
}

#[test]
fn text_length_is_limited_by_the_published_settings() {
    let settings = ("1_Pooling/config.json", json!({ "pooling_mode": "mean" }));
    let max_accepted_tokens = |files: &[(&str, Value)]| {
        let tokenizer = import_with_files(files).unwrap().tokenizer;
        (1..=20)
            .take_while(|&n| tokenizer.encode(&"a ".repeat(n)).is_ok())
            .count()
    };
    let sentence_limit = |n: Value| {
        (
            "sentence_bert_config.json",
            json!({ "max_seq_length": n, "do_lower_case": false }),
        )
    };
    let tokenizer_limit = |n: Value| ("tokenizer_config.json", json!({ "model_max_length": n }));
    let module_files = || [modules_file("1_Pooling", true), settings.clone()];
    assert_eq!(
        max_accepted_tokens(
            &[
                &module_files()[..],
                &[sentence_limit(json!(8)), tokenizer_limit(json!(12))]
            ]
            .concat()
        ),
        8
    );
    assert_eq!(
        max_accepted_tokens(
            &[
                &module_files()[..],
                &[sentence_limit(Value::Null), tokenizer_limit(json!(12))]
            ]
            .concat()
        ),
        12
    );
    // Without `modules.json`, the tokenizer's limit applies. A limit beyond the model's 16
    // positions is ignored, leaving the length check to the model.
    assert_eq!(
        max_accepted_tokens(&[sentence_limit(json!(8)), tokenizer_limit(json!(12))]),
        12
    );
    assert_eq!(max_accepted_tokens(&[tokenizer_limit(json!(1e30))]), 20);
    let tokenizer = import_with_files(&[tokenizer_limit(json!(12))])
        .unwrap()
        .tokenizer;
    let text = tokenizer.encode(&"a ".repeat(13)).unwrap_err().to_string();
    assert!(
        text.contains("13 tokens") && text.contains("12") && text.contains("shorten"),
        "{text}"
    );
    assert_eq!(
        tokenizer
            .encode_truncated(&"a ".repeat(13), 16)
            .unwrap()
            .len(),
        12
    );
}

/// Quantises the encoder in `folder` and saves it to a temporary folder.
fn quantise_and_save(folder: &Path) -> (Graph, IntegerModel, TempDir) {
    let imported = import_model(folder).unwrap();
    let graph = Graph::from_imported(&imported).unwrap();
    let inputs: [&[u32]; 2] = [&[1, 2, 3, 4, 5, 6, 7, 8, 9, 0], &[9, 9, 1]];
    let options = QuantiseOptions {
        row_log: 6,
        ..QuantiseOptions::default()
    };
    let model = quantise(&graph, &calibrate_ids(&graph, inputs).unwrap(), &options)
        .unwrap()
        .model;
    let stored = tempfile::tempdir().unwrap();
    model
        .save(stored.path(), Some(&imported.tokenizer))
        .unwrap();
    (graph, model, stored)
}

#[test]
fn embeddings_are_normalised_only_with_a_normalize_module() {
    let settings = ("1_Pooling/config.json", json!({ "pooling_mode": "mean" }));
    let length_limit = ("sentence_bert_config.json", json!({ "max_seq_length": 9 }));
    for normalise in [false, true] {
        let folder = write_encoder(&[
            modules_file("1_Pooling", normalise),
            settings.clone(),
            length_limit.clone(),
        ]);
        let (graph, model, stored) = quantise_and_save(folder.path());
        let stored_settings = SentenceSettings::read(stored.path()).unwrap();
        assert_eq!(
            stored_settings,
            SentenceSettings {
                longest: Some(9),
                unscaled: !normalise
            }
        );
        let float = evaluate(&graph, &[9, 9, 1]).unwrap();
        let trace = infer::run(&model, &[9, 9, 1]).unwrap();
        let ours = embedding(
            stored_settings,
            &toy::encoder(&model).output,
            &trace.pooled,
            3,
        );
        let length = |v: &[f32]| v.iter().map(|v| v * v).sum::<f32>().sqrt();
        assert_eq!((length(float.output()) - 1.0).abs() < 1e-5, normalise);
        assert!(
            (length(&ours) / length(float.output()) - 1.0).abs() < 0.02,
            "{normalise}"
        );
        // A copy of the stored model retains the settings, and the tokenizer enforces the length
        // limit.
        let copy = tempfile::tempdir().unwrap();
        obelysk_model::store::copy(stored.path(), copy.path()).unwrap();
        assert_eq!(
            SentenceSettings::read(copy.path()).unwrap(),
            stored_settings
        );
        let tokenizer = IntegerModel::load_tokenizer(stored.path()).unwrap();
        assert!(
            tokenizer.encode(&"a ".repeat(9)).is_ok()
                && tokenizer.encode(&"a ".repeat(10)).is_err()
        );
    }
    // A folder without a settings file gets the default settings.
    assert_eq!(
        SentenceSettings::read(tempfile::tempdir().unwrap().path()).unwrap(),
        SentenceSettings::default()
    );
}

#[test]
fn built_in_sentences_are_truncated_for_short_context_models() {
    // The model has sixteen positions, but its tokenizer turns the longest sentence into hundreds
    // of tokens.
    let folder = write_encoder(&[]);
    let imported = import_model(folder.path()).unwrap();
    let graph = Graph::from_imported(&imported).unwrap();
    let ranges = calibrate(
        &graph,
        &imported.tokenizer,
        imported.config.positions(),
        calibrate::builtin_sentences(),
    )
    .unwrap();
    let options = QuantiseOptions {
        row_log: 6,
        ..QuantiseOptions::default()
    };
    let model = quantise(&graph, &ranges, &options).unwrap().model;
    let report = fidelity::measure(
        &graph,
        &imported.tokenizer,
        &model,
        fidelity::builtin_sentences(),
    )
    .unwrap();
    assert!(
        report.sentences >= 200 && report.tokens <= 16 * report.sentences,
        "{report:?}"
    );
}

#[test]
fn legacy_gamma_and_beta_norm_names_are_accepted() {
    let plain = write_encoder(&[]);
    let older = write_encoder(&[]);
    let renamed = tensors().into_iter().map(|(name, tensor)| {
        let name = format!("bert.{name}")
            .replace("LayerNorm.weight", "LayerNorm.gamma")
            .replace("LayerNorm.bias", "LayerNorm.beta");
        (name, tensor)
    });
    write(
        older.path(),
        &CONFIG.replace("BertModel", "BertForMaskedLM"),
        &renamed.collect(),
    );
    let output = |folder: &TempDir| {
        let graph = Graph::from_imported(&import_model(folder.path()).unwrap()).unwrap();
        evaluate(&graph, &[1, 2, 3]).unwrap().output().to_vec()
    };
    assert_eq!(output(&older), output(&plain));
}

#[test]
fn a_decoder_published_as_an_embedding_model_is_rejected() {
    use obelysk_test_models::tiny::{self, Family, Options};
    let folder = tempfile::tempdir().unwrap();
    tiny::write(
        Family::Qwen3,
        folder.path(),
        1,
        &Options::for_family(Family::Qwen3),
    )
    .unwrap();
    assert!(import_model(folder.path()).is_ok());
    std::fs::write(
        folder.path().join("modules.json"),
        modules_file("1_Pooling", true).1.to_string(),
    )
    .unwrap();
    std::fs::create_dir(folder.path().join("1_Pooling")).unwrap();
    let last_token_pooling =
        json!({ "pooling_mode_mean_tokens": false, "pooling_mode_lasttoken": true });
    std::fs::write(
        folder.path().join("1_Pooling/config.json"),
        last_token_pooling.to_string(),
    )
    .unwrap();
    let text = import_model(folder.path()).err().unwrap().to_string();
    for word in [
        "modules.json",
        "Qwen3ForCausalLM",
        "lasttoken",
        "all-MiniLM-L6-v2",
    ] {
        assert!(text.contains(word), "{word}: {text}");
    }
}
