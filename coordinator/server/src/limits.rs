//! Lists the limits that several parts of the coordinator share.

use std::time::Duration;

/// Maximum number of connected nodes: twice the largest planned fleet.
pub(super) const MAX_NODES: usize = 2048;

/// Maximum number of connections that submit or follow work. They need no node certificate, so a
/// separate limit stops them from crowding out nodes.
pub(super) const MAX_CLIENTS: usize = 256;

/// Maximum number of connections that administer the cluster. Clients cannot take them.
pub(super) const MAX_ADMINS: usize = 128;

/// Timeout for a client's request. A small specification is uploaded first, over a link of at least 20
/// KiB/s.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Time for which a request waits for a scheduler that is being restored.
pub(super) const LEADER_READY_TIMEOUT: Duration = Duration::from_secs(2);

/// Maximum total size of partially received blobs: enough for several of the largest model files.
pub(super) const MAX_PARTIAL_BLOB_BYTES: u64 = 1 << 40;

/// Time allowed for a peer to identify itself, and to close the connection after a goodbye.
pub(super) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
