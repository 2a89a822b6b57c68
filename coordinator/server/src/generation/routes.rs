//! Chooses the nodes that generate. Every stage adds a round trip to every token, so a route has as
//! few stages as hold the model, on the nearest nodes. Further routes, on other nodes, are replicas.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use obelysk_net::service::stages::resident_limit;

use super::ids::HostId;
use super::pipeline::Hop;
use super::placement::{Candidate, assign_ranges};
use super::shape::ModelShape;

/// Estimated seconds that a stage adds to a token besides its round trip and its arithmetic.
const STAGE_SECONDS: f64 = 0.001;
/// Typical memory bandwidths in bytes per second, which bound the speed of decoding.
const CPU_BANDWIDTH: f64 = 30e9;
const GPU_BANDWIDTH: f64 = 1e12;
/// Fraction of its latency that is forgiven to a node that need not download any weights.
const CACHE_DISCOUNT: f64 = 0.3;
/// Working routes give way only to one that is this many times as fast and saves at least
/// [`MIN_SAVED_SECONDS`] per token, because a change loads weights and drops retained rows.
const MIN_SPEEDUP: f64 = 1.5;
const MIN_SAVED_SECONDS: f64 = 0.01;

pub(super) type Route = Vec<Hop>;

/// A node's estimated time for one token.
#[derive(Debug, Clone, Copy)]
pub(super) struct Latency {
    /// The shortest round trip measured. Longer ones include queueing behind downloads.
    pub(super) round_trip: Duration,
    pub(super) has_gpu: bool,
}

impl Latency {
    pub(super) fn seconds(self, weight_bytes: u64) -> f64 {
        let bandwidth = if self.has_gpu {
            GPU_BANDWIDTH
        } else {
            CPU_BANDWIDTH
        };
        self.round_trip.as_secs_f64() + STAGE_SECONDS + weight_bytes as f64 / bandwidth
    }
}

/// Returns a node's memory for a model's weights. Weights on a GPU take none of the host's memory.
pub(super) fn weight_limit(
    shape: &ModelShape,
    latency: Latency,
    offered_bytes: u64,
    memory_bytes: u64,
) -> u64 {
    if latency.has_gpu {
        offered_bytes
    } else {
        resident_limit(offered_bytes, memory_bytes, shape.largest_segment_bytes())
    }
}

/// The bytes of a node's memory that the stages of other models take.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Occupied {
    /// Bytes that take precedence over this model's first route.
    pub(super) before_first: u64,
    /// Bytes that take precedence over its further routes.
    pub(super) before_further: u64,
}

/// A node that can be a stage.
#[derive(Debug, Clone)]
pub(super) struct StageCandidate {
    pub(super) node: Candidate,
    pub(super) latency: Latency,
    pub(super) sequence_bytes: u64,
    pub(super) occupied: Occupied,
}

/// The inputs of one model's choice of routes.
pub(super) struct Planner<'a> {
    pub(super) shape: &'a ModelShape,
    pub(super) nodes: BTreeMap<HostId, StageCandidate>,
    /// Rows of the longest sequence, which a route should have memory for.
    pub(super) rows: usize,
}

impl Planner<'_> {
    /// Returns disjoint routes: the `previous` ones that still work, and new ones up to `wanted`.
    /// Returns none if the weights do not fit the nodes' memory.
    pub(super) fn plan(&mut self, previous: Vec<Route>, wanted: usize) -> Vec<Route> {
        let best = self.find_route(&[]).or_else(|| {
            // The longest sequence will be refused, which must not disturb the others.
            self.rows = 0;
            self.find_route(&[])
        });
        let is_outclassed = |route: &Route, best: &Route| {
            let best = self.seconds(best);
            self.seconds(route) > (best * MIN_SPEEDUP).max(best + MIN_SAVED_SECONDS)
        };
        let mut routes = Vec::from_iter(best.filter(|best| {
            previous
                .iter()
                .all(|route| !self.is_valid(route, &[]) || is_outclassed(route, best))
        }));
        for route in previous {
            if self.is_valid(&route, &routes) {
                routes.push(route);
            }
        }
        while routes.len() < wanted
            && let Some(route) = self.find_route(&routes)
        {
            routes.push(route);
        }
        routes
    }

    /// Returns a route over all nodes, which keeps most of a model that does not fit in memory.
    pub(super) fn spread(&self) -> Route {
        let hosts: Vec<HostId> = self.nodes.keys().copied().collect();
        if hosts.len() <= self.shape.groups.len() {
            self.balance(&hosts, &self.shape.groups)
        } else {
            self.balance(&hosts, &self.shape.single_segments())
        }
    }

    fn seconds(&self, route: &[Hop]) -> f64 {
        route
            .iter()
            .map(|hop| {
                self.nodes[&hop.host]
                    .latency
                    .seconds(self.shape.weight_bytes(&hop.segments))
            })
            .sum()
    }

    /// Returns whether a route fits its nodes' memory, and uses none of an `earlier` route.
    pub(super) fn is_valid(&self, route: &[Hop], earlier: &[Route]) -> bool {
        route
            .iter()
            .all(|hop| !uses(earlier, hop.host) && self.fits(hop, earlier.is_empty()))
    }

    fn fits(&self, hop: &Hop, is_first_route: bool) -> bool {
        self.nodes.get(&hop.host).is_some_and(|stage| {
            let occupied = if is_first_route {
                stage.occupied.before_first
            } else {
                stage.occupied.before_further
            };
            self.shape.weight_bytes(&hop.segments)
                <= stage.node.weight_bytes.saturating_sub(occupied)
                && self.shape.rows_within(&hop.segments, stage.sequence_bytes) >= self.rows
        })
    }

    /// Returns a route on the nodes that `earlier` leaves, in whole groups if memory allows.
    fn find_route(&self, earlier: &[Route]) -> Option<Route> {
        self.cover(&self.shape.proving_units(), earlier)
            .or_else(|| self.cover(&self.shape.single_segments(), earlier))
    }

    /// Covers the units greedily, each time with the node that takes the least time per byte.
    fn cover(&self, units: &[Range<u32>], earlier: &[Route]) -> Option<Route> {
        let mut free: Vec<HostId> = self
            .nodes
            .keys()
            .copied()
            .filter(|host| !uses(earlier, *host))
            .collect();
        let mut route = Route::new();
        let mut rest = units;
        while let Some(next) = rest.first() {
            let longest_hop = |&host: &HostId| {
                let hop = |last: &Range<u32>| Hop {
                    host,
                    segments: next.start..last.end,
                };
                let count = rest.partition_point(|last| self.fits(&hop(last), earlier.is_empty()));
                rest[..count].last().map(hop)
            };
            let hop = free
                .iter()
                .filter_map(longest_hop)
                .min_by(|a, b| self.cost(a).total_cmp(&self.cost(b)))?;
            rest = &rest[rest.partition_point(|unit| unit.end <= hop.segments.end)..];
            free.retain(|host| *host != hop.host);
            route.push(hop);
        }
        // The slowest stage bounds the throughput, so even out the ranges.
        let hosts: Vec<HostId> = route.iter().map(|hop| hop.host).collect();
        let balanced = self.balance(&hosts, units);
        let is_as_fast = self.seconds(&balanced) <= self.seconds(&route) + STAGE_SECONDS;
        Some(if is_as_fast && self.is_valid(&balanced, earlier) {
            balanced
        } else {
            route
        })
    }

    fn cost(&self, hop: &Hop) -> f64 {
        let StageCandidate { node, latency, .. } = &self.nodes[&hop.host];
        let bytes = self.shape.weight_bytes(&hop.segments).max(1);
        let cached = self
            .shape
            .weight_bytes(&overlap(&node.cached, &hop.segments));
        latency.seconds(bytes) / bytes as f64
            * (1.0 - CACHE_DISCOUNT * cached as f64 / bytes as f64)
    }

    fn balance(&self, hosts: &[HostId], units: &[Range<u32>]) -> Route {
        let nodes: Vec<Candidate> = hosts
            .iter()
            .map(|host| self.nodes[host].node.clone())
            .collect();
        in_order(
            hosts.iter(),
            assign_ranges(&self.shape.segment_bytes, units, &nodes),
        )
    }
}

/// Returns the route over these nodes' ranges.
pub(super) fn in_order<'a>(
    hosts: impl Iterator<Item = &'a HostId>,
    ranges: Vec<Range<u32>>,
) -> Route {
    let mut route: Route = hosts
        .zip(ranges)
        .filter(|(_, segments)| !segments.is_empty())
        .map(|(&host, segments)| Hop { host, segments })
        .collect();
    route.sort_by_key(|hop| hop.segments.start);
    route
}

/// Returns whether a node is a stage of one of the routes.
pub(super) fn uses(routes: &[Route], host: HostId) -> bool {
    routes.iter().flatten().any(|hop| hop.host == host)
}

pub(super) fn overlap(a: &Range<u32>, b: &Range<u32>) -> Range<u32> {
    a.start.max(b.start)..a.end.min(b.end)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a model of four groups, each of three segments of ten bytes.
    fn shape() -> ModelShape {
        ModelShape {
            segment_bytes: vec![10; 12],
            groups: vec![0..3, 3..6, 6..9, 9..12],
            can_generate: true,
            widths: vec![1; 12],
            proof_rows: 900,
            stream_bits: 24,
            vocab_size: 10,
            context_length: 900,
            cache_row_bytes: 4,
            hybrid: None,
            logit_fraction_bits: None,
        }
    }

    fn planner<'a>(
        shape: &'a ModelShape,
        weight_bytes: u64,
        round_trips_ms: &[u64],
    ) -> Planner<'a> {
        let node = |&ms: &u64| StageCandidate {
            node: Candidate {
                speed: 1,
                weight_bytes,
                cached: 0..0,
            },
            latency: Latency {
                round_trip: Duration::from_millis(ms),
                has_gpu: false,
            },
            sequence_bytes: 4000,
            occupied: Occupied::default(),
        };
        Planner {
            shape,
            nodes: (0..)
                .map(HostId)
                .zip(round_trips_ms.iter().map(node))
                .collect(),
            rows: 1,
        }
    }

    fn hosts(routes: &[Route]) -> Vec<Vec<u64>> {
        let sorted = |route: &Route| {
            let mut hosts: Vec<u64> = route.iter().map(|hop| hop.host.0).collect();
            hosts.sort_unstable();
            hosts
        };
        routes.iter().map(sorted).collect()
    }

    #[test]
    fn the_fewest_and_nearest_nodes_hold_whole_groups_and_others_form_replicas() {
        let shape = shape();
        let routes = planner(&shape, 80, &[100, 1, 3, 2, 4]).plan(Vec::new(), 9);
        assert_eq!(hosts(&routes), [[1, 3], [2, 4]]);
        assert!(routes.iter().flatten().all(|hop| hop.segments.len() == 6));
        let divided = planner(&shape, 40, &[1; 3]).plan(Vec::new(), 1);
        assert!(divided[0].iter().all(|hop| hop.segments.len() == 4));
        assert!(planner(&shape, 40, &[1; 2]).plan(Vec::new(), 1).is_empty());
    }

    #[test]
    fn a_route_gives_way_only_to_a_much_faster_one() {
        let shape = shape();
        let previous = planner(&shape, 120, &[100]).plan(Vec::new(), 1);
        let replan = |ms| hosts(&planner(&shape, 120, &[100, ms]).plan(previous.clone(), 1));
        assert_eq!(replan(90), [[0]]);
        assert_eq!(replan(1), [[1], [0]]);
    }

    #[test]
    fn long_sequences_and_other_models_take_memory() {
        let shape = shape();
        for (rows, stages) in [(50, 1), (100, 2), (900, 1)] {
            let mut planner = Planner {
                rows,
                ..planner(&shape, 120, &[1, 1])
            };
            assert_eq!(planner.plan(Vec::new(), 1)[0].len(), stages, "{rows}");
        }
        let mut planner = planner(&shape, 120, &[1, 2]);
        planner
            .nodes
            .get_mut(&HostId(1))
            .unwrap()
            .occupied
            .before_further = 1;
        assert_eq!(hosts(&planner.plan(Vec::new(), 2)), [[0]]);
    }
}
