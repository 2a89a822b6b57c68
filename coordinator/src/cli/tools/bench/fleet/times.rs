//! Estimates every step from an empty fleet to a proved answer, and what the steps cost.

use super::capacity::Capacity;
use super::costs::{Bound, Costs};
use super::generation::GenerationTimes;
use super::plan::Plan;
use super::simulation::{Outcome, Scenario};
use super::workload::Workload;
use crate::cli::common::exit::Failure;
use obelysk_cuda::estimate::{TimeRange, upload_time};
use obelysk_runtime::register::needs::RegistrationMachine;
use serde::Serialize;
use std::fmt;

/// The number of nodes that compute each result of a registration, if the fleet has as many.
const REGISTRATION_REPLICAS: u32 = 2;
/// `obelysk-bench transfer` reaches this rate, 3.1 Gbit/s, with one core at each end.
const ONE_CORE_BYTES_PER_S: f64 = 3.1e9 / 8.0;
/// Compiling the kernels, as the first `node join` on a machine does.
const COMPILE_S: f64 = 20.0;

/// The times of all steps, in seconds.
#[derive(Serialize)]
pub(crate) struct Times {
    /// `None` if the machines cannot register the model.
    pub register: Option<TimeRange>,
    /// From a published model until all nodes have their weights.
    pub load: TimeRange,
    #[serde(flatten)]
    pub generation: GenerationTimes,
    /// From the request to the last token.
    pub generate: TimeRange,
    /// From then until the client has the proof, which the coordinator has verified.
    pub prove: TimeRange,
    /// The sum of the two.
    pub answer: TimeRange,
}

impl Times {
    /// Estimates an answer with these proofs, which follow each other.
    pub(crate) fn new(plan: &Plan<'_>, proofs: &[&Workload]) -> Result<Self, Failure> {
        let generation = GenerationTimes::new(plan, 1);
        let generate = generation.total(plan.job.args.max_tokens);
        let proofs = proofs.iter().map(|proof| proving_time(plan, proof, 1));
        let prove = proofs.sum::<Result<TimeRange, Failure>>()?;
        Ok(Self {
            register: registration_time(plan),
            load: loading_time(plan),
            generation,
            generate,
            prove,
            answer: generate + prove,
        })
    }
}

/// Simulates the proofs of texts that the nodes have generated.
pub(crate) fn proving_time(
    plan: &Plan<'_>,
    workload: &Workload,
    jobs: u32,
) -> Result<TimeRange, Failure> {
    let [low, high] = simulate_proofs(plan, workload, jobs)?;
    Ok(TimeRange::new(low.seconds, high.seconds))
}

/// Like [`proving_time`], with all measurements at both ends of the range.
pub(crate) fn simulate_proofs(
    plan: &Plan<'_>,
    workload: &Workload,
    jobs: u32,
) -> Result<[Outcome; 2], Failure> {
    let scenario = |bound| Scenario {
        plan,
        costs: Costs::of_workload(plan, workload, bound),
        saved_rows: true,
        jobs,
    };
    Ok([scenario(Bound::Low).run()?, scenario(Bound::High).run()?])
}

fn registration_time(plan: &Plan<'_>) -> Option<TimeRange> {
    let fleet = plan.fleet;
    let Some(registration) = plan.job.registration else {
        return Some(TimeRange::default());
    };
    let machine = RegistrationMachine {
        nodes: fleet.nodes_per_machine,
        cores: fleet.cores,
        memory_bytes: fleet.memory_bytes,
        disk_bytes: fleet.disk_bytes,
        download_bytes_per_s: fleet.network_bytes_per_second(),
    };
    let replicas = REGISTRATION_REPLICAS.min(fleet.nodes());
    let time = registration.duration(&machine, fleet.machines, replicas)?;
    Some(Bound::cpu_range(time.total_s))
}

/// Returns the time of downloading weights, building their trees and uploading them. At best these
/// overlap, and use all GPUs and the whole link. At worst they follow each other, and one core of
/// each machine downloads and uploads.
fn loading_time(plan: &Plan<'_>) -> TimeRange {
    let Plan { job, fleet, .. } = *plan;
    let stored = || plan.machines.iter().map(|work| work.stored_bytes);
    let download_s = stored().sum::<u64>() as f64 / fleet.network_bytes_per_second();
    let one_core_s = stored().max().unwrap_or(0) as f64 / ONE_CORE_BYTES_PER_S;
    let trees_s = |bound| {
        let costs = Costs::new(plan, bound);
        let units = plan.shares().map(|share| &job.workload.units[share]);
        let loads = units.map(|units| units.iter().map(|unit| costs.load(unit)).sum());
        loads.fold(0.0, f64::max) / f64::from(costs.cores)
    };
    let gpu_stages = plan.machines.iter().filter(|_| plan.generates_on_gpus());
    let stage_bytes = gpu_stages.map(|work| job.workload.weight_bytes(work.stage.clone()));
    let upload = upload_time(stage_bytes.max().unwrap_or(0) as usize);
    let parallel_upload_s = upload.low / f64::from(fleet.nodes_per_machine);
    let weights = TimeRange::new(
        download_s.max(trees_s(Bound::Low)).max(parallel_upload_s),
        download_s.max(one_core_s) + trees_s(Bound::High) + upload.high,
    );
    weights + TimeRange::exact(fleet.gpu.as_ref().map_or(0.0, |_| COMPILE_S))
}

/// A range of money.
#[derive(Serialize)]
pub(crate) struct Dollars {
    low: f64,
    high: f64,
}

impl fmt::Display for Dollars {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The low end gets two significant digits, and no amount has a single decimal.
        let decimals = match self.low {
            10.0.. => 0,
            0.1.. => 2,
            0.01.. => 3,
            0.001.. => 4,
            _ => 5,
        };
        write!(f, "${:.decimals$} to ${:.decimals$}", self.low, self.high)
    }
}

/// The rent of the whole fleet for each step.
#[derive(Serialize)]
pub(crate) struct Rent {
    /// Registering and loading.
    pub setup: Dollars,
    /// One answer on an otherwise idle fleet.
    pub answer: Dollars,
    /// An answer's share of a fleet that has `--in-flight` requests at all times.
    pub answer_under_load: Dollars,
    /// A million proved tokens on that fleet, prompts included.
    pub million_tokens: Dollars,
}

impl Rent {
    /// Prices the steps at `price` for each machine and hour.
    pub(crate) fn new(plan: &Plan<'_>, times: &Times, capacity: &Capacity, price: f64) -> Self {
        let per_second = price * f64::from(plan.fleet.machines) / 3600.0;
        let dollars = |time: TimeRange| Dollars {
            low: time.low * per_second,
            high: time.high * per_second,
        };
        Self {
            setup: dollars(times.register.unwrap_or_default() + times.load),
            answer: dollars(times.answer),
            answer_under_load: dollars(capacity.answer_seconds),
            million_tokens: dollars(capacity.tokens_per_second.time_for(1e6)),
        }
    }
}
