//! Simulates single proofs and queues of them, and prints how busy the nodes and the coordinator are.

use super::costs::{Bound, Costs};
use super::plan::Plan;
use super::simulation::{Outcome, Scenario};
use crate::cli::common::exit::Failure;
use crate::cli::common::output::{Out, format_size};
use serde::Serialize;

/// The result of one scenario.
#[derive(Serialize)]
pub(crate) struct Row {
    saved_rows: bool,
    jobs: u32,
    #[serde(flatten)]
    outcome: Outcome,
}

/// Returns the utilisation of the fleet if one job takes only as long as its busiest node.
pub(crate) fn busy_limit(plan: &Plan<'_>) -> f64 {
    let costs = Costs::new(plan, Bound::Low);
    let shares = plan.shares().map(|share| &costs.workload.units[share]);
    let loads: Vec<f64> = shares
        .map(|units| units.iter().map(|unit| costs.total(unit)).sum())
        .collect();
    let busiest = loads.iter().copied().fold(0.0, f64::max);
    loads.iter().sum::<f64>() / (f64::from(plan.fleet.nodes()) * busiest)
}

/// Simulates a single job and several jobs. Jobs start either from the activations (rows) saved
/// during generation, or from work items that recompute the forward pass.
pub(crate) fn run(out: &Out, plan: &Plan<'_>) -> Result<Vec<Row>, Failure> {
    print_limits(out, plan);
    let mut rows = Vec::new();
    for (saved_rows, start) in [(true, "saved rows"), (false, "forward items")] {
        out.heading(&format!("From {start}"));
        for jobs in [1, plan.job.args.jobs] {
            let scenario = Scenario {
                plan,
                costs: Costs::new(plan, Bound::Low),
                saved_rows,
                jobs,
            };
            let outcome = scenario.run()?;
            print_outcome(out, plan, jobs, &outcome);
            rows.push(Row {
                saved_rows,
                jobs,
                outcome,
            });
        }
    }
    Ok(rows)
}

fn print_limits(out: &Out, plan: &Plan<'_>) {
    let workload = &plan.job.workload;
    out.heading("Proofs in the scheduler, at the low end of their times");
    out.field(
        "traffic",
        format_args!(
            "{} of hidden states pass the coordinator during generation, before these",
            format_size(plan.generation_traffic_bytes())
        ),
    );
    out.field(
        "limit",
        format_args!(
            "{:.0} % busy for one job, as a group is not split among nodes",
            100.0 * busy_limit(plan)
        ),
    );
    if plan.fleet.nodes() as usize > workload.units.len() {
        out.note("there are more nodes than groups; raise --groups to use them for one proof");
    }
}

fn print_outcome(out: &Out, plan: &Plan<'_>, jobs: u32, outcome: &Outcome) {
    let label = match jobs {
        1 => "one job".to_owned(),
        _ => format!("{jobs} jobs"),
    };
    let kernels = if plan.proves_on_gpus() {
        format!(", {:.0} % in kernels", 100.0 * outcome.kernels_busy)
    } else {
        String::new()
    };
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
