//! Defines the settings of a coordinator and of a single-machine cluster, and the coordinator's
//! error type.

use std::net::SocketAddr;
use std::num::NonZeroU16;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;
use std::sync::Arc;

use obelysk_coordinator_blobs::{BlobError, Blobs, StoreSettings};
use obelysk_coordinator_consensus::SoloError;
use obelysk_coordinator_core::Policy;
use obelysk_coordinator_core::demand::ScalePolicy;
use obelysk_coordinator_identity::AdmissionError;
use obelysk_net::error::TransportError;
use obelysk_net::identity::private_folder;
use obelysk_net::transport::PartialBlobs;
use serde::Deserialize;

use crate::limits::MAX_PARTIAL_BLOB_BYTES;
use crate::store::StoreError;

/// Settings of a coordinator process; every field has a default.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct CoordinatorConfig {
    /// Address to listen on, for UDP and TCP.
    pub listen: SocketAddr,
    /// Host name or address to print for nodes; empty means the listening address. It may end with the
    /// port under which `listen` is reached from outside.
    pub advertise: String,
    /// UDP address for other coordinators, as `host:port`; empty means that this is the only
    /// coordinator.
    pub peer_listen: String,
    /// Whether anyone who can reach the port may submit jobs. Otherwise only administrators and the
    /// clients that they certified may.
    pub open_to_clients: bool,
    /// Milliseconds after which a lease without progress expires.
    pub lease_ms: u64,
    /// Milliseconds within which a disconnected node may reconnect.
    pub away_grace_ms: u64,
    /// Milliseconds after which a silent connection counts as broken.
    pub idle_timeout_ms: u32,
    /// Milliseconds after which a job fails if no node can work on it.
    pub wait_deadline_ms: u64,
    /// Milliseconds before a failed work item is retried, multiplied by its number of failures.
    pub retry_pause_ms: u64,
    /// Maximum size of a blob from a node or client, in bytes.
    pub max_blob_bytes: u64,
    /// Memory budget for the blobs of all jobs, in bytes.
    pub max_store_bytes: u64,
    /// Location of the blob store: a folder or `s3://BUCKET/PREFIX`; empty means memory.
    pub store: String,
    /// The bucket's endpoint, as `https://host:port`; empty means Amazon S3.
    pub store_endpoint: String,
    /// The bucket's region; empty means us-east-1.
    pub store_region: String,
    /// File of mode 0600 with the bucket's credentials; empty means that they come from the
    /// environment.
    pub store_credentials: String,
    /// Number of results checked concurrently; 0 means one per core.
    pub check_threads: usize,
    /// Private folder for partial uploads when the store is a bucket. Empty means memory, and then
    /// no blob may exceed `max_blob_bytes`. This is not a setting: `coordinator serve` places it in
    /// its own folder.
    #[serde(skip)]
    pub arriving: PathBuf,
    /// TCP address for metrics, as `host:port`; empty disables metrics.
    pub metrics_listen: String,
    /// Folder for the jobs' event logs; empty disables them. `coordinator serve` uses `jobs` in its
    /// own folder.
    pub job_logs: PathBuf,
    /// Autoscaling target in seconds: the metrics request enough nodes to finish the backlog within
    /// this time.
    pub scale_target_s: u64,
    /// Minimum number of nodes requested.
    pub scale_min: u32,
    /// Maximum number of nodes requested.
    pub scale_max: u32,
    /// Seconds for which demand must stay lower before the requested number of nodes falls.
    pub scale_settle_s: u64,
    /// Settings for submitting proofs to a contract; read by `coordinator serve`.
    pub submit: SubmitSettings,
}

/// The `[submit]` table of a coordinator's settings, which controls whether and where proofs are
/// submitted on-chain. Values have the same format as the options of `obelysk submit`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct SubmitSettings {
    /// Whether proofs are submitted.
    pub on: bool,
    /// The verifier contract.
    pub contract: String,
    /// The Starknet network.
    pub network: String,
    /// The network's RPC endpoint; empty means the one in the environment.
    pub rpc: String,
    /// File of the account that pays the fees; empty means a keystore or the environment.
    pub account: PathBuf,
    /// Keystore file with the account's encrypted key.
    pub keystore: PathBuf,
    /// File with the keystore's password; empty means that it comes from the environment.
    pub password_file: PathBuf,
    /// Name of the account, if the file contains several.
    pub account_name: String,
    /// The account's address, when a keystore is used.
    pub address: String,
    /// Maximum fee per proof, in STRK; empty accepts any estimated fee.
    pub max_fee: String,
    /// Paymaster service that pays the fees; empty means that the account pays.
    pub paymaster: String,
}

impl Default for CoordinatorConfig {
    fn default() -> Self {
        Self {
            listen: ([127, 0, 0, 1], 7450).into(),
            advertise: String::new(),
            peer_listen: String::new(),
            open_to_clients: false,
            lease_ms: 60_000,
            away_grace_ms: 14_000,
            idle_timeout_ms: obelysk_net::transport::IDLE_TIMEOUT_MS,
            wait_deadline_ms: 600_000,
            retry_pause_ms: 1_000,
            max_blob_bytes: 1 << 30,
            max_store_bytes: 8 << 30,
            store: String::new(),
            store_endpoint: String::new(),
            store_region: String::new(),
            store_credentials: String::new(),
            check_threads: 0,
            arriving: PathBuf::new(),
            metrics_listen: "127.0.0.1:7451".to_owned(),
            job_logs: PathBuf::new(),
            scale_target_s: 600,
            scale_min: 0,
            scale_max: 64,
            scale_settle_s: 300,
            submit: SubmitSettings::default(),
        }
    }
}

impl CoordinatorConfig {
    /// Checks the constraints that the field types cannot express.
    ///
    /// # Errors
    /// [`CoordinatorError::Config`] naming the field.
    pub fn validate(&self) -> Result<(), CoordinatorError> {
        let invalid = |field, cause| Err(CoordinatorError::Config { field, cause });
        if self.lease_ms == 0 {
            return invalid("lease_ms", "must not be 0");
        }
        // Below this the keep-alive, a third of it, would flood the link.
        if self.idle_timeout_ms < 300 {
            return invalid("idle_timeout_ms", "must be at least 300");
        }
        if self.max_blob_bytes == 0 || self.max_store_bytes < self.max_blob_bytes {
            return invalid(
                "max_store_bytes",
                "must be at least max_blob_bytes, which must be at least 1",
            );
        }
        if self.scale_target_s == 0 {
            return invalid("scale_target_s", "must not be 0");
        }
        if self.scale_min > self.scale_max {
            return invalid("scale_min", "must be at most scale_max");
        }
        if self
            .advertised_parts()
            .1
            .is_some_and(|port| port.parse::<NonZeroU16>().is_err())
        {
            let cause = "must be a host, with or without a port from 1 to 65535; put an IPv6 address in brackets";
            return invalid("advertise", cause);
        }
        self.replica_addresses()?;
        self.metrics_listen().map(|_| ())
    }

    /// Returns the host of `advertise`, and its port if it has one.
    fn advertised_parts(&self) -> (&str, Option<&str>) {
        // The colons of an IPv6 address without a port separate nothing.
        let is_host = |host: &str| host.ends_with(']') || !host.contains(':');
        match self.advertise.rsplit_once(':') {
            Some((host, port)) if !host.is_empty() && is_host(host) => (host, Some(port)),
            _ => (&self.advertise, None),
        }
    }

    /// Returns the `host:port` at which other machines reach a socket whose port is not mapped.
    pub(super) fn advertised(&self, bound: SocketAddr) -> String {
        match self.advertised_parts().0 {
            "" => bound.to_string(),
            host => format!("{host}:{}", bound.port()),
        }
    }

    /// Like [`Self::advertised`], for the socket of `listen`, whose port may be mapped.
    pub(super) fn advertised_service(&self, bound: SocketAddr) -> String {
        match self.advertised_parts().1 {
            Some(_) => self.advertise.clone(),
            None => self.advertised(bound),
        }
    }

    /// Returns the address for metrics, or `None` if they are disabled.
    ///
    /// # Errors
    /// [`CoordinatorError::Config`] if the setting is not a valid address.
    pub(crate) fn metrics_listen(&self) -> Result<Option<SocketAddr>, CoordinatorError> {
        let cause = "must be an address and a port, such as 127.0.0.1:7451, or empty";
        let invalid = |_| CoordinatorError::Config {
            field: "metrics_listen",
            cause,
        };
        (!self.metrics_listen.is_empty())
            .then(|| self.metrics_listen.parse().map_err(invalid))
            .transpose()
    }

    /// Returns this coordinator's addresses for nodes, clients and other coordinators, or `None` if
    /// it is the only coordinator.
    ///
    /// # Errors
    /// [`CoordinatorError::Config`]: an address is not one that other machines could dial.
    pub fn replica_addresses(&self) -> Result<Option<ReplicaAddresses>, CoordinatorError> {
        if self.peer_listen.is_empty() {
            return Ok(None);
        }
        let invalid = |field, cause| CoordinatorError::Config { field, cause };
        let cause = "must be an address and a port, such as 0.0.0.0:7452, or empty";
        let listen: SocketAddr = self
            .peer_listen
            .parse()
            .map_err(|_| invalid("peer_listen", cause))?;
        let needs_fixed_port = "must have a fixed port, because the other coordinators store it";
        for (field, address) in [("peer_listen", listen), ("listen", self.listen)] {
            if address.port() == 0 {
                return Err(invalid(field, needs_fixed_port));
            }
            if address.ip().is_unspecified() && self.advertise.is_empty() {
                return Err(invalid(
                    "advertise",
                    "must name this machine when a coordinator with peers listens on all interfaces",
                ));
            }
        }
        Ok(Some(ReplicaAddresses {
            listen,
            peer: self.advertised(listen),
            service: self.advertised_service(self.listen),
        }))
    }

    pub(super) const fn scale_policy(&self) -> ScalePolicy {
        ScalePolicy {
            drain_target_ms: self.scale_target_s.saturating_mul(1000),
            min: self.scale_min,
            max: self.scale_max,
            settle_ms: self.scale_settle_s.saturating_mul(1000),
        }
    }

    /// Returns the settings of the blob store.
    #[must_use]
    pub(crate) fn store(&self) -> StoreSettings {
        StoreSettings {
            place: self.store.clone(),
            endpoint: self.store_endpoint.clone(),
            region: self.store_region.clone(),
            credentials: self.store_credentials.clone(),
        }
    }

    /// Opens the configured blob store.
    ///
    /// # Errors
    /// [`BlobError`]: the store does not exist, denies access or does not respond.
    pub async fn open_store(&self) -> Result<Blobs, BlobError> {
        if self.store.is_empty() {
            return Ok(Blobs::in_memory(self.max_store_bytes));
        }
        Blobs::open(&self.store(), self.max_store_bytes).await
    }

    /// Opens the staging area for partial uploads: next to the blobs for a folder store, in this
    /// process's private folder for a bucket, and otherwise in memory. Uploads left by an earlier
    /// process are resumed; those that are older than a day or corrupt are deleted.
    pub(super) fn open_partial_uploads(
        &self,
        blobs: &Blobs,
    ) -> Result<Arc<PartialBlobs>, CoordinatorError> {
        let folder = match blobs.folder() {
            _ if !blobs.is_durable() => None,
            Some(folder) => Some(folder.join("parts")),
            None => Some(self.arriving.clone()).filter(|folder| !folder.as_os_str().is_empty()),
        };
        let Some(folder) = folder else {
            return Ok(Arc::new(PartialBlobs::in_memory()));
        };
        let disk_error = |e: std::io::Error| TransportError::Disk {
            path: folder.clone(),
            cause: e.to_string(),
        };
        private_folder(&folder).map_err(|e| TransportError::Disk {
            path: folder.clone(),
            cause: e.to_string(),
        })?;
        // Restrict the permissions even if the folder already existed.
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o700))
            .map_err(disk_error)?;
        Ok(Arc::new(PartialBlobs::open(
            &folder,
            MAX_PARTIAL_BLOB_BYTES,
        )?))
    }

    pub(super) const fn policy(&self) -> Policy {
        Policy {
            lease_ms: self.lease_ms,
            away_grace_ms: self.away_grace_ms,
            wait_deadline_ms: self.wait_deadline_ms,
            retry_pause_ms: self.retry_pause_ms,
        }
    }

    pub(super) fn check_threads(&self) -> usize {
        let core_count = || std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        if self.check_threads == 0 {
            core_count()
        } else {
            self.check_threads
        }
    }
}

/// Settings of a cluster that runs on one machine for the duration of one command.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LocalConfig {
    /// Number of node processes to start.
    pub nodes: u32,
    /// Threads per node; 0 divides the machine's threads equally between the nodes.
    pub threads_per_node: u32,
    /// The coordinator's settings.
    pub coordinator: CoordinatorConfig,
}

impl Default for LocalConfig {
    fn default() -> Self {
        let listen = ([127, 0, 0, 1], 0).into();
        Self {
            nodes: 1,
            threads_per_node: 0,
            coordinator: CoordinatorConfig {
                listen,
                ..CoordinatorConfig::default()
            },
        }
    }
}

/// The reason that a coordinator failed to start or to serve a request.
#[derive(Debug, thiserror::Error)]
pub enum CoordinatorError {
    /// A setting is out of range.
    #[error("setting `{field}` {cause}; correct the coordinator's configuration")]
    Config {
        /// Name of the setting.
        field: &'static str,
        /// The constraint that it violates.
        cause: &'static str,
    },
    /// The cluster's authority or its state cannot be used.
    #[error(transparent)]
    Admission(#[from] AdmissionError),
    /// The endpoint cannot be opened.
    #[error(transparent)]
    Transport(#[from] TransportError),
    /// Too few nodes joined in time.
    #[error(
        "{joined} of {wanted} nodes joined within {seconds} s; check that they run and have this \
         coordinator's address"
    )]
    TooFewNodes {
        /// Number of nodes that joined.
        joined: usize,
        /// Number of nodes expected.
        wanted: usize,
        /// Time waited, in seconds.
        seconds: u64,
    },
    /// The address for metrics cannot be bound.
    #[error("{0}")]
    Metrics(String),
    /// The specification does not describe a valid job.
    #[error(transparent)]
    Spec(#[from] obelysk_net::engine::CheckError),
    /// The blobs of running jobs fill the memory set aside for them, or cannot be written.
    #[error(transparent)]
    Store(#[from] StoreError),
    /// The cluster's log cannot be used.
    #[error(transparent)]
    Log(#[from] SoloError),
    /// This coordinator is not the leader.
    #[error("{0}")]
    NotLeading(String),
    /// The blob store failed.
    #[error(transparent)]
    Blobs(#[from] BlobError),
    /// The coordinator has stopped.
    #[error("coordinator has stopped; start it again, and submitted jobs will continue")]
    Stopped,
    /// The job failed.
    #[error("job failed: {0}")]
    Job(String),
}

/// The network addresses of a replica.
#[derive(Debug, Clone)]
pub struct ReplicaAddresses {
    /// UDP address on which it listens for other coordinators.
    pub listen: SocketAddr,
    /// The `host:port` at which other coordinators reach it. If empty, the bound address is used.
    pub peer: String,
    /// The `host:port` at which nodes and clients reach it.
    pub service: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shipped_files_are_the_defaults() {
        let coordinator: CoordinatorConfig =
            toml::from_str(include_str!("../../../configs/coordinator.toml"))
                .expect("configs/coordinator.toml");
        assert_eq!(coordinator, CoordinatorConfig::default());
        coordinator.validate().expect("valid");
        let local: LocalConfig = toml::from_str(include_str!("../../../configs/local.toml"))
            .expect("configs/local.toml");
        assert_eq!(local, LocalConfig::default());
        local.coordinator.validate().expect("valid");
    }

    #[test]
    fn files_for_kubernetes_are_valid() {
        let base = include_str!("../../../deploy/kubernetes/base/coordinator.toml");
        for text in [
            base,
            include_str!("../../../deploy/kubernetes/components/autoscale/coordinator.toml"),
        ] {
            toml::from_str::<CoordinatorConfig>(text)
                .expect("settings")
                .validate()
                .expect("valid");
        }
    }

    /// A lost node's work is reassigned after the idle timeout plus the reconnection grace period.
    #[test]
    fn a_lost_node_is_detected_within_half_a_minute() {
        let CoordinatorConfig {
            idle_timeout_ms,
            away_grace_ms,
            ..
        } = CoordinatorConfig::default();
        assert!(u64::from(idle_timeout_ms) + away_grace_ms < 30_000);
    }

    #[test]
    fn several_coordinators_need_addresses_that_others_can_dial() {
        let addresses = |listen: &str, peer: &str, advertise: &str| {
            let listen = listen.parse().expect("an address");
            let peer_listen = peer.to_owned();
            let advertise = advertise.to_owned();
            CoordinatorConfig {
                listen,
                peer_listen,
                advertise,
                ..CoordinatorConfig::default()
            }
            .replica_addresses()
        };
        assert!(
            addresses("0.0.0.0:0", "", "")
                .expect("a single coordinator is valid")
                .is_none()
        );
        let direct = addresses("10.0.0.1:7450", "10.0.0.1:7452", "")
            .expect("reachable")
            .expect("the coordinator has peers");
        assert_eq!(
            (direct.peer.as_str(), direct.service.as_str()),
            ("10.0.0.1:7452", "10.0.0.1:7450")
        );
        let named = addresses("0.0.0.0:7450", "0.0.0.0:7452", "c1.example")
            .expect("the advertised name is valid")
            .expect("the coordinator has peers");
        assert_eq!(
            (named.peer.as_str(), named.service.as_str()),
            ("c1.example:7452", "c1.example:7450")
        );
        for (listen, peer, advertise, field) in [
            ("0.0.0.0:7450", "0.0.0.0:7452", "", "advertise"),
            ("10.0.0.1:0", "10.0.0.1:7452", "", "listen"),
            ("10.0.0.1:7450", "10.0.0.1:0", "", "peer_listen"),
            ("10.0.0.1:7450", "somewhere", "c1.example", "peer_listen"),
        ] {
            let error = addresses(listen, peer, advertise)
                .expect_err("unusable")
                .to_string();
            assert!(error.contains(&format!("`{field}`")), "{error}");
        }
    }

    #[test]
    fn an_advertised_port_replaces_only_that_of_the_service() {
        let config = |advertise: &str| CoordinatorConfig {
            advertise: advertise.to_owned(),
            ..CoordinatorConfig::default()
        };
        let bound = "10.0.0.1:7450".parse().expect("an address");
        for (advertise, service, other) in [
            ("", "10.0.0.1:7450", "10.0.0.1:7450"),
            ("c1.example", "c1.example:7450", "c1.example:7450"),
            ("c1.example:40", "c1.example:40", "c1.example:7450"),
            ("[2001:db8::1]", "[2001:db8::1]:7450", "[2001:db8::1]:7450"),
            ("[2001:db8::1]:40", "[2001:db8::1]:40", "[2001:db8::1]:7450"),
            ("2001:db8::1", "2001:db8::1:7450", "2001:db8::1:7450"),
        ] {
            let config = config(advertise);
            config.validate().expect("valid");
            assert_eq!(config.advertised_service(bound), service);
            assert_eq!(config.advertised(bound), other);
        }
        for advertise in [
            "c1.example:",
            "c1.example:0",
            "c1.example:70000",
            "https://c1.example",
        ] {
            let error = config(advertise).validate().expect_err("no port");
            assert!(error.to_string().contains("`advertise`"), "{error}");
        }
    }

    #[test]
    fn partial_uploads_are_stored_in_a_private_folder() {
        let temp_dir = tempfile::tempdir().expect("folder");
        let blobs = Blobs::local(&temp_dir.path().join("blobs"), 0).expect("opens");
        let folder = temp_dir.path().join("blobs").join("parts");
        std::fs::create_dir_all(&folder).expect("the folder is created");
        std::fs::set_permissions(&folder, std::fs::Permissions::from_mode(0o755)).expect("set");
        assert!(
            !CoordinatorConfig::default()
                .open_partial_uploads(&blobs)
                .expect("opens")
                .is_in_memory()
        );
        assert_eq!(
            std::fs::metadata(&folder)
                .expect("the folder exists")
                .permissions()
                .mode()
                & 0o777,
            0o700
        );
        assert!(
            CoordinatorConfig::default()
                .open_partial_uploads(&Blobs::in_memory(1))
                .expect("opens")
                .is_in_memory()
        );
    }

    #[test]
    fn unknown_fields_are_refused() {
        assert!(toml::from_str::<CoordinatorConfig>("leese_ms = 1").is_err());
        assert!(toml::from_str::<LocalConfig>("coordinator = { speed = 1 }").is_err());
    }
}
