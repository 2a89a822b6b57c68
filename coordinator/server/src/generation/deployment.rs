//! Runs generation for one model: admits prompts as memory allows, balances them over its
//! replicas, and starts exports. A *replica* is a pipeline on nodes that have loaded their weights.
//!
//! A *route* is the ordered list of pipeline stages, each of which is a *hop*: a *host* (a node
//! that takes part in generation) and its segments. A *pass* is one batch of rows (one hidden state
//! per token) that a stage runs. Stages retain the rows of finished sequences; an *export* uploads
//! them, so that a proving job need not recompute them.

mod drafting;
mod handover;
mod prefixes;
mod replicas;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_net::identity::Id;
use obelysk_net::service::generate::{Prompt, Update};
use obelysk_net::service::stages::{FromNode, ToNode};
use obelysk_protocol::circuit::lists::TokenMask;
use obelysk_protocol::wire::MAX_TEXT_BYTES;
use tokio::sync::mpsc::UnboundedSender;

use super::drafts::{Draft, Source};
use super::export::Export;
use super::host::{Host, Hosts};
use super::ids::{HostId, ModelId};
use super::layout::Layout;
use super::pipeline::{Hop, Pipeline, PipelineOutput};
use super::shape::ModelShape;
use super::timeouts::Timeouts;

/// Maximum number of generating sequences in one replica. Each has a row in every pass.
const MAX_RUNNING: usize = 256;
/// Maximum number of queued prompts: four of the largest batches.
const MAX_WAITING: usize = 16_384;
/// Maximum number of finished sequences retained for proving: as many as one proof can cover.
const MAX_RETAINED: usize = 4096;
/// Time for which the rows of a finished sequence are retained for its proof.
const RETENTION: Duration = Duration::from_secs(3600);
/// Minimum time between two status messages for one model.
const STATUS_INTERVAL: Duration = Duration::from_secs(5);
/// Shorter waits are not worth a status message.
const STATUS_DELAY: Duration = Duration::from_secs(2);

/// The per-request data that all prompts of a request share. The channel's length is bounded by the
/// number of tokens requested.
#[derive(Debug)]
pub(super) struct Client {
    pub(super) updates: UnboundedSender<Update>,
    pub(super) end_tokens: Vec<u32>,
    pub(super) draft: Source,
}

/// One prompt of a client's request.
#[derive(Debug)]
struct Listener {
    client: Arc<Client>,
    index: usize,
}

impl Listener {
    /// Sends an update to the client. A disconnected client is noticed at the next tick.
    fn send(&self, update: Update) {
        let _ = self.client.updates.send(update);
    }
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
    waiting: VecDeque<(Listener, Prompt)>,
    /// The recipient of each generating sequence's tokens, by sequence number.
    running: BTreeMap<u64, Listener>,
    /// The time at which each retained sequence finished, or was last used as a prefix.
    retained_at: BTreeMap<u64, Instant>,
    /// The nodes that have been sent a pass or mirrored rows.
    visited_hosts: BTreeSet<HostId>,
    /// The time at which each stage's current pass was sent.
    pass_sent_at: BTreeMap<HostId, Instant>,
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
            waiting: VecDeque::new(),
            running: BTreeMap::new(),
            retained_at: BTreeMap::new(),
            visited_hosts: BTreeSet::new(),
            pass_sent_at: BTreeMap::new(),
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
        if self.waiting.len() + prompts.len() > MAX_WAITING {
            let _ = client.updates.send(Update::Unavailable(format!(
                "{} prompts are waiting; try later",
                self.waiting.len()
            )));
            return;
        }
        if !self.is_busy() {
            self.next_status_at = Instant::now() + STATUS_DELAY;
        }
        self.last_status = None;
        self.layout.make_resident();
        let client = Arc::new(client);
        let unfinished = prompts
            .into_iter()
            .enumerate()
            .filter(|(_, prompt)| !prompt.finished);
        self.waiting.extend(unfinished.map(|(index, prompt)| {
            (
                Listener {
                    client: client.clone(),
                    index,
                },
                prompt,
            )
        }));
    }

    /// Sets the mask of the next token of the only prompt whose updates go to `client`.
    pub(super) fn set_mask(&mut self, client: &UnboundedSender<Update>, mask: TokenMask) {
        let is_own = |listener: &Listener| listener.client.updates.same_channel(client);
        let prompt = match self.running.iter().find(|(_, listener)| is_own(listener)) {
            Some((&sequence, _)) => self
                .replicas
                .iter_mut()
                .find_map(|replica| replica.prompt_mut(sequence)),
            None => self
                .waiting
                .iter_mut()
                .find_map(|(listener, prompt)| is_own(listener).then_some(prompt)),
        };
        if let Some(prompt) = prompt {
            prompt.next_mask = Some(mask);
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
                ..
            } => return self.layout.record_loading(id, host, order, done, resident),
            FromNode::Output { pass, scored, .. } => {
                let mut replicas = self.replicas.iter_mut();
                let Some(replica) =
                    replicas.find(|replica| replica.busy_hops().any(|hop| hop.host == id))
                else {
                    return;
                };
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
            .flat_map(Pipeline::busy_hops)
            .any(|hop| hop.host == id)
            || self.layout.loading_since().any(|(host, _)| host == id);
        if was_awaited && self.is_busy() && !host.is_draining {
            self.layout.note_departure(host);
        }
        self.layout.nodes_changed();
        self.stop_expecting_uploads(host);
    }

    fn deliver(&mut self, output: PipelineOutput) {
        match output {
            PipelineOutput::Token {
                sequence,
                id,
                is_last: last,
                speculated,
            } => {
                self.layout.note_token();
                self.extend_draft(sequence, id, last);
                self.send_result(sequence, last, |prompt| Update::Token {
                    prompt,
                    id,
                    last,
                    speculated,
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

    /// Fails the sequences whose chunks the last stage would not understand.
    fn refuse_on_old_node(&mut self, hosts: &Hosts) {
        for replica in &mut self.replicas {
            let host = replica.route().pop().and_then(|hop| hosts.get(&hop.host));
            let Some(host) = host else {
                continue;
            };
            let refused = replica
                .unfinished()
                .filter_map(|(sequence, prompt)| Some((sequence, host.missing_ability(prompt)?)));
            for (sequence, ability) in refused.collect::<Vec<_>>() {
                replica.release(sequence);
                if let Some(listener) = self.running.remove(&sequence) {
                    listener.send(Update::Failed(format!(
                        "node {} holds the model's head, but its release cannot {ability}: \
                         upgrade it",
                        host.caller.name
                    )));
                }
            }
        }
    }

    /// Makes all progress that is possible now: updates the routes, admits prompts and sends passes.
    pub(super) fn advance(&mut self, hosts: &Hosts) {
        self.follow_layout(hosts);
        self.advance_exports(hosts);
        self.admit(hosts);
        self.refuse_on_old_node(hosts);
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
                self.pass_sent_at.insert(pass.hop.host, Instant::now());
                let Some(host) = hosts.get(&pass.hop.host) else {
                    continue;
                };
                // Drafts are never proved.
                let is_draft = pass
                    .chunks
                    .iter()
                    .all(|chunk| self.running_drafts.contains_key(&chunk.sequence));
                let mirrors = self.mirrors(&self.replicas[replica].route());
                let run = ToNode::Run {
                    model,
                    pass: pass.number,
                    mirrored: mirrors
                        .into_keys()
                        .filter(|segment| !is_draft && pass.hop.segments.contains(segment))
                        .collect(),
                    segments: pass.hop.segments,
                    chunks: pass.chunks,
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
        let changed = covered == self.shape.segment_bytes.len() && provers != self.provers;
        changed.then(|| {
            self.provers.clone_from(&provers);
            provers
        })
    }

    /// Starts waiting prompts in order, evicting the oldest retained sequences to free memory.
    fn admit(&mut self, hosts: &Hosts) {
        while let Some((listener, prompt)) = self.waiting.pop_front() {
            // The prompts of one request share a proof, which takes its rows from one replica.
            let sibling = self
                .running
                .last_key_value()
                .filter(|(_, other)| Arc::ptr_eq(&other.client, &listener.client))
                .map(|(sequence, _)| *sequence);
            if let Some(index) = self.find_replica(&prompt, sibling, hosts) {
                let replica = &mut self.replicas[index];
                let cached = replica.longest_prefix(&prompt);
                let draft = if prompt.scoring.is_some() || prompt.is_masked {
                    Source::None
                } else {
                    listener.client.draft
                };
                let sequence = replica.start(prompt, listener.client.end_tokens.clone());
                replica.set_draft_source(sequence, draft);
                if let Some(cached) = cached {
                    replica.skip_rows(sequence, cached.rows);
                    self.send_fork(index, cached, sequence, hosts);
                    listener.send(Update::Cached {
                        prompt: listener.index,
                        tokens: cached.rows,
                    });
                }
                self.running.insert(sequence, listener);
                continue;
            }
            let rows = self.shape.max_rows(&prompt);
            let capacity = self
                .layout
                .routes()
                .iter()
                .filter_map(|route| self.capacity(route, hosts))
                .max();
            let Some(capacity) =
                capacity.filter(|capacity| rows > *capacity && self.layout.has_planned_for(rows))
            else {
                return self.waiting.push_front((listener, prompt));
            };
            let remedy = "add nodes, or lower the number of tokens";
            listener.send(Update::Failed(format!(
                "the nodes have memory for {capacity} tokens, and {rows} are needed: {remedy}"
            )));
        }
    }

    /// Evicts a replica's least recently used sequences, other than `spared`, until `rows` more fit
    /// within `limit`. Returns whether they fit.
    fn evict_until_fits(
        &mut self,
        replica: usize,
        rows: usize,
        limit: usize,
        spared: Option<u64>,
    ) -> bool {
        while self.replicas[replica].reserved_rows() + rows > limit
            || self.retained_at.len() > MAX_RETAINED
        {
            let Some(oldest) = self.replicas[replica]
                .retained()
                .filter(|sequence| Some(*sequence) != spared && !self.is_exporting(*sequence))
                .min_by_key(|sequence| self.retained_at.get(sequence))
            else {
                break;
            };
            self.release(oldest);
        }
        self.replicas[replica].reserved_rows() + rows <= limit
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
            .retain(|(listener, _)| !listener.client.updates.is_closed());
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
            let capacity = self.capacity(&self.replicas[replica].route(), hosts);
            if let Some(capacity) = capacity.filter(|_| self.active_models > 1) {
                self.evict_until_fits(replica, 0, capacity / self.active_models, None);
            }
        }
        self.exclude_stalled(hosts, timeouts.stall);
        let is_served = self
            .replicas
            .iter()
            .any(|replica| replica.busy_hops().next().is_some());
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

    /// Excludes nodes that have gone silent with a response outstanding, or that report progress
    /// without ever finishing.
    fn exclude_stalled(&mut self, hosts: &Hosts, stall: Duration) {
        // `stall` limits a node's silence. A node that keeps reporting is allowed four times that,
        // plus the download time, for each segment.
        let segment_limit = 4 * stall + self.layout.download_time();
        let pass_timing = |hop: &Hop| {
            Some((
                hop.host,
                *self.pass_sent_at.get(&hop.host)?,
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
            .flat_map(Pipeline::busy_hops)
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
            .chain(self.waiting.iter().map(|(listener, _)| listener));
        let clients: BTreeMap<*const Client, &Listener> = listeners
            .map(|listener| (Arc::as_ptr(&listener.client), listener))
            .collect();
        clients
            .into_values()
            .for_each(|listener| listener.send(update.clone()));
    }
}
