//! Limits on jobs and on the failures that a job tolerates.

/// A job fails when one of its items has taken down this many distinct nodes. Two may be a
/// coincidence, and the limit protects the rest of the fleet.
pub const MAX_NODE_DEATHS: usize = 3;
/// Number of node-reported failures of one item after which its job fails. It gives every node of a
/// small cluster a few tries.
pub const MAX_ATTEMPTS: usize = 12;
/// Number of times that an item may exhaust one node's memory. The second attempt starts with empty
/// caches, so a third would not fit either.
pub(crate) const MAX_OUT_OF_MEMORY: usize = 2;
/// Number of unsettled disputes that a job tolerates. Each one excludes a node, and more would mean
/// that there is no honest majority.
pub(crate) const MAX_TIES: u32 = 16;
/// Maximum number of proofs in progress. Each keeps a few blobs per group in memory.
pub const MAX_JOBS: usize = 256;
/// Maximum number of open jobs of tasks. The server admits [`MAX_JOBS`], and the rest is for jobs that have
/// ended and are about to be closed.
pub(crate) const MAX_TASK_JOBS: usize = 2 * MAX_JOBS;
/// Maximum number of steps in a graph: a few for each segment of the largest model.
pub(crate) const MAX_STEPS: usize = 1 << 16;
/// Maximum number of nodes that must agree on a task.
pub(crate) const MAX_REPLICAS: usize = 2;
