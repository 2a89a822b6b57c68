//! Tests each keyword on the examples of `keywords.txt`.

use crate::{accepts, compile, outcome};
use obelysk_response::grammar::{GrammarError, parse_exactly};
use serde_json::{Value, json};

/// Returns each schema with the lines that follow it.
fn examples() -> impl Iterator<Item = (Value, &'static str)> {
    let blocks = include_str!("keywords.txt").split("\n\n").skip(1);
    blocks.map(|block| {
        let (schema, lines) = block.split_once('\n').unwrap();
        (parse_exactly(schema).unwrap(), lines)
    })
}

/// Returns the schemas that are not refused.
pub fn schemas() -> impl Iterator<Item = Value> {
    examples().filter_map(|(schema, lines)| (!lines.starts_with('?')).then_some(schema))
}

#[test]
fn each_keyword_has_the_specified_texts_or_is_refused_at_its_place() {
    for (schema, lines) in examples() {
        let compiled = compile(&schema);
        for (sign, texts) in lines.lines().map(|line| line.split_at(2)) {
            for text in texts.split(" | ") {
                let is_right = match (sign, &compiled) {
                    ("+ ", Ok(grammar)) => accepts(grammar, text),
                    ("- ", Ok(grammar)) => !accepts(grammar, text),
                    ("! ", Ok(grammar)) => outcome(grammar, text).is_none(),
                    (
                        "? ",
                        Err(GrammarError::Keyword {
                            keyword, pointer, ..
                        }),
                    ) => pointer == text && text.rsplit('/').next() == Some(keyword),
                    _ => false,
                };
                assert!(is_right, "{schema}: {sign}{text}: {compiled:?}");
            }
        }
    }
}

/// Returns a value's texts with each order of up to three members, because keys that a schema does
/// not describe must follow the required ones.
fn key_orders(value: &Value) -> Vec<String> {
    let mut texts = vec![value.to_string()];
    let members = value.as_object().into_iter().flatten();
    let mut members: Vec<_> = members
        .map(|(key, item)| format!("{key:?}:{item}"))
        .collect();
    for _ in 0..2 {
        for _ in 0..members.len() {
            members.rotate_left(1);
            texts.push(format!("{{{}}}", members.join(",")));
        }
        members.reverse();
    }
    texts
}

#[test]
fn a_schema_and_its_negation_share_no_instance_and_miss_none() {
    let instances = json!([
        null, true, 0, 2, 12, 0.5, "", "x", "abcabc", "é", [], [1], [null], [2, 1], ["a"], [[]], {},
        { "a": 1 }, { "b": 1 }, { "a": 1, "b": 1, "c": 1 }, { "k": "a" }, { "a": [1], "b": null },
    ]);
    let mut compared = 0;
    // References would point elsewhere under `not`.
    for schema in schemas().filter(|schema| !schema.to_string().contains("$ref")) {
        let Ok(negation) = compile(&json!({ "not": schema })) else {
            continue;
        };
        let grammar = compile(&schema).unwrap();
        compared += 1;
        for instance in instances.as_array().unwrap() {
            let [is_valid, is_negated] = [&grammar, &negation].map(|grammar| {
                key_orders(instance)
                    .iter()
                    .any(|text| accepts(grammar, text))
            });
            assert_ne!(is_valid, is_negated, "{schema}: {instance}");
        }
    }
    assert!(compared >= 10, "{compared}");
}
