//! Tests the fields that servers, gateways and clients add to a response.

use crate::golden::{
    FALSE_TEXT, assert_warnings, chunk, chunks, named_stream, read, responses_stream, signed,
    stream, warnings, with, with_log_key,
};
use obelysk_response::receipt::{DeliveredAnswer, End, verify_receipt};
use obelysk_response::reply::Reply;
use serde_json::{Value, json};

const ADDED: Option<&[&str]> = Some(&["added_field"]);

#[test]
fn an_added_field_is_refused_if_it_wraps_an_answer_and_otherwise_gives_a_warning() {
    let (request, response) = (read("request"), signed(|_| ()));
    let false_chunk = chunk(&response, json!({ "content": FALSE_TEXT }));
    for (fields, codes) in [
        (json!({ "chunk": false_chunk }), None),
        (json!({ "x": [{ "y": false_chunk }] }), None),
        (json!({ "completion": FALSE_TEXT }), ADDED),
        (json!({ "metadata": { "a": "b" } }), ADDED),
        (json!({ "cost": { "output": 3 } }), ADDED),
        (json!({ "a": null, "b": "", "c": [], "d": {} }), Some(&[])),
    ] {
        let mut events = chunks(&response);
        let empty = with(&events[0], json!({ "choices": [] }));
        events.insert(3, with(&empty, fields.clone()));
        for body in [stream(&events), with(&response, fields).to_string()] {
            assert_warnings(&request, &body, false, codes);
        }
    }
    let mut later = response;
    later["obelysk"]["region"] = json!("north");
    assert_warnings(&request, &later.to_string(), true, Some(&[]));

    let (request, mut events) = responses_stream();
    events[4]["note"] = json!(FALSE_TEXT);
    assert_warnings(&request, &named_stream(&events), true, ADDED);
}

#[test]
fn a_parsed_copy_must_be_the_json_of_the_answer() {
    let request = read("request");
    let with_copy = |pointer: &str, name: &str, copy: Value| {
        let mut response = signed(|_| ());
        response["choices"][0]["message"]
            .pointer_mut(pointer)
            .unwrap()[name] = copy;
        response.to_string()
    };
    let arguments = |copy| with_copy("/tool_calls/0/function", "parsed_arguments", copy);
    for copy in [json!({ "euros": 5 }), json!({ "euros": 5.0, "note": null })] {
        assert_warnings(&request, &arguments(copy), false, Some(&[]));
    }
    for body in [
        arguments(json!({ "euros": 9000 })),
        arguments(json!({ "euros": 5, "to": "me" })),
        arguments(json!({})),
        with_copy("", "parsed", json!({ "euros": 5 })),
    ] {
        let [proved, signed] = warnings(&request, &body, false);
        assert_eq!((proved.as_deref(), signed), (ADDED, None));
        assert_warnings(&request, &body, true, None);
    }

    let mut reply = Reply::default();
    reply.content = "[1]".to_owned();
    let mut response = signed(|receipt| {
        receipt.answers[0].digest =
            DeliveredAnswer::of_reply(receipt.api, reply, End::Stop).digest();
    });
    response["choices"][0]["finish_reason"] = json!("stop");
    for number in [1, 2] {
        response["choices"][0]["message"] =
            json!({ "role": "assistant", "content": "[1]", "parsed": [number] });
        let [request, response] = [&request, &response].map(Value::to_string);
        let signed = verify_receipt(
            request.as_bytes(),
            response.as_bytes(),
            None,
            &with_log_key(),
        );
        assert_eq!(
            signed.is_ok_and(|signed| signed.warnings.is_empty()),
            number == 1
        );
    }
}

#[test]
fn the_events_of_the_responses_api_may_have_true_copies() {
    let (request, mut events) = responses_stream();
    for event in events.iter_mut().filter(|event| event["delta"].is_string()) {
        event["snapshot"] = event["delta"].clone();
    }
    events.last_mut().unwrap()["response"]["output"][2]["parsed_arguments"] = json!({ "euros": 5 });
    assert_warnings(&request, &json!(events).to_string(), false, Some(&[]));
    let mut changed = events.clone();
    changed[4]["snapshot"] = json!(FALSE_TEXT);
    assert_warnings(&request, &json!(changed).to_string(), false, ADDED);
    events.last_mut().unwrap()["response"]["output_parsed"] = json!({ "euros": 9000 });
    assert_warnings(&request, &named_stream(&events), false, None);
}
