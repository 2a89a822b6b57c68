//! Starts a coordinator: builds its shared state, spawns its tasks and accepts connections.

use std::sync::Arc;
use std::time::Instant;

use obelysk_coordinator_identity::Admissions;
use obelysk_net::engine::{Checker, Engine};
use obelysk_net::transport::{Accepted, Listener, ServerTls, Transport};
use tokio::sync::{Semaphore, broadcast, watch};

use crate::accounts::{Accounts, Counts, settle_periodically};
use crate::calibration::results::Calibrations;
use crate::commands::SchedulerGate;
use crate::config::{CoordinatorConfig, CoordinatorError};
use crate::connection_limits::ConnectionLimiter;
use crate::delivery::state::Forwarding;
use crate::garbage::collect_garbage;
use crate::generation::task::start_generation;
use crate::handle::Handle;
use crate::large_specs::LargeSpecs;
use crate::limits::{MAX_ADMINS, MAX_NODES};
use crate::models::PublishedModels;
use crate::observer::Observer;
use crate::overview::sampler;
use crate::peer_checks::PeerChecks;
use crate::records::Records;
use crate::scheduler::context::SchedulerContext;
use crate::shared::Shared;
use crate::state::CoordinatorState;
use crate::store::Store;
use crate::supply::state::Supply;
use crate::tasks::state::Tasks;
use crate::{
    certificate, leadership, link_test, peer_services, raft_membership, session, write_health,
};

/// Number of evictions by which a session may lag. Evictions are rare, because administrators issue
/// them by hand.
const MAX_EVICTIONS: usize = 256;

/// Entry point for starting a coordinator; see [`Coordinator::start`].
#[derive(Debug)]
pub struct Coordinator;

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
        let records = Arc::new(Records::new(&state));
        let accounts = Accounts::new(records.clone(), ledger.clone(), admissions.clone());
        let accounts = Arc::new(accounts);
        observer.name_owners_from(&accounts);
        tokio::spawn(settle_periodically(Arc::downgrade(&accounts), gate.clone()));
        let permits = Arc::new(Semaphore::new(config.check_threads()));
        let peer_checks = Arc::new(PeerChecks::new(raft.as_ref(), config.check_threads()));
        let tasks = Arc::new(Tasks::default());
        let context = SchedulerContext {
            tasks: tasks.clone(),
            accounts: accounts.clone(),
            records: records.clone(),
            policy: config.policy(),
            store: store.clone(),
            checker: checker.clone(),
            referee,
            models: models.clone(),
            permits: permits.clone(),
            peer_checks: peer_checks.clone(),
            handover: write_health::HandoverLimiter::new(state.members.clone()),
            state,
            admissions: admissions.clone(),
            connected_nodes: Arc::new(node_count),
            observer: observer.clone(),
        };
        let scheduler = tokio::spawn(leadership::run(context, gate_sender, stopped));
        let advertised = config.advertised_service(local_address);
        let address = format!("{advertised}#{}", admissions.pin());
        let generation = start_generation(
            &config,
            gate.clone(),
            connected_nodes.clone(),
            observer.clone(),
            accounts.clone(),
        );
        let shared = Arc::new(Shared {
            config,
            store,
            blobs,
            partial_blobs,
            models,
            checker,
            peer_checks,
            sources: Default::default(),
            gate,
            ledger,
            storage,
            admissions,
            addresses: vec![advertised],
            fallback: std::sync::OnceLock::new(),
            relay: std::sync::OnceLock::new(),
            backup_key: std::sync::OnceLock::new(),
            forwarding: Forwarding::default(),
            raft,
            role: role.clone(),
            confirmation: Default::default(),
            evictions: broadcast::channel(MAX_EVICTIONS).0,
            node_slots: Semaphore::new(MAX_NODES),
            admin_slots: Semaphore::new(MAX_ADMINS),
            upload_slots: Semaphore::new(crate::sources::service::MAX_UPLOADS),
            link_test_slots: Semaphore::new(link_test::MAX_CONCURRENT),
            client_slots: Counts::default(),
            large_specs: LargeSpecs::default(),
            job_waiters: Counts::default(),
            records,
            accounts,
            observer,
            calibrations: Calibrations::default(),
            supply: Supply::default(),
            tasks,
            team_model_turn: tokio::sync::Mutex::default(),
            team_uploads: crate::team_uploads::TeamUploads::default(),
            generation,
            generates_hidden: false.into(),
            has_stopped: watch::Sender::new(false),
        });
        sampler::spawn(&shared, move || own_certificate.expires_unix_s());
        crate::supply::task::spawn(&shared);
        peer_services::offer(&shared, permits);
        tokio::spawn(accept_connections(shared.clone(), endpoint.clone()));
        shared.spawn(collect_garbage(shared.clone()));
        shared.spawn(crate::tasks::supervisor::run(shared.clone()));
        shared.spawn(raft_membership::promote_learners(Arc::downgrade(&shared)));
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
        shared.spawn(async move {
            serve.await;
            // Only now may the TCP stream be closed.
            drop(tcp);
        });
    }
}
