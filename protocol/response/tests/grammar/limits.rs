//! Tests that costly schemas are refused, and that long or ambiguous answers stay within the limits.

use crate::{accepts, compile, cursor};
use obelysk_response::grammar::{Expression, Grammar, GrammarError};
use serde_json::{Value, json};

#[test]
#[ignore = "slow"]
fn schemas_that_expand_too_far_are_refused() {
    let choice = |index| json!({ "anyOf": [{ "required": [format!("a{index}")] }, { "required": [format!("b{index}")] }] });
    for schema in [
        json!({ "pattern": "a[ab]{40}$" }),
        json!({ "pattern": "((){60000}){60000}" }),
        json!({ "pattern": "a".repeat(1 << 20) }),
        json!({ "pattern": "a", "minLength": 4_000_000_000u32 }),
        json!({ "allOf": (0..40).map(choice).collect::<Value>() }),
    ] {
        assert_eq!(compile(&schema).unwrap_err(), GrammarError::TooLarge);
    }
}

#[test]
fn cycles_and_deep_nesting_are_refused() {
    let deep = (0..60).fold(json!({}), |inner, _| json!({ "not": inner }));
    for schema in [
        json!({ "$ref": "#" }),
        json!({ "oneOf": [{ "$ref": "#" }] }),
        deep,
    ] {
        assert_eq!(compile(&schema).unwrap_err(), GrammarError::TooDeep);
    }
    let deep = (0..100).fold(Expression::Space, |inner, _| {
        Expression::Repeat(inner.into())
    });
    assert_eq!(Grammar::compile(&deep).unwrap_err(), GrammarError::TooDeep);
    let endless = json!({ "type": "array", "items": { "$ref": "#" }, "minItems": 1 });
    assert_eq!(compile(&endless).unwrap_err(), GrammarError::Unsatisfiable);
    let groups = |depth| json!({ "pattern": "(a|b".repeat(depth) + &")*".repeat(depth) });
    assert!(compile(&groups(32)).is_ok());
    assert!(matches!(
        compile(&groups(33)),
        Err(GrammarError::Keyword { .. })
    ));
}

#[test]
fn nested_alternatives_do_not_multiply() {
    let arrays = |max| json!({ "type": "array", "items": { "$ref": "#" }, "maxItems": max });
    let grammar = compile(&json!({ "anyOf": [arrays(1), arrays(2), arrays(3)] })).unwrap();
    assert!(accepts(&grammar, "[".repeat(200) + &"]".repeat(200)));
}

#[test]
fn a_long_answer_outlives_the_cache_of_states() {
    let grammar = compile(&json!({ "type": "string", "maxLength": 30_000 })).unwrap();
    let mut cursor = cursor(&grammar);
    cursor.read(b"\"").unwrap();
    for _ in 0..300 {
        assert!(cursor.mask().unwrap().allows(b'a'.into()));
        cursor.read(&[b'a'; 100]).unwrap();
    }
    assert_eq!(cursor.mask(), Ok([b'"'.into()].into_iter().collect()));
}

#[test]
fn too_much_work_for_one_call_is_an_error() {
    let grammar = compile(&json!({ "type": "string", "maxLength": 1_000_000 })).unwrap();
    let text = format!("\"{}", "a".repeat(100_000));
    let result = cursor(&grammar).read(text.as_bytes());
    assert_eq!(result, Err(GrammarError::TooAmbiguous));
}
