//! Tests that top-p applies to a whole large vocabulary, in one process and on nodes, and that an answer
//! fails if its proof could not list its candidates.

use super::{Cluster, SETTINGS, register_source_with};
use crate::endpoint::Server;
use crate::receipts::{assert_fails, with};
use crate::served_chains::COMPLETIONS;
use crate::structured::{fetch, verify};
use crate::toy::TestHome;
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::{Value, json};

/// Returns a home whose model finds all of its 16,000 tokens about equally likely.
fn flat_home() -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        vocab: 16_000,
        width: 32,
        layers: 4,
        heads: 2,
        kv_heads: 1,
        ffn: 32,
        positions: 512,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 1, &options).unwrap();
    register_source_with(home, &["--groups", "2"])
}

fn request(fields: Value) -> Value {
    let request = json!({
        "model": "tiny", "prompt": [5, 6], "temperature": 2, "top_p": 0.5, "seed": 1, "max_tokens": 8,
        "ignore_eos": true, "return_token_ids": true,
    });
    with(&request, fields)
}

#[test]
#[ignore = "slow"]
fn top_p_keeps_thousands_of_tokens_and_too_many_candidates_fail_the_answer() {
    let home = flat_home();
    let mut cluster = Cluster::start(SETTINGS);
    cluster.push_model(&home);
    cluster.add_node(TestHome::empty());
    cluster.wait_for_placement(1);
    let mut answers = Vec::new();
    for server in [Server::start(&home, &[]), cluster.serve(&[])] {
        let ask = |fields| server.post(COMPLETIONS, &[], &request(fields));
        let ids = |response: &Value| response["choices"][0]["token_ids"].clone();
        let response = ask(json!({})).json();
        assert_eq!(response["obelysk"]["top_k"], 32_768, "{response}");
        fetch(&home, &server, &response);
        let verdict = verify(&home, &request(json!({})), &response).expect(0);
        assert!(
            !verdict.stdout.contains("waived_parameter"),
            "{}",
            verdict.stdout
        );
        // These lists would not fit the header of a frame.
        let scored = json!({ "max_tokens": 60, "logprobs": 1, "prove": false });
        let scored = ask(scored).json();
        answers.push((home.read("p.obk"), scored["choices"].clone()));
        assert!(scored["choices"][0]["logprobs"].is_object(), "{scored}");

        let narrow = json!({ "top_k": 64, "prove": false });
        assert_ne!(ids(&ask(narrow.clone()).json()), ids(&response));
        assert_fails(verify(&home, &request(narrow), &response), "top-k");

        let endless = ask(json!({ "max_tokens": 500 }));
        assert_eq!(endless.error_code(), (400, "too_many_candidates".into()));
    }
    assert!(answers[0] == answers[1]);

    let prove = "prove --ids 5,6 --temperature 2 --top-p 0.5 --seed 1 --max-tokens 500 --ignore-eos \
                 --out long.obk";
    let stderr = cluster
        .run(&Vec::from_iter(prove.split(' ')))
        .expect(2)
        .stderr;
    assert!(stderr.contains("give a top-k of at most 100"), "{stderr}");
}
