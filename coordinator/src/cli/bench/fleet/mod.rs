//! `obelysk bench fleet`: how busy the scheduler keeps many nodes with jobs of Llama 3 70B. A simulation in virtual time: nothing is proved.

mod costs;
mod world;

use super::super::exit::{Code, Failure};
use super::super::output::Out;
use clap::Args;
use costs::{SEGMENTS, segment_core_s};
use obelysk_coordinator::core::NodeId;
use serde_json::json;
use world::Scenario;

/// Arguments of `bench fleet`.
#[derive(Debug, Args)]
pub struct FleetArgs {
    /// Nodes.
    #[arg(long, default_value_t = 80, value_parser = clap::value_parser!(u32).range(1..=1000))]
    nodes: u32,
    /// Cores of each node. Items are assumed to scale with them.
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u32).range(1..=256))]
    cores: u32,
    /// The coordinator's link, in Gbit/s each way.
    #[arg(long, default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    gbit: u32,
    /// Jobs in the runs with several.
    #[arg(long, default_value_t = 16, value_parser = clap::value_parser!(u32).range(2..=256))]
    jobs: u32,
    /// How many of them are in flight at once, as `serve --max-proving`.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=32))]
    in_flight: u32,
}

/// Runs one job and several, in both modes, with saved rows and with forward items.
pub fn run(out: &Out, args: &FleetArgs) -> Result<(), Failure> {
    let FleetArgs { nodes, cores, gbit, in_flight, .. } = *args;
    let placement = place(nodes);
    let limit = busy_limit(&placement, nodes);
    out.field("fleet", format_args!("{nodes} nodes of {cores} cores, {gbit} Gbit/s, jobs of {SEGMENTS} segments; simulated"));
    out.field("limit", format_args!("{:.0} % busy for one job, as a segment is not split among nodes", 100.0 * limit));
    let mut rows = Vec::new();
    for (saved_rows, start) in [(true, "saved rows"), (false, "forward items")] {
        for mode in [1, 2] {
            for jobs in [1, args.jobs] {
                let scenario = Scenario { nodes, cores, gbit, mode, saved_rows, jobs, in_flight, placement: &placement };
                let outcome = world::run(scenario).map_err(|reason| Failure {
                    code: Code::Internal,
                    error: anyhow::anyhow!("a simulated job failed: {reason}"),
                })?;
                let figures = format!("{:3.0} % busy, {:.0} s", 100.0 * outcome.busy, outcome.seconds);
                out.field(start, format_args!("mode {mode}, {jobs:3} jobs: {figures}"));
                rows.push(
                    json!({ "saved_rows": saved_rows, "mode": mode, "jobs": jobs, "busy": outcome.busy, "seconds": outcome.seconds }),
                );
            }
        }
    }
    out.json(&json!({ "nodes": nodes, "cores": cores, "gbit": gbit, "in_flight": in_flight, "busy_limit": limit, "rows": rows }));
    Ok(())
}

/// Contiguous runs of segments, so that the node with the most work has as little as possible.
fn place(nodes: u32) -> Vec<NodeId> {
    let within = |limit_core_s: u32| {
        let mut node = 1;
        let mut load = 0.0;
        let next = |segment| {
            if load > 0.0 && load + segment_core_s(segment) > f64::from(limit_core_s) {
                node += 1;
                load = 0.0;
            }
            load += segment_core_s(segment);
            (node <= nodes).then_some(NodeId(node))
        };
        (0..SEGMENTS).map(next).collect::<Option<Vec<_>>>()
    };
    (1..=u32::MAX).find_map(within).unwrap_or_default()
}

/// How busy the nodes would be with one job if only the node with the most work took time.
fn busy_limit(placement: &[NodeId], nodes: u32) -> f64 {
    let mut loads = std::collections::BTreeMap::new();
    for (node, segment) in placement.iter().zip(0..) {
        *loads.entry(node).or_insert(0.0) += segment_core_s(segment);
    }
    loads.values().sum::<f64>() / (f64::from(nodes) * loads.values().copied().fold(0.0, f64::max))
}
