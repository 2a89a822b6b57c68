//! Tests against a real S3 server: the guarantees common to all stores, and the failures specific
//! to buckets.

mod credentials;

use super::*;
use crate::tests::conformance;
use obelysk_test_support::bucket::{BUCKET, BucketServer, KEY_ID, SECRET, key_file};

struct TestBucket {
    folder: tempfile::TempDir,
    server: Option<BucketServer>,
}

impl TestBucket {
    async fn start() -> Option<Self> {
        let folder = tempfile::tempdir().expect("folder");
        let server = Some(BucketServer::start(&folder.path().join("s3"), None).await?);
        Some(Self { folder, server })
    }

    fn settings(&self) -> StoreSettings {
        StoreSettings {
            place: format!("s3://{BUCKET}/of/tests"),
            endpoint: self.server.as_ref().expect("runs").endpoint(),
            region: String::new(),
            credentials: key_file(self.folder.path(), KEY_ID, SECRET),
        }
    }

    async fn open(&self) -> Blobs {
        Blobs::open(&self.settings(), 0).await.expect("opens")
    }

    async fn open_cached(&self) -> Blobs {
        Blobs::open(&self.settings(), CACHE_BYTES)
            .await
            .expect("opens")
    }

    fn objects_path(&self) -> PathBuf {
        self.folder.path().join("s3").join(BUCKET).join("of/tests")
    }

    fn blob_count(&self) -> usize {
        let folders = std::fs::read_dir(self.objects_path().join("blobs"))
            .expect("lists")
            .flatten();
        folders
            .map(|folder| std::fs::read_dir(folder.path()).map_or(0, Iterator::count))
            .sum()
    }

    fn object_count(&self, folder: &str) -> usize {
        std::fs::read_dir(self.objects_path().join(folder)).map_or(0, Iterator::count)
    }

    /// Counts the parts of multipart uploads, wherever the server stores them.
    fn part_count(&self) -> usize {
        let folder = self.folder.path().join("s3");
        let all = [folder.clone(), folder.join(BUCKET)]
            .into_iter()
            .flat_map(|f| std::fs::read_dir(f).expect("lists"));
        all.flatten()
            .filter(|entry| entry.file_name().to_string_lossy().contains(".part-"))
            .count()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow"]
async fn bucket_passes_the_conformance_tests() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    conformance::check_round_trips(&bucket.open_cached().await, Some(&bucket.open().await)).await;
    conformance::check_put_file(&bucket.open().await).await;
    let first = bucket.open().await;
    let second = bucket.open().await;
    first.take_over(1).await.expect("takes over");
    conformance::check_collection(&first, || second.take_over(2)).await;
    assert_eq!(
        (bucket.object_count("uploads"), bucket.part_count()),
        (0, 0),
        "uploads leave no markers or parts"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_bounded_download_stops_one_byte_past_the_limit() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    let files = crate::FileBucket::new(&bucket.settings(), |name| match name {
        "AWS_ACCESS_KEY_ID" => Some(KEY_ID.to_owned().into()),
        "AWS_SECRET_ACCESS_KEY" => Some(SECRET.to_owned().into()),
        _ => None,
    })
    .expect("opens");
    files.put("file", b"abcdef".to_vec()).await.expect("put");
    for (max_bytes, expected) in [(0, "a"), (3, "abcd"), (6, "abcdef"), (u64::MAX, "abcdef")] {
        let found = files.get_bounded("file", max_bytes).await.expect("read");
        assert_eq!(found.as_deref(), Some(expected.as_bytes()));
    }
    assert_eq!(files.get_bounded("absent", 3).await.expect("read"), None);
}

/// The coordinator gives a node a presigned URL, which grants access to one blob and does not
/// reveal the secret key.
#[tokio::test(flavor = "multi_thread")]
async fn presigned_url_is_valid_only_for_its_blob() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    let blobs = bucket.open().await;
    let [content, other_content] = [3, 4].map(|salt| test_bytes(1 << 20, salt));
    let blob = blobs.put(content.clone()).await.expect("put");
    blobs.put(other_content.clone()).await.expect("put");
    let url = blobs
        .presigned_url(blob)
        .await
        .expect("signed")
        .expect("buckets have presigned URLs");
    assert!(!url.contains(SECRET));
    let get = async |url: String| reqwest::get(url).await.expect("answers");
    assert!(get(url.clone()).await.bytes().await.expect("bytes") == content);
    let name = |bytes: &[u8]| key_of(BlobRef::of(bytes));
    let swapped = url.replace(&name(&content), &name(&other_content));
    assert!(swapped != url && get(swapped).await.status().is_client_error());
    bucket.server.as_ref().expect("runs").allow_presigned(false);
    assert!(get(url).await.status().is_client_error());
}

#[tokio::test(flavor = "multi_thread")]
async fn folder_passes_the_conformance_tests() {
    let folder = tempfile::tempdir().expect("folder");
    let open = |cache| Blobs::local(folder.path(), cache).expect("opens");
    conformance::check_round_trips(&open(CACHE_BYTES), Some(&open(0))).await;
    conformance::check_put_file(&open(0)).await;
    conformance::check_collection(&open(0), || async { Ok(()) }).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn memory_passes_the_conformance_tests() {
    conformance::check_round_trips(&Blobs::in_memory(1 << 30), None).await;
    conformance::check_put_file(&Blobs::in_memory(1 << 30)).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn settings_errors_name_the_remedy_and_hide_the_secret() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    let valid = bucket.settings();
    let wrong_key = key_file(bucket.folder.path(), "nobody", SECRET);
    let wrong_secret = key_file(bucket.folder.path(), KEY_ID, "a-wrong-secret");
    let cases = [
        (
            StoreSettings {
                credentials: wrong_key,
                ..valid.clone()
            },
            "write a valid key to",
        ),
        (
            StoreSettings {
                credentials: wrong_secret,
                ..valid.clone()
            },
            "SignatureDoesNotMatch",
        ),
        (
            StoreSettings {
                place: "s3://no-such-bucket/x".to_owned(),
                ..valid.clone()
            },
            "no bucket `no-such-bucket`; create it",
        ),
    ];
    for (settings, expected) in cases {
        let error = Blobs::open(&settings, 0).await.expect_err("refused");
        assert!(
            error.is_setting() && error.to_string().contains(expected),
            "{error}"
        );
        assert!(
            !error.to_string().contains("secret-that") && !format!("{error:?}").contains("a-wrong"),
            "{error:?}"
        );
    }
    let blobs = bucket.open().await;
    assert!(!format!("{blobs:?}").contains(SECRET));
    // A joining coordinator expects the store to be claimed by its cluster already.
    let error = blobs
        .claim("cluster a", false)
        .await
        .expect_err("the store is unowned");
    assert!(
        error.is_setting() && error.to_string().contains("correct `store`"),
        "{error}"
    );
    blobs
        .claim("cluster a", true)
        .await
        .expect("the founder claims an unowned store");
    for is_founder in [true, false] {
        blobs
            .claim("cluster a", is_founder)
            .await
            .expect("the cluster owns the store");
        let error = blobs
            .claim("cluster b", is_founder)
            .await
            .expect_err("another cluster owns the store");
        assert!(
            error.is_setting() && error.to_string().contains("cluster a"),
            "{error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn server_without_conditional_writes_supports_only_one_coordinator() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    for header in ["If-None-Match", "If-Match"] {
        let location = format!("{BUCKET}/ignores/{header}");
        let objects = bucket.folder.path().join("s3").join(&location);
        std::fs::create_dir_all(&objects)
            .and_then(|()| std::fs::write(objects.join("cluster"), "a"))
            .expect("written");
        let blobs = Blobs::open(
            &StoreSettings {
                place: format!("s3://{location}"),
                ..bucket.settings()
            },
            0,
        )
        .await
        .expect("opens");
        blobs
            .claim("a", true)
            .await
            .expect("a single coordinator is allowed");
        let error = blobs
            .claim("a", false)
            .await
            .expect_err("several coordinators need conditional writes");
        assert!(
            error.is_setting()
                && error
                    .to_string()
                    .contains(&format!("ignores {header} in writes")),
            "{error}"
        );
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unreachable_server_is_not_reported_as_a_missing_blob() {
    let Some(mut bucket) = TestBucket::start().await else {
        return;
    };
    let blobs = bucket.open().await;
    let settings = bucket.settings();
    let blob = blobs.put(test_bytes(1000, 1)).await.expect("put");
    let address = bucket.server.take().expect("runs").address();
    let error = blobs.get(blob).await.expect_err("the server is down");
    assert!(
        matches!(&error, BlobError::Unreached { .. })
            && error.to_string().contains(&address.to_string()),
        "{error}"
    );
    assert!(matches!(
        Blobs::open(&settings, 0).await,
        Err(BlobError::Unreached { .. })
    ));
    // The server comes back while a request is being retried.
    let read_task = tokio::spawn(async move { blobs.get(blob).await });
    tokio::time::sleep(Duration::from_millis(300)).await;
    bucket.server = BucketServer::start(&bucket.folder.path().join("s3"), Some(address)).await;
    assert!(*read_task.await.expect("no panic").expect("back") == test_bytes(1000, 1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow"]
async fn interrupted_upload_leaves_no_blob_and_its_parts_are_collected() {
    let Some(mut bucket) = TestBucket::start().await else {
        return;
    };
    let content = test_bytes(200 << 20, 5);
    let blob = BlobRef::of(&content);
    let file = bucket.folder.path().join("file");
    std::fs::write(&file, &content).expect("written");
    let blobs = bucket.open().await;
    blobs.take_over(1).await.expect("takes over");
    let put_task = tokio::spawn({
        let blobs = blobs.clone();
        let file = file.clone();
        async move { blobs.put_file(blob, &file).await }
    });
    while bucket.part_count() < 2 {
        assert!(
            !put_task.is_finished(),
            "the upload finished before it could be interrupted"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let address = bucket.server.take().expect("runs").address();
    let error = put_task
        .await
        .expect("no panic")
        .expect_err("the server is gone");
    assert!(matches!(error, BlobError::Unreached { .. }), "{error}");
    bucket.server = BucketServer::start(&bucket.folder.path().join("s3"), Some(address)).await;
    assert_eq!(blobs.has(blob).await, Ok(false));
    assert!(bucket.part_count() >= 2 && bucket.object_count("uploads") == 1);
    // `torn` counts the incomplete writes that a collection cleaned up.
    // A recent upload may still be in progress.
    assert_eq!(
        blobs
            .collect(|_| true, Duration::from_secs(600))
            .await
            .expect("collects")
            .torn,
        0
    );
    // A bucket reports ages in whole seconds.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(
        blobs
            .collect(|_| true, Duration::ZERO)
            .await
            .expect("collects")
            .torn,
        1
    );
    assert_eq!(
        (bucket.part_count(), bucket.object_count("uploads")),
        (0, 0)
    );
    blobs
        .put_file(blob, &file)
        .await
        .expect("the server is back");
    assert!(*blobs.get(blob).await.expect("there") == content);
}

#[tokio::test(flavor = "multi_thread")]
async fn damage_in_a_bucket_is_detected_quarantined_and_repaired() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    let blobs = bucket.open().await;
    let content = test_bytes((20 << 20) + 5, 3);
    let blob = blobs.put(content.clone()).await.expect("put");
    let file = bucket.objects_path().join(key_of(blob));
    let corrupted_file = std::fs::OpenOptions::new()
        .write(true)
        .open(&file)
        .expect("there");
    corrupted_file
        .write_all_at(&[content[19 << 20] ^ 1], 19 << 20)
        .expect("written");
    for method in ["get", "outline"] {
        let error = if method == "get" {
            blobs.get(blob).await.map(|_| ())
        } else {
            blobs.outline(blob).await.map(|_| ())
        };
        let error = error.expect_err("damaged");
        assert!(
            matches!(error, BlobError::Damaged { .. }),
            "{method}: {error}"
        );
        assert_eq!(
            (
                blobs.has(blob).await,
                bucket.object_count(QUARANTINE_FOLDER)
            ),
            (Ok(false), 1),
            "{method}"
        );
        assert!(
            file.exists(),
            "another coordinator may have written there since"
        );
        std::fs::remove_dir_all(bucket.objects_path().join(QUARANTINE_FOLDER)).expect("evidence");
        blobs.put(content.clone()).await.expect("repairs");
        assert!(*blobs.get(blob).await.expect("repaired") == content);
        let truncated_file = std::fs::OpenOptions::new()
            .write(true)
            .open(&file)
            .expect("there");
        truncated_file.set_len(100).expect("cut");
    }
}

/// With two coordinators on one bucket, neither deletes a blob that the other has just written,
/// even if the blob was listed as old.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
#[ignore = "slow"]
async fn blob_just_written_by_another_coordinator_is_never_collected() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    let first = bucket.open().await;
    let second = bucket.open().await;
    first.take_over(1).await.expect("takes over");
    let contents: Vec<Vec<u8>> = (0..200).map(|i| test_bytes(2000, i)).collect();
    for content in &contents {
        first.put(content.clone()).await.expect("put");
    }
    // Only its age protects a blob written by another coordinator from the holder, which is the
    // coordinator that took over last and the only one that may delete.
    let other = second.put(test_bytes(3000, 7)).await.expect("put");
    let stats = first
        .collect(|_| false, Duration::from_secs(3600))
        .await
        .expect("collects");
    assert_eq!(
        (stats.removed, stats.young),
        (0, 201),
        "all are young: {stats:?}"
    );
    assert!(second.has(other).await.expect("answers"));
    // The blobs become old garbage. The second coordinator takes over, rewrites half of them and
    // references them, while the first has not yet noticed that it lost leadership.
    tokio::time::sleep(Duration::from_millis(2100)).await;
    let grace = Duration::from_secs(1);
    let first_again = Blobs::open(&bucket.settings(), 0).await.expect("opens");
    first_again.take_over(2).await.expect("takes over");
    let collection_task = tokio::spawn(async move { first_again.collect(|_| false, grace).await });
    while bucket.blob_count() == 201 {
        assert!(!collection_task.is_finished(), "nothing was old");
        tokio::time::sleep(Duration::from_millis(1)).await;
    }
    second.take_over(3).await.expect("takes over");
    let mut put_tasks = tokio::task::JoinSet::new();
    for content in contents.into_iter().step_by(2) {
        let second = second.clone();
        put_tasks.spawn(async move { (second.put(content.clone()).await.expect("put"), content) });
    }
    let rewritten_blobs = put_tasks.join_all().await;
    let stats = collection_task.await.expect("no panic").expect("collects");
    assert!(stats.removed > 0, "{stats:?}");
    for (blob, content) in &rewritten_blobs {
        assert!(
            *second.get(*blob).await.expect("put and collected") == *content,
            "{stats:?}"
        );
    }
    // A coordinator that is not the holder deletes nothing.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(
        first
            .collect(|_| false, Duration::ZERO)
            .await
            .expect("succeeds without deleting"),
        CollectionStats::default()
    );
    let final_stats = second
        .collect(
            |blob| rewritten_blobs.iter().any(|(b, _)| b == blob),
            Duration::ZERO,
        )
        .await
        .expect("collects");
    assert_eq!(final_stats.live, 100, "{final_stats:?}");
    for (blob, _) in &rewritten_blobs {
        assert!(second.get(*blob).await.is_ok());
    }
}

/// A former leader may learn late that it was replaced. Its attempts to take over must have no
/// effect.
#[tokio::test(flavor = "multi_thread")]
async fn former_leader_cannot_become_the_holder_again() {
    let Some(bucket) = TestBucket::start().await else {
        return;
    };
    let former_leader = bucket.open().await;
    let new_leader = bucket.open().await;
    former_leader
        .take_over(4)
        .await
        .expect("there is no holder yet");
    former_leader
        .take_over(4)
        .await
        .expect("already the holder");
    new_leader.take_over(6).await.expect("leads");
    for term in [4, 5, 6] {
        let error = former_leader
            .take_over(term)
            .await
            .expect_err("no longer the leader");
        assert!(
            error.is_setting() && error.to_string().contains("term 6"),
            "{error}"
        );
    }
    let garbage = new_leader.put(test_bytes(1000, 1)).await.expect("put");
    tokio::time::sleep(Duration::from_millis(1100)).await;
    assert_eq!(
        former_leader.collect(|_| false, Duration::ZERO).await,
        Ok(CollectionStats::default())
    );
    assert_eq!(new_leader.has(garbage).await, Ok(true));
    assert_eq!(
        new_leader
            .collect(|_| false, Duration::ZERO)
            .await
            .expect("collects")
            .removed,
        1
    );
    former_leader.take_over(7).await.expect("leads again");
    assert_eq!(
        (
            former_leader.takeover_term(),
            new_leader
                .collect(|_| false, Duration::ZERO)
                .await
                .map(|stats| stats.removed)
        ),
        (Some(7), Ok(0))
    );
}
