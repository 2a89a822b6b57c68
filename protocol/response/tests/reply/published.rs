//! Checks that the reasoning and calls that published chat templates write are read back.

use crate::constraints::{Prepared, tools};
use crate::model::{HARMONY, Model, chat, parts};
use obelysk_protocol::circuit::int16::delta::prompt_slot;
use obelysk_protocol::verifier::Checkpoint;
use obelysk_text::tokenizer::Tokenize;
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

/// Qwen3.5's reasoning and call. Its prompt has opened the reasoning.
const QWEN_CALL: &str = "I should pay, because the user has asked for it, and the amount is small.\n\
    </think>\n\n<tool_call>\n<function=pay>\n<parameter=euros>\n5\n</parameter>\n</function>\n\
    </tool_call>";

/// Returns each template of Qwen3.5 and 3.6 with an answer, with reasoning and without.
fn qwen_cases() -> Vec<(Model, Value, &'static str)> {
    let Some(folder) = std::env::var_os("OBELYSK_TEMPLATES") else {
        println!("SKIPPED: set OBELYSK_TEMPLATES to trl's folder `chat_templates`");
        return Vec::new();
    };
    let (_, call) = QWEN_CALL.split_once("</think>\n\n").unwrap();
    let mut cases = Vec::new();
    for name in ["qwen3_5_think", "qwen3_5_nothink", "qwen3_6"] {
        let source = std::fs::read_to_string(Path::new(&folder).join(format!("{name}.jinja")));
        let special = ["<|im_end|>", "<|im_start|>", "<think>", "</think>"];
        for (reasons, answer) in [(true, QWEN_CALL), (false, call)] {
            let model = Model::new(source.as_ref().unwrap(), &special);
            let options = json!({ "enable_thinking": reasons });
            let fields = json!({
                "tools": tools(), "chat_template_kwargs": options, "oldest_verifier": "0.2.2",
            });
            cases.push((model, fields, answer));
        }
    }
    cases
}

#[test]
fn qwen_reasons_freely_and_then_follows_a_strict_tool() {
    for (model, fields, answer) in qwen_cases() {
        let prepared = Prepared::new(&model, fields);
        assert!(prepared.request.ignored.is_empty());
        let (reasoning, _) = answer.split_once("\n</think>").unwrap_or_default();
        let expected = json!([reasoning, "", ["pay", { "euros": 5 }]]);
        assert_eq!(prepared.reply(answer), expected);
        assert!(prepared.free_text(answer).starts_with(reasoning));
        assert!(prepared.forbids(&answer.replace('5', "9")));
    }
}

#[test]
#[ignore = "slow"]
fn qwens_next_turn_inherits_a_slot_although_its_template_drops_the_reasoning() {
    for (model, mut fields, answer) in qwen_cases() {
        fields["model"] = json!("m");
        let encode = |messages: &[&Value]| {
            let mut body = fields.clone();
            body["messages"] = json!(messages);
            model.encode(&body).unwrap()
        };
        // The prompt ends at every place of a chunk.
        for length in 1..=64 {
            let user = json!({ "role": "user", "content": "a".repeat(length) });
            let prompt = encode(&[&user]);
            let reply = model.complete(&prompt, answer).reply;
            let function = json!({ "name": "pay", "arguments": reply.calls[0].arguments });
            let reply = json!({
                "role": "assistant", "reasoning": reply.reasoning,
                "tool_calls": [{ "id": "call00001", "function": function }],
            });
            let result = json!({ "role": "tool", "tool_call_id": "call00001", "content": "PAID" });

            let rows = [
                prompt.ids.clone(),
                model.tokenizer.to_ids(answer, false).unwrap(),
            ]
            .concat();
            let slot = prompt_slot(prompt.ids.len());
            let checkpoint = Checkpoint::claimed([0; 32], &rows, &[], Some(slot));
            let step = encode(&[&user, &reply, &result]);
            let turn = encode(&[&user, &reply, &result, &user]);
            let inherited = [turn, step].map(|next| checkpoint.inheritable(&next.ids));
            assert_eq!(Some(inherited), checkpoint.slots(), "{length}");
        }
    }
}
