//! Checks the calls of level 0.2.2: their ids, and arguments that arrive as they are written.

use crate::model::{HARMONY, JSON_CALL, Model, chat_with_tools, template};
use obelysk_protocol::circuit::Sampling;
use obelysk_response::reply::{EncodedPrompt, Reply, ReplyDecoder};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};
use std::collections::BTreeSet;

const XML_CALL: &str = "<tool_call><function={{ c.name }}>{% for k, v in c.arguments | items %}\
    <parameter={{ k }}>{{ v }}</parameter>{% endfor %}</function></tool_call>";
const PAIRS_CALL: &str = "<tool_call>{{ c.name }}{% for k, v in c.arguments | items %}\
    <arg_key>{{ k }}</arg_key><arg_value>{{ v }}</arg_value>{% endfor %}</tool_call>";
const ARGS_CALL: &str = "[TOOL_CALLS]{{ c.name }}[ARGS]{{ c.arguments | tojson }}";
const BARE_CALL: &str = "{{ c | tojson }}";
const HARMONY_CALL: &str =
    "<|channel|>commentary to=functions.{{ c.name }}<|message|>{{ c.arguments | tojson }}<|call|>";
const ARGUMENTS: &str = r#"{"count": 5, "text": "a}\"\n<é"}"#;

fn model(call: &str) -> Model {
    let special: &[&str] = if call == HARMONY_CALL { &HARMONY } else { &[] };
    Model::new(&template(call), special)
}

fn request(fields: Value) -> Value {
    let mut body = chat_with_tools(fields);
    body["oldest_verifier"] = json!("0.2.2");
    body
}

/// Returns each notation with an answer that has a text and a call with [`ARGUMENTS`].
fn answers() -> [(&'static str, String); 6] {
    let object = format!(r#"{{"name": "add", "arguments": {ARGUMENTS}}}"#);
    let xml = "<function=add>\n<parameter=count>\n5\n</parameter>\n\
               <parameter=text>\na}\"\n<é\n</parameter>\n</function>";
    let pairs = "add\n<arg_key>count</arg_key><arg_value>5</arg_value>\n\
                 <arg_key>text</arg_key>\n<arg_value>a}\"\n<é</arg_value>";
    let tagged = |call: &str| format!("So.\n<tool_call>\n{call}\n</tool_call>");
    let harmony = "<|channel|>commentary<|message|>So.<|end|><|start|>assistant\
                   <|channel|>commentary to=functions.add<|message|>";
    [
        (JSON_CALL, tagged(&object)),
        (XML_CALL, tagged(xml)),
        (PAIRS_CALL, tagged(pairs)),
        (ARGS_CALL, format!("So.[TOOL_CALLS]add[ARGS]{ARGUMENTS}")),
        (BARE_CALL, object),
        (HARMONY_CALL, format!("{harmony} {ARGUMENTS}<|call|>")),
    ]
}

/// Returns the pieces that a stream of this answer has.
fn pieces(model: &Model, prompt: &EncodedPrompt, answer: &str) -> Vec<Reply> {
    let mut decoder = ReplyDecoder::new(&prompt.format, &prompt.ids, &[]);
    let ids = model.tokenizer.to_ids(answer, false).unwrap();
    let mut steps: Vec<_> = ids
        .iter()
        .map(|&id| decoder.push(&model.tokenizer, id))
        .collect();
    steps.push(decoder.finish(&model.tokenizer));
    steps
        .into_iter()
        .flat_map(|step| step.reply.into_chunks())
        .collect()
}

#[test]
fn arguments_arrive_as_they_are_written_and_join_to_the_earlier_levels_call() {
    for (call, answer) in answers() {
        let model = model(call);
        let prompt = model.encode(&request(json!({}))).unwrap();
        let reply = model.reply(&prompt, &answer);
        let earlier = model.reply(&model.encode(&chat_with_tools(json!({}))).unwrap(), &answer);
        assert_eq!(reply.content, earlier.content, "{answer}");
        assert_eq!(earlier.calls[0].arguments, ARGUMENTS, "{answer}");
        assert_eq!(reply.calls[0].arguments, ARGUMENTS, "{answer}");

        let pieces = pieces(&model, &prompt, &answer);
        let start = pieces.iter().position(|it| !it.calls.is_empty()).unwrap();
        assert_eq!(pieces[start].calls[0].arguments, "");
        let rest = &pieces[start + 1..];
        let more = rest.iter().filter(|it| !it.more_arguments.is_empty());
        assert!(more.count() > 8, "{answer}");
        let mut joined = Reply::default();
        pieces.iter().for_each(|piece| joined.append(piece));
        assert_eq!(joined, model.complete(&prompt, &answer).reply);
    }
}

#[test]
fn an_answer_that_ends_anywhere_has_a_valid_call_or_is_cut_off() {
    for (call, answer) in answers() {
        let model = model(call);
        let prompt = model.encode(&request(json!({}))).unwrap();
        let mut cut_calls = 0;
        for (end, _) in answer.char_indices() {
            let reply = model.reply(&prompt, &answer[..end]);
            let finish = model.complete(&prompt, &answer[..end]).finish_reason;
            match &reply.calls[..] {
                [] => assert_eq!(finish, "stop"),
                [call] if finish == "tool_calls" => assert_eq!(call.arguments, ARGUMENTS),
                _ => {
                    assert_eq!(finish, "length");
                    assert!(serde_json::from_str::<Value>(&reply.calls[0].arguments).is_err());
                    cut_calls += 1;
                }
            }
        }
        assert!(cut_calls > 20, "{answer}");
    }
}

#[test]
fn no_text_follows_a_call_and_no_call_follows_a_malformed_one() {
    let model = model(JSON_CALL);
    let prompt = model.encode(&request(json!({}))).unwrap();
    let call = |name: &str, rest: &str| {
        format!(r#"<tool_call>{{"name": "{name}", "arguments": {rest}</tool_call>"#)
    };
    let clock = call("clock", "{}}");
    for (answer, content, arguments) in [
        (
            format!("A{clock}B<think>C</think>{clock}D"),
            "A",
            vec!["{}", "{}"],
        ),
        (
            call("add", r#"{"a": 1,}}"#) + &clock,
            "",
            vec![r#"{"a": 1,}"#],
        ),
        (
            call("add", r#"{"a": {"b": 1}"#) + &clock,
            "",
            vec![r#"{"a": {"b": 1}"#],
        ),
        // The model has not escaped the quotation marks of a text that it copies.
        (
            call("add", &format!(r#"{{"a": ""}} {clock}"}}}}"#)),
            "",
            vec![r#"{"a": ""}"#],
        ),
        (call("other", "{}}"), &call("other", "{}}"), vec![]),
        (
            r#"<tool_call>{"arguments": {}, "name": "add"}</tool_call>B"#.into(),
            "",
            vec!["{}"],
        ),
    ] {
        let reply = model.reply(&prompt, &answer);
        let read: Vec<_> = reply.calls.iter().map(|call| &call.arguments).collect();
        assert_eq!(read, arguments, "{answer}");
        assert_eq!(
            (&*reply.reasoning, &*reply.content),
            ("", content),
            "{answer}"
        );
    }
}

#[test]
fn an_id_depends_on_prompt_seed_tokens_choice_and_position_and_is_new() {
    let model = model(JSON_CALL);
    let call = r#"<tool_call>{"name": "clock", "arguments": {}}</tool_call>"#;
    let ids = |body: &Value, choice, seed: Option<u64>, answer: &str| -> Vec<String> {
        let prompt = model.encode(body).unwrap();
        let temperature = 1000;
        let decoder = ReplyDecoder::new(&prompt.format, &prompt.ids, &[])
            .for_choice(choice, seed.map(|seed| Sampling { temperature, seed }));
        let tokens = model.tokenizer.to_ids(answer, false).unwrap();
        let calls = decoder.read(&model.tokenizer, &tokens, &[]).reply.calls;
        calls.into_iter().map(|call| call.id.unwrap()).collect()
    };
    let history = |id: &str| {
        let call = json!({ "id": id, "function": { "name": "clock", "arguments": "{}" } });
        request(json!({ "messages": [{ "role": "assistant", "tool_calls": [call] }] }))
    };
    let body = history("call_1");
    let first = ids(&body, 0, None, call);
    // This template prints no ids, so both histories give one prompt.
    assert_eq!(ids(&history("call_2"), 0, None, call), first);
    let list = r#"<tool_call>[{"name": "add", "arguments": {}}, {"name": "add", "arguments": {}}]"#;
    let all = [
        ids(&history(&first[0]), 0, None, call),
        ids(&request(json!({})), 0, None, call),
        ids(&body, 1, None, call),
        ids(&body, 0, Some(0), call),
        ids(&body, 0, Some(1), call),
        ids(&body, 0, None, &format!("So.{call}")),
        ids(&body, 0, None, list),
        first,
    ];
    let distinct: BTreeSet<_> = all.iter().flatten().collect();
    assert_eq!(distinct.len(), 9, "{all:?}");
    for id in distinct {
        assert!(
            id.len() == 9 && id.bytes().all(|it| it.is_ascii_alphanumeric()),
            "{id}"
        );
        assert!(id.starts_with(char::is_uppercase), "{id}");
    }
}
