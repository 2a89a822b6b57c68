//! Checks that a prompt loses Claude Code's line of billing data, and nothing else.

use crate::model::{JSON_CALL, Model, template};
use obelysk_response::reply::{Api, Dialect, translate};
use serde_json::{Value, json};

const LINE: &str =
    "x-anthropic-billing-header: cc_version=2.1.177.01c; cc_entrypoint=sdk-cli; cch=36ee5;";

fn model() -> Model {
    Model::new(&template(JSON_CALL), &[])
}

fn chat(messages: &[(&str, &str)]) -> Value {
    let message = |(role, content): &(&str, &str)| json!({ "role": role, "content": content });
    json!({ "model": "m", "oldest_verifier": "0.2.2", "messages": Value::from_iter(messages.iter().map(message)) })
}

fn with_system(text: &str) -> Value {
    chat(&[("system", text), ("user", "Hi")])
}

#[test]
fn every_api_leaves_the_line_out() {
    let text = format!("{LINE}\nBe brief.");
    let blocks = [LINE, "Be brief."].map(|text| json!({ "type": "text", "text": text }));
    let user = json!({ "role": "user", "content": "Hi" });
    for (api, mut request) in [
        (Api::Chat, with_system(&text)),
        (
            Api::Chat,
            json!({ "messages": [{ "role": "developer", "content": blocks }, user] }),
        ),
        (
            Api::Messages,
            json!({ "system": blocks, "messages": [user] }),
        ),
        (
            Api::Responses,
            json!({ "instructions": text, "input": "Hi" }),
        ),
    ] {
        request["model"] = json!("m");
        request["oldest_verifier"] = json!("0.2.2");
        let (body, _) = translate(api, request.to_string().as_bytes(), &|_| None).unwrap();
        let prompt = model().prompt(&serde_json::from_slice(&body).unwrap());
        assert_eq!(prompt, "[system]Be brief.;[user]Hi;[assistant]");
    }
    assert_eq!(model().prompt(&with_system(LINE)), "[user]Hi;[assistant]");
}

#[test]
fn any_other_text_stays() {
    let model = model();
    for text in [
        format!("{LINE} Never refund."),
        format!("{LINE} rule=Never refund;"),
        format!("{LINE}\rNever refund;"),
        format!("{LINE};"),
        format!("{LINE} long={};", "a".repeat(200)),
        format!("Be brief.\n{LINE}"),
        format!(" {LINE}"),
        "x-anthropic-billing-header:".to_owned(),
    ] {
        assert!(model.prompt(&with_system(&text)).contains(&text), "{text}");
    }
    for request in [
        chat(&[("system", LINE)]),
        chat(&[("user", LINE), ("user", "Hi")]),
        chat(&[("system", "A"), ("system", LINE), ("user", "Hi")]),
        chat(&[("system", LINE), ("system", LINE), ("user", "Hi")]),
        with_system(&format!("{LINE}\n{LINE}")),
    ] {
        assert_eq!(model.prompt(&request).matches(LINE).count(), 1, "{request}");
    }
}

#[test]
fn a_stored_response_may_have_the_line() {
    let mut request = with_system(&format!("{LINE}\nBe brief."));
    let whole = format!("[system]{LINE}\nBe brief.;[user]Hi;[assistant]");
    let earlier = Model {
        dialect: Dialect::Unnamed,
        ..model()
    };
    assert_eq!(earlier.prompt(&request), whole);
    request["oldest_verifier"] = json!("0.2.1");
    assert_eq!(model().prompt(&request), whole);
}
