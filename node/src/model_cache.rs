//! The on-disk cache of published models, which the nodes of a process share. It downloads a segment
//! (the embedding, one layer or the head) when the first of them is assigned work on it. To stay
//! within a size limit, it evicts the least recently used segments, but never one that is in use.
//!
//! Downloads are not trusted: each file must match its digest in the model's manifest (its list of
//! files), the manifest must match the digest by which it was requested, the registration must have
//! the expected model id, and the weights must match the registered root. The committed weights
//! (the data from which the weights' Merkle commitment is opened) are computed locally instead of
//! being downloaded, which performs that last check. A segment is complete once they exist. With
//! joint trees, the weights must match the segment's registered digest, and a marker records that.
//! With layer groups, the check is made when the group's tree is built.

mod files;
mod groups;
mod obstacles;
mod pins;
mod placement;
mod sharing;
mod sources;
mod space;
mod stored;
pub(crate) mod ungrouped;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::path::Path;
use std::sync::atomic::AtomicUsize;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::SystemTime;

use obelysk_net::service::weights::Offer;
use obelysk_parallel::WorkMeter;
use obelysk_shard::registration::Codewords;
use obelysk_wire::{BlobRef, ModelEntry, PERMILLE};
use quinn::Connection;

use crate::heartbeat::{DEFAULT_INTERVAL, Heartbeat};
use files::{
    CachedModel, create_private_folder, disk_error, file_matches, folder_name, invalid_model,
    model_folders, remove_if_invalid, remove_temporary_files, shared_file_bytes, write_atomically,
};
use obelysk_net::error::TransportError;
use obelysk_net::models::{MAX_MANIFEST_BYTES, ModelFile, ModelManifest, published_models};
use obelysk_net::trace::hex;
use obelysk_net::transport::{
    BucketClient, CompleteBlob, PartialBlobs, ProgressCallback, fetch_part,
};
use obelysk_runtime::machine::DiskBudget;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::register::encoder::Encoder;
use obstacles::Setback;
pub(crate) use pins::PinnedSegment;
use sources::FailedSources;
use space::Reservations;
pub(crate) use space::space_for_codewords;
pub use stored::merge_cache;

/// Subfolder for partial downloads.
const PARTS_FOLDER: &str = "parts";
/// The download's share of a segment's loading progress, in permille. The rest is for committing to
/// the weights.
const DOWNLOAD_PERMILLE: u64 = 900;

/// Provides the storage for downloaded models, and is notified when models are added or segments
/// are evicted.
pub trait ModelStorage: Send + Sync {
    /// Returns the folder reserved for downloaded models.
    fn folder(&self) -> &Path;

    /// Returns the limit on the total size of downloaded models, in bytes, or
    /// [`UNLIMITED`](crate::resources::UNLIMITED).
    fn limit(&self) -> u64;

    /// Returns the free space on the folder's disk in bytes, or `None` if it is unknown.
    fn free(&self) -> Option<u64> {
        obelysk_model::fetch::space::free(self.folder()).ok()
    }

    /// Returns the encoder that commits to downloaded weights, and to those that this node
    /// quantises for a registration. The default is the CPU.
    fn encoder(&self) -> Encoder<'static> {
        Encoder::default()
    }

    /// Makes a model available for work. Each of its segments is downloaded before work on it
    /// starts.
    fn adopt(&self, model: ModelFolder);

    /// Called after a segment's files were deleted. The implementation must close any that it still
    /// has open.
    fn dropped(&self, model: &[u8; 32], segment: u32);
}

/// A callback that receives a segment's increasing loading progress in permille, and returns
/// whether the segment is still needed.
pub(crate) type FetchProgress<'a> = dyn Fn(u32) -> bool + Send + Sync + 'a;

/// A model id and a segment index.
type SegmentId = ([u8; 32], u32);

/// The cache's in-memory index of models and segments.
#[derive(Default)]
struct State {
    models: BTreeMap<[u8; 32], Arc<CachedModel>>,
    /// Number of running or pending work items that use each segment.
    pin_counts: BTreeMap<SegmentId, usize>,
    /// Segments whose weights on disk this process has verified.
    verified_segments: BTreeSet<SegmentId>,
    /// The published models that did not fit, or could not be downloaded.
    setbacks: BTreeMap<[u8; 32], Setback>,
    /// The locks of the files that are being written, or that a node waits for.
    file_locks: BTreeMap<Files, Arc<tokio::sync::Mutex<()>>>,
    failed_sources: FailedSources,
}

/// Files that one node at a time writes, while the others wait for the result.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Files {
    /// The manifests and shared files of all models.
    Shared,
    Segment(SegmentId),
    /// The tree of the layer group that starts with this segment.
    Tree(SegmentId),
}

/// The part of a cache that is the same for all nodes of the process.
struct Shared {
    /// The storage of every node.
    storages: Vec<Arc<dyn ModelStorage>>,
    partial_downloads: Arc<PartialBlobs>,
    /// Downloads directly from the cluster's object storage, if it has any.
    bucket_client: BucketClient,
    /// Set once this process shares its weights with other nodes.
    offer: OnceLock<Offer>,
    state: Mutex<State>,
    reservations: Reservations,
    /// The codewords in the models' folders.
    disk_budget: DiskBudget,
    /// Ticks while any segment is downloaded or committed to. Requests that wait for another's
    /// files report progress from it too.
    work_meter: WorkMeter,
}

/// One node's access to a size-limited disk cache of models downloaded from the coordinator.
pub(crate) struct ModelCache {
    storage: Arc<dyn ModelStorage>,
    shared: Arc<Shared>,
    /// Selects which codewords (weights under the commitment's error-correcting code) are stored.
    /// It is fixed for the life of the process, because a segment stored with another choice counts
    /// as incomplete.
    codewords: Codewords,
    /// The models that this node's storage has adopted, with their manifests.
    adopted: Mutex<BTreeMap<[u8; 32], BlobRef>>,
    /// Number of pins that this node holds.
    own_pins: AtomicUsize,
    /// Held while this node commits to weights, because it has memory for one commitment.
    encoder_lock: tokio::sync::Mutex<()>,
}

impl ModelCache {
    /// Opens the cache of nodes whose storages have the same folder and limit. Returns each
    /// node's access.
    pub(crate) fn open_shared(
        storages: Vec<Arc<dyn ModelStorage>>,
        known_models: &[[u8; 32]],
    ) -> Result<Vec<Arc<Self>>, TransportError> {
        let Some(first) = storages.first() else {
            return Ok(Vec::new());
        };
        let parts_folder = first.folder().join(PARTS_FOLDER);
        let shared = Arc::new(Shared {
            partial_downloads: Arc::new(PartialBlobs::open(&parts_folder, first.limit())?),
            disk_budget: DiskBudget::new(first.folder()),
            storages,
            bucket_client: BucketClient::default(),
            offer: OnceLock::new(),
            state: Mutex::default(),
            reservations: Reservations::default(),
            work_meter: WorkMeter::default(),
        });
        let access = |storage: &Arc<dyn ModelStorage>| {
            Arc::new(Self {
                storage: storage.clone(),
                shared: shared.clone(),
                codewords: Codewords::default(),
                adopted: Mutex::default(),
                own_pins: AtomicUsize::new(0),
                encoder_lock: tokio::sync::Mutex::default(),
            })
        };
        let caches: Vec<Arc<Self>> = shared.storages.iter().map(access).collect();
        caches[0].index_folder(known_models);
        for cache in &caches {
            cache.adopt_models();
        }
        Ok(caches)
    }

    /// Reads the models that earlier runs have left.
    fn index_folder(&self, known_models: &[[u8; 32]]) {
        for path in model_folders(self.storage.folder()) {
            remove_temporary_files(&path);
            let cached_model = CachedModel::open(&path).ok();
            if let Some(cached_model) = cached_model.filter(|candidate| {
                !known_models.contains(&candidate.manifest.model)
                    && self.required_bytes(candidate) <= self.storage.limit()
            }) {
                self.state()
                    .models
                    .insert(cached_model.manifest.model, Arc::new(cached_model));
            } else {
                // Delete unusable models, so that they do not count against the limit permanently.
                // An incomplete folder holds little data.
                let _ = std::fs::remove_dir_all(&path);
            }
        }
        // The limit may have been lowered since the last run.
        if let Err(error) = self.make_room(0, BlobRef::of(&[])) {
            tracing::warn!(%error, "downloaded models exceed their disk limit");
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        let state = &self.shared.state;
        state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Waits until no other task writes these files.
    async fn lock_files(&self, files: Files) -> tokio::sync::OwnedMutexGuard<()> {
        let lock = {
            let locks = &mut self.state().file_locks;
            locks.retain(|_, lock| Arc::strong_count(lock) > 1);
            locks.entry(files).or_default().clone()
        };
        lock.lock_owned().await
    }

    fn adopted(&self) -> MutexGuard<'_, BTreeMap<[u8; 32], BlobRef>> {
        self.adopted.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the models that this node has not adopted, or not with their latest manifest.
    fn unadopted_models(&self) -> Vec<Arc<CachedModel>> {
        let mut models: Vec<_> = self.state().models.values().cloned().collect();
        let adopted = self.adopted();
        models.retain(|model| adopted.get(&model.manifest.model) != Some(&model.manifest_blob));
        models
    }

    /// Returns whether another node has added a model that [`Self::sync_models`] would adopt.
    pub(crate) fn has_unadopted_models(&self) -> bool {
        !self.unadopted_models().is_empty()
    }

    /// Makes all cached models available to this node, and returns the number that are new to it.
    fn adopt_models(&self) -> usize {
        let mut added = 0;
        for model in self.unadopted_models() {
            self.storage.adopt(model.folder.clone());
            let previous = self
                .adopted()
                .insert(model.manifest.model, model.manifest_blob);
            added += usize::from(previous.is_none());
        }
        added
    }

    /// Adopts the models that the coordinator offers, after downloading the files that their
    /// segments share. Skips the `known_models`, which the node has from another source, and models
    /// that have a segment too large for the cache. Returns the number of new models.
    ///
    /// # Errors
    /// [`TransportError`] if the connection fails. An unusable model is logged and does not block
    /// the others; partial downloads are resumed on the next call.
    pub(crate) async fn sync_models(
        &self,
        connection: &Connection,
        known_models: &[[u8; 32]],
    ) -> Result<usize, TransportError> {
        let published = published_models(connection).await?;
        let _shared_files = self.lock_files(Files::Shared).await;
        self.state()
            .setbacks
            .retain(|model, _| published.iter().any(|entry| entry.model == *model));
        self.recheck_space();
        for entry in published {
            let cached_manifest = self
                .state()
                .models
                .get(&entry.model)
                .map(|cached_model| cached_model.manifest_blob);
            let is_local = cached_manifest.is_none() && known_models.contains(&entry.model);
            let is_too_large = matches!(
                self.state().setbacks.get(&entry.model),
                Some(Setback::TooLarge { manifest, .. }) if *manifest == entry.manifest
            );
            if is_local || cached_manifest == Some(entry.manifest) || is_too_large {
                continue;
            }
            let model = hex(&entry.model);
            let manifest = entry.manifest;
            let fetched = match self.fetch_shared_files(connection, &entry).await {
                Ok(fetched) => fetched.map_err(|bytes| Setback::TooLarge { manifest, bytes }),
                Err(error) if connection.close_reason().is_some() => return Err(error),
                Err(error) => Err(Setback::Failed(error.to_string())),
            };
            let cached_model = match fetched {
                Ok(cached_model) => cached_model,
                Err(setback) => {
                    let why = self.obstacle(&setback);
                    tracing::warn!(model, %why, "this node cannot offer the model");
                    self.state().setbacks.insert(entry.model, setback);
                    continue;
                }
            };
            self.state().setbacks.remove(&entry.model);
            tracing::info!(
                model,
                bytes = entry.bytes,
                "now offering a published model; its segments are downloaded on demand"
            );
            self.state()
                .models
                .insert(entry.model, Arc::new(cached_model));
        }
        Ok(self.adopt_models())
    }

    /// Downloads a model's manifest and the files that its segments share. The inner error is the
    /// space that the model needs, if these and its largest segment exceed the limit.
    async fn fetch_shared_files(
        &self,
        connection: &Connection,
        entry: &ModelEntry,
    ) -> Result<Result<CachedModel, u64>, TransportError> {
        let manifest_bytes = fetch_part(
            connection,
            &self.shared.partial_downloads,
            entry.manifest,
            MAX_MANIFEST_BYTES,
        )
        .await?
        .into_bytes()?;
        let manifest = ModelManifest::parse(&manifest_bytes)
            .map_err(|e| invalid_model(&entry.model, &e.to_string()))?;
        if manifest.model != entry.model || manifest.bytes() != entry.bytes {
            return Err(invalid_model(
                &entry.model,
                "its manifest belongs to another model",
            ));
        }
        let largest_segment_bytes = manifest
            .files
            .iter()
            .filter(|file| file.segment().is_some())
            .map(|file| file.blob.length)
            .max();
        let other_models_bytes = self.shared_bytes_except(&entry.model);
        let limit = self.effective_limit();
        let min_bytes = other_models_bytes
            .saturating_add(shared_file_bytes(&manifest))
            .saturating_add(largest_segment_bytes.unwrap_or(0));
        if min_bytes > limit {
            return Ok(Err(min_bytes));
        }
        let path = self.storage.folder().join(folder_name(&entry.model));
        create_private_folder(&path)?;
        for file in manifest.common() {
            let _space = self.reserve(file.blob.length, file.blob).await?;
            self.download_file(connection, &path.join(&file.name), file.blob, &|_| true)
                .await?;
        }
        let model = entry.model;
        let folder = path.clone();
        let encoder = self.storage.encoder();
        let cached_model =
            run_blocking(move || CachedModel::finalise(&encoder, &folder, &model, &manifest_bytes))
                .await?;
        let required_bytes = self.required_bytes(&cached_model);
        if required_bytes <= limit {
            return Ok(Ok(cached_model));
        }
        let _ = std::fs::remove_dir_all(&path);
        Ok(Err(required_bytes))
    }

    /// Prepares a segment for work, downloading it if necessary. Its files stay on disk as long as
    /// the result lives. Returns `None` if the model is not in this cache.
    ///
    /// # Errors
    /// [`TransportError`] if the download is refused, interrupted or damaged, or does not fit;
    /// [`TransportError::Model`] if the weights do not match the registration;
    /// [`TransportError::Unwanted`] if `progress` cancels it. A partial download is resumed on the
    /// next call.
    pub(crate) async fn acquire(
        self: &Arc<Self>,
        connection: &Connection,
        key: ([u8; 32], u32),
        progress: &FetchProgress<'_>,
    ) -> Result<Option<PinnedSegment>, TransportError> {
        let (model, segment) = key;
        let segments = segment..segment.saturating_add(1);
        Ok(self
            .acquire_range(connection, model, segments, progress)
            .await?
            .pop())
    }

    /// Like [`Self::acquire`], for several segments that must be on disk together.
    pub(crate) async fn acquire_range(
        self: &Arc<Self>,
        connection: &Connection,
        model: [u8; 32],
        segments: Range<u32>,
        progress: &FetchProgress<'_>,
    ) -> Result<Vec<PinnedSegment>, TransportError> {
        if !self.state().models.contains_key(&model) {
            return Ok(Vec::new());
        }
        // A heartbeat cannot stop a commitment, so it ignores whether the segment is still wanted.
        let report = |permille| _ = progress(permille);
        let heartbeat = Heartbeat::new(self.shared.work_meter.clone(), &report);
        let load = async {
            // Fetching one segment must not evict a later one.
            let is_wanted = || {
                let is_wanted = progress(heartbeat.record(0));
                self.shared.work_meter.tick();
                is_wanted
            };
            let _reserved = self.pin(model, segments.clone(), &is_wanted).await?;
            let mut pinned = Vec::new();
            for segment in segments.clone() {
                let report_and_tick = |permille: u32| {
                    self.shared.work_meter.tick();
                    let earlier = (segment - segments.start) * DOWNLOAD_PERMILLE as u32;
                    progress(heartbeat.record((earlier + permille).div_ceil(segments.len() as u32)))
                };
                pinned.extend(
                    self.load_and_pin(connection, (model, segment), &report_and_tick)
                        .await?,
                );
            }
            Ok(pinned)
        };
        let loaded = heartbeat.during_async(DEFAULT_INTERVAL, load).await;
        if matches!(loaded, Err(TransportError::Disk { .. })) {
            self.note_disk_error(model);
        }
        loaded
    }

    /// Returns whether a segment's files are on disk, and this process has verified them.
    fn is_ready(&self, cached_model: &CachedModel, segment: u32) -> bool {
        let manifest = &cached_model.manifest;
        self.state()
            .verified_segments
            .contains(&(manifest.model, segment))
            && manifest
                .weights(segment)
                .is_some_and(|file| cached_model.is_complete(file, segment, self.codewords))
    }

    /// Implements [`Self::acquire`], without the heartbeat that keeps the lease alive.
    async fn load_and_pin(
        self: &Arc<Self>,
        connection: &Connection,
        key: SegmentId,
        progress: &FetchProgress<'_>,
    ) -> Result<Option<PinnedSegment>, TransportError> {
        let (model, segment) = key;
        let Some(cached_model) = self.state().models.get(&model).cloned() else {
            return Ok(None);
        };
        let file = cached_model
            .manifest
            .weights(segment)
            .ok_or_else(|| invalid_model(&model, "it has no such segment"))?
            .clone();
        let pinned = PinnedSegment::new(self, &mut self.state(), key);
        let weights = cached_model.folder.path.join(&file.name);
        let is_ready = || self.is_ready(&cached_model, segment);
        if !is_ready() {
            let _segment_files = self.lock_files(Files::Segment(key)).await;
            if !is_ready() {
                self.complete_segment(connection, &cached_model, &file, segment, progress)
                    .await?;
                self.state().verified_segments.insert(key);
            }
        }
        self.complete_group(&cached_model, segment, progress)
            .await?;
        // The modification time records the last use, so that the eviction order survives a
        // restart.
        let touch_result =
            std::fs::File::open(&weights).and_then(|file| file.set_modified(SystemTime::now()));
        touch_result.map_err(|e| disk_error(&weights, &e))?;
        Ok(Some(pinned))
    }

    /// Downloads a segment's weights and commits to them, skipping the steps that are already done.
    async fn complete_segment(
        &self,
        connection: &Connection,
        cached_model: &Arc<CachedModel>,
        file: &ModelFile,
        segment: u32,
        progress: &FetchProgress<'_>,
    ) -> Result<(), TransportError> {
        let target = cached_model.folder.path.join(&file.name);
        let blob = file.blob;
        let codewords = self.codewords;
        let committed = cached_model.committed_file(segment, codewords);
        for companion in cached_model.manifest.companions(segment) {
            let path = cached_model.folder.path.join(&companion.name);
            if !file_matches(&path, companion.blob).await {
                let _ = std::fs::remove_file(&path);
                let _space = self.reserve(companion.blob.length, companion.blob).await?;
                self.download_file(connection, &path, companion.blob, &|_| progress(1))
                    .await?;
            }
        }
        if !file_matches(&target, blob).await {
            // Remove damaged weights, and any commitment that was computed from them.
            [&target, &committed.path]
                .into_iter()
                .for_each(|path| drop(std::fs::remove_file(path)));
            tracing::info!(
                model = hex(&cached_model.manifest.model),
                segment,
                bytes = blob.length,
                "fetching a segment"
            );
            let _space = self.reserve(blob.length + committed.bytes, blob).await?;
            let on_received =
                |received_bytes: u64| progress(download_progress(received_bytes, blob.length));
            self.download_file(connection, &target, blob, &on_received)
                .await?;
        }
        if cached_model.is_complete(file, segment, codewords) {
            return Ok(());
        }
        let _ = std::fs::remove_file(&committed.path);
        let _space = self.reserve(committed.bytes, blob).await?;
        let _encoder_guard = self.encoder_lock.lock().await;
        if !progress(u32::try_from(DOWNLOAD_PERMILLE).unwrap_or(PERMILLE)) {
            return Err(TransportError::Unwanted);
        }
        let cached_model = cached_model.clone();
        let work_meter = self.shared.work_meter.clone();
        let encoder = self.storage.encoder();
        run_blocking(move || {
            work_meter
                .measure(|| cached_model.commit_segment(&encoder, segment, codewords))
                .inspect_err(|error| remove_if_invalid(&target, error))
        })
        .await
    }

    /// Downloads `blob` to `target`, unless the file already has the right content.
    async fn download_file(
        &self,
        connection: &Connection,
        target: &Path,
        blob: BlobRef,
        on_received: &ProgressCallback<'_>,
    ) -> Result<(), TransportError> {
        if file_matches(target, blob).await {
            return Ok(());
        }
        let download = match self
            .shared
            .bucket_client
            .fetch(
                connection,
                &self.shared.partial_downloads,
                blob,
                on_received,
            )
            .await?
        {
            Some(download) => download,
            None => (self.fetch_from_cluster(connection, blob, on_received)).await?,
        };
        let target = target.to_owned();
        run_blocking(move || match download {
            CompleteBlob::File(file) => file.persist(&target),
            CompleteBlob::Memory(bytes) => write_atomically(&target, &bytes),
        })
        .await
    }

    /// Returns the size of the model's largest layer group, plus the shared files of all
    /// models.
    fn required_bytes(&self, cached_model: &CachedModel) -> u64 {
        let segments = cached_model.manifest.files.iter();
        let mut item_bytes = BTreeMap::<usize, u64>::new();
        for segment in segments.filter_map(ModelFile::segment) {
            let item = cached_model.group_of(segment).unwrap_or(0);
            let segment_bytes = cached_model.segment_bytes(segment, self.codewords);
            let bytes = item_bytes.entry(item).or_default();
            *bytes = bytes.saturating_add(segment_bytes.unwrap_or(0));
        }
        let all_shared_bytes = self
            .shared_bytes_except(&cached_model.manifest.model)
            .saturating_add(shared_file_bytes(&cached_model.manifest));
        all_shared_bytes.saturating_add(item_bytes.into_values().max().unwrap_or(0))
    }

    /// Returns the size of the shared (non-segment) files of all models other than `except`.
    fn shared_bytes_except(&self, except: &[u8; 32]) -> u64 {
        let state = self.state();
        state
            .models
            .iter()
            .filter(|(model, _)| *model != except)
            .map(|(_, cached_model)| shared_file_bytes(&cached_model.manifest))
            .sum()
    }
}

/// Returns a segment's loading progress for this many received bytes of weights. For a 1 GB file,
/// it increases with every chunk.
fn download_progress(received_bytes: u64, length: u64) -> u32 {
    let fetched =
        u128::from(received_bytes) * u128::from(DOWNLOAD_PERMILLE) / u128::from(length.max(1));
    u32::try_from(fetched).unwrap_or(0).clamp(1, PERMILLE)
}

async fn run_blocking<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, TransportError> + Send + 'static,
) -> Result<T, TransportError> {
    tokio::task::spawn_blocking(work)
        .await
        .unwrap_or_else(|e| Err(TransportError::Lost(e.to_string())))
}
