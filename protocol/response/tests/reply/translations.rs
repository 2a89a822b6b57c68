//! Tests the translation of Anthropic's Messages API, and of the tools that Codex offers.

use crate::model::{JSON_CALL, Model, template};
use obelysk_response::reply::{
    Abilities, Api, ApiWriter, Kind, Request, RequestError, RequestRules, Translation,
    VerifierLevel, error_body, read_request, translate,
};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};

/// A schema whose keys are not sorted.
const SCHEMA: &str =
    r#"{"properties": {"to": {"type": "string"}, "euros": {"maximum": 0.10}}, "type": "object"}"#;

fn try_translate(api: Api, body: &str) -> Result<(Vec<u8>, Translation), RequestError> {
    translate(api, body.as_bytes(), &|_| None)
}

fn chat_body(api: Api, body: &Value) -> Value {
    serde_json::from_slice(&try_translate(api, &body.to_string()).unwrap().0).unwrap()
}

fn read(chat: &[u8]) -> Request {
    read_request(Kind::Chat, chat, RequestRules::default(), |_| {
        Abilities::ALL
    })
    .unwrap()
}

fn request(api: Api, body: &str) -> Request {
    read(&try_translate(api, body).unwrap().0)
}

fn prompt(api: Api, body: &str) -> String {
    let model = Model::new(&template(JSON_CALL), &[]);
    let (prompt, _) = &request(api, body).prompts[0];
    let encoded = prompt.encode(&model.tokenizer, Some(&model.template), model.dialect);
    model
        .tokenizer
        .to_text(&encoded.unwrap().ids, true)
        .unwrap()
}

fn writer(api: Api, body: &Value) -> ApiWriter {
    try_translate(api, &body.to_string()).unwrap().1.writer()
}

/// Returns a request to the Messages API with these additional fields.
fn messages(fields: Value) -> Value {
    crate::model::chat(fields)
}

fn call(name: &str, arguments: &str) -> Value {
    json!({ "id": "c1", "type": "function", "function": { "name": name, "arguments": arguments } })
}

fn chat_response(choice: Value) -> Value {
    json!({
        "id": "chatcmpl-ab", "created": 1, "model": "m", "choices": [choice], "obelysk": { "version": 1 },
        "usage": { "prompt_tokens": 2, "completion_tokens": 3, "total_tokens": 5 },
    })
}

fn calling(name: &str, arguments: &str) -> Value {
    chat_response(
        json!({ "message": { "tool_calls": [call(name, arguments)] }, "finish_reason": "tool_calls" }),
    )
}

/// Returns the chunks of an answer with reasoning, text and a call, and then the whole response.
fn streamed(name: &str, pieces: &[&str], finish: &str) -> (Vec<Value>, Value) {
    let more = |piece: &&str| json!({ "tool_calls": [{ "function": { "arguments": piece } }] });
    let start = [
        json!({ "reasoning": "Hm." }),
        json!({ "content": "So." }),
        json!({ "tool_calls": [call(name, "")] }),
    ];
    let deltas = start.into_iter().chain(pieces.iter().map(more));
    let chunk = |delta| json!({ "id": "chatcmpl-ab", "created": 1, "model": "m", "choices": [{ "delta": delta }] });
    let end = chat_response(json!({ "delta": {}, "finish_reason": finish }));
    let message = json!({ "reasoning": "Hm.", "content": "So.", "tool_calls": [call(name, &pieces.concat())] });
    let whole = chat_response(json!({ "message": message, "finish_reason": finish }));
    (deltas.map(chunk).chain([end]).collect(), whole)
}

#[test]
fn a_conversation_of_blocks_becomes_a_chat() {
    let cached =
        json!({ "type": "text", "text": "Be kind.", "cache_control": { "type": "ephemeral" } });
    let body = messages(json!({
        "system": [{ "type": "text", "text": "Be brief." }, cached], "max_tokens": 9, "stop_sequences": ["."],
        "metadata": { "user_id": "u" }, "cache_control": { "type": "ephemeral" }, "temperature": 0.5, "top_k": 5, "seed": 7,
        "messages": [
            { "role": "user", "content": "Hi" },
            { "role": "user", "content": [{ "type": "text", "text": "Pay." }] },
            { "role": "assistant", "content": [
                { "type": "redacted_thinking", "data": "x" }, { "type": "thinking", "thinking": "Hm.", "signature": "s" },
                { "type": "text", "text": "So." }, { "type": "tool_use", "id": "c1", "name": "pay", "input": {} },
            ] },
            { "role": "user", "content": [
                { "type": "tool_result", "tool_use_id": "c1", "is_error": true, "content": [{ "type": "text", "text": "No." }] },
                { "type": "text", "text": "Again." },
            ] },
        ],
    }));
    assert_eq!(
        chat_body(Api::Messages, &body)["messages"],
        json!([
            { "role": "system", "content": "Be brief.\nBe kind." },
            { "role": "user", "content": "Hi\nPay." },
            { "role": "assistant", "reasoning_content": "Hm.", "content": "So.", "tool_calls": [call("pay", "{}")] },
            { "role": "tool", "tool_call_id": "c1", "content": "Error: No." },
            { "role": "user", "content": "Again." },
        ])
    );
    let request = request(Api::Messages, &body.to_string());
    assert_eq!(request.ignored, [""; 0]);
    assert_eq!(request.level, VerifierLevel::V0_2_2);
    assert_eq!(request.sampling().unwrap().seed, 7);
    assert_eq!(request.stops, ["."]);
    assert_eq!(request.user, "u");
}

#[test]
fn parameters_get_their_names_in_a_chat() {
    let format = json!({ "type": "json_schema", "schema": { "type": "boolean" } });
    let prefill =
        json!([{ "role": "user", "content": "Hi" }, { "role": "assistant", "content": "So" }]);
    let choice = |choice| json!({ "tool_choice": choice });
    for (fields, pointer, expected) in [
        (
            choice(json!({ "type": "any" })),
            "/tool_choice",
            json!("required"),
        ),
        (
            choice(json!({ "type": "none" })),
            "/tool_choice",
            json!("none"),
        ),
        (
            choice(json!({ "type": "tool", "name": "pay" })),
            "/tool_choice/function/name",
            json!("pay"),
        ),
        (
            choice(json!({ "type": "auto", "disable_parallel_tool_use": true })),
            "/parallel_tool_calls",
            json!(false),
        ),
        (
            json!({ "tools": [{ "name": "pay", "input_schema": {}, "strict": true }] }),
            "/tools/0/function/strict",
            json!(true),
        ),
        (
            json!({ "thinking": { "type": "enabled", "budget_tokens": 1024 } }),
            "/chat_template_kwargs/enable_thinking",
            json!(true),
        ),
        (
            json!({ "thinking": { "type": "disabled" } }),
            "/chat_template_kwargs/enable_thinking",
            json!(false),
        ),
        (
            json!({ "output_config": { "effort": "low" } }),
            "/reasoning_effort",
            json!("low"),
        ),
        (
            json!({ "output_config": { "format": format } }),
            "/response_format/json_schema/schema/type",
            json!("boolean"),
        ),
        (
            json!({ "output_format": format }),
            "/response_format/type",
            json!("json_schema"),
        ),
        (
            json!({ "messages": prefill }),
            "/continue_final_message",
            json!(true),
        ),
    ] {
        let chat = chat_body(Api::Messages, &messages(fields));
        assert_eq!(chat.pointer(pointer), Some(&expected), "{chat}");
    }
}

#[test]
fn errors_name_the_parameters_of_the_messages_api() {
    let block = |role, block| json!({ "messages": [{ "role": role, "content": [block] }] });
    let unanswered = json!({ "type": "tool_use", "id": "c1", "name": "pay", "input": {} });
    for (fields, param) in [
        (
            block("user", json!({ "type": "image" })),
            "messages[0].content[0].type",
        ),
        (
            block(
                "user",
                json!({ "type": "tool_result", "tool_use_id": "c1" }),
            ),
            "messages[0].content[0].tool_use_id",
        ),
        (
            block("assistant", json!({ "type": "tool_use", "input": "{}" })),
            "messages[0].content[0].input",
        ),
        (block("assistant", unanswered), "messages"),
        (json!({ "messages": [3] }), "messages[0].role"),
        (json!({ "system": 3 }), "system"),
        (json!({ "tools": [{ "name": "pay" }] }), "tools[0]"),
        (json!({ "tool_choice": "auto" }), "tool_choice"),
        (json!({ "thinking": true }), "thinking"),
        (json!({ "n": 2 }), "n"),
        (json!({ "oldest_verifier": "0.2.1" }), "messages"),
        (json!({ "thread": { "type": "create" } }), "thread"),
    ] {
        let error = try_translate(Api::Messages, &messages(fields).to_string()).err();
        assert_eq!(error.unwrap().param, param);
    }
    let error =
        json!({ "error": { "message": "Wait.", "code": "server_busy", "param": "messages" } });
    assert_eq!(
        error_body(Api::Messages, 429, &error),
        json!({ "type": "error", "error": { "type": "rate_limit_error", "message": "Wait.", "details": { "error_code": "server_busy" } } })
    );
    assert_eq!(
        error_body(Api::Responses, 400, &error)["error"]["param"],
        "input"
    );
    assert_eq!(error_body(Api::Chat, 400, &error), error);
}

#[test]
fn an_input_reaches_the_client_and_the_next_prompt_as_the_model_wrote_it() {
    let hi = r#"{"role": "user", "content": "Hi"}"#;
    let result = r#"{"role": "user", "content": [{"type": "tool_result", "tool_use_id": "c1"}]}"#;
    for arguments in [
        r#"{"to": "Zoë", "euros": 5.10, "id": 123456789012345678901234567890}"#,
        r#"{"euros": "#,
        r#"{"INVALID_JSON": "x"}"#,
    ] {
        let message = writer(Api::Messages, &messages(json!({}))).body(&calling("pay", arguments));
        let input = message.parse::<Value>().unwrap()["content"][0]["input"].take();
        assert_eq!(
            input["INVALID_JSON"] == arguments,
            !arguments.contains("to")
        );
        // A client sends the message back whole.
        let next = format!(
            r#"{{"model": "m", "tools": [{{"name": "pay", "input_schema": {SCHEMA}}}], "messages": [{hi}, {message}, {result}]}}"#
        );
        if input["to"].is_null() {
            let chat = chat_body(Api::Messages, &next.parse().unwrap());
            assert_eq!(chat["messages"][1]["tool_calls"][0], call("pay", arguments));
        } else {
            // Another library prints the same request with other spaces and escapes.
            let reprinted = next.replace('ë', r"\u00eb").replace(": ", " :\n");
            assert_eq!(
                prompt(Api::Messages, &reprinted),
                prompt(Api::Messages, &next)
            );
            let prompt = prompt(Api::Messages, &next);
            assert!(prompt.contains(arguments), "{prompt}");
            assert!(
                prompt.contains(r#"{"properties": {"to": {"type": "string"}, "euros""#),
                "{prompt}"
            );
        }
    }
}

#[test]
fn a_message_streams_the_documented_events() {
    let (chunks, _) = streamed("pay", &["{", "}"], "tool_calls");
    let mut writer = writer(Api::Messages, &messages(json!({})));
    let describe = |event: &Value| {
        let kinds = [
            &event["type"],
            &event["content_block"]["type"],
            &event["delta"]["type"],
            &event["delta"]["stop_reason"],
        ];
        kinds
            .into_iter()
            .rev()
            .find_map(Value::as_str)
            .unwrap()
            .to_owned()
    };
    let mut names = |chunk| {
        writer
            .events(chunk)
            .iter()
            .map(describe)
            .collect::<Vec<_>>()
            .join(" ")
    };
    assert_eq!(
        chunks.iter().map(&mut names).collect::<Vec<_>>(),
        [
            "message_start thinking thinking_delta",
            "signature_delta content_block_stop text text_delta",
            "content_block_stop tool_use",
            "input_json_delta",
            "input_json_delta",
            "content_block_stop tool_use message_stop",
        ]
    );
}

#[test]
fn a_message_names_why_it_ends() {
    for (finish, stop, reason) in [
        ("stop", None, "end_turn"),
        ("stop", Some("."), "stop_sequence"),
        ("length", None, "max_tokens"),
    ] {
        let chat = chat_response(
            json!({ "message": { "content": "" }, "finish_reason": finish, "stop_reason": stop }),
        );
        let message: Value = writer(Api::Messages, &messages(json!({})))
            .body(&chat)
            .parse()
            .unwrap();
        assert_eq!(message["stop_reason"], reason);
        assert_eq!(message["stop_sequence"], json!(stop));
        assert_eq!(message["content"], json!([{ "type": "text", "text": "" }]));
    }
}

fn codex_request(input: &Value) -> String {
    let patch = json!({ "type": "custom", "name": "patch", "format": { "type": "grammar", "definition": "start: /.+/" } });
    format!(
        r#"{{"model": "m", "input": {input}, "store": false, "reasoning": {{"summary": "auto"}}, "client_metadata": {{"a": "b"}},
        "include": ["reasoning.encrypted_content"], "prompt_cache_key": "k", "tools": [{{"type": "web_search"}}, {patch},
        {{"type": "namespace", "name": "bank", "description": "Money.", "tools": [{{"type": "function", "name": "pay", "parameters": {SCHEMA}}}]}}]}}"#
    )
}

#[test]
fn the_tools_of_codex_become_functions_or_are_left_out() {
    let body = codex_request(&json!("Hi"));
    let prompt = prompt(Api::Responses, &body);
    assert!(
        prompt.contains(
            r#""name": "bank__pay", "description": "Money.", "parameters": {"properties": {"to""#
        ),
        "{prompt}"
    );
    assert!(
        prompt.contains("start: /.+/") && !prompt.contains("web_search"),
        "{prompt}"
    );
    let (chat, translation) = try_translate(Api::Responses, &body).unwrap();
    assert_eq!(translation.left_out(), ["tools.web_search", "tools.format"]);
    let (mut listing, without) = (read(&chat), read(&translation.without_left_out(&chat)));
    assert_eq!(
        std::mem::take(&mut listing.ignored),
        ["tools.format", "tools.web_search"]
    );
    assert_eq!(listing, without);
    assert_eq!(without.level, VerifierLevel::V0_2_2);

    let hosted =
        messages(json!({ "tools": [{ "type": "web_search_20250305", "name": "web_search" }] }));
    assert_eq!(
        request(Api::Messages, &hosted.to_string()).ignored,
        ["tools.web_search"]
    );
}

#[test]
fn the_calls_of_codex_return_to_the_prompt_as_the_model_wrote_them() {
    let body: Value = codex_request(&json!("Hi")).parse().unwrap();
    for (name, arguments, expected) in [
        (
            "bank__pay",
            r#"{"to": "a"}"#,
            json!(["function_call", "bank", "pay", null]),
        ),
        (
            "bank__pay",
            r#"{"to": "#,
            json!(["function_call", "bank", "pay", null]),
        ),
        (
            "patch",
            r#"{"input": "+a\n"}"#,
            json!(["custom_tool_call", null, "patch", "+a\n"]),
        ),
    ] {
        let mut response: Value = writer(Api::Responses, &body)
            .body(&calling(name, arguments))
            .parse()
            .unwrap();
        let mut item = response["output"][0].take();
        assert_eq!(
            json!([item["type"], item["namespace"], item["name"], item["input"]]),
            expected
        );
        // Codex keeps only the fields that it knows.
        if name == "patch" {
            item["arguments"].take();
        }
        let kind = format!("{}_output", expected[0].as_str().unwrap());
        let next =
            codex_request(&json!([item, { "type": kind, "call_id": "c1", "output": "Done." }]));
        let chat = chat_body(Api::Responses, &next.parse().unwrap());
        assert_eq!(chat["messages"][0]["tool_calls"][0], call(name, arguments));
        assert_eq!(chat["messages"][1]["content"], "Done.");
    }
}

#[test]
fn only_the_newest_level_obeys_the_effort_of_reasoning() {
    let read = |level: &str, field: &str| {
        request(
            Api::Responses,
            &format!(r#"{{"model": "m", "input": "Hi", "oldest_verifier": "{level}", {field}}}"#),
        )
    };
    let nested = r#""reasoning": {"effort": "low", "summary": "auto"}"#;
    assert_eq!(
        read("0.2.2", nested),
        read("0.2.2", r#""reasoning_effort": "low""#)
    );
    assert_eq!(read("0.2.1", nested).ignored, ["reasoning"]);
}

#[test]
fn a_response_streams_arguments_at_once_and_ends_as_it_would_without_a_stream() {
    let body: Value = codex_request(&json!("Hi")).parse().unwrap();
    for (name, pieces, finish) in [
        ("bank__pay", ["{", "}"], "tool_calls"),
        ("bank__pay", ["{", "\"to"], "length"),
        ("patch", [r#"{"input": "#, r#""a"}"#], "tool_calls"),
    ] {
        let (chunks, whole) = streamed(name, &pieces, finish);
        let mut streaming = writer(Api::Responses, &body);
        assert_eq!(streaming.keep_alive(), None);
        let mut events = Vec::new();
        for chunk in &chunks {
            events.extend(streaming.events(chunk));
            if let Some(piece) =
                chunk["choices"][0]["delta"]["tool_calls"][0]["function"]["arguments"].as_str()
                && !piece.is_empty()
                && name != "patch"
            {
                assert_eq!(events.last().unwrap()["delta"], piece);
            }
            events.extend(streaming.keep_alive());
        }
        assert!(
            events
                .iter()
                .enumerate()
                .all(|(index, event)| event["sequence_number"] == index)
        );
        let whole: Value = writer(Api::Responses, &body).body(&whole).parse().unwrap();
        assert_eq!(events.last().unwrap()["response"], whole);
        assert_eq!(
            whole["output"][2]["status"] == "incomplete",
            finish == "length"
        );
    }
}
