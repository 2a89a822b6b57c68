//! Tests of write ordering, damage, garbage collection and its races, and full disks. They use a
//! real folder and a disk wrapper that can crash at any step.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

mod bucket;
mod conformance;

use super::folder::{Disk, RealDisk};
use super::location::QUARANTINE_FOLDER;
use super::*;

const CACHE_BYTES: u64 = 64 << 20;

fn test_bytes(length: usize, salt: u8) -> Vec<u8> {
    let period: Vec<u8> = (0..251).map(|byte| byte ^ salt).collect();
    let mut bytes = period.repeat(length.div_ceil(period.len()));
    bytes.truncate(length);
    bytes
}

fn blob_path(folder: &Path, blob: BlobRef) -> PathBuf {
    folder.join(key_of(blob))
}

/// A disk that simulates a crash at step `crash_at` (halfway through, if the step is a write) and
/// records every step.
#[derive(Debug, Default)]
struct CrashingDisk {
    crash_at: usize,
    steps: Mutex<Vec<&'static str>>,
}

impl CrashingDisk {
    fn step(&self, name: &'static str) -> std::io::Result<()> {
        let mut steps = locked(&self.steps);
        steps.push(name);
        if steps.len() == self.crash_at {
            Err(std::io::Error::other("the process died"))
        } else {
            Ok(())
        }
    }
}

impl Disk for CrashingDisk {
    fn write(&self, file: &mut File, bytes: &[u8]) -> std::io::Result<()> {
        let outcome = self.step("write");
        RealDisk.write(
            file,
            if outcome.is_ok() {
                bytes
            } else {
                &bytes[..bytes.len() / 2]
            },
        )?;
        outcome
    }

    fn sync(&self, file: &File) -> std::io::Result<()> {
        self.step("sync")?;
        RealDisk.sync(file)
    }

    fn rename(&self, from: &Path, to: &Path) -> std::io::Result<()> {
        self.step("rename")?;
        RealDisk.rename(from, to)
    }

    fn sync_folder(&self, folder: &Path) -> std::io::Result<()> {
        self.step("sync folder")?;
        RealDisk.sync_folder(folder)
    }
}

/// The steps that opening a store performs before the first write.
const OPEN_STEPS: [&str; 3] = ["sync folder"; 3];

#[tokio::test(flavor = "multi_thread")]
async fn put_returns_only_after_syncing() {
    let folder = tempfile::tempdir().expect("folder");
    let disk = Arc::new(CrashingDisk::default());
    let blobs = Blobs::on_disk(folder.path(), disk.clone(), CACHE_BYTES).expect("opens");
    blobs.put(test_bytes(100, 1)).await.expect("put");
    let file = folder.path().join("file");
    std::fs::write(&file, test_bytes(200, 2)).expect("written");
    blobs
        .put_file(BlobRef::of(&test_bytes(200, 2)), &file)
        .await
        .expect("put");
    let put_steps = ["write", "sync", "rename", "sync folder"];
    assert_eq!(
        *locked(&disk.steps),
        [&OPEN_STEPS[..], &put_steps, &put_steps].concat()
    );
}

/// After a crash at any step the blob is either complete or absent, and a successful put means that
/// it is present.
#[tokio::test(flavor = "multi_thread")]
async fn crash_during_a_write_leaves_the_blob_complete_or_absent() {
    let content = test_bytes(300_000, 1);
    let blob = BlobRef::of(&content);
    for (step, visible) in [
        ("write", false),
        ("sync", false),
        ("rename", false),
        ("sync folder", true),
        ("none", true),
    ] {
        for from_file in [false, true] {
            let folder = tempfile::tempdir().expect("folder");
            let step_index = ["write", "sync", "rename", "sync folder", "none"]
                .iter()
                .position(|s| *s == step)
                .expect("named");
            let disk = CrashingDisk {
                crash_at: OPEN_STEPS.len() + 1 + step_index,
                ..CrashingDisk::default()
            };
            let blobs = Blobs::on_disk(&folder.path().join("b"), Arc::new(disk), CACHE_BYTES)
                .expect("opens");
            let file = folder.path().join("file");
            std::fs::write(&file, &content).expect("written");
            let outcome = if from_file {
                blobs.put_file(blob, &file).await
            } else {
                blobs.put(content.clone()).await.map(|_| ())
            };
            assert_eq!(outcome.is_ok(), step == "none", "{step}");
            drop(blobs);
            let reopened = Blobs::local(&folder.path().join("b"), CACHE_BYTES).expect("opens");
            assert_eq!(reopened.has(blob).await, Ok(visible), "{step}");
            assert_eq!(reopened.get(blob).await.is_ok(), visible, "{step}");
            assert_eq!(reopened.put(content.clone()).await, Ok(blob));
            assert!(*reopened.get(blob).await.expect("there") == content);
        }
    }
}

/// A killed process cannot clean up. Its partly written files, in the subfolder `aside`, never
/// count as blobs. They are eventually collected, and counted as `torn`.
#[tokio::test(flavor = "multi_thread")]
async fn leftovers_of_a_killed_process_are_invisible_and_collected() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), CACHE_BYTES).expect("opens");
    let content = test_bytes(1000, 1);
    std::fs::write(folder.path().join("aside").join("77-0"), &content[..500]).expect("written");
    let long_grace_stats = blobs
        .collect(|_| true, Duration::from_secs(60))
        .await
        .expect("collects");
    assert_eq!(
        (
            long_grace_stats.torn,
            blobs.has(BlobRef::of(&content[..500])).await
        ),
        (0, Ok(false))
    );
    assert_eq!(
        blobs
            .collect(|_| true, Duration::ZERO)
            .await
            .expect("collects")
            .torn,
        1
    );
}

/// Each kind of damage is reported and quarantined, leaves the blob missing, and is repaired by
/// another put.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn damage_is_detected_quarantined_and_repaired() {
    let content = test_bytes((70 << 20) + 5, 3);
    let blob = BlobRef::of(&content);
    // Chunks are 1 MiB, so the flipped bit is in chunk 66.
    let flip = |file: &Path| {
        let file = std::fs::OpenOptions::new()
            .write(true)
            .open(file)
            .expect("there");
        file.write_all_at(&[content[66 << 20] ^ 1], 66 << 20)
            .expect("written");
    };
    let truncate = |file: &Path| {
        std::fs::OpenOptions::new()
            .write(true)
            .open(file)
            .expect("there")
            .set_len(100)
            .expect("cut");
    };
    let kinds: [&dyn Fn(&Path); 2] = [&flip, &truncate];
    for (kind, corrupt) in kinds.iter().enumerate() {
        for method in ["get", "outline", "source", "chunk"] {
            let folder = tempfile::tempdir().expect("folder");
            let blobs = Blobs::local(folder.path(), 0).expect("opens");
            blobs.put(content.clone()).await.expect("put");
            let file = blob_path(folder.path(), blob);
            // Damage after the source was opened is found when its chunk is read.
            let source = if method == "chunk" {
                Some(blobs.source(blob).await.expect("not damaged yet"))
            } else {
                None
            };
            corrupt(&file);
            let error = match (method, source) {
                ("get", _) => blobs.get(blob).await.expect_err("damaged").to_string(),
                ("outline", _) => blobs.outline(blob).await.expect_err("damaged").to_string(),
                ("source", _) => blobs.source(blob).await.err().expect("damaged").to_string(),
                (_, source) => source
                    .expect("opened")
                    .chunk(66)
                    .await
                    .expect_err("damaged")
                    .to_string(),
            };
            assert!(
                error.contains("was damaged since"),
                "{kind}, {method}: {error}"
            );
            assert!(
                !file.exists() && !blobs.has(blob).await.expect("answers"),
                "{method}"
            );
            assert_eq!(
                std::fs::read_dir(folder.path().join(QUARANTINE_FOLDER))
                    .expect("quarantine folder")
                    .count(),
                1,
                "{method}"
            );
            blobs.put(content.clone()).await.expect("put");
            assert!(
                *blobs.get(blob).await.expect("repaired") == content,
                "{method}"
            );
        }
    }
}

/// A blob that is rewritten during the damage check is not quarantined, and an object longer than
/// the blob counts as damaged.
#[tokio::test(flavor = "multi_thread")]
async fn concurrently_repaired_blob_is_not_quarantined() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), 0).expect("opens");
    let blob = blobs.put(test_bytes(1000, 1)).await.expect("put");
    let file = blob_path(folder.path(), blob);
    let Inner::Persistent(persistent) = &*blobs.0 else {
        panic!("a folder")
    };
    // A reader saw damage, but the blob has been repaired since.
    assert!(
        matches!(
            persistent.quarantine(blob).await,
            BlobError::Unreached { .. }
        ) && file.exists()
    );
    std::fs::write(&file, test_bytes(1000, 2)).expect("written");
    let put_guard = persistent.begin_put(blob).await;
    assert!(matches!(blobs.get(blob).await, Err(BlobError::Unreached { .. })) && file.exists());
    drop(put_guard);
    assert!(matches!(blobs.get(blob).await, Err(BlobError::Damaged { .. })) && !file.exists());
    std::fs::write(&file, [test_bytes(1000, 1), vec![7]].concat()).expect("written");
    assert!(matches!(blobs.outline(blob).await, Err(BlobError::Damaged { .. })) && !file.exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn collection_retains_live_and_young_blobs() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), CACHE_BYTES).expect("opens");
    let live = blobs.put(test_bytes(1000, 1)).await.expect("put");
    let unreferenced = blobs.put(test_bytes(1000, 2)).await.expect("put");
    std::fs::write(folder.path().join("blobs").join("a stranger"), b"not ours").expect("written");
    let long_grace_stats = blobs
        .collect(|blob| *blob == live, Duration::from_secs(60))
        .await
        .expect("collects");
    assert_eq!(
        long_grace_stats,
        CollectionStats {
            live: 1,
            young: 1,
            ..CollectionStats::default()
        }
    );
    let reopened = Blobs::local(folder.path(), CACHE_BYTES).expect("opens");
    let zero_grace_stats = reopened
        .collect(|blob| *blob == live, Duration::ZERO)
        .await
        .expect("collects");
    assert_eq!(
        zero_grace_stats,
        CollectionStats {
            live: 1,
            removed: 1,
            bytes: 1000,
            ..CollectionStats::default()
        }
    );
    assert!(
        reopened.has(live).await.expect("answers")
            && !reopened.has(unreferenced).await.expect("answers")
    );
    assert!(
        reopened.get(unreferenced).await.is_err()
            && folder.path().join("blobs").join("a stranger").exists()
    );
}

/// Old garbage that is rewritten during a collection, and referenced afterwards, must survive. The
/// test runs this race for many blobs.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn blob_rewritten_during_a_collection_survives() {
    let folder = tempfile::tempdir().expect("folder");
    let grace = Duration::from_secs(3600);
    let contents: Vec<Vec<u8>> = (0..60).map(|i| test_bytes(2000, i)).collect();
    let previous_store = Blobs::local(folder.path(), 0).expect("opens");
    for content in &contents {
        let blob = previous_store.put(content.clone()).await.expect("put");
        let file = File::open(blob_path(folder.path(), blob)).expect("opens");
        file.set_modified(std::time::SystemTime::now() - 2 * grace)
            .expect("ages");
    }
    drop(previous_store);
    let blobs = Blobs::local(folder.path(), 0).expect("opens");
    let putting = async {
        let mut put = Vec::new();
        for content in contents.iter().step_by(2) {
            put.push(blobs.put(content.clone()).await.expect("put"));
            tokio::task::yield_now().await;
        }
        put
    };
    let (put, stats) = tokio::join!(putting, blobs.collect(|_| false, grace));
    let stats = stats.expect("collects");
    for blob in &put {
        assert!(blobs.get(*blob).await.is_ok(), "rewritten, but collected");
    }
    assert!(stats.removed >= 30 - 1, "{stats:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cached_blob_is_rewritten_only_if_its_file_is_lost() {
    let folder = tempfile::tempdir().expect("folder");
    let disk = Arc::new(CrashingDisk::default());
    let blobs = Blobs::on_disk(folder.path(), disk.clone(), CACHE_BYTES).expect("opens");
    let writes = || {
        locked(&disk.steps)
            .iter()
            .filter(|step| **step == "write")
            .count()
    };
    for _ in 0..3 {
        blobs.put(test_bytes(10, 1)).await.expect("put");
    }
    assert_eq!(writes(), 1);
    // The file is lost while the blob is still cached. The next put must notice.
    let file = blob_path(folder.path(), BlobRef::of(&test_bytes(10, 1)));
    std::fs::remove_file(&file).expect("there");
    blobs.put(test_bytes(10, 1)).await.expect("put");
    assert!(writes() == 2 && file.exists());
}

/// In the legacy layout, job blobs were stored directly in the root folder.
#[tokio::test(flavor = "multi_thread")]
async fn legacy_layout_is_migrated() {
    let folder = tempfile::tempdir().expect("folder");
    let blob = BlobRef::of(&test_bytes(500, 4));
    let hex = hex::encode(blob.digest);
    std::fs::write(folder.path().join(format!("{hex}-500")), test_bytes(500, 4)).expect("written");
    // The legacy layout gave incomplete files the prefix `.fresh-`.
    std::fs::write(folder.path().join(".fresh-3"), b"half").expect("written");
    std::fs::write(folder.path().join("a-stranger"), b"not ours").expect("written");
    let blobs = Blobs::local(folder.path(), 0).expect("opens");
    assert!(*blobs.get(blob).await.expect("migrated") == test_bytes(500, 4));
    assert!(folder.path().join("a-stranger").exists() && !folder.path().join(".fresh-3").exists());
}

/// A job's blobs are deleted as soon as it ends, unless they are needed again or were also written
/// for another purpose.
#[tokio::test(flavor = "multi_thread")]
async fn finished_blobs_are_discarded_unless_needed_again() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), CACHE_BYTES).expect("opens");
    let [finished, needed, pushed] = [1, 2, 3].map(|salt| test_bytes(100, salt));
    let mut blob_refs = Vec::new();
    for content in [finished, needed, pushed] {
        blob_refs.push(blobs.put(content).await.expect("put"));
    }
    blobs.touch(blob_refs[2]).await;
    blobs
        .discard(&blob_refs, |blob| *blob == blob_refs[1])
        .await
        .expect("discards");
    let mut present = Vec::new();
    for blob in &blob_refs {
        present.push(blobs.has(*blob).await.expect("answers"));
    }
    assert_eq!(
        (present, blobs.cached(blob_refs[0])),
        (vec![false, true, true], None)
    );
}

/// Mock peers that, like real coordinators, retain an unreferenced blob only for a limited time.
#[derive(Debug, Default)]
struct MockPeers {
    replicated: Mutex<Vec<BlobRef>>,
    stored: Mutex<Option<Vec<u8>>>,
    unreachable: std::sync::atomic::AtomicBool,
}

impl PeerStores for MockPeers {
    fn spread(&self, blob: BlobRef, _: Arc<Vec<u8>>) -> PeerFuture<'_, Result<(), String>> {
        locked(&self.replicated).push(blob);
        let unreachable = self.unreachable.load(std::sync::atomic::Ordering::Relaxed);
        Box::pin(std::future::ready(if unreachable {
            Err("no majority".to_owned())
        } else {
            Ok(())
        }))
    }

    fn ask(&self, _: BlobRef) -> PeerFuture<'_, Lookup> {
        let unreachable = self.unreachable.load(std::sync::atomic::Ordering::Relaxed);
        let lookup = match locked(&self.stored).clone() {
            _ if unreachable => Lookup::Unknown,
            Some(bytes) => Lookup::Here(obelysk_net::transport::CompleteBlob::Memory(bytes)),
            None => Lookup::Nowhere,
        };
        Box::pin(std::future::ready(lookup))
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_counts_as_replicated_only_if_replicated_recently() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), CACHE_BYTES).expect("opens");
    let peers = Arc::new(MockPeers::default());
    blobs.set_peers(peers.clone());
    let replications = || locked(&peers.replicated).len();
    let blob = blobs.put(test_bytes(10, 1)).await.expect("put");
    blobs.put(test_bytes(10, 1)).await.expect("put");
    assert_eq!(replications(), 1, "it was replicated a moment ago");
    // Time passes.
    let Inner::Persistent(persistent) = &*blobs.0 else {
        panic!("a folder")
    };
    let long_ago = Instant::now()
        .checked_sub(REWRITE_AFTER)
        .expect("this machine's uptime is long enough");
    locked(&persistent.recent_puts)
        .get_mut(&blob)
        .expect("put")
        .completed_at = Some(long_ago);
    blobs.put(test_bytes(10, 1)).await.expect("put");
    assert_eq!(replications(), 2, "they may have removed it since");
    // A failed put does not count as a recent write.
    peers
        .unreachable
        .store(true, std::sync::atomic::Ordering::Relaxed);
    assert!(matches!(
        blobs.put(test_bytes(10, 2)).await,
        Err(BlobError::Unreached { .. })
    ));
    peers
        .unreachable
        .store(false, std::sync::atomic::Ordering::Relaxed);
    blobs.put(test_bytes(10, 2)).await.expect("put");
    assert_eq!(replications(), 4);
}

#[tokio::test(flavor = "multi_thread")]
async fn blob_is_fetched_from_peers_and_missing_only_if_none_has_it() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), 0).expect("opens");
    let peers = Arc::new(MockPeers::default());
    blobs.set_peers(peers.clone());
    let content = test_bytes(1000, 1);
    let blob = BlobRef::of(&test_bytes(1000, 1));
    assert!(matches!(
        blobs.get(blob).await,
        Err(BlobError::Missing { .. })
    ));
    assert_eq!(blobs.find(blob).await, Ok(false));
    peers
        .unreachable
        .store(true, std::sync::atomic::Ordering::Relaxed);
    assert!(
        matches!(blobs.get(blob).await, Err(BlobError::Unreached { .. })),
        "an unreachable peer may have it"
    );
    peers
        .unreachable
        .store(false, std::sync::atomic::Ordering::Relaxed);
    *locked(&peers.stored) = Some(content.clone());
    assert!(matches!(
        blobs.get_local(blob).await,
        Err(BlobError::Missing { .. })
    ));
    assert!(
        blobs.source(blob).await.is_ok()
            && *blobs.get_local(blob).await.expect("stored locally") == content
    );
    assert_eq!(
        locked(&peers.replicated).len(),
        0,
        "a blob fetched from peers is not replicated back"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn read_error_names_the_store_and_is_recoverable() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), 0).expect("opens");
    let blob = blobs.put(test_bytes(10, 1)).await.expect("put");
    let file = blob_path(folder.path(), blob);
    std::fs::remove_file(&file).expect("there");
    // A directory at the file's path makes the read fail for every user, including root.
    std::fs::create_dir(&file).expect("made");
    let error = blobs.get(blob).await.expect_err("fails").to_string();
    assert!(
        error.contains(&folder.path().display().to_string()),
        "{error}"
    );
    std::fs::remove_dir(&file).expect("empty");
    blobs.put(test_bytes(10, 1)).await.expect("put");
    assert!(blobs.get(blob).await.is_ok());
    let unusable = StoreSettings {
        place: "/proc/none".to_owned(),
        ..StoreSettings::default()
    };
    let error = Blobs::open(&unusable, 0)
        .await
        .expect_err("the folder cannot be created")
        .to_string();
    assert!(error.contains("/proc/none"), "{error}");
}

#[tokio::test]
async fn memory_store_respects_its_limit() {
    let blobs = Blobs::in_memory(8);
    let blob = blobs.put(vec![7; 8]).await.expect("fits");
    blobs.put(vec![7; 8]).await.expect("is there");
    assert_eq!(blobs.put(vec![1]).await, Err(BlobError::Full { limit: 8 }));
    assert_eq!(blobs.get_range(blob, 2..4).await, Ok(vec![7, 7]));
}

/// An 8 MiB tmpfs mount. Creating it requires root.
struct SmallDisk(tempfile::TempDir);

impl SmallDisk {
    fn mount() -> Option<Self> {
        let folder = tempfile::tempdir().expect("folder");
        let mounted = std::process::Command::new("mount")
            .args(["-t", "tmpfs", "-o", "size=8m", "none"])
            .arg(folder.path())
            .stderr(std::process::Stdio::null())
            .status();
        mounted
            .is_ok_and(|status| status.success())
            .then_some(Self(folder))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _ = std::process::Command::new("umount")
            .arg("-l")
            .arg(self.0.path())
            .status();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_is_reported_and_loses_nothing() {
    let Some(disk) = SmallDisk::mount() else {
        eprintln!("SKIPPED: this user may not mount a small disk, so a full one was not tried");
        return;
    };
    let folder = disk.0.path().join("store");
    let blobs = Blobs::local(&folder, CACHE_BYTES).expect("opens");
    let existing = blobs.put(test_bytes(3 << 20, 1)).await.expect("fits");
    let outside = tempfile::tempdir().expect("folder");
    let file = outside.path().join("big");
    let big = test_bytes(9 << 20, 2);
    std::fs::write(&file, &big).expect("written");
    for _ in 0..2 {
        let errors = [
            blobs.put(big.clone()).await.map(|_| ()),
            blobs.put_file(BlobRef::of(&big), &file).await,
        ];
        for error in errors.map(|outcome| outcome.expect_err("does not fit")) {
            assert!(
                matches!(error, BlobError::NoRoom { free, .. } if (1 << 20..8 << 20).contains(&free)),
                "{error}"
            );
            assert!(
                error.to_string().contains(&folder.display().to_string()),
                "{error}"
            );
        }
    }
    assert!(!blobs.has(BlobRef::of(&big)).await.expect("answers"));
    // The failed writes left nothing behind, so the space is free again.
    let reopened = Blobs::local(&folder, 0).expect("opens");
    assert!(*reopened.get(existing).await.expect("nothing is lost") == test_bytes(3 << 20, 1));
    reopened.put(test_bytes(4 << 20, 3)).await.expect("fits");
}

#[tokio::test]
async fn serving_a_blob_from_a_folder_does_not_cache_it() {
    let folder = tempfile::tempdir().expect("folder");
    let blobs = Blobs::local(folder.path(), CACHE_BYTES).expect("opens");
    let content = test_bytes(500, 1);
    let blob = BlobRef::of(&content);
    blobs
        .put_local(blob, Arc::new(content.clone()))
        .await
        .expect("stored");

    let source = blobs.source_local(blob).await.expect("there");
    assert_eq!(source.chunk(0).await.expect("read"), content);
    assert_eq!(blobs.cached_bytes(), 0);

    blobs.get(blob).await.expect("there");
    assert_eq!(blobs.cached_bytes(), blob.length);
}
