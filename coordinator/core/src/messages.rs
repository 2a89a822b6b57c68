//! Defines the scheduler's inputs and effects. They are plain data, and refer to blobs without
//! containing their bytes.
//!
//! An *epoch* is the unique number of a lease. The *checker* is the part of the coordinator that
//! verifies results.

use std::collections::BTreeSet;

use obelysk_net::engine::Verdict;
use obelysk_wire::BlobRef;

use crate::fact::Fact;
use crate::outcome::{JobEvent, JobFailure, Report};
use crate::task_messages::{TaskEffect, TaskInput};
use crate::types::{JobId, Needs, NodeId, Work};

/// An event that the scheduler reacts to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Input {
    /// Time passed.
    Tick,
    /// A node connected or reconnected.
    NodeJoined {
        /// The node's id.
        node: NodeId,
        /// Models it can run.
        models: BTreeSet<[u8; 32]>,
        /// Number of cores it offers, which weights its share of the work.
        cores: u32,
        /// Epochs of the leases it still holds.
        held: BTreeSet<u64>,
    },
    /// A node's speed and memory, reported before it joins.
    NodeMeasured {
        /// The node's id.
        node: NodeId,
        /// Core-microseconds of the calibration job for forward, commit, prove and open; `None` if
        /// the node was not calibrated.
        core_us: Option<[u64; 4]>,
        /// Memory of the machine in bytes; 0 when that is not known.
        memory_bytes: u64,
    },
    /// A node's process was restarted, so everything that the old process held is lost. Reported
    /// before the node joins.
    NodeRestarted {
        /// The node's id.
        node: NodeId,
    },
    /// A node's connection was lost.
    NodeAway {
        /// The node's id.
        node: NodeId,
    },
    /// A node accepts no more work.
    NodeDraining {
        /// The node's id.
        node: NodeId,
    },
    /// A node left the cluster cleanly.
    NodeLeft {
        /// The node's id.
        node: NodeId,
    },
    /// A node reported progress on a lease.
    Progress {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// Progress, from 0 to 1000.
        permille: u32,
    },
    /// A node is downloading the group's weights before it starts the work.
    Loading {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// Download progress, from 0 to 1000. The work starts at 1000.
        permille: u32,
    },
    /// A result was received completely.
    WorkDone {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// The blob that contains the result.
        output: BlobRef,
        /// Core-microseconds spent.
        core_us: u64,
        /// Peak memory in bytes.
        peak_bytes: u64,
    },
    /// A result is waiting until the coordinator can store it.
    Delivering {
        /// The node that has the result.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
    },
    /// A node failed to compute an item.
    WorkFailed {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// Whether the node blames an earlier result.
        disagrees: bool,
        /// The node's error message.
        reason: String,
    },
    /// A node is leaving and hands its item back; this does not count as a failure.
    WorkReturned {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
    },
    /// Answer to [`Effect::Check`].
    CheckResult {
        /// The job's id.
        job: JobId,
        /// The work item: a kind of work and a group.
        work: Work,
        /// The lease the result came from.
        epoch: u64,
        /// The checker's verdict.
        verdict: Verdict,
    },
    /// The checker itself failed; no node is at fault.
    CheckerFailed {
        /// The job's id.
        job: JobId,
        /// The error message.
        reason: String,
    },
    /// Answer to [`Effect::DeriveChallenge`].
    ChallengeDerived {
        /// The job's id.
        job: JobId,
        /// The commits it was derived from.
        commits: Vec<BlobRef>,
        /// The challenge, or an error message.
        result: Result<BlobRef, String>,
    },
    /// Answer to [`Effect::DeriveChallenge`] when only one challenge may be drawn for all jobs that
    /// share the ticket (the id of a permit to prove with hidden weights).
    ChallengeDerivedOnce {
        /// The job's id.
        job: JobId,
        /// See [`obelysk_net::engine::Checker::ticket`].
        ticket: [u8; 32],
        /// The commits it was derived from.
        commits: Vec<BlobRef>,
        /// The blob that contains the Fiat-Shamir challenge.
        extra: BlobRef,
    },
    /// Answer to [`Effect::Finish`].
    Finished {
        /// The job's id.
        job: JobId,
        /// The proof, or an error message.
        result: Result<BlobRef, String>,
    },
    /// A job was submitted. Submitting the same job again does not open it twice.
    JobSubmitted {
        /// The job's id.
        job: JobId,
        /// The model's id.
        model: [u8; 32],
        /// The blob that contains the job's specification.
        spec: BlobRef,
        /// Its number of groups, at least 1.
        groups: u32,
    },
    /// A node describes a lease that it held before it connected.
    NodeHolds {
        /// The reporting node.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// The job's id.
        job: JobId,
        /// The work item: a kind of work and a group.
        work: Work,
        /// The engine inputs that the node is using.
        inputs: Vec<BlobRef>,
        /// The public input that the node is using.
        extra: BlobRef,
    },
    /// A blob is missing from the store.
    BlobLost {
        /// The blob.
        blob: BlobRef,
    },
    /// The outcome of a job no longer needs to be retained.
    Forget {
        /// The job, which must have ended.
        job: JobId,
    },
    /// The priority and memory requirements of the next job to be submitted.
    JobSized {
        /// The job's id.
        job: JobId,
        /// Priority from 0 to 9; 9 gets the largest share.
        priority: u8,
        /// Memory that each group needs, in bytes; 0 or a missing entry means unknown.
        peak_bytes: Vec<u64>,
    },
    /// An event of the jobs that compress or register.
    Task(TaskInput),
    /// A job was cancelled.
    Cancel {
        /// The job's id.
        job: JobId,
    },
}

/// An action that the scheduler's caller must perform.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Effect {
    /// Send a lease to a node.
    Assign {
        /// The node's id.
        node: NodeId,
        /// Fencing number, never used twice.
        epoch: u64,
        /// The job's id.
        job: JobId,
        /// The model's id.
        model: [u8; 32],
        /// The work item: a kind of work and a group.
        work: Work,
        /// The blob that contains the job's specification.
        spec: BlobRef,
        /// The item's inputs.
        needs: Needs,
    },
    /// Tell the node that its result was checked or is not needed, so it can discard the result.
    Ack {
        /// The node's id.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
    },
    /// Append a fact to the replicated log. It must be committed before any later effect runs.
    Record(Fact),
    /// Confirm to the client that the job was accepted, whether it is running or has already ended.
    Opened {
        /// The job's id.
        job: JobId,
    },
    /// Tell the node to continue the work that it holds under this lease.
    Resume {
        /// The node's id.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
        /// The job's id.
        job: JobId,
    },
    /// The outcome of a job is no longer retained.
    Forgotten {
        /// The job's id.
        job: JobId,
    },
    /// Tell the node that this lease has ended.
    Revoke {
        /// The node's id.
        node: NodeId,
        /// The lease's epoch (its unique number).
        epoch: u64,
    },
    /// Check a result.
    Check {
        /// The node that delivered the result.
        node: NodeId,
        /// The job's id.
        job: JobId,
        /// The work item: a kind of work and a group.
        work: Work,
        /// The lease it came from.
        epoch: u64,
        /// The blob that contains the job's specification.
        spec: BlobRef,
        /// The inputs that the result was computed from and is checked against.
        needs: Needs,
        /// The blob that contains the result.
        output: BlobRef,
    },
    /// Derive the challenge from all commits.
    DeriveChallenge {
        /// The job's id.
        job: JobId,
        /// The blob that contains the job's specification.
        spec: BlobRef,
        /// The results of all commit items, by group.
        commits: Vec<BlobRef>,
    },
    /// Assemble the proof from all groups' pieces.
    Finish {
        /// The job's id.
        job: JobId,
        /// The blob that contains the job's specification.
        spec: BlobRef,
        /// The blob that contains the Fiat-Shamir challenge.
        challenge: BlobRef,
        /// The results of all prove items, by group.
        pieces: Vec<BlobRef>,
    },
    /// Exclude a node from the cluster. That is permanent unless the caller lifts the quarantine.
    Quarantine {
        /// The node's id.
        node: NodeId,
        /// Human-readable evidence.
        reason: String,
    },
    /// The job is done.
    Publish {
        /// The job's id.
        job: JobId,
        /// The blob that contains the proof.
        proof: BlobRef,
        /// Time and resources used.
        report: Report,
    },
    /// The job failed.
    FailJob {
        /// The job's id.
        job: JobId,
        /// The reason for the failure.
        failure: JobFailure,
    },
    /// An action or a report for a job that compresses or registers.
    Task {
        /// The job's id.
        job: JobId,
        /// The number under which it was opened, or 0 if it is closed.
        opening: u64,
        /// The action or report.
        effect: TaskEffect,
    },
    /// Report a progress event.
    Notify {
        /// The job's id.
        job: JobId,
        /// The event.
        event: JobEvent,
    },
}

/// Emits a job event, and also records it if it changes a durable fact.
pub(super) fn emit_event(job: JobId, event: JobEvent, effects: &mut Vec<Effect>) {
    if let JobEvent::Redo { work, .. } = &event {
        effects.push(Effect::Record(Fact::Retracted { job, work: *work }));
    }
    effects.push(Effect::Notify { job, event });
}
