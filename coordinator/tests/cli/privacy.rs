//! Tests that default settings show nobody another's text or weights: in proofs, in their parents, and in
//! files.

use crate::agents::scripted_home;
use crate::checkpoint_server::CheckpointServer;
use crate::endpoint::{Server, chat_request};
use crate::gpu_serving::ask_proxy;
use crate::served_chains::{
    COMPLETIONS, PATIENT, complete, first_prompt, grouped_home, id, next_prompt, text,
};
use crate::toy::{TestHome, folder_contents};
use crate::upstream::decoder_home;
use obelysk_test_models::tiny::Family;
use serde_json::{Value, json};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;

fn command(home: &TestHome, line: &str) -> Command {
    home.command(&Vec::from_iter(line.split(' ')))
}

/// Returns the tokens that anyone can read in a proof.
fn revealed(home: &TestHome, file: &str) -> Vec<u32> {
    let inspected = home.run(&["inspect", file, "--json"]).expect(0).json();
    serde_json::from_value(inspected["ids"].clone()).unwrap()
}

#[test]
fn requests_without_a_user_get_proofs_of_only_their_own_tokens() {
    let home = decoder_home();
    let server = Server::start(&home, &PATIENT);
    let shown = |turn: &Value| {
        let query = "wait=60&scope=conversation&grammar=2";
        let route = format!("/v1/proofs/{}/proof.obk?{query}", id(turn));
        crate::endpoint::download(&server, &route, &home.path("p.obk"));
        revealed(&home, "p.obk")
    };
    let plain = |prompt: Value| {
        let fields = json!({ "prompt": prompt, "continued_proofs": false });
        complete(&server, &[], fields)
    };
    let pair = plain(json!([[10, 11], [47, 11]]));
    let first = plain(json!([20, 21]));
    let _second = plain(json!(next_prompt(&first)));
    assert_eq!(shown(&first), text(&first));
    // The answers of one request still share a proof, which a stranger who repeats one does not get.
    assert!(shown(&pair).starts_with(&text(&pair)) && shown(&pair).contains(&47));
    let repeat = plain(json!([10, 11]));
    assert_eq!(shown(&repeat), text(&pair));
}

#[test]
#[ignore = "slow"]
fn two_proxies_with_one_key_share_no_parent_and_each_keeps_its_chain() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let inherited_tokens = |person: &str, question: &str| {
        let address = &server.address;
        let line = format!(
            "proxy http://{address}/v1 --json --model tiny --listen 127.0.0.1:0 --state {person}"
        );
        let proxy = Server::spawn(&mut command(&home, &line));
        let mut request = chat_request(question);
        let system = json!({ "role": "system", "content": "Work. ".repeat(4) });
        request["messages"]
            .as_array_mut()
            .unwrap()
            .insert(0, system);
        let response = ask_proxy(&proxy, &request);
        assert_eq!(response["obelysk"]["verified"], true, "{response}");
        let latest = server.get("/v1/proofs?continued=true", &[]).json();
        latest["data"][0]["continued"]["inherited_tokens"]
            .as_u64()
            .unwrap()
    };
    assert_eq!(inherited_tokens("alice", "G"), 0);
    assert_eq!(inherited_tokens("bob", "T"), 0);
    assert!(inherited_tokens("alice", "T") > 0);
}

#[test]
fn files_with_prompts_are_private_whatever_the_umask() {
    let home = grouped_home();
    home.write("ids.json", json!(first_prompt()).to_string().as_bytes());
    let randomness = "00".repeat(16);
    for line in [
        "prove --model tiny --prompt Hi --max-tokens 1 --continuable --out p.obk --ids-out ids.json",
        "verify p.obk --model tiny --save-checkpoint p.obc",
        "generate --model tiny --prompt Hi --max-tokens 1 --log state",
        &format!("audit state --model tiny --randomness {randomness} --prove"),
        "audit check audit/report.json --model tiny --page p.html",
    ] {
        let program = command(&home, line);
        let mut shell = Command::new("sh");
        shell.args(["-c", r#"umask 0; exec "$@""#, "sh"]);
        shell.arg(program.get_program()).args(program.get_args());
        let output = shell.current_dir(home.path("")).output().unwrap();
        // The page is written for any verdict.
        assert!(matches!(output.status.code(), Some(0 | 1)), "{output:?}");
    }
    let report = folder_contents(&home.path("audit")).into_iter();
    let report = Vec::from_iter(report.map(|(name, _)| format!("audit/{name}")));
    assert_eq!(report.len(), 3, "{report:?}");
    let others = ["audit", "state/log", "p.obk", "p.obc", "p.html", "ids.json"];
    for name in report.iter().map(String::as_str).chain(others) {
        let mode = home.path(name).metadata().unwrap().permissions().mode();
        assert_eq!(mode & 0o077, 0, "{name}");
    }
}

#[test]
fn api_keys_get_no_proofs_of_weights_that_may_be_a_secret() {
    let home = decoder_home();
    let serve = "serve --json --model tiny --port 0";
    let server = Server::spawn(&mut command(&home, serve));
    let key = home.run(&["key", "create", "buyer"]).expect(0).stdout;
    let key = format!("Authorization: Bearer {}", key.trim());
    let request = json!({ "model": "tiny", "prompt": "Hi", "max_tokens": 1, "prove": false });
    // The key is newer than the server.
    crate::faults::wait_until("the server has read the key", || {
        server.post(COMPLETIONS, &[&key], &request).status == 403
    });
    drop(server);
    let refusal = home.run(&Vec::from_iter(serve.split(' '))).expect(2).stderr;
    assert!(refusal.contains("--public-model tiny"), "{refusal}");
    let other = format!("{serve} --public-model other");
    home.run(&Vec::from_iter(other.split(' '))).expect(2);
    home.write("serve.toml", b"public_models = ['tiny']");
    let server = Server::spawn(&mut command(&home, &format!("{serve} --config serve.toml")));
    assert_eq!(server.post(COMPLETIONS, &[&key], &request).status, 200);
}

#[test]
fn a_model_that_the_hub_shows_to_everyone_needs_no_declaration() {
    let home = TestHome::empty();
    crate::hidden::write_checkpoint(&home, "source", Family::Llama);
    let hub = CheckpointServer::start(&home.path("source"));
    let with_hub = |line: &str, offline: &str| {
        let mut command = command(&home, line);
        command
            .env("HF_ENDPOINT", hub.url())
            .env("HF_HOME", home.path("hf"));
        command.env("HF_HUB_OFFLINE", offline);
        command
    };
    let registered = with_hub("model register hf:a/b --name tiny", "0")
        .output()
        .unwrap();
    assert!(registered.status.success(), "{registered:?}");
    home.run(&["key", "create", "buyer"]).expect(0);
    let serve = "serve --json --model tiny --port 0";
    assert_eq!(
        with_hub(serve, "1").output().unwrap().status.code(),
        Some(2)
    );
    // Once the hub has answered, a restart does not need it.
    for offline in ["0", "1"] {
        let server = Server::spawn(&mut with_hub(serve, offline));
        assert_eq!(server.get("/ready", &[]).status, 200);
    }
}
