//! Tests what a client gets of honest turns, and when.

use crate::client::{CHAT, Proxy, chat, chat_without_tools, in_all_apis};
use crate::server::{self, event, is_about_proof, is_chat, send_stream};
use obelysk_test_support::http::MockServer;
use serde_json::{Value, json};
use std::sync::{Arc, Barrier};

const REASONING: &str = r#"Not <tool_call>{"name": "pay", "arguments": {"euros": 9}}</tool_call>"#;
const CONTENT: &str = "Café now.";
const ARGUMENTS: &str = r#"{"euros": 5}"#;

/// Starts a server that sends the proof once the test has reached the barrier.
fn late_prover() -> (MockServer, Arc<Barrier>) {
    let barrier = Arc::new(Barrier::new(2));
    let waiting = barrier.clone();
    let server = server::except(is_about_proof, move |request, connection| {
        if request.target.contains("/proof.obk") {
            waiting.wait();
        }
        server::respond_honestly(request, connection)
    });
    (server, barrier)
}

#[test]
fn every_api_gets_the_proved_message() {
    let server = server::honest();
    let proxy = Proxy::start(&server, "");
    let [chat, response, message] = in_all_apis(false).map(|(path, body)| {
        let reply = proxy.post(path, &body);
        reply.assert_verified();
        // Neither the server's id of the response nor that of the call gets through.
        assert!(!reply.body.contains("699da0ba") && !reply.body.contains("dc0bf96ac"));
        reply.json()
    });
    let choice = &chat["choices"][0];
    assert_eq!(choice["message"]["reasoning"], REASONING);
    assert_eq!(choice["message"]["content"], CONTENT);
    let call = &choice["message"]["tool_calls"][0];
    assert_eq!(
        call["function"],
        json!({ "name": "pay", "arguments": ARGUMENTS })
    );
    assert_eq!(choice["finish_reason"], "tool_calls");
    assert_eq!(chat["usage"]["completion_tokens"], 12);
    assert_eq!(response["output"][1]["content"][0]["text"], CONTENT);
    assert_eq!(response["output"][2]["arguments"], ARGUMENTS);
    assert_eq!(response["output"][2]["call_id"], call["id"]);
    assert_eq!(message["content"][2]["input"], json!({ "euros": 5 }));
    assert_eq!(message["stop_reason"], "tool_use");
}

#[test]
fn a_stream_with_tools_gets_only_keep_alives_before_the_proof() {
    let (server, barrier) = late_prover();
    let proxy = Proxy::start(&server, "--keep-alive 1");
    let keep_alives = [
        r#""delta":{}"#,
        "event: response.in_progress",
        "event: ping",
    ];
    let endings = ["data: [DONE]", "response.completed", "message_stop"];
    for (index, (path, body)) in in_all_apis(true).into_iter().enumerate() {
        let mut connection = proxy.begin(path, &body);
        let early = connection.read_until(keep_alives[index], 2);
        for held in ["Not", "euros", "Caf", "<tool_call", endings[index]] {
            assert!(!early.contains(held), "{held} in {early}");
        }
        barrier.wait();
        let reply = connection.finish();
        reply.assert_verified();
        assert!(reply.body.contains(endings[index]));
        assert!(reply.body.contains(&json!(ARGUMENTS).to_string()));
        if path == CHAT {
            assert_eq!(reply.streamed("reasoning"), REASONING);
            assert_eq!(reply.streamed("content"), CONTENT);
        }
    }
}

#[test]
fn a_response_that_is_not_streamed_is_kept_alive_with_white_space() {
    let (server, barrier) = late_prover();
    let proxy = Proxy::start(&server, "--keep-alive 1");
    let mut connection = proxy.begin(CHAT, &chat(false));
    assert!(
        connection
            .read_until("1\r\n\n\r\n", 2)
            .starts_with("HTTP/1.1 200")
    );
    barrier.wait();
    let reply = connection.finish();
    assert_eq!(reply.json()["choices"][0]["message"]["content"], CONTENT);
}

#[test]
fn a_call_in_the_text_is_held_however_it_is_split() {
    // The server repeats the request's `user`, one character at a time, and never ends the turn.
    let server = server::except(is_chat, |request, connection| {
        let request: Value = serde_json::from_slice(&request.body)?;
        let (field, text) = request["user"].as_str().unwrap().split_once(':').unwrap();
        let events = text.chars().map(|it| event(&json!({ field: it })));
        send_stream(connection, &events.collect::<String>())
    });
    let proxy = Proxy::start(&server, "");
    for (field, released, held) in [
        (
            "content",
            "Paying. ",
            r#"<tool_call>{"name": "pay"}</tool_call> Done."#,
        ),
        ("content", "a <tool ", "<TOOL_CALL>pay"),
        ("content", "Né ", "[TOOL_CALLS]pay[ARGS]{}"),
        ("content", "So ", "<|tool_call|>[]"),
        ("content", "So ", "<|python_start|>[pay()]"),
        ("content", "So ", "<|channel|>commentary"),
        ("content", "So to", "=functions.pay"),
        ("content", "So ", "<function=pay>"),
        ("content", "Ok. ", r#"<invoke name="pay">"#),
        ("content", "Ok. ", "<｜tool▁calls▁begin｜>"),
        ("content", "Ok:\n", "```json\n{}"),
        (
            "content",
            " \u{feff}",
            r#"{"name": "pay", "arguments": {}}"#,
        ),
        ("content", "", "[pay(euros=9)]"),
        ("content", "", "<pay>9</pay>"),
        ("content", "So ", "<tool_ca"),
        ("content", "If a < b, then Vec<T> is [1] or {2}.", ""),
        ("reasoning", "I could ", "<tool_call>{}"),
    ] {
        let mut request = chat_without_tools();
        request["user"] = json!(format!("{field}:{released}{held}"));
        let reply = proxy.post(CHAT, &request);
        assert_eq!(reply.streamed(field), released);
        assert!(!reply.is_complete && reply.body.contains("upstream_interrupted"));
    }
}

#[test]
fn references_are_resolved_from_verified_responses() {
    let server = server::honest();
    let proxy = Proxy::start(&server, "");
    let [_, (path, mut request), _] = in_all_apis(false);
    let first = proxy.post(path, &request).json();
    request["previous_response_id"] = json!("resp_699da0ba13bad8a20e3eeabb63ae4cca");
    let unknown = proxy.post(path, &request);
    unknown.assert_error(400, "previous_response_not_found", false);

    request["previous_response_id"] = first["id"].clone();
    let call_id = &first["output"][2]["call_id"];
    request["input"] =
        json!([{ "type": "function_call_output", "call_id": call_id, "output": "Ok" }]);
    // The server repeats its first answer, which is not that to the longer prompt.
    proxy
        .post(path, &request)
        .assert_error(400, "verification_failed", false);
    let sent: Value = server::chats(&server)[1].parse().unwrap();
    assert_eq!(sent["previous_response_id"], Value::Null);
    assert_eq!(sent["messages"][1]["content"][0]["text"], CONTENT);
    assert_eq!(sent["messages"][2]["tool_call_id"], *call_id);
}

#[test]
fn requests_run_at_the_same_time() {
    let barrier = Barrier::new(3);
    let server = server::except(is_chat, move |request, connection| {
        barrier.wait();
        server::respond_honestly(request, connection)
    });
    let proxy = Proxy::start(&server, "");
    for connection in in_all_apis(true).map(|(path, body)| proxy.begin(path, &body)) {
        connection.finish().assert_verified();
    }
}

#[test]
fn models_and_token_counts_need_no_server() {
    let server = server::honest();
    let proxy = Proxy::start(&server, "");
    let at_start = server.requests().len();
    let list = proxy
        .open("GET /v1/models", "host: 127.0.0.1:1\r\n", "")
        .finish();
    assert_eq!(list.json()["data"][0]["max_model_len"], 100);
    let [.., (_, request)] = in_all_apis(false);
    let count = proxy.post("/v1/messages/count_tokens", &request).json();
    let embedding = proxy.post("/v1/embeddings", &json!({ "model": "any", "input": "Hi" }));
    embedding.assert_error(404, "unknown_url", false);
    assert_eq!(server.requests().len(), at_start);
    let usage = &proxy.post(CHAT, &chat(false)).json()["usage"];
    assert_eq!(count["input_tokens"], usage["prompt_tokens"]);
}
