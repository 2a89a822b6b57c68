//! Tests that the prefix cache of `serve` saves a user's earlier tokens, nobody else's, and changes
//! no answer: in one process, on a GPU and on a cluster that loses a node.

use super::{Cluster, FAILOVER_SETTINGS, registrar_home};
use crate::endpoint::{Server, chat_request};
use crate::receipts::{CHAT, RESPONSES, with};
use crate::stand_in::stand_in;
use crate::structured::{json_format, verify};
use crate::toy::TestHome;
use crate::upstream::fetch_proof;
use serde_json::{Value, json};

const PROMPT_TOKENS: u64 = 20;

/// Sends each request to a server with the cache and to one without, and compares the answers.
struct ServerPair {
    cached: Server,
    plain: Server,
}

impl ServerPair {
    fn new(cached: Server, registrar: &TestHome) -> Self {
        let args = [
            "--prove",
            "none",
            "--prefix-cache-mb",
            "0",
            "--state",
            "plain",
        ];
        let plain = Server::start(registrar, &args);
        Self { cached, plain }
    }

    /// Returns the response, and the number of its cached tokens.
    fn post(&self, path: &str, request: &Value) -> (Value, u64) {
        let [cached, plain] = [&self.cached, &self.plain].map(|server| {
            let response = server.post(path, &[], request);
            assert_eq!(response.status, 200, "{}", response.body);
            response.json()
        });
        assert_eq!(cached["choices"], plain["choices"], "{request}");
        assert!(plain["usage"]["prompt_tokens_details"].is_null());
        let tokens = cached["usage"]["prompt_tokens_details"]["cached_tokens"].as_u64();
        (cached, tokens.unwrap_or(0))
    }

    /// Completes `text`, appends the answer and a further token, and returns as [`Self::post`].
    fn turn(&self, text: &mut Vec<Value>, options: Value) -> (Value, u64) {
        let request =
            json!({ "model": "tiny", "prompt": text, "max_tokens": 3, "return_token_ids": true });
        let (response, cached_tokens) = self.post("/v1/completions", &with(&request, options));
        text.extend(
            response["choices"][0]["token_ids"]
                .as_array()
                .unwrap()
                .clone(),
        );
        text.push(json!(9));
        (response, cached_tokens)
    }

    /// Requires that a turn computes only the last answer's last token, and the one after it.
    #[track_caller]
    fn cached_turn(&self, text: &mut Vec<Value>, options: Value) -> Value {
        let expected = text.len() as u64 - 2;
        let (response, cached_tokens) = self.turn(text, options);
        assert_eq!(cached_tokens, expected);
        response
    }

    fn check_schema(&self) {
        let schema = json!({ "enum": ["a", "b"] });
        let options =
            json!({ "response_format": json_format(&schema), "temperature": 1, "seed": 3 });
        let request = with(
            &chat_request("Which of the two letters do you like best?"),
            options,
        );
        self.post(CHAT, &request);
        let (response, cached_tokens) = self.post(CHAT, &request);
        assert_eq!(response["usage"]["prompt_tokens"], cached_tokens + 1);
    }
}

fn first_prompt() -> Vec<Value> {
    (10..10 + PROMPT_TOKENS).map(Value::from).collect()
}

#[test]
#[ignore = "slow"]
fn only_the_same_key_and_user_reuse_a_prompt_and_both_apis_verify() {
    let home = registrar_home();
    home.write("serve.toml", b"batch_wait_s = 0\n");
    let cached = Server::start(&home, &["--prove", "requested", "--config", "serve.toml"]);
    let servers = ServerPair::new(cached, &home);
    let mut text = first_prompt();
    assert_eq!(servers.turn(&mut text, json!({})).1, 0);
    servers.cached_turn(&mut text, json!({ "temperature": 1, "seed": 1 }));
    servers.cached_turn(
        &mut text,
        json!({ "temperature": 1, "seed": 1, "top_k": 3 }),
    );
    assert_eq!(servers.turn(&mut text, json!({ "user": "bob" })).1, 0);
    servers.check_schema();

    let server = &servers.cached;
    let question = "Is this question long enough to be worth caching?";
    let chat = with(&chat_request(question), json!({ "prove": true }));
    let responses =
        json!({ "model": "tiny", "input": question, "max_output_tokens": 2, "prove": true });
    server.post(CHAT, &[], &chat_request(question));
    for (path, request, count) in [
        (CHAT, &chat, "/usage/prompt_tokens_details/cached_tokens"),
        (
            RESPONSES,
            &responses,
            "/usage/input_tokens_details/cached_tokens",
        ),
    ] {
        let response = server.post(path, &[], request).json();
        assert!(response.pointer(count).unwrap().as_u64() > Some(PROMPT_TOKENS));
        fetch_proof(
            &home,
            server,
            &response["obelysk"]["proofs"][0]["id"],
            "p.obk",
        );
        verify(&home, request, &response).expect(0);
    }

    let [alice, bob] = ["alice", "bob"].map(|name| {
        let created = home.run(&["key", "create", name, "--state", "keyed", "--json"]);
        format!(
            "Authorization: Bearer {}",
            created.expect(0).json()["key"].as_str().unwrap()
        )
    });
    let keyed = Server::start(&home, &["--prove", "none", "--state", "keyed"]);
    let is_cached = [&alice, &bob, &alice].map(|key| {
        let response = keyed.post(CHAT, &[key], &chat_request(question)).json();
        response["usage"]["prompt_tokens_details"].is_object()
    });
    assert_eq!(is_cached, [false, false, true]);
}

#[test]
#[ignore = "long: the stand-in GPU interprets several proofs"]
fn a_gpu_reuses_prefixes_and_follows_schemas_and_top_k_like_the_cpu() {
    let Some(machine) = stand_in() else { return };
    let home = registrar_home();
    let serve =
        "serve --json --model tiny --listen 127.0.0.1:0 --prove none --device cuda:0 --gpu-only";
    let mut command = home.command(&serve.split(' ').collect::<Vec<_>>());
    let _libraries = machine.prepare(&mut command);
    let servers = ServerPair::new(Server::spawn(&mut command), &home);
    let mut text = first_prompt();
    servers.turn(&mut text, json!({}));
    servers.cached_turn(
        &mut text,
        json!({ "temperature": 2, "seed": 1, "top_k": 2 }),
    );
    servers.check_schema();
}

#[test]
#[ignore = "long: a slow variant of generating on a cluster"]
fn a_cluster_reuses_prefixes_after_their_proofs_and_recomputes_those_of_a_lost_node() {
    let registrar = registrar_home();
    let mut cluster = Cluster::start(FAILOVER_SETTINGS);
    (0..2).for_each(|_| cluster.add_node(TestHome::empty()));
    cluster.push_model(&registrar);
    cluster.wait_for_placement(2);
    let servers = ServerPair::new(cluster.serve(&["--prove", "requested"]), &registrar);
    let prove = |response: &Value| {
        let id = response["obelysk"]["proofs"][0]["id"].as_str().unwrap();
        assert_eq!(servers.cached.wait_for_proof(id)["state"], "proved");
    };
    let mut text = first_prompt();
    prove(&servers.turn(&mut text, json!({ "prove": true })).0);
    // This proof starts from hidden states that the stages copied.
    prove(&servers.cached_turn(&mut text, json!({ "prove": true })));
    servers.cached_turn(&mut text, json!({ "temperature": 1, "seed": 1 }));
    assert_eq!(
        servers.turn(&mut text.clone(), json!({ "user": "bob" })).1,
        0
    );
    servers.check_schema();

    cluster.nodes[1].0.kill();
    servers.turn(&mut text, json!({}));
    servers.cached_turn(&mut text, json!({}));
    assert_eq!(cluster.quarantined_nodes(), [""; 0]);
}
