//! Tests `--sample` against a server that signs the recorded answer, whatever it is asked. That
//! answer is true only for [`chat`]. `coordinator/tests/cli/samples.rs` uses the real server.

use crate::access::assert_refused;
use crate::client::{CHAT, Proxy, Reply, chat, in_all_apis};
use crate::server::{self, MODEL_ID, SEED_KEY, is_about_proof, is_chat, send, send_stream};
use obelysk_response::receipt::{Api, LogKey, Receipt, SavedExchange, TEXT_SIGNATURE};
use obelysk_test_support::http::{MockServer, Request, Response};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

/// At this share only the first turn after a start is drawn, but for one in a million.
const RARELY: &str = "--sample 0.0001%";
const ALWAYS: &str = "--sample 100%";
const GOLDEN: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/golden/sample-1");

#[derive(Clone, Copy)]
enum Proofs {
    Sent,
    Queued,
    /// The server has lost the demand, as in a restart.
    Forgotten,
    Forbidden,
    Failed,
}

#[derive(Clone, Copy)]
struct Conduct {
    proofs: Proofs,
    /// The seeds of the key that the server names, and of the one with which it signs.
    named_key: u8,
    signing_key: u8,
    /// Whether it says that it signs its streams. It never does.
    offers_signatures: bool,
    /// A change to the stream after it is signed.
    edit: [&'static str; 2],
}

struct Seller {
    server: MockServer,
    conduct: Arc<Mutex<Conduct>>,
}

fn key_pair(seed: u8) -> Ed25519KeyPair {
    Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).unwrap()
}

fn log_key(seed: u8) -> String {
    let public: [u8; 32] = key_pair(seed).public_key().as_ref().try_into().unwrap();
    let id = hex::encode(LogKey::from_bytes(public).id("mock", TEXT_SIGNATURE));
    let typed = [&[TEXT_SIGNATURE], &public[..]].concat();
    format!("mock+{id}+{}", data_encoding::BASE64.encode(&typed))
}

fn signed_stream(request: &Request, seed: u8) -> String {
    let stream = server::honest_stream();
    let line = stream.lines().find(|it| it.contains("receipt")).unwrap();
    let chunk: Value = line.strip_prefix("data: ").unwrap().parse().unwrap();
    let recorded = &chunk["obelysk"]["receipt"];
    let model_id = hex::decode(MODEL_ID).unwrap().try_into().unwrap();
    let body = serde_json::from_slice(&request.body).unwrap();
    let created = recorded["created"].as_u64().unwrap();
    let mut receipt = Receipt::new(Api::Chat, model_id, &body, &[], created);
    receipt.id = recorded["id"].as_str().unwrap().to_owned();
    receipt.answers = serde_json::from_value(recorded["answers"].clone()).unwrap();
    let sign = |text: &str| key_pair(seed).sign(text.as_bytes()).as_ref().to_vec();
    let signed = receipt.to_signed_json(sign);
    stream.replace(&recorded.to_string(), &signed.to_string())
}

impl Seller {
    fn start(proofs: Proofs) -> Self {
        let conduct = Arc::new(Mutex::new(Conduct {
            proofs,
            named_key: 1,
            signing_key: 1,
            offers_signatures: false,
            edit: ["", ""],
        }));
        let shared = conduct.clone();
        let server = MockServer::start_raw(move |request, connection| {
            let conduct = *shared.lock().unwrap();
            if is_chat(request) {
                let [from, to] = conduct.edit;
                let stream = signed_stream(request, conduct.signing_key);
                return send_stream(connection, &stream.replace(from, to));
            }
            let state = |name| Response::new(200, json!({ "state": name }).to_string());
            let response = match conduct.proofs {
                _ if request.target == "/v1/models" => {
                    let key = log_key(conduct.named_key);
                    let about = json!({
                        "model_id": MODEL_ID, "seed_key": SEED_KEY, "log_key": key,
                        "signed_streams": conduct.offers_signatures,
                    });
                    Response::new(200, json!({ "data": [{ "obelysk": about }] }).to_string())
                }
                Proofs::Queued if is_about_proof(request) => state("queued"),
                Proofs::Forgotten if is_about_proof(request) => state("not_asked"),
                Proofs::Failed if is_about_proof(request) => state("failed"),
                Proofs::Forbidden if is_about_proof(request) => Response::new(403, ""),
                _ => return server::respond_honestly(request, connection),
            };
            send(connection, &response)
        });
        Self { server, conduct }
    }

    fn change(&self, change: impl FnOnce(&mut Conduct)) {
        change(&mut self.conduct.lock().unwrap());
    }

    #[track_caller]
    fn assert_no_start(&self, proxy: &Proxy, options: &str, code: i32, reason: &str) {
        let options = format!("--model {MODEL_ID} --listen 127.0.0.1:0 {options}");
        let state = proxy.folder().join("state");
        assert_refused(&self.server, &state, &options, code, reason);
    }
}

fn sample_folder(proxy: &Proxy) -> PathBuf {
    let mut samples = proxy.folder().join("state/samples").read_dir().unwrap();
    samples.next().unwrap().unwrap().path()
}

fn files(folder: &Path) -> Vec<PathBuf> {
    let entries = folder.read_dir().unwrap();
    entries.map(|entry| entry.unwrap().path()).collect()
}

#[track_caller]
fn await_that(proxy: &Proxy, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        let has_time = started.elapsed() < Duration::from_secs(120);
        assert!(
            has_time,
            "{}\n{}",
            proxy.get("/v1/sample").body,
            proxy.log()
        );
        std::thread::sleep(Duration::from_millis(20));
    }
}

/// Waits until the sample's report has these fields.
#[track_caller]
fn await_report(proxy: &Proxy, expected: &Value) {
    await_that(proxy, || {
        let report = proxy.get("/v1/sample").json();
        let mut fields = expected.as_object().unwrap().iter();
        fields.all(|(name, value)| report[name] == *value)
    });
}

/// Waits until the stored totals have a text.
#[track_caller]
fn await_totals(proxy: &Proxy, text: &str) {
    let path = sample_folder(proxy).join("totals.json");
    await_that(proxy, || {
        std::fs::read_to_string(&path).unwrap().contains(text)
    });
}

#[track_caller]
fn assert_signed(reply: &Reply) {
    let is_signed = reply.is_complete && reply.body.contains(r#""verified":false"#);
    assert!(is_signed && reply.body.contains("euros"), "{reply:?}");
}

#[track_caller]
fn assert_health(proxy: &Proxy, status: u16, text: &str) {
    let health = proxy.get("/health");
    assert_eq!(health.status, status);
    assert_eq!(health.json(), json!({ "status": text }));
}

/// Returns the number of lines in a file, each of which must have a valid receipt.
fn count_receipts(path: &Path) -> usize {
    let key = log_key(1).parse().unwrap();
    let text = std::fs::read_to_string(path).unwrap();
    for line in text.lines() {
        let saved: SavedExchange<'_> = serde_json::from_str(line).unwrap();
        saved.check(&key, &|_| None).unwrap();
    }
    text.lines().count()
}

#[test]
fn turns_pass_on_their_receipts_and_only_the_drawn_ones_are_proved() {
    let seller = Seller::start(Proofs::Queued);
    let proxy = Proxy::start(&seller.server, RARELY);
    for (route, request) in in_all_apis(false).into_iter().chain(in_all_apis(true)) {
        // The line breaks of a request must not get into the file of receipts.
        let reply = proxy.post(route, &format!("{request:#}"));
        assert!(
            reply.is_complete && reply.body.contains("euros"),
            "{reply:?}"
        );
    }
    let reply = proxy.post(CHAT, &chat(false));
    assert_signed(&reply);
    let usage = &reply.json()["usage"];
    assert_eq!(
        [&usage["prompt_tokens"], &usage["completion_tokens"]],
        [10, 12]
    );
    for body in server::chats(&seller.server) {
        assert_eq!(body.parse::<Value>().unwrap()["prove"], false);
    }
    await_report(
        &proxy,
        &json!({ "answers": 7, "demanded": 1, "waiting": 1 }),
    );
    seller.change(|it| it.proofs = Proofs::Sent);
    let expected = json!({ "proved": 1, "waiting": 0, "tokens": 7 * 22, "proved_tokens": 22 });
    await_report(&proxy, &expected);
    let folder = sample_folder(&proxy);
    assert_eq!(count_receipts(&folder.join("receipts.jsonl")), 7);
    await_that(&proxy, || files(&folder.join("demands")).is_empty());
}

#[test]
fn a_turn_without_a_valid_receipt_is_rejected_and_never_drawn() {
    let changes: [fn(&mut Conduct); 3] = [
        |it| it.signing_key = 2,
        |it| it.edit = ["\"receipt\"", "\"note\""],
        |it| it.edit = [" now.", " never."],
    ];
    for change in changes {
        let seller = Seller::start(Proofs::Sent);
        seller.change(change);
        let mut proxy = Proxy::start(&seller.server, ALWAYS);
        let reply = proxy.post(CHAT, &chat(false));
        reply.assert_error(400, "verification_failed", false);
        await_report(&proxy, &json!({ "answers": 0, "rejected": true }));
        assert!(!seller.server.requests().iter().any(is_about_proof));
        await_totals(&proxy, "the server signed");
        proxy.stop();
        seller.assert_no_start(&proxy, ALWAYS, 2, "a response was rejected");
    }
}

#[test]
fn a_count_of_tokens_beyond_the_limit_makes_the_turn_wait_for_its_proof() {
    let seller = Seller::start(Proofs::Sent);
    let count = [
        r#""completion_tokens":12"#,
        r#""completion_tokens":1000000"#,
    ];
    seller.change(|it| it.edit = count);
    let proxy = Proxy::start(&seller.server, RARELY);
    let reply = proxy.post(CHAT, &chat(false));
    reply.assert_error(400, "verification_failed", false);
    assert!(proxy.log().contains("usage.completion_tokens"));
}

#[test]
fn a_stream_without_the_offered_signature_makes_the_turn_wait_for_its_proof() {
    let seller = Seller::start(Proofs::Sent);
    seller.change(|it| it.offers_signatures = true);
    let proxy = Proxy::start(&seller.server, RARELY);
    proxy.post(CHAT, &chat(false)).assert_verified();
    assert!(proxy.log().contains("lacks the server's signature"));
}

#[test]
fn a_stream_from_an_engine_that_was_not_announced_makes_the_turn_wait_for_its_proof() {
    let seller = Seller::start(Proofs::Sent);
    seller.change(|it| it.edit = [r#""version":1"#, r#""upstream":"vllm","version":1"#]);
    let proxy = Proxy::start(&seller.server, RARELY);
    proxy.post(CHAT, &chat(false)).assert_verified();
    assert!(proxy.log().contains("did not announce"));
}

#[test]
fn a_false_answer_stops_the_proxy_and_ends_its_sample() {
    let seller = Seller::start(Proofs::Queued);
    let mut proxy = Proxy::start(&seller.server, ALWAYS);
    let mut other = chat(false);
    other["messages"][0]["content"] = json!("Ho");
    assert_signed(&proxy.post(CHAT, &other));
    seller.change(|it| it.proofs = Proofs::Sent);
    let expected = json!({ "rejected": true, "proved": 0, "detectable": null });
    await_report(&proxy, &expected);
    let reply = proxy.post(CHAT, &chat(false));
    reply.assert_error(400, "verification_failed", false);
    assert_health(&proxy, 503, "verification_failed");
    let kept = files(&sample_folder(&proxy).join("demands"));
    assert_eq!(count_receipts(&kept[0]), 1);
    await_totals(&proxy, "already has this answer");
    proxy.stop();
    seller.assert_no_start(&proxy, ALWAYS, 2, "no proof has the request's prompt");
}

#[test]
fn a_refused_or_late_proof_pauses_the_proxy_until_it_arrives() {
    let late = format!("{ALWAYS} --proof-deadline 1");
    for (proofs, options) in [
        (Proofs::Forbidden, ALWAYS),
        (Proofs::Failed, ALWAYS),
        (Proofs::Queued, &late),
    ] {
        let seller = Seller::start(proofs);
        let proxy = Proxy::start(&seller.server, options);
        assert_signed(&proxy.post(CHAT, &chat(false)));
        await_report(&proxy, &json!({ "overdue": 1, "waiting": 0 }));
        let reply = proxy.post(CHAT, &chat(false));
        reply.assert_error(503, "proof_overdue", true);
        assert_health(&proxy, 503, "proof_overdue");
        assert_eq!(server::chats(&seller.server).len(), 1);
        seller.change(|it| it.proofs = Proofs::Sent);
        await_report(&proxy, &json!({ "overdue": 0, "proved": 1, "missed": 1 }));
        assert_health(&proxy, 200, "ok");
    }
}

#[test]
fn a_demand_that_the_server_has_forgotten_is_repeated_without_blame() {
    let seller = Seller::start(Proofs::Forgotten);
    let proxy = Proxy::start(&seller.server, ALWAYS);
    assert_signed(&proxy.post(CHAT, &chat(false)));
    await_that(&proxy, || proxy.log().contains("not_asked"));
    seller.change(|it| it.proofs = Proofs::Sent);
    await_report(&proxy, &json!({ "proved": 1, "missed": 0 }));
}

/// Returns a proxy that has one overdue demand, and one that waits.
fn proxy_with_open_demands(seller: &Seller) -> Proxy {
    seller.change(|it| it.proofs = Proofs::Forbidden);
    let proxy = Proxy::start(&seller.server, &format!("{ALWAYS} --max-overdue 1"));
    assert_signed(&proxy.post(CHAT, &chat(false)));
    await_totals(&proxy, "overdue");
    seller.change(|it| it.proofs = Proofs::Queued);
    assert_signed(&proxy.post(CHAT, &chat(false)));
    proxy
}

#[test]
fn a_crash_keeps_the_demands_and_a_readable_file_of_receipts() {
    let seller = Seller::start(Proofs::Queued);
    let mut proxy = proxy_with_open_demands(&seller);
    proxy.stop();
    let receipts = sample_folder(&proxy).join("receipts.jsonl");
    let torn = std::fs::read_to_string(&receipts).unwrap() + &"{\"time\":".repeat(10_000);
    std::fs::write(&receipts, torn).unwrap();
    let tolerant = format!("{ALWAYS} --tolerance 1 --allow unchecked_scale");
    seller.assert_no_start(&proxy, &tolerant, 2, "the same options as before");
    proxy.restart(&seller.server, ALWAYS);
    await_report(
        &proxy,
        &json!({ "demanded": 2, "overdue": 1, "waiting": 1 }),
    );
    assert_health(&proxy, 503, "proof_overdue");
    seller.change(|it| it.proofs = Proofs::Sent);
    await_report(&proxy, &json!({ "proved": 2, "overdue": 0, "waiting": 0 }));
    assert_signed(&proxy.post(CHAT, &chat(false)));
    assert_eq!(count_receipts(&receipts), 3);
}

#[test]
fn a_demand_that_was_edited_on_the_disk_stays_open_and_convicts_nobody() {
    let seller = Seller::start(Proofs::Queued);
    let mut proxy = Proxy::start(&seller.server, ALWAYS);
    assert_signed(&proxy.post(CHAT, &chat(false)));
    proxy.stop();
    let path = files(&sample_folder(&proxy).join("demands")).remove(0);
    let edited = std::fs::read_to_string(&path).unwrap().replace("Hi", "Ho");
    std::fs::write(&path, edited).unwrap();
    seller.change(|it| it.proofs = Proofs::Sent);
    proxy.restart(&seller.server, &format!("{ALWAYS} --proof-deadline 1"));
    await_report(&proxy, &json!({ "overdue": 1, "rejected": false }));
    await_that(&proxy, || {
        proxy.log().contains("a stored demand has changed")
    });
    // Without its file the demand no longer pauses the proxy, but it stays open.
    proxy.stop();
    std::fs::remove_file(path).unwrap();
    proxy.restart(&seller.server, ALWAYS);
    await_report(
        &proxy,
        &json!({ "demanded": 1, "proved": 0, "overdue": 0, "waiting": 0 }),
    );
}

#[test]
fn a_sample_has_one_proxy_and_one_key() {
    let seller = Seller::start(Proofs::Sent);
    let mut proxy = Proxy::start(&seller.server, ALWAYS);
    seller.assert_no_start(&proxy, ALWAYS, 2, "another proxy is sampling");
    proxy.stop();
    seller.assert_no_start(&proxy, "--sample 1", 2, "with its sign");
    let pinned = format!("{ALWAYS} --log-key {}", log_key(2));
    seller.assert_no_start(&proxy, &pinned, 3, "another key than --log-key");
    seller.change(|it| it.named_key = 2);
    seller.assert_no_start(&proxy, ALWAYS, 2, "signed with another key");
    std::fs::write(sample_folder(&proxy).join("totals.json"), "{").unwrap();
    seller.assert_no_start(&proxy, ALWAYS, 2, "totals are damaged");
}

#[test]
fn without_a_sample_a_log_key_requires_receipts_beside_the_proofs() {
    let seller = Seller::start(Proofs::Sent);
    let proxy = Proxy::start(&seller.server, &format!("--log-key {}", log_key(1)));
    proxy.post(CHAT, &chat(false)).assert_verified();
    assert_eq!(proxy.get("/v1/sample").status, 404);
    seller.change(|it| it.signing_key = 2);
    let reply = proxy.post(CHAT, &chat(false));
    reply.assert_error(400, "verification_failed", false);
}

fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for path in files(from).iter().filter(|path| !path.ends_with("lock")) {
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_folder(path, &target);
        } else {
            std::fs::copy(path, target).unwrap();
        }
    }
}

#[test]
fn a_stored_sample_of_format_1_goes_on() {
    let seller = Seller::start(Proofs::Sent);
    let mut proxy = Proxy::start(&seller.server, ALWAYS);
    proxy.stop();
    copy_folder(Path::new(GOLDEN), &sample_folder(&proxy));
    proxy.restart(&seller.server, ALWAYS);
    let expected = json!({ "answers": 2, "demanded": 2, "proved": 2, "missed": 1, "tokens": 44 });
    await_report(&proxy, &expected);
    assert_eq!(count_receipts(&Path::new(GOLDEN).join("receipts.jsonl")), 2);
}

#[test]
#[ignore = "writes tests/golden/new"]
fn write_stored_sample() {
    let seller = Seller::start(Proofs::Queued);
    let proxy = proxy_with_open_demands(&seller);
    await_totals(&proxy, "waiting");
    copy_folder(
        &sample_folder(&proxy),
        &Path::new(GOLDEN).with_file_name("new"),
    );
}
