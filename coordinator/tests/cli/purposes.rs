//! Tests `model register --for`.

use crate::registering::{model_id, register, write_checkpoint};
use crate::toy::{RunOutput, TestHome};
use obelysk_test_models::tiny::{Family, Options};
use obelysk_test_support::http::{MockServer, Response};
use serde_json::json;

fn checkpoint() -> TestHome {
    let home = TestHome::empty();
    let options = Options {
        layers: 1,
        positions: 32,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&home, Family::Llama, &options);
    home
}

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

#[test]
fn small_proofs_have_the_reported_limits() {
    let home = checkpoint();
    let small = register(&home, "small", &["--for", "small-proofs"]).expect(0);
    let switched = register(&home, "two", &["--groups", "2"]).expect(0);
    assert_eq!(model_id(&small), model_id(&switched));
    let limits = &small.json()["limits"];
    assert_eq!(
        json!([limits["max_tokens"], limits["tokens"]]),
        json!([32, 32])
    );
    let prove = "prove --model small --ids 5 --max-tokens 31 --ignore-eos --out p.obk";
    home.run(&words(prove)).expect(0);
    let ratio = home.read("p.obk").len() as f64 / limits["proof_bytes"].as_f64().unwrap();
    assert!((0.8..1.25).contains(&ratio), "{ratio}");
}

#[test]
fn purposes_combine() {
    let home = checkpoint();
    let line = "model register float --name m --for private,small-proofs";
    let text = home.run(&words(line)).expect(0).stdout;
    for field in ["longest text", "proof size", "model renew"] {
        assert!(text.contains(field), "{text}");
    }
    let shown = home.run(&words("model show m --json")).expect(0).json();
    assert_eq!(
        json!([shown["hidden"], shown["trees"]]),
        json!([true, "groups"])
    );
}

#[test]
#[ignore = "long: hashes a model with Poseidon"]
fn a_model_for_starknet_fits_the_contract() {
    let home = checkpoint();
    let registered = register(&home, "m", &["--for", "starknet"]).expect(0);
    assert!(registered.json()["starknet"].is_object());
    let shown = home.run(&words("model show m --json")).expect(0).json();
    assert_eq!(json!([shown["suite"], shown["trees"]]), json!([2, "joint"]));
    let cost = home.run(&words("chain cost --model m --json")).expect(0);
    assert_eq!(cost.json()["submit"]["fits"], true);
}

#[test]
#[ignore = "long: hashes a model with Poseidon"]
fn a_name_with_int8_weights_keeps_its_id_for_starknet() {
    let home = checkpoint();
    let switches = words("--suite poseidon252 --weights int8 --accept-low-fidelity");
    let first = register(&home, "m", &switches).expect(0);
    let again = register(&home, "m", &words("--for starknet --accept-low-fidelity")).expect(0);
    assert_eq!(model_id(&again), model_id(&first));
}

#[test]
fn impossible_combinations_are_refused_before_any_download() {
    let home = TestHome::empty();
    let hub = MockServer::start(|_| Response::new(404, ""));
    for (arguments, reason) in [
        (
            "smollm2 --for starknet,private",
            "cannot verify hidden weights",
        ),
        (
            "smollm2 --for starknet --hidden",
            "cannot verify hidden weights",
        ),
        (
            "smollm2 --for starknet,small-proofs --groups 2",
            "the fewest groups",
        ),
        (
            "smollm2 --for starknet --suite blake2s",
            "cannot be used with",
        ),
        (
            "smollm2 --for starknet --security 128",
            "cannot reach 128 bits",
        ),
        ("smollm2 --for private --weights int8", "remove --weights"),
        ("minilm --for private", "is an encoder"),
        ("smollm2 --for small-proofs --groups 3", "the fewest groups"),
        (
            "hf:a/b --weights int8 --basis rotated",
            "--basis applies only",
        ),
    ] {
        let mut command = home.command(&words(&format!("model register {arguments}")));
        let output = command.env("HF_ENDPOINT", hub.url()).output().unwrap();
        let stderr = RunOutput::from(output).expect(2).stderr;
        assert!(stderr.contains(reason), "{arguments}: {stderr}");
        assert!(hub.requests().is_empty(), "{arguments}");
    }
    let help = home.run(&words("model register --help")).expect(0).stdout;
    let (main, advanced) = help.split_once("Advanced:").unwrap();
    assert!(main.contains("--for <PURPOSE>") && !main.contains("--groups"));
    assert!(advanced.contains("--suite <SUITE>"));
}
