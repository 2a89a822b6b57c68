//! Tests the fields with which the clients of vLLM and llama.cpp constrain an answer.

use crate::constraints::{NOTATIONS, Prepared, json_format};
use crate::model::{Model, chat};
use obelysk_response::reply::{
    Abilities, Fields, Kind, RequestError, RequestRules, read_request, to_chat_request,
};
use obelysk_response::schema::Constraint;
use serde_json::{Value, json};

fn prepare_body<'a>(model: &'a Model, body: &[u8]) -> Result<Prepared<'a>, RequestError> {
    let rules = RequestRules {
        strict_parameters: true,
        ..RequestRules::default()
    };
    let request = read_request(Kind::Chat, body, rules, |_| Abilities::ALL)?;
    let (prompt, _) = &request.prompts[0];
    let prompt = prompt.encode(&model.tokenizer, Some(&model.template), model.dialect)?;
    Prepared::of(model, request, prompt)
}

/// Prepares a chat at the first level that obeys these fields.
pub fn prepare(model: &Model, mut fields: Value) -> Result<Prepared<'_>, RequestError> {
    fields["oldest_verifier"] = json!("0.2.2");
    prepare_body(model, chat(fields).to_string().as_bytes())
}

fn outputs(members: Value) -> Value {
    json!({ "structured_outputs": members })
}

#[test]
fn every_spelling_of_a_schema_gives_the_prompt_and_constraint_of_response_format() {
    let model = NOTATIONS[0].model();
    let schema = json!({ "type": "object" });
    let with_open_block = |mut fields: Value| {
        fields["chat_template_kwargs"] = json!({ "opening": "<think>" });
        prepare(&model, fields).unwrap()
    };
    let expected = with_open_block(json!({ "response_format": json_format(&schema) }));
    for fields in [
        outputs(json!({ "json": schema })),
        outputs(json!({ "json": schema.to_string() })),
        outputs(json!({ "json_object": true })),
        outputs(json!({
            "json": schema, "regex": null, "json_object": false, "disable_fallback": true,
            "disable_any_whitespace": false, "_backend": null, "_backend_was_auto": false,
        })),
        json!({ "guided_json": schema, "response_format": { "type": "text" } }),
        json!({ "guided_json": schema.to_string(), "guided_regex": null }),
        json!({ "json_schema": schema, "grammar": "" }),
    ] {
        let prepared = with_open_block(fields.clone());
        assert_eq!(prepared.constraint(), expected.constraint(), "{fields}");
        assert_eq!(prepared.prompt.ids, expected.prompt.ids, "{fields}");
        assert_eq!(prepared.request.ignored, expected.request.ignored);
    }
}

#[test]
fn choices_and_regular_expressions_have_two_spellings() {
    let model = NOTATIONS[0].model();
    let choices = Constraint::choices(&["a".into(), "b".into()]).unwrap();
    let regex = Constraint::regex("a+").unwrap();
    for (fields, expected) in [
        (outputs(json!({ "choice": ["b", "a", "b"] })), &choices),
        (json!({ "guided_choice": ["a", "b"] }), &choices),
        (
            outputs(json!({ "regex": "a+", "disable_any_whitespace": true })),
            &regex,
        ),
        (json!({ "guided_regex": "a+" }), &regex),
    ] {
        let prepared = prepare(&model, fields.clone()).unwrap();
        assert!(prepared.constraint().has_same_content(expected), "{fields}");
        assert_eq!(prepared.constraint().released(), None);
    }
}

#[test]
fn whatever_cannot_be_obeyed_is_refused_with_its_name() {
    let model = NOTATIONS[0].model();
    let json_with = |key: &str, value: Value| outputs(json!({ "json": {}, key: value }));
    for (fields, words) in [
        (
            outputs(json!({ "grammar": "root ::= \"a\"" })),
            "`structured_outputs.grammar` is not supported: describe",
        ),
        (
            json!({ "guided_grammar": "a" }),
            "`guided_grammar` is not supported: describe",
        ),
        (
            json!({ "grammar": "a" }),
            "`grammar` is not supported: describe",
        ),
        (
            outputs(json!({ "structural_tag": "{}" })),
            "structural_tag` is not supported: use `tools`",
        ),
        (
            json!({ "guided_regex": "a", "structural_tag": "{}" }),
            "`structural_tag` is not supported",
        ),
        (
            json_with("disable_any_whitespace", json!(true)),
            "disable_any_whitespace` is not",
        ),
        (
            json_with("whitespace_pattern", json!(" *")),
            "whitespace_pattern` is not",
        ),
        (
            json_with("disable_additional_properties", json!(true)),
            "set `additionalProperties`",
        ),
        (
            json_with("choices", json!(["a"])),
            "`structured_outputs.choices` is not",
        ),
        (
            json!({ "guided_json": {}, "guided_whitespace_pattern": "" }),
            "`guided_whitespace_pattern` is not",
        ),
        (json_with("regex", json!("a")), "one constraint"),
        (
            json!({ "guided_regex": "a", "guided_choice": ["a"] }),
            "one constraint",
        ),
        (
            json!({ "json_schema": {}, "response_format": { "type": "json_object" } }),
            "with `response_format`",
        ),
        (outputs(json!({ "json_object": false })), "must have one of"),
        (outputs(json!("a")), "must be an object"),
        (
            outputs(json!({ "json_object": 1 })),
            "must be true or false",
        ),
        (outputs(json!({ "json": "{" })), "is not JSON"),
        (
            outputs(json!({ "json": "1" })),
            "must be an object, true or false",
        ),
        (json!({ "guided_json": [] }), "must be a JSON Schema"),
        (json!({ "guided_choice": [1] }), "must be a list of texts"),
        (json!({ "guided_choice": [] }), "allows no text"),
        (json!({ "guided_regex": 1 }), "must be a text"),
        (json!({ "guided_regex": "(?i)a" }), "has a flag"),
    ] {
        let error = prepare(&model, fields.clone()).map(drop).unwrap_err();
        assert!(error.message.contains(words), "{fields}: {error}");
    }
}

#[test]
fn long_constants_keep_their_digits_in_every_spelling() {
    let model = NOTATIONS[0].model();
    for number in [90.152_603_015_387_21, 1.602_176_634e-19, 1e-23] {
        let schema = json!({ "const": number });
        for mut fields in [
            outputs(json!({ "json": schema })),
            outputs(json!({ "json": schema.to_string() })),
            json!({ "guided_json": schema }),
            json!({ "json_schema": schema }),
        ] {
            let direct = prepare(&model, fields.clone()).unwrap();
            fields["oldest_verifier"] = json!("0.2.2");
            fields["model"] = json!("m");
            fields["input"] = json!("a");
            let mut fields = Fields::read(fields.to_string().as_bytes()).unwrap();
            to_chat_request(&mut fields, &|_| None).unwrap();
            let translated = prepare_body(&model, &fields.into_body()).unwrap();
            for prepared in [direct, translated] {
                assert_eq!(prepared.constraint().schema(), schema.to_string());
                assert!(prepared.masks(&json!(number).to_string()).is_ok());
            }
        }
    }
}
