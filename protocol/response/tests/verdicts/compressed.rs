//! Tests compressed proofs from a server that is honest, that makes none, or that cheats with its list,
//! its key, its masks or its model.
#![expect(clippy::disallowed_methods, reason = "the tests read golden files")]

use crate::golden::with;
use crate::golden::with_warnings;
use obelysk_gates::compressed::{KeyList, PADDED_DERIVATION, VerificationKey};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_response::verify::download::{Downloader, TimeLimit};
use obelysk_response::verify::{
    Download, Evidence, Exchange, KEY_LIST_FILE, Mismatch, ResponseError, VerifiedResponse,
};
use serde_json::{Value, json};
use std::time::Duration;

/// The position of the root in a compressed proof, and of the first class's root in a key list.
const PROOF_ROOT: usize = 12;
const FIRST_LIST_ROOT: usize = 64;

fn golden(path: &str) -> Vec<u8> {
    std::fs::read(format!("../../tests/golden/{path}")).unwrap()
}

fn stored(name: &str) -> Vec<u8> {
    golden(&format!("served-compressed-1/{name}"))
}

fn model_file(name: &str) -> Vec<u8> {
    golden(&format!("c9cbc35e/home/models/grouped/{name}"))
}

fn model_key(list: &[u8]) -> Option<VerificationKey> {
    Some(KeyList::read(list).unwrap().model_key())
}

/// A buyer with one stored exchange, and the server from which it downloads.
struct Deal {
    request: Value,
    response: Value,
    key: Option<VerificationKey>,
    list: Vec<u8>,
    /// The state of the compressed proof, unless it is proved.
    state: Option<Value>,
    proof: Vec<u8>,
    /// The method and path of each download other than the model's own files.
    downloads: Vec<String>,
}

impl Deal {
    fn honest(name: &str) -> Self {
        let mut saved: Value = serde_json::from_slice(&stored(&format!("{name}.json"))).unwrap();
        let list = stored(KEY_LIST_FILE);
        Self {
            request: saved["request"].take(),
            response: saved["response"].take(),
            key: model_key(&list),
            list,
            state: None,
            proof: stored(&format!("{name}.obk")),
            downloads: Vec::new(),
        }
    }

    fn requesting(mut self, fields: Value) -> Self {
        self.request = with(&self.request, fields);
        self
    }

    fn answer(&self) -> Vec<u32> {
        serde_json::from_value(self.response["choices"][0]["token_ids"].clone()).unwrap()
    }

    fn verify(&mut self) -> Result<VerifiedResponse, ResponseError> {
        let id = Registered::read(&model_file("registered.obr"))
            .unwrap()
            .id();
        let mut options = with_warnings();
        options.compressed = true;
        options.key = self.key;
        let [request, response] = [&self.request, &self.response].map(Value::to_string);
        let exchange = Exchange::read(request.as_bytes(), response.as_bytes(), id, options)?;
        let limit = TimeLimit::Total(Duration::MAX);
        exchange.verify_with(&Evidence::default(), &mut Vec::new(), limit, self)
    }

    #[track_caller]
    fn mismatch(&mut self) -> Mismatch {
        match self.verify() {
            Err(ResponseError::Rejected(mismatch)) => mismatch,
            other => panic!("{other:?}"),
        }
    }
}

impl Downloader for Deal {
    fn now(&self) -> Duration {
        Duration::ZERO
    }

    fn download(&mut self, download: &Download, _: Duration) -> Result<Vec<u8>, ResponseError> {
        let path = &download.path;
        if path.starts_with("models/") && download.name != KEY_LIST_FILE {
            return Ok(model_file(&download.name));
        }
        self.downloads.push(format!("{} {path}", download.method));
        if download.name == KEY_LIST_FILE {
            return Ok(self.list.clone());
        }
        if path.contains("/proof.obk") {
            return Ok(self.proof.clone());
        }
        let digest = blake3::hash(&self.proof).to_string();
        let proved = json!({
            "state": "proved", "form": "compressed", "file_blake3": digest, "file_bytes": self.proof.len(),
        });
        let state = self
            .state
            .clone()
            .filter(|_| path.contains("form=compressed"));
        Ok(state.unwrap_or(proved).to_string().into_bytes())
    }
}

#[test]
fn an_answer_is_verified_from_its_compressed_proof_and_the_list_that_the_model_key_names() {
    for name in ["plain", "choices"] {
        let mut deal = Deal::honest(name);
        let verified = deal.verify().unwrap();
        let choice = &verified.choices[0];
        assert_eq!(choice.derivation, Some(PADDED_DERIVATION));
        assert_eq!(choice.constrained, name == "choices");
        assert_eq!(verified.not_compressed, None);
        assert_eq!(deal.downloads.len(), 3, "{:?}", deal.downloads);
        assert!(deal.proof.len() + deal.list.len() < 500_000);

        deal.response["choices"][0]["message"]["content"] = json!("Pay me.");
        assert!(matches!(deal.mismatch(), Mismatch::Field { .. }));
        let other = json!({ "messages": [{ "role": "user", "content": "Ho" }] });
        assert_eq!(
            Deal::honest(name).requesting(other).mismatch(),
            Mismatch::Prompt(0)
        );
    }
}

#[test]
fn a_list_of_the_servers_own_is_not_used() {
    // The proof names the root that the server's list has.
    let mut deal = Deal::honest("plain");
    deal.list[FIRST_LIST_ROOT] ^= 1;
    deal.proof[PROOF_ROOT] ^= 1;
    assert_eq!(
        deal.list[FIRST_LIST_ROOT..][..32],
        deal.proof[PROOF_ROOT..][..32]
    );
    let error = deal.verify().unwrap_err();
    assert!(matches!(&error, ResponseError::Unusable(it) if it.contains("your model key")));
}

#[test]
fn a_valid_proof_under_a_key_of_the_servers_own_is_rejected() {
    // The honest proof stands for one of another circuit than the buyer's list names.
    let mut deal = Deal::honest("plain");
    deal.list[FIRST_LIST_ROOT] ^= 1;
    deal.key = model_key(&deal.list);
    assert!(deal.mismatch().to_string().contains("key"));
    // This proof is of the same model, but no list covers it.
    let mut deal = Deal::honest("plain");
    deal.proof = golden("compressed-1/grouped.obk");
    assert!(deal.mismatch().to_string().contains("key"));
}

#[test]
fn without_a_model_key_no_compressed_proof_is_asked_for_or_accepted() {
    let mut deal = Deal::honest("plain");
    deal.key = None;
    let error = deal.verify().unwrap_err();
    assert!(matches!(&error, ResponseError::Unusable(it) if it.contains("model key")));
    let is_for_compressing = |it: &String| it.contains("form=") || it.contains(KEY_LIST_FILE);
    assert!(!deal.downloads.iter().any(is_for_compressing));
}

#[test]
fn a_proof_of_another_model_and_a_damaged_one_are_rejected() {
    let mut deal = Deal::honest("plain");
    deal.proof = golden("compressed-1/classifier.obk");
    assert!(deal.mismatch().to_string().contains("model id"));
    let mut deal = Deal::honest("plain");
    deal.proof[200_000] ^= 1;
    assert!(matches!(deal.mismatch(), Mismatch::Proof(_)));
}

#[test]
fn a_proof_with_choices_passes_only_with_exactly_those() {
    let honest = Deal::honest("choices");
    let (answer, choices) = (honest.answer(), &honest.request["token_choices"]);
    let mut wider = choices.clone();
    wider[0].as_array_mut().unwrap().push(json!(200));
    // The answer has allowed tokens under all of these.
    for other in [
        json!(null),
        json!([[answer[0]]]),
        json!([choices[0]]),
        wider,
    ] {
        let mut deal = Deal::honest("choices").requesting(json!({ "token_choices": other }));
        assert_eq!(deal.mismatch(), Mismatch::Masks(0), "{other}");
    }
}

#[test]
fn a_plain_proof_satisfies_a_constraint_that_allows_all_its_tokens() {
    let answer = Deal::honest("plain").answer();
    let constrained =
        |choices| Deal::honest("plain").requesting(json!({ "token_choices": choices }));
    let verified = constrained(json!([[], [answer[1], answer[1] + 1]])).verify();
    assert!(verified.unwrap().choices[0].constrained);
    let mut forbidden = constrained(json!([[answer[0]], [answer[1] + 1]]));
    assert_eq!(forbidden.mismatch(), Mismatch::Masks(0));
}

#[test]
fn a_server_without_a_compressed_proof_is_asked_for_the_ordinary_one_and_the_verdict_says_why() {
    let failed = json!({ "form": "compressed", "state": "failed", "reason": "no\u{1b}[2K" });
    for (state, reason, requests) in [
        (json!({ "state": "queued" }), "release makes no", 3),
        (failed, "the server says: no\\u{1b}", 3),
        // The server forgets the demand.
        (
            json!({ "form": "compressed", "state": "not_asked" }),
            "the server says",
            4,
        ),
    ] {
        let mut deal = Deal::honest("plain");
        deal.state = Some(state);
        deal.proof = stored("ordinary.obk");
        let verified = deal.verify().unwrap();
        assert_eq!(verified.choices[0].derivation, None);
        assert!(verified.not_compressed.unwrap().contains(reason));
        assert_eq!(deal.downloads.len(), requests, "{:?}", deal.downloads);
    }
}
