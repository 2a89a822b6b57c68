//! Remembers when each recent lease began and how it ended, for the timelines of jobs.

use std::collections::BTreeMap;
use std::sync::{Mutex, MutexGuard, PoisonError};

use obelysk_coordinator_core::{Effect, Input, JobEvent, JobId, NodeId, Work};
use obelysk_net::engine::Verdict;
use obelysk_net::identity::Id;

use crate::overview::report::LeaseSpan;

/// Number of leases that are remembered, in about 1 MB: those of 30 jobs with 80 layer groups.
const MAX_LEASES: usize = 8192;
const RUNNING: &str = "running";
const CHECKING: &str = "checking";
const REVOKED: &str = "revoked";

#[derive(Debug)]
struct Lease {
    job: JobId,
    work: Work,
    node: NodeId,
    /// Nodes' numbers last for one term, so the name is stored too.
    node_name: String,
    start_unix_ms: u64,
    loaded_unix_ms: Option<u64>,
    end_unix_ms: Option<u64>,
    outcome: &'static str,
}

impl Lease {
    fn end(&mut self, outcome: &'static str, unix_ms: u64) {
        self.end_unix_ms.get_or_insert(unix_ms);
        self.outcome = outcome;
    }
}

/// The most recent leases, by epoch. Epochs rise with time, also from one term to the next.
#[derive(Debug, Default)]
pub(crate) struct Timeline(Mutex<BTreeMap<u64, Lease>>);

impl Timeline {
    fn leases(&self) -> MutexGuard<'_, BTreeMap<u64, Lease>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Observes an input. It is not validated yet, so a node may name a lease that it does not hold.
    pub(super) fn on_input(&self, input: &Input, unix_ms: u64) {
        let mut leases = self.leases();
        let (node, epoch, outcome) = match input {
            Input::Loading { node, epoch, .. } => (node, epoch, RUNNING),
            Input::WorkFailed { node, epoch, .. } => (node, epoch, "failed"),
            Input::WorkReturned { node, epoch } => (node, epoch, "returned"),
            Input::CheckResult { epoch, verdict, .. } => {
                if let Some(lease) = leases.get_mut(epoch) {
                    let outcome = match verdict {
                        Verdict::Accept => "accepted",
                        Verdict::Reject(_) => "rejected",
                        Verdict::Dispute(_) => "disputed",
                    };
                    lease.end(outcome, unix_ms);
                }
                return;
            }
            _ => return,
        };
        let is_held = |lease: &&mut Lease| lease.node == *node && lease.outcome == RUNNING;
        match leases.get_mut(epoch).filter(is_held) {
            Some(lease) if outcome == RUNNING => lease.loaded_unix_ms = Some(unix_ms),
            Some(lease) => lease.end(outcome, unix_ms),
            None => {}
        }
    }

    /// Observes an effect.
    pub(super) fn on_effect(
        &self,
        effect: &Effect,
        node_name: impl Fn(NodeId) -> String,
        unix_ms: u64,
    ) {
        let mut leases = self.leases();
        match effect {
            Effect::Assign {
                node,
                epoch,
                job,
                work,
                ..
            } => {
                let lease = Lease {
                    job: *job,
                    work: *work,
                    node: *node,
                    node_name: node_name(*node),
                    start_unix_ms: unix_ms,
                    loaded_unix_ms: None,
                    end_unix_ms: None,
                    outcome: RUNNING,
                };
                leases.insert(*epoch, lease);
                if leases.len() > MAX_LEASES {
                    leases.pop_first();
                }
            }
            // The result of a lease that was given up for lost may still arrive.
            Effect::Check { epoch, .. } => {
                if let Some(lease) = leases.get_mut(epoch) {
                    lease.end_unix_ms = Some(unix_ms);
                    lease.outcome = CHECKING;
                }
            }
            Effect::Revoke { epoch, .. } => {
                if let Some(lease) = leases.get_mut(epoch).filter(|l| l.outcome == RUNNING) {
                    lease.end(REVOKED, unix_ms);
                }
            }
            Effect::Notify {
                job,
                event: JobEvent::Lost { work, node, .. },
            } => {
                let is_lost = |lease: &&mut Lease| {
                    (lease.job, lease.work, lease.node) == (*job, *work, *node)
                };
                if let Some(lease) = leases.values_mut().rfind(is_lost) {
                    lease.end("lost", unix_ms);
                }
            }
            _ => {}
        }
    }

    /// Returns the leases of some jobs. One whose end was never seen, as after a change of leader,
    /// is left out unless `is_running` confirms its epoch.
    pub(crate) fn spans(
        &self,
        is_wanted: impl Fn(JobId) -> bool,
        is_running: impl Fn(u64) -> bool,
    ) -> Vec<LeaseSpan> {
        self.leases()
            .iter()
            .filter(|(_, lease)| is_wanted(lease.job))
            .filter(|(epoch, lease)| lease.outcome != RUNNING || is_running(**epoch))
            .map(|(_, lease)| LeaseSpan {
                job: Some(Id(lease.job.0)),
                kind: lease.work.kind.name().to_owned(),
                group: lease.work.group,
                node: lease.node_name.clone(),
                start_unix_ms: lease.start_unix_ms,
                loaded_unix_ms: lease.loaded_unix_ms,
                end_unix_ms: lease.end_unix_ms,
                outcome: lease.outcome.to_owned(),
            })
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use obelysk_coordinator_core::{Policy, State};
    use obelysk_wire::BlobRef;

    use super::*;

    const MODEL: [u8; 32] = [7; 32];
    const JOB: JobId = JobId([1; 32]);

    #[test]
    fn a_timeline_shows_a_lost_attempt_and_the_one_that_replaced_it() {
        let mut state = State::new(Policy {
            lease_ms: 10_000,
            away_grace_ms: 50,
            wait_deadline_ms: 100_000,
            retry_pause_ms: 1,
        });
        let timeline = Timeline::default();
        let mut feed = |now_ms, input: Input| {
            timeline.on_input(&input, now_ms);
            for effect in state.apply(now_ms, input) {
                timeline.on_effect(&effect, |node| node.to_string(), now_ms);
            }
        };
        let join = |node| Input::NodeJoined {
            node,
            models: BTreeSet::from([MODEL]),
            cores: 1,
            held: BTreeSet::new(),
        };
        let [first, node] = [NodeId(1), NodeId(2)];
        let submission = Input::JobSubmitted {
            job: JOB,
            model: MODEL,
            spec: BlobRef::of(b"spec"),
            groups: 2,
        };
        feed(1, submission);
        feed(10, join(first));
        feed(20, Input::NodeAway { node: first });
        feed(80, Input::Tick);
        feed(100, join(node));
        let epoch = 2;
        let permille = 500;
        feed(
            110,
            Input::Loading {
                node,
                epoch,
                permille,
            },
        );
        feed(115, Input::WorkReturned { node: first, epoch });
        let done = Input::WorkDone {
            node,
            epoch,
            output: BlobRef::of(b"state"),
            core_us: 1,
            peak_bytes: 1,
        };
        feed(130, done);
        let verdict = Input::CheckResult {
            job: JOB,
            work: Work::new(obelysk_net::engine::WorkKind::Forward, 0),
            epoch,
            verdict: Verdict::Accept,
        };
        feed(150, verdict);
        let spans = timeline.spans(|job| job == JOB, |_| false);
        let bars: Vec<_> = spans
            .iter()
            .map(|s| {
                (
                    &*s.outcome,
                    s.start_unix_ms,
                    s.loaded_unix_ms,
                    s.end_unix_ms,
                )
            })
            .collect();
        assert_eq!(
            bars,
            [
                ("lost", 10, None, Some(80)),
                ("accepted", 100, Some(110), Some(130))
            ]
        );
        assert_eq!(timeline.spans(|_| true, |_| true)[2].outcome, RUNNING);
        assert_eq!(timeline.spans(|_| false, |_| true), []);
    }
}
