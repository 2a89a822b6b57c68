//! Reports a job to its submitter: progress through each phase with a time estimate, node
//! incidents, and the final result.

use std::sync::Arc;
use std::time::{Duration, Instant};

use obelysk_coordinator_core::{JobEvent, JobId, NodeId, Report};
use tokio::sync::{mpsc, oneshot};

pub use obelysk_net::submit::{JobResult, Phase};

/// Number of events by which a slow reader may lag. Further events are dropped, but never the
/// result.
const MAX_EVENTS: usize = 1024;

/// A progress update of a job, for display.
#[derive(Debug, Clone, PartialEq)]
pub struct Progress {
    /// The phase: a kind of work, `challenge` or `finish`.
    pub phase: &'static str,
    /// Number of finished work items in this phase.
    pub done: u32,
    /// Total number of work items in this phase.
    pub total: u32,
    /// Time since the job started.
    pub elapsed: Duration,
    /// Estimated time left **in this phase**, at the rate so far.
    pub eta: Option<Duration>,
    /// The node that the event concerns, if any, as `name (node 3)`.
    pub node: Option<String>,
    /// Description of an incident, such as a lost item, a failure, a quarantine or a wait. Empty
    /// for plain progress.
    pub text: String,
}

/// The outcome of a job that was proved.
pub(super) struct ProvedJob {
    pub(super) proof: Arc<Vec<u8>>,
    pub(super) report: Report,
    /// Names of the nodes that contributed.
    pub(super) nodes: Vec<String>,
}

/// The phase that a job is in, and its progress in work items.
#[derive(Debug, Clone, Copy)]
struct CurrentPhase {
    name: &'static str,
    since: Instant,
    done: u32,
    total: u32,
}

/// The scheduler's side of a [`JobHandle`](crate::jobs::JobHandle).
#[derive(Debug)]
pub(super) struct Watcher {
    events: mpsc::Sender<Progress>,
    result: oneshot::Sender<Result<JobResult, String>>,
    started: Instant,
    phase: CurrentPhase,
}

pub(super) type WatcherReceivers = (
    mpsc::Receiver<Progress>,
    oneshot::Receiver<Result<JobResult, String>>,
);

impl Watcher {
    pub(super) fn new() -> (Self, WatcherReceivers) {
        let (events, event_receiver) = mpsc::channel(MAX_EVENTS);
        let (result, result_receiver) = oneshot::channel();
        let now = Instant::now();
        (
            Self {
                events,
                result,
                started: now,
                phase: CurrentPhase {
                    name: "forward",
                    since: now,
                    done: 0,
                    total: 0,
                },
            },
            (event_receiver, result_receiver),
        )
    }

    /// Updates the current phase from a scheduler event and sends the submitter a [`Progress`].
    pub(super) fn notify(&mut self, event: &JobEvent, node_name: &dyn Fn(NodeId) -> String) {
        let (node, text) = match event {
            JobEvent::Accepted {
                work,
                node,
                done,
                total,
            } => {
                self.enter_phase(work.kind.name(), *done, *total);
                (Some(*node), String::new())
            }
            JobEvent::Challenged => {
                self.enter_phase("challenge", 1, 1);
                (None, String::new())
            }
            JobEvent::Finishing => {
                self.enter_phase("finish", 0, 1);
                (None, String::new())
            }
            JobEvent::Redo { work, reason } => (None, format!("{work} is done again: {reason}")),
            JobEvent::Disputed { work, node, reason } => {
                (Some(*node), format!("{work} is disputed: {reason}"))
            }
            JobEvent::Lost { work, node, reason } => (
                Some(*node),
                format!("{work} goes to another node: {reason}"),
            ),
            JobEvent::Failed { work, node, reason } => (
                Some(*node),
                format!("{work} failed and is tried again: {reason}"),
            ),
            JobEvent::Quarantined { node, reason } => {
                (Some(*node), format!("quarantined: {reason}"))
            }
            JobEvent::Stuck { reason } => (
                None,
                format!("waiting: the coordinator cannot store results: {reason}"),
            ),
            JobEvent::Waiting { left_ms } => (
                None,
                format!(
                    "waiting: no node can work on this job; it fails within {} s unless one joins",
                    left_ms / 1000
                ),
            ),
        };
        self.send(node.map(node_name), text);
    }

    /// Sends the submitter a remark about its job.
    pub(super) fn note(&self, text: String) {
        self.send(None, text);
    }

    fn send(&self, node: Option<String>, text: String) {
        let CurrentPhase {
            name: phase,
            since,
            done,
            total,
        } = self.phase;
        let time_per_item = (done > 0).then(|| since.elapsed() / done);
        let eta = time_per_item.map(|pace| pace * total.saturating_sub(done));

        // A lagging reader loses only counts that later events would have replaced anyway.
        let _ = self.events.try_send(Progress {
            phase,
            done,
            total,
            elapsed: self.started.elapsed(),
            eta,
            node,
            text,
        });
    }

    /// Returns whether the receiver of the result has been dropped.
    pub(super) fn is_closed(&self) -> bool {
        self.result.is_closed()
    }

    fn enter_phase(&mut self, phase: &'static str, done: u32, total: u32) {
        let since = if self.phase.name == phase {
            self.phase.since
        } else {
            Instant::now()
        };
        self.phase = CurrentPhase {
            name: phase,
            since,
            done,
            total,
        };
    }

    /// Sends the submitter the job's result, with the time spent in each phase.
    pub(super) fn send_result(self, job: JobId, outcome: Result<ProvedJob, String>) {
        let finish_s = self.phase.since.elapsed().as_secs_f64();
        let total_s = self.started.elapsed().as_secs_f64();
        let result = outcome.map(
            |ProvedJob {
                 proof,
                 report,
                 nodes,
             }| {
                let mut phases: Vec<Phase> = report
                    .phases
                    .iter()
                    .map(|(name, wall_ms, core_us)| Phase {
                        name: (*name).to_owned(),
                        wall_s: *wall_ms as f64 / 1e3,
                        core_s: *core_us as f64 / 1e6,
                    })
                    .collect();
                let core_s = phases.iter().map(|phase| phase.core_s).sum();
                phases.push(Phase {
                    name: "finish".to_owned(),
                    wall_s: finish_s,
                    core_s: 0.0,
                });
                phases.push(Phase {
                    name: "total".to_owned(),
                    wall_s: total_s,
                    core_s,
                });
                JobResult {
                    job: job.0,
                    proof: proof.to_vec(),
                    phases,
                    peak_memory_bytes: report.peak_bytes,
                    nodes,
                }
            },
        );
        let _ = self.result.send(result);
    }
}
