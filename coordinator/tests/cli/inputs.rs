//! Tests that tokenizers are read as `transformers` reads them, that an encoder's inputs are
//! validated, and that batches may be CSV files of any length. `tests/transformers` compares token
//! ids with that library; these tests check that the ids survive registration.

use crate::endpoint::Server;
use crate::toy::{TestHome, folder_contents};
use crate::verdicts::shared_decoder_home;
use obelysk_test_models::tiny::{self, BOS, Family, Options};
use serde_json::{Value, json};

fn write_checkpoint(sandbox: &TestHome) {
    std::fs::create_dir(sandbox.path("source")).unwrap();
    let options = Options {
        layers: 1,
        positions: 128,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &sandbox.path("source"), 1, &options).unwrap();
    sandbox.write(
        "source/calibration.txt",
        "The quick brown fox jumps over the lazy dog. "
            .repeat(9)
            .as_bytes(),
    );
    sandbox.write(
        "source/eval.txt",
        "Pack my box with five dozen liquor jugs! "
            .repeat(10)
            .as_bytes(),
    );
}

#[test]
fn the_special_tokens_map_is_registered_and_covered_by_the_model_id() {
    let sandbox = TestHome::empty();
    write_checkpoint(&sandbox);
    let template = "{% if tools is not none %}You may call tools. {% endif %}{{ bos_token }}{{ \
                    messages[0].content }}{{ pad_token }}";
    sandbox.write(
        "source/tokenizer_config.json",
        json!({ "chat_template": template }).to_string().as_bytes(),
    );
    // "<" is token 66, and "ab" 263. As a special token with `lstrip`, it absorbs the preceding space.
    let map = json!({ "bos_token": "<s>", "pad_token": { "content": "ab", "lstrip": true }, "eos_token": "</s>" });
    sandbox.write("source/special_tokens_map.json", map.to_string().as_bytes());
    let published = folder_contents(&sandbox.path("source"));
    let expected = json!([BOS, 66, 263]);
    let chat = ["--chat", "--prompt", "< ", "--json"];
    for weights in ["int16", "int8"] {
        sandbox
            .run(&[
                "model",
                "register",
                "source",
                "--name",
                weights,
                "--weights",
                weights,
                "--accept-low-fidelity",
            ])
            .expect(0);
        let generated = sandbox
            .run(
                &[
                    &["generate", "--model", weights, "--max-tokens", "1"],
                    &chat[..],
                ]
                .concat(),
            )
            .expect(0)
            .json();
        assert_eq!(
            json!(generated["ids"].as_array().unwrap()[..3]),
            expected,
            "{weights}"
        );
        assert_eq!(generated["sequences"], json!([[3, 1]]));
    }
    for model in ["source", "int16"] {
        assert_eq!(
            sandbox
                .run(&[&["tokenize", "--model", model], &chat[..]].concat())
                .expect(0)
                .json()["ids"][0],
            expected
        );
    }
    assert!(
        folder_contents(&sandbox.path("source")) == published,
        "the published files stay as they are"
    );
    // The model id does not cover a special tokens map added to the stored model, so the map has no
    // effect.
    sandbox.write(
        "home/models/int16/special_tokens_map.json",
        br#"{"bos_token": "</s>"}"#,
    );
    assert_eq!(
        sandbox
            .run(&[&["tokenize", "--model", "int16"], &chat[..]].concat())
            .expect(0)
            .json()["ids"][0],
        expected
    );
}

/// Registers an encoder `tiny` that wraps texts in tokens 3 and 4, with a `max_seq_length` of 5.
fn register_encoder() -> TestHome {
    let sandbox = TestHome::empty();
    sandbox.save_integer_toy("source", 5);
    let vocab = json!({ "[UNK]": 0, "a": 1, "b": 2, "[CLS]": 3, "[SEP]": 4 });
    let tokenizer = json!({
        "version": "1.0",
        "pre_tokenizer": { "type": "Whitespace" },
        "post_processor": { "type": "BertProcessing", "cls": ["[CLS]", 3], "sep": ["[SEP]", 4] },
        "model": { "type": "WordLevel", "vocab": vocab, "unk_token": "[UNK]" },
    });
    sandbox.write("source/tokenizer.json", tokenizer.to_string().as_bytes());
    // `longest` is the maximum number of tokens in a text, including special tokens.
    sandbox.write("source/sentence.json", br#"{"longest": 5}"#);
    sandbox
        .run(&["model", "register", "source", "--name", "tiny"])
        .expect(0);
    sandbox
}

#[test]
fn an_encoder_refuses_long_texts_and_ids_from_another_tokenizer() {
    let sandbox = register_encoder();
    for input in [["--text", "a b a b"], ["--ids", "3,1,2,1,2,4"]] {
        let refused = sandbox
            .run(&[&["prove", "--model", "tiny", "--out", "p.obk"], &input[..]].concat())
            .expect(2);
        assert!(
            refused.stderr.contains("6 tokens") && refused.stderr.contains('5'),
            "{}",
            refused.stderr
        );
    }
    let server = Server::start(&sandbox, &["--prove", "none"]);
    let embed = |input: Value| {
        server.post(
            "/v1/embeddings",
            &[],
            &json!({ "model": "tiny", "input": input }),
        )
    };
    let vector = embed(json!("a b a")).json()["data"][0]["embedding"].clone();
    assert!(vector.is_array());
    assert_eq!(
        embed(json!([[3, 1, 2, 1, 4]])).json()["data"][0]["embedding"],
        vector
    );
    for (input, code, part) in [
        (json!("a b a b"), "context_length_exceeded", "is 5 tokens"),
        (json!(["a", "a b a b"]), "context_length_exceeded", "has 6"),
        (
            json!([3, 1, 2, 1, 2, 4]),
            "context_length_exceeded",
            "is 5 tokens",
        ),
        // The token ids that LangChain sends for "The cat is on the bed.".
        (
            json!([[791, 8415, 374, 389, 279, 4950, 13]]),
            "invalid_value",
            "check_embedding_ctx_length=False",
        ),
        (
            json!([1, 2]),
            "invalid_value",
            "check_embedding_ctx_length=False",
        ),
        (json!([3, 1]), "invalid_value", "special token"),
        (json!([1, 4]), "invalid_value", "special token"),
    ] {
        let response = embed(input.clone());
        let error = &response.json()["error"];
        assert_eq!(
            (response.status, &error["code"]),
            (400, &json!(code)),
            "{input}"
        );
        assert!(error["message"].as_str().unwrap().contains(part), "{error}");
    }
}

#[test]
fn an_invalid_batch_line_is_an_error_unless_it_may_be_skipped() {
    let model_home = shared_decoder_home();
    let sandbox = TestHome::empty();
    let model = model_home.path("home/models/tiny");
    let run = |command: &str, extra_args: &[&str]| {
        let base_args = [
            command,
            "--model",
            model.to_str().unwrap(),
            "--batch",
            "b.csv",
            "--max-tokens",
            "1",
            "--json",
        ];
        sandbox.run(&[&base_args[..], extra_args].concat())
    };
    sandbox.write(
        "b.csv",
        b"id,prompt\r\n1,\"And it came, to pass\"\r\n2,\r\n3,Hi\r\n",
    );
    let generated = run("generate", &["--skip-invalid"]).expect(0).json();
    assert_eq!(
        (&generated["lines"], &generated["refused"][0]["line"]),
        (&json!([2, 4]), &json!(3))
    );
    assert_eq!(generated["texts"][0]["prompt"], "And it came, to pass");
    for output in [
        run("generate", &["--strict"]),
        run("generate", &[]),
        run("prove", &["--out", "p.obk"]),
        sandbox.run(&[
            "tokenize",
            "--model",
            model.to_str().unwrap(),
            "--batch",
            "b.csv",
        ]),
    ] {
        assert!(output.expect(2).stderr.contains("line 3"));
    }
    assert!(!sandbox.path("p.obk").exists());
    sandbox.write("b.csv", b"prompt\nHi\n");
    run("generate", &["--strict"]).expect(0);
    sandbox.write("b.csv", b"\n");
    assert!(
        run("generate", &[])
            .expect(2)
            .stderr
            .contains("no requests")
    );
}

#[test]
fn generate_accepts_more_requests_than_fit_in_one_proof() {
    let model_home = shared_decoder_home();
    let sandbox = TestHome::empty();
    let model = model_home.path("home/models/tiny");
    let run = |command: &str, file: &str, extra_args: &[&str]| {
        let base_args = [
            command,
            "--model",
            model.to_str().unwrap(),
            "--batch",
            file,
            "--max-tokens",
            "2",
            "--ignore-eos",
        ];
        sandbox.run(&[&base_args[..], extra_args].concat())
    };
    let seven_requests: String = (7..14).map(|id| format!("[{id}, 300]\n")).collect();
    sandbox.write("seven", seven_requests.as_bytes());
    sandbox.write("many", seven_requests.repeat(150).as_bytes());
    run("generate", "seven", &["--ids-out", "few"]).expect(0);
    run("generate", "many", &["--ids-out", "all"]).expect(0);
    assert!(
        sandbox.read("all") == sandbox.read("few").repeat(150),
        "a completion does not depend on its group"
    );
    assert!(
        run("prove", "many", &["--out", "p.obk"])
            .expect(2)
            .stderr
            .contains("more than 1024 requests")
    );
}
