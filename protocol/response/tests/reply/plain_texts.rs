//! Tests whole replies whose content is one of a list of choices, or matches a regular expression.

use crate::constraints::{END, NOTATIONS, tools};
use crate::model::parts;
use crate::vllm::prepare;
use obelysk_response::schema::Matcher;
use serde_json::json;

#[test]
fn without_reasoning_and_tools_the_content_is_exactly_the_text() {
    let choices = ["", " a\n", "<think>b", "<tool_call>", "\"é\" \\ 😀"];
    for model in [NOTATIONS[6].model(), NOTATIONS[8].model()] {
        let prepared = prepare(&model, json!({ "guided_choice": choices })).unwrap();
        for choice in choices {
            assert_eq!(prepared.reply(choice), json!(["", choice]));
            assert!(prepared.forbids(&format!(" {choice}")));
        }
    }
}

#[test]
fn a_reply_is_a_text_or_calls_in_every_notation() {
    let both = json!(["", "", ["pay", { "euros": 5 }], ["note", { "x": 1 }]]);
    for notation in NOTATIONS {
        let model = notation.model();
        let has_channels = notation.calls.starts_with("<|channel|>");
        let header = if has_channels {
            "<|channel|>final<|message|>"
        } else {
            ""
        };
        let choices = ["yes", "yes ", "{\"a\": 1}", "[1", "<"];
        let mut fields = json!({ "tools": tools(), "guided_choice": choices });
        let prepared = prepare(&model, fields.clone()).unwrap();
        assert_eq!(prepared.reply(&notation.calls("5")), both);
        assert!(prepared.forbids(&notation.calls("9")));
        for choice in choices {
            assert_eq!(
                prepared.reply(&format!("{header}{choice}")),
                json!(["", choice])
            );
        }
        for other in ["no", "ye", " yes", "yes  "] {
            assert!(prepared.forbids(&format!("{header}{other}")), "{other}");
        }
        fields["tool_choice"] = json!("required");
        assert!(prepare(&model, fields).unwrap().forbids(""));
    }
}

#[test]
fn reasoning_is_free_and_the_text_follows_it() {
    let model = NOTATIONS[0].model();
    let mut fields =
        json!({ "guided_regex": r"\s*\d+", "chat_template_kwargs": { "enable_thinking": true } });
    let unopened = prepare(&model, fields.clone()).unwrap();
    assert_eq!(unopened.reply("42"), json!(["", "42"]));
    fields["chat_template_kwargs"]["opening"] = json!("<think>");
    let opened = prepare(&model, fields.clone()).unwrap();
    for (prepared, start) in [(unopened, "<think>"), (opened, "")] {
        let answer = format!("{start}Hm.</think>\n\n42");
        assert_eq!(prepared.reply(&answer), json!(["Hm.", "42"]));
        assert_eq!(prepared.free_text(&answer), "Hm.</think>");
        assert!(prepared.forbids(&answer.replace("42", "x")));
        assert!(prepared.forbids(&answer.replace("42", "\u{a0}42")));
    }
    let channels = NOTATIONS[8].model();
    fields["chat_template_kwargs"] = json!({ "reasoning_effort": "high" });
    let answer =
        "<|channel|>analysis<|message|>Hm.<|end|><|start|>assistant<|channel|>final<|message|> 42";
    assert_eq!(
        prepare(&channels, fields).unwrap().reply(answer),
        json!(["Hm.", " 42"])
    );
}

#[test]
fn a_text_that_the_decoder_would_read_as_something_else_is_refused() {
    let model = NOTATIONS[0].model();
    let thinking = json!({ "enable_thinking": true });
    for fields in [
        json!({ "guided_choice": ["a", " b"], "chat_template_kwargs": thinking }),
        json!({ "guided_choice": ["a", "[THINK]b"], "tools": tools() }),
        json!({ "guided_choice": ["a", "<tool_call>"], "tools": tools() }),
        json!({ "guided_regex": "<think>.*", "chat_template_kwargs": thinking }),
    ] {
        let error = prepare(&model, fields).map(drop).unwrap_err();
        assert!(
            error
                .message
                .contains("begins with white space or with the tag"),
            "{error}"
        );
    }
    let any = prepare(
        &model,
        json!({ "guided_regex": r"[\s\S]*", "tools": tools() }),
    )
    .unwrap();
    for space in ('\0'..=char::MAX).filter(|letter| letter.is_whitespace()) {
        assert!(any.forbids(&format!("{space}a")), "{space:?}");
    }
}

#[test]
fn tags_inside_a_text_mean_nothing() {
    let model = NOTATIONS[6].model();
    let prepared = prepare(
        &model,
        json!({ "guided_regex": r"[\s\S]*", "tools": tools() }),
    )
    .unwrap();
    assert!(prepared.forbids(&NOTATIONS[6].calls("9")));
    let quoting = format!("See <think> {} and more. ", NOTATIONS[6].calls("9"));
    assert_eq!(prepared.reply(&quoting), json!(["", quoting]));
    assert_eq!(prepared.free_text(&quoting), "");
}

#[test]
fn the_finish_reason_is_stop_only_for_a_valid_text() {
    let model = NOTATIONS[0].model();
    let fields = json!({
        "guided_choice": ["a", "a!", "b!", "a !"], "stop": "!", "chat_template_kwargs": { "enable_thinking": true },
    });
    let prepared = prepare(&model, fields).unwrap();
    for (answer, content, finish) in [
        ("a", "a", "stop"),
        ("a!", "a", "stop"),
        ("b!", "b", "length"),
        ("a !", "a ", "length"),
        ("<think>Hm.", "", "length"),
    ] {
        prepared.masks(answer).unwrap();
        let completion = prepared.read(&prepared.ids(answer));
        assert_eq!(completion.reply.content, content);
        assert_eq!(completion.finish_reason, finish, "{answer}");
    }
}

/// Whichever allowed tokens a model picks, the decoder reads the text that the masks guided.
#[test]
fn the_decoder_agrees_with_the_masks_on_texts_made_of_tags() {
    let pieces =
        "<think>|</think>|[THINK]|<tool_call>|</tool_call>|[TOOL_CALLS]|<|[|{|}|;| |\n|\u{85}|a|é";
    let pieces: Vec<&str> = pieces.split('|').collect();
    let mut checked = 0;
    for notation in &NOTATIONS[..8] {
        let model = notation.model();
        let fields = json!({ "guided_regex": r"[\s\S]*", "tools": tools() });
        let prepared = prepare(&model, fields).unwrap();
        for text in pieces
            .iter()
            .flat_map(|a| [" a", "<think>", "}"].map(|b| format!("{a}{b}")))
        {
            let ids = prepared.ids(&text);
            let mut matcher =
                Matcher::new(prepared.constraint(), prepared.vocabulary.clone()).unwrap();
            // Reasoning leaves the position of the end token free.
            let mask = matcher.mask_after(&ids[..ids.len() - 1]);
            if mask.is_ok_and(|mask| mask.allows(END) && !mask.is_free()) {
                let completion = prepared.read(&ids);
                assert_eq!(
                    parts(&completion.reply),
                    json!(["", text]),
                    "{}",
                    notation.calls
                );
                assert_eq!(completion.finish_reason, "stop");
                checked += 1;
            }
        }
    }
    assert!(checked > 150, "{checked}");
}
