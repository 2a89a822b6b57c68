//! Tests blob ownership, leases, memory limits and restarts of the store.

use super::*;

/// The store's blocking calls wait on the runtime, so they must be made from outside it.
fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread()
        .worker_threads(2)
        .enable_all()
        .build()
        .expect("a runtime")
}

fn file_count(dir: &std::path::Path) -> usize {
    let folders = std::fs::read_dir(dir.join("blobs"))
        .expect("lists")
        .map(|folder| folder.expect("entry").path());
    folders
        .map(|folder| std::fs::read_dir(folder).expect("lists").count())
        .sum()
}

#[track_caller]
fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let started = Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < Duration::from_secs(10),
            "timed out waiting until: {description}"
        );
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn respects_the_limit_and_frees_a_blob_with_its_last_owner() {
    let store = Store::new(8, None, SharedLedger::default());
    let first_job = JobId([1; 32]);
    let second_job = JobId([2; 32]);
    let blob = BlobRef::of(&[7; 8]);
    store.put(first_job, blob, vec![7; 8]).expect("fits");
    store.put(second_job, blob, vec![7; 8]).expect("is there");
    assert!(store.put(first_job, BlobRef::of(&[1]), vec![1]).is_err());
    store.release(first_job, None);
    assert!(store.get(blob).is_ok());
    store.release(second_job, None);
    assert!(store.get(blob).is_err());
    store
        .put(first_job, BlobRef::of(&[1]), vec![1])
        .expect("the memory was freed");
}

#[test]
fn a_durable_blob_has_no_owner_until_it_is_adopted() {
    let dir = tempfile::tempdir().expect("folder");
    let runtime = runtime();
    let _runtime_guard = runtime.enter();
    let open = || {
        Store::new(
            8,
            Some(Blobs::local(dir.path(), 0).expect("opens")),
            SharedLedger::default(),
        )
    };
    let job = JobId([1; 32]);
    let blob = BlobRef::of(&[7; 8]);
    let result = BlobRef::of(&[1]);
    let store = open();
    store.put(job, blob, vec![7; 8]).expect("kept");
    store.put(job, result, vec![1]).expect("kept");
    assert_eq!((store.memory_bytes(), file_count(dir.path())), (0, 2));
    store.release(job, Some(blob));
    wait_until("the released blob is deleted", || {
        file_count(dir.path()) == 1
    });
    drop(store);

    let store = open();
    assert_eq!(
        store.get(blob),
        Err(BlobUnavailable::Missing),
        "no job owns it yet"
    );
    assert!(store.adopt(job, blob) && !store.adopt(job, result));
    assert_eq!(store.take_lost(), BTreeSet::from([result]));
    // Another leader's term has passed, so no blob has an owner until it is adopted again.
    store.reset_for_term_change();
    assert!(!store.has(blob) && store.take_lost().is_empty() && store.adopt(job, blob));
    assert_eq!(store.get(blob).expect("there").as_slice(), [7; 8]);
    std::fs::remove_dir_all(dir.path().join("blobs")).expect("there");
    assert_eq!(
        (store.get(blob), store.take_lost()),
        (Err(BlobUnavailable::Missing), BTreeSet::from([blob]))
    );
}

#[test]
fn an_ended_job_leaves_nothing_in_memory() {
    let dir = tempfile::tempdir().expect("folder");
    let runtime = runtime();
    let _runtime_guard = runtime.enter();
    let blobs = Blobs::local(dir.path(), 1 << 20).expect("opens");
    let store = Store::new(1 << 20, Some(blobs), SharedLedger::default());
    let job = JobId([1; 32]);
    let proof = BlobRef::of(&[7; 8]);
    store.put(job, proof, vec![7; 8]).expect("stored");
    store.put(job, BlobRef::of(&[1]), vec![1]).expect("stored");
    assert_eq!(store.memory_bytes(), 9);
    store.release(job, Some(proof));
    assert_eq!(store.memory_bytes(), 0);
    assert_eq!(store.get_proof(proof).expect("on disk").as_slice(), [7; 8]);
    assert_eq!(store.memory_bytes(), 0, "nor does a download of its proof");
}

/// Only a definite answer that the bytes are missing counts as a loss, because a loss discards a
/// job's results or fails the job.
#[test]
fn reads_from_a_failing_store_are_retried_until_the_term_ends() {
    let dir = tempfile::tempdir().expect("folder");
    let runtime = runtime();
    let _runtime_guard = runtime.enter();
    let blobs = Blobs::local(dir.path(), 0).expect("opens");
    let store = Store::new(1 << 20, Some(blobs), SharedLedger::default());
    let job = JobId([1; 32]);
    let blob = BlobRef::of(&[7; 8]);
    store.put(job, blob, vec![7; 8]).expect("kept");
    let store = store.in_this_term();
    let folders = std::fs::read_dir(dir.path().join("blobs"))
        .expect("lists")
        .flatten();
    let file = folders
        .flat_map(|folder| std::fs::read_dir(folder.path()).expect("lists"))
        .flatten()
        .next()
        .expect("one")
        .path();
    // Replacing the file with a folder makes reads fail without reporting the blob as missing.
    let make_reads_fail = || {
        std::fs::remove_file(&file).expect("there");
        std::fs::create_dir(&file).expect("made");
    };
    let spawn_get = || {
        std::thread::spawn({
            let store = store.clone();
            move || store.get(blob)
        })
    };
    make_reads_fail();
    let reader = spawn_get();
    std::thread::sleep(Duration::from_millis(200));
    assert!(!reader.is_finished() && store.take_lost().is_empty() && store.has(blob));
    std::fs::remove_dir(&file).expect("empty");
    std::fs::write(&file, [7_u8; 8]).expect("written");
    assert_eq!(
        reader
            .join()
            .expect("no panic")
            .expect("there again")
            .as_slice(),
        [7; 8]
    );
    make_reads_fail();
    let reader = spawn_get();
    std::thread::sleep(Duration::from_millis(200));
    store.reset_for_term_change();
    assert_eq!(
        (reader.join().expect("no panic"), store.take_lost()),
        (Err(BlobUnavailable::TermEnded), BTreeSet::new())
    );
    assert_eq!(
        (store.get(blob), store.in_this_term().get(blob)),
        (
            Err(BlobUnavailable::TermEnded),
            Err(BlobUnavailable::Missing)
        )
    );
}

#[test]
fn a_lease_is_for_its_node_and_for_one_result() {
    let store = Store::new(8, None, SharedLedger::default());
    let job = JobId([1; 32]);
    let [result, other] = [1, 2].map(|n| BlobRef::of(&[n]));
    store.grant_lease(5, NodeId(1), job);
    assert_eq!(
        (
            store.bind_result(5, NodeId(2), result),
            store.bind_result(4, NodeId(1), result)
        ),
        (None, None)
    );
    for _ in 0..100 {
        assert_eq!(
            (
                store.bind_result(5, NodeId(1), result),
                store.bind_result(5, NodeId(1), other)
            ),
            (Some(job), None)
        );
        // The node reconnected.
        store.grant_lease(5, NodeId(1), job);
    }
    assert!(!store.has_result(job, result));
    store.put(job, result, vec![1]).expect("fits");
    assert!(store.has_result(job, result) && !store.has_result(JobId([2; 32]), result));
    store.grant_lease(6, NodeId(1), job);
    store.release(job, None);
    assert_eq!(store.bind_result(6, NodeId(1), result), None);
}

#[test]
fn a_large_input_is_sent_from_disk_and_its_loss_is_noted() {
    let dir = tempfile::tempdir().expect("folder");
    let runtime = runtime();
    let _runtime_guard = runtime.enter();
    let store = Store::new(
        1 << 20,
        Some(Blobs::local(dir.path(), 0).expect("opens")),
        SharedLedger::default(),
    );
    let [(blob, bytes), (other, other_bytes)] = [7, 8]
        .map(|byte| vec![byte; 5 << 20])
        .map(|bytes| (BlobRef::of(&bytes), bytes));
    store.put(JobId([1; 32]), blob, bytes).expect("kept");
    store.put(JobId([1; 32]), other, other_bytes).expect("kept");
    let source = runtime
        .block_on(store.source(blob))
        .expect("reachable")
        .expect("there");
    assert!(source.in_place(0).is_none(), "it is not in memory");
    assert!(runtime.block_on(source.chunk(4)).expect("read") == vec![7; 1 << 20]);
    std::fs::remove_dir_all(dir.path().join("blobs")).expect("there");
    assert!(
        runtime
            .block_on(store.source(other))
            .expect("reachable")
            .is_none()
    );
    assert_eq!(store.take_lost(), BTreeSet::from([other]));
}
