//! Tests replies with reasoning, strict tools and an output schema through `serve`, its audits, and
//! the verifiers of this release and of 0.2.0.

use crate::endpoint::{Server, download};
use crate::receipts::{
    CHAT, RESPONSES, assert_fails, auditor_check, exchange, operator_audit, save, sign_envelope,
    with,
};
use crate::scripted;
use crate::seeds::{copy_private_folder, golden_path};
use crate::structured::{fetch, json_format, verify};
use crate::toy::{Snapshot, TestHome};
use crate::upstream::audit;
use obelysk_endpoint::log;
use serde_json::{Value, json};
use std::process::Command;
use std::sync::LazyLock;

/// Returns a home in which the scripted model is `tiny`.
pub fn scripted_home() -> TestHome {
    static REGISTERED: LazyLock<Snapshot> = LazyLock::new(|| {
        let home = TestHome::empty();
        scripted::write_checkpoint(&home, "checkpoint");
        let line = "model register checkpoint --name tiny --weights int16";
        home.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
        Snapshot::of(&home)
    });
    REGISTERED.restore()
}

pub fn record(name: &str, schema: &Value) -> Value {
    json!({ "type": "object", "properties": { name: schema }, "required": [name], "additionalProperties": false })
}

/// Returns a strict tool. The model wants to pay 5 euros, or else 3.
fn pay(most_euros: u32) -> Value {
    let euros = record(
        "euros",
        &json!({ "type": "integer", "minimum": 1, "maximum": most_euros }),
    );
    json!({ "type": "function", "name": "pay", "strict": true, "parameters": euros })
}

pub fn tools(most_euros: u32) -> Value {
    json!([{ "type": "function", "function": pay(most_euros) }])
}

pub fn lax_tools() -> Value {
    let mut tools = tools(4);
    tools[0]["function"]["strict"] = json!(false);
    tools
}

pub fn rate() -> Value {
    json_format(&record("rate", &json!({ "type": "number" })))
}

/// Returns a greedy request for the script that begins with `letter`.
pub fn ask(letter: &str, fields: Value) -> Value {
    let messages = json!([{ "role": "user", "content": letter }]);
    with(&json!({ "model": "tiny", "messages": messages }), fields)
}

/// Returns a request to which the model reasons, and is then kept from paying too much.
pub fn agent_request() -> Value {
    ask("T", json!({ "tools": tools(4), "response_format": rate() }))
}

/// Returns a chat response's reasoning, content, first arguments and finish reason.
pub fn parts(response: &Value) -> Value {
    let choice = &response["choices"][0];
    let message = &choice["message"];
    let arguments = &message["tool_calls"][0]["function"]["arguments"];
    json!([
        message["reasoning"],
        message["content"],
        arguments,
        choice["finish_reason"]
    ])
}

/// Returns the codes of the warnings with which a response is accepted, apart from those about the
/// registration.
#[track_caller]
pub fn warnings(home: &TestHome, saved: &Value) -> Vec<String> {
    let verdict = verify(home, &saved["request"], &saved["response"]).expect(0);
    let mut codes: Vec<String> =
        serde_json::from_value(verdict.json()["warning_codes"].take()).unwrap();
    codes.retain(|code| !code.starts_with("unchecked_"));
    codes
}

/// Checks the audit's report against the saved receipts, and verifies each response with its proof.
fn assert_is_audited_and_verified(home: &TestHome) {
    auditor_check(home, &["--receipts", "receipts.jsonl"]).expect(0);
    let report: Value = serde_json::from_slice(&home.read("audit/report.json")).unwrap();
    let file = report["entries"][0]["proof"][0].as_str().unwrap();
    home.write("p.obk", &home.read(&format!("audit/{file}")));
    let lines = String::from_utf8(home.read("receipts.jsonl")).unwrap();
    for line in lines.lines() {
        let saved = serde_json::from_str(line).unwrap();
        assert_eq!(warnings(home, &saved), [""; 0], "{line}");
    }
}

fn released_proof(server: &Server, saved: &Value) -> Value {
    server.wait_for_proof(saved["response"]["id"].as_str().unwrap())
}

#[test]
#[cfg_attr(not(feature = "heavy-tests"), ignore = "slow")]
fn calls_and_content_follow_their_schemas_and_are_verified_and_audited() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none"]);
    let thinking = json!({ "enable_thinking": true });
    let paid = json!(["Hm.", null, "{\"euros\": 3}", "tool_calls"]);
    let mut saved = Vec::new();
    for (request, expected) in [
        (agent_request(), paid.clone()),
        (ask("T", json!({ "tools": tools(4) })), paid),
        (
            ask("G", json!({ "tools": tools(4) })),
            json!([null, "Hello", null, "stop"]),
        ),
        (
            ask("E", json!({ "tools": tools(4), "response_format": rate() })),
            json!([null, "{\"rate\": 3e-4}", null, "stop"]),
        ),
        (
            ask(
                "T",
                json!({ "response_format": rate(), "chat_template_kwargs": thinking }),
            ),
            json!(["Hm.", "{\"rate\": 7}", null, "stop"]),
        ),
        (
            ask("E", json!({ "response_format": rate(), "stop": "e-" })),
            json!([null, "{\"rate\": 3", null, "length"]),
        ),
    ] {
        let answered = exchange(&server, CHAT, &request);
        assert_eq!(parts(&answered["response"]), expected);
        assert_eq!(answered["response"]["obelysk"]["ignored"], json!([]));
        saved.push(answered);
    }
    let streamed = json!({
        "model": "tiny", "input": "T", "temperature": 0, "tools": [pay(4)], "stream": true,
        "text": { "format": { "type": "json_object" } },
    });
    saved.push(exchange(&server, RESPONSES, &streamed));
    save(&home, &saved);
    let args = ["--prove", "--receipts", "receipts.jsonl"];
    audit(&home, "home/serve", &args).expect(0);
    assert_is_audited_and_verified(&home);

    // The server chose the masks of another request than the client's, so the model did not say 3.
    for fields in [
        json!({ "tools": tools(9) }),
        json!({ "tools": lax_tools() }),
    ] {
        let mut forged = saved[1].clone();
        forged["request"] = with(&forged["request"], fields);
        assert_fails(
            verify(&home, &forged["request"], &forged["response"]),
            "the tokens that the request allows",
        );
        save(&home, [&sign_envelope(&home, forged)]);
        assert_fails(operator_audit(&home, &[]), "the log has another schema");
    }
    // It passes cut JSON off as whole.
    let mut whole = saved[5]["response"].clone();
    whole["choices"][0]["finish_reason"] = json!("stop");
    assert_fails(verify(&home, &saved[5]["request"], &whole), "finish_reason");

    // Without receipts, only the answer that has no masks is known not to be dictated.
    let verdict = audit(
        &home,
        "home/serve",
        &["--evaluate", "--allow-schemas", "--out", "a"],
    );
    let unconfirmed = format!(
        "for {} of the answers, no receipt confirms",
        saved.len() - 1
    );
    assert!(verdict.expect(0).stdout.contains(&unconfirmed));
}

#[test]
fn a_server_that_does_not_obey_a_strict_tool_gets_a_warning() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let mut saved = exchange(&server, CHAT, &ask("T", json!({ "tools": lax_tools() })));
    assert_eq!(parts(&saved["response"])[2], "{\"euros\": 5}");
    fetch(&home, &server, &saved["response"]);
    saved["request"]["tools"] = tools(4);
    save(&home, [&sign_envelope(&home, saved.clone())]);
    assert_fails(operator_audit(&home, &[]), "the log has another schema");
    for declared in [json!([]), json!(["tools.strict"])] {
        saved["response"]["obelysk"]["ignored"] = declared;
        assert_eq!(warnings(&home, &saved), ["waived_parameter"]);
    }
    // No release answers tools and a schema without masks.
    let both = with(&saved["request"], json!({ "response_format": rate() }));
    assert_fails(
        verify(&home, &both, &saved["response"]),
        "the tokens that the request allows",
    );
}

/// Verifies each exchange with the npm package of a release's commit, which asks the
/// server for proofs. Returns for each whether it is constrained, or else the error. Returns `None`
/// if that package or Node is missing.
pub fn verify_as_released(
    commit: &str,
    home: &TestHome,
    server: &Server,
    saved: &[Value],
) -> Option<Value> {
    const SCRIPT: &str = r#"
        import { verifyResponse } from "./node.js";
        const [saved, server] = JSON.parse(process.argv[1]);
        const verdicts = [];
        for (const { request, response } of saved) {
            const verdict = verifyResponse(request, response, response.obelysk.model_id, { server });
            verdicts.push(await verdict.then(({ choices }) => choices[0].constrained, String));
        }
        console.log(JSON.stringify(verdicts));"#;
    for file in [
        "package.json",
        "node.js",
        "index.js",
        "obelysk_text.wasm",
        "obelysk_verify.wasm",
    ] {
        let object = format!("{commit}:protocol/bindings/npm/{file}");
        let mut git = Command::new("git");
        git.current_dir(golden_path("")).args(["show", &object]);
        let shown = git.output().ok().filter(|shown| shown.status.success())?;
        home.write(file, &shown.stdout);
    }
    let input = json!([saved, format!("http://{}/v1", server.address)]).to_string();
    let mut node = Command::new("node");
    node.current_dir(home.path(""));
    let output = node
        .args(["--input-type=module", "-e", SCRIPT, &input])
        .output()
        .ok()?;
    assert!(output.status.success(), "{output:?}");
    Some(serde_json::from_slice(&output.stdout).unwrap())
}

#[test]
#[cfg_attr(not(feature = "heavy-tests"), ignore = "slow")]
fn released_verifiers_accept_the_answers_that_their_release_gives_too() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let saved = [
        ask("S", json!({ "response_format": rate() })),
        ask("T", json!({ "tools": tools(4), "tool_choice": "required" })),
        ask("T", json!({ "tools": tools(9) })),
        ask("G", json!({ "tools": tools(9) })),
    ]
    .map(|request| exchange(&server, CHAT, &request));
    // The second and the last answer have the same masks in both grammars. The third has none in its
    // released proof, but its strict tool allows all its tokens.
    let codes: [&[&str]; 4] = [&["grammar_1"], &[], &[], &[]];
    for (saved, codes) in saved.iter().zip(codes) {
        let proof = released_proof(&server, saved);
        let url = proof["file_url"].as_str().expect("a released proof");
        download(&server, url, &home.path("p.obk"));
        assert_eq!(warnings(&home, saved), codes, "{saved}");
    }
    // The same answer also has a proof of grammar 2.
    fetch(&home, &server, &saved[0]["response"]);
    assert_eq!(warnings(&home, &saved[0]), [""; 0]);
    match verify_as_released("c9cbc35e", &home, &server, &saved) {
        Some(constrained) => assert_eq!(constrained, json!([true, true, false, false])),
        None => println!("SKIPPED: the verifier of 0.2.0 needs Node, git and the commit c9cbc35e"),
    }

    // That release would have written `3` for `3e-4`, and would have paid 5 euros.
    for request in [
        ask("E", json!({ "response_format": rate() })),
        ask("T", json!({ "tools": tools(4) })),
    ] {
        let saved = exchange(&server, CHAT, &request);
        assert_eq!(released_proof(&server, &saved)["state"], "failed");
        fetch(&home, &server, &saved["response"]);
        assert_eq!(warnings(&home, &saved), [""; 0]);
    }
}

#[test]
#[ignore = "long: generates up to the limit on masks"]
fn an_answer_ends_at_the_limit_on_masks_and_a_hostile_schema_is_refused() {
    let home = scripted_home();
    let server = Server::start(&home, &["--prove", "none", "--max-tokens", "2048"]);
    let text = json_format(&json!({ "type": "string" }));
    let long = exchange(&server, CHAT, &ask("L", json!({ "response_format": text })));
    assert_eq!(parts(&long["response"])[3], "length");
    assert_eq!(long["response"]["usage"]["completion_tokens"], 1024);
    let longer = json!({ "response_format": text, "max_tokens": 1030, "oldest_verifier": "0.2.2" });
    let longer = exchange(&server, CHAT, &ask("L", longer));
    assert_eq!(longer["response"]["usage"]["completion_tokens"], 1030);

    let exponential = json!({ "type": "string", "pattern": "^(a|b)*a(a|b){40}$" });
    let oversized = json!({ "title": "a".repeat(1 << 16) });
    for schema in [exponential, oversized] {
        let request = ask("S", json!({ "response_format": json_format(&schema) }));
        let refusal = server.post(CHAT, &[], &request);
        assert_eq!(refusal.status, 400, "{}", refusal.body);
        assert_eq!(refusal.json()["error"]["param"], "response_format");
        // Every release answers a request whose strict tool it cannot obey.
        let mut tools = tools(4);
        tools[0]["function"]["parameters"] = record("euros", &schema);
        let saved = exchange(&server, CHAT, &ask("G", json!({ "tools": tools })));
        let ignored = &saved["response"]["obelysk"]["ignored"];
        assert_eq!(*ignored, json!(["tools.strict", "tools[0].strict"]));
    }
}

/// Masks are recomputed from the request, so any change to grammar 2 rejects stored proofs.
#[test]
fn stored_replies_of_grammar_2_and_their_log_stay_valid() {
    let home = TestHome::empty();
    copy_private_folder(&golden_path("schema-2"), &home.path(""));
    assert_is_audited_and_verified(&home);
    let log = log::chain(&home.path("home/serve/log")).unwrap();
    assert_eq!(log.len(), 7);
}
