//! Tests `proxy --sample` and `proxy --tolerance` against the real server, honest or not, and the
//! reuse of continued proofs in audits.

use crate::agents::{ask, scripted_home, tools};
use crate::endpoint::Server;
use crate::engine_server::Dialect;
use crate::nodes::Running;
use crate::receipts::{CHAT, assert_fails, auditor_check};
use crate::seeds::{copy_private_folder, golden_path};
use crate::served_chains::{
    COMPLETIONS, complete, first_prompt, grouped_home, id, next_prompt, state, text,
};
use crate::toy::TestHome;
use crate::upstream::{InexactEngine, audit};
use serde_json::{Value, json};
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::process::Stdio;
use std::time::{Duration, Instant};

/// Time allowed for the proofs of a test on a busy machine.
const TIMEOUT: Duration = Duration::from_secs(600);
/// The stored registration was not checked in the test's home folder.
pub const UNCHECKED: &str = "--allow unchecked_weights,unchecked_scale";
/// With this error, the mock engine always picks the second likeliest token.
pub const OTHER_MODEL: u32 = 100_000;

/// A running `obelysk proxy`, which is killed on drop.
pub struct Proxy {
    _process: Running,
    address: String,
    receipts: Value,
}

impl Proxy {
    pub fn start(home: &TestHome, server: &Server, options: &str) -> Self {
        let line = format!(
            "proxy http://{} --json --model tiny --listen 127.0.0.1:0 --keep-alive 600 {options}",
            server.address
        );
        let mut command = home.command(&line.split_whitespace().collect::<Vec<_>>());
        let log = std::fs::File::create(home.path("proxy.log")).unwrap();
        let mut child = command.stdout(Stdio::piped()).stderr(log).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        let process = Running::new(child);
        let mut summary: Value = lines.next().unwrap().unwrap().parse().unwrap();
        let url = summary["address"].as_str();
        let url = url.unwrap_or_else(|| panic!("{summary}"));
        Self {
            _process: process,
            address: url.replace("http://", "").replace("/v1", ""),
            receipts: summary["receipts"].take(),
        }
    }

    /// Returns the JSON of a response, which is one line even if the body is chunked.
    fn send(&self, start: &str, body: &str) -> Value {
        let mut stream = TcpStream::connect(&self.address).unwrap();
        stream.set_read_timeout(Some(TIMEOUT)).unwrap();
        let request = format!(
            "{start} HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\n\
             content-type: application/json\r\ncontent-length: {}\r\n\r\n{body}",
            body.len()
        );
        stream.write_all(request.as_bytes()).unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).unwrap();
        let json = response.lines().find(|line| line.starts_with('{'));
        json.expect(&response).parse().unwrap()
    }

    pub fn post(&self, path: &str, body: &Value) -> Value {
        self.send(&format!("POST {path}"), &body.to_string())
    }

    /// Returns the sample's report once a count in it is 0, or a response is rejected.
    pub fn report_without(&self, count: &str) -> Value {
        let started = Instant::now();
        loop {
            let report = self.send("GET /v1/sample", "");
            if report[count] == 0 || report["rejected"] == true {
                return report;
            }
            assert!(started.elapsed() < TIMEOUT, "{report}");
            std::thread::sleep(Duration::from_millis(50));
        }
    }
}

fn proxy_log(home: &TestHome) -> String {
    String::from_utf8(home.read("proxy.log")).unwrap()
}

fn read_report(home: &TestHome) -> Value {
    serde_json::from_slice(&home.read("audit/report.json")).unwrap()
}

fn completion(number: u32) -> Value {
    json!({ "model": "tiny", "prompt": [10, 20 + number], "max_tokens": 1 })
}

#[test]
#[ignore = "slow"]
fn an_honest_server_passes_a_sample_and_the_audit_of_its_receipts() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let proxy = Proxy::start(&home, &server, "--sample 100%");
    let mut messages = vec![json!({ "role": "user", "content": "ab".repeat(20) + "G" })];
    for _ in 0..2 {
        let response = proxy.post(CHAT, &json!({ "model": "tiny", "messages": messages }));
        assert_eq!(response["obelysk"]["verified"], false, "{response}");
        assert_eq!(response["choices"][0]["message"]["content"], "Hello");
        messages.push(json!({ "role": "assistant", "content": "Hello" }));
        messages.push(json!({ "role": "user", "content": "G" }));
        proxy.report_without("waiting");
    }
    let report = proxy.report_without("waiting");
    assert_eq!(report["proved"], 2, "{}", proxy_log(&home));
    // The second proof continues the first, so hardly a token is proved twice.
    let [all, proved] = ["tokens", "proved_tokens"].map(|name| report[name].as_u64().unwrap());
    assert!(all.abs_diff(proved) <= 4, "{report}");

    // After a restart, only the first turn is drawn at this share.
    drop(proxy);
    let proxy = Proxy::start(&home, &server, "--sample 0.0001%");
    for request in [
        ask("T", json!({ "tools": tools(4) })),
        ask("G", json!({ "temperature": 0.7, "max_tokens": 2 })),
        ask(
            "L",
            json!({ "temperature": 0.001, "max_tokens": 3, "n": 2 }),
        ),
    ] {
        let response = proxy.post(CHAT, &request);
        assert_eq!(response["obelysk"]["verified"], false, "{response}");
    }
    let report = proxy.report_without("waiting");
    assert_eq!([&report["answers"], &report["proved"]], [5, 3], "{report}");
    let states = server.get("/v1/proofs?continued=true", &[]).json();
    let states = states["data"].as_array().unwrap().iter();
    assert_eq!(states.filter(|it| it["state"] == "not_asked").count(), 3);
    let receipts = proxy.receipts.as_str().unwrap();
    let report = audit(&home, "home/serve", &["--prove", "--receipts", receipts]);
    report.expect(0);
    // The audit takes the second step's proof from the server, with the one that it continues.
    assert_eq!(
        read_report(&home)["entries"][1]["earlier_proofs"]
            .as_array()
            .map(Vec::len),
        Some(1)
    );
    let verdict = auditor_check(&home, &["--receipts", receipts]).expect(0);
    assert!(verdict.stdout.contains("6 of 6"), "{}", verdict.stdout);
}

#[test]
#[ignore = "slow"]
fn a_server_that_swaps_the_model_for_some_answers_is_caught() {
    let home = grouped_home();
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let server = Server::start(&home, &["--upstream", &upstream.engine.url()]);
    let options = format!("--sample 50% --evidence kept {UNCHECKED}");
    let proxy = Proxy::start(&home, &server, &options);
    // An honest proxy misses 50 false answers with a probability below 2^-48.
    let caught = (0..100).find(|&number| {
        upstream.set_error(number % 2 * OTHER_MODEL);
        let response = proxy.post(COMPLETIONS, &completion(number));
        assert_eq!(response["obelysk"]["verified"], false, "{response}");
        proxy.report_without("waiting")["rejected"] == true
    });
    let log = proxy_log(&home);
    assert_eq!(caught.map(|number| number % 2), Some(1), "{log}");
    assert!(log.contains("is not the model's own answer"), "{log}");
    let refusal = proxy.post(COMPLETIONS, &completion(0));
    assert_eq!(refusal["error"]["code"], "verification_failed");

    // The audit convicts the server from the one line that it signed.
    let (_, rest) = log.split_once("whose receipt is in ").unwrap();
    let file = rest.lines().next().unwrap();
    let verdict = audit(&home, "home/serve", &["--evaluate", "--receipts", file]);
    assert_fails(verdict, "tolerance");
}

#[test]
#[ignore = "slow"]
fn a_demand_outlives_the_proxy_and_the_server() {
    let home = scripted_home();
    let address = obelysk_test_support::free_address().to_string();
    let serve = |prove| {
        let line = format!("serve --json --model tiny --listen {address} --prove {prove}");
        Server::spawn(&mut home.command(&line.split(' ').collect::<Vec<_>>()))
    };
    let server = serve("none");
    let proxy = Proxy::start(&home, &server, "--sample 1%");
    let request = ask("G", json!({}));
    assert_eq!(proxy.post(CHAT, &request)["obelysk"]["verified"], false);
    assert_eq!(proxy.report_without("waiting")["overdue"], 1);
    assert_eq!(proxy.post(CHAT, &request)["error"]["code"], "proof_overdue");
    drop(proxy);
    drop(server);

    let server = serve("requested");
    let proxy = Proxy::start(&home, &server, "--sample 1%");
    // The first proxy may have been killed before it had saved that the demand is overdue.
    proxy.report_without("waiting");
    assert_eq!(proxy.report_without("overdue")["proved"], 1);
    assert_eq!(proxy.post(CHAT, &request)["obelysk"]["verified"], false);
}

#[test]
#[ignore = "slow"]
fn an_inexact_answer_passes_the_proxy_only_with_a_tolerance() {
    let home = grouped_home();
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let server = Server::start(&home, &["--upstream", &upstream.engine.url()]);
    upstream.set_error(OTHER_MODEL);
    let response = Proxy::start(&home, &server, UNCHECKED).post(COMPLETIONS, &completion(1));
    assert_eq!(response["error"]["code"], "verification_failed");

    let tolerant = format!("--tolerance 10 {UNCHECKED}");
    let response = Proxy::start(&home, &server, &tolerant).post(COMPLETIONS, &completion(1));
    let codes = response["obelysk"]["warning_codes"].as_array();
    assert!(
        codes.is_some_and(|it| it.contains(&json!("tolerance"))),
        "{response}"
    );
    assert!(proxy_log(&home).contains("which model ran, not what it decided"));

    let proxy = Proxy::start(&home, &server, &format!("--sample 1% {tolerant}"));
    proxy.post(COMPLETIONS, &completion(1));
    assert_eq!(proxy.report_without("waiting")["proved"], 1);
}

#[test]
fn a_key_at_its_rate_limit_can_still_demand_a_proof() {
    let home = grouped_home();
    let created = home.run(&["key", "create", "buyer", "--per-minute", "1", "--json"]);
    let key = format!(
        "Authorization: Bearer {}",
        created.expect(0).json()["key"].as_str().unwrap()
    );
    let server = Server::start(&home, &["--prove", "requested", "--batch-wait", "1h"]);
    let answer = server.post(COMPLETIONS, &[&key], &completion(1)).json();
    let refusal = server.post(COMPLETIONS, &[&key], &completion(2));
    assert_eq!(
        refusal.error_code(),
        (429, "rate_limit_exceeded".to_owned())
    );
    let path = format!("/v1/proofs/{}", answer["id"].as_str().unwrap());
    assert_eq!(
        server.post(&path, &[&key], &json!({})).json()["state"],
        "queued"
    );
    let compressed = server.post(&format!("{path}?form=compressed"), &[&key], &json!({}));
    assert_eq!(compressed.status, 429);
}

const CHAIN_ARGS: [&str; 3] = ["--prove", "--allow", "early_cutoff"];
const CHAIN_CHECK: &str = "audit check audit/report.json --model tiny --allow \
                           early_cutoff,operator_sample,unchecked_weights,unchecked_end";

fn check_chain(home: &TestHome, options: &[&str]) -> crate::toy::RunOutput {
    home.run(&Vec::from_iter(
        CHAIN_CHECK.split(' ').chain(options.iter().copied()),
    ))
}

/// Returns a home whose log has a step, a second that continues it, and a third that leaves it halfway.
fn home_with_chains() -> TestHome {
    let home = grouped_home();
    let server = Server::start(&home, &[]);
    let step = |prompt: &[u32]| {
        let turn = complete(&server, prompt, json!({ "cache_salt": "agent" }));
        assert_eq!(state(&server, id(&turn), &[])["state"], "proved");
        turn
    };
    let first = step(&first_prompt());
    step(&next_prompt(&first));
    step(&[&text(&first)[..20], &[90, 91]].concat());
    home
}

#[test]
#[ignore = "slow"]
fn an_audit_reuses_continued_proofs_unless_they_show_other_texts() {
    let home = home_with_chains();
    let earlier_counts = || -> Vec<usize> {
        let report = read_report(&home);
        let entries = report["entries"].as_array().unwrap().iter();
        entries
            .map(|it| it["earlier_proofs"].as_array().map_or(0, Vec::len))
            .collect()
    };
    audit(&home, "home/serve", &CHAIN_ARGS).expect(0);
    assert_eq!(earlier_counts(), [0, 1, 1]);
    assert_eq!(read_report(&home)["format"], "obelysk.audit/5");
    check_chain(&home, &[]).expect(0);

    // Encryption covers the earlier proofs too.
    copy_private_folder(&golden_path("log-v2"), &home.path("keys"));
    let identity = "keys/age.key";
    let text = String::from_utf8(home.read(identity)).unwrap();
    let recipient = text
        .split_whitespace()
        .find(|it| it.starts_with("age1"))
        .unwrap();
    std::fs::remove_dir_all(home.path("audit")).unwrap();
    audit(
        &home,
        "home/serve",
        &[&CHAIN_ARGS[..], &["--recipient", recipient]].concat(),
    )
    .expect(0);
    assert_eq!(read_report(&home)["format"], "obelysk.audit/6");
    check_chain(&home, &["--identity", identity]).expect(0);

    // Alone, the second answer has all of the first one's text, and the third does not.
    let root = hex::decode(read_report(&home)["root"].as_str().unwrap()).unwrap();
    let root = root.try_into().unwrap();
    for (number, expected) in [(1, 1), (2, 0)] {
        let selects = |bytes: &[u8; 16]| {
            obelysk_endpoint::audit::sample(&root, 3, bytes, 1).contains(&number)
        };
        let randomness = hex::encode((0..=u8::MAX).map(|byte| [byte; 16]).find(selects).unwrap());
        let line =
            format!("audit home/serve --model tiny --prove --sample 1 --randomness {randomness}");
        home.run(&line.split(' ').collect::<Vec<_>>()).expect(0);
        assert_eq!(earlier_counts(), [expected]);
        check_chain(&home, &["--sample", "1"]).expect(0);
    }
}

#[test]
fn a_stored_report_with_continued_proofs_needs_all_of_them() {
    let home = grouped_home();
    copy_private_folder(&golden_path("audit-chains-1"), &home.path("audit"));
    check_chain(&home, &[]).expect(0);
    let stored = read_report(&home);
    let own = &stored["entries"][1]["proof"][0];
    for (earlier, reason) in [
        (json!([]), "needs checkpoint"),
        (
            json!(["../outside.obk"]),
            "is not a file in the report's folder",
        ),
        (json!(vec![own; 1024]), "more than 1024 proofs"),
    ] {
        let mut report = stored.clone();
        report["entries"][1]["earlier_proofs"] = earlier;
        home.write("audit/report.json", report.to_string().as_bytes());
        assert_fails(check_chain(&home, &[]), reason);
    }
}

#[test]
#[ignore = "writes tests/golden/new"]
fn write_stored_report_with_chains() {
    let home = home_with_chains();
    audit(
        &home,
        "home/serve",
        &[&CHAIN_ARGS[..], &["--size", "2"]].concat(),
    )
    .expect(0);
    std::fs::remove_file(home.path("audit/report.html")).unwrap();
    copy_private_folder(&home.path("audit"), &golden_path("new"));
}
