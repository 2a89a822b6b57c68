//! Tests that the coordinator reports jobs accurately: job logs are replayed and compared with the
//! result, status queries go over the wire, and only administrators may send them.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use crate::loopback::{
    FaultyEngine, Outcome, TIMEOUT, admissions, config, new_membership, prove, wait_for_nodes,
};
use crate::toy::{MODEL, Toy, compute, spec, toy};
use obelysk_coordinator::server::{DONE, Entry, replay};
use obelysk_coordinator::{
    Admissions, Coordinator, CoordinatorConfig, Handle, JobResult, Progress,
};
use obelysk_net::CoordinatorAddress;
use obelysk_net::engine::{Engine, WorkKind, WorkRequest};
use obelysk_net::error::TransportError;
use obelysk_net::identity::send_request;
use obelysk_net::transport::connect;
use obelysk_node::{Node, NodeSettings};
use obelysk_wire::{
    BlobRef, ItemPhase, JobItemsGet, JobLogAfter, JobState, JobsAfter, Message, StatusGet,
    WorkersAfter,
};

const GROUPS: u32 = 8;

fn spawn_node(handle: &Handle, name: &str, engine: Arc<dyn Engine>) -> tokio::task::JoinHandle<()> {
    let run = Node::run_until(
        NodeSettings {
            threads: 1,
            ..NodeSettings::new(name)
        },
        new_membership(handle),
        engine,
        std::future::pending(),
    );
    tokio::spawn(async {
        let _ = run.await;
    })
}

async fn start(logs: &Path, admissions: Arc<Admissions>) -> Handle {
    let config = CoordinatorConfig {
        job_logs: logs.to_owned(),
        ..config()
    };
    Coordinator::start(config, admissions, toy(), None)
        .await
        .expect("starts")
}

fn log_file(folder: &Path, job: [u8; 32]) -> PathBuf {
    let name = hex::encode(job);
    folder.join(format!("{name}.jsonl"))
}

/// Reads a job's log, waiting for its final entry, because the log is written asynchronously.
fn read_complete_log(folder: &Path, job: [u8; 32]) -> Vec<Entry> {
    let started = Instant::now();
    loop {
        let text = std::fs::read_to_string(log_file(folder, job)).unwrap_or_default();
        // Ignore anything after the last newline, as that line is still being written.
        let complete = text.rsplit_once('\n').map_or("", |(complete, _)| complete);
        let entries: Vec<Entry> = complete
            .lines()
            .map(|line| serde_json::from_str(line).expect("an entry"))
            .collect();
        if entries.last().is_some_and(Entry::is_last) {
            return entries;
        }
        assert!(
            started.elapsed() < TIMEOUT,
            "the log has no final entry: {entries:?}"
        );
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Computes the expected digest of every work item's result locally.
fn expected_result_digests(spec: &[u8]) -> Vec<(String, String)> {
    let size = toy().size;
    let run = |kind, group, inputs: &[&[u8]], extra: &[u8]| {
        compute(kind, spec, group, inputs, extra, size).expect("honest")
    };
    let digest = |result: &[u8]| hex::encode(BlobRef::of(result).digest);
    let mut input_boundary = Vec::new();
    let mut digests = Vec::new();
    let mut commits = Vec::new();
    let mut inputs: Vec<Vec<u8>> = Vec::new();
    for group in 0..GROUPS {
        inputs.push(input_boundary.clone());
        let output_boundary = run(WorkKind::Forward, group, &[&input_boundary], &[]);
        commits.push(run(WorkKind::Commit, group, &[&input_boundary], &[]));
        digests.push((format!("forward/{group}"), digest(&output_boundary)));
        digests.push((format!("commit/{group}"), digest(&commits[group as usize])));
        input_boundary = output_boundary;
    }
    let commits: Vec<&[u8]> = commits.iter().map(Vec::as_slice).collect();
    let challenge_bytes = toy().challenge(spec, &commits).expect("honest");
    for group in 0..GROUPS {
        let input_boundary = &inputs[group as usize];
        let proof = run(WorkKind::Prove, group, &[input_boundary], &challenge_bytes);
        digests.push((format!("prove/{group}"), digest(&proof)));
    }
    digests.sort();
    digests
}

/// Asserts that replaying the log gives the job's final state: every correct result, from the nodes
/// that the job result names, and the proof.
fn assert_log_matches_result(
    entries: &[Entry],
    result: &JobResult,
    events: &[Progress],
    spec: &[u8],
) {
    assert!(
        entries
            .iter()
            .zip(1..)
            .all(|(entry, number)| entry.number == number),
        "no gap"
    );
    assert!(
        entries
            .windows(2)
            .all(|pair| pair[0].unix_ms <= pair[1].unix_ms),
        "in order of time"
    );
    let replayed = replay(entries);
    let mut replayed_results: Vec<(String, String)> = replayed
        .pieces
        .iter()
        .map(|(work, _, digest)| (work.clone(), digest.clone()))
        .collect();
    replayed_results.sort();

    assert_eq!(replayed_results, expected_result_digests(spec));
    let mut nodes: Vec<&str> = replayed
        .pieces
        .iter()
        .map(|(_, node, _)| node.as_str())
        .collect();
    nodes.sort_unstable();
    nodes.dedup();
    let mut reported: Vec<&str> = result.nodes.iter().map(String::as_str).collect();
    reported.sort_unstable();
    assert_eq!(nodes, reported);
    // The submitter's progress channel reported the same accepted items in the same order.
    let notified: Vec<(&str, &str)> = events
        .iter()
        .filter(|event| event.text.is_empty())
        .filter_map(|event| Some((event.phase, event.node.as_deref()?)))
        .collect();
    let logged = entries.iter().filter(|entry| entry.event == "accepted");
    let logged: Vec<(&str, &str)> = logged
        .map(|entry| {
            (
                entry.work.split('/').next().unwrap_or_default(),
                entry.node.as_str(),
            )
        })
        .collect();
    assert_eq!(logged, notified);
    let end = replayed.end.expect("ended");
    assert_eq!(
        (end.event.as_str(), end.result()),
        (DONE, BlobRef::of(&result.proof))
    );
    assert_eq!(
        end.job.expect("the final entry has a job summary").accepted,
        [GROUPS; 4]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn replaying_a_job_log_gives_the_final_state_despite_lies_and_crashes() {
    let folder = tempfile::tempdir().expect("folder");
    for kind in WorkKind::OF_GROUP {
        let handle = start(folder.path(), admissions()).await;
        let liar = Arc::new(FaultyEngine(
            move |request: &WorkRequest, outcome: Outcome| {
                outcome.map(|mut output| {
                    output.blob[0] ^= u8::from(request.kind == kind);
                    output
                })
            },
        ));
        let reached = Arc::new(AtomicBool::new(false));
        let reached_flag = reached.clone();
        let slow_engine = Arc::new(FaultyEngine(move |_: &WorkRequest, outcome: Outcome| {
            if !reached_flag.swap(true, Ordering::SeqCst) {
                std::thread::sleep(Duration::from_secs(2));
            }
            outcome
        }));
        let _liar = spawn_node(&handle, "liar", liar);
        wait_for_nodes(&handle, 1).await;
        let victim = spawn_node(&handle, "victim", slow_engine);
        wait_for_nodes(&handle, 2).await;
        let _honest = [
            spawn_node(&handle, "a", toy()),
            spawn_node(&handle, "b", toy()),
        ];
        wait_for_nodes(&handle, 4).await;
        let killer = async {
            let started = Instant::now();
            while !reached.load(Ordering::SeqCst) && started.elapsed() < Duration::from_secs(5) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            victim.abort();
        };
        let spec = spec(GROUPS, 21);
        let ((result, events), ()) = tokio::join!(prove(&handle, spec.clone()), killer);
        let result = result.expect("proved");
        let entries = read_complete_log(folder.path(), result.job);
        assert_log_matches_result(&entries, &result, &events, &spec);
        assert!(
            entries.iter().any(|entry| entry.event == "quarantined"
                && entry.node == "liar (node 1)"
                && entry.id.len() == 64),
            "{kind:?}"
        );
        handle.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_unwritable_log_folder_does_not_fail_the_job() {
    let handle = start(Path::new("/dev/null/jobs"), admissions()).await;
    let _node = spawn_node(&handle, "only", toy());
    wait_for_nodes(&handle, 1).await;
    prove(&handle, spec(2, 22))
        .await
        .0
        .expect("proved all the same");
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn only_administrators_can_query_jobs_nodes_and_work_items() {
    let folder = tempfile::tempdir().expect("folder");
    let admissions = admissions();
    let handle = start(folder.path(), admissions.clone()).await;
    let gate = Arc::new(AtomicBool::new(false));
    let gate_open = gate.clone();
    let gated_engine = Arc::new(FaultyEngine(
        move |request: &WorkRequest, outcome: Outcome| {
            while request.kind == WorkKind::Prove && !gate_open.load(Ordering::SeqCst) {
                std::thread::sleep(Duration::from_millis(5));
            }
            outcome
        },
    ));
    let _node = spawn_node(&handle, "held", gated_engine);
    wait_for_nodes(&handle, 1).await;
    let job = handle
        .submit(spec(GROUPS, 23), MODEL)
        .await
        .expect("submitted");
    let id = job.id();
    let admin = admissions
        .new_admin(handle.addresses().to_vec())
        .expect("created");
    let address = admin.coordinator_addresses().expect("addresses").remove(0);
    let (_endpoint, connection) = connect(&address, Some(&admin.client_identity()))
        .await
        .expect("connects");
    let query =
        async |request: Message| send_request(&connection, &request).await.expect("answered");
    let items = async || match query(Message::JobItemsGet(JobItemsGet { job: id, group: 0 })).await
    {
        Message::JobItems(response) => response.items,
        other => panic!("{other:?}"),
    };
    let started = Instant::now();
    let leased_item = loop {
        assert!(started.elapsed() < TIMEOUT);
        let all_items = items().await;
        assert_eq!(all_items.len(), 3 * GROUPS as usize);
        let items_in = |kind: WorkKind, phase: ItemPhase| {
            all_items
                .iter()
                .filter(move |item| (item.kind, item.phase) == (kind.code(), phase as u8))
        };
        // The challenge is drawn only after all commits have been accepted.
        if let Some(leased) = items_in(WorkKind::Prove, ItemPhase::Leased).next() {
            assert_eq!(
                items_in(WorkKind::Commit, ItemPhase::Accepted).count(),
                GROUPS as usize
            );
            break *leased;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    };
    let Message::Workers(workers) = query(Message::WorkersAfter(WorkersAfter { node: 0 })).await
    else {
        panic!("workers")
    };
    let [worker] = workers.workers.as_slice() else {
        panic!("{workers:?}")
    };
    assert_eq!(
        (worker.node, worker.name.as_str(), worker.busy, worker.job),
        (1, "held", true, id)
    );
    assert_eq!(
        (worker.kind, worker.group, worker.accepted),
        (leased_item.kind, leased_item.group, 2 * u64::from(GROUPS))
    );
    let Message::Jobs(jobs) = query(Message::JobsAfter(JobsAfter { job: [0; 32] })).await else {
        panic!("jobs")
    };
    assert_eq!(jobs.jobs.len(), 1);
    assert_eq!(
        (jobs.jobs[0].state, jobs.jobs[0].accepted),
        (JobState::Running as u8, [GROUPS, GROUPS, 0, 0])
    );
    let Message::Status(status) = query(Message::StatusGet(StatusGet { unix_s: 0 })).await else {
        panic!("status")
    };
    // Jobs and nodes are counted by state: one job is running, and one node is connected.
    assert_eq!(
        (status.jobs, status.nodes, status.cores),
        ([1, 0, 0, 0, 0], [0, 1, 0, 0, 0], 1)
    );
    // `events[0]` counts accepted results: so far one forward and one commit item per group.
    assert_eq!(
        (status.events[0], status.items[ItemPhase::Accepted as usize]),
        (2 * u64::from(GROUPS), 2 * GROUPS)
    );
    assert!(status.received_bytes > 0 && status.sent_bytes > 0 && status.store_bytes[0] > 0);
    gate.store(true, Ordering::SeqCst);
    let result = job.result().await.expect("proved");
    let Message::Jobs(jobs) = query(Message::JobsAfter(JobsAfter { job: [0; 32] })).await else {
        panic!("jobs")
    };
    assert_eq!(
        (jobs.jobs[0].state, jobs.jobs[0].proof),
        (JobState::Done as u8, BlobRef::of(&result.proof))
    );
    read_complete_log(folder.path(), id);
    let Message::JobLog(job_log) =
        query(Message::JobLogAfter(JobLogAfter { job: id, number: 1 })).await
    else {
        panic!("log")
    };
    assert!(
        job_log.ended
            && job_log.events[0].number == 2
            && job_log.events.last().is_some_and(|e| e.event == DONE),
        "{job_log:?}"
    );
    // A peer without an administrator's certificate is refused.
    let address: CoordinatorAddress = handle.address().parse().expect("valid address");
    let (_other, anonymous) = connect(&address, None).await.expect("connects");
    let refused = obelysk_net::identity::send_request(
        &anonymous,
        &Message::StatusGet(StatusGet { unix_s: 0 }),
    )
    .await;
    assert!(
        matches!(refused, Err(TransportError::Refused { .. })),
        "{refused:?}"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ended_jobs_are_remembered_by_the_next_coordinator() {
    let folder = tempfile::tempdir().expect("folder");
    let admissions = admissions();
    let handle = start(folder.path(), admissions.clone()).await;
    let _node = spawn_node(&handle, "only", Arc::new(Toy { size: 64 }));
    wait_for_nodes(&handle, 1).await;
    let job_result = prove(&handle, spec(2, 24)).await.0.expect("proved");
    read_complete_log(folder.path(), job_result.job);
    handle.shutdown().await;
    let successor = start(folder.path(), admissions.clone()).await;
    let admin = admissions
        .new_admin(successor.addresses().to_vec())
        .expect("created");
    let (_endpoint, connection) = connect(
        &admin.coordinator_addresses().expect("addresses").remove(0),
        Some(&admin.client_identity()),
    )
    .await
    .expect("connects");
    let response = send_request(&connection, &Message::JobsAfter(JobsAfter { job: [0; 32] }))
        .await
        .expect("answered");
    let Message::Jobs(jobs) = response else {
        panic!("{response:?}")
    };
    assert_eq!(
        (jobs.jobs[0].job, jobs.jobs[0].state, jobs.jobs[0].model),
        (job_result.job, JobState::Done as u8, MODEL)
    );
    successor.shutdown().await;
}
