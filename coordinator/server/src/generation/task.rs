//! Runs the task that owns all hosts and deployments.

use std::collections::BTreeMap;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use obelysk_coordinator_core::MAX_JOBS;
use obelysk_net::service::stages::{FromNode, ToNode};
use obelysk_net::watch::WatchExt as _;
use tokio::sync::{Semaphore, mpsc, oneshot, watch};

use super::billing::BilledTexts;
use super::deployment::Deployment;
use super::drafts::Draft;
use super::events::{Event, Generation};
use super::host::{Host, Hosts};
use super::ids::{HostId, ModelId};
use super::rerun::MAX_RETAINED_VALUES;
use super::rerun::comparison::RerunOutput;
use super::routes::{Occupied, uses};
use super::shape::ModelShape;
use super::timeouts::Timeouts;
use crate::accounts::Accounts;
use crate::commands::{Command, SchedulerGate};
use crate::config::CoordinatorConfig;
use crate::observer::Observer;

/// Capacity of the task's event queue. When it is full, streams wait, which applies back-pressure
/// to their peers.
const MAX_EVENTS: usize = 256;
/// Interval between checks for timeouts and placement changes.
const TICK: Duration = Duration::from_millis(100);

/// Starts the task. `connected_nodes` counts all nodes, including those
/// that have not opened a stage stream.
pub(crate) fn start_generation(
    config: &CoordinatorConfig,
    gate: watch::Receiver<SchedulerGate>,
    connected_nodes: watch::Receiver<usize>,
    observer: Arc<Observer>,
    accounts: Arc<Accounts>,
) -> Generation {
    let (events, inbox) = mpsc::channel(MAX_EVENTS);
    let timeouts = Timeouts::from_config(config);
    let billed_texts = Arc::new(Mutex::new(BilledTexts::new(Instant::now())));
    let task = GenerationTask {
        hosts: Hosts::new(),
        deployments: BTreeMap::new(),
        gate,
        connected_nodes,
        observer,
        accounts,
        billed_texts: billed_texts.clone(),
        timeouts,
        rerun: None,
        rerun_count: 0,
    };
    tokio::spawn(task.run(inbox));
    Generation {
        events,
        next_host_id: AtomicU64::new(0),
        cached_states: Mutex::default(),
        billed_texts,
        rerun_queue: Semaphore::new(MAX_JOBS),
        rerun_values: Arc::new(Semaphore::new(MAX_RETAINED_VALUES)),
        rerun_turn: tokio::sync::Mutex::default(),
    }
}

/// The pass of a rerun that its witness has yet to answer.
struct PendingRerun {
    witness: HostId,
    deadline: Instant,
    reply: oneshot::Sender<RerunOutput>,
}

/// The state of the generation task.
struct GenerationTask {
    hosts: Hosts,
    deployments: BTreeMap<ModelId, Deployment>,
    /// The scheduler's command queue, while this coordinator leads.
    gate: watch::Receiver<SchedulerGate>,
    connected_nodes: watch::Receiver<usize>,
    observer: Arc<Observer>,
    accounts: Arc<Accounts>,
    billed_texts: Arc<Mutex<BilledTexts>>,
    timeouts: Timeouts,
    rerun: Option<PendingRerun>,
    /// The number of the latest pass of a rerun.
    rerun_count: u64,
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
            Event::Frame {
                host,
                frame: FromNode::Rerun { pass, scored, .. },
                payload,
            } => {
                let is_awaited =
                    |own: &mut PendingRerun| own.witness == host && pass == self.rerun_count;
                if let Some((rerun, scored)) = self.rerun.take_if(is_awaited).zip(scored) {
                    let _ = rerun.reply.send(RerunOutput { payload, scored });
                }
            }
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
                let is_loading = matches!(frame, FromNode::Loading { .. });
                if let Some(deployment) = self.deployments.get_mut(&model.0) {
                    deployment.handle_frame(host, frame, &payload, &self.hosts);
                    deployment.advance(&self.hosts);
                }
                // A text that these weights generate may be submitted before the next tick.
                if is_loading {
                    self.announce_placements();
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
            Event::Masks {
                model,
                client,
                masks,
            } => {
                if let Some(deployment) = self.deployments.get_mut(&model) {
                    deployment.add_masks(&client, masks);
                    deployment.advance(&self.hosts);
                }
            }
            Event::Export {
                model,
                account,
                request,
            } => {
                if let Some(deployment) = self.deployments.get_mut(&model) {
                    deployment.export(account, request, &self.hosts);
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
            Event::TakeRecords {
                model,
                owner,
                texts,
                reply,
            } => {
                if let Some(deployment) = self.deployments.get_mut(&model) {
                    let _ = reply.send(deployment.history.take(owner, &texts));
                }
            }
            Event::ListWitnesses { model, rows, reply } => {
                if let Some(deployment) = self.deployments.get(&model) {
                    let _ = reply.send(deployment.witnesses(rows, &self.hosts));
                }
            }
            Event::Rerun { model, pass, reply } => {
                let witness = pass.witness;
                if let Some((deployment, host)) =
                    self.deployments.get(&model).zip(self.hosts.get(&witness))
                {
                    self.rerun_count += 1;
                    let deadline =
                        deployment.send_rerun(host, self.rerun_count, pass, self.timeouts.stall);
                    self.rerun = Some(PendingRerun {
                        witness,
                        deadline,
                        reply,
                    });
                }
            }
            Event::EndRerun(witnesses) => {
                for host in witnesses.iter().filter_map(|id| self.hosts.get(id)) {
                    host.send(ToNode::EndRerun, Vec::new());
                }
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

    /// Ends the stream of an excluded node that generates for its process, if another node of that
    /// process can take over, and no model in use would lose a working stage.
    fn replace_excluded_hosts(&mut self) {
        let is_excluded = |host: &Host| {
            let mut deployments = self.deployments.values();
            deployments.any(|model| model.layout.is_excluded(host))
        };
        let has_successor = |host: &Host| {
            let mut process = self
                .hosts
                .values()
                .filter(|other| other.shares_process(host));
            process.any(|other| !other.is_draining && !is_excluded(other))
        };
        let serves_others = |id: HostId, host: &Host| {
            self.deployments.values().any(|model| {
                model.needs_memory()
                    && !model.layout.is_excluded(host)
                    && uses(model.layout.routes(), id)
            })
        };
        let replaced = self.hosts.iter().find(|(id, host)| {
            !host.only_proves
                && is_excluded(host)
                && has_successor(host)
                && !serves_others(**id, host)
        });
        let replaced = replaced.map(|(id, _)| *id);
        if let Some(id) = replaced
            && let Some(host) = self.hosts.get_mut(&id)
        {
            // This keeps the stream's end from counting against the node.
            host.is_draining = true;
            host.send(ToNode::Drained, Vec::new());
            self.host_left(id);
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

    /// Tells the scheduler of each placement that has changed.
    fn announce_placements(&mut self) {
        for (model, deployment) in &mut self.deployments {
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
    }

    fn tick(&mut self) {
        self.hosts.values_mut().for_each(Host::measure_round_trip);
        self.dismiss_drained_hosts();
        self.replace_excluded_hosts();
        if matches!(self.gate.get(), SchedulerGate::Closed(_)) {
            let mut texts = self
                .billed_texts
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            *texts = BilledTexts::new(Instant::now());
        }
        self.rerun.take_if(|rerun| {
            Instant::now() > rerun.deadline || !self.hosts.contains_key(&rerun.witness)
        });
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
            for (owner, usage) in std::mem::take(&mut deployment.bills) {
                self.accounts.charge(owner, Some(*model), &usage);
            }
            deployment.active_models = active_models;
            deployment.tick(&self.hosts, connected_nodes, self.timeouts);
            if let Some(occupied) = occupied.remove(model) {
                deployment.update_demand(occupied);
            }
            deployment.layout.replan(&self.hosts);
            deployment.advance(&self.hosts);
        }
        self.announce_placements();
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
