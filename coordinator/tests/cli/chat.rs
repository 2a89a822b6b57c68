//! Tests chat input (`--chat`, `--system`, and messages in a batch) on a checkpoint with a chat
//! template.

use crate::toy::{RunOutput, TestHome};
use obelysk_model::import::TextTokenizer;
use obelysk_test_models::tiny::{self, BOS, Family, Options};
use serde_json::{Value, json};

/// Registers a tiny model through the CLI. Both its chat template and its tokenizer add the BOS
/// token.
fn register_tiny_model() -> TestHome {
    let sandbox = TestHome::empty();
    std::fs::create_dir(sandbox.path("source")).unwrap();
    let options = Options {
        layers: 1,
        positions: 128,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &sandbox.path("source"), 1, &options).unwrap();
    sandbox.write_short_texts("source");
    sandbox
        .run(&["model", "register", "source", "--name", "tiny"])
        .expect(0);
    sandbox
}

fn encode(sandbox: &TestHome, text: &str) -> Vec<u32> {
    TextTokenizer::read(&sandbox.path("source/tokenizer.json"))
        .unwrap()
        .encode_plain(text)
        .unwrap()
}

/// Extracts the token ids of each prompt from a JSON result.
fn prompts(result: &Value) -> Vec<Vec<u32>> {
    let ids: Vec<u32> = serde_json::from_value(result["ids"].clone()).unwrap();
    let lengths: Vec<[usize; 2]> = serde_json::from_value(result["sequences"].clone()).unwrap();
    let mut rest = ids.as_slice();
    let take_prompt = |[prompt, completion]: [usize; 2]| {
        let (sequence, after) = rest.split_at(prompt + completion);
        rest = after;
        sequence[..prompt].to_vec()
    };
    lengths.into_iter().map(take_prompt).collect()
}

#[track_caller]
fn assert_input_error(output: RunOutput, parts: &[&str]) {
    let output = output.expect(2);
    for part in parts {
        assert!(output.stderr.contains(part), "{part}: {}", output.stderr);
    }
}

const CHAT_ARGS: [&str; 5] = ["--prompt", "Hi", "--chat", "--system", "Be brief"];
const RENDERED_CHAT: &str = "<s><|system|>\nBe brief<|end|>\n<|user|>\nHi<|end|>\n<|assistant|>\n";

#[test]
fn a_chat_is_generated_proved_and_verified() {
    let sandbox = register_tiny_model();
    let run_command = |command: &str, extra_args: &[&str]| -> RunOutput {
        let base_args = [command, "--model", "tiny", "--max-tokens", "2", "--json"];
        sandbox.run(&[&base_args[..], extra_args].concat())
    };
    let expected = encode(&sandbox, RENDERED_CHAT);
    assert_eq!(
        (
            expected[0],
            expected.iter().filter(|&&id| id == BOS).count()
        ),
        (BOS, 1)
    );
    let generated = run_command("generate", &CHAT_ARGS).expect(0).json();
    assert_eq!(prompts(&generated), std::slice::from_ref(&expected));
    let proved = run_command("prove", &[&CHAT_ARGS[..], &["--out", "p.obk"]].concat())
        .expect(0)
        .json();
    assert_eq!(
        (&proved["ids"], &proved["texts"]),
        (&generated["ids"], &generated["texts"])
    );
    let verify = |extra_args: &[&str]| {
        sandbox.run(&[&["verify", "p.obk", "--model", "tiny"], extra_args].concat())
    };
    verify(&CHAT_ARGS).expect(0);
    for other_prompt_args in [
        &["--prompt", "Hi"][..],
        &["--prompt", "Hi", "--chat"],
        &["--prompt", "Ho", "--chat", "--system", "Be brief"],
        &["--prompt", "Hi", "--chat", "--system", "Be long"],
    ] {
        let output = verify(other_prompt_args).expect(1);
        assert!(
            output
                .stdout
                .contains("its prompt differs from the text given"),
            "{}",
            output.stdout
        );
    }
    assert_input_error(verify(&["--chat"]), &["--prompt"]);
    verify(&["--prompt", "Hi", "--system", "Be brief"]).expect(2);
}

#[test]
fn a_batch_may_mix_texts_token_ids_and_conversations() {
    let sandbox = register_tiny_model();
    let turns = json!([
        { "role": "system", "content": "Be brief" },
        { "role": "user", "content": "Hi" },
        { "role": "assistant", "content": "Yes?" },
        { "role": "user", "content": "Bye" },
    ]);
    let lines = [
        json!({ "messages": turns, "max_tokens": 1 }),
        json!({ "prompt": "Hi" }),
        json!({ "ids": [7, 8] }),
        json!({ "prompt": "Hi", "messages": turns }),
        json!({ "messages": [] }),
        json!({ "messages": [{ "role": "user" }] }),
    ];
    sandbox.write(
        "batch",
        lines.map(|line| line.to_string()).join("\n").as_bytes(),
    );
    let run = |extra_args: &[&str]| {
        let base_args = [
            "generate",
            "--model",
            "tiny",
            "--batch",
            "batch",
            "--skip-invalid",
            "--max-tokens",
            "2",
            "--json",
        ];
        sandbox.run(&[&base_args[..], extra_args].concat())
    };
    let refused_lines = |generated: &Value| -> Vec<u64> {
        generated["refused"]
            .as_array()
            .unwrap()
            .iter()
            .map(|line| line["line"].as_u64().unwrap())
            .collect()
    };
    let conversation = concat!(
        "<s><|system|>\nBe brief<|end|>\n<|user|>\nHi<|end|>\n",
        "<|assistant|>\nYes?<|end|>\n<|user|>\nBye<|end|>\n<|assistant|>\n"
    );
    let generated = run(&[]).expect(0).json();
    assert_eq!(
        prompts(&generated),
        [
            encode(&sandbox, conversation),
            encode(&sandbox, "<s>Hi"),
            vec![7, 8]
        ]
    );
    assert_eq!(refused_lines(&generated), [4, 5, 6]);
    // With --chat, text prompts are rendered with the template, conversations are unchanged, and
    // token ids are refused.
    let generated = run(&["--chat", "--system", "Be brief"]).expect(0).json();
    assert_eq!(
        prompts(&generated),
        [
            encode(&sandbox, conversation),
            encode(&sandbox, RENDERED_CHAT)
        ]
    );
    assert_eq!(refused_lines(&generated), [3, 4, 5, 6]);
}

#[test]
fn chats_without_a_template_or_text_are_refused() {
    let sandbox = register_tiny_model();
    let generate = |extra_args: &[&str]| {
        sandbox.run(
            &[
                &["generate", "--model", "tiny", "--max-tokens", "1"],
                extra_args,
            ]
            .concat(),
        )
    };
    assert_input_error(
        generate(&["--ids", "1,2", "--chat"]),
        &["token ids", "--prompt", "remove --chat"],
    );
    assert_input_error(generate(&["--prompt", " ", "--chat"]), &["prompt is empty"]);
    // Proofs need neither of these files, so the template can go missing. No default template is
    // used instead.
    for file in ["tokenizer_config.json", "generation_config.json"] {
        std::fs::remove_file(sandbox.path("home/models/tiny").join(file)).unwrap();
    }
    assert_input_error(
        generate(&CHAT_ARGS),
        &[
            "no chat template",
            "without --chat",
            "register the model again",
        ],
    );
    sandbox.write(
        "batch",
        br#"{"messages": [{"role": "user", "content": "Hi"}]}"#,
    );
    assert_input_error(
        generate(&["--batch", "batch"]),
        &["line 1", "no chat template"],
    );
    assert_input_error(
        generate(&["--batch", "batch", "--chat"]),
        &["no chat template"],
    );
    generate(&["--prompt", "Hi"]).expect(0);
    sandbox.register_toy("toy", 5);
    let encoder_args = [
        "prove", "--model", "toy", "--ids", "1,2", "--chat", "--out", "p.obk",
    ];
    assert_input_error(sandbox.run(&encoder_args), &["encoder", "without --chat"]);
}
