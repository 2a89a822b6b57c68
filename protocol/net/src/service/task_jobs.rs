//! The task jobs service compresses a proof or registers a model as a job, with an id, an owner and a bill.
//! The coordinator assigns the job's [tasks] to nodes, and judges their results.
//!
//! A stream begins with [`Request::Compress`], [`Request::Register`] or [`Request::Detach`], and gets one
//! [`Response`] to each request. The coordinator plans a compression itself. A registration's next graph
//! depends on the outputs of the last, so its client sends one after another.

use serde::{Deserialize, Serialize};

use super::tasks::{self, Blob};
use crate::identity::Id;
use crate::usage::format_bytes;

/// The service's name.
pub const SERVICE: &str = "taskjobs/1";
/// The name under which a node opens the task service. The payload of its `Made` is a [`Spent`]. It verifies
/// each gate proof before it returns it.
pub const NODE_SERVICE: &str = "tasks/3";
/// Maximum size of that payload.
pub const MAX_SPENT_BYTES: u64 = 256;
/// Further tasks start only within this fraction of a machine's memory. The rest is the budget of
/// generation, which may be serving another model.
const MEMORY_DIVISOR: u64 = 2;

/// The time that a node has spent on tasks, in microseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Spent {
    /// CPU time.
    pub cpu_us: u64,
    /// Time on a node with a GPU.
    pub gpu_us: u64,
}

/// The memory and disk space of a job's largest task.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskNeeds {
    /// Host memory.
    pub memory_bytes: u64,
    /// Free disk space.
    pub disk_bytes: u64,
}

impl TaskNeeds {
    /// Describes what a machine lacks. A memory of 0 is unknown, and counts as enough.
    #[must_use]
    pub fn shortage(self, memory_bytes: u64, disk_bytes: u64) -> Option<String> {
        let describe = |has, resource, needs| {
            let [has, needs] = [has, needs].map(format_bytes);
            format!("has {has} of {resource}, and needs {needs}")
        };
        if memory_bytes > 0 && memory_bytes < self.memory_bytes {
            return Some(describe(memory_bytes, "memory", self.memory_bytes));
        }
        (disk_bytes < self.disk_bytes).then(|| describe(disk_bytes, "free disk", self.disk_bytes))
    }

    /// Returns the number of tasks that fit a machine at once.
    #[must_use]
    pub fn count_in(self, memory_bytes: u64, disk_bytes: u64) -> u32 {
        if self.shortage(memory_bytes, disk_bytes).is_some() {
            return 0;
        }
        let by_memory = memory_bytes / MEMORY_DIVISOR / self.memory_bytes.max(1);
        let by_disk = disk_bytes / self.disk_bytes.max(1);
        u32::try_from(by_memory.min(by_disk).max(1)).unwrap_or(u32::MAX)
    }
}

/// An input of a step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Input {
    /// Existing data in the coordinator's store.
    Blob(Blob),
    /// An output of an earlier step of the same graph.
    Output {
        /// That step's index.
        step: usize,
        /// The output's index.
        index: usize,
    },
}

/// A task whose inputs may not exist yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Step {
    /// A description for messages: "quantising layer 3".
    pub label: String,
    /// The specification that the node executes.
    pub spec: String,
    /// The inputs, in the specification's order.
    pub inputs: Vec<Input>,
    /// Number of outputs.
    pub output_count: usize,
    /// Their maximum total size.
    pub max_output_bytes: u64,
    /// The segment whose tensors the task reads.
    pub segment: Option<usize>,
}

/// A compression, as the coordinator's checker has planned it.
pub struct CompressionPlan {
    /// The proof's model.
    pub model: [u8; 32],
    /// The proof's tokens.
    pub tokens: u64,
    /// Whether it wraps a compressed proof for the contract.
    pub is_wrap: bool,
    /// The steps, each with one output. The last gives the result.
    pub steps: Vec<Step>,
    /// The needs of the largest.
    pub needs: TaskNeeds,
    /// The contents of the blobs that they read.
    pub inputs: Vec<Vec<u8>>,
    /// Verifies their outputs.
    pub check: std::sync::Arc<dyn OutputCheck>,
}

/// Verifies the outputs of a compression's steps.
pub trait OutputCheck: Send + Sync {
    /// Returns whether a step's output is valid. This blocks.
    fn is_valid(&self, step: usize, output: &[u8]) -> bool;
    /// Returns the job's result, given the last step's valid output.
    fn result(&self, last_output: Vec<u8>) -> Vec<u8>;
}

/// The start of a compression, whose specification is the payload. The same one is the same job.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Compression {
    /// Whether the job goes on without a client.
    pub is_detached: bool,
    /// The job whose owner pays. Only an administrator may name one.
    pub on_behalf_of: Option<Id<32>>,
    /// Whether this only repeats a request after a lost connection, and so restarts no job.
    pub is_repeat: bool,
}

/// The start of a registration. Each name has one job, whose results are reused until it is published.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Registration {
    /// The model's name.
    pub name: String,
    /// The model's source, for display.
    pub source: String,
    /// Number of nodes that must agree on each result.
    pub replicas: usize,
    /// The needs of the largest task.
    pub needs: TaskNeeds,
    /// Time for which the job waits for missing nodes.
    pub timeout_ms: u64,
    /// As in [`Compression`].
    pub is_repeat: bool,
    /// [`Progress::has_several_machines`] from before the connection was lost.
    pub has_several_machines: bool,
    /// Set by the coordinator that runs a detached registration. Only the current leader's counts.
    pub runner: Option<Id<16>>,
}

/// From a client to the coordinator.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Request {
    /// Opens or joins a compression.
    Compress(Compression),
    /// Opens or resumes a registration. Administrators only.
    Register(Registration),
    /// Has the leader run the registration with this name. The payload says how. Administrators only.
    Detach(String),
    /// Replaces a registration's graph. The payload is the JSON list of its [`Step`]s. The response names
    /// any inputs that must be stored first.
    Run,
    /// Replaces the access data of a registration's tasks with the payload. None starts without it.
    SetAccess,
    /// Waits briefly for news. The response's payload is the JSON of a [`Progress`].
    Poll,
    /// A registration's `CheckSpace`, `Put`, `Get` or `Publish`. The last ends its job.
    Store(tasks::Request),
    /// Ends a registration's job with this reason. Its results stay.
    Fail(String),
}

/// From the coordinator to a client.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The job is durable.
    Accepted(Accepted),
    /// The store lacks these inputs.
    Missing(Vec<Blob>),
    /// The request is complete.
    Done,
    /// The request failed, with cause and remedy.
    Failed(String),
}

/// A job that was opened or joined.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct Accepted {
    /// Its id.
    pub job: Id<32>,
    /// Whether it was in progress or done already.
    pub is_joined: bool,
    /// The source with which a registration was last opened, if it has results.
    pub earlier_source: Option<String>,
    /// The size of those results.
    pub stored_bytes: u64,
}

/// The news of a job since the last poll.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Progress {
    /// Number of steps in the graph.
    pub steps: usize,
    /// Number of those that are decided.
    pub decided: usize,
    /// Number of results that nodes have delivered.
    pub results: usize,
    /// Sentences for the user.
    pub notes: Vec<String>,
    /// The nodes that were outvoted.
    pub outvoted: Vec<String>,
    /// Whether two machines have been able to take part.
    pub has_several_machines: bool,
    /// Whether a node could not read the checkpoint. No task starts until the access data is set again.
    pub has_source_failed: bool,
    /// The graph's end, once it has one.
    pub outcome: Option<Outcome>,
}

/// The end of a graph.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Outcome {
    /// All steps are decided.
    Done {
        /// The outputs of each step of a registration. A compression's result is fetched like a proof.
        outputs: Vec<Vec<Blob>>,
        /// Number of steps on which only nodes of one machine agreed.
        single_machine_steps: usize,
    },
    /// The nodes agree that a step is impossible, for this reason.
    Refused(String),
    /// It failed, with cause and remedy.
    Failed(String),
}
