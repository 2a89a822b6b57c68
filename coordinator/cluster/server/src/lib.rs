//! The coordinator server: it wraps the pure scheduler in [`core`](obelysk_coordinator_core) with a
//! QUIC endpoint, sessions, and result checks on blocking threads.
//!
//! This crate does the I/O and timing. It makes no scheduling decisions and knows nothing about
//! proofs: the caller supplies a [`Checker`], and a [`Destination`]
//! if finished proofs are to be forwarded.
//!
//! This crate is internal to Obelysk. Applications should use `obelysk-sdk`.
#![forbid(unsafe_code)]
// A lock taken in the head of a `match` or `for` is held through its body, and could block the log.
#![deny(clippy::significant_drop_in_scrutinee)]

mod admin;
mod admin_queries;
mod admission;
mod bulk;
mod calibration;
mod catalog;
mod certificate;
mod client;
mod clock;
mod compat;
mod config;
mod connection_limits;
mod context;
mod delivery;
pub mod evidence;
mod fallback;
mod generation;
mod groups;
mod long_jobs;
mod memory_budget;
mod models;
mod observer;
mod progress;
mod raft_membership;
#[doc(hidden)]
pub mod recovery;
pub mod relay_access;
pub mod replica;
mod scheduler;
mod services;
mod session;
mod state;
mod store;
mod submit;
mod tasks;
mod write_health;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_coordinator_blobs::Blobs;
use obelysk_coordinator_consensus::Role;
use obelysk_coordinator_core::ledger::{MAX_SEGMENTS, SharedLedger};
use obelysk_coordinator_core::{DEFAULT_PRIORITY, Input, JobId};
use obelysk_coordinator_identity::Admissions;
use obelysk_coordinator_identity::LedgerStorage;
use obelysk_coordinator_raft::RaftConsensus;
use obelysk_net::engine::{Checker, Engine};
use obelysk_net::identity::{Id as ModelId, NodeKeyId, Token};
use obelysk_net::scrape;
use obelysk_net::transport::{Accepted, CLOSE_DONE, Listener, PartialBlobs, ServerTls, Transport};
use obelysk_net::watch::WatchExt as _;
use obelysk_protocol::wire::BlobRef;
use tokio::sync::{Semaphore, broadcast, mpsc, oneshot, watch};

pub use config::{CoordinatorConfig, CoordinatorError, LocalConfig, SubmitSettings};
use connection_limits::ConnectionLimiter;
use context::{SchedulerGate, SchedulerUnavailable};
pub use delivery::admission::{AUDIT_CLIENT, SERVE_CLIENT, STARKNET_CLIENT};
pub use delivery::status::{SUBMISSIONS_SERVICE, SubmissionStatus};
pub use delivery::{Checkpoints, Delivery, Destination};
use models::PublishedModels;
pub(crate) use models::referenced_blobs;
use observer::Observer;
pub use observer::{DONE, Entry, FAILED, Id, JobSummary, Replay, replay};
use progress::Watcher;
pub use progress::{JobResult, Phase, Progress};
#[doc(hidden)]
pub use raft_membership::STANDALONE_REFUSAL;
use scheduler::Command;
pub use state::CoordinatorState;
use store::Store;
pub use store::StoreError;
pub use submit::{Submitter, submit_remote, submit_remote_as};

#[doc(hidden)]
pub use crate::compat::root::*;

/// Maximum number of connected nodes: twice the largest planned fleet.
const MAX_NODES: usize = 2048;
/// Maximum number of connected clients and administrators. They need no node certificate, so a
/// separate limit stops them from crowding out nodes.
const MAX_CLIENTS: usize = 128;
/// Number of evictions by which a session may lag. Evictions are rare, because administrators issue
/// them by hand.
const MAX_EVICTIONS: usize = 256;
/// Time for which a request waits for a scheduler that is being restored.
const LEADER_READY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum total size of partially received blobs: enough for several of the largest model files.
const MAX_PARTIAL_BLOB_BYTES: u64 = 1 << 40;
/// Interval between garbage collections of unreferenced blobs, and the minimum age of a collected
/// blob, which is longer than any reference to it can be in flight.
const GC_INTERVAL: Duration = Duration::from_secs(600);
const GC_MIN_AGE: Duration = Duration::from_secs(3600);
/// Time for which each step of a shutdown waits for peers to read the goodbye.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// Entry point for starting a coordinator; see [`Coordinator::start`].
#[derive(Debug)]
pub struct Coordinator;

/// State shared by all sessions and handles.
pub(crate) struct Shared {
    config: CoordinatorConfig,
    /// Tracks which jobs own which blobs. The bytes themselves are in `blobs`.
    store: Store,
    blobs: Blobs,
    /// Partially received blobs.
    partial_blobs: Arc<PartialBlobs>,
    /// The published models, which nodes may download.
    models: Arc<PublishedModels>,
    /// Verifies nodes' results and assembles proofs.
    checker: Arc<dyn Checker>,
    /// The scheduler's command queue, or the reason why no scheduler is running here.
    gate: watch::Receiver<SchedulerGate>,
    /// The state that the replicated log has committed.
    ledger: SharedLedger,
    storage: Arc<LedgerStorage>,
    admissions: Arc<Admissions>,
    /// The `host:port` at which nodes can dial this coordinator.
    addresses: Vec<String>,
    /// The fallback `host:port`, if there is one.
    fallback: std::sync::OnceLock<String>,
    /// Issues the keys of this coordinator's relay, if it has one.
    relay: std::sync::OnceLock<relay_access::KeyIssuer>,
    /// The secret without which a standalone coordinator refuses backups.
    backup_key: std::sync::OnceLock<blake3::Hash>,
    forwarding: delivery::Forwarding,
    /// This coordinator's Raft member, or `None` if it is standalone.
    raft: Option<Arc<RaftConsensus>>,
    role: watch::Receiver<Role>,
    /// Announces evicted nodes to the sessions.
    evictions: broadcast::Sender<NodeKeyId>,
    node_slots: Arc<Semaphore>,
    client_slots: Arc<Semaphore>,
    observer: Arc<Observer>,
    calibrations: calibration::Calibrations,
    tasks: tasks::Tasks,
    generation: generation::Generation,
}

/// Truncates `text` to at most `bytes` bytes, at a character boundary.
fn clip(mut text: String, bytes: usize) -> String {
    text.truncate(text.floor_char_boundary(bytes));
    text
}

/// Generates a random idempotency key for a submission.
fn new_submission_key() -> Result<[u8; 16], CoordinatorError> {
    Ok(obelysk_net::submit::submission_key()?)
}

impl Coordinator {
    /// Opens the endpoint with a certificate from the cluster's authority and starts serving. Must
    /// be called within a tokio runtime. With a `referee`, disputes between nodes are settled by
    /// this process's own engine.
    ///
    /// # Errors
    /// [`CoordinatorError`]: bad configuration, no key, or the address cannot be bound.
    pub async fn start(
        config: CoordinatorConfig,
        admissions: Arc<Admissions>,
        checker: Arc<dyn Checker>,
        referee: Option<Arc<dyn Engine>>,
    ) -> Result<Handle, CoordinatorError> {
        Self::start_with(
            config,
            admissions,
            checker,
            referee,
            CoordinatorState::in_memory(),
        )
        .await
    }

    /// Like [`Coordinator::start`], but resumes from the given state, including its open jobs and
    /// evicted nodes.
    ///
    /// # Errors
    /// As for [`Coordinator::start`].
    pub async fn start_with(
        config: CoordinatorConfig,
        admissions: Arc<Admissions>,
        checker: Arc<dyn Checker>,
        referee: Option<Arc<dyn Engine>>,
        state: CoordinatorState,
    ) -> Result<Handle, CoordinatorError> {
        config.validate()?;
        let (durable_blobs, blobs) = match state.blobs.clone() {
            Some(blobs) => (Some(blobs.clone()), blobs),
            None => (None, config.open_store().await?),
        };
        let partial_blobs = config.open_partial_uploads(&blobs)?;
        let storage = Arc::new(state.storage());
        let models = Arc::new(PublishedModels::new(
            state.storage(),
            state.ledger.clone(),
            blobs.clone(),
        ));
        let certificates = Arc::new(certificate::ServerCertificate::new(admissions.clone())?);
        let own_certificate = certificates.clone();
        let tls = ServerTls {
            certificates,
            authority: admissions.authority().certificate().clone(),
        };
        let endpoint = Listener::bind(
            config.listen,
            &tls,
            config.idle_timeout_ms,
            Transport::process_default(),
        )
        .await?;
        let local_address = endpoint.local_addr();
        let (node_count, connected_nodes) = watch::channel(0);
        let (gate_sender, gate) = watch::channel(SchedulerGate::Closed(
            "the coordinator is starting".to_owned(),
        ));
        let (stop, stopped) = watch::channel(false);
        let store = Store::new(config.max_store_bytes, durable_blobs, state.ledger.clone());
        let ledger = state.ledger.clone();
        let role = state.consensus.role();
        let raft = state.members.clone();
        let observer = Arc::new(Observer::new(&config.job_logs));
        let context = context::SchedulerContext {
            policy: config.policy(),
            store: store.clone(),
            checker: checker.clone(),
            referee,
            models: models.clone(),
            permits: Arc::new(Semaphore::new(config.check_threads())),
            handover: write_health::HandoverLimiter::new(state.members.clone()),
            state,
            admissions: admissions.clone(),
            connected_nodes: Arc::new(node_count),
            observer: observer.clone(),
        };
        let scheduler = tokio::spawn(context::run(context, gate_sender, stopped));
        let advertised = if config.advertise.is_empty() {
            local_address.to_string()
        } else {
            format!("{}:{}", config.advertise, local_address.port())
        };
        let address = format!("{advertised}#{}", admissions.pin());
        let generation = generation::Generation::start(
            &config,
            gate.clone(),
            connected_nodes.clone(),
            observer.clone(),
        );
        let shared = Arc::new(Shared {
            config,
            store,
            blobs,
            partial_blobs,
            models,
            checker,
            gate,
            ledger,
            storage,
            admissions,
            addresses: vec![advertised],
            fallback: std::sync::OnceLock::new(),
            relay: std::sync::OnceLock::new(),
            backup_key: std::sync::OnceLock::new(),
            forwarding: delivery::Forwarding::default(),
            raft,
            role: role.clone(),
            evictions: broadcast::channel(MAX_EVICTIONS).0,
            node_slots: Arc::new(Semaphore::new(MAX_NODES)),
            client_slots: Arc::new(Semaphore::new(MAX_CLIENTS)),
            observer,
            calibrations: calibration::Calibrations::default(),
            tasks: tasks::Tasks::default(),
            generation,
        });
        admin_queries::spawn_sampler(&shared, move || own_certificate.expires_unix_s());
        tokio::spawn(accept_connections(shared.clone(), endpoint.clone()));
        tokio::spawn(collect_garbage(Arc::downgrade(&shared)));
        tokio::spawn(raft_membership::promote_learners(Arc::downgrade(&shared)));
        tracing::info!(address, "listening");
        Ok(Handle {
            shared,
            endpoint,
            local_address,
            address,
            connected_nodes,
            scheduler,
            stop,
            role,
        })
    }
}

/// Periodically deletes blobs that no job or published model needs, for the lifetime of the
/// coordinator.
async fn collect_garbage(shared: std::sync::Weak<Shared>) {
    loop {
        tokio::time::sleep(GC_INTERVAL).await;
        let Some(shared) = shared.upgrade().filter(|shared| shared.blobs.is_durable()) else {
            return;
        };
        // With a shared store, only the leader knows which blobs are needed.
        let is_leader = || {
            shared
                .leader_term()
                .is_some_and(|term| shared.blobs.takeover_term() == Some(term))
        };
        let may_collect = || !shared.blobs.is_shared() || is_leader();
        if !may_collect() {
            continue;
        }
        // A blob that becomes live during the collection is either too recent to be deleted or
        // tracked by `Store`.
        let referenced = models::referenced_blobs(&shared.ledger, &shared.blobs).await;
        let is_live = |blob: &BlobRef| {
            referenced.blobs.contains(blob) || shared.store.is_needed(*blob) || !may_collect()
        };
        if referenced.journal_unreadable {
            let text = "no blobs are removed: the journal of unfinished registrations cannot be \
                        read, so their outputs are unknown; the next registration on the cluster \
                        replaces a lost journal";
            tracing::warn!(place = shared.blobs.location(), text);
        }
        if !referenced.unreadable_models.is_empty() {
            let models: Vec<String> = referenced
                .unreadable_models
                .iter()
                .map(|model| ModelId(*model).to_string())
                .collect();
            let text = "no blobs are removed: the manifests of these published models cannot be \
                        read, so their files are unknown; push these models again, or withdraw \
                        them";
            tracing::warn!(
                models = models.join(" "),
                place = shared.blobs.location(),
                text
            );
        }
        if !referenced.is_complete() {
            continue;
        }
        match shared.blobs.collect(is_live, GC_MIN_AGE).await {
            Ok(done) => tracing::debug!(?done, "old blobs removed"),
            Err(error) => {
                tracing::warn!(%error, "old blobs could not be removed; this only costs space")
            }
        }
    }
}

async fn accept_connections(shared: Arc<Shared>, endpoint: Listener) {
    let limiter = ConnectionLimiter::default();
    let mut session = 0;
    while let Some(Accepted { incoming, tcp, .. }) = endpoint.accept().await {
        let remote = incoming.remote_address();
        if tcp.is_none() && limiter.requires_retry() && incoming.may_retry() {
            // A QUIC retry needs no state, and a peer that answers it has proved that it owns its
            // address.
            let _ = incoming.retry();
            continue;
        }
        let Some(half_open_slot) = limiter.acquire(remote.ip(), Instant::now()) else {
            tracing::debug!(%remote, "refused: too many unauthenticated connections from this address");
            incoming.refuse();
            continue;
        };
        session += 1;
        let serve = session::serve(
            shared.clone(),
            incoming,
            session,
            half_open_slot.with_tcp(tcp.clone()),
        );
        tokio::spawn(async move {
            serve.await;
            // Only now may the TCP stream be closed.
            drop(tcp);
        });
    }
}

impl Shared {
    /// Returns the scheduler's command queue, or the reason why it is unavailable. Waits briefly
    /// for a start or a leader change in progress.
    async fn scheduler_queue(&self) -> Result<mpsc::Sender<Command>, SchedulerUnavailable> {
        let mut gate = self.gate.clone();
        let open = gate.wait_until(|gate| matches!(gate, SchedulerGate::Open(_)));
        if let Ok(Ok(SchedulerGate::Open(commands))) =
            tokio::time::timeout(LEADER_READY_TIMEOUT, open).await
        {
            return Ok(commands);
        }
        Err(match self.gate.get() {
            SchedulerGate::Open(_) => SchedulerUnavailable::Busy,
            SchedulerGate::Closed(reason) => SchedulerUnavailable::NotLeading(reason),
        })
    }

    /// Returns the current term if this coordinator believes that it is the leader.
    fn leader_term(&self) -> Option<u64> {
        if let Role::Leader { term } = self.role.get() {
            Some(term)
        } else {
            None
        }
    }

    /// Returns the number of commands queued for the scheduler, or 0 if it is not running here.
    fn waiting_commands(&self) -> usize {
        match self.gate.get() {
            SchedulerGate::Open(commands) => commands.max_capacity() - commands.capacity(),
            SchedulerGate::Closed(_) => 0,
        }
    }

    async fn send_command(&self, command: Command) -> Result<(), ()> {
        self.scheduler_queue()
            .await
            .map_err(|_| ())?
            .send(command)
            .await
            .map_err(|_| ())
    }

    /// Opens a job, or finds the job already opened with this idempotency key. Returns once the job
    /// is durably committed. `spec` is the job's encoded specification, which the checker
    /// interprets.
    async fn submit(
        self: &Arc<Self>,
        spec: Vec<u8>,
        model: [u8; 32],
        priority: u8,
        key: [u8; 16],
        client: &str,
    ) -> Result<JobHandle, CoordinatorError> {
        self.models
            .load_registration(&self.checker, model)
            .await
            .map_err(|e| CoordinatorError::NotLeading(e.to_string()))?;
        let segments = self.checker.segments(&spec)?;
        if segments == 0 || segments > MAX_SEGMENTS {
            let text = format!("it has {segments} segments; 1 to {MAX_SEGMENTS} can be proved");
            return Err(obelysk_net::engine::CheckError::Spec(text).into());
        }
        // A job with hidden weights (one that has a permit ticket) whose specification has no
        // per-segment shares would be sent to nodes unsplit, and nodes that have only segment keys
        // cannot use it.
        let is_unsplit =
            self.checker.ticket(&spec).is_some() && self.checker.share(&spec, 0).is_none();
        if is_unsplit
            && self
                .models
                .has_segment_keys(model)
                .await
                .map_err(|e| CoordinatorError::NotLeading(e.to_string()))?
        {
            let text = "it was written by an earlier release, which assumes that every node has \
                        the model's secret; upgrade the client";
            return Err(obelysk_net::engine::CheckError::Spec(text.to_owned()).into());
        }
        long_jobs::check_state_size(self, &model, &spec)?;
        let peak_bytes = self.checker.peak_bytes(&spec);
        let blob = BlobRef::of(&spec);
        let job_id_preimage = [&blob.digest[..], &model[..], &key[..]].concat();
        let job = JobId(BlobRef::of(&job_id_preimage).digest);
        let commands = self
            .scheduler_queue()
            .await
            .map_err(|error| CoordinatorError::NotLeading(error.to_string()))?;
        let already_submitted = {
            let ledger = self.ledger.lock();
            ledger.ended(job).is_some() || ledger.open_jobs().any(|(id, _)| id == job)
        };
        let mut forward_results = generation::ForwardResults::default();
        let mut submission_notice = None;
        if !already_submitted {
            submission_notice = delivery::admission::admit(self, client, model, &spec).await?;
            let reservation = self.store.reserve_memory(blob).await?;
            // Retry for longer than a leader with a full disk keeps leading when it could hand
            // over.
            self.store
                .save_with_retry(
                    job,
                    blob,
                    spec.clone(),
                    reservation,
                    2 * write_health::RESIGN_AFTER,
                    &|| true,
                )
                .await?;
            forward_results = generation::forward_results(self, job, model, &spec).await;
        }
        let (watcher, (events, result)) = Watcher::new();
        let (opened, committed) = oneshot::channel();
        let requirements = (priority, peak_bytes);
        let command = Command::Submit {
            job,
            model,
            spec: blob,
            segments,
            requirements,
            forward_results,
            watcher,
            opened,
        };
        commands
            .send(command)
            .await
            .map_err(|_| CoordinatorError::Stopped)?;
        let handle = JobHandle {
            shared: self.clone(),
            submission_notice,
            job,
            segments,
            events,
            result,
        };
        match committed.await {
            Ok(()) => Ok(handle),
            // The job was not accepted; its result carries the reason.
            Err(_) => Err(handle
                .result()
                .await
                .err()
                .unwrap_or(CoordinatorError::Stopped)),
        }
    }
}

/// A running coordinator. Dropping it does not stop it: call [`Handle::shutdown`].
pub struct Handle {
    shared: Arc<Shared>,
    endpoint: Listener,
    local_address: SocketAddr,
    address: String,
    connected_nodes: watch::Receiver<usize>,
    scheduler: tokio::task::JoinHandle<()>,
    stop: watch::Sender<bool>,
    role: watch::Receiver<Role>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl Handle {
    /// Sets the number of nodes that are busy with generation stages. The desired node count
    /// reported to an autoscaler includes them.
    pub fn set_generating_nodes(&self, nodes: u32) {
        self.shared.observer.set_generating_nodes(nodes);
    }

    /// Returns `host:port#fingerprint`, for nodes and clients.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the `host:port` at which nodes can dial this coordinator.
    #[must_use]
    pub fn addresses(&self) -> &[String] {
        &self.shared.addresses
    }

    /// Returns the admission registry: join tokens and cluster members.
    #[must_use]
    pub fn admissions(&self) -> &Arc<Admissions> {
        &self.shared.admissions
    }

    /// Creates a join token for nodes that this process starts itself. Blocks on disk I/O.
    ///
    /// # Errors
    /// [`CoordinatorError::Admission`] if the token cannot be created or stored.
    pub fn invite(&self, ttl: Duration, uses: u32) -> Result<Token, CoordinatorError> {
        let addresses =
            fallback::with_fallback(self.shared.addresses.clone(), self.fallback_address());
        Ok(self
            .shared
            .admissions
            .invite(ttl.as_secs(), uses, addresses)?)
    }

    /// Returns the socket address that this coordinator is bound to.
    #[must_use]
    pub const fn local_address(&self) -> SocketAddr {
        self.local_address
    }

    /// Serves metrics on the configured address. Returns the bound address, or `None` if none is
    /// configured.
    ///
    /// # Errors
    /// [`CoordinatorError::Metrics`] when the address cannot be bound.
    pub async fn serve_metrics(&self) -> Result<Option<SocketAddr>, CoordinatorError> {
        let Some(listen) = self.shared.config.metrics_listen()? else {
            return Ok(None);
        };
        let observer = self.shared.observer.clone();
        let served = scrape::serve(listen, Arc::new(move || observer.metrics.render())).await;
        served
            .map(Some)
            .map_err(|e| CoordinatorError::Metrics(e.to_string()))
    }

    /// Starts forwarding the proofs of finished jobs to a destination whenever this coordinator is
    /// the leader.
    pub fn forward_proofs(&self, destination: Arc<dyn Destination>) {
        let _ = self.shared.forwarding.destination.set(destination.clone());
        tokio::spawn(delivery::run(
            Arc::downgrade(&self.shared),
            destination,
            self.stop.subscribe(),
        ));
    }

    /// Completes, with the reason, when this coordinator can no longer participate because its log
    /// failed. Nothing committed is lost.
    pub async fn failed(&self) -> String {
        let mut role = self.role.clone();
        let stopped = role
            .wait_until(|role| matches!(role, Role::Stopped { .. }))
            .await;
        if let Ok(Role::Stopped { reason }) = stopped {
            reason
        } else {
            std::future::pending().await
        }
    }

    /// Returns the number of currently connected nodes.
    #[must_use]
    pub fn connected_nodes(&self) -> usize {
        self.connected_nodes.get()
    }

    /// Waits until `wanted` nodes are connected.
    ///
    /// # Errors
    /// [`CoordinatorError::TooFewNodes`] if the timeout expires.
    pub async fn wait_for_nodes(
        &self,
        wanted: usize,
        timeout: Duration,
    ) -> Result<(), CoordinatorError> {
        let mut nodes = self.connected_nodes.clone();
        let enough = nodes.wait_until(|joined| *joined >= wanted);
        match tokio::time::timeout(timeout, enough).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(_)) => Err(CoordinatorError::Stopped),
            Err(_) => Err(CoordinatorError::TooFewNodes {
                joined: self.connected_nodes(),
                wanted,
                seconds: timeout.as_secs(),
            }),
        }
    }

    /// Submits a job. The job runs whether or not its handle is read, even if the handle is
    /// dropped.
    ///
    /// # Errors
    /// [`CoordinatorError`]: the specification is not a job, the store is full, or the coordinator
    /// has stopped.
    pub async fn submit(
        &self,
        spec: Vec<u8>,
        model: [u8; 32],
    ) -> Result<JobHandle, CoordinatorError> {
        self.submit_at(spec, model, DEFAULT_PRIORITY).await
    }

    /// Like [`Handle::submit`], with a priority from 0 to 9.
    ///
    /// # Errors
    /// As for [`Handle::submit`].
    pub async fn submit_at(
        &self,
        spec: Vec<u8>,
        model: [u8; 32],
        priority: u8,
    ) -> Result<JobHandle, CoordinatorError> {
        self.shared
            .submit(spec, model, priority, new_submission_key()?, "")
            .await
    }

    /// Says goodbye to all nodes and stops. Jobs in progress end with
    /// [`CoordinatorError::Stopped`].
    pub async fn shutdown(self) {
        self.stop.send_replace(true);
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.scheduler).await;
        // Nodes close their connections after reading the goodbye; closing earlier could cut off
        // messages.
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.endpoint.wait_idle()).await;
        self.endpoint.close(CLOSE_DONE, b"coordinator stopped");
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.endpoint.wait_idle()).await;
    }
}

/// Handle of a job in progress: yields events while the job runs, then its result.
pub struct JobHandle {
    shared: Arc<Shared>,
    /// Tells the client whether the proof will be submitted on chain.
    submission_notice: Option<String>,
    job: JobId,
    segments: u32,
    events: mpsc::Receiver<Progress>,
    result: oneshot::Receiver<Result<JobResult, String>>,
}

impl std::fmt::Debug for JobHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("JobHandle")
            .field("job", &self.job)
            .finish_non_exhaustive()
    }
}

impl JobHandle {
    /// Returns the job's id.
    #[must_use]
    pub const fn id(&self) -> [u8; 32] {
        self.job.0
    }

    /// Returns the number of segments in the job.
    #[must_use]
    pub const fn segments(&self) -> u32 {
        self.segments
    }

    /// Returns the next event, or `None` when the job has ended.
    pub async fn next(&mut self) -> Option<Progress> {
        self.events.recv().await
    }

    /// Cancels the job. [`JobHandle::result`] then reports the cancellation.
    pub async fn cancel(&self) {
        let _ = self
            .shared
            .send_command(Command::Core(Input::Cancel { job: self.job }))
            .await;
    }

    /// Waits for the job to end. Unread events are discarded.
    ///
    /// # Errors
    /// [`CoordinatorError::Job`] with cause and remedy, or [`CoordinatorError::Stopped`].
    pub async fn result(self) -> Result<JobResult, CoordinatorError> {
        self.result
            .await
            .map_err(|_| CoordinatorError::Stopped)?
            .map_err(CoordinatorError::Job)
    }
}
