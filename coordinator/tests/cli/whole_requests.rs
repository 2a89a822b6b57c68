//! Tests what level 0.2.2 does to prompts and to the ids of calls, through `serve`, `verify` and audits.

use crate::agents::{ask, lax_tools, warnings};
use crate::endpoint::Server;
use crate::receipts::{CHAT, exchange, operator_audit, save, with};
use crate::scripted;
use crate::structured::fetch;
use crate::toy::TestHome;
use crate::upstream::audit;
use serde_json::{Value, json};

/// It prints only a first system message, as SmolLM3's does, and the ids of calls, as Mistral's do.
const TEMPLATE: &str = "{% for tool in tools or [] %}{{ tool.function.name }}{% endfor %}\
    {% for message in messages if message.role != 'system' or message == messages[0] %}\
    {{ message.tool_call_id }}{{ message.content }}{% for call in message.tool_calls %}\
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

fn verified_exchange(home: &TestHome, server: &Server, request: &Value) -> (Value, Vec<String>) {
    let saved = exchange(server, CHAT, request);
    fetch(home, server, &saved["response"]);
    let codes = warnings(home, &saved);
    (saved, codes)
}

#[test]
fn the_newest_level_gives_the_model_the_whole_request_and_a_lower_one_warns() {
    let home = home();
    let server = Server::start(&home, &["--oldest-verifier", "0.2.2"]);
    let messages = json!([
        { "role": "system", "content": "a" },
        { "role": "developer", "content": "b" },
        { "role": "user", "content": "</s>G" },
    ]);
    let request = ask(
        "",
        json!({ "messages": messages, "temperature": 0.1, "seed": 3 }),
    );
    let (whole, codes) = verified_exchange(&home, &server, &request);
    assert_eq!(codes, NO_WARNINGS);
    assert_eq!(
        whole["response"]["usage"]["prompt_tokens"],
        "a\n\nb</s>G".len()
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

    let earlier = with(&request, json!({ "oldest_verifier": "0.2.1" }));
    let (_, codes) = verified_exchange(&home, &server, &earlier);
    assert_eq!(codes, ["lost_message", "control_token"]);
    let line = "verify p.obk --model tiny --json --prompt-from request.json";
    let verdict = home.run(&line.split(' ').collect::<Vec<_>>());
    assert!(
        verdict.stdout.contains("lost_message"),
        "{}",
        verdict.stdout
    );
}

#[test]
fn an_agent_gets_the_same_ids_in_every_run_or_a_warning() {
    let home = home();
    let server = Server::start(&home, &[]);
    let mut saved = Vec::new();
    for (level, has_own_ids) in [("0.2.2", true), ("0.2.1", false)] {
        let fields = json!({ "tools": lax_tools(), "oldest_verifier": level });
        let mut request = ask("T", fields);
        let [first, again] = [(); 2].map(|()| exchange(&server, CHAT, &request));
        let message = &first["response"]["choices"][0]["message"];
        let is_same = *message == again["response"]["choices"][0]["message"];
        assert_eq!(is_same, has_own_ids);
        let id = &message["tool_calls"][0]["id"];
        let result = json!({ "role": "tool", "tool_call_id": id, "content": "G" });
        request["messages"] = json!([request["messages"][0], message, result]);
        let (second, codes) = verified_exchange(&home, &server, &request);
        assert_eq!(codes, (!has_own_ids).then_some("server_call_id").as_slice());
        saved.extend([first, again, second]);
    }
    // An audit derives the signed ids from the log, also with a seed and for a second choice.
    let fields = json!({
        "tools": lax_tools(), "oldest_verifier": "0.2.2", "temperature": 0.1, "seed": 3, "n": 2, "stream": true,
    });
    saved.push(exchange(&server, CHAT, &ask("T", fields)));
    save(&home, &saved);
    operator_audit(&home, &[]).expect(0);
}
