//! Tests that a prompt of level 0.2.2 keeps the JSON that the model and the client wrote.

use crate::model::{JSON_CALL, Model, chat_with_tools, template};
use obelysk_response::reply::{
    Abilities, Fields, Kind, Prompt, RequestRules, read_request, rebuild_prompt, to_chat_request,
};
use obelysk_text::tokenizer::Tokenize;
use serde_json::{Value, json};

/// Like SmolLM3's and Granite's, this template names the tag of calls but prints no earlier ones.
const CALLS_IN_CONTENT: &str = "{% if tools %}{{ tools | tojson }}Write <tool_call>JSON</tool_call>.\
    {% endif %}{% for m in messages %}[{{ m.role }}]{{ m.content }};{% endfor %}\
    {% if add_generation_prompt %}[assistant]{% endif %}";
/// Calls as a model may write them: unsorted, with odd spaces, escapes and digits.
const ARGUMENTS: [&str; 4] = [
    r#"{"path": "a.py", "old": "x", "new": "y"}"#,
    r#"{"euros":5.10,  "to": {"z": 1e3, "name": "Zo\u00eb \/"}}"#,
    "{\n  \"b\": [1 , 2],\n  \"a\": 123456789012345678901234567890\n}",
    "{ }",
];
const SCHEMA: &str = r#"{"properties": {"path": {"title": "Path", "type": "string"}, "old": {"enum": [0.1, null]}, "new": {}}, "required": ["path"], "type": "object"}"#;

/// Takes one step for each of [`ARGUMENTS`]. Returns whether each prompt starts with the tokens of
/// the last prompt and answer.
fn continues(model: &Model, level: &str, write: impl Fn(&str) -> String) -> bool {
    let mut body = chat_with_tools(json!({ "oldest_verifier": level }));
    ARGUMENTS.iter().enumerate().all(|(step, arguments)| {
        let prompt = model.encode(&body).unwrap();
        let answer = write(arguments);
        let message = model.reply(&prompt, &answer).message("chatcmpl-0", step);
        let id = &message["tool_calls"][0]["id"];
        let result = json!({ "role": "tool", "tool_call_id": id, "content": "done" });
        body["messages"]
            .as_array_mut()
            .unwrap()
            .extend([message, result]);
        let text = [prompt.ids, model.tokenizer.to_ids(&answer, false).unwrap()].concat();
        model.encode(&body).unwrap().ids.starts_with(&text)
    })
}

#[test]
fn the_next_prompt_starts_with_the_arguments_as_the_model_wrote_them() {
    let model = Model::new(&template(JSON_CALL), &[]);
    let write = |arguments: &str| {
        format!(r#"<tool_call>{{"name": "add", "arguments": {arguments}}}</tool_call>"#)
    };
    assert!(continues(&model, "0.2.2", write));
    assert!(!continues(&model, "0.2.1", write));
}

#[test]
fn calls_that_move_into_the_content_keep_their_spaces() {
    let model = Model::new(CALLS_IN_CONTENT, &[]);
    let write = |arguments: &str| {
        format!("<tool_call>\n{{\"name\": \"add\", \"arguments\": {arguments}}}\n</tool_call>")
    };
    assert!(continues(&model, "0.2.2", write));
    assert!(!continues(&model, "0.2.1", write));
}

#[test]
fn a_template_that_asks_for_another_style_gets_it_in_the_written_order() {
    let styles = "{% set a = c.arguments %}{{ a | tojson(separators=[',', ':']) }} \
        {{ a | tojson(sort_keys=true) }} {{ a.keys() | list }} {{ a.z[-1] }} {{ a | length }} {{ a }}";
    let model = Model::new(&template(&format!("{JSON_CALL}{styles}")), &[]);
    let function = json!({ "name": "add", "arguments": r#"{"z": [1,2], "a":0, "a": true}"# });
    let call = json!({ "role": "assistant", "tool_calls": [{ "id": "1", "function": function }] });
    let body = chat_with_tools(json!({ "oldest_verifier": "0.2.2", "messages": [call] }));
    let expected =
        r#"{"z":[1,2],"a":true} {"a": true, "z": [1, 2]} ['z', 'a'] 2 2 {'z': [1, 2], 'a': True}"#;
    let prompt = model.prompt(&body);
    assert!(prompt.contains(expected), "{prompt}");
}

fn chat_body(level: &str, schema: &str) -> String {
    format!(
        r#"{{"model": "m", "oldest_verifier": "{level}", "messages": [{{"role": "user", "content": "Hi"}}],
        "tools": [{{"function": {{"parameters": {schema}, "name": "edit"}}, "type": "function"}},
        {{"type": "function", "function": {{"name": "clock"}}}}]}}"#
    )
}

/// Returns a request's prompt, and the log's copy of it.
fn read(body: &[u8]) -> (Prompt, Value) {
    let request = read_request(Kind::Chat, body, RequestRules::default(), |_| {
        Abilities::ALL
    });
    request.unwrap().prompts.remove(0)
}

#[test]
fn a_schema_keeps_its_order_on_both_apis_and_in_the_log() {
    let model = Model::new(&template(JSON_CALL), &[]);
    let render = |body: &[u8]| {
        let ids = rebuild_prompt(body, &model.tokenizer, Some(&model.template), model.dialect);
        model.tokenizer.to_text(&ids.unwrap(), true).unwrap()
    };
    let body = chat_body("0.2.2", &SCHEMA.replace(": ", ":\n "));
    let prompt = render(body.as_bytes());
    let function = format!(r#"{{"name": "edit", "description": "", "parameters": {SCHEMA}}}"#);
    assert!(prompt.contains(&function), "{prompt}");

    let responses = format!(
        r#"{{"model": "m", "oldest_verifier": "0.2.2", "input": "Hi", "tools":
        [{{"type": "function", "name": "edit", "parameters": {SCHEMA}}}, {{"type": "function", "name": "clock"}}]}}"#
    );
    assert_eq!(render(responses.as_bytes()), prompt);
    let mut fields = Fields::read(responses.as_bytes()).unwrap();
    to_chat_request(&mut fields, &|_| None).unwrap();
    assert_eq!(render(&fields.into_body()), prompt);

    let (_, mut logged) = read(body.as_bytes());
    logged["model"] = json!("m");
    assert_eq!(render(logged.to_string().as_bytes()), prompt);
    // The attached text gives only the order, so it cannot show the model another schema.
    logged["tools"][0]["written_parameters"] = json!(r#"{"title": "forged"}"#);
    assert!(!render(logged.to_string().as_bytes()).contains("forged"));

    let sorted = r#"{"type": "object", "properties": {"new": {}, "old": {"enum": [0.1, null]}, "path": {"type": "string", "title": "Path"}}, "required": ["path"]}"#;
    assert!(render(chat_body("0.2.1", SCHEMA).as_bytes()).contains(sorted));
}

#[test]
fn a_saved_request_gets_the_logged_order_only_for_the_same_schema() {
    let prompt = |schema: &str| read(chat_body("0.2.2", schema).as_bytes()).0;
    let sorted = SCHEMA.parse::<Value>().unwrap().to_string();
    for (saved, is_same) in [
        (sorted.clone(), true),
        (sorted.replace("old", "was"), false),
    ] {
        let mut saved = prompt(&saved);
        assert_ne!(saved, prompt(SCHEMA));
        saved.restore_key_order(&prompt(SCHEMA));
        assert_eq!(saved == prompt(SCHEMA), is_same);
    }
}
