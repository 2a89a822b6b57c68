//! Tests the field that limits each position of an answer to some token ids.

use crate::constraints::{NOTATIONS, json_format, tools};
use crate::model::chat;
use crate::vllm::prepare;
use obelysk_response::reply::{Abilities, Kind, RequestRules, VerifierLevel, read_request};
use obelysk_response::schema::Constraint;
use serde_json::{Value, json};

#[test]
fn choices_change_no_prompt_and_take_the_place_of_strict_tools() {
    let model = NOTATIONS[0].model();
    let free = prepare(&model, json!({ "tools": tools() })).unwrap();
    let fields = json!({ "tools": tools(), "token_choices": [[98, 97], [], [99]] });
    let prepared = prepare(&model, fields).unwrap();
    assert_eq!(prepared.prompt.ids, free.prompt.ids);
    let expected = Constraint::tokens(vec![vec![97, 98], vec![], vec![99]]).unwrap();
    assert!(prepared.constraint().has_same_content(&expected));
    assert_eq!(prepared.request.ignored, ["tools.strict"]);
}

#[test]
fn choices_are_obeyed_or_refused_but_never_ignored() {
    let read = |fields: Value, abilities| {
        let body = chat(fields).to_string();
        read_request(Kind::Chat, body.as_bytes(), RequestRules::default(), |_| {
            abilities
        })
    };
    let choices = json!({ "token_choices": [[97]] });
    let request = read(choices.clone(), Abilities::ALL).unwrap();
    assert_eq!(request.level, VerifierLevel::V0_2_2);
    assert!(read(choices, Abilities::default()).is_err());
    let old = json!({ "token_choices": [[97]], "oldest_verifier": "0.2.1" });
    assert!(read(old, Abilities::ALL).is_err());

    let model = NOTATIONS[0].model();
    for (fields, words) in [
        (
            json!({ "token_choices": [97] }),
            "a list of token ids for each",
        ),
        (
            json!({ "token_choices": [[-1]] }),
            "a list of token ids for each",
        ),
        (json!({ "token_choices": [[]] }), "have no id"),
        (json!({ "token_choices": vec![[97]; 65] }), "64 positions"),
        (
            json!({ "token_choices": [[4_000_000_000_u32]] }),
            "the model lacks",
        ),
        (
            json!({ "token_choices": [[97]], "guided_regex": "a" }),
            "one constraint",
        ),
        (
            json!({ "token_choices": [[97]], "response_format": json_format(&json!({})) }),
            "one constraint",
        ),
    ] {
        let error = prepare(&model, fields).map(drop).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
}
