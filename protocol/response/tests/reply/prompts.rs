//! Tests the prompts of conversations with tools and template options.

use crate::model::{JSON_CALL, Model, chat, chat_with_tools, template};
use obelysk_response::reply::Dialect;
use obelysk_text::chat::Template;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::path::Path;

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
    let mut model = Model::new("", &[]);
    let text = template(JSON_CALL);
    let dated = "{{ strftime_now('%Y') | replace('1970', '') }}".to_owned() + &text;
    let config = json!({ "chat_template": { "default": text.replace("if tools", "if false"), "tool_use": dated } });
    let files = BTreeMap::from([("tokenizer_config.json", config.to_string().into_bytes())]);
    model.template = Template::from_files(Path::new(""), &files)
        .unwrap()
        .unwrap()
        .at_time(0);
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
            "",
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
        (
            "tool_choice",
            json!("required"),
            format!("{tools}{turns};[assistant]<tool_call>\n{{\"name\": \"add\","),
            "tools.strict",
        ),
    ] {
        let mut body = request_with_tools();
        body[option] = value;
        let request = model.request(&body).unwrap();
        assert_eq!(model.prompt(&body), expected);
        assert_eq!(model.prompt(&chat(request.prompts[0].1.clone())), expected);
        assert_eq!(request.ignored.concat(), ignored);
    }
}

#[test]
fn a_template_that_would_lose_a_part_of_the_conversation_is_refused() {
    for (part, replacement, reason) in [
        ("{{ mood }}", "{{ raise_exception('no') }}", "fails on them"),
        ("if tools", "if false", "does not describe tools"),
        ("m.tool_calls", "[]", "known notation"),
        ("<tool_call>", "CALL ", "known notation"),
        (
            "m.content",
            "m.content if m.role != 'tool'",
            "leaves out the results",
        ),
    ] {
        let model = Model::new(&template(JSON_CALL).replace(part, replacement), &[]);
        let error = model.encode(&request_with_tools()).unwrap_err();
        assert!(
            error.param == "tools" && error.message.contains(reason),
            "{error}"
        );
    }
}

#[test]
fn earlier_calls_reach_a_template_that_writes_only_one_or_none() {
    let call = |id, name| json!({ "id": id, "function": { "name": name, "arguments": "{}" } });
    let result = |id| json!({ "role": "tool", "tool_call_id": id, "content": id });
    let calls = json!({ "role": "assistant", "content": "So.", "tool_calls": [call("1", "add"), call("2", "clock")] });
    let request = chat_with_tools(json!({ "messages": [calls, result("2"), result("1")] }));
    let [add, clock] =
        ["add", "clock"].map(|name| format!(r#"{{"name": "{name}", "arguments": {{}}}}"#));
    for (text, expected) in [
        (
            template("{{ c | tojson if loop.first }}"),
            format!("So.{add};[tool]1;[assistant]{clock};[tool]2;"),
        ),
        (
            "Use <|tool_call|>.".to_owned() + &template(""),
            format!("So.\n<|tool_call|>[{add}, {clock}];[tool]2;"),
        ),
        (
            "Use <tool_call>.".to_owned() + &template(""),
            format!("{add}\n</tool_call>\n<tool_call>\n{clock}\n</tool_call>;"),
        ),
    ] {
        let prompt = Model::new(&text, &[]).prompt(&request);
        assert!(prompt.contains(&expected), "{prompt}");
    }
}

#[test]
fn a_continued_message_is_trimmed_if_the_template_trims() {
    let request = chat(
        json!({ "messages": [{ "role": "assistant", "content": "It is " }], "continue_final_message": true }),
    );
    assert_eq!(
        Model::new("{{ messages[0].content }};", &[]).prompt(&request),
        "It is "
    );
    let mut model = Model::new("{{ messages[0].content | trim }};", &[]);
    assert_eq!(model.prompt(&request), "It is");
    model.dialect = Dialect::InlineReasoning;
    assert_eq!(model.prompt(&request), "It is ");
}

#[test]
fn invalid_tools_and_tool_messages_are_refused_by_name() {
    for (pointer, value, param) in [
        ("/tools/0/type", json!("web_search"), "tools[0]"),
        ("/tools/0/function/name", json!("a\"b"), "tools[0]"),
        ("/messages/1/role", json!("user"), "messages[1].tool_calls"),
        (
            "/messages/1/tool_calls/0/id",
            json!(1),
            "messages[1].tool_calls[0]",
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
        assert_eq!(Model::new("", &[]).request(&body).unwrap_err().param, param);
    }
    for fields in [
        json!({ "tool_choice": "add" }),
        json!({ "tool_choice": { "type": "function", "function": { "name": "erase" } } }),
        json!({ "tool_choice": "required", "continue_final_message": true }),
    ] {
        assert_eq!(
            Model::new("", &[])
                .request(&chat_with_tools(fields))
                .unwrap_err()
                .param,
            "tool_choice"
        );
    }
}
