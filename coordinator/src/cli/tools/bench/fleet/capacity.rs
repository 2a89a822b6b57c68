//! Estimates how many tokens a fleet generates and proves in a second, when its users never pause.

use super::generation::GenerationTimes;
use super::plan::Plan;
use super::simulation::MAX_JOBS_IN_FLIGHT;
use super::times::simulate_proofs;
use super::workload::Workload;
use crate::cli::common::exit::Failure;
use obelysk_cuda::estimate::TimeRange;
use serde::Serialize;
use std::fmt;

/// A range of tokens a second.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct TokenRate {
    pub low: f64,
    pub high: f64,
}

impl TokenRate {
    pub(crate) fn time_for(self, tokens: f64) -> TimeRange {
        TimeRange::new(tokens / self.high, tokens / self.low)
    }

    /// Writes a rate with at least two significant digits.
    pub(crate) fn format(rate: f64) -> String {
        let decimals = (1.0 - rate.log10().floor()).clamp(0.0, 6.0) as usize;
        format!("{rate:.decimals$}")
    }
}

impl fmt::Display for TokenRate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [low, high] = [self.low, self.high].map(Self::format);
        write!(f, "{low} to {high}")
    }
}

/// The work of a fleet that has `--in-flight` requests at all times.
#[derive(Serialize)]
pub(crate) struct Capacity {
    pub users: u32,
    /// The users whose answers are generated at the same time. The others wait for memory.
    pub generating_users: u32,
    /// The time from one proved answer of the fleet to the next.
    pub answer_seconds: TimeRange,
    /// Proved tokens, prompts included.
    pub tokens_per_second: TokenRate,
    /// The coordinator's CPU time for one answer.
    pub coordinator_core_seconds: f64,
    /// The most such machines for which one coordinator keeps up, if they only prove.
    pub machines_per_coordinator: u32,
}

impl Capacity {
    /// Estimates answers with these proofs, from the plan for one text.
    pub(crate) fn new(plan: &Plan<'_>, proofs: &[&Workload]) -> Result<Self, Failure> {
        let Plan { job, fleet, .. } = *plan;
        let args = job.args;
        let users = args.in_flight as usize;
        let machines = f64::from(fleet.machines);
        let route_machines = plan.stages().len().max(1);
        // One large batch costs least, so a further replica of the route starts when one is full.
        let max_replicas = (fleet.machines as usize / route_machines).max(1);
        let max_batch = plan.max_batch();
        let replicas = users.div_ceil(max_batch).min(max_replicas);
        let batch = users.div_ceil(replicas).min(max_batch);
        let loaded = Plan::for_texts(job, fleet, batch);

        // Each text has its own prefill, and its part of the passes that decode the batch.
        let passes = GenerationTimes::new(&loaded, batch);
        let generating =
            passes.prefill + passes.token * (f64::from(args.max_tokens - 1) / batch as f64);
        let jobs = args.jobs.max(args.in_flight.min(MAX_JOBS_IN_FLIGHT));
        let per_job = f64::from(jobs).recip();
        let mut proving = TimeRange::default();
        let mut busy_machine_seconds = 0.0;
        let mut coordinator_core_seconds = 0.0;
        for proof in proofs {
            let [low, high] = simulate_proofs(&loaded, proof, jobs)?;
            proving = proving + TimeRange::new(low.seconds, high.seconds) * per_job;
            busy_machine_seconds += low.busy * low.seconds * per_job * machines;
            coordinator_core_seconds += low.coordinator.core_seconds;
        }
        // Generation takes only its route's machines from proving, but cannot be quicker than its
        // replicas. A lone user has nothing proved while its answer is generated.
        let route_share = match users {
            1 => 1.0,
            _ => route_machines as f64 / machines,
        };
        let answer_seconds =
            (generating * route_share + proving).max(generating * (replicas as f64).recip());
        let tokens = f64::from(args.prompt_tokens + args.max_tokens);
        let cores = f64::from(fleet.coordinator.cores);
        Ok(Self {
            users: args.in_flight,
            generating_users: (replicas * batch).min(users) as u32,
            answer_seconds,
            tokens_per_second: TokenRate {
                low: tokens / answer_seconds.high,
                high: tokens / answer_seconds.low,
            },
            coordinator_core_seconds,
            machines_per_coordinator: (cores * busy_machine_seconds / coordinator_core_seconds)
                as u32,
        })
    }
}
