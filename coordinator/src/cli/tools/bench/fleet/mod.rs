//! Implements `obelysk bench fleet`, which says whether a model fits a fleet, what runs where, and
//! how long each step takes. It asks the code that nodes and the coordinator budget with, and runs
//! the scheduler in virtual time, so it needs no GPU, compiler or weights.

mod capacity;
mod chart;
mod coordinator;
mod costs;
mod fit;
mod generation;
mod hardware;
mod job;
mod layer_times;
mod model;
mod node;
mod plan;
mod projection;
mod report;
mod scaling;
mod scenarios;
mod simulation;
pub(super) mod this_machine;
mod times;
mod workload;

use super::layout::{self, LayoutArgs};
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::model::validate::steps::StepArgs;
use clap::builder::{PossibleValuesParser, TypedValueParser};
use clap::{Args, Parser};
use hardware::Fleet;
use job::Job;
use obelysk_cuda::estimate::GpuSpec;
use obelysk_runtime::ungrouped::trees::trees_name;
use plan::Plan;
use projection::Projection;
use report::Report;
use serde_json::json;
use std::path::PathBuf;

/// Arguments of `bench fleet`.
#[derive(Debug, Args)]
pub(crate) struct FleetArgs {
    #[command(flatten)]
    hardware: HardwareArgs,
    #[command(flatten)]
    job: JobArgs,
    /// Also draw the time of an answer and of its proof on up to `--nodes` nodes into this SVG
    /// file, beside the proof with one group per layer.
    #[arg(long, value_name = "FILE")]
    chart: Option<PathBuf>,
    /// Print one table row for the fleet that these options describe, such as "--gpu h100 --nodes
    /// 8". Can be repeated.
    #[arg(long, value_name = "OPTIONS", allow_hyphen_values = true, conflicts_with_all = ["HardwareArgs", "chart"])]
    compare: Vec<String>,
}

/// The options that describe a fleet.
#[derive(Debug, Args)]
struct HardwareArgs {
    /// Number of simulated nodes. Each GPU is a node.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u32).range(1..=1000))]
    nodes: u32,
    /// Number of cores per node. Work items are assumed to speed up linearly with it.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=256))]
    cores: u32,
    /// Give each node one GPU of this kind.
    #[arg(long, value_parser = gpu_parser(), conflicts_with = "cores")]
    gpu: Option<&'static GpuSpec>,
    /// Number of GPUs in each machine, which join with one `node join --device cuda:all`.
    #[arg(long, value_name = "GPUS", default_value_t = 1, requires = "gpu", value_parser = clap::value_parser!(u32).range(1..=64))]
    gpus_per_machine: u32,
    /// Connect a machine's GPUs only by PCIe, even if that kind of GPU usually has NVLink.
    #[arg(long, requires = "gpu")]
    pcie: bool,
    /// Number of cores of each machine with GPUs [default: eight for each GPU].
    #[arg(long, value_name = "CORES", requires = "gpu", conflicts_with = "cores", value_parser = clap::value_parser!(u32).range(1..=4096))]
    host_cores: Option<u32>,
    /// Host memory of each machine, in GiB [default: more than enough].
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u64).range(1..=hardware::MAX_GIB))]
    memory_gib: Option<u64>,
    /// Free disk space of each machine, in GiB [default: more than enough].
    #[arg(long, value_name = "GIB", value_parser = clap::value_parser!(u64).range(1..=hardware::MAX_GIB))]
    disk_gib: Option<u64>,
    /// Price of one machine for an hour, in dollars. Adds costs to the estimates.
    #[arg(long, value_name = "DOLLARS", value_parser = parse_price)]
    price: Option<f64>,
    /// Run the coordinator on a machine of its own even if the fleet has only one.
    #[arg(long)]
    remote_coordinator: bool,
    /// Number of the coordinator's cores, which verify results.
    #[arg(long, value_name = "CORES", default_value_t = 16, value_parser = clap::value_parser!(u32).range(1..=256))]
    coordinator_cores: u32,
    /// Bandwidth of the coordinator's link and of each machine's, in Gbit/s in each direction.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    gbit: u32,
    /// One-way latency of the coordinator's messages, including its log writes.
    #[arg(long, value_name = "MS", default_value_t = 5, value_parser = clap::value_parser!(u64).range(1..=1000))]
    latency_ms: u64,
}

/// The options that describe the work.
#[derive(Debug, Args)]
struct JobArgs {
    /// Model shape: a preset name, or width,heads,kv_heads,head_dim,ffn.
    #[arg(long, default_value = "llama3-70b")]
    shape: String,
    /// Instead of a shape: a model's name, a registered model's folder, or a checkpoint's folder, which
    /// needs only its config.json.
    #[arg(long, conflicts_with_all = ["shape", "layers"])]
    model: Option<String>,
    /// Whether a preset stands only for the dimensions of seeded weights.
    #[arg(skip)]
    is_seeded: bool,
    /// The longest text of any other steps that are estimated with the same model.
    #[arg(skip)]
    other_rows: usize,
    /// Number of layers [default: the shape's].
    #[arg(long, value_parser = clap::value_parser!(u32).range(1..=128))]
    layers: Option<u32>,
    #[command(flatten)]
    layout: LayoutArgs,
    /// Number of prompt tokens. Together with the generated ones, they can be 32,768.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=32_768))]
    prompt_tokens: u32,
    /// Number of generated tokens.
    #[arg(long, default_value_t = 512, value_parser = clap::value_parser!(u32).range(1..=32_768))]
    max_tokens: u32,
    #[command(flatten)]
    steps: StepArgs,
    /// Number of jobs in the multi-job runs.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(2..=256))]
    jobs: u32,
    /// Number of users who each have a request in progress at all times.
    #[arg(long, visible_alias = "users", default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    in_flight: u32,
}

/// The value of one `--compare`.
#[derive(Parser)]
#[command(name = "--compare", no_binary_name = true, disable_help_flag = true)]
struct ComparedArgs {
    #[command(flatten)]
    hardware: HardwareArgs,
}

fn gpu_parser() -> impl TypedValueParser<Value = &'static GpuSpec> {
    let names = GpuSpec::all().iter().map(|spec| spec.name.as_str());
    PossibleValuesParser::new(names).try_map(|name| GpuSpec::named(&name).ok_or("unknown GPU"))
}

fn parse_price(text: &str) -> Result<f64, &'static str> {
    let price = text.parse::<f64>().ok();
    price
        .filter(|price| (0.0..1e9).contains(price))
        .ok_or("give a number of dollars, such as 19.50")
}

/// Runs `bench fleet`.
pub(crate) fn run(out: &Out, home: &Home, args: &FleetArgs) -> Result<(), Failure> {
    if !args.compare.is_empty() {
        return compare(out, home, args);
    }
    let fleet = Fleet::new(&args.hardware)?;
    let job = Job::new(home, &args.job, args.job.layout)?;
    if args.chart.is_some() && (job.links.is_some() || args.job.model.is_some()) {
        return Err(Failure::input(
            "--chart compares layouts of a shape for one proof: pass --shape, and a shorter text",
        ));
    }
    let plan = Plan::new(&job, &fleet);
    let report = Report::new(&plan, Projection::new(&job)?.as_ref())?;
    print_heading(out, &job);
    report.print(out, &plan);
    let rows = match job.links {
        None => scenarios::run(out, &plan)?,
        Some(_) => Vec::new(),
    };
    let curves = (args.chart.as_deref())
        .map(|file| scaling::draw(out, home, &plan, file))
        .transpose()?;
    let mut result = json!({
        "nodes": fleet.nodes(), "cores": fleet.gpu.as_ref().map_or(fleet.cores, |_| 1),
        "gpu": fleet.gpu.as_ref().map(|gpu| &gpu.name),
        "gbit": args.hardware.gbit, "in_flight": args.job.in_flight,
        "busy_limit": scenarios::busy_limit(&plan),
        "trees": trees_name(&job.model), "groups": job.model.groups().count(),
        "verify_core_seconds": report.verify_core_seconds,
        "generation_traffic_bytes": plan.generation_traffic_bytes(), "rows": rows, "curves": curves,
    });
    result["estimate"] = serde_json::to_value(&report).code(Code::Internal)?;
    out.json(&result);
    Ok(())
}

fn print_heading(out: &Out, job: &Job<'_>) {
    let groups = layout::describe(&job.model);
    out.heading(&format!("Estimates for {job}, {groups}"));
}

/// Prints a table of the fleets of `--compare`.
fn compare(out: &Out, home: &Home, args: &FleetArgs) -> Result<(), Failure> {
    let parse = |options: &String| {
        let parsed = ComparedArgs::try_parse_from(options.split_whitespace()).map_err(|error| {
            let error = error.to_string();
            let cause = error.split("\n\n").next().unwrap_or_default();
            let cause = cause.trim_start_matches("error: ");
            Failure::input(format!("--compare \"{options}\": {cause}"))
        })?;
        Fleet::new(&parsed.hardware)
    };
    let fleets: Vec<Fleet> = args.compare.iter().map(parse).collect::<Result<_, _>>()?;
    let job = Job::new(home, &args.job, args.job.layout)?;
    let projection = Projection::new(&job)?;
    let report = |fleet| Report::new(&Plan::new(&job, fleet), projection.as_ref());
    let reports: Vec<Report> = fleets.iter().map(report).collect::<Result<_, _>>()?;
    print_heading(out, &job);
    report::print_table(out, &reports);
    out.json(&json!({ "estimates": reports }));
    Ok(())
}
