//! Records node speeds, work costs and job priorities in the replicated log, at a bounded rate, so
//! that the next leader can restore them.
//!
//! These values affect only scheduling, never correctness. Without them, a new leader would have to
//! measure them again.

use obelysk_net::engine::WorkKind;

use crate::fact::{CostEstimates, Fact};
use crate::fleet::{Cost, MAX_CORE_US, MAX_COSTS, REFERENCE_CORE_SPEED};
use crate::ledger::{Ledger, Roster};
use crate::messages::Effect;
use crate::share_table::DEFAULT_PRIORITY;
use crate::state::State;
use crate::types::{JobId, NodeId, Work};

/// Minimum interval between two records of a model's cost estimates. They are recorded when a job
/// ends.
const COST_RECORD_INTERVAL_MS: u64 = 600_000;
/// A machine is recorded again when its calibration time changes by more than
/// `1 / SPEED_CHANGE_DIVISOR`. Repeated calibrations of one machine differ by less.
const SPEED_CHANGE_DIVISOR: u64 = 8;

impl State {
    pub(super) fn on_node_measured(
        &mut self,
        node: NodeId,
        core_us: Option<[u64; 4]>,
        memory_bytes: u64,
        effects: &mut Vec<Effect>,
    ) {
        self.fleet.set_calibration(node, core_us, memory_bytes);
        self.members.touch(node);
        self.record_machine(node, effects);
    }

    /// Records a machine's calibration time and memory if they differ from the recorded values.
    fn record_machine(&mut self, node: NodeId, effects: &mut Vec<Effect>) {
        let Some(machine) = self
            .fleet
            .machines
            .get_mut(&node)
            .filter(|machine| machine.calibration_us > 0)
        else {
            return;
        };
        let memory_bytes = machine.memory_bytes;
        let calibration_us = machine.calibration_us;
        let recorded_us = machine.recorded.0;
        // `recorded` is the logged pair (calibration time, memory). `rate_limits` is the pair of
        // limiters for (machines, jobs).
        let changed = calibration_us.abs_diff(recorded_us) > recorded_us / SPEED_CHANGE_DIVISOR
            || machine.recorded.1 != memory_bytes;
        if changed && self.fleet.rate_limits.0.try_acquire(node, self.now_ms) {
            machine.recorded = (calibration_us, memory_bytes);
            effects.push(Effect::Record(Fact::Measured {
                node,
                trial_us: calibration_us,
                memory_bytes,
            }));
        }
    }

    pub(super) fn on_job_sized(
        &mut self,
        job: JobId,
        priority: u8,
        peak_bytes: Vec<u64>,
        effects: &mut Vec<Effect>,
    ) {
        let previous_values = (
            self.shares.priority(job),
            self.fleet.group_peak_bytes.get(&job).cloned(),
        );
        self.shares.set_priority(job, priority);
        self.fleet.set_job_sizes(job, peak_bytes);
        let Some(open_job) = self.jobs.get_mut(&job) else {
            return;
        };
        open_job.touch_all();
        // A client that reconnects sends the same values again; only a change is recorded.
        if previous_values
            != (
                self.shares.priority(job),
                self.fleet.group_peak_bytes.get(&job).cloned(),
            )
        {
            self.record_job_requirements(job, effects);
        }
    }

    /// Records the changes to machines and jobs that the rate limit had deferred.
    pub(super) fn record_deferred(&mut self, effects: &mut Vec<Effect>) {
        for node in self.fleet.rate_limits.0.take_due(self.now_ms) {
            self.record_machine(node, effects);
        }
        for job in self.fleet.rate_limits.1.take_due(self.now_ms) {
            self.record_job_requirements(job, effects);
        }
    }

    /// Records a running job's priority and memory requirements, unless both are the defaults.
    pub(super) fn record_job_requirements(&mut self, job: JobId, effects: &mut Vec<Effect>) {
        let priority = self.shares.priority(job);
        let Some(groups) = self.jobs.get(&job).map(|job| job.groups as usize) else {
            return;
        };
        let mut peak_bytes = self
            .fleet
            .group_peak_bytes
            .get(&job)
            .cloned()
            .unwrap_or_default();
        peak_bytes.truncate(groups);
        let non_default = priority != DEFAULT_PRIORITY || !peak_bytes.is_empty();
        if non_default && self.fleet.rate_limits.1.try_acquire(job, self.now_ms) {
            effects.push(Effect::Record(Fact::Sized {
                job,
                priority,
                peak_bytes,
            }));
        }
    }

    /// Records a model's cost estimates, unless they were recorded recently.
    pub(super) fn record_cost_estimates(&mut self, model: [u8; 32], effects: &mut Vec<Effect>) {
        let now = self.now_ms;
        if self
            .fleet
            .recorded_ms
            .get(&model)
            .is_some_and(|at| now < at + COST_RECORD_INTERVAL_MS)
        {
            return;
        }
        // Only a few models are in use at a time. Old entries are dropped, so those models can be
        // recorded again at once.
        self.fleet
            .recorded_ms
            .retain(|_, at| now < *at + COST_RECORD_INTERVAL_MS);
        let costs = self
            .fleet
            .costs
            .range((model, Work::FIRST)..=(model, Work::LAST));
        // Peak memory is recorded as 0: the smallest observed value may come from a small job and
        // says nothing about the next leader's jobs.
        let costs: Vec<(Work, u64, u64)> = costs
            .map(|((_, work), cost)| (*work, cost.core_us, 0))
            .collect();
        let quartile = |kind: WorkKind| Some((kind, self.fleet.quartile(model, kind)?));
        let quartiles = WorkKind::OF_GROUP
            .into_iter()
            .filter_map(quartile)
            .collect();
        if !costs.is_empty() {
            self.fleet.recorded_ms.insert(model, now);
            effects.push(Effect::Record(Fact::Learned {
                model,
                learned: CostEstimates { costs, quartiles },
            }));
        }
    }

    /// Restores the speeds, costs and priorities that earlier leaders recorded.
    pub(super) fn restore_estimates(&mut self, ledger: &Ledger, roster: &Roster) {
        // Machines come first, because the results below are scaled by their speeds.
        for (key, calibration_us, memory_bytes) in ledger.machines() {
            let Some(node) = roster.number(key) else {
                continue;
            };
            let machine = self.fleet.machines.entry(node).or_default();
            machine.calibration_us = calibration_us;
            machine.memory_bytes = memory_bytes;
            machine.recorded = (calibration_us, memory_bytes);
        }
        for (model, estimates) in ledger.learned() {
            for &(work, core_us, _) in &estimates.costs {
                self.set_cost_if_unknown(
                    model,
                    work,
                    Cost {
                        core_us: core_us.clamp(1, MAX_CORE_US),
                        estimate_us: 0,
                        peak_bytes: 0,
                    },
                );
            }
            self.fleet.quartiles.extend(
                estimates
                    .quartiles
                    .iter()
                    .map(|(kind, ms)| ((model, *kind), *ms)),
            );
        }
        for (id, open_job) in ledger.open_jobs() {
            if let Some((priority, peak_bytes)) = &open_job.sized {
                self.shares.set_priority(id, *priority);
                self.fleet.set_job_sizes(id, peak_bytes.clone());
            }
            for (work, result) in &open_job.accepted {
                let Some(node) = roster.number(result.node) else {
                    continue;
                };
                // Scale the node's CPU time to the reference core, to which all costs are relative.
                let core_us = result
                    .core_us
                    .min(MAX_CORE_US)
                    .saturating_mul(self.fleet.core_speed(node))
                    / REFERENCE_CORE_SPEED;
                if !self.fleet.costs.contains_key(&(open_job.model, *work)) {
                    let machine = self.fleet.machines.entry(node).or_default();
                    machine.restored_costs.push((open_job.model, *work));
                }
                self.set_cost_if_unknown(
                    open_job.model,
                    *work,
                    Cost {
                        core_us: core_us.max(1),
                        estimate_us: 0,
                        peak_bytes: result.peak_bytes,
                    },
                );
                self.fleet
                    .last_node
                    .insert((open_job.model, work.group), node);
            }
        }
    }

    fn set_cost_if_unknown(&mut self, model: [u8; 32], work: Work, cost: Cost) {
        if self.fleet.costs.len() < MAX_COSTS && !self.fleet.costs.contains_key(&(model, work)) {
            self.fleet.set_cost((model, work), cost);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use obelysk_coordinator_consensus::Machine as _;
    use obelysk_net::engine::Verdict;
    use obelysk_net::identity::Id;
    use obelysk_wire::BlobRef;

    use super::*;
    use crate::ledger::Entry;
    use crate::messages::Input;
    use crate::types::Policy;

    const POLICY: Policy = Policy {
        lease_ms: 1000,
        away_grace_ms: 500,
        wait_deadline_ms: 10_000,
        retry_pause_ms: 1,
    };
    const MODEL: [u8; 32] = [7; 32];
    const FIRST_JOB: JobId = JobId([1; 32]);
    const SECOND_JOB: JobId = JobId([2; 32]);

    struct TestCluster {
        state: State,
        ledger: Ledger,
        roster: Roster,
        estimate_facts: usize,
        now: u64,
    }

    impl TestCluster {
        /// Applies an input and all follow-up inputs, simulating a cluster with one honest node.
        fn apply_with_follow_ups(&mut self, input: Input) {
            let mut inputs = vec![input];
            while let Some(input) = inputs.pop() {
                self.now += 10;
                for effect in self.state.apply(self.now, input) {
                    inputs.extend(self.execute(effect));
                }
            }
        }

        fn execute(&mut self, effect: Effect) -> Option<Input> {
            match effect {
                Effect::Record(fact) => {
                    self.estimate_facts += usize::from(matches!(
                        fact,
                        Fact::Learned { .. } | Fact::Measured { .. } | Fact::Sized { .. }
                    ));
                    let entry = Entry::from_fact(&fact, &self.roster, 1)
                        .expect("the fact refers to a known node");
                    self.ledger.apply(0, &entry.encode());
                    None
                }
                Effect::Assign {
                    node, epoch, work, ..
                } if work.kind != WorkKind::Prove || work.group == 0 => {
                    let output = BlobRef::of(work.to_string().as_bytes());
                    Some(Input::WorkDone {
                        node,
                        epoch,
                        output,
                        core_us: 4000 + u64::from(work.group),
                        peak_bytes: 77,
                    })
                }
                Effect::Check {
                    job, work, epoch, ..
                } => Some(Input::CheckResult {
                    job,
                    work,
                    epoch,
                    verdict: Verdict::Accept,
                }),
                Effect::DeriveChallenge { job, commits, .. } => Some(Input::ChallengeDerived {
                    job,
                    commits,
                    result: Ok(BlobRef::of(b"challenge")),
                }),
                Effect::Finish { job, .. } => Some(Input::Finished {
                    job,
                    result: Ok(BlobRef::of(b"proof")),
                }),
                _ => None,
            }
        }
    }

    fn submitted(job: JobId, groups: u32) -> Input {
        Input::JobSubmitted {
            job,
            model: MODEL,
            spec: BlobRef::of(b"spec"),
            groups,
        }
    }

    #[test]
    fn a_new_leader_restores_speeds_costs_and_priorities() {
        let mut roster = Roster::from_ledger(&Ledger::default());
        let node = roster
            .get_or_insert(Id([3; 32]))
            .expect("the roster has capacity");
        let mut cluster = TestCluster {
            state: State::new(POLICY),
            ledger: Ledger::default(),
            roster,
            estimate_facts: 0,
            now: 0,
        };
        cluster.apply_with_follow_ups(Input::NodeMeasured {
            node,
            core_us: Some([100_000; 4]),
            memory_bytes: 1 << 30,
        });
        cluster.apply_with_follow_ups(Input::NodeMeasured {
            node,
            core_us: Some([101_000; 4]),
            memory_bytes: 1 << 30,
        });
        let models = BTreeSet::from([MODEL]);
        cluster.apply_with_follow_ups(Input::NodeJoined {
            node,
            models,
            cores: 2,
            held: BTreeSet::new(),
        });
        cluster.apply_with_follow_ups(submitted(FIRST_JOB, 1));
        assert_eq!(cluster.state.jobs(), 0, "one job is done");
        assert_eq!(
            cluster.estimate_facts, 2,
            "one record for the machine, one for the model"
        );
        cluster.apply_with_follow_ups(Input::JobSized {
            job: SECOND_JOB,
            priority: 8,
            peak_bytes: vec![5, 6],
        });
        cluster.apply_with_follow_ups(submitted(SECOND_JOB, 2));
        cluster.apply_with_follow_ups(Input::JobSized {
            job: SECOND_JOB,
            priority: 8,
            peak_bytes: vec![5, 6],
        });
        assert_eq!(
            cluster.estimate_facts, 3,
            "repeated values are recorded once"
        );

        let mut copy = Ledger::default();
        copy.restore(&cluster.ledger.snapshot())
            .expect("the snapshot is valid");
        assert_eq!(copy, cluster.ledger);
        let roster = Roster::from_ledger(&copy);
        let node = roster
            .number(Id([3; 32]))
            .expect("the ledger names the node");
        let mut new_leader = State::restore(POLICY, &copy, &roster, 2);
        assert_eq!(
            (
                new_leader.fleet.core_speed(node),
                new_leader.fleet.memory(node)
            ),
            (REFERENCE_CORE_SPEED / 2, 1 << 30)
        );
        assert_eq!(new_leader.shares.priority(SECOND_JOB), 8);
        assert_eq!(
            new_leader
                .fleet
                .required_memory(SECOND_JOB, MODEL, Work::new(WorkKind::Prove, 1)),
            6
        );
        let commit = |group| Work::new(WorkKind::Commit, group);
        assert_eq!(
            new_leader.fleet.cost(JobId([0; 32]), MODEL, commit(0)),
            cluster.state.fleet.cost(JobId([0; 32]), MODEL, commit(0))
        );
        assert_eq!(
            new_leader.fleet.cost(JobId([0; 32]), MODEL, commit(1)),
            4001 / 2,
            "derived from an accepted result, at half the reference speed"
        );
        assert_eq!(
            new_leader
                .fleet
                .required_memory(SECOND_JOB, MODEL, commit(0)),
            5
        );
        let unsized_job_bytes =
            new_leader
                .fleet
                .required_memory(JobId([9; 32]), MODEL, Work::new(WorkKind::Prove, 0));
        assert_eq!(
            unsized_job_bytes, 0,
            "the peak memory of a small job is not restored"
        );
        // A node that reconnects with work in progress is not calibrated again.
        let effects = new_leader.apply(
            1,
            Input::NodeMeasured {
                node,
                core_us: None,
                memory_bytes: 1 << 30,
            },
        );
        assert_eq!(new_leader.fleet.core_speed(node), REFERENCE_CORE_SPEED / 2);
        assert!(
            !effects
                .iter()
                .any(|effect| matches!(effect, Effect::Record(_))),
            "{effects:?}"
        );
    }

    #[test]
    fn frequent_changes_are_recorded_once_a_minute_with_the_latest_value() {
        let mut roster = Roster::from_ledger(&Ledger::default());
        let node = roster
            .get_or_insert(Id([3; 32]))
            .expect("the roster has capacity");
        // No node joins to run the job.
        let policy = Policy {
            wait_deadline_ms: 1_000_000,
            ..POLICY
        };
        let mut cluster = TestCluster {
            state: State::new(policy),
            ledger: Ledger::default(),
            roster,
            estimate_facts: 0,
            now: 0,
        };
        cluster.apply_with_follow_ups(submitted(FIRST_JOB, 2));
        for n in 1..=100 {
            cluster.apply_with_follow_ups(Input::NodeMeasured {
                node,
                core_us: Some([100_000; 4]),
                memory_bytes: n,
            });
            cluster.apply_with_follow_ups(Input::JobSized {
                job: FIRST_JOB,
                priority: (n % 5) as u8,
                peak_bytes: vec![n],
            });
        }
        assert_eq!(
            cluster.estimate_facts, 2,
            "one record for the machine, one for the job"
        );
        for _ in 0..600 {
            cluster.now += 100;
            cluster.apply_with_follow_ups(Input::Tick);
        }
        assert_eq!(cluster.estimate_facts, 4, "plus the latest value of each");
        assert_eq!(
            cluster
                .ledger
                .machines()
                .map(|(.., memory)| memory)
                .collect::<Vec<_>>(),
            [100]
        );
        let (_, open_job) = cluster.ledger.open_jobs().next().expect("the job is open");
        assert_eq!(open_job.sized, Some((0, vec![100])));
    }
}
