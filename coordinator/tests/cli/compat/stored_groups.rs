//! Checks that each release's files for models with layer groups still open without loss: model
//! folders, a coordinator with a finished job, its backup, and a server's log with receipts.

use super::repository_path;
use super::session::{Request, Session, copy_private, expect_str};
use super::stored::{ReleaseFixture, collect_results, includes, on_cluster, prove_prompt};
use serde_json::{Value, json};
use std::path::Path;

const DECODER: &str = "home/models/grouped";
const RERANKER: &str = "home/models/reranker";
/// The state folder of a coordinator to which the decoder was pushed.
const COORDINATOR: &str = "cluster";
const BACKUP: &str = "backup";
const LIST_JOBS: &str = "job list --all --admin cluster/admin.toml";
const ANSWER_LOG: &str = "receipts/log";
/// The requests and responses of the answers in that log.
const RECEIPTS: &str = "receipts.jsonl";

/// Proves a pair of texts with the reranker, and returns the stable part of the verdict.
fn prove_pair(session: &Session) -> Value {
    let input = "--model reranker --text a --text-pair b";
    session.json(&format!("prove {input} --out pair.obk"));
    let verdict = session.json(&format!("verify pair.obk {input}"));
    let label = &verdict["classification"]["label"];
    json!({ "model_id": verdict["model_id"], "digest": verdict["digest"], "label": label })
}

fn prove_on_cluster(session: &Session, cluster: &str) -> Value {
    let flags = format!("--model grouped --client {COORDINATOR}/admin.toml {cluster}");
    prove_prompt(session, &flags)
}

/// Checks that the coordinator has the release's job, and that its model gives the release's proof.
fn assert_same_cluster(fixture: ReleaseFixture) {
    let ReleaseFixture {
        mut session,
        expected,
    } = fixture;
    on_cluster(&mut session, COORDINATOR, |session, cluster| {
        let jobs = session.json(LIST_JOBS);
        let released_jobs = &expected[COORDINATOR][LIST_JOBS];
        assert!(includes(&jobs, released_jobs), "{jobs}");
        assert_eq!(jobs[0]["state"], "done");
        assert_eq!(prove_on_cluster(session, cluster), expected["grouped"]);
    });
}

#[test]
fn models_with_layer_groups_give_the_same_proofs() {
    for ReleaseFixture { session, expected } in
        ReleaseFixture::for_each_release(&[DECODER, RERANKER])
    {
        assert_eq!(
            prove_prompt(&session, "--model grouped"),
            expected["grouped"]
        );
        assert_eq!(prove_pair(&session), expected["reranker"]);
    }
}

#[test]
fn a_coordinator_keeps_its_job_and_model_with_layer_groups() {
    ReleaseFixture::for_each_release(&[COORDINATOR]).for_each(assert_same_cluster);
}

#[test]
fn a_backup_restores_its_job_and_model() {
    for fixture in ReleaseFixture::for_each_release(&[BACKUP]) {
        let restore = format!("coordinator restore {BACKUP} --state {COORDINATOR}");
        assert_eq!(fixture.session.json(&restore)["missing_blobs"], 0);
        assert_same_cluster(fixture);
    }
}

#[test]
fn receipts_of_a_chat_a_schema_and_a_ranking_pass_an_audit() {
    for fixture in ReleaseFixture::for_each_release(&[DECODER, RERANKER, ANSWER_LOG, RECEIPTS]) {
        fixture.assert_same_results("receipts");
        let audit = fixture.session.json(&format!(
            "audit receipts --model grouped --model reranker --evaluate --receipts {RECEIPTS} \
             --randomness {}",
            "07".repeat(16)
        ));
        assert_eq!(audit["receipts"], 3);
    }
}

/// Has a server answer a sampled chat, a chat with a schema and a ranking, and saves the receipts.
/// Returns the result of checking them.
fn write_receipts(session: &Session) -> Value {
    let key = session.json("key create golden --state receipts");
    let (_server, ready) = session.start_server(
        "serve --state receipts --model grouped --model reranker --public-model grouped \
         --public-model reranker --listen 127.0.0.1:0 --prove none",
    );
    let messages = json!([{ "role": "user", "content": "Hi" }]);
    let chat = json!({ "model": "grouped", "messages": messages, "max_tokens": 2, "temperature": 0.8, "seed": 5 });
    let mut constrained = crate::structured::request();
    constrained["model"] = json!("grouped");
    let search = json!({ "model": "reranker", "query": "a", "documents": ["b"] });
    let lines = [
        ("chat/completions", chat),
        ("chat/completions", constrained),
        ("rerank", search),
    ]
    .map(|(route, body)| {
        let url = format!("{}/{route}", expect_str(&ready["address"]));
        let request = Request {
            body: Some(body),
            ..Request::get(url, expect_str(&key["key"]))
        };
        json!({ "request": request.body, "response": request.json() }).to_string() + "\n"
    });
    session.sandbox.write(RECEIPTS, lines.concat().as_bytes());
    let log_key = session.sandbox.read(&format!("{ANSWER_LOG}/key.pub"));
    let log_key = String::from_utf8(log_key).expect("text");
    let check = format!("log receipts {RECEIPTS} --log-key {}", log_key.trim());
    collect_results(session, &[check])
}

/// Writes the files of these tests into the folder `target`, and their results into `expected`.
pub fn write(target: &Path, expected: &mut Value) {
    let mut session = Session::empty().and_checkpoint_with_layers(2);
    let store = |session: &Session, parts: &[&str]| {
        for part in parts {
            copy_private(&session.sandbox.path(part), &target.join(part));
        }
    };
    copy_private(
        &repository_path("tests/formats/files/bert"),
        &session.sandbox.path("bert"),
    );
    session.json("model register float --name grouped --groups 2 --row-log 10");
    session.json("model register bert --name reranker --groups 2 --row-log 10");
    store(&session, &[DECODER, RERANKER]);
    expected["grouped"] = prove_prompt(&session, "--model grouped");
    expected["reranker"] = prove_pair(&session);
    expected["receipts"] = write_receipts(&session);

    on_cluster(&mut session, COORDINATOR, |session, cluster| {
        let admin = format!("--admin {COORDINATOR}/admin.toml");
        session.json(&format!("model push grouped {admin}"));
        prove_on_cluster(session, cluster);
        let jobs = session.json(LIST_JOBS);
        session.wait_for_job_log(&format!("{} {admin}", expect_str(&jobs[0]["id"])));
        session.json(&format!("coordinator backup {BACKUP} {admin}"));
    });
    store(&session, &[COORDINATOR, BACKUP, ANSWER_LOG, RECEIPTS]);
    expected[COORDINATOR] = on_cluster(&mut session, COORDINATOR, |session, _| {
        collect_results(session, &[LIST_JOBS.to_owned()])
    });
    // The times come from the job's log, which a backup omits.
    let job = expected[COORDINATOR][LIST_JOBS][0].as_object_mut();
    job.expect("a job").remove("core_seconds");
}
