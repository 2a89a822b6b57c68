//! Estimates one job on fleets of growing size, for the chart.

use super::chart::{Chart, Series, Span};
use super::costs::{Bound, Costs};
use super::fit;
use super::hardware::Fleet;
use super::job::Job;
use super::plan::Plan;
use super::simulation::Scenario;
use super::times::Times;
use super::workload::Workload;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::Out;
use crate::cli::tools::bench::layout::{self, LayoutArgs};
use obelysk_cuda::estimate::TimeRange;
use serde::Serialize;
use std::num::NonZeroUsize;
use std::path::Path;

/// The fewest groups of a model whose proofs are spread over nodes.
const MIN_GROUPS: usize = 2;

/// The low end of one proof's time.
#[derive(Serialize)]
struct Point {
    nodes: u32,
    seconds: f64,
}

/// The proofs of one registration, by ascending number of nodes.
#[derive(Serialize)]
pub(crate) struct Curve {
    name: String,
    points: Vec<Point>,
}

/// Returns parts of the plan's fleet whose sizes double, and the smallest that has enough GPUs.
fn fleets(plan: &Plan<'_>) -> Vec<Fleet> {
    let whole = plan.fleet;
    // A power of two just below the largest fleet would crowd its label.
    let sizes = (0..)
        .map(|log| 1 << log)
        .take_while(|nodes| 3 * nodes <= 2 * whole.nodes());
    let mut fleets: Vec<Fleet> = (sizes.chain([whole.nodes()]))
        .map(|nodes| whole.resized(nodes, whole.nodes_per_machine))
        .collect();
    if !fit::runs_from_memory(plan.job, &fleets[0]) {
        let smallest = fit::smallest_larger(plan.job, &fleets[0], whole.nodes_per_machine);
        fleets.extend(smallest.filter(|fleet| fleet.nodes() < whole.nodes()));
    }
    fleets.sort_by_key(Fleet::nodes);
    fleets.dedup_by_key(|fleet| fleet.nodes());
    fleets
}

fn proof_curve(job: &Job<'_>, fleets: &[Fleet]) -> Result<Curve, Failure> {
    let workload = Workload::new(&job.model, job.workload.input.sequences[0])?;
    let point = |fleet: &Fleet| {
        let plan = Plan::new(job, fleet);
        let mut costs = Costs::new(&plan, Bound::Low);
        costs.workload = &workload;
        let scenario = Scenario {
            plan: &plan,
            costs,
            saved_rows: true,
            jobs: 1,
        };
        scenario.run().map(|outcome| Point {
            nodes: fleet.nodes(),
            seconds: outcome.seconds,
        })
    };
    Ok(Curve {
        name: layout::describe(&job.model),
        points: fleets.iter().map(point).collect::<Result<_, _>>()?,
    })
}

/// Writes the chart, and returns the proofs of the job's registration and of one with a group for
/// each layer.
pub(crate) fn draw(
    out: &Out,
    home: &Home,
    plan: &Plan<'_>,
    file: &Path,
) -> Result<Vec<Curve>, Failure> {
    let Plan { job, fleet, .. } = *plan;
    let fleets = fleets(plan);
    let mut curves = vec![proof_curve(job, &fleets)?];
    let per_layer = LayoutArgs {
        groups: NonZeroUsize::new(job.model.descriptor.layer_count().max(MIN_GROUPS)),
    };
    let curve = proof_curve(&Job::new(home, job.args, per_layer)?, &fleets)?;
    if curve.name != curves[0].name {
        curves.push(curve);
    }
    let mut answers = Vec::new();
    let mut proofs = Vec::new();
    for fleet in &fleets {
        let plan = Plan::new(job, fleet);
        let times = Times::new(&plan, &[&job.workload])?;
        let is_fallback = fleet.gpu.is_some() && !plan.generates_on_gpus();
        answers.push(Span {
            remark: is_fallback.then_some("CPU generates"),
            ..Span::new(fleet.nodes(), times.answer)
        });
        proofs.push(Span::new(fleet.nodes(), times.prove));
    }
    let mut series = vec![
        Series {
            name: "whole answer".to_owned(),
            spans: answers,
        },
        Series {
            name: format!("its proof, {}", curves[0].name),
            spans: proofs,
        },
    ];
    let span = |point: &Point| Span::new(point.nodes, TimeRange::exact(point.seconds));
    series.extend(curves[1..].iter().map(|curve| Series {
        name: format!("proof at best, {}", curve.name),
        spans: curve.points.iter().map(span).collect(),
    }));
    let chart = Chart {
        title: format!("Estimated time from request to verified proof: {job}"),
        subtitle: format!("Generation included. Simulated on up to {fleet}."),
        x_label: fleet.gpu.as_ref().map_or("nodes", |_| "GPUs"),
        series: &series,
    };
    std::fs::write(file, chart.to_svg())
        .map_err(|error| Failure::input(format!("cannot write {}: {error}", file.display())))?;
    out.field("chart", file.display());
    Ok(curves)
}
