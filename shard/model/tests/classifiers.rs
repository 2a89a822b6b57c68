//! Compares tiny classifiers of each family with the outputs of `transformers`.

use crate::unpacked::fixture;
use obelysk_model::calibrate::{builtin_sentences, calibrate_ids};
use obelysk_model::fidelity::{classifier_inputs, compare_classifier};
use obelysk_model::graph::{Graph, evaluate};
use obelysk_model::import::{ClassifierHeads, import_model, read_config};
use obelysk_model::infer;
use obelysk_model::quantise::{QuantiseOptions, quantise};
use serde::Deserialize;
use serde_json::{Value, json};

#[derive(Deserialize)]
struct Case {
    texts: Vec<String>,
    logits: Vec<f32>,
    ranked: Vec<Ranked>,
}

#[derive(Deserialize)]
struct Ranked {
    label: String,
    score: f32,
}

#[test]
fn every_family_gives_the_labels_and_scores_of_transformers() {
    for family in ["bert", "distilbert", "roberta"] {
        let folder = fixture(family);
        let imported = import_model(&folder).unwrap();
        let graph = Graph::from_imported(&imported).unwrap();
        let heads = ClassifierHeads::read(&folder, &imported, &graph)
            .unwrap()
            .unwrap();
        let inputs = classifier_inputs(&imported, builtin_sentences()).unwrap();
        let inputs = || inputs.iter().map(Vec::as_slice);
        let ranges = calibrate_ids(&graph, inputs()).unwrap();
        let mut model = quantise(&graph, &ranges, &QuantiseOptions::default())
            .unwrap()
            .model;
        let cases = std::fs::read(folder.join("transformers.json")).unwrap();
        for case in serde_json::from_slice::<Vec<Case>>(&cases).unwrap() {
            let ids = match &case.texts[..] {
                [text, pair] => imported.tokenizer.encode_pair(text, pair),
                texts => imported.tokenizer.encode(&texts[0]),
            };
            let ids = ids.unwrap();
            let values = evaluate(&graph, &ids).unwrap();
            let first_token = values.output().iter().step_by(ids.len());
            let state: Vec<f64> = first_token.map(|&value| value.into()).collect();
            let trace = infer::run(&model, &ids).unwrap();
            let encoder = model.descriptor.encoder().unwrap();
            let reference = obelysk_test_models::reference::encoder::embed(
                encoder,
                &model.weights.segments[0],
                &ids,
                trace.t_pad,
            );
            assert_eq!(reference.unwrap(), trace.embed);
            for (found, tolerance) in [
                (heads.float.classify_floats(&state).unwrap(), 1e-5),
                (heads.integer.classify(&trace.pooled).unwrap(), 0.02),
            ] {
                assert_eq!(found.label, case.ranked[0].label);
                for Ranked { label, score } in &case.ranked {
                    let index = found.labels.iter().position(|name| name == label).unwrap();
                    let errors = [
                        found.logits[index] - case.logits[index],
                        found.scores[index] - score,
                    ];
                    assert!(
                        errors.iter().all(|error| error.abs() < tolerance),
                        "{family} {:?}: {errors:?}",
                        case.texts
                    );
                }
            }
        }
        let gate = |model: &_| {
            compare_classifier(&graph, &heads, model, inputs().take(6))
                .unwrap()
                .check()
        };
        assert_eq!(gate(&model), Ok(()));
        let table = &mut model.weights.segments[0].matrices[0].data;
        table.iter_mut().for_each(|weight| *weight = -*weight);
        assert_eq!(gate(&model).unwrap_err().part, "the embedding");
    }
}

#[test]
fn settings_that_change_the_result_are_refused_without_the_weights() {
    let folder = tempfile::tempdir().unwrap();
    for (family, key, value, named) in [
        (
            "distilbert",
            "id2label",
            json!({ "0": "a", "2": "b" }),
            "id2label",
        ),
        ("distilbert", "activation", json!("relu"), "relu"),
        ("roberta", "pad_token_id", json!(0), "pad_token_id"),
        ("roberta", "model_type", json!("bert"), "model_type"),
        (
            "bert",
            "sentence_transformers",
            json!({ "activation_fn": "Tanh" }),
            "Tanh",
        ),
    ] {
        let bytes = std::fs::read(fixture(family).join("config.json")).unwrap();
        let mut config: Value = serde_json::from_slice(&bytes).unwrap();
        config[key] = value;
        std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
        let error = read_config(folder.path()).unwrap_err().to_string();
        assert!(error.contains(named), "{error}");
    }
}
