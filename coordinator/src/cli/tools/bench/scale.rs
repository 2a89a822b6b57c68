//! Implements `obelysk bench scale`, which generates and proves with a model too large for any
//! single process, using real processes with capped memory.

use super::coordinator_cost::CoordinatorCost;
use super::layout::{self, LayoutArgs};
use super::process::{self, Process, Usage, command};
use super::seeded_model::SeededModel;
use crate::cli::args::AdminArgs;
use crate::cli::cluster::admin_client::AdminClient;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::cluster::node::join_token;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size, hex};
use crate::cli::proving::compress::check_writable;
use anyhow::anyhow;
use clap::Args;
use obelysk_coordinator::bench::parse_shape;
use obelysk_model::weights::segment_shapes;
use obelysk_net::service::placement::{self, Share};
use obelysk_net::usage;
use obelysk_protocol::circuit::segment_count;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::ungrouped::trees::trees_name;
use serde_json::{Value, json};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// Delay between the start of generation and killing a pipeline stage (one node).
const KILL_DELAY: Duration = Duration::from_secs(1);
/// Nodes that use less than [`IDLE_CORE_SECONDS`] in this time have stopped loading.
const IDLE_PERIOD: Duration = Duration::from_secs(5);
const IDLE_CORE_SECONDS: f64 = 0.2;
/// A cluster has stalled if none of its processes uses [`MIN_ACTIVE_CORE_SECONDS`] within this many
/// polls: ten minutes, without any time for which the machine was suspended.
const STALL_POLLS: u32 = 6000;
const MIN_ACTIVE_CORE_SECONDS: f64 = 10.0;
/// Default memory cap of the coordinator and the client, unless the nodes' cap is lower.
const SMALL_PROCESS_BYTES: u64 = 2_000_000_000;

/// Arguments of `bench scale`.
#[derive(Debug, Args)]
pub(crate) struct ScaleArgs {
    /// Model shape: a preset name, or width,heads,kv_heads,head_dim,ffn. The weights are random,
    /// derived from a seed, and never stored.
    #[arg(long, required_unless_present = "model", conflicts_with = "model")]
    shape: Option<String>,
    /// Number of layers [default: the shape's].
    #[arg(long, requires = "shape", value_parser = clap::value_parser!(u32).range(1..=1024))]
    layers: Option<u32>,
    /// Use this registered 16-bit decoder instead of a shape. It is pushed to the coordinator, and
    /// the nodes download their layers.
    #[arg(long, conflicts_with_all = ["groups", "cache"])]
    model: Option<String>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Keep the random model's hash trees in this folder, so that later runs skip registering.
    #[arg(long, value_name = "DIR")]
    cache: Option<PathBuf>,
    /// Number of node processes.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=64))]
    nodes: u32,
    /// Memory cap of each node, in MB. The client gets the same cap, up to 2,000 MB.
    #[arg(long, value_name = "MB", default_value_t = 11_000, value_parser = clap::value_parser!(u64).range(100..=100_000_000))]
    node_memory: u64,
    /// Memory cap of the coordinator, in MB [default: the client's].
    #[arg(long, value_name = "MB", value_parser = clap::value_parser!(u64).range(100..=100_000_000))]
    coordinator_memory: Option<u64>,
    /// Number of prompt tokens.
    #[arg(long, default_value_t = 6, value_parser = clap::value_parser!(u32).range(1..=4095))]
    prompt_tokens: u32,
    /// Number of tokens to generate.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=4095))]
    max_tokens: u32,
    /// Kill the second pipeline stage, or the only one, during generation, to test recovery.
    #[arg(long)]
    kill: bool,
    /// Also prove in a single process without a memory cap, and require an identical proof.
    #[arg(long)]
    compare: bool,
    /// Write the proof to this file. A random model's registration stays only with --cache.
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Runs `bench scale`.
pub(crate) fn run(out: &Out, home: &Home, args: &ScaleArgs) -> Result<(), Failure> {
    if args.kill && args.nodes < 2 {
        return Err(Failure::input("--kill needs at least two nodes"));
    }
    if let Some(path) = &args.out {
        check_writable(path)?;
    }
    std::fs::create_dir_all(home.root())?;
    let work_dir = tempfile::Builder::new()
        .prefix(".bench-")
        .tempdir_in(home.root())?;
    let model = match &args.model {
        Some(name) => crate::cli::model::register::open(out, home, name)
            .and_then(crate::cli::model::register::with_weights)?,
        None => seeded_model(out, home, args, work_dir.path())?,
    };
    let register_core_seconds = usage::cpu_time().as_secs_f64();
    let descriptor = &model.registered.descriptor;
    let shapes =
        (0..segment_count(descriptor)).flat_map(|segment| segment_shapes(descriptor, segment));
    let weights: u64 = shapes
        .map(|(_, inputs, outputs)| (inputs * outputs) as u64)
        .sum();
    out.field(
        "model",
        format_args!(
            "{:.2} G weights, {}, {}",
            weights as f64 / 1e9,
            // Each 16-bit weight takes two bytes.
            format_size(2 * weights),
            layout::describe(&model.registered)
        ),
    );
    let mut cluster = CappedCluster::start(args, &model, work_dir.path())?;
    let started = Instant::now();
    if args.model.is_some() {
        cluster.wait_for_weights()?;
    }
    let coordinator_before = cluster.coordinator_cost()?;
    let nodes_before = cluster.node_core_seconds();
    let client_output = cluster.prove(args, &model)?;
    let seconds = started.elapsed().as_secs_f64();
    let coordinator = cluster.coordinator_cost()?.since(coordinator_before);
    let node_core_seconds = cluster.node_core_seconds() - nodes_before;
    cluster.processes.clear();
    if let Some(path) = &args.out {
        std::fs::copy(work_dir.path().join("cluster.obk"), path)
            .map_err(|error| obelysk_sdk::Error::Write(path.clone(), error))?;
    }
    if args.compare {
        compare_with_single_process(args, &model, work_dir.path())?;
    }
    let phases = client_output["phases"]
        .as_array()
        .cloned()
        .unwrap_or_default();
    // Forward work items recompute a segment's activations (rows). They are needed only if the rows
    // that the pipeline stages saved during generation were not used.
    let has_forward_items = phases.iter().any(|phase| phase["name"] == "forward");
    out.json(&json!({
        "weights": weights, "register_core_seconds": register_core_seconds, "seconds": seconds, "proof_bytes": client_output["proof_bytes"],
        "phases": phases, "forward_items": has_forward_items, "processes": cluster.usage, "same_as_one_process": args.compare.then_some(true),
        "trees": trees_name(&model.registered), "groups": model.registered.groups().count(),
        "coordinator": coordinator, "node_core_seconds": node_core_seconds,
    }));
    out.field(
        "proof",
        format_args!(
            "{}, verified by the client",
            format_size(client_output["proof_bytes"].as_u64().unwrap_or(0))
        ),
    );
    out.field(
        "time",
        format_args!("{seconds:.1} s to load, generate and prove"),
    );
    out.field(
        "forward items",
        if has_forward_items {
            "some were needed"
        } else {
            "none: the stages' rows were used"
        },
    );
    out.field("coordinator", coordinator);
    out.field("nodes", format_args!("{node_core_seconds:.1} core-s"));
    out.heading("Each process, since its start");
    for Usage {
        name,
        core_seconds,
        peak_memory_bytes,
    } in &cluster.usage
    {
        out.field(
            name,
            format_args!(
                "{core_seconds:.1} core-s, peak memory {}",
                format_size(*peak_memory_bytes)
            ),
        );
    }
    if args.compare {
        out.field("one process", "gives the same tokens and proof bytes");
    }
    Ok(())
}

fn seeded_model(
    out: &Out,
    home: &Home,
    args: &ScaleArgs,
    work_dir: &Path,
) -> Result<ModelFolder, Failure> {
    let shape = parse_shape(args.shape.as_deref().unwrap_or_default(), args.layers)?;
    let parent = args.cache.as_deref().unwrap_or(work_dir);
    let tokens = args.prompt_tokens + args.max_tokens;
    let options = args.layout.options();
    let model = SeededModel::open_or_register(out, home, &shape, tokens, &options, parent)?;
    let registered = if model.was_cached {
        format!("earlier, in {}", model.folder.path.display())
    } else {
        format!("{:.1} core-s", usage::cpu_time().as_secs_f64())
    };
    out.field("registered", registered);
    Ok(model.folder)
}

/// Adds the arguments of the proof that is measured.
fn add_prove_args<'a>(
    command: &'a mut Command,
    args: &ScaleArgs,
    model: &ModelFolder,
) -> &'a mut Command {
    let vocab = model.registered.descriptor.vocab();
    let ids: Vec<String> = (0..args.prompt_tokens)
        .map(|i| ((17 + 31 * i) % vocab).to_string())
        .collect();
    command.args([
        "prove",
        "--ids",
        &ids.join(","),
        "--ignore-eos",
        "--allow-wraparound",
    ]);
    command.args(["--max-tokens", &args.max_tokens.to_string()])
}

/// Proves the same input in one process, and checks that the proof equals the cluster's.
fn compare_with_single_process(
    args: &ScaleArgs,
    model: &ModelFolder,
    work_dir: &Path,
) -> Result<(), Failure> {
    let mut single_process = command(&work_dir.join("alone"), None)?;
    add_prove_args(&mut single_process, args, model)
        .arg("--model")
        .arg(&model.path)
        .arg("--out")
        .arg(work_dir.join("alone.obk"));
    Process::start("single process", &mut single_process)?.read_result()?;
    if std::fs::read(work_dir.join("alone.obk"))? != std::fs::read(work_dir.join("cluster.obk"))? {
        return Err(anyhow!(
            "the cluster's proof differs from that of one process; report this"
        ))
        .code(Code::Internal);
    }
    Ok(())
}

/// A coordinator and its nodes, each a process with a memory cap.
struct CappedCluster {
    work_dir: PathBuf,
    address: String,
    /// The client's `--model` argument: the model id, or a folder that holds only the registration.
    model_name: String,
    /// The coordinator, then the nodes.
    processes: Vec<Process>,
    usage: Vec<Usage>,
    polls: u32,
    /// The CPU time of each process at the last check for a stall.
    checked_core_seconds: Vec<f64>,
}

impl CappedCluster {
    fn start(args: &ScaleArgs, model: &ModelFolder, work_dir: &Path) -> Result<Self, Failure> {
        let home = work_dir.join("coordinator");
        let is_pushed = args.model.is_some();
        let registration = work_dir.join("registration");
        let cap = args
            .coordinator_memory
            .map_or(small_process_cap(args), |mb| mb * 1_000_000);
        if !is_pushed {
            process::copy_registration(model, &registration)?;
        }
        let known = (!is_pushed).then_some(&*registration);
        let mut serve_command = process::coordinator_command(&home, Some(cap), known)?;
        let mut coordinator = Process::start("coordinator", &mut serve_command)?;
        let address = coordinator.read_text("address")?;
        let token = process::create_token(&home, args.nodes)?;
        let mut processes = vec![coordinator];
        let threads = std::thread::available_parallelism()
            .map_or(1, usize::from)
            .div_ceil(args.nodes as usize);
        for name in (1..=args.nodes).map(|i| format!("node-{i}")) {
            let mut join_command =
                command(&work_dir.join(&name), Some(args.node_memory * 1_000_000))?;
            join_command.args([
                "node",
                "join",
                "--device",
                "cpu",
                "--name",
                &name,
                "--threads",
                &threads.to_string(),
                "--give-up-after",
                "60",
            ]);
            if !is_pushed {
                join_command.arg("--model").arg(&model.path);
            }
            processes.push(Process::start(
                &name,
                join_command.env(join_token::TOKEN_VARIABLE, &token),
            )?);
        }
        let model_name = if is_pushed {
            hex(&model.id)
        } else {
            registration.display().to_string()
        };
        let mut cluster = Self {
            work_dir: work_dir.to_owned(),
            address,
            model_name,
            checked_core_seconds: vec![0.0; processes.len()],
            processes,
            usage: Vec::new(),
            polls: 0,
        };
        cluster.wait_for_nodes(args.nodes)?;
        if is_pushed {
            Process::start(
                "administrator",
                command(&home, None)?
                    .args(["model", "push"])
                    .arg(&model.path),
            )?
            .read_result()?;
        }
        Ok(cluster)
    }

    fn admin_file(&self) -> PathBuf {
        crate::cli::cluster::admin_client::admin_file(
            &self.work_dir.join("coordinator").join("coordinator"),
        )
    }

    async fn admin_client(&self) -> Result<AdminClient, Failure> {
        AdminClient::open(
            &Home::find(Some(self.work_dir.clone()))?,
            &AdminArgs {
                admin: Some(self.admin_file()),
            },
        )
        .await
    }

    fn wait_for_nodes(&mut self, nodes: u32) -> Result<(), Failure> {
        runtime()?.block_on(async {
            let admin_client = self.admin_client().await?;
            while admin_client.workers().await?.len() < nodes as usize {
                self.require_running(None)?;
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            admin_client.close();
            Ok(())
        })
    }

    /// Waits until the nodes have downloaded a pushed model, so that this does not count as the
    /// job's traffic. Nodes stop early if their disks are full.
    fn wait_for_weights(&mut self) -> Result<(), Failure> {
        runtime()?.block_on(async {
            let admin_client = self.admin_client().await?;
            let mut stream = admin_client
                .dialer()?
                .open(placement::SERVICE)
                .await
                .code(Code::Cluster)?;
            admin_client.close();
            let mut core_seconds = 0.0;
            let mut last_active = Instant::now();
            while last_active.elapsed() < IDLE_PERIOD
                && !is_loaded(&placement::shares(&mut stream).await.code(Code::Cluster)?)
            {
                tokio::time::sleep(POLL_INTERVAL).await;
                self.require_running(None)?;
                if self.node_core_seconds() > core_seconds + IDLE_CORE_SECONDS {
                    core_seconds = self.node_core_seconds();
                    last_active = Instant::now();
                }
            }
            stream.close().await;
            Ok(())
        })
    }

    /// Samples all processes, and returns what the coordinator has used since its start.
    fn coordinator_cost(&mut self) -> Result<CoordinatorCost, Failure> {
        let status = runtime()?.block_on(async {
            let admin_client = self.admin_client().await?;
            let status = admin_client.status().await;
            admin_client.close();
            status
        })?;
        for process in &mut self.processes {
            process.sample_usage();
        }
        let coordinator = &self.processes[0];
        Ok(CoordinatorCost {
            core_seconds: coordinator.usage().core_seconds,
            traffic_bytes: status.received_bytes + status.sent_bytes,
            disk_write_bytes: coordinator.written_bytes(),
            peak_memory_bytes: coordinator.usage().peak_memory_bytes,
        })
    }

    /// Returns the nodes' CPU time at the last sample.
    fn node_core_seconds(&self) -> f64 {
        self.processes[1..]
            .iter()
            .map(|node| node.usage().core_seconds)
            .sum()
    }

    /// Samples the resource usage of all processes, and fails if any has exited other than the
    /// `killed` one, or if the cluster has stalled.
    fn require_running(&mut self, killed: Option<&str>) -> Result<(), Failure> {
        for process in self
            .processes
            .iter_mut()
            .filter(|process| Some(process.usage().name.as_str()) != killed)
        {
            if !process.sample_usage() {
                let name = process.usage().name;
                let role = if name == "coordinator" {
                    "coordinator"
                } else {
                    "node"
                };
                return Err(anyhow!(
                    "{name} has ended, probably at its memory cap; raise --{role}-memory"
                ))
                .code(Code::Cluster);
            }
        }
        self.polls += 1;
        if self.polls.is_multiple_of(STALL_POLLS) && self.was_idle() {
            return Err(anyhow!(
                "the cluster has been idle for ten minutes; set OBELYSK_LOG=info to see why"
            ))
            .code(Code::Cluster);
        }
        Ok(())
    }

    /// Returns whether all processes have been idle since the last call, if the system tells.
    fn was_idle(&mut self) -> bool {
        let mut is_idle = self.node_core_seconds() > 0.0;
        for (process, checked) in self.processes.iter().zip(&mut self.checked_core_seconds) {
            let used = process.usage().core_seconds;
            is_idle &= used - std::mem::replace(checked, used) < MIN_ACTIVE_CORE_SECONDS;
        }
        is_idle
    }

    /// Generates and proves from a client that has no weights, and returns the client's JSON
    /// output.
    fn prove(&mut self, args: &ScaleArgs, model: &ModelFolder) -> Result<Value, Failure> {
        let mut prove_command =
            command(&self.work_dir.join("client"), Some(small_process_cap(args)))?;
        add_prove_args(&mut prove_command, args, model).args([
            "--model",
            &self.model_name,
            "--coordinator",
            &self.address,
        ]);
        prove_command
            .arg("--client")
            .arg(self.admin_file())
            .arg("--out")
            .arg(self.work_dir.join("cluster.obk"));
        let mut client = Process::start("client", &mut prove_command)?;
        runtime()?.block_on(async {
            let admin_client = self.admin_client().await?;
            let mut stream = admin_client
                .dialer()?
                .open(placement::SERVICE)
                .await
                .code(Code::Cluster)?;
            admin_client.close();
            let mut generating_since = None;
            let mut killed: Option<String> = None;
            while client.sample_usage() {
                self.require_running(killed.as_deref())?;
                tokio::time::sleep(POLL_INTERVAL).await;
                if args.kill && killed.is_none() {
                    let shares = placement::shares(&mut stream).await.code(Code::Cluster)?;
                    if is_generating(&shares)
                        && generating_since.get_or_insert_with(Instant::now).elapsed() > KILL_DELAY
                    {
                        killed = stages(&shares)
                            .take(2)
                            .last()
                            .map(|share| share.node_name.clone());
                        self.processes
                            .iter_mut()
                            .filter(|node| Some(node.usage().name) == killed)
                            .for_each(Process::kill);
                    }
                }
            }
            stream.close().await;
            if args.kill && killed.is_none() {
                return Err(Failure::input(
                    "the run ended before a stage could be killed; raise --max-tokens",
                ));
            }
            Ok(())
        })?;
        self.usage = self
            .processes
            .iter()
            .chain([&client])
            .map(Process::usage)
            .collect();
        client.read_result()
    }
}

/// Returns the nodes of the first replica, which generates a single request.
fn stages(shares: &[Share]) -> impl Iterator<Item = &Share> {
    shares.iter().filter(|share| share.replica == Some(0))
}

/// Returns whether all nodes have loaded their segments, and a stage has some in memory.
fn is_generating(shares: &[Share]) -> bool {
    is_loaded(shares) && stages(shares).any(|share| share.stage_resident > 0)
}

fn is_loaded(shares: &[Share]) -> bool {
    !shares.is_empty()
        && shares
            .iter()
            .all(|share| share.loaded as usize == share.segments.len())
}

/// Returns the client's memory cap in bytes, which is also the coordinator's default.
fn small_process_cap(args: &ScaleArgs) -> u64 {
    SMALL_PROCESS_BYTES.min(args.node_memory * 1_000_000)
}
