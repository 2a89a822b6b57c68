//! Places a job's units on the simulated nodes.

use super::costs::Costs;
use super::workload::Workload;
use obelysk_coordinator::core::NodeId;

/// The node of each unit.
pub struct Placement {
    pub nodes: Vec<NodeId>,
    /// The utilisation of the fleet if one job takes only as long as its busiest node.
    pub busy_limit: f64,
}

impl Placement {
    /// Assigns contiguous ranges of units to nodes, minimising the load of the busiest node.
    pub fn new(costs: &Costs<'_>, node_count: u32) -> Self {
        let loads: Vec<f64> = costs
            .workload
            .units
            .iter()
            .map(|unit| costs.total(unit))
            .collect();
        let assign_within = |limit: f64| {
            let mut node = 1;
            let mut node_load = 0.0;
            let assign = |load: &f64| {
                if node_load + load > limit {
                    node += 1;
                    node_load = 0.0;
                }
                node_load += load;
                (node <= node_count && node_load <= limit).then_some(NodeId(node))
            };
            loads.iter().map(assign).collect::<Option<Vec<_>>>()
        };
        // The busiest node's load is that of some range, and the longest range always fits.
        let ranges = (0..loads.len()).flat_map(|last| (0..=last).map(move |first| first..=last));
        let mut limits: Vec<f64> = ranges.map(|range| loads[range].iter().sum()).collect();
        limits.sort_by(f64::total_cmp);
        let limit = limits[limits.partition_point(|&limit| assign_within(limit).is_none())];
        Self {
            nodes: assign_within(limit).unwrap_or_default(),
            busy_limit: loads.iter().sum::<f64>() / (f64::from(node_count) * limit),
        }
    }

    /// Returns the coordinator's traffic while a job's text is generated. It receives and sends on
    /// every hidden state that lies between two nodes, if the nodes that prove also generate.
    pub fn generation_traffic_bytes(&self, workload: &Workload) -> u64 {
        let boundaries = self.nodes.windows(2).zip(&workload.units);
        boundaries
            .filter(|(pair, _)| pair[0] != pair[1])
            .map(|(_, unit)| 2 * unit.state_bytes)
            .sum()
    }
}
