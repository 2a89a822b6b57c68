//! Runs the thread with which a server follows the journal and the API keys, and becomes the prover when
//! there is none.
//!
//! The prover rewrites one object every second. Only liveness depends on that and on clocks: a prover that
//! was paused finds its successor in the journal before it can record anything.

use super::journal::ProcessId;
use super::replica::{Listener, Replica};
use super::store::{KEYS_OBJECT, Store, from_json, to_json};
use super::{Responses, SharedError};
use crate::keys::KeyFile;
use crate::proofs::{Proofs, ProverStatus};
use obelysk_net::identity::write_private;
use serde::{Deserialize, Serialize};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Interval between reads of the journal. A request about a proof reads it at once.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Interval between heartbeats, and between reads of the API keys.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A prover without a new heartbeat for this long is replaced.
const PROVER_TIMEOUT: Duration = Duration::from_secs(10);
pub(super) const HEARTBEAT_OBJECT: &str = "prover";

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Heartbeat {
    pub(super) process: ProcessId,
    pub(super) count: u64,
    pub(super) status: ProverStatus,
}

impl Store {
    pub(super) fn put_heartbeat(&self, heartbeat: &Heartbeat) -> Result<(), SharedError> {
        self.put(HEARTBEAT_OBJECT, &to_json(heartbeat)?)
    }

    fn heartbeat(&self) -> Result<Option<Heartbeat>, SharedError> {
        let bytes = self.get(HEARTBEAT_OBJECT)?;
        bytes.as_deref().map(from_json).transpose()
    }

    /// Replaces the key file of a folder, if the shared keys differ.
    pub(super) fn copy_keys_to(&self, folder: &Path) -> Result<(), SharedError> {
        let (bytes, _) = self.get_versioned(KEYS_OBJECT)?;
        let file = KeyFile::in_folder(folder);
        if std::fs::read(file.path()).ok().as_ref() != Some(&bytes) {
            write_private(file.path(), &bytes)?;
        }
        Ok(())
    }
}

/// The thread's handle. The thread ends when it is dropped.
pub(crate) struct Follower {
    replica: Arc<Replica>,
    _stop: Sender<()>,
}

impl Follower {
    /// Follows from now on. The first round is made at once, so that the server knows its role.
    pub(crate) fn start(
        replica: Arc<Replica>,
        proofs: Arc<Proofs>,
        responses: &Arc<Responses>,
        max_unproved: usize,
    ) -> Result<Self, SharedError> {
        proofs.share(replica.clone());
        let _ = replica.listener.set(Listener {
            proofs: Arc::downgrade(&proofs),
            responses: Arc::downgrade(responses),
        });
        let mut rounds = Rounds {
            replica: replica.clone(),
            proofs,
            max_unproved,
            heartbeat_at: None,
            heartbeats: 0,
            last_seen: None,
            may_replace_for_models: true,
        };
        rounds.run()?;
        let (stop, stopped) = channel();
        std::thread::spawn(move || {
            let mut is_failing = false;
            while stopped.recv_timeout(POLL_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                let outcome = rounds.run();
                match (&outcome, is_failing) {
                    (Err(error), false) => {
                        tracing::error!(%error, "cannot follow the shared state")
                    }
                    (Ok(()), true) => tracing::info!("following the shared state again"),
                    _ => {}
                }
                is_failing = outcome.is_err();
                // The prover cannot write while the bucket is down either.
                rounds.last_seen.take_if(|_| is_failing);
            }
        });
        Ok(Self {
            replica,
            _stop: stop,
        })
    }

    /// Lets another server prove at once. The proofs must be stopped.
    pub(crate) async fn resign(&self) {
        let replica = self.replica.clone();
        let (sender, done) = tokio::sync::oneshot::channel();
        // At shutdown the process would wait for the runtime's blocking threads.
        std::thread::spawn(move || {
            sender.send(replica.replace_prover(Some(replica.process), None))
        });
        let _ = tokio::time::timeout(PROVER_TIMEOUT, done).await;
    }
}

/// The state of the thread.
struct Rounds {
    replica: Arc<Replica>,
    proofs: Arc<Proofs>,
    max_unproved: usize,
    heartbeat_at: Option<Instant>,
    heartbeats: u64,
    /// The prover and the count of its latest heartbeat, with the time when this server first saw them.
    last_seen: Option<((ProcessId, Option<u64>), Instant)>,
    /// A server replaces a prover that lacks one of its models. If it lacks one of the prover's too, it does so only
    /// when it starts, so that two cannot alternate.
    may_replace_for_models: bool,
}

impl Rounds {
    fn run(&mut self) -> Result<(), SharedError> {
        self.replica.catch_up()?;
        let is_heartbeat_due =
            (self.heartbeat_at).is_none_or(|at| at.elapsed() >= HEARTBEAT_INTERVAL);
        if is_heartbeat_due {
            self.heartbeat_at = Some(Instant::now());
        }
        if !self.proofs.is_prover() {
            self.consider_taking_over(is_heartbeat_due)?;
        }
        let (replica, proofs) = (&self.replica, &self.proofs);
        if proofs.is_prover() {
            if is_heartbeat_due {
                self.heartbeats += 1;
                replica.store.put_heartbeat(&Heartbeat {
                    process: replica.process,
                    count: self.heartbeats,
                    status: proofs.prover_status(),
                })?;
            }
            let ended = proofs.serve_requests(replica, self.max_unproved);
            if !ended.is_empty() {
                replica.commit_as_prover(|| Some(proofs.record_events(&ended)))?;
            }
        }
        let news = proofs.take_news();
        if !news.is_empty() {
            replica.commit_events(&news)?;
        }
        if is_heartbeat_due {
            replica.store.copy_keys_to(&replica.folder)?;
            replica.files.sign_if_due();
            replica.save_position()?;
        }
        Ok(())
    }

    fn consider_taking_over(&mut self, reads_heartbeat: bool) -> Result<(), SharedError> {
        let replica = self.replica.clone();
        let prover = replica.tip().prover;
        let is_own = |process| process == replica.process || Some(process) == replica.predecessor;
        let is_vacant = match prover.filter(|process| !is_own(*process)) {
            Some(other) => reads_heartbeat && self.should_replace(other)?,
            None => true,
        };
        if !is_vacant || !self.proofs.can_take_over() {
            return Ok(());
        }
        if prover != Some(replica.process) {
            replica.replace_prover(prover, Some(replica.process))?;
        }
        let head = replica.head();
        if head.tip.prover == Some(replica.process) {
            self.proofs.take_over()?;
            self.may_replace_for_models = false;
            tracing::info!("this server proves");
        }
        Ok(())
    }

    /// Reads the prover's heartbeat, and returns whether this server should take its place.
    fn should_replace(&mut self, prover: ProcessId) -> Result<bool, SharedError> {
        let heartbeat = (self.replica.store.heartbeat()?).filter(|it| it.process == prover);
        let seen = (prover, heartbeat.as_ref().map(|it| it.count));
        self.last_seen.take_if(|(last, _)| *last != seen);
        let (_, since) = self.last_seen.get_or_insert((seen, Instant::now()));
        let is_silent = since.elapsed() > PROVER_TIMEOUT;
        let Some(heartbeat) = heartbeat.filter(|it| it.status != ProverStatus::default()) else {
            return Ok(is_silent);
        };
        let may_replace = std::mem::take(&mut self.may_replace_for_models)
            || self.proofs.has_models_of(&heartbeat.status);
        let lacks_models = self.proofs.set_prover_status(heartbeat.status);
        Ok(is_silent || may_replace && lacks_models)
    }
}
