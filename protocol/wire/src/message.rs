//! Defines the core messages for leases, blobs and jobs, and the [`Message`] enum of all control
//! messages. A job is one proof; a lease assigns one of its work items to a node, and is identified
//! by a unique number, its epoch.
//!
//! The structs are flat and owned, without maps, shared pointers or recursion, so validating one
//! needs only bounded stack space.
//!
//! Adding or changing a field means a new struct and a new [`MessageId`](super::MessageId).

use rkyv::{Archive, Deserialize, Serialize};

use super::{
    AdminDone, AdminNew, AdminsRevoke, BlobAt, BlobFetch, BlobHave, BlobOffer, BlobPart, BlobWhere,
    ClientNew, ClientRevoke, Clients, ClientsAfter, Coordinators, CoordinatorsGet, Enrol, Enrolled,
    GiveBack, JobItems, JobItemsGet, JobLog, JobLogAfter, Jobs, JobsAfter, Kept, KeptGet, Loading,
    ModelPublish, ModelWithdraw, Models, ModelsAfter, NodeDrain, NodeEvict, NodeHello, Nodes,
    NodesAfter, PeerAdd, PeerAdded, PeerBulk, PeerHello, PeerLead, PeerMessage, PeerRemove, Peers,
    PeersGet, Probe, Probed, Renew, Status, StatusGet, TokenMade, TokenNew, TokenRevoke, Tokens,
    TokensAfter, Trial, TrialDone, TrialFailed, Workers, WorkersAfter,
};

/// A content address of a blob: its BLAKE3 digest and its length.
#[derive(
    Archive, Serialize, Deserialize, Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash,
)]
pub struct BlobRef {
    /// BLAKE3 of the bytes.
    pub digest: [u8; 32],
    /// Number of bytes.
    pub length: u64,
}

impl BlobRef {
    /// Computes the reference to `bytes`.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        Self {
            digest: *blake3::hash(bytes).as_bytes(),
            length: bytes.len() as u64,
        }
    }
}

/// The kinds of work on a layer group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[repr(u8)]
pub enum WorkKind {
    /// Runs the group's forward pass. The result is the hidden state after it.
    Forward = 0,
    /// Commits to all values of the group. The result has their Merkle root.
    Commit = 1,
    /// Proves and opens the group under the job's challenge. The result is its piece of the proof.
    Prove = 2,
    /// Occurs only in the records of stored jobs.
    Open = 3,
    /// Occurs only in the records of stored jobs, where its time counts as that of `Open`.
    Joint = 4,
    /// Runs a step of compressing or registering. Only the scheduler uses this kind: a node gets such an
    /// item on the task service, and the log has its result in another kind of entry.
    Task = 5,
}

impl WorkKind {
    /// The kinds that every group goes through, in this order.
    pub const OF_GROUP: [Self; 3] = [Self::Forward, Self::Commit, Self::Prove];
    /// The columns of a job's report.
    pub const ALL: [Self; 4] = [Self::Forward, Self::Commit, Self::Prove, Self::Open];
    /// Every kind that a record may have.
    pub const EVERY: [Self; 5] = [
        Self::Forward,
        Self::Commit,
        Self::Prove,
        Self::Open,
        Self::Joint,
    ];

    /// Returns the kind's wire code.
    #[must_use]
    pub const fn code(self) -> u8 {
        self as u8
    }

    /// Returns the kind with this code.
    #[must_use]
    pub fn from_code(code: u8) -> Option<Self> {
        Self::EVERY.into_iter().find(|kind| kind.code() == code)
    }

    /// Returns the name used for display and in work ids (`job/kind/group`).
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Forward => "forward",
            Self::Commit => "commit",
            Self::Prove => "prove",
            Self::Open => "open",
            Self::Joint => "joint",
            Self::Task => "task",
        }
    }
}

/// Response to [`NodeHello`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Welcome {
    /// Number of this node in the cluster, stable over reconnects.
    pub node: u32,
    /// Time in milliseconds after the last progress report at which a lease expires.
    pub lease_ms: u64,
    /// Size of the largest blob that the coordinator accepts.
    pub max_blob_bytes: u64,
}

/// The coordinator will not serve this peer; the connection ends.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Refused {
    /// Whether trying again later can help.
    pub retry: bool,
    /// Error message, with the cause and a remedy.
    pub reason: String,
}

/// Leases one work item to a node. The item's data is transferred separately as blobs.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Assign {
    /// Fencing token that identifies this lease.
    pub epoch: u64,
    /// Job id.
    pub job: [u8; 32],
    /// Model id.
    pub model: [u8; 32],
    /// A [`WorkKind`] code.
    pub kind: u8,
    /// Index of the layer group to work on.
    pub group: u32,
    /// The job's opaque specification.
    pub spec: BlobRef,
    /// Public data for this kind of work: the job's challenge once it is drawn, and empty before.
    pub extra: BlobRef,
    /// Inputs in the order the engine takes them.
    pub inputs: Vec<BlobRef>,
}

/// Reports progress on a lease. An increase in `permille` renews the lease.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Progress {
    /// Epoch of the lease.
    pub epoch: u64,
    /// Share of the work done, 0 to 1000.
    pub permille: u32,
}

/// Reports that a work item is finished. The result blob must already be uploaded.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Done {
    /// Epoch of the lease.
    pub epoch: u64,
    /// The blob that holds the result.
    pub blob: BlobRef,
    /// Core-microseconds spent.
    pub core_us: u64,
    /// Peak memory of the run in bytes.
    pub peak_bytes: u64,
}

/// Work failed on this node.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Failed {
    /// Epoch of the lease.
    pub epoch: u64,
    /// Whether the inputs contradict this node's own computation, in which case an earlier result
    /// from another node may be wrong.
    pub disagrees: bool,
    /// Error message, with the cause and a remedy.
    pub reason: String,
}

/// Acknowledges a [`Done`] or [`Failed`], so that the node may discard it.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ResultAck {
    /// Epoch of the lease.
    pub epoch: u64,
}

/// Cancels a lease whose result is no longer needed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Cancel {
    /// Epoch of the lease.
    pub epoch: u64,
}

/// Announces that a node accepts no new work, but will finish its current work.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Drain {
    /// Human-readable reason.
    pub reason: String,
}

/// Last message of either side; the other may close at once.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Goodbye {
    /// Human-readable reason.
    pub reason: String,
}

/// Describes the work item behind one epoch of [`NodeHello::held`]. The node sends one such message per
/// epoch after [`Welcome`], and the response is [`Resume`] or [`Cancel`]. A coordinator that did
/// not grant the lease needs it to decide whether the result is still needed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Holding {
    /// Epoch of the lease.
    pub epoch: u64,
    /// Job id.
    pub job: [u8; 32],
    /// A [`WorkKind`] code.
    pub kind: u8,
    /// Index of the layer group.
    pub group: u32,
    /// Public data that the work item was assigned with.
    pub extra: BlobRef,
    /// Inputs that the work item was assigned with.
    pub inputs: Vec<BlobRef>,
}

/// Confirms that a held lease is still needed: the node should continue the work or deliver its
/// result.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Resume {
    /// Epoch of the lease.
    pub epoch: u64,
}

/// Opens a bulk stream to download a blob.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobGet {
    /// The blob to download.
    pub blob: BlobRef,
}

/// Opens a bulk stream to upload a blob. The chunks follow.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobPut {
    /// Epoch of the lease that the blob belongs to; 0 for a client's job specification.
    pub epoch: u64,
    /// The blob to upload.
    pub blob: BlobRef,
}

/// Response to [`BlobGet`]. The chunks follow.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobSent {
    /// The blob being downloaded.
    pub blob: BlobRef,
}

/// Response to [`BlobPut`] after the last chunk: all bytes have arrived and match the digest.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct BlobStored {
    /// The blob that was stored.
    pub blob: BlobRef,
}

/// First message of a client.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct ClientHello {
    /// Human-readable name.
    pub name: String,
}

/// Submits a proving job, whose specification must already be uploaded.
/// All requests with the same key, specification and model refer to
/// one job, on any connection.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct SubmitOnce {
    /// Random idempotency key that the client chose for this job.
    pub key: [u8; 16],
    /// The blob that holds the job's specification.
    pub spec: BlobRef,
    /// Model id.
    pub model: [u8; 32],
    /// Priority from 0 to 9 (highest). It is not part of the job's identity: the most recently
    /// submitted value applies.
    pub priority: u8,
}

/// Response to [`SubmitOnce`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobAccepted {
    /// Id of the new job.
    pub job: [u8; 32],
    /// Number of layer groups in the job.
    pub groups: u32,
}

/// A progress update for the client that watches a job.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// Job id.
    pub job: [u8; 32],
    /// Phase the job is in.
    pub phase: String,
    /// Work items finished in this phase.
    pub done: u32,
    /// Total number of work items in this phase.
    pub total: u32,
    /// Number of the node concerned; 0 for none.
    pub node: u32,
    /// Message text; empty if the event only updates the counts.
    pub text: String,
}

/// The duration of one phase of a job.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct PhaseTime {
    /// Name of the phase.
    pub name: String,
    /// Wall-clock microseconds.
    pub wall_us: u64,
    /// Core-microseconds over all nodes.
    pub core_us: u64,
}

/// The job is proved; the proof can be fetched with [`BlobGet`].
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobDone {
    /// Job id.
    pub job: [u8; 32],
    /// The blob that holds the proof.
    pub proof: BlobRef,
    /// Time per phase.
    pub phases: Vec<PhaseTime>,
    /// Highest peak memory of any single work item.
    pub peak_bytes: u64,
    /// Number of nodes that contributed.
    pub nodes: u32,
}

/// The job failed.
#[derive(Archive, Serialize, Deserialize, Debug, Clone, PartialEq, Eq)]
pub struct JobFailed {
    /// Job id.
    pub job: [u8; 32],
    /// Error message, with the cause and a remedy.
    pub reason: String,
}

/// Any control message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(
    missing_docs,
    reason = "each variant holds the struct of the same name, documented there"
)]
pub enum Message {
    Welcome(Welcome),
    Refused(Refused),
    Assign(Assign),
    Progress(Progress),
    Done(Done),
    Failed(Failed),
    ResultAck(ResultAck),
    Cancel(Cancel),
    Drain(Drain),
    Goodbye(Goodbye),
    Holding(Holding),
    Resume(Resume),
    BlobGet(BlobGet),
    BlobPut(BlobPut),
    BlobSent(BlobSent),
    BlobStored(BlobStored),
    ClientHello(ClientHello),
    JobAccepted(JobAccepted),
    Event(Event),
    JobDone(JobDone),
    JobFailed(JobFailed),
    SubmitOnce(SubmitOnce),
    Enrol(Enrol),
    Enrolled(Enrolled),
    Renew(Renew),
    Probe(Probe),
    Probed(Probed),
    TokenNew(TokenNew),
    TokenMade(TokenMade),
    TokensAfter(TokensAfter),
    Tokens(Tokens),
    TokenRevoke(TokenRevoke),
    NodesAfter(NodesAfter),
    Nodes(Nodes),
    NodeDrain(NodeDrain),
    NodeEvict(NodeEvict),
    AdminDone(AdminDone),
    NodeHello(NodeHello),
    Trial(Trial),
    TrialDone(TrialDone),
    TrialFailed(TrialFailed),
    GiveBack(GiveBack),
    Loading(Loading),
    BlobFetch(BlobFetch),
    BlobPart(BlobPart),
    BlobOffer(BlobOffer),
    BlobHave(BlobHave),
    ModelPublish(ModelPublish),
    ModelWithdraw(ModelWithdraw),
    ModelsAfter(ModelsAfter),
    Models(Models),
    BlobWhere(BlobWhere),
    BlobAt(BlobAt),
    StatusGet(StatusGet),
    Status(Status),
    WorkersAfter(WorkersAfter),
    Workers(Workers),
    JobsAfter(JobsAfter),
    Jobs(Jobs),
    JobItemsGet(JobItemsGet),
    JobItems(JobItems),
    JobLogAfter(JobLogAfter),
    JobLog(JobLog),
    PeerHello(PeerHello),
    PeerMessage(PeerMessage),
    PeerBulk(PeerBulk),
    Coordinators(Coordinators),
    CoordinatorsGet(CoordinatorsGet),
    PeersGet(PeersGet),
    Peers(Peers),
    PeerAdd(PeerAdd),
    PeerAdded(PeerAdded),
    PeerRemove(PeerRemove),
    PeerLead(PeerLead),
    KeptGet(KeptGet),
    Kept(Kept),
    ClientNew(ClientNew),
    ClientsAfter(ClientsAfter),
    Clients(Clients),
    ClientRevoke(ClientRevoke),
    AdminNew(AdminNew),
    AdminsRevoke(AdminsRevoke),
}
