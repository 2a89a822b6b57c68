//! Tests crash recovery with the coordinator in a child process, which is killed with SIGKILL in
//! each phase of a job and restarted on the same folder and port. Its nodes and client reconnect,
//! and no accepted work is run again.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::loopback::{FaultyEngine, Outcome, TIMEOUT, config, start, wait_for_nodes};
use crate::toy::{MODEL, expected_proof, spec, toy};
use obelysk_coordinator::blobs::StoreSettings;
use obelysk_coordinator::consensus::Solo;
use obelysk_coordinator::core::Work;
use obelysk_coordinator::identity::{FileStorage, TokenRequest};
use obelysk_coordinator::ledger::SharedLedger;
use obelysk_coordinator::{
    Admissions, Blobs, Coordinator, CoordinatorConfig, CoordinatorState, submit_remote,
};
use obelysk_net::CoordinatorAddress;
use obelysk_net::engine::{WorkKind, WorkRequest};
use obelysk_net::identity::IdentityStore;
use obelysk_net::transport::{CLOSE_DONE, connect, fetch, read_message, store, write_message};
use obelysk_node::{Node, NodeSettings};
use obelysk_test_support::bucket::{BUCKET, BucketServer, KEY_ID, SECRET, key_file};
use obelysk_wire::{BlobRef, ClientHello, JobDone, Message, SubmitOnce};

/// Environment variables that give the child process its state folder and its port.
const FOLDER_VARIABLE: &str = "OBELYSK_TEST_FOLDER";
const PORT_VARIABLE: &str = "OBELYSK_TEST_PORT";
/// Environment variable with the S3 endpoint, if the child stores its blobs in a bucket.
const BUCKET_ENDPOINT_VARIABLE: &str = "OBELYSK_TEST_BUCKET_AT";
/// Duration of each work item, long enough for the kill to arrive while items are running.
const WORK_DURATION: Duration = Duration::from_millis(120);

#[test]
#[ignore = "entry point of the child processes that the tests below spawn"]
fn child_coordinator() {
    let (Ok(folder), Ok(port)) = (std::env::var(FOLDER_VARIABLE), std::env::var(PORT_VARIABLE))
    else {
        return;
    };
    let folder = Path::new(&folder);
    let runtime = tokio::runtime::Builder::new_multi_thread()
        .enable_all()
        .build()
        .expect("runtime");
    let state = match std::env::var(BUCKET_ENDPOINT_VARIABLE) {
        Err(_) => CoordinatorState::open(&folder.join("state")),
        Ok(endpoint) => {
            let settings = bucket_settings(folder, endpoint);
            let blobs = runtime
                .block_on(Blobs::open(&settings, 1 << 20))
                .expect("the bucket is there");
            CoordinatorState::open_with(&folder.join("state"), blobs)
        }
    };
    let state = state.expect("opens");
    let admissions = Arc::new(Admissions::open(Arc::new(state.storage())).expect("opens"));
    runtime.block_on(async {
        let listen = ([127, 0, 0, 1], port.parse().expect("a port")).into();
        let config = CoordinatorConfig {
            listen,
            wait_deadline_ms: 60_000,
            ..config()
        };
        let handle = Coordinator::start_with(config, admissions, toy(), None, state)
            .await
            .expect("starts");
        if !folder.join("ready").exists() {
            let token = handle.invite(TIMEOUT, 8).expect("created");
            std::fs::write(folder.join("token"), token.to_line().as_str()).expect("written");
            std::fs::write(folder.join("address"), handle.address()).expect("written");
            std::fs::write(folder.join("ready"), "").expect("written");
        }
        std::future::pending::<()>().await;
    });
}

pub fn bucket_settings(folder: &Path, endpoint: String) -> StoreSettings {
    let credentials = key_file(folder, KEY_ID, SECRET);
    StoreSettings {
        place: format!("s3://{BUCKET}/cluster"),
        endpoint,
        region: String::new(),
        credentials,
    }
}

/// A coordinator in a child process, with a folder and port that persist across restarts.
struct CoordinatorProcess {
    folder: tempfile::TempDir,
    port: u16,
    child: Option<Child>,
    bucket_endpoint: Option<String>,
}

impl Drop for CoordinatorProcess {
    fn drop(&mut self) {
        self.kill();
    }
}

impl CoordinatorProcess {
    fn new() -> Self {
        Self::with_bucket(None)
    }

    fn with_bucket(bucket_endpoint: Option<String>) -> Self {
        let port = obelysk_test_support::free_address().port();
        let mut coordinator = Self {
            folder: tempfile::tempdir().expect("folder"),
            port,
            child: None,
            bucket_endpoint,
        };
        coordinator.start();
        for _ in 0..600 {
            if coordinator.folder.path().join("ready").exists() {
                return coordinator;
            }
            std::thread::sleep(Duration::from_millis(50));
        }
        panic!("the coordinator does not start");
    }

    fn start(&mut self) {
        let test_binary = std::env::current_exe().expect("path of the test binary");
        let mut command = Command::new(test_binary);
        command
            .args(["--exact", "outlive::child_coordinator", "--ignored"])
            .stdout(Stdio::null());
        command
            .env(FOLDER_VARIABLE, self.folder.path())
            .env(PORT_VARIABLE, self.port.to_string());
        if let Some(endpoint) = &self.bucket_endpoint {
            command.env(BUCKET_ENDPOINT_VARIABLE, endpoint);
        }
        self.child = Some(command.spawn().expect("starts"));
    }

    /// Kills the coordinator with SIGKILL.
    fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
    }

    fn read(&self, file: &str) -> String {
        std::fs::read_to_string(self.folder.path().join(file)).expect("exists")
    }

    fn address(&self) -> CoordinatorAddress {
        self.read("address").parse().expect("an address")
    }

    /// Returns the accepted work items of open jobs, according to a copy of the ledger on disk.
    fn accepted_items(&self) -> BTreeSet<Work> {
        self.outputs().into_keys().collect()
    }

    /// Like `accepted_items`, but with each item's output blob.
    fn outputs(&self) -> BTreeMap<Work, BlobRef> {
        let copy = tempfile::tempdir().expect("folder");
        for file in std::fs::read_dir(self.folder.path().join("state/ledger")).expect("lists") {
            let path = file.expect("file").path();
            std::fs::copy(&path, copy.path().join(path.file_name().expect("name")))
                .expect("copied");
        }
        let ledger = SharedLedger::default();
        let _solo = Solo::open(copy.path(), Box::new(ledger.clone())).expect("reads");
        let locked_ledger = ledger.lock();
        locked_ledger
            .open_jobs()
            .flat_map(|(_, job)| {
                job.accepted
                    .iter()
                    .map(|(work, result)| (*work, result.output))
            })
            .collect()
    }

    fn spawn_node(&self, name: &str, runs: &StartedItems) -> tokio::task::JoinHandle<()> {
        let token = self.read("token").parse().expect("a token");
        let runs = runs.clone();
        let slow_engine = Arc::new(FaultyEngine(
            move |request: &WorkRequest, outcome: Outcome| {
                runs.lock()
                    .expect("the lock is not poisoned")
                    .push(Work::new(request.kind, request.group));
                std::thread::sleep(WORK_DURATION);
                outcome
            },
        ));
        let config = NodeSettings {
            threads: 1,
            ..NodeSettings::new(name)
        };
        let membership = (IdentityStore::Memory, Some(token));
        tokio::spawn(async move {
            let _ = Node::run_until(config, membership, slow_engine, std::future::pending()).await;
        })
    }
}

/// Work items in the order in which nodes started them.
type StartedItems = Arc<Mutex<Vec<Work>>>;

async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(TIMEOUT, wait)
        .await
        .unwrap_or_else(|_| panic!("timed out waiting for: {description}"));
}

#[tokio::test(flavor = "multi_thread")]
async fn sigkill_of_the_coordinator_in_any_phase_loses_no_accepted_work() {
    let spec = spec(5, 300);
    let mut coordinator = CoordinatorProcess::new();
    let address = coordinator.address();
    let runs = StartedItems::default();
    let nodes = [
        coordinator.spawn_node("a", &runs),
        coordinator.spawn_node("b", &runs),
    ];
    let reconnects = Arc::new(Mutex::new(0));
    let client = tokio::spawn({
        let spec = spec.clone();
        let reconnects = reconnects.clone();
        async move {
            let count_reconnects = |event: &obelysk_wire::Event| {
                *reconnects.lock().expect("the lock is not poisoned") +=
                    u32::from(event.text.contains("calling again"));
            };
            submit_remote(&address, "laptop", &spec, MODEL, count_reconnects).await
        }
    });
    let mut checkpoints = Vec::new();
    for kind in WorkKind::OF_GROUP {
        // Wait until the second item of this kind has started, so that one item may be accepted
        // while another is not.
        let second_item_started = || {
            runs.lock()
                .expect("the lock is not poisoned")
                .iter()
                .filter(|work| work.kind == kind)
                .count()
                >= 2
        };
        wait_until(kind.name(), second_item_started).await;
        tokio::time::sleep(WORK_DURATION / 2).await;
        coordinator.kill();
        let accepted = coordinator.accepted_items();
        checkpoints.push((
            kind,
            accepted.len(),
            runs.lock().expect("the lock is not poisoned").len(),
            accepted,
        ));
        coordinator.start();
    }
    let result = tokio::time::timeout(TIMEOUT, client)
        .await
        .expect("ends")
        .expect("no panic")
        .expect("proved");
    assert!(result.proof == expected_proof(&spec, 64), "same bytes");
    // The client need not notice every kill: it may still be disconnected when the next one
    // happens.
    assert!(
        *reconnects.lock().expect("the lock is not poisoned") >= 1,
        "the client must report a reconnect"
    );
    let all_runs = runs.lock().expect("the lock is not poisoned").clone();
    for (kind, _, runs_before_restart, accepted) in &checkpoints {
        let rerun: Vec<_> = all_runs[*runs_before_restart..]
            .iter()
            .filter(|work| accepted.contains(work))
            .collect();
        assert!(
            rerun.is_empty(),
            "killed in {kind:?}: {rerun:?} were accepted and run again"
        );
    }
    let counts: Vec<usize> = checkpoints
        .iter()
        .map(|(_, accepted, ..)| *accepted)
        .collect();
    assert!(
        counts.windows(2).all(|w| w[0] < w[1]),
        "accepted items must stay accepted: {counts:?}"
    );
    println!("accepted at each kill: {counts:?}; {} runs", all_runs.len());
    nodes.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Repeats the crash test with three nodes and with blobs in an S3 bucket, whose server is also
/// down for a while. The proof is identical, and the state folder contains only the log.
#[tokio::test(flavor = "multi_thread")]
async fn a_coordinator_with_blobs_in_a_bucket_resumes_after_sigkill() {
    let s3 = tempfile::tempdir().expect("folder");
    let mut server = BucketServer::start(s3.path(), None).await;
    let Some((bucket_address, endpoint)) = server
        .as_ref()
        .map(|server| (server.address(), server.endpoint()))
    else {
        return;
    };
    let child_endpoint = endpoint.clone();
    let mut coordinator =
        tokio::task::spawn_blocking(move || CoordinatorProcess::with_bucket(Some(child_endpoint)))
            .await
            .expect("starts");
    let address = coordinator.address();
    let runs = StartedItems::default();
    let nodes = ["a", "b", "c"].map(|name| coordinator.spawn_node(name, &runs));
    let spec = spec(5, 303);
    let client = tokio::spawn({
        let spec = spec.clone();
        async move { submit_remote(&address, "laptop", &spec, MODEL, |_| ()).await }
    });
    let mut checkpoints = Vec::new();
    for kind in WorkKind::OF_GROUP {
        let second_item_started = || {
            runs.lock()
                .expect("the lock is not poisoned")
                .iter()
                .filter(|work| work.kind == kind)
                .count()
                >= 2
        };
        wait_until(kind.name(), second_item_started).await;
        if kind == WorkKind::Commit {
            // Results are held back until the bucket is reachable again.
            drop(server.take());
            tokio::time::sleep(WORK_DURATION).await;
            server = BucketServer::start(s3.path(), Some(bucket_address)).await;
        }
        tokio::time::sleep(WORK_DURATION / 2).await;
        coordinator.kill();
        checkpoints.push((
            runs.lock().expect("the lock is not poisoned").len(),
            coordinator.accepted_items(),
        ));
        coordinator.start();
    }
    let result = tokio::time::timeout(TIMEOUT, client)
        .await
        .expect("ends")
        .expect("no panic")
        .expect("proved");
    assert!(result.proof == expected_proof(&spec, 64), "same bytes");
    let all_runs = runs.lock().expect("the lock is not poisoned").clone();
    for (runs_before_restart, accepted) in &checkpoints {
        let rerun: Vec<_> = all_runs[*runs_before_restart..]
            .iter()
            .filter(|work| accepted.contains(work))
            .collect();
        assert!(rerun.is_empty(), "{rerun:?} were accepted and run again");
    }
    assert!(
        !checkpoints[2].1.is_empty() && !coordinator.folder.path().join("state/blobs").exists()
    );
    let blobs = Blobs::open(&bucket_settings(coordinator.folder.path(), endpoint), 0)
        .await
        .expect("opens");
    assert!(
        *blobs
            .get(BlobRef::of(&result.proof))
            .await
            .expect("the proof is in the bucket")
            == result.proof
    );
    nodes.iter().for_each(tokio::task::JoinHandle::abort);
}

/// Submits a job under the idempotency key `key`, and returns the final message and the proof.
async fn submit_once(
    address: &CoordinatorAddress,
    key: [u8; 16],
    spec: &[u8],
) -> (JobDone, Vec<u8>) {
    let (_endpoint, connection) = connect(address, None).await.expect("connects");
    let (mut send, mut recv) = connection.open_bi().await.expect("opens");
    write_message(
        &mut send,
        &Message::ClientHello(ClientHello {
            name: "raw".to_owned(),
        }),
    )
    .await
    .expect("sent");
    let blob = BlobRef::of(spec);
    store(&connection, 0, blob, spec).await.expect("stored");
    write_message(
        &mut send,
        &Message::SubmitOnce(SubmitOnce {
            key,
            spec: blob,
            model: MODEL,
            priority: 5,
        }),
    )
    .await
    .expect("sent");
    loop {
        match read_message(&mut recv)
            .await
            .expect("answers")
            .expect("the stream is still open")
        {
            Message::JobDone(done) => {
                let proof = fetch(&connection, done.proof, u64::MAX)
                    .await
                    .expect("fetched");
                connection.close(CLOSE_DONE, b"done");
                return (done, proof);
            }
            Message::JobAccepted(_) | Message::Event(_) => {}
            other => panic!("unexpected message while waiting for the job: {other:?}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_finished_proof_is_returned_for_its_idempotency_key_after_a_restart() {
    let mut coordinator = CoordinatorProcess::new();
    let address = coordinator.address();
    let runs = StartedItems::default();
    let node = coordinator.spawn_node("only", &runs);
    let spec = spec(2, 301);
    let (done, proof) = submit_once(&address, [9; 16], &spec).await;
    assert!(proof == expected_proof(&spec, 64));
    node.abort();
    let runs_before_restart = runs.lock().expect("the lock is not poisoned").len();
    for _ in 0..2 {
        coordinator.kill();
        coordinator.start();
        let mut resubmission = None;
        for _ in 0..100 {
            if connect(&address, None).await.is_ok() {
                resubmission = Some(submit_once(&address, [9; 16], &spec).await);
                break;
            }
        }
        let (job, bytes) = resubmission.expect("the coordinator is back");
        assert_eq!((job.job, job.proof, job.nodes), (done.job, done.proof, 1));
        assert!(bytes == proof);
    }
    assert_eq!(
        runs.lock().expect("the lock is not poisoned").len(),
        runs_before_restart,
        "no work item may run again"
    );
}

/// A state folder from the previous release, which stored the certificate authority in a file, is
/// migrated and keeps its cluster identity.
#[test]
fn file_based_authority_and_registry_are_migrated() {
    let dir = tempfile::tempdir().expect("folder");
    let old_admissions = Admissions::open(Arc::new(
        FileStorage::open(&dir.path().join("old")).expect("opens"),
    ))
    .expect("opens");
    let token = old_admissions
        .add_token(TokenRequest {
            public_key: [3; 32],
            ttl_s: 60,
            uses: 2,
        })
        .expect("created");
    let cluster = old_admissions.cluster();
    drop(old_admissions);
    let files = FileStorage::open(&dir.path().join("old")).expect("opens");
    let state = CoordinatorState::in_memory();
    assert!(state.storage().import(&files).expect("imported"));
    files.retire_files().expect("renamed");
    let migrated_admissions = Admissions::open(Arc::new(state.storage())).expect("opens");
    assert_eq!(
        (
            migrated_admissions.cluster(),
            migrated_admissions.tokens_after(obelysk_net::identity::Id([0; 16]), 9)
        ),
        (cluster, vec![token])
    );
    assert!(
        !dir.path().join("old/authority.json").exists()
            && dir.path().join("old/authority.json.moved").exists()
    );
    assert!(!state.storage().import(&files).expect("nothing left"));
}

/// Even with an in-memory log, a client that reconnects to the same process finds its job by its
/// idempotency key.
#[tokio::test(flavor = "multi_thread")]
async fn the_same_idempotency_key_returns_the_same_job() {
    let handle = start(toy(), None).await;
    let token = handle.invite(TIMEOUT, 1).expect("created");
    let node = Node::run_until(
        NodeSettings::new("n"),
        (IdentityStore::Memory, Some(token)),
        toy(),
        std::future::pending(),
    );
    let node = tokio::spawn(node);
    wait_for_nodes(&handle, 1).await;
    let address = handle.address().parse().expect("valid address");
    let spec = spec(2, 302);
    let (first, proof) = submit_once(&address, [1; 16], &spec).await;
    let (again, bytes) = submit_once(&address, [1; 16], &spec).await;
    let (other, _) = submit_once(&address, [2; 16], &spec).await;
    assert!(first.job == again.job && first.job != other.job && proof == bytes);
    handle.shutdown().await;
    node.abort();
}

/// Finds the file below a folder whose name begins with the blob's digest.
fn find_blob_file(folder: &Path, blob: BlobRef) -> Option<PathBuf> {
    let name = hex::encode(blob.digest);
    std::fs::read_dir(folder).ok()?.flatten().find_map(|entry| {
        let path = entry.path();
        if path.is_dir() {
            return find_blob_file(&path, blob);
        }
        entry
            .file_name()
            .to_string_lossy()
            .starts_with(&name)
            .then_some(path)
    })
}

/// While the coordinator is down, one accepted result is deleted from disk and another is
/// corrupted. Both are recomputed, and no unrelated work is repeated.
#[tokio::test(flavor = "multi_thread")]
async fn results_missing_or_corrupted_on_disk_are_recomputed() {
    let mut coordinator = CoordinatorProcess::new();
    let address = coordinator.address();
    let runs = StartedItems::default();
    let nodes = [
        coordinator.spawn_node("a", &runs),
        coordinator.spawn_node("b", &runs),
    ];
    let spec = spec(5, 303);
    let client = tokio::spawn({
        let spec = spec.clone();
        async move { submit_remote(&address, "laptop", &spec, MODEL, |_| ()).await }
    });
    let prove_items_started = || {
        runs.lock()
            .expect("the lock is not poisoned")
            .iter()
            .filter(|work| work.kind == WorkKind::Prove)
            .count()
    };
    wait_until("the last proof begins", || prove_items_started() >= 5).await;
    coordinator.kill();
    let outputs = coordinator.outputs();
    let missing = Work::new(WorkKind::Commit, 1);
    let damaged = *outputs
        .keys()
        .find(|work| work.kind == WorkKind::Prove)
        .expect("one of five is accepted");
    let file = |work: Work| {
        find_blob_file(&coordinator.folder.path().join("state"), outputs[&work]).expect("on disk")
    };
    std::fs::remove_file(file(missing)).expect("removed");
    let mut bytes = std::fs::read(file(damaged)).expect("read");
    bytes[7] ^= 1;
    std::fs::write(file(damaged), bytes).expect("written");
    let runs_before_restart = runs.lock().expect("the lock is not poisoned").len();
    coordinator.start();
    let result = tokio::time::timeout(TIMEOUT, client)
        .await
        .expect("ends")
        .expect("no panic")
        .expect("proved");
    assert!(result.proof == expected_proof(&spec, 64), "same bytes");
    let all_runs = runs.lock().expect("the lock is not poisoned").clone();
    let rerun: BTreeSet<Work> = all_runs[runs_before_restart..]
        .iter()
        .filter(|work| outputs.contains_key(work))
        .copied()
        .collect();
    assert!(
        rerun.contains(&missing) && rerun.contains(&damaged),
        "{rerun:?}"
    );
    // Items that depend on the lost commit must be redone. All other items stay accepted.
    let depends_on_commit = |work: &Work| work.kind == WorkKind::Prove;
    assert!(
        rerun
            .iter()
            .all(|work| *work == missing || depends_on_commit(work)),
        "{rerun:?}"
    );
    nodes.iter().for_each(tokio::task::JoinHandle::abort);
}
