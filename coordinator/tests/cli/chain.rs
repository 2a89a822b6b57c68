//! Models for a contract: registered for its hash suite, proved in one process or on nodes, verified by the same command as all others.

use crate::toy::{Place, has_keys};
use obelysk_model::toy::{LanguageToy, SMALL, Shape, language, model_of};
use serde_json::json;

#[test]
fn a_model_for_a_contract_is_registered_proved_and_verified() {
    let place = Place::with_toy();
    // Hashing is slow, and a query opens a cell of every row: one layer, in long rows.
    model_of(5, Shape { layers: 1, row_log: 10, ..SMALL }).save(&place.path("source"), None).expect("saved");
    let made = ["model", "register", "source", "--name", "chain", "--suite", "poseidon252", "--json"];
    let made = place.run(&made).expect(0).json();
    has_keys(&made, &["name", "model_id", "folder"]);
    let shown = place.run(&["model", "show", "chain", "--tokens", "4", "--json"]).expect(0).json();
    assert_eq!((&shown["suite"], &shown["blowup_log"], &shown["queries"]), (&2.into(), &4.into(), &88.into()));
    assert!(shown["functions"].is_string() && shown["security_bits"].as_f64() >= Some(100.0), "{shown}");
    assert!(shown["joint_security_bits"].as_f64() >= Some(100.0), "{shown}");
    let plain = place.run(&["model", "show", "toy", "--tokens", "4", "--json"]).expect(0).json();
    assert_eq!((&plain["suite"], &plain["functions"]), (&1.into(), &serde_json::Value::Null));
    assert_ne!(plain["model_id"], shown["model_id"]);
    let prove = ["prove", "--model", "chain", "--ids", "1,2,3", "--out", "p.obk"];
    place.run(&[&prove[..], &["--mode", "2", "--nodes", "2"]].concat()).expect(0);
    let on_nodes = place.read("p.obk");
    place.run(&[&prove[..], &["--mode", "2"]].concat()).expect(0);
    assert!(place.read("p.obk") == on_nodes, "other bytes on nodes than in one process");
    let verified = place.run(&["verify", "p.obk", "--model", "chain", "--json"]).expect(0).json();
    assert_eq!((&verified["accepted"], &verified["model_id"]), (&true.into(), &made["model_id"]));
    let inspected = place.run(&["inspect", "p.obk", "--model", "chain", "--json"]).expect(0).json();
    assert_eq!((&inspected["suite"], &inspected["mode"]), (&2.into(), &2.into()));
    let other = place.run(&["verify", "p.obk", "--model", "toy"]).expect(1);
    assert!(other.stdout.contains("hash suite"), "{}", other.stdout);
    refusals_are_said(&place);
}

/// A proof that no contract would take is refused before any node is asked, with a word on it.
fn refusals_are_said(place: &Place) {
    let mut damaged = place.read("p.obk");
    let middle = damaged.len() / 2;
    damaged[middle] ^= 1;
    std::fs::write(place.path("damaged.obk"), damaged).expect("written");
    let account = json!({ "address": "0x1", "private_key": "0x2" });
    secret(&place.path("account.json"), &account.to_string());
    let submit = |proof, model| {
        let to =
            ["--contract", "0x3", "--network", "devnet", "--rpc", "http://127.0.0.1:1", "--account", "account.json", "--json"];
        place.run(&[&["submit", proof, "--model", model][..], &to].concat()).expect(1)
    };
    for (proof, model, why) in [("damaged.obk", "chain", "nothing was sent"), ("p.obk", "toy", "it is of model")] {
        let refused = submit(proof, model);
        assert!(refused.stderr.contains(why), "{}", refused.stderr);
        let said = refused.json();
        assert!(said["error"].as_str().is_some_and(|text| text.contains(why)) && said["exit_code"] == 1, "{said}");
    }
    let key = ["chain", "key", "p.obk", "--model", "toy"];
    assert!(place.run(&key).expect(1).stderr.contains("give the model that it was made with"));
}

/// A file that only its owner reads.
fn secret(path: &std::path::Path, text: &str) {
    use std::os::unix::fs::PermissionsExt as _;
    std::fs::write(path, text).expect("written");
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).expect("closed");
}

#[test]
fn models_with_16_bit_weights_are_registered_for_a_contract() {
    let place = Place::empty();
    language(&LanguageToy { layers: 1, ..LanguageToy::default() }).save(&place.path("wide"), None).expect("saved");
    place.run(&["model", "register", "wide", "--name", "wide", "--suite", "poseidon252"]).expect(0);
    let cost = place.run(&["chain", "cost", "--model", "wide", "--json"]).expect(0).json();
    assert!(cost["submit"]["transactions"].as_u64() > Some(1), "{cost}");
}
