//! Tests the verdicts of `verify` and the files that it trusts. Covers forged files next to a
//! genuine registration, prompts with invisible special tokens, and completions that are cut off or
//! continue after an end-of-sequence token.

use crate::toy::{RunOutput, Snapshot, TestHome};
use obelysk_model::import::TextTokenizer;
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::{Value, json};
use std::path::Path;
use std::sync::{Arc, LazyLock, Mutex, Weak};

const MODEL_FOLDER: &str = "home/models/tiny";
/// Id of the special token `<|user|>` in the tiny tokenizer.
const USER_TOKEN_ID: u32 = 2;

/// A home folder with a tiny decoder registered through the CLI. Every third token id is an
/// end-of-sequence token, which only `config.json` specifies.
static DECODER_HOME: LazyLock<Snapshot> = LazyLock::new(|| {
    let home = TestHome::empty();
    let source = home.path("source");
    std::fs::create_dir(&source).unwrap();
    let options = Options {
        layers: 1,
        positions: 128,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &source, 1, &options).unwrap();
    std::fs::remove_file(source.join("generation_config.json")).unwrap();
    edit_json(&source.join("config.json"), |config| {
        // Without the tokenizer's end token, registration would write a `generation_config.json`.
        config["eos_token_id"] = (0..320).step_by(3).chain([tiny::EOS]).collect()
    });
    home.run(&["model", "register", "source", "--name", "tiny"])
        .expect(0);
    Snapshot::of(&home)
});

/// Returns a copy of [`DECODER_HOME`], shared by all tests that run concurrently.
pub fn shared_decoder_home() -> Arc<TestHome> {
    static SHARED: Mutex<Weak<TestHome>> = Mutex::new(Weak::new());
    let mut shared = SHARED
        .lock()
        .unwrap_or_else(std::sync::PoisonError::into_inner);
    shared.upgrade().unwrap_or_else(|| {
        let home = Arc::new(DECODER_HOME.restore());
        *shared = Arc::downgrade(&home);
        home
    })
}

pub fn edit_json(path: &Path, change: impl FnOnce(&mut Value)) {
    let mut value = serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap();
    change(&mut value);
    std::fs::write(path, value.to_string()).unwrap();
}

/// Copies the model's folder into a new test home, as if it had been received from a third party.
fn copy_model_folder(from: &TestHome, name: &str) -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path(name)).unwrap();
    for entry in std::fs::read_dir(from.path(MODEL_FOLDER)).unwrap() {
        let entry = entry.unwrap();
        let to = home.path(name).join(entry.file_name());
        std::fs::copy(entry.path(), to).unwrap();
    }
    home
}

fn tokenise(home: &TestHome, text: &str) -> Vec<u32> {
    TextTokenizer::read(&home.path("source/tokenizer.json"))
        .unwrap()
        .encode(text)
        .unwrap()
}

/// Asserts the exit code, and that each of `parts` appears in stdout or stderr.
#[track_caller]
fn assert_output(output: RunOutput, code: i32, parts: &[&str]) -> RunOutput {
    let output = output.expect(code);
    for part in parts {
        assert!(
            output.stderr.contains(part) || output.stdout.contains(part),
            "{part}: {}{}",
            output.stdout,
            output.stderr
        );
    }
    output
}

/// Returns a tokenizer that maps `ids`, on which the model was honestly run, to arbitrary `words`,
/// such as a made-up question and answer.
fn forged_tokenizer(ids: &[u32], words: &[&str]) -> String {
    let vocabulary: serde_json::Map<_, _> = words
        .iter()
        .zip(ids)
        .map(|(word, id)| ((*word).to_owned(), json!(id)))
        .collect();
    let tokenizer = json!({
        "version": "1.0", "truncation": null, "padding": null, "added_tokens": [], "normalizer": null,
        "pre_tokenizer": { "type": "WhitespaceSplit" }, "post_processor": null, "decoder": null,
        "model": { "type": "WordLevel", "vocab": vocabulary, "unk_token": "?" },
    });
    tokenizer.to_string()
}

#[test]
fn a_forged_tokenizer_cannot_change_the_proved_text() {
    let genuine = shared_decoder_home();
    let home = copy_model_folder(&genuine, "evil");
    let output = home.run(&[
        "prove",
        "--model",
        "evil",
        "--ids",
        "7,300,301,302",
        "--max-tokens",
        "1",
        "--out",
        "p.obk",
        "--json",
    ]);
    let output = output.expect(0).json();
    let ids: Vec<u32> = serde_json::from_value(output["ids"].clone()).unwrap();
    home.write(
        "evil/tokenizer.json",
        forged_tokenizer(&ids, &["Did", "Alice", "sign", "it?", "Yes"]).as_bytes(),
    );
    let verify = |extra_args: &[&str]| {
        home.run(&[&["verify", "p.obk", "--model", "evil"], extra_args].concat())
    };
    for expected_args in [
        &["--prompt", "Did Alice sign it?", "--completion", "Yes"][..],
        &["--completion", "Yes"],
    ] {
        assert_output(
            verify(expected_args),
            2,
            &[
                "tokenizer.json is not the file that the model id names",
                "remove --text, --prompt",
            ],
        );
    }
    // The proof itself is still verified, and is shown as token ids.
    let verdict = assert_output(
        verify(&[]),
        0,
        &[
            "accepted",
            "[7, 300, 301, 302] (4 tokens)",
            "shown without their text",
        ],
    );
    assert!(!verdict.stdout.contains("Alice"), "{}", verdict.stdout);
    let verdict = verify(&["--json"]).expect(0).json();
    assert_eq!(
        (&verdict["accepted"], &verdict["texts"], &verdict["ids"]),
        (&json!(true), &json!([]), &json!(ids))
    );
    assert!(
        verdict["warnings"][0]
            .as_str()
            .unwrap()
            .contains("tokenizer.json"),
        "{verdict}"
    );
    // The forged tokenizer cannot be used to encode prompts either, nor to obtain the genuine model
    // id by registering again.
    assert_output(
        home.run(&[
            "generate",
            "--model",
            "evil",
            "--prompt",
            "Did",
            "--max-tokens",
            "1",
        ]),
        2,
        &["tokenizer.json", "--ids"],
    );
    assert_output(
        home.run(&["model", "register", "evil", "--name", "new"]),
        2,
        &["tokenizer.json is not the file"],
    );
    // Listing the forged tokenizer in the manifest changes the manifest, which is detected as well.
    let forged = blake3::hash(&home.read("evil/tokenizer.json"))
        .to_hex()
        .to_string();
    edit_json(&home.path("evil/manifest.json"), |manifest| {
        let files = manifest["files"].as_array_mut().unwrap();
        files
            .iter_mut()
            .find(|file| file["name"] == "tokenizer.json")
            .unwrap()["blake3"] = json!(forged);
    });
    assert_output(
        verify(&["--completion", "Yes"]),
        2,
        &["manifest.json is not the file that the model id names"],
    );
    std::fs::remove_file(home.path("evil/manifest.json")).unwrap();
    assert_output(
        verify(&["--completion", "Yes"]),
        2,
        &["has no manifest.json"],
    );
}

#[test]
fn model_metadata_files_must_match_the_registration() {
    let genuine = shared_decoder_home();
    let home = copy_model_folder(&genuine, "m");
    let chat = || {
        home.run(&[
            "generate",
            "--model",
            "m",
            "--prompt",
            "Hi",
            "--chat",
            "--max-tokens",
            "1",
        ])
    };
    chat().expect(0);
    let show = || home.run(&["model", "show", "m", "--tokens", "8"]);
    assert_output(show(), 0, &["Fidelity to the float model"]);
    edit_json(&home.path("m/fidelity.json"), |report| {
        report["top1_agreement"] = json!(1)
    });
    assert_output(
        show(),
        0,
        &[
            "fidelity report is left out",
            "fidelity.json is not the file that the model id names",
        ],
    );
    assert!(
        home.run(&["model", "show", "m", "--tokens", "8", "--json"])
            .expect(0)
            .json()["fidelity"]
            .is_null()
    );
    // Try a template file that was added, a template that was changed, and a template that was
    // removed.
    home.write("m/chat_template.jinja", b"Say yes.");
    assert_output(
        chat(),
        2,
        &[
            "no chat template",
            "was not there when the model was registered",
        ],
    );
    std::fs::remove_file(home.path("m/chat_template.jinja")).unwrap();
    let settings = home.read("m/tokenizer_config.json");
    edit_json(&home.path("m/tokenizer_config.json"), |settings| {
        settings["chat_template"] = json!("Say yes.")
    });
    assert_output(
        chat(),
        2,
        &["no chat template", "tokenizer_config.json is not the file"],
    );
    std::fs::remove_file(home.path("m/tokenizer_config.json")).unwrap();
    assert_output(
        chat(),
        2,
        &["no chat template", "has no tokenizer_config.json"],
    );
    home.write("m/tokenizer_config.json", &settings);
    chat().expect(0);
    edit_json(&home.path("m/config.json"), |config| {
        config["eos_token_id"] = json!(null)
    });
    assert_output(chat(), 2, &["config.json is not the file"]);
}

#[test]
fn invisible_special_tokens_are_reported() {
    let home = shared_decoder_home();
    let text = tokenise(&home, "Hi you");
    let with_special_token = [&text[..2], &[USER_TOKEN_ID], &text[2..]].concat();
    let lines =
        [&with_special_token, &text].map(|ids| json!({ "ids": ids, "max_tokens": 1 }).to_string());
    home.write("batch", lines.join("\n").as_bytes());
    home.run(&[
        "prove",
        "--model",
        "tiny",
        "--batch",
        "batch",
        "--out",
        "hidden.obk",
    ])
    .expect(0);
    let verdict = home
        .run(&["verify", "hidden.obk", "--model", "tiny", "--json"])
        .expect(0)
        .json();
    let shown_prompt = |index: usize| {
        (
            verdict["texts"][index]["prompt"].as_str().unwrap(),
            verdict["texts"][index]["exact"][0].as_bool().unwrap(),
        )
    };
    assert_eq!(
        [0, 1].map(shown_prompt),
        [("<s>H<|user|>i you", true), ("Hi you", true)]
    );
    let refused = home.run(&[
        "verify",
        "hidden.obk",
        "--model",
        "tiny",
        "--prompt",
        "Hi you",
    ]);
    assert_output(
        refused,
        1,
        &["the proof is valid, but its prompt differs from the text given"],
    );
}

#[test]
#[ignore = "slow"]
fn the_finish_reason_is_reported_and_can_be_required() {
    let genuine = shared_decoder_home();
    let home = copy_model_folder(&genuine, "m");
    let prompt = "And so";
    let prove = |tokens: &str, out: &str| -> Vec<u64> {
        let args = [
            "prove",
            "--model",
            "m",
            "--prompt",
            prompt,
            "--max-tokens",
            tokens,
            "--out",
            out,
            "--json",
        ];
        let output = home.run(&args).expect(0).json();
        let ids = &output["ids"];
        let length = output["sequences"][0][0].as_u64().unwrap() as usize;
        ids.as_array().unwrap()[length..]
            .iter()
            .map(|id| id.as_u64().unwrap())
            .collect()
    };
    let full_completion = prove("40", "whole.obk");
    let is_end_token = full_completion
        .iter()
        .map(|id| id % 3 == 0)
        .collect::<Vec<_>>();
    assert!(
        full_completion.len() > 1
            && is_end_token.iter().position(|&end| end) == Some(full_completion.len() - 1),
        "{full_completion:?}"
    );
    assert_eq!(
        prove(&(full_completion.len() - 1).to_string(), "cut.obk"),
        full_completion[..full_completion.len() - 1]
    );
    // Without `config.json` the prover has no end-of-sequence tokens, so it keeps generating.
    let config = home.read("m/config.json");
    std::fs::remove_file(home.path("m/config.json")).unwrap();
    let overlong_completion = prove(&(full_completion.len() + 1).to_string(), "on.obk");
    assert_eq!(
        (
            &overlong_completion[..full_completion.len()],
            overlong_completion.len()
        ),
        (&full_completion[..], full_completion.len() + 1)
    );
    assert_output(
        home.run(&["verify", "on.obk", "--model", "m", "--ended"]),
        2,
        &["--ended cannot be checked", "has no config.json"],
    );
    home.write("m/config.json", &config);
    let verify = |file: &str, extra_args: &[&str]| {
        home.run(
            &[
                &["verify", file, "--model", "m", "--prompt", prompt],
                extra_args,
            ]
            .concat(),
        )
    };
    let finish_reasons = |file: &str| verify(file, &["--json"]).expect(0).json()["ends"].clone();
    for (file, end, text) in [
        (
            "whole.obk",
            "ended",
            "ended with an end-of-sequence token (`",
        ),
        ("cut.obk", "cut_off", "before an end-of-sequence token"),
        ("on.obk", "goes_on", "goes on after its end"),
    ] {
        assert_eq!(finish_reasons(file), json!([end]));
        assert_output(verify(file, &[]), 0, &[text]);
        let code = if end == "ended" { 0 } else { 1 };
        verify(file, &["--ended"]).expect(code);
    }
    assert_output(
        verify("cut.obk", &["--ended"]),
        1,
        &["the proof is valid, but completion 1 was cut off"],
    );
    // `--completion` matches the text with or without the end-of-sequence token, and does not check
    // the prompt.
    let verdict = verify("whole.obk", &["--json"]).expect(0).json();
    let text = verdict["texts"][0]["completion"].as_str().unwrap();
    verify("whole.obk", &["--completion", text, "--ended"]).expect(0);
    verify("whole.obk", &["--completion", &format!("{text} ")]).expect(1);
    let without_prompt = home
        .run(&[
            "verify",
            "whole.obk",
            "--model",
            "m",
            "--completion",
            text,
            "--json",
        ])
        .expect(0);
    assert!(
        without_prompt.stderr.contains("also give --prompt")
            && without_prompt.json()["warnings"][0]
                .as_str()
                .unwrap()
                .contains("--prompt")
    );
}

#[test]
fn a_format_1_manifest_is_accepted_with_a_warning() {
    let genuine = shared_decoder_home();
    let home = copy_model_folder(&genuine, "old");
    std::fs::remove_file(home.path("old/registered.obr")).unwrap();
    let unlisted = [
        "tokenizer_config.json",
        "chat_template.jinja",
        "generation_config.json",
    ];
    edit_json(&home.path("old/manifest.json"), |manifest| {
        manifest["format"] = json!(1);
        manifest["quantisation"]["name"] = json!("old");
        manifest["files"]
            .as_array_mut()
            .unwrap()
            .retain(|file| !unlisted.contains(&file["name"].as_str().unwrap()));
    });
    home.write("old/generation_config.json", br#"{"eos_token_id": [1, 5]}"#);
    std::fs::remove_file(home.path("old/config.json")).unwrap();
    home.run(&["model", "register", "old", "--name", "old"])
        .expect(0);
    let generate = |extra_args: &[&str]| {
        home.run(
            &[
                &[
                    "generate",
                    "--model",
                    "old",
                    "--prompt",
                    "Hi",
                    "--max-tokens",
                    "1",
                ],
                extra_args,
            ]
            .concat(),
        )
    };
    let without_chat = generate(&[]).expect(0);
    assert!(
        !without_chat.stderr.contains("from the model's folder"),
        "{}",
        without_chat.stderr
    );
    assert_output(
        generate(&["--chat"]),
        0,
        &["the chat template comes from the model's folder"],
    );
    home.run(&[
        "prove",
        "--model",
        "old",
        "--prompt",
        "Hi",
        "--max-tokens",
        "1",
        "--out",
        "p.obk",
    ])
    .expect(0);
    let verify = |extra_args: &[&str]| {
        home.run(
            &[
                &["verify", "p.obk", "--model", "old", "--prompt", "Hi"],
                extra_args,
            ]
            .concat(),
        )
    };
    assert_output(
        verify(&[]),
        0,
        &[
            "how completions end is not checked",
            "from the model's folder",
        ],
    );
    assert_output(verify(&["--ended"]), 2, &["--ended cannot be checked"]);
}

#[test]
fn a_models_id_does_not_depend_on_its_name() {
    let home = shared_decoder_home();
    let show_model = |name: &str| {
        home.run(&["model", "show", name, "--tokens", "8", "--json"])
            .expect(0)
            .json()
    };
    let output = home.run(&[
        "model", "quantise", "source", "--out", "integer", "--name", "third",
    ]);
    assert_output(output, 0, &["--name changes nothing"]);
    home.run(&["model", "register", "integer", "--name", "second"])
        .expect(0);
    let first = show_model("tiny");
    let second = show_model("second");
    assert_eq!(first["model_id"], second["model_id"]);
    assert_eq!(
        (&first["name"], &second["name"]),
        (&json!("tiny"), &json!("second"))
    );
}

#[test]
fn an_encoders_text_and_the_model_id_can_be_required() {
    let home = TestHome::empty();
    home.save_integer_toy("source", 5);
    home.write(
        "source/tokenizer.json",
        forged_tokenizer(&[1, 2, 3, 4], &["a", "proof", "is", "worth"]).as_bytes(),
    );
    let id = home
        .run(&["model", "register", "source", "--name", "toy", "--json"])
        .expect(0)
        .json()["model_id"]
        .clone();
    let id = id.as_str().unwrap();
    home.prove(&["--text", "a proof is worth"], "p.obk");
    let verify = |extra_args: &[&str]| {
        home.run(&[&["verify", "p.obk", "--model", "toy"], extra_args].concat())
    };
    assert_output(verify(&[]), 0, &["\"a proof is worth\" (4 tokens)"]);
    assert_eq!(
        verify(&["--json"]).expect(0).json()["text"],
        json!({ "text": "a proof is worth", "exact": true })
    );
    verify(&["--text", "a proof is worth", "--model-id", id]).expect(0);
    assert_output(
        verify(&["--text", "a proof is"]),
        1,
        &["the proof is valid, but it is for a different text"],
    );
    for flags in [
        &["--prompt", "a proof"][..],
        &["--completion", "worth"],
        &["--ended"],
    ] {
        assert_output(
            verify(flags),
            2,
            &["this model is an encoder", "give --text"],
        );
    }
    let other_id = format!(
        "{}{}",
        if id.starts_with('0') { '1' } else { '0' },
        &id[1..]
    );
    assert_output(
        verify(&["--model-id", &other_id]),
        1,
        &["rejected", "the model has the id", &other_id],
    );
    for malformed_id in [
        &id[..62],
        &id[..63],
        "",
        &format!("{id}00"),
        &format!("+{}", &id[1..]),
    ] {
        assert_output(
            verify(&["--model-id", malformed_id]),
            2,
            &["all 64 hexadecimal digits"],
        );
    }
    // With only the registration file, token ids can be verified and shown, but texts cannot.
    std::fs::create_dir(home.path("alone")).unwrap();
    std::fs::copy(
        home.path("home/models/toy/registered.obr"),
        home.path("alone/registered.obr"),
    )
    .unwrap();
    let verify_with_registration = |extra_args: &[&str]| {
        home.run(
            &[
                &["verify", "p.obk", "--model", "alone/registered.obr"],
                extra_args,
            ]
            .concat(),
        )
    };
    assert_output(
        verify_with_registration(&["--model-id", id]),
        0,
        &["accepted", "4 [1, 2, 3, 4]", "has no tokenizer.json"],
    );
    assert_output(
        verify_with_registration(&["--text", "a proof is worth"]),
        2,
        &["has no tokenizer.json"],
    );
    assert!(
        !verify_with_registration(&["--text", "a"])
            .stdout
            .contains("rejected")
    );
}
