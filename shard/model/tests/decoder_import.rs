//! Tests the decoder importer: invalid folders must be rejected with an error that names the file,
//! tensor or field, and valid layouts must be accepted.

use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::import::{
    DecoderSpec, HiddenAct, ImportError, ImportedModel, ModelConfig, end_tokens, import_model,
};
use obelysk_test_models::tiny::{self, ALL, FAMILIES, Family, Options, Rope, WeightFormat};
use safetensors::{Dtype, tensor::TensorView};
use serde_json::{Value, json};
use std::path::Path;
use tempfile::TempDir;

fn write_model(family: Family, options: Options) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    tiny::write(family, folder.path(), 1, &options).unwrap();
    folder
}

pub(crate) fn edit_json(folder: &Path, file: &str, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_slice(&std::fs::read(folder.join(file)).unwrap()).unwrap();
    change(&mut value);
    std::fs::write(folder.join(file), value.to_string()).unwrap();
}

/// Replaces the tensors of a single-file checkpoint.
pub(crate) fn rewrite_tensors(
    folder: &Path,
    change: impl Fn(&str, Dtype, Vec<usize>, Vec<u8>) -> Vec<(String, Dtype, Vec<usize>, Vec<u8>)>,
) {
    let path = folder.join("model.safetensors");
    let bytes = std::fs::read(&path).unwrap();
    let old = safetensors::SafeTensors::deserialize(&bytes).unwrap();
    let new: Vec<_> = old
        .iter()
        .flat_map(|(n, v)| change(n, v.dtype(), v.shape().to_vec(), v.data().to_vec()))
        .collect();
    let views = new.iter().map(|(name, dtype, shape, bytes)| {
        (
            name.as_str(),
            TensorView::new(*dtype, shape.clone(), bytes).unwrap(),
        )
    });
    std::fs::write(path, safetensors::serialize(views, None).unwrap()).unwrap();
}

pub(crate) fn import_and_build(
    folder: &Path,
) -> Result<(ImportedModel, FloatDecoder), ImportError> {
    let imported = import_model(folder)?;
    let graph = FloatDecoder::build(&imported)?;
    Ok((imported, graph))
}

fn imported_config(folder: &Path) -> DecoderSpec {
    match import_and_build(folder).unwrap().0.config {
        ModelConfig::Decoder(config) => config,
        ModelConfig::Encoder(_) => panic!("a decoder was read as an encoder"),
    }
}

/// Applies `change` to `config.json` and returns the resulting error message.
fn import_error(family: Family, change: impl FnOnce(&mut Value)) -> String {
    let folder = write_model(family, Options::for_family(family));
    edit_json(folder.path(), "config.json", change);
    import_and_build(folder.path())
        .err()
        .expect("the import must fail")
        .to_string()
}

#[test]
fn unsupported_settings_are_rejected_with_their_value() {
    use Family::{Gemma2, Gpt2, Llama, Mistral, Phi3, Qwen3};
    let unknown = json!({ "rope_type": "mrope" });
    let incomplete = json!({ "rope_type": "llama3", "factor": 8.0 });
    let short = json!({ "type": "longrope", "short_factor": [1.0], "long_factor": [1.0] });
    let nested = json!({ "full_attention": { "rope_type": "default" } });
    let types = json!(["sliding_attention", "full_attention"]);
    for (family, field, value, expected_words) in [
        (
            Llama,
            "rope_scaling",
            unknown,
            "rope_scaling.rope_type mrope",
        ),
        (
            Llama,
            "rope_scaling",
            incomplete,
            "rope_scaling.low_freq_factor absent",
        ),
        (Phi3, "rope_scaling", short, "rope_scaling.short_factor"),
        (
            Qwen3,
            "rope_parameters",
            nested,
            "rope_parameters.full_attention",
        ),
        (
            Phi3,
            "partial_rotary_factor",
            json!(0.3),
            "partial_rotary_factor 0.3",
        ),
        (
            Llama,
            "partial_rotary_factor",
            json!(0.75),
            "partial_rotary_factor 0.75",
        ),
        (Llama, "hidden_act", json!("gelu"), "hidden_act gelu"),
        (
            Gemma2,
            "hidden_activation",
            json!("gelu"),
            "hidden_activation gelu",
        ),
        (
            Gemma2,
            "use_bidirectional_attention",
            json!(true),
            "use_bidirectional_attention true",
        ),
        (Llama, "mlp_bias", json!(true), "mlp_bias true"),
        (
            Llama,
            "quantization_config",
            json!({ "quant_method": "hqq" }),
            "quantised hqq bf16",
        ),
        (Llama, "sliding_window", json!(64), "sliding_window 64"),
        (Mistral, "layer_types", types.clone(), "layer_types"),
        (Qwen3, "layer_types", types, "layer_types"),
        (
            Gemma2,
            "layer_types",
            json!(["chunked_attention", "full_attention"]),
            "layer_types chunked_attention",
        ),
        (
            Llama,
            "is_encoder_decoder",
            json!(true),
            "is_encoder_decoder true",
        ),
        (Llama, "is_causal", json!(false), "is_causal false"),
        (
            Llama,
            "model_type",
            json!("mistral"),
            "model_type mistral llama",
        ),
        (
            Llama,
            "architectures",
            json!(["MambaForCausalLM"]),
            "MambaForCausalLM",
        ),
        (
            Llama,
            "num_key_value_heads",
            json!(3),
            "num_key_value_heads 3",
        ),
        (Llama, "head_dim", json!(15), "head_dim 15"),
        (Llama, "hidden_size", json!(1e30), "hidden_size 1e+30"),
        (Llama, "hidden_size", json!("32"), "hidden_size \"32\""),
        (
            Llama,
            "num_hidden_layers",
            json!(1_000_000),
            "num_hidden_layers 1000000",
        ),
        (Llama, "rms_norm_eps", json!(-1.0), "rms_norm_eps -1"),
        (Llama, "vocab_size", Value::Null, "vocab_size absent"),
        (
            Gpt2,
            "activation_function",
            json!("relu"),
            "activation_function relu",
        ),
        (
            Gpt2,
            "scale_attn_by_inverse_layer_idx",
            json!(true),
            "scale_attn_by_inverse_layer_idx true",
        ),
        (Gpt2, "n_head", json!(5), "n_head 5"),
    ] {
        let text = import_error(family, |config| config[field] = value);
        // The error for an unknown architecture gives only its name and the list of supported
        // architectures.
        let file = if field == "architectures" {
            "supported"
        } else {
            "config.json"
        };
        for word in expected_words.split(' ').chain([file]) {
            assert!(text.contains(word), "{family:?} {field}: {text}");
        }
    }
}

#[test]
fn fields_that_transformers_ignores_have_no_effect() {
    for family in ALL {
        let folder = write_model(family, Options::for_family(family));
        let before = imported_config(folder.path());
        edit_json(folder.path(), "config.json", |config| {
            // Fields from SmolLM2: markers left by its training framework, and settings for
            // transformers.js.
            config["is_llama_config"] = json!(true);
            config["rope_interleaved"] = json!(false);
            config["transformers.js_config"] = json!({ "kv_cache_dtype": { "fp16": "float16" } });
            config["transformers_version"] = json!("4.57.1");
            config["quantization_config"] = Value::Null;
            config["pruned_heads"] = json!({});
            config["attention_dropout"] = json!(0.1);
            config["pretraining_tp"] = json!(2);
            config["a_field_of_tomorrow"] = json!("on");
            // Fields of other architectures.
            config["logits_scaling"] = json!(8.0);
            config["num_experts"] = json!(8);
            if family != Family::Gemma2 {
                config["attn_logit_softcapping"] = json!(50.0);
            }
        });
        assert_eq!(imported_config(folder.path()), before, "{family:?}");
    }
    // Dynamic scaling takes effect only beyond the model's context length, and extra fields next to
    // a known scaling type are ignored.
    let folder = write_model(Family::Qwen3, Options::for_family(Family::Qwen3));
    let before = imported_config(folder.path());
    edit_json(folder.path(), "config.json", |config| {
        config["rope_scaling"] = json!({ "type": "dynamic", "factor": 2.0, "mscale": 0.5 })
    });
    assert_eq!(imported_config(folder.path()), before);
}

#[test]
fn model_type_is_used_when_no_architecture_is_named() {
    for family in ALL {
        let folder = write_model(family, Options::for_family(family));
        let before = imported_config(folder.path());
        for empty in [Value::Null, json!([])] {
            edit_json(folder.path(), "config.json", |config| {
                config["architectures"] = empty
            });
            assert_eq!(imported_config(folder.path()), before, "{family:?}");
        }
    }
    let text = import_error(Family::Llama, |config| {
        (config["architectures"], config["model_type"]) = (Value::Null, json!("mamba"))
    });
    assert!(text.contains("`mamba`"), "{text}");
}

#[test]
fn missing_sizes_take_the_transformers_defaults() {
    // The expected values are the defaults of MistralConfig, GPT2Config and Qwen2Config in
    // transformers.
    let default_config = |family: Family| {
        let folder = write_model(family, Options::for_family(family));
        let kind = tiny::config(family, &Options::for_family(family))["model_type"].clone();
        std::fs::write(
            folder.path().join("config.json"),
            json!({ "model_type": kind }).to_string(),
        )
        .unwrap();
        std::fs::remove_file(folder.path().join("generation_config.json")).unwrap();
        match import_model(folder.path()).unwrap().config {
            ModelConfig::Decoder(config) => config,
            ModelConfig::Encoder(_) => panic!("a decoder was read as an encoder"),
        }
    };
    let config = default_config(Family::Mistral);
    assert_eq!(
        (
            config.vocab,
            config.width,
            config.ffn,
            config.kv_heads,
            config.positions
        ),
        (32_000, 4096, 14_336, 8, 131_072)
    );
    assert_eq!(
        (config.windows[0], config.tied, config.bos, config.eos),
        (Some(4096), false, Some(1), vec![2])
    );
    let config = default_config(Family::Gpt2);
    assert_eq!(
        (
            config.vocab,
            config.width,
            config.ffn,
            config.layers,
            config.heads,
            config.positions
        ),
        (50_257, 768, 3072, 12, 12, 1024)
    );
    assert_eq!(
        (config.norm_eps, config.activation, config.tied, config.eos),
        (1e-5, HiddenAct::GeluTanh, true, vec![50_256])
    );
    let config = default_config(Family::Qwen2);
    assert_eq!(
        (
            config.ffn,
            config.kv_heads,
            config.windows[31],
            config.qkv_bias,
            config.eos
        ),
        (22_016, 32, None, true, vec![])
    );
}

#[test]
fn configs_that_contradict_the_tensor_shapes_are_rejected() {
    for family in FAMILIES {
        for field in [
            "vocab_size",
            "hidden_size",
            "intermediate_size",
            "num_attention_heads",
            "head_dim",
            "num_hidden_layers",
        ] {
            for factor in [2, 3] {
                let text = import_error(family, |config| {
                    config[field] = json!(config[field].as_u64().unwrap() * factor)
                });
                assert!(
                    text.contains('`') && text.contains("config.json"),
                    "{family:?} {field}: {text}"
                );
            }
        }
        let text = import_error(family, |config| config["num_hidden_layers"] = json!(1));
        assert!(
            text.contains("model.layers.1.") && text.contains("no place"),
            "{family:?}: {text}"
        );
    }
    let text = import_error(Family::Llama, |config| {
        config["intermediate_size"] = json!(95)
    });
    assert!(
        text.contains("model.layers.0.mlp.gate_proj.weight") && text.contains("[96, 64]"),
        "{text}"
    );
    assert!(text.contains("[95, 64]"), "{text}");
    let text = import_error(Family::Phi3, |config| {
        config["intermediate_size"] = json!(95)
    });
    assert!(
        text.contains("gate_up_proj") && text.contains("[192, 96]") && text.contains("[190, 96]"),
        "{text}"
    );
    let text = import_error(Family::Llama, |config| {
        config["tie_word_embeddings"] = json!("yes")
    });
    assert!(text.contains("tie_word_embeddings"), "{text}");
}

#[test]
fn shards_must_match_their_index() {
    let write_sharded_model = || {
        write_model(
            Family::Llama,
            Options {
                shards: 3,
                ..Options::for_family(Family::Llama)
            },
        )
    };
    let second = "model-00002-of-00003.safetensors";
    let index = "model.safetensors.index.json";
    let intact = write_sharded_model();
    assert!(import_and_build(intact.path()).is_ok());
    // A file that the index does not list is ignored.
    std::fs::write(intact.path().join("consolidated.safetensors"), "not read").unwrap();
    assert!(import_and_build(intact.path()).is_ok());

    let model = write_sharded_model();
    std::fs::remove_file(model.path().join(second)).unwrap();
    let text = import_and_build(model.path()).err().unwrap().to_string();
    assert!(text.contains(second) && text.contains(index), "{text}");

    let model = write_sharded_model();
    edit_json(model.path(), index, |i| {
        i["weight_map"]["lm_head.weight"] = json!("../elsewhere.safetensors")
    });
    assert!(matches!(
        import_and_build(model.path()),
        Err(ImportError::Shard { .. })
    ));

    let model = write_sharded_model();
    edit_json(model.path(), index, |i| {
        i["weight_map"]["model.norm.weight"] = json!("model-00001-of-00003.safetensors")
    });
    let text = import_and_build(model.path()).err().unwrap().to_string();
    assert!(
        text.contains("model-00001-of-00003") && text.contains("model.norm.weight"),
        "{text}"
    );

    // Without an index, all shards are read; a tensor that appears in two of them is ambiguous.
    let model = write_sharded_model();
    std::fs::remove_file(model.path().join(index)).unwrap();
    assert!(import_and_build(model.path()).is_ok());
    std::fs::copy(
        model.path().join(second),
        model.path().join("again.safetensors"),
    )
    .unwrap();
    let text = import_and_build(model.path()).err().unwrap().to_string();
    assert!(text.contains("another file"), "{text}");
}

#[test]
fn tensor_values_are_read_lazily() {
    let folder = write_model(
        Family::Llama,
        Options {
            stored: WeightFormat::F32,
            ..Options::for_family(Family::Llama)
        },
    );
    rewrite_tensors(folder.path(), |name, dtype, shape, mut data| {
        if name == "model.layers.1.mlp.up_proj.weight" {
            data[4 * 70..4 * 71].copy_from_slice(&f32::NAN.to_le_bytes());
        }
        vec![(name.to_owned(), dtype, shape, data)]
    });
    let (_, graph) = import_and_build(folder.path()).unwrap();
    assert!(graph.layer(0).is_ok());
    let text = graph.layer(1).err().unwrap().to_string();
    assert!(
        text.contains("model.layers.1.mlp.up_proj.weight") && text.contains("index 70"),
        "{text}"
    );
    std::fs::remove_file(folder.path().join("model.safetensors")).unwrap();
    assert!(matches!(graph.layer(0), Err(ImportError::File { .. })));
}

#[test]
fn every_number_format_gives_the_same_values_up_to_its_precision() {
    let read = |stored: WeightFormat| {
        let folder = write_model(
            Family::Qwen3,
            Options {
                stored,
                ..Options::for_family(Family::Qwen3)
            },
        );
        let (_, graph) = import_and_build(folder.path()).unwrap();
        (
            graph.layer(1).unwrap(),
            graph.embedding().unwrap(),
            graph.head_rows(3..5).unwrap(),
        )
    };
    let (exact, embedding, head) = read(WeightFormat::F32);
    assert_eq!((embedding.len(), head.len()), (320 * 64, 2 * 64));
    for (stored, bound) in [(WeightFormat::F16, 1e-3), (WeightFormat::Bf16, 8e-3)] {
        let (layer, ..) = read(stored);
        let is_close = |a: &[f32], b: &[f32]| {
            a.len() == b.len()
                && a.iter()
                    .zip(b)
                    .all(|(a, b)| (a - b).abs() <= bound * b.abs().max(0.1))
        };
        assert!(
            is_close(&layer.q, &exact.q)
                && is_close(&layer.down, &exact.down)
                && layer.q != exact.q,
            "{stored:?}"
        );
    }
}

#[test]
fn unexpected_tensors_are_rejected() {
    let error_with_extra_tensor = |name: &'static str, dtype: Dtype| {
        let folder = write_model(Family::Llama, Options::for_family(Family::Llama));
        rewrite_tensors(folder.path(), |tensor_name, tensor_dtype, shape, bytes| {
            let mut all = vec![(tensor_name.to_owned(), tensor_dtype, shape, bytes)];
            if tensor_name == "model.norm.weight" {
                all.push((
                    name.to_owned(),
                    dtype,
                    vec![4],
                    vec![0; if dtype == Dtype::F32 { 16 } else { 4 }],
                ));
            }
            all
        });
        import_and_build(folder.path()).err().map(|e| e.to_string())
    };
    assert_eq!(
        error_with_extra_tensor("model.layers.0.self_attn.rotary_emb.inv_freq", Dtype::F32),
        None
    );
    for name in [
        "model.layers.0.self_attn.q_proj.bias",
        "model.layers.0.mlp.up_proj.weight_scale",
        "vision.weight",
    ] {
        let text = error_with_extra_tensor(name, Dtype::F32).unwrap();
        assert!(text.contains(name) && text.contains("no place"), "{text}");
    }
    // Already quantised weights under a normal tensor name are rejected too.
    let folder = write_model(Family::Llama, Options::for_family(Family::Llama));
    rewrite_tensors(folder.path(), |name, dtype, shape, bytes| {
        let int8 = name == "model.layers.0.mlp.down_proj.weight";
        vec![if int8 {
            (
                name.to_owned(),
                Dtype::I8,
                shape,
                bytes[..bytes.len() / 2].to_vec(),
            )
        } else {
            (name.to_owned(), dtype, shape, bytes)
        }]
    });
    let text = import_and_build(folder.path()).err().unwrap().to_string();
    assert!(
        text.contains("model.layers.0.mlp.down_proj.weight") && text.contains("I8"),
        "{text}"
    );
}

#[test]
fn output_biases_must_be_zero_for_int8_weights() {
    let folder = write_model(
        Family::Llama,
        Options {
            bias: true,
            stored: WeightFormat::F32,
            ..Options::for_family(Family::Llama)
        },
    );
    assert!(
        import_and_build(folder.path())
            .unwrap()
            .1
            .layer(0)
            .unwrap()
            .q_bias
            .is_some()
    );
    rewrite_tensors(folder.path(), |name, dtype, shape, mut data| {
        if name == "model.layers.1.self_attn.o_proj.bias" {
            data[8..12].copy_from_slice(&0.5f32.to_le_bytes());
        }
        vec![(name.to_owned(), dtype, shape, data)]
    });
    let (_, graph) = import_and_build(folder.path()).unwrap();
    assert_eq!(graph.float_layer(1).unwrap().o_bias.unwrap()[2], 0.5);
    let text = graph.layer(1).unwrap_err().to_string();
    assert!(
        text.contains("attention_bias") && text.contains("model.layers.1.self_attn.o_proj.bias"),
        "{text}"
    );
}

#[test]
fn damaged_headers_are_rejected() {
    let is_rejected = |change: &dyn Fn(&mut Vec<u8>)| {
        let folder = write_model(Family::Llama, Options::for_family(Family::Llama));
        let path = folder.path().join("model.safetensors");
        let mut bytes = std::fs::read(&path).unwrap();
        change(&mut bytes);
        std::fs::write(&path, bytes).unwrap();
        matches!(
            import_and_build(folder.path()),
            Err(ImportError::Safetensors { .. })
        )
    };
    assert!(is_rejected(&|b| b.truncate(b.len() - 1)));
    assert!(is_rejected(&|b| b.push(0)));
    assert!(is_rejected(
        &|b| b[..8].copy_from_slice(&u64::MAX.to_le_bytes())
    ));
    assert!(is_rejected(&|b| b[..8].copy_from_slice(&3u64.to_le_bytes())));
    assert!(is_rejected(&|b| b[9] = 0xff));
    assert!(is_rejected(&|b| b.truncate(5)));
}

#[test]
fn special_tokens_come_from_the_generation_config() {
    let folder = write_model(Family::Llama, Options::for_family(Family::Llama));
    assert_eq!(
        (
            imported_config(folder.path()).bos,
            imported_config(folder.path()).eos
        ),
        (Some(0), vec![1, 5])
    );
    edit_json(folder.path(), "generation_config.json", |config| {
        *config = json!({ "temperature": 0.6 })
    });
    assert_eq!(
        (
            imported_config(folder.path()).bos,
            imported_config(folder.path()).eos
        ),
        (Some(0), vec![1])
    );
    std::fs::remove_file(folder.path().join("generation_config.json")).unwrap();
    edit_json(folder.path(), "config.json", |config| {
        config["eos_token_id"] = json!([3, 4])
    });
    assert_eq!(imported_config(folder.path()).eos, [3, 4]);
    assert_eq!(end_tokens(folder.path()).unwrap(), [3, 4]);
    // The folder of a registered model may contain either file, or neither.
    std::fs::remove_file(folder.path().join("config.json")).unwrap();
    assert!(end_tokens(folder.path()).unwrap().is_empty());
    std::fs::write(
        folder.path().join("generation_config.json"),
        r#"{"eos_token_id": 7}"#,
    )
    .unwrap();
    assert_eq!(end_tokens(folder.path()).unwrap(), [7]);
}

#[test]
fn rope_scaling_and_rope_parameters_are_equivalent() {
    for rope in [Rope::Plain, Rope::Linear, Rope::Llama3] {
        let folder = write_model(
            Family::Llama,
            Options {
                rope,
                ..Options::for_family(Family::Llama)
            },
        );
        let before = imported_config(folder.path());
        edit_json(folder.path(), "config.json", |config| {
            let mut scaling = config["rope_scaling"].take();
            if scaling.is_null() {
                scaling = json!({ "rope_type": "default" });
            }
            scaling["rope_theta"] = config["rope_theta"].take();
            config["rope_parameters"] = scaling;
        });
        assert_eq!(imported_config(folder.path()), before, "{rope:?}");
    }
}

#[test]
fn published_configs_are_parsed() {
    // Fields of google/gemma-2-9b-it and of microsoft/Phi-3-mini-128k-instruct, without their
    // tensors.
    let read = |family: Family, value: Value| {
        let folder = write_model(family, Options::for_family(family));
        std::fs::write(folder.path().join("config.json"), value.to_string()).unwrap();
        match import_model(folder.path()).unwrap().config {
            ModelConfig::Decoder(config) => config,
            ModelConfig::Encoder(_) => panic!("a decoder was read as an encoder"),
        }
    };
    let gemma = read(
        Family::Gemma2,
        json!({
            "architectures": ["Gemma2ForCausalLM"], "attention_bias": false, "attention_dropout": 0.0,
            "attn_logit_softcapping": 50.0, "bos_token_id": 2, "cache_implementation": "hybrid", "eos_token_id": 1,
            "final_logit_softcapping": 30.0, "head_dim": 256, "hidden_act": "gelu_pytorch_tanh",
            "hidden_activation": "gelu_pytorch_tanh", "hidden_size": 3584, "initializer_range": 0.02,
            "intermediate_size": 14336, "max_position_embeddings": 8192, "model_type": "gemma2",
            "num_attention_heads": 16, "num_hidden_layers": 42, "num_key_value_heads": 8, "pad_token_id": 0,
            "query_pre_attn_scalar": 256, "rms_norm_eps": 1e-6, "rope_theta": 10000.0, "sliding_window": 4096,
            "sliding_window_size": 4096, "torch_dtype": "bfloat16", "transformers_version": "4.42.0.dev0",
            "use_cache": true, "vocab_size": 256_000
        }),
    );
    assert!(gemma.tied && gemma.post_norms && gemma.activation == HiddenAct::GeluTanh);
    assert_eq!(
        (gemma.windows[0], gemma.windows[1], gemma.score_cap),
        (Some(4096), None, Some(50.0))
    );
    assert_eq!(
        (gemma.attention_scale, gemma.norm_offset),
        (1.0 / 16.0, 1.0)
    );
    let phi = read(
        Family::Phi3,
        json!({
            "_name_or_path": "Phi-3-mini-128k-instruct", "architectures": ["Phi3ForCausalLM"], "attention_bias": false,
            "attention_dropout": 0.0, "auto_map": { "AutoConfig": "configuration_phi3.Phi3Config" }, "bos_token_id": 1,
            "embd_pdrop": 0.0, "eos_token_id": 32000, "hidden_act": "silu", "hidden_size": 3072,
            "initializer_range": 0.02, "intermediate_size": 8192, "max_position_embeddings": 131_072,
            "model_type": "phi3", "num_attention_heads": 32, "num_hidden_layers": 32, "num_key_value_heads": 32,
            "original_max_position_embeddings": 4096, "pad_token_id": 32000, "resid_pdrop": 0.0, "rms_norm_eps": 1e-5,
            "rope_scaling": { "long_factor": vec![2.0; 48], "short_factor": vec![1.25; 48], "type": "longrope" },
            "rope_theta": 10000.0, "sliding_window": 262_144, "tie_word_embeddings": false, "torch_dtype": "bfloat16",
            "transformers_version": "4.40.2", "use_cache": true, "vocab_size": 32064
        }),
    );
    assert_eq!(
        (phi.head_dim, phi.positions, phi.rope.len(), phi.rope[0]),
        (96, 4096, 48, 0.8)
    );
    assert!((phi.rope_amplitude - (1.0 + 32f64.ln() / 4096f64.ln()).sqrt()).abs() < 1e-12);
}

#[test]
fn tiny_tokenizers_cover_every_byte_and_fill_the_vocabulary() {
    for family in FAMILIES {
        let folder = write_model(
            family,
            Options {
                vocab: 262 + 30,
                ..Options::for_family(family)
            },
        );
        let tokenizer = import_model(folder.path()).unwrap().tokenizer;
        let adds_bos = matches!(family, Family::Llama | Family::Mistral | Family::Gemma2);
        let ids = tokenizer.encode("ab Zoë\n<|end|>").unwrap();
        assert_eq!(ids[0] == tiny::BOS, adds_bos, "{family:?}");
        assert_eq!(ids.last(), Some(&5));
        // "ab" is the second merge; the other ordinary characters are encoded byte by byte.
        assert!(
            ids.contains(&263) && ids.len() == usize::from(adds_bos) + 8,
            "{family:?}: {ids:?}"
        );
        let raw: Value =
            serde_json::from_slice(&std::fs::read(folder.path().join("tokenizer.json")).unwrap())
                .unwrap();
        assert_eq!(raw["model"]["vocab"].as_object().unwrap().len(), 292);
        let settings =
            std::fs::read_to_string(folder.path().join("tokenizer_config.json")).unwrap();
        assert!(settings.contains("chat_template"));
    }
}
