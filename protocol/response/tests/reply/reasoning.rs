//! Tests reasoning between tags and in gpt-oss's channels.

use crate::model::{HARMONY, JSON_CALL, Model, chat, chat_with_tools, parts, template};
use obelysk_response::reply::{Dialect, ReplyDecoder, Step};
use obelysk_text::tokenizer::Tokenize;
use serde_json::json;

const CALL: &str = r#"<tool_call>{"name": "clock", "arguments": {}}</tool_call>"#;

fn tagging_model() -> Model {
    Model::new(
        &template(JSON_CALL),
        &["[THINK]", "[/THINK]", "<|channel>", "<channel|>"],
    )
}

fn channel_model() -> Model {
    let call = " to=functions.{{ c.name }}<|channel|>commentary json<|message|>{{ c.arguments | tojson }}<|call|>";
    Model::new(&template(call), &HARMONY)
}

#[test]
fn reasoning_is_separated_with_and_without_tools() {
    let model = tagging_model();
    let quoted = format!("Write <think>{CALL}</think> then.");
    for request in [chat(json!({})), chat_with_tools(json!({}))] {
        let prompt = model.encode(&request).unwrap();
        for (answer, reasoning, content) in [
            ("\n<think>\nA <b é\n</think>\n\nYes. ", "A <b é", "Yes. "),
            ("<think>\n\n</think>\n\nYes.", "", "Yes."),
            ("<think>A </think> <think> B</think>", "A\nB", ""),
            ("[THINK]A</think>[/THINK]Yes.", "A</think>", "Yes."),
            ("<|channel>thought\nA\n<channel|>Yes.", "A", "Yes."),
            ("<think>A</thi", "A</thi", ""),
            (" <thin", "", " <thin"),
            (" Yes.</think>", "", " Yes.</think>"),
            (&format!("<think>{CALL}"), CALL, ""),
            (&quoted, "", &quoted),
        ] {
            assert_eq!(
                parts(&model.reply(&prompt, answer)),
                json!([reasoning, content])
            );
        }
        assert_eq!(
            model
                .complete(&prompt, "[THINK]AB[/THINK]Yes.")
                .reasoning_tokens,
            3
        );
    }
}

#[test]
fn the_answer_starts_in_the_state_in_which_the_prompt_ends() {
    let model = tagging_model();
    let message = |role, text| json!([{ "role": role, "content": text }]);
    let opened = json!({ "opening": "<think>\n" });
    let outside = json!(["", "</think>B", ["clock", {}]]);
    for (fields, expected) in [
        (
            json!({ "chat_template_kwargs": opened }),
            &json!([CALL, "B"]),
        ),
        (
            json!({ "chat_template_kwargs": { "opening": "<think></think>" } }),
            &outside,
        ),
        (json!({ "messages": message("user", "<think>") }), &outside),
        (
            json!({ "messages": message("assistant", "<think>A"), "continue_final_message": true }),
            &json!([format!(" {CALL}"), "B"]),
        ),
    ] {
        let prompt = model.encode(&chat_with_tools(fields)).unwrap();
        assert_eq!(
            parts(&model.reply(&prompt, &format!(" {CALL}</think>B"))),
            *expected
        );
    }
    let forced =
        chat_with_tools(json!({ "chat_template_kwargs": opened, "tool_choice": "required" }));
    assert!(
        model
            .prompt(&forced)
            .ends_with("<think>\n\n</think>\n\n<tool_call>\n{\"name\": \"")
    );
}

#[test]
fn earlier_dialects_keep_reasoning_in_the_content_but_make_no_call_from_it() {
    let mut model = tagging_model();
    let history = |name: &str| {
        chat(json!({ "messages": [{ "role": "assistant", name: "Hm.", "content": "A" }] }))
    };
    for name in ["reasoning", "reasoning_content"] {
        assert_eq!(model.prompt(&history(name)), "[assistant]Hm.A;[assistant]");
    }
    model.dialect = Dialect::InlineReasoning;
    assert_eq!(
        model.prompt(&history("reasoning")),
        "[assistant]A;[assistant]"
    );
    let thought = format!("<think>\n{CALL}\n</think>");
    let answer = format!("{thought}\n\n{CALL}");
    let read = |request| parts(&model.reply(&model.encode(&request).unwrap(), &answer));
    assert_eq!(read(chat(json!({}))), json!(["", answer]));
    assert_eq!(
        read(chat_with_tools(json!({}))),
        json!(["", thought, ["clock", {}]])
    );
}

/// Writes the messages of an answer, each given as `CHANNEL:TEXT`.
fn in_channels(messages: &[&str]) -> String {
    let write = |message: &&str| format!("<|channel|>{}", message.replacen(':', "<|message|>", 1));
    messages
        .iter()
        .map(write)
        .collect::<Vec<_>>()
        .join("<|end|><|start|>assistant")
}

#[test]
fn channels_give_reasoning_content_and_calls() {
    let model = channel_model();
    let prompt = model.encode(&chat_with_tools(json!({}))).unwrap();
    let call = "commentary to=functions.clock <|constrain|>json:{}";
    for (messages, expected) in [
        (
            &["analysis:Say hello.", "final:Hello!"][..],
            json!(["Say hello.", "Hello!"]),
        ),
        (
            &["analysis:A", call, call],
            json!(["A", "", ["clock", {}], ["clock", {}]]),
        ),
        (
            &["commentary:Wait.", "analysis:A", "final:B"],
            json!(["A", "Wait.\nB"]),
        ),
        (&["analysis to=functions.clock:{}"], json!(["{}", ""])),
        (&["commentary to=functions.erase:{}"], json!(["", "{}"])),
        (&["commentary to=functions.clock:{"], json!(["", "{"])),
        (&["analysis:A", "fin"], json!(["A", ""])),
    ] {
        assert_eq!(
            parts(&model.reply(&prompt, &in_channels(messages))),
            expected
        );
    }
    let plain = model.encode(&chat(json!({}))).unwrap();
    assert_eq!(
        parts(&model.reply(&plain, &in_channels(&["analysis:A", call]))),
        json!(["A", "{}"])
    );
    assert_eq!(
        parts(&model.reply(&plain, " to be.")),
        json!(["", " to be."])
    );
    let choice = json!({ "tool_choice": { "type": "function", "function": { "name": "clock" } } });
    let forced = model.encode(&chat_with_tools(choice)).unwrap();
    assert_eq!(
        parts(&model.reply(&forced, "{}")),
        json!(["", "", ["clock", {}]])
    );
}

#[test]
fn the_log_of_an_interrupted_answer_determines_what_was_sent() {
    let model = channel_model();
    let prompt = model.encode(&chat_with_tools(json!({}))).unwrap();
    let answer = in_channels(&["analysis:é", "commentary to=functions.clock:{}", "final:Hi"]);
    let ids = model.tokenizer.to_ids(&answer, false).unwrap();
    let start = || ReplyDecoder::new(&prompt.format, &prompt.ids, &["Hi!".to_owned()]);
    for end in 0..=ids.len() {
        let mut decoder = start();
        let mut sent = Step::default();
        ids[..end]
            .iter()
            .for_each(|&id| sent.append(&decoder.push(&model.tokenizer, id)));
        // A cancelled answer is logged with tokens that the client did not get.
        assert_eq!(
            start().replay_interrupted(&model.tokenizer, &ids, sent.text.len()),
            sent
        );
        sent.append(&decoder.interrupt());
        assert_eq!(
            start().replay_interrupted(&model.tokenizer, &ids[..end], sent.text.len()),
            sent
        );
    }
}
