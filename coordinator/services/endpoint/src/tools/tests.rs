//! Tests the parser of calls, and the prompts of conversations with tools.

use super::*;
use crate::log::Kind;
use crate::{rebuild_prompt, request};
use obelysk_model::tiny::{self, Family, Options};
use std::collections::BTreeMap;
use std::path::Path;

const CALL: &str =
    r#"{"name": "add", "arguments": {"b": -1.5e+3, "a": "é\ud83e\udd80</tool_call>", "c": true}}"#;
const ARGUMENTS: &str = r#"{"b": -1.5e+3, "a": "é\ud83e\udd80</tool_call>", "c": true}"#;
const TEMPLATE: &str = "{% if tools %}{{ tools | tojson }}{% endif %}{{ mood }}{% for m in \
                        messages %}[{{ m.role }}]{{ m.content }}{% for c in m.tool_calls \
                        %}<tool_call>{{ c.function | tojson }}</tool_call>{% endfor %};{% endfor \
                        %}{% if add_generation_prompt %}[assistant]{% endif %}";

fn rules(allows_several: bool) -> CallRules {
    CallRules {
        names: vec!["add".to_owned()],
        allows_several,
    }
}

/// Returns an answer's text and number of calls, after checking that streaming gives the same.
fn parse(answer: &str, allows_several: bool) -> (String, usize) {
    let whole = CallParser::new(rules(allows_several)).push(answer, true);
    let letters: Vec<char> = answer.chars().collect();
    for size in [1, 2, 7] {
        let mut parser = CallParser::new(rules(allows_several));
        let mut parts: Vec<_> = letters
            .chunks(size)
            .map(|chunk| parser.push(&String::from_iter(chunk), false))
            .collect();
        parts.push(parser.push("", true));
        let text: String = parts.iter().map(|part| part.text.as_str()).collect();
        let calls: Vec<_> = parts.into_iter().flat_map(|part| part.calls).collect();
        assert_eq!((&text, &calls), (&whole.text, &whole.calls), "{answer}");
    }
    assert!(
        whole
            .calls
            .iter()
            .all(|call| call.name == "add" && call.arguments == ARGUMENTS)
    );
    (whole.text, whole.calls.len())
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
    let mut parser = CallParser::new(rules(true));
    assert_eq!(
        parser.push("Text is not held back <tool", false).text,
        "Text is not held back"
    );
}

#[test]
fn a_response_with_a_call_has_no_content_and_its_own_finish_reason() {
    let choice = |index, text| json!({ "index": index, "message": { "content": text }, "finish_reason": "stop" });
    let mut response =
        json!({ "id": "chatcmpl-ab", "choices": [choice(0, CALL), choice(1, "No.")] });
    CallExtractor::new(rules(true)).rewrite(&mut response);
    let first = &response["choices"][0];
    assert_eq!(first["finish_reason"], "tool_calls");
    assert_eq!(first["message"]["content"], Value::Null);
    assert_eq!(
        first["message"]["tool_calls"][0]["function"],
        json!({ "name": "add", "arguments": ARGUMENTS })
    );
    assert_eq!(response["choices"][1], choice(1, "No."));
}

fn tokenizer() -> TextTokenizer {
    let folder = tempfile::tempdir().unwrap();
    let options = Options {
        layers: 1,
        ..Options::for_family(Family::Qwen3)
    };
    tiny::write(Family::Qwen3, folder.path(), 1, &options).unwrap();
    TextTokenizer::read(&folder.path().join("tokenizer.json")).unwrap()
}

fn template(chat_template: Value) -> ChatTemplate {
    let config = json!({ "chat_template": chat_template }).to_string();
    let files = BTreeMap::from([("tokenizer_config.json", config.into_bytes())]);
    ChatTemplate::from_files(Path::new(""), &files)
        .unwrap()
        .unwrap()
}

fn request_with_tools() -> Value {
    json!({
        "model": "m", "chat_template_kwargs": { "mood": "!" },
        "tools": [{ "type": "function", "function": { "name": "add", "strict": true } }],
        "messages": [
            { "role": "user", "content": "Sum?" },
            { "role": "assistant", "content": null, "tool_calls": [{ "id": "c1", "function": { "name": "add", "arguments": "{\"b\":2,\"a\":1}" } }] },
            { "role": "tool", "tool_call_id": "c1", "content": [{ "type": "text", "text": "3" }] },
        ],
    })
}

#[test]
fn the_request_and_the_logged_copy_give_the_prompt_that_the_template_describes() {
    let tokenizer = tokenizer();
    let template = template(
        json!({ "default": TEMPLATE.replace("if tools", "if false"), "tool_use": TEMPLATE }),
    );
    let prompt = |body: &Value| {
        let ids = rebuild_prompt(body.to_string().as_bytes(), &tokenizer, Some(&template));
        tokenizer.decode(&ids.unwrap(), true).unwrap()
    };
    let tools = r#"[{"type": "function", "function": {"name": "add", "description": "", "parameters": {"type": "object", "properties": {}}}}]"#;
    let turns = r#"![user]Sum?;[assistant]<tool_call>{"name": "add", "arguments": {"a": 1, "b": 2}}</tool_call>;[tool]3"#;
    for (option, value, expected, ignored) in [
        (
            "tool_choice",
            json!("auto"),
            format!("{tools}{turns};[assistant]"),
            "tools.strict",
        ),
        (
            "tool_choice",
            json!("none"),
            format!("{turns};[assistant]"),
            "tools",
        ),
        (
            "add_generation_prompt",
            json!(false),
            format!("{tools}{turns};"),
            "tools.strict",
        ),
        (
            "continue_final_message",
            json!(true),
            format!("{tools}{turns}"),
            "tools.strict",
        ),
    ] {
        let mut body = request_with_tools();
        body[option] = value;
        let request =
            request::read(Kind::Chat, body.to_string().as_bytes(), false, |_| None).unwrap();
        assert_eq!(prompt(&body), expected);
        assert_eq!(prompt(&request.prompts[0].1), expected);
        assert_eq!(request.ignored, [ignored]);
    }
}

#[test]
fn a_template_that_would_lose_a_part_of_the_conversation_is_refused() {
    let tokenizer = tokenizer();
    for (part, replacement, reason) in [
        (
            "{{ mood }}",
            "{{ raise_exception('no') }}",
            Unsupported::Fails,
        ),
        ("if tools", "if false", Unsupported::NoDefinitions),
        ("m.tool_calls", "[]", Unsupported::UnknownCallFormat),
        ("<tool_call>", "CALL ", Unsupported::UnknownCallFormat),
        (
            "m.content",
            "m.content if m.role != 'tool'",
            Unsupported::NoResults,
        ),
    ] {
        let template = template(json!(TEMPLATE.replace(part, replacement)));
        assert_eq!(check_support(&template, &tokenizer, true), Err(reason));
    }
}

#[test]
fn invalid_tools_and_tool_messages_are_refused_by_name() {
    for (pointer, value, param) in [
        ("/tools/0/type", json!("web_search"), "tools[0]"),
        ("/tools/0/function/name", json!("a\"b"), "tools[0]"),
        ("/messages/1/role", json!("user"), "messages[1].tool_calls"),
        (
            "/messages/1/tool_calls/0/function/arguments",
            json!("{"),
            "messages[1].tool_calls[0].function.arguments",
        ),
        (
            "/messages/2/tool_call_id",
            json!("c2"),
            "messages[2].tool_call_id",
        ),
        ("/messages", json!([]), "messages"),
        (
            "/chat_template_kwargs",
            json!({ "tools": [] }),
            "chat_template_kwargs.tools",
        ),
    ] {
        let mut body = request_with_tools();
        *body.pointer_mut(pointer).unwrap() = value;
        let error = request::read(Kind::Chat, body.to_string().as_bytes(), false, |_| None);
        assert_eq!(error.unwrap_err().param.as_deref(), Some(param));
    }
}
