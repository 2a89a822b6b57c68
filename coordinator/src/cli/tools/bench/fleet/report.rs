//! Collects and prints the estimates for one fleet, or a table of several.

use super::capacity::Capacity;
use super::coordinator::verify_s;
use super::fit::{self, Needs, Shortage};
use super::hardware::count;
use super::plan::Plan;
use super::projection::{Projection, link_workloads};
use super::times::{Dollars, Rent, Times};
use super::workload::Workload;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::{Out, format_size, table};
use crate::cli::model::validate::steps::RunReport;
use obelysk_cuda::budget::{GenerationPlace, GpuPlan, ProvingWeights};
use obelysk_cuda::estimate::TimeRange;
use serde::Serialize;

/// The devices that generate.
#[derive(Clone, Copy, Serialize)]
#[serde(rename_all = "snake_case")]
enum Generation {
    TensorParallel,
    Stages,
    Cpu,
}

/// The devices that prove, and the source of their weights. The slowest of any GPU counts.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
enum Proving {
    Resident,
    Gathered,
    Uploaded,
    Cpu,
}

impl Generation {
    fn of(plan: &Plan<'_>) -> Self {
        let mut plans = plan.machines.iter().flat_map(|work| &work.gpu_memory);
        if !plan.generates_on_gpus() {
            Self::Cpu
        } else if plans.any(|plan| plan.generation == GenerationPlace::Slices) {
            Self::TensorParallel
        } else {
            Self::Stages
        }
    }

    const fn name(self) -> &'static str {
        match self {
            Self::TensorParallel => "tensor-parallel",
            Self::Stages => "stages",
            Self::Cpu => "CPU",
        }
    }

    fn describe(self, plan: &Plan<'_>) -> String {
        let gpus = plan.fleet.nodes_per_machine;
        let on_machine = match self {
            Self::TensorParallel => format!("tensor-parallel on {gpus} GPUs"),
            Self::Stages if gpus == 1 => "on one GPU".to_owned(),
            Self::Stages => format!(
                "in stages on {gpus} GPUs, as all-reduces over their links would take longer"
            ),
            Self::Cpu if plan.fleet.gpu.is_some() => {
                "on the CPU, as the weights do not fit the GPUs".to_owned()
            }
            Self::Cpu => "on the CPU".to_owned(),
        };
        let stages = plan.stages();
        let on_gpus = stages.iter().filter(|work| work.generates_on_gpus());
        match (self, stages.len(), on_gpus.count()) {
            (_, 1, _) => on_machine,
            (Self::Cpu, all, on_gpus @ 1..) => {
                format!(
                    "{all} machines take turns, {} of them {on_machine}",
                    all - on_gpus
                )
            }
            (_, all, _) => format!("{all} machines take turns, each {on_machine}"),
        }
    }
}

impl Proving {
    fn of(plan: &Plan<'_>) -> Self {
        let on_gpu = |gpu: &GpuPlan| match gpu.proving.weights {
            _ if !gpu.proving.fits() => Self::Cpu,
            ProvingWeights::Resident => Self::Resident,
            ProvingWeights::Gathered => Self::Gathered,
            _ => Self::Uploaded,
        };
        plan.gpus().map(on_gpu).max().unwrap_or(Self::Cpu)
    }

    const fn name(self) -> &'static str {
        match self {
            Self::Resident => "resident",
            Self::Gathered => "gathered",
            Self::Uploaded => "uploaded",
            Self::Cpu => "CPU",
        }
    }

    fn describe(self, plan: &Plan<'_>) -> String {
        let provers = plan.shares().filter(|share| !share.is_empty()).count() as u64;
        let weights = match self {
            Self::Resident => "resident weights",
            Self::Gathered => "weights gathered from generation's copy",
            Self::Uploaded => "weights uploaded for every proof",
            Self::Cpu => return format!("on the CPU, by {}", count(provers, "node")),
        };
        let is_tiled = plan.gpus().any(|gpu| gpu.proving.is_tiled());
        let tiles = if is_tiled { " and tiled lookups" } else { "" };
        format!("on {}, with {weights}{tiles}", count(provers, "GPU"))
    }
}

/// All estimates for one job on one fleet.
#[derive(Serialize)]
pub(crate) struct Report {
    fleet: String,
    fits: bool,
    shortages: Vec<Shortage>,
    needs: Needs,
    generation: Generation,
    proving: Proving,
    /// The memory of the GPU that has the least to spare.
    fullest_gpu: Option<GpuPlan>,
    pub(super) seconds: Times,
    /// The number of links of the answer's proof, if it is a continued one.
    links: Option<usize>,
    proof_bytes: u64,
    pub(super) verify_core_seconds: f64,
    pub(super) capacity: Capacity,
    dollars: Option<Rent>,
    /// The seconds of proving a run.
    projected_run: Option<RunReport<TimeRange>>,
}

impl Report {
    pub(crate) fn new(
        plan: &Plan<'_>,
        projection: Option<&Projection<'_>>,
    ) -> Result<Self, Failure> {
        let needs = Needs::new(plan);
        let shortages = fit::shortages(plan, &needs);
        let links = link_workloads(plan)?;
        let proofs: Vec<&Workload> = match plan.job.links {
            Some(_) => links.iter().collect(),
            None => vec![&plan.job.workload],
        };
        let times = Times::new(plan, &proofs)?;
        let capacity = Capacity::new(plan, &proofs)?;
        let rent = (plan.fleet.price).map(|price| Rent::new(plan, &times, &capacity, price));
        let demand = |gpu: &&GpuPlan| gpu.generation.total() + gpu.proving.min_working_bytes;
        Ok(Self {
            fleet: plan.fleet.to_string(),
            fits: shortages.is_empty(),
            shortages,
            needs,
            generation: Generation::of(plan),
            proving: Proving::of(plan),
            fullest_gpu: plan.gpus().max_by_key(demand).copied(),
            seconds: times,
            links: plan.job.links.map(|_| links.len()),
            proof_bytes: proofs.iter().map(|proof| proof.proof_bytes).sum(),
            verify_core_seconds: proofs.iter().map(|proof| verify_s(proof)).sum(),
            capacity,
            dollars: rent,
            projected_run: projection.map(|it| it.report(plan)).transpose()?,
        })
    }

    pub(crate) fn print(&self, out: &Out, plan: &Plan<'_>) {
        self.print_fit(out, plan);
        self.print_times(out, plan);
        self.print_capacity(out, plan);
        if let Some(rent) = &self.dollars {
            out.heading("Cost");
            out.field("setup", &rent.setup);
            out.field(
                "one answer",
                format_args!(
                    "{}; {} with {} at a time",
                    rent.answer, rent.answer_under_load, plan.job.args.in_flight
                ),
            );
            out.field("a million tokens", &rent.million_tokens);
        }
        if let Some(run) = &self.projected_run {
            out.heading("Time of proving each step");
            run.print(out, |time| time.to_string());
        }
    }

    fn print_capacity(&self, out: &Out, plan: &Plan<'_>) {
        let capacity = &self.capacity;
        out.heading(&format!("Capacity for {}", count(capacity.users, "user")));
        out.field(
            "proved tokens",
            format_args!("{} a second, prompts included", capacity.tokens_per_second),
        );
        if capacity.generating_users < capacity.users {
            out.field(
                "generating",
                format_args!("{} at a time; the others wait", capacity.generating_users),
            );
        }
        out.field(
            "coordinator",
            format_args!(
                "{:.2} core-s an answer, so its {} keep up with {}",
                capacity.coordinator_core_seconds,
                count(plan.fleet.coordinator.cores, "core"),
                count(capacity.machines_per_coordinator, "such machine"),
            ),
        );
    }

    fn print_fit(&self, out: &Out, plan: &Plan<'_>) {
        let fleet = plan.fleet;
        let needs = &self.needs;
        let mut coordinator_disk = String::new();
        let coordinator = if fleet.has_coordinator() {
            "which also runs the coordinator".to_owned()
        } else {
            coordinator_disk = format!("; {} GiB for the coordinator", needs.coordinator_disk_gib);
            format!("{} ms from the coordinator", fleet.coordinator.latency_ms)
        };
        out.field("fleet", format_args!("{fleet}, {coordinator}"));
        out.field("fits", if self.fits { "yes" } else { "no" });
        for shortage in &self.shortages {
            out.field("short", &shortage.problem);
            out.field("would do", &shortage.remedy);
        }
        out.field(
            "a machine needs",
            format_args!(
                "{}, {} GiB of memory, {} GiB of disk{coordinator_disk}",
                count(needs.cores, "core"),
                needs.memory_gib,
                needs.disk_gib
            ),
        );
        if needs.cache_disk_gib > 0 {
            out.field(
                "optional",
                format_args!(
                    "{} GiB more disk to cache all codewords",
                    needs.cache_disk_gib
                ),
            );
        }
        out.field("generation", self.generation.describe(plan));
        out.field("proving", self.proving.describe(plan));
        if let Some(gpu) = &self.fullest_gpu {
            let size = |bytes: usize| format_size(bytes as u64);
            out.field(
                "GPU memory",
                format_args!(
                    "{} for generation; {} for proving, which needs {}",
                    size(gpu.generation.total()),
                    size(gpu.proving.available_bytes),
                    size(gpu.proving.min_working_bytes)
                ),
            );
        }
    }

    fn print_times(&self, out: &Out, plan: &Plan<'_>) {
        let times = &self.seconds;
        let generation = &times.generation;
        out.heading("Time");
        let register = match times.register {
            _ if plan.job.registration.is_none() => "done".to_owned(),
            Some(time) if plan.fleet.nodes() == 1 => format!("{time}, with --trust-nodes"),
            Some(time) => time.to_string(),
            None => "impossible with this memory and disk".to_owned(),
        };
        out.field("register, once", register);
        out.field("load weights", times.load);
        out.field("prefill", generation.prefill);
        out.field(
            "one token",
            format_args!(
                "{}; {} while proofs run",
                generation.token, generation.token_while_proving
            ),
        );
        out.field("generate", times.generate);
        out.field("prove", times.prove);
        out.field("whole answer", times.answer);
        out.field(
            "proof",
            format_args!(
                "{}; a client verifies it again in {:.2} core-s",
                format_size(self.proof_bytes),
                self.verify_core_seconds
            ),
        );
        if let Some(links) = self.links {
            out.field(
                "links",
                format_args!("{links}, as the text is too long for one proof"),
            );
        }
    }
}

/// Prints one row for each fleet, and then what they are short of and the times of a run.
pub(crate) fn print_table(out: &Out, reports: &[Report]) {
    let row = |report: &Report| {
        let times = &report.seconds;
        let cost = |part: fn(&Rent) -> &Dollars| {
            (report.dollars.as_ref()).map_or_else(|| "-".to_owned(), |rent| part(rent).to_string())
        };
        vec![
            report.fleet.clone(),
            if report.fits { "yes" } else { "no" }.to_owned(),
            report.generation.name().to_owned(),
            report.proving.name().to_owned(),
            times.generation.token.to_string(),
            times.prove.to_string(),
            times.answer.to_string(),
            cost(|rent| &rent.answer),
            report.capacity.tokens_per_second.to_string(),
            cost(|rent| &rent.million_tokens),
        ]
    };
    let headings = [
        "FLEET",
        "FITS",
        "GENERATION",
        "PROVING",
        "TOKEN",
        "PROOF",
        "WHOLE ANSWER",
        "COST",
        "TOKENS/S",
        "A MILLION",
    ];
    table::print(out, &headings, reports.iter().map(row));
    for report in reports {
        for shortage in &report.shortages {
            out.line(format_args!(
                "{}: {}; would do: {}",
                report.fleet, shortage.problem, shortage.remedy
            ));
        }
        if let Some(run) = &report.projected_run {
            let times = run.total.describe(|time| time.to_string());
            out.line(format_args!(
                "{}: all steps are proved in {times}",
                report.fleet
            ));
        }
    }
}
