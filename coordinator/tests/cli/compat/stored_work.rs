//! Checks that the work which release 0.2.2 left goes on: a cluster's unfinished jobs, a server's
//! answers with every kind of proof, and a home folder with its `pocket`.

use super::repository_path;
use super::session::{Session, copy_private, expect_str};
use super::stored::on_cluster;
use crate::checkpoint_server::CheckpointServer;
use crate::endpoint::{Server, download};
use crate::served_chains::grouped_home;
use crate::toy::{TestHome, folder_contents};
use obelysk_sdk::{Model, ResponseVerifier, WarningCode};
use serde_json::Value;
use std::path::PathBuf;

/// The address in the unfinished registration's source. It is below the ports that other tests get.
const CHECKPOINT_ADDRESS: &str = "127.0.0.1:17454";
/// The answers with a top-p or a min-p that kept 64 tokens. `limits` also lacks its `ignore_eos`.
const WAIVED: [&str; 3] = ["conversation-2", "limits", "unproved"];

fn stored(name: &str) -> PathBuf {
    repository_path("tests/golden/23ed229c").join(name)
}

fn results() -> Value {
    serde_json::from_slice(&std::fs::read(stored("results.json")).unwrap()).unwrap()
}

fn digest(home: &TestHome, file: &str) -> String {
    blake3::hash(&home.read(file)).to_string()
}

#[test]
fn unfinished_jobs_of_every_format_and_a_registration_end_with_the_releases_results() {
    let results = results();
    let mut session = Session::empty();
    copy_private(&stored("unfinished"), &session.sandbox.path("state"));
    let _source = CheckpointServer::start_at(&stored("checkpoint"), CHECKPOINT_ADDRESS);
    on_cluster(&mut session, "state", |session, _| {
        let wait = |stored: &Value| {
            let job = format!("{} --admin state/admin.toml", expect_str(&stored["job"]));
            (session.json(&format!("cluster job wait {job}")), job)
        };
        for (format, proof) in results["proofs"].as_object().unwrap() {
            let (_, job) = wait(proof);
            session.json(&format!("cluster job fetch {job} --out p.obk"));
            assert_eq!(
                digest(&session.sandbox, "p.obk"),
                proof["blake3"],
                "{format}"
            );
        }
        let registration = &results["registration"];
        assert_eq!(wait(registration).0["model"], registration["model_id"]);
    });
}

#[test]
fn a_servers_answers_verify_with_their_stored_proofs_of_every_kind() {
    let home = grouped_home();
    copy_private(&stored("serve"), &home.path("home/serve"));
    copy_private(&stored("serve.jsonl"), &home.path("serve.jsonl"));
    let count_proofs = || {
        let folders = ["proofs", "proofs-2", "proofs-3", "proofs-4"];
        let files = |name| folder_contents(&home.path("home/serve").join(name)).len();
        folders.map(files).iter().sum::<usize>()
    };
    let stored_proofs = count_proofs();
    let server = Server::start(&home, &[]);
    let id = Model::open(home.path("home/models/tiny")).unwrap().id();
    let verifier = ResponseVerifier::new(id)
        .strict(WarningCode::ALL)
        .server(&format!("http://{}/v1", server.address));
    for line in String::from_utf8(home.read("serve.jsonl")).unwrap().lines() {
        let mut saved: Value = line.parse().unwrap();
        let name = expect_str(&saved["name"]).to_owned();
        if name == "compressed" {
            let id = expect_str(&saved["response"]["id"]);
            let path = format!("/v1/proofs/{id}/proof.obk?form=compressed");
            download(&server, &path, &home.path("p.obk"));
            let keys = repository_path("tests/golden/served-compressed-1/keys.obkl");
            let keys = keys.to_str().unwrap();
            home.run(&["verify", "p.obk", "--model", "tiny", "--key-list", keys])
                .expect(0);
            continue;
        }
        // Some clients drop the field `obelysk`.
        for _ in 0..2 {
            let verified =
                verifier.verify(saved["request"].to_string(), saved["response"].to_string());
            let verified = verified.unwrap_or_else(|error| panic!("{name}: {error}"));
            let is_waived = verified
                .warning_codes
                .contains(&WarningCode::WAIVED_PARAMETER);
            assert_eq!(is_waived, WAIVED.contains(&name.as_str()), "{name}");
            saved["response"]["obelysk"].take();
        }
    }
    assert_eq!(count_proofs(), stored_proofs + 1, "only `unproved` is new");

    let audit = format!(
        "audit --model tiny --evaluate --receipts serve.jsonl --randomness {} --allow unchecked_scale",
        "07".repeat(16)
    );
    let audit = |codes: &str| home.run(&Vec::from_iter((audit.clone() + codes).split(' ')));
    crate::receipts::assert_fails(audit(""), "--allow waived_parameter");
    audit(",waived_parameter").expect(0);
}

#[test]
fn a_home_folders_pocket_gives_the_releases_proof() {
    let session = Session::empty();
    copy_private(&stored("home"), &session.sandbox.path("home"));
    session.json("prove --model pocket --prompt River --max-tokens 2 --out p.obk");
    assert_eq!(digest(&session.sandbox, "p.obk"), results()["pocket"]);
}
