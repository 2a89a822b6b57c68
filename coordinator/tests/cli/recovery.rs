//! Follows the procedures of `docs/guides/recovery.md`.

use crate::endpoint::SmallDisk;
use crate::nodes::{Running, coordinator, coordinator_with, node, token};
use crate::outages::connected_node;
use crate::replication::{Replica, blobs, wait_for_group, wait_until};
use crate::seeds::{copy_private_folder, golden_path};
use crate::toy::{RunOutput, TestHome};
use obelysk_test_support::bucket::{BUCKET, BucketServer, KEY_ID, SECRET, key_file};
use serde_json::Value;
use std::fs;
use std::process::Stdio;

const MANUAL: &str = include_str!("../../../docs/guides/recovery.md");
const STATE: &str = "home/coordinator";
const ADMIN: &str = "home/coordinator/admin.toml";
const PROVE: &str = "prove --model toy --ids 1,2,3 --out p.obk --coordinator";

fn run(home: &TestHome, line: &str) -> RunOutput {
    home.run(&line.split(' ').chain(["--json"]).collect::<Vec<_>>())
}

/// Runs a command that the manual must contain.
#[track_caller]
fn follow(home: &TestHome, line: &str) -> Value {
    assert!(MANUAL.contains(&format!("obelysk {line}")), "{line}");
    run(home, line).expect(0).json()
}

#[track_caller]
fn assert_refused(home: &TestHome, line: &str, code: i32, cause: &str) {
    let errors = run(home, line).expect(code).stderr;
    assert!(errors.contains(cause), "{errors}");
}

/// Submits a job while there is no node, and returns its client.
fn submit_waiting_job(home: &TestHome, address: &str) -> Running {
    let mut command = home.command(&PROVE.split(' ').chain([address]).collect::<Vec<_>>());
    let client = Running::new(
        command
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()
            .unwrap(),
    );
    wait_until("the job is open", || {
        run(home, "job list").json().get(0).map(|_| ())
    });
    client
}

#[test]
#[ignore = "slow"]
fn a_backup_restores_models_and_proofs_but_no_revoked_credential() {
    let home = TestHome::with_toy();
    let mut machine = Replica::new(STATE);
    let running = machine.start(&home, &["serve"]);
    let address = machine.address(&home);
    run(&home, "model push toy").expect(0);
    run(&home, "client create alice --out alice.toml").expect(0);
    run(&home, "admin create old.toml").expect(0);
    let mut client = submit_waiting_job(&home, &address);
    run(&home, "coordinator backup early").expect(0);
    let first = follow(&home, "coordinator backup BACKUP");
    let worker = node(&home, &token(&home), &[]);
    assert_eq!(client.exit_code(), Some(0));
    let proof = home.read("p.obk");
    let old_node = connected_node(&home);
    let old_token = token(&home);
    let second = follow(&home, "coordinator backup BACKUP");
    assert_eq!(second["copied_bytes"], proof.len(), "only the proof is new");
    assert_refused(
        &home,
        "coordinator backup stolen --admin alice.toml",
        3,
        "administrators only",
    );
    drop((worker, running));
    assert_refused(&home, "coordinator restore BACKUP", 2, "already holds");
    fs::remove_dir_all(home.path(STATE)).unwrap();

    let restored = follow(&home, "coordinator restore BACKUP");
    assert_eq!(restored["cluster"], first["cluster"]);
    assert!(
        blobs(&home, STATE)
            .iter()
            .any(|name| name.contains(blake3::hash(&proof).to_hex().as_str()))
    );
    let running = machine.start(&home, &["serve"]);
    assert_eq!(run(&home, "job list").json()[0]["state"], "done");
    run(&home, "status --admin old.toml").expect(3);
    assert_refused(
        &home,
        &format!("{PROVE} {address} --client alice.toml"),
        3,
        "revoked",
    );
    assert_refused(&home, "node join", 3, "not a member");
    assert_refused(&home, &format!("node join {old_token}"), 3, "revoked");

    // The node keeps its folder but has no model, so the weights must come from the backup.
    let bare = TestHome::empty();
    let folder = home.path("home/nodes/node");
    let worker = node(&bare, &token(&home), &["--state", folder.to_str().unwrap()]);
    assert_ne!(connected_node(&home), old_node);
    follow(&home, "cluster client create NAME");
    run(&home, &format!("{PROVE} {address} --client client.toml")).expect(0);
    assert!(home.read("p.obk") == proof);
    drop((worker, running));

    fs::remove_dir_all(home.path(STATE)).unwrap();
    run(&home, "coordinator restore early").expect(0);
    let _running = coordinator(&home);
    assert_eq!(run(&home, "job list").json()[0]["state"], "failed");
}

#[test]
fn backups_are_protected_verified_and_pruned() {
    let home = TestHome::with_toy();
    let _running = coordinator(&home);
    run(&home, "model push toy").expect(0);
    run(&home, "admin create copy.toml").expect(0);
    let with_copy = "coordinator backup BACKUP --admin copy.toml";
    assert_refused(&home, with_copy, 3, "backup.key");
    fs::copy(home.path("copy.toml"), home.path("backup.key")).unwrap();
    assert_refused(&home, with_copy, 3, "backup.key");
    fs::copy(
        home.path("home/coordinator/backup.key"),
        home.path("backup.key"),
    )
    .unwrap();
    run(&home, with_copy).expect(0);

    let name = blobs(&home, STATE).pop_first().unwrap();
    let file = format!("BACKUP/blobs.backup/blobs/{}/{name}", &name[..2]);
    let intact = home.read(&file);
    home.write(&file, &vec![0x55; intact.len()]);
    let restored = run(&home, "coordinator restore BACKUP --state other");
    assert_eq!(restored.expect(0).json()["missing_blobs"], 1);
    run(&home, with_copy).expect(0);
    assert!(home.read(&file) == intact);

    let model = run(&home, "model show toy").json();
    home.run(&["model", "withdraw", model["model_id"].as_str().unwrap()])
        .expect(0);
    run(&home, with_copy).expect(0);
    assert!(!home.path(&file).exists());

    let snapshot = home.read("BACKUP/ledger.backup");
    home.write("BACKUP/ledger.backup", &snapshot[..snapshot.len() - 1]);
    assert_refused(
        &home,
        "coordinator restore BACKUP --state new",
        2,
        "damaged",
    );
    assert_refused(
        &home,
        "coordinator restore none --state new",
        2,
        "no finished backup",
    );
    assert_refused(
        &home,
        "coordinator recover --state other",
        2,
        "one of several",
    );

    copy_private_folder(&golden_path("backup-1"), &home.path("golden"));
    assert_refused(&home, "coordinator backup golden", 2, "another cluster");
    let restored = run(
        &home,
        "coordinator restore golden --state new --keep-clients",
    );
    assert!(
        restored.expect(0).json()["kept"][0]
            .as_str()
            .unwrap()
            .ends_with(" alice")
    );
}

#[test]
#[ignore = "long: restarts three coordinators several times"]
fn one_survivor_recovers_a_lost_majority() {
    let home = TestHome::with_toy();
    let [mut founder, mut survivor, mut third] = ["c0", STATE, "c2"].map(Replica::new);
    let join = ["join", "--admin", "c0/admin.toml"];
    let leader = founder.start(&home, &["serve"]);
    let running = survivor.start(&home, &join);
    wait_for_group(&home, ADMIN, 2);
    run(&home, "client create alice --out alice.toml").expect(0);
    let follower = third.start(&home, &join);
    wait_for_group(&home, ADMIN, 3);
    assert_refused(&home, "coordinator recover", 2, "in use");
    drop(running);
    assert_refused(&home, "coordinator recover", 2, "is running");

    // Repeating `coordinator join` resumes as the same member.
    let id = survivor.id(&home);
    let running = survivor.start(&home, &join);
    assert_eq!(survivor.id(&home), id);
    wait_for_group(&home, ADMIN, 3);

    // Without the third member, every later change is in the survivor's log.
    drop(follower);
    let worker = node(&home, &token(&home), &[]);
    let node_id = connected_node(&home);
    let bob = run(&home, "client create bob --out bob.toml").json();
    home.run(&["client", "revoke", bob["id"].as_str().unwrap()])
        .expect(0);
    drop((leader, running, worker));

    // An earlier attempt was interrupted after moving one file.
    let state = home.path(STATE);
    fs::write(state.join("recovery.unfinished"), "").unwrap();
    fs::create_dir(state.join("raft.moved")).unwrap();
    fs::rename(state.join("peer.toml"), state.join("raft.moved/peer.toml")).unwrap();
    assert_refused(
        &home,
        "coordinator serve --listen 127.0.0.1:0",
        2,
        "interrupted",
    );

    let recovered = follow(&home, "coordinator recover --keep-nodes --keep-clients");
    assert_eq!(
        recovered["kept"].as_array().unwrap().len(),
        2,
        "{recovered}"
    );
    let _running = survivor.start(&home, &["serve"]);
    let _worker = node(&home, "", &[]);
    // An old member that returns finds no leader and changes nothing.
    let stale = founder.start(&home, &["serve"]);
    wait_for_group(&home, ADMIN, 1);
    let old_address = founder.address(&home);
    let at = old_address.split('#').next().unwrap();
    let alive = run(
        &home,
        &format!("coordinator alive --at {at} --admin c0/admin.toml"),
    );
    assert_eq!(alive.expect(0).json()["leader_known"], false);
    drop(stale);
    assert_eq!(connected_node(&home), node_id);
    run(&home, &format!("{PROVE} {old_address} --client alice.toml")).expect(0);
    assert_refused(
        &home,
        &format!("{PROVE} {old_address} --client bob.toml"),
        3,
        "revoked",
    );

    fs::remove_dir_all(home.path("c2")).unwrap();
    let _follower = third.start(&home, &["join", "--admin", ADMIN]);
    wait_for_group(&home, ADMIN, 2);
}

#[test]
#[ignore = "long: repeats a restore with a bucket"]
fn a_restored_coordinator_refills_its_bucket_and_leads_despite_later_terms() {
    let home = TestHome::with_toy();
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let Some(server) = runtime.block_on(BucketServer::start(&home.path("s3"), None)) else {
        return;
    };
    let settings = format!(
        "store = 's3://{BUCKET}/cluster'\nstore_endpoint = '{}'\nstore_credentials = '{}'",
        server.endpoint(),
        key_file(&home.path(""), KEY_ID, SECRET)
    );
    home.write("s3.toml", settings.as_bytes());
    let start = || {
        let running = coordinator_with(&home, &["--config", "s3.toml"]);
        wait_until("it leads", || {
            (run(&home, "status").code == Some(0)).then_some(())
        });
        running
    };
    let running = start();
    run(&home, "model push toy").expect(0);
    let before = follow(&home, "coordinator backup BACKUP");
    drop(running);
    drop(start());
    fs::remove_dir_all(home.path(STATE)).unwrap();
    fs::remove_dir_all(home.path(&format!("s3/{BUCKET}/cluster/blobs"))).unwrap();

    run(&home, "coordinator restore BACKUP --config s3.toml").expect(0);
    let _running = start();
    let after = run(&home, "coordinator backup again").expect(0).json();
    assert_eq!(after["copied_bytes"], before["bytes"]);
}

fn survive_a_full_disk(start: impl FnOnce(&TestHome) -> (Running, String)) {
    let home = TestHome::with_toy();
    let state = home.path(STATE);
    let Some(_disk) = SmallDisk::mount_with(&state, "size=64m") else {
        println!("SKIPPED: only root can mount a small disk");
        return;
    };
    let (_running, address) = start(&home);
    run(&home, "model push toy").expect(0);
    let mut client = submit_waiting_job(&home, &address);
    fs::write(state.join("filler"), vec![0; 64 << 20]).unwrap_err();

    let prove = format!("{} {address}", PROVE.replace("1,2,3", "4,5"));
    assert_refused(&home, &prove, 3, "no room");
    let jobs = run(&home, "job list").json();
    home.run(&["job", "cancel", jobs[0]["id"].as_str().unwrap()])
        .expect(0);
    assert_eq!(client.exit_code(), Some(3));
    follow(&home, "coordinator backup BACKUP");
    let model = run(&home, "model show toy").json();
    home.run(&["model", "withdraw", model["model_id"].as_str().unwrap()])
        .expect(0);
    // These entries do not fit the log's last block.
    let tokens = [(); 8].map(|()| token(&home));

    fs::remove_file(state.join("filler")).unwrap();
    let _worker = node(&home, &tokens[0], &[]);
    run(&home, &prove).expect(0);
}

#[test]
#[ignore = "slow: needs root, and waits 20 s for the refusal"]
fn a_full_disk_refuses_work_allows_deleting_and_needs_no_restart() {
    std::thread::scope(|scope| {
        scope.spawn(|| survive_a_full_disk(coordinator));
        survive_a_full_disk(|home| {
            let mut replica = Replica::new(STATE);
            (replica.start(home, &["serve"]), replica.address(home))
        });
    });
}
