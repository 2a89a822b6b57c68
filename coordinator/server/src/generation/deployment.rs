//! Runs generation for one model: admits prompts as memory allows, balances them over its
//! replicas, and starts exports. A *replica* is a pipeline on nodes that have loaded their weights.
//!
//! A *route* is the ordered list of pipeline stages, each of which is a *hop*: a *host* (a node
//! that takes part in generation) and its segments. A *pass* is one batch of rows (one hidden state
//! per token) that a stage runs. Stages retain the rows of finished sequences; an *export* uploads
//! them, so that a proving job need not recompute them.

mod admission;
mod drafting;
mod handover;
mod moves;
mod prefixes;
mod replicas;
mod reruns;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_net::identity::Id;
use obelysk_net::service::accounts::Usage;
use obelysk_net::service::generate::{Prompt, Update};
use obelysk_net::service::stages::{FromNode, ToNode};
use obelysk_protocol::circuit::lists::TokenMask;
use obelysk_wire::MAX_TEXT_BYTES;
use tokio::sync::mpsc::UnboundedSender;

use super::billing::bill_pass;
use super::drafts::Draft;
use super::export::Export;
use super::fairness::Amounts;
use super::host::{Host, Hosts};
use super::ids::{HostId, ModelId};
use super::layout::{Layout, Progress};
use super::pipeline::{Hop, Pipeline, PipelineOutput};
use super::provenance::History;
use super::requests::{Client, Listener, PromptQueue};
use super::shape::ModelShape;
use super::timeouts::Timeouts;
use crate::accounts::Owner;

/// Maximum number of generating sequences in one replica. Each has a row in every pass.
pub(super) const MAX_RUNNING: usize = 256;
/// Maximum number of finished sequences retained for proving: as many as one proof can cover.
const MAX_RETAINED: usize = 4096;
/// Time for which the rows of a finished sequence are retained for its proof.
const RETENTION: Duration = Duration::from_secs(3600);
/// Minimum time between two status messages for one model.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// Shorter waits are not worth a status message.
const STATUS_DELAY: Duration = Duration::from_secs(2);

/// A pass that its node has not answered.
#[derive(Debug)]
struct SentPass {
    sent_at: Instant,
    rows: Amounts,
}

/// The generation state of one model on the nodes.
#[derive(Debug)]
pub(super) struct Deployment {
    model: ModelId,
    pub(super) shape: ModelShape,
    /// The planned assignment of segments to nodes, and their progress in loading them.
    pub(super) layout: Layout,
    /// The pipelines in use. One without a route waits for nodes to load, and is the only one.
    replicas: Vec<Pipeline>,
    /// Sequences of dissolved replicas that the nodes must release.
    released: Vec<u64>,
    /// The nodes' shares of proving, as last reported to the scheduler.
    provers: Vec<Hop>,
    /// For each sequence of another model that this one drafts for, the sequence that does so.
    draft_sequences: BTreeMap<u64, u64>,
    /// The drafts in progress, by the sequence that generates them.
    running_drafts: BTreeMap<u64, Draft>,
    pub(super) finished_drafts: Vec<Draft>,
    waiting: PromptQueue,
    /// The recipient of each generating sequence's tokens, by sequence number.
    running: BTreeMap<u64, Listener>,
    /// The successor of each sequence that is moving to another replica.
    successors: BTreeMap<u64, u64>,
    /// The stages' outputs for recent texts.
    pub(super) history: History,
    /// The time at which each retained sequence finished, or was last used as a prefix.
    retained_at: BTreeMap<u64, Instant>,
    /// The nodes that have been sent a pass or mirrored rows.
    visited_hosts: BTreeSet<HostId>,
    /// The unanswered passes by node and number, also those of earlier routes.
    sent_passes: BTreeMap<(HostId, u64), SentPass>,
    /// The nodes' time that has yet to be charged.
    pub(super) bills: BTreeMap<Owner, Usage>,
    pub(super) exports: BTreeMap<u64, Export>,
    export_count: u64,
    /// Number of models that currently share the nodes' sequence memory.
    pub(super) active_models: usize,
    /// The time since which prompts have been waiting with no node able to hold the model.
    unserved_since: Option<Instant>,
    next_status_at: Instant,
    last_status: Option<String>,
}

impl Deployment {
    pub(super) fn new(model: ModelId, shape: ModelShape) -> Self {
        Self {
            model,
            layout: Layout::new(model, shape.clone()),
            replicas: Vec::new(),
            released: Vec::new(),
            shape,
            provers: Vec::new(),
            draft_sequences: BTreeMap::new(),
            running_drafts: BTreeMap::new(),
            finished_drafts: Vec::new(),
            waiting: PromptQueue::default(),
            successors: BTreeMap::new(),
            history: History::default(),
            running: BTreeMap::new(),
            retained_at: BTreeMap::new(),
            visited_hosts: BTreeSet::new(),
            sent_passes: BTreeMap::new(),
            bills: BTreeMap::new(),
            exports: BTreeMap::new(),
            export_count: 0,
            active_models: 1,
            unserved_since: None,
            next_status_at: Instant::now(),
            last_status: None,
        }
    }

    fn is_busy(&self) -> bool {
        !self.waiting.is_empty() || !self.running.is_empty() || !self.running_drafts.is_empty()
    }

    /// Returns whether the model has sequences on the nodes, or is about to.
    pub(super) fn needs_memory(&self) -> bool {
        self.is_busy() || !self.retained_at.is_empty()
    }

    /// Queues the unfinished prompts of a validated request.
    pub(super) fn submit(&mut self, client: Client, prompts: Vec<Prompt>) {
        if !self.is_busy() {
            self.next_status_at = Instant::now() + STATUS_DELAY;
        }
        self.last_status = None;
        self.layout.make_resident();
        self.waiting.push_request(client, prompts);
    }

    /// Adds masks to those of the only prompt whose updates go to `client`.
    pub(super) fn add_masks(&mut self, client: &UnboundedSender<Update>, masks: Vec<TokenMask>) {
        let is_own = |listener: &Listener| listener.client.updates.same_channel(client);
        let prompt = match self.running.iter().find(|(_, listener)| is_own(listener)) {
            Some((&sequence, _)) => self
                .replicas
                .iter_mut()
                .find_map(|replica| replica.prompt_mut(sequence)),
            None => self
                .waiting
                .iter_mut()
                .find_map(|waiting| is_own(&waiting.listener).then_some(&mut waiting.prompt)),
        };
        if let Some(prompt) = prompt {
            prompt.masks.extend(masks);
        }
    }

    /// Handles a node's frame about this model.
    pub(super) fn handle_frame(
        &mut self,
        id: HostId,
        frame: FromNode,
        payload: &[u8],
        hosts: &Hosts,
    ) {
        let Some(host) = hosts.get(&id) else { return };
        let outcome = match frame {
            FromNode::Loading {
                order,
                done,
                resident,
                gpus,
                ..
            } => {
                let progress = Progress {
                    loaded: done,
                    resident,
                    gpus,
                };
                return self.layout.record_loading(id, host, order, progress);
            }
            FromNode::Output {
                pass,
                scored,
                time,
                notes,
                ..
            } => {
                if let Some(sent) = self.sent_passes.remove(&(id, pass)) {
                    let time = time.unwrap_or_default();
                    let elapsed = sent.sent_at.elapsed();
                    bill_pass(
                        &mut self.bills,
                        &sent.rows,
                        time,
                        elapsed,
                        host.generation_gpus(hosts),
                    );
                }
                let is_awaited = |(hop, number): (&Hop, u64)| hop.host == id && number == pass;
                let mut replicas = self.replicas.iter_mut();
                let Some(replica) =
                    replicas.find(|replica| replica.passes_in_flight().any(is_awaited))
                else {
                    return;
                };
                replica.record_notes(notes);
                replica
                    .handle_output(id, pass, payload, scored)
                    .map_err(|error| error.to_string())
            }
            FromNode::Rows { pass, segment, .. } => {
                return self.mirror_rows(id, pass, segment, payload, hosts);
            }
            FromNode::Cached { export, states, .. } => {
                if let Some(export) = self.exports.get_mut(&export) {
                    export.record_cached(host.caller.node, &states, &self.shape.groups);
                }
                return self.exports.retain(|_, export| !export.is_over());
            }
            FromNode::Failed { reason, .. } => Err(crate::replies::clip(
                reason.replace(char::is_control, " "),
                MAX_TEXT_BYTES,
            )),
            _ => return,
        };
        match outcome {
            Ok(outputs) => outputs.into_iter().for_each(|output| self.deliver(output)),
            Err(reason) => self.exclude(host, reason),
        }
    }

    fn exclude(&mut self, host: &Host, reason: String) {
        self.layout.exclude(host, reason);
        self.stop_expecting_uploads(host);
    }

    fn stop_expecting_uploads(&mut self, host: &Host) {
        self.exports
            .values_mut()
            .for_each(|export| export.forget_node(host.caller.node));
        self.exports.retain(|_, export| !export.is_over());
    }

    /// Handles the end of a node's stream.
    pub(super) fn host_left(&mut self, id: HostId, host: &Host) {
        let was_awaited = self
            .replicas
            .iter()
            .flat_map(Pipeline::passes_in_flight)
            .any(|(hop, _)| hop.host == id)
            || self.layout.loading_since().any(|(host, _)| host == id);
        if was_awaited && self.is_busy() && !host.is_draining {
            self.layout.note_departure(host);
        }
        self.layout.nodes_changed();
        self.sent_passes.retain(|(host, _), _| *host != id);
        self.stop_expecting_uploads(host);
    }

    fn deliver(&mut self, output: PipelineOutput) {
        match output {
            PipelineOutput::Token {
                sequence,
                id,
                is_last: last,
                speculated,
                notes,
            } => {
                self.layout.note_token();
                self.extend_draft(sequence, id, last);
                self.send_result(sequence, last, |prompt| Update::Token {
                    prompt,
                    id,
                    last,
                    speculated,
                    notes,
                });
            }
            PipelineOutput::Scored {
                sequence,
                part,
                is_last,
            } => {
                self.send_result(sequence, is_last, |prompt| Update::Scored { prompt, part });
            }
        }
    }

    /// Sends a sequence's client the update that `update` makes from the prompt's index.
    fn send_result(&mut self, sequence: u64, is_last: bool, update: impl FnOnce(usize) -> Update) {
        if let Some(listener) = self.running.get(&sequence) {
            listener.send(update(listener.index));
        }
        if is_last {
            self.layout.note_success();
            self.running.remove(&sequence);
            self.retained_at.insert(sequence, Instant::now());
        }
    }

    /// Makes all progress that is possible now: updates the routes, admits prompts and sends passes.
    pub(super) fn advance(&mut self, hosts: &Hosts) {
        self.follow_layout(hosts);
        self.advance_moves(hosts);
        self.advance_exports(hosts);
        self.admit(hosts);
        for replica in &mut self.replicas {
            let records = replica.records.drain(..);
            records.for_each(|record| self.history.push(record));
        }
        let model = Id(self.model);
        let mut sequences = std::mem::take(&mut self.released);
        sequences.extend(self.replicas.iter_mut().flat_map(Pipeline::take_released));
        if !sequences.is_empty() {
            self.forget(&sequences);
            // Nodes of earlier routes may have these sequences too.
            self.visited_hosts.retain(|host| hosts.contains_key(host));
            let release = ToNode::Release { model, sequences };
            self.visited_hosts
                .iter()
                .filter_map(|host| hosts.get(host))
                .for_each(|host| host.send(release.clone(), Vec::new()));
        }
        for replica in 0..self.replicas.len() {
            for pass in self.replicas[replica].next_passes() {
                self.visited_hosts.insert(pass.hop.host);
                let Some(host) = hosts.get(&pass.hop.host) else {
                    continue;
                };
                let sent = SentPass {
                    sent_at: Instant::now(),
                    rows: pass.rows,
                };
                self.sent_passes.insert((pass.hop.host, pass.number), sent);
                let routes = self.replicas.iter().filter(|own| own.uses(pass.hop.host));
                let keeps_stages = routes.count() > 1;
                // No proof takes the rows of drafts, or those of a retiring replica.
                let is_unproved = self.replicas[replica].is_retiring
                    || pass
                        .chunks
                        .iter()
                        .all(|chunk| self.running_drafts.contains_key(&chunk.sequence));
                let mirrors = self.mirrors(&self.replicas[replica].route(), hosts);
                let run = ToNode::Run {
                    model,
                    pass: pass.number,
                    mirrored: mirrors
                        .into_keys()
                        .filter(|segment| !is_unproved && pass.hop.segments.contains(segment))
                        .collect(),
                    segments: pass.hop.segments,
                    chunks: pass.chunks,
                    keeps_stages,
                };
                host.send(run, pass.payload);
            }
        }
    }

    /// Removes the records of released sequences.
    fn forget(&mut self, sequences: &[u64]) {
        for sequence in sequences {
            self.retained_at.remove(sequence);
            self.finished_drafts
                .extend(self.running_drafts.remove(sequence));
        }
        self.draft_sequences
            .retain(|_, sequence| !sequences.contains(sequence));
    }

    /// Returns the placement at which proving should look for the weights, if it has changed.
    pub(super) fn take_changed_placement(&mut self) -> Option<Vec<Hop>> {
        let provers = self.layout.provers();
        let covered: usize = provers.iter().map(|hop| hop.segments.len()).sum();
        // While a new node downloads, the earlier ones go on proving. Otherwise every job would wait.
        let awaits_weights = !self.provers.is_empty()
            && self.provers.iter().all(|hop| self.layout.has(hop.host))
            && !self.layout.has_loaded_shares();
        let changed =
            covered == self.shape.segment_bytes.len() && provers != self.provers && !awaits_weights;
        changed.then(|| {
            self.provers.clone_from(&provers);
            provers
        })
    }

    fn is_exporting(&self, sequence: u64) -> bool {
        self.exports.values().any(|export| export.uses(sequence))
    }

    fn release(&mut self, sequence: u64) {
        self.retained_at.remove(&sequence);
        self.replicas
            .iter_mut()
            .for_each(|replica| replica.release(sequence));
    }

    /// Does the periodic work: drops disconnected clients, excludes stalled nodes, expires retained
    /// sequences and sends status messages.
    pub(super) fn tick(&mut self, hosts: &Hosts, connected_nodes: usize, timeouts: Timeouts) {
        self.waiting
            .retain(|listener| !listener.client.updates.is_closed());
        self.history.expire(RETENTION);
        for (sequence, _) in self
            .running
            .extract_if(.., |_, listener| listener.client.updates.is_closed())
        {
            if self
                .replicas
                .iter_mut()
                .any(|replica| replica.cancel(sequence))
            {
                self.retained_at.insert(sequence, Instant::now());
            }
        }
        let is_old = |(sequence, at): (&u64, &Instant)| {
            (at.elapsed() > RETENTION && !self.is_exporting(*sequence)).then_some(*sequence)
        };
        let expired_sequences: Vec<u64> = self.retained_at.iter().filter_map(is_old).collect();
        expired_sequences
            .into_iter()
            .for_each(|sequence| self.release(sequence));
        for replica in 0..self.replicas.len() {
            let budget = self.row_budget(&self.replicas[replica].route(), hosts);
            if let Some(budget) = budget.filter(|_| self.active_models > 1) {
                self.evict_until_fits(replica, 0, budget, None);
            }
        }
        self.exclude_stalled(hosts, timeouts.stall);
        let is_served = self
            .replicas
            .iter()
            .any(|replica| replica.passes_in_flight().next().is_some());
        if self.is_busy() && self.layout.is_empty() && !is_served {
            if self
                .unserved_since
                .get_or_insert_with(Instant::now)
                .elapsed()
                > timeouts.wait_for_nodes
            {
                self.notify_clients(&Update::Unavailable(
                    self.layout
                        .status(hosts, connected_nodes)
                        .unwrap_or_default(),
                ));
            }
        } else {
            self.unserved_since = None;
        }
        if self.is_busy() && Instant::now() >= self.next_status_at {
            self.next_status_at = Instant::now() + STATUS_INTERVAL;
            let status = self.layout.status(hosts, connected_nodes);
            status
                .iter()
                .filter(|_| status != self.last_status)
                .for_each(|text| self.notify_clients(&Update::Status(text.clone())));
            self.last_status = status;
        }
    }

    /// Returns the time allowed for each segment to a node that keeps reporting progress. `stall`
    /// limits its silence.
    fn segment_timeout(&self, stall: Duration) -> Duration {
        4 * stall + self.layout.download_time()
    }

    /// Excludes nodes that have gone silent with a response outstanding, or that report progress
    /// without ever finishing.
    fn exclude_stalled(&mut self, hosts: &Hosts, stall: Duration) {
        let segment_limit = self.segment_timeout(stall);
        let pass_timing = |(hop, pass): (&Hop, u64)| {
            Some((
                hop.host,
                self.sent_passes.get(&(hop.host, pass))?.sent_at,
                segment_limit * hop.segments.len() as u32,
            ))
        };
        let loads = self
            .layout
            .loading_since()
            .filter(|_| self.is_busy())
            .map(|(host, since)| (host, since, segment_limit));
        let stalled = |(id, since, limit): (HostId, Instant, Duration)| {
            hosts.get(&id).filter(|host| {
                since.max(host.last_frame_at).elapsed() > stall || since.elapsed() > limit
            })
        };
        for host in self
            .replicas
            .iter()
            .flat_map(Pipeline::passes_in_flight)
            .filter_map(pass_timing)
            .chain(loads)
            .filter_map(stalled)
            .collect::<Vec<_>>()
        {
            self.exclude(host, "it stalled while loading or generating".to_owned());
        }
        let overdue: BTreeSet<_> = self
            .exports
            .values()
            .flat_map(|export| export.overdue(stall))
            .collect();
        for host in hosts
            .values()
            .filter(|host| overdue.contains(&host.caller.node))
        {
            self.exclude(host, "it did not upload its rows in time".to_owned());
        }
    }

    /// Sends an update once to each client that is waiting for tokens.
    fn notify_clients(&self, update: &Update) {
        let listeners = self
            .running
            .values()
            .chain(self.waiting.iter().map(|waiting| &waiting.listener));
        let clients: BTreeMap<*const Client, &Listener> = listeners
            .map(|listener| (Arc::as_ptr(&listener.client), listener))
            .collect();
        clients
            .into_values()
            .for_each(|listener| listener.send(update.clone()));
    }
}
