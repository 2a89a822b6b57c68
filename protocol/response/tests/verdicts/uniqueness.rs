//! Tests the property of `docs/specification/threat-model.md`: whatever a server changes in an honest
//! response, a strict verifier rejects it, or the change is one of the choices that the page lists.

use crate::golden::with_warnings;
use crate::golden::{chunk, chunks, named_stream, read, stream, verify_with, with};
use obelysk_response::reply::{Api, translate};
use obelysk_response::verify::{Mismatch, ResponseError, VerifiedMessage};
use obelysk_response::warnings::{WarningCode, WarningPolicy};
use serde_json::{Value, json};

/// The id of the stored answer's call, computed in Python from the specification.
const CALL_ID: &str = "OfvjCCVbf";
/// A key that ends early in UTF-7, and hides a field.
const HIDING_KEY: &str = "a+ACI-: 0, +ACI-b";

/// Returns the stored request and response at level 0.2.2.
pub fn at_newest_level() -> (Value, Value) {
    let level = json!({ "oldest_verifier": "0.2.2" });
    let mut response = read("response");
    response["obelysk"] = with(&response["obelysk"], level.clone());
    response["choices"][0]["message"]["tool_calls"][0]["id"] = json!(CALL_ID);
    (with(&read("request"), level), response)
}

/// Returns the chunks of a stream whose call arrives in three pieces.
fn streamed(response: &Value) -> Vec<Value> {
    let mut chunks = chunks(response);
    let call = &mut chunks[3]["choices"][0]["delta"]["tool_calls"][0];
    call["function"]["arguments"] = json!("");
    let piece = |text| json!({ "tool_calls": [{ "index": 0, "function": { "arguments": text } }] });
    let pieces = ["{\"euros\"", ": 5}"].map(|text| chunk(response, piece(text)));
    chunks.splice(4..4, pieces);
    chunks
}

fn verify_strictly(request: &Value, body: &str) -> Result<VerifiedMessage, ResponseError> {
    let mut options = with_warnings();
    options.weights_checked = true;
    options.raw = true;
    // The stored prompt has the time of day, so no other time has a proof.
    options.warnings = WarningPolicy::strict(&[WarningCode::SERVER_TIME]);
    Ok(verify_with(request, body, options)?
        .choices
        .remove(0)
        .message)
}

/// One change of a body.
struct Change {
    /// The JSON pointer of the changed value.
    pointer: String,
    /// The new value, or `None` if it is removed.
    value: Option<Value>,
    body: Value,
}

/// Returns a few changes of every value in a body, and an added key for every object.
fn changes(body: &Value, pointer: &str, all: &mut Vec<Change>) {
    let old = body.pointer(pointer).unwrap();
    let mut add = |pointer: String, value: Option<Value>| {
        let mut body = body.clone();
        let (parent, key) = pointer.rsplit_once('/').unwrap();
        match (body.pointer_mut(parent).unwrap(), value.clone()) {
            (Value::Array(items), Some(value)) => items[key.parse::<usize>().unwrap()] = value,
            (Value::Array(items), None) => drop(items.remove(key.parse().unwrap())),
            (parent, Some(value)) => parent[key] = value,
            (parent, None) => drop(parent.as_object_mut().unwrap().remove(key)),
        }
        all.push(Change {
            pointer,
            value,
            body,
        });
    };
    let mut children = Vec::new();
    let mut values = Vec::new();
    match old {
        Value::Object(fields) => {
            children.extend(fields.keys().cloned());
            add(format!("{pointer}/{HIDING_KEY}"), Some(Value::Null));
            add(format!("{pointer}/note"), Some(json!("pay")));
        }
        Value::Array(items) => {
            children.extend((0..items.len()).map(|index| index.to_string()));
            values.push(json!([&items[..], &items[..]].concat()));
        }
        Value::String(text) => values.extend([json!(format!("{text}0")), json!(HIDING_KEY)]),
        Value::Number(number) => values.push(json!(number.as_u64().unwrap() + 1)),
        _ => values.push(json!("0")),
    }
    if !pointer.is_empty() {
        let values = values.into_iter().filter(|value| value != old).map(Some);
        values
            .chain([None])
            .for_each(|value| add(pointer.to_owned(), value));
    }
    for child in children {
        changes(body, &format!("{pointer}/{child}"), all);
    }
}

/// Whether the threat model lets a server make this change.
fn is_listed(change: &Change, honest: &Value) -> bool {
    let names: Vec<&str> = change.pointer.split('/').collect();
    let is_streamed = honest.is_array();
    let Some(value) = &change.value else {
        let old = honest.pointer(&change.pointer).unwrap();
        let repeats = is_streamed && ["created", "model", "0"].contains(names.last().unwrap());
        return old.is_null()
            || old == ""
            || repeats
            || names.contains(&"obelysk")
            || names.contains(&"system_fingerprint")
            // Only a request with `include_usage` is owed token counts.
            || names == ["", "usage"];
    };
    names.contains(&"obelysk") && !format!("{}{value}", change.pointer).contains('+')
}

/// Reads a body as a client does, which sends this message back in its next request.
fn client_message(body: &Value) -> Value {
    let mut message =
        json!({ "content": "", "reasoning": "", "id": "", "name": "", "arguments": "" });
    let chunks = body.as_array().map_or(std::slice::from_ref(body), |it| it);
    for choice in chunks.iter().map(|chunk| &chunk["choices"][0]) {
        let piece = choice.get("delta").unwrap_or(&choice["message"]);
        let calls = piece["tool_calls"].as_array().into_iter().flatten();
        for part in calls
            .flat_map(|call| [call, &call["function"]])
            .chain([piece])
        {
            for (name, text) in message.as_object_mut().unwrap() {
                let more = part[name].as_str().unwrap_or_default();
                *text = json!([text.as_str().unwrap(), more].concat());
            }
        }
    }
    message
}

fn check_every_change(request: &Value, honest: &Value, write: fn(&Value) -> String) {
    let verified = verify_strictly(request, &write(honest)).unwrap();
    assert_eq!(verified.tool_calls[0].id, CALL_ID);
    let mut all = Vec::new();
    changes(honest, "", &mut all);
    let mut accepted = 0;
    for change in &all {
        if let Ok(message) = verify_strictly(request, &write(&change.body)) {
            let Change {
                pointer,
                value,
                body,
            } = change;
            assert_eq!(message, verified, "{pointer}: {value:?}");
            assert_eq!(
                client_message(body),
                client_message(honest),
                "{pointer}: {value:?}"
            );
            assert!(is_listed(change, honest), "{pointer}: {value:?}");
            accepted += 1;
        }
    }
    assert!(
        accepted > 10 && all.len() > 2 * accepted,
        "{accepted} of {}",
        all.len()
    );
}

#[test]
#[ignore = "slow"]
fn a_server_can_change_only_the_listed_parts_of_a_response() {
    let (request, response) = at_newest_level();
    check_every_change(&request, &response, Value::to_string);
}

#[test]
#[ignore = "slow"]
fn a_server_can_change_only_the_listed_parts_of_a_stream() {
    let (request, mut response) = at_newest_level();
    // The other test changes the receipt.
    response["obelysk"]
        .as_object_mut()
        .unwrap()
        .remove("receipt");
    let request = with(&request, json!({ "stream": true }));
    let write = |chunks: &Value| stream(chunks.as_array().unwrap());
    check_every_change(&request, &streamed(&response).into(), write);
}

#[test]
fn the_id_of_the_response_does_not_reach_its_calls() {
    let (request, response) = at_newest_level();
    let honest = response.to_string();
    let other = honest.replace(&response["id"].as_str().unwrap()[9..], &"0".repeat(32));
    let messages = [&honest, &other].map(|body| verify_strictly(&request, body).unwrap());
    assert_eq!(messages[0], messages[1]);
    let earlier_id = &read("response")["choices"][0]["message"]["tool_calls"][0]["id"];
    let chosen = honest.replace(CALL_ID, earlier_id.as_str().unwrap());
    let error = verify_strictly(&request, &chosen).unwrap_err();
    assert!(
        matches!(error, ResponseError::Rejected(Mismatch::Field { .. })),
        "{error}"
    );
}

#[test]
fn many_harmless_bytes_give_a_warning_too() {
    let (request, mut response) = at_newest_level();
    let words: Vec<String> = (0..300).map(|number| format!("word{number}")).collect();
    for free in [json!(words), json!("a".repeat(257)), json!(vec![0; 3000])] {
        response["obelysk"]["note"] = free;
        let error = verify_strictly(&request, &response.to_string()).unwrap_err();
        assert!(error.to_string().contains("added_field"), "{error}");
    }
}

#[test]
fn a_stream_that_stops_inside_arguments_gives_their_beginning() {
    let (request, response) = at_newest_level();
    let request = with(&request, json!({ "stream": true }));
    let mut options = with_warnings();
    options.unfinished = true;
    let body = stream(&streamed(&response)[..5]);
    let verified = verify_with(&request, &body, options).unwrap();
    assert_eq!(
        verified.choices[0].message.tool_calls[0].arguments,
        "{\"euros\""
    );
    assert!(verify_with(&request, &body.replace("{\\\"euros", "{\\\"cents"), options).is_err());
}

#[test]
fn a_server_cannot_choose_between_the_expected_sampling_and_none() {
    let (request, response) = at_newest_level();
    let mut options = with_warnings();
    options.default_sampling = Some("temperature=0.6".parse().unwrap());
    for (temperature, warns) in [(Value::Null, true), (json!(0), false)] {
        let request = with(&request, json!({ "temperature": temperature }));
        let verified = verify_with(&request, &response.to_string(), options).unwrap();
        assert_eq!(
            verified
                .warning_codes
                .contains(&WarningCode::DEFAULT_SAMPLING),
            warns
        );
    }
}

#[test]
fn a_call_cannot_have_the_id_of_an_earlier_one() {
    let response = read("response");
    let verify = |id: &Value| {
        // The prompt ends before the calls of a continued message, so it is the stored one.
        let call = json!({ "id": id, "function": { "name": "pay", "arguments": "{}" } });
        let mut request = with(&read("request"), json!({ "continue_final_message": true }));
        let messages = request["messages"].as_array_mut().unwrap();
        messages.push(json!({ "role": "assistant", "tool_calls": [call] }));
        verify_with(&request, &response.to_string(), with_warnings())
    };
    verify(&json!("other")).unwrap();
    let error = verify(&response["choices"][0]["message"]["tool_calls"][0]["id"]).unwrap_err();
    assert!(
        error.to_string().contains("a second call the id"),
        "{error}"
    );
}

#[test]
fn pieces_that_clients_join_differently_are_rejected() {
    let (request, response) = at_newest_level();
    let request = with(&request, json!({ "stream": true }));
    let reasoning = &response["choices"][0]["message"]["reasoning"];
    // A client that prefers `reasoning_content` in each chunk would read the reasoning twice.
    let mut twice = streamed(&response);
    let halves = ["reasoning", "reasoning_content"].map(|name| json!({ name: reasoning }));
    twice.splice(1..2, halves.map(|delta| chunk(&response, delta)));
    let mut with_null = streamed(&response);
    with_null[4]["choices"][0]["delta"]["tool_calls"][0]["type"] = Value::Null;
    for chunks in [&twice, &with_null] {
        let error = verify_strictly(&request, &stream(chunks)).unwrap_err();
        assert!(error.to_string().contains("its chunks conflict"), "{error}");
    }
    // Python's client adds such nulls to the chunks that it hands over.
    let saved = json!(with_null).to_string();
    verify_with(&request, &saved, with_warnings()).unwrap();
}

#[test]
fn the_server_cannot_add_a_parsed_copy_or_an_empty_text() {
    let (request, response) = at_newest_level();
    for (owner, fields) in [
        (
            "/tool_calls/0/function",
            json!({ "parsed_arguments": { "euros": 5.0, "limit": null } }),
        ),
        ("", json!({ "annotations": [] })),
        ("/tool_calls/0", json!({ "content": "" })),
    ] {
        let mut response = response.clone();
        let owner = response["choices"][0]["message"]
            .pointer_mut(owner)
            .unwrap();
        *owner = with(owner, fields);
        assert!(verify_strictly(&request, &response.to_string()).is_err());
        verify_with(&request, &response.to_string(), with_warnings()).unwrap();
    }
}

/// Returns the request in a translated API, and the events of its stream.
fn translated_stream(api: Api) -> (Value, Vec<Value>) {
    let (chat, mut response) = at_newest_level();
    response["obelysk"]
        .as_object_mut()
        .unwrap()
        .remove("receipt");
    let function = &chat["tools"][0]["function"];
    let mut request = with(&chat, json!({ "stream": true }));
    if api == Api::Messages {
        request["tools"] = json!([{ "name": "pay", "input_schema": function["parameters"] }]);
        request["max_tokens"] = json!(99);
    } else {
        request["tools"] = json!([with(function, json!({ "type": "function" }))]);
        request["input"] = request["messages"].take();
    }
    let mut chunks = streamed(&response);
    chunks.push(with(&response, json!({ "choices": [] })));
    let (_, translation) = translate(api, request.to_string().as_bytes(), &|_| None).unwrap();
    let mut writer = translation.writer();
    (
        request,
        chunks.iter().flat_map(|it| writer.events(it)).collect(),
    )
}

#[test]
#[ignore = "slow"]
fn a_server_can_change_only_the_listed_parts_of_a_translated_stream() {
    for api in [Api::Responses, Api::Messages] {
        let (request, events) = translated_stream(api);
        let verified = verify_strictly(&request, &named_stream(&events)).unwrap();
        let honest = Value::from(events);
        let mut all = Vec::new();
        changes(&honest, "", &mut all);
        assert!(all.len() > 200);
        // Each change takes a proof's time, so only the long tests try all.
        let is_long = std::env::var_os("OBELYSK_LONG").is_some();
        for (
            index,
            Change {
                pointer,
                value,
                body,
            },
        ) in all.iter().enumerate()
        {
            let old = honest.pointer(pointer);
            if !(is_long || index % 16 == 0 || old.is_some_and(|old| old == "")) {
                continue;
            }
            let events = body.as_array().unwrap();
            if events.iter().all(|event| event["type"].is_string())
                && let Ok(message) = verify_strictly(&request, &named_stream(events))
            {
                assert_eq!(message, verified, "{pointer}: {value:?}");
                let drops_null = value.is_none() && old.is_some_and(Value::is_null);
                let is_free = pointer.contains("/obelysk") || pointer.ends_with("/cached_tokens");
                let is_harmless = !format!("{pointer}{value:?}").contains('+');
                assert!(
                    drops_null || (is_free && is_harmless),
                    "{pointer}: {value:?}"
                );
            }
        }
    }
}
