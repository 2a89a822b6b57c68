//! Tests that a pinned id of an earlier release is found for a folder that a new home registers.

use super::{NEW, OLD, recipe, released, run};
use crate::registering::{model_id, write_checkpoint};
use crate::toy::TestHome;
use obelysk_sdk::{RegisterOptions, Security};
use obelysk_test_models::tiny::{Family, Options};

const PROVE: &str = "prove --model m --ids 5,6 --max-tokens 1 --out p.obk";

/// Returns a home folder with the model `m`, and that model's id.
fn home_with_model(options: RegisterOptions) -> (TestHome, String) {
    let home = TestHome::empty();
    write_checkpoint(&home, Family::Gpt2, &Options::for_family(Family::Gpt2));
    let id = model_id(&home.register_with_sdk("float", "m", options).expect(0));
    (home, id)
}

/// Gives `verifier` a proof of a release, and returns its model id.
fn receive_proof(verifier: &TestHome, release: &str, level: Security) -> String {
    let (prover, id) = home_with_model(recipe(release).security(level));
    run(&prover, PROVE).expect(0);
    verifier.write("p.obk", &prover.read("p.obk"));
    id
}

#[test]
#[ignore = "slow"]
fn a_registered_folder_verifies_the_pinned_id_of_each_release() {
    let (home, own_id) = home_with_model(RegisterOptions::default());
    let verify = |options: &str| run(&home, &format!("verify p.obk --model {options}"));
    for (release, version) in [(OLD, "0.1.1"), (NEW, "0.1.2")] {
        let id = receive_proof(&home, release, Security::Bits100);
        assert_eq!(released()["toy Gpt2"][release]["model_id"], id);
        let first = verify(&format!("m --model-id {id}")).expect(0);
        assert_eq!(model_id(&first), id);
        assert_eq!(first.json()["warnings"], serde_json::json!([]));
        assert!(first.stderr.contains(version), "{}", first.stderr);
        let second = verify(&format!("m --model-id {id}")).expect(0);
        assert!(!second.stderr.contains("registering"), "{}", second.stderr);

        // The proof alone selects nothing, and neither does an id that is not the proof's.
        verify("m").expect(1);
        verify(&format!("m --model-id {own_id}")).expect(1);

        let sdk = obelysk_sdk::Home::at(home.path("home")).unwrap();
        let model = sdk.open_with_id("m", hex::decode(&id).unwrap().try_into().unwrap());
        obelysk_sdk::Verifier::new(&model.unwrap())
            .verify(home.read("p.obk"))
            .unwrap();
    }
    assert_eq!(model_id(&run(&home, "model show m")), own_id);

    // A proof of today's registration is not one of the pinned model.
    run(&home, PROVE).expect(0);
    let released = released();
    let earlier_id = released["toy Gpt2"][NEW]["model_id"].as_str().unwrap();
    verify(&format!("m --model-id {earlier_id}")).expect(1);
}

#[test]
fn a_foreign_folder_keeps_its_options_and_gains_no_trust() {
    let (owner, _) = home_with_model(RegisterOptions::default().security(Security::Bits110));
    let verifier = TestHome::empty();
    std::fs::rename(owner.path("home/models/m"), verifier.path("copy")).unwrap();
    let id = receive_proof(&verifier, NEW, Security::Bits110);
    let line = format!("verify p.obk --model copy --model-id {id}");
    let verdict = run(&verifier, &line).expect(0);
    assert_eq!(model_id(&verdict), id);
    let record = format!("home/checked/{id}.without-source");
    assert!(verifier.path(&record).exists());

    // No recipe gives these weights the id of other options.
    let other_id = receive_proof(&verifier, NEW, Security::Bits100);
    let line = format!("verify p.obk --model copy --model-id {other_id}");
    run(&verifier, &line).expect(1);
    let cached = std::fs::read_dir(verifier.path(&format!("home/cache/recipes/{NEW}/models")));
    assert_eq!(cached.unwrap().count(), 1);
}
