//! Records the time and memory that a proof took, in this process or on nodes.

use obelysk_net::submit::JobResult;
use obelysk_net::usage;
use obelysk_shard::local::Phases;
use serde::Serialize;
use std::time::{Duration, Instant};

/// The duration of one phase.
#[derive(Clone, Debug, Serialize)]
#[non_exhaustive]
pub struct PhaseTime {
    /// Name of the phase.
    pub name: String,
    /// Wall-clock time. The phases of a cluster overlap.
    pub seconds: f64,
    /// CPU time over all nodes, if it is known per phase.
    pub core_seconds: Option<f64>,
}

/// The cost of a proof.
#[derive(Clone, Debug, Default)]
pub struct Cost {
    /// Wall-clock time from a loaded model or running nodes to the verified proof.
    pub seconds: f64,
    /// CPU time of this process and all nodes.
    pub core_seconds: f64,
    /// Largest resident memory of any one process.
    pub peak_memory_bytes: u64,
    /// Number of nodes that contributed, or 0 for a proof made in this process.
    pub nodes: usize,
    /// Time per phase.
    pub phases: Vec<PhaseTime>,
}

impl Cost {
    /// Adds the cost that a coordinator has reported for one statement.
    pub(super) fn add_result(&mut self, result: &JobResult) {
        let peak_memory_bytes = result.peak_memory_bytes.max(usage::peak_memory_bytes());
        self.peak_memory_bytes = self.peak_memory_bytes.max(peak_memory_bytes);
        self.nodes = self.nodes.max(result.nodes.len());
        for phase in &result.phases {
            if phase.name == "total" {
                self.seconds += phase.wall_s;
                self.core_seconds += phase.core_s;
                continue;
            }
            let core_seconds = (phase.core_s > 0.0).then_some(phase.core_s);
            match self.phases.iter_mut().find(|sum| sum.name == phase.name) {
                Some(sum) => {
                    sum.seconds += phase.wall_s;
                    let parts = sum.core_seconds.into_iter().chain(core_seconds);
                    sum.core_seconds = parts.reduce(|a, b| a + b);
                }
                None => self.phases.push(PhaseTime {
                    name: phase.name.clone(),
                    seconds: phase.wall_s,
                    core_seconds,
                }),
            }
        }
    }
}

/// Measures the cost of a proof in this process.
pub(super) struct Stopwatch {
    started: Instant,
    cpu_before: Duration,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        Self {
            started: Instant::now(),
            cpu_before: usage::cpu_time(),
        }
    }

    /// Returns the time so far, as that of one phase.
    pub(super) fn phase(&self, name: &str) -> PhaseTime {
        PhaseTime {
            name: name.to_owned(),
            seconds: self.started.elapsed().as_secs_f64(),
            core_seconds: Some((usage::cpu_time() - self.cpu_before).as_secs_f64()),
        }
    }

    /// Returns the cost so far. Its phases are `first`, if there is one, and then the prover's.
    pub(super) fn cost(&self, first: Option<PhaseTime>, phases: Phases) -> Cost {
        let phases = phases.0.into_iter().map(|(name, time)| PhaseTime {
            name: name.into(),
            seconds: time.as_secs_f64(),
            core_seconds: None,
        });
        Cost {
            seconds: self.started.elapsed().as_secs_f64(),
            core_seconds: (usage::cpu_time() - self.cpu_before).as_secs_f64(),
            peak_memory_bytes: usage::peak_memory_bytes(),
            nodes: 0,
            phases: first.into_iter().chain(phases).collect(),
        }
    }
}
