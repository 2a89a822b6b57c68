//! Tests model downloads against a mock Hugging Face hub that can succeed, drop connections, send
//! wrong metadata and refuse requests. All traffic stays on loopback.

use crate::mock_hub;
use mock_hub::{COMMIT, Server, sha256};
use obelysk_model::fetch::remote::{Origin, PinnedCheckpoint, RemoteError, digest_file};
use obelysk_model::fetch::{FetchError, Hub, Progress, Record, Source, fetch};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};
use tempfile::TempDir;

const INDEX: &str = r#"{"weight_map": {"a": "model-1.safetensors", "b": "model-2.safetensors"}}"#;
/// Minimal config: all sizes take the defaults of transformers.
const CONFIG: &str = r#"{"model_type": "llama"}"#;
const TOKENIZER: &str =
    r#"{"version": "1.0", "model": {"type": "WordLevel", "vocab": {"?": 0}, "unk_token": "?"}}"#;

/// Returns test data in which a shifted or repeated range is detectable.
fn weights(seed: u8, size: usize) -> Vec<u8> {
    (0..size).map(|i| (i * i / 251) as u8 ^ seed).collect()
}

fn files() -> Vec<(&'static str, Vec<u8>)> {
    vec![
        ("README.md", b"not kept".to_vec()),
        ("config.json", CONFIG.into()),
        ("consolidated.safetensors", weights(9, 10)),
        ("model-1.safetensors", weights(1, 300_000)),
        ("model-2.safetensors", weights(2, 200_000)),
        ("model.safetensors.index.json", INDEX.into()),
        ("tokenizer.json", TOKENIZER.into()),
    ]
}

#[test]
fn a_repository_is_public_if_the_hub_shows_it_without_a_token_or_a_gate() {
    let server = Server::start(&files());
    let is_public =
        || Hub::new(&server.endpoint(), Some("secret".into()), None).is_public("a/b", None);
    for (flags, expected) in [
        (r#""private": false, "gated": false"#, true),
        (r#""private": true"#, false),
        (r#""gated": "manual""#, false),
    ] {
        server.set(|hub| hub.list_override = Some(format!(r#"{{"sha": "{COMMIT}", {flags}}}"#)));
        assert_eq!(is_public(), expected, "{flags}");
    }
    server.set(|hub| {
        hub.list_override = None;
        hub.refusal = Some(("/api/", 401, "RepoNotFound"));
    });
    assert!(!is_public());
    server.set(|hub| assert!(hub.log.iter().all(|(.., token)| token.is_none())));
}

struct Fixture {
    folder: TempDir,
    server: Server,
}

impl Fixture {
    fn new() -> Self {
        Self {
            folder: tempfile::tempdir().unwrap(),
            server: Server::start(&files()),
        }
    }

    fn dest(&self) -> PathBuf {
        self.folder.path().join("models/m")
    }

    fn hub(&self) -> Hub {
        Hub::new(&self.server.endpoint(), None, None).with_pause(Duration::ZERO)
    }

    fn fetch(&self, hub: &Hub) -> Result<Record, FetchError> {
        fetch(
            &Source::parse("hf:org/m").unwrap(),
            &self.dest(),
            hub,
            &mut |_| (),
        )
    }

    /// Returns the names of the entries in the destination's parent folder.
    fn parent_entries(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.dest().parent().unwrap())
            .into_iter()
            .flatten()
            .flatten();
        entries
            .filter_map(|e| e.file_name().into_string().ok())
            .collect()
    }

    #[track_caller]
    fn assert_complete(&self, record: &Record) {
        let expected_files = [
            "config.json",
            "model-1.safetensors",
            "model-2.safetensors",
            "model.safetensors.index.json",
            "tokenizer.json",
        ];
        assert_eq!(
            record
                .files
                .iter()
                .map(|f| f.name.as_str())
                .collect::<Vec<_>>(),
            expected_files
        );
        for (name, bytes) in files()
            .iter()
            .filter(|(name, _)| expected_files.contains(name))
        {
            assert!(
                std::fs::read(self.dest().join(name)).unwrap() == *bytes,
                "{name}"
            );
            let entry = record.files.iter().find(|f| f.name == *name).unwrap();
            assert_eq!(
                (entry.size, &entry.sha256),
                (bytes.len() as u64, &sha256(bytes))
            );
        }
        assert_eq!(
            std::fs::read_dir(self.dest()).unwrap().count(),
            expected_files.len() + 1
        );
        assert_eq!(
            (record.source.as_str(), record.revision.as_deref()),
            ("hf:org/m", Some(COMMIT))
        );
        assert_eq!(Record::read(&self.dest()).unwrap().as_ref(), Some(record));
        assert_eq!(
            self.parent_entries(),
            ["m"],
            "no temporary files may remain next to the destination"
        );
    }
}

#[test]
fn a_repository_is_fetched_completely() {
    let fixture = Fixture::new();
    let mut progress = Vec::new();
    let fetch = |source: &str, report: &mut dyn FnMut(Progress<'_>)| {
        fetch(
            &Source::parse(source).unwrap(),
            &fixture.dest(),
            &fixture.hub(),
            report,
        )
    };
    fixture.assert_complete(&fetch("hf:org/m", &mut |p| progress.push((p.done, p.total))).unwrap());
    let total = (CONFIG.len() + 500_000 + INDEX.len() + TOKENIZER.len()) as u64;
    assert_eq!(progress.last(), Some(&(total, total)));
    assert!(
        progress.is_sorted() && progress.iter().all(|s| s.1 == total),
        "{progress:?}"
    );
    assert!(matches!(
        fixture.fetch(&fixture.hub()),
        Err(FetchError::Exists(_))
    ));
    std::fs::remove_dir_all(fixture.dest()).unwrap();
    fixture.server.set(|behaviour| behaviour.log.clear());
    let record = fetch("hf:org/m@v1", &mut |_| ()).unwrap();
    assert_eq!(
        (record.source.as_str(), record.revision.as_deref()),
        ("hf:org/m@v1", Some(COMMIT))
    );
    let requests = fixture.server.behaviour.lock().unwrap().log.clone();
    assert!(
        requests[0].0.starts_with("/api/models/org/m/revision/v1?"),
        "{}",
        requests[0].0
    );
    assert!(
        requests[1..]
            .iter()
            .all(|(path, ..)| path.starts_with(&format!("/org/m/resolve/{COMMIT}/"))),
        "{requests:?}"
    );
}

#[test]
fn a_dropped_connection_resumes_at_the_same_offset() {
    let fixture = Fixture::new();
    fixture
        .server
        .set(|behaviour| behaviour.truncate_after = Some(120_000));
    let record = fixture.fetch(&fixture.hub()).unwrap();
    fixture.assert_complete(&record);
    let ranges: Vec<_> = fixture
        .server
        .take_file_requests()
        .into_iter()
        .filter(|(name, _)| name == "model-1.safetensors")
        .map(|r| r.1)
        .collect();
    assert_eq!(
        ranges,
        [
            Some("bytes=0-299999".into()),
            Some("bytes=120000-299999".into()),
            Some("bytes=240000-299999".into())
        ]
    );
}

#[test]
fn an_interrupted_fetch_resumes_on_the_next_run() {
    let fixture = Fixture::new();
    // Every file response is cut off before its first byte.
    fixture
        .server
        .set(|behaviour| behaviour.truncate_after = Some(0));
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    assert!(
        matches!(error, FetchError::Interrupted { done: 0, .. }),
        "{error}"
    );
    fixture
        .server
        .set(|behaviour| behaviour.truncate_after = None);
    fixture
        .server
        .set(|behaviour| behaviour.refusal = Some(("model-2", 503, "")));
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    assert!(
        matches!(&error, FetchError::Interrupted { file, done: 0, .. } if file == "model-2.safetensors"),
        "{error}"
    );
    assert!(!fixture.dest().exists() && fixture.parent_entries() == [".fetch-m"]);
    let partial_file = fixture
        .folder
        .path()
        .join("models/.fetch-m/parts/model-2.safetensors");
    std::fs::write(&partial_file, &weights(2, 200_000)[..50_000]).unwrap();
    fixture.server.take_file_requests();
    fixture.server.set(|behaviour| behaviour.refusal = None);
    let record = fixture.fetch(&fixture.hub()).unwrap();
    fixture.assert_complete(&record);
    let expected = [(
        "model-2.safetensors".to_owned(),
        Some("bytes=50000-199999".to_owned()),
    )];
    assert_eq!(
        fixture.server.take_file_requests(),
        expected,
        "complete files must not be requested again"
    );
}

#[test]
fn downloads_restart_if_the_server_ignores_ranges() {
    let fixture = Fixture::new();
    fixture.server.set(|behaviour| {
        (behaviour.truncate_after, behaviour.ignores_ranges) = (Some(120_000), true)
    });
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    assert!(matches!(error, FetchError::Interrupted { .. }), "{error}");
    fixture
        .server
        .set(|behaviour| behaviour.truncate_after = None);
    fixture.assert_complete(&fixture.fetch(&fixture.hub()).unwrap());
}

/// Returns the `Range` header of each request for `file`, or "none".
fn ranges_of(requests: &[(String, Option<String>)], file: &str) -> Vec<String> {
    requests
        .iter()
        .filter(|(name, _)| name == file)
        .map(|(_, range)| range.as_deref().unwrap_or("none").to_owned())
        .collect()
}

#[test]
fn large_files_are_downloaded_and_resumed_in_bounded_ranges() {
    let fixture = Fixture::new();
    let hub = fixture.hub().with_max_range_bytes(100_000);
    fixture.server.set(|behaviour| {
        behaviour.needs_bounded_ranges = true;
        behaviour.refusal = Some(("model-2", 503, ""));
    });
    fixture.fetch(&hub).unwrap_err();
    let requests = fixture.server.take_file_requests();
    assert_eq!(ranges_of(&requests, "config.json"), ["none"]);
    assert_eq!(
        ranges_of(&requests, "model-1.safetensors"),
        [
            "bytes=0-99999",
            "bytes=100000-199999",
            "bytes=200000-299999"
        ]
    );
    let partial_file = fixture
        .folder
        .path()
        .join("models/.fetch-m/parts/model-2.safetensors");
    std::fs::write(partial_file, &weights(2, 200_000)[..50_000]).unwrap();
    fixture.server.set(|behaviour| behaviour.refusal = None);
    fixture.assert_complete(&fixture.fetch(&hub).unwrap());
    assert_eq!(
        ranges_of(&fixture.server.take_file_requests(), "model-2.safetensors"),
        ["bytes=50000-149999", "bytes=150000-199999"]
    );
}

#[test]
fn a_server_that_ignores_ranges_sends_a_large_file_once() {
    let fixture = Fixture::new();
    fixture
        .server
        .set(|behaviour| behaviour.ignores_ranges = true);
    let hub = fixture.hub().with_max_range_bytes(100_000);
    fixture.assert_complete(&fixture.fetch(&hub).unwrap());
    assert_eq!(
        ranges_of(&fixture.server.take_file_requests(), "model-1.safetensors"),
        ["bytes=0-99999"]
    );
}

/// Starts a server with a public checkpoint whose one weights file has 1,000 bytes.
fn checkpoint_server() -> Server {
    let header = r#"{"a":{"dtype":"U8","shape":[892],"data_offsets":[0,892]}}"#;
    let mut file = 100u64.to_le_bytes().to_vec();
    file.extend(format!("{header:<100}").into_bytes());
    file.extend(weights(3, 892));
    Server::start(&[
        ("config.json", CONFIG.into()),
        ("model.safetensors", file),
        ("tokenizer.json", TOKENIZER.into()),
    ])
}

/// Pins the checkpoint as registration by the cluster does, for a user who has a token.
fn pin_with_token(server: &Server, share_token: bool) -> Result<PinnedCheckpoint, RemoteError> {
    let hub =
        Hub::new(&server.endpoint(), Some("hf_secret".into()), None).with_pause(Duration::ZERO);
    let folder = tempfile::tempdir().unwrap();
    Origin::hub(hub, "org/m", None, share_token).pin(folder.path())
}

/// Returns for each logged request whether it had a token.
fn tokens_sent(server: &Server) -> Vec<bool> {
    let behaviour = server.behaviour.lock().unwrap();
    behaviour
        .log
        .iter()
        .map(|(.., token)| token.is_some())
        .collect()
}

#[test]
fn nodes_read_public_weights_through_signed_links_in_bounded_ranges() {
    for share_token in [false, true] {
        let server = checkpoint_server();
        let storage = checkpoint_server();
        server.set(|behaviour| behaviour.storage = Some(storage.address));
        storage.set(|behaviour| behaviour.needs_bounded_ranges = true);
        let pinned = pin_with_token(&server, share_token).unwrap();
        assert!(pinned.shares_signed_links() && !pinned.shares_token());
        let links = pinned.links().unwrap();
        assert!(!serde_json::to_string(&links).unwrap().contains("hf_secret"));
        assert!(!tokens_sent(&server).contains(&false));
        assert!(!tokens_sent(&storage).contains(&true));
        server.take_file_requests();
        storage.take_file_requests();

        let node = Hub::new(&server.endpoint(), None, None).with_max_range_bytes(400);
        digest_file(&node, &pinned.files()[0], &links).unwrap();
        assert!(server.take_file_requests().is_empty());
        assert_eq!(
            ranges_of(&storage.take_file_requests(), "model.safetensors"),
            ["bytes=0-399", "bytes=400-799", "bytes=800-999"]
        );
    }
}

#[test]
fn without_signed_links_only_a_shared_token_avoids_the_anonymous_quota() {
    let server = checkpoint_server();
    let anonymous = pin_with_token(&server, false).unwrap();
    assert!(!anonymous.shares_signed_links() && !anonymous.shares_token());
    let links = anonymous.links().unwrap();
    assert!(!serde_json::to_string(&links).unwrap().contains("hf_secret"));

    server.set(|behaviour| behaviour.anonymous_quota_spent = true);
    let node = Hub::new(&server.endpoint(), None, None).with_pause(Duration::ZERO);
    for error in [
        pin_with_token(&server, false).err(),
        digest_file(&node, &anonymous.files()[0], &links).err(),
    ] {
        let text = error.unwrap().to_string();
        assert!(
            text.contains("429") && text.contains("--share-hub-token"),
            "{text}"
        );
        assert!(!text.contains("HF_TOKEN"), "{text}");
    }

    server.take_file_requests();
    let shared = pin_with_token(&server, true).unwrap();
    assert!(shared.shares_token());
    digest_file(&node, &shared.files()[0], &shared.links().unwrap()).unwrap();
    assert!(!tokens_sent(&server).contains(&false));
}

#[test]
fn a_checksum_mismatch_is_rejected() {
    let fixture = Fixture::new();
    let wrong_digest = "ab".repeat(32);
    fixture.server.set(|behaviour| {
        drop(
            behaviour
                .digest_overrides
                .insert("model-2.safetensors".into(), wrong_digest.clone()),
        )
    });
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    let FetchError::Checksum {
        file,
        expected,
        found,
    } = &error
    else {
        panic!("{error}")
    };
    assert_eq!(
        (file.as_str(), expected, found),
        (
            "model-2.safetensors",
            &wrong_digest,
            &sha256(&weights(2, 200_000))
        )
    );
    assert!(!fixture.dest().exists());
    // A partial file that was modified externally is also discarded, and the next run succeeds.
    fixture
        .server
        .set(|behaviour| behaviour.digest_overrides.clear());
    let partial_file = fixture
        .folder
        .path()
        .join("models/.fetch-m/parts/model-2.safetensors");
    assert!(!partial_file.exists());
    std::fs::write(&partial_file, vec![0; 100]).unwrap();
    assert!(matches!(
        fixture.fetch(&fixture.hub()),
        Err(FetchError::Checksum { .. })
    ));
    fixture.assert_complete(&fixture.fetch(&fixture.hub()).unwrap());
}

#[test]
fn gated_model_errors_explain_how_to_get_access() {
    let fixture = Fixture::new();
    fixture
        .server
        .set(|behaviour| behaviour.refusal = Some(("/resolve/", 401, "GatedRepo")));
    let text = fixture.fetch(&fixture.hub()).unwrap_err().to_string();
    let page = format!("{}/org/m", fixture.server.endpoint());
    for part in [
        "org/m",
        "401",
        page.as_str(),
        "licence",
        "HF_TOKEN",
        "no access token is set",
    ] {
        assert!(text.contains(part), "{part}: {text}");
    }
    assert!(
        fixture.parent_entries().is_empty(),
        "{:?}",
        fixture.parent_entries()
    );
    fixture
        .server
        .set(|behaviour| behaviour.refusal = Some(("/resolve/", 403, "GatedRepo")));
    let hub = Hub::new(&fixture.server.endpoint(), Some("hf_secret".into()), None)
        .with_pause(Duration::ZERO);
    let error = fixture.fetch(&hub).unwrap_err();
    assert!(error.to_string().contains("has no access"), "{error}");
    assert!(!format!("{error} {error:?} {hub:?}").contains("hf_secret"));
    let requests = fixture.server.behaviour.lock().unwrap().log.clone();
    assert_eq!(
        requests.last().unwrap().2.as_deref(),
        Some("Bearer hf_secret")
    );
    for (status, code) in [(401, "RepoNotFound"), (404, "RepoNotFound")] {
        fixture
            .server
            .set(|behaviour| behaviour.refusal = Some(("/api/", status, code)));
        assert!(matches!(
            fixture.fetch(&fixture.hub()),
            Err(FetchError::Unknown { .. })
        ));
    }
}

#[test]
fn errors_use_the_hubs_error_message() {
    let fixture = Fixture::new();
    let hub = Hub::new(&fixture.server.endpoint(), Some("hf_secret".into()), None)
        .with_pause(Duration::ZERO);
    for (status, hub_message, expected_words) in [
        // An invalid token fails even for public models.
        (
            401,
            "Invalid credentials in Authorization header",
            "HF_TOKEN invalid expired /settings/tokens",
        ),
        (
            403,
            "Access to this resource is disabled.",
            "org/m taken down",
        ),
        (
            403,
            "Please enable access to public gated repositories in your fine-grained token settings",
            "org/m fine-grained HF_TOKEN",
        ),
    ] {
        fixture.server.set(|behaviour| {
            (behaviour.refusal, behaviour.refusal_header) = (
                Some(("/api/", status, "")),
                Some(("x-error-message", hub_message.to_owned())),
            )
        });
        let text = fixture.fetch(&hub).unwrap_err().to_string();
        assert!(
            expected_words.split(' ').all(|word| text.contains(word)) && !text.contains("licence"),
            "{text}"
        );
        assert!(!text.contains("hf_secret"), "{text}");
    }
}

#[test]
fn overloaded_or_rate_limited_requests_are_retried() {
    let fixture = Fixture::new();
    fixture.server.set(|behaviour| {
        (behaviour.refusal, behaviour.refusal_count) = (Some(("/api/", 503, "")), 4)
    });
    fixture.assert_complete(&fixture.fetch(&fixture.hub()).unwrap());
    std::fs::remove_dir_all(fixture.dest()).unwrap();
    fixture.server.set(|behaviour| {
        behaviour.refusal = Some(("/api/", 429, ""));
        behaviour.refusal_count = 1;
        // In this header, `r` is the number of remaining requests and `t` the seconds until the
        // limit resets.
        behaviour.refusal_header = Some(("ratelimit", r#""api";r=0;t=0"#.to_owned()));
    });
    let started = Instant::now();
    let (notices, waits) = std::sync::mpsc::channel();
    fixture.assert_complete(
        &fixture
            .fetch(&fixture.hub().with_wait_notices(notices))
            .unwrap(),
    );
    assert!(started.elapsed() >= Duration::from_secs(1));
    assert_eq!(waits.try_recv(), Ok(Duration::from_secs(1)));
    std::fs::remove_dir_all(fixture.dest()).unwrap();
    // If the required wait is longer than one of the hub's windows, the fetch fails with a message.
    fixture.server.set(|behaviour| {
        behaviour.refusal = Some(("/api/", 429, ""));
        behaviour.refusal_count = usize::MAX;
        behaviour.refusal_header = Some(("ratelimit", r#""api";r=0;t=900"#.to_owned()));
    });
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    let text = error.to_string();
    assert!(
        matches!(error, FetchError::Interrupted { .. })
            && text.contains("wait 901 s")
            && text.contains("HF_TOKEN"),
        "{text}"
    );
}

#[test]
fn an_adapter_is_fetched_whole_but_not_read_by_ranges() {
    let with_settings = |settings: &str| Fixture {
        server: Server::start(&[
            ("adapter_config.json", settings.into()),
            ("adapter_model.safetensors", weights(1, 100)),
            ("optimizer.pt", weights(2, 100)),
            ("tokenizer.json", TOKENIZER.into()),
        ]),
        folder: tempfile::tempdir().unwrap(),
    };
    let fixture = with_settings(r#"{"peft_type": "LORA"}"#);
    let files = fixture.fetch(&fixture.hub()).unwrap().files;
    let names: Vec<&str> = files.iter().map(|file| file.name.as_str()).collect();
    assert_eq!(
        names,
        [
            "adapter_config.json",
            "adapter_model.safetensors",
            "tokenizer.json"
        ]
    );
    let pinned = Origin::hub(fixture.hub(), "org/m", None, false).pin(fixture.folder.path());
    let message = pinned.err().unwrap().to_string();
    assert!(message.contains("without --coordinator"), "{message}");

    let fixture = with_settings(r#"{"peft_type": "LORA", "use_dora": true}"#);
    let message = fixture.fetch(&fixture.hub()).unwrap_err().to_string();
    assert!(message.contains("use_dora"), "{message}");
    let requests = fixture.server.take_file_requests();
    assert!(
        requests
            .iter()
            .all(|(name, _)| !name.ends_with(".safetensors"))
    );
}

#[test]
fn weights_of_unusable_models_are_not_downloaded() {
    let web_page = "<!DOCTYPE html><title>Sign in</title>";
    let quantised = r#"{"model_type": "llama", "quantization_config": {"quant_method": "hqq"}}"#;
    for (name, text, expected_words) in [
        (
            "config.json",
            r#"{"architectures": ["MambaForCausalLM"]}"#,
            "MambaForCausalLM LlamaForCausalLM",
        ),
        ("config.json", quantised, "config.json quantised hqq bf16"),
        (
            "config.json",
            r#"{"model_type": "llama", "rope_scaling": {"type": "mrope"}}"#,
            "config.json rope_scaling.rope_type mrope linear",
        ),
        ("config.json", web_page, "config.json web page proxy"),
        ("tokenizer.json", web_page, "tokenizer.json web page proxy"),
        (
            "tokenizer.json",
            r#"{"version": "3.0", "model": {}}"#,
            "tokenizer version 3.0 2.0",
        ),
    ] {
        let fixture = Fixture::new();
        fixture
            .server
            .set(|behaviour| _ = behaviour.files.insert(name.to_owned(), text.into()));
        let error = fixture.fetch(&fixture.hub()).unwrap_err();
        let message = error.to_string();
        assert!(
            expected_words.split(' ').all(|word| message.contains(word))
                && message.contains("hf:org/m"),
            "{message}"
        );
        assert!(
            !fixture
                .server
                .take_file_requests()
                .iter()
                .any(|(name, _)| name.ends_with(".safetensors")),
            "{message}"
        );
        assert!(
            fixture.parent_entries().is_empty(),
            "{:?}",
            fixture.parent_entries()
        );
    }
    // The hub returns a web page instead of the file list.
    let fixture = Fixture::new();
    fixture
        .server
        .set(|behaviour| behaviour.list_override = Some(web_page.to_owned()));
    let message = fixture.fetch(&fixture.hub()).unwrap_err().to_string();
    assert!(
        message.contains("web page") && message.contains("proxy"),
        "{message}"
    );
}

#[test]
fn sizes_come_from_the_tree_listing_if_the_file_list_has_none() {
    let fixture = Fixture::new();
    fixture.server.set(|behaviour| behaviour.names_only = true);
    let mut totals = Vec::new();
    let source = Source::parse("hf:org/m").unwrap();
    fixture.assert_complete(
        &fetch(&source, &fixture.dest(), &fixture.hub(), &mut |p| {
            totals.push(p.total)
        })
        .unwrap(),
    );
    assert!(totals.iter().all(|&total| total > 500_000), "{totals:?}");
    // Without the tree listing, sizes and digests come from the download responses.
    std::fs::remove_dir_all(fixture.dest()).unwrap();
    fixture.server.set(|behaviour| {
        (behaviour.refusal, behaviour.refusal_count) = (Some(("/tree/", 404, "")), usize::MAX)
    });
    fixture.assert_complete(&fixture.fetch(&fixture.hub()).unwrap());
}

#[test]
fn missing_shards_and_missing_safetensors_are_reported() {
    let fixture = Fixture::new();
    fixture
        .server
        .set(|behaviour| drop(behaviour.files.remove("model-2.safetensors")));
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    assert!(
        matches!(&error, FetchError::MissingShard { shard, .. } if shard == "model-2.safetensors"),
        "{error}"
    );
    assert_eq!(
        fixture.server.take_file_requests().len(),
        1,
        "only the index may be requested"
    );
    fixture.server.set(|behaviour| {
        behaviour
            .files
            .retain(|name, _| !name.contains("safetensors"))
    });
    assert!(matches!(
        fixture.fetch(&fixture.hub()),
        Err(FetchError::NoModel(_))
    ));
}

#[test]
fn a_download_that_exceeds_free_disk_space_is_not_started() {
    let fixture = Fixture::new();
    fixture.server.set(|behaviour| {
        _ = behaviour
            .size_overrides
            .insert("model-2.safetensors".into(), 1 << 60)
    });
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    assert!(
        matches!(&error, FetchError::DiskFull { needed, free, .. } if *needed > 1 << 60 && *free < 1 << 60),
        "{error}"
    );
    assert!(error.to_string().contains("run this again"), "{error}");
    assert_eq!(
        fixture.server.take_file_requests().len(),
        1,
        "only the index may be requested"
    );
    // A wrong size in the file list is detected too.
    fixture.server.set(|behaviour| {
        _ = behaviour
            .size_overrides
            .insert("model-2.safetensors".into(), 200_001)
    });
    let error = fixture.fetch(&fixture.hub()).unwrap_err();
    assert!(
        matches!(&error, FetchError::Hub { .. }) && error.to_string().contains("200000 bytes"),
        "{error}"
    );
}

#[test]
fn the_access_token_is_not_forwarded_on_redirects() {
    let fixture = Fixture::new();
    let storage = Server::start(&files());
    fixture
        .server
        .set(|behaviour| behaviour.storage = Some(storage.address));
    // If the file list has no digest, the redirect provides it.
    let hub = Hub::new(&fixture.server.endpoint(), Some("hf_secret".into()), None)
        .with_pause(Duration::ZERO);
    fixture.assert_complete(&fixture.fetch(&hub).unwrap());
    let all_requests_use = |server: &Server, bearer: Option<&str>| {
        let requests = server.behaviour.lock().unwrap().log.clone();
        !requests.is_empty()
            && requests
                .iter()
                .all(|(_, _, token)| token.as_deref() == bearer)
    };
    assert!(
        all_requests_use(&fixture.server, Some("Bearer hf_secret"))
            && all_requests_use(&storage, None)
    );
}

/// Writes a cache in the layout that Hugging Face's own tools use.
fn write_hub_cache(base: &Path, names: &[&str]) -> PathBuf {
    let repository = base.join("hub/models--org--m");
    let blobs = repository.join("blobs");
    let snapshot = repository.join("snapshots").join(COMMIT);
    for folder in [&blobs, &snapshot, &repository.join("refs")] {
        std::fs::create_dir_all(folder).unwrap();
    }
    std::fs::write(repository.join("refs/main"), COMMIT).unwrap();
    for (name, bytes) in files().iter().filter(|(name, _)| names.contains(name)) {
        let digest = sha256(bytes);
        let blob = if name.ends_with(".safetensors") {
            digest
        } else {
            digest[..40].to_owned()
        };
        std::fs::write(blobs.join(&blob), bytes).unwrap();
        std::os::unix::fs::symlink(Path::new("../../blobs").join(&blob), snapshot.join(name))
            .unwrap();
    }
    base.join("hub")
}

#[test]
fn the_hugging_face_cache_is_used() {
    let fixture = Fixture::new();
    let cache = write_hub_cache(
        fixture.folder.path(),
        &["config.json", "model-1.safetensors", "model-2.safetensors"],
    );
    let hub =
        Hub::new(&fixture.server.endpoint(), None, Some(cache.clone())).with_pause(Duration::ZERO);
    // Damage one cached file, which must then be downloaded from the hub.
    let blob = cache
        .join("models--org--m/blobs")
        .join(sha256(&weights(2, 200_000)));
    let mut bytes = std::fs::read(&blob).unwrap();
    bytes[7] ^= 1;
    std::fs::write(&blob, &bytes).unwrap();
    fixture.assert_complete(&fixture.fetch(&hub).unwrap());
    let requested: Vec<_> = fixture
        .server
        .take_file_requests()
        .into_iter()
        .map(|(name, _)| name)
        .collect();
    assert_eq!(
        requested,
        [
            "model.safetensors.index.json",
            "tokenizer.json",
            "model-2.safetensors"
        ]
    );
    assert!(
        std::fs::read(&blob).unwrap() == bytes,
        "the cache must not be modified"
    );
}

#[test]
fn a_complete_cache_works_offline() {
    let fixture = Fixture::new();
    let names: Vec<&str> = files().iter().map(|f| f.0).collect();
    let cache = write_hub_cache(fixture.folder.path(), &names);
    let hub = Hub::new("http://127.0.0.1:1", None, Some(cache.clone())).with_pause(Duration::ZERO);
    fixture.assert_complete(&fixture.fetch(&hub).unwrap());
    std::fs::remove_dir_all(fixture.dest()).unwrap();
    // The fetch fails if a cached blob is damaged or a shard is missing.
    let blob = cache
        .join("models--org--m/blobs")
        .join(sha256(&weights(2, 200_000)));
    std::fs::write(&blob, weights(3, 200_000)).unwrap();
    assert!(matches!(
        fixture.fetch(&hub),
        Err(FetchError::Checksum { .. })
    ));
    std::fs::remove_file(&blob).unwrap();
    let error = fixture.fetch(&hub).unwrap_err();
    assert!(
        matches!(&error, FetchError::Network { .. }) && error.to_string().contains("127.0.0.1:1"),
        "{error}"
    );
}

#[test]
fn a_fetch_fails_while_another_holds_the_lock() {
    let fixture = Fixture::new();
    let staging = fixture.folder.path().join("models/.fetch-m");
    std::fs::create_dir_all(&staging).unwrap();
    let lock = std::fs::File::create(staging.join("lock")).unwrap();
    lock.lock().unwrap();
    assert!(matches!(
        fixture.fetch(&fixture.hub()),
        Err(FetchError::Busy(_))
    ));
    drop(lock);
    fixture.assert_complete(&fixture.fetch(&fixture.hub()).unwrap());
}
