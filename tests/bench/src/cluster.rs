//! Implements `cluster`, which measures the overhead of a local cluster over a single
//! process.
//!
//! The same input is proved in this process and on node processes, and the proofs must be
//! byte-identical. The two alternate, because a machine's speed varies from minute to minute. Nodes
//! keep running between proofs, as in a real cluster, so their one-off startup cost is reported
//! separately. A node's CPU time is that of its whole process, as reported by the operating system.

use crate::output::{Out, format_size};
use crate::program::Program;
use anyhow::{Result, anyhow};
use clap::Args;
use obelysk_coordinator::bench::{Model, input_variant};
use obelysk_coordinator::local_cluster::LocalCluster;
use obelysk_net::traffic::frames;
use obelysk_net::usage;
use obelysk_protocol::circuit::{PublicInput, Segments};
use obelysk_protocol::verifier::aggregate::verify_registered;
use obelysk_runtime::host::LogHost;
use obelysk_runtime::models::home::HomeFolder;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::job_bytes::JobSpec;
use obelysk_runtime::proving::local_prover;
use obelysk_runtime::{NodeBackend, NodeSuite};
use serde::Serialize;
use std::time::{Duration, Instant};

/// Arguments of `cluster`.
#[derive(Debug, Args)]
pub struct ClusterArgs {
    /// A registered model's name or folder.
    #[arg(long, default_value = "pocket")]
    pub model: String,
    /// Token counts to benchmark, separated by commas.
    #[arg(long, value_delimiter = ',', default_value = "64,256")]
    pub tokens: Vec<usize>,
    /// The program of the nodes.
    #[command(flatten)]
    pub program: Program,
    /// Number of node processes.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub nodes: u32,
    /// Number of runs, alternating between one process and the cluster; the median is reported.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(1..=100))]
    pub runs: u32,
}

/// The cost of one run. Of several runs, the one with the median core-seconds is reported.
#[derive(Clone, Copy, Debug, Serialize)]
struct Cost {
    seconds: f64,
    /// CPU time of all processes.
    core_seconds: f64,
    /// The part of that CPU time spent in this process. With nodes, this covers the coordinator,
    /// its checks and the final verification.
    own_core_seconds: f64,
}

/// Results for one token count.
#[derive(Debug, Serialize)]
struct Row {
    tokens: usize,
    nodes: u32,
    /// Cost of a proof in a single process.
    alone: Cost,
    /// Cost of starting and admitting the nodes.
    start: Cost,
    /// Cost of the first proof after the nodes join, which reads the weights and touches memory for
    /// the first time.
    first: Cost,
    /// Cost of a proof on the running cluster.
    cluster: Cost,
    /// Median over all runs of (cluster core-seconds / single-process core-seconds) - 1.
    overhead: f64,
    /// Minimum and maximum overhead over all runs.
    overhead_range: [f64; 2],
    /// The coordinator's share of the cluster's core-seconds.
    coordinator: f64,
    segments: usize,
    /// Bytes per segment of all frames except blob chunks, in both directions, from submission to
    /// proof. Maximum over all runs.
    control_bytes_per_segment: u64,
    /// Bytes per segment of blob chunks, measured in the same way.
    bulk_bytes_per_segment: u64,
}

/// Runs `cluster`.
pub fn run(out: &Out, home: &HomeFolder, args: &ClusterArgs) -> Result<()> {
    let folder = home.open(&args.model)?;
    let model = folder.load::<NodeSuite, NodeBackend>()?;
    let mut rows = Vec::new();
    for &tokens in &args.tokens {
        let row = measure(home, &folder, &model, tokens, args)?;
        out.heading(&format!("{tokens} tokens"));
        let show = |name: &str, cost: Cost| {
            out.field(
                name,
                format_args!(
                    "{:.2} s wall, {:.2} core-s",
                    cost.seconds, cost.core_seconds
                ),
            );
        };
        show("one process", row.alone);
        show(&format!("{} nodes", row.nodes), row.cluster);
        let [min, max] = row.overhead_range.map(|part| part * 100.0);
        let overhead = row.overhead * 100.0;
        out.field(
            "overhead",
            format_args!(
                "{overhead:+.1}% core-seconds ({min:+.1}% to {max:+.1}% in {} runs)",
                args.runs
            ),
        );
        out.field(
            "coordinator",
            format_args!(
                "{:.1}% of the cluster's core-seconds",
                row.coordinator * 100.0
            ),
        );
        let per_segment = format!(
            "{} of messages, {} of blobs",
            format_size(row.control_bytes_per_segment),
            format_size(row.bulk_bytes_per_segment)
        );
        out.field(
            "per segment",
            format_args!("{per_segment} ({} segments)", row.segments),
        );
        show("starting the nodes", row.start);
        show("their first proof", row.first);
        rows.push(row);
    }
    out.json(&serde_json::json!({ "rows": rows }));
    Ok(())
}

fn measure(
    home: &HomeFolder,
    folder: &ModelFolder,
    model: &Model,
    tokens: usize,
    args: &ClusterArgs,
) -> Result<Row> {
    let prove_in_process = |run| {
        // Each run uses a different input, so that nothing a node cached from one proof speeds up
        // the next.
        let input = input_variant(model, tokens, run)?;
        let (cost, proof) = measure_cost(no_cpu_time, || {
            let (proof, _) = local_prover::prove(model, &input)?;
            let proof = proof.write();
            verify_registered(&model.registered, &proof)?;
            Ok(proof)
        })?;
        anyhow::Ok((cost, (input, proof)))
    };
    let started = Instant::now();
    let cpu_before = usage::cpu_time();
    let cluster = LocalCluster::start(
        &LogHost,
        &args.program.path()?,
        home,
        folder,
        args.nodes,
        false,
    )?;
    let seconds = started.elapsed().as_secs_f64();
    let own_core_seconds = (usage::cpu_time() - cpu_before).as_secs_f64();
    let start = Cost {
        seconds,
        core_seconds: own_core_seconds + cluster.nodes_cpu_time().as_secs_f64(),
        own_core_seconds,
    };
    let nodes_cpu_time = || cluster.nodes_cpu_time();
    let prove = |(input, bytes): &(PublicInput, Vec<u8>)| {
        let ids = input.ids.clone();
        let sequences = input.sequences.clone();
        let spec = JobSpec::new(
            folder.id,
            folder.registered.default_mode() as u8,
            ids,
            sequences,
        );
        // This process sends or receives every frame in the cluster.
        let before = frames();
        let (cost, result) = measure_cost(nodes_cpu_time, || Ok(cluster.prove(&LogHost, &spec)?))?;
        if &result.proof == bytes {
            let traffic = frames().since(before);
            return Ok((cost, traffic.control.both(), traffic.bulk.both()));
        }
        let text = "the cluster and a single process produced different proofs; report this with \
                    the model and the token count";
        Err(anyhow!(text))
    };
    let (first, mut control_bytes, mut bulk_bytes) = prove(&prove_in_process(0)?.1)?;
    let mut single_costs = Vec::new();
    let mut cluster_costs = Vec::new();
    for run in 1..=args.runs {
        let (cost, proof) = prove_in_process(run)?;
        single_costs.push(cost);
        let (cost, messages, blobs) = prove(&proof)?;
        cluster_costs.push(cost);
        control_bytes = control_bytes.max(messages);
        bulk_bytes = bulk_bytes.max(blobs);
    }
    drop(cluster);
    let mut overheads: Vec<f64> = cluster_costs
        .iter()
        .zip(&single_costs)
        .map(|(cluster_cost, single_cost)| {
            cluster_cost.core_seconds / single_cost.core_seconds - 1.0
        })
        .collect();
    overheads.sort_by(f64::total_cmp);
    let single_process = median(single_costs);
    let cluster = median(cluster_costs);
    let segments = Segments::new(&model.registered.descriptor, tokens).count();
    let per_segment = |bytes: u64| bytes.div_ceil(segments.max(1) as u64);
    Ok(Row {
        tokens,
        nodes: args.nodes,
        alone: single_process,
        start,
        first,
        cluster,
        overhead: overheads[overheads.len() / 2],
        overhead_range: [overheads[0], overheads[overheads.len() - 1]],
        coordinator: cluster.own_core_seconds / cluster.core_seconds,
        segments,
        control_bytes_per_segment: per_segment(control_bytes),
        bulk_bytes_per_segment: per_segment(bulk_bytes),
    })
}

/// Returns the run with the median core-seconds (the upper median for an even count).
fn median(mut costs: Vec<Cost>) -> Cost {
    costs.sort_by(|a, b| a.core_seconds.total_cmp(&b.core_seconds));
    costs[costs.len() / 2]
}

fn no_cpu_time() -> Duration {
    Duration::ZERO
}

/// Measures the cost of `f` in this process, plus the CPU time that `other_cpu_time` reports for
/// other processes.
fn measure_cost<T>(
    other_cpu_time: impl Fn() -> Duration,
    f: impl FnOnce() -> Result<T>,
) -> Result<(Cost, T)> {
    let own_before = usage::cpu_time();
    let others_before = other_cpu_time();
    let start = Instant::now();
    let value = f()?;
    let seconds = start.elapsed().as_secs_f64();
    let own_core_seconds = (usage::cpu_time() - own_before).as_secs_f64();
    let core_seconds =
        own_core_seconds + other_cpu_time().saturating_sub(others_before).as_secs_f64();
    Ok((
        Cost {
            seconds,
            core_seconds,
            own_core_seconds,
        },
        value,
    ))
}
