//! Tests published models over real connections. Nodes fetch only the segments that they are
//! assigned work on, and the proof must always be byte-identical to the single-process proof.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock, Mutex};
use std::time::Duration;

use crate::fixture::SECURITY;
use crate::joining::coordinator_address;
use crate::loopback::{Outcome, TIMEOUT, admissions, config, prove_on, wait_for_nodes};
use crate::outlive::bucket_settings;
use obelysk_coordinator::{
    Blobs, Coordinator, CoordinatorConfig, CoordinatorState, Handle, ProofChecker,
};
use obelysk_model::fetch::space::RESERVE_BYTES;
use obelysk_model::toy::{Shape, model_with_shape};
use obelysk_net::engine::{Engine, WorkKind, WorkOutput, WorkRequest};
use obelysk_net::identity::{Credential, IdentityStore, NodeKey, Token, enrol, send_request};
use obelysk_net::models::{ModelFile, ModelManifest};
use obelysk_net::transport::{
    MemorySource, PartialBlobs, connect, connection_error, fetch_part, offer, read_message,
    write_message,
};
use obelysk_netem::{Faults, UdpRelay};
use obelysk_node::model_cache::ModelStorage;
use obelysk_node::{Leave, Node, NodeSettings, ProverEngine};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::{NodeBackend, NodeSuite};
use obelysk_shard::local;
use obelysk_shard::registration::{group_tree_path, register_groups};
use obelysk_test_support::bucket::BucketServer;
use obelysk_wire::{BlobRef, Message, ModelPublish, ModelsAfter, NodeHello};
use tempfile::TempDir;
use tokio::task::JoinHandle;

/// A cache or disk size that no test reaches.
const AMPLE_BYTES: u64 = 1 << 40;

/// A registered model of ten segments, a job specification, and the proof that a single process
/// produces for it.
struct Fixture {
    folder: ModelFolder,
    /// The list of the model's published files, with their digests.
    manifest: ModelManifest,
    spec: JobSpec,
    local_proof: Vec<u8>,
    _dir: TempDir,
}

/// The head has no weights, so it shares a group with the last layer.
const GROUP_SIZES: [usize; 9] = [1, 1, 1, 1, 1, 1, 1, 1, 2];

static FIXTURE: LazyLock<Fixture> = LazyLock::new(|| fixture(&GROUP_SIZES));

fn fixture(group_sizes: &[usize]) -> Fixture {
    let dir = tempfile::tempdir().expect("folder");
    // `tile_logs` and `row_log` are log2 of a tile's two sides and of a committed row's length.
    let shape = Shape {
        vocab: 10,
        positions: 8,
        heads: 8,
        head_dim: 16,
        ffn: 512,
        layers: 8,
        tile_logs: (4, 4),
        row_log: 12,
    };
    let model = model_with_shape(5, shape);
    model.save(dir.path(), None).expect("saved");
    let backend = NodeBackend::default();
    let groups = Groups::from_sizes(group_sizes.iter().copied()).expect("valid");
    let registered = register_groups::<NodeSuite, _>(
        &backend,
        &model,
        &groups,
        SECURITY,
        [7; 32],
        dir.path(),
        &|_| (),
    )
    .expect("registered");
    std::fs::write(dir.path().join("registered.obr"), registered.write()).expect("written");
    let folder = ModelFolder::open::<NodeSuite>(dir.path()).expect("opens");
    let (manifest, _) = ModelManifest::from_folder(&folder).expect("listed");
    let spec = JobSpec::new(folder.id, Mode::Forked as u8, vec![1, 2, 3], Vec::new());
    let loaded = folder.load::<NodeSuite, NodeBackend>().expect("loads");
    let local_proof = local::prove_with_mode(
        &backend,
        &loaded,
        &spec.input(),
        Mode::Forked,
        &|_, _, _| (),
    )
    .expect("proved")
    .0
    .write();
    Fixture {
        folder,
        manifest,
        spec,
        local_proof,
        _dir: dir,
    }
}

impl Fixture {
    /// Starts a coordinator and publishes the model to it.
    async fn start(&self) -> Handle {
        self.start_with(CoordinatorState::in_memory()).await
    }

    async fn start_with(&self, state: CoordinatorState) -> Handle {
        // The model is not registered with the checker, which loads it when the first job for it
        // arrives.
        let checker = ProofChecker::<NodeSuite, _>::new(NodeBackend::default(), []);
        let config = CoordinatorConfig {
            lease_ms: 20_000,
            wait_deadline_ms: 60_000,
            ..config()
        };
        let started = Coordinator::start_with(config, admissions(), Arc::new(checker), None, state);
        let handle = started.await.expect("starts");
        let admin = handle
            .admissions()
            .new_admin(handle.addresses().to_vec())
            .expect("created");
        let (_endpoint, connection) = connect(
            &coordinator_address(&handle),
            Some(&admin.client_identity()),
        )
        .await
        .expect("connects");
        send_request(
            &connection,
            &Message::ModelsAfter(ModelsAfter { model: [0; 32] }),
        )
        .await
        .expect("answers");
        let (_, files) = ModelManifest::from_folder(&self.folder).expect("listed");
        for file in &files {
            offer(&connection, 0, file).await.expect("accepted");
        }
        let manifest_bytes = self.manifest.encode();
        let manifest_source = MemorySource {
            blob: BlobRef::of(&manifest_bytes),
            bytes: Arc::new(manifest_bytes),
        };
        offer(&connection, 0, &manifest_source)
            .await
            .expect("accepted");
        let publish = ModelPublish {
            model: self.folder.id,
            manifest: manifest_source.blob,
        };
        send_request(&connection, &Message::ModelPublish(publish))
            .await
            .expect("published");
        handle
    }

    async fn assert_proof_matches_local(
        &self,
        handle: &Handle,
    ) -> Vec<obelysk_coordinator::Progress> {
        let (result, events) = prove_on(handle, self.spec.encode(), self.spec.model).await;
        assert!(
            result.expect("proved").proof == self.local_proof,
            "the proof differs from the single-process proof: {events:?}"
        );
        events
    }
}

/// Engine and model cache of a node that starts without any model. It records the segments that it
/// is assigned.
struct FetchingNode {
    engine: ProverEngine<NodeSuite, NodeBackend>,
    assigned_segments: Mutex<BTreeSet<u32>>,
    folder: PathBuf,
    cache_limit: u64,
    /// Total size of the simulated disk, in bytes.
    disk_bytes: u64,
    /// Largest size of the cache folder seen at the start of a work item, in bytes.
    peak_bytes: AtomicU64,
}

impl Engine for FetchingNode {
    fn models(&self) -> Vec<[u8; 32]> {
        self.engine.models()
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], progress: &dyn Fn(u32)) -> Outcome {
        let segments = FIXTURE.folder.registered.groups().ranges()[request.group as usize].clone();
        self.assigned_segments
            .lock()
            .expect("the lock is not poisoned")
            .extend(segments.map(|segment| segment as u32));
        self.peak_bytes
            .fetch_max(folder_size(&self.folder), Ordering::SeqCst);
        self.engine.run(request, inputs, progress)
    }
}

impl ModelStorage for FetchingNode {
    fn folder(&self) -> &Path {
        &self.folder
    }

    fn limit(&self) -> u64 {
        self.cache_limit
    }

    fn free(&self) -> Option<u64> {
        Some(self.disk_bytes.saturating_sub(folder_size(&self.folder)))
    }

    fn adopt(&self, model: ModelFolder) {
        self.engine.adopt(model);
    }

    fn dropped(&self, model: &[u8; 32], segment: u32) {
        self.engine.forget_segment(model, segment);
    }
}

/// Returns the total size of all files below a folder.
fn folder_size(folder: &Path) -> u64 {
    let entries = std::fs::read_dir(folder).into_iter().flatten().flatten();
    entries
        .map(|entry| {
            if entry.path().is_dir() {
                folder_size(&entry.path())
            } else {
                entry.metadata().map_or(0, |m| m.len())
            }
        })
        .sum()
}

impl FetchingNode {
    fn new(folder: &Path, limit: u64) -> Arc<Self> {
        Self::on_disk(folder, limit, AMPLE_BYTES)
    }

    fn on_disk(folder: &Path, cache_limit: u64, disk_bytes: u64) -> Arc<Self> {
        let engine = ProverEngine::new(NodeBackend::default(), []).with_weight_bytes(0);
        let assigned_segments = Mutex::default();
        let peak_bytes = AtomicU64::new(0);
        Arc::new(Self {
            engine,
            assigned_segments,
            folder: folder.to_owned(),
            cache_limit,
            disk_bytes,
            peak_bytes,
        })
    }

    fn join(self: &Arc<Self>, name: &str, token: Token) -> JoinHandle<()> {
        let config = NodeSettings {
            threads: 1,
            ..NodeSettings::new(name)
        };
        let membership = (IdentityStore::Memory, Some(token));
        let engine = (
            self.clone() as Arc<dyn Engine>,
            Some(self.clone() as Arc<dyn ModelStorage>),
        );
        tokio::spawn(async move {
            let ended =
                Node::serve(config, membership, engine, std::future::pending::<Leave>()).await;
            ended.expect("the node exits cleanly");
        })
    }

    fn assigned_segments(&self) -> BTreeSet<u32> {
        self.assigned_segments
            .lock()
            .expect("the lock is not poisoned")
            .clone()
    }

    /// Returns the segments whose weights are cached, and asserts that they match the originals.
    fn fetched_segments(&self) -> BTreeSet<u32> {
        let folders = std::fs::read_dir(&self.folder)
            .expect("exists")
            .flatten()
            .map(|entry| entry.path());
        let files = folders
            .flat_map(std::fs::read_dir)
            .flat_map(|entries| entries.flatten());
        let verified_segment = |entry: std::fs::DirEntry| {
            let name = entry.file_name().into_string().expect("text");
            let segment = ModelFile {
                name: name.clone(),
                blob: BlobRef::of(&[]),
            }
            .segment()?;
            let cached = std::fs::read(entry.path());
            let original = std::fs::read(FIXTURE.folder.path.join(name));
            assert!(
                cached.expect("read") == original.expect("read"),
                "segment {segment}"
            );
            Some(segment)
        };
        files.filter_map(verified_segment).collect()
    }
}

/// An engine that computes its first item of each kind and then returns that result for every later
/// item: a correct result, but for a different segment or job.
struct Replayer {
    engine: ProverEngine<NodeSuite, NodeBackend>,
    first_results: Mutex<BTreeMap<WorkKind, WorkOutput>>,
}

impl Engine for Replayer {
    fn models(&self) -> Vec<[u8; 32]> {
        self.engine.models()
    }

    fn run(&self, request: &WorkRequest, inputs: &[Vec<u8>], progress: &dyn Fn(u32)) -> Outcome {
        if let Some(first) = self
            .first_results
            .lock()
            .expect("the lock is not poisoned")
            .get(&request.kind)
        {
            return Ok(first.clone());
        }
        let output = self.engine.run(request, inputs, progress)?;
        self.first_results
            .lock()
            .expect("the lock is not poisoned")
            .insert(request.kind, output.clone());
        Ok(output)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_result_replayed_for_another_item_is_detected() {
    let handle = FIXTURE.start().await;
    let dir = tempfile::tempdir().expect("folder");
    let engine = ProverEngine::new(NodeBackend::default(), [FIXTURE.folder.clone()]);
    let replayer = Arc::new(Replayer {
        engine,
        first_results: Mutex::default(),
    });
    let config = NodeSettings {
        threads: 1,
        ..NodeSettings::new("parrot")
    };
    let membership = (IdentityStore::Memory, Some(token(&handle)));
    let replaying_node = tokio::spawn(Node::run_until(
        config,
        membership,
        replayer,
        std::future::pending(),
    ));
    let honest: Vec<_> = (0..3)
        .map(|i| FetchingNode::new(&dir.path().join(format!("{i}")), AMPLE_BYTES))
        .collect();
    let _running: Vec<_> = honest
        .iter()
        .enumerate()
        .map(|(i, node)| node.join(&format!("n{i}"), token(&handle)))
        .collect();
    wait_for_nodes(&handle, 4).await;
    let mut event_texts = Vec::new();
    // The node's first items are correct, so detection may take several jobs.
    while !replaying_node.is_finished() {
        assert!(
            event_texts.len() < 10_000,
            "the replaying node was never detected: {event_texts:?}"
        );
        event_texts.extend(
            FIXTURE
                .assert_proof_matches_local(&handle)
                .await
                .into_iter()
                .map(|event| event.text),
        );
    }
    assert!(
        event_texts.iter().any(|text| text.contains("quarantined")),
        "{event_texts:?}"
    );
    handle.shutdown().await;
}

fn token(handle: &Handle) -> Token {
    handle.invite(TIMEOUT, 1).expect("created")
}

#[tokio::test(flavor = "multi_thread")]
async fn nodes_fetch_the_segments_they_work_on_and_no_others() {
    let handle = FIXTURE.start().await;
    let dirs = [(); 3].map(|()| tempfile::tempdir().expect("folder"));
    let nodes = dirs
        .each_ref()
        .map(|dir| FetchingNode::new(dir.path(), AMPLE_BYTES));
    let _running: Vec<_> = nodes
        .iter()
        .enumerate()
        .map(|(i, node)| node.join(&format!("n{i}"), token(&handle)))
        .collect();
    wait_for_nodes(&handle, 3).await;
    FIXTURE.assert_proof_matches_local(&handle).await;
    FIXTURE.assert_proof_matches_local(&handle).await;
    let mut all_fetched = BTreeSet::new();
    for node in &nodes {
        println!("{:?}", node.fetched_segments());
        assert_eq!(node.fetched_segments(), node.assigned_segments());
        all_fetched.append(&mut node.fetched_segments());
    }
    assert_eq!(all_fetched, (0..10).collect());
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn without_layer_groups_a_node_fetches_the_whole_model() {
    let fixture = fixture(&[10]);
    let handle = fixture.start().await;
    let dir = tempfile::tempdir().expect("folder");
    let node = FetchingNode::new(dir.path(), AMPLE_BYTES);
    let _running = node.join("only", token(&handle));
    wait_for_nodes(&handle, 1).await;
    fixture.assert_proof_matches_local(&handle).await;
    assert_eq!(node.fetched_segments(), (0..10).collect());
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves ten large segments several times"]
async fn losing_a_node_during_a_fetch_does_not_change_the_proof() {
    let handle = FIXTURE.start().await;
    let relay = UdpRelay::start(
        handle.local_address(),
        Faults {
            rate: 200_000,
            ..Faults::default()
        },
    )
    .expect("starts");
    let mut far_token = token(&handle);
    far_token.addresses = vec![relay.address().to_string()];
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("folder"));
    let [slow_node, replacement_node] = dirs
        .each_ref()
        .map(|dir| FetchingNode::new(dir.path(), AMPLE_BYTES));
    let victim = slow_node.join("far", far_token);
    wait_for_nodes(&handle, 1).await;
    // `relayed()` returns the bytes sent to the coordinator and the bytes received from it.
    let downloaded_before = relay.relayed()[1];
    let replace_node = async {
        // Wait until segment 2, the first one after a small segment, is being transferred.
        while slow_node.assigned_segments().len() < 2
            || relay.relayed()[1] < downloaded_before + 300_000
        {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        victim.abort();
        // Dropping the handle leaves the node running.
        drop(replacement_node.join("near", token(&handle)));
    };
    let (events, ()) = tokio::join!(FIXTURE.assert_proof_matches_local(&handle), replace_node);
    assert!(
        events
            .iter()
            .any(|event| event.text.contains("another node")),
        "{events:?}"
    );
    assert!(
        slow_node.assigned_segments().len() < 10
            && replacement_node.fetched_segments() == replacement_node.assigned_segments(),
        "{:?}",
        slow_node.assigned_segments()
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves ten large segments several times"]
async fn a_restarted_node_reuses_its_cache_and_refetches_damaged_files() {
    let handle = FIXTURE.start().await;
    let dir = tempfile::tempdir().expect("folder");
    let first = FetchingNode::new(dir.path(), AMPLE_BYTES);
    let running = first.join("first", token(&handle));
    wait_for_nodes(&handle, 1).await;
    FIXTURE.assert_proof_matches_local(&handle).await;
    running.abort();
    let _ = running.await;
    let mut folders = std::fs::read_dir(dir.path())
        .expect("exists")
        .flatten()
        .map(|entry| entry.path());
    let folder = folders
        .find(|path| path.join("registered.obr").exists())
        .expect("the model's folder exists");
    let damaged = folder.join("segment-0003.bin");
    let mut bytes = std::fs::read(&damaged).expect("exists");
    bytes[5000] ^= 4;
    std::fs::write(&damaged, bytes).expect("written");
    std::fs::remove_file(group_tree_path(&folder, 5)).expect("exists");
    let relay = UdpRelay::start(handle.local_address(), Faults::default()).expect("starts");
    let mut token = token(&handle);
    token.addresses = vec![relay.address().to_string()];
    let second = FetchingNode::new(dir.path(), AMPLE_BYTES);
    let _running = second.join("second", token);
    wait_for_nodes(&handle, 1).await;
    let events = FIXTURE.assert_proof_matches_local(&handle).await;
    assert!(
        !events
            .iter()
            .any(|event| event.text.contains("again") || event.text.contains("failed")),
        "{events:?}"
    );
    assert_eq!(second.fetched_segments().len(), 10);
    let segment_bytes = FIXTURE.manifest.weights(3).expect("listed").blob.length;
    let model_bytes = FIXTURE.manifest.bytes();
    let downloaded_bytes = relay.relayed()[1];
    assert!(
        downloaded_bytes > segment_bytes && downloaded_bytes < model_bytes / 2,
        "{downloaded_bytes} bytes for a segment of {segment_bytes}, of a model of {model_bytes}"
    );
    handle.shutdown().await;
}

/// A node that cannot download the weights from the bucket falls back to the coordinator.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves ten large segments several times"]
async fn weights_are_downloaded_directly_from_the_bucket() {
    let dir = tempfile::tempdir().expect("folder");
    let Some(server) = BucketServer::start(&dir.path().join("server"), None).await else {
        return;
    };
    for allows_presigned in [true, false] {
        server.allow_presigned(allows_presigned);
        let mut settings = bucket_settings(dir.path(), server.endpoint());
        settings.place += if allows_presigned { "-open" } else { "-closed" };
        let blobs = Blobs::open(&settings, 1 << 20).await.expect("opens");
        let handle = FIXTURE
            .start_with(CoordinatorState {
                blobs: Some(blobs),
                ..CoordinatorState::in_memory()
            })
            .await;
        let relay = UdpRelay::start(handle.local_address(), Faults::default()).expect("starts");
        let mut token = token(&handle);
        token.addresses = vec![relay.address().to_string()];
        let node = FetchingNode::new(
            &dir.path().join(settings.place.replace('/', "-")),
            AMPLE_BYTES,
        );
        let _running = node.join("bare", token);
        wait_for_nodes(&handle, 1).await;
        FIXTURE.assert_proof_matches_local(&handle).await;
        let downloaded_bytes = relay.relayed()[1];
        let model_bytes = FIXTURE.manifest.bytes();
        println!("{downloaded_bytes} bytes came from the coordinator, a model has {model_bytes}");
        assert!(
            node.fetched_segments().len() == 10
                && (downloaded_bytes < model_bytes / 2) == allows_presigned
        );
        handle.shutdown().await;
    }
}

/// A model that is larger than the cache limit, or than the disk, can still be proved.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: proves ten large segments several times"]
async fn least_recently_used_segments_are_evicted() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("folder"));
    // A segment has a fifth of a megabyte of weights, and four times as many bytes of hashes.
    let limit = 4 << 20;
    let [limited_cache_dir, small_disk_dir] = dirs.each_ref().map(|dir| dir.path());
    for constrained_node in [
        FetchingNode::new(limited_cache_dir, limit),
        FetchingNode::on_disk(small_disk_dir, AMPLE_BYTES, limit + RESERVE_BYTES),
    ] {
        let handle = FIXTURE.start().await;
        let _running = constrained_node.join("tight", token(&handle));
        wait_for_nodes(&handle, 1).await;
        FIXTURE.assert_proof_matches_local(&handle).await;
        let peak_bytes = constrained_node.peak_bytes.load(Ordering::SeqCst);
        println!(
            "{peak_bytes} bytes at most, {limit} allowed, {:?} left",
            constrained_node.fetched_segments()
        );
        assert!(
            peak_bytes <= limit
                && constrained_node.fetched_segments().len() < 5
                && constrained_node.assigned_segments().len() == 10
        );
        handle.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_node_whose_cache_fits_no_segment_gets_no_work() {
    let handle = FIXTURE.start().await;
    let dir = tempfile::tempdir().expect("folder");
    let large_cache_node = FetchingNode::new(&dir.path().join("able"), AMPLE_BYTES);
    let _running = large_cache_node.join("able", token(&handle));
    wait_for_nodes(&handle, 1).await;
    let small_cache_node = FetchingNode::new(&dir.path().join("small"), 50 << 10);
    let _bystander = small_cache_node.join("small", token(&handle));
    wait_for_nodes(&handle, 2).await;
    FIXTURE.assert_proof_matches_local(&handle).await;
    assert!(
        small_cache_node.assigned_segments().is_empty(),
        "no segment fits there"
    );
    handle.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_cannot_fetch_segments_that_it_was_not_assigned() {
    let handle = FIXTURE.start().await;
    let token = token(&handle);
    let key = NodeKey::generate().expect("the key is generated");
    let member: Credential = enrol(&coordinator_address(&handle), &token, &key, "curious")
        .await
        .expect("admitted");
    let (_endpoint, connection) = connect(
        &coordinator_address(&handle),
        Some(&member.client_identity()),
    )
    .await
    .expect("connects");
    let (mut send, mut recv) = connection
        .open_bi()
        .await
        .map_err(|event| connection_error(&event))
        .expect("opens");
    // Advertise a different model, so that the node gets no work.
    let hello = NodeHello {
        name: "curious".to_owned(),
        identity: [1; 32],
        cores: 1,
        memory_bytes: 0,
        free_bytes: 0,
        release: env!("CARGO_PKG_VERSION").to_owned(),
        models: vec![[1; 32]],
        held: vec![],
    };
    write_message(&mut send, &Message::NodeHello(hello))
        .await
        .expect("sent");
    let welcome = read_message(&mut recv).await.expect("answers");
    assert!(matches!(welcome, Some(Message::Welcome(_))), "{welcome:?}");
    let parts = Arc::new(PartialBlobs::in_memory());
    for file in &FIXTURE.manifest.files {
        let fetched = fetch_part(&connection, &parts, file.blob, AMPLE_BYTES).await;
        let refused = fetched
            .as_ref()
            .is_err_and(|error| error.to_string().contains("this node was not assigned"));
        assert_eq!(
            (fetched.is_ok(), refused),
            (file.segment().is_none(), file.segment().is_some()),
            "{}",
            file.name
        );
    }
    // The node cannot fetch a job's blobs either.
    let spec = FIXTURE.spec.encode();
    let _pending_job = handle
        .submit(spec.clone(), FIXTURE.spec.model)
        .await
        .expect("accepted");
    let fetched = fetch_part(&connection, &parts, BlobRef::of(&spec), AMPLE_BYTES).await;
    assert!(fetched.is_err_and(|error| error.to_string().contains("this node was not assigned")));
    handle.shutdown().await;
}
