//! Runs generation for one model: admits prompts as memory allows, routes the pipeline over nodes
//! that have loaded their weights, and starts exports.
//!
//! A *route* is the ordered list of pipeline stages, each of which is a *hop*: a *host* (a node
//! that takes part in generation) and its segments. A *pass* is one batch of rows (one hidden state
//! per token) that a stage runs. Stages retain the rows of finished sequences; an *export* uploads
//! them, so that a proving job need not recompute them.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_net::identity::Id;
use obelysk_net::service::generate::{Prompt, Update};
use obelysk_net::service::stages::{FromNode, Prefix, ToNode};
use obelysk_protocol::wire::MAX_TEXT_BYTES;
use tokio::sync::mpsc::UnboundedSender;

use super::export::{Export, ExportRequest};
use super::host::Host;
use super::layout::Layout;
use super::pipeline::{Hop, Pipeline, PipelineOutput, fed_rows};
use super::shape::ModelShape;
use super::{HostId, Hosts, ModelId, Timeouts};

/// Maximum number of concurrently generating sequences. Each has a row in every pass.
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
    shape: ModelShape,
    /// The planned assignment of segments to nodes, and their progress in loading them.
    pub(super) layout: Layout,
    pipeline: Pipeline,
    /// The route that was last reported to the scheduler.
    announced_route: Vec<Hop>,
    waiting: VecDeque<(Listener, Prompt)>,
    /// The recipient of each generating sequence's tokens, by sequence number.
    running: BTreeMap<u64, Listener>,
    /// The time at which each retained sequence finished.
    retained_at: BTreeMap<u64, Instant>,
    /// The nodes that have been sent at least one pass.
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
            pipeline: Pipeline::new(shape.clone()),
            shape,
            announced_route: Vec::new(),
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
        !self.waiting.is_empty() || !self.running.is_empty()
    }

    /// Returns whether the model has sequences on the nodes, or is about to.
    pub(super) fn needs_memory(&self) -> bool {
        self.is_busy() || !self.retained_at.is_empty()
    }

    /// Returns the number of nodes that generation needs now: zero when idle, otherwise those of
    /// the plan and at least one.
    pub(super) fn nodes_needed(&self) -> usize {
        if self.is_busy() {
            self.layout.planned_route().len().max(1)
        } else {
            0
        }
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

    /// Handles a node's frame about this model.
    pub(super) fn handle_frame(
        &mut self,
        id: HostId,
        frame: FromNode,
        payload: &[u8],
        hosts: &Hosts,
    ) {
        let outcome = match frame {
            FromNode::Loading {
                order,
                done,
                resident,
                ..
            } => return self.layout.record_loading(id, order, done, resident),
            FromNode::Output { pass, scored, .. } => self
                .pipeline
                .handle_output(id, pass, payload, scored)
                .map_err(|error| error.to_string()),
            FromNode::Failed { reason, .. } => Err(crate::clip(
                reason.replace(char::is_control, " "),
                MAX_TEXT_BYTES,
            )),
            _ => return,
        };
        match (outcome, hosts.get(&id)) {
            (Ok(output), _) => output
                .into_iter()
                .for_each(|output| self.deliver(output, hosts)),
            (Err(reason), Some(host)) => self.exclude(host, reason),
            (Err(_), None) => {}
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
        let was_awaited = self.pipeline.busy_hops().any(|hop| hop.host == id)
            || self.layout.loading_since().any(|(host, _)| host == id);
        if was_awaited && self.is_busy() {
            self.layout.note_departure(host);
        }
        self.layout.nodes_changed();
        self.stop_expecting_uploads(host);
    }

    fn deliver(&mut self, output: PipelineOutput, hosts: &Hosts) {
        match output {
            PipelineOutput::Token {
                sequence,
                id,
                is_last: last,
            } => {
                self.send_result(sequence, last, |prompt| Update::Token { prompt, id, last });
            }
            PipelineOutput::Scored {
                sequence,
                part,
                is_last,
            } => {
                self.send_result(sequence, is_last, |prompt| Update::Scored { prompt, part });
            }
            PipelineOutput::Padding { sequence } => {
                let export_number = self
                    .exports
                    .iter()
                    .find(|(_, export)| export.uses(sequence))
                    .map(|(number, _)| *number);
                export_number
                    .into_iter()
                    .for_each(|number| self.request_uploads(number, hosts));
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

    /// Fails the texts that are scored if the last stage would not understand their chunks.
    fn refuse_scoring_on_old_node(&mut self, hosts: &Hosts) {
        let last_stage = self.pipeline.route().pop();
        let host = last_stage.and_then(|hop| hosts.get(&hop.host));
        let Some(host) = host.filter(|host| !host.can_score) else {
            return;
        };
        for sequence in self.pipeline.scoring().collect::<Vec<_>>() {
            self.pipeline.release(sequence);
            if let Some(listener) = self.running.remove(&sequence) {
                listener.send(Update::Failed(format!(
                    "node {} holds the model's head, but its release cannot score: upgrade it",
                    host.caller.name
                )));
            }
        }
    }

    /// Makes all progress that is possible now: updates the route, admits prompts and sends passes.
    pub(super) fn advance(&mut self, hosts: &Hosts) {
        self.follow_layout(hosts);
        self.admit(hosts);
        self.refuse_scoring_on_old_node(hosts);
        let model = Id(self.model);
        let sequences = self.pipeline.take_released();
        if !sequences.is_empty() {
            // Nodes of earlier routes may have these sequences too.
            self.visited_hosts.retain(|host| hosts.contains_key(host));
            let release = ToNode::Release { model, sequences };
            self.visited_hosts
                .iter()
                .filter_map(|host| hosts.get(host))
                .for_each(|host| host.send(release.clone(), Vec::new()));
        }
        for pass in self.pipeline.next_passes() {
            self.visited_hosts.insert(pass.hop.host);
            self.pass_sent_at.insert(pass.hop.host, Instant::now());
            if let Some(host) = hosts.get(&pass.hop.host) {
                host.send(
                    ToNode::Run {
                        model,
                        pass: pass.number,
                        segments: pass.hop.segments,
                        chunks: pass.chunks,
                    },
                    pass.payload,
                );
            }
        }
    }

    /// Switches to the planned route once it is loaded. Until then the old route stays in use,
    /// unless it has lost a node.
    fn follow_layout(&mut self, hosts: &Hosts) {
        let current = self.pipeline.route();
        let is_intact = |route: &[Hop]| {
            route
                .iter()
                .all(|hop| self.layout.is_usable(hop.host, hosts))
        };
        let planned = Some(self.layout.planned_route())
            .filter(|planned| self.layout.is_loaded() && is_intact(planned));
        let next = planned.unwrap_or_else(|| {
            if is_intact(&current) {
                current.clone()
            } else {
                Vec::new()
            }
        });
        if next == current {
            return;
        }
        tracing::info!(model = %Id(self.model), stages = next.len(), "generation pipeline changed");
        // An export's missing results are computed by forward items instead.
        self.exports.retain(|_, export| export.is_uploading());
        self.retained_at.clear();
        self.pass_sent_at.clear();
        self.pipeline.set_route(next);
        // With fewer nodes, each sequence takes more of a node's memory.
        while self
            .capacity(hosts)
            .is_some_and(|capacity| self.pipeline.reserved_rows() > capacity)
        {
            let Some((sequence, prompt)) = self.pipeline.preempt() else {
                break;
            };
            self.running
                .remove(&sequence)
                .into_iter()
                .for_each(|listener| self.waiting.push_front((listener, prompt.clone())));
        }
    }

    /// Returns the placement at which proving should look for the weights, if it has changed: the
    /// current route, or the planned one if there is none.
    pub(super) fn take_changed_placement(&mut self) -> Option<Vec<Hop>> {
        let route = Some(self.pipeline.route())
            .filter(|route| !route.is_empty())
            .unwrap_or_else(|| self.layout.planned_route());
        let covered: usize = route.iter().map(|hop| hop.segments.len()).sum();
        let changed = covered == self.shape.segment_bytes.len() && route != self.announced_route;
        changed.then(|| {
            self.announced_route.clone_from(&route);
            route
        })
    }

    /// Returns the number of rows that every stage has memory for.
    fn capacity(&self, hosts: &Hosts) -> Option<usize> {
        let rows = |hop: &Hop| {
            let segments = hop.segments.len() as u64;
            // Each token takes one hidden state at every boundary, including the stage's input, and
            // one KV cache entry per segment.
            let row_bytes = (segments + 1) * self.shape.largest_row_bytes() as u64
                + segments * self.shape.cache_row_bytes;
            usize::try_from(hosts.get(&hop.host).map_or(0, |host| host.sequence_bytes) / row_bytes)
                .unwrap_or(usize::MAX)
        };
        self.pipeline.route().iter().map(rows).min()
    }

    /// Starts waiting prompts in order, evicting the oldest retained sequences to free memory.
    fn admit(&mut self, hosts: &Hosts) {
        let Some(capacity) = self.capacity(hosts) else {
            return;
        };
        while let Some((listener, prompt)) = self
            .waiting
            .pop_front_if(|_| self.running.len() < MAX_RUNNING)
        {
            let rows = self.shape.max_rows(&prompt);
            if rows > capacity {
                let remedy = "add nodes, or lower the number of tokens";
                listener.send(Update::Failed(format!(
                    "the nodes have memory for {capacity} tokens, and {rows} are needed: {remedy}"
                )));
                continue;
            }
            // One sequence may exceed the model's share, or a long one would never start beside
            // another model.
            let would_wait_for_others = !self.running.is_empty() || !self.exports.is_empty();
            if !self.evict_until_fits(rows, capacity / self.active_models) && would_wait_for_others
            {
                self.waiting.push_front((listener, prompt));
                return;
            }
            let sequence = self
                .pipeline
                .start(prompt, listener.client.end_tokens.clone());
            self.running.insert(sequence, listener);
        }
    }

    /// Evicts the oldest retained sequences until `rows` more fit within `limit`. Returns whether
    /// they fit.
    fn evict_until_fits(&mut self, rows: usize, limit: usize) -> bool {
        while self.pipeline.reserved_rows() + rows > limit || self.retained_at.len() > MAX_RETAINED
        {
            let Some(oldest) = self
                .pipeline
                .retained()
                .find(|sequence| !self.is_exporting(*sequence))
            else {
                break;
            };
            self.release(oldest);
        }
        self.pipeline.reserved_rows() + rows <= limit
    }

    fn is_exporting(&self, sequence: u64) -> bool {
        self.exports.values().any(|export| export.uses(sequence))
    }

    fn release(&mut self, sequence: u64) {
        self.retained_at.remove(&sequence);
        self.pipeline.release(sequence);
    }

    /// Starts collecting a job's forward results if the stages have the rows of all its texts.
    /// Otherwise drops the request.
    pub(super) fn export(&mut self, request: ExportRequest, hosts: &Hosts) {
        let mut prefixes: Vec<Prefix> = Vec::new();
        for text in &request.texts {
            let Some(sequence) = self
                .pipeline
                .find_retained(text)
                .find(|sequence| !self.is_exporting(*sequence))
            else {
                return;
            };
            prefixes.push(Prefix::new(sequence, fed_rows(text)));
        }
        let Some(&last_prefix) = prefixes.last() else {
            return;
        };
        // A proof works on whole blocks of rows, so filler rows must pass through the stages before
        // the uploads can begin.
        let padding_rows = request.padding_rows;
        if padding_rows > 0 {
            prefixes.push(Prefix::new(
                self.pipeline.start_padding(last_prefix, padding_rows),
                padding_rows,
            ));
        }
        self.export_count += 1;
        self.exports.insert(
            self.export_count,
            Export::new(request, prefixes, &self.shape.widths),
        );
        if padding_rows == 0 {
            self.request_uploads(self.export_count, hosts);
        }
    }

    fn request_uploads(&mut self, number: u64, hosts: &Hosts) {
        let route = self.pipeline.route();
        let Some(export) = self.exports.get_mut(&number) else {
            return;
        };
        let node_of = |hop: &Hop| Some((hosts.get(&hop.host)?.caller.node, hop.segments.clone()));
        let prefixes = export.expect_uploads(route.iter().filter_map(node_of));
        prefixes
            .iter()
            .for_each(|prefix| self.release(prefix.sequence));
        let frame = ToNode::Export {
            model: Id(self.model),
            export: number,
            prefixes,
        };
        route
            .iter()
            .filter_map(|hop| hosts.get(&hop.host))
            .for_each(|host| host.send(frame.clone(), Vec::new()));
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
            if self.pipeline.cancel(sequence) {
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
        if let Some(capacity) = self.capacity(hosts).filter(|_| self.active_models > 1) {
            self.evict_until_fits(0, capacity / self.active_models);
        }
        self.exclude_stalled(hosts, timeouts.stall);
        if self.is_busy() && self.layout.is_empty() {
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
            .pipeline
            .busy_hops()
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
