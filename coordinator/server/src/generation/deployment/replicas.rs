//! Keeps a deployment's replicas on the planned routes, and chooses the replica of each sequence.

use std::collections::BTreeMap;

use obelysk_net::identity::Id;
use obelysk_net::service::generate::Prompt;

use super::moves::can_run_beside;
use super::{Deployment, MAX_RUNNING};
use crate::accounts::Owner;
use crate::generation::host::{Host, Hosts};
use crate::generation::ids::HostId;
use crate::generation::layout::Demand;
use crate::generation::pipeline::{Hop, MIN_CHUNK_ROWS, Pipeline};
use crate::generation::routes::{Occupied, Route};

/// The length that the choice of a replica assumes for an answer, since most end before their limit.
const TYPICAL_ANSWER_TOKENS: usize = 128;

/// A GPU's memory for generation, divided by this number, is left to the activations of a pass.
const ACTIVATION_MEMORY_DIVISOR: u64 = 16;

/// A stage whose weights are on GPUs.
struct GpuStage {
    weight_bytes: u64,
    /// The number of its node's GPUs that hold them.
    gpus: u16,
    /// Whether other models may take the rest of the memory for weights.
    has_neighbours: bool,
}

impl GpuStage {
    /// Returns the memory that the stage's GPUs have for KV caches, if its node has said so.
    fn cache_bytes(&self, host: &Host) -> Option<u64> {
        let memory = host.generation?;
        let gpus = memory.gpus.max(1);
        let own_part = |bytes: u64| bytes / u64::from(gpus) * u64::from(self.gpus.min(gpus));
        let bytes = own_part(memory.bytes);
        let weight_bytes = if self.has_neighbours {
            own_part(memory.weight_bytes)
        } else {
            self.weight_bytes
        };
        Some((bytes - bytes / ACTIVATION_MEMORY_DIVISOR).saturating_sub(weight_bytes))
    }
}

impl Deployment {
    /// Returns the rows of memory that each running or waiting sequence needs.
    fn requested_rows(&self) -> impl Iterator<Item = usize> {
        let waiting = self
            .waiting
            .iter()
            .map(|waiting| self.shape.memory_rows(&waiting.prompt));
        self.replicas
            .iter()
            .flat_map(Pipeline::running)
            .map(|(_, rows)| rows)
            .chain(waiting)
    }

    /// Asks for one replica more than are busy, so that one is ready for a failure or more load.
    pub(in crate::generation) fn update_demand(&mut self, occupied: BTreeMap<HostId, Occupied>) {
        let busy = self
            .replicas
            .iter()
            .filter(|replica| replica.running_count() > 0 && !replica.is_retiring)
            .count();
        self.layout.set_demand(Demand {
            rows: self.requested_rows().max().unwrap_or(0),
            replicas: busy.max(1) + 1,
            occupied,
        });
    }

    /// Returns the number of nodes whose memory the weights and the current requests need. Spare
    /// nodes do not raise it, or an autoscaler would never stop.
    pub(in crate::generation) fn nodes_needed(&self, hosts: &Hosts) -> usize {
        let Some(route) = self.layout.routes().first().filter(|_| self.is_busy()) else {
            return usize::from(self.is_busy());
        };
        let capacity = self.capacity(route, hosts).unwrap_or(usize::MAX).max(1);
        let by_memory = self
            .requested_rows()
            .map(|rows| rows.min(capacity))
            .sum::<usize>()
            .div_ceil(capacity);
        let replicas = by_memory.max(self.requested_rows().count().div_ceil(MAX_RUNNING));
        self.layout.nodes_to_fit().unwrap_or(replicas * route.len())
    }

    /// Returns whether requests would pause if a draining node left now.
    pub(in crate::generation) fn needs_host(&self, id: HostId, host: &Host) -> bool {
        let awaits_successor = self.needs_memory() && !self.layout.is_empty();
        let depends_on_host = |replica: &Pipeline| {
            replica.uses(id) && (awaits_successor || replica.running_count() > 0)
        };
        self.replicas.iter().any(depends_on_host)
            || self
                .exports
                .values()
                .any(|export| export.awaits(host.caller.node))
    }

    /// Switches to the planned routes as they load. Until one has, the old routes stay in use,
    /// unless they have lost a node. After that, they retire once their answers have
    /// [moved](super::moves).
    pub(super) fn follow_layout(&mut self, hosts: &Hosts) {
        let current: Vec<Route> = self.replicas.iter().map(Pipeline::route).collect();
        let is_intact = |route: &&Route| {
            !route.is_empty()
                && route
                    .iter()
                    .all(|hop| self.layout.is_usable(hop.host, hosts))
        };
        let is_staying = |route: &&Route| route.iter().all(|hop| !hosts[&hop.host].is_draining);
        let mut next: Vec<Route> = self
            .layout
            .loaded_routes()
            .filter(is_intact)
            .filter(is_staying)
            .cloned()
            .collect();
        // A retiring route returns to service only as the last one.
        for is_retiring in [false, true] {
            if next.is_empty() {
                let replicas = current.iter().zip(&self.replicas);
                let routes = replicas.filter(|(_, replica)| replica.is_retiring == is_retiring);
                next.extend(routes.map(|(route, _)| route).filter(is_intact).cloned());
            }
        }
        if next.is_empty() && !current.is_empty() {
            next.push(Route::new());
        }
        let goes_on = |(route, replica): (&Route, &Pipeline)| {
            next.contains(route)
                || (is_intact(&route)
                    && replica.running_count() > 0
                    && can_run_beside(route, &next, hosts))
        };
        let goes_on: Vec<bool> = current.iter().zip(&self.replicas).map(goes_on).collect();
        for ended in (0..current.len()).filter(|index| !goes_on[*index]) {
            self.complete_moves_from(ended);
        }
        let mut new_routes = next.iter().filter(|route| !current.contains(route));
        for (index, mut replica) in std::mem::take(&mut self.replicas).into_iter().enumerate() {
            replica.is_retiring = goes_on[index] && !next.contains(&current[index]);
            if goes_on[index] {
                self.replicas.push(replica);
            } else if let Some(route) = new_routes.next() {
                // The sequences keep their numbers, so unchanged stages need not recompute them.
                self.add_replica(replica, route, hosts);
            } else {
                replica.set_route(Route::new(), &[]);
                self.requeue_beyond(&mut replica, 0);
                self.released.extend(replica.take_released());
                let records = replica.records.into_iter();
                records.for_each(|record| self.history.push(record));
            }
        }
        for route in new_routes {
            self.add_replica(Pipeline::new(self.shape.clone()), route, hosts);
        }
    }

    fn add_replica(&mut self, mut replica: Pipeline, route: &[Hop], hosts: &Hosts) {
        tracing::info!(model = %Id(self.model), stages = route.len(), "generation pipeline changed");
        let nodes = route.iter().map(|hop| hosts[&hop.host].caller.key);
        replica.set_route(route.to_vec(), &nodes.collect::<Vec<_>>());
        // With fewer nodes, each sequence takes more of a node's memory.
        self.requeue_beyond(
            &mut replica,
            self.capacity(route, hosts).unwrap_or(usize::MAX),
        );
        self.replicas.push(replica);
    }

    /// Moves a replica's latest sequences to the front of the queue, until the rest fit `rows`.
    fn requeue_beyond(&mut self, replica: &mut Pipeline, rows: usize) {
        let mut sequences: Vec<u64> = replica.unfinished().map(|(number, _)| number).collect();
        while replica.reserved_rows() > rows
            && let Some(sequence) = sequences.pop()
        {
            if let Some(prompt) = replica.preempt(sequence)
                && let Some(listener) = self.running.remove(&sequence)
            {
                self.requeue(listener, prompt);
            }
        }
    }

    /// Returns the number of rows that every stage of a route has memory for.
    pub(super) fn capacity(&self, route: &[Hop], hosts: &Hosts) -> Option<usize> {
        let rows = |hop: &Hop| {
            Some(
                self.shape
                    .rows_within(&hop.segments, hosts.get(&hop.host)?.sequence_bytes),
            )
        };
        route.iter().map(rows).min().flatten()
    }

    /// Returns the number of rows that this model's sequences on a route share. Their KV caches
    /// then displace no weights from a GPU.
    pub(super) fn row_budget(&self, route: &[Hop], hosts: &Hosts) -> Option<usize> {
        let on_gpus = |hop: &Hop| {
            let stage = GpuStage {
                weight_bytes: self.shape.weight_bytes(&hop.segments),
                gpus: self.layout.stage_gpus(hop.host)?,
                has_neighbours: self.active_models > 1,
            };
            let row_bytes = self.shape.stage_row_bytes(&hop.segments, 0);
            let bytes = stage.cache_bytes(hosts.get(&hop.host)?)?;
            usize::try_from(bytes / row_bytes.max(1)).ok()
        };
        let capacity = self.capacity(route, hosts)?;
        Some(route.iter().filter_map(on_gpus).fold(capacity, usize::min) / self.active_models)
    }

    /// Returns the replicas that may take a prompt: first that of `sibling`, and then by the product
    /// of latency, load and passes.
    pub(super) fn rank_replicas(
        &self,
        owner: Owner,
        prompt: &Prompt,
        sibling: Option<u64>,
        hosts: &Hosts,
    ) -> Vec<usize> {
        // The last nodes are draining, and only finish what they have.
        if self.layout.is_empty() {
            return Vec::new();
        }
        let seconds = |hop: &Hop| {
            Some(
                hosts
                    .get(&hop.host)?
                    .latency
                    .seconds(self.shape.weight_bytes(&hop.segments)),
            )
        };
        let rows = self.shape.max_rows(prompt);
        let cached: Vec<_> = self
            .replicas
            .iter()
            .map(|replica| replica.longest_prefix(owner, prompt))
            .collect();
        let delay_us = |index: usize| {
            let replica = &self.replicas[index];
            if sibling.is_some_and(|sequence| replica.contains(sequence)) {
                return 0;
            }
            let latency: f64 = replica.route().iter().filter_map(seconds).sum();
            // A cached prefix draws a conversation back to its replica, unless that is much busier.
            let prefill_rows = prompt
                .ids
                .len()
                .saturating_sub(cached[index].map_or(0, |p| p.rows));
            let decode_passes = rows
                .saturating_sub(prompt.ids.len())
                .min(TYPICAL_ANSWER_TOKENS);
            let passes = 1 + decode_passes + prefill_rows / MIN_CHUNK_ROWS;
            ((latency * 1e6) as usize * (replica.slots_in_use() + 1)).saturating_mul(passes)
        };
        let mut order: Vec<usize> = (0..self.replicas.len())
            .filter(|&i| !self.replicas[i].is_retiring)
            .collect();
        order.sort_by_cached_key(|&i| delay_us(i));
        order
    }

    pub(super) fn replica_of(&self, sequence: u64) -> Option<usize> {
        self.replicas
            .iter()
            .position(|replica| replica.contains(sequence))
    }
}
