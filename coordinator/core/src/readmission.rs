//! Lifts a quarantine that the caller did not make permanent. Only the caller knows which nodes get
//! a second chance; it then logs a record of its own instead of the quarantine.

use crate::job::Item;
use crate::state::State;
use crate::types::{NodeId, Work};

impl State {
    /// Restores a quarantine that is not in the ledger. Call it before the first input.
    pub fn restore_quarantine(&mut self, node: NodeId) {
        self.members.quarantine(node);
    }

    /// Lets a quarantined node join again. Its results that are still being checked are dropped,
    /// because they may come from the same fault.
    pub fn lift_quarantine(&mut self, node: NodeId) {
        if !self.members.is_quarantined(node) {
            return;
        }
        self.members.remove(node);
        let is_own = |item: &Item| {
            let candidate = item.candidate.as_ref();
            candidate.is_some_and(|candidate| candidate.record.node == node)
        };
        for job in self.jobs.values_mut() {
            let own_items = job.items.iter().filter(|(_, item)| is_own(item));
            let works: Vec<Work> = own_items.map(|(work, _)| *work).collect();
            for work in works {
                if let Some(candidate) = job.item_mut(work).and_then(|item| item.candidate.take()) {
                    self.checking.remove(&candidate.epoch);
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use obelysk_net::engine::{Verdict, WorkKind};
    use obelysk_wire::BlobRef;

    use super::*;
    use crate::messages::{Effect, Input};
    use crate::types::{JobId, Policy};

    const MODEL: [u8; 32] = [7; 32];
    const NODE: NodeId = NodeId(1);

    fn apply(state: &mut State, input: Input) -> Vec<Effect> {
        let effects = state.apply(0, input);
        assert_eq!(state.audit(), Ok(()));
        effects
    }

    /// Delivers the item that these effects assign, and returns the verdict that rejects it.
    fn deliver(state: &mut State, effects: &[Effect]) -> Input {
        let lease = effects.iter().find_map(|effect| match effect {
            Effect::Assign { job, epoch, .. } => Some((*job, *epoch)),
            _ => None,
        });
        let (job, epoch) = lease.expect("an item is leased");
        let done = Input::WorkDone {
            node: NODE,
            epoch,
            output: BlobRef::of(b"wrong"),
            core_us: 1,
            peak_bytes: 1,
        };
        apply(state, done);
        Input::CheckResult {
            job,
            work: Work::new(WorkKind::Forward, 0),
            epoch,
            verdict: Verdict::Reject("it is wrong".to_owned()),
        }
    }

    #[test]
    fn a_result_from_before_a_lifted_quarantine_does_not_count() {
        let mut state = State::new(Policy {
            lease_ms: 1000,
            away_grace_ms: 500,
            wait_deadline_ms: 10_000,
            retry_pause_ms: 1,
        });
        let joined = Input::NodeJoined {
            node: NODE,
            models: BTreeSet::from([MODEL]),
            cores: 1,
            held: BTreeSet::new(),
        };
        apply(&mut state, joined.clone());
        let [first, second] = [1, 2].map(|number| {
            let job = Input::JobSubmitted {
                job: JobId([number; 32]),
                model: MODEL,
                spec: BlobRef::of(&[number]),
                groups: 1,
            };
            let effects = apply(&mut state, job);
            deliver(&mut state, &effects)
        });
        apply(&mut state, first);
        assert!(state.members.is_quarantined(NODE));

        state.lift_quarantine(NODE);
        let effects = apply(&mut state, joined);
        apply(&mut state, second);
        assert!(!state.members.is_quarantined(NODE));
        let third = deliver(&mut state, &effects);
        apply(&mut state, third);
        assert!(state.members.is_quarantined(NODE));
    }
}
