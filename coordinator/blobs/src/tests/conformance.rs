//! Conformance tests that every blob store must pass, whatever its backend.

use super::*;

/// Checks that blobs of all sizes can be read back whole and in ranges, also through a second store
/// instance, and that absent blobs are reported as missing.
pub(super) async fn check_round_trips(first: &Blobs, second: Option<&Blobs>) {
    let contents: Vec<Vec<u8>> = [0, 1, 1 << 20, (9 << 20) + 3, (40 << 20) + 1]
        .iter()
        .map(|n| test_bytes(*n, 7))
        .collect();
    for content in &contents {
        for _ in 0..2 {
            assert_eq!(
                first.put(content.clone()).await.expect("put"),
                BlobRef::of(content)
            );
        }
    }
    for blobs in [Some(first), second].into_iter().flatten() {
        for content in &contents {
            let blob = BlobRef::of(content);
            assert!(
                blobs.has(blob).await.expect("answers")
                    && *blobs.get(blob).await.expect("there") == *content
            );
            if blob.length == 0 {
                continue;
            }
            let middle = blob.length / 3..blob.length / 2;
            let expected_bytes = &content[middle.start as usize..middle.end as usize];
            assert!(blobs.get_range(blob, middle).await.expect("there") == expected_bytes);
            assert_eq!(
                *blobs.outline(blob).await.expect("right"),
                Outline::of(content)
            );
            assert!(matches!(
                blobs.get_range(blob, 0..blob.length + 1).await,
                Err(BlobError::Missing { .. })
            ));
            let source = blobs.source(blob).await.expect("there");
            assert!(
                source.chunk(0).await.expect("right")
                    == content[..content.len().min(CHUNK_BYTES as usize)]
            );
        }
        let absent = BlobRef::of(b"absent");
        assert!(matches!(
            blobs.get(absent).await,
            Err(BlobError::Missing { .. })
        ));
        assert!(matches!(
            blobs.get_range(absent, 0..3).await,
            Err(BlobError::Missing { .. })
        ));
        assert!(matches!(
            blobs.outline(absent).await,
            Err(BlobError::Missing { .. })
        ));
        assert!(!blobs.has(absent).await.expect("answers"));
    }
    // Concurrent writes of the same blob all succeed.
    let content = test_bytes(100_000, 9);
    let mut put_tasks = tokio::task::JoinSet::new();
    for _ in 0..8 {
        let blobs = first.clone();
        let content = content.clone();
        put_tasks.spawn(async move { blobs.put(content).await });
    }
    for put in put_tasks.join_all().await {
        assert_eq!(put, Ok(BlobRef::of(&content)));
    }
}

/// Checks that a file is stored only if it matches the expected blob.
pub(super) async fn check_put_file(blobs: &Blobs) {
    let folder = tempfile::tempdir().expect("folder");
    for length in [10, (17 << 20) + 1, 70 << 20] {
        let file = folder.path().join("file");
        let content = test_bytes(length, 9);
        std::fs::write(&file, &content).expect("written");
        let blob = BlobRef::of(&content);
        let other = BlobRef {
            digest: [1; 32],
            length: content.len() as u64,
        };
        assert!(matches!(
            blobs.put_file(other, &file).await,
            Err(BlobError::File { .. })
        ));
        let longer = BlobRef {
            length: blob.length + 1,
            ..blob
        };
        assert!(matches!(
            blobs.put_file(longer, &file).await,
            Err(BlobError::File { .. })
        ));
        assert!(
            !blobs.has(blob).await.expect("answers") && !blobs.has(other).await.expect("answers")
        );
        blobs.put_file(blob, &file).await.expect("put");
        assert!(*blobs.get(blob).await.expect("there") == content);
    }
}

/// Checks that garbage collection retains live and young blobs and removes the rest. Ends by
/// letting another process take over.
pub(super) async fn check_collection<F: Future<Output = Result<(), BlobError>>>(
    blobs: &Blobs,
    hand_over: impl Fn() -> F,
) {
    let all_live_stats = blobs
        .collect(|_| true, Duration::ZERO)
        .await
        .expect("collects");
    // `torn` counts the incomplete writes that a collection cleaned up.
    assert_eq!(
        (all_live_stats.removed, all_live_stats.torn),
        (0, 0),
        "{all_live_stats:?}"
    );
    let live = blobs.put(test_bytes(1000, 1)).await.expect("put");
    let unreferenced = blobs.put(test_bytes(1000, 2)).await.expect("put");
    let long_grace_stats = blobs
        .collect(|blob| *blob == live, Duration::from_secs(3600))
        .await
        .expect("collects");
    assert_eq!(
        (long_grace_stats.live, long_grace_stats.removed),
        (1, 0),
        "{long_grace_stats:?}"
    );
    assert!(blobs.has(unreferenced).await.expect("answers"));
    // A bucket reports ages in whole seconds.
    tokio::time::sleep(Duration::from_millis(1100)).await;
    let short_grace_stats = blobs
        .collect(|blob| *blob == live, Duration::from_millis(1))
        .await
        .expect("collects");
    assert!(
        short_grace_stats.live == 1 && short_grace_stats.removed >= 1,
        "{short_grace_stats:?}"
    );
    assert!(
        blobs.has(live).await.expect("answers") && !blobs.has(unreferenced).await.expect("answers")
    );
    hand_over().await.expect("another takes over");
}
