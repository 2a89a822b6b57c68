//! Compares our float decoder with two other implementations on tiny random checkpoints: candle's
//! independent implementation where it supports the option, and otherwise a direct transcription of
//! the published formulas (the `reference` module). In case names, "groups of five" means five
//! query heads per KV head.
//!
//! candle 0.11 lacks GPT-2; linear RoPE scaling and biases in Llama; sliding windows in Qwen3 and
//! Phi3; and the alternating windows and separate score scale of Gemma2. Its Phi3 LongRoPE
//! multiplies by the factors instead of dividing, and has no amplitude. Its windows are one key
//! wider than published, so the tests subtract one.

use crate::reference;
use candle_core::{DType, Device, Tensor};
use candle_nn::VarBuilder;
use candle_transformers::models::{gemma2, llama, mistral, phi3, qwen2, qwen3};
use obelysk_model::graph::FloatError;
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::graph::decoder_forward::{FINAL, Stage, forward, forward_from};
use obelysk_model::import::import_model;
use obelysk_test_models::tiny::{self, Family, Options, Rope, WeightFormat};
use serde_json::{Value, json};
use std::path::Path;
use tempfile::TempDir;

fn write_model(family: Family, seed: u64, options: Options) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(family, folder.path(), seed, &options).unwrap();
    folder
}

fn our_logits(folder: &Path, ids: &[u32]) -> Vec<f32> {
    let graph = FloatDecoder::build(&import_model(folder).unwrap()).unwrap();
    forward(&graph, ids, &mut |_, _, _, _| {}).unwrap()
}

fn weights(folder: &Path) -> VarBuilder<'static> {
    let tensors = reference::tensors(folder).into_iter().collect();
    VarBuilder::from_tensors(tensors, DType::F32, &Device::Cpu)
}

/// Runs `last_logits` on every prefix of `ids`, because candle returns only the last token's
/// logits.
fn logits_of_prefixes(
    ids: &[u32],
    mut last_logits: impl FnMut(&Tensor) -> Tensor,
) -> Vec<Vec<f32>> {
    let input = |n: usize| {
        Tensor::new(&ids[..n], &Device::Cpu)
            .unwrap()
            .unsqueeze(0)
            .unwrap()
    };
    (1..=ids.len())
        .map(|n| {
            last_logits(&input(n))
                .flatten_all()
                .unwrap()
                .to_vec1()
                .unwrap()
        })
        .collect()
}

fn candle_llama(folder: &Path, ids: &[u32]) -> Vec<Vec<f32>> {
    let config: llama::LlamaConfig = serde_json::from_value(reference::config(folder)).unwrap();
    let config = config.into_config(false);
    let model = llama::Llama::load(weights(folder), &config).unwrap();
    let mut cache = llama::Cache::new(false, DType::F32, &config, &Device::Cpu).unwrap();
    logits_of_prefixes(ids, |x| model.forward(x, 0, &mut cache).unwrap())
}

/// Asserts that our logits for `token_count` random tokens match those of the reference formulas.
fn check_against_reference(case: &str, folder: &Path, token_count: usize) {
    let ids = reference::ids(
        5,
        reference::config(folder)["vocab_size"].as_u64().unwrap() as usize,
        token_count,
    );
    reference::assert_close(
        case,
        &our_logits(folder, &ids),
        &reference::logits(folder, &ids),
    );
}

#[test]
#[ignore = "slow"]
fn llama_agrees_with_candle() {
    let base = Options::for_family(Family::Llama);
    for (case, options) in [
        ("llama3 scaling, untied, bf16", base),
        (
            "plain, tied, f16, three shards",
            Options {
                rope: Rope::Plain,
                tied: true,
                stored: WeightFormat::F16,
                shards: 3,
                ..base
            },
        ),
        (
            "one key per query",
            Options {
                kv_heads: 4,
                stored: WeightFormat::F32,
                ..base
            },
        ),
        (
            "groups of three",
            Options {
                width: 72,
                heads: 3,
                kv_heads: 1,
                head_dim: 24,
                ..base
            },
        ),
        (
            "groups of five",
            Options {
                width: 120,
                heads: 5,
                kv_heads: 1,
                head_dim: 24,
                stored: WeightFormat::F32,
                ..base
            },
        ),
        (
            "groups of seven",
            Options {
                width: 112,
                heads: 7,
                kv_heads: 1,
                ffn: 67,
                vocab: 263,
                ..base
            },
        ),
    ] {
        let folder = write_model(Family::Llama, 1, options);
        let ids = reference::ids(2, options.vocab, 40);
        reference::assert_close(
            case,
            &our_logits(folder.path(), &ids),
            &candle_llama(folder.path(), &ids),
        );
    }
}

#[test]
fn llama_agrees_with_the_formulas() {
    let base = Options::for_family(Family::Llama);
    for (case, options) in [
        ("llama3 scaling", base),
        (
            "linear scaling",
            Options {
                rope: Rope::Linear,
                ..base
            },
        ),
        ("biases", Options { bias: true, ..base }),
        (
            "head width independent of the hidden width",
            Options {
                head_dim: 40,
                ..base
            },
        ),
    ] {
        check_against_reference(case, write_model(Family::Llama, 3, options).path(), 50);
    }
}

#[test]
#[ignore = "slow"]
fn qwen3_agrees_with_candle_and_the_formulas() {
    let base = Options::for_family(Family::Qwen3);
    for (case, options) in [
        ("groups of five, heads wider than the hidden width", base),
        (
            "groups of two, tied, zero output bias",
            Options {
                heads: 2,
                head_dim: 24,
                tied: true,
                bias: true,
                ..base
            },
        ),
        (
            "groups of seven, f32, two shards",
            Options {
                heads: 7,
                head_dim: 12,
                stored: WeightFormat::F32,
                shards: 2,
                ..base
            },
        ),
    ] {
        let folder = write_model(Family::Qwen3, 1, options);
        let ids = reference::ids(2, options.vocab, 40);
        let config: qwen3::Config =
            serde_json::from_value(reference::config(folder.path())).unwrap();
        let mut model = qwen3::ModelForCausalLM::new(&config, weights(folder.path())).unwrap();
        let candle_logits = logits_of_prefixes(&ids, |x| {
            model.clear_kv_cache();
            model.forward(x, 0).unwrap()
        });
        reference::assert_close(case, &our_logits(folder.path(), &ids), &candle_logits);
        check_against_reference(case, folder.path(), 30);
    }
    let windows = Options {
        window: Some(7),
        layers: 4,
        ..base
    };
    check_against_reference(
        "windows from the third layer on",
        write_model(Family::Qwen3, 2, windows).path(),
        30,
    );
}

#[test]
#[ignore = "slow"]
fn qwen2_agrees_with_candle_and_the_formulas() {
    let base = Options::for_family(Family::Qwen2);
    for (case, options) in [
        ("groups of two, tied", base),
        (
            "groups of seven, untied head",
            Options {
                width: 112,
                heads: 7,
                kv_heads: 1,
                tied: false,
                stored: WeightFormat::F32,
                ..base
            },
        ),
    ] {
        let folder = write_model(Family::Qwen2, 1, options);
        // candle requires a window size even if no layer uses a sliding window.
        reference::edit_config(folder.path(), |c| c["sliding_window"] = json!(512));
        let ids = reference::ids(2, options.vocab, 40);
        let config: qwen2::Config =
            serde_json::from_value(reference::config(folder.path())).unwrap();
        let mut model = qwen2::ModelForCausalLM::new(&config, weights(folder.path())).unwrap();
        let candle_logits = logits_of_prefixes(&ids, |x| {
            model.clear_kv_cache();
            model.forward(x, 0).unwrap()
        });
        reference::assert_close(case, &our_logits(folder.path(), &ids), &candle_logits);
        check_against_reference(case, folder.path(), 30);
    }
    let windows = Options {
        window: Some(7),
        layers: 4,
        ..base
    };
    check_against_reference(
        "windows from the third layer on",
        write_model(Family::Qwen2, 2, windows).path(),
        30,
    );
}

#[test]
fn gpt2_agrees_with_the_formulas() {
    let base = Options::for_family(Family::Gpt2);
    for (case, options) in [
        ("as published", base),
        (
            "untied head, three files",
            Options {
                tied: false,
                stored: WeightFormat::F32,
                shards: 3,
                ..base
            },
        ),
        (
            "heads of five channels",
            Options {
                width: 60,
                heads: 12,
                ffn: 67,
                layers: 3,
                ..base
            },
        ),
    ] {
        let folder = write_model(Family::Gpt2, 1, options);
        let ids = reference::ids(2, options.vocab, 40);
        reference::assert_close(
            case,
            &our_logits(folder.path(), &ids),
            &reference::gpt2::logits(folder.path(), &ids),
        );
    }
}

#[test]
fn mistral_agrees_with_candle_and_the_formulas() {
    let base = Options::for_family(Family::Mistral);
    for (case, options) in [
        ("no window", base),
        (
            "a window shorter than the text",
            Options {
                window: Some(9),
                stored: WeightFormat::F16,
                ..base
            },
        ),
        (
            "a window of one key",
            Options {
                window: Some(1),
                heads: 3,
                kv_heads: 1,
                shards: 4,
                ..base
            },
        ),
    ] {
        let folder = write_model(Family::Mistral, 1, options);
        let ids = reference::ids(2, options.vocab, 40);
        let mut config: mistral::Config =
            serde_json::from_value(reference::config(folder.path())).unwrap();
        config.sliding_window = config.sliding_window.map(|w| w - 1);
        let mut model = mistral::Model::new(&config, weights(folder.path())).unwrap();
        let candle_logits = logits_of_prefixes(&ids, |x| {
            model.clear_kv_cache();
            model.forward(x, 0).unwrap()
        });
        reference::assert_close(case, &our_logits(folder.path(), &ids), &candle_logits);
        check_against_reference(case, folder.path(), 30);
    }
}

#[test]
#[ignore = "slow"]
fn phi3_agrees_with_candle_and_the_formulas() {
    let base = Options::for_family(Family::Phi3);
    let wide = Options {
        width: 192,
        heads: 2,
        kv_heads: 1,
        head_dim: 96,
        ..base
    };
    for (case, options) in [
        ("groups of one", base),
        (
            "heads of 96",
            Options {
                stored: WeightFormat::F32,
                shards: 2,
                ..wide
            },
        ),
    ] {
        let folder = write_model(Family::Phi3, 1, options);
        let ids = reference::ids(2, options.vocab, 40);
        let config: phi3::Config =
            serde_json::from_value(reference::config(folder.path())).unwrap();
        let mut model = phi3::Model::new(&config, weights(folder.path())).unwrap();
        let candle_logits = logits_of_prefixes(&ids, |x| {
            model.clear_kv_cache();
            model.forward(x, 0).unwrap()
        });
        reference::assert_close(case, &our_logits(folder.path(), &ids), &candle_logits);
    }
    check_against_reference(
        "longrope",
        write_model(
            Family::Phi3,
            3,
            Options {
                rope: Rope::Longrope,
                ..wide
            },
        )
        .path(),
        60,
    );
    check_against_reference(
        "a window",
        write_model(
            Family::Phi3,
            4,
            Options {
                window: Some(6),
                tied: true,
                ..base
            },
        )
        .path(),
        30,
    );
}

#[test]
#[ignore = "slow"]
fn gemma2_agrees_with_candle_and_the_formulas() {
    let base = Options::for_family(Family::Gemma2);
    let sliding = |o: Options| vec!["sliding_attention"; o.layers];
    for (case, options) in [
        (
            "no window",
            Options {
                window: None,
                ..base
            },
        ),
        (
            "a window on all layers",
            Options {
                window: Some(5),
                layers: 3,
                heads: 6,
                stored: WeightFormat::F32,
                ..base
            },
        ),
    ] {
        let folder = write_model(Family::Gemma2, 1, options);
        reference::edit_config(folder.path(), |c| {
            c["query_pre_attn_scalar"] = json!(options.head_dim);
            c["layer_types"] = if options.window.is_some() {
                json!(sliding(options))
            } else {
                Value::Null
            };
        });
        let ids = reference::ids(2, options.vocab, 40);
        let mut config: gemma2::Config =
            serde_json::from_value(reference::config(folder.path())).unwrap();
        config.sliding_window = config.sliding_window.map(|w| w - 1);
        let mut model = gemma2::Model::new(false, &config, weights(folder.path())).unwrap();
        let candle_logits = logits_of_prefixes(&ids, |x| {
            model.clear_kv_cache();
            model.forward(x, 0).unwrap()
        });
        reference::assert_close(case, &our_logits(folder.path(), &ids), &candle_logits);
    }
    for (case, options) in [
        (
            "windows on every other layer",
            Options {
                window: Some(6),
                layers: 3,
                shards: 3,
                ..base
            },
        ),
        (
            "an untied head, biases",
            Options {
                tied: false,
                bias: true,
                ..base
            },
        ),
    ] {
        check_against_reference(case, write_model(Family::Gemma2, 3, options).path(), 30);
    }
}

#[test]
fn forward_pass_reports_every_intermediate_tensor_with_its_shape() {
    for family in tiny::ALL {
        let options = Options::for_family(family);
        let folder = write_model(family, 1, options);
        let graph = FloatDecoder::build(&import_model(folder.path()).unwrap()).unwrap();
        let ids = reference::ids(2, options.vocab, 11);
        let mut observed = Vec::new();
        let logits = forward(&graph, &ids, &mut |l, stage, values, tokens| {
            assert_eq!(tokens, 11);
            let channels = match stage {
                Stage::QPre | Stage::Q | Stage::Mix => options.heads * options.head_dim,
                Stage::KPre | Stage::K | Stage::V => options.kv_heads * options.head_dim,
                Stage::GatePre | Stage::Gate | Stage::Up | Stage::Product => options.ffn,
                Stage::Logits => options.vocab,
                _ => options.width,
            };
            assert_eq!(values.len(), channels * tokens, "{stage:?}");
            observed.push((l, stage, values.to_vec()));
        })
        .unwrap();
        // Gemma 2 has two extra norms, and the feed-forward block of GPT-2 is not gated.
        let stages = match family {
            Family::Gemma2 => 18,
            Family::Gpt2 => 14,
            _ => 16,
        };
        // One tensor is reported before the layers, and two after them.
        assert_eq!(
            observed.len(),
            1 + options.layers * stages + 2,
            "{family:?}"
        );
        // The last stage is the transposed result, and resuming from a layer's input gives the same
        // result.
        let (l, stage, values) = observed.last().unwrap();
        assert_eq!((*l, *stage), (FINAL, Stage::Logits));
        assert!((0..options.vocab).all(|v| values[v * 11 + 4] == logits[4 * options.vocab + v]));
        let (_, _, out) = observed
            .iter()
            .find(|s| (s.0, s.1) == (0, Stage::Out))
            .unwrap();
        assert_eq!(
            forward_from(&graph, 1, out.clone(), 11, &mut |_, _, _, _| {}).unwrap(),
            logits
        );
    }
}

#[test]
fn out_of_range_inputs_are_rejected() {
    let options = Options {
        positions: 64,
        rope: Rope::Longrope,
        ..Options::for_family(Family::Phi3)
    };
    let folder = write_model(Family::Phi3, 1, options);
    let graph = FloatDecoder::build(&import_model(folder.path()).unwrap()).unwrap();
    let run = |ids: &[u32]| forward(&graph, ids, &mut |_, _, _, _| {});
    assert!(matches!(run(&[]), Err(FloatError::Empty)));
    assert!(matches!(
        run(&[1, 320]),
        Err(FloatError::Vocabulary {
            id: 320,
            vocab: 320
        })
    ));
    // LongRoPE's short factors are valid only up to the original context length, a quarter of the
    // extended length.
    assert!(run(&[1; 16]).is_ok());
    assert!(matches!(
        run(&[1; 17]),
        Err(FloatError::TooLong {
            tokens: 17,
            positions: 16
        })
    ));
}
