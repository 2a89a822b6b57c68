//! Tests `export` and `verify` of a run file, from the real server through the proxy to a third party.
//! `protocol/response/tests/verdicts/run_files.rs` has the edits of such a file.

use crate::agents::{ask, rate, scripted_home, tools};
use crate::endpoint::Server;
use crate::engine_server::Dialect;
use crate::receipts::CHAT;
use crate::samples::{OTHER_MODEL, Proxy, UNCHECKED};
use crate::seeds::golden_path;
use crate::served_chains::{COMPLETIONS, grouped_home};
use crate::toy::{RunOutput, TestHome};
use crate::upstream::InexactEngine;
use serde_json::{Value, json};
use std::path::PathBuf;

/// A third party's knowledge of a server, from another source than the file.
struct Seller {
    model_id: String,
    log_key: String,
}

impl Seller {
    fn of(server: &Server) -> Self {
        let about = server.get("/v1/models/tiny", &[]).json()["obelysk"].take();
        let text = |name: &str| about[name].as_str().unwrap().to_owned();
        Self {
            model_id: text("model_id"),
            log_key: text("log_key"),
        }
    }

    /// Verifies a buyer's `run.obx` in a home folder that has nothing else.
    fn verify_elsewhere(&self, buyer: &TestHome, options: &str) -> RunOutput {
        let home = TestHome::empty();
        home.write("run.obx", &buyer.read("run.obx"));
        let Self { model_id, log_key } = self;
        run(
            &home,
            &format!("verify run.obx --model {model_id} --log-key {log_key} {options}"),
        )
    }
}

fn run(home: &TestHome, line: &str) -> RunOutput {
    home.run(&line.split_whitespace().collect::<Vec<_>>())
}

fn export(home: &TestHome, options: &str) -> Value {
    run(home, &format!("export --json {options}"))
        .expect(0)
        .json()
}

fn records(home: &TestHome) -> Vec<PathBuf> {
    let entries = home.path("kept").read_dir().unwrap();
    let paths = entries.map(|entry| entry.unwrap().path());
    let mut records: Vec<_> = paths
        .filter(|it| it.join("verdict.json").exists())
        .collect();
    records.sort();
    records
}

/// Sends a call of a tool, the step after it, and a request for two sampled answers.
fn record_agent(home: &TestHome, server: &Server) {
    let proxy = Proxy::start(home, server, "--evidence kept");
    let properties = json!({ "euros": { "type": "integer" }, "note": { "type": "null" } });
    let schema = json!({
        "type": "object", "properties": properties, "required": ["euros", "note"],
        "additionalProperties": false,
    });
    let mut pay = tools(9);
    pay[0]["function"]["parameters"] = schema;
    let mut request = ask("abcabcT", json!({ "tools": pay, "max_tokens": 16 }));
    let response = proxy.post(CHAT, &request);
    assert_eq!(response["obelysk"]["verified"], true, "{response}");
    let next = json!({ "role": "user", "content": "G" });
    request["messages"].as_array_mut().unwrap().push(next);
    proxy.post(CHAT, &request);
    let sampled = json!({ "n": 2, "temperature": 0.7, "seed": 5, "max_tokens": 2 });
    proxy.post(CHAT, &ask("G", sampled));
}

#[test]
#[ignore = "writes tests/golden/new"]
fn write_run_file() {
    let home = scripted_home();
    record_agent(&home, &Server::start(&home, &[]));
    export(&home, "kept");
    std::fs::create_dir_all(golden_path("new")).unwrap();
    std::fs::write(golden_path("new/run.obx"), home.read("run.obx")).unwrap();
}

#[test]
fn a_stored_file_needs_only_the_model_id_and_takes_no_other_requirement() {
    let home = TestHome::empty();
    let file = std::fs::read(golden_path("run-file-1/run.obx")).unwrap();
    home.write("run.obx", &file);
    // The first record follows the file's first line and its own head.
    let verify = format!("verify run.obx --model {}", hex::encode(&file[19..51]));
    let output = run(&home, &format!("{verify} --verbose")).expect(0);
    for text in ["accepted", "3 proved", "unpinned", "proved: Hello"] {
        assert!(output.stdout.contains(text), "{}", output.stdout);
    }
    for (options, text) in [
        ("--completion Hello", "remove --completion"),
        ("--sequence 0", "remove --sequence"),
        ("--rerun", "needs the model's weights"),
        ("run.obx", "give only it"),
    ] {
        let output = run(&home, &format!("{verify} {options}")).expect(2);
        assert!(output.stderr.contains(text), "{}", output.stderr);
    }
    let other = run(&home, "verify run.obx --model smollm2").expect(1);
    assert!(other.stdout.contains("not about the one that you gave"));
    home.write("run.obx", &file[..file.len() - 1]);
    let cut = run(&home, &format!("{verify} --json")).expect(1).json();
    assert_eq!(cut["outcome"], "invalid");
    assert!(
        run(&home, "export .")
            .expect(2)
            .stderr
            .contains("neither evidence")
    );
}

#[test]
#[ignore = "slow"]
fn evidence_exports_whole_or_by_the_turn_also_in_the_layout_of_0_2_2() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let seller = Seller::of(&server);
    record_agent(&home, &server);
    let records = records(&home);
    let second = records[1].to_str().unwrap();
    let assert_proved = |folder: &str, steps: u32, proofs: u32| {
        let exported = export(&home, folder);
        assert_eq!([&exported["steps"], &exported["proofs"]], [steps, proofs]);
        let verdict = seller.verify_elsewhere(&home, "--json").expect(0).json();
        assert_eq!(verdict["counts"]["proved"], steps, "{verdict}");
        exported
    };
    assert_eq!(assert_proved("kept", 3, 4)["log_key"], seller.log_key);
    assert_proved(second, 1, 2);
    for selection in ["--rejected", "--since 99999999999", "--until 1"] {
        let output = run(&home, &format!("export kept {selection}")).expect(2);
        assert!(output.stderr.contains("no such turn"));
    }

    // That release had no signatures but the receipts, and copied a checkpoint in place of its origin.
    std::fs::remove_dir_all(home.path("kept/origins")).unwrap();
    for record in &records {
        let stream = std::fs::read_to_string(record.join("response.txt")).unwrap();
        let (start, _) = stream.split_once(": obelysk.stream/1").unwrap();
        for file in record.read_dir().unwrap().map(|it| it.unwrap().path()) {
            if file.extension().is_some_and(|it| it == "txt") {
                std::fs::remove_file(file).unwrap();
            }
        }
        std::fs::write(
            record.join("response.txt"),
            format!("{start}data: [DONE]\n"),
        )
        .unwrap();
    }
    let first = std::fs::read_to_string(records[0].join("verdict.json")).unwrap();
    let first: Value = first.parse().unwrap();
    let checkpoint = first["verdict"]["choices"][0]["checkpoint"]
        .as_str()
        .unwrap();
    std::fs::write(records[1].join(format!("{checkpoint}.obc")), "").unwrap();
    assert_eq!(assert_proved("kept", 3, 4)["log_key"], Value::Null);
    assert_proved(second, 1, 2);
}

/// Returns the next step of a run, whose prompt has all earlier ones.
fn step(number: u32) -> Value {
    let prompt: Vec<u32> = (0..2 * number + 4).map(|it| 10 + it % 50).collect();
    json!({ "model": "tiny", "prompt": prompt, "max_tokens": 1 })
}

#[test]
#[ignore = "slow"]
fn a_third_party_confirms_from_one_file_that_a_server_swapped_the_model() {
    let home = grouped_home();
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let server = Server::start(&home, &["--upstream", &upstream.engine.url()]);
    let seller = Seller::of(&server);
    let proxy = Proxy::start(&home, &server, &format!("--sample 90% {UNCHECKED}"));
    // The first two steps are true, and then every other one is another model's.
    let is_swapped = |number: u32| number > 0 && number.is_multiple_of(2);
    let caught = (0..100).find(|&number| {
        upstream.set_error(u32::from(is_swapped(number)) * OTHER_MODEL);
        let response = proxy.post(COMPLETIONS, &step(number));
        assert_eq!(response["obelysk"]["verified"], false, "{response}");
        proxy.report_without("waiting")["rejected"] == true
    });
    let caught = caught.unwrap();
    assert!(is_swapped(caught));

    assert_eq!(export(&home, "home/proxy")["steps"], caught + 1);
    let verdict = seller.verify_elsewhere(&home, "--tolerance 0 --json");
    let verdict = verdict.expect(1).json();
    assert_eq!(verdict["outcome"], "false", "{verdict}");
    assert_eq!(
        [&verdict["counts"]["false"], &verdict["counts"]["invalid"]],
        [1, 0]
    );
    assert_eq!(
        verdict["findings"].as_array().unwrap().last().unwrap()["step"],
        caught + 1
    );
    // The weights also find the false answers that were not drawn.
    let rerun = run(
        &home,
        "verify run.obx --model tiny --rerun --tolerance 0 --json",
    )
    .expect(1)
    .json();
    assert_eq!(
        [&rerun["counts"]["false"], &rerun["counts"]["unproved"]],
        [caught / 2, 0]
    );

    assert_eq!(export(&home, "home/proxy --rejected")["steps"], 1);
    let output = seller.verify_elsewhere(&home, "--tolerance 0").expect(1);
    for text in [
        "rejected: the server signed a false response",
        "not the model's own answer",
    ] {
        assert!(output.stdout.contains(text), "{}", output.stdout);
    }
    // The mock is an engine, whose inexact answers would be honest under another agreement.
    let unstated = seller.verify_elsewhere(&home, "--json").expect(1).json();
    assert_eq!(unstated["outcome"], "invalid", "{unstated}");
    let tolerant = seller.verify_elsewhere(&home, "--tolerance 10");
    assert!(tolerant.expect(0).stdout.contains("1 proved"));
}

#[test]
#[ignore = "slow"]
fn the_weights_convict_a_server_that_refuses_the_proof_of_a_false_answer() {
    let home = grouped_home();
    let upstream = InexactEngine::start(&home, Dialect::Vllm);
    let server = Server::start(
        &home,
        &["--upstream", &upstream.engine.url(), "--prove", "none"],
    );
    let seller = Seller::of(&server);
    upstream.set_error(OTHER_MODEL);
    let proxy = Proxy::start(&home, &server, &format!("--sample 1% {UNCHECKED}"));
    assert_eq!(
        proxy.post(COMPLETIONS, &step(0))["obelysk"]["verified"],
        false
    );
    assert_eq!(proxy.report_without("waiting")["overdue"], 1);
    export(&home, "home/proxy --rejected");
    let verdict = seller.verify_elsewhere(&home, "--json").expect(1).json();
    assert_eq!(verdict["outcome"], "refused", "{verdict}");
    let line = format!(
        "verify run.obx --model tiny --rerun --log-key {}",
        seller.log_key
    );
    for tolerance in ["", "--tolerance 1"] {
        let undecided = run(&home, &format!("{line} {tolerance} --json"));
        assert_eq!(undecided.expect(1).json()["outcome"], "refused");
    }
    let output = run(&home, &format!("{line} --tolerance 0")).expect(1);
    for text in ["the server signed a false response", "but the weights give"] {
        assert!(output.stdout.contains(text), "{}", output.stdout);
    }

    // A client that wants only one form of proof gets no refusal that it could show.
    let route = format!(
        "/v1/proofs/{}",
        verdict["findings"][0]["proof_id"].as_str().unwrap()
    );
    for query in ["", "?form=compressed"] {
        let response = server.post(&format!("{route}{query}"), &[], &json!({}));
        assert_eq!(response.json()["statement"], Value::Null);
    }
}

#[test]
#[ignore = "slow"]
fn the_weights_reproduce_every_kind_of_answer_of_an_honest_server() {
    let home = scripted_home();
    let server = Server::start(&home, &[]);
    let seller = Seller::of(&server);
    let proxy = Proxy::start(&home, &server, "--sample 0.0001%");
    let echo = json!({ "model": "tiny", "prompt": ["G", "L"], "max_tokens": 2, "echo": true });
    let requests = [
        ask("G", json!({})),
        ask("T", json!({ "tools": tools(4) })),
        ask("E", json!({ "response_format": rate() })),
        ask("a", json!({ "temperature": 2, "max_tokens": 3, "n": 2 })),
        ask(
            "a",
            json!({ "temperature": 2, "top_p": 0.99, "max_tokens": 3 }),
        ),
        ask(
            "L",
            json!({ "max_tokens": 3, "presence_penalty": 2, "logprobs": true }),
        ),
        ask("L", json!({ "max_tokens": 9, "stop": "xx" })),
        ask("G", json!({ "max_tokens": 3, "ignore_eos": true })),
    ];
    let chats = requests.iter().map(|request| (CHAT, request));
    for (route, request) in chats.chain([(COMPLETIONS, &echo)]) {
        let response = proxy.post(route, request);
        assert!(response["error"].is_null(), "{response}");
    }
    proxy.report_without("waiting");
    assert_eq!(export(&home, "home/proxy")["steps"], requests.len() + 1);
    let output = seller.verify_elsewhere(&home, "--strict").expect(1);
    assert!(output.stdout.starts_with("unproved"), "{}", output.stdout);
    (seller.verify_elsewhere(&home, "--strict --allow unproved_answer")).expect(0);
    let rerun = run(&home, "verify run.obx --model tiny --rerun --strict --json");
    let rerun = rerun.expect(0).json();
    assert_eq!(rerun["outcome"], "reproduced", "{rerun}");
}
