//! Tests hybrids such as Qwen3.5 from their checkpoints to their integer models: fidelity, refusals,
//! and the published shapes.

use crate::decoder_import::{edit_json, import_and_build, rewrite_tensors};
use crate::families::{Case, assert_refused, write_model};
use crate::steps::run_plan;
use obelysk_model::fidelity::{DecoderFidelity, by_length};
use obelysk_model::graph::decoder_forward::forward;
use obelysk_model::import::{ImportError, ModelConfig, TextTokenizer, import_model};
use obelysk_model::infer::int16;
use obelysk_model::quantise::{QuantiseOptions, quantise_int16};
use obelysk_model::steps::{Plan, Steps};
use obelysk_model::toy::Prng;
use obelysk_model::validate::{self, DEFAULT_RATE, EstimateOptions, Outcome};
use obelysk_model::weights::Weights;
use obelysk_model::{IntegerModel, StoredModel, store};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_test_models::tiny::Variant;
use serde_json::json;
use std::path::Path;
use tempfile::TempDir;

/// The agreement and the divergence, in nats, that the trained hybrid must reach.
const MIN_AGREEMENT: f64 = 0.99;
const MAX_DIVERGENCE: f64 = 0.0005;

const TRAINED: &str = concat!(
    env!("CARGO_MANIFEST_DIR"),
    "/../../../configs/pocket-hybrid"
);

/// Copies the trained hybrid, with the first few chunks of each of its texts.
fn trained_with_short_texts() -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    for file in std::fs::read_dir(TRAINED).unwrap().flatten() {
        std::fs::copy(file.path(), folder.path().join(file.file_name())).unwrap();
    }
    for (name, characters) in [("calibration.txt", 2500), ("eval.txt", 5000)] {
        let path = folder.path().join(name);
        let text = std::fs::read_to_string(&path).unwrap();
        std::fs::write(path, text.chars().take(characters).collect::<String>()).unwrap();
    }
    folder
}

fn read_plan(folder: &Path) -> Plan {
    Plan::read(folder, &QuantiseOptions::default()).unwrap()
}

/// Runs the steps of a registration, each of which may read only its own tensors.
fn quantise(folder: &Path, plan: &Plan) -> (IntegerModel, DecoderFidelity) {
    let (_, outputs) = run_plan(folder, plan.clone());
    for (segment, weights) in outputs.weights.iter().enumerate() {
        let bytes = weights.matrices.iter().map(|m| 2 * m.data.len() as u64);
        assert_eq!(plan.segment_bytes(segment), bytes.sum::<u64>());
    }
    let assembled = (plan.assemble(&outputs.descriptions, &outputs.statistics)).unwrap();
    let model = IntegerModel {
        descriptor: assembled.descriptor,
        weights: Weights {
            segments: outputs.weights,
        },
    };
    obelysk_model::check::check(&model.descriptor, &model.weights).unwrap();
    (model, assembled.fidelity)
}

#[test]
#[ignore = "slow"]
fn the_trained_hybrid_keeps_its_fidelity_in_either_basis_and_precision() {
    let folder = trained_with_short_texts();
    let original = read_plan(folder.path());
    let rotated = original.clone().with_rotated_basis().unwrap();
    let extended = rotated.clone().with_extended_precision();
    let narrow = rotated.clone().with_slice_weights(1 << 17).unwrap();
    assert!(narrow.segments() > rotated.segments());
    for plan in [original, rotated, extended, narrow] {
        let (_, fidelity) = quantise(folder.path(), &plan);
        println!("{} {}", fidelity.top1_agreement, fidelity.divergence);
        assert!(fidelity.tokens > 1000, "{fidelity:?}");
        assert!(fidelity.top1_agreement >= MIN_AGREEMENT, "{fidelity:?}");
        assert!(fidelity.divergence <= MAX_DIVERGENCE / 10.0, "{fidelity:?}");
    }
}

/// Compares the trained hybrid in `folder` with its float model, on one text of this many tokens.
fn assert_faithful_at(folder: &Path, tokens: usize) {
    let (model, _) = quantise(folder, &read_plan(folder).with_rotated_basis().unwrap());
    let stored = tempfile::tempdir().unwrap();
    store::save(&model, stored.path()).unwrap();
    let stored = StoredModel::open(stored.path(), 0).unwrap();
    let (imported, graph) = import_and_build(folder).unwrap();
    let text = std::fs::read_to_string(Path::new(TRAINED).join("eval.txt")).unwrap();
    let chunks = imported.tokenizer.encode_chunks(&text, tokens, 1).unwrap();
    let windows = by_length::measure(&stored, Some(&graph), &chunks[0], &|_| ()).unwrap();
    assert_eq!(windows.last().unwrap().tokens, tokens);
    for window in windows {
        println!("{window:?}");
        let fine = window.fine.unwrap();
        assert!(fine.top1_agreement >= MIN_AGREEMENT, "{window:?}");
        assert!(fine.divergence <= MAX_DIVERGENCE, "{window:?}");
    }
}

#[test]
#[ignore = "slow"]
fn a_measurement_by_length_hands_the_state_from_part_to_part() {
    assert_faithful_at(trained_with_short_texts().path(), 1200);
}

#[test]
#[ignore = "long: runs the float model and two integer models on 8,192 tokens"]
fn the_trained_hybrid_keeps_its_fidelity_at_8192_tokens() {
    assert_faithful_at(Path::new(TRAINED), 8192);
}

fn log_softmax(logits: impl Iterator<Item = f64> + Clone) -> Vec<f64> {
    let total: f64 = logits.clone().map(f64::exp).sum();
    logits.map(|logit| logit - total.ln()).collect()
}

/// Returns the integer model's log-probabilities after each token.
fn integer_log_probabilities(model: &IntegerModel, ids: &[u32]) -> Vec<Vec<f64>> {
    let descriptor = model.descriptor.int16().unwrap();
    let segments = &model.weights.segments;
    // A row has logits only if a token follows it.
    let input = PublicInput {
        ids: [ids, &[0]].concat(),
        sequences: vec![Sequence::greedy(1, ids.len() as u32)],
        output: Vec::new(),
    };
    let mut x = int16::embed(descriptor, &segments[0], &input).unwrap().x;
    for l in 0..descriptor.layers.len() {
        let trace = int16::layer(descriptor, l, &segments[l + 1], &x, &input);
        x = trace.unwrap().output_state();
    }
    let head = int16::head(descriptor, segments.last().unwrap(), &x, &input);
    let sums = head.unwrap().acc;
    let unit = 0.5f64.powi(descriptor.head.fraction.unwrap().into());
    let lines = sums.chunks(sums.len() / descriptor.head_outputs());
    let lines = lines.take(descriptor.vocab as usize);
    let row = |t: usize| log_softmax(lines.clone().map(move |line| f64::from(line[t]) * unit));
    (0..ids.len()).map(row).collect()
}

/// Returns the distances of log-probabilities from those that rows of `vocab` logits give.
fn errors(found: &[f64], logits: &[f32], vocab: usize) -> Vec<f64> {
    let rows = logits.chunks(vocab);
    let expected = rows.flat_map(|row| log_softmax(row.iter().map(|&logit| f64::from(logit))));
    expected.zip(found).map(|(a, b)| (a - b).abs()).collect()
}

fn assert_small_median(name: &str, mut errors: Vec<f64>) {
    errors.sort_by(f64::total_cmp);
    let median = errors[errors.len() / 2];
    println!("{name}: {median}");
    assert!(median < 0.002, "{name}: {median}");
}

#[test]
fn integer_models_with_random_weights_follow_transformers() {
    let data = Path::new(env!("CARGO_MANIFEST_DIR")).join("families");
    let cases = std::fs::read_to_string(data.join("cases.jsonl")).unwrap();
    let mut cases: Vec<Case> = (cases.lines())
        .map(|line| serde_json::from_str(line).unwrap())
        .collect();
    let names = ["qwen3_5_text", "qwen3_5_moe_text", "qwen3_next"];
    cases.retain(|case| names.contains(&case.weights.as_str()));
    assert!(cases.len() >= names.len());
    // Only this model's tokenizer is kept.
    let folder = write_model(Variant::Granite);
    // A case has too few of transformers' logits for a median of its own.
    let mut from_transformers = Vec::new();
    for case in cases {
        let weights = data.join(format!("{}.safetensors", case.weights));
        std::fs::copy(weights, folder.path().join("model.safetensors")).unwrap();
        std::fs::write(
            folder.path().join("config.json"),
            case.configs[0].to_string(),
        )
        .unwrap();
        let (_, graph) = import_and_build(folder.path()).unwrap();
        let vocab = graph.config.vocab;
        let mut random = Prng::new(1);
        let mut text = || -> Vec<u32> {
            (0..200)
                .map(|_| (random.next_u64() % vocab as u64) as u32)
                .collect()
        };
        let options = QuantiseOptions::default();
        let model = quantise_int16(&graph, &[text()], &options, &|_, _| ())
            .unwrap()
            .model;
        // transformers has given the logits after its own text. The float model, which matches it
        // there, stands in for it in the chunks that follow.
        let ids = [case.ids.clone(), text()].concat();
        let found = integer_log_probabilities(&model, &ids);
        let float = forward(&graph, &ids, &mut |_, _, _, _| ()).unwrap();
        assert_small_median(&case.weights, errors(&found.concat(), &float, vocab));
        from_transformers.extend(errors(&found[case.ids.len() - 1], &case.logits, vocab));
    }
    assert_small_median("transformers", from_transformers);
}

#[test]
fn the_published_shapes_pass_validation() {
    // Absent fields have the defaults of the class: those of Qwen3.5-9B, or of 35B-A3B.
    let small = |width: usize, inner: usize| {
        json!({
            "hidden_size": width, "intermediate_size": inner, "num_hidden_layers": 24,
            "num_attention_heads": 8, "num_key_value_heads": 2, "linear_num_value_heads": 16,
        })
    };
    let dense_4b = json!({ "hidden_size": 2560, "intermediate_size": 9216 });
    let dense_27b = json!({
        "hidden_size": 5120, "intermediate_size": 17_408, "num_hidden_layers": 64,
        "num_attention_heads": 24, "linear_num_value_heads": 48,
    });
    let sparse_122b = json!({
        "hidden_size": 3072, "moe_intermediate_size": 1024, "num_hidden_layers": 48,
        "shared_expert_intermediate_size": 1024, "num_attention_heads": 32,
        "linear_num_value_heads": 64,
    });
    let folder = write_model(Variant::Granite);
    let folder = folder.path();
    // The weights are in hundreds of millions, and count a tied head, and each slice's router, again.
    for (model_type, mut text, slices, weights) in [
        ("qwen3_5", small(1024, 3584), 48, 10),
        ("qwen3_5", small(2048, 6144), 48, 23),
        ("qwen3_5", dense_4b, 64, 48),
        ("qwen3_5", json!({}), 64, 89),
        ("qwen3_5", dense_27b, 128, 268),
        ("qwen3_5_moe", json!({}), 120, 347),
        ("qwen3_5_moe", sparse_122b, 288, 1226),
    ] {
        text["max_position_embeddings"] = json!(262_144);
        text["rope_parameters"] = json!({
            "mrope_interleaved": true, "mrope_section": [11, 11, 10], "rope_type": "default",
            "rope_theta": 10_000_000, "partial_rotary_factor": 0.25,
        });
        let settings =
            json!({ "model_type": model_type, "text_config": text, "vision_config": {} });
        edit_json(folder, "config.json", |config| *config = settings);
        let ModelConfig::Decoder(config) = import_model(folder).unwrap().config else {
            panic!("not a decoder");
        };
        assert_eq!(config.layers, slices);
        assert_eq!(validate::weight_count(&config) / 100_000_000, weights);
        let plan = read_plan(folder);
        // Two chunks and a part, so that the circuits have a state.
        let options = EstimateOptions {
            tokens: 130,
            rate: DEFAULT_RATE,
        };
        let validation = validate::folder(folder, None, options);
        // The folder has the weights of a tiny model.
        for check in &validation.checks {
            let is_expected =
                check.outcome != Outcome::Failed || check.name == "shapes and formats";
            assert!(is_expected, "{weights}: {check:?}");
        }
        let bytes = (0..plan.segments()).map(|segment| plan.segment_bytes(segment));
        assert_eq!(validation.needs.unwrap().weight_bytes, bytes.sum::<u64>());
    }
}

#[test]
fn unsupported_settings_are_refused_with_their_cause() {
    for (field, value, phrase) in [
        ("linear_conv_kernel_dim", json!(3), "4 positions"),
        ("linear_value_head_dim", json!(64), "of one size"),
        ("linear_key_head_dim", json!(96), "64 or 128 channels"),
        ("linear_num_value_heads", json!(3), "multiple"),
        ("linear_num_value_heads", json!(1024), "multiple"),
        ("linear_num_value_heads", json!(8), "in_proj_qkv"),
        ("linear_num_key_heads", json!(0), "positive"),
        ("layer_types", json!(["linear_attention"]), "for each layer"),
        ("attention_bias", json!(true), "no biases"),
    ] {
        let folder = trained_with_short_texts();
        edit_json(folder.path(), "config.json", |config| config[field] = value);
        assert_refused(folder.path(), phrase);
    }
}

#[test]
fn int8_and_hidden_weights_are_refused_before_any_weight_is_read() {
    let (imported, graph) = import_and_build(Path::new(TRAINED)).unwrap();
    let int8 = graph.config.quantisable();
    assert!(matches!(int8, Err(ImportError::NotQuantisable(_))));
    let options = QuantiseOptions {
        hidden_weights: true,
        ..QuantiseOptions::default()
    };
    let plan = Plan::read(Path::new(TRAINED), &options).unwrap();
    let error = Steps::new(plan, &imported.tensors).err().unwrap();
    assert!(error.to_string().contains("remove --hidden"), "{error}");
}

#[test]
fn only_the_tensors_that_draft_tokens_are_left_out() {
    for (surplus, is_draft) in [("mtp.norm.weight", true), ("other.weight", false)] {
        let folder = trained_with_short_texts();
        rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
            let mut names = vec![name];
            names.extend((name == "model.norm.weight").then_some(surplus));
            let copy = |name: &str| (name.to_owned(), dtype, shape.clone(), bytes.clone());
            names.into_iter().map(copy).collect()
        });
        assert_eq!(import_and_build(folder.path()).is_ok(), is_draft);
    }
}

#[test]
fn the_tokenizer_keeps_marks_with_their_letters_although_it_declares_an_older_class() {
    for (model_type, keeps_marks) in [("qwen3_5", true), ("qwen3", false)] {
        let folder = trained_with_short_texts();
        let folder = folder.path();
        edit_json(folder, "config.json", |config| {
            config["model_type"] = model_type.into()
        });
        edit_json(folder, "tokenizer_config.json", |config| {
            config["tokenizer_class"] = "Qwen2Tokenizer".into();
        });
        let tokenizer = TextTokenizer::published(folder).unwrap();
        let mut files = tokenizer.rewritten_files();
        let (_, file) = files.find(|(name, _)| *name == "tokenizer.json").unwrap();
        assert_eq!(String::from_utf8_lossy(file).contains(r"p{M}"), keeps_marks);
    }
}
