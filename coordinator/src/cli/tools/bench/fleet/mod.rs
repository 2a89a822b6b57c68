//! Implements `obelysk bench fleet`, which estimates the time of proofs on a large cluster, the
//! utilisation of its nodes and the load on its coordinator. It runs in virtual time and proves
//! nothing.

mod chart;
mod coordinator;
mod costs;
mod earlier_formats;
mod node;
mod placement;
mod simulation;
mod workload;

use super::layout::{self, LayoutArgs};
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, format_size};
use chart::{Chart, Curve, Point};
use clap::Args;
use coordinator::Machine;
use costs::{Costs, Device, GpuKind};
use earlier_formats::SegmentJob;
use obelysk_model::WeightSource as _;
use obelysk_model::random_model::RandomModel;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::earlier_formats::trees::trees_name;
use placement::Placement;
use serde::Serialize;
use serde_json::json;
use simulation::{Outcome, Scenario};
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};
use workload::Workload;

/// Arguments of `bench fleet`.
#[derive(Debug, Args)]
pub struct FleetArgs {
    /// Number of simulated nodes.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u32).range(1..=1000))]
    nodes: u32,
    /// Number of cores per node. Work items are assumed to speed up linearly with it.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=256))]
    cores: u32,
    /// Give each node one GPU of this kind.
    #[arg(long, value_enum, conflicts_with = "cores")]
    gpu: Option<GpuKind>,
    /// Number of the coordinator's cores, which verify results.
    #[arg(long, value_name = "CORES", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    coordinator_cores: u32,
    /// Bandwidth of the coordinator's link, in Gbit/s in each direction.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    gbit: u32,
    /// One-way latency of the coordinator's messages, including its log writes.
    #[arg(long, value_name = "MS", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    latency_ms: u64,
    /// Number of jobs in the multi-job runs.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(2..=256))]
    jobs: u32,
    /// Number of jobs in flight at once, like `serve --max-proving`.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=32))]
    in_flight: u32,
    /// Model shape: a preset name, or width,heads,kv_heads,head_dim,ffn.
    #[arg(long, default_value = "llama3-70b")]
    shape: String,
    /// Number of layers [default: the shape's].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=128))]
    layers: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Number of prompt tokens.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=2048))]
    prompt_tokens: u32,
    /// Number of generated tokens.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=2048))]
    max_tokens: u32,
    /// Also draw the time of one job on up to `--nodes` nodes into this SVG file, beside the times
    /// with one group per layer and with joint trees.
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
}

/// The result of one scenario.
#[derive(Serialize)]
struct Row {
    saved_rows: bool,
    mode: u8,
    jobs: u32,
    #[serde(flatten)]
    outcome: Outcome,
}

impl FleetArgs {
    fn device(&self) -> Device {
        self.gpu.map_or(Device::cpu(self.cores), Device::gpu)
    }

    fn costs<'a>(&self, workload: &'a Workload) -> Costs<'a> {
        Costs {
            workload,
            device: self.device(),
        }
    }

    fn workload(&self, model: &Registered, mode: u8) -> Result<Workload, Failure> {
        Workload::new(
            model,
            Sequence::greedy(self.prompt_tokens, self.max_tokens),
            mode,
        )
    }

    fn simulate(
        &self,
        workload: &Workload,
        nodes: u32,
        saved_rows: bool,
        jobs: u32,
    ) -> Result<Outcome, Failure> {
        let costs = self.costs(workload);
        simulation::run(Scenario {
            costs,
            coordinator: Machine {
                cores: self.coordinator_cores,
                gbit: self.gbit,
                latency_ms: self.latency_ms,
            },
            nodes,
            saved_rows,
            jobs,
            in_flight: self.in_flight,
            placement: &Placement::new(&costs, nodes).nodes,
        })
        .code(Code::Internal)
    }

    fn describe_job(&self) -> String {
        format!(
            "{}, {} + {} tokens",
            self.shape, self.prompt_tokens, self.max_tokens
        )
    }

    fn describe_hardware(&self) -> String {
        let node = self
            .device()
            .gpu
            .map_or(format!("{} cores", self.cores), |gpu| {
                format!("one {}", gpu.device_name)
            });
        format!(
            "{node} per node; coordinator with {} cores, {} Gbit/s, {} ms",
            self.coordinator_cores, self.gbit, self.latency_ms
        )
    }
}

/// Runs `bench fleet`.
pub fn run(out: &Out, home: &Home, args: &FleetArgs) -> Result<(), Failure> {
    // No weight is ever generated, so the seed does not matter.
    let source = RandomModel::int16(&layout::parse_shape(&args.shape, args.layers)?, 0);
    let model = args.layout.blank_registration(home, &source)?;
    let workload = args.workload(&model, 1)?;
    let costs = args.costs(&workload);
    let placement = Placement::new(&costs, args.nodes);
    let generation_bytes = placement.generation_traffic_bytes(&workload);
    let verify_s = coordinator::verify_s(&workload);
    out.heading("Estimates from a simulation");
    out.field(
        "fleet",
        format_args!("{} nodes, {}", args.nodes, args.describe_hardware()),
    );
    out.field(
        "job",
        format_args!("{}, {}", args.describe_job(), layout::describe(&model)),
    );
    out.field(
        "proof",
        format_args!(
            "{}; a client verifies it again in {verify_s:.1} core-s",
            format_size(workload.proof_bytes)
        ),
    );
    out.field(
        "generation",
        format_args!(
            "relays about {} through the coordinator, before the times and traffic below",
            format_size(generation_bytes)
        ),
    );
    let unit = workload.earlier.map_or("group", |_| "segment");
    out.field(
        "limit",
        format_args!(
            "{:.0} % busy for one job, as a {unit} is not split among nodes",
            100.0 * placement.busy_limit
        ),
    );
    if workload.earlier.is_none() && args.nodes as usize > workload.units.len() {
        out.note("there are more nodes than groups; raise --groups to use them for one proof");
    }
    if (costs.scale() - 1.0).abs() > 0.01 {
        out.note("times are scaled from llama3-70b with 1,024 tokens, and are only a rough guide");
    }
    let rows = simulate_scenarios(out, args, &model, &workload)?;
    let curves = args
        .chart
        .as_deref()
        .map(|file| draw_chart(out, home, args, &source, file))
        .transpose()?;
    out.json(&json!({
        "nodes": args.nodes, "cores": costs.device.cores, "gpu": costs.device.gpu.map(|gpu| &gpu.name),
        "gbit": args.gbit, "in_flight": args.in_flight, "busy_limit": placement.busy_limit,
        "trees": trees_name(&model), "groups": model.groups().count(),
        "verify_core_seconds": verify_s,
        "generation_traffic_bytes": generation_bytes, "rows": rows, "curves": curves,
    }));
    Ok(())
}

/// Simulates a single job and several jobs, in modes 1 and 2. Jobs start either from the
/// activations (rows) saved during generation, or from work items that recompute the forward pass.
fn simulate_scenarios(
    out: &Out,
    args: &FleetArgs,
    model: &Registered,
    mode_1: &Workload,
) -> Result<Vec<Row>, Failure> {
    let mode_2 = mode_1
        .earlier
        .is_some_and(SegmentJob::depends_on_mode)
        .then(|| args.workload(model, 2))
        .transpose()?;
    let mut rows = Vec::new();
    for (saved_rows, start) in [(true, "saved rows"), (false, "forward items")] {
        let mut outcomes = Vec::new();
        for (mode, workload) in [(1, Some(mode_1)), (2, mode_2.as_ref())] {
            if let Some(workload) = workload {
                let in_mode = mode_2
                    .as_ref()
                    .map_or_else(String::new, |_| format!(", mode {mode}"));
                out.heading(&format!("From {start}{in_mode}"));
                outcomes.clear();
                for jobs in [1, args.jobs] {
                    let outcome = args.simulate(workload, args.nodes, saved_rows, jobs)?;
                    print_outcome(out, args, jobs, &outcome);
                    outcomes.push((jobs, outcome));
                }
            }
            rows.extend(outcomes.iter().map(|&(jobs, outcome)| Row {
                saved_rows,
                mode,
                jobs,
                outcome,
            }));
        }
    }
    Ok(rows)
}

fn print_outcome(out: &Out, args: &FleetArgs, jobs: u32, outcome: &Outcome) {
    let label = match jobs {
        1 => "one job".to_owned(),
        _ => format!("{jobs} jobs"),
    };
    let kernels = args.gpu.map_or_else(String::new, |_| {
        format!(", {:.0} % in kernels", 100.0 * outcome.kernels_busy)
    });
    out.field(
        &label,
        format_args!(
            "{:.1} s, {:.0} % busy{kernels}",
            outcome.seconds,
            100.0 * outcome.busy
        ),
    );
    out.field(
        "",
        format_args!("coordinator, per job: {}", outcome.coordinator),
    );
}

/// Simulates one job on fleets of growing size, and writes the chart.
fn draw_chart(
    out: &Out,
    home: &Home,
    args: &FleetArgs,
    source: &RandomModel,
    file: &Path,
) -> Result<Vec<Curve>, Failure> {
    let with_groups = |count| LayoutArgs {
        trees: None,
        groups: NonZeroUsize::new(count),
    };
    // A power of two just below the largest fleet would crowd its label.
    let powers = (0..)
        .map(|log| 1 << log)
        .take_while(|nodes| 3 * nodes <= 2 * args.nodes);
    let mut curves: Vec<Curve> = Vec::new();
    for layout in [
        args.layout,
        with_groups(source.descriptor().layer_count()),
        with_groups(1),
    ] {
        let model = layout.blank_registration(home, source)?;
        let name = layout::describe(&model);
        if curves.iter().any(|curve| curve.name == name) {
            continue;
        }
        let workload = args.workload(&model, model.default_mode() as u8)?;
        let mut points = Vec::new();
        for nodes in powers.clone().chain([args.nodes]) {
            let seconds = args.simulate(&workload, nodes, true, 1)?.seconds;
            points.push(Point { nodes, seconds });
        }
        curves.push(Curve { name, points });
    }
    let chart = Chart {
        title: format!("Estimated time of one proof: {}", args.describe_job()),
        subtitle: format!("Simulated: {}", args.describe_hardware()),
        x_label: args.gpu.map_or("nodes", |_| "GPUs"),
        curves: &curves,
    };
    std::fs::write(file, chart.to_svg())
        .map_err(|error| Failure::input(format!("cannot write {}: {error}", file.display())))?;
    out.field("chart", file.display());
    Ok(curves)
}
