//! Gives `bench machine` the estimates for the machine on which it runs.

use super::costs::{Bound, Costs};
use super::fit::{self, Needs, Resource};
use super::generation::GenerationTimes;
use super::hardware::Fleet;
use super::job::Job;
use super::plan::Plan;
use super::projection::step_time;
use super::report::Report;
use super::{HardwareArgs, JobArgs};
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use clap::Parser;
use obelysk_cuda::device::DeviceInfo;
use obelysk_cuda::estimate::{GpuSpec, TimeRange};
use obelysk_model::validate::internal::Step;

pub(crate) use super::capacity::TokenRate;

/// The most that `--gbit` takes. Seeded weights are not downloaded.
const LOOPBACK_GBIT: &str = "1000";

#[derive(Parser)]
#[command(no_binary_name = true)]
struct Options {
    #[command(flatten)]
    hardware: HardwareArgs,
    #[command(flatten)]
    job: JobArgs,
}

/// The devices and the host of one machine.
pub(crate) struct Hardware<'a> {
    pub gpus: &'a [DeviceInfo],
    pub cores: u32,
    pub memory_bytes: u64,
}

/// The estimates for the steps that `bench machine` measures.
pub(crate) struct Estimates {
    /// Why the GPUs or the host memory are too small for the work, if they are.
    pub shortage: Option<String>,
    /// Building the hash trees on one device.
    pub trees: TimeRange,
    pub load: TimeRange,
    pub prefill: TimeRange,
    pub token: TimeRange,
    pub prove: TimeRange,
    /// A token of each user, while proofs run.
    pub token_under_load: TimeRange,
    pub tokens_per_second: TokenRate,
    /// The proof of each of the agent's steps that was given.
    pub steps: Vec<TimeRange>,
}

impl Estimates {
    /// Estimates seeded weights with the `job` options of `bench fleet`.
    pub(crate) fn new(
        home: &Home,
        hardware: &Hardware<'_>,
        job: &[String],
        steps: &[Step],
    ) -> Result<Self, Failure> {
        let link = ["--gbit", LOOPBACK_GBIT, "--latency-ms", "1"].map(String::from);
        let mut options = Options::try_parse_from(link.iter().chain(job)).code(Code::Internal)?;
        options.job.is_seeded = true;
        options.job.other_rows = steps.last().map_or(0, |step| step.tokens());
        let mut fleet = Fleet::new(&options.hardware)?;
        // The GPU with the least memory limits all, because they share the weights evenly.
        let smallest = hardware.gpus.iter().min_by_key(|gpu| gpu.budget);
        let spec = |gpu: &DeviceInfo| GpuSpec::of_device_or_reference(&gpu.name, gpu.architecture);
        fleet.gpu = smallest.and_then(spec).cloned();
        fleet.gpu_budget_bytes = smallest.map(|gpu| gpu.budget);
        fleet.machines = 1;
        fleet.nodes_per_machine = hardware.gpus.len().max(1) as u32;
        fleet.cores = hardware.cores;
        fleet.coordinator.cores = hardware.cores;
        fleet.memory_bytes = hardware.memory_bytes;
        let mut job = Job::new(home, &options.job, options.job.layout)?;
        // Seeded weights need no quantising, and so none of its memory.
        job.registration = None;
        let plan = Plan::new(&job, &fleet);
        let mut shortages = fit::shortages(&plan, &Needs::new(&plan)).into_iter();
        let shortage =
            shortages.find(|it| matches!(it.resource, Resource::GpuMemory | Resource::HostMemory));
        let report = Report::new(&plan, None)?;
        let trees_s = |bound| {
            let costs = Costs::new(&plan, bound);
            let units = job.workload.units.iter();
            units.map(|unit| costs.load(unit)).sum::<f64>() / f64::from(costs.cores)
        };
        let batch = report.capacity.generating_users as usize;
        let times = &report.seconds;
        let steps = steps.iter().map(|step| Ok(step_time(&plan, step)?.1));
        Ok(Self {
            shortage: shortage.map(|it| it.problem),
            trees: TimeRange::new(trees_s(Bound::Low), trees_s(Bound::High)),
            load: times.load,
            prefill: times.generation.prefill,
            token: times.generation.token,
            prove: times.prove,
            token_under_load: GenerationTimes::new(&plan, batch).token_while_proving,
            steps: steps.collect::<Result<_, Failure>>()?,
            tokens_per_second: report.capacity.tokens_per_second,
        })
    }
}
