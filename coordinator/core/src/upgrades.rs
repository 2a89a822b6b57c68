//! Keeps a job away from the nodes whose release cannot read its specification.

use crate::job::Job;
use crate::member_table::Member;
use crate::state::State;
use crate::types::{JobId, NodeId};

impl Member {
    /// Returns whether the node has a job's model, and can read the job.
    pub(super) fn can_work_on(&self, job: &Job) -> bool {
        self.models.contains(&job.model) && (self.is_upgraded || !job.needs_upgraded_nodes)
    }
}

impl State {
    /// Records that a node can read every job, until it connects again.
    #[doc(hidden)]
    pub fn mark_upgraded(&mut self, node: NodeId) {
        self.members.mark_upgraded(node);
    }

    /// Gives further items of a job only to [upgraded](Self::mark_upgraded) nodes. The job is open, or
    /// is the next to be submitted.
    #[doc(hidden)]
    pub fn require_upgraded_nodes(&mut self, id: JobId) {
        let Some(job) = self.jobs.get_mut(&id) else {
            self.job_for_upgraded_nodes = Some(id);
            return;
        };
        job.needs_upgraded_nodes = true;
        for node in self.outdated_nodes(id) {
            self.members.invalidate(node);
        }
    }

    /// Returns the nodes that only their release keeps from a job.
    #[doc(hidden)]
    #[must_use]
    pub fn outdated_nodes(&self, id: JobId) -> Vec<NodeId> {
        let is_outdated = |member: &Member| {
            let job = self.jobs.get(&id);
            job.is_some_and(|job| member.models.contains(&job.model) && !member.can_work_on(job))
        };
        let outdated = self.members.iter().filter(|(_, own)| is_outdated(own));
        outdated.map(|(node, _)| node).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use obelysk_protocol::wire::BlobRef;

    use super::*;
    use crate::messages::{Effect, Input};
    use crate::types::Policy;

    const MODEL: [u8; 32] = [1; 32];
    const JOB: JobId = JobId([2; 32]);

    /// Applies an input, and returns the nodes that get an item.
    fn assigned(state: &mut State, input: Input) -> Vec<NodeId> {
        let effects = state.apply(0, input);
        state.audit().unwrap();
        let node_of = |effect: Effect| match effect {
            Effect::Assign { node, .. } => Some(node),
            _ => None,
        };
        effects.into_iter().filter_map(node_of).collect()
    }

    fn joined(node: NodeId) -> Input {
        Input::NodeJoined {
            node,
            models: [MODEL].into(),
            cores: 1,
            held: BTreeSet::new(),
        }
    }

    #[test]
    fn a_job_waits_for_an_upgraded_node() {
        let [old, new] = [NodeId(1), NodeId(2)];
        let mut state = State::new(Policy {
            lease_ms: 60_000,
            away_grace_ms: 30_000,
            wait_deadline_ms: 60_000,
            retry_pause_ms: 0,
        });
        assigned(&mut state, joined(old));
        state.require_upgraded_nodes(JOB);
        let submitted = Input::JobSubmitted {
            job: JOB,
            model: MODEL,
            spec: BlobRef::of(b"spec"),
            segments: 3,
        };
        assert_eq!(assigned(&mut state, submitted), []);
        assert_eq!(assigned(&mut state, joined(new)), []);
        state.mark_upgraded(new);
        assert_eq!(assigned(&mut state, Input::Tick), [new]);
        assert_eq!(state.outdated_nodes(JOB), [old]);
    }
}
