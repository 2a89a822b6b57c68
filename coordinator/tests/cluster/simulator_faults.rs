//! Simulates single faults in virtual time, using the fleets of `simulator_fleet`: an item that
//! crashes nodes, an unexpectedly slow machine, a machine that fakes progress, and jumps of the
//! coordinator's clock.

use crate::simulator_fleet::{FleetSimulation, Machine, job, machine};
use obelysk_coordinator::core::{MAX_NODE_DEATHS, Work};
use obelysk_net::engine::WorkKind;
use obelysk_test_support::quick_or_long;

/// Returns the completion time of a twelve-group job on three machines of reference speed.
fn baseline_ms(seed: u64) -> u64 {
    let mut simulation = FleetSimulation::new(seed, &[machine(100); 3]);
    // The arguments are the job, its number of groups, its priority and its memory estimates.
    simulation.submit(job(1), 12, 5, Vec::new());
    simulation.run_to_end();
    simulation.proved_at(job(1))
}

#[test]
fn an_item_that_takes_nodes_down_fails_its_job_with_their_names_and_the_fleet_survives() {
    for seed in 0..20 {
        let mut simulation = FleetSimulation::new(seed, &[machine(100); 6]);
        let lethal_item = Work::new(WorkKind::OF_GROUP[seed as usize % 3], seed as u32 % 5);
        simulation.lethal_item = Some((job(1), lethal_item));
        simulation.submit(job(1), 5, 5, Vec::new());
        simulation.submit(job(2), 5, 5, Vec::new());
        simulation.run_to_end();
        let (_, end) = &simulation.outcomes[&job(1)];
        let failure = end.as_ref().expect_err("no node can finish the item");
        assert!(
            failure.contains(&format!("{lethal_item} took down {MAX_NODE_DEATHS} nodes")),
            "run {seed}: {failure}"
        );
        let victims: Vec<_> = simulation
            .assignments
            .iter()
            .filter(|(_, id, work, _)| (*id, *work) == (job(1), lethal_item))
            .collect();
        assert_eq!(victims.len(), MAX_NODE_DEATHS, "run {seed}: {victims:?}");
        assert!(
            victims
                .iter()
                .all(|(.., node)| failure.contains(&node.to_string())),
            "run {seed}: {failure}"
        );
        // The surviving nodes redo the work that the other job lost with the crashed nodes.
        simulation.proved_at(job(2));
        assert_eq!(
            simulation.connected_nodes(),
            6 - MAX_NODE_DEATHS,
            "run {seed}"
        );
    }
}

#[test]
fn an_unexpectedly_slow_machine_is_overtaken_without_its_leases_expiring() {
    let mut second_leases = 0;
    for seed in 0..quick_or_long(5, 20) {
        let slow = Machine {
            uncalibrated: true,
            ..machine(5)
        };
        let mut simulation =
            FleetSimulation::new(seed, &[slow, machine(100), machine(100), machine(100)]);
        simulation.submit(job(1), 12, 5, Vec::new());
        simulation.run_to_end();
        let baseline_time_ms = baseline_ms(seed);
        let mixed_time_ms = simulation.proved_at(job(1));
        // The slow machine alone would take more than thirty times as long. The scheduler cannot
        // detect that it is slow until it has seen four items of a kind.
        assert!(
            mixed_time_ms <= 6 * baseline_time_ms,
            "run {seed}: {mixed_time_ms} ms, against {baseline_time_ms} ms without the slow \
             machine"
        );
        // The machine reports progress, so none of its leases expire: it is slow, not dead.
        assert!(
            simulation.loss_reasons.is_empty(),
            "run {seed}: {:?}",
            simulation.loss_reasons
        );
        second_leases += simulation.second_leases;
    }
    assert!(second_leases > 0, "no item got a second lease");
}

#[test]
fn a_node_that_fakes_progress_cannot_hold_an_item_indefinitely() {
    for permille in [0, 500, 950] {
        for seed in 0..quick_or_long(1, 10) {
            let faker = Machine {
                fake_progress: Some(permille),
                ..machine(100)
            };
            let mut simulation =
                FleetSimulation::new(seed, &[faker, machine(100), faker, machine(100)]);
            simulation.submit(job(1), 12, 5, Vec::new());
            simulation.run_to_end();
            // Without timing data for a kind of work, a group is allowed 64 one-minute leases. A
            // thousand leases would take sixteen hours.
            let finished_ms = simulation.proved_at(job(1));
            assert!(
                finished_ms < 6 * 3_600_000,
                "run {seed}, fake progress from {permille} permille: {finished_ms} ms"
            );
            // The reports keep a lease alive until they reach 1000 permille, one in 54 seconds.
            let reports_last_ms = u64::from(1000 - permille) * 54_000;
            assert!(
                simulation.loss_reasons.is_empty() || finished_ms > reports_last_ms,
                "run {seed}: {:?}",
                simulation.loss_reasons
            );
        }
    }
}

/// A node claims such a high speed that every group is assigned to it, but it never finishes an
/// item. The other nodes must still complete the job within a few of its straggler timeouts.
#[test]
fn a_false_speed_delays_a_job_by_a_few_timeouts_only() {
    for permille in [0, 950] {
        for seed in 0..5 {
            let false_speed = Machine {
                fake_progress: Some(permille),
                claimed_cores: Some(u32::MAX),
                ..machine(6400)
            };
            let mut simulation =
                FleetSimulation::new(seed, &[false_speed, machine(100), machine(100)]);
            simulation.submit(job(1), 12, 5, Vec::new());
            simulation.run_to_end();
            let finished_ms = simulation.proved_at(job(1));
            assert!(
                finished_ms < 4 * 3_600_000,
                "run {seed}, fake progress from {permille} permille: {finished_ms} ms"
            );
        }
    }
}

#[test]
fn clock_jumps_neither_expire_leases_nor_stall_a_job() {
    const DAY_MS: u64 = 86_400_000;
    for seed in 0..40 {
        let simulate = |jumps_ms| {
            let mut simulation =
                FleetSimulation::new(seed, &[machine(100), machine(60), machine(100)]);
            simulation.clock_offset_ms = DAY_MS / 2;
            simulation.max_clock_jump_ms = jumps_ms;
            simulation.submit(job(1), 8, 5, Vec::new());
            simulation.run_to_end();
            (simulation.proved_at(job(1)), simulation.loss_reasons)
        };
        let (steady_clock_ms, _) = simulate(0);
        let (jumping_clock_ms, loss_reasons) = simulate(DAY_MS);
        // The clock jumps about once a second to a random offset within a day, as often backwards
        // as forwards.
        assert!(loss_reasons.is_empty(), "run {seed}: {loss_reasons:?}");
        assert!(
            jumping_clock_ms <= steady_clock_ms * 2,
            "run {seed}: {jumping_clock_ms} ms against {steady_clock_ms} ms"
        );
    }
}
