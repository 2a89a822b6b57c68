//! Implements `scheduler`, which measures how long the scheduler takes to process one
//! input with a large simulated fleet and many work items. Nothing is proved.

use crate::output::Out;
use anyhow::{Result, anyhow};
use clap::Args;
use obelysk_coordinator::core::{Effect, Input, JobId, NodeId, Policy, State};
use obelysk_net::engine::Verdict;
use obelysk_wire::BlobRef;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const MODEL_ID: [u8; 32] = [1; 32];
const POLICY: Policy = Policy {
    lease_ms: 60_000,
    away_grace_ms: 20_000,
    wait_deadline_ms: 600_000,
    retry_pause_ms: 1000,
};
/// Virtual time between scheduler ticks, the same as in the server.
const TICK_MS: u64 = 50;

/// Arguments of `scheduler`.
#[derive(Debug, Args)]
pub struct SchedulerArgs {
    /// Number of simulated nodes.
    #[arg(long, default_value_t = 1000, value_parser = clap::value_parser!(u32).range(1..=10_000))]
    pub nodes: u32,
    /// Number of concurrent jobs.
    #[arg(long, default_value_t = 4, value_parser = clap::value_parser!(u32).range(1..=64))]
    pub jobs: u32,
    /// Number of segments per job. Each segment has four work items.
    #[arg(long, default_value_t = 625, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    pub segments: u32,
}

/// The scheduler with a simulated fleet, running in virtual time.
struct Simulation {
    state: State,
    now_ms: u64,
    /// Number of events scheduled so far, which orders events that have the same time.
    event_count: u64,
    events: BTreeMap<(u64, u64), Input>,
    /// Real time that the scheduler took for each input.
    latencies: Vec<Duration>,
    lease_count: usize,
    running_jobs: u32,
    failure: Option<String>,
}

/// Runs the benchmark and prints latency quantiles.
pub fn run(out: &Out, args: &SchedulerArgs) -> Result<()> {
    let mut simulation = Simulation {
        state: State::new(POLICY),
        now_ms: 0,
        event_count: 0,
        events: BTreeMap::new(),
        latencies: Vec::new(),
        lease_count: 0,
        running_jobs: args.jobs,
        failure: None,
    };
    for node in (1..=args.nodes).map(NodeId) {
        let slowdown = 1 + u64::from(node.0 % 4);
        simulation.schedule(
            0,
            Input::NodeMeasured {
                node,
                // These are the calibration times, in core-microseconds, of the four kinds of work.
                // A memory size of 0 means unknown.
                core_us: Some([50_000 * slowdown; 4]),
                memory_bytes: 0,
            },
        );
        let models = BTreeSet::from([MODEL_ID]);
        let held = BTreeSet::new();
        simulation.schedule(
            0,
            Input::NodeJoined {
                node,
                models,
                cores: 8,
                held,
            },
        );
    }
    for n in 0..args.jobs {
        let job = JobId(*blake3::hash(&n.to_le_bytes()).as_bytes());
        let spec = BlobRef::of(&job.0);
        simulation.schedule(
            1,
            Input::JobSubmitted {
                job,
                model: MODEL_ID,
                spec,
                groups: args.segments,
            },
        );
    }
    simulation.schedule(2, Input::Tick);
    let started = Instant::now();
    simulation.run_to_completion();
    let seconds = started.elapsed().as_secs_f64();
    if let Some(failure) = simulation.failure {
        return Err(anyhow!("a job failed: {failure}"));
    }
    simulation.latencies.sort_unstable();
    let quantile_ms = |permille: usize| {
        simulation.latencies[(simulation.latencies.len() - 1) * permille / 1000].as_secs_f64() * 1e3
    };
    let inputs = simulation.latencies.len();
    let leases = simulation.lease_count;
    out.json(&serde_json::json!({
        "nodes": args.nodes, "jobs": args.jobs, "segments": args.segments, "inputs": inputs, "leases": leases, "seconds": seconds,
        "p50_ms": quantile_ms(500), "p99_ms": quantile_ms(990), "max_ms": quantile_ms(1000),
    }));
    out.field(
        "fleet",
        format_args!(
            "{} nodes, {} jobs of {} segments",
            args.nodes, args.jobs, args.segments
        ),
    );
    out.field(
        "inputs",
        format_args!("{inputs}, {leases} leases, {seconds:.1} s in total"),
    );
    out.field(
        "per input",
        format_args!(
            "median {:.3} ms, p99 {:.3} ms, max {:.3} ms",
            quantile_ms(500),
            quantile_ms(990),
            quantile_ms(1000)
        ),
    );
    Ok(())
}

impl Simulation {
    fn schedule(&mut self, delay_ms: u64, input: Input) {
        self.event_count += 1;
        self.events
            .insert((self.now_ms + delay_ms, self.event_count), input);
    }

    fn run_to_completion(&mut self) {
        while self.running_jobs > 0 && self.failure.is_none() {
            let Some(((now, _), input)) = self.events.pop_first() else {
                return;
            };
            self.now_ms = now;
            if input == Input::Tick {
                self.schedule(TICK_MS, Input::Tick);
            }
            let started = Instant::now();
            let effects = self.state.apply(now, input);
            self.latencies.push(started.elapsed());
            effects
                .into_iter()
                .for_each(|effect| self.handle_effect(effect));
        }
    }

    fn handle_effect(&mut self, effect: Effect) {
        match effect {
            Effect::Assign {
                node,
                epoch,
                job,
                work,
                ..
            } => {
                self.lease_count += 1;
                // Nodes have four different speeds. The lease number (epoch) adds deterministic
                // jitter.
                let duration_ms = 200 * (1 + u64::from(node.0 % 4)) + epoch * 37 % 100;
                let name = [&job.0[..], &work.group.to_le_bytes(), &[work.kind.code()]].concat();
                self.schedule(
                    duration_ms / 2,
                    Input::Progress {
                        node,
                        epoch,
                        permille: 500,
                    },
                );
                let done = Input::WorkDone {
                    node,
                    epoch,
                    output: BlobRef::of(&name),
                    // All eight cores are busy for the whole duration.
                    core_us: 8 * duration_ms * 1000,
                    peak_bytes: 1,
                };
                self.schedule(duration_ms, done);
            }
            Effect::Check {
                job, work, epoch, ..
            } => {
                self.schedule(
                    1,
                    Input::CheckResult {
                        job,
                        work,
                        epoch,
                        verdict: Verdict::Accept,
                    },
                );
            }
            Effect::DeriveChallenge { job, commits, .. } => {
                self.schedule(
                    1,
                    Input::ChallengeDerived {
                        job,
                        commits,
                        result: Ok(BlobRef::of(b"challenge")),
                    },
                );
            }
            Effect::Finish { job, .. } => self.schedule(
                1,
                Input::Finished {
                    job,
                    result: Ok(BlobRef::of(b"proof")),
                },
            ),
            Effect::Publish { .. } => self.running_jobs -= 1,
            Effect::FailJob { failure, .. } => self.failure = Some(failure.to_string()),
            _ => {}
        }
    }
}
