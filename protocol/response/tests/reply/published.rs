//! Checks that the reasoning and calls that published chat templates write are read back.

use crate::model::{HARMONY, Model, chat, parts};
use serde_json::{Value, json};
use std::path::Path;

/// The special tokens of all these models but gpt-oss.
const SPECIAL: &str = "</s> <|im_end|> <|eot_id|> <think> </think> [THINK] [/THINK] [TOOL_CALLS] \
    [ARGS] <|channel> <channel|> <|tool_call> <tool_call|> <|\"|> <|tool_response> \
    <|tool_call_start|> <|tool_call_end|>";
const WITHOUT_REASONING: &str = "qwen2_5 qwen3_coder llama3_1 llama3_2";
const WITH_REASONING: &str = "qwen3 qwen3_thinking_2507 qwen3_5_think gptoss gemma4 \
    mistral_medium_3_5 glm4moe glm4_7 nemotron_3_nano";

#[test]
fn published_templates_write_what_is_read() {
    let Some(folder) = std::env::var_os("OBELYSK_TEMPLATES") else {
        return println!("SKIPPED: set OBELYSK_TEMPLATES to trl's folder `chat_templates`");
    };
    for (names, reasoning) in [(WITHOUT_REASONING, ""), (WITH_REASONING, "I should pay.")] {
        for name in names.split(' ') {
            println!("{name}");
            let path = Path::new(&folder).join(format!("{name}.jinja"));
            let special = if name == "gptoss" {
                HARMONY.to_vec()
            } else {
                SPECIAL.split(' ').collect()
            };
            check(
                &Model::new(&std::fs::read_to_string(path).unwrap(), &special),
                reasoning,
            );
        }
    }
}

fn check(model: &Model, reasoning: &str) {
    let arguments = json!({ "to": "Zoë \"Z\"\n<b>", "account": "12", "euros": 1.5, "now": true, "tags": ["a", { "b": 2 }] });
    let properties = json!({
        "to": { "type": "string" }, "account": { "type": "string" }, "euros": { "type": "number" },
        "now": { "type": "boolean" }, "tags": { "type": "array" },
    });
    let function =
        json!({ "name": "pay", "parameters": { "type": "object", "properties": properties } });
    let request = |messages: Value, starts_reply: bool| {
        let tools = json!([{ "type": "function", "function": function }]);
        chat(json!({ "messages": messages, "tools": tools, "add_generation_prompt": starts_reply }))
    };
    let call = |id| json!({ "id": id, "function": { "name": "pay", "arguments": arguments } });
    let user = json!({ "role": "user", "content": "Pay." });
    let mut reply =
        json!({ "role": "assistant", "reasoning": reasoning, "tool_calls": [call("call00001")] });
    let question = request(json!([user]), true);
    let whole = model.prompt(&request(json!([user, reply]), false));
    let answer = whole.strip_prefix(&model.prompt(&question)).expect(&whole);
    let read = model.complete(&model.encode(&question).unwrap(), answer);
    assert_eq!(
        parts(&read.reply),
        json!([reasoning, "", ["pay", arguments]]),
        "{answer}"
    );

    reply["tool_calls"] = json!([call("call00001"), call("call00002")]);
    let result = |id| json!({ "role": "tool", "tool_call_id": id, "content": "PAID" });
    let next = model.prompt(&request(
        json!([user, reply, result("call00001"), result("call00002")]),
        true,
    ));
    assert_eq!(
        ["Zoë", "PAID"].map(|word| next.matches(word).count()),
        [2, 2],
        "{next}"
    );
    assert!(next.contains(reasoning), "{next}");

    // At level 0.2.2, the call that a client returns is written as the model wrote it.
    let written = r#"{"to": "Zoë", "tags": [{"z": 1, "b": 2}], "euros": 1.5, "account": "12"}"#;
    let echo = |arguments: &str| {
        let function = json!({ "name": "pay", "arguments": arguments });
        let mut reply = reply.clone();
        reply["tool_calls"] = json!([{ "id": "call00001", "function": function }]);
        let mut body = request(json!([user, reply]), false);
        body["oldest_verifier"] = json!("0.2.2");
        model.prompt(&body)
    };
    let mut question = question;
    question["oldest_verifier"] = json!("0.2.2");
    let whole = echo(written);
    let answer = whole.strip_prefix(&model.prompt(&question)).expect(&whole);
    let read = model.complete(&model.encode(&question).unwrap(), answer);
    assert_eq!(echo(&read.reply.calls[0].arguments), whole);
    // Gemma's template sorts the keys itself.
    let is_in_order = answer.find("Zoë") < answer.find("account");
    assert!(is_in_order || answer.contains("call:pay"), "{answer}");
}
