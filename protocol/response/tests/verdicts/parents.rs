//! Tests the downloads from a server whose states name a false chain of earlier proofs.
#![expect(clippy::disallowed_methods, reason = "the tests read golden files")]

use crate::golden::with_warnings;
use crate::golden::{FOLDER, read, with};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_response::verify::{
    Download, Evidence, Exchange, Mismatch, Progress, ResponseError, VerifiedResponse,
};
use serde_json::{Value, json};
use std::collections::BTreeMap;

fn file(name: &str) -> Vec<u8> {
    std::fs::read(format!("{FOLDER}/{name}")).unwrap()
}

/// Returns the stored proof's state, as if it continued the proof with this id.
fn child_of(id: &str) -> Value {
    let parent = json!({ "id": id, "checkpoint": "ab".repeat(32) });
    with(&read("state"), json!({ "continued": { "parent": parent } }))
}

/// Verifies the stored response. `state` gets the number of states that were sent before, and every
/// proof has the bytes `proof`. Also returns the downloads other than the model's files.
fn verify(
    state: impl Fn(usize) -> Value,
    proof: &[u8],
) -> (Result<VerifiedResponse, ResponseError>, Vec<Download>) {
    let request = with(&read("request"), json!({ "continued_proofs": true })).to_string();
    let id = Registered::read(&file("registered.obr")).unwrap().id();
    let options = with_warnings();
    let exchange = Exchange::read(request.as_bytes(), &file("response.json"), id, options).unwrap();
    let mut files = BTreeMap::<String, Vec<u8>>::new();
    let mut downloads = Vec::new();
    let mut checkpoints = Vec::new();
    loop {
        let evidence = Evidence {
            files: (files.iter().map(|(name, bytes)| (&name[..], &bytes[..]))).collect(),
            proofs: Vec::new(),
        };
        let missing = match exchange.verify_from(&evidence, &mut checkpoints) {
            Ok(Progress::Downloads(missing)) => missing,
            Ok(Progress::Verified(verified)) => return (Ok(verified), downloads),
            Err(error) => return (Err(error), downloads),
        };
        for download in missing {
            if download.path.starts_with("models/") {
                files.insert(download.name.clone(), file(&download.name));
                continue;
            }
            let body = if download.path.contains("/proof.obk") {
                proof.to_vec()
            } else {
                state(downloads.len()).to_string().into_bytes()
            };
            files.insert(download.name.clone(), body);
            downloads.push(download);
        }
    }
}

#[track_caller]
fn assert_refused(state: impl Fn(usize) -> Value, problem: &str, max_downloads: usize) {
    let (outcome, downloads) = verify(state, &file("proof.obk"));
    assert!(
        matches!(&outcome, Err(ResponseError::Unavailable(text)) if text.contains(problem)),
        "{outcome:?}"
    );
    assert!(downloads.len() <= max_downloads, "{}", downloads.len());
}

#[test]
fn a_server_may_answer_with_a_proof_that_continues_nothing() {
    let state = |sent| match sent {
        0 => json!({ "state": "proving", "progress": 7 }),
        _ => read("state"),
    };
    let (outcome, downloads) = verify(state, &file("proof.obk"));
    let verified = outcome.unwrap();
    let choice = &verified.choices[0];
    assert_eq!((&choice.checkpoint, choice.inherited_tokens), (&None, 0));
    assert!(verified.ignored.is_empty());
    assert!(
        downloads
            .iter()
            .all(|it| it.path.ends_with("&continued=true"))
    );
    let progress: Vec<u64> = downloads.iter().map(|it| it.progress).collect();
    assert_eq!(progress, [0, 7, 0]);
}

#[test]
fn a_cyclic_or_endless_chain_is_refused_before_any_proof_is_downloaded() {
    assert_refused(|sent| child_of(&format!("prf_{}", sent % 3)), "cycle", 4);
    let padding = json!({ "padding": " ".repeat(60_000) });
    let padded = |sent| with(&child_of(&format!("prf_{sent}")), padding.clone());
    assert_refused(padded, "too many", 40);
}

#[test]
fn a_parent_must_have_a_plain_id_and_the_announced_checkpoint() {
    assert_refused(|_| child_of("../keys"), "invalid proof state", 1);
    let state = |sent| match sent {
        0 => child_of("prf_0"),
        _ => read("state"),
    };
    assert_refused(state, "lack the checkpoints", 3);
}

#[test]
fn nothing_is_downloaded_after_a_damaged_parent() {
    let mut proof = file("proof.obk");
    proof[2000] ^= 1;
    let digest = json!({ "file_blake3": blake3::hash(&proof).to_string() });
    let state = |sent| match sent {
        0..5 => child_of(&format!("prf_{sent}")),
        _ => with(&read("state"), digest.clone()),
    };
    let (outcome, downloads) = verify(state, &proof);
    assert!(matches!(
        outcome,
        Err(ResponseError::Rejected(Mismatch::Proof(_)))
    ));
    let [.., oldest_state, oldest_proof] = &downloads[..] else {
        panic!("{downloads:?}");
    };
    assert_eq!(oldest_state.checkpoint, Some("ab".repeat(32)));
    assert_eq!(oldest_proof.path, "proofs/prf_4/proof.obk?continued=true");
    assert_eq!(downloads.len(), 7);
}
