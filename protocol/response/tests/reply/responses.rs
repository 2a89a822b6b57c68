//! Tests the translation of the Responses API. `tests/clients` tests it with real clients.

use obelysk_response::reply::{Api, ApiWriter, RequestError, ResponseStore};
use serde_json::{Value, json};

const KEY: &str = "alice";

/// Returns the chat request and the writer for its response.
fn translate(
    store: &ResponseStore,
    key: &str,
    body: &Value,
) -> Result<(Value, ApiWriter), RequestError> {
    let body = body.to_string().into_bytes();
    let (chat, translation) =
        obelysk_response::reply::translate(Api::Responses, &body, &|id| store.get(key, id))?;
    Ok((serde_json::from_slice(&chat).unwrap(), translation.writer()))
}

fn call() -> Value {
    json!({ "id": "c1", "type": "function", "function": { "name": "clock", "arguments": "{}" } })
}

fn chat_response(digits: &str) -> Value {
    json!({
        "id": format!("chatcmpl-{digits}"), "created": 1, "model": "m",
        "choices": [{ "message": { "content": "One moment.", "tool_calls": [call()] }, "finish_reason": "tool_calls" }],
        "usage": { "prompt_tokens": 2, "completion_tokens": 3, "total_tokens": 5 },
    })
}

#[test]
fn a_conversation_is_the_same_whether_it_is_repeated_or_referred_to() {
    let store = ResponseStore::default();
    let first = json!({ "instructions": "Be brief.", "input": "Time?" });
    let answer = |body: &Value, digits| {
        let mut writer = translate(&store, KEY, body).unwrap().1;
        let response = writer.body(&chat_response(digits));
        assert!(store.save(KEY, writer.take_stored_items()));
        response.parse::<Value>().unwrap()
    };
    let response = answer(&first, "ab");
    let [message, function_call] = [0, 1].map(|index| &response["output"][index]);
    let question = json!({ "role": "user", "content": "Time?" });
    let result = json!({ "type": "function_call_output", "call_id": "c1", "output": "12:00" });
    let references = json!({ "input": [question, { "type": "item_reference", "id": message["id"] }, { "id": function_call["id"] }, result] });
    let chained = json!({ "previous_response_id": "resp_ab", "input": [result] });
    for body in [
        &json!({ "input": [question, message, function_call, result] }),
        &references,
        &chained,
    ] {
        assert_eq!(
            translate(&store, KEY, body).unwrap().0["messages"],
            json!([
                question,
                { "role": "assistant", "content": [{ "type": "text", "text": "One moment." }], "tool_calls": [call()] },
                { "role": "tool", "tool_call_id": "c1", "content": "12:00" },
            ])
        );
    }
    let code = |key, body| translate(&store, key, body).err().map(|error| error.code);
    assert_eq!(
        code("bob", &references),
        Some("previous_response_not_found")
    );
    assert_eq!(code("bob", &chained), Some("previous_response_not_found"));
    let repeated = json!({ "input": vec![json!({ "id": message["id"] }); 10_000] });
    assert_eq!(code(KEY, &repeated), Some("invalid_value"));

    let private = json!({ "input": "Time?", "store": false });
    answer(&private, "cd");
    assert_eq!(
        [store.get(KEY, "resp_cd"), store.get(KEY, "msg_cd")],
        [None, None]
    );
}

#[test]
fn the_store_drops_its_oldest_entries() {
    let store = ResponseStore::default();
    for id in 0..40 {
        store.save(KEY, [(id.to_string(), " ".repeat(1 << 20))].into());
    }
    assert_eq!(
        ["0", "20", "39"].map(|id| store.get(KEY, id).is_some()),
        [false, true, true]
    );
}

#[test]
fn the_store_keeps_the_first_meaning_of_an_id() {
    let store = ResponseStore::default();
    let items = |ids: &[&str], text: &str| {
        ids.iter()
            .map(|id| (id.to_string(), text.repeat(1 << 20)))
            .collect()
    };
    // Repetitions take no room, or this many would push the entry out.
    for _ in 0..40 {
        assert!(store.save(KEY, items(&["a"], "1")));
    }
    assert!(!store.save(KEY, items(&["a", "b"], "2")));
    assert!(store.get(KEY, "a").unwrap().starts_with('1'));
    assert_eq!(store.get(KEY, "b"), None);
    assert!(store.save("bob", items(&["a"], "2")));
}

#[test]
fn a_stream_that_fails_ends_with_the_error() {
    let (_, mut writer) =
        translate(&ResponseStore::default(), KEY, &json!({ "input": "Hi" })).unwrap();
    let mut events =
        writer.events(&json!({ "id": "chatcmpl-ab", "choices": [{ "delta": { "content": "" } }] }));
    events.extend(
        writer.events(&json!({ "error": { "message": "No log.", "code": "log_unavailable" } })),
    );
    let names: Vec<_> = events
        .iter()
        .map(|event| event["type"].as_str().unwrap())
        .collect();
    assert_eq!(
        names,
        [
            "response.created",
            "response.in_progress",
            "error",
            "response.failed"
        ]
    );
    assert_eq!(events[2]["error"]["code"], "log_unavailable");
    assert_eq!(events[3]["sequence_number"], 3);
}

#[test]
fn errors_name_the_parameters_of_this_api() {
    let image =
        json!([{ "role": "user", "content": [{ "type": "input_image", "image_url": "x" }] }]);
    let orphan = json!([{ "type": "function_call_output", "call_id": "c1", "output": "" }]);
    for (name, value, param) in [
        ("input", json!([]), "input"),
        ("input", json!([3]), "input[0].role"),
        ("input", image, "input[0].content"),
        ("input", orphan, "input[0].call_id"),
        (
            "input",
            json!([{ "type": "web_search_call" }]),
            "input[0].type",
        ),
        ("instructions", json!(3), "instructions"),
        ("max_output_tokens", json!(0), "max_output_tokens"),
        ("messages", json!([]), "messages"),
        ("text", json!("json"), "text"),
    ] {
        let mut body = json!({ "input": "Hi" });
        body[name] = value;
        let error = translate(&ResponseStore::default(), KEY, &body).err();
        assert_eq!(
            error.map(|error| error.param).as_deref(),
            Some(param),
            "{body}"
        );
    }
}
