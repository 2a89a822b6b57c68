//! Tests the whole pipeline on the real MiniLM weights: import, calibration, quantisation,
//! inference, fidelity and storage.

use crate::real_weights;
use obelysk_model::calibrate::{self, calibrate};
use obelysk_model::graph::Graph;
use obelysk_model::import::{ImportedModel, import_model};
use obelysk_model::infer::{self, padded_length};
use obelysk_model::quantise::{QuantiseOptions, Quantised, quantise};
use obelysk_model::{IntegerModel, fidelity};
use obelysk_test_models::reference::encoder as reference;

fn calibrate_and_quantise(imported: &ImportedModel, graph: &Graph) -> Quantised {
    let sentences = calibrate::builtin_sentences();
    let ranges = calibrate(
        graph,
        &imported.tokenizer,
        imported.config.positions(),
        sentences,
    )
    .unwrap();
    quantise(
        graph,
        &ranges,
        &QuantiseOptions {
            name: "minilm".into(),
            ..QuantiseOptions::default()
        },
    )
    .unwrap()
}

#[test]
#[ignore = "long: the demos of .ci/run check this model's result"]
fn minilm_reaches_the_required_fidelity() {
    let Some(folder) = real_weights::minilm() else {
        return;
    };
    let imported = import_model(&folder).unwrap();
    let graph = Graph::from_imported(&imported).unwrap();
    let model = calibrate_and_quantise(&imported, &graph).model;
    let descriptor = model.descriptor.encoder().expect("an encoder");
    assert_eq!(
        (
            descriptor.tile_k_log,
            descriptor.tile_n_log,
            descriptor.row_log
        ),
        (7, 7, 16)
    );
    // The token, position and token type tables, each padded to a multiple of 128 rows.
    assert_eq!(
        model.weights.segments[0].matrices[0].inputs,
        30_592 + 512 + 128
    );

    let report = fidelity::measure(
        &graph,
        &imported.tokenizer,
        &model,
        fidelity::builtin_sentences(),
    )
    .unwrap();
    println!("{}", serde_json::to_string_pretty(&report).unwrap());
    assert!(report.sentences >= 200);
    assert!(
        report.embedding.mean >= 0.999 && report.embedding.worst >= 0.995,
        "{:?}",
        report.embedding
    );
    assert!(report.saturation.values().all(|&share| share < 1e-3));

    // Compare the fast executor with the reference executor on real weights, layer by layer.
    let ids = imported
        .tokenizer
        .encode("Defined slowly, computed fast.")
        .unwrap();
    let fast_trace = infer::run(&model, &ids).unwrap();
    let padded_len = padded_length(ids.len());
    let segments = &model.weights.segments;
    assert_eq!(
        reference::embed(descriptor, &segments[0], &ids, padded_len).unwrap(),
        fast_trace.embed
    );
    // `u` is the output of a norm.
    let mut layer_input = &fast_trace.embed.norm.u;
    for (l, spec) in descriptor.layers.iter().enumerate() {
        let reference_trace = reference::layer(
            descriptor,
            spec,
            &segments[l + 1],
            layer_input,
            ids.len(),
            padded_len,
        )
        .unwrap();
        assert!(reference_trace == fast_trace.layers[l], "layer {l}");
        layer_input = &fast_trace.layers[l].ffn.norm.u;
    }

    let stored = tempfile::tempdir().unwrap();
    model
        .save(stored.path(), Some(&imported.tokenizer))
        .unwrap();
    assert!(IntegerModel::load(stored.path()).unwrap() == model);
    let tokenizer = IntegerModel::load_tokenizer(stored.path()).unwrap();
    assert_eq!(
        tokenizer.encode("Defined slowly, computed fast.").unwrap(),
        ids
    );
}

#[test]
fn calibration_and_test_sentences_are_disjoint() {
    let test: std::collections::BTreeSet<&str> = fidelity::builtin_sentences().collect();
    assert!(test.len() >= 200);
    assert!(calibrate::builtin_sentences().all(|s| !test.contains(s)));
}

#[test]
fn texts_span_one_to_256_tokens_without_truncation() {
    let Some(folder) = real_weights::minilm() else {
        return;
    };
    let tokenizer = import_model(&folder).unwrap().tokenizer;
    let lengths: Vec<usize> = fidelity::builtin_sentences()
        .map(|s| tokenizer.encode(s).unwrap().len())
        .collect();
    let shortest = lengths.iter().min().unwrap();
    let longest = lengths.iter().max().unwrap();
    // Two special tokens surround every text. The published tokenizer file would truncate at 128
    // tokens.
    assert!(
        *shortest == 3 && (150..=258).contains(longest),
        "{shortest} to {longest}"
    );
}
