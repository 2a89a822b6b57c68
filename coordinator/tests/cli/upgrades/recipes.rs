//! Tests that each release's recipe gives its ids and proofs, and that those verify by name.

use super::{NEW, OLD, command, recipe, released, run, warns};
use crate::registering::{
    break_quantisation_of_layer_1, model_id, register_with_recipe, write_checkpoint,
};
use crate::toy::{RunOutput, TestHome, with_trees};
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{Trees, Weights};
use obelysk_test_models::tiny::{Family, Options, WeightFormat};
use obelysk_test_support::http::{MockServer, Response};
use serde_json::Value;

const DOWNLOAD: &str = "home/cache/hf-HuggingFaceTB--SmolLM2-135M-Instruct";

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
        std::fs::rename(home.path("float"), home.path(DOWNLOAD)).unwrap();
        let hub = MockServer::start(|_| Response::new(404, ""));
        Self { home, hub }
    }

    fn run(&self, line: &str) -> RunOutput {
        let mut command = command(&self.home, line);
        command.env("HF_ENDPOINT", self.hub.url());
        command.output().expect("runs").into()
    }

    /// Proves with a release's registration of a preset.
    fn prove_as(&self, release: &str, preset: &str) -> Vec<u8> {
        let (source, options) = match preset {
            "pocket" => (preset, recipe(release).weights(Weights::Int8)),
            _ => (DOWNLOAD, recipe(release)),
        };
        self.home
            .register_with_sdk(source, preset, options)
            .expect(0);
        self.prove(preset)
    }

    fn prove(&self, preset: &str) -> Vec<u8> {
        let line = format!("prove --model {preset} --ids 5,6 --max-tokens 1 --out p.obk");
        self.run(&line).expect(0);
        self.home.read("p.obk")
    }

    fn verify(&self, proof: &[u8], options: &str) -> RunOutput {
        self.home.write("p.obk", proof);
        self.run(&format!("verify p.obk --model {options}"))
    }
}

fn assert_proofs_verify_by_name(preset: &str, expected: &Value) {
    let verifier = User::new();
    let proofs = [OLD, NEW].map(|release| {
        let proof = User::new().prove_as(release, preset);
        let digest = blake3::hash(&proof).to_hex();
        assert_eq!(expected[release]["proof_blake3"], digest.as_str());
        // No proof has decided yet what the name stands for.
        assert!(!verifier.home.path("home/models").exists());
        let verdict = verifier.verify(&proof, preset).expect(0);
        let id = model_id(&verdict);
        assert_eq!(expected[release]["model_id"], id);
        assert!(warns(&verdict, "the prover chose"));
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
#[ignore = "slow"]
fn proofs_of_both_releases_verify_by_a_presets_name() {
    assert_proofs_verify_by_name("smollm2", &released()["toy Llama"]);
}

#[test]
#[ignore = "long: registers the built-in model four times"]
fn proofs_of_both_releases_verify_as_pocket_in_an_empty_home() {
    assert_proofs_verify_by_name("pocket", &released()["pocket"]);
}

#[test]
#[ignore = "slow"]
fn a_name_that_the_user_registered_needs_a_pinned_id_for_another_recipe() {
    let old_proof = User::new().prove_as(OLD, "smollm2");
    let owner = User::new();
    owner
        .home
        .register_with_sdk(DOWNLOAD, "smollm2", with_trees(Trees::Separate))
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
        .verify(&owner.prove("smollm2"), "smollm2")
        .expect(1);
}

#[test]
fn a_home_folders_history_decides_nothing_but_a_name_keeps_its_id() {
    let register = |home: &TestHome, options: &str| {
        home.save_integer_toy("integer", 5);
        model_id(&run(home, &format!("model register integer {options}")).expect(0))
    };
    let current_id = register(&TestHome::empty(), "--name toy");
    for (file, content) in [
        ("lost+found", ""),
        ("defaults.json", r#"{"format":1,"release":"4107a5c"}"#),
    ] {
        let home = TestHome::empty();
        home.save_integer_toy("integer", 5);
        let old = home.register_with_sdk("integer", "old", with_trees(Trees::Separate));
        let old_id = model_id(&old.expect(0));
        home.write(&format!("home/{file}"), content.as_bytes());
        assert_ne!(old_id, current_id);
        assert_eq!(register(&home, "--name toy"), current_id);
        assert_eq!(register(&home, "--name old"), old_id);
    }
}

#[test]
#[ignore = "slow"]
fn the_recipes_that_verifiers_use_give_the_released_ids() {
    // Qwen3 needs layer features, so the older recipe gives it int8 weights.
    for family in [Family::Gpt2, Family::Qwen3] {
        for release in [OLD, NEW] {
            let home = checkpoint(family);
            let folder = register_with_recipe(&home, release);
            let id = hex::encode(ModelFolder::open_any(&folder).unwrap().id);
            assert_eq!(
                released()[format!("toy {family:?}")][release]["model_id"],
                id
            );
        }
    }
}

#[test]
fn a_prover_cannot_pass_the_fidelity_gate_by_choosing_a_recipe() {
    let home = TestHome::empty();
    let options = Options {
        stored: WeightFormat::F32,
        layers: 2,
        ..Options::for_family(Family::Llama)
    };
    write_checkpoint(&home, Family::Llama, &options);
    break_quantisation_of_layer_1(&home, options.width);
    run(&home, "model register float --name m").expect(2);
    let options = recipe(OLD).accept_low_fidelity(true);
    let accepted = home.register_with_sdk("float", "m", options).expect(0);
    assert!(accepted.stderr.contains("Most is lost in layer 1"));

    run(
        &home,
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
}

#[test]
#[ignore = "slow"]
fn another_recipe_is_a_warning_in_the_verdict_or_a_rejection_if_it_cannot_run() {
    let old_proof = User::new().prove_as(OLD, "smollm2");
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
