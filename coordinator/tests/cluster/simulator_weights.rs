//! Simulates fleets in virtual time whose nodes fetch a group's weights when they are first
//! assigned work on it.

use crate::simulator_fleet::{FleetSimulation, Machine, job, machine};

/// Fifty times the duration of an item.
const FETCH_MS: u64 = 20_000;

/// Returns a machine that starts without weights. `speed` is a percentage of the reference
/// machine's.
fn fetching_machine(speed: u64) -> Machine {
    Machine {
        fetch_ms: FETCH_MS,
        ..machine(speed)
    }
}

/// Proves three jobs on four machines, and returns the number of downloads. It would be 16 if each
/// item's weights went to one machine, and 64 if they went to all.
fn downloads(seed: u64) -> usize {
    let mut simulation = FleetSimulation::new(seed, &[fetching_machine(100); 4]);
    for n in 1..=3 {
        // Each job has 16 groups, priority 5 and no memory estimates.
        simulation.submit(job(n), 16, 5, Vec::new());
    }
    simulation.run_to_end();
    let end_times_ms: Vec<u64> = (1..=3).map(|n| simulation.proved_at(job(n))).collect();
    println!(
        "{end_times_ms:?} ms, {} groups fetched by four machines, {} second leases",
        simulation.fetched_groups.len(),
        simulation.second_leases
    );
    assert!(
        simulation.loss_reasons.is_empty(),
        "{:?}",
        simulation.loss_reasons
    );
    simulation.fetched_groups.len()
}

/// A node that has finished its own groups steals another node's item only if it would finish
/// sooner, including the time to fetch the weights.
#[test]
fn work_goes_to_nodes_that_already_have_the_weights() {
    let counts = [0, 1, 2].map(downloads);
    assert!(counts.iter().sum::<usize>() <= 3 * 24, "{counts:?}");
}

/// The download makes enough progress to keep the lease alive, but would take half a day.
#[test]
fn a_very_slow_download_cannot_hold_a_group_indefinitely() {
    let slow = Machine {
        fetch_ms: 12 * 3_600_000,
        ..machine(100)
    };
    let mut simulation = FleetSimulation::new(4, &[slow, machine(100)]);
    simulation.submit(job(1), 6, 5, Vec::new());
    simulation.run_to_end();
    let elapsed_ms = simulation.proved_at(job(1));
    println!("{elapsed_ms} ms");
    assert!(elapsed_ms < 320 * 60_000, "{elapsed_ms} ms");
}
