//! Holds what the stages of a process share, and gives each node access to it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use obelysk_cuda::ResidentModels;
use obelysk_net::service::devices::DeviceReport;
use obelysk_runtime::inference::products::attach_for_node;
use ring::rand::{SecureRandom as _, SystemRandom};

use super::ModelId;
use super::gpus::StageGpus;
use super::members::{Members, Withdrawal, lock};
use super::weights::WeightCache;
use crate::resources::ProcessResources;
use crate::suites::ModelEngine;
use obelysk_net::identity::Id;
use obelysk_runtime::machine::{MemoryBudget, ResidentBytes};
use obelysk_runtime::models::model_folder::ModelFolder;

/// Generation starts afresh on GPUs that failed but still respond at most once in this time. After
/// a second failure the CPU generates, which is faster than loading the weights again and again.
const MIN_RESTART_INTERVAL: Duration = Duration::from_secs(600);

/// After this many wrong results of generating nodes within [`WRONG_RESULT_PERIOD`], the generating
/// node uses only its own GPUs. A GPU that errs now and then passes its test, and would get one
/// healthy node after another banned.
const MAX_WRONG_RESULTS: usize = 2;
const WRONG_RESULT_PERIOD: Duration = Duration::from_secs(24 * 3600);
const ISOLATION_REASON: &str = "after repeated wrong results, the process generates on one node's \
                                GPUs for up to a day; find the faulty GPU, and restart without it";

/// The state that lets the nodes of a process be stages of generation pipelines.
#[derive(Debug)]
pub struct StageHost {
    pub(super) folders: Mutex<BTreeMap<ModelId, Arc<ModelFolder>>>,
    /// The weights in host memory, of the stages that run on the CPU.
    pub(super) weights: Arc<WeightCache>,
    pub(super) resources: ProcessResources,
    /// The operator's limit on the weights of a stage, for each node that takes part in it.
    max_stage_bytes: usize,
    /// Tells the coordinator which nodes belong together, if there are several.
    pub(super) process_id: Option<Id<16>>,
    pub(super) members: Members,
    pub(super) gpu_only: bool,
    /// The generators, from which all nodes' provers gather their weights.
    resident_models: ResidentModels,
    /// The GPUs in use. They outlive a stream, so that a node that takes over loads nothing.
    gpus: Mutex<Option<Arc<StageGpus>>>,
    last_restart: Mutex<Option<Instant>>,
    /// Set after a wrong result, which any GPU of the process may have caused.
    is_test_due: AtomicBool,
    /// The times of the latest wrong results of nodes that have generated, newest first.
    wrong_results: Mutex<Vec<Instant>>,
}

impl StageHost {
    /// Creates a host for one node with these local models, and any that it downloads later.
    #[must_use]
    pub fn new(models: &[ModelFolder], budget: MemoryBudget) -> Self {
        Self::for_process(
            models,
            ProcessResources::new(budget.total_bytes() as u64, 1),
        )
    }

    /// Like [`Self::new`], for all nodes of a process.
    #[must_use]
    pub fn for_process(models: &[ModelFolder], resources: ProcessResources) -> Self {
        let mut id = [0; 16];
        let has_id = resources.nodes() > 1 && SystemRandom::new().fill(&mut id).is_ok();
        let entry = |folder: &ModelFolder| (folder.id, Arc::new(attach_for_node(folder.clone())));
        Self {
            folders: Mutex::new(models.iter().map(entry).collect()),
            weights: Arc::new(WeightCache::new(resources)),
            resources,
            max_stage_bytes: usize::MAX,
            process_id: has_id.then_some(Id(id)),
            members: Members::default(),
            gpu_only: false,
            resident_models: ResidentModels::default(),
            gpus: Mutex::default(),
            last_restart: Mutex::default(),
            is_test_due: AtomicBool::new(false),
            wrong_results: Mutex::default(),
        }
    }

    /// Offers the coordinator at most this much memory for the weights of stages, for each node.
    #[must_use]
    pub fn with_max_stage_bytes(self, max_stage_bytes: usize) -> Self {
        Self {
            max_stage_bytes,
            ..self
        }
    }

    /// Adds the GPUs of the next node's `engine`, if it has any. With `gpu_only`, a stage fails with
    /// its GPUs instead of continuing on the CPU.
    #[must_use]
    pub fn with_gpus_of(mut self, engine: &Arc<dyn ModelEngine>, gpu_only: bool) -> Self {
        engine.gather_from(&self.resident_models);
        self.members.push(engine.clone());
        Self { gpu_only, ..self }
    }

    /// Lets generation take all the memory of the GPUs so far, because their nodes will get no jobs.
    #[must_use]
    pub fn without_proving(mut self) -> Self {
        self.members.reserve_nothing_for_proving();
        self
    }

    /// Returns a live view of each node's part of the host memory used by resident weights, for
    /// [`CacheLimits::with_resident`](crate::CacheLimits::with_resident).
    #[must_use]
    pub fn resident_bytes(&self) -> ResidentBytes {
        self.weights.resident_bytes()
    }

    fn is_isolated(&self) -> bool {
        let oldest = lock(&self.wrong_results)
            .get(MAX_WRONG_RESULTS - 1)
            .copied();
        self.resources.nodes() > 1 && oldest.is_some_and(|at| at.elapsed() < WRONG_RESULT_PERIOD)
    }

    /// Returns the GPUs on which the node with this index can generate now. If they have changed,
    /// all weights are loaded again.
    pub(super) fn open_gpus(&self, index: usize) -> Arc<StageGpus> {
        let mut available = self.members.available();
        available.retain(|&member| member == index || !self.is_isolated());
        let mut current = lock(&self.gpus);
        let outdated = current.take_if(|gpus| gpus.is_discarded() || gpus.members != available);
        let open = || {
            let resident = self.resident_models.clone();
            let gpus = StageGpus::new(&self.members, available, self.gpu_only, resident);
            Arc::new(gpus.replacing(outdated.as_deref()))
        };
        current.get_or_insert_with(open).clone()
    }

    /// Returns the memory for weights that the coordinator should plan with.
    pub(super) fn offered_weight_bytes(&self, gpus: &StageGpus) -> u64 {
        let nodes = gpus.members.len().max(1);
        let limit = self.max_stage_bytes.saturating_mul(nodes) as u64;
        let on_gpus = gpus.memory().map(|memory| memory.weight_bytes);
        let on_cpu = || self.resources.stage_weight_bytes(&[]);
        on_gpus.unwrap_or_else(on_cpu).min(limit)
    }

    /// Returns how generation must give up `gpus`, if it must. After a failure, it first tests them.
    /// Blocking.
    pub(super) fn review(&self, gpus: &StageGpus) -> Option<Withdrawal> {
        if gpus.take_new_failure() | self.is_test_due.swap(false, Ordering::Relaxed) {
            let engines = gpus.members.iter().filter_map(|&i| self.members.engine(i));
            engines.for_each(ModelEngine::check_gpus);
        }
        let withdrawals = gpus.members.iter().map(|&i| self.members.withdrawal(i));
        let withdrawal = withdrawals.max().flatten();
        if withdrawal.is_none() && gpus.has_failed() {
            let mut last_restart = lock(&self.last_restart);
            if last_restart.is_none_or(|at| at.elapsed() > MIN_RESTART_INTERVAL) {
                *last_restart = Some(Instant::now());
                gpus.discard();
            }
        }
        // Once the wrong results have expired, the other nodes' GPUs return.
        let can_grow = !self.is_isolated() && self.members.available().len() > gpus.members.len();
        withdrawal
            .max(can_grow.then_some(Withdrawal::Orderly))
            .max(gpus.is_discarded().then_some(Withdrawal::Abrupt))
    }
}

/// One node's access to the [`StageHost`] of its process.
#[derive(Debug, Clone)]
pub(crate) struct StageNode {
    pub(super) host: Arc<StageHost>,
    /// The position of the node's call of [`StageHost::with_gpus_of`].
    pub(super) index: usize,
    pub(super) name: String,
}

impl StageNode {
    pub(crate) const fn new(host: Arc<StageHost>, index: usize, name: String) -> Self {
        Self { host, index, name }
    }

    /// Takes this node's GPUs away from generation, for good.
    pub(crate) fn withdraw(&self, how: Withdrawal) {
        self.host.members.withdraw(self.index, how);
    }

    /// Makes the process test all its GPUs, and load generation's weights onto them again.
    pub(crate) fn drop_gpu_weights(&self) {
        if self.host.members.has_had_role(&self.name) {
            let mut wrong_results = lock(&self.host.wrong_results);
            wrong_results.insert(0, Instant::now());
            wrong_results.truncate(MAX_WRONG_RESULTS);
        }
        if self.host.is_isolated() {
            tracing::warn!("{ISOLATION_REASON}");
        }
        self.host.is_test_due.store(true, Ordering::Relaxed);
        lock(&self.host.gpus).iter().for_each(|gpus| gpus.discard());
    }

    /// Returns the memory budgets of the node's own GPUs.
    pub(super) fn gpu_budgets(&self) -> &[usize] {
        let member = self.host.members.get(self.index);
        member.map_or(&[], |member| &member.gpu_budgets)
    }

    /// Returns how the node uses its GPUs.
    pub(crate) fn device_report(&self) -> DeviceReport {
        let members = &self.host.members;
        let mut report = DeviceReport::default();
        if self.gpu_budgets().is_empty() {
            return report;
        }
        report.proving_fallback = members
            .engine(self.index)
            .and_then(|it| it.proving_fallback());
        let gpus = lock(&self.host.gpus).clone();
        match members.generating_node().zip(gpus) {
            Some((name, gpus)) if name == self.name => {
                report.generation_gpus = gpus.count();
                report.stages = gpus.reports();
                if self.host.is_isolated() {
                    for stage in &mut report.stages {
                        stage.reason = Some(ISOLATION_REASON.to_owned());
                    }
                }
            }
            Some((name, gpus)) if gpus.members.contains(&self.index) => {
                report.generating_node = Some(name);
            }
            _ => {}
        }
        report
    }
}
