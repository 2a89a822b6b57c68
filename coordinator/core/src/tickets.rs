//! Ensures that each ticket (the id of a permit for one proof with hidden weights) is only ever
//! used with one Fiat-Shamir challenge.
//!
//! Work under a ticket uses secret masks, and proofs for two different challenges under the same
//! masks reveal the hidden values. The first challenge is therefore recorded as a durable fact that
//! outlives both its job and its leader, and any job that would need a different challenge fails.

use obelysk_wire::BlobRef;

use crate::fact::Fact;
use crate::messages::Effect;
use crate::outcome::JobFailure;
use crate::state::State;
use crate::types::JobId;

impl State {
    /// Handles a derived challenge for a job with a ticket. No item is leased for the challenge
    /// until its binding to the ticket has been committed to the log.
    pub(super) fn on_ticket_challenge_derived(
        &mut self,
        id: JobId,
        ticket: [u8; 32],
        commits: Vec<BlobRef>,
        challenge_blob: BlobRef,
        out: &mut Vec<Effect>,
    ) {
        let Some(job) = self
            .jobs
            .get(&id)
            .filter(|job| job.pending_challenge_commits.as_ref() == Some(&commits))
        else {
            return;
        };
        let bound_challenge = self.tickets.get(&ticket);
        // A stored log may lack the binding, and have only the job's challenge.
        if bound_challenge
            .or(job.challenge().map(|challenge| challenge.blob))
            .is_some_and(|first| first != challenge_blob)
        {
            return self.fail_job(id, JobFailure::SecondChallenge, out);
        }
        if bound_challenge.is_none() {
            self.tickets.bind(ticket, challenge_blob);
            out.push(Effect::Record(Fact::Bound {
                ticket,
                extra: challenge_blob,
            }));
        }
        self.on_challenge_derived(id, commits, Ok(challenge_blob), out);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeSet, VecDeque};

    use obelysk_coordinator_consensus::Machine as _;
    use obelysk_net::engine::{Verdict, WorkKind};
    use obelysk_net::identity::Id;

    use super::*;
    use crate::ledger::{Entry, Ledger, Roster};
    use crate::messages::Input;
    use crate::ticket_table::{MAX_TICKETS, TicketChallenges};
    use crate::types::{Policy, Work};

    const POLICY: Policy = Policy {
        lease_ms: 1000,
        away_grace_ms: 500,
        wait_deadline_ms: 10_000,
        retry_pause_ms: 1,
    };
    const MODEL: [u8; 32] = [7; 32];
    const JOBS: [JobId; 2] = [JobId([1; 32]), JobId([2; 32])];

    /// Simulates one term: a leader restored from a snapshot, and a new node whose commit is
    /// `root`. Returns the challenge under which the job's group is leased for proving, or the
    /// job's failure.
    fn run_term(
        ledger: &mut Ledger,
        job: JobId,
        ticket: Option<[u8; 32]>,
        root: &[u8],
    ) -> Result<BlobRef, JobFailure> {
        let mut restored = Ledger::default();
        restored
            .restore(&ledger.snapshot())
            .expect("the snapshot is valid");
        let mut roster = Roster::from_ledger(&restored);
        let node = roster
            .get_or_insert(Id(BlobRef::of(root).digest))
            .expect("the roster has capacity");
        let mut state = State::restore(POLICY, &restored, &roster, 2);
        let mut inputs = VecDeque::from([
            Input::NodeJoined {
                node,
                models: BTreeSet::from([MODEL]),
                cores: 1,
                held: BTreeSet::new(),
            },
            Input::JobSubmitted {
                job,
                model: MODEL,
                spec: BlobRef::of(b"spec"),
                groups: 1,
            },
        ]);
        loop {
            for effect in state.apply(1, inputs.pop_front().expect("the job makes progress")) {
                match effect {
                    Effect::Record(fact) => ledger.apply(
                        0,
                        &Entry::from_fact(&fact, &roster, 1)
                            .expect("the fact refers to known nodes")
                            .encode(),
                    ),
                    Effect::Assign { work, needs, .. } if work.kind == WorkKind::Prove => {
                        return Ok(needs.extra);
                    }
                    Effect::FailJob { failure, .. } => return Err(failure),
                    Effect::Assign { epoch, work, .. } => {
                        let output = BlobRef::of(if work.kind == WorkKind::Commit {
                            root
                        } else {
                            b"state"
                        });
                        inputs.push_back(Input::WorkDone {
                            node,
                            epoch,
                            output,
                            core_us: 1,
                            peak_bytes: 1,
                        });
                    }
                    Effect::Check {
                        job, work, epoch, ..
                    } => {
                        inputs.push_back(Input::CheckResult {
                            job,
                            work,
                            epoch,
                            verdict: Verdict::Accept,
                        });
                    }
                    Effect::DeriveChallenge { job, commits, .. } => {
                        let challenge_blob = BlobRef::of(&commits[0].digest);
                        inputs.push_back(match ticket {
                            Some(ticket) => Input::ChallengeDerivedOnce {
                                job,
                                ticket,
                                commits,
                                extra: challenge_blob,
                            },
                            None => Input::ChallengeDerived {
                                job,
                                commits,
                                result: Ok(challenge_blob),
                            },
                        });
                    }
                    _ => {}
                }
            }
        }
    }

    fn retract_commit(ledger: &mut Ledger) {
        ledger.apply(
            0,
            &Entry::Retracted {
                job: JOBS[0],
                work: Work::new(WorkKind::Commit, 0),
            }
            .encode(),
        );
    }

    #[test]
    fn a_ticket_has_one_challenge_across_leaders() {
        // A job without a ticket continues with a new challenge. A job with a ticket fails, even if
        // it started before tickets were recorded.
        for (first_ticket, later_ticket) in [
            (Some([5; 32]), Some([5; 32])),
            (None, Some([5; 32])),
            (None, None),
        ] {
            let ledger = &mut Ledger::default();
            // `b"false"` and `b"true"` stand for a wrong and a correct commit, which give different
            // challenges.
            let first = run_term(ledger, JOBS[0], first_ticket, b"false").expect("is challenged");
            retract_commit(ledger);
            assert_eq!(run_term(ledger, JOBS[0], later_ticket, b"false"), Ok(first));
            retract_commit(ledger);
            let second =
                run_term(ledger, JOBS[0], later_ticket, b"true").map(|second| second == first);
            assert_eq!(
                second,
                if later_ticket.is_some() {
                    Err(JobFailure::SecondChallenge)
                } else {
                    Ok(false)
                }
            );
        }
    }

    #[test]
    fn a_ticket_outlives_its_job() {
        let mut ledger = Ledger::default();
        let first = run_term(&mut ledger, JOBS[0], Some([5; 32]), b"false").expect("is challenged");
        for entry in [
            Entry::Failed {
                job: JOBS[0],
                reason: String::new(),
                unix_s: 1,
            },
            Entry::Forgotten { job: JOBS[0] },
        ] {
            ledger.apply(0, &entry.encode());
        }
        assert_eq!(
            run_term(&mut ledger.clone(), JOBS[1], Some([5; 32]), b"false"),
            Ok(first)
        );
        assert_eq!(
            run_term(&mut ledger.clone(), JOBS[1], Some([5; 32]), b"true"),
            Err(JobFailure::SecondChallenge)
        );
        assert!(
            run_term(&mut ledger, JOBS[1], Some([6; 32]), b"true")
                .is_ok_and(|other| other != first)
        );
    }

    #[test]
    fn the_oldest_ticket_is_evicted() {
        let mut tickets = TicketChallenges::default();
        let ticket = |n: usize| BlobRef::of(&n.to_le_bytes()).digest;
        (0..=MAX_TICKETS).for_each(|n| tickets.bind(ticket(n), BlobRef::of(b"first")));
        tickets.bind(ticket(1), BlobRef::of(b"second"));
        assert_eq!(
            (tickets.all().count(), tickets.all().next()),
            (MAX_TICKETS, Some((ticket(1), BlobRef::of(b"first"))))
        );
    }
}
