//! Tests that presets with known ids verify without their weights.

use crate::seeds::{copy_private_folder, golden_path};
use crate::toy::{RunOutput, TestHome};
use obelysk_runtime::models::defaults::RELEASES;
use obelysk_runtime::models::known;
use obelysk_test_support::http::{MockServer, Response};
use serde_json::{Value, json};

/// Returns a new home folder beside `p.obk`, a proof of `pocket` with the int8 weights of release 0.2.0.
fn new_machine() -> TestHome {
    let home = TestHome::empty();
    std::fs::copy(golden_path("known-1/pocket.obk"), home.path("p.obk")).unwrap();
    home
}

fn id_of(preset: &str, release: &str) -> &'static str {
    let mut all = known::all().iter();
    let found = all.find(|known| known.preset == preset && known.release == release);
    found.unwrap().model_id
}

fn verify(home: &TestHome, options: &[&str]) -> RunOutput {
    run_without_hub(home, &[&["verify", "p.obk", "--model"], options].concat())
}

/// Runs a command with a hub that has no models.
fn run_without_hub(home: &TestHome, args: &[&str]) -> RunOutput {
    let hub = MockServer::start(|_| Response::new(404, ""));
    home.command(&[args, &["--json"]].concat())
        .env("HF_ENDPOINT", hub.url())
        .env("HF_HUB_CACHE", home.path("hub"))
        .output()
        .unwrap()
        .into()
}

#[test]
fn every_known_id_is_that_of_its_shipped_registration() {
    let home = new_machine();
    for known in known::all() {
        assert!(known.is_current() || RELEASES.iter().any(|r| r.release == known.release));
        let commit = known.source.split_once('@').map(|(_, commit)| commit.len());
        assert!(commit == Some(40) || known.source == "pocket", "{known:?}");
        let is_proved = known.model_id == id_of("pocket", "0.2.0");
        let output = verify(&home, &[known.preset, "--model-id", known.model_id]);
        let verdict = output.expect((!is_proved).into()).json();
        assert_eq!(verdict["model_id"], known.model_id);
    }
    assert!(!home.path("home/models").exists());
    let released = std::fs::read(golden_path("upgrades.json")).unwrap();
    let released: Value = serde_json::from_slice(&released).unwrap();
    for release in ["4107a5c", "7ca264fa"] {
        assert_eq!(
            released["pocket"][release]["model_id"],
            id_of("pocket", release)
        );
    }
}

#[test]
fn a_preset_verifies_with_its_texts_and_without_being_registered() {
    let home = new_machine();
    let honest = [
        "pocket",
        "--prompt",
        "In the",
        "--completion",
        " four",
        "--max-tokens=1",
    ];
    assert_eq!(
        verify(&home, &honest).expect(0).json()["warnings"],
        json!([])
    );
    verify(&home, &["pocket", "--prompt", "In a"]).expect(1);

    // Neither a changed cache nor a folder that is named like the id replaces the model.
    let id = id_of("pocket", "0.2.0");
    copy_private_folder(&golden_path("74861ab/home/models/drawn"), &home.path(id));
    for file in ["registered.obr", "manifest.json", "tokenizer.json"] {
        let other = home.read(&format!("{id}/{file}"));
        home.write(&format!("home/cache/known/{id}/pocket/{file}"), &other);
    }
    verify(&home, &[id, "--prompt", "In the"]).expect(0);

    let sdk = obelysk_sdk::Home::at(home.path("home")).unwrap();
    let model = sdk.open_for_verifying(id).unwrap();
    let verifier = obelysk_sdk::Verifier::new(&model).prompt("In the");
    assert!(
        verifier
            .verify(home.read("p.obk"))
            .unwrap()
            .warnings()
            .is_empty()
    );
    assert!(!home.path("home/models").exists());
}

#[test]
fn a_known_id_of_one_preset_does_not_pass_for_another() {
    let home = new_machine();
    let pocket = id_of("pocket", "0.2.0");
    let output = verify(&home, &["smollm2", "--model-id", pocket]);
    assert_ne!(output.code, Some(0));
    assert!(
        output.stderr.contains("no known id of `smollm2`"),
        "{}",
        output.stderr
    );
}

#[test]
fn a_tokenizer_that_the_id_does_not_cover_is_not_used() {
    let home = new_machine();
    let download = home.path("home/cache/hf-HuggingFaceTB--SmolLM2-135M-Instruct");
    copy_private_folder(&golden_path("74861ab/home/models/drawn"), &download);
    let output = verify(&home, &[id_of("smollm2", "0.2.0"), "--prompt", "Hi"]).expect(2);
    assert!(
        output
            .stderr
            .contains("tokenizer of smollm2 is not available")
    );
}

#[test]
#[ignore = "long: registers the built-in model twice"]
fn the_shipped_report_of_the_int8_pocket_is_the_one_that_is_measured() {
    let home = TestHome::empty();
    let folder = concat!(env!("CARGO_MANIFEST_DIR"), "/../configs/pocket");
    for (source, name) in [("pocket", "shipped"), (folder, "measured")] {
        let options = ["--name", name, "--weights", "int8", "--json"];
        let args = [&["model", "register", source][..], &options[..]].concat();
        let output = home.run(&args).expect(0);
        // The id covers the weights and the report.
        assert_eq!(output.json()["model_id"], id_of("pocket", "0.2.0"));
        let is_shipped = output.stderr.contains("not measured here");
        assert_eq!(is_shipped, name == "shipped", "{}", output.stderr);
    }
}

#[test]
#[ignore = "long: registers the built-in model three times"]
fn pocket_samples_and_verifies_beside_its_int8_form() {
    let home = new_machine();
    let prove = "prove --model pocket --prompt In --max-tokens 2 --temperature 0.7 --seed 1 \
                 --continuable --out new.obk";
    home.run(&Vec::from_iter(prove.split(' '))).expect(0);
    let stored = verify(&home, &["pocket"]).expect(0).json();
    assert_eq!(stored["warnings"], json!([]));

    // A name with int8 weights stays, and does not hide today's model from a proof.
    let other = TestHome::empty();
    let line = "prove --model pocket --prompt In --max-tokens 1 --out p.obk --json";
    let words = Vec::from_iter(line.split(' '));
    let id = home.run(&words).expect(0).json()["model_id"].clone();
    other.write("p.obk", &home.read("p.obk"));
    let register = ["model", "register", "pocket", "--weights", "int8"];
    other.run(&register).expect(0);
    let pinned = ["pocket", "--model-id", id.as_str().unwrap()];
    assert_eq!(verify(&other, &pinned).expect(0).json()["model_id"], id);
}

#[test]
fn a_long_text_of_smollm2_has_a_cost_on_chain_and_too_much_noise_has_no_key() {
    let home = new_machine();
    let chain = |line: &str| {
        let line = format!("chain {line} --model smollm2");
        run_without_hub(&home, &Vec::from_iter(line.split(' ')))
    };
    let cost = chain("cost --prompt-tokens 2000 --max-tokens 40")
        .expect(0)
        .json();
    let gas = cost["compressed"]["submit"]["l2_gas"].as_u64().unwrap();
    assert!(gas < 750_000_000 && cost["submit"].is_null(), "{cost}");
    let noisy = "key --prompt-tokens 9 --completion-tokens 683 --temperature 0.7 --seed 7";
    let refusal = chain(noisy).expect(2);
    assert!((refusal.stdout + &refusal.stderr).contains("vocabulary allows 682"));
}

#[test]
fn the_commands_for_starknet_find_a_known_model_without_registering_it() {
    let home = new_machine();
    let run = |line: &str| run_without_hub(&home, &Vec::from_iter(line.split(' ')));
    let id = id_of("smollm2", "0.2.0");
    let lists = include_str!("../../../configs/known/key_lists.txt");
    let published = lists.lines().find(|line| line.starts_with(id)).unwrap();
    for model in ["smollm2", id] {
        let report = run(&format!("chain key --model {model}")).expect(0).json();
        assert_eq!(report["model_id"], id);
        assert_eq!(report["key"].as_str(), published.split(' ').nth(1));
    }
    // The model is opened, and so the proof of another one is rejected.
    for command in ["chain key", "submit --calldata calls.json"] {
        let rejected = run(&format!("{command} p.obk --model smollm2")).expect(1);
        assert!(rejected.stderr.contains(id), "{}", rejected.stderr);
    }
    // With this hub the tokenizer is missing, which a template needs.
    let template = run("chain template --model smollm2 --prompt {text}").expect(2);
    assert!(
        template.stderr.contains("the tokenizer of smollm2"),
        "{}",
        template.stderr
    );
    assert!(!home.path("home/models").exists());
}
