//! Checks that `obelysk serve` accepts the request fields of every release, and that those which
//! it obeyed have the same effect. Refusals are not frozen, and an ignored field may be obeyed later.

use super::assert_superset;
use super::session::{Request, Session, expect_str};
use serde_json::{Value, json};

/// Each paragraph is a route with its basic request, followed by lines of fields to add to it.
const CASES: &str = include_str!("requests.txt");
/// The parts of a response that show what a field did.
const EFFECTS: [&str; 13] = [
    "/choices/0/finish_reason",
    "/choices/0/logprobs/content/0/top_logprobs/1/token",
    "/choices/0/logprobs/tokens",
    "/choices/0/text",
    "/choices/0/token_ids",
    "/choices/1/token_ids",
    "/obelysk/temperature",
    "/obelysk/top_k",
    "/obelysk/top_p",
    "/output/0/content/0/text",
    "/usage/input_tokens",
    "/usage/output_tokens",
    "/usage/prompt_tokens",
];

fn parse_object(text: &str) -> serde_json::Map<String, Value> {
    serde_json::from_str(text).unwrap_or_else(|error| panic!("{text}: {error}"))
}

#[test]
fn request_fields_are_backward_compatible() {
    let mut session = Session::empty().and_decoder();
    let key = session.json("key create own");
    let (_server, ready) = session.start_server(
        "serve --model tiny --public-model tiny --listen 127.0.0.1:0 --prove requested",
    );
    for paragraph in CASES.split("\n\n") {
        let (heading, cases) = paragraph.split_once('\n').expect("cases");
        let (route, basic_request) = heading.split_once(' ').expect("a request");
        let url = format!("{}{route}", expect_str(&ready["address"]));
        for fields in cases.lines() {
            let mut body = parse_object(basic_request);
            body.extend(parse_object(fields));
            let request = Request {
                body: Some(body.into()),
                ..Request::get(url.clone(), expect_str(&key["key"]))
            };
            let response = request.json();
            session.surface.add(format!("{route} accepts {fields}"));
            if response["obelysk"]["ignored"] == json!([]) {
                session
                    .surface
                    .add_values(&format!("{route} obeys {fields}"), &response, &EFFECTS);
            }
        }
    }
    assert_superset("requests.txt", &session.surface);
}
