//! The [`Engine`] that proves: it runs the segment jobs of `obelysk-shard`, with inputs and results
//! encoded as in [`crate::job_bytes`].
//!
//! Each segment of a model (the embedding, a layer or the head) goes through these work items:
//! forward computes its output, commit commits to its activations, prove runs its sumchecks, and
//! open shows that the resulting claims match the commitments. In mode 2 and with joint trees,
//! joint items follow, in which all segments compute one shared opening.
//!
//! With layer groups, an item covers a whole group, and its prove item includes the opening.
//!
//! Every work item is self-contained. Committed values are cached until they are opened, so the
//! node that committed to a segment can prove it without committing again. Values that were
//! evicted, or committed on another node, are recomputed with identical results.

mod gpu_states;
mod group_cache;
mod groups;
mod hidden_weights;
mod joint_trees;
mod limits;

pub use limits::{CacheLimits, largest_item_of};

use crate::aggregated::{OpeningCache, OpeningState};
use crate::aggregated_bytes::{AggregatedRecord, AggregatedStep};
use crate::engine::{Engine, EngineError, WorkKind, WorkOutput, WorkRequest};
use crate::hidden::Share;
use crate::job_bytes::{
    CommitBlob, JobBytesError, JobSpec, OpenJob, claims_to_bytes, decode_claims, hidden_from_bytes,
    hidden_to_bytes, state_salt, strip_salt,
};
use crate::joint_trees::{JobChallenge, Tree};
use crate::local_prover::TILE_MEMORY_DIVISOR;
use crate::model_folder::ModelFolder;
use crate::usage;
use group_cache::GroupCache;
use hidden_weights::CommittedSlot;
use limits::WitnessBudget;
use obelysk_model::bounded_cache::{BoundedCache, Key};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::{StatementView as _, check_input};
use obelysk_protocol::verifier::proof::{MODE_AGGREGATED, MODE_FORKED};
use obelysk_shard::group::weight_cache_bytes;
use obelysk_shard::hidden_state;
use obelysk_shard::job::{self, Backend, Committed, JobError, LoadedModel, SegmentClaims};
use obelysk_shard::prover::commitment::RegisteredWords;
use std::collections::BTreeMap;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, PoisonError, RwLock, RwLockReadGuard};

/// Maximum number of models in memory. A node serves one, and a second while the cluster switches
/// models.
const MAX_LOADED_MODELS: usize = 2;
/// Maximum number of cached statements. Each running job has one.
const MAX_STATEMENTS: usize = 4;
/// Maximum number of cached digests of values: enough for all segments of the largest job.
const MAX_VALUE_DIGESTS: usize = 4096;
/// Device memory divided by this number caches committed values.
const COMMITTED_MEMORY_DIVISOR: usize = 3;
/// Device memory divided by this number caches the state between aggregated steps.
const AGGREGATED_MEMORY_DIVISOR: usize = 8;
/// Memory for finished pieces of layer groups: those of a whole proof of a large model.
const PIECE_CACHE_BYTES: usize = 32 << 20;

/// Values cached for later work items. The keys include the model, so engines of different suites
/// share the caches and their limits.
struct Caches<B: Backend> {
    /// Each segment's activations with their commitment, from commit until the opening.
    committed: BoundedCache<Committed<B>>,
    /// With joint trees, the digest of each segment's values, which takes the place of its root.
    value_digests: BoundedCache<Digest>,
    /// Committed segments with hidden weights, each valid for one proof.
    committed_hidden: BoundedCache<CommittedSlot<B>>,
    /// Each job's public statement and Fiat-Shamir seed, decoded from its challenge.
    statements: BoundedCache<OpenJob>,
    /// The memory needed by a job's largest item, by model and number of tokens.
    item_bytes: BoundedCache<usize, (Digest, usize)>,
    /// Each segment's state between the steps of the aggregated opening.
    joint: OpeningCache<B>,
    groups: GroupCache<B>,
    gpu_states: gpu_states::GpuStates<B>,
    /// The latest results of prove items of layer groups.
    pieces: BoundedCache<Vec<u8>>,
    /// Number of times that a segment's values were computed and committed to.
    commit_count: AtomicU64,
}

impl<B: Backend> Caches<B> {
    fn new(limits: &CacheLimits) -> Arc<Self> {
        Arc::new(Self {
            committed: BoundedCache::new(limits.committed_bytes),
            value_digests: BoundedCache::new(MAX_VALUE_DIGESTS),
            committed_hidden: BoundedCache::new(limits.committed_bytes),
            statements: BoundedCache::new(MAX_STATEMENTS),
            item_bytes: BoundedCache::new(MAX_STATEMENTS),
            joint: OpeningCache::new(limits.aggregated_bytes, limits.spill_folder.clone()),
            groups: GroupCache::new(),
            gpu_states: gpu_states::GpuStates::default(),
            pieces: BoundedCache::new(PIECE_CACHE_BYTES),
            commit_count: AtomicU64::new(0),
        })
    }
}

/// Proves segments of models registered for one hash suite. [`SuiteEngine`](crate::SuiteEngine)
/// handles all suites.
pub struct ProverEngine<S: HashSuite, B: Backend> {
    backend: Arc<B>,
    /// The backend for hidden weights. It is `backend`, unless that is a group of GPUs.
    hidden_backend: Arc<B>,
    folders: RwLock<BTreeMap<Digest, ModelFolder>>,
    limits: CacheLimits,
    /// The limit for weight tiles (blocks of a weight matrix, prepared for the backend) if they are
    /// in device memory. Otherwise they get half of the limit for weights.
    tile_bytes: Option<usize>,
    loaded_models: BoundedCache<LoadedModel<S, B>>,
    caches: Arc<Caches<B>>,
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
    pub fn for_suite<T: HashSuite>(&self) -> ProverEngine<T, B> {
        ProverEngine {
            hidden_backend: self.hidden_backend.clone(),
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

    /// Returns how often this engine, and those created by [`for_suite`](Self::for_suite),
    /// committed to a layer group, or to a segment of public weights. With enough memory that is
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

    /// Divides `bytes` of device memory: a third for committed values, an eighth for the state
    /// between aggregated steps, and a quarter for weight tiles. The rest is for the running item.
    #[must_use]
    pub fn with_device_memory(self, bytes: usize) -> Self {
        self.with_device_caches(bytes, bytes)
    }

    /// Like [`Self::with_device_memory`], for a backend that is a group of one or more GPUs. Hidden
    /// weights cannot be split, so they are proved on `first_gpu`.
    pub(crate) fn on_group(mut self, first_gpu: B) -> Self {
        let group_bytes = self.backend.own_memory().unwrap_or(0);
        let first_gpu_bytes = first_gpu.own_memory().unwrap_or(0);
        self.hidden_backend = Arc::new(first_gpu);
        self.with_device_caches(group_bytes, first_gpu_bytes)
    }

    /// Committed values and tiles are spread over the whole group. Joint states and the segments of
    /// hidden weights are on its first GPU.
    fn with_device_caches(mut self, group_bytes: usize, first_gpu_bytes: usize) -> Self {
        self.limits = self
            .limits
            .with_committed_bytes(group_bytes / COMMITTED_MEMORY_DIVISOR)
            .with_aggregated_bytes(first_gpu_bytes / AGGREGATED_MEMORY_DIVISOR);
        self.caches = Caches::new(&self.limits);
        self.caches
            .committed_hidden
            .set_limit(first_gpu_bytes / COMMITTED_MEMORY_DIVISOR);
        self.tile_bytes = Some(group_bytes / TILE_MEMORY_DIVISOR);
        self
    }

    /// Drops all values cached in the backend's memory. They are recomputed when needed.
    pub fn forget_values(&self) {
        self.caches.committed.clear();
        self.caches.value_digests.clear();
        self.caches.committed_hidden.clear();
        self.caches.joint.clear();
        self.caches.groups.clear();
        self.caches.gpu_states.clear();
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
    pub fn forget_all(&self) {
        self.forget_values();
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
            .is_some_and(|folder| folder.registered.epoch.is_some())
    }

    fn folders(&self) -> RwLockReadGuard<'_, BTreeMap<Digest, ModelFolder>> {
        self.folders.read().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds a model. Its weights are read and checked when first needed.
    pub fn adopt(&self, folder: ModelFolder) {
        self.folders
            .write()
            .unwrap_or_else(PoisonError::into_inner)
            .insert(folder.id, folder);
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
    /// Shrinks the caches so that the items of a job fit in the remaining memory.
    fn fit_caches(&self, model: &LoadedModel<S, B>, tokens: usize) -> WitnessBudget {
        let item_bytes = self.item_bytes(model, tokens);
        // With a GPU, items, values and tiles are in device memory, and only the weights are in
        // host memory.
        let gpu = self.tile_bytes.map(|tile_bytes| {
            let gpu_bytes = tile_bytes * TILE_MEMORY_DIVISOR;
            let mut limits = self.limits.limits_on_gpu(gpu_bytes, tile_bytes, item_bytes);
            if model.registered.is_grouped() {
                // A group's prover evicts tiles itself when a span needs the room.
                limits.weight_bytes = weight_cache_bytes(gpu_bytes, &model.registered);
            }
            limits
        });
        let host_item_bytes = if gpu.is_some() { 0 } else { item_bytes };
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
            loaded.set_tile_limit(match gpu {
                Some(gpu) if is_other && Some(gpu.weight_bytes) != self.tile_bytes => 0,
                Some(gpu) => gpu.weight_bytes,
                None => half_weight_bytes,
            });
        }
        let limit_bytes = gpu.unwrap_or(host).committed_bytes;
        // Waiting groups leave half to the running item, because their jobs may have ended.
        let waiting_bytes = self.caches.groups.limit_witnesses(limit_bytes / 2);
        let free_bytes = limit_bytes.saturating_sub(waiting_bytes);
        self.caches.committed.set_limit(free_bytes);
        let first_gpu_bytes = self.hidden_backend.own_memory().unwrap_or(usize::MAX);
        self.caches
            .committed_hidden
            .set_limit(free_bytes.min(first_gpu_bytes / COMMITTED_MEMORY_DIVISOR));
        WitnessBudget {
            limit_bytes,
            waiting_bytes,
        }
    }

    /// Returns the memory needed by a job's largest item. Warns once for each job that may not fit
    /// even with empty caches.
    fn item_bytes(&self, model: &LoadedModel<S, B>, tokens: usize) -> usize {
        let key = (model.id, tokens);
        if let Some(bytes) = self.caches.item_bytes.get(&key) {
            return *bytes;
        }
        let needed_bytes = limits::largest_item_of(&model.registered, tokens);
        let available_bytes = self
            .backend
            .own_memory()
            .unwrap_or_else(|| self.limits.proving_bytes());
        if needed_bytes > available_bytes {
            let remedy = "use nodes with more memory, more nodes, or fewer tokens";
            tracing::warn!(
                tokens,
                needed_bytes,
                available_bytes,
                "this node may run out of memory in this job: {remedy}"
            );
        }
        self.caches
            .item_bytes
            .insert(key, Arc::new(needed_bytes), 1);
        needed_bytes
    }
}

/// A work item with its inputs decoded.
struct DecodedItem<'a, S: HashSuite, B: Backend> {
    model: &'a LoadedModel<S, B>,
    spec: JobSpec,
    /// The segment's keys and permission to prove, if the job has hidden weights and carries them.
    share: Option<Share>,
    input: PublicInput,
    segment: usize,
    /// The hidden state that enters the segment; empty for segment 0.
    input_state: Vec<i32>,
    /// The cache key: a digest of the specification, the segment and the hidden state.
    cache_key: Key,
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
            if model.registered.is_grouped() {
                self.run_group(&model, request, inputs, progress)
            } else {
                self.run_segment(&model, request, inputs, progress)
            }
        });
        let outcome = outcome.unwrap_or_else(|| Err(EngineError::out_of_memory()));
        if outcome == Err(EngineError::out_of_memory()) {
            // The next attempt has the caches' memory too, and sets their limits again.
            self.forget_values();
            for loaded in self.loaded_models.values() {
                loaded.model.set_cache_limit(0);
            }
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

impl<'a, S: HashSuite, B: Backend> DecodedItem<'a, S, B> {
    fn segments(&self) -> usize {
        self.model.registered.segments(&self.input).count()
    }

    /// Returns whether all segments are opened together, in aggregated steps.
    fn has_aggregated_opening(&self) -> bool {
        self.spec.mode == MODE_AGGREGATED || self.model.registered.is_joint()
    }

    /// Encodes the hidden state that the segment passes on, as a forward blob. It is empty for the
    /// head. If the item has a `share`, a salt from the key of the outgoing boundary is appended.
    fn state_blob(&self, output_state: &[i32]) -> Vec<u8> {
        if self.segment + 1 == self.segments() {
            return Vec::new();
        }
        let mut blob = hidden_to_bytes(&self.model.registered.descriptor, output_state);
        blob.extend(
            self.share
                .iter()
                .flat_map(|share| state_salt(&share.edges.boundaries[1])),
        );
        blob
    }

    /// Returns the cache key of the joint state: a digest of everything that the segment's part in
    /// the aggregated opening depends on.
    fn aggregated_key(&self, challenge: &[u8], claims: &[u8]) -> Key {
        let lengths = [challenge.len(), claims.len()]
            .map(|n| (n as u64).to_le_bytes())
            .concat();
        blake3::Hasher::new()
            .update(&self.cache_key)
            .update(&lengths)
            .update(challenge)
            .update(claims)
            .finalize()
            .into()
    }

    /// Decodes the result of the segment's prove item.
    fn decode_segment_claims(
        &self,
        job: &OpenJob,
        blob: &[u8],
    ) -> Result<SegmentClaims, EngineError> {
        let model = &self.model.registered;
        let circuit = job
            .statement
            .circuit(model, self.segment)
            .map_err(|e| EngineError::Malformed(e.to_string()))?;
        let (boundaries, proof) =
            decode_claims(blob, model, self.input.tokens(), self.segment, &circuit)
                .map_err(malformed)?;
        Ok(SegmentClaims { boundaries, proof })
    }

    /// Decodes and validates a request's specification and the hidden state before its segment.
    fn decode(
        model: &'a LoadedModel<S, B>,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
    ) -> Result<Self, EngineError> {
        let share = Share::decode(&request.spec).map_err(malformed)?;
        let spec = share.as_ref().map_or_else(
            || JobSpec::decode(&request.spec),
            |share| Ok(share.job.clone()),
        );
        let spec = spec.map_err(malformed)?;
        if !matches!(spec.mode, MODE_FORKED | MODE_AGGREGATED) {
            return Err(EngineError::Malformed(
                "only layer groups are proved on nodes in mode 0".to_owned(),
            ));
        }
        let share = share.or_else(|| Share::for_segment(&spec, request.segment));
        let descriptor = &model.registered.descriptor;
        let segment = request.segment as usize;
        let input = spec.input();
        if spec.model != request.model || segment >= model.registered.segments(&input).count() {
            return Err(EngineError::Malformed(format!(
                "segment {segment} of a job for another model"
            )));
        }
        let missing =
            || EngineError::Malformed("the hidden state before the segment is missing".to_owned());
        check_input(descriptor, &input).map_err(|e| EngineError::Malformed(e.to_string()))?;
        let (input_state, bytes) = match segment {
            0 => (Vec::new(), &[][..]),
            _ => {
                let bytes = inputs.first().ok_or_else(missing)?;
                let state = strip_salt(
                    bytes,
                    share.as_ref().map(|share| &share.edges.boundaries[0]),
                )
                .map_err(malformed)?;
                (
                    hidden_from_bytes(
                        descriptor,
                        state,
                        hidden_state::state_len(descriptor, &input, segment),
                    )
                    .map_err(malformed)?,
                    bytes.as_slice(),
                )
            }
        };
        let key = blake3::Hasher::new()
            .update(&request.spec)
            .update(&request.segment.to_le_bytes())
            .update(bytes)
            .finalize();
        Ok(Self {
            model,
            spec,
            share,
            input,
            segment,
            input_state,
            cache_key: key.into(),
        })
    }
}

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Runs a work item of a model without layer groups, and returns its result.
    fn run_segment(
        &self,
        model: &LoadedModel<S, B>,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let item = DecodedItem::decode(model, request, inputs)?;
        self.fit_caches(model, item.input.tokens());
        Ok(match request.kind {
            // Only a registration with hidden weights has an epoch.
            kind if model.registered.epoch.is_some() => {
                self.run_with_hidden_weights(&item, kind, &request.extra, progress)?
            }
            WorkKind::Forward => {
                let output_state = job::hidden_after(
                    self.backend(),
                    model,
                    &item.input,
                    item.segment,
                    &item.input_state,
                )
                .map_err(job_error)?;
                hidden_to_bytes(
                    &model.registered.descriptor,
                    &output_state.unwrap_or_default(),
                )
            }
            WorkKind::Commit => {
                let committed = self.get_or_commit(&item)?;
                let (values, root) = if model.registered.is_joint() {
                    self.encode_values(&item, &committed)
                } else {
                    (Vec::new(), committed.root())
                };
                let commit = commit_blob(&item, root, &committed.hidden().unwrap_or_default());
                [commit.encode(), values].concat()
            }
            WorkKind::Prove => {
                let (job, committed) = self.statement_and_values(&item, &request.extra)?;
                progress(500);
                let statement = &job.statement;
                let seed = &job.seed;
                let claims = job::prove(
                    self.backend(),
                    model,
                    statement,
                    seed,
                    item.segment,
                    &committed,
                )
                .map_err(job_error)?;
                claims_to_bytes(&claims.boundaries, &claims.proof)
            }
            WorkKind::Open => {
                let claims_blob = inputs.last().map_or(&[][..], Vec::as_slice);
                if item.has_aggregated_opening() {
                    let (state, encoded_sumchecks) =
                        self.reduce_segment(&item, &request.extra, claims_blob, progress)?;
                    self.caches.joint.insert(
                        self.backend(),
                        item.aggregated_key(&request.extra, claims_blob),
                        state,
                    );
                    encoded_sumchecks
                } else {
                    self.open_segment(&item, &request.extra, claims_blob, progress)?
                }
            }
            WorkKind::Joint => self.run_aggregated_step(&item, &request.extra, inputs, progress)?,
        })
    }

    /// Computes the segment's opening in mode 1.
    fn open_segment(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge: &[u8],
        claims_blob: &[u8],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let (job, committed) = self.statement_and_values(item, challenge)?;
        progress(500);
        let claims = item.decode_segment_claims(&job, claims_blob)?;
        let opening = job::open_claims(
            self.backend(),
            item.model,
            &job.statement,
            &job.seed,
            item.segment,
            &committed,
            &claims,
        )
        .map_err(job_error)?;
        self.caches.committed.remove(&item.cache_key);
        let mut out = Vec::new();
        opening.write(&mut out);
        Ok(out)
    }

    /// Runs the sumchecks of the segment's rows in mode 2. Returns the state before the first joint
    /// step, and the encoded sumchecks.
    fn reduce_segment(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge: &[u8],
        claims_blob: &[u8],
        progress: &dyn Fn(u32),
    ) -> Result<(OpeningState<B>, Vec<u8>), EngineError> {
        let (job, committed) = self.statement_and_values(item, challenge)?;
        progress(500);
        let claims = item.decode_segment_claims(&job, claims_blob)?;
        let reduction = job::reduce_claims(
            self.backend(),
            item.model,
            &job.statement,
            &job.seed,
            item.segment,
            &committed,
            &claims,
        )
        .map_err(job_error)?;
        // No earlier check binds the claims to the committed values, and the node that continues
        // from here is accountable for both.
        if !reduction.segment.part.satisfies_claims(self.backend()) {
            return Err(EngineError::Disagrees(
                "the claims do not match the committed values".to_owned(),
            ));
        }
        let mut encoded_sumchecks = Vec::new();
        reduction.rows.write(&mut encoded_sumchecks);
        let row_log = item.model.registered.opening().h as usize;
        Ok((
            OpeningState::new(reduction, &encoded_sumchecks, row_log),
            encoded_sumchecks,
        ))
    }

    /// Computes the segment's part in an aggregated step of mode 2. The last inputs are the results of
    /// prove and open, and the challenge.
    fn run_aggregated_step(
        &self,
        item: &DecodedItem<'_, S, B>,
        record_bytes: &[u8],
        inputs: &[Vec<u8>],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let (audited_tree, record_bytes) = Tree::audited_by(record_bytes);
        let record = AggregatedRecord::decode(record_bytes).map_err(malformed)?;
        if !item.has_aggregated_opening()
            || !record.fits(item.segments(), &item.model.registered.opening())
        {
            return Err(EngineError::Malformed(
                "this job has no such joint step".to_owned(),
            ));
        }
        let Some(([.., claims_blob, _], challenge)) = inputs
            .split_last()
            .map(|(challenge, rest)| (rest, challenge))
        else {
            return Err(EngineError::Malformed(
                "a joint step takes claims, rows and challenge".to_owned(),
            ));
        };
        let key = item.aggregated_key(challenge, claims_blob);
        let mut state = match self
            .caches
            .joint
            .take(self.backend(), &key, &record, item.segment)
        {
            Some(state) => state,
            None => {
                self.reduce_segment(item, challenge, claims_blob, progress)?
                    .0
            }
        };
        progress(700);
        let open_trees = |weight_codewords: Option<&RegisteredWords>, positions: &[usize]| {
            let (_, committed) = self.statement_and_values(item, challenge)?;
            job::answer_queries(
                self.backend(),
                item.model,
                item.segment,
                &*committed,
                weight_codewords,
                positions,
            )
            .map_err(job_error)
        };
        let mut part = state.part(self.backend(), &record, item.segment, &open_trees)?;
        if record.step(item.model.registered.opening().h as usize) != AggregatedStep::Answers {
            self.caches.joint.insert(self.backend(), key, state);
            return Ok(part);
        }
        if item.model.registered.is_joint() {
            Self::weight_paths(item, &record.positions)?.append_to(&mut part);
        }
        if let Some(tree) = audited_tree {
            let data = self.audited_data(item, challenge, tree)?;
            part = [blake3::hash(&part).as_bytes(), data.as_slice()].concat();
        }
        self.caches.committed.remove(&item.cache_key);
        Ok(part)
    }

    /// Returns the segment's committed values, computing them unless they are cached. Callers evict
    /// them after the opening, since they are needed again only if its result is lost. If they were
    /// freed late, the next job would have to get fresh memory from the system, page by page.
    fn get_or_commit(
        &self,
        item: &DecodedItem<'_, S, B>,
    ) -> Result<Arc<Committed<B>>, EngineError> {
        self.caches.committed.get_or_compute(item.cache_key, || {
            let committed = self.commit(item)?;
            let bytes = committed.bytes();
            Ok((committed, bytes))
        })
    }

    fn commit(&self, item: &DecodedItem<'_, S, B>) -> Result<Committed<B>, EngineError> {
        let committed = job::commit(
            self.backend(),
            item.model,
            &item.input,
            item.segment,
            &item.input_state,
        )
        .map_err(job_error)?;
        self.caches.commit_count.fetch_add(1, Ordering::Relaxed);
        Ok(committed)
    }

    /// Returns the statement and the committed values for an item that follows the challenge, after
    /// checking the segment's root.
    fn statement_and_values(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge_bytes: &[u8],
    ) -> Result<(Arc<OpenJob>, Arc<Committed<B>>), EngineError> {
        let (job, challenge) = self.decode_statement(item, challenge_bytes)?;
        if item.model.registered.is_joint() {
            return Ok((job, self.values_in_joint_tree(item, &challenge)?));
        }
        let committed = self.get_or_commit(item)?;
        check_root(challenge.commit_root(item.segment), committed.root())?;
        Ok((job, committed))
    }

    /// Decodes a challenge, and returns it after the statement with its seed.
    fn decode_statement(
        &self,
        item: &DecodedItem<'_, S, B>,
        challenge_bytes: &[u8],
    ) -> Result<(Arc<OpenJob>, JobChallenge), EngineError> {
        let registered = &item.model.registered;
        let challenge = JobChallenge::decode(challenge_bytes, registered, item.segments())
            .map_err(malformed)?;
        let key = blake3::Hasher::new()
            .update(&item.spec.encode())
            .update(challenge_bytes)
            .finalize();
        let job = self.caches.statements.get_or_compute(key.into(), || {
            let job = challenge.challenge().open::<S>(registered, &item.spec);
            job.map(|job| (job, 1))
                .map_err(|e| EngineError::Malformed(format!("challenge: {e}")))
        })?;
        Ok((job, challenge))
    }
}

/// Builds the result of a commit item: the root, the digest of the outgoing hidden state and, for
/// the head, the model's output.
fn commit_blob<S: HashSuite, B: Backend>(
    item: &DecodedItem<'_, S, B>,
    root: Digest,
    output_state: &[i32],
) -> CommitBlob {
    let descriptor = &item.model.registered.descriptor;
    let is_head = item.segment + 1 == item.segments();
    let output = if is_head {
        hidden_state::output(descriptor, &item.input, &item.input_state)
    } else {
        Vec::new()
    };
    CommitBlob {
        root,
        after: blake3::hash(&item.state_blob(output_state)).into(),
        output,
    }
}

fn check_root(expected: Option<Digest>, computed: Digest) -> Result<(), EngineError> {
    if expected == Some(computed) {
        Ok(())
    } else {
        Err(EngineError::Disagrees(
            "the committed root does not match".to_owned(),
        ))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
fn malformed(e: JobBytesError) -> EngineError {
    EngineError::Malformed(e.to_string())
}

/// Blames a prover error on the request, on another node's result, on this node's copy of the
/// model, or on a bug.
fn job_error(e: JobError) -> EngineError {
    match e {
        _ if crate::out_of_memory::is_cause_of(&e) => EngineError::out_of_memory(),
        JobError::Infer(_)
        | JobError::Redacted(_)
        | JobError::Hidden { .. }
        | JobError::HiddenValue(_)
        | JobError::Completion { .. } => EngineError::Malformed(e.to_string()),
        JobError::Verify(_) => EngineError::Disagrees(e.to_string()),
        JobError::Register(_) | JobError::Store(_) | JobError::Epoch | JobError::Counted(_) => {
            EngineError::Model(e.to_string())
        }
        JobError::Witness(_)
        | JobError::Circuit(_)
        | JobError::Opening(_)
        | JobError::Aggregate(_)
        | JobError::Place => EngineError::Internal(e.to_string()),
    }
}
