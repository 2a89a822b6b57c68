//! Serves one connection to the coordinator, from the welcome until the goodbye or the loss of the
//! connection.
//!
//! Each work item arrives as a lease: a time-limited assignment that progress reports renew,
//! identified by a unique number, its epoch. The session fetches the item's inputs, passes it to
//! the device thread, and uploads the result.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use obelysk_wire::{
    Assign, Done, Drain, Failed, GiveBack, Goodbye, Loading, Message, PERMILLE, Progress, Refused,
};
use quinn::{Connection, RecvStream, SendStream};
use tokio::sync::{Notify, mpsc};

use super::device::{DeviceEvent, Task};
use super::handshake::{OpenSession, open};
use super::inputs::gather_inputs;
use super::services::supply::report_out_of_memory;
use super::{
    Delivery, ExitReason, ItemFailure, NodeState, Outcome, RunningItem, Shutdown, StopSignal,
    truncate_text,
};
use obelysk_net::address::CoordinatorAddress;
use obelysk_net::engine::EngineError;
use obelysk_net::error::{NodeError, TransportError};
use obelysk_net::identity::{Credential, Identity, renew, unix_now};
use obelysk_net::transport::{CLOSE_DONE, MemorySource, offer, read_message, write_message};

/// Capacity of the queue of unhandled messages; more than a single lease can produce.
const MAX_INBOX: usize = 64;
/// Timeout for the reply to a goodbye, and the minimum wait for a certificate renewal.
const REPLY_TIMEOUT: Duration = Duration::from_secs(10);
/// Minimum pause after a failed certificate renewal. A failure means that the coordinator is busy
/// or unreachable, not merely slow.
const MIN_RENEWAL_RETRY_DELAY: Duration = Duration::from_secs(1);

/// Pause before retrying the upload of a result that the coordinator cannot store yet.
const UPLOAD_RETRY_DELAY: Duration = Duration::from_secs(1);
/// Interval between checks for new models to download.
const MODEL_POLL_INTERVAL: Duration = Duration::from_secs(60);

/// Interval at which an idle node looks whether generation has found its GPU lost.
const GPU_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The way in which a session ended.
pub(super) enum SessionEnd {
    Exit(ExitReason),
    Fatal(NodeError),
    Lost {
        error: TransportError,
        /// Whether the handshake had succeeded before the connection was lost.
        welcomed: bool,
    },
    /// The node has models that its hello did not list, or has lost its GPU, and must reconnect to
    /// say so.
    Reconnect,
}

impl SessionEnd {
    fn lost(error: TransportError, welcomed: bool) -> Self {
        if error.is_permanent() {
            Self::Fatal(error.into())
        } else {
            Self::Lost { error, welcomed }
        }
    }
}

/// An event from one of the session's background tasks.
enum SessionEvent {
    /// An assignment's inputs and weights were fetched, or could not be.
    Prepared {
        epoch: u64,
        task: Result<Task, TransportError>,
    },
    Loading(Loading),
    Uploaded {
        epoch: u64,
        result: Result<(), TransportError>,
    },
    /// A certificate renewal has ended.
    Renewed(Box<Result<Credential, NodeError>>),
    ModelsAdded,
    /// The coordinator knows that this lease ran out of memory, so its failure can follow.
    OutOfMemoryReported(u64),
}

/// The state that lasts for one connection.
struct Session<'a> {
    node: &'a mut NodeState,
    connection: Connection,
    control: SendStream,
    events: mpsc::Sender<SessionEvent>,
    /// Leases from an earlier connection that the coordinator has not yet resumed or cancelled.
    unconfirmed_leases: BTreeSet<u64>,
    /// Assignments whose inputs and weights are being fetched. They are lost with the connection,
    /// and then leased again.
    preparing: BTreeMap<u64, PendingItem>,
    /// Whether there are models that the hello did not list.
    has_new_models: bool,
    /// Leases whose results the coordinator could not accept on the first attempt.
    deferred_uploads: BTreeSet<u64>,
}

/// An assignment that is not on the device yet.
#[derive(Default)]
struct PendingItem {
    /// The segment's last reported loading progress in permille; 0 if nothing had to be fetched.
    loaded_permille: u32,
    /// Set when the assignment is cancelled or returned.
    is_cancelled: Arc<AtomicBool>,
}

/// Connects once, and serves the session until it ends.
pub(super) async fn serve(
    node: &mut NodeState,
    address: &CoordinatorAddress,
    stop: &mut StopSignal<'_>,
) -> SessionEnd {
    let is_shutting_down = node.shutdown.is_some();
    let dial = open(node, address);
    let opened = if is_shutting_down {
        dial.await
    } else {
        tokio::select! {
            opened = dial => opened,
            leave = &mut *stop => {
                node.shutdown = Some(Shutdown::new(leave));
                return SessionEnd::Lost { error: TransportError::Lost("stopped while dialling".to_owned()), welcomed: false };
            }
        }
    };
    // The endpoint lives as long as the session: dropping it earlier would end the connection's
    // driver.
    let OpenSession {
        endpoint,
        connection,
        control,
        incoming,
        welcome,
    } = match opened {
        Ok(opened) => opened,
        Err(NodeError::Transport(error)) => {
            return SessionEnd::lost(node.detect_clock_skew(error), false);
        }
        Err(error) => return SessionEnd::Fatal(error),
    };
    tracing::info!(node = welcome.node, coordinator = %address, "joined");
    node.last_busy += node.disconnected_at.elapsed();
    node.device.set_lease(welcome.lease_ms);
    let (events, mut session_events) = mpsc::channel(MAX_INBOX);
    let traffic_guard = node.metrics.traffic.count(&connection);
    let metrics = node.metrics.clone();
    metrics.record_connected();
    let unconfirmed_leases = BTreeSet::new();
    let preparing = BTreeMap::new();
    let deferred_uploads = BTreeSet::new();
    let mut session = Session {
        node,
        connection: connection.clone(),
        control,
        events,
        unconfirmed_leases,
        preparing,
        has_new_models: false,
        deferred_uploads,
    };
    let end = session
        .run(incoming, &mut session_events, stop)
        .await
        .unwrap_or_else(|e| SessionEnd::lost(e, true));
    metrics.record_disconnected();
    session.node.disconnected_at = Instant::now();
    connection.close(CLOSE_DONE, b"session over");
    // Waits briefly for the close to reach the peer, which would otherwise wait for its idle
    // timeout.
    let _ = tokio::time::timeout(Duration::from_secs(1), endpoint.wait_idle()).await;
    drop(traffic_guard);
    end
}

impl Session<'_> {
    async fn run(
        &mut self,
        incoming: RecvStream,
        session_events: &mut mpsc::Receiver<SessionEvent>,
        stop: &mut StopSignal<'_>,
    ) -> Result<SessionEnd, TransportError> {
        let mut messages = spawn_reader(incoming);
        // Describe the held leases before delivering any result. The coordinator replies whether
        // each is still needed.
        for epoch in self.node.held_epochs() {
            if let Some(holding) = self.node.lease_descriptions.get(&epoch).cloned() {
                self.unconfirmed_leases.insert(epoch);
                write_message(&mut self.control, &Message::Holding(holding)).await?;
            } else {
                self.deliver(epoch).await?;
            }
        }
        if self.node.shutdown.is_some() {
            self.send_drain().await?;
        }
        let stage_drain = crate::stages::StageDrain::default();
        let _services = super::services::start(
            self.node,
            &self.connection,
            self.spawn_model_sync(),
            stage_drain.clone(),
        );
        let renewal = tokio::time::sleep(self.until_renewal());
        tokio::pin!(renewal);
        loop {
            // A node that continues on its CPU must no longer get the share of a GPU.
            let engine = &self.node.engine;
            let has_left_gpu = self.node.reported_gpu.is_some()
                && engine.gpu_report() != self.node.reported_gpu
                && engine.lost().is_none();
            let is_outdated = self.has_new_models || has_left_gpu;
            if is_outdated && self.preparing.is_empty() && self.node.shutdown.is_none() {
                return Ok(SessionEnd::Reconnect);
            }
            if let Some(reason) = self
                .node
                .engine
                .lost()
                .filter(|_| self.node.shutdown.is_none())
            {
                self.node.shutdown = Some(Shutdown {
                    reason: ExitReason::Lost(reason),
                    deadline: None,
                });
                self.send_drain().await?;
            }
            let is_stage_draining = self.node.shutdown.is_some() && stage_drain.request();
            if self.node.shutdown.is_some() && self.is_idle() && !is_stage_draining {
                return self.leave(&mut messages).await;
            }
            if !self.is_idle() {
                self.node.last_busy = Instant::now();
                self.node.activity.touch();
            }
            let deadline = self.next_deadline().map(tokio::time::Instant::from_std);
            tokio::select! {
                message = messages.recv() => match message {
                    Some(Ok(Some(message))) => {
                        match &message {
                            Message::Resume(resume) => self.on_lease_decision(resume.epoch, true).await?,
                            Message::Cancel(cancel) => self.on_lease_decision(cancel.epoch, false).await?,
                            _ => {}
                        }
                        let is_drain = matches!(message, Message::Drain(_));
                        if let Some(end) = self.handle_message(message)? {
                            return Ok(end);
                        }
                        if is_drain {
                            self.send_drain().await?;
                        }
                    }
                    Some(Err(error)) => return Err(error),
                    Some(Ok(None)) | None => return Err(TransportError::Truncated("without a goodbye")),
                },
                Some(report) = session_events.recv() => match report {
                    SessionEvent::Renewed(result) => {
                        let pause = self.on_renewed(*result)?;
                        renewal.as_mut().reset(tokio::time::Instant::now() + pause);
                    }
                    SessionEvent::ModelsAdded => self.has_new_models = true,
                    SessionEvent::OutOfMemoryReported(epoch) => self.deliver(epoch).await?,
                    SessionEvent::Loading(loading) => self.report_loading(loading).await?,
                    SessionEvent::Prepared { epoch, task } => self.on_prepared(epoch, task).await?,
                    SessionEvent::Uploaded { epoch, result } => self.on_uploaded(epoch, result).await?,
                },
                Some(event) = self.node.device.events.recv() => self.on_device_event(event).await?,
                () = stage_drain.finished(), if is_stage_draining => {}
                () = tokio::time::sleep(GPU_POLL_INTERVAL), if self.node.engine.gpu_report().is_some() => {}
                () = &mut renewal => {
                    self.start_renewal();
                    // This is a fallback until the renewal's result arrives and sets the timer.
                    renewal.as_mut().reset(tokio::time::Instant::now() + self.until_expiry().max(REPLY_TIMEOUT));
                }
                leave = &mut *stop, if self.node.shutdown.is_none() => {
                    self.node.shutdown = Some(Shutdown::new(leave));
                    self.send_drain().await?;
                    self.give_back(false).await?;
                }
                () = tokio::time::sleep_until(deadline.unwrap_or_else(tokio::time::Instant::now)), if deadline.is_some() => {
                    if self.on_deadline().await? {
                        return self.leave(&mut messages).await;
                    }
                }
            }
        }
    }

    /// Handles the expiry of the preemption or idle deadline. Returns `true` if the node must leave
    /// now, having returned all its work.
    async fn on_deadline(&mut self) -> Result<bool, TransportError> {
        if self.node.shutdown.is_some() {
            self.give_back(true).await?;
            return Ok(true);
        }
        // A service had work since the timer was set.
        if self
            .next_deadline()
            .is_some_and(|deadline| deadline > Instant::now())
        {
            return Ok(false);
        }
        self.node.shutdown = Some(Shutdown {
            reason: ExitReason::Idle,
            deadline: None,
        });
        self.send_drain().await?;
        Ok(false)
    }

    fn is_idle(&self) -> bool {
        self.node.is_idle() && self.preparing.is_empty()
    }

    /// Returns the next deadline, if any: the machine's preemption, or the end of the idle timeout.
    fn next_deadline(&self) -> Option<Instant> {
        match &self.node.shutdown {
            Some(shutdown) => shutdown.deadline,
            None => {
                let idle_timeout = Duration::from_secs(self.node.config.exit_when_idle_s);
                (!idle_timeout.is_zero() && self.is_idle())
                    .then(|| self.node.last_busy.max(self.node.activity.latest()) + idle_timeout)
            }
        }
    }

    /// Returns to the coordinator the work that cannot finish before the preemption deadline, or
    /// all work if `all_work` is set. Does nothing if there is no deadline.
    async fn give_back(&mut self, all_work: bool) -> Result<(), TransportError> {
        let Some(deadline) = self
            .node
            .shutdown
            .as_ref()
            .and_then(|shutdown| shutdown.deadline)
        else {
            return Ok(());
        };
        let now = Instant::now();
        let time_left = deadline.saturating_duration_since(now);
        let is_late = |item: &RunningItem| all_work || !item.finishes_within(now, time_left);
        let running = self
            .node
            .running
            .iter()
            .filter(|(_, item)| is_late(item))
            .map(|(epoch, _)| *epoch);
        let preparing = std::mem::take(&mut self.preparing);
        preparing
            .values()
            .for_each(|preparing| preparing.is_cancelled.store(true, Ordering::Relaxed));
        let returned_epochs: Vec<u64> = running.chain(preparing.into_keys()).collect();
        for epoch in returned_epochs {
            self.node.running.remove(&epoch);
            self.unconfirmed_leases.remove(&epoch);
            let reason = "this machine is about to be taken away".to_owned();
            write_message(
                &mut self.control,
                &Message::GiveBack(GiveBack { epoch, reason }),
            )
            .await?;
        }
        Ok(())
    }

    /// Handles a control message. Returns the end of the session if the coordinator said goodbye.
    fn handle_message(&mut self, message: Message) -> Result<Option<SessionEnd>, TransportError> {
        match message {
            Message::Assign(assignment) => self.prepare_assignment(assignment),
            Message::ResultAck(ack) => {
                self.node.unacked.remove(&ack.epoch);
            }
            Message::Resume(resume) => tracing::debug!(epoch = resume.epoch, "still wanted"),
            // The cancellation is reported once the item has stopped, so that the coordinator
            // accounts for it.
            Message::Cancel(cancel) => {
                tracing::debug!(epoch = cancel.epoch, "result no longer wanted");
                if let Some(preparing) = self.preparing.get(&cancel.epoch) {
                    preparing.is_cancelled.store(true, Ordering::Relaxed);
                } else if self.node.running.contains_key(&cancel.epoch) {
                    self.node.device.cancel(cancel.epoch);
                }
            }
            Message::Drain(drain) => {
                tracing::info!(reason = drain.reason, "asked to leave");
                self.node.shutdown.get_or_insert(Shutdown {
                    reason: ExitReason::Drained,
                    deadline: None,
                });
            }
            Message::Coordinators(coordinators) => self.node.update_coordinators(&coordinators.all),
            Message::Refused(Refused { retry, reason }) => {
                return Err(TransportError::Refused { reason, retry });
            }
            Message::Goodbye(bye) => {
                return Ok(Some(SessionEnd::Exit(ExitReason::Dismissed(bye.reason))));
            }
            other => {
                return Err(TransportError::Unexpected {
                    expected: "an assignment or an answer",
                    got: other.id(),
                });
            }
        }
        Ok(None)
    }

    /// Handles the coordinator's decision on whether a lease's result is still needed.
    async fn on_lease_decision(
        &mut self,
        epoch: u64,
        is_wanted: bool,
    ) -> Result<(), TransportError> {
        let was_unconfirmed = self.unconfirmed_leases.remove(&epoch);
        if !is_wanted && !self.node.drop_result(epoch) {
            return Ok(());
        }
        if was_unconfirmed || !is_wanted {
            self.deliver(epoch).await
        } else {
            Ok(())
        }
    }

    /// Fetches an assignment's blobs and segment in a background task, so that the session keeps
    /// renewing leases.
    fn prepare_assignment(&mut self, assignment: Assign) {
        let preparing = PendingItem::default();
        let is_cancelled = preparing.is_cancelled.clone();
        self.preparing.insert(assignment.epoch, preparing);
        self.node.record_assignment(&assignment);
        let model_cache = self.node.model_cache.clone();
        let connection = self.connection.clone();
        let cache = self.node.blob_cache.clone();
        let partial_downloads = self.node.partial_downloads.clone();
        let max_blob_bytes = self.node.config.max_blob_bytes;
        let events = self.events.clone();
        tokio::spawn(async move {
            let epoch = assignment.epoch;
            let on_progress = |permille: u32| {
                // If the queue is full, only this value is lost, and a later, higher one supersedes
                // it.
                let _ = events.try_send(SessionEvent::Loading(Loading { epoch, permille }));
                !is_cancelled.load(Ordering::Relaxed)
            };
            let gathered = async {
                let task = gather_inputs(
                    &connection,
                    &cache,
                    &partial_downloads,
                    max_blob_bytes,
                    assignment,
                )
                .await?;
                let pinned = match &model_cache {
                    Some(model_cache) => {
                        let segments = model_cache.weights_for(&task.request);
                        model_cache
                            .acquire_range(&connection, task.request.model, segments, &on_progress)
                            .await?
                    }
                    None => Vec::new(),
                };
                Ok(Task {
                    pinned_segments: pinned,
                    ..task
                })
            };
            let task = gathered.await;
            let _ = events.send(SessionEvent::Prepared { epoch, task }).await;
        });
    }

    /// Reports a segment's loading progress to the coordinator, if it has increased.
    async fn report_loading(&mut self, loading: Loading) -> Result<(), TransportError> {
        let Some(preparing) = self
            .preparing
            .get_mut(&loading.epoch)
            .filter(|item| loading.permille > item.loaded_permille)
        else {
            return Ok(());
        };
        preparing.loaded_permille = loading.permille;
        write_message(&mut self.control, &Message::Loading(loading)).await
    }

    /// Submits a prepared assignment to the device, or reports why it could not be prepared.
    async fn on_prepared(
        &mut self,
        epoch: u64,
        task: Result<Task, TransportError>,
    ) -> Result<(), TransportError> {
        // The assignment may have been returned in the meantime.
        let Some(PendingItem {
            loaded_permille,
            is_cancelled,
        }) = self.preparing.remove(&epoch)
        else {
            return Ok(());
        };
        let task = if is_cancelled.load(Ordering::Relaxed) {
            Err(TransportError::Unwanted)
        } else {
            task
        };
        let failure = match task {
            Ok(task) => {
                if loaded_permille > 0 {
                    // Report that loading is complete, so that the time from now on counts as work.
                    let complete = Loading {
                        epoch,
                        permille: PERMILLE,
                    };
                    write_message(&mut self.control, &Message::Loading(complete)).await?;
                }
                if self.node.device.submit(task) {
                    self.node.running.insert(
                        epoch,
                        RunningItem {
                            started: Instant::now(),
                            permille: 0,
                        },
                    );
                    return Ok(());
                }
                "the device already has work".to_owned()
            }
            // These errors fail only this work item. Any other is a connection error, after which
            // the work is leased again.
            Err(
                error @ (TransportError::Refused { .. }
                | TransportError::BlobTooLarge { .. }
                | TransportError::BlobDamaged
                | TransportError::Model { .. }
                | TransportError::Unwanted
                | TransportError::Disk { .. }),
            ) => error.to_string(),
            Err(error) => return Err(error),
        };
        self.node.record_outcome(Outcome {
            epoch,
            result: Err(ItemFailure {
                disagrees: false,
                reason: truncate_text(&failure),
            }),
        });
        self.deliver(epoch).await
    }

    /// Starts a background task that checks for new models on the coordinator: immediately,
    /// periodically, and whenever the returned handle is notified.
    fn spawn_model_sync(&self) -> Arc<Notify> {
        let Some(model_cache) = self.node.model_cache.clone() else {
            return Arc::default();
        };
        let changed = Arc::new(Notify::new());
        let notifier = changed.clone();
        let connection = self.connection.clone();
        let events = self.events.clone();
        let engine = self.node.engine.clone();
        tokio::spawn(async move {
            while connection.close_reason().is_none() {
                match model_cache.sync_models(&connection, &engine.models()).await {
                    Ok(0) => {}
                    Ok(_) => {
                        let _ = events.send(SessionEvent::ModelsAdded).await;
                        return;
                    }
                    Err(error) => {
                        tracing::warn!(%error, "a model download failed; the partial download is kept")
                    }
                }
                let _ = tokio::time::timeout(MODEL_POLL_INTERVAL, changed.notified()).await;
            }
        });
        notifier
    }

    /// Returns the time until the certificate expires.
    fn until_expiry(&self) -> Duration {
        match &self.node.identity {
            Identity::Member(credential) => {
                Duration::from_secs(credential.expires_unix_s.saturating_sub(unix_now()))
            }
            Identity::New { .. } => Duration::ZERO,
        }
    }

    /// Returns the time until the certificate should be renewed: at half of its lifetime, minus a
    /// per-node jitter, so that nodes that joined together do not all renew at once.
    fn until_renewal(&self) -> Duration {
        let Identity::Member(credential) = &self.node.identity else {
            return Duration::ZERO;
        };
        self.node
            .metrics
            .set_certificate_expiry(credential.expires_unix_s);
        let lifetime = Duration::from_secs(
            credential
                .expires_unix_s
                .saturating_sub(credential.issued_unix_s),
        );
        // Up to a tenth of the lifetime, from a random byte of this process's id.
        let jitter = f64::from(self.node.instance_id[1]) / 255.0 / 10.0;
        self.until_expiry()
            .saturating_sub(lifetime.mul_f64(0.5 + jitter))
    }

    /// Requests a new certificate in a background task.
    fn start_renewal(&self) {
        let Identity::Member(credential) = &self.node.identity else {
            return;
        };
        let connection = self.connection.clone();
        let events = self.events.clone();
        let old = credential.duplicate();
        tokio::spawn(async move {
            let result = match old {
                Ok(old) => renew(&connection, &old).await,
                Err(error) => Err(error.into()),
            };
            let _ = events.send(SessionEvent::Renewed(Box::new(result))).await;
        });
    }

    /// Handles the result of a renewal, saving the new certificate. Returns the time until the next
    /// attempt.
    fn on_renewed(
        &mut self,
        result: Result<Credential, NodeError>,
    ) -> Result<Duration, TransportError> {
        match result {
            Ok(credential) => {
                if let Err(error) = self.node.store.save(&credential) {
                    tracing::error!(%error, "cannot save the renewed certificate; after a restart the node will use the old one");
                }
                tracing::info!(
                    expires_unix_s = credential.expires_unix_s,
                    "certificate renewed"
                );
                self.node.identity = Identity::Member(credential);
                Ok(self.until_renewal())
            }
            Err(NodeError::Transport(error @ TransportError::Refused { retry: false, .. })) => {
                Err(error)
            }
            Err(error) => {
                tracing::warn!(%error, "certificate not renewed; trying again");
                // Retry after an eighth of the remaining validity, so that several attempts fit
                // before expiry.
                Ok((self.until_expiry() / 8).max(MIN_RENEWAL_RETRY_DELAY))
            }
        }
    }

    /// Handles the end of an upload: reports the item as done or failed, or retries if the
    /// coordinator cannot store the result yet.
    async fn on_uploaded(
        &mut self,
        epoch: u64,
        result: Result<(), TransportError>,
    ) -> Result<(), TransportError> {
        let Some(outcome) = self.node.unacked.get(&epoch) else {
            return Ok(());
        };
        let message = match (result, &outcome.result) {
            (
                Err(TransportError::Refused {
                    reason,
                    retry: true,
                }),
                Ok(delivery),
            ) => {
                if self.deferred_uploads.insert(epoch) {
                    tracing::warn!(
                        epoch,
                        reason,
                        "the coordinator cannot accept the result yet; retrying every second"
                    );
                }
                self.start_upload(epoch, delivery.clone(), UPLOAD_RETRY_DELAY);
                return Ok(());
            }
            (Ok(()), Ok(delivery)) => Message::Done(Done {
                epoch,
                blob: delivery.blob,
                core_us: delivery.core_us,
                peak_bytes: delivery.peak_bytes,
            }),
            (Err(TransportError::Refused { reason, .. }), _) => Message::Failed(Failed {
                epoch,
                disagrees: false,
                reason: truncate_text(&format!("result not taken: {reason}")),
            }),
            (Err(error), _) => return Err(error),
            (Ok(()), Err(_)) => return Ok(()),
        };
        write_message(&mut self.control, &message).await
    }

    async fn on_device_event(&mut self, event: DeviceEvent) -> Result<(), TransportError> {
        match event {
            DeviceEvent::Progress { epoch, permille } => {
                // Ignore progress of a trial that outlived its connection, or of work that was
                // returned.
                let Some(item) = self.node.running.get_mut(&epoch) else {
                    return Ok(());
                };
                item.permille = permille;
                write_message(
                    &mut self.control,
                    &Message::Progress(Progress { epoch, permille }),
                )
                .await
            }
            DeviceEvent::Finished { epoch, .. } if !self.node.running.contains_key(&epoch) => {
                Ok(())
            }
            DeviceEvent::Finished { epoch, outcome } => {
                let is_out_of_memory = outcome.as_ref().is_err_and(EngineError::is_out_of_memory);
                self.node.record_outcome(Outcome::new(epoch, outcome));
                // A lease from an earlier connection is delivered only after the coordinator has
                // confirmed it.
                if self.unconfirmed_leases.contains(&epoch) {
                    Ok(())
                } else if is_out_of_memory {
                    let connection = self.connection.clone();
                    let events = self.events.clone();
                    tokio::spawn(async move {
                        report_out_of_memory(&connection, epoch).await;
                        let _ = events.send(SessionEvent::OutOfMemoryReported(epoch)).await;
                    });
                    Ok(())
                } else {
                    self.deliver(epoch).await
                }
            }
        }
    }

    /// Delivers an outcome. A failure is sent immediately. A result is uploaded first, and its
    /// message follows once the coordinator has confirmed the bytes.
    async fn deliver(&mut self, epoch: u64) -> Result<(), TransportError> {
        let Some(outcome) = self.node.unacked.get(&epoch) else {
            return Ok(());
        };
        let delivery = match &outcome.result {
            Ok(delivery) => delivery.clone(),
            Err(ItemFailure { disagrees, reason }) => {
                let failed = Failed {
                    epoch,
                    disagrees: *disagrees,
                    reason: reason.clone(),
                };
                return write_message(&mut self.control, &Message::Failed(failed)).await;
            }
        };
        self.start_upload(epoch, delivery, Duration::ZERO);
        Ok(())
    }

    /// Uploads a result in a background task, after `pause`.
    fn start_upload(&self, epoch: u64, delivery: Delivery, pause: Duration) {
        let connection = self.connection.clone();
        let events = self.events.clone();
        tokio::spawn(async move {
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
            let source = MemorySource {
                blob: delivery.blob,
                bytes: delivery.bytes,
            };
            let result = offer(&connection, epoch, &source).await;
            let _ = events.send(SessionEvent::Uploaded { epoch, result }).await;
        });
    }

    /// Tells the coordinator that this node accepts no more work.
    async fn send_drain(&mut self) -> Result<(), TransportError> {
        let reason = self
            .node
            .shutdown
            .as_ref()
            .map_or("asked to stop", Shutdown::drain_reason)
            .to_owned();
        write_message(&mut self.control, &Message::Drain(Drain { reason })).await
    }

    /// Sends a goodbye and waits for the reply, so that no earlier message is lost when the
    /// connection closes.
    async fn leave(
        &mut self,
        messages: &mut mpsc::Receiver<Result<Option<Message>, TransportError>>,
    ) -> Result<SessionEnd, TransportError> {
        let reason = "drained".to_owned();
        write_message(&mut self.control, &Message::Goodbye(Goodbye { reason })).await?;
        let reply = async {
            while let Some(Ok(Some(message))) = messages.recv().await {
                if matches!(message, Message::Goodbye(_)) {
                    return;
                }
            }
        };
        let _ = tokio::time::timeout(REPLY_TIMEOUT, reply).await;
        Ok(SessionEnd::Exit(
            self.node
                .shutdown
                .as_ref()
                .map_or(ExitReason::Drained, Shutdown::exit_reason),
        ))
    }
}

/// Reads messages in a separate task, because reading a frame is not cancel-safe.
fn spawn_reader(
    mut incoming: RecvStream,
) -> mpsc::Receiver<Result<Option<Message>, TransportError>> {
    let (inbox, messages) = mpsc::channel(MAX_INBOX);
    tokio::spawn(async move {
        loop {
            let message = read_message(&mut incoming).await;
            let is_last = !matches!(message, Ok(Some(_)));
            if inbox.send(message).await.is_err() || is_last {
                return;
            }
        }
    });
    messages
}
