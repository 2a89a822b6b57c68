//! Tests published models from download to forward pass against the outputs of transformers. The
//! weights are large, so the tests run only if `OBELYSK_PUBLISHED` names a folder, into which they
//! are downloaded once.

use obelysk_model::chat::{ChatTemplate, Message};
use obelysk_model::fetch::{FetchError, Hub, Source, fetch};
use obelysk_model::graph::decoder::FloatDecoder;
use obelysk_model::graph::decoder_forward::forward;
use obelysk_model::import::{ImportedModel, ModelConfig, import_model};
use obelysk_model::preset;
use std::path::{Path, PathBuf};

/// Returns the folder of a preset's model, fetching it if necessary. Prints a note and returns
/// `None` if the model is unavailable.
fn fetch_published(name: &str) -> Option<PathBuf> {
    let Some(base) = std::env::var_os("OBELYSK_PUBLISHED") else {
        eprintln!("skipped: set OBELYSK_PUBLISHED to a folder for published models (about 820 MB)");
        return None;
    };
    let folder = Path::new(&base).join(name);
    if folder.is_dir() {
        return Some(folder);
    }
    let source = Source::parse(&format!("hf:{}", preset::named(name).unwrap().repository)).unwrap();
    match fetch(&source, &folder, &Hub::from_env(), &mut |_| ()) {
        Ok(_) => Some(folder),
        Err(error @ (FetchError::Network { .. } | FetchError::Interrupted { .. })) => {
            eprintln!("skipped: {error}");
            None
        }
        Err(error) => panic!("{error}"),
    }
}

/// Imports a preset's model, and asserts that its configuration matches the preset and that its
/// end-of-sequence token is `eos`.
fn import_preset(name: &str, eos: u32) -> Option<(PathBuf, ImportedModel)> {
    let folder = fetch_published(name)?;
    let imported = import_model(&folder).unwrap();
    let ModelConfig::Decoder(config) = &imported.config else {
        panic!("a decoder was read as an encoder")
    };
    preset::named(name).unwrap().check_spec(config).unwrap();
    assert_eq!(config.eos, [eos]);
    Some((folder, imported))
}

#[test]
fn gpt2_generates_the_same_tokens_as_transformers() {
    let Some((_, imported)) = import_preset("gpt2", 50_256) else {
        return;
    };
    // Taken from `test_lm_generate_gpt2` in transformers: greedy decoding, twenty tokens.
    let expected = [
        464, 3290, 373, 1043, 287, 257, 2214, 1474, 262, 16246, 286, 2688, 290, 2688, 27262, 13,
        198, 198, 464, 3290,
    ];
    assert_eq!(imported.tokenizer.encode("The dog").unwrap(), expected[..2]);
    assert_greedy_continuation(&imported, &expected, 2);
}

/// The expected prompt and reply come from `apply_chat_template` and `generate` in transformers.
#[test]
#[ignore = "long: the demos of .ci/run check this model's result"]
fn smollm2_gives_the_same_reply_as_transformers() {
    let Some((folder, imported)) = import_preset("smollm2", 2) else {
        return;
    };
    let question = Message::new("user", "Which planet is known as the red planet?");
    let text = ChatTemplate::read(&folder)
        .unwrap()
        .unwrap()
        .render(&[question])
        .unwrap();
    let prompt = [
        1, 9690, 198, 2683, 359, 253, 5356, 5646, 11_173, 3365, 3511, 308, 34_519, 28, 7018, 411,
        407, 19_712, 8182, 2, 198, 1, 4093, 198, 14_413, 3925, 314, 1343, 347, 260, 2382, 3925, 47,
        2, 198, 1, 520, 9531, 198,
    ];
    assert_eq!(imported.tokenizer.encode(&text).unwrap(), prompt);
    // "The planet known as the red planet is Mars."
    let reply = [504, 3925, 1343, 347, 260, 2382, 3925, 314, 7621, 30];
    assert_greedy_continuation(&imported, &[&prompt[..], &reply].concat(), prompt.len());
}

/// Asserts that greedy decoding with the float model reproduces `expected` after its first
/// `prompt_len` tokens.
fn assert_greedy_continuation(imported: &ImportedModel, expected: &[u32], prompt_len: usize) {
    let graph = FloatDecoder::build(imported).unwrap();
    let logits = forward(
        &graph,
        &expected[..expected.len() - 1],
        &mut |_, _, _, _| {},
    )
    .unwrap();
    for (row, next) in logits
        .chunks_exact(graph.config.vocab)
        .zip(&expected[1..])
        .skip(prompt_len - 1)
    {
        let best = (0..row.len())
            .max_by(|&a, &b| row[a].total_cmp(&row[b]))
            .unwrap();
        assert_eq!(best as u32, *next);
    }
}
