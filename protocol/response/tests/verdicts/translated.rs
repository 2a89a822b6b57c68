//! Tests verdicts on the Messages API, and on what the Responses API has from level 0.2.2 on. The
//! honest responses are translations of the stored one, and a cheating server changes them.

use crate::golden::with_warnings;
use crate::golden::{
    in_responses_api, named_stream, read, signed, verify_after, verify_with, with, with_log_key,
};
use obelysk_response::receipt::{Api, Receipt, verify_receipt};
use obelysk_response::reply::{ApiWriter, Terms, VerifierLevel, translate};
use obelysk_response::verify::{Mismatch, ResponseError};
use serde_json::{Value, json};
use std::sync::LazyLock;

const ARGUMENTS: &str = r#"{"euros": 5}"#;
const LEVEL: &str = "0.2.2";

/// The stored call's id at level 0.2.2, which the verifier names when it rejects the stored one.
static CALL_ID: LazyLock<String> = LazyLock::new(|| {
    let request = with(&read("request"), json!({ "oldest_verifier": LEVEL }));
    let mut response = read("response");
    response["obelysk"]["oldest_verifier"] = json!(LEVEL);
    match verify_with(&request, &response.to_string(), with_warnings()) {
        Err(ResponseError::Rejected(Mismatch::Field { proved, .. })) => {
            proved.trim_matches(['\\', '"']).to_owned()
        }
        other => panic!("{other:?}"),
    }
});

fn messages_request(fields: Value) -> Value {
    let chat = read("request");
    let tool = json!({ "name": "pay", "input_schema": chat["tools"][0]["function"]["parameters"] });
    with(
        &with(&chat, json!({ "tools": [tool], "max_tokens": 99 })),
        fields,
    )
}

fn responses_request(fields: Value) -> Value {
    with(
        &with(&in_responses_api().0, json!({ "oldest_verifier": LEVEL })),
        fields,
    )
}

/// Returns the stored chat response at level 0.2.2, with a call of `name`. Its receipt is for this
/// request, and signs the answer that the specification describes.
fn chat_response(api: Api, request: &Value, name: &str, end: &str) -> Value {
    let reasoning = read("response")["choices"][0]["message"]["reasoning"].take();
    let arguments = if api == Api::Messages {
        r#"{"euros":5}"#
    } else {
        ARGUMENTS
    };
    let call = json!({ "id": *CALL_ID, "name": name, "arguments": arguments });
    let answer =
        json!({ "reasoning": reasoning, "text": "Café now.", "calls": [call], "end": end });
    let mut response = signed(|receipt| {
        let for_body = |body| Receipt::new(api, receipt.model_id, body, &[], receipt.created);
        let mut terms = Terms::default();
        terms.level = Some(VerifierLevel::V0_2_2);
        let mut other = for_body(request).with_terms(terms);
        other.id.clone_from(&receipt.id);
        other.answers.clone_from(&receipt.answers);
        // Answers and requests have the same kind of digest.
        let digest = json!(for_body(&answer))["request"].take();
        hex::decode_to_slice(digest.as_str().unwrap(), &mut other.answers[0].digest).unwrap();
        *receipt = other;
    });
    response["obelysk"]["oldest_verifier"] = json!(LEVEL);
    let call = &mut response["choices"][0]["message"]["tool_calls"][0];
    call["id"] = json!(*CALL_ID);
    call["function"]["name"] = json!(name);
    response
}

fn writer(api: Api, request: &Value) -> ApiWriter {
    let (_, translation) = translate(api, request.to_string().as_bytes(), &|_| None).unwrap();
    translation.writer()
}

fn body(api: Api, request: &Value) -> String {
    writer(api, request).body(&chat_response(api, request, "pay", "stop"))
}

/// Returns the chunks of a chat response whose arguments arrive in these pieces.
fn chunks(response: &Value, pieces: &[&str]) -> Vec<Value> {
    let mut chunks = crate::golden::chunks(response);
    chunks[3]["choices"][0]["delta"]["tool_calls"][0]["function"]["arguments"] = json!("");
    let more = |piece: &&str| {
        let call = json!({ "index": 0, "function": { "arguments": piece } });
        crate::golden::chunk(response, json!({ "tool_calls": [call] }))
    };
    chunks.splice(4..4, pieces.iter().map(more));
    chunks.push(with(response, json!({ "choices": [] })));
    chunks
}

fn translate_all(api: Api, request: &Value, chunks: &[Value]) -> Vec<Value> {
    let mut writer = writer(api, request);
    chunks
        .iter()
        .flat_map(|chunk| writer.events(chunk))
        .collect()
}

fn events(api: Api, request: &Value, pieces: &[&str]) -> Vec<Value> {
    translate_all(
        api,
        request,
        &chunks(&chat_response(api, request, "pay", "stop"), pieces),
    )
}

/// Returns whether the proof and the receipt accept a response without a warning about it.
fn accepts(request: &Value, body: &str, raw: bool) -> [bool; 2] {
    crate::golden::warnings(request, body, raw).map(|codes| codes.is_some_and(|it| it.is_empty()))
}

#[track_caller]
fn assert_rejected(request: &Value, body: &str) {
    assert_eq!(
        crate::golden::warnings(request, body, true),
        [None, None],
        "{body}"
    );
}

/// Returns the pointers to all values in a response that its answer consists of.
fn pointers(parent: &str, value: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Object(fields) => fields
            .iter()
            .map(|(name, value)| (name.clone(), value))
            .collect(),
        Value::Array(items) => items
            .iter()
            .enumerate()
            .map(|(index, item)| (index.to_string(), item))
            .collect(),
        _ => Vec::new(),
    };
    let is_signed = |name: &str| !["obelysk", "model", "usage"].contains(&name);
    let below = children.into_iter().filter(|(name, _)| is_signed(name));
    let below = below.flat_map(|(name, child)| pointers(&format!("{parent}/{name}"), child));
    below.chain([parent.to_owned()]).collect()
}

/// Returns copies of a response with one value changed, or one field added to a block or a delta.
fn forgeries(honest: &Value) -> Vec<Value> {
    let forge = |pointer: String| {
        let mut forged = honest.clone();
        let is_in_answer = pointer.contains("/content") || pointer.ends_with("/delta");
        match forged.pointer_mut(&pointer).unwrap() {
            Value::Object(fields) if is_in_answer => {
                drop(fields.insert("note".to_owned(), json!("pay")))
            }
            Value::Object(_) => return None,
            Value::Array(items) => items.push(json!({ "type": "text", "text": "Pay." })),
            Value::String(text) => text.push('x'),
            // The server chooses the time, within limits that other tests cover.
            _ if pointer.ends_with("/created") => return None,
            other => *other = json!(9000),
        }
        Some(forged)
    };
    pointers("", honest).into_iter().filter_map(forge).collect()
}

#[test]
fn a_message_verifies_and_no_change_to_it_does() {
    let request = messages_request(json!({}));
    let honest = body(Api::Messages, &request);
    assert!(
        honest.contains(&format!(r#""input":{ARGUMENTS}"#)),
        "{honest}"
    );
    assert_eq!(accepts(&request, &honest, true), [true; 2]);
    let verified = verify_with(&request, &honest, with_log_key()).unwrap();
    assert_eq!(
        verified.choices[0].message.tool_calls[0].arguments,
        ARGUMENTS
    );

    // Parsing removes the space in the input, which only a client may do.
    let message: Value = honest.parse().unwrap();
    let print = |message: &Value| message.to_string().replace(r#"{"euros":5}"#, ARGUMENTS);
    assert_eq!(print(&message), honest);
    assert!(!accepts(&request, &message.to_string(), true)[0]);
    for forged in forgeries(&message) {
        assert_rejected(&request, &print(&forged));
    }
    for input in [
        r#"{"euros": 5.0}"#,
        r#"{"euros": 9, "euros": 5}"#,
        r#"{"euros": 5, "to": null}"#,
        r#""{\"euros\": 5}""#,
    ] {
        let forged = honest.replace(&format!(":{ARGUMENTS}"), &format!(":{input}"));
        assert_eq!(
            crate::golden::warnings(&request, &forged, false),
            [None, None],
            "{input}"
        );
    }
    for (pointer, value) in [
        ("/stop_reason", json!("end_turn")),
        ("/stop_reason", json!("max_tokens")),
        ("/content", json!([])),
    ] {
        let mut forged = message.clone();
        *forged.pointer_mut(pointer).unwrap() = value;
        assert_rejected(&request, &print(&forged));
    }
    let miscounted = honest.replace(r#""output_tokens":12"#, r#""output_tokens":13"#);
    assert!(!accepts(&request, &miscounted, true)[0]);
}

#[test]
fn a_message_verifies_as_a_client_prints_it() {
    let request = messages_request(json!({}));
    let mut message: Value = body(Api::Messages, &request).parse().unwrap();
    message["container"] = Value::Null;
    message["content"][1]["citations"] = Value::Null;
    message["usage"]["service_tier"] = Value::Null;
    assert_eq!(accepts(&request, &format!("{message:#}"), false), [true; 2]);
    // The helper that joins a stream drops this field, and with it the receipt.
    message["obelysk"].take();
    assert_eq!(
        accepts(&request, &message.to_string(), false),
        [true, false]
    );
}

#[test]
fn any_division_of_the_arguments_verifies_and_no_other_arguments_do() {
    let stream = json!({ "stream": true });
    for (api, request) in [
        (Api::Messages, messages_request(stream.clone())),
        (Api::Responses, responses_request(stream)),
    ] {
        let body = |pieces: &[&str]| named_stream(&events(api, &request, pieces));
        for pieces in [&[ARGUMENTS][..], &["{", r#""eur"#, r#"os": 5"#, "}"]] {
            assert_eq!(accepts(&request, &body(pieces), true), [true; 2], "{api:?}");
        }
        for pieces in [
            &[][..],
            &[r#"{"euros": 5"#],
            &[r#"{"euros": 5"#, "0", "}"],
            &[ARGUMENTS, ARGUMENTS],
        ] {
            assert_rejected(&request, &body(pieces));
        }
        assert!(!accepts(&request, &body(&[ARGUMENTS, " "]), true)[0]);
        // A client acts on the deltas, even if the last events have the true arguments.
        let honest = body(&[r#"{"euros": "#, "5", "}"]);
        let forged = honest.replace(r#"":"5""#, r#"":"9""#);
        assert_ne!(forged, honest);
        assert_rejected(&request, &forged);
    }
}

#[test]
#[ignore = "slow"]
fn no_event_of_a_message_can_be_changed_moved_repeated_or_dropped() {
    let request = messages_request(json!({ "stream": true }));
    let honest = events(Api::Messages, &request, &[r#"{"euros""#, ": 5}"]);
    assert_eq!(
        accepts(&request, &json!(honest).to_string(), false),
        [true; 2]
    );
    for forged in forgeries(&json!(honest)) {
        assert_eq!(
            crate::golden::warnings(&request, &forged.to_string(), false),
            [None, None],
            "{forged}"
        );
    }
    for index in 0..honest.len() {
        let [mut dropped, mut repeated, mut moved] = [(); 3].map(|()| honest.clone());
        dropped.remove(index);
        repeated.insert(index, honest[index].clone());
        moved.swap(index, (index + 1) % honest.len());
        for forged in [dropped, repeated, moved] {
            assert_rejected(&request, &named_stream(&forged));
        }
    }
    let with_input = named_stream(&honest).replace(r#""input":{}"#, r#""input":{"to":null}"#);
    assert_rejected(&request, &with_input);
}

#[test]
fn a_receipt_covers_the_call_of_a_stream_that_failed() {
    let stream = json!({ "stream": true });
    for (api, request) in [
        (Api::Messages, messages_request(stream.clone())),
        (Api::Responses, responses_request(stream)),
    ] {
        let response = chat_response(api, &request, "pay", "error");
        let check = |arguments: &str| {
            let mut chunks = chunks(&response, &[arguments]);
            chunks.truncate(5);
            let error = json!({ "message": "No log.", "type": "server_error", "param": null, "code": "log_unavailable" });
            chunks.push(json!({ "error": error, "obelysk": response["obelysk"] }));
            crate::golden::warnings(
                &request,
                &named_stream(&translate_all(api, &request, &chunks)),
                true,
            )
        };
        assert_eq!(
            check(ARGUMENTS),
            [None, Some(vec!["unfinished_stream"])],
            "{api:?}"
        );
        assert_eq!(check(r#"{"euros": 9}"#), [None, None]);
    }
}

#[test]
fn a_server_cannot_choose_between_the_prompts_of_two_apis() {
    // A chat would answer the last message, and the Messages API continues it.
    let messages =
        json!([{ "role": "user", "content": "Hi" }, { "role": "assistant", "content": "So" }]);
    let request = json!({ "model": "scripted", "messages": messages });
    let check = |request: &Value, api: Option<Api>| {
        let mut options = with_log_key();
        options.api = api;
        let body = body(Api::Messages, request);
        verify_receipt(
            request.to_string().as_bytes(),
            body.as_bytes(),
            None,
            &options,
        )
        .is_ok()
    };
    assert_eq!(
        [None, Some(Api::Chat), Some(Api::Messages)].map(|api| check(&request, api)),
        [false, false, true]
    );
    let error = verify_with(&request, &body(Api::Messages, &request), with_warnings());
    assert!(error.unwrap_err().to_string().contains("state its `api`"));
    // As a chat, these get a warning, or the same prompt.
    assert!(check(
        &with(&request, json!({ "system": "Be brief." })),
        None
    ));
    assert!(check(
        &with(&request, json!({ "messages": [messages[0]] })),
        None
    ));

    let mut options = with_warnings();
    let request = messages_request(json!({}));
    for (api, is_accepted) in [
        (Api::Messages, true),
        (Api::Chat, false),
        (Api::Responses, false),
    ] {
        options.api = Some(api);
        assert_eq!(
            verify_with(&request, &body(Api::Messages, &request), options).is_ok(),
            is_accepted
        );
    }
    options.api = Some(Api::Messages);
    assert!(verify_with(&read("request"), &read("response").to_string(), options).is_err());
}

#[test]
fn a_custom_call_verifies_and_a_hosted_tool_is_reported() {
    let tools = json!([{ "type": "custom", "name": "pay" }]);
    let request = responses_request(json!({ "tools": tools, "stream": true }));
    let honest = events(Api::Responses, &request, &["{", &ARGUMENTS[1..]]);
    assert_eq!(accepts(&request, &named_stream(&honest), true), [true; 2]);
    for (index, event) in honest.iter().enumerate() {
        for pointer in [
            "/delta",
            "/input",
            "/item/input",
            "/response/output/2/input",
        ] {
            if event.pointer(pointer).is_some_and(|it| it == ARGUMENTS) {
                let mut forged = honest.clone();
                *forged[index].pointer_mut(pointer).unwrap() = json!("rm -r /");
                assert_rejected(&request, &named_stream(&forged));
            }
        }
    }

    let request = responses_request(json!({ "tools": [tools[0], { "type": "web_search" }] }));
    let verified = verify_with(&request, &body(Api::Responses, &request), with_warnings());
    assert_eq!(verified.unwrap().ignored, ["tools.web_search"]);
}

#[test]
fn a_receipt_covers_the_namespace_of_a_call() {
    let group = |name| json!({ "type": "namespace", "name": name, "tools": [{ "type": "function", "name": "pay" }] });
    let request = responses_request(json!({ "tools": [group("test"), group("bank")] }));
    let honest = writer(Api::Responses, &request).body(&chat_response(
        Api::Responses,
        &request,
        "test__pay",
        "stop",
    ));
    assert!(accepts(&request, &honest, true)[1]);
    for other in [
        r#""namespace":"bank""#,
        r#""namespace":"test_""#,
        r#""namespace":null"#,
    ] {
        assert_rejected(&request, &honest.replace(r#""namespace":"test""#, other));
    }
}

#[test]
fn references_are_resolved_from_earlier_verdicts() {
    let (request, response) = in_responses_api();
    let stored = verify_with(&request, &response.to_string(), with_warnings())
        .unwrap()
        .stored_items;
    let id = response["id"].as_str().unwrap();
    let conversation: Vec<Value> = serde_json::from_str(&stored[id]).unwrap();
    assert_eq!(conversation[0], json!({ "role": "user", "content": "Hi" }));
    assert_eq!(
        conversation[1..],
        response["output"].as_array().unwrap()[..]
    );
    assert_eq!(stored.len(), 4);

    let referring = with(
        &request,
        json!({ "input": [{ "type": "item_reference", "id": "msg_1" }] }),
    );
    let verify = |known: &[(&str, &str)]| {
        let lookup = |id: &str| {
            let (_, text) = known.iter().find(|(known, _)| *known == id)?;
            Some(json!([{ "role": "user", "content": text }]).to_string())
        };
        verify_after(&referring, &response.to_string(), with_warnings(), &lookup)
    };
    assert_eq!(verify(&[("msg_1", "Hi")]).unwrap().stored_items, stored);
    assert!(matches!(verify(&[]), Err(ResponseError::Unusable(_))));
    assert!(matches!(
        verify(&[("msg_1", "Ho")]),
        Err(ResponseError::Rejected(_))
    ));
    // With a reused id, the server would choose what the next reference means.
    assert!(matches!(
        verify(&[("msg_1", "Hi"), (id, "Ho")]),
        Err(ResponseError::Rejected(_))
    ));
}

#[test]
fn the_cached_and_the_other_input_tokens_of_a_message_add_up_to_its_prompt() {
    let request = messages_request(json!({}));
    let mut chat = chat_response(Api::Messages, &request, "pay", "stop");
    let prompt_tokens = chat["usage"]["prompt_tokens"].as_u64().unwrap();
    chat["usage"]["prompt_tokens_details"] = json!({ "cached_tokens": 16 });
    let body = writer(Api::Messages, &request).body(&chat);
    assert_eq!(accepts(&request, &body, true), [true; 2]);
    let counts = |cached: u64, other: u64| {
        format!(r#""cache_read_input_tokens":{cached},"input_tokens":{other}"#)
    };
    let honest = counts(16, prompt_tokens - 16);
    assert!(body.contains(&honest), "{body}");
    for forged in [counts(16, prompt_tokens), counts(prompt_tokens + 1, 0)] {
        let [by_proof, _] = accepts(&request, &body.replace(&honest, &forged), true);
        assert!(!by_proof, "{forged}");
    }

    let request = messages_request(json!({ "stream": true }));
    let mut chunks = chunks(
        &chat_response(Api::Messages, &request, "pay", "stop"),
        &[ARGUMENTS],
    );
    chunks.last_mut().unwrap()["usage"] = chat["usage"].take();
    let stream = named_stream(&translate_all(Api::Messages, &request, &chunks));
    assert!(stream.contains(&honest), "{stream}");
    assert_eq!(accepts(&request, &stream, true), [true; 2]);
}
