//! Runs the task that sends pending proofs, retries them and records their outcomes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use obelysk_coordinator_consensus::Role;
use obelysk_coordinator_core::JobId;
use obelysk_coordinator_core::ledger::{EndedJob, JobOutcome};
use obelysk_coordinator_identity::{Document, LedgerStorage, Storage as _};
use obelysk_net::backoff::Backoff;
use obelysk_net::identity::unix_now;
use obelysk_net::watch::WatchExt as _;
use obelysk_wire::{BlobRef, MAX_TEXT_BYTES};
use tokio::sync::{mpsc, watch};

use super::checkpoints::Checkpoints;
use super::destination::{Delivery, Destination};
use super::record::{Deliveries, event_name};
use super::state::{DELAYED, SKIPPED, SUBMITTING};
use crate::commands::SchedulerGate;
use crate::replies::clip;
use crate::shared::Shared;

/// Interval between checks for proofs to send.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Initial backoff after a proof could not be sent. It doubles with each failure.
const INITIAL_BACKOFF: Duration = Duration::from_secs(5);
/// Maximum backoff, so that delivery resumes within this time after an operator funds the account
/// or repairs the RPC node.
const MAX_BACKOFF: Duration = Duration::from_secs(600);
/// No further delivery starts while the checkpoints of delayed ones exceed this size, so that the
/// record always fits in a log entry.
const MAX_CHECKPOINT_BYTES: usize = 4 << 20;

/// Number of proofs that are prepared ahead of the one that is being sent.
const MAX_PREPARED: usize = 3;

/// The reason why a published model's proofs are skipped, if the stored record of deliveries excludes them.
const NOT_CONFIRMED: &str = "this cluster is from before version 0.2.0, and still pays only for \
                             models that are registered on the coordinator; to pay for pushed \
                             poseidon252 models too, start the coordinators once with \
                             --submit-published";

/// A proof to send.
struct PendingProof {
    job: JobId,
    ended: EndedJob,
    proof: BlobRef,
}

/// Forwards finished proofs until `stop` is set.
pub(crate) async fn run(
    shared: Weak<Shared>,
    destination: Arc<dyn Destination>,
    mut stop: watch::Receiver<bool>,
) {
    let mut forwarder = Forwarder {
        destination,
        since_unix_s: unix_now(),
        retries: BTreeMap::new(),
        skipped_jobs: BTreeSet::new(),
        prepared_jobs: BTreeSet::new(),
        published_models: Vec::new(),
        has_warned: false,
    };
    let mut last_term = None;
    loop {
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            _ = stop.wait_until(|stop| *stop) => return,
        }
        let Some(shared) = shared.upgrade() else {
            return;
        };
        let Some(term) = shared
            .leader_term()
            .filter(|_| matches!(shared.gate.get(), SchedulerGate::Open(_)))
        else {
            continue;
        };
        if last_term.replace(term) != Some(term) {
            forwarder.retries.clear();
            forwarder.skipped_jobs.clear();
            forwarder.prepared_jobs.clear();
            shared.forwarding.unfinished().clear();
        }
        let mut role = shared.role.clone();
        tokio::select! {
            () = forwarder.send_next(&shared, term) => {}
            // Leadership was lost; the next leader sends the rest.
            _ = role.wait_until(|role| *role != Role::Leader { term }) => {}
            _ = stop.wait_until(|stop| *stop) => return,
        }
    }
}

struct Forwarder {
    destination: Arc<dyn Destination>,
    /// The time at which this coordinator started forwarding.
    since_unix_s: u64,
    /// Deliveries that failed and will be tried again.
    retries: BTreeMap<JobId, Retry>,
    /// Jobs whose logs already say why their proofs are not sent.
    skipped_jobs: BTreeSet<JobId>,
    /// Jobs whose proofs the destination has been given to prepare.
    prepared_jobs: BTreeSet<JobId>,
    /// The models that were published when those jobs were skipped.
    published_models: Vec<[u8; 32]>,
    /// Whether this process has logged [`NOT_CONFIRMED`].
    has_warned: bool,
}

impl Forwarder {
    /// Sends one proof, if there is one to send.
    async fn send_next(&mut self, shared: &Arc<Shared>, term: u64) {
        let mut deliveries = Deliveries::read(&shared.ledger);
        if deliveries.destination != self.destination.name() {
            self.abandon_pending(shared, &mut deliveries);
            // Another contract is no reason to pay for more models.
            if deliveries.includes_published() {
                deliveries.published_since_unix_s = Some(self.since_unix_s);
            }
            deliveries.destination = self.destination.name();
            deliveries.since_unix_s = self.since_unix_s;
            deliveries.models.clear();
            commit_deliveries(shared, term, &deliveries).await;
            return;
        }
        if !deliveries.includes_published() {
            if self.destination.confirms_published() {
                self.abandon_backlog(shared, &mut deliveries);
                deliveries.published_since_unix_s = Some(unix_now());
                commit_deliveries(shared, term, &deliveries).await;
                return;
            }
            if !std::mem::replace(&mut self.has_warned, true) {
                tracing::warn!("{NOT_CONFIRMED}");
            }
        }
        self.add_models(shared, term, &mut deliveries).await;
        let Some(PendingProof { job, ended, proof }) =
            self.next_pending_proof(shared, &mut deliveries)
        else {
            return;
        };
        if !self.retries.contains_key(&job) {
            let text = format!("to {}", self.destination.name());
            shared.forwarding.set_state(job, SUBMITTING, &text);
            shared
                .observer
                .on_delivery_event(job, &ended, SUBMITTING, &text);
        }
        let store = shared.store.in_this_term();
        let bytes = tokio::task::spawn_blocking(move || store.get_proof(proof)).await;
        let delivery = match bytes {
            Ok(Ok(bytes)) => {
                self.send(shared, term, &mut deliveries, job, ended.model, bytes)
                    .await
            }
            // The term has ended, or the process is stopping.
            Ok(Err(crate::store::BlobUnavailable::TermEnded)) | Err(_) => return,
            Ok(Err(crate::store::BlobUnavailable::Missing)) => {
                Delivery::Never("the proof was lost from the coordinator's store".to_owned())
            }
        };
        let (is_delivered, text) = match delivery {
            Delivery::Done(text) => (true, text),
            Delivery::Never(text) => (false, text),
            Delivery::Later(reason) => return self.schedule_retry(shared, job, &ended, reason),
        };
        self.retries.remove(&job);
        let text = clip(text, MAX_TEXT_BYTES);
        shared
            .observer
            .on_delivery_event(job, &ended, event_name(is_delivered), &text);
        deliveries.outcomes.insert(job, (is_delivered, text));
        deliveries.checkpoints.remove(&job);
        let ended_jobs = shared
            .ledger
            .lock()
            .ended_jobs()
            .map(|(job, _)| job)
            .collect::<BTreeSet<_>>();
        deliveries
            .outcomes
            .retain(|job, _| ended_jobs.contains(job));
        commit_deliveries(shared, term, &deliveries).await;
    }

    /// Records the models of unsent proofs that the destination accepts, after offering it those
    /// that are published. The log of every other job says why its proof is skipped.
    async fn add_models(&mut self, shared: &Shared, term: u64, deliveries: &mut Deliveries) {
        let previous_count = deliveries.models.len();
        let mut skipped_jobs = BTreeSet::new();
        // Publishing a model can remove the reason for a skip.
        let published = shared.models.ids();
        if published != self.published_models {
            self.published_models = published;
            self.skipped_jobs.clear();
        }
        for (job, ended) in deliveries.unsent_jobs(&shared.ledger) {
            if self.destination.takes(&ended.model) {
                deliveries.models.insert(ended.model);
                continue;
            }
            if self.skipped_jobs.contains(&job) {
                skipped_jobs.insert(job);
                continue;
            }
            let registration = match shared.models.registration(ended.model).await {
                Ok(registration) => registration,
                Err(error) => {
                    self.schedule_retry(shared, job, &ended, error.to_string());
                    continue;
                }
            };
            match offer_model(
                self.destination.clone(),
                deliveries,
                ended.model,
                registration,
            )
            .await
            {
                Ok(()) => drop(deliveries.models.insert(ended.model)),
                Err(reason) => {
                    let text = clip(reason, MAX_TEXT_BYTES);
                    shared.forwarding.set_state(job, SKIPPED, &text);
                    shared
                        .observer
                        .on_delivery_event(job, &ended, SKIPPED, &text);
                    skipped_jobs.insert(job);
                }
            }
        }
        shared
            .forwarding
            .unfinished()
            .retain(|job, status| status.state != SKIPPED || skipped_jobs.contains(job));
        self.skipped_jobs = skipped_jobs;
        if deliveries.models.len() > previous_count {
            commit_deliveries(shared, term, deliveries).await;
        }
    }

    /// Marks the proofs that were skipped so far as never to be sent, because the operator agrees
    /// to pay only for future ones.
    fn abandon_backlog(&self, shared: &Shared, deliveries: &mut Deliveries) {
        let text = "this proof is from before --submit-published; if its model is registered with \
                    --suite poseidon252, use `obelysk submit`";
        for (job, ended) in deliveries.unsent_jobs(&shared.ledger) {
            let was_accepted =
                deliveries.models.contains(&ended.model) || self.destination.takes(&ended.model);
            if !was_accepted {
                shared
                    .observer
                    .on_delivery_event(job, &ended, SKIPPED, text);
                deliveries.outcomes.insert(job, (false, text.to_owned()));
            }
        }
    }

    /// Marks the proofs that were waiting for a previous destination as never to be sent.
    fn abandon_pending(&self, shared: &Shared, deliveries: &mut Deliveries) {
        let mut abandoned = deliveries.unsent_jobs(&shared.ledger);
        abandoned.retain(|(job, ended)| {
            deliveries.is_pending(*job, ended) && ended.ended_unix_s < self.since_unix_s
        });
        let text = clip(
            format!(
                "it waited for {}, but the settings for submission changed: use `obelysk submit`",
                deliveries.destination
            ),
            MAX_TEXT_BYTES,
        );
        for (job, ended) in abandoned {
            shared
                .observer
                .on_delivery_event(job, &ended, event_name(false), &text);
            deliveries.outcomes.insert(job, (false, text.clone()));
        }
    }

    /// Sends a proof. This can take hours, so the models of jobs that end in the meantime are
    /// recorded while it runs.
    async fn send(
        &mut self,
        shared: &Shared,
        term: u64,
        deliveries: &mut Deliveries,
        job: JobId,
        model: [u8; 32],
        proof: Arc<Vec<u8>>,
    ) -> Delivery {
        let destination = self.destination.clone();
        let (requests, mut saves) = mpsc::channel(1);
        let previous = deliveries.checkpoints.get(&job).cloned();
        let fee = Arc::default();
        let checkpoints = Checkpoints {
            job: job.0,
            fee: Arc::clone(&fee),
            previous,
            requests,
        };
        let mut sending = destination.resume(model, proof, checkpoints);
        let delivery = loop {
            self.prepare_next(shared, deliveries, job);
            tokio::select! {
                delivery = &mut sending => break delivery,
                Some(save) = saves.recv() => {
                    deliveries.checkpoints.insert(job, save.checkpoint);
                    let progress = clip(save.progress, MAX_TEXT_BYTES);
                    shared.forwarding.set_state(job, SUBMITTING, &progress);
                    let _ = save.committed.send(commit_deliveries(shared, term, deliveries).await);
                }
                () = tokio::time::sleep(POLL_INTERVAL) => {}
            }
            self.add_models(shared, term, deliveries).await;
        };
        if let Some(fee) = fee.get() {
            shared
                .accounts
                .charge_fee(job, &fee.last_transaction, fee.fri);
        }
        if matches!(delivery, Delivery::Done(_)) {
            shared.accounts.release_proof(job);
            // The fee must be billed before the delivery is recorded, after which no leader reports it again.
            if let Err(error) = shared.records.commit().await {
                return Delivery::Later(error.to_string());
            }
        }
        delivery
    }

    /// Lets the destination prepare the proofs that follow the current one.
    fn prepare_next(&mut self, shared: &Shared, deliveries: &Deliveries, current: JobId) {
        let mut next = deliveries.unsent_jobs(&shared.ledger);
        self.prepared_jobs
            .retain(|job| next.iter().any(|(id, _)| id == job));
        next.retain(|(job, ended)| *job != current && self.destination.prepares(&ended.model));
        next.sort_by_key(|(_, ended)| ended.number);
        for (job, ended) in next.into_iter().take(MAX_PREPARED) {
            if let JobOutcome::Proved { proof, .. } = ended.end
                && self.prepared_jobs.insert(job)
            {
                let (destination, store) = (self.destination.clone(), shared.store.in_this_term());
                shared.spawn(async move {
                    if let Ok(Ok(proof)) =
                        tokio::task::spawn_blocking(move || store.get_proof(proof)).await
                    {
                        destination.prepare(job.0, ended.model, proof).await;
                    }
                });
            }
        }
    }

    /// Forgets the state of deliveries that are over, and returns the oldest proof that is ready to
    /// be sent.
    fn next_pending_proof(
        &mut self,
        shared: &Shared,
        deliveries: &mut Deliveries,
    ) -> Option<PendingProof> {
        let unsent = deliveries.unsent_jobs(&shared.ledger);
        let ids: BTreeSet<JobId> = unsent.iter().map(|(job, _)| *job).collect();
        self.retries.retain(|job, _| ids.contains(job));
        deliveries.checkpoints.retain(|job, _| ids.contains(job));
        shared
            .forwarding
            .unfinished()
            .retain(|job, _| ids.contains(job));
        let checkpoint_bytes: usize = deliveries.checkpoints.values().map(String::len).sum();
        let may_start = checkpoint_bytes <= MAX_CHECKPOINT_BYTES;
        let now = Instant::now();
        let (job, ended) = unsent
            .into_iter()
            .filter(|(_, ended)| self.destination.takes(&ended.model))
            .filter(|(job, _)| may_start || deliveries.checkpoints.contains_key(job))
            .filter(|(job, _)| {
                self.retries
                    .get(job)
                    .is_none_or(|retry| retry.due_at <= now)
            })
            .min_by_key(|(_, ended)| ended.number)?;
        let JobOutcome::Proved { proof, .. } = ended.end else {
            return None;
        };
        Some(PendingProof { job, ended, proof })
    }

    fn schedule_retry(&mut self, shared: &Shared, job: JobId, ended: &EndedJob, reason: String) {
        let previous = self.retries.remove(&job);
        let text = clip(format!("{reason}; it is tried again"), MAX_TEXT_BYTES);
        shared.forwarding.set_state(job, DELAYED, &text);
        if previous.as_ref().is_none_or(|retry| retry.reason != reason) {
            shared
                .observer
                .on_delivery_event(job, ended, DELAYED, &text);
        }
        let mut backoff = previous.map_or(Backoff::new(INITIAL_BACKOFF, MAX_BACKOFF), |retry| {
            retry.backoff
        });
        let due_at = Instant::now() + backoff.next_delay();
        self.retries.insert(
            job,
            Retry {
                due_at,
                backoff,
                reason,
            },
        );
    }
}

/// Offers a model to the destination. The error says why its proofs cannot be sent.
pub(super) async fn offer_model(
    destination: Arc<dyn Destination>,
    deliveries: &Deliveries,
    model: [u8; 32],
    registration: Option<Arc<Vec<u8>>>,
) -> Result<(), String> {
    let registration = registration
        .ok_or("the model is neither published nor registered here with --suite poseidon252")?;
    if !deliveries.includes_published() {
        return Err(NOT_CONFIRMED.to_owned());
    }
    tokio::task::spawn_blocking(move || destination.add_model(&model, &registration))
        .await
        .map_err(|error| error.to_string())?
}

/// The next attempt at a failed delivery.
struct Retry {
    due_at: Instant,
    backoff: Backoff,
    /// The reason for the last failure.
    reason: String,
}

/// Commits the record to the ledger, and returns whether that succeeded. Otherwise whichever
/// coordinator leads next continues from the previous record.
async fn commit_deliveries(shared: &Shared, term: u64, deliveries: &Deliveries) -> bool {
    let storage: Arc<LedgerStorage> = shared.storage.clone();
    let bytes = deliveries.encode();
    let written =
        tokio::task::spawn_blocking(move || storage.write_in(term, Document::Deliveries, &bytes))
            .await;
    if let Ok(Err(error)) = &written {
        tracing::warn!(%error, "cannot record the state of a proof delivery; it will be retried");
    }
    matches!(written, Ok(Ok(())))
}
