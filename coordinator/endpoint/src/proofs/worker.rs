//! Runs the proving loop: each prover takes one batch at a time, and its proof is verified locally
//! before it is stored.

use super::batch::{self, Batch, Batching, QueuedAnswer};
use super::outcome::{Event, Outcome};
use super::{HASH_CONTEXT, Inner, Pause, Progress, Proofs, Record, State, StoredProof, file_name};
use crate::id::ProofId;
use crate::model::Model;
use crate::scoring;
use crate::upstream::MAX_USUAL_TOLERANCE;
use obelysk_net::backoff::Backoff;
use obelysk_net::identity::{unix_now, write_private};
use obelysk_protocol::circuit::lists::{self, MAX_MASK_VALUES};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::{CompletionScore, VerifyOptions, verify};
use std::collections::BTreeSet;
use std::sync::{Arc, PoisonError};
use std::time::{Duration, Instant};

/// Number of failed proof attempts after which an answer is marked as failed.
const MAX_TRIES: u32 = 5;
/// Initial and maximum backoff after a failure.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// Maximum number of entries in the proof cache, at about 100 bytes each.
const MAX_CACHED_PROOFS: usize = 100_000;
/// Interval between scans for expired proofs.
const SWEEP_INTERVAL: Duration = Duration::from_secs(3600);

/// The reason why a prover returned no proof.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ProveError {
    /// The prover is unavailable. The batch is retried without limit.
    Away(String),
    /// Proving was attempted and failed.
    Failed(String),
}

/// A proving backend: local processes or a cluster.
pub trait Prover: Send {
    /// Proves a batch. `on_progress` receives the progress in percent.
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
pub fn work(
    proofs: &Proofs,
    models: &[Arc<Model>],
    prover: &mut dyn Prover,
    retention: Option<Duration>,
) {
    let mut last_sweep = None::<Instant>;
    loop {
        if last_sweep.is_none_or(|at| at.elapsed() >= SWEEP_INTERVAL) {
            retention
                .into_iter()
                .for_each(|retention| proofs.delete_expired(retention));
            last_sweep = Some(Instant::now());
        }
        let mut batch = match proofs.wait_for_next_action() {
            NextAction::Prove(batch) => *batch,
            NextAction::Idle => continue,
            NextAction::Stop => return,
        };
        // The model is always found, because only answers of served models are queued.
        let Some(model) = models.iter().find(|model| model.id == batch.model) else {
            continue;
        };
        let measured = measure_batch(model, &mut batch);
        let on_progress = |percent: u8| proofs.set_progress(&batch, percent);
        let outcome = measured
            .and_then(|()| prover.prove(model, &batch, &on_progress))
            .and_then(|proof| verify_batch_proof(model, &batch, proof));
        let files_guard = proofs
            .files_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let error = match outcome.and_then(|proof| proofs.store_proof(&proof)) {
            Ok(event) => {
                proofs
                    .inner()
                    .pause
                    .take_if(|pause| pause.until <= Instant::now());
                proofs.finish_batch(batch, &event);
                continue;
            }
            Err(error) => error,
        };
        drop(files_guard);
        // The failure may be transient. Start the backoff before the answers are queued again.
        proofs.start_backoff();
        match error {
            ProveError::Away(reason) => {
                tracing::warn!(
                    reason,
                    "no prover is available; queued answers will be retried"
                );
                proofs.requeue(batch.members.into_iter().map(|(answer, _)| answer));
            }
            ProveError::Failed(reason) => {
                tracing::warn!(reason, answers = batch.members.len(), "a proof failed");
                if batch
                    .members
                    .iter()
                    .any(|(answer, _)| answer.failed_attempts + 1 >= MAX_TRIES)
                {
                    proofs.finish_batch(batch, &Event::Failed { reason });
                } else {
                    proofs.requeue(
                        batch
                            .members
                            .into_iter()
                            .map(|(answer, _)| answer.after_failure()),
                    );
                }
            }
        }
    }
}

/// Computes the masks, gaps or log-probabilities that the proof states.
fn measure_batch(model: &Model, batch: &mut Batch) -> Result<(), ProveError> {
    if let Some(constraint) = &batch.decoding.constraint {
        batch.measured = scoring::masks_for_proof(model, constraint, &batch.to_measure())?;
        // Each answer fits by itself, and is proved alone after a failure.
        if lists::encode(&batch.lists()).len() > MAX_MASK_VALUES {
            return Err(ProveError::Failed(
                "the masks need several proofs".to_owned(),
            ));
        }
        return Ok(());
    }
    for measured in scoring::for_proof(model, &batch.to_measure())? {
        let least = measured.score.least_tolerance();
        let is_usual = least.is_some_and(|least| least.nats() <= MAX_USUAL_TOLERANCE);
        if batch.decoding.upstream.is_some() && !batch.decoding.scores_prompt && !is_usual {
            tracing::warn!(
                largest_gap = measured.score.largest_gap(),
                "an answer fails at tolerance {MAX_USUAL_TOLERANCE}: check the upstream's weights \
                 with `obelysk model calibrate`"
            );
        }
        batch.measured.push(measured);
    }
    Ok(())
}

/// Verifies a proof from an untrusted prover, and checks that it covers exactly this batch.
fn verify_batch_proof(model: &Model, batch: &Batch, proof: Vec<u8>) -> Result<Vec<u8>, ProveError> {
    let verdict = verify(
        &model.about.registered,
        &proof,
        &VerifyOptions::any_statement().any_masks(batch.decoding.constraint.is_some()),
    )
    .map_err(|error| ProveError::Failed(error.to_string()))?;
    let accepted = verdict.accepted();
    let is_plain = |score: &CompletionScore| {
        score.is_exact() && score.truncation().is_none() && score.logprob().is_none()
    };
    let has_expected_scores = if batch.measured.is_empty() {
        verdict.scores().iter().all(is_plain)
    } else {
        let expected = batch.measured.iter().map(|measured| &measured.score);
        verdict.scores().iter().eq(expected)
    };
    if (&accepted.ids, &accepted.sequences) == (&batch.ids, &batch.sequences) && has_expected_scores
    {
        Ok(proof)
    } else {
        Err(ProveError::Failed(
            "the proof is of another input".to_owned(),
        ))
    }
}

impl Inner {
    /// Like [`batch::take_batch`], but returns no batch during a backoff, and skips answers
    /// identical to one that is being proved.
    fn next_batch(&mut self, batching: &Batching) -> Result<Batch, Option<Duration>> {
        if let Some(remaining) = self
            .pause
            .and_then(|pause| pause.until.checked_duration_since(Instant::now()))
        {
            return Err(Some(remaining));
        }
        let in_flight: BTreeSet<Digest> = self
            .proving
            .values()
            .map(|progress| progress.statement_hash)
            .collect();
        let duplicates: Vec<QueuedAnswer> = self
            .waiting
            .extract_if(.., |answer| in_flight.contains(&answer.digest()))
            .collect();
        let batch = batch::take_batch(&mut self.waiting, batching);
        self.waiting.splice(..0, duplicates);
        batch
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
            let Inner {
                waiting,
                proof_cache: cached_proofs,
                ..
            } = &mut *inner;
            let cached: Vec<QueuedAnswer> = waiting
                .extract_if(.., |answer| cached_proofs.contains_key(&answer.digest()))
                .collect();
            if !cached.is_empty() {
                let proofs: Vec<_> = cached
                    .into_iter()
                    .filter_map(|answer| {
                        Some((inner.proof_cache.get(&answer.digest())?.clone(), answer))
                    })
                    .collect();
                drop(inner);
                for (
                    StoredProof {
                        digest,
                        bytes,
                        sequence,
                        encrypted_hash,
                        ..
                    },
                    answer,
                ) in proofs
                {
                    self.record_outcome(
                        &[(answer, sequence)],
                        &Event::Proved {
                            file: digest,
                            bytes,
                            encrypted_hash,
                        },
                    );
                }
                self.notify();
                inner = self.inner();
                continue;
            }
            let wait = match inner.next_batch(&self.batching) {
                Ok(batch) => {
                    for (answer, _) in &batch.members {
                        inner.set_state(answer.id, State::Proving);
                        inner.proving.insert(
                            answer.id,
                            Progress {
                                started_at: Instant::now(),
                                percent: 0,
                                statement_hash: answer.digest(),
                            },
                        );
                    }
                    drop(inner);
                    self.notify();
                    return NextAction::Prove(Box::new(batch));
                }
                Err(wait) => wait.unwrap_or(SWEEP_INTERVAL).min(SWEEP_INTERVAL),
            };
            let (relocked, timeout) = self
                .wake
                .wait_timeout(inner, wait)
                .unwrap_or_else(PoisonError::into_inner);
            if timeout.timed_out() && wait == SWEEP_INTERVAL {
                return NextAction::Idle;
            }
            inner = relocked;
        }
    }

    /// Starts a backoff, twice as long as the previous one. Failures during a backoff do not extend
    /// it.
    pub(super) fn start_backoff(&self) {
        let mut inner = self.inner();
        let now = Instant::now();
        if inner.pause.is_none_or(|pause| pause.until <= now) {
            let mut backoff = inner.pause.map_or(BACKOFF, |pause| pause.backoff);
            let until = now + backoff.next_delay();
            inner.pause = Some(Pause { until, backoff });
        }
    }

    /// Records the progress of a batch's proof.
    pub(super) fn set_progress(&self, batch: &Batch, percent: u8) {
        let mut inner = self.inner();
        for (answer, _) in &batch.members {
            inner
                .proving
                .get_mut(&answer.id)
                .into_iter()
                .for_each(|progress| progress.percent = percent.min(99));
        }
    }

    /// Puts answers back in the queue after a failed attempt.
    pub(super) fn requeue(&self, members: impl Iterator<Item = QueuedAnswer>) {
        let mut inner = self.inner();
        for answer in members {
            inner.set_state(answer.id, State::Queued);
            inner.waiting.push(answer);
        }
        drop(inner);
        self.notify();
    }

    /// Writes a proof's file.
    fn store_proof(&self, proof: &[u8]) -> Result<Event, ProveError> {
        // A full disk must not count as a failed attempt for the answers.
        let retry_later = |error: &dyn std::fmt::Display| ProveError::Away(error.to_string());
        let hash = *blake3::hash(proof).as_bytes();
        let mut file = hash;
        let mut encrypted_proof = None;
        let mut encrypted_hash = None;
        if let Some(key) = &self.data_key {
            file = key.file_digest(&hash);
            encrypted_proof = Some(
                key.seal(&file_name(&file), proof)
                    .map_err(|error| retry_later(&error))?,
            );
            encrypted_hash = Some(
                key.seal_line(HASH_CONTEXT, &hex::encode(hash))
                    .map_err(|error| retry_later(&error))?,
            );
        }
        write_private(
            &self.path(&file),
            encrypted_proof.as_deref().unwrap_or(proof),
        )
        .map_err(|error| retry_later(&error))?;
        Ok(Event::Proved {
            file,
            bytes: proof.len() as u64,
            encrypted_hash,
        })
    }

    /// Records the outcome of a batch, in memory and on disk, and notifies waiters.
    pub(super) fn finish_batch(&self, batch: Batch, event: &Event) {
        self.record_outcome(&batch.members, event);
        self.notify();
    }

    /// Records an outcome. The state lock is released during the disk write, so that other threads
    /// are not blocked.
    fn record_outcome(&self, members: &[(QueuedAnswer, u32)], event: &Event) {
        let inner = self.inner();
        let entry = |(answer, index): &(QueuedAnswer, u32)| {
            Some((
                (answer.id, answer.digest()),
                (inner.records.get(&answer.id)?.entry?.number, *index),
            ))
        };
        let (answers, entries): (Vec<(ProofId, Digest)>, Vec<_>) =
            members.iter().filter_map(entry).unzip();
        drop(inner);
        event.trace(answers.iter().map(|(id, _)| id));
        let outcome = Outcome::new(entries, event.clone());
        // If the write fails, the next process proves these answers again.
        let _ = self
            .outcomes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .append(&outcome);
        let mut inner = self.inner();
        for ((id, statement_hash), (_, state)) in answers.into_iter().zip(outcome.states()) {
            if let State::Proved(proved) = &state {
                inner.proof_cache.insert(statement_hash, proved.clone());
            }
            inner.set_state(id, state);
        }
        while inner.proof_cache.len() > MAX_CACHED_PROOFS {
            inner.proof_cache.pop_first();
        }
    }

    /// Deletes proofs that are older than the retention period.
    fn delete_expired(&self, retention: Duration) {
        let _files_guard = self
            .files_lock
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        let now = unix_now();
        let is_expired =
            |proved: &StoredProof| now.saturating_sub(proved.unix_s) > retention.as_secs();
        let mut inner = self.inner();
        let mut files = BTreeSet::new();
        let mut entries = Vec::new();
        for record in inner.records.values_mut() {
            if let (State::Proved(proved), Some(entry)) = (&record.state, record.entry)
                && is_expired(proved)
            {
                files.insert(proved.digest);
                entries.push((entry.number, proved.sequence));
                record.state = State::Expired;
            }
        }
        // Identical answers share a proof file, so keep the files that a newer answer still uses.
        let proof_digest = |record: &Record| {
            if let State::Proved(proved) = &record.state {
                Some(proved.digest)
            } else {
                None
            }
        };
        let in_use: BTreeSet<Digest> = inner.records.values().filter_map(proof_digest).collect();
        files.retain(|digest| !in_use.contains(digest));
        inner.proof_cache.retain(|_, proved| !is_expired(proved));
        drop(inner);
        if entries.is_empty() {
            return;
        }
        let outcome = Outcome::new(entries, Event::Expired);
        if self
            .outcomes
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .append(&outcome)
            .is_ok()
        {
            files
                .iter()
                .for_each(|file| drop(std::fs::remove_file(self.path(file))));
        }
        self.notify();
    }
}
