//! Tests bodies that common parsers read differently, and honest ones that look similar.

use crate::golden::with_warnings;
use crate::golden::{
    FALSE_TEXT, check_receipt, chunk, chunks, in_responses_api, read, signed, stream, verify,
    verify_with, with,
};
use obelysk_response::received::event_data;
use obelysk_response::verify::{Mismatch, ResponseError};
use serde_json::{Value, json};

#[track_caller]
fn assert_refused(body: &str) {
    assert!(verify(body).is_err(), "verified: {body}");
    assert!(check_receipt(body).is_err(), "has a receipt: {body}");
}

#[track_caller]
fn assert_accepted(body: &str) {
    let proved = verify(body).unwrap().choices.remove(0).message;
    assert_eq!(check_receipt(body).unwrap().choices[0].message, proved);
    let call = json!({ "id": "bd8951095", "name": "pay", "arguments": "{\"euros\": 5}" });
    let expected = json!({
        "content": "Café now.", "reasoning": read("response")["choices"][0]["message"]["reasoning"],
        "refusal": null, "tool_calls": [call], "finish_reason": "tool_calls",
        "embedding": null, "label": null, "scores": null,
    });
    assert_eq!(json!(proved), expected);
}

#[test]
fn honest_responses_give_their_message_however_a_client_saved_them() {
    let response = signed(|_| ());
    let events = stream(&chunks(&response));
    let mut dumped = with(
        &response,
        json!({ "service_tier": null, "coût": 3, "X-Trace": 1e-7 }),
    );
    dumped["created"] = json!(response["created"].as_f64());
    for name in ["audio", "function_call", "annotations"] {
        dumped["choices"][0]["message"][name] = Value::Null;
    }
    for body in [
        response.to_string(),
        format!("\u{feff}{dumped:#}\r\n").replace('é', "\\u00e9"),
        json!(chunks(&response)).to_string(),
        events
            .replace("\n\n", "\n\n:\n\n")
            .replace("[DONE]\n\n:", "[DONE]"),
        format!("\u{feff}{}", events.replace('\n', "\r\n")),
        events.trim_end().to_owned(),
    ] {
        assert_accepted(&body);
    }
}

#[test]
fn a_second_key_that_some_parser_takes_for_a_known_one_is_refused() {
    let response = signed(|_| ());
    let honest = response.to_string();
    let false_choices = response["choices"]
        .to_string()
        .replace("Café now.", FALSE_TEXT);
    for key in [
        "choices",
        "Choices",
        "choice\u{17f}",
        "cho\u{130}ces",
        "cho\u{131}ces",
        "\\u0063hoices",
        "choices\\u0000",
        "choices\\u0000x",
        "choi_ces",
        "choices ",
        "\u{feff}choices",
        "obelys\u{212a}",
        "output",
        "output_text",
        "Output",
        "message",
    ] {
        let field = format!("\"{key}\":{false_choices}");
        assert_refused(&format!("{{{field},{}", &honest[1..]));
        assert_refused(&format!("{},{field}}}", &honest[..honest.len() - 1]));
    }
    for (old, new) in [
        ("\"tool_calls\":", "\"\\u0074ool_calls\":"),
        ("\"name\":", "\"name\":\"erase\",\"name\":"),
        ("\"role\":", "\"Content\":null,\"role\":"),
        ("\"usage\":{", "\"usage\":{\"totalTokens\":9,"),
        ("\"index\":0", "\"index\":-0"),
        ("\"index\":0", "\"index\":1e-400"),
        ("\"total_tokens\":34", "\"total_tokens\":340e-1"),
        (
            "\"total_tokens\":34",
            "\"total_tokens\":33.999999999999999999",
        ),
        ("\"model\":", "\"note\":\"\\ud800\",\"model\":"),
    ] {
        assert!(honest.contains(old));
        assert_refused(&honest.replace(old, new));
    }
    for tail in [&honest[..], "x", "\0", "\u{feff}", "// note"] {
        assert_refused(&format!("{honest}{tail}"));
    }
}

#[test]
fn a_stream_has_only_the_lines_that_the_server_sends() {
    let response = signed(|_| ());
    let honest = chunks(&response);
    let hidden = format!(
        "data: {}",
        chunk(&response, json!({ "content": FALSE_TEXT }))
    );
    let (start, end) = (
        stream(&honest[..3]).replace("data: [DONE]\n\n", ""),
        stream(&honest[3..]),
    );
    let separators = [
        "\u{2028}", "\u{2029}", "\u{85}", "\x0b", "\x0c", "\x1c", "\r",
    ];
    let comments = separators.map(|separator| format!(":{separator}{hidden}\n\n"));
    let others = [
        ": keep-alive\n\n".to_owned(),
        "id: 1\n".to_owned(),
        "retry: 1\n\n".to_owned(),
        "event: error\n".to_owned(),
        "data: [DONE]\n\n".to_owned(),
        "data: []\n\n".to_owned(),
        "\r\n".to_owned(),
        "\u{feff}".to_owned(),
        format!("\u{feff}{hidden}\n\n"),
        format!(" {hidden}\n\n"),
    ];
    for inserted in comments.into_iter().chain(others) {
        assert_refused(&format!("{start}{inserted}{end}"));
    }
    assert_refused(&format!("{start}{end}{hidden}\n\n"));
    assert_refused(&format!("{start}{end}:\n\n"));

    // A client that splits lines there loses the chunk with the content.
    let mut split = honest.clone();
    split[2]["note"] = json!("\u{2028}");
    assert_refused(&stream(&split));
    assert_accepted(&stream(&split).replace('\u{2028}', "\\u2028"));

    // A client that keeps the mark loses the first chunk, and one that follows the standard loses an
    // unterminated last one.
    let mut merged = honest[1..].to_vec();
    merged[0]["choices"][0]["delta"]["role"] = json!("assistant");
    let call = merged.remove(2);
    merged[2]["choices"][0]["delta"] = call["choices"][0]["delta"].clone();
    assert_accepted(&stream(&merged));
    assert_refused(&format!("\u{feff}{}", stream(&merged)));
    assert_refused(&stream(&merged).replace("\ndata: [DONE]\n\n", ""));
}

#[test]
fn the_server_escapes_every_character_that_ends_a_line_in_python() {
    let separators = "\n\r\x0b\x0c\x1c\x1d\x1e\u{85}\u{2028}\u{2029}";
    let event = json!({ separators: format!("é\\{separators}") });
    let data = event_data(&event);
    assert!(!data.contains(|character| separators.contains(character)));
    assert_eq!(serde_json::from_str::<Value>(&data).unwrap(), event);
}

#[test]
fn cached_tokens_are_unverified_and_at_most_the_prompt() {
    let (responses_request, responses) = in_responses_api();
    for (request, mut response, details) in [
        (read("request"), read("response"), "prompt_tokens_details"),
        (responses_request, responses, "input_tokens_details"),
    ] {
        let path = format!("usage.{details}.cached_tokens");
        for (cached, is_valid) in [
            (json!(0), true),
            (json!(22), true),
            (json!(23), false),
            (json!(-1), false),
            (json!("1"), false),
        ] {
            response["usage"][details]["cached_tokens"] = cached;
            match verify_with(&request, &response.to_string(), with_warnings()) {
                Ok(verified) => assert!(is_valid && verified.unverified.contains(&path)),
                Err(ResponseError::Rejected(Mismatch::Field { path: found, .. })) => {
                    assert!(!is_valid && found == path, "{found}");
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}
