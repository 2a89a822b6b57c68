//! Places models on nodes and runs generation on them as a pipeline of stages. A stage is one
//! node's consecutive segments of a model, a host is a node that has opened a stage stream, and a
//! deployment is the generation state of one model.
//!
//! One task owns all of this state, and streams communicate with it through [`Event`]s. None of it
//! is in the replicated log: after a restart, nodes report what they have on disk and clients
//! resend their requests.
//!
//! Nothing here is trusted either. A proof checks the tokens. The hidden states computed during
//! generation can be [exported](export) to a proof job, whose commit work items then check them.

mod clients;
mod deployment;
mod drafts;
mod export;
mod host;
mod layout;
mod pipeline;
mod placement;
mod routes;
mod shape;

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use obelysk_coordinator_core::NodeId;
use obelysk_net::service::generate::Prompt;
use obelysk_net::service::placement::Share;
use obelysk_net::service::stages::{FromNode, ToNode};
use obelysk_net::watch::WatchExt as _;
use tokio::sync::{mpsc, oneshot, watch};

use super::CoordinatorConfig;
use super::context::SchedulerGate;
use super::observer::Observer;
use super::scheduler::Command;
pub(super) use clients::{serve_generate, serve_placement};
use deployment::{Client, Deployment};
use drafts::Draft;
use export::{CachedState, ExportRequest, UploadGrant};
pub(super) use export::{ForwardResults, fetch_state, forward_results, serve_upload};
use host::Host;
pub(super) use host::serve as serve_stages;
use routes::Occupied;
use shape::ModelShape;

/// Capacity of the task's event queue. When it is full, streams wait, which applies back-pressure
/// to their peers.
const MAX_EVENTS: usize = 256;
/// Interval between checks for timeouts and placement changes.
const TICK: Duration = Duration::from_millis(100);
/// Minimum silence after which a stage counts as stalled, however short leases are.
const MIN_STALL_TIMEOUT: Duration = Duration::from_secs(30);

type ModelId = [u8; 32];
type Hosts = BTreeMap<HostId, Host>;

/// Identifies one stage stream. A node that reconnects gets a new id, because it has lost its
/// sequences.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct HostId(u64);

#[derive(Debug, Clone, Copy)]
struct Timeouts {
    /// Maximum silence of a node with a response outstanding.
    stall: Duration,
    /// Maximum time that a request waits for a node that can hold its model.
    wait_for_nodes: Duration,
}

impl Timeouts {
    fn from_config(config: &CoordinatorConfig) -> Self {
        // Allow two lease periods. The cap keeps the multiplication from overflowing.
        let stall =
            Duration::from_millis(config.lease_ms.min(u32::MAX.into()) * 2).max(MIN_STALL_TIMEOUT);
        Self {
            stall,
            wait_for_nodes: Duration::from_millis(config.wait_deadline_ms),
        }
    }
}

#[derive(Debug)]
enum Event {
    /// A node opened its stream. `shapes` are the shapes of its published models.
    HostJoined {
        id: HostId,
        host: Box<Host>,
        shapes: Vec<(ModelId, ModelShape)>,
    },
    HostLeft(HostId),
    /// A message arrived on a node's stage stream.
    Frame {
        host: HostId,
        frame: FromNode,
        payload: Vec<u8>,
    },
    /// A client requests completions.
    Generate {
        model: ModelId,
        shape: ModelShape,
        client: Client,
        prompts: Vec<Prompt>,
    },
    /// A proof job asks for the hidden states that generation has already computed.
    Export {
        model: ModelId,
        request: ExportRequest,
    },
    /// A node needs a state that only its stage has.
    Fetch {
        state: CachedState,
        request: ExportRequest,
    },
    /// A node begins to upload a forward result.
    ClaimUpload {
        model: ModelId,
        export: u64,
        node: NodeId,
        segment: u32,
        reply: oneshot::Sender<Option<UploadGrant>>,
    },
    /// Requests the segments that each node holds of each model.
    Shares(oneshot::Sender<Vec<Share>>),
}

/// Handle of the generation task, which ends when the handle is dropped.
#[derive(Debug)]
pub(super) struct Generation {
    events: mpsc::Sender<Event>,
    next_host_id: AtomicU64,
    /// The states that stages have cached for recent jobs, newest first.
    cached_states: Mutex<VecDeque<CachedState>>,
}

impl Generation {
    /// Starts the task. `connected_nodes` counts all nodes, including those of earlier releases,
    /// which open no stage stream.
    pub(super) fn start(
        config: &CoordinatorConfig,
        gate: watch::Receiver<SchedulerGate>,
        connected_nodes: watch::Receiver<usize>,
        observer: Arc<Observer>,
    ) -> Self {
        let (events, inbox) = mpsc::channel(MAX_EVENTS);
        let timeouts = Timeouts::from_config(config);
        let task = GenerationTask {
            hosts: Hosts::new(),
            deployments: BTreeMap::new(),
            gate,
            connected_nodes,
            observer,
            timeouts,
        };
        tokio::spawn(task.run(inbox));
        Self {
            events,
            next_host_id: AtomicU64::new(0),
            cached_states: Mutex::default(),
        }
    }

    fn allocate_host_id(&self) -> HostId {
        HostId(self.next_host_id.fetch_add(1, Ordering::Relaxed))
    }

    /// Sends an event to the task. If the task has ended, the event's channels close, which their
    /// receivers notice.
    async fn send(&self, event: Event) {
        let _ = self.events.send(event).await;
    }
}

/// The state of the generation task.
struct GenerationTask {
    hosts: Hosts,
    deployments: BTreeMap<ModelId, Deployment>,
    /// The scheduler's command queue, while this coordinator leads.
    gate: watch::Receiver<SchedulerGate>,
    connected_nodes: watch::Receiver<usize>,
    observer: Arc<Observer>,
    timeouts: Timeouts,
}

impl GenerationTask {
    async fn run(mut self, mut inbox: mpsc::Receiver<Event>) {
        let mut tick = tokio::time::interval(TICK);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Skip);
        loop {
            tokio::select! {
                event = inbox.recv() => match event {
                    Some(event) => self.handle_event(event),
                    None => return,
                },
                _ = tick.tick() => self.tick(),
            }
            self.exchange_drafts();
        }
    }

    /// Passes requests for drafts to their draft models, and finished drafts back.
    fn exchange_drafts(&mut self) {
        let mut requests = Vec::new();
        let mut drafts = Vec::new();
        for deployment in self.deployments.values_mut() {
            requests.extend(deployment.take_draft_requests());
            drafts.append(&mut deployment.finished_drafts);
        }
        if requests.is_empty() && drafts.is_empty() {
            return;
        }
        for request in requests {
            let sequence = request.sequence;
            let drafter = self.deployments.get_mut(&request.model);
            if !drafter.is_some_and(|drafter| drafter.start_draft(request, &self.hosts)) {
                drafts.push(Draft {
                    sequence,
                    tokens: Vec::new(),
                });
            }
        }
        for deployment in self.deployments.values_mut() {
            deployment.receive_drafts(&drafts);
            deployment.advance(&self.hosts);
        }
    }

    fn handle_event(&mut self, event: Event) {
        match event {
            Event::HostJoined { id, host, shapes } => self.host_joined(id, *host, shapes),
            Event::HostLeft(id) => self.host_left(id),
            Event::Frame {
                host,
                frame: FromNode::Draining,
                ..
            } => self.host_draining(host),
            Event::Fetch { state, request } => {
                if let Some(deployment) = self.deployments.get_mut(&state.model) {
                    deployment.fetch_state(state, request, &self.hosts);
                }
            }
            Event::Frame {
                host,
                frame,
                payload,
            } => {
                self.hosts
                    .entry(host)
                    .and_modify(|host| host.last_frame_at = Instant::now());
                let (FromNode::Loading { model, .. }
                | FromNode::Output { model, .. }
                | FromNode::Rows { model, .. }
                | FromNode::Cached { model, .. }
                | FromNode::Failed { model, .. }) = &frame
                else {
                    return;
                };
                if let Some(deployment) = self.deployments.get_mut(&model.0) {
                    deployment.handle_frame(host, frame, &payload, &self.hosts);
                    deployment.advance(&self.hosts);
                }
            }
            Event::Generate {
                model,
                shape,
                client,
                prompts,
            } => {
                let deployment = self
                    .deployments
                    .entry(model)
                    .or_insert_with(|| Deployment::new(model, shape));
                deployment.submit(client, prompts);
                deployment.advance(&self.hosts);
            }
            Event::Export { model, request } => {
                if let Some(deployment) = self.deployments.get_mut(&model) {
                    deployment.export(request, &self.hosts);
                    deployment.advance(&self.hosts);
                }
            }
            Event::ClaimUpload {
                model,
                export,
                node,
                segment,
                reply,
            } => {
                let Some(deployment) = self.deployments.get_mut(&model) else {
                    return;
                };
                let _ = reply.send(
                    deployment
                        .exports
                        .get_mut(&export)
                        .and_then(|export| export.claim(node, segment)),
                );
                deployment.exports.retain(|_, export| !export.is_over());
            }
            Event::Shares(reply) => {
                let _ = reply.send(
                    self.deployments
                        .values()
                        .flat_map(|model| model.layout.shares(&self.hosts))
                        .collect(),
                );
            }
        }
    }

    fn host_joined(&mut self, id: HostId, host: Host, shapes: Vec<(ModelId, ModelShape)>) {
        // A restarted node can reconnect before its old connection has timed out.
        let earlier = self
            .hosts
            .iter()
            .find(|(_, earlier)| earlier.caller.key == host.caller.key)
            .map(|(id, _)| *id);
        earlier
            .into_iter()
            .for_each(|earlier| self.host_left(earlier));
        for (model, shape) in shapes {
            self.deployments
                .entry(model)
                .or_insert_with(|| Deployment::new(model, shape));
        }
        let affected_deployments = self
            .deployments
            .iter_mut()
            .filter(|(model, _)| host.models.contains_key(*model));
        affected_deployments.for_each(|(_, deployment)| deployment.layout.nodes_changed());
        self.hosts.insert(id, host);
    }

    fn host_left(&mut self, id: HostId) {
        let Some(host) = self.hosts.remove(&id) else {
            return;
        };
        for (_, deployment) in self
            .deployments
            .iter_mut()
            .filter(|(model, _)| host.models.contains_key(*model))
        {
            deployment.host_left(id, &host);
            deployment.advance(&self.hosts);
        }
    }

    fn host_draining(&mut self, id: HostId) {
        if let Some(host) = self.hosts.get_mut(&id).filter(|host| !host.is_draining) {
            host.is_draining = true;
            for deployment in self.deployments.values_mut() {
                deployment.layout.nodes_changed();
                deployment.advance(&self.hosts);
            }
        }
    }

    /// Lets the draining nodes go that no request needs any more.
    fn dismiss_drained_hosts(&mut self) {
        let draining: Vec<HostId> = self
            .hosts
            .iter()
            .filter(|(_, host)| host.is_draining)
            .map(|(id, _)| *id)
            .collect();
        for id in draining {
            let host = &self.hosts[&id];
            if !self
                .deployments
                .values()
                .any(|model| model.needs_host(id, host))
            {
                host.send(ToNode::Drained, Vec::new());
                self.host_left(id);
            }
        }
    }

    /// Returns the memory that the other models in use take from `model`. First routes precede
    /// replicas, and otherwise the lower id does, so that two models never displace each other.
    fn occupied_memory(&self, model: &ModelId) -> BTreeMap<HostId, Occupied> {
        let mut occupied: BTreeMap<HostId, Occupied> = BTreeMap::new();
        let others = self
            .deployments
            .iter()
            .filter(|(id, other)| *id != model && other.needs_memory());
        for (id, other) in others {
            for (replica, route) in other.layout.routes().iter().enumerate() {
                for hop in route {
                    let bytes = other.shape.weight_bytes(&hop.segments);
                    let node = occupied.entry(hop.host).or_default();
                    node.before_first += bytes * u64::from(replica == 0 && id < model);
                    node.before_further += bytes * u64::from(replica == 0 || id < model);
                }
            }
        }
        occupied
    }

    fn tick(&mut self) {
        self.hosts.values_mut().for_each(Host::measure_round_trip);
        self.dismiss_drained_hosts();
        let connected_nodes = self.connected_nodes.get();
        let active = self
            .deployments
            .iter()
            .filter(|(_, deployment)| deployment.needs_memory());
        let mut occupied: BTreeMap<ModelId, _> = active
            .map(|(model, _)| (*model, self.occupied_memory(model)))
            .collect();
        let active_models = occupied.len().max(1);
        for (model, deployment) in &mut self.deployments {
            deployment.active_models = active_models;
            deployment.tick(&self.hosts, connected_nodes, self.timeouts);
            if let Some(occupied) = occupied.remove(model) {
                deployment.update_demand(occupied);
            }
            deployment.layout.replan(&self.hosts);
            deployment.advance(&self.hosts);
            let Some(route) = deployment.take_changed_placement() else {
                continue;
            };
            // List the node that proves each segment, in segment order.
            let holders = route.iter().filter_map(|hop| {
                Some(vec![
                    self.hosts.get(&hop.host)?.caller.node;
                    hop.segments.len()
                ])
            });
            if let SchedulerGate::Open(commands) = self.gate.get() {
                // This is only a hint to the scheduler, so it may be dropped when the queue is
                // full.
                let _ = commands.try_send(Command::PlaceModel {
                    model: *model,
                    nodes: holders.flatten().collect(),
                });
            }
        }
        let nodes_needed = self
            .deployments
            .values()
            .map(|deployment| deployment.nodes_needed(&self.hosts))
            .max()
            .unwrap_or(0);
        self.observer
            .set_generating_nodes(u32::try_from(nodes_needed).unwrap_or(u32::MAX));
    }
}
