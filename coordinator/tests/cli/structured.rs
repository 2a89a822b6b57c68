//! Tests answers that follow a JSON schema through `serve`, `verify`, receipts and audits.

use crate::endpoint::{Server, download};
use crate::engine_server::Dialect;
use crate::receipts::{
    CHAT, RESPONSES, assert_fails, auditor_check, exchange, operator_audit, save, sign_envelope,
    with,
};
use crate::seeds::{copy_private_folder, golden_path};
use crate::toy::{RunOutput, TestHome};
use crate::upstream::{InexactEngine, audit, decoder_home};
use obelysk_endpoint::audit::{self as audits, AnswerError, Finding, Report};
use obelysk_endpoint::log;
use obelysk_runtime::models::model_folder::ModelFolder;
use serde_json::{Value, json};

pub fn json_format(schema: &Value) -> Value {
    json!({ "type": "json_schema", "json_schema": { "name": "n", "schema": schema } })
}

fn schema() -> Value {
    json!({
        "type": "object", "properties": { "n": { "type": "integer", "minimum": 100, "maximum": 999 } },
        "required": ["n"], "additionalProperties": false,
    })
}

/// Returns a greedy chat request for an object with a number of three digits.
pub fn request() -> Value {
    json!({ "model": "tiny", "messages": [{ "role": "user", "content": "Hi" }], "response_format": json_format(&schema()) })
}

/// Verifies a response with the proof in `p.obk`.
pub fn verify(home: &TestHome, request: &Value, response: &Value) -> RunOutput {
    home.write("request.json", request.to_string().as_bytes());
    home.write("response.json", response.to_string().as_bytes());
    let line =
        "verify p.obk --model tiny --json --prompt-from request.json --response response.json";
    home.run(&line.split(' ').collect::<Vec<_>>())
}

/// Downloads the proof that current verifiers ask for into `p.obk`.
pub fn fetch(home: &TestHome, server: &Server, response: &Value) {
    let id = response["obelysk"]["proofs"][0]["id"].as_str().unwrap();
    let path = format!("/v1/proofs/{id}?scope=conversation&grammar=2&wait=30");
    let is_pending = |proof: &Value| proof["state"] == "queued" || proof["state"] == "proving";
    let mut states = (0..20).map(|_| server.get(&path, &[]).json());
    let proof = states.find(|proof| !is_pending(proof)).unwrap();
    assert_eq!(proof["state"], "proved", "{proof}");
    download(
        server,
        proof["file_url"].as_str().unwrap(),
        &home.path("p.obk"),
    );
}

#[test]
#[ignore = "slow"]
fn a_constrained_answer_is_accepted_only_with_its_own_schema() {
    let home = decoder_home();
    home.write("serve.toml", b"batch_wait_s = 0\n");
    let server = Server::start(&home, &["--config", "serve.toml"]);
    let response = &exchange(&server, CHAT, &request())["response"];
    let content = response["choices"][0]["message"]["content"]
        .as_str()
        .unwrap();
    let number = serde_json::from_str::<Value>(content).unwrap()["n"].clone();
    assert!((100..1000).contains(&number.as_i64().unwrap()));
    fetch(&home, &server, response);
    verify(&home, &request(), response).expect(0);
    assert_fails(
        home.run(&["verify", "p.obk", "--model", "tiny", "--json", "--scored"]),
        "a schema can dictate",
    );
    // The answer satisfies all of these.
    let narrower = json!({ "properties": { "n": { "const": number } }, "required": ["n"] });
    for format in [
        Value::Null,
        json!({ "type": "json_object" }),
        json_format(&narrower),
    ] {
        let other = with(&request(), json!({ "response_format": format }));
        assert_fails(
            verify(&home, &other, response),
            "the tokens that the request allows",
        );
    }

    let short = with(&request(), json!({ "max_tokens": 1 }));
    let plain = exchange(
        &server,
        CHAT,
        &with(&short, json!({ "response_format": null })),
    );
    fetch(&home, &server, &plain["response"]);
    assert_fails(
        verify(&home, &short, &plain["response"]),
        "the tokens that the request allows",
    );
}

/// Masks are recomputed from the schema, so any change to the grammar rejects stored proofs.
#[test]
fn a_stored_constrained_answer_and_its_log_stay_valid() {
    let home = decoder_home();
    copy_private_folder(&golden_path("schema-1"), &home.path("stored"));
    home.write("p.obk", &home.read("stored/p.obk"));
    let saved: Value = serde_json::from_slice(&home.read("stored/receipts.jsonl")).unwrap();
    let verdict = verify(&home, &saved["request"], &saved["response"]).expect(0);
    assert!(verdict.stdout.contains("grammar_1"));
    let args = [
        "--prove",
        "--proof",
        "p.obk",
        "--receipts",
        "stored/receipts.jsonl",
    ];
    assert_eq!(
        audit(&home, "stored/serve", &args).expect(0).json()["proved"],
        1
    );
}

#[test]
fn an_audit_needs_a_receipt_for_each_schema() {
    let home = decoder_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let sampled = json!({ "temperature": 1, "seed": 5, "stream": true });
    let responses = json!({ "model": "tiny", "input": "Hi", "max_output_tokens": 2, "temperature": 0, "text": { "format": { "type": "json_object" } } });
    let saved = [
        exchange(&server, CHAT, &with(&request(), sampled)),
        exchange(&server, RESPONSES, &responses),
        exchange(
            &server,
            "/v1/completions",
            &json!({ "model": "tiny", "prompt": "Hi", "max_tokens": 1 }),
        ),
    ];
    save(&home, &saved);
    let receipts = ["--receipts", "receipts.jsonl"];
    audit(&home, "home/serve", &[&["--prove"][..], &receipts].concat()).expect(0);
    auditor_check(&home, &receipts).expect(0);
    let report: Report = serde_json::from_slice(&home.read("audit/report.json")).unwrap();
    let (file, _) = report.entries[0].proof.as_ref().unwrap();
    home.write("p.obk", &home.read(&format!("audit/{file}")));
    for saved in &saved {
        verify(&home, &saved["request"], &saved["response"]).expect(0);
    }

    let mut args = vec![
        "--prove",
        "--proof",
        "p.obk",
        "--allow-seeds",
        "any",
        "--out",
        "other",
    ];
    assert_fails(audit(&home, "home/serve", &args), "could have dictated it");
    args.push("--allow-schemas");
    let waived = audit(&home, "home/serve", &args).expect(0);
    assert!(
        waived
            .stdout
            .contains("for 2 of the answers, no receipt confirms")
    );

    assert_logged_schema_is_needed(&home);

    // The server signs a request whose schema it replaced, added or dropped.
    let any_object = json!({ "type": "json_object" });
    for (index, format) in [(0, &any_object), (0, &Value::Null), (2, &any_object)] {
        let mut forged = saved[index].clone();
        forged["request"]["response_format"] = format.clone();
        save(&home, [&sign_envelope(&home, forged)]);
        assert_fails(
            operator_audit(&home, &["--allow-schemas"]),
            "the log has another schema",
        );
    }
}

/// Checks the first answer with the released function, which has no tokenizer. Then checks it in a
/// log that passes it off as a plain answer.
fn assert_logged_schema_is_needed(home: &TestHome) {
    let mut report: Report = serde_json::from_slice(&home.read("other/report.json")).unwrap();
    let model = ModelFolder::open_any(&home.path("home/models/tiny")).unwrap();
    let first_finding = |report: &Report| {
        let findings = audits::check(report, &|_| Ok(home.read("p.obk")), &[&model.registered]);
        findings.unwrap().remove(0).1
    };
    assert!(matches!(first_finding(&report), Finding::Wrong(reason) if reason.contains("schema")));
    report.entries.truncate(1);
    let entry = &mut report.entries[0];
    // A line of version 1 announces no decoding.
    entry.line = entry.line.replace("\"v\":3", "\"v\":1");
    entry.path.clear();
    report.root = hex::encode(log::leaf(&entry.line));
    report.size = 1;
    assert_eq!(
        first_finding(&report),
        Finding::Wrong(AnswerError::OtherAnswer.to_string())
    );
}

#[test]
fn a_server_with_an_upstream_refuses_schemas() {
    let home = decoder_home();
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let server = Server::start(
        &home,
        &["--prove", "none", "--upstream", &upstream.engine.url()],
    );
    let responses =
        json!({ "model": "tiny", "input": "Hi", "text": { "format": { "type": "json_object" } } });
    for (route, body, param) in [
        (CHAT, request(), "response_format"),
        (RESPONSES, responses, "text.format"),
    ] {
        let reply = server.post(route, &[], &body);
        assert_eq!(
            (reply.status, &reply.json()["error"]["param"]),
            (400, &json!(param))
        );
    }
}
