//! Runs the proving loop: each prover takes one batch at a time, and returns a proof that it has
//! verified.

use super::batch::{self, Batch, Batching, QueuedAnswer};
use super::compressed::CANNOT_COMPRESS;
use super::continued::{ContinueError, ContinuedProof};
use super::lineage::Lineage;
use super::outcome::{Event, Outcome};
use super::record::{Progress, StoredProof};
use super::statement::measure_batch;
use super::{Inner, Pause, Proofs, State, Variant};
use crate::id::ProofId;
use crate::model::{Model, ServedModel};
use obelysk_net::backoff::Backoff;
use obelysk_net::identity::unix_now;
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::Checkpoint;
use std::collections::BTreeSet;
use std::sync::{Arc, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

/// Number of failed proof attempts after which an answer is marked as failed.
const MAX_TRIES: u32 = 5;
/// Number of failed attempts at a continued proof after which the answer gets one of format 4.
const MAX_CONTINUED_TRIES: u32 = 2;
/// Number of failed attempts after which a compressed proof is given up. Each takes long, and the
/// client can take an ordinary proof instead.
const MAX_COMPRESSED_TRIES: u32 = 2;
/// The reason why a prover that does not say otherwise makes no continued proofs.
const CANNOT_CONTINUE: &str = "this server's prover makes no continued proofs";
/// The reason why an answer has only its continued proof.
const NEEDS_LINKS: &str = "this server can prove so long a text only in links: use a \
    verifier that keeps checkpoints, which asks for the proof with `continued=true`";
/// Initial and maximum backoff after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// Maximum number of entries in the proof cache, at about 100 bytes each.
const MAX_CACHED_PROOFS: usize = 100_000;

/// The reason why a prover returned no proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProveError {
    /// The prover is unavailable. The batch's answers are retried without limit.
    Away(String),
    /// Proving was attempted and failed.
    Failed(String),
}

impl std::fmt::Display for ProveError {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (Self::Away(reason) | Self::Failed(reason)) = self;
        f.write_str(reason)
    }
}

/// A proving backend: local processes or a cluster.
pub trait Prover: Send {
    /// Proves a batch, and verifies the proof. `on_progress` receives the progress in percent.
    ///
    /// # Errors
    /// The prover is unavailable, or proving failed.
    fn prove(
        &mut self,
        model: &Model,
        batch: &Batch,
        on_progress: &dyn Fn(u8),
    ) -> Result<Vec<u8>, ProveError>;

    /// Returns additional provers that run alongside this one, each on its own thread. The server
    /// calls this once, at startup.
    fn concurrent(&self) -> Vec<Box<dyn Prover>> {
        Vec::new()
    }

    /// Checks that this prover can make continued proofs of a model.
    ///
    /// # Errors
    /// The reason why not, which clients see.
    fn check_continued(&self, _model: &ServedModel) -> Result<(), String> {
        Err(CANNOT_CONTINUE.to_owned())
    }

    /// Makes and verifies a continued proof that inherits all it can from `parent`.
    ///
    /// # Errors
    /// As [`Self::prove`], or the prover cannot make any now.
    fn prove_continued(
        &mut self,
        _model: &Model,
        _answer: &Answer,
        _parent: Option<&Checkpoint>,
        _on_progress: &dyn Fn(u8),
    ) -> Result<ContinuedProof, ContinueError> {
        Err(ContinueError::Unsupported(CANNOT_CONTINUE.to_owned()))
    }

    /// Proves a batch of one answer as a padded statement, and compresses the proof.
    ///
    /// # Errors
    /// As [`Self::prove`].
    fn prove_compressed(
        &mut self,
        _model: &Model,
        _batch: &Batch,
        _on_progress: &dyn Fn(u8),
    ) -> Result<Vec<u8>, ProveError> {
        Err(ProveError::Failed(CANNOT_COMPRESS.to_owned()))
    }
}

/// The next action of a proving thread.
pub(super) enum NextAction {
    Prove(Box<Batch>),
    /// No batch became ready within the sweep interval.
    Idle,
    Stop,
}

/// Proves queued answers until [`Proofs::stop`] is called. Proofs are deleted after `retention`, if
/// it is set. Several threads may call this, each with its own prover.
pub(crate) fn work(
    proofs: &Proofs,
    models: &[Arc<Model>],
    prover: &mut dyn Prover,
    retention: Option<Duration>,
) {
    proofs.inner().retention = retention;
    proofs.inner().set_models(models);
    loop {
        if proofs.inner().starts_sweep() {
            proofs.sweep(retention);
        }
        let mut batch = match proofs.wait_for_next_action() {
            NextAction::Prove(batch) => *batch,
            NextAction::Idle => continue,
            NextAction::Stop => return,
        };
        // The model is always found, because only answers of served models are queued.
        let Some(model) = models.iter().find(|model| model.id == batch.model) else {
            proofs.inner().load.end(batch.attempt, false);
            continue;
        };
        let needs_links = |answer: &QueuedAnswer| {
            answer.keeps_checkpoints && model.limit().needs_links_for(answer.ids.len())
        };
        let outcome = if batch.variant == Variant::Continued {
            proofs.prove_continued(model, prover, &mut batch)
        } else if batch.variant == Variant::Compressed {
            proofs.prove_compressed(model, prover, &mut batch)
        } else if batch.answers().all(needs_links) {
            let reason = NEEDS_LINKS.to_owned();
            proofs.finish_batch(&batch, &Event::Failed { reason });
            Ok(())
        } else if batch.answers().any(needs_links) {
            // After a failure, the answers are proved singly.
            Err(ProveError::Failed(NEEDS_LINKS.to_owned()))
        } else {
            proofs.prove(model, prover, &mut batch)
        };
        // The rate of proving is measured for ordinary proofs, whose shapes say what they cost.
        let is_proved = outcome.is_ok() && batch.variant != Variant::Compressed;
        let attempt = batch.attempt;
        proofs.inner().is_prover_away = matches!(outcome, Err(ProveError::Away(_)));
        if let Err(error) = outcome {
            proofs.retry(batch, error);
        }
        // This prover takes the next batch itself, so no other needs waking.
        proofs.inner().load.end(attempt, is_proved);
    }
}

impl Inner {
    fn is_sweep_overdue(&self) -> bool {
        self.sharing.needs_sweep
            || (self.swept_at).is_some_and(|at| at.elapsed() >= self.storage.sweep_interval())
    }

    /// Returns whether the calling prover is to scan for expired proofs now.
    fn starts_sweep(&mut self) -> bool {
        let is_due = self.swept_at.is_none() || self.is_sweep_overdue();
        if is_due {
            self.swept_at = Some(Instant::now());
            self.sharing.needs_sweep = false;
        }
        is_due
    }

    /// Like [`batch::take_batch`], but returns no batch during a backoff, and skips answers
    /// that wait for another proof: an identical one, or their parent.
    pub(super) fn next_batch(&mut self, batching: &Batching) -> Result<Batch, Option<Duration>> {
        if let Some(remaining) = self
            .pause
            .as_ref()
            .and_then(|pause| pause.until.checked_duration_since(Instant::now()))
        {
            return Err(Some(remaining));
        }
        let in_flight: BTreeSet<(Variant, Digest)> = self
            .proving
            .iter()
            .filter_map(|(&(_, variant), progress)| Some((variant, progress.statement_hash?)))
            .collect();
        let can_compress = self.can_compress();
        let waiting = self.waiting.iter();
        let children = waiting.filter(|answer| self.pending_parent(answer).is_some());
        let children: BTreeSet<_> = children.map(|it| (it.id, it.variant)).collect();
        let must_wait = |answer: &mut QueuedAnswer| {
            let is_duplicate = (answer.cache_key()).is_some_and(|key| in_flight.contains(&key));
            is_duplicate
                || children.contains(&(answer.id, answer.variant))
                || (answer.variant == Variant::Compressed && !can_compress)
        };
        let held: Vec<QueuedAnswer> = self.waiting.extract_if(.., must_wait).collect();
        let batch = batch::take_batch(&mut self.waiting, batching);
        self.waiting.splice(..0, held);
        if let Some(first) = batch.as_ref().ok().and_then(|it| it.answers().next()) {
            self.end_turn_of(first.owner.key());
        }
        // After each compressed proof, all other answers that wait come first. The sort is stable.
        if matches!(&batch, Ok(batch) if batch.variant == Variant::Compressed) {
            (self.waiting).sort_by_key(|answer| answer.variant == Variant::Compressed);
        }
        batch
    }

    /// Removes the waiting answers that are identical to a proved one, and returns each with that
    /// proof.
    fn take_cached(&mut self) -> Vec<(QueuedAnswer, StoredProof)> {
        let cached = |answer: &QueuedAnswer| self.proof_cache.get(&answer.cache_key()?).cloned();
        self.waiting
            .extract_if(.., |answer| cached(answer).is_some())
            .filter_map(|answer| cached(&answer).map(|proof| (answer, proof)))
            .collect()
    }

    fn mark_proving(&mut self, batch: &mut Batch) {
        self.load.begin(batch);
        self.steps += 1;
        for (member, _) in &batch.members {
            let progress = Progress {
                started_at: Instant::now(),
                percent: 0,
                statement_hash: member.cache_key().map(|(_, digest)| digest),
            };
            self.set_state(member.id, batch.variant, State::Proving);
            self.proving.insert((member.id, batch.variant), progress);
        }
    }
}

impl Proofs {
    /// Blocks until there is a batch to prove, the sweep interval has passed, or the server stops.
    pub(super) fn wait_for_next_action(&self) -> NextAction {
        let mut inner = self.inner();
        loop {
            if inner.stopped {
                return NextAction::Stop;
            }
            // The provers beyond the limit wake with the others, and must not each scan the queue.
            if inner.load.is_full() {
                let interval = inner.storage.sweep_interval();
                let waited = self.wake.wait_timeout(inner, interval);
                inner = waited.unwrap_or_else(PoisonError::into_inner).0;
                if inner.is_sweep_overdue() {
                    return NextAction::Idle;
                }
                continue;
            }
            let cached = inner.take_cached();
            if !cached.is_empty() {
                drop(inner);
                for (answer, proof) in cached {
                    let event = Event::Proved {
                        file: proof.digest,
                        bytes: proof.bytes,
                        encrypted_hash: proof.encrypted_hash,
                    };
                    self.record_outcome(answer.variant, &[(answer, proof.sequence)], &event, None);
                }
                self.notify();
                inner = self.inner();
                continue;
            }
            let interval = inner.storage.sweep_interval();
            let wait = match inner.next_batch(&self.batching) {
                Ok(mut batch) => {
                    inner.mark_proving(&mut batch);
                    drop(inner);
                    self.notify();
                    return NextAction::Prove(Box::new(batch));
                }
                Err(wait) => wait.unwrap_or(interval).min(interval),
            };
            let (relocked, timeout) = self
                .wake
                .wait_timeout(inner, wait)
                .unwrap_or_else(PoisonError::into_inner);
            // Requests wake the provers too, so a busy server's waits may never time out.
            if relocked.is_sweep_overdue() || (timeout.timed_out() && wait == interval) {
                return NextAction::Idle;
            }
            inner = relocked;
        }
    }

    /// Proves a batch, and stores its proof.
    fn prove(
        &self,
        model: &Model,
        prover: &mut dyn Prover,
        batch: &mut Batch,
    ) -> Result<(), ProveError> {
        measure_batch(model, batch)?;
        let on_progress = |percent: u8| self.set_progress(batch, percent);
        let proof = prover.prove(model, batch, &on_progress)?;
        let _files_guard = self.lock_files();
        let event = self.store_proof(batch.variant, &proof)?;
        self.end_backoff();
        self.finish_batch(batch, &event);
        Ok(())
    }

    /// Queues a batch again after a failure, or gives up.
    pub(super) fn retry(&self, batch: Batch, error: ProveError) {
        // The failure may be transient. Start the backoff before the answers are queued again.
        // One of compressing, such as a cluster's quota, says nothing about other proofs.
        if batch.variant != Variant::Compressed || matches!(error, ProveError::Away(_)) {
            self.start_backoff();
        }
        let reason = match error {
            ProveError::Away(reason) => {
                tracing::warn!(
                    reason,
                    "no prover is available; queued answers will be retried"
                );
                return self.requeue(batch.into_members());
            }
            ProveError::Failed(reason) => reason,
        };
        tracing::warn!(reason, answers = batch.answers().count(), "a proof failed");
        let earlier_tries = batch.answers().map(|answer| answer.failed_attempts).max();
        let tries = earlier_tries.unwrap_or_default() + 1;
        if batch.variant == Variant::Continued && tries >= MAX_CONTINUED_TRIES {
            self.fall_back(&batch, format!("its continued proof failed: {reason}"));
        } else if tries >= MAX_TRIES
            || (batch.variant == Variant::Compressed && tries >= MAX_COMPRESSED_TRIES)
        {
            self.finish_batch(&batch, &Event::Failed { reason });
        } else {
            self.requeue(batch.into_members().map(QueuedAnswer::after_failure));
        }
    }

    pub(super) fn lock_files(&self) -> MutexGuard<'_, ()> {
        self.files_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Starts a backoff, twice as long as the previous one. Failures during a backoff do not extend
    /// it.
    pub(super) fn start_backoff(&self) {
        let mut inner = self.inner();
        let now = Instant::now();
        if inner.pause.as_ref().is_none_or(|pause| pause.until <= now) {
            let mut backoff = inner.pause.take().map_or(BACKOFF, |pause| pause.backoff);
            let until = now + backoff.next_delay();
            inner.pause = Some(Pause { until, backoff });
        }
    }

    /// Lets the next backoff start short again, after a success.
    pub(super) fn end_backoff(&self) {
        self.inner()
            .pause
            .take_if(|pause| pause.until <= Instant::now());
    }

    /// Records the progress of a batch's proof.
    pub(super) fn set_progress(&self, batch: &Batch, percent: u8) {
        let mut inner = self.inner();
        inner.steps += 1;
        for answer in batch.answers() {
            if let Some(progress) = inner.proving.get_mut(&(answer.id, batch.variant)) {
                progress.percent = percent.min(99);
            }
        }
    }

    /// Puts answers back in the queue after a failed attempt.
    pub(super) fn requeue(&self, members: impl Iterator<Item = QueuedAnswer>) {
        let mut inner = self.inner();
        for answer in members {
            inner.push(answer);
        }
        drop(inner);
        self.notify();
    }

    /// Records the outcome of a batch, in memory and on disk, and notifies waiters.
    pub(super) fn finish_batch(&self, batch: &Batch, event: &Event) {
        self.record_outcome(batch.variant, &batch.members, event, None);
        self.notify();
    }

    /// Records an outcome, and returns whether it is on disk. The state lock is released during the
    /// write, so that other threads are not blocked.
    pub(super) fn record_outcome(
        &self,
        variant: Variant,
        members: &[(QueuedAnswer, u32)],
        event: &Event,
        lineage: Option<Box<Lineage>>,
    ) -> bool {
        let mut answers = Vec::new();
        let mut entries = Vec::new();
        let has_one_text = members.iter().all(|(_, index)| *index == 0);
        for (member, index) in members {
            // A stranger who repeats one answer of a request must not get a proof with its others.
            let may_be_reused = has_one_text || !member.owner.is_anonymous();
            if let Some(entry) = self.entry(member.id) {
                answers.push((member.id, member.cache_key().filter(|_| may_be_reused)));
                entries.push((entry.number, *index));
            }
        }
        event.trace(answers.iter().map(|(id, _)| id));
        let outcome = Outcome::new(variant, entries, event.clone()).with_lineage(lineage);
        // If the write fails, the next process proves these answers again.
        let ids: Vec<ProofId> = answers.iter().map(|(id, _)| *id).collect();
        let term = self.inner().sharing.term;
        let is_written = self.append_outcome(variant, &ids, &outcome);
        let mut inner = self.inner();
        // Servers that share their state must all show the same.
        if self.shared.get().is_some() && (!is_written || inner.sharing.term != term) {
            return false;
        }
        match event {
            Event::Proved { .. } => inner.proved_answers += answers.len() as u64,
            Event::Failed { .. } => inner.failed_answers += answers.len() as u64,
            Event::Expired => {}
        }
        for ((id, cache_key), (_, state)) in answers.into_iter().zip(outcome.states()) {
            inner
                .proof_cache
                .extend(cache_key.zip(state.proof().cloned()));
            // Every server charges a shared outcome when it applies the commit.
            if is_written && self.shared.get().is_none() {
                self.charge(&inner, id, variant, &state);
            }
            inner.set_state(id, variant, state);
        }
        while inner.proof_cache.len() > MAX_CACHED_PROOFS {
            inner.proof_cache.pop_first();
        }
        is_written
    }

    /// Makes the outcome of these answers durable, and returns whether it is.
    fn append_outcome(&self, variant: Variant, ids: &[ProofId], outcome: &Outcome) -> bool {
        if let Some(shared) = self.shared.get() {
            return self.share_outcome(shared, variant, ids, outcome);
        }
        let outcomes = self.outcomes[variant as usize].lock();
        let mut outcomes = outcomes.unwrap_or_else(PoisonError::into_inner);
        outcomes.append(outcome).is_ok()
    }

    /// Deletes proofs that are older than the retention period, unless a newer one descends from them.
    pub(super) fn delete_expired(&self, retention: Duration) {
        let _files_guard = self.lock_files();
        let now = unix_now();
        let is_expired =
            |proof: &StoredProof| now.saturating_sub(proof.unix_s) > retention.as_secs();
        for variant in Variant::ALL {
            let mut inner = self.inner();
            let mut files = BTreeSet::new();
            // Identical answers share a proof file, so a newer answer may still use it.
            let mut in_use = BTreeSet::new();
            let mut entries = Vec::new();
            let mut ids = Vec::new();
            let current = inner.records.iter().filter(|(_, record)| {
                let proof = record.stored(variant).and_then(State::proof);
                proof.is_some_and(|proof| proof.lineage.is_some() && !is_expired(proof))
            });
            let ancestors = inner.ancestors(current.map(|(id, _)| *id));
            for (id, record) in &mut inner.records {
                let proof = record.stored(variant).and_then(State::proof);
                let Some((proof, entry)) = proof.zip(record.entry) else {
                    continue;
                };
                if is_expired(proof) && !ancestors.contains(id) {
                    files.insert(proof.digest);
                    entries.push((entry.number, proof.sequence));
                    ids.push(*id);
                    // A shared outcome changes the record when it is committed.
                    if self.shared.get().is_none() {
                        record.set(variant, State::Expired);
                    }
                } else {
                    in_use.insert(proof.digest);
                }
            }
            inner.proof_cache.retain(|_, proof| !is_expired(proof));
            drop(inner);
            if entries.is_empty() {
                continue;
            }
            let outcome = Outcome::new(variant, entries, Event::Expired);
            if self.append_outcome(variant, &ids, &outcome) {
                for file in files.difference(&in_use) {
                    self.delete_file(&self.path(variant, file));
                }
            }
            self.notify();
        }
    }
}
