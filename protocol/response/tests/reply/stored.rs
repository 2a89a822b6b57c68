//! Tests the texts and masks of grammar 1. Stored proofs depend on them, so they must never change.

use crate::model::{JSON_CALL, Model, byte_tokenizer, chat, parts, template};
use obelysk_response::schema::{Constraint, Matcher, SchemaError, Vocabulary};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};
use std::sync::{Arc, LazyLock};

const END: u32 = 256;
static BYTES: LazyLock<Arc<Vocabulary>> =
    LazyLock::new(|| Vocabulary::new(&byte_tokenizer(&["<end>"]), 257, &[END]).unwrap());

fn ids(text: &str) -> Vec<u32> {
    text.bytes().map(u32::from).collect()
}

fn accepts(constraint: &Constraint, text: &str) -> bool {
    constraint
        .masks(&BYTES, &[ids(text), vec![END]].concat())
        .is_ok()
}

/// Returns a constraint as release 0.2.0 logs it.
fn stored(schema: &Value) -> Constraint {
    serde_json::from_value(json!({ "grammar": 1, "schema": schema.to_string() })).unwrap()
}

#[test]
fn each_keyword_has_the_specified_texts() {
    let tree = json!({ "$defs": { "a/b": { "type": "array", "items": { "$ref": "#" } } }, "anyOf": [{ "const": 1.0 }, { "$ref": "#/$defs/a~1b" }] });
    for (schema, texts, others) in [
        (
            json!({ "type": "object" }),
            r#"{}|{"a": [1,null, {"":-0.5}],"b":true}"#,
            r#"[]| {}|{} |{ }|{"a":  1}|{"a":1,}"#,
        ),
        (
            json!({ "properties": { "a": {}, "b": {}, "z": {} }, "required": ["z"] }),
            r#"{"z":1}|{"z":1,"b":1}|{"z":1,"a":1,"b":1}"#,
            r#"1|{}|{"a":1,"z":1}|{"z":1,"b":1,"a":1}|{"z":1,"c":1}"#,
        ),
        (
            json!({ "properties": { "a": {}, "b": {} } }),
            r#"{}|{"b":1}"#,
            r#"{,"b":1}"#,
        ),
        (json!({ "properties": {} }), "{}", r#"{"a":1}"#),
        (
            json!({ "type": "object", "additionalProperties": { "type": "null" } }),
            r#"{"a":null}"#,
            r#"{"a":1}"#,
        ),
        (
            json!({ "type": "array", "minItems": 1, "maxItems": 2 }),
            "[1]|[1, 2]",
            "[]|[1,2,3]",
        ),
        (
            json!({ "type": "array", "minItems": 2 }),
            "[1,2]|[1,2,3]",
            "[1]",
        ),
        (
            json!({ "type": "string", "minLength": 1, "maxLength": 2 }),
            r#""é😀"|"\n\u00e9""#,
            "\"\"|\"abc\"|\"\n\"|\"\\x\"|\"\\ud800\"",
        ),
        (
            json!({ "type": ["string", "null"], "enum": ["a\"", 1, null] }),
            r#""a\""|null"#,
            "1",
        ),
        (
            json!({ "type": "integer" }),
            "0|-9223372036854775807",
            "-0|01|1.0|9223372036854775808",
        ),
        (
            json!({ "type": "number" }),
            "1.00|0.000000001|0.123456780",
            "1.|1e3|0.0000000001|0.1234567891",
        ),
        (
            json!({ "properties": { "c": { "$id": "#c", "type": "array", "items": { "$ref": "#" } } } }),
            r#"{"c":[{}]}"#,
            r#"{"c":[[]]}"#,
        ),
        (tree, "1|[[1],[]]", "[[2]]"),
    ] {
        let constraint = Constraint::new(schema.clone(), "").unwrap();
        let constraint = constraint.released().unwrap();
        for (texts, is_accepted) in [(texts, true), (others, false)] {
            for text in texts.split('|') {
                assert_eq!(accepts(&constraint, text), is_accepted, "{schema}: {text}");
            }
        }
    }
}

#[test]
fn bounds_agree_with_arithmetic() {
    for (min, max) in [(0, 1), (-1, 0), (-12, 105), (7, 23), (-120, -19)] {
        for (lower, upper) in [
            ("minimum", "exclusiveMaximum"),
            ("exclusiveMinimum", "maximum"),
        ] {
            let constraint = stored(&json!({ "type": "number", lower: min, upper: max }));
            let excluded = if lower == "minimum" { max } else { min };
            for halves in [min, max, 0, 10, -100]
                .into_iter()
                .flat_map(|at| 2 * at - 2..=2 * at + 2)
            {
                let is_within = (2 * min..=2 * max).contains(&halves) && halves != 2 * excluded;
                let text = (f64::from(halves) / 2.0).to_string();
                assert_eq!(
                    accepts(&constraint, &text),
                    is_within,
                    "{constraint:?}: {text}"
                );
            }
        }
    }
}

#[test]
fn masks_have_long_tokens_but_no_special_ones_and_no_dead_ends() {
    let mut tokenizer = byte_tokenizer(&["<end>", "<pad>"]);
    tokenizer
        .add_tokens(&["{\"", "x\"}", "\"}}"].map(|text| tokenizers::AddedToken::from(text, false)));
    let vocabulary = Vocabulary::new(&tokenizer, 270, &[END]).unwrap();
    let schema = json!({ "properties": { "a": { "type": "string" }, "b": false } });
    let constraint = Constraint::new(schema, "").unwrap().released().unwrap();
    let completion = [vec![258], ids("a\":\""), vec![259, END]].concat();
    let masks = constraint.masks(&vocabulary, &completion).unwrap();
    let allowed = |index: usize, from: u32| {
        let ids = (from..270).filter(|&id| masks[index].allows(id));
        ids.map(|id| tokenizer.to_text(&[id], true).unwrap())
            .collect::<Vec<_>>()
    };
    assert_eq!(allowed(0, 0), ["{", "{\""]);
    assert_eq!(allowed(1, 0), ["a"]);
    assert_eq!(allowed(5, 256), ["{\"", "x\"}"]);
    assert_eq!(allowed(6, 0), ["<end>"]);
    let after_end = constraint.masks(&vocabulary, &[completion, vec![END]].concat());
    assert_eq!(after_end, Err(SchemaError::Violated));
    assert!(Vocabulary::new(&tokenizer, 270, &[b','.into()]).is_err());
    let logged =
        r#"{"grammar":1,"schema":"{\"properties\":{\"a\":{\"type\":\"string\"},\"b\":false}}"}"#;
    assert_eq!(serde_json::to_string(&constraint).unwrap(), logged);
    let later: Constraint = serde_json::from_str(&logged.replace('1', "3")).unwrap();
    assert_eq!(later.masks(&vocabulary, &[]), Err(SchemaError::Grammar(3)));
}

#[test]
fn refusals_name_the_keyword_or_limit() {
    let long = json!({ "type": "string", "maxLength": 60_000 });
    for (schema, reason) in [
        (json!({ "items": { "pattern": "a" } }), "`pattern`"),
        (json!({ "enum": ["ab"], "maxLength": 1 }), "`maxLength`"),
        (json!({ "allOf": [{}, {}] }), "`allOf`"),
        (json!({ "$ref": "other.json" }), "`$ref` must point"),
        (json!({ "const": [1e30] }), "too many digits"),
        (json!({ "minimum": 0.5 }), "`minimum`"),
        (json!({ "type": "text" }), "`type`"),
        (json!({ "anyOf": [{ "$ref": "#" }] }), "32 deep"),
        (
            json!({ "properties": { "a": { "$ref": "#" } }, "required": ["a"] }),
            "no value",
        ),
        (json!({ "title": "a".repeat(1 << 16) }), "65536 bytes"),
        (json!({ "anyOf": [long, long, long] }), "262144 states"),
    ] {
        let error = stored(&schema).masks(&BYTES, &[]).unwrap_err();
        assert!(error.to_string().contains(reason), "{reason}: {error}");
    }
}

#[test]
fn an_exponentially_ambiguous_schema_ends_its_answer() {
    let list = json!({ "type": "array", "items": { "$ref": "#" } });
    let constraint = stored(&json!({ "anyOf": vec![list; 16] }));
    let outcome = Matcher::new(&constraint, BYTES.clone())
        .unwrap()
        .mask_after(&ids("[[[[[[[["));
    assert_eq!(outcome, Err(SchemaError::TooAmbiguous));
}

#[test]
fn a_demanded_strict_call_follows_its_own_tools_schema() {
    let tool = |name: &str| {
        let schema = json!({ "type": "object", "$defs": { "x": { "const": name } }, "properties": { "x": { "$ref": "#/$defs/x" } } });
        json!({ "type": "function", "function": { "name": name, "strict": true, "parameters": schema } })
    };
    let named = json!({ "type": "function", "function": { "name": "b" } });
    for (call, choice, answer) in [
        (
            JSON_CALL,
            json!("required"),
            r#"b", "arguments": {"x": "b"}}"#,
        ),
        (
            "[TOOL_CALLS][{{ c | tojson }}]",
            named.clone(),
            r#" "arguments": {"x": "b"}}]"#,
        ),
        ("{{ c | tojson }}", named, r#" "parameters": {"x": "b"}}"#),
        (JSON_CALL, json!("auto"), ""),
        (
            "[TOOL_CALLS]{{ c.name }}[ARGS]{{ c.arguments | tojson }}",
            json!("required"),
            "",
        ),
    ] {
        let model = Model::new(&template(call), &[]);
        let body = chat(json!({ "tools": [tool("a"), tool("b")], "tool_choice": choice }));
        let prompt = model.encode(&body).unwrap();
        let mut request = model.request(&body).unwrap().released().unwrap();
        request.constrain_call(&prompt.format);
        assert_eq!(
            request.ignored == ["tools.strict"],
            answer.is_empty(),
            "{call}"
        );
        assert_eq!(
            request.decoding.constraint.is_none(),
            answer.is_empty(),
            "{call}"
        );
        if let Some(constraint) = &request.decoding.constraint {
            assert!(accepts(constraint, answer), "{call}");
            assert!(
                !accepts(constraint, &answer.replace("\"b\"}", "\"a\"}")),
                "{call}"
            );
            assert_eq!(
                parts(&model.reply(&prompt, answer)),
                json!(["", "", ["b", { "x": "b" }]])
            );
        }
    }
}
