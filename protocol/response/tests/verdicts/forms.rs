//! Tests true answers in a form in which a client would lose them, or their end.

use crate::golden::{
    assert_warnings, chunks, named_stream, read, responses_stream, signed_for, stream, with,
};
use obelysk_response::receipt::Api;
use serde_json::{Value, json};

const CONVERTED: Option<&[&str]> = Some(&["converted_response"]);
const CLEAN: Option<&[&str]> = Some(&[]);

fn chat(is_streamed: bool) -> (Value, Value) {
    let request = with(&read("request"), json!({ "stream": is_streamed }));
    let response = signed_for(Api::Chat, &request);
    (request, response)
}

#[test]
fn a_raw_body_is_a_stream_exactly_if_one_was_requested() {
    for is_streamed in [false, true] {
        let (request, response) = chat(is_streamed);
        let check = |body: String, saved, raw| {
            assert_warnings(&request, &body, false, saved);
            assert_warnings(&request, &body, true, raw);
        };
        if is_streamed {
            check(response.to_string(), CONVERTED, None);
        } else {
            check(response.to_string(), CLEAN, CLEAN);
        }
        check(
            stream(&chunks(&response)),
            CLEAN,
            CLEAN.filter(|_| is_streamed),
        );
        check(json!(chunks(&response)).to_string(), CLEAN, None);
    }
    let (request, events) = responses_stream();
    assert_warnings(&request, &named_stream(&events), true, CLEAN);
    let whole = events.last().unwrap()["response"].to_string();
    assert_warnings(&request, &whole, false, CONVERTED);
}

#[test]
fn no_client_loses_the_end_of_a_stream() {
    let (request, response) = chat(true);
    let mut events = chunks(&response);
    let honest = stream(&events);
    events[4]["choices"][0]
        .as_object_mut()
        .unwrap()
        .remove("delta");
    for body in [
        honest.replace("\ndata: [DONE]\n\n", ""),
        honest.replace("chat.completion.chunk", "other"),
        stream(&events),
    ] {
        assert_warnings(&request, &body, false, None);
    }
    // A shell removes the last line ends of a stream that it saves.
    let (request, events) = responses_stream();
    let body = named_stream(&events);
    assert_warnings(&request, body.trim_end(), false, CONVERTED);
    assert_warnings(&request, body.trim_end(), true, None);
}
