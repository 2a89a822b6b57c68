//! Controls a running coordinator from the process that started it.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use obelysk_coordinator_consensus::Role;
use obelysk_coordinator_core::DEFAULT_PRIORITY;
use obelysk_coordinator_identity::Admissions;
use obelysk_net::error::TransportError;
use obelysk_net::identity::Token;
use obelysk_net::scrape;
use obelysk_net::transport::{CLOSE_DONE, Listener};
use obelysk_net::watch::WatchExt as _;
use tokio::sync::watch;

use crate::accounts::Owner;
use crate::config::CoordinatorError;
use crate::delivery::destination::Destination;
use crate::delivery::forwarder;
use crate::fallback;
use crate::jobs::{JobHandle, JobRequest, new_submission_key};
use crate::shared::Shared;
use crate::tasks::state::Registrar;

/// Time for which each step of a shutdown waits for peers to read the goodbye.
const STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// A running coordinator. Dropping it does not stop it: call [`Handle::shutdown`].
pub struct Handle {
    pub(super) shared: Arc<Shared>,
    pub(super) endpoint: Listener,
    pub(super) local_address: SocketAddr,
    pub(super) address: String,
    pub(super) connected_nodes: watch::Receiver<usize>,
    pub(super) scheduler: tokio::task::JoinHandle<()>,
    pub(super) stop: watch::Sender<bool>,
    pub(super) role: watch::Receiver<Role>,
}

impl std::fmt::Debug for Handle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Handle")
            .field("address", &self.address)
            .finish_non_exhaustive()
    }
}

impl Handle {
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
        tokio::spawn(forwarder::run(
            Arc::downgrade(&self.shared),
            destination,
            self.stop.subscribe(),
        ));
    }

    /// Lets this coordinator run detached registrations whenever it is the leader.
    pub fn register_with(&self, registrar: Arc<dyn Registrar>) {
        let _ = self.shared.tasks.registrar.set(registrar);
    }

    /// Lets models with hidden weights generate on the nodes. Call it only if this process has started
    /// all nodes and is their only client, because generating takes no permit.
    pub fn generate_with_hidden_weights(&self) {
        (self.shared.generates_hidden).store(true, std::sync::atomic::Ordering::Relaxed);
    }

    /// Limits the size of the proofs that this coordinator retains while it is the leader.
    pub fn set_max_retained_bytes(&self, bytes: u64) {
        self.shared.accounts.set_max_retained_bytes(bytes);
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
        let request = JobRequest {
            spec,
            model,
            priority,
            key: new_submission_key()?,
            program: "",
            owner: Owner::Administrator,
            is_detached: false,
        };
        self.shared.submit(request).await
    }

    /// Returns the memory to which the links of a model's continued proofs are cut, or 0 if it is unknown.
    ///
    /// # Errors
    /// [`CoordinatorError`] if a node cannot prove links, or the coordinator does not lead.
    pub async fn link_memory(&self, model: [u8; 32]) -> Result<u64, CoordinatorError> {
        self.shared.link_memory(model).await
    }

    /// Says goodbye to all nodes and stops. Jobs in progress end with
    /// [`CoordinatorError::Stopped`].
    pub async fn shutdown(self) {
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.shared.records.commit()).await;
        self.stop.send_replace(true);
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.scheduler).await;
        // Nodes close their connections after reading the goodbye; closing earlier could cut off
        // messages.
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.endpoint.wait_idle()).await;
        self.endpoint.close(CLOSE_DONE, b"coordinator stopped");
        let _ = tokio::time::timeout(STOP_TIMEOUT, self.endpoint.wait_idle()).await;
        self.shared.has_stopped.send_replace(true);
    }

    /// Also listens on this address, and includes it in tokens and credentials from now on. Returns
    /// the `host:port` that nodes can dial. Replicated coordinators are assumed to use the same
    /// fallback port.
    ///
    /// # Errors
    /// [`CoordinatorError::Transport`]: the TCP port cannot be bound, or there is a fallback port
    /// already.
    pub async fn listen_fallback(&self, address: SocketAddr) -> Result<&str, CoordinatorError> {
        if let Some(existing) = self.fallback_address() {
            return Err(TransportError::Setup(format!(
                "there is a fallback port already, {existing}"
            ))
            .into());
        }
        let bound = self.endpoint.bind_fallback(address).await?;
        let advertised = self.shared.config.advertised(bound);
        Ok(self.shared.fallback.get_or_init(|| advertised))
    }

    /// Returns the fallback `host:port` that nodes can dial, if there is one.
    #[must_use]
    pub fn fallback_address(&self) -> Option<&str> {
        self.shared.fallback.get().map(String::as_str)
    }

    /// Returns the addresses on which this coordinator accepts TCP.
    #[must_use]
    pub fn tcp_addresses(&self) -> Vec<SocketAddr> {
        self.endpoint.tcp_addresses()
    }
}
