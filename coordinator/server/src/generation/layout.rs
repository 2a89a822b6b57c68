//! Tracks the placement of one model: the segments assigned to each node, each node's loading
//! progress, and the nodes excluded after a failure. A host is a node that takes part in
//! generation, and a route is the ordered list of pipeline stages (hops).
//!
//! Each node has a *share* to prove, and the shares cover the model once. From the first generation
//! request on, some nodes also have a stage in one of the [routes](super::routes).

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::{Duration, Instant};

use obelysk_net::backoff::Backoff;
use obelysk_net::identity::{Id, NodeKeyId};
use obelysk_net::service::placement::Share;
use obelysk_net::service::stages::{ToNode, WORKING_MEMORY_FACTOR};
use obelysk_net::service::supply::{Obstacle, weights_exceed_gpus};
use obelysk_net::usage::format_bytes;

use super::host::{Host, Hosts};
use super::ids::{HostId, ModelId};
use super::machines::{Machine, Plan, RouteRequest};
use super::pipeline::Hop;
use super::placement::Candidate;
use super::routes::{Occupied, Route, StageCandidate, overlap, weight_limit};
use super::shape::ModelShape;

/// Nodes that join or leave within this time are placed together. After `obelysk model push` they
/// all reconnect at once.
const REPLAN_DELAY: Duration = Duration::from_millis(500);
/// Time for which a node is excluded after its first failure. It doubles with each further failure.
const MIN_EXCLUSION: Duration = Duration::from_secs(60);
const MAX_EXCLUSION: Duration = Duration::from_secs(3600);
/// Minimum memory of a node that holds a stage, however small the model.
const MIN_MEMORY_BYTES: u64 = 64 << 20;
/// Minimum download rate for weights that the timeout allows for, in bytes per second.
const MIN_LOAD_RATE: u64 = 1 << 20;
/// Number of disconnects during generation, with no completion finishing in between, after which a
/// node is excluded.
const MAX_DEPARTURES: u32 = 3;
/// A model generates this many tokens on the nodes' shares before weights are moved to shorten its
/// pipeline or to form replicas. A few requests would not repay the downloads.
const TOKENS_BEFORE_MOVING: u64 = 1024;

/// A node's progress in loading a range of segments.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Progress {
    /// Number of segments that the node has loaded.
    pub(super) loaded: u32,
    /// Number of the loaded segments whose weights are held in memory.
    pub(super) resident: u32,
    /// Number of GPUs that hold those weights, if any do.
    pub(super) gpus: Option<u16>,
}

/// A range of segments, and a node's progress in loading it.
#[derive(Debug, Default)]
struct Load {
    segments: Range<u32>,
    /// Number of the load command in progress, which the node repeats in its reports.
    number: Option<u64>,
    progress: Progress,
}

impl Load {
    fn is_loaded(&self) -> bool {
        self.progress.loaded as usize >= self.segments.len()
    }

    fn assign(&mut self, segments: Range<u32>) {
        if segments != self.segments {
            *self = Self {
                segments,
                ..Self::default()
            };
        }
    }
}

/// The segments assigned to one node.
#[derive(Debug)]
struct Assignment {
    node: NodeKeyId,
    /// The segments to prove, which the node fetches to its disk.
    share: Load,
    /// The segments to generate with, which it also reads into memory.
    stage: Load,
    /// The time at which the load command was sent or the latest segment was loaded.
    advanced_at: Instant,
}

/// The requirements of a model's requests on its routes.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Demand {
    /// Rows of the longest sequence.
    pub(super) rows: usize,
    pub(super) replicas: usize,
    pub(super) occupied: BTreeMap<HostId, Occupied>,
}

#[derive(Debug)]
struct Exclusion {
    reason: String,
    backoff: Backoff,
    /// `None` once the exclusion has expired. The entry then only records the duration.
    until: Option<Instant>,
}

/// The placement of one model.
#[derive(Debug)]
pub(super) struct Layout {
    model: ModelId,
    shape: ModelShape,
    assignments: BTreeMap<HostId, Assignment>,
    /// The planned routes, whether or not they are loaded. No node is in two of them.
    routes: Vec<Route>,
    /// Whether any node could be a stage.
    has_stages: bool,
    /// The route of a model that does not fit the nodes' memory, also before its first request.
    overfull_route: Route,
    /// An estimate of the nodes that would hold the weights, if the present ones do not.
    nodes_to_fit: Option<usize>,
    demand: Demand,
    exclusions: BTreeMap<NodeKeyId, Exclusion>,
    /// Disconnects of each node since a completion last finished.
    departures: BTreeMap<NodeKeyId, u32>,
    replan_at: Option<Instant>,
    /// Whether nodes keep the weights in memory. They do from the model's first generation request
    /// on.
    wants_resident: bool,
    /// The tokens that remain of [`TOKENS_BEFORE_MOVING`].
    tokens_before_moving: u64,
    /// Number of load commands sent so far.
    load_count: u64,
}

impl Layout {
    pub(super) fn new(model: ModelId, shape: ModelShape) -> Self {
        let replan_at = Some(Instant::now() + REPLAN_DELAY);
        Self {
            model,
            tokens_before_moving: TOKENS_BEFORE_MOVING * u64::from(!shape.is_freely_moved()),
            shape,
            has_stages: false,
            overfull_route: Route::new(),
            assignments: BTreeMap::new(),
            routes: Vec::new(),
            nodes_to_fit: None,
            demand: Demand::default(),
            exclusions: BTreeMap::new(),
            departures: BTreeMap::new(),
            replan_at,
            wants_resident: false,
            load_count: 0,
        }
    }

    /// Records that the set of nodes has changed.
    pub(super) fn nodes_changed(&mut self) {
        self.replan_at.get_or_insert(Instant::now() + REPLAN_DELAY);
    }

    /// Records the demand, and replans if it has changed. Replicas are added one at a time, so that
    /// they do not compete with the first for downloads.
    pub(super) fn set_demand(&mut self, mut demand: Demand) {
        demand.replicas = demand.replicas.min(self.loaded_routes().count() + 1);
        if demand != self.demand {
            self.demand = demand;
            self.replan_at.get_or_insert(Instant::now());
        }
    }

    /// Returns whether the plan is current and took a sequence of this many rows into account.
    pub(super) fn has_planned_for(&self, rows: usize) -> bool {
        self.replan_at.is_none() && rows <= self.demand.rows
    }

    /// Plans routes from now on, whose nodes load their weights into memory.
    pub(super) fn make_resident(&mut self) {
        if !std::mem::replace(&mut self.wants_resident, true) {
            self.replan_at.get_or_insert(Instant::now());
        }
    }

    /// Records a generated token.
    pub(super) fn note_token(&mut self) {
        if self.tokens_before_moving == 1 {
            self.replan_at.get_or_insert(Instant::now());
        }
        self.tokens_before_moving = self.tokens_before_moving.saturating_sub(1);
    }

    /// Excludes a node from the placement temporarily.
    pub(super) fn exclude(&mut self, host: &Host, reason: String) {
        if self.is_excluded(host) {
            return;
        }
        tracing::warn!(node = host.caller.name, model = %Id(self.model), reason, "node excluded from a model's placement");
        let previous = self.exclusions.remove(&host.caller.key);
        let mut backoff = previous.map_or(Backoff::new(MIN_EXCLUSION, MAX_EXCLUSION), |previous| {
            previous.backoff
        });
        let duration = backoff.next_delay();
        self.exclusions.insert(
            host.caller.key,
            Exclusion {
                reason,
                backoff,
                until: Some(Instant::now() + duration),
            },
        );
        self.assignments
            .retain(|_, assignment| assignment.node != host.caller.key);
        self.replan_at = Some(Instant::now());
    }

    pub(super) fn is_excluded(&self, host: &Host) -> bool {
        self.exclusion(host).is_some()
    }

    fn exclusion(&self, host: &Host) -> Option<&Exclusion> {
        self.exclusions
            .get(&host.caller.key)
            .filter(|exclusion| exclusion.until.is_some())
    }

    /// Returns the reason why a node that offers the model cannot hold any of it.
    fn unusable_reason(&self, host: &Host) -> Option<Obstacle> {
        let needed_bytes =
            (self.shape.largest_segment_bytes() * WORKING_MEMORY_FACTOR).max(MIN_MEMORY_BYTES);
        if host.memory_bytes < needed_bytes {
            return Some(Obstacle::TooLittleMemory {
                needed_bytes,
                memory_bytes: host.memory_bytes,
            });
        }
        self.exclusion(host).map(|exclusion| Obstacle::StageFailed {
            error: exclusion.reason.clone(),
        })
    }

    /// Returns whether a node can be part of the model's pipeline now.
    pub(super) fn is_usable(&self, id: HostId, hosts: &Hosts) -> bool {
        hosts.get(&id).is_some_and(|host| {
            host.models.contains_key(&self.model) && self.unusable_reason(host).is_none()
        })
    }

    /// Recomputes the placement if that is due, and sends load commands to the nodes.
    pub(super) fn replan(&mut self, hosts: &Hosts) {
        let now = Instant::now();
        for exclusion in self.exclusions.values_mut() {
            if exclusion.until.take_if(|until| *until <= now).is_some() {
                self.replan_at.get_or_insert(now);
            }
        }
        if self.replan_at.take_if(|at| *at <= now).is_none() {
            return;
        }
        let machines = self.machines(hosts);
        let request = RouteRequest {
            previous: std::mem::take(&mut self.routes),
            replicas: self.demand.replicas,
            rows: self.demand.rows,
            may_move_weights: self.tokens_before_moving == 0,
        };
        let mut plan = Plan::new(&self.shape, &machines, request);
        self.has_stages = !plan.routes.is_empty();
        let overfull_route = plan.routes.first().filter(|_| plan.nodes_to_fit.is_some());
        self.overfull_route = overfull_route.cloned().unwrap_or_default();
        if !self.wants_resident {
            plan.routes.clear();
        }
        let shares = plan.node_shares();
        self.nodes_to_fit = plan.nodes_to_fit;
        self.routes = plan.routes;
        self.assign(shares, hosts);
    }

    /// Returns the nodes that can hold a part of the model, by process.
    fn machines(&self, hosts: &Hosts) -> Vec<Machine> {
        let mut machines: Vec<Machine> = Vec::new();
        for (id, host) in hosts {
            if host.is_draining || !self.is_usable(*id, hosts) {
                continue;
            }
            let is_own = |machine: &Machine| {
                let first = machine.provers.keys().next();
                first.is_some_and(|other| hosts[other].shares_process(host))
            };
            let index = machines.iter().position(is_own).unwrap_or_else(|| {
                machines.push(Machine::default());
                machines.len() - 1
            });
            let cached = self
                .assignment_of(host)
                .map(|assignment| &assignment.share.segments)
                .or(host.models.get(&self.model));
            let cached = cached.cloned().unwrap_or_default();
            let prover = Candidate::prover(host.speed, host.memory_bytes, cached);
            machines[index].provers.insert(*id, prover);
            if !host.only_proves {
                machines[index].stage = Some((*id, self.stage_candidate(*id, hosts)));
            }
        }
        machines
    }

    /// Gives the nodes these shares, and their stages in the planned routes.
    fn assign(&mut self, shares: BTreeMap<HostId, Range<u32>>, hosts: &Hosts) {
        let stages = self.routes.concat();
        let mut previous = std::mem::take(&mut self.assignments);
        for (id, share) in shares {
            let hop = stages.iter().find(|hop| hop.host == id);
            let host = &hosts[&id];
            let mut assignment = previous.remove(&id).unwrap_or_else(|| Assignment {
                node: host.caller.key,
                share: Load::default(),
                stage: Load::default(),
                advanced_at: Instant::now(),
            });
            let was_loading = assignment
                .share
                .number
                .or(assignment.stage.number)
                .is_some();
            assignment.share.assign(share);
            assignment
                .stage
                .assign(hop.map_or(0..0, |hop| hop.segments.clone()));
            if was_loading && assignment.share.is_loaded() && assignment.stage.is_loaded() {
                let cancel = ToNode::Load {
                    model: Id(self.model),
                    order: 0,
                    segments: 0..0,
                    resident: false,
                };
                host.send(cancel, Vec::new());
            }
            self.assignments.insert(id, assignment);
            self.send_next_load(id, host);
        }
    }

    /// Looks up by the node's key, so that a node that reconnects keeps its ranges.
    fn assignment_of(&self, host: &Host) -> Option<&Assignment> {
        self.assignments
            .values()
            .find(|assignment| assignment.node == host.caller.key)
    }

    fn stage_candidate(&self, id: HostId, hosts: &Hosts) -> StageCandidate {
        let host = &hosts[&id];
        let previous = self
            .assignment_of(host)
            .map(|old| old.stage.segments.clone());
        StageCandidate {
            node: Candidate {
                speed: host
                    .speed
                    .saturating_mul(host.generation_gpus(hosts).into()),
                weight_bytes: weight_limit(
                    &self.shape,
                    host.latency,
                    host.weight_bytes,
                    host.memory_bytes,
                ),
                cached: previous.unwrap_or_default(),
            },
            latency: host.latency,
            sequence_bytes: host.sequence_bytes,
            occupied: self.demand.occupied.get(&id).copied().unwrap_or_default(),
        }
    }

    /// Makes a node load its stage, and then its share. Each command replaces the one before.
    fn send_next_load(&mut self, id: HostId, host: &Host) {
        let Some(assignment) = self.assignments.get_mut(&id) else {
            return;
        };
        let resident = !assignment.stage.is_loaded();
        let load = if resident {
            assignment.share.number = None;
            &mut assignment.stage
        } else {
            &mut assignment.share
        };
        if load.is_loaded() || load.number.is_some() {
            return;
        }
        self.load_count += 1;
        load.number = Some(self.load_count);
        load.progress.loaded = 0;
        assignment.advanced_at = Instant::now();
        host.caller
            .grants
            .grant_segments(self.model, self.shape.whole_groups(&load.segments));
        host.send(
            ToNode::Load {
                model: Id(self.model),
                order: self.load_count,
                segments: load.segments.clone(),
                resident,
            },
            Vec::new(),
        );
    }

    /// Records a node's report of its loading progress.
    pub(super) fn record_loading(
        &mut self,
        id: HostId,
        host: &Host,
        load_number: u64,
        progress: Progress,
    ) {
        let Some(assignment) = self.assignments.get_mut(&id) else {
            return;
        };
        for load in [&mut assignment.stage, &mut assignment.share] {
            let loaded = progress.loaded.min(load.segments.len() as u32);
            if load.number == Some(load_number) && loaded > load.progress.loaded {
                load.progress = Progress {
                    loaded,
                    resident: progress.resident.min(loaded),
                    ..progress
                };
                load.number = load.number.filter(|_| !load.is_loaded());
                assignment.advanced_at = Instant::now();
            }
        }
        self.send_next_load(id, host);
    }

    /// Returns the nodes that are still loading a stage, and the time at which each began its
    /// current segment.
    pub(super) fn loading_since(&self) -> impl Iterator<Item = (HostId, Instant)> {
        self.assignments
            .iter()
            .filter(|(_, assignment)| !assignment.stage.is_loaded())
            .map(|(host, assignment)| (*host, assignment.advanced_at))
    }

    /// Returns the number of GPUs that hold a node's stage, if it has said that any do.
    pub(super) fn stage_gpus(&self, id: HostId) -> Option<u16> {
        self.assignments.get(&id)?.stage.progress.gpus
    }

    /// Returns the time allowed for downloading one segment.
    pub(super) fn download_time(&self) -> Duration {
        Duration::from_secs(self.shape.largest_segment_bytes() / MIN_LOAD_RATE)
    }

    /// Records that a node left while generation was waiting for it. A node that keeps doing so is
    /// excluded.
    pub(super) fn note_departure(&mut self, host: &Host) {
        let departures = self.departures.entry(host.caller.key).or_default();
        *departures += 1;
        if *departures >= MAX_DEPARTURES {
            self.exclude(host, "it keeps disconnecting during generation".to_owned());
        }
    }

    /// Records that a completion has finished, which shows that the pipeline works.
    pub(super) fn note_success(&mut self) {
        self.departures.clear();
    }

    /// Returns the nodes' shares in segment order.
    pub(super) fn provers(&self) -> Vec<Hop> {
        let mut provers: Vec<Hop> = self
            .assignments
            .iter()
            .filter(|(_, assignment)| !assignment.share.segments.is_empty())
            .map(|(host, assignment)| Hop {
                host: *host,
                segments: assignment.share.segments.clone(),
            })
            .collect();
        provers.sort_by_key(|hop| hop.segments.start);
        provers
    }

    pub(super) fn has(&self, host: HostId) -> bool {
        self.assignments.contains_key(&host)
    }

    /// Returns whether every node has the weights that it is to prove.
    pub(super) fn has_loaded_shares(&self) -> bool {
        self.assignments
            .values()
            .all(|Assignment { share, stage, .. }| {
                let is_in_stage =
                    overlap(&share.segments, &stage.segments).len() == share.segments.len();
                share.is_loaded() || (stage.is_loaded() && is_in_stage)
            })
    }

    pub(super) fn routes(&self) -> &[Route] {
        &self.routes
    }

    pub(super) const fn nodes_to_fit(&self) -> Option<usize> {
        self.nodes_to_fit
    }

    /// Returns the planned routes whose nodes have all loaded their stages.
    pub(super) fn loaded_routes(&self) -> impl Iterator<Item = &Route> {
        self.routes.iter().filter(|route| {
            route.iter().all(|hop| {
                self.assignments
                    .get(&hop.host)
                    .is_some_and(|node| node.stage.is_loaded())
            })
        })
    }

    /// Returns whether no node can be a stage and no replanning is pending.
    pub(super) fn is_empty(&self) -> bool {
        self.replan_at.is_none() && !self.has_stages
    }

    /// Returns the status message for a client whose generation is waiting or slow.
    pub(super) fn status(&self, hosts: &Hosts, connected_nodes: usize) -> Option<String> {
        let segments = self.shape.segment_count();
        let route = self.loaded_routes().next().or(self.routes.first());
        let stages = route
            .into_iter()
            .flatten()
            .filter_map(|hop| self.assignments.get(&hop.host));
        let resident: u32 = stages
            .clone()
            .map(|node| node.stage.progress.resident)
            .sum();
        let loaded: u32 = stages.map(|node| node.stage.progress.loaded).sum();
        if self.is_empty() {
            return Some(self.no_nodes_message(hosts, connected_nodes));
        }
        if self.replan_at.is_none() && loaded < segments {
            return Some(format!(
                "the nodes are loading their layers: {loaded} of {segments} segments"
            ));
        }
        (self.replan_at.is_none() && resident < segments).then(|| {
            let total = format_bytes(self.shape.segment_bytes.iter().sum());
            format!(
                "{resident} of {segments} segments fit the nodes' memory, and the others are read \
                 from disk for every token, which is slow; add nodes, or use nodes with more \
                 memory, for the model's {total}"
            )
        })
    }

    fn no_nodes_message(&self, hosts: &Hosts, connected_nodes: usize) -> String {
        let mut offering_hosts = hosts
            .values()
            .filter(|host| host.models.contains_key(&self.model));
        let cause = match offering_hosts
            .find_map(|host| Some((&host.caller.name, self.unusable_reason(host)?)))
        {
            Some((name, obstacle)) => format!("node {name} is left out because {obstacle}"),
            None if connected_nodes == 0 => {
                "none is connected; start some with `obelysk node join`".to_owned()
            }
            None if hosts.values().any(|host| host.is_draining) => {
                "the nodes are shutting down; start others with `obelysk node join`".to_owned()
            }
            None if !self.assignments.is_empty() => {
                "another node of the machine is about to take over its GPUs".to_owned()
            }
            None if hosts.is_empty() => {
                "those that are connected have not offered their memory yet".to_owned()
            }
            None => "none has it; push it with `obelysk model push`, and check the nodes' disks \
                     and `fetch_models_bytes`"
                .to_owned(),
        };
        format!("no node can generate with this model: {cause}")
    }

    /// Returns each node's share of the model, for administrators.
    pub(super) fn shares(&self, hosts: &Hosts) -> Vec<Share> {
        let offering_hosts = hosts
            .iter()
            .filter(|(_, host)| host.models.contains_key(&self.model));
        let share = |(id, host): (&HostId, &Host)| {
            let mut share = Share::default();
            share.model = Some(Id(self.model));
            share.model_segments = self.shape.segment_count();
            share.node = Some(host.caller.key);
            share.node_name.clone_from(&host.caller.name);
            share.obstacle = self.unusable_reason(host);
            share.failure = share.obstacle.as_ref().map(Obstacle::problem);
            let overfull = self.overfull_route.iter().find(|hop| hop.host == *id);
            share.cpu_reason = overfull.zip(host.generation).and_then(|(hop, memory)| {
                let bytes = self.shape.weight_bytes(&hop.segments);
                (bytes > memory.weight_bytes)
                    .then(|| weights_exceed_gpus(bytes, memory.weight_bytes))
            });
            if let Some(assignment) = self.assignments.get(id) {
                let stage = &assignment.stage;
                let resident = stage.segments.start..stage.segments.start + stage.progress.resident;
                let replica = self
                    .routes
                    .iter()
                    .position(|route| route.iter().any(|hop| hop.host == *id));
                share.segments = assignment.share.segments.clone();
                share.loaded = assignment.share.progress.loaded;
                share.resident = overlap(&resident, &share.segments).len() as u32;
                share.replica = replica.map(|index| index as u32);
                share.stage = stage.segments.clone();
                share.stage_resident = stage.progress.resident;
            }
            share
        };
        let mut shares: Vec<Share> = offering_hosts.map(share).collect();
        shares.sort_by_key(|share| (share.segments.is_empty(), share.segments.start));
        shares
    }
}
