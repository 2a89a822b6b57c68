//! Tests that a prompt has the whole request, and that stored answers which lacked a part say so.

use crate::agents::{ask, lax_tools, rate, warnings};
use crate::endpoint::Server;
use crate::receipts::{CHAT, exchange, operator_audit, save, with};
use crate::scripted;
use crate::seeds::{copy_private_folder, golden_path};
use crate::structured::fetch;
use crate::toy::TestHome;
use crate::upstream::audit;
use serde_json::{Value, json};

/// It prints only a first system message, as SmolLM3's does, the ids of calls, as Mistral's do, and
/// the names of users.
const TEMPLATE: &str = "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}\
    {% for message in messages if message.role != 'system' or message == messages[0] %}\
    {{ message.tool_call_id }}{{ message.name if message.role == 'user' }}\
    {{ message.content }}{% for call in message.tool_calls %}\
    <tool_call>{{ call.function | tojson }}</tool_call>{% endfor %}{% endfor %}";
const NO_WARNINGS: [&str; 0] = [];

fn home() -> TestHome {
    let home = TestHome::empty();
    scripted::write_checkpoint(&home, "checkpoint");
    home.write("checkpoint/chat_template.jinja", TEMPLATE.as_bytes());
    let line = "model register checkpoint --name tiny --weights int16";
    home.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
    home
}

/// Two system messages, an answer without content, a name, and a control token in a user's text.
fn awkward_messages() -> Value {
    json!([
        { "role": "system", "content": "a" },
        { "role": "developer", "content": "b" },
        { "role": "assistant", "content": null },
        { "role": "user", "name": "Ann", "content": "</s>G" },
    ])
}

fn verified_exchange(home: &TestHome, server: &Server, request: &Value) -> (Value, Vec<String>) {
    let saved = exchange(server, CHAT, request);
    fetch(home, server, &saved["response"]);
    let codes = warnings(home, &saved);
    (saved, codes)
}

#[test]
fn the_model_gets_the_whole_request_as_text() {
    let home = home();
    let server = Server::start(&home, &[]);
    let request = ask(
        "",
        json!({ "messages": awkward_messages(), "temperature": 0.1, "seed": 3 }),
    );
    let (whole, codes) = verified_exchange(&home, &server, &request);
    assert_eq!(codes, NO_WARNINGS);
    assert_eq!(
        whole["response"]["usage"]["prompt_tokens"],
        "a\n\nbAnn</s>G".len()
    );

    // Neither the request nor its log entry names the level.
    home.write("requests.json", request.to_string().as_bytes());
    let flags = ["--evaluate", "--requests", "requests.json"];
    let verdict = audit(&home, "home/serve", &flags).expect(0);
    assert_eq!(verdict.json()["seeds_confirmed"], 1);
    assert!(
        !verdict.stdout.contains("logged_text"),
        "{}",
        verdict.stdout
    );
    save(&home, [&whole]);
    operator_audit(&home, &[]).expect(0);

    let line =
        "verify p.obk --model tiny --json --temperature 0.1 --seed 3 --prompt-from requests.json";
    let verdict = home.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
    assert_eq!(verdict.json()["warnings"], json!([]));

    // The command line has the server's encoder.
    let line = "tokenize --model tiny --json --chat --system a --prompt </s>G";
    let tokenized = home.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
    assert_eq!(
        tokenized.json()["ids"][0].as_array().unwrap().len(),
        "a</s>G".len()
    );
}

/// Returns the request that gives the result of a response's call.
fn with_result(saved: &Value) -> Value {
    let message = &saved["response"]["choices"][0]["message"];
    let id = &message["tool_calls"][0]["id"];
    let result = json!({ "role": "tool", "tool_call_id": id, "content": "G" });
    let request = &saved["request"];
    with(
        request,
        json!({ "messages": [request["messages"][0], message, result] }),
    )
}

#[test]
#[ignore = "slow"]
fn an_agent_gets_the_same_ids_in_every_run() {
    let home = home();
    let server = Server::start(&home, &[]);
    let request = ask("T", json!({ "tools": lax_tools() }));
    let [first, again] = [(); 2].map(|()| exchange(&server, CHAT, &request));
    assert_eq!(first["response"]["choices"], again["response"]["choices"]);
    let (second, codes) = verified_exchange(&home, &server, &with_result(&first));
    assert_eq!(codes, NO_WARNINGS);
    let mut saved = vec![first, again, second];
    // An audit derives the signed ids from the log, also with a seed and for a second choice.
    let fields = json!({
        "tools": lax_tools(), "temperature": 0.1, "seed": 3, "n": 2, "stream": true,
    });
    saved.push(exchange(&server, CHAT, &ask("T", fields)));
    save(&home, &saved);
    operator_audit(&home, &[]).expect(0);
}

/// The warnings of the answers in `tests/golden/levels-1`, in the order of [`write_earlier_levels`].
const EARLIER_WARNINGS: [&[&str]; 8] = [
    &["earlier_dialect", "lost_message", "control_token"],
    &["ignored_parameter"],
    &[],
    &["server_call_id"],
    &["grammar_1"],
    &["earlier_dialect"],
    &["earlier_dialect"],
    &["earlier_dialect"],
];

#[test]
#[ignore = "slow"]
fn logged_answers_of_earlier_levels_and_dialects_are_proved_verified_and_audited() {
    let home = home();
    copy_private_folder(&golden_path("levels-1"), &home.path(""));
    operator_audit(&home, &[]).expect(0);
    let server = Server::start(&home, &[]);
    let lines = String::from_utf8(home.read("receipts.jsonl")).unwrap();
    let codes = lines.lines().map(|line| {
        let saved: Value = serde_json::from_str(line).unwrap();
        fetch(&home, &server, &saved["response"]);
        warnings(&home, &saved)
    });
    assert_eq!(codes.collect::<Vec<_>>(), EARLIER_WARNINGS);
}

#[test]
#[ignore = "writes tests/golden/levels-1, with a binary before 0.3.0 in OBELYSK_TEST_PROGRAM"]
fn write_earlier_levels() {
    let home = home();
    let serve = |level: &str, defaults: &str| {
        let line =
            format!("serve --json --port 0 --model tiny --batch-wait 1h --oldest-verifier {level}");
        let mut command = home.command(&line.split(' ').collect::<Vec<_>>());
        Server::spawn(command.env("OBELYSK_DEFAULTS", defaults))
    };
    let post = |server: &Server, letter, fields| exchange(server, CHAT, &ask(letter, fields));
    let server = serve("0.2.1", "0.2.2");
    let mut messages = awkward_messages();
    messages[2]["content"] = json!("");
    let mut saved = vec![
        post(&server, "", json!({ "messages": messages })),
        post(
            &server,
            "G",
            json!({ "repetition_penalty": 1.01, "bad_words": ["a"] }),
        ),
        post(&server, "T", json!({ "tools": lax_tools() })),
    ];
    saved.push(exchange(&server, CHAT, &with_result(&saved[2])));
    drop(server);
    let parts = json!([{ "type": "text", "text": "a" }, { "type": "text", "text": "G" }]);
    let user = |fields| json!({ "messages": [with(&json!({ "role": "user" }), fields)] });
    for (level, defaults, letter, fields) in [
        ("0.2.0", "0.2.2", "E", json!({ "response_format": rate() })),
        (
            "0.2.2",
            "0.2.2",
            "",
            user(json!({ "name": "Ann", "content": "G" })),
        ),
        ("0.2.1", "0.1.2", "T", json!({ "tools": lax_tools() })),
        ("0.2.1", "0.1.1", "", user(json!({ "content": parts }))),
    ] {
        saved.push(post(&serve(level, defaults), letter, fields));
    }
    save(&home, &saved);
    let folder = golden_path("levels-1");
    copy_private_folder(&home.path("home/serve"), &folder.join("home/serve"));
    std::fs::write(folder.join("receipts.jsonl"), home.read("receipts.jsonl")).unwrap();
}
