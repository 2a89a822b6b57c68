//! The shielded pool through the real program; `coordinator/pool/tests` has its commands against a node.

use crate::toy::{Place, has_keys};
use serde_json::Value;

#[test]
fn a_wallet_is_made_and_opened_and_the_main_network_is_refused() {
    let place = Place::empty();
    let run = |password: &str, line: &str| {
        let words: Vec<&str> = line.split(' ').chain(["--json"]).collect();
        let output = place.command(&words).env("OBELYSK_WALLET_PASSWORD", password).output().expect("runs");
        (output.status.code(), serde_json::from_slice::<Value>(&output.stdout).expect("JSON"))
    };
    let (code, made) = run("correct horse", "wallet create");
    has_keys(&made, &["file", "keys", "address", "owner", "public_viewing_key", "phrase"]);
    assert!(code == Some(0) && place.path("home/wallet.obw").is_file());
    assert_eq!(run("correct horse", "wallet info").1["address"], made["address"]);
    let mainnet = "deposit --asset STRK --amount 1 --network mainnet --rpc none";
    for (line, words) in [("wallet info", "the password is wrong"), (mainnet, "no outsider has reviewed")] {
        let (code, said) = run("battery staple", line);
        assert!(code == Some(2) && said["error"].as_str().is_some_and(|text| text.contains(words)), "{said}");
    }
}
