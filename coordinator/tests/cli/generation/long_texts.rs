//! Tests the limit of `serve` on the tokens of a prompt and its answer.

use super::register_source;
use crate::endpoint::Server;
use crate::receipts::with;
use crate::structured::verify;
use crate::toy::TestHome;
use crate::upstream::fetch_proof;
use obelysk_test_models::tiny::{self, Family, Options};
use serde_json::{Value, json};

const CONTEXT: usize = 4300;

fn long_model_home() -> TestHome {
    let home = TestHome::empty();
    std::fs::create_dir(home.path("source")).unwrap();
    let options = Options {
        layers: 1,
        positions: CONTEXT as _,
        ..Options::for_family(Family::Llama)
    };
    tiny::write(Family::Llama, &home.path("source"), 3, &options).unwrap();
    register_source(home)
}

fn request(prompt_tokens: usize) -> Value {
    json!({ "model": "tiny", "prompt": vec![7; prompt_tokens], "max_tokens": 2 })
}

#[test]
#[ignore = "slow"]
fn the_default_is_the_context_and_a_setting_is_obeyed_and_named_or_lowered() {
    let home = long_model_home();
    let refusal = |server: &Server, tokens| {
        let error = &server.post("/v1/completions", &[], &request(tokens)).json()["error"];
        assert_eq!(error["code"], "context_length_exceeded");
        error["message"].as_str().unwrap().to_owned()
    };
    let server = Server::start(&home, &["--prove", "none"]);
    assert_eq!(
        server.post("/v1/completions", &[], &request(4200)).status,
        200
    );
    assert!(refusal(&server, CONTEXT).contains("model's maximum context length is 4300"));
    let scored = with(&request(4200), json!({ "echo": true, "logprobs": 1 }));
    let refused = server.post("/v1/completions", &[], &scored);
    assert!(refused.status == 400 && refused.body.contains("is 4096 tokens"));
    // The bias keeps the answer from ending by itself.
    let uncapped = json!({
        "model": "tiny", "prompt": vec![7; 1022], "max_tokens": -1, "logit_bias": { "7": 100 },
    });
    let usage = &server.post("/v1/completions", &[], &uncapped).json()["usage"];
    assert_eq!(usage["total_tokens"], CONTEXT);
    drop(server);

    let server = Server::start(&home, &["--prove", "none", "--max-tokens", "4200"]);
    let message = refusal(&server, 4200);
    assert!(message.contains("is 4200 tokens") && message.contains("--max-tokens"));
    drop(server);

    let mut command = home.command(&["serve", "--json", "--model", "tiny", "--port", "0"]);
    command.args(["--prove", "none", "--max-tokens", "8192"]);
    let server = Server::spawn_with_log(&mut command, &home.path("serve.log"));
    assert!(refusal(&server, CONTEXT).contains("maximum context length is 4300"));
    let log = String::from_utf8(home.read("serve.log")).unwrap();
    assert!(
        log.contains("at most 4300 tokens") && log.contains("8192 is lowered"),
        "{log}"
    );
}

#[test]
#[ignore = "long: it proves more than 4,096 tokens"]
fn an_answer_whose_layers_take_several_passes_is_proved() {
    let home = long_model_home();
    let server = Server::start(&home, &["--max-tokens", "4300"]);
    let response = server.post("/v1/completions", &[], &request(4100)).json();
    fetch_proof(
        &home,
        &server,
        &response["obelysk"]["proofs"][0]["id"],
        "p.obk",
    );
    verify(&home, &request(4100), &response).expect(0);
}
