//! Keeps the proof records of servers that [share their state](crate::shared) in step.
//!
//! One of them, the *prover*, has the queue, and decides about batches and parents as a
//! single server does. The *followers* pass their clients' requests on to it, and copy its records.

use super::batch::QueuedAnswer;
use super::parents::MAX_CANDIDATES;
use super::record::{Record, State, Variant};
use super::shares::KeyLoad;
use super::{Inner, Outcome, Proofs};
use crate::id::{ProofId, in_hex, parse_hex};
use crate::log::{self, Entry, Line, LogError, WholeBody};
use crate::scope::PUBLIC_KEY;
use crate::shared::{Event, Replica};
use crate::usage::Charge;
use obelysk_net::identity::Id;
use obelysk_protocol::transcript::Digest;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A request is not passed on again within this time, however often a client polls.
const REPEAT_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of requests that wait to be passed on. A client that is left out asks again.
const MAX_REQUESTS: usize = 4096;
/// A streamed answer is announced to the others once it has taken this long. A shorter one is logged as soon.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(200);
/// Another server's answer that is not logged within this time is forgotten until it is.
const MAX_GENERATION_TIME: Duration = Duration::from_secs(900);
/// Pause between attempts to record an outcome while the bucket is unreachable.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The prover's queue, as far as followers need it to admit requests.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ProverStatus {
    /// The models that it serves. Empty while they are unknown.
    pub(super) models: Vec<Id<32>>,
    pub(super) unproved: usize,
    /// The unproved answers, by key id.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) keys: BTreeMap<String, KeyLoad>,
    pub(super) steps: u64,
    pub(super) excess_delay: Option<Duration>,
    pub(super) is_storage_full: bool,
    pub(super) is_prover_away: bool,
}

impl ProverStatus {
    pub(super) fn lacks_any(&self, models: &[Digest]) -> bool {
        !self.models.is_empty() && models.iter().any(|it| !self.models.contains(&Id(*it)))
    }
}

/// A client of a follower wants a proof, or any client has demanded one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ProofRequest {
    pub(crate) id: ProofId,
    variant: Variant,
    /// Whether the client waits, which ends the batching delay.
    is_awaited: bool,
}

/// An answer whose proof id its client knows before it is logged.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Generating {
    id: ProofId,
    key: String,
    #[serde(with = "in_hex")]
    model: Digest,
}

/// The prover's record of an answer. Outcomes alone do not say which variant a client gets.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct RecordCopy {
    pub(crate) id: ProofId,
    #[serde(rename = "released")]
    own: State,
    continued: Option<State>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    compressed: Option<State>,
}

#[derive(Default)]
pub(super) struct Sharing {
    /// Whether another server proves, or none yet. A single server is never a follower.
    pub(super) is_follower: bool,
    /// Counts how often this server has stopped being the prover.
    pub(super) term: u64,
    pub(super) needs_sweep: bool,
    pub(super) cleaned_at: Option<Instant>,
    status: ProverStatus,
    /// On a follower, the requests to pass on. On the prover, those to serve.
    requests: BTreeSet<ProofRequest>,
    forwarded_at: BTreeMap<ProofRequest, Instant>,
    /// The proofs whose end a follower must learn, even if it has no outcome.
    watched: BTreeSet<(ProofId, Variant)>,
    /// This server's streamed answers that the others do not know yet.
    unannounced: BTreeMap<ProofId, Instant>,
    /// The answers that others generate.
    announced: BTreeMap<ProofId, Instant>,
}

impl Sharing {
    /// Returns the status of the prover, if that is another server.
    pub(super) fn other_prover(&self) -> Option<&ProverStatus> {
        self.is_follower.then_some(&self.status)
    }
}

/// Only the prover knows the progress of a proof, so the others show it as queued.
fn without_progress(state: &State) -> State {
    match state {
        State::Proving => State::Queued,
        state => state.clone(),
    }
}

impl Record {
    fn has_outcome(&self) -> bool {
        let mut states = Variant::ALL.into_iter().filter_map(|it| self.stored(it));
        states.any(|state| !state.is_pending() && *state != State::NotRequested)
    }
}

impl Inner {
    /// Passes a client's request for a pending proof on to the prover.
    pub(super) fn forward_request(&mut self, id: ProofId, variant: Variant, is_awaited: bool) {
        let request = ProofRequest {
            id,
            variant,
            is_awaited,
        };
        let is_pending = (self.records.get(&id)).is_some_and(|it| it.state(variant).is_pending());
        let sharing = &mut self.sharing;
        if is_pending
            && sharing.requests.len() < MAX_REQUESTS
            && !sharing.forwarded_at.contains_key(&request)
        {
            sharing.requests.insert(request);
        }
    }

    /// Removes the requests about logged answers. The others stay while their answers are generated.
    fn take_requests(&mut self) -> Vec<ProofRequest> {
        let requests = std::mem::take(&mut self.sharing.requests).into_iter();
        let known = requests.filter(|it| self.records.contains_key(&it.id));
        let (logged, generating): (Vec<_>, Vec<_>) =
            known.partition(|it| self.records[&it.id].entry.is_some());
        self.sharing.requests.extend(generating);
        logged
    }
}

/// The methods for both roles.
impl Proofs {
    /// Starts as a follower of the servers that share this journal.
    pub(crate) fn share(&self, replica: Arc<Replica>) {
        let _ = self.shared.set(replica);
        self.step_down();
    }

    pub(crate) fn is_prover(&self) -> bool {
        !self.inner().sharing.is_follower
    }

    /// Notes an answer whose proof id the client gets at once, and may show to another server.
    pub(crate) fn note_streamed(&self, id: ProofId) {
        if self.shared.get().is_some() {
            self.inner().sharing.unannounced.insert(id, Instant::now());
        }
    }

    /// Returns whether an answer is being generated or was logged, by any key.
    pub(crate) fn is_known(&self, id: ProofId) -> bool {
        self.inner().records.contains_key(&id)
    }

    /// Returns this server's news for the others: its long answers, and a follower's requests.
    pub(crate) fn take_news(&self) -> Vec<Event> {
        let mut guard = self.inner();
        let inner = &mut *guard;
        let is_unlogged = |record: &&Record| record.entry.is_none();
        let sharing = &mut inner.sharing;
        for (id, _) in
            (sharing.announced).extract_if(.., |_, at| at.elapsed() > MAX_GENERATION_TIME)
        {
            if inner.records.get(&id).filter(is_unlogged).is_some() {
                inner.records.remove(&id);
            }
        }
        let due = (sharing.unannounced).extract_if(.., |_, at| at.elapsed() > ANNOUNCEMENT_DELAY);
        let describe = |(id, _)| {
            let record = inner.records.get(&id).filter(is_unlogged)?;
            let (key, model) = (record.key.to_string(), record.model);
            Some(Event::Generating(Generating { id, key, model }))
        };
        let mut news: Vec<Event> = due.filter_map(describe).collect();
        (sharing.forwarded_at).retain(|_, at| at.elapsed() < REPEAT_INTERVAL);
        if sharing.is_follower {
            for request in inner.take_requests() {
                inner.sharing.forwarded_at.insert(request, Instant::now());
                news.push(Event::Request(request));
            }
        }
        news
    }

    pub(crate) fn on_generating(&self, answer: &Generating) {
        let mut inner = self.inner();
        if !inner.records.contains_key(&answer.id) {
            let key = inner.intern_key(&answer.key);
            let record = Record::new(key, answer.model, State::Answering);
            inner.records.insert(answer.id, record);
            inner.sharing.announced.insert(answer.id, Instant::now());
        }
    }

    /// Adds an answer that any of the servers has logged. `stored` is its body.
    pub(crate) fn on_logged(&self, line: &Line, entry: Entry, stored: &str) {
        (self.usage).add(&line.key, &line.model_id, Charge::of_answer(line));
        let (Ok(id), Some(model)) = (line.id.parse(), parse_hex(&line.model_id)) else {
            return;
        };
        let is_queued_here = line.prove && self.is_prover() && self.models.contains(&model);
        let read = || WholeBody::of_stored(self.data_key.as_ref(), line, stored);
        let body = is_queued_here.then(read).flatten();
        let mut inner = self.inner();
        inner.sharing.announced.remove(&id);
        let new_record = Record::new(inner.intern_key(&line.key), model, State::Answering);
        inner.records.entry(id).or_insert(new_record);
        if let Some(record) = inner.set_entry(id, entry, line.tokens()) {
            record.own = match line.prove && body.is_none() {
                true => State::Queued,
                false => State::NotRequested,
            };
        }
        if let Some(body) = body {
            inner.enqueue_default(QueuedAnswer::logged(id, model, line, body));
        }
        inner.note_recent(id);
        drop(inner);
        self.notify();
    }

    /// Like [`Self::demand`], but every server knows of the demand when this returns. Its client may ask any of
    /// them next, and the prover may be lost. An ordinary proof that finds no room in the queue is deferred.
    pub(crate) fn demand_everywhere(
        &self,
        ids: &[ProofId],
        variant: Variant,
        max_unproved: usize,
    ) -> Result<(), LogError> {
        let mut missing = ids.to_vec();
        missing.retain(|id| self.can_demand(*id, variant));
        self.demand(ids, variant, max_unproved)?;
        if variant != Variant::Compressed {
            self.defer(&missing, variant);
        }
        missing.retain(|id| !self.can_demand(*id, variant));
        let request = |id| {
            Event::Request(ProofRequest {
                id,
                variant,
                is_awaited: false,
            })
        };
        let events: Vec<Event> = missing.into_iter().map(request).collect();
        if let Some(replica) = self.shared.get().filter(|_| !events.is_empty())
            && let Err(error) = replica.commit_events(&events)
        {
            tracing::warn!(%error, "cannot tell the other servers of a demand");
        }
        Ok(())
    }

    /// Lets the prover serve a request. A follower shows the proof as queued until the prover says otherwise.
    pub(crate) fn on_request(&self, request: ProofRequest) {
        let mut inner = self.inner();
        if !inner.sharing.is_follower {
            inner.sharing.requests.insert(request);
        } else if let Some(record) = inner.records.get_mut(&request.id)
            && record.state(request.variant).is_missing()
        {
            record.set(record.resolve(request.variant), State::Queued);
        }
    }

    pub(crate) fn on_outcome(&self, variant: Variant, ids: &[ProofId], outcome: Outcome) {
        let mut inner = self.inner();
        for (id, (_, state)) in ids.iter().zip(outcome.states()) {
            self.charge(&inner, *id, variant, &state);
            inner.set_state(*id, variant, state);
        }
        // The records came with the outcome, so the followers know all that has ended by now.
        let Inner {
            sharing, records, ..
        } = &mut *inner;
        sharing.watched.retain(|(id, wanted)| {
            let is_pending = |record: &Record| record.state(*wanted).is_pending();
            !ids.contains(id) || records.get(id).is_some_and(is_pending)
        });
        drop(inner);
        self.notify();
    }
}

/// The methods of a follower.
impl Proofs {
    /// Drops the queue. The proofs in flight end, but their outcomes are refused.
    pub(crate) fn step_down(&self) {
        let mut inner = self.inner();
        for ((id, variant), _) in std::mem::take(&mut inner.proving) {
            inner.set_state(id, variant, State::Queued);
        }
        inner.waiting.clear();
        inner.proof_cache.clear();
        inner.parents.clear();
        inner.storage.bytes = 0;
        inner.sharing.watched.clear();
        inner.sharing.is_follower = true;
        inner.sharing.term += 1;
    }

    /// Returns `false` on the prover. A follower shows these missing proofs as queued, and asks for them.
    pub(super) fn forward_demands(&self, ids: &[ProofId], wanted: Variant) -> bool {
        let mut inner = self.inner();
        if !inner.sharing.is_follower {
            return false;
        }
        for &id in ids {
            let record = inner.records.get_mut(&id);
            if let Some(record) = record.filter(|record| record.state(wanted).is_missing()) {
                record.set(record.resolve(wanted), State::Queued);
                inner.sharing.forwarded_at.retain(|it, _| it.id != id);
                inner.forward_request(id, wanted, false);
            }
        }
        true
    }

    pub(crate) fn on_record(&self, copy: RecordCopy) {
        let mut inner = self.inner();
        if inner.sharing.is_follower
            && let Some(record) = inner.records.get_mut(&copy.id)
        {
            record.own = copy.own;
            record.continued = copy.continued;
            // The prover may have sent this copy before it served a demand.
            record.compressed = copy.compressed.or(record.compressed.take());
            drop(inner);
            self.notify();
        }
    }

    /// Takes the prover's status. Returns whether that server lacks one of this server's models.
    pub(crate) fn set_prover_status(&self, status: ProverStatus) -> bool {
        let mut inner = self.inner();
        inner.steps = status.steps;
        inner.sharing.status = status;
        inner.sharing.status.lacks_any(&self.models)
    }

    /// Returns whether this server has every model of a prover.
    pub(crate) fn has_models_of(&self, status: &ProverStatus) -> bool {
        status.models.iter().all(|it| self.models.contains(&it.0))
    }

    /// Returns whether this server could become the prover. Proofs that it began in an earlier term must
    /// end first, because they may be of an erased text, or have another parent by now.
    pub(crate) fn can_take_over(&self) -> bool {
        let inner = self.inner();
        !inner.stopped && inner.load.is_idle()
    }

    /// Becomes the prover, and queues what the last one left unproved. The journal must not advance meanwhile.
    pub(crate) fn take_over(&self) -> Result<(), LogError> {
        let (unproved, parents) = self.entries_to_take_over();
        let line_of = |entry: Entry| Ok((log::line_of(&self.log_folder, entry)?, entry.hash));
        let read = |entries: Vec<Entry>| entries.into_iter().map(line_of).collect();
        let unproved: Result<Vec<_>, LogError> = read(unproved);
        let (unproved, parents) = (unproved?, read(parents)?);
        let erased = log::erased(&self.log_folder)?;
        let lines = unproved.iter().map(|(line, _)| line);
        let readable = lines.clone().filter(|line| !erased.contains(&line.n));
        let key = self.data_key.as_ref();
        let mut bodies = log::whole_bodies(&self.log_folder, key, readable)?;

        let mut inner = self.inner();
        if let Err(error) = inner.restore_parents(&self.log_folder, key, &parents, &self.models) {
            tracing::warn!(%error, "earlier proofs cannot be continued");
        }
        inner.sharing.is_follower = false;
        inner.sharing.needs_sweep = true;
        // A proof that was demanded here since the entries were chosen is in no queue yet.
        let chosen: BTreeSet<ProofId> = lines.clone().filter_map(|it| it.id.parse().ok()).collect();
        for request in inner.sharing.requests.clone() {
            if let Some(record) = inner.records.get_mut(&request.id)
                && !chosen.contains(&request.id)
                && self.models.contains(&record.model)
                && *record.state(request.variant) == State::Queued
            {
                record.set(record.resolve(request.variant), State::Deferred);
            }
        }
        for line in lines {
            let Ok(id) = line.id.parse() else { continue };
            let Some(record) = inner.records.get_mut(&id) else {
                continue;
            };
            let body = bodies.remove(&line.n);
            let promised = body.filter(|_| line.prove && !record.has_outcome());
            let promised = promised.map(|body| QueuedAnswer::logged(id, record.model, line, body));
            if promised.is_some() {
                record.own = State::NotRequested;
                record.continued = None;
                record.queued_unix_s = Some(line.t / 1000);
            }
            // These were demanded, and are now demanded again.
            let is_queued = |it: &Variant| record.stored(*it) == Some(&State::Queued);
            let demanded: Vec<Variant> = Variant::ALL.into_iter().filter(is_queued).collect();
            for &variant in &demanded {
                record.set(variant, State::Deferred);
            }
            let request = |variant| ProofRequest {
                id,
                variant,
                is_awaited: false,
            };
            (inner.sharing.requests).extend(demanded.into_iter().map(request));
            if let Some(answer) = promised {
                inner.enqueue_default(answer);
            }
        }
        drop(inner);
        self.notify();
        Ok(())
    }

    /// Returns the entries of the unproved answers and of the latest possible parents, in the log's order.
    fn entries_to_take_over(&self) -> (Vec<Entry>, Vec<Entry>) {
        let (mut unproved, mut parents) = (Vec::new(), Vec::new());
        let inner = self.inner();
        let served = (inner.records.values()).filter(|it| self.models.contains(&it.model));
        for (record, entry) in served.filter_map(|it| Some((it, it.entry?))) {
            unproved.extend(record.is_in_queue().then_some(entry));
            parents.extend(
                record
                    .lineage()
                    .map(|_| (*record.key == *PUBLIC_KEY, entry)),
            );
        }
        unproved.sort_unstable_by_key(|entry| entry.number);
        parents.sort_unstable_by_key(|(is_public, entry)| (*is_public, entry.number));
        let latest = parents.split_off(parents.len().saturating_sub(MAX_CANDIDATES));
        (unproved, latest.into_iter().map(|it| it.1).collect())
    }
}

/// The methods of the prover.
impl Proofs {
    pub(crate) fn prover_status(&self) -> ProverStatus {
        let steps = self.inner().steps;
        let keys = self.inner().key_loads();
        ProverStatus {
            models: self.models.iter().copied().map(Id).collect(),
            unproved: self.unproved(),
            keys,
            steps,
            excess_delay: self.excess_delay(),
            is_storage_full: self.is_storage_full(),
            is_prover_away: self.is_prover_away(),
        }
    }

    /// Serves the followers' requests like those of its own clients. Returns the answers whose requested
    /// proofs have ended without an outcome. This blocks.
    pub(crate) fn serve_requests(&self, replica: &Replica, max_unproved: usize) -> Vec<ProofId> {
        let requests = self.inner().sharing.requests.clone();
        (requests.iter()).for_each(|request| replica.recall(self, request.id));
        let requests = self.inner().take_requests();
        for ProofRequest {
            id,
            variant,
            is_awaited,
        } in requests
        {
            let Some(key) = self.inner().records.get(&id).map(|it| it.key.clone()) else {
                continue;
            };
            self.note_request(&key, &[id], variant);
            // The follower shows this proof as pending, so it was promised or demanded.
            if let Err(error) = self.demand(&[id], variant, max_unproved) {
                tracing::error!(%error, "cannot read an answer whose proof is demanded");
            }
            if is_awaited {
                self.hurry(id, variant);
            }
            self.inner().sharing.watched.insert((id, variant));
        }
        let mut ended = Vec::new();
        let Inner {
            sharing, records, ..
        } = &mut *self.inner();
        sharing.watched.retain(|(id, wanted)| {
            let state = records.get(id).map(|record| record.state(*wanted));
            ended.extend(state.filter(|it| !it.is_pending()).map(|_| *id));
            matches!(state, Some(State::Queued | State::Proving))
        });
        ended
    }

    /// Returns the events that give the followers these records.
    pub(crate) fn record_events(&self, ids: &[ProofId]) -> Vec<Event> {
        let inner = self.inner();
        let copy = |id: &ProofId| {
            let record = inner.records.get(id)?;
            Some(Event::Record(Box::new(RecordCopy {
                id: *id,
                own: without_progress(&record.own),
                continued: record.continued.as_ref().map(without_progress),
                compressed: record.compressed.as_ref().map(without_progress),
            })))
        };
        ids.iter().filter_map(copy).collect()
    }

    /// Commits an outcome to the journal, waiting for the bucket if necessary. Returns `false` if this
    /// server stops, or stops being the prover, before that.
    pub(super) fn share_outcome(
        &self,
        replica: &Replica,
        variant: Variant,
        ids: &[ProofId],
        outcome: &Outcome,
    ) -> bool {
        let term = self.inner().sharing.term;
        let events = || {
            let is_same_term = self.is_prover() && self.inner().sharing.term == term;
            let mut events = match outcome.is_expiry() {
                true => Vec::new(),
                false => self.record_events(ids),
            };
            events.push(Event::outcome(variant, ids.to_vec(), outcome.clone()));
            is_same_term.then_some(events)
        };
        loop {
            match replica.commit_as_prover(events) {
                Ok(is_committed) => return is_committed,
                Err(_) if self.inner().stopped => return false,
                Err(error) => tracing::warn!(%error, "cannot record the outcome of a proof"),
            }
            std::thread::sleep(RETRY_PAUSE);
        }
    }
}
