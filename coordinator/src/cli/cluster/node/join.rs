//! Implements `obelysk node join`, which runs one CPU node, or one node per GPU or group of GPUs,
//! in a single process. A *tied* node (`--tied`) is the child of another command: it stores no
//! identity and exits with its parent.

use super::doctor::low_memory_warning;
use super::{join_token, settings};
use crate::cli::args::JoinArgs;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::device;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::{Home, name_of};
use crate::cli::common::output::{Out, hex};
use obelysk_coordinator::local_cluster::PRODUCTS_VARIABLE;
use obelysk_cuda::CudaBackend;
use obelysk_cuda::gpu::Gpu;
use obelysk_cuda::groups::{form_group, partition};
use obelysk_model::infer::products::ProductCache;
use obelysk_net::error::{NodeError, TransportError};
use obelysk_net::identity::{IdentityError, IdentityStore, MachineSecret, Token};
use obelysk_net::watch::WatchExt as _;
use obelysk_node::model_cache::{ModelStorage, merge_cache};
use obelysk_node::resources::ProcessResources;
use obelysk_node::suites::ModelEngine;
use obelysk_node::worker::{is_ban, shutdown_signal};
use obelysk_node::{
    CacheLimits, ExitReason, Leave, Node, NodeSettings, ProcessMember, StageHost, SuiteEngine,
    calibration,
};
use obelysk_runtime::machine;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::hidden;
use obelysk_runtime::register::encoder::Encoder;
use obelysk_sdk::error::RequestError;
use std::io::Read as _;
use std::os::fd::AsFd as _;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use tokio::sync::watch;
use tokio::task::JoinSet;

/// Nice value for `--gentle`. The node gets about a tenth of a contended core and all of an idle
/// one.
pub(crate) const GENTLE_NICE: i32 = 10;

/// The folder, in the first node's state folder, that has those of the other nodes.
const FURTHER_NODES_FOLDER: &str = "cards";
/// The model cache's folder, in the first node's state folder.
const MODELS_FOLDER: &str = "models";

/// Serves until the coordinator stops or a shutdown signal arrives. Work in progress is finished
/// and delivered first.
pub(crate) fn run(out: &Out, home: &Home, args: JoinArgs) -> Result<(), Failure> {
    // The nice value is per thread, so it must be set before any other thread is spawned.
    if args.gentle
        && let Err(error) = rustix::process::nice(GENTLE_NICE)
    {
        tracing::warn!(%error, "cannot lower this node's CPU priority; it will compete with other processes");
    }
    let mut config = settings::read(args.config.as_deref())?;
    let split = args.split.unwrap_or(config.split.get()) as usize;
    config.name = args.name.unwrap_or(config.name);
    config.threads = args.threads.unwrap_or(config.threads);
    config.state = args.state.unwrap_or(config.state);
    config.token_file = args.token_file.unwrap_or(config.token_file);
    config.fetch_models_bytes = args.fetch_models.unwrap_or(config.fetch_models_bytes);
    config.give_up_after_s = args.give_up_after.unwrap_or(config.give_up_after_s);
    config.metrics_listen = args.metrics_listen.unwrap_or(config.metrics_listen);
    config.exit_when_idle_s = args.exit_when_idle.unwrap_or(config.exit_when_idle_s);
    config.preempt_hook = args.preempt_hook.unwrap_or(config.preempt_hook);
    config.preempt_notice = args.preempt_notice.unwrap_or(config.preempt_notice);
    config.share_listen = args.share_listen.unwrap_or(config.share_listen);
    config.share_advertise = args.share_advertise.unwrap_or(config.share_advertise);
    config.identity_from_token |= args.identity_from_token;
    config.preempt_grace_s = args.preempt_grace.unwrap_or(config.preempt_grace_s);
    config.device = args.device.device.unwrap_or(config.device);
    config.gpu_only |= args.device.gpu_only;
    config.validate()?;
    machine::share_among_processes(args.share_memory);
    crate::fit_allocator_to(machine::MemoryBudget::of_node(1).total_bytes());
    let token_file =
        (!config.token_file.as_os_str().is_empty()).then_some(config.token_file.as_path());
    // The token is needed only for the first join, so an enrolled node's token file may have been
    // deleted.
    let token_file = token_file.filter(|path| args.config.is_none() || path.exists());
    let token = join_token::read_token(args.token.as_deref(), token_file)?;
    let folder = state_folder(home, &config.state, &config.name);
    // Lock the state folder before loading anything, so that the command fails early if another
    // process uses it.
    let first_store = if args.tied {
        IdentityStore::Memory
    } else {
        IdentityStore::folder(&folder)?
    };
    config.machine = match &token {
        Some(token) if config.identity_from_token => {
            Some(MachineSecret::from_token(token, &config.name))
        }
        Some(_) => Some(MachineSecret::of_store(&first_store)?),
        None => None,
    };
    // A node that is allowed to download models can start without any.
    let mut models = if config.fetch_models_bytes > 0
        && args.model.is_empty()
        && home.names().is_empty()
        && !args.tied
    {
        Vec::new()
    } else {
        home.open_all(&args.model)?
    };
    // Offering a bare registration would keep the node from downloading that model's weights.
    if args.model.is_empty() {
        models.retain(obelysk_runtime::cluster::remote::has_weights);
    }
    for model in &models {
        let remedy = "remove --model, so that the node downloads them from the cluster";
        obelysk_runtime::cluster::remote::require_local_weights(model, remedy)?;
    }
    // Check hidden-weight models now, so that no proof is counted against their limit for a node
    // that cannot produce it.
    for model in models
        .iter()
        .filter(|model| model.registered.has_hidden_weights())
    {
        hidden::check_folder(&model.path, &model.registered).code(Code::Input)?;
    }
    rayon::ThreadPoolBuilder::new()
        .num_threads(config.cores() as usize)
        .build_global()
        .code(Code::Internal)?;
    if args.tied
        && let Some(products) = tie_to_parent()?
    {
        let attach = |model: ModelFolder| model.with_products(Some(products.clone()));
        models = models.into_iter().map(attach).collect();
    }
    let requested = config.device()?;
    let gpus = device::open_usable(out, home, requested.as_ref())?.gpus;
    let count = gpus.len();
    if split > count.max(1) {
        return Err(RequestError::TooFewGpus {
            requested: split,
            count,
        }
        .into());
    }
    let mut groups = partition(gpus, split);
    let configs = config.divide(groups.len());
    out.field(
        "node",
        configs
            .iter()
            .map(|node_config| node_config.name.as_str())
            .collect::<Vec<_>>()
            .join(", "),
    );
    for (node_config, gpus) in configs.iter().zip(&mut groups) {
        device::print_gpus(out, gpus);
        device::print_group(out, &node_config.name, gpus);
        // Each group of `--split` has links of its own. Generation connects the GPUs by itself.
        device::connect_gpus(out, gpus);
    }
    device::print_use(out, count, "generates and proves");
    models.iter().for_each(|model| {
        out.field(
            "offers",
            format_args!("{} {}", name_of(model), hex(&model.id)),
        )
    });
    // Nodes tied to a parent command use only local models and exit with that command, so they are
    // not calibrated.
    let calibration = if args.tied {
        None
    } else {
        calibration_model(out, home)
    };
    let models: Vec<_> = models.into_iter().chain(calibration).collect();
    // An explicit `--model` list means that the node must not download other models.
    let may_fetch = config.fetch_models_bytes > 0 && args.model.is_empty() && !args.tied;
    if !may_fetch && !config.share_listen.is_empty() {
        return Err(Failure::input(
            "only downloaded weights can be shared: remove --share-listen, or --model and \
             --fetch-models 0",
        ));
    }
    // Each GPU or group runs its own node, so every node after the first needs its own identity.
    let other_stores = (2..=configs.len())
        .map(|n| IdentityStore::folder(&folder.join(FURTHER_NODES_FOLDER).join(n.to_string())));
    let stores = std::iter::once(Ok(first_store))
        .chain(other_stores)
        .collect::<Result<Vec<_>, _>>()?;
    let process = Process {
        config: &config,
        models: &models,
        cache_folder: may_fetch.then(|| folder.join(MODELS_FOLDER)),
        stage_bytes: args.stage_bytes.unwrap_or(usize::MAX),
        proves: !args.without_proving,
        needs_all_nodes: requested.is_some(),
    };
    let nodes = process.start_nodes(stores, groups.into_iter().filter_map(form_group))?;
    // Report a node's failure in preference to the exit reasons of nodes that were merely stopped.
    let outcomes = runtime()?
        .block_on(serve_all(out, nodes, token, shutdown_signal(&config)))
        .into_iter()
        .collect::<Result<Vec<_>, _>>()?;
    let reason = outcomes.last().cloned().unwrap_or_default();
    out.json(&serde_json::json!({ "ended": reason }));
    out.field("ended", reason);
    Ok(())
}

/// One node in this process, running on the CPU, on one GPU or on a group of GPUs.
struct LocalNode {
    member: ProcessMember,
    store: IdentityStore,
    engine: Arc<dyn ModelEngine>,
    /// Whether the others go on if the cluster does not admit this node.
    is_optional: bool,
}

/// The settings and resources that the nodes of this process share.
struct Process<'a> {
    /// The settings before they are divided among the nodes.
    config: &'a NodeSettings,
    models: &'a [ModelFolder],
    /// `None` if the nodes download no models.
    cache_folder: Option<PathBuf>,
    stage_bytes: usize,
    proves: bool,
    /// Whether the user has named the GPUs.
    needs_all_nodes: bool,
}

impl Process<'_> {
    /// Creates a node for each store, on the next of `gpus` or else on the CPU.
    fn start_nodes(
        &self,
        stores: Vec<IdentityStore>,
        mut gpus: impl Iterator<Item = CudaBackend<Gpu>>,
    ) -> Result<Vec<LocalNode>, Failure> {
        let configs = self.config.divide(stores.len());
        let memory_bytes = machine::MemoryBudget::of_node(1).total_bytes() as u64;
        let resources = ProcessResources::new(memory_bytes, configs.len() as u32);
        let mut stages =
            StageHost::for_process(self.models, resources).with_max_stage_bytes(self.stage_bytes);
        let mut engines = Vec::new();
        for config in &configs {
            let mut limits = CacheLimits::from_budget(resources.node_budget())
                .with_resident(stages.resident_bytes())
                .with_cached_codewords(self.config.fetch_models_bytes);
            if let Some(bytes) = config.weight_bytes {
                limits = limits.with_weight_bytes(usize::try_from(bytes).unwrap_or(usize::MAX));
            }
            let models = self.models.to_vec();
            let engine =
                SuiteEngine::shared_on_backend(gpus.next(), config.gpu_only, models, limits);
            stages = stages.with_gpus_of(&engine, config.gpu_only);
            engines.push(engine);
        }
        if !self.proves {
            stages = stages.without_proving();
        }
        let memory_bytes = machine::memory().total / engines.len() as u64;
        let warnings = self
            .models
            .iter()
            .filter_map(|model| low_memory_warning(model, memory_bytes));
        warnings.for_each(|warning| tracing::warn!(node = self.config.name, "{warning}"));
        let storages = self.storages(&engines, memory_bytes);
        let local_models: Vec<_> = self.models.iter().map(|model| model.id).collect();
        let members = ProcessMember::open_all(configs, storages, &local_models, Some(stages));
        let nodes = members
            .map_err(node_failure)?
            .into_iter()
            .zip(stores)
            .zip(engines);
        Ok(nodes
            .enumerate()
            .map(|(index, ((member, store), engine))| LocalNode {
                // The machine may have joined with fewer GPUs, and its token may have expired since.
                is_optional: index > 0 && !self.needs_all_nodes && matches!(store.load(), Ok(None)),
                member,
                store,
                engine,
            })
            .collect())
    }

    /// Returns each engine's storage in the process's model cache, if there is one.
    fn storages(
        &self,
        engines: &[Arc<dyn ModelEngine>],
        memory_bytes: u64,
    ) -> Vec<Arc<dyn ModelStorage>> {
        let Some(folder) = &self.cache_folder else {
            return Vec::new();
        };
        let further_nodes = std::fs::read_dir(folder.with_file_name(FURTHER_NODES_FOLDER));
        for node in further_nodes.into_iter().flatten().flatten() {
            merge_cache(&node.path().join(MODELS_FOLDER), folder);
        }
        let storage = |engine: &Arc<dyn ModelEngine>| {
            Arc::new(NodeStorage {
                folder: folder.clone(),
                limit_bytes: self.config.fetch_models_bytes,
                memory_bytes,
                engine: engine.clone(),
            }) as Arc<dyn ModelStorage>
        };
        engines.iter().map(storage).collect()
    }
}

/// Runs all nodes until each has exited, and returns their exit reasons.
///
/// `stop` applies to all nodes. If one node fails, the others are drained too, so that the process
/// supervisor can restart them all. A restart would not help a banned node, so the others go on.
async fn serve_all(
    out: &Out,
    nodes: Vec<LocalNode>,
    token: Option<Token>,
    stop: impl Future<Output = Leave> + Send + 'static,
) -> Vec<Result<String, Failure>> {
    let (stop_sender, stop_receiver) = watch::channel(None);
    let stop_sender = Arc::new(stop_sender);
    let signal_sender = stop_sender.clone();
    tokio::spawn(async move { signal_sender.send_replace(Some(stop.await)) });
    let mut running = JoinSet::new();
    for LocalNode {
        member,
        store,
        engine,
        is_optional,
    } in nodes
    {
        let mut stop_receiver = stop_receiver.clone();
        let stop = async move {
            stop_receiver
                .wait_until(Option::is_some)
                .await
                .ok()
                .flatten()
                .unwrap_or(Leave::Drain)
        };
        let name = member.name().to_owned();
        let exit = Node::serve_as_member(member, store, token.clone(), engine, stop);
        running.spawn(async move { (name, is_optional, exit.await) });
    }
    let has_several_nodes = running.len() > 1;
    let mut outcomes = Vec::new();
    while let Some(joined) = running.join_next().await {
        let (name, is_optional, exit) =
            joined.unwrap_or_else(|panic| resume_unwind(panic.into_panic()));
        if let Err(error) = &exit
            && is_optional
            && is_not_admitted(error)
        {
            out.warn_on_stderr(&format!(
                "{name} needs a valid token, and the other nodes go on without its GPU: {error}"
            ));
            continue;
        }
        let is_banned = exit.as_ref().is_err_and(is_ban);
        let outcome = exit.map_err(node_failure).and_then(describe_exit);
        if let Err(failure) = &outcome
            && has_several_nodes
        {
            let consequence = if is_banned {
                "go on without its GPU"
            } else {
                stop_sender.send_replace(Some(Leave::Drain));
                "will finish their current work and exit"
            };
            out.note(&format!(
                "{name} has ended; the other nodes {consequence}: {:#}",
                failure.error
            ));
        }
        outcomes.push(outcome);
    }
    outcomes
}

/// Returns whether a node has no token, or the cluster has refused it.
fn is_not_admitted(error: &NodeError) -> bool {
    let is_missing_or_refused = matches!(
        error,
        NodeError::Identity(IdentityError::None { .. })
            | NodeError::Transport(TransportError::Refused { .. })
    );
    is_missing_or_refused && !is_ban(error)
}

fn node_failure(error: NodeError) -> Failure {
    let code = match error {
        NodeError::Address { .. } | NodeError::Config { .. } | NodeError::Identity(_) => {
            Code::Input
        }
        _ => Code::Cluster,
    };
    Failure {
        code,
        error: error.into(),
    }
}

/// Describes a clean exit. Losing the GPU is not a clean exit and is returned as an error.
fn describe_exit(exit: ExitReason) -> Result<String, Failure> {
    Ok(match exit {
        ExitReason::Drained => "asked to stop".to_owned(),
        ExitReason::Preempted => "the machine is about to be taken away".to_owned(),
        ExitReason::Idle => "there was nothing to do".to_owned(),
        ExitReason::Dismissed(reason) => reason,
        ExitReason::Lost(reason) => {
            return Err(Failure {
                code: Code::Cluster,
                error: anyhow::anyhow!(reason),
            });
        }
    })
}

/// Returns the calibration model, on which a node's proving speed is measured. Without it the node
/// still works, and its speed is learned gradually from real work.
fn calibration_model(out: &Out, home: &Home) -> Option<ModelFolder> {
    match calibration::open_or_create(&home.calibration()) {
        Ok(folder) => Some(folder),
        Err(error) => {
            out.note(&format!("this node is not calibrated: {error}"));
            None
        }
    }
}

/// A node's view of the models that this process downloads. Unlike locally registered models, they
/// are added and evicted as its work changes.
struct NodeStorage {
    folder: PathBuf,
    limit_bytes: u64,
    /// Memory available to this node, in bytes.
    memory_bytes: u64,
    engine: Arc<dyn ModelEngine>,
}

impl ModelStorage for NodeStorage {
    fn folder(&self) -> &Path {
        &self.folder
    }

    fn limit(&self) -> u64 {
        self.limit_bytes
    }

    fn encoder(&self) -> Encoder<'static> {
        self.engine.encoder()
    }

    fn adopt(&self, model: ModelFolder) {
        if let Some(warning) = low_memory_warning(&model, self.memory_bytes) {
            tracing::warn!("{warning}");
        }
        self.engine.adopt(model);
    }

    fn dropped(&self, model: &[u8; 32], segment: u32) {
        self.engine.forget_segment(model, segment);
    }
}

/// Returns the folder that stores a node's identity: the configured path, or else `nodes/NAME` in
/// the home folder.
pub(crate) fn state_folder(home: &Home, configured: &Path, name: &str) -> PathBuf {
    if !configured.as_os_str().is_empty() {
        return configured.to_owned();
    }
    // A node name can contain characters that are not safe in a folder name.
    let sanitise = |c: char| {
        if c.is_ascii_alphanumeric() || "-_".contains(c) {
            c
        } else {
            '_'
        }
    };
    home.root()
        .join("nodes")
        .join(name.chars().map(sanitise).collect::<String>())
}

/// Exits the process when standard input is closed, which happens both when the parent finishes and
/// when it is killed. Returns the parent's cache of products, if it serves one there.
fn tie_to_parent() -> std::io::Result<Option<Arc<ProductCache>>> {
    if std::env::var_os(PRODUCTS_VARIABLE).is_some() {
        let socket = std::io::stdin().as_fd().try_clone_to_owned()?;
        let cache = ProductCache::connect(socket.into(), || std::process::exit(0))?;
        return Ok(Some(Arc::new(cache)));
    }
    std::thread::spawn(|| {
        let mut sink = [0u8; 64];
        while std::io::stdin().read(&mut sink).is_ok_and(|n| n > 0) {}
        std::process::exit(0);
    });
    Ok(None)
}
