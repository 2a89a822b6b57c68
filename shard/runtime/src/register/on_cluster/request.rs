//! Defines the options and the result of a registration by a cluster.

use crate::register::limits::Limits;
use obelysk_net::identity::Id;
use serde_json::Value;
use std::path::PathBuf;
use std::time::Duration;

/// The time for which a command waits for missing nodes or an unreachable coordinator.
pub(crate) const DEFAULT_TIMEOUT: Duration = Duration::from_secs(120);

/// The cluster that registers a model, and how far its nodes are trusted.
#[derive(Clone, Debug)]
#[must_use]
pub struct ClusterRegisterOptions {
    pub(super) address: String,
    pub(super) credential: Option<PathBuf>,
    pub(super) trust_nodes: bool,
    pub(super) share_hub_token: bool,
    pub(super) timeout: Duration,
    /// Set if a leader runs the registration itself.
    pub(super) runner: Option<Id<16>>,
}

impl ClusterRegisterOptions {
    /// Selects the cluster whose coordinator printed this address on startup.
    pub fn new(address: impl Into<String>) -> Self {
        Self {
            address: address.into(),
            credential: None,
            trust_nodes: false,
            share_hub_token: false,
            timeout: DEFAULT_TIMEOUT,
            runner: None,
        }
    }

    /// Sets the admin credential file. The default is `coordinator/admin.toml` in the home folder.
    pub fn credential(mut self, file: impl Into<Option<PathBuf>>) -> Self {
        self.credential = file.into();
        self
    }

    /// Accepts each result from one node instead of comparing two. This halves the work, but a
    /// single faulty node can then alter the model.
    pub fn trust_nodes(mut self, trust_nodes: bool) -> Self {
        self.trust_nodes = trust_nodes;
        self
    }

    /// Sends the hub access token to the nodes if the hub signs no links to the weights.
    pub fn share_hub_token(mut self, share: bool) -> Self {
        self.share_hub_token = share;
        self
    }

    /// Limits the wait for missing nodes or an unreachable coordinator. The default is two minutes.
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }
}

/// A model that a cluster has registered and published.
#[derive(Clone, Debug)]
pub struct PublishedModel {
    pub(super) id: [u8; 32],
    pub(super) is_new: bool,
    pub(super) limits: Option<Limits>,
    pub(super) report: Value,
}

impl PublishedModel {
    /// Returns the model id.
    pub const fn id(&self) -> [u8; 32] {
        self.id
    }

    /// Returns `false` if an earlier call had published this checkpoint with these options.
    pub const fn is_new(&self) -> bool {
        self.is_new
    }

    /// Returns the source, with the revision that was read.
    pub fn source(&self) -> &str {
        self.report["source"].as_str().unwrap_or_default()
    }

    /// Returns the size of the published files.
    pub fn size_bytes(&self) -> u64 {
        self.report["bytes"].as_u64().unwrap_or_default()
    }

    /// Returns the nodes whose results other nodes contradicted.
    pub fn outvoted_nodes(&self) -> impl Iterator<Item = &str> {
        let nodes = self.report["wrong_nodes"].as_array();
        nodes.into_iter().flatten().filter_map(Value::as_str)
    }

    /// Returns the number of tasks into which the registration was divided.
    pub fn tasks(&self) -> u64 {
        self.report["tasks"].as_u64().unwrap_or_default()
    }

    /// Returns the number of tasks whose two results came from the nodes of one process. Their
    /// agreement exposes a faulty GPU, but not a dishonest machine.
    pub fn single_machine_tasks(&self) -> u64 {
        self.report["single_machine_tasks"]
            .as_u64()
            .unwrap_or_default()
    }

    /// Returns the limits of a new model that was registered for a purpose.
    pub const fn limits(&self) -> Option<&Limits> {
        self.limits.as_ref()
    }

    /// Returns the result of `obelysk model register --coordinator --json`, with the fidelity.
    pub const fn report(&self) -> &Value {
        &self.report
    }
}
