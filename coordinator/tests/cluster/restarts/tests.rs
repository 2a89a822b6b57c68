//! Runs the restart simulation over many seeds, and checks that it detects injected bugs.

use super::{BOUNDARY_BYTES, Bug, Simulation, is_large_cluster, key_of};
use obelysk_test_support::SplitMix64;
use obelysk_test_support::quick_or_long;

use crate::group_rules::{Coverage, GroupBug};
use crate::toy::{expected_proof, spec};
use std::sync::atomic::{AtomicU64, Ordering};

/// Number of simulated runs in a normal test, which takes a few seconds.
const RUNS: u64 = 2000;
/// Each injected bug must be detected within this many runs.
const MAX_RUNS_TO_DETECT: u64 = 500;
const MILLION: u64 = 1_000_000;
/// Number of seeds that a thread claims at a time.
const SEEDS_PER_BLOCK: u64 = 10_000;

/// What a run that kept all invariants went through.
struct Run {
    had_restart: bool,
    /// The number of leases granted for items that already had one.
    second_leases: usize,
    coverage: Coverage,
}

fn simulate(seed: u64, bug: Bug, traced: bool) -> Result<Run, String> {
    let groups = if is_large_cluster(seed) {
        8 + SplitMix64::new(!seed).below(6) as u32
    } else {
        1 + SplitMix64::new(!seed).below(5) as u32
    };
    let spec = spec(groups, seed);
    let mut simulation = Simulation::new(seed, &spec, groups, bug, traced);
    let liars: Vec<u8> = simulation
        .machines
        .iter()
        .filter(|(_, machine)| !machine.is_honest())
        .map(|(key, _)| *key)
        .collect();
    let outcome = simulation.run_to_end();
    let log = simulation.log.as_deref().unwrap_or_default();
    let trace_tail = || log[log.len().saturating_sub(300)..].join("\n");
    let with_context = |error: String| {
        format!(
            "{error}\nterm {}, liars {liars:?}\n{}",
            simulation.term,
            trace_tail()
        )
    };
    outcome.map_err(with_context)?;
    let falsely_accused = simulation
        .audit
        .quarantined
        .iter()
        .find(|key| liars.iter().all(|liar| key_of(*liar) != **key));
    if let Some(key) = falsely_accused {
        return Err(with_context(format!("honest {key} quarantined")));
    }
    let run = Run {
        had_restart: simulation.term > 1,
        second_leases: simulation.audit.second_leases,
        coverage: simulation.coverage,
    };
    match &simulation.client_outcome {
        Some(Ok(proof)) if *proof == expected_proof(&spec, BOUNDARY_BYTES) => Ok(run),
        Some(Ok(_)) => Err(with_context(
            "the proof differs from that of a fault-free run".to_owned(),
        )),
        // Three machines dying or stalling on the same item is a coincidence here, but the
        // scheduler cannot distinguish it from an item that crashes nodes.
        Some(Err(failure)) if simulation.audit.justifies_failure(failure) => Ok(run),
        Some(Err(failure)) => Err(with_context(format!(
            "the job failed although it should have succeeded: {failure}"
        ))),
        None => Err(with_context(
            "the client never received an outcome".to_owned(),
        )),
    }
}

/// Simulates one run, catching panics. A failed run is repeated with tracing.
fn simulate_with_diagnostics(seed: u64, bug: Bug) -> Result<Run, String> {
    let attempt = |traced| {
        std::panic::catch_unwind(|| simulate(seed, bug, traced))
            .unwrap_or_else(|_| Err("panicked".to_owned()))
    };
    attempt(false).or_else(|untraced_error| {
        attempt(true).and(Err(format!(
            "{untraced_error}, but the run passed when repeated with tracing"
        )))
    })
}

fn run_seeds(seeds: std::ops::Range<u64>) {
    let total = seeds.end - seeds.start;
    let mut runs_with_restart = 0;
    let mut runs_with_restart_and_race = 0;
    let mut coverage = Coverage::default();
    for seed in seeds {
        match simulate_with_diagnostics(seed, Bug::None) {
            Ok(run) => {
                runs_with_restart += u64::from(run.had_restart);
                runs_with_restart_and_race += u64::from(run.had_restart && run.second_leases > 0);
                coverage += run.coverage;
            }
            Err(error) => {
                panic!("run {seed}: {error}\nrun {seed} failed; OBELYSK_SIM_SEED={seed} replays it")
            }
        }
    }
    println!(
        "{total} runs, {runs_with_restart} with more than one leader, \
         {runs_with_restart_and_race} of those with second leases; {coverage:?}"
    );
    let rarest = (coverage.contested_boundaries)
        .min(coverage.rejected_pieces)
        .min(coverage.lost_states);
    assert!(
        total < 100 || rarest * 200 > total,
        "too few runs need the rules of layer groups"
    );
    assert!(
        total < 100 || runs_with_restart * 2 > total,
        "too few runs had a restart"
    );
    assert!(
        total < 100 || runs_with_restart_and_race * 50 > total,
        "too few runs had both restarts and second leases"
    );
}

/// Reads a number from an environment variable.
fn env_number(name: &str) -> Option<u64> {
    std::env::var(name).ok().and_then(|text| text.parse().ok())
}

#[test]
fn runs_with_restarts_produce_the_same_proof() {
    match env_number("OBELYSK_SIM_SEED") {
        Some(seed) => run_seeds(seed..seed + 1),
        None => run_seeds(0..quick_or_long(RUNS / 10, RUNS)),
    }
}

#[test]
#[ignore = "long: a million runs take an hour or more on two cores"]
fn a_million_lives_with_restarts() {
    // Seeds are claimed in order, so that an interrupted test can be resumed with
    // `OBELYSK_SIM_FROM`. With `OBELYSK_SIM_UNTIL`, `.ci/long` divides them among its parts.
    let end = env_number("OBELYSK_SIM_UNTIL").unwrap_or(MILLION);
    let next_seed = AtomicU64::new(env_number("OBELYSK_SIM_FROM").unwrap_or(0));
    std::thread::scope(|threads| {
        for _ in 0..std::thread::available_parallelism().map_or(1, std::num::NonZero::get) {
            threads.spawn(|| {
                loop {
                    let first_seed = next_seed.fetch_add(SEEDS_PER_BLOCK, Ordering::Relaxed);
                    if first_seed >= end {
                        break;
                    }
                    println!("starting at run {first_seed}");
                    run_seeds(first_seed..end.min(first_seed + SEEDS_PER_BLOCK));
                }
            });
        }
    });
}

#[test]
fn injected_bugs_are_detected() {
    for bug in [
        Bug::NoFence,
        Bug::EarlyOutput,
        Bug::LostAcceptance,
        Bug::SameEpochs,
        Bug::Group(GroupBug::NoContest),
        Bug::Group(GroupBug::WrongBoundary),
        Bug::Group(GroupBug::NoStates),
        Bug::Group(GroupBug::SharedBlame),
        Bug::Group(GroupBug::SoleBlame),
        Bug::Group(GroupBug::SilentLoss),
    ] {
        let found = (0..MAX_RUNS_TO_DETECT).find_map(|seed| {
            simulate_with_diagnostics(seed, bug)
                .err()
                .map(|error| (seed, error))
        });
        let (seed, error) = found
            .unwrap_or_else(|| panic!("{bug:?} was not detected in {MAX_RUNS_TO_DETECT} runs"));
        // The bug must be what fails the run.
        let fixed = simulate_with_diagnostics(seed, Bug::None);
        assert_eq!(fixed.err(), None, "run {seed}");
        println!(
            "{bug:?} is detected in run {seed}: {}",
            error.lines().next().unwrap_or_default()
        );
    }
}
