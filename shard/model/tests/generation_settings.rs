//! Tests how a decoder's settings of generation are read, which families are new, and which sequences
//! are marked as out of range.

use obelysk_model::import::generation::{self, GenerationSettings, Treatment};
use obelysk_model::import::{TextTokenizer, is_new_family};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::stage::{Chunk, Prefix, Stage};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::{Value, json};
use std::path::Path;

/// The fields of `GenerationConfig` in transformers 5.27.1.
const FIELDS: &str = "max_length max_new_tokens min_length min_new_tokens early_stopping max_time \
    stop_strings do_sample num_beams use_mtp use_cache cache_implementation cache_config \
    max_cache_len temperature top_k top_p min_p top_h typical_p epsilon_cutoff eta_cutoff \
    repetition_penalty encoder_repetition_penalty length_penalty no_repeat_ngram_size bad_words_ids \
    renormalize_logits forced_bos_token_id forced_eos_token_id remove_invalid_values \
    exponential_decay_length_penalty suppress_tokens begin_suppress_tokens sequence_bias \
    token_healing guidance_scale watermarking_config num_return_sequences output_attentions \
    output_hidden_states output_scores output_logits return_dict_in_generate pad_token_id \
    bos_token_id eos_token_id encoder_no_repeat_ngram_size decoder_start_token_id is_assistant \
    num_assistant_tokens num_assistant_tokens_schedule assistant_confidence_threshold \
    prompt_lookup_num_tokens max_matching_ngram_size assistant_early_exit assistant_lookbehind \
    target_lookbehind assistant_ensemble_weight speculation_type compile_config disable_compile \
    continuous_batching_config low_memory penalty_alpha dola_layers diversity_penalty \
    num_beam_groups constraints force_words_ids prefill_chunk_size transformers_version";

fn write(folder: &Path, name: &str, value: &Value) {
    std::fs::write(folder.join(name), value.to_string()).unwrap();
}

#[test]
fn each_setting_is_known_and_is_named_unless_it_is_obeyed_or_neutral() {
    for name in FIELDS.split_whitespace() {
        assert!(generation::is_setting(name), "{name}");
    }
    let file = json!({
        "do_sample": true, "temperature": 1.0, "top_p": 0.8, "repetition_penalty": 1.05,
        "max_new_tokens": 2048, "num_beams": 1, "begin_suppress_tokens": [0], "forced_eos_token_id": 0,
        "stop_strings": [], "min_p": null, "use_cache": false, "_from_model_config": true,
        "mirostat\u{1b}": 2, "eos_token_id": [1, 2], "suppress_tokens": [9, -1, 3, 9, 500],
        "bad_words_ids": [[7], [2], [4, 5]],
    });
    let settings = GenerationSettings::new(Some(file.clone()), None);
    assert_eq!(settings.suppressed_tokens(320), [3, 7, 9]);
    let named = |treatment| settings.named(treatment).join(", ");
    assert_eq!(named(Treatment::Sampling), "do_sample true, top_p 0.8");
    assert_eq!(named(Treatment::Penalty), "repetition_penalty 1.05");
    assert_eq!(named(Treatment::Length), "max_new_tokens 2048");
    assert_eq!(
        named(Treatment::Unsupported),
        "bad_words_ids of several tokens, begin_suppress_tokens [0], forced_eos_token_id 0, \
         mirostat? 2"
    );
    // The other fields of a `config.json` describe the model.
    let in_config = GenerationSettings::new(None, Some(file));
    assert_eq!(in_config.named(Treatment::Unsupported).len(), 3);
}

#[test]
fn lists_that_cannot_be_obeyed_are_refused_by_name() {
    let folder = tempfile::tempdir().unwrap();
    for (name, list) in [
        ("suppress_tokens", json!(["<audio>"])),
        ("suppress_tokens", json!(Vec::from_iter(0..193))),
        ("bad_words_ids", json!([7])),
    ] {
        write(
            folder.path(),
            "generation_config.json",
            &json!({ name: list }),
        );
        let refusal = generation::suppressed_tokens(folder.path(), 320).unwrap_err();
        assert!(refusal.to_string().contains(name), "{refusal}");
    }
}

#[test]
fn files_are_corrected_only_where_that_changes_something() {
    let folder = tempfile::tempdir().unwrap();
    let folder = folder.path();
    tiny::write(
        Family::Llama,
        folder,
        1,
        &Options::for_family(Family::Llama),
    )
    .unwrap();
    let stored_settings = || {
        let tokenizer = TextTokenizer::published(folder).unwrap();
        let mut files = tokenizer.rewritten_files();
        let file = files.find(|(name, _)| *name == "generation_config.json");
        assert_eq!(tokenizer.uncorrected().is_some(), file.is_some());
        file.map(|(_, bytes)| serde_json::from_slice::<Value>(bytes).unwrap())
    };
    // The tokenizer has a template, which takes precedence.
    write(
        folder,
        "chat_template.json",
        &json!({ "chat_template": "x" }),
    );
    assert_eq!(stored_settings(), None);

    write(
        folder,
        "generation_config.json",
        &json!({ "eos_token_id": 5, "top_k": 3 }),
    );
    let expected = json!({ "eos_token_id": [5, tiny::EOS], "top_k": 3 });
    assert_eq!(stored_settings(), Some(expected));

    // A new file must not hide the settings of `config.json`.
    std::fs::remove_file(folder.join("generation_config.json")).unwrap();
    assert_eq!(stored_settings(), None);
    let config = json!({ "model_type": "llama", "eos_token_id": 4, "suppress_tokens": [8] });
    write(folder, "config.json", &config);
    let expected = json!({ "eos_token_id": [4, tiny::EOS], "suppress_tokens": [8] });
    assert_eq!(stored_settings(), Some(expected));

    // An encoder generates nothing.
    write(folder, "config.json", &json!({ "model_type": "bert" }));
    assert_eq!(stored_settings(), None);
}

#[test]
fn only_families_that_release_0_2_1_refused_are_new() {
    let folder = tempfile::tempdir().unwrap();
    let gemma = |has_experts: bool| json!({ "model_type": "gemma4", "text_config": { "enable_moe_block": has_experts } });
    for (config, is_new) in [
        (json!({ "model_type": "qwen3_moe" }), false),
        (json!({ "architectures": ["LlamaForCausalLM"] }), false),
        (
            json!({ "model_type": "qwen3_vl", "text_config": {} }),
            false,
        ),
        (json!({ "model_type": "bert" }), false),
        (gemma(false), false),
        (gemma(true), true),
    ] {
        write(folder.path(), "config.json", &config);
        assert_eq!(is_new_family(folder.path()), is_new, "{config}");
    }
}

#[test]
fn only_sequences_with_a_value_out_of_range_are_marked() {
    const LARGE: u32 = 7;
    // Every token but one has an embedding of zeros, and then no activations either.
    let mut model = toy::int16(&Int16Toy::default());
    let embedding = &mut model.weights.segments[0].matrices[0];
    let inputs = embedding.inputs;
    for index in (0..embedding.data.len()).filter(|index| index % inputs != LARGE as usize) {
        embedding.data[index] = 0;
        embedding.high[index] = 0;
    }
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!()
    };
    toy::clip_activation(&mut descriptor.layers[0], 1200);

    let generator = BatchGenerator::new(&model.descriptor).unwrap();
    let mut generator = generator.with_prefix_cache(1 << 20);
    let run = |generator: &mut BatchGenerator<'_>, prompts: &[&[u32]]| {
        let mut join = |prompt: &&[u32]| {
            let sequence = generator.join(prompt).unwrap();
            generator.reuse_prefix(sequence, [1; 32]);
            sequence
        };
        let sequences: Vec<usize> = prompts.iter().map(&mut join).collect();
        generator.step(&model.weights).unwrap();
        let finish = |&sequence: &usize| {
            let overflows = generator.overflows(sequence);
            generator.leave(sequence);
            assert_eq!(overflows.wrapped, None);
            overflows.any.is_some()
        };
        sequences.iter().map(finish).collect::<Vec<bool>>()
    };
    let text = [vec![1; 40], vec![LARGE], vec![2; 40]].concat();
    assert_eq!(run(&mut generator, &[&text, &[3, 4]]), [true, false]);
    assert_eq!(run(&mut generator, &[&text[..40], &text]), [false, true]);

    // A stage forgets the row of a rejected draft, and a fork inherits only its own rows.
    let descriptor = toy::int16_of(&model);
    let mut stage = Stage::new(descriptor, 0..2).unwrap();
    let feed = |stage: &mut Stage, start: usize, ids: &[i32]| {
        let chunks = [Chunk::new(0, start, ids)];
        stage
            .run(descriptor, &model.weights, &chunks, &|| ())
            .unwrap();
        stage.overflows(0).any
    };
    assert_eq!(feed(&mut stage, 0, &[1, 2, LARGE as i32]), Some(2));
    for (rows, expected) in [(2, None), (3, Some(2))] {
        let from = Prefix::new(0, rows);
        stage
            .fork(descriptor, &model.weights, from, 1, &|| ())
            .unwrap();
        assert_eq!(stage.overflows(1).any, expected);
    }
    assert_eq!(feed(&mut stage, 2, &[3]), None);
}
