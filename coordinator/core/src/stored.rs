//! Restarts the stored jobs of models without layer groups, which had items for each segment.

use crate::fact::Fact;
use crate::job::Job;
use crate::messages::Effect;
use crate::outcome::JobFailure;
use crate::state::State;
use crate::types::JobId;

impl State {
    /// Starts a job again as one group, unless it is one already, and returns the effects to
    /// execute. `number` is the job's sequence number in the ledger.
    ///
    /// With hidden weights, a job that has its challenge fails instead. Its pads may have been used, and
    /// a node that draws the seed itself cannot be held to that challenge.
    pub fn restart_as_one_group(
        &mut self,
        id: JobId,
        number: u64,
        has_hidden_weights: bool,
    ) -> Vec<Effect> {
        let mut effects = Vec::new();
        let Some(job) = self.jobs.get(&id).filter(|job| job.groups > 1) else {
            return effects;
        };
        if has_hidden_weights && job.challenge().is_some() {
            self.fail_job(id, JobFailure::SecondChallenge, &mut effects);
            return effects;
        }
        let model = job.model;
        let spec = job.spec;
        self.replace_job(Job::new(id, model, spec, 1), &mut effects);
        let sizes = self.fleet.group_peak_bytes.get(&id).into_iter().flatten();
        let largest = Vec::from_iter(sizes.copied().max());
        self.fleet.set_job_sizes(id, largest);
        effects.push(Effect::Record(Fact::JobOpened {
            job: id,
            number,
            model,
            spec,
            groups: 1,
        }));
        effects
    }
}

#[cfg(test)]
mod tests {
    use obelysk_coordinator_consensus::Machine as _;
    use obelysk_net::engine::WorkKind;
    use obelysk_net::identity::Id;
    use obelysk_wire::BlobRef;

    use super::*;
    use crate::job::ResultRecord;
    use crate::ledger::{Entry, Ledger, Roster};
    use crate::messages::Input;
    use crate::types::{Needs, NodeId, Policy, Work};

    #[test]
    fn a_job_of_segments_starts_again_once_and_the_ledger_forgets_its_results() {
        let job = JobId([1; 32]);
        let blob = BlobRef::of(b"blob");
        let mut ledger = Ledger::default();
        let mut roster = Roster::from_ledger(&ledger);
        let node = roster.get_or_insert(Id([3; 32])).unwrap();
        let record = |ledger: &mut Ledger, fact: &Fact| {
            ledger.apply(0, &Entry::from_fact(fact, &roster, 1).unwrap().encode());
        };
        let opened = Fact::JobOpened {
            job,
            number: 4,
            model: [7; 32],
            spec: blob,
            groups: 3,
        };
        record(&mut ledger, &opened);
        for kind in WorkKind::ALL {
            let needs = Needs {
                inputs: Vec::new(),
                against: None,
                extra: blob,
            };
            let accepted = Fact::Accepted {
                job,
                work: Work::new(kind, 0),
                node,
                needs,
                output: blob,
                core_us: 1,
                peak_bytes: 1,
            };
            record(&mut ledger, &accepted);
        }
        let policy = Policy {
            lease_ms: 1000,
            away_grace_ms: 500,
            wait_deadline_ms: 10_000,
            retry_pause_ms: 1,
        };
        let mut challenged = Ledger::default();
        challenged.restore(&ledger.snapshot()).unwrap();
        let challenge = Fact::Challenged {
            job,
            commits: vec![blob; 3],
            extra: blob,
        };
        record(&mut challenged, &challenge);
        let mut hidden = State::restore(policy, &challenged, &Roster::from_ledger(&challenged), 2);
        hidden.restart_as_one_group(job, 4, true);
        assert!(!hidden.jobs.contains_key(&job), "its pads may be in use");

        let mut state = State::restore(policy, &ledger, &Roster::from_ledger(&ledger), 2);
        let [Effect::Record(fact)] = &state.restart_as_one_group(job, 4, false)[..] else {
            panic!("the restart is recorded")
        };
        record(&mut ledger, fact);
        let open = ledger.open(job).unwrap();
        assert_eq!((open.groups, open.accepted.len()), (1, 0));
        assert_eq!(state.jobs[&job].items.len(), WorkKind::OF_GROUP.len());
        assert_eq!(state.restart_as_one_group(job, 4, false), []);
    }

    #[test]
    fn a_job_whose_model_is_loaded_late_waits_for_its_restart() {
        let id = JobId([1; 32]);
        let model = [7; 32];
        let blob = BlobRef::of(b"blob");
        let mut state = State::new(Policy {
            lease_ms: 1000,
            away_grace_ms: 500,
            wait_deadline_ms: 10_000,
            retry_pause_ms: 1,
        });
        // With all its commits, the job's next step is the checker's.
        let mut job = Job::new(id, model, blob, 2);
        for kind in [WorkKind::Forward, WorkKind::Commit] {
            for work in [Work::new(kind, 0), Work::new(kind, 1)] {
                let record = ResultRecord {
                    node: NodeId(1),
                    needs: job.item_inputs(work).unwrap(),
                    output: blob,
                };
                job.set_result(work, record);
            }
        }
        state.jobs.insert(id, job);
        state.queue.push(id);
        let needs_checker = |state: &mut State| {
            let effects = state.apply(1, Input::Tick);
            effects
                .iter()
                .any(|effect| matches!(effect, Effect::DeriveChallenge { .. }))
        };

        state.set_awaits_model(model, true);
        assert!(!needs_checker(&mut state));
        state.set_awaits_model(model, false);
        assert!(needs_checker(&mut state.clone()), "a job of groups goes on");
        state.restart_as_one_group(id, 1, false);
        assert!(!needs_checker(&mut state));
        assert_eq!(state.jobs[&id].groups, 1);
    }
}
