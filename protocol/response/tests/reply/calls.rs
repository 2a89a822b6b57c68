//! Tests the notations of tool calls.

use crate::model::{JSON_CALL, Model, chat_with_tools, parts, template};
use obelysk_response::reply::ReplyDecoder;
use serde_json::{Value, json};

const CALL: &str =
    r#"{"name": "add", "arguments": {"b": -1.5e+3, "a": "é\ud83e\udd80</tool_call>", "c": true}}"#;
const ARGUMENTS: &str = r#"{"b": -1.5e+3, "a": "é\ud83e\udd80</tool_call>", "c": true}"#;

/// Returns an answer's content and number of calls.
fn parse(answer: &str, allows_several: bool) -> (String, usize) {
    let model = Model::new(&template(JSON_CALL), &[]);
    let request = chat_with_tools(json!({ "parallel_tool_calls": allows_several }));
    let reply = model.reply(&model.encode(&request).unwrap(), answer);
    assert!(
        reply
            .calls
            .iter()
            .all(|call| call.name == "add" && call.arguments == ARGUMENTS)
    );
    (reply.content, reply.calls.len())
}

#[test]
fn calls_are_found_however_the_answer_is_chunked() {
    let tagged = format!("<tool_call>\n{CALL}\n</tool_call>");
    for (answer, text, calls) in [
        (tagged.clone(), "", 1),
        (format!("\n{tagged}\n{tagged}\n"), "", 2),
        (format!("As 1 < 2:\n\n{tagged}\n"), "As 1 < 2:", 1),
        (format!("Wait. {tagged} Done. "), "Wait. Done. ", 1),
        (format!("<tool_call>{CALL}"), "", 1),
        (CALL.replace("arguments", "parameters"), "", 1),
        (format!(" [{CALL}, {CALL}] Done."), "Done.", 2),
    ] {
        assert_eq!(parse(&answer, true), (text.to_owned(), calls), "{answer}");
    }
    assert_eq!(parse(&format!("{tagged}\n{tagged}"), false), (tagged, 1));
}

#[test]
fn anything_else_stays_text() {
    for answer in [
        " \n".to_owned(),
        "[] <tool_ca".to_owned(),
        r#"[["add", {}]]"#.to_owned(),
        r#"{"name": "add"}"#.to_owned(),
        r#"{"name": "add", "arguments": 3}"#.to_owned(),
        format!("For example {CALL}"),
        format!("<tool_call>{}", &CALL[..30]),
        format!("<tool_call>{CALL} and</tool_call>"),
        format!("<tool_call>{}</tool_call>", CALL.replace("add", "erase")),
    ] {
        assert_eq!(parse(&answer, true), (answer.clone(), 0));
    }

    let model = Model::new(&template(JSON_CALL), &[]);
    let prompt = model.encode(&chat_with_tools(json!({}))).unwrap();
    let mut decoder = ReplyDecoder::new(&prompt.format, &prompt.ids, &[]);
    let push = |byte: u8| decoder.push(&model.tokenizer, byte.into()).reply.content;
    let sent: String = "Text is not held back <tool".bytes().map(push).collect();
    assert_eq!(sent, "Text is not held back");
}

#[test]
fn a_response_with_a_call_has_no_content_and_its_own_finish_reason() {
    let model = Model::new(&template(JSON_CALL), &[]);
    let prompt = model.encode(&chat_with_tools(json!({}))).unwrap();
    let [call, text] = [CALL, "No."].map(|answer| model.complete(&prompt, answer));
    assert_eq!(
        [call.finish_reason, text.finish_reason],
        ["tool_calls", "stop"]
    );
    let message = call.reply.message("chatcmpl-ab", 0);
    assert_eq!(message["content"], Value::Null);
    assert_eq!(
        message["tool_calls"][0]["function"],
        json!({ "name": "add", "arguments": ARGUMENTS })
    );
    assert_eq!(
        text.reply.message("chatcmpl-ab", 1),
        json!({ "role": "assistant", "content": "No.", "refusal": null })
    );
}

const XML_CALL: &str = "<tool_call><function={{ c.name }}><parameter=city>{{ c.arguments.city }}\
                        </parameter></function></tool_call>";

/// A notation, with an answer that calls `add` and then `clock`.
struct Example {
    /// Writes the call with which the server probes a template.
    template: &'static str,
    special: &'static [&'static str],
    answer: &'static str,
}

const EXAMPLES: [Example; 9] = [
    Example {
        template: JSON_CALL,
        special: &["<tool_call>", "</tool_call>"],
        answer: "<tool_call>\n{\"name\": \"add\", \"arguments\": {\"text\": \"5\", \"count\": -5}}\n\
                 </tool_call>\n<tool_call>{\"name\": \"clock\", \"arguments\": {}}</tool_call>",
    },
    Example {
        template: XML_CALL,
        special: &[],
        answer: "<tool_call>\n<function=add>\n<parameter=text>\n5\n</parameter>\n<parameter=count>\n\
                 -5\n</parameter>\n</function>\n</tool_call><tool_call><function=clock></function>",
    },
    Example {
        template: "<tool_call>{{ c.name }}<arg_key>city</arg_key><arg_value>Oslo</arg_value></tool_call>",
        special: &["<arg_key>", "</arg_value>"],
        answer: "<tool_call>add\n<arg_key>text</arg_key>\n<arg_value>5</arg_value><arg_key>count\
                 </arg_key><arg_value>-5</arg_value>\n</tool_call><tool_call>clock</tool_call>",
    },
    Example {
        template: "[TOOL_CALLS] [{{ c | tojson }}]",
        special: &["[TOOL_CALLS]"],
        answer: r#"[TOOL_CALLS][{"name": "add", "arguments": {"text": "5", "count": -5}, "id": "a"},
                   {"name": "clock", "arguments": {}}]"#,
    },
    Example {
        template: "[TOOL_CALLS]{{ c.name }}[ARGS]{{ c.arguments | tojson }}",
        special: &["[TOOL_CALLS]", "[ARGS]", "[CALL_ID]"],
        answer: r#"[TOOL_CALLS]add[ARGS]{"text": "5", "count": -5}[TOOL_CALLS]clock[CALL_ID]a1[ARGS]{}"#,
    },
    Example {
        template: "<|tool_call|>[{{ c | tojson }}]",
        special: &["<|tool_call|>"],
        answer: r#"<|tool_call|>[{"name": "add", "arguments": {"text": "5", "count": -5}},
                   {"name": "clock", "arguments": {}}]"#,
    },
    Example {
        template: r#"<|tool_call>call:{{ c.name }}{city:<|"|>Oslo<|"|>}<tool_call|>"#,
        special: &["<|tool_call>", "<tool_call|>", "<|\"|>"],
        answer: r#"<|tool_call>call:add{count:-5,text:<|"|>5<|"|>}<tool_call|><|tool_call>call:clock{}"#,
    },
    Example {
        template: "<|python_tag|>{{ c | tojson }}",
        special: &["<|python_tag|>"],
        answer: r#"{"name": "add", "parameters": {"text": "5", "count": -5}}; {"name": "clock", "parameters": {}}"#,
    },
    Example {
        template: "[{{ c.name }}(city='Oslo')]",
        special: &[],
        answer: r"[add(text='\x35', count=-5), clock()]",
    },
];

#[test]
fn every_notation_gives_parallel_calls_and_never_a_part_of_one() {
    for Example {
        template: call,
        special,
        answer,
    } in EXAMPLES
    {
        let model = Model::new(&template(call), special);
        let prompt = model.encode(&chat_with_tools(json!({}))).unwrap();
        let whole = model.reply(&prompt, answer);
        assert_eq!(
            parts(&whole),
            json!(["", "", ["add", { "text": "5", "count": -5 }], ["clock", {}]]),
            "{answer}"
        );
        for end in 0..answer.len() {
            let cut = model.complete(&prompt, &answer[..end]).reply;
            assert!(whole.calls.starts_with(&cut.calls), "{}", &answer[..end]);
        }
        // A damaged answer is also read alike in all divisions.
        for lost in (0..answer.len()).step_by(5) {
            model.reply(
                &prompt,
                &format!("{}{} Done.", &answer[..lost], &answer[lost + 1..]),
            );
        }
        let thought = model.reply(&prompt, &format!("<think>{answer}</think>No."));
        assert_eq!(parts(&thought), json!([answer, "No."]));
    }
}

#[test]
fn a_demanded_call_begins_in_the_prompt_in_every_notation() {
    let named = json!({ "type": "function", "function": { "name": "add" } });
    for Example {
        template: call,
        special,
        answer,
    } in EXAMPLES
    {
        let model = Model::new(&template(call), special);
        let free = model.prompt(&chat_with_tools(json!({})));
        for choice in [&json!("required"), &named] {
            let request = chat_with_tools(json!({ "tool_choice": choice }));
            let prefix = &model.prompt(&request)[free.len()..];
            assert!(
                !prefix.is_empty() && prefix.contains("add") == choice.is_object(),
                "{prefix}"
            );
            let prompt = model.encode(&request).unwrap();
            let rest = answer.strip_prefix(prefix).unwrap();
            assert_eq!(
                model
                    .reply(&prompt, &rest.replace("clock", "add"))
                    .calls
                    .len(),
                2,
                "{answer}"
            );
            let calls = model.reply(&prompt, rest).calls;
            assert_eq!(
                calls.iter().any(|call| call.name == "clock"),
                choice == "required"
            );
        }
    }
}

#[test]
fn the_schema_gives_unquoted_values_their_types() {
    let model = Model::new(&template(XML_CALL), &[]);
    let prompt = model.encode(&chat_with_tools(json!({}))).unwrap();
    let deep = "[".repeat(200);
    for (key, text, value) in [
        ("text", "  \"a\" < b\n", json!("  \"a\" < b\n")),
        ("text", "null", json!("null")),
        ("text", "<think>", json!("<think>")),
        ("note", "None", Value::Null),
        ("note", "true", json!("true")),
        ("code", "5", json!("5")),
        ("count", "5 or 6", json!("5 or 6")),
        (
            "other",
            r"{'a': [True, 1e3, 'b\'\n\d']}",
            json!({ "a": [true, 1e3, "b'\n\\d"] }),
        ),
        ("other", &deep, json!(deep)),
    ] {
        let answer =
            format!("<tool_call><function=add><parameter={key}>\n{text}\n</parameter></function>");
        assert_eq!(
            parts(&model.reply(&prompt, &answer)),
            json!(["", "", ["add", { key: value }]])
        );
    }
}

#[test]
fn a_call_that_another_call_quotes_is_not_made() {
    let model = Model::new(&template(XML_CALL), &[]);
    let prompt = model.encode(&chat_with_tools(json!({}))).unwrap();
    let quoted = "<parameter=text><tool_call><function=clock></function></tool_call>";
    for answer in [
        format!("<tool_call><function=add>{quoted}"),
        format!("<tool_call><function=unknown>{quoted}</parameter></function></tool_call>"),
        format!("<tool_call><function=add>{quoted}</parameter> or</function></tool_call>"),
    ] {
        assert_eq!(parts(&model.reply(&prompt, &answer)), json!(["", answer]));
    }
}
