//! Places a model on *machines*: processes whose nodes share a disk and their GPUs for generation.
//! A machine gets one range to prove, which its nodes divide, and at most one stage. So a machine
//! stores each weight once, and proves what it generates.

use std::collections::BTreeMap;
use std::ops::Range;

use super::ids::HostId;
use super::placement::{Candidate, assign_ranges};
use super::routes::{Planner, Route, StageCandidate, in_order};
use super::shape::ModelShape;

/// The nodes of one process.
#[derive(Debug, Default)]
pub(super) struct Machine {
    pub(super) provers: BTreeMap<HostId, Candidate>,
    /// The node that generates, unless it is changing.
    pub(super) stage: Option<(HostId, StageCandidate)>,
}

impl Machine {
    /// Returns the machine's nodes as one.
    fn candidate(&self) -> Candidate {
        let nodes = self.provers.values();
        let cached = nodes.clone().map(|node| node.cached.clone());
        let span = |a: Range<u32>, b: Range<u32>| a.start.min(b.start)..a.end.max(b.end);
        let sum = |of: fn(&Candidate) -> u64| nodes.clone().map(of).fold(0, u64::saturating_add);
        Candidate {
            speed: sum(|node| node.speed),
            weight_bytes: sum(|node| node.weight_bytes),
            cached: (cached.filter(|range| !range.is_empty()).reduce(span)).unwrap_or_default(),
        }
    }

    /// Returns the segments of the machine's stage in a route.
    pub(super) fn stage_in(&self, route: &Route) -> Range<u32> {
        let hop = route
            .iter()
            .find(|hop| self.provers.contains_key(&hop.host));
        hop.map_or(0..0, |hop| hop.segments.clone())
    }
}

/// The routes that a model has and wants.
#[derive(Debug, Default)]
pub(super) struct RouteRequest {
    pub(super) previous: Vec<Route>,
    pub(super) replicas: usize,
    /// Rows of the longest sequence.
    pub(super) rows: usize,
    /// Whether weights may be downloaded only to shorten a route or to form replicas.
    pub(super) may_move_weights: bool,
}

/// A model's placement, before any node has loaded it.
pub(super) struct Plan<'a> {
    shape: &'a ModelShape,
    machines: &'a [Machine],
    /// The segments that each machine proves.
    shares: Vec<Range<u32>>,
    /// The routes, of which there is one at least if any machine generates.
    pub(super) routes: Vec<Route>,
    /// An estimate of the nodes that would hold the weights, if the present ones do not.
    pub(super) nodes_to_fit: Option<usize>,
}

impl<'a> Plan<'a> {
    pub(super) fn new(
        shape: &'a ModelShape,
        machines: &'a [Machine],
        request: RouteRequest,
    ) -> Self {
        let candidates: Vec<Candidate> = machines.iter().map(Machine::candidate).collect();
        let shares = assign_ranges(&shape.segment_bytes, &shape.proving_units(), &candidates);
        let stage = |(machine, share): (&Machine, &Range<u32>)| {
            let (id, mut stage) = machine.stage.clone()?;
            if stage.node.cached.is_empty() {
                stage.node.cached = share.clone();
            }
            Some((id, stage))
        };
        let mut planner = Planner {
            shape,
            nodes: machines.iter().zip(&shares).filter_map(stage).collect(),
            rows: request.rows,
        };
        let mut plan = Self {
            shape,
            machines,
            shares,
            routes: Vec::new(),
            nodes_to_fit: None,
        };
        if planner.nodes.is_empty() {
            return plan;
        }
        plan.routes = if request.may_move_weights {
            planner.plan(request.previous, request.replicas)
        } else {
            plan.route_over_shares()
                .filter(|route| planner.is_valid(route, &[]))
                .map_or_else(|| planner.plan(request.previous, 1), |route| vec![route])
        };
        if plan.routes.is_empty() {
            plan.routes.push(planner.spread());
            plan.nodes_to_fit = Some(plan.nodes_for_weights());
        }
        plan
    }

    /// Returns the route on which every machine runs its share of proving.
    fn route_over_shares(&self) -> Option<Route> {
        let provers = self.machines.iter().zip(&self.shares);
        let stages: BTreeMap<HostId, Range<u32>> = provers
            .filter(|(_, share)| !share.is_empty())
            .map(|(machine, share)| Some((machine.stage.as_ref()?.0, share.clone())))
            .collect::<Option<_>>()?;
        Some(in_order(stages.keys(), stages.values().cloned().collect()))
    }

    /// Returns the number of nodes like those of the largest machine that hold the weights.
    fn nodes_for_weights(&self) -> usize {
        let offer = |machine: &Machine| {
            let stage = machine.stage.as_ref();
            stage.map_or(0, |(_, stage)| stage.node.weight_bytes)
        };
        let total: u64 = self.shape.segment_bytes.iter().sum();
        let largest = self.machines.iter().max_by_key(|machine| offer(machine));
        // No number of nodes helps if none can hold a segment.
        largest
            .filter(|machine| offer(machine) >= self.shape.largest_segment_bytes().max(1))
            .map_or(1, |machine| {
                total.div_ceil(offer(machine)) as usize * machine.provers.len()
            })
    }

    /// Returns the segments that each node proves.
    pub(super) fn node_shares(&self) -> BTreeMap<HostId, Range<u32>> {
        let shape = self.shape;
        let provers = self.shares.iter().filter(|share| !share.is_empty()).count();
        // With enough stages, each proves its own segments, and nothing is loaded twice.
        let proving_route = self.routes.first().filter(|route| {
            let mut stages = route.iter().map(|hop| &hop.segments);
            route.len() >= provers && stages.all(|stage| shape.whole_groups(stage) == *stage)
        });
        let mut node_shares = BTreeMap::new();
        for (machine, share) in self.machines.iter().zip(&self.shares) {
            let share = proving_route.map_or(share.clone(), |route| machine.stage_in(route));
            let mut units = shape.proving_units();
            units.retain(|unit| share.contains(&unit.start));
            let nodes: Vec<Candidate> = machine.provers.values().cloned().collect();
            let ranges = assign_ranges(&shape.segment_bytes, &units, &nodes);
            node_shares.extend(machine.provers.keys().copied().zip(ranges));
        }
        node_shares
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::super::routes::{Latency, Occupied};
    use super::*;

    /// Returns a model of 16 groups, each of five layers of a gigabyte.
    fn shape() -> ModelShape {
        ModelShape {
            segment_bytes: vec![1 << 30; 80],
            groups: (0..16).map(|group| 5 * group..5 * group + 5).collect(),
            can_generate: true,
            widths: vec![1; 80],
            proof_rows: 900,
            stream_bits: 24,
            vocab_size: 10,
            context_length: 900,
            cache_row_bytes: 4,
            hybrid: None,
            logit_fraction_bits: None,
        }
    }

    /// Returns equal machines, whose nodes have joined in turn.
    fn machines(count: u64, nodes: u64, gigabytes: u64, round_trip_ms: u64) -> Vec<Machine> {
        let node = Candidate {
            speed: 1,
            weight_bytes: gigabytes << 30,
            cached: 0..0,
        };
        let stage = StageCandidate {
            node: node.clone(),
            latency: Latency {
                round_trip: Duration::from_millis(round_trip_ms),
                has_gpu: true,
            },
            sequence_bytes: 1 << 30,
            occupied: Occupied::default(),
        };
        let machine = |first: u64| Machine {
            provers: (0..nodes)
                .map(|index| (HostId(first + index * count), node.clone()))
                .collect(),
            stage: Some((HostId(first), stage.clone())),
        };
        (0..count).map(machine).collect()
    }

    #[test]
    fn every_node_proves_within_the_stage_of_its_machine() {
        let shape = shape();
        for count in [1, 2] {
            let machines = machines(count, 8, 90 / count, 1);
            let plan = Plan::new(&shape, &machines, RouteRequest::default());
            assert_eq!(
                (plan.routes[0].len() as u64, plan.nodes_to_fit),
                (count, None)
            );
            let shares = plan.node_shares();
            for machine in &machines {
                let stage = machine.stage_in(&plan.routes[0]);
                for share in machine.provers.keys().map(|id| &shares[id]) {
                    assert_eq!(share.len() as u64, 10 / count, "{shares:?}");
                    assert!(stage.start <= share.start && share.end <= stage.end);
                }
            }
        }
    }

    #[test]
    fn a_machine_without_a_generating_node_proves_and_one_that_is_too_small_counts_its_nodes() {
        let shape = shape();
        let mut machines = machines(1, 8, 30, 1);
        let plan = Plan::new(&shape, &machines, RouteRequest::default());
        assert_eq!((plan.routes[0].len(), plan.nodes_to_fit), (1, Some(24)));
        machines[0].stage = None;
        let plan = Plan::new(&shape, &machines, RouteRequest::default());
        assert!(plan.routes.is_empty());
        assert!(plan.node_shares().values().all(|share| share.len() == 10));
    }

    #[test]
    fn weights_leave_the_first_route_only_for_a_worthwhile_gain() {
        let shape = shape();
        for (round_trip_ms, stages) in [(1, 8), (25, 2)] {
            let machines = machines(8, 1, 40, round_trip_ms);
            let first = Plan::new(&shape, &machines, RouteRequest::default()).routes;
            assert_eq!(first[0].len(), 8);
            let request = RouteRequest {
                previous: first,
                may_move_weights: true,
                ..RouteRequest::default()
            };
            assert_eq!(
                Plan::new(&shape, &machines, request).routes[0].len(),
                stages
            );
        }
    }
}
