//! Tests that a schema's numbers reach the masks unchanged through each API.

use crate::constraints::END;
use crate::model::{JSON_CALL, Model, chat, template};
use obelysk_response::reply::{
    Abilities, Fields, Kind, RequestRules, read_request, to_chat_request,
};
use obelysk_response::schema::Vocabulary;
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};

#[test]
fn long_constants_keep_their_digits() {
    let model = Model::new(&template(JSON_CALL), &["<end>"]);
    let size = model.tokenizer.get_vocab_size(true) as u32;
    let vocabulary = Vocabulary::new(&model.tokenizer, size, &[END]).unwrap();
    for number in [90.152_603_015_387_21, 1.602_176_634e-19, 1e-23] {
        let schema = json!({ "type": "object", "properties": { "a": { "const": number } } });
        let tool = json!({ "type": "function", "name": "f", "strict": true, "parameters": schema });
        let format = json!({ "type": "json_object", "schema": schema });
        let content = json!({ "a": number }).to_string();
        let call = format!(r#"<tool_call>{{"name":"f","arguments":{content}}}</tool_call>"#);
        let responses = |name: &str, value: Value| {
            let body = json!({ "model": "m", "input": "a", name: value }).to_string();
            let mut fields = Fields::read(body.as_bytes()).unwrap();
            to_chat_request(&mut fields, &|_| None).unwrap();
            fields.into_body()
        };
        let body = |fields| chat(fields).to_string().into_bytes();
        let nested = json!({ "type": "function", "function": tool, "exact_parameters": "{}" });
        for (body, answer) in [
            (body(json!({ "response_format": format })), &content),
            (body(json!({ "tools": [nested] })), &call),
            (responses("text", json!({ "format": format })), &content),
            (responses("tools", json!([tool])), &call),
        ] {
            let rules = RequestRules::default();
            let mut request = read_request(Kind::Chat, &body, rules, |_| Abilities::ALL).unwrap();
            let mut prompts = [request.prompts[0]
                .0
                .encode(&model.tokenizer, Some(&model.template), model.dialect)
                .unwrap()];
            request.constrain(&mut prompts, &vocabulary).unwrap();
            let constraint = request.decoding.constraint.unwrap();
            let allows = |answer: &str| {
                let ids = model.tokenizer.to_ids(answer, false).unwrap();
                constraint.masks(&vocabulary, &ids).is_ok()
            };
            assert!(allows(answer), "{answer}");
            assert!(!allows(&answer.replace(&content, r#"{"a":1}"#)), "{answer}");
        }
    }
}
