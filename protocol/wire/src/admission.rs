//! Defines the messages for joining a cluster, renewing certificates and managing join tokens,
//! nodes, clients and administrators.
//!
//! No secret is ever sent: a join token's key is used only to sign, and a private key stays on the
//! machine that generated it.

use rkyv::{Archive, Deserialize, Serialize};

/// Join request, the only message that a new machine sends. The machine is admitted if the token's
/// key signed this connection and this request.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Enrol {
    /// The cluster the token is for.
    pub cluster: [u8; 16],
    /// Id of the join token.
    pub token: [u8; 16],
    /// The machine's clock, seconds since 1970.
    pub unix_s: u64,
    /// Human-readable name.
    pub name: String,
    /// PKCS #10 request in DER; its key identifies the node. If empty, the request is a dry run
    /// that only checks whether the machine would be admitted, and the response is [`Probed`].
    pub csr: Vec<u8>,
    /// Ed25519 signature by the token's key over what `obelysk-node` calls the join statement.
    pub signature: Vec<u8>,
}

/// Response to [`Enrol`] and [`Renew`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Enrolled {
    /// BLAKE3 of the public key: the node's id.
    pub node: [u8; 32],
    /// X.509 certificate, DER.
    pub certificate: Vec<u8>,
    /// The certificate authority's certificate, DER.
    pub authority: Vec<u8>,
    /// Remaining validity of the certificate in seconds.
    pub life_s: u64,
    /// Coordinators of the cluster, `host:port`.
    pub addresses: Vec<String>,
}

/// Requests a new certificate for the same key. Sent on an authenticated connection.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Renew {
    /// PKCS #10 request, DER.
    pub csr: Vec<u8>,
}

/// Liveness check, which needs no authentication.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Probe {
    /// The sender's clock, seconds since 1970.
    pub unix_s: u64,
}

/// Response to [`Probe`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Probed {
    /// The coordinator's clock, seconds since 1970.
    pub unix_s: u64,
    /// The cluster.
    pub cluster: [u8; 16],
    /// The coordinator's release.
    pub release: String,
}

/// Admin request: creates a join token, which admits any machine that holds the matching private
/// key.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TokenNew {
    /// Ed25519 public key. The private key stays with the administrator.
    pub public_key: [u8; 32],
    /// Validity of the token in seconds.
    pub ttl_s: u64,
    /// Number of machines that the token admits.
    pub uses: u32,
}

/// Response to [`TokenNew`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TokenMade {
    /// The token's id.
    pub token: [u8; 16],
    /// The cluster.
    pub cluster: [u8; 16],
    /// Expiry time, seconds since 1970 by the coordinator's clock.
    pub expires_unix_s: u64,
    /// Coordinators of the cluster, `host:port`.
    pub addresses: Vec<String>,
}

/// Admin request: lists the join tokens whose id is greater than `token`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TokensAfter {
    /// Last id of the previous page; zeros for the first page.
    pub token: [u8; 16],
}

/// One page of join tokens, sorted by id. An empty page marks the end.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Tokens {
    /// The entries of this page.
    pub tokens: Vec<TokenEntry>,
}

/// The state of a join token, without any secret.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TokenEntry {
    /// Token id.
    pub token: [u8; 16],
    /// Creation time, seconds since 1970.
    pub created_unix_s: u64,
    /// Expiry time, seconds since 1970.
    pub expires_unix_s: u64,
    /// Total number of machines that the token may admit.
    pub uses: u32,
    /// Number of machines that the token may still admit.
    pub uses_left: u32,
    /// Whether an administrator revoked the token.
    pub revoked: bool,
}

/// Admin request: revokes a join token, so that it admits no more machines.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct TokenRevoke {
    /// Token id.
    pub token: [u8; 16],
}

/// Admin request: lists the nodes whose id is greater than `node`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct NodesAfter {
    /// Last id of the previous page; zeros for the first page.
    pub node: [u8; 32],
}

/// One page of nodes, sorted by id. An empty page marks the end.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Nodes {
    /// The entries of this page.
    pub nodes: Vec<NodeEntry>,
}

/// The cluster's membership record of a node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct NodeEntry {
    /// Node id.
    pub node: [u8; 32],
    /// Human-readable name.
    pub name: String,
    /// A [`NodeState`] code.
    pub state: u8,
    /// Time of admission, seconds since 1970.
    pub joined_unix_s: u64,
    /// Expiry time of the node's newest certificate, seconds since 1970.
    pub expires_unix_s: u64,
    /// Reason for the eviction or quarantine; otherwise empty.
    pub reason: String,
}

/// The membership state of a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[repr(u8)]
pub enum NodeState {
    /// Admitted, but not connected.
    Away = 0,
    /// Connected.
    Here = 1,
    /// Connected, but accepts no new work.
    Draining = 2,
    /// Caught returning a wrong result, and excluded until the coordinator restarts.
    Quarantined = 3,
    /// Removed from the cluster; its certificate is no longer accepted.
    Evicted = 4,
}

impl NodeState {
    /// All states.
    pub const ALL: [Self; 5] = [
        Self::Away,
        Self::Here,
        Self::Draining,
        Self::Quarantined,
        Self::Evicted,
    ];

    /// Returns the state with this code.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::ALL.into_iter().find(|state| *state as u8 == code)
    }

    /// Returns the display name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Away => "away",
            Self::Here => "here",
            Self::Draining => "draining",
            Self::Quarantined => "quarantined",
            Self::Evicted => "evicted",
        }
    }
}

/// Admin request: makes a node finish its current work and then leave.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct NodeDrain {
    /// Node id.
    pub node: [u8; 32],
}

/// Admin request: removes a node immediately and permanently.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct NodeEvict {
    /// Node id.
    pub node: [u8; 32],
    /// Human-readable reason.
    pub reason: String,
}

/// Admin request: issues a certificate for a client, which may only submit jobs. The response is
/// [`Enrolled`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ClientNew {
    /// Human-readable name.
    pub name: String,
    /// PKCS #10 request in DER; its key identifies the client.
    pub csr: Vec<u8>,
    /// Validity of the certificate in seconds.
    pub ttl_s: u64,
}

/// Admin request: lists the clients whose id is greater than `client`.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ClientsAfter {
    /// Last id of the previous page; zeros for the first page.
    pub client: [u8; 32],
}

/// One page of clients, sorted by id. An empty page marks the end.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Clients {
    /// The entries of this page.
    pub clients: Vec<ClientEntry>,
}

/// A client that is or was allowed to submit jobs.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ClientEntry {
    /// BLAKE3 of the public key.
    pub client: [u8; 32],
    /// Human-readable name.
    pub name: String,
    /// Time at which the certificate was issued, seconds since 1970.
    pub created_unix_s: u64,
    /// Expiry time of the certificate, seconds since 1970.
    pub expires_unix_s: u64,
    /// Whether an administrator revoked the client.
    pub revoked: bool,
}

/// Admin request: revokes a client, so that it can no longer submit jobs.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ClientRevoke {
    /// Client id.
    pub client: [u8; 32],
}

/// Admin request: issues a certificate for another administrator. The response is [`Enrolled`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct AdminNew {
    /// PKCS #10 request in DER; its key identifies the administrator.
    pub csr: Vec<u8>,
}

/// Admin request: revokes every administrator except one.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct AdminsRevoke {
    /// BLAKE3 of the remaining administrator's public key.
    pub keep: [u8; 32],
}

/// Response to an admin request that succeeded.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct AdminDone {
    /// Description of the action taken.
    pub text: String,
}
