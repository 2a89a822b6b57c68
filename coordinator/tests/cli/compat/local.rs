//! Checks backward compatibility of the JSON keys and the defaults of the commands that run
//! locally, without a server.

use super::session::{Session, copy_private, expect_str};
use super::{assert_superset, repository_path};
use crate::engine_server::Dialect;
use crate::upstream::InexactEngine;
use serde_json::Value;

fn record_model_commands(session: &mut Session) {
    session.record("model validate", "float --tokens 8 --rate 1");
    session.record("model quantise", "float --out integer");
    session.record("model register", "float --name new");
    let model = session.record("model show", "new");
    let defaults = [
        "/blowup_log",
        "/format",
        "/grinding",
        "/hidden",
        "/queries",
        "/row_log",
        "/suite",
        "/trees",
    ];
    session
        .surface
        .add_values("model register by default", &model, &defaults);
    let proof = session.record(
        "prove",
        "--model new --prompt Hi --max-tokens 1 --out joint.obk",
    );
    session.surface.add_values(
        "prove with joint trees by default",
        &proof,
        &["/mode", "/nodes"],
    );
    session.record("model check", "new --source float");
    session.record("model list", "");
    session.record("model fetch", "float --out fetched");
    let upstream = InexactEngine::start(&session.sandbox, Dialect::Vllm);
    session.record(
        "model calibrate",
        &format!("tiny --upstream {} --tokens 2", upstream.engine.url()),
    );
    session.record("model show", "");
    session.record_exit(2, "model show", "missing");
}

fn record_proof_commands(session: &mut Session) {
    session.sandbox.write(
        "batch.jsonl",
        b"{\"prompt\": \"Hi\"}\n{\"prompt\": \"Ho\", \"unknown\": 1}\n{}\n",
    );
    session.record(
        "generate",
        "--model tiny --batch batch.jsonl --skip-invalid --max-tokens 2",
    );
    session.record(
        "generate",
        "--model tiny --prompt Hi --max-tokens 2 --temperature 0.8 --seed 5",
    );
    session.record(
        "prove",
        "--model tiny --prompt Hi --max-tokens 2 --mode 2 --out decoder.obk",
    );
    session.record("verify", "decoder.obk --model tiny");
    session.record_exit(1, "verify", "decoder.obk --model toy");
    let verdict = session.record_exit(1, "verify --strict", "decoder.obk --model tiny");
    session
        .surface
        .add_values("verify --strict", &verdict, &["/warning_codes/0"]);
    session.record(
        "verify --strict --allow",
        "unchecked_weights decoder.obk --model tiny",
    );
    session.record("inspect", "decoder.obk --model tiny");
    session.record(
        "tokenize",
        "--model tiny --batch batch.jsonl --skip-invalid",
    );
    let answer = session.record("generate", "--model tiny --prompt Hi");
    session
        .surface
        .add_values("generate by default", &answer, &["/ids"]);
    session.record(
        "score",
        "--model new --prompt Hi --continuation a --continuation b --logprobs 2 --out scored.obk",
    );
    session.record("verify", "scored.obk --model new --scored");
    session.record("inspect", "scored.obk --model new");
    session.sandbox.write(
        "questions.jsonl",
        br#"{"prompt": "Hi", "continuations": ["a", "b"]}"#,
    );
    session.record("score --batch", "questions.jsonl --model new --out scores/");
    session.record("verify --batch", "questions.jsonl --model new scores");
    let proof = session.record("prove", "--model toy --ids 3,1,4 --out encoder.obk");
    session
        .surface
        .add_values("prove with separate trees by default", &proof, &["/mode"]);
    session.record("verify", "encoder.obk --model toy");
    session.record("inspect", "encoder.obk --model toy");
}

fn record_response_commands(session: &mut Session) {
    let sandbox = &session.sandbox;
    copy_private(
        &repository_path("tests/golden/schema-1"),
        &sandbox.path("stored"),
    );
    let saved: Value =
        serde_json::from_slice(&sandbox.read("stored/receipts.jsonl")).expect("JSON");
    for part in ["request", "response"] {
        sandbox.write(&format!("{part}.json"), saved[part].to_string().as_bytes());
    }
    let key = String::from_utf8(sandbox.read("stored/serve/log/key.pub")).expect("text");
    session.record(
        "verify --response",
        "response.json --prompt-from request.json --model tiny stored/p.obk",
    );
    session.record(
        "verify --log-key",
        &format!(
            "{} --response response.json --prompt-from request.json --model tiny stored/p.obk",
            key.trim()
        ),
    );
    session.record(
        "log receipts",
        &format!("stored/receipts.jsonl --log-key {}", key.trim()),
    );
    session.record(
        "audit --receipts",
        &format!(
            "stored/receipts.jsonl --model tiny --evaluate --randomness {} --out signed stored/serve",
            "07".repeat(16)
        ),
    );
}

fn record_run_commands(session: &mut Session) {
    session.record("run", "--model tiny --prompt Hi --max-tokens 2 --out run");
    for file in [
        "answers.json",
        "run_summary.json",
        "verify_receipt.json",
        "audit/report.json",
    ] {
        let content =
            serde_json::from_slice(&session.sandbox.read(&format!("run/{file}"))).expect("JSON");
        session
            .surface
            .add_json(&format!("run, {file}: $"), &content);
    }
    session.record("audit check", "run/audit/report.json --model tiny");
    session.record(
        "audit",
        &format!(
            "run --model tiny --evaluate --randomness {} --out audit",
            "07".repeat(16)
        ),
    );
    session.record(
        "audit",
        &format!(
            "run --model tiny --evaluate --randomness {} --store dir:store \
             --privacy private --out uploaded",
            "07".repeat(16)
        ),
    );
    session.record("log check", "--state run");
    session.record("log export", "--state run --from 0 --to 0 --out part.tar");
    session.record("log erase", "--state run 0");
}

fn record_secret_commands(session: &mut Session) {
    let wallet = session.record("wallet create", "");
    assert!(expect_str(&wallet["address"]).starts_with("obk1"));
    session.record("wallet info", "--viewing-key full");
    session.record("wallet phrase", "");
    session.record("chain account create", "account.json");
    let (secret, public) = crate::secrets::age_key_pair();
    session.sandbox.write("exposed", secret.as_bytes());
    copy_private(
        &session.sandbox.path("exposed"),
        &session.sandbox.path("identity"),
    );
    session.sandbox.write("env", b"NAME=value\n");
    session.record(
        "secrets encrypt",
        &format!("env --recipient {public} --out env.age"),
    );
    session.record("secrets names", "env.age --identity identity");
    session.record(
        "secrets rotate",
        &format!("env.age --identity identity --recipient {public}"),
    );
    session.record("secrets decrypt", "env.age --identity identity --out plain");
}

#[test]
fn json_keys_of_local_commands_are_backward_compatible() {
    let mut session = Session::with_encoder().and_decoder().and_checkpoint();
    record_model_commands(&mut session);
    record_proof_commands(&mut session);
    record_response_commands(&mut session);
    record_run_commands(&mut session);
    record_secret_commands(&mut session);
    session.record(
        "bench generate",
        "--model tiny --sequences 1 --tokens 2 --prompt-tokens 2",
    );
    session.record("completions", "bash");
    session.record("manual", "man");
    assert_superset("local.txt", &session.surface);
}
