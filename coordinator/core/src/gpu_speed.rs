//! Rates a GPU node by its GPU. Calibration would measure only how fast its host launches kernels.

use obelysk_wire::MAX_CORES;

use crate::fleet::REFERENCE_CORE_SPEED;
use crate::state::State;
use crate::types::NodeId;

/// The core-microseconds of committing to, proving and opening a layer of Llama 3 70B for 1,024
/// tokens. They were measured on an EPYC core, which is about as fast as the reference core.
const REFERENCE_LAYER_US: u64 = 112_000_000;
/// Two GPUs count as equal if their speeds differ by at most `1 / NOISE_DIVISOR` of the higher.
/// Clocks and temperatures cause such differences, which are too small to be worth moving a group.
const NOISE_DIVISOR: u64 = 5;

impl State {
    /// Rates a node by the time that its GPU needs for a layer of Llama 3 70B with 1,024 tokens, or
    /// by its cores if that is `None`. It affects only scheduling.
    pub fn set_gpu_speed(&mut self, node: NodeId, layer_us: Option<u64>) {
        if self.members.get(node).is_none() {
            return;
        }
        let speed = layer_us.map(|layer_us| {
            let measured = (REFERENCE_LAYER_US * REFERENCE_CORE_SPEED / layer_us.max(1)).clamp(
                REFERENCE_CORE_SPEED,
                REFERENCE_CORE_SPEED * u64::from(MAX_CORES),
            );
            let machines = self.fleet.machines.values();
            machines
                .filter_map(|machine| machine.gpu_speed)
                .filter(|known| known.abs_diff(measured) <= measured.max(*known) / NOISE_DIVISOR)
                .min_by_key(|known| known.abs_diff(measured))
                .unwrap_or(measured)
        });
        let machine = self.fleet.machines.entry(node).or_default();
        machine.gpu_speed = speed;
        if speed.is_some() {
            for key in std::mem::take(&mut machine.restored_costs) {
                self.fleet.forget_cost(key);
            }
        }
        self.members.touch(node);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use obelysk_net::engine::{Verdict, WorkKind};
    use obelysk_wire::BlobRef;

    use super::*;
    use crate::messages::{Effect, Input};
    use crate::types::{JobId, Policy, Work};

    const MODEL: [u8; 32] = [7; 32];
    const JOB: JobId = JobId([1; 32]);
    const H100_US: u64 = 156_000;
    const RTX_4090_US: u64 = 440_000;

    /// Returns a cluster of nodes with 16 cores each, whose calibrations differ widely.
    fn cluster(gpus: &[Option<u64>]) -> State {
        let mut state = State::new(Policy {
            lease_ms: 60_000,
            away_grace_ms: 500,
            wait_deadline_ms: 10_000,
            retry_pause_ms: 1,
        });
        for (number, layer_us) in (1..).zip(gpus) {
            let node = NodeId(number);
            let measured = Input::NodeMeasured {
                node,
                core_us: Some([50_000 * u64::from(number); 4]),
                memory_bytes: 0,
            };
            state.apply(0, measured);
            let joined = Input::NodeJoined {
                node,
                models: BTreeSet::from([MODEL]),
                cores: 16,
                held: BTreeSet::new(),
            };
            state.apply(0, joined);
            state.set_gpu_speed(node, *layer_us);
        }
        state
    }

    fn submit(state: &mut State, groups: u32) -> Vec<Effect> {
        let job = Input::JobSubmitted {
            job: JOB,
            model: MODEL,
            spec: BlobRef::of(b"spec"),
            groups,
        };
        let effects = state.apply(0, job);
        assert_eq!(state.audit(), Ok(()));
        effects
    }

    /// Returns the number of groups that each node with any is assigned.
    fn shares(gpus: &[Option<u64>], groups: u32) -> Vec<u32> {
        let mut state = cluster(gpus);
        submit(&mut state, groups);
        let mut shares = BTreeMap::new();
        for node in (0..groups).filter_map(|group| state.jobs[&JOB].assigned_node(group)) {
            *shares.entry(node).or_default() += 1;
        }
        shares.into_values().collect()
    }

    #[test]
    fn equal_gpus_rate_equally_despite_noise() {
        let gpus =
            [92, 108, 100, 95, 104, 97, 107, 93].map(|percent| Some(H100_US * percent / 100));
        let state = cluster(&gpus);
        assert!((2..=8).all(|node| state.speed(NodeId(node)) == state.speed(NodeId(1))));
        assert_eq!(shares(&gpus, 16), [2; 8]);
    }

    #[test]
    fn shares_follow_the_kind_of_device() {
        let fleet = [None, Some(H100_US), Some(RTX_4090_US)];
        assert_eq!(shares(&fleet, 16), [12, 4], "the CPU gets none");
        assert_eq!(shares(&fleet, 80), [1, 59, 20]);
    }

    #[test]
    fn claims_are_bounded_and_a_lost_gpu_leaves_the_cores() {
        let mut state = cluster(&[Some(0), Some(u64::MAX)]);
        let cores = |state: &State, node| state.speed(NodeId(node)) / REFERENCE_CORE_SPEED;
        assert_eq!([cores(&state, 1), cores(&state, 2)], [MAX_CORES.into(), 1]);
        state.set_gpu_speed(NodeId(1), None);
        assert_eq!(cores(&state, 1), 16);
    }

    #[test]
    fn the_cost_of_a_gpus_item_ignores_the_cpu_time_of_its_process() {
        let work = Work::new(WorkKind::Forward, 0);
        for core_us in [1, 2_000_000] {
            let mut state = cluster(&[Some(H100_US)]);
            let epoch = submit(&mut state, 1)
                .iter()
                .find_map(|effect| match effect {
                    Effect::Assign { epoch, .. } => Some(*epoch),
                    _ => None,
                });
            let epoch = epoch.expect("the first item is leased");
            let done = Input::WorkDone {
                node: NodeId(1),
                epoch,
                output: BlobRef::of(b"state"),
                core_us,
                peak_bytes: 1,
            };
            state.apply(H100_US / 1000, done);
            let verdict = Input::CheckResult {
                job: JOB,
                work,
                epoch,
                verdict: Verdict::Accept,
            };
            state.apply(H100_US / 1000, verdict);
            assert!(
                state
                    .fleet
                    .cost(crate::JobId([0; 32]), MODEL, work)
                    .abs_diff(REFERENCE_LAYER_US)
                    < 1000
            );
        }
    }
}
