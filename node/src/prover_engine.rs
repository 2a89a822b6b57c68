//! The [`Engine`] that proves. It holds the loaded models and the caches, and passes each work item
//! to `groups`. Inputs and results are encoded as in [`obelysk_runtime::proving::job_bytes`].
//!
//! Every work item is self-contained. Committed values are cached until they are proved, so the
//! node that committed to a layer group can prove it without committing again. Values that were
//! evicted, or committed on another node, are recomputed with identical results. Only the link of a
//! continued proof may rely on what a node has retained, as `links` describes.

mod errors;
mod gpu_memory;
mod group_cache;
mod groups;
mod host_caches;
mod limits;
mod links;
mod state_cache;
mod ungrouped;

pub use limits::largest_item_for_size;
pub use limits::{CacheLimits, largest_item_of};

use gpu_memory::{GroupWeights, MAX_ESTIMATED_SIZES, MAX_RECENT_GROUPS};
use group_cache::GroupCache;
use limits::{EffectiveLimits, WitnessBudget};
use links::RetainedState;
use obelysk_cuda::SharedGpus;
use obelysk_cuda::budget::GroupMemory;
use obelysk_model::bounded_cache::BoundedCache;
use obelysk_model::machine::CacheMemory;
use obelysk_model::validate::internal::ProofSize;
use obelysk_net::engine::{Engine, EngineError, WorkOutput, WorkRequest};
use obelysk_net::usage;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_runtime::inference::products::attach_for_node;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::local_prover::TILE_MEMORY_DIVISOR;
use obelysk_shard::job::{Backend, LoadedModel};
use state_cache::StateCache;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Once, PoisonError, RwLock, RwLockReadGuard};

/// Maximum number of models in memory. A node serves one, and a second while the cluster switches
/// models.
const MAX_LOADED_MODELS: usize = 2;
/// Maximum number of cached estimates of memory. Each running job has one.
const MAX_ESTIMATES: usize = 4;
/// Device memory divided by this number caches committed values.
const COMMITTED_MEMORY_DIVISOR: usize = 3;
/// Memory for finished pieces of layer groups: those of a whole proof of a large model.
const PIECE_CACHE_BYTES: usize = 32 << 20;

/// Values cached for later work items. The keys include the model, so engines of different suites
/// share the caches and their limits.
pub(crate) struct Caches<B: Backend> {
    /// The memory needed by a job's largest item, by model and number of tokens.
    item_bytes: BoundedCache<usize, (Digest, ProofSize)>,
    /// The GPU memory needed by each layer group, by model and number of proved rows.
    group_memory: BoundedCache<Vec<GroupMemory>, (Digest, usize)>,
    /// The groups that have run on a GPU, by model and index.
    recent_groups: BoundedCache<GroupWeights, (Digest, usize)>,
    groups: GroupCache<B>,
    /// Starts the thread that watches the memory for `groups`.
    watcher: Once,
    /// The keys and values of recent links. They are in host memory, also with a GPU.
    states: StateCache<RetainedState>,
    /// The latest results of prove items of layer groups.
    pieces: BoundedCache<Vec<u8>>,
    /// Number of times that values were computed and committed to.
    pub(crate) commit_count: AtomicU64,
}

impl<B: Backend> Caches<B> {
    fn new(limits: &CacheLimits) -> Arc<Self> {
        Arc::new(Self {
            item_bytes: BoundedCache::new(MAX_ESTIMATES),
            group_memory: BoundedCache::new(MAX_ESTIMATED_SIZES),
            recent_groups: BoundedCache::new(MAX_RECENT_GROUPS),
            groups: GroupCache::new(),
            watcher: Once::new(),
            states: StateCache::new(CacheMemory::of_process(), limits.state_bytes()),
            pieces: BoundedCache::new(PIECE_CACHE_BYTES),
            commit_count: AtomicU64::new(0),
        })
    }
}

/// Proves work items of models registered for one hash suite. [`SuiteEngine`](crate::SuiteEngine)
/// handles all suites.
pub struct ProverEngine<S: HashSuite, B: Backend> {
    backend: Arc<B>,
    /// The backend for hidden weights. It is `backend`, unless that is a group of GPUs.
    pub(crate) hidden_backend: Arc<B>,
    /// The state that the backend shares with generation, if it has GPUs.
    shared_gpus: Option<SharedGpus>,
    folders: RwLock<BTreeMap<Digest, ModelFolder>>,
    limits: CacheLimits,
    /// The limit for weight tiles (blocks of a weight matrix, prepared for the backend) if they are
    /// in device memory. Otherwise they get half of the limit for weights.
    tile_bytes: Option<usize>,
    loaded_models: BoundedCache<LoadedModel<S, B>>,
    pub(crate) caches: Arc<Caches<B>>,
}

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Creates an engine for these models, with caches sized from this machine's memory. Weights
    /// are read when first needed.
    #[must_use]
    pub fn new(backend: B, folders: impl IntoIterator<Item = ModelFolder>) -> Self {
        let limits = CacheLimits::default();
        let engine = Self::from_parts(Arc::new(backend), Caches::new(&limits), limits, None);
        folders.into_iter().for_each(|folder| engine.adopt(folder));
        engine
    }

    fn from_parts(
        backend: Arc<B>,
        caches: Arc<Caches<B>>,
        limits: CacheLimits,
        tile_bytes: Option<usize>,
    ) -> Self {
        Self {
            hidden_backend: backend.clone(),
            backend,
            shared_gpus: None,
            folders: RwLock::default(),
            limits,
            tile_bytes,
            loaded_models: BoundedCache::new(MAX_LOADED_MODELS),
            caches,
        }
    }

    /// Returns an engine for another hash suite, without any models, that shares this engine's
    /// backend and value caches.
    #[must_use]
    pub(crate) fn for_suite<T: HashSuite>(&self) -> ProverEngine<T, B> {
        ProverEngine {
            hidden_backend: self.hidden_backend.clone(),
            shared_gpus: self.shared_gpus.clone(),
            ..ProverEngine::from_parts(
                self.backend.clone(),
                self.caches.clone(),
                self.limits.clone(),
                self.tile_bytes,
            )
        }
    }

    /// Sizes all caches by these limits.
    #[must_use]
    pub fn with_limits(mut self, limits: CacheLimits) -> Self {
        self.caches = Caches::new(&limits);
        self.limits = limits;
        self
    }

    /// Returns how often this engine, and those created by `for_suite`,
    /// committed to a layer group. With enough memory that is
    /// once for each in a job.
    #[must_use]
    pub fn commit_count(&self) -> u64 {
        self.caches.commit_count.load(Ordering::Relaxed)
    }

    /// Limits the cache of a model's weights to `bytes`, see [`ModelFolder::load_with_limits`].
    #[must_use]
    pub fn with_weight_bytes(mut self, bytes: usize) -> Self {
        self.limits.weight_bytes = bytes;
        self
    }

    /// Divides `bytes` of device memory: a third for committed values, and a quarter for weight
    /// tiles. The rest is for the running item.
    #[must_use]
    pub(crate) fn with_device_memory(mut self, bytes: usize) -> Self {
        self.limits = self
            .limits
            .with_committed_bytes(bytes / COMMITTED_MEMORY_DIVISOR);
        self.caches = Caches::new(&self.limits);
        self.tile_bytes = Some(bytes / TILE_MEMORY_DIVISOR);
        self
    }

    /// Drops all values cached in the backend's memory. They are recomputed when needed.
    pub(crate) fn forget_values(&self) {
        self.caches.groups.clear();
        self.caches.pieces.clear();
        self.loaded_models
            .values()
            .iter()
            .for_each(|model| model.evict_tiles());
    }

    /// Closes all open files of this segment.
    pub fn forget_segment(&self, model: &Digest, segment: u32) {
        let loaded = self.loaded_models.values();
        loaded
            .iter()
            .filter(|loaded| loaded.id == *model)
            .for_each(|loaded| loaded.evict_segment(segment as usize));
    }

    /// Drops all cached data, including loaded models.
    pub(crate) fn forget_all(&self) {
        self.forget_values();
        self.caches.states.clear();
        self.folders().values().for_each(forget_products);
        self.loaded_models.clear();
    }

    /// Returns the backend that holds this engine's values.
    pub(crate) fn backend(&self) -> &B {
        &self.backend
    }

    /// Returns whether this engine has the model, and its weights are hidden.
    pub(crate) fn has_hidden_weights(&self, model: &Digest) -> bool {
        self.folders()
            .get(model)
            .is_some_and(|folder| folder.registered.has_hidden_weights())
    }

    /// Returns whether this engine has the model, and it is an int8 decoder.
    pub(crate) fn is_int8_decoder(&self, model: &Digest) -> bool {
        self.folders()
            .get(model)
            .is_some_and(|folder| matches!(folder.registered.descriptor, Descriptor::Int8(_)))
    }

    fn folders(&self) -> RwLockReadGuard<'_, BTreeMap<Digest, ModelFolder>> {
        self.folders.read().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn folder_of(&self, model: &LoadedModel<S, B>) -> PathBuf {
        self.folders()
            .get(&model.id)
            .map(|folder| folder.path.clone())
            .unwrap_or_default()
    }

    /// Adds a model. Its weights are read and checked when first needed.
    pub fn adopt(&self, folder: ModelFolder) {
        self.folders
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(folder.id, attach_for_node(folder));
    }

    /// Returns a loaded model, reading and checking it on first use.
    fn get_or_load_model(
        &self,
        id: &Digest,
        progress: &dyn Fn(u32),
    ) -> Result<Arc<LoadedModel<S, B>>, EngineError> {
        let folder = self
            .folders()
            .get(id)
            .cloned()
            .ok_or_else(|| EngineError::UnknownModel(hex::encode(id)))?;
        self.loaded_models.get_or_compute(*id, || {
            let half_weight_bytes = self.limits.weight_bytes / 2;
            // Report progress, or the lease would expire. The callback unwinds if the item is
            // cancelled, but loading continues regardless: otherwise a slow machine whose items are
            // taken over by others would restart the load every time.
            let report_progress = |permille: u32| {
                drop(catch_unwind(AssertUnwindSafe(|| {
                    // Loading counts as the first tenth of the item's progress.
                    progress((permille / 10).max(1))
                })))
            };
            let loaded = folder.load_on_demand(
                half_weight_bytes,
                self.tile_bytes.unwrap_or(half_weight_bytes),
                &report_progress,
            );
            loaded
                .map(|model| (model, 1))
                .map_err(|e| EngineError::Model(e.to_string()))
        })
    }
}

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Shrinks the caches so that the items of a job fit in the remaining memory. A prover that
    /// evicts a GPU's tiles itself gives their limit as `own_tile_bytes`.
    pub(crate) fn fit_caches(
        &self,
        model: &LoadedModel<S, B>,
        input: &PublicInput,
        own_tile_bytes: Option<usize>,
    ) -> WitnessBudget {
        let item_bytes = self.item_bytes(model, input);
        // With a GPU, items, values and tiles are in device memory, and only the weights are in
        // host memory.
        let gpu = self.tile_bytes.map(|tile_bytes| {
            let gpu_bytes = tile_bytes * TILE_MEMORY_DIVISOR;
            let mut limits = self.limits.limits_on_gpu(gpu_bytes, tile_bytes, item_bytes);
            limits.weight_bytes = own_tile_bytes.unwrap_or(limits.weight_bytes);
            limits
        });
        let host_item_bytes = if gpu.is_some() { 0 } else { item_bytes };
        let host = self.limit_weights(model, host_item_bytes, gpu.map(|gpu| gpu.weight_bytes));
        let limit_bytes = gpu.unwrap_or(host).committed_bytes;
        // Waiting groups leave half to the running item, because their jobs may have ended.
        let waiting_bytes = self.caches.groups.limit_witnesses(limit_bytes / 2);
        WitnessBudget {
            limit_bytes,
            waiting_bytes,
        }
    }

    /// Limits the weights and tiles of all models while an item of `model` runs, and returns the
    /// limits of host memory. Tiles are on the GPU if they have a limit there.
    fn limit_weights(
        &self,
        model: &LoadedModel<S, B>,
        host_item_bytes: usize,
        gpu_tile_bytes: Option<usize>,
    ) -> EffectiveLimits {
        let host = self
            .limits
            .limits_during_item(host_item_bytes.saturating_add(self.caches.groups.base_bytes()));
        let is_tight = host.weight_bytes < self.limits.weight_bytes;
        for loaded in self.loaded_models.values() {
            let is_other = loaded.id != model.id;
            let half_weight_bytes = if is_tight && is_other {
                0
            } else {
                host.weight_bytes / 2
            };
            loaded.model.set_cache_limit(half_weight_bytes);
            loaded.set_tile_limit(match gpu_tile_bytes {
                Some(_) if is_other && gpu_tile_bytes != self.tile_bytes => 0,
                Some(bytes) => bytes,
                None => half_weight_bytes,
            });
        }
        host
    }

    /// Returns the memory needed by a job's largest item. Warns once for each job that may not fit
    /// even with empty caches.
    fn item_bytes(&self, model: &LoadedModel<S, B>, input: &PublicInput) -> usize {
        let size = limits::job_size(input);
        let key = (model.id, size);
        if let Some(bytes) = self.caches.item_bytes.get(&key) {
            return *bytes;
        }
        let needed_bytes = largest_item_for_size(&model.registered, size);
        let available_bytes = self
            .backend
            .own_memory()
            .unwrap_or_else(|| self.limits.proving_bytes());
        warn_if_short(size.tokens(), needed_bytes, available_bytes);
        self.caches
            .item_bytes
            .insert(key, Arc::new(needed_bytes), 1);
        needed_bytes
    }
}

fn forget_products(folder: &ModelFolder) {
    if let Some(products) = folder.product_cache() {
        products.clear();
    }
}

fn warn_if_short(tokens: usize, needed_bytes: usize, available_bytes: usize) {
    if needed_bytes > available_bytes {
        let remedy = "use nodes with more memory, more nodes, or fewer tokens";
        tracing::warn!(
            tokens,
            needed_bytes,
            available_bytes,
            "this node may run out of memory in this job: {remedy}"
        );
    }
}

impl<S: HashSuite, B: Backend + 'static> Engine for ProverEngine<S, B> {
    fn models(&self) -> Vec<[u8; 32]> {
        self.folders().keys().copied().collect()
    }

    fn run(
        &self,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<WorkOutput, EngineError> {
        let cpu_timer = usage::CpuTimer::begin();
        let model = self.get_or_load_model(&request.model, progress)?;
        // Progress is in permille, and the first 100 are for loading the model.
        progress(100);
        let outcome = crate::out_of_memory::catch(|| {
            self.watch_memory();
            self.run_group(&model, request, inputs, progress)
        });
        let outcome = outcome.unwrap_or_else(|| Err(EngineError::out_of_memory()));
        if outcome.as_ref().is_err_and(EngineError::is_out_of_memory) {
            // The next attempt has the caches' memory too, and sets their limits again.
            self.forget_values();
            self.caches.states.clear();
            for loaded in self.loaded_models.values() {
                loaded.model.set_cache_limit(0);
            }
        }
        if matches!(outcome, Err(EngineError::Model(_))) {
            // The products of damaged weights would fail the repaired model too.
            (self.folders().get(&request.model).into_iter()).for_each(forget_products);
        }
        let blob = outcome?;
        let core_us = u64::try_from(cpu_timer.spent().as_micros()).unwrap_or(u64::MAX);
        Ok(WorkOutput {
            blob,
            core_us,
            peak_bytes: usage::peak_memory_bytes(),
        })
    }
}
