//! Projects a run of steps onto a fleet. Each link is simulated as a job of its own, on nodes that
//! already hold their groups' keys and values.

use super::job::Job;
use super::plan::Plan;
use super::times::proving_time;
use super::workload::Workload;
use crate::cli::common::exit::Failure;
use crate::cli::model::validate::steps::{ProvingTimes, RunReport, StepReport};
use obelysk_cuda::estimate::TimeRange;
use obelysk_model::cuts::LinkLimits;
use obelysk_model::validate::internal::{Run, Step, link_limits};
use obelysk_protocol::verifier::continued::check_model;
use rayon::prelude::*;

/// The part of a run that does not depend on the fleet.
pub(crate) struct Projection<'a> {
    run: &'a Run,
    /// Each step's proof of its whole history.
    histories: Vec<Option<Workload>>,
}

impl<'a> Projection<'a> {
    /// Returns `None` if the job has no run.
    pub(crate) fn new(job: &'a Job<'_>) -> Result<Option<Self>, Failure> {
        let Some(run) = &job.run else {
            return Ok(None);
        };
        let model = &job.model;
        check_model(model)?;
        let history = |step: &Step| {
            let statement = step.whole_history(model)?;
            let workload = statement.map(|statement| Workload::of_statement(model, &statement));
            workload.transpose()
        };
        let histories = run.steps().par_iter().map(history);
        let histories = histories.collect::<Result<_, Failure>>()?;
        Ok(Some(Self { run, histories }))
    }

    /// Returns the seconds from the end of each answer until its client has the proof.
    pub(crate) fn report(&self, plan: &Plan<'_>) -> Result<RunReport<TimeRange>, Failure> {
        let model = &plan.job.model;
        let seconds = |workload: &Workload| proving_time(plan, workload, 1);
        let report = |(step, history): (&Step, &Option<Workload>)| {
            let (links, continued) = step_time(plan, step)?;
            let times = ProvingTimes {
                continued,
                whole_history: history.as_ref().map(seconds).transpose()?,
            };
            Ok(StepReport::new(*step, links, times))
        };
        let steps = self.run.steps().par_iter().zip(&self.histories).map(report);
        let steps = steps.collect::<Result<_, Failure>>()?;
        Ok(RunReport::new(model, self.run, steps))
    }
}

/// Returns the number of a step's links, and the seconds from its answer until its client has them.
pub(crate) fn step_time(plan: &Plan<'_>, step: &Step) -> Result<(usize, TimeRange), Failure> {
    let model = &plan.job.model;
    let links = step.links(model, limits_on(plan))?;
    // A link needs the state of the one before it, so they do not overlap.
    let seconds = |link| proving_time(plan, &Workload::of_statement(model, link)?, 1);
    let total = links.iter().map(seconds).sum::<Result<_, Failure>>()?;
    Ok((links.len(), total))
}

/// Returns the proofs of a job's links, or none if one proof covers its text.
pub(crate) fn link_workloads(plan: &Plan<'_>) -> Result<Vec<Workload>, Failure> {
    let model = &plan.job.model;
    let Some(step) = plan.job.links else {
        return Ok(Vec::new());
    };
    let links = step.links(model, limits_on(plan))?;
    let workloads = links.par_iter().map(|it| Workload::of_statement(model, it));
    workloads.collect()
}

/// Returns the limits under which a link fits each node, and its GPU if that proves.
fn limits_on(plan: &Plan<'_>) -> LinkLimits {
    let fleet = plan.fleet;
    let on_host = link_limits(fleet.memory_bytes / u64::from(fleet.nodes_per_machine));
    let gpus = plan.gpus().filter(|_| plan.proves_on_gpus());
    let gpu_bytes = gpus.map(|gpu| gpu.proving.available_bytes as u64);
    LinkLimits {
        memory_bytes: gpu_bytes.fold(on_host.memory_bytes, u64::min),
        ..on_host
    }
}
