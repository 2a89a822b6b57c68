//! Simulates the coordinator's link, cores and memory, and counts what jobs use of them. Rates are
//! estimates, unless their comments name a measurement.

use super::workload::Workload;
use crate::cli::tools::bench::coordinator_cost::CoordinatorCost;
use obelysk_coordinator::core::Work;
use obelysk_net::engine::WorkKind;
use std::cmp::Reverse;
use std::collections::BinaryHeap;

/// The default budgets for concurrent checks and for cached blobs (`configs/coordinator.toml`).
const CHECK_MEMORY_BYTES: u64 = 768 << 20;
const BLOB_CACHE_BYTES: u64 = 256 << 20;
/// The rest of the process, as `bench scale` measures it with a tiny model.
const BASE_MEMORY_BYTES: u64 = 145 << 20;
/// Verifying one column of a circuit, which includes building it. Fitted on an EPYC to proofs of
/// SmolLM2 and of 70B layers. The rest of verifying is reading the proof.
const VERIFY_S_PER_COLUMN: f64 = 2.6e-6;
/// Building it when a job is admitted, from the same runs.
const ADMIT_S_PER_COLUMN: f64 = 1.3e-6;
/// Grinding before the seed.
const SEED_S: f64 = 0.1;
/// Sending or receiving. `obelysk-bench transfer` reaches 3.1 Gbit/s with one core at each end.
const TRANSFER_S_PER_BYTE: f64 = 2.6e-9;
/// Reading a blob, and hashing it or decoding and evaluating it.
const READ_S_PER_BYTE: f64 = 3e-9;

/// Returns the core-seconds of verifying a whole proof.
pub(crate) fn verify_s(workload: &Workload) -> f64 {
    let columns: f64 = workload.units.iter().map(|unit| unit.columns).sum();
    VERIFY_S_PER_COLUMN * columns + READ_S_PER_BYTE * workload.proof_bytes as f64
}

/// Work for one of the coordinator's cores. Its memory is a multiple of the blobs that it reads, as
/// in the server's `scheduler/checks.rs`.
#[derive(Clone, Copy)]
pub(crate) struct Task {
    seconds: f64,
    memory_bytes: u64,
}

impl Task {
    fn reading(bytes: u64, memory_factor: u64) -> Self {
        Self {
            seconds: READ_S_PER_BYTE * bytes as f64,
            memory_bytes: memory_factor * bytes,
        }
    }

    fn plus(self, seconds: f64) -> Self {
        Self {
            seconds: self.seconds + seconds,
            ..self
        }
    }

    /// Returns the tasks that admit a job. Groups are admitted in parallel.
    pub(crate) fn admit(workload: &Workload) -> Vec<Self> {
        let task =
            |columns: f64| Self::reading(workload.spec_bytes, 1).plus(ADMIT_S_PER_COLUMN * columns);
        let groups = workload.units.iter();
        groups.map(|unit| task(unit.columns)).collect()
    }

    /// Returns the check of an item's result, which has `result_bytes` bytes.
    pub(crate) fn check(workload: &Workload, work: Work, result_bytes: u64) -> Self {
        // A group's states are compared by their digests.
        let task = Self::reading(result_bytes, 2);
        match work.kind {
            WorkKind::Prove => task.plus(VERIFY_S_PER_COLUMN * workload.unit(work).columns),
            _ => task,
        }
    }

    /// Returns the derivation of the challenge from commits of this total size.
    pub(crate) fn challenge(commit_bytes: u64) -> Self {
        Self::reading(commit_bytes, 1).plus(SEED_S)
    }

    /// Returns the assembly of the proof, whose pieces have been verified.
    pub(crate) fn assemble(workload: &Workload) -> Self {
        Self::reading(workload.proof_bytes, 4)
    }
}

/// The coordinator's machine and network.
#[derive(Clone, Copy)]
pub(crate) struct Machine {
    pub cores: u32,
    /// Bandwidth in each direction, in Gbit/s.
    pub gbit: u32,
    /// Latency of one message, including the log write that precedes it.
    pub latency_ms: u64,
}

/// A queue of transfers on the coordinator's link.
#[derive(Clone, Copy)]
pub(crate) enum Flow {
    Send,
    Receive,
    /// Weights take minutes, and on a real link other blobs do not wait for them.
    SendWeights,
}

/// The state of the coordinator's resources. Each serves its requests in order of arrival.
pub(crate) struct Coordinator {
    machine: Machine,
    /// When each [`Flow`] of the link is next free.
    link_free_ms: [f64; 3],
    /// The end and the memory of the tasks that are running at `last_start_ms`.
    running: BinaryHeap<Reverse<(u64, u64)>>,
    last_start_ms: u64,
    core_seconds: f64,
    traffic_bytes: u64,
    stored_bytes: u64,
    peak_task_bytes: u64,
}

impl Coordinator {
    pub(crate) fn new(machine: Machine) -> Self {
        Self {
            machine,
            link_free_ms: [0.0; 3],
            running: BinaryHeap::new(),
            last_start_ms: 0,
            core_seconds: 0.0,
            traffic_bytes: 0,
            stored_bytes: 0,
            peak_task_bytes: 0,
        }
    }

    /// Transfers bytes, and returns when they have arrived.
    pub(crate) fn transfer(&mut self, now_ms: u64, flow: Flow, bytes: u64) -> u64 {
        self.traffic_bytes += bytes;
        self.core_seconds += TRANSFER_S_PER_BYTE * bytes as f64;
        let duration_ms = bytes as f64 * 8.0 / (f64::from(self.machine.gbit) * 1e6);
        let free_ms = &mut self.link_free_ms[flow as usize];
        *free_ms = free_ms.max(now_ms as f64) + duration_ms;
        // A short message has its own stream, and does not wait for large blobs.
        let sent_ms = if duration_ms < 1.0 {
            now_ms
        } else {
            *free_ms as u64
        };
        sent_ms + self.machine.latency_ms
    }

    /// Counts a blob that is written to disk.
    pub(crate) fn store(&mut self, bytes: u64) {
        self.stored_bytes += bytes;
    }

    /// Runs a task once a core and its memory are free, and returns when it ends. A task that
    /// exceeds the memory budget runs alone.
    pub(crate) fn run(&mut self, now_ms: u64, task: Task) -> u64 {
        let mut start_ms = now_ms.max(self.last_start_ms);
        let mut memory_bytes = task.memory_bytes
            + self
                .running
                .iter()
                .map(|Reverse((_, bytes))| bytes)
                .sum::<u64>();
        while let Some(&Reverse((end_ms, bytes))) = self.running.peek()
            && (end_ms <= start_ms
                || self.running.len() >= self.machine.cores as usize
                || memory_bytes > CHECK_MEMORY_BYTES)
        {
            self.running.pop();
            start_ms = start_ms.max(end_ms);
            memory_bytes -= bytes;
        }
        let end_ms = start_ms + (task.seconds * 1e3).ceil() as u64;
        self.running.push(Reverse((end_ms, task.memory_bytes)));
        self.last_start_ms = start_ms;
        self.core_seconds += task.seconds;
        self.peak_task_bytes = self.peak_task_bytes.max(memory_bytes);
        end_ms
    }

    /// Returns the mean cost of a job. The memory omits the registration and its circuits.
    pub(crate) fn cost_per_job(&self, jobs: u32) -> CoordinatorCost {
        CoordinatorCost {
            core_seconds: self.core_seconds / f64::from(jobs),
            traffic_bytes: self.traffic_bytes / u64::from(jobs),
            disk_write_bytes: Some(self.stored_bytes / u64::from(jobs)),
            peak_memory_bytes: BASE_MEMORY_BYTES
                + self.peak_task_bytes
                + self.stored_bytes.min(BLOB_CACHE_BYTES),
        }
    }
}
