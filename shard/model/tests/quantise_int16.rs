//! Tests that tiny checkpoints of every shape quantise to int16 decoders that pass the registration
//! check and closely match their float models.

use obelysk_model::check::check;
use obelysk_model::fidelity::{DecoderFidelity, compare_decoder};
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::import_model;
use obelysk_model::quantise::{
    QuantiseError, QuantiseOptions, Quantised, quantise_int16, quantise_with_text,
};
use obelysk_model::toy::Prng;
use obelysk_test_models::tiny::{self, Family, Options, Rope, WeightFormat};
use safetensors::SafeTensors;
use std::path::Path;
use tempfile::TempDir;

/// Model families that int16 inference fully supports.
const FAMILIES: [Family; 7] = [
    Family::Qwen3,
    Family::Gemma2,
    Family::Llama,
    Family::Mistral,
    Family::Phi3,
    Family::Qwen2,
    Family::Gpt2,
];

/// Returns random token sequences, determined by `seed`. Their ids exist in every tiny vocabulary.
fn random_sequences(seed: u64, count: usize, tokens: usize) -> Vec<Vec<u32>> {
    let mut rng = Prng::new(seed);
    (0..count)
        .map(|_| (0..tokens).map(|_| rng.range(0, 319) as u32).collect())
        .collect()
}

/// Writes an f32 checkpoint, applies the `(tensor, entry, value)` changes and loads it. The folder
/// is returned too, because weights are read lazily.
fn tiny_graph(
    family: Family,
    options: &Options,
    changes: &[(&str, usize, f32)],
) -> (TempDir, FloatDecoder) {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(
        family,
        folder.path(),
        1,
        &Options {
            stored: WeightFormat::F32,
            ..*options
        },
    )
    .unwrap();
    for &(tensor, entry, value) in changes {
        set_weight(
            &folder.path().join("model.safetensors"),
            tensor,
            entry,
            value,
        );
    }
    let graph = FloatDecoder::build(&import_model(folder.path()).unwrap()).unwrap();
    (folder, graph)
}

fn set_weight(file: &Path, tensor: &str, entry: usize, value: f32) {
    let mut bytes = std::fs::read(file).unwrap();
    let data = SafeTensors::deserialize(&bytes)
        .unwrap()
        .tensor(tensor)
        .unwrap()
        .data()
        .as_ptr() as usize;
    let at = data - bytes.as_ptr() as usize + 4 * entry;
    bytes[at..at + 4].copy_from_slice(&value.to_le_bytes());
    std::fs::write(file, bytes).unwrap();
}

fn quantise_with_defaults(graph: &FloatDecoder) -> Result<Quantised, QuantiseError> {
    quantise_int16(
        graph,
        &random_sequences(1, 4, 64),
        &QuantiseOptions::default(),
        &|_, _| (),
    )
}

fn measure_fidelity(graph: &FloatDecoder, result: &Quantised) -> DecoderFidelity {
    // The number of fractional bits of a logit.
    let fraction = result
        .scales
        .iter()
        .find(|s| s.name == "head")
        .unwrap()
        .fraction;
    compare_decoder(graph, &result.model, fraction, &random_sequences(2, 4, 128)).unwrap()
}

fn assert_matches_float_model(family: Family, options: &Options) {
    let (_folder, graph) = tiny_graph(family, options, &[]);
    let result = quantise_with_defaults(&graph).unwrap_or_else(|e| panic!("{family:?}: {e}"));
    assert_eq!(
        check(&result.model.descriptor, &result.model.weights),
        Ok(()),
        "{family:?}"
    );
    let report = measure_fidelity(&graph, &result);
    // Each of the 4 sequences of 128 tokens has 127 next tokens to predict.
    assert_eq!(
        (report.tokens, report.layers.len()),
        (4 * 127, options.layers),
        "{family:?}"
    );
    // `worst` is the lowest cosine similarity between the float and the integer values.
    assert!(
        report.logits.worst > 0.999_99,
        "{family:?}: logits {:?}",
        report.logits
    );
    assert!(
        report.layers.iter().all(|layer| layer.worst > 0.999_99),
        "{family:?}: layers {:?}",
        report.layers
    );
    assert!(
        (0.0..1e-4).contains(&report.divergence),
        "{family:?}: {} nats apart",
        report.divergence
    );
    assert!(
        report.top1_agreement > 0.98,
        "{family:?}: {} of next tokens agree",
        report.top1_agreement
    );
}

#[test]
fn every_shape_passes_the_check_and_matches_its_float_model() {
    for family in FAMILIES {
        assert_matches_float_model(family, &Options::for_family(family));
    }
    let llama = Options::for_family(Family::Llama);
    assert_matches_float_model(
        Family::Llama,
        &Options {
            heads: 7,
            kv_heads: 1,
            tied: true,
            rope: Rope::Linear,
            ..llama
        },
    );
    assert_matches_float_model(
        Family::Phi3,
        &Options {
            rope: Rope::Longrope,
            ..Options::for_family(Family::Phi3)
        },
    );
    assert_matches_float_model(
        Family::Mistral,
        &Options {
            window: Some(7),
            heads: 6,
            kv_heads: 3,
            ..Options::for_family(Family::Mistral)
        },
    );
    assert_matches_float_model(
        Family::Gpt2,
        &Options {
            width: 48,
            heads: 3,
            kv_heads: 3,
            layers: 3,
            ffn: 72,
            ..Options::for_family(Family::Gpt2)
        },
    );
}

/// The digests must be the same on every machine, because a model id identifies the weights, not
/// where they were registered.
#[test]
fn weights_do_not_depend_on_thread_count_or_cpu() {
    for (family, expected) in [
        (Family::Gpt2, "94c8e696b032afa4"),
        (Family::Llama, "e44f265669ee3178"),
    ] {
        let (_folder, graph) = tiny_graph(family, &Options::for_family(family), &[]);
        let quantise_with_threads = |threads: usize| {
            let pool = rayon::ThreadPoolBuilder::new()
                .num_threads(threads)
                .build()
                .unwrap();
            pool.install(|| quantise_with_defaults(&graph).unwrap())
        };
        let result = quantise_with_threads(2);
        assert!(quantise_with_threads(1) == result, "{family:?}");
        let mut digest = blake3::Hasher::new();
        for weight_bytes in result
            .model
            .weights
            .segments
            .iter()
            .flat_map(|s| &s.matrices)
            .flat_map(|m| [&m.data, &m.high])
        {
            weight_bytes.iter().for_each(|&byte| {
                digest.update(&[byte as u8]);
            });
        }
        assert_eq!(digest.finalize().to_hex()[..16], *expected, "{family:?}");
    }
}

/// Gives the down projection a weight too large for any scale, on an input that no text activates.
#[test]
fn error_names_the_matrix_without_a_valid_scale() {
    let changes = [
        ("transformer.h.1.mlp.c_fc.bias", 5, -1e3),
        ("transformer.h.1.mlp.c_proj.weight", 5 * 64, 1e12),
    ];
    let (_folder, graph) = tiny_graph(Family::Gpt2, &Options::for_family(Family::Gpt2), &changes);
    let error = quantise_with_defaults(&graph).unwrap_err();
    assert_eq!(error, QuantiseError::Scale("layer.1.down".into()));
}

#[test]
fn error_names_the_unsupported_operation() {
    let (_folder, mut graph) = tiny_graph(Family::Llama, &Options::for_family(Family::Llama), &[]);
    graph.config.inner_bias = true;
    let error = quantise_with_defaults(&graph).unwrap_err().to_string();
    assert!(error.contains("biases in a gated"), "{error}");
}

#[test]
fn calibration_needs_a_text() {
    let (_folder, graph) = tiny_graph(Family::Gpt2, &Options::for_family(Family::Gpt2), &[]);
    let result = quantise_int16(&graph, &[], &QuantiseOptions::default(), &|_, _| ());
    assert!(matches!(result, Err(QuantiseError::Float(_))), "{result:?}");
}

/// Goes from a folder to a fidelity report with the same two calls that the CLI makes.
#[test]
fn an_imported_model_is_measured_against_its_reference() {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(
        Family::Gpt2,
        folder.path(),
        3,
        &Options::for_family(Family::Gpt2),
    )
    .unwrap();
    let imported = import_model(folder.path()).unwrap();
    let text = obelysk_model::calibrate::builtin_sentences()
        .collect::<Vec<_>>()
        .join("\n");
    let (model, reference) =
        quantise_with_text(&imported, &text, &QuantiseOptions::default(), &|_, _| ()).unwrap();
    let report = compare_decoder(
        &reference.graph,
        &model,
        reference.logit_fraction,
        &random_sequences(4, 2, 64),
    )
    .unwrap();
    assert!(report.divergence < 1e-4, "{report:?}");
}
