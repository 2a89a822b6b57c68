//! Tests Anthropic's Messages API through `serve`, its receipts and its audits.

use crate::compat::endpoint::register_model_that_says;
use crate::endpoint::Server;
use crate::receipts::{assert_changes_are_rejected, exchange, operator_audit, save, with};
use crate::upstream::decoder_home;
use serde_json::{Value, json};

const MESSAGES: &str = "/v1/messages";

fn request(model: &str) -> Value {
    json!({ "model": model, "messages": [{ "role": "user", "content": "i" }], "max_tokens": 1 })
}

#[test]
fn messages_have_receipts_that_pass_an_audit() {
    let home = decoder_home();
    let call = r#"<tool_call>{"name": "H", "arguments": {"a": 1.50}}</tool_call>"#;
    register_model_that_says(&home, &format!("<think>Hm.</think> So. {call}"));
    let line = "serve --json --model tools --listen 127.0.0.1:0 --prove none";
    let mut command = home.command(&line.split(' ').collect::<Vec<_>>());
    let server = Server::spawn(&mut command);
    let tools = json!([{ "name": "H", "input_schema": { "type": "object" } }]);
    let request = with(&request("tools"), json!({ "tools": tools }));

    let body = server.post("/v1/messages?beta=true", &[], &request).body;
    assert!(body.contains(r#""input":{"a": 1.50}"#), "{body}");
    let whole = exchange(&server, MESSAGES, &request);
    let message = &whole["response"];
    assert_eq!(
        [0, 1, 2].map(|index| &message["content"][index]["type"]),
        ["thinking", "text", "tool_use"]
    );
    let count = server
        .post("/v1/messages/count_tokens", &[], &request)
        .json();
    assert_eq!(count["input_tokens"], message["usage"]["input_tokens"]);
    let state = server.get(
        &format!("/v1/proofs/{}", message["id"].as_str().unwrap()),
        &[],
    );
    assert_eq!(state.json()["state"], "not_asked");

    let stopping = with(&request, json!({ "stop_sequences": ["x", "So"] }));
    let stopped = exchange(&server, MESSAGES, &stopping);
    assert_eq!(stopped["response"]["stop_reason"], "stop_sequence");
    assert_eq!(stopped["response"]["stop_sequence"], "So");
    let mut saved = vec![whole.clone(), stopped];
    for request in [&request, &stopping] {
        saved.push(exchange(
            &server,
            MESSAGES,
            &with(request, json!({ "stream": true })),
        ));
    }
    save(&home, &saved);
    let verdict = operator_audit(&home, &["--model", "tools"]).expect(0);
    assert_eq!(verdict.json()["receipts"], saved.len());
    assert!(!verdict.stdout.contains("differs"), "{}", verdict.stdout);
    assert_changes_are_rejected(&home, &saved);
}

#[test]
fn keys_and_errors_are_those_of_anthropics_clients() {
    let home = decoder_home();
    let created = home
        .run(&["key", "create", "one", "--json"])
        .expect(0)
        .json();
    let key = format!("x-api-key: {}", created["key"].as_str().unwrap());
    let server = Server::start(&home, &["--prove", "none"]);
    let error = |route: &str, headers: &[&str], body: &Value| {
        let reply = server.post(route, headers, body);
        assert_eq!(reply.json()["type"], "error");
        json!([reply.status, reply.json()["error"]["type"]])
    };
    let valid = request("tiny");
    let headers = [key.as_str(), "Authorization: Bearer other"];
    assert_eq!(server.post(MESSAGES, &headers, &valid).status, 200);
    assert_eq!(
        error(MESSAGES, &headers[1..], &valid),
        json!([401, "authentication_error"])
    );
    assert_eq!(
        error(MESSAGES, &headers, &request("other")),
        json!([404, "not_found_error"])
    );
    assert_eq!(
        error("/v1/messages/batches", &headers, &valid),
        json!([404, "not_found_error"])
    );
    assert_eq!(
        error(MESSAGES, &headers, &json!({})),
        json!([400, "invalid_request_error"])
    );
    let model = server.get("/v1/models/tiny", &headers).json();
    assert!(model["max_model_len"].is_u64());
    assert_eq!(model["max_model_len"], model["obelysk"]["max_tokens"]);
}
