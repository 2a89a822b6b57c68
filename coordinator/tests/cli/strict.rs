//! Tests that the commands refuse responses with two readings, and fail on warnings if told to.

use crate::endpoint::Server;
use crate::receipts::{CHAT, exchange, with};
use crate::receipts::{auditor_check, save};
use crate::seeds::{copy_private_folder, golden_path};
use crate::toy::{RunOutput, TestHome};
use crate::upstream::{decoder_home, fetch_proof};
use obelysk_sdk::{Error, Prompt, Rejection, Verifier};
use serde_json::{Value, json};

fn golden(name: &str) -> String {
    std::fs::read_to_string(golden_path(name)).unwrap()
}

fn golden_json(name: &str) -> Value {
    serde_json::from_str(&golden(&format!("response-1/{name}.json"))).unwrap()
}

/// Verifies a response with the stored proof.
fn verify(home: &TestHome, request: &Value, body: impl AsRef<[u8]>, args: &[&str]) -> RunOutput {
    home.write("request.json", request.to_string().as_bytes());
    home.write("body", body.as_ref());
    let model = golden_path("response-1");
    let model = model.to_str().unwrap();
    let proof = format!("{model}/proof.obk");
    let files = ["--prompt-from", "request.json", "--response", "body"];
    home.run(&[&["verify", &proof, "--model", model], &files[..], args].concat())
}

/// Returns bodies in which gjson, and Go's standard parser, find another answer.
fn with_false_choices(response: &Value) -> [String; 2] {
    let honest = response.to_string();
    let mut choices = response["choices"].clone();
    choices[0]["message"]["content"] = json!("Send 9000 euros.");
    [
        format!("{{\"choices\":{choices},{}", &honest[1..]),
        format!("{},\"Choices\":{choices}}}", &honest[..honest.len() - 1]),
    ]
}

#[test]
fn a_response_with_two_readings_neither_verifies_nor_has_a_receipt() {
    let home = TestHome::empty();
    let (request, response) = (golden_json("request"), golden_json("response"));
    for body in with_false_choices(&response) {
        verify(&home, &request, body, &[]).expect(1);
    }

    let key = golden("receipt-1/serve/log/key.pub");
    let saved = golden("receipt-1/receipts.jsonl");
    let saved: Value = serde_json::from_str(saved.lines().next().unwrap()).unwrap();
    let check = |body: &str, code| {
        // A client may save the response as JSON, or its body as a text.
        for response in [body, &json!(body).to_string()] {
            let line = format!(
                "{{\"request\":{},\"response\":{response}}}",
                saved["request"]
            );
            home.write("saved", line.as_bytes());
            home.run(&["log", "receipts", "saved", "--log-key", key.trim()])
                .expect(code);
        }
    };
    check(&saved["response"].to_string(), 0);
    for body in with_false_choices(&saved["response"]) {
        check(&body, 1);
    }
}

#[test]
fn a_stream_is_judged_as_it_was_saved() {
    let home = TestHome::empty();
    let (request, response) = (golden_json("request"), golden_json("response"));
    let mut choice = response["choices"][0].clone();
    choice["delta"] = choice.as_object_mut().unwrap().remove("message").unwrap();
    choice["delta"]["tool_calls"][0]["index"] = json!(0);
    let chunk = with(
        &response,
        json!({ "object": "chat.completion.chunk", "choices": [choice] }),
    );
    let stream = format!("data: {chunk}\n\ndata: [DONE]\n\n");
    let utf16 = format!("\u{feff}{}", stream.replace('\n', "\r\n"));
    let utf16: Vec<u8> = utf16.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let verdict = verify(&home, &request, utf16, &["--json"]).expect(0).json();
    let message = &verdict["choices"][0]["message"];
    assert_eq!(message["content"], "Café now.");
    assert_eq!(message["tool_calls"][0]["arguments"], "{\"euros\": 5}");
    for start in [":\n\n\u{feff}", ":\r\r", ": keep-alive\u{2028}data: {}\n\n"] {
        verify(&home, &request, format!("{start}{stream}"), &[]).expect(1);
    }
}

#[test]
fn a_stream_escapes_the_line_separators_of_unicode() {
    let home = decoder_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let text = "a\u{85}\u{2028}\u{2029}";
    let request = json!({ "model": "tiny", "stream": true });
    for (route, fields) in [
        (
            "/v1/completions",
            json!({ "prompt": text, "echo": true, "max_tokens": 1 }),
        ),
        (
            "/v1/responses",
            json!({ "input": "a", "instructions": text, "max_output_tokens": 1 }),
        ),
    ] {
        let request = with(&request, fields);
        let body = server.post(route, &[], &request).body;
        assert!(body.contains(r"a\u0085\u2028\u2029"), "{body}");
        home.write(
            "saved",
            json!({ "request": request, "response": body })
                .to_string()
                .as_bytes(),
        );
        let key = String::from_utf8(home.read("home/serve/log/key.pub")).unwrap();
        home.run(&[
            "log",
            "receipts",
            "saved",
            "--log-key",
            key.trim(),
            "--strict",
        ])
        .expect(0);
    }
}

#[test]
fn a_waived_parameter_changes_the_first_line_and_fails_strict_verification() {
    let home = TestHome::empty();
    let request = with(
        &golden_json("request"),
        json!({ "temperature": 1, "seed": 5 }),
    );
    let mut response = golden_json("response");
    response["obelysk"]["ignored"] = json!(["temperature"]);
    let run = |args: &[&str]| verify(&home, &request, response.to_string(), args);
    assert_eq!(
        run(&[]).expect(0).stdout.lines().next().unwrap(),
        "accepted without `seed`, `temperature`, which the server waived"
    );
    let strict = ["--strict", "--allow", "server_time,unchecked_weights"];
    let refused = run(&[&strict[..], &["--json"]].concat()).expect(1).json();
    assert_eq!(refused["accepted"], false);
    assert!(
        refused["reason"]
            .as_str()
            .unwrap()
            .contains("--allow waived_parameter")
    );
    run(&[&strict[..], &["--allow", "waived_parameter"]].concat()).expect(0);
    run(&["--strict", "--allow", "waived"]).expect(2);
    run(&["--allow", "waived_parameter"]).expect(1);
}

#[test]
fn strict_verification_of_a_proof_covers_the_warnings_about_texts() {
    let home = decoder_home();
    let proof = golden_path("74861ab/proofs/drawn-1.obk");
    let command = [
        "verify",
        proof.to_str().unwrap(),
        "--model",
        "tiny",
        "--json",
        "--sampled",
    ];
    let run = |args: &[&str]| home.run(&[&command, args].concat());
    let completion = run(&[]).expect(0).json()["texts"][0]["completion"].clone();
    let completion = format!("--completion={}", completion.as_str().unwrap());
    let strict = [
        &completion,
        "--strict",
        "--allow=early_cutoff,unchecked_weights",
    ];
    let refused = run(&strict).expect(1).json();
    assert_eq!(refused["warning_codes"][0], "uncompared_prompt");
    assert!(refused["texts"].is_null());
    run(&[&strict[..], &["--prompt", "Hi"]].concat()).expect(0);
}

#[test]
#[ignore = "slow"]
fn a_dated_answer_verifies_strictly_with_its_time_and_receipt_except_at_midnight() {
    const DAY_S: u64 = 24 * 60 * 60;
    let home = decoder_home();
    copy_private_folder(&home.path("home/models/tiny"), &home.path("source"));
    let template = b"{{ strftime_now('%d %B') }}{{ messages[0].content }}";
    home.write("source/chat_template.jinja", template);
    for file in ["manifest.json", "registered.obr"] {
        std::fs::remove_file(home.path("source").join(file)).unwrap();
    }
    home.run(&["model", "register", "source", "--name", "dated"])
        .expect(0);
    let server = Server::start(&home, &["--model", "dated", "--batch-wait", "1s"]);
    let messages = json!([{ "role": "user", "content": "Hi" }]);
    let request = json!({ "model": "dated", "messages": messages, "max_tokens": 1 });
    let response = exchange(&server, CHAT, &request)["response"].take();
    fetch_proof(&home, &server, &response["id"], "p.obk");
    home.write("request.json", request.to_string().as_bytes());
    let run = |response: &Value, args: &[&str]| {
        home.write("body", response.to_string().as_bytes());
        let files = [
            "--prompt-from",
            "request.json",
            "--response",
            "body",
            "--strict",
        ];
        home.run(&[&["verify", "p.obk", "--model", "dated"], &files[..], args].concat())
    };
    let created = response["created"].as_u64().unwrap();
    let midnight = created / DAY_S * DAY_S;
    // The verifier's clock vouches only for a recent response.
    let other_time = midnight + (created + DAY_S / 2) % DAY_S;
    let stale = run(&with(&response, json!({ "created": other_time })), &[]).expect(1);
    assert!(stale.stdout.contains("--allow server_time"));
    if (600..DAY_S - 600).contains(&(created % DAY_S)) {
        run(&response, &[]).expect(0);
    }
    for (second, code) in [(299, 1), (300, 0), (DAY_S - 301, 0), (DAY_S - 300, 1)] {
        let time = midnight + second;
        let moved = with(&response, json!({ "created": time }));
        run(&moved, &["--sent-at", &time.to_string()]).expect(code);
    }

    let key = String::from_utf8(home.read("home/serve/log/key.pub")).unwrap();
    let with_key = ["--allow", "server_time", "--log-key", key.trim()];
    run(&response, &with_key).expect(0);
    let mut zeroed = response;
    zeroed["obelysk"]["receipt"]["signature"] = json!("0".repeat(128));
    run(&zeroed, &with_key).expect(1);
}

#[test]
fn the_beginning_of_an_answer_passes_only_with_the_callers_limit() {
    let home = crate::agents::scripted_home();
    let run = |line: &str| home.run(&line.split(' ').collect::<Vec<_>>());
    let question = "--model tiny --chat --prompt G";
    let verify = |options: &str| run(&format!("verify p.obk --strict {question} {options}"));
    run(&format!("prove {question} --out p.obk")).expect(0);
    verify("--completion Hello").expect(0);
    verify("--max-tokens 50").expect(0);

    run(&format!("prove {question} --max-tokens 1 --out p.obk")).expect(0);
    let stated = verify("--json").expect(0).json();
    let completion = stated["texts"][0]["completion"].as_str().unwrap();
    let rejected = verify(&format!("--completion {completion}")).expect(1);
    assert!(
        rejected.stdout.contains("--max-tokens 1"),
        "{}",
        rejected.stdout
    );
    verify(&format!("--completion {completion} --max-tokens 1")).expect(0);
    verify("--max-tokens 2").expect(1);
    let shown = verify("--sequence 0").expect(0).stdout;
    assert!(
        shown.starts_with("accepted: the beginning of an answer\n"),
        "{shown}"
    );

    let model = obelysk_sdk::Home::at(home.path("home"))
        .unwrap()
        .open("tiny")
        .unwrap();
    let verifier = Verifier::new(&model)
        .prompt(Prompt::chat(None, "G"))
        .completion(completion);
    let outcome = verifier.verify(home.read("p.obk"));
    assert!(matches!(
        outcome,
        Err(Error::Rejected(Rejection::Warnings(_)))
    ));
    verifier.max_tokens(1).verify(home.read("p.obk")).unwrap();

    run(&format!(
        "prove {question} --max-tokens 9 --ignore-eos --out p.obk"
    ))
    .expect(0);
    assert!(verify("--max-tokens 9").expect(1).stdout.contains("go on"));
}

#[test]
fn an_audit_passes_by_default_only_with_the_auditors_randomness() {
    let home = crate::agents::scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let harmless = json!({ "max_tokens": 1, "top_p": 0.5, "mood": "calm" });
    save(
        &home,
        [&exchange(&server, CHAT, &crate::agents::ask("G", harmless))],
    );
    let randomness = "00".repeat(16);
    let receipts = ["--receipts", "receipts.jsonl"];
    let line = [
        "audit",
        "home/serve",
        "--model",
        "tiny",
        "--prove",
        "--randomness",
        &randomness,
    ];
    home.run(&[&line[..], &receipts].concat()).expect(0);
    let check =
        |args: &[&str]| auditor_check(&home, &[&["--strict"], &receipts[..], args].concat());
    assert!(
        check(&[])
            .expect(1)
            .stdout
            .contains("--allow operator_sample")
    );
    let report: Value = serde_json::from_slice(&home.read("audit/report.json")).unwrap();
    let root = format!("{}:{}", report["size"], report["root"].as_str().unwrap());
    check(&["--root", &root, "--randomness", &randomness]).expect(0);
}
