//! Checks that the wallet, model, run folder, answer log, audit report and coordinator folders
//! written by each release still open without loss. `tests/golden/README.md` lists them.

use super::session::{Request, Session, copy_private, expect_str, poll_until, smallest};
use super::{folders_with, repository_path};
use crate::nodes::{Running, node};
use obelysk_test_models::tiny::Variant;
use serde_json::{Value, json};
use std::fs;
use std::net::UdpSocket;

/// File with the commands that read a release's files, and the results that the release itself
/// gave.
const EXPECTED_FILE: &str = "expected.json";
const RUN_COMMAND: &str = "run --model tiny --prompt Hi --max-tokens 2 --out run";
/// The state folders of a single coordinator and of a coordinator whose log is replicated by Raft.
const COORDINATOR_FOLDERS: [&str; 2] = ["single", "replicated"];
/// A backup of the replicated coordinator, which has its clients' limits, job owners and usage.
const ACCOUNTS_BACKUP: &str = "replicated-backup";
/// The state folder into which that backup is restored.
const RESTORED: &str = "restored";
/// Lists all usage. The default period is the current month, which would pass.
const LIST_USAGE: &str = "client usage --daily --from 2020-01-01 --to 2099-12-31";
/// A model with experts, extended precision, a rotated basis and joint trees.
const FEATURE_MODEL: &str = "home/models/experts";
/// The records of `model check`, which include the model `tiny`.
const CHECK_RECORDS: &str = "home/checked";
/// A Raft member's addresses are stored in its log, so they must be fixed. These ports are below
/// the ephemeral range that other tests use.
const RAFT_LISTEN: &str = "127.0.0.1:17450";
const RAFT_PEER_LISTEN: &str = "127.0.0.1:17452";
/// JSON keys whose values depend on the current time or on a folder's path, or may be reworded.
const VOLATILE_KEYS: [&str; 6] = [
    "state",
    "file",
    "report",
    "left_s",
    "next_drand_round",
    "warnings",
];

/// A copy of a release's files, and the results that the release gave for them.
pub struct ReleaseFixture {
    pub session: Session,
    pub expected: Value,
}

impl ReleaseFixture {
    /// Returns one fixture per release that has these `parts`, each with a fresh copy of them.
    pub fn for_each_release(parts: &[&str]) -> impl Iterator<Item = Self> {
        let mut releases = folders_with("tests/golden", EXPECTED_FILE);
        releases.retain(|release| parts.iter().all(|part| release.join(part).exists()));
        assert!(!releases.is_empty(), "no release has {parts:?}");
        releases.into_iter().map(move |release| {
            let session = Session::with_encoder().and_decoder();
            parts
                .iter()
                .for_each(|part| copy_private(&release.join(part), &session.sandbox.path(part)));
            Self {
                session,
                expected: serde_json::from_slice(
                    &fs::read(release.join(EXPECTED_FILE)).expect("a file"),
                )
                .expect("JSON"),
            }
        })
    }

    /// Repeats the commands that read one part, and compares their results with the release's.
    #[track_caller]
    pub fn assert_same_results(&self, part: &str) {
        for (command, expected) in self.expected[part].as_object().expect("commands") {
            let actual = self.session.json(command);
            assert!(
                includes(&actual, expected),
                "`{command}` gave\n{actual}\ninstead of\n{expected}"
            );
        }
    }
}

/// Returns whether `actual` equals `expected`, allowing extra keys in its objects.
pub fn includes(actual: &Value, expected: &Value) -> bool {
    match (actual, expected) {
        (Value::Object(actual), Value::Object(expected)) => {
            let has_matching_entry =
                |key: &String, value| actual.get(key).is_some_and(|item| includes(item, value));
            expected.iter().all(|(key, value)| {
                VOLATILE_KEYS.contains(&key.as_str()) || has_matching_entry(key, value)
            })
        }
        (Value::Array(actual), Value::Array(expected)) => {
            actual.len() == expected.len()
                && actual
                    .iter()
                    .zip(expected)
                    .all(|(item, value)| includes(item, value))
        }
        _ => actual == expected,
    }
}

fn start_coordinator(session: &Session, folder: &str) -> (Running, Value) {
    let addresses = if folder == "replicated" {
        poll_until("free ports", || {
            [RAFT_LISTEN, RAFT_PEER_LISTEN]
                .iter()
                .all(|port| UdpSocket::bind(port).is_ok())
                .then_some(())
        });
        format!("--listen {RAFT_LISTEN} --peer-listen {RAFT_PEER_LISTEN}")
    } else {
        "--listen 127.0.0.1:0".to_owned()
    };
    session.start_server(&format!(
        "coordinator serve --state {folder} {addresses} --metrics-listen none"
    ))
}

/// Proves on a node that has no model, and so must fetch the model that was pushed to the
/// coordinator. `flags` name the input and the client.
fn prove_on_new_node(session: &Session, folder: &str, address: &str, flags: &str) {
    let admin = format!("{folder}/admin.toml");
    let token = session.json(&format!("token create --admin {admin}"));
    let node_session = Session::empty();
    let _node = node(&node_session.sandbox, expect_str(&token["token"]), &[]);
    session.json(&format!(
        "prove --model toy {flags} --coordinator {address} --out cluster.obk"
    ));
    session.json("verify cluster.obk --model toy");
}

/// Proves a prompt with these flags, and returns the stable part of the verdict.
pub fn prove_prompt(session: &Session, flags: &str) -> Value {
    let proof = session.json(&format!(
        "prove --prompt Hi --max-tokens 2 --out prompt.obk {flags}"
    ));
    let folder = expect_str(&proof["model_folder"]);
    let verify = [
        "verify",
        "prompt.obk",
        "--prompt",
        "Hi",
        "--json",
        "--model",
        folder,
    ];
    let verdict = session.sandbox.run(&verify).expect(0).json();
    json!({ "model_id": verdict["model_id"], "ids": verdict["ids"], "digest": verdict["digest"] })
}

/// Starts the coordinator of a folder and a node without models, and calls `work` with the flags
/// that name this cluster.
pub fn on_cluster<T>(
    session: &mut Session,
    folder: &str,
    work: impl FnOnce(&mut Session, &str) -> T,
) -> T {
    let (_coordinator, ready) = start_coordinator(session, folder);
    let token = session.json(&format!("token create --admin {folder}/admin.toml"));
    let node_session = Session::empty();
    let _node = node(&node_session.sandbox, expect_str(&token["token"]), &[]);
    work(
        session,
        &format!("--coordinator {}", expect_str(&ready["address"])),
    )
}

fn prove_cluster_model(session: &mut Session, cluster: &str) -> Value {
    prove_prompt(
        session,
        &format!("--model remote --client registered/admin.toml {cluster}"),
    )
}

#[test]
fn a_model_with_layer_features_gives_the_same_proof() {
    for fixture in ReleaseFixture::for_each_release(&[FEATURE_MODEL]) {
        assert_eq!(
            prove_prompt(&fixture.session, "--model experts"),
            fixture.expected["experts"]
        );
    }
}

#[test]
fn a_model_that_a_cluster_registered_gives_the_same_proof() {
    for mut fixture in ReleaseFixture::for_each_release(&["registered"]) {
        let verdict = on_cluster(&mut fixture.session, "registered", prove_cluster_model);
        assert_eq!(verdict, fixture.expected["registered"]);
    }
}

#[test]
fn a_checked_model_stays_checked() {
    for ReleaseFixture { session, .. } in ReleaseFixture::for_each_release(&[CHECK_RECORDS]) {
        let proof = repository_path("tests/golden/74861ab/proofs/drawn-1.obk");
        copy_private(&proof, &session.sandbox.path("p.obk"));
        let warnings =
            || session.json("verify p.obk --model tiny --sampled")["warnings"].to_string();
        assert!(!warnings().contains("model check"));
        fs::remove_dir_all(session.sandbox.path(CHECK_RECORDS)).expect("removed");
        assert!(warnings().contains("model check"));
    }
}

#[test]
fn wallets_of_every_release_open_with_the_same_keys() {
    ReleaseFixture::for_each_release(&["home/wallet.obw"])
        .for_each(|fixture| fixture.assert_same_results("wallet"));
}

#[test]
fn a_run_is_resumed_without_repeating_a_step_and_its_audit_passes() {
    for fixture in ReleaseFixture::for_each_release(&["run"]) {
        let sandbox = &fixture.session.sandbox;
        // The run's state has absolute paths to the model's files. A user's home folder does not
        // move, but this copy has moved, so rewrite them.
        let state = String::from_utf8(sandbox.read("run/run.json")).expect("text");
        let current_folder = sandbox.path("").canonicalize().expect("a folder");
        sandbox.write(
            "run/run.json",
            state
                .replace(
                    expect_str(&fixture.expected["folder"]),
                    &current_folder.to_string_lossy(),
                )
                .as_bytes(),
        );
        fixture.assert_same_results("run");
        let events = fixture.session.run(RUN_COMMAND).expect(0).stdout;
        let events = events
            .lines()
            .map(|line| serde_json::from_str::<Value>(line).expect("JSON"));
        let reused: Vec<_> = events
            .filter(|event| event["state"] == "kept")
            .map(|event| event["step"].clone())
            .collect();
        assert_eq!(
            reused,
            [
                "model",
                "validate",
                "inference",
                "capture",
                "prove",
                "verify",
                "audit"
            ]
        );
    }
}

#[test]
fn a_server_continues_its_answer_log_and_accepts_its_keys() {
    for fixture in ReleaseFixture::for_each_release(&["serve"]) {
        fixture.assert_same_results("serve");
        let ReleaseFixture {
            mut session,
            expected,
        } = fixture;
        serve_prompts(&mut session, expect_str(&expected["api_key"]), &["Again"]);
        let released_log = &expected["serve"]["log check --state serve"];
        let count = released_log["answers"].as_u64().expect("a count");
        let log = session.json(&format!(
            "log check --state serve --entry {}:{}",
            count - 1,
            expect_str(&released_log["hash"])
        ));
        assert_eq!(log["answers"], count + 1);
        assert_eq!(log["key"], released_log["key"]);
    }
}

#[test]
fn coordinators_keep_their_members_jobs_and_models() {
    for folder in COORDINATOR_FOLDERS {
        for fixture in ReleaseFixture::for_each_release(&[folder]) {
            let (_coordinator, ready) = start_coordinator(&fixture.session, folder);
            fixture.assert_same_results(folder);
            prove_on_new_node(
                &fixture.session,
                folder,
                expect_str(&ready["address"]),
                &format!("--ids 2,7 --client {folder}/admin.toml"),
            );
        }
    }
}

fn start_restored_coordinator(session: &Session) -> Running {
    session.json(&format!(
        "coordinator restore {ACCOUNTS_BACKUP} --state {RESTORED} --keep-clients"
    ));
    start_coordinator(session, RESTORED).0
}

#[test]
fn a_backup_restores_limits_job_owners_and_usage() {
    for fixture in ReleaseFixture::for_each_release(&[ACCOUNTS_BACKUP]) {
        let _coordinator = start_restored_coordinator(&fixture.session);
        fixture.assert_same_results(RESTORED);
    }
}

/// Starts a server on the folder `serve`, sends it the prompts, and stops it.
fn serve_prompts(session: &mut Session, key: &str, prompts: &[&str]) {
    let (mut server, ready) = session
        .start_server("serve --state serve --model tiny --public-model tiny --port 0 --prove none");
    for prompt in prompts {
        let request = Request::get(
            format!("{}/completions", expect_str(&ready["address"])),
            key,
        );
        let body =
            json!({ "model": "tiny", "prompt": prompt, "max_tokens": 2, "temperature": 0.8 });
        session.request(
            "an answer",
            &Request {
                body: Some(body),
                ..request
            },
        );
    }
    server.signal("-TERM");
    assert_eq!(server.exit_code(), Some(0));
}

/// Runs the commands, and returns their JSON results keyed by command line.
pub fn collect_results(session: &Session, commands: &[String]) -> Value {
    commands
        .iter()
        .map(|command| (command.clone(), session.json(command)))
        .collect()
}

/// Gives a new coordinator a node, a model, and a client with limits and a billed job, and backs it
/// up. Returns the output of the list commands after a restart.
fn populate_coordinator(session: &Session, folder: &str) -> Value {
    let admin = format!("--admin {folder}/admin.toml");
    let stop = |mut coordinator: Running| {
        coordinator.signal("-TERM");
        assert_eq!(coordinator.exit_code(), Some(0));
    };
    let (coordinator, ready) = start_coordinator(session, folder);
    session.json(&format!(
        "client create laptop --ttl 365d --out {folder}.toml --weight 3 --max-priority 5 \
         --max-jobs 8 --monthly-tokens 1000 --monthly-cpu-seconds 2000 {admin}"
    ));
    session.json(&format!("model push toy {admin}"));
    let job = format!("--ids 3,1,4 --client {folder}.toml");
    prove_on_new_node(session, folder, expect_str(&ready["address"]), &job);
    session.wait_for(&format!("{LIST_USAGE} {admin}"), |usage| {
        usage[0]["proved_jobs"] == 1
    });
    let jobs = session.json(&format!("job list --all {admin}"));
    session.wait_for_job_log(&format!("{} {admin}", expect_str(&jobs[0]["id"])));
    session.json(&format!("coordinator backup {folder}-backup {admin}"));
    stop(coordinator);
    copy_private(
        &session.sandbox.path(folder),
        &session.sandbox.path(&format!("new/{folder}")),
    );
    let (coordinator, _) = start_coordinator(session, folder);
    let lists = [
        "job list --all",
        "node list",
        "client list",
        "token list",
        LIST_USAGE,
    ]
    .map(|command| format!("{command} {admin}"));
    let expected = collect_results(session, &lists);
    stop(coordinator);
    expected
}

#[test]
#[ignore = "writes tests/golden/new"]
fn write_stored_files() {
    let target = repository_path("tests/golden/new");
    assert!(!target.exists(), "{} exists already", target.display());
    let mut session = Session::with_encoder().and_decoder().and_checkpoint();
    let mut expected =
        json!({ "folder": session.sandbox.path("").canonicalize().expect("a folder") });

    session.json("wallet create");
    expected["wallet"] = collect_results(
        &session,
        &["wallet info --viewing-key full", "wallet phrase"].map(String::from),
    );

    session.run(RUN_COMMAND).expect(0);
    let root = session.json("log check --state run")["root"].clone();
    let (_, randomness) = expect_str(&root)
        .split_once(':')
        .expect("a count and a hash");
    let check = format!(
        "audit check run/audit/report.json --model tiny --root {} --randomness {randomness}",
        expect_str(&root)
    );
    expected["run"] = collect_results(&session, &[check, "log check --state run".to_owned()]);

    expected["api_key"] = session.json("key create golden --state serve")["key"].clone();
    serve_prompts(
        &mut session,
        expect_str(&expected["api_key"]),
        &["One", "Two", "Three"],
    );
    session.json("log erase 1 --state serve");
    expected["serve"] = collect_results(
        &session,
        &["log check --state serve", "key list --state serve"].map(String::from),
    );

    for folder in COORDINATOR_FOLDERS {
        expected[folder] = populate_coordinator(&session, folder);
    }
    let restored = start_restored_coordinator(&session);
    let lists = ["job list --all", "client list", LIST_USAGE]
        .map(|command| format!("{command} --admin {RESTORED}/admin.toml"));
    expected[RESTORED] = collect_results(&session, &lists);
    drop(restored);
    on_cluster(&mut session, "registered", |session, cluster| {
        super::cluster::register_on_cluster(
            session,
            &format!("{cluster} --admin registered/admin.toml"),
        );
    });
    copy_private(
        &session.sandbox.path("registered"),
        &session.sandbox.path("new/registered"),
    );
    expected["registered"] = on_cluster(&mut session, "registered", prove_cluster_model);

    let source = session.sandbox.path("mixture");
    fs::create_dir(&source).expect("created");
    Variant::Qwen3Moe
        .write(&source, 1, &smallest(Variant::Qwen3Moe.options()))
        .expect("written");
    session.sandbox.write_short_texts("mixture");
    session.json(
        "model register mixture --name experts --precision extended --basis rotated --row-log 10",
    );
    expected["experts"] = prove_prompt(&session, "--model experts");

    session.json("model check tiny --source home/models/tiny");
    super::relay::write_stored_relay(&mut session);
    for part in [
        "home/wallet.obw",
        "run",
        "serve",
        ACCOUNTS_BACKUP,
        FEATURE_MODEL,
        CHECK_RECORDS,
    ] {
        copy_private(
            &session.sandbox.path(part),
            &session.sandbox.path("new").join(part),
        );
    }
    super::stored_groups::write(&session.sandbox.path("new"), &mut expected);
    session.sandbox.write(
        &format!("new/{EXPECTED_FILE}"),
        &serde_json::to_vec_pretty(&expected).expect("JSON"),
    );
    copy_private(&session.sandbox.path("new"), &target);
}
