//! Tests that each release's recipe gives its ids and proofs, and that those verify by name.

use super::{NEW, OLD, UNSET, command, released, run, warns};
use crate::registering::{break_quantisation_of_layer_1, model_id, write_checkpoint};
use crate::toy::{RunOutput, TestHome};
use obelysk_model::tiny::{Family, Options, WeightFormat};
use obelysk_test_support::http::{MockServer, Response};
use obelysk_test_support::sample;
use serde_json::Value;

fn checkpoint(family: Family) -> TestHome {
    let home = TestHome::empty();
    write_checkpoint(&home, family, &Options::for_family(family));
    home
}

/// A user who has registered nothing. A toy Llama stands in for the download of `smollm2`.
struct User {
    home: TestHome,
    hub: MockServer,
}

impl User {
    fn new() -> Self {
        let home = checkpoint(Family::Llama);
        std::fs::create_dir_all(home.path("home/cache")).unwrap();
        let download = home.path("home/cache/hf-HuggingFaceTB--SmolLM2-135M-Instruct");
        std::fs::rename(home.path("float"), download).unwrap();
        let hub = MockServer::start(|_| Response::new(404, ""));
        Self { home, hub }
    }

    fn run(&self, defaults: &str, line: &str) -> RunOutput {
        let mut command = command(&self.home, defaults, line);
        command.env("HF_ENDPOINT", self.hub.url());
        command.output().expect("runs").into()
    }

    fn prove(&self, defaults: &str, preset: &str) -> Vec<u8> {
        let line = format!("prove --model {preset} --ids 5,6 --max-tokens 1 --out p.obk");
        self.run(defaults, &line).expect(0);
        self.home.read("p.obk")
    }

    fn verify(&self, proof: &[u8], options: &str) -> RunOutput {
        self.home.write("p.obk", proof);
        self.run(UNSET, &format!("verify p.obk --model {options}"))
    }
}

fn assert_proofs_verify_by_name(preset: &str, expected: &Value) {
    let verifier = User::new();
    let proofs = [OLD, NEW].map(|release| {
        let proof = User::new().prove(release, preset);
        let digest = blake3::hash(&proof).to_hex();
        assert_eq!(expected[release]["proof_blake3"], digest.as_str());
        // No proof has decided yet what the name stands for.
        assert!(!verifier.home.path("home/models").exists());
        let verdict = verifier.verify(&proof, preset).expect(0);
        let id = model_id(&verdict);
        assert_eq!(expected[release]["model_id"], id);
        assert_eq!(warns(&verdict, "the prover chose"), release == OLD);
        let pinned = verifier.verify(&proof, &format!("{preset} --model-id {id}"));
        assert_eq!(pinned.expect(0).json()["warnings"], serde_json::json!([]));
        proof
    });
    let [mut old_proof, _] = proofs;
    assert!(warns(
        &verifier.verify(&old_proof, preset).expect(0),
        "0.1.1"
    ));
    let new_id = expected[NEW]["model_id"].as_str().unwrap();
    verifier
        .verify(&old_proof, &format!("{preset} --model-id {new_id}"))
        .expect(1);
    let middle = old_proof.len() / 2;
    old_proof[middle] ^= 1;
    verifier.verify(&old_proof, preset).expect(1);
}

#[test]
fn proofs_of_both_releases_verify_by_a_presets_name() {
    assert_proofs_verify_by_name("smollm2", &released()["toy Llama"]);
}

#[test]
#[ignore = "long: registers the built-in model four times"]
fn proofs_of_both_releases_verify_as_pocket_in_an_empty_home() {
    assert_proofs_verify_by_name("pocket", &released()["pocket"]);
}

#[test]
fn homes_with_and_without_layer_groups_verify_each_others_proofs() {
    let [earlier, later] = [NEW, "0.2.0"].map(|release| {
        let user = User::new();
        let record = format!(r#"{{"format":1,"release":"{release}"}}"#);
        user.home.write("home/defaults.json", record.as_bytes());
        user
    });
    let verdict = earlier.verify(&later.prove(UNSET, "smollm2"), "smollm2");
    assert!(warns(&verdict.expect(0), "0.2.0"));
    let released = released();
    let id = released["toy Llama"][NEW]["model_id"].as_str().unwrap();
    later
        .verify(
            &earlier.prove(UNSET, "smollm2"),
            &format!("smollm2 --model-id {id}"),
        )
        .expect(0);
}

#[test]
fn a_running_server_has_recorded_the_defaults_of_its_new_home_folder() {
    let home = TestHome::empty();
    let _coordinator = crate::nodes::coordinator_with(&home, &[]);
    home.save_integer_toy("integer", 5);
    run(&home, UNSET, "model register integer --name toy").expect(0);
    assert_eq!(
        run(&home, UNSET, "model show toy").json()["trees"],
        "groups"
    );
}

#[test]
#[cfg_attr(not(feature = "heavy-tests"), ignore = "slow")]
fn a_name_that_the_user_registered_needs_a_pinned_id_for_another_recipe() {
    let old_proof = User::new().prove(OLD, "smollm2");
    let owner = User::new();
    owner
        .run(UNSET, "model register smollm2 --trees separate")
        .expect(0);
    let rejected = owner.verify(&old_proof, "smollm2").expect(1);
    assert!(
        rejected.stderr.contains("--model-id"),
        "{}",
        rejected.stderr
    );
    let released = released();
    let old_id = released["toy Llama"][OLD]["model_id"].as_str().unwrap();
    owner
        .verify(&old_proof, &format!("smollm2 --model-id {old_id}"))
        .expect(0);

    let sdk = obelysk_sdk::Home::at(owner.home.path("home")).unwrap();
    let id = hex::decode(old_id).unwrap().try_into().unwrap();
    let model = sdk.open_with_id("smollm2", id).unwrap();
    obelysk_sdk::Verifier::new(&model)
        .verify(&old_proof)
        .unwrap();
    assert!(matches!(
        sdk.open_with_id("smollm2", [0; 32]),
        Err(obelysk_sdk::Error::Rejected(_))
    ));

    // No recipe gives the owner's registration.
    User::new()
        .verify(&owner.prove(UNSET, "smollm2"), "smollm2")
        .expect(1);
}

#[test]
fn recipes_give_the_released_ids_also_through_an_integer_model() {
    // Qwen3 needs layer features, so the older recipe gives it int8 weights.
    for family in [Family::Gpt2, Family::Qwen3] {
        for release in [OLD, NEW] {
            let home = checkpoint(family);
            run(&home, release, "model quantise float --out integer").expect(0);
            for source in sample(1, ["float", "integer"]) {
                let line = format!("model register {source} --name {source}");
                assert_eq!(
                    released()[format!("toy {family:?}")][release]["model_id"],
                    model_id(&run(&home, release, &line).expect(0)),
                    "{family:?} {release} {source}"
                );
            }
        }
    }
}

#[test]
fn a_home_folder_keeps_the_defaults_that_it_began_with() {
    let home = TestHome::empty();
    home.save_integer_toy("integer", 5);
    let register = |defaults: &str, name: &str| {
        let line = format!("model register integer --name {name}");
        model_id(&run(&home, defaults, &line).expect(0))
    };
    let old_id = register(OLD, "first");
    let record = "home/defaults.json";
    assert_eq!(home.read(record), br#"{"format":1,"release":"4107a5c"}"#);
    let new_id = register(NEW, "overridden");
    assert_ne!(new_id, old_id);
    assert_eq!(register(UNSET, "recorded"), old_id);
    assert_eq!(register(UNSET, "overridden"), new_id);

    // Neither release wrote a record, and one command's setting must not create it.
    std::fs::remove_file(home.path(record)).unwrap();
    assert_eq!(register(OLD, "once"), old_id);
    assert_eq!(register(UNSET, "unrecorded"), new_id);

    home.write(record, br#"{"format":2,"release":"4107a5c"}"#);
    for defaults in [UNSET, "yesterday", "0.1.0"] {
        let refused = run(&home, defaults, "model list").expect(2);
        assert!(
            refused
                .stderr
                .contains("set OBELYSK_DEFAULTS to 0.1.1 or 0.1.2 or 0.2.0")
        );
    }
}

#[test]
fn a_version_number_selects_the_defaults_of_its_release() {
    let this_release = env!("CARGO_PKG_VERSION");
    for (version, name) in [
        ("0.1.1", OLD),
        ("0.1.2", NEW),
        ("0.2.1", "0.2.0"),
        (this_release, "0.2.0"),
    ] {
        let home = TestHome::empty();
        home.save_integer_toy("integer", 5);
        let register = |defaults: &str, model: &str| {
            let line = format!("model register integer --name {model}");
            model_id(&run(&home, defaults, &line).expect(0))
        };
        assert_eq!(register(version, "first"), register(name, "second"));
        // Release 0.2.0 may read the record, and knows only these names. It skips other keys.
        let revision = (version == this_release).then_some(r#","revision":"0.2.2""#);
        let revision = revision.unwrap_or_default();
        let record = format!(r#"{{"format":1,"release":"{name}"{revision}}}"#);
        assert_eq!(home.read("home/defaults.json"), record.as_bytes());
    }
    let listed = TestHome::empty().run(&["model", "list"]).expect(0).stdout;
    assert!(
        listed.contains(" 0.1.2 ") && !listed.contains(NEW),
        "{listed}"
    );
}

#[test]
fn low_fidelity_stops_only_the_newer_release() {
    let home = TestHome::empty();
    let options = Options {
        stored: WeightFormat::F32,
        layers: 2,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&home, Family::Llama, &options);
    break_quantisation_of_layer_1(&home, options.width);
    run(&home, UNSET, "model register float --name m").expect(2);
    let accepted = run(&home, OLD, "model register float --name m").expect(0);
    assert!(accepted.stderr.contains("Most is lost in layer 1"));

    // A prover cannot get past a verifier's gate by choosing the older recipe.
    run(
        &home,
        UNSET,
        "prove --model m --ids 5,6 --max-tokens 1 --out p.obk",
    )
    .expect(0);
    let verifier = User::new();
    std::fs::rename(home.path("float"), verifier.home.path("home/cache/hf-a--b")).unwrap();
    let refused = verifier.verify(&home.read("p.obk"), "hf:a/b").expect(2);
    assert!(
        refused.stderr.contains("release 0.1.1 is not used"),
        "{}",
        refused.stderr
    );
    verifier.run(OLD, "verify p.obk --model hf:a/b").expect(0);
}

#[test]
fn only_a_new_home_folder_records_its_defaults() {
    for is_new in [true, false] {
        let home = TestHome::empty();
        home.save_integer_toy("integer", 5);
        std::fs::create_dir(home.path("home")).unwrap();
        if !is_new {
            home.write("home/wallet.json", b"{}");
        }
        run(&home, OLD, "model register integer --name toy").expect(0);
        assert_eq!(home.path("home/defaults.json").exists(), is_new);
    }
}

#[test]
fn another_recipe_is_a_warning_in_the_verdict_or_a_rejection_if_it_cannot_run() {
    let old_proof = User::new().prove(OLD, "smollm2");
    let verifier = User::new();
    // A file in the folder's place stops the second registration.
    let recipes = "home/cache/recipes";
    verifier.home.write(recipes, b"");
    let rejected = verifier.verify(&old_proof, "smollm2").expect(1);
    assert_eq!(rejected.json()["accepted"], false);
    assert!(rejected.stderr.contains("release 0.1.1 is not used"));

    std::fs::remove_file(verifier.home.path(recipes)).unwrap();
    let mut verify = verifier
        .home
        .command(&["verify", "p.obk", "--model", "smollm2"]);
    verify.env("HF_ENDPOINT", verifier.hub.url());
    let text = RunOutput::from(verify.output().unwrap()).expect(0).stdout;
    assert!(text.contains("the prover chose between them"), "{text}");
}
