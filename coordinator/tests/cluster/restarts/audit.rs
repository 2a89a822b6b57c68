//! Checks the simulation's invariants independently of the scheduler, using only the committed log
//! and the leaders' observed effects. A term is one leader's period in office, and an epoch is the
//! unique number of a lease.

use std::collections::{BTreeMap, BTreeSet};

use obelysk_coordinator::core::{Effect, Fact, JobEvent, JobId, MAX_NODE_DEATHS, NodeId, Work};
use obelysk_coordinator::ledger::{Entry, Ledger};
use obelysk_net::engine::WorkKind;
use obelysk_net::identity::NodeKeyId;
use obelysk_wire::BlobRef;

#[derive(Debug, Default)]
pub(super) struct Audit {
    /// Items that are accepted and have not been retracted.
    accepted: BTreeSet<(JobId, Work)>,
    /// Every result that was ever committed to the log.
    committed: BTreeSet<(Work, BlobRef)>,
    /// The forward results that stages offered. They are accepted without an entry in the log.
    offered: BTreeSet<Work>,
    opened_jobs: BTreeSet<JobId>,
    ended_jobs: BTreeSet<JobId>,
    pub(super) quarantined: BTreeSet<NodeKeyId>,
    /// For each (term, epoch), the accepted result that its acknowledgement refers to.
    results_by_ack: BTreeMap<(u64, u64), (Work, BlobRef)>,
    /// For each epoch, the term, node and item of its lease.
    assignments: BTreeMap<u64, (u64, NodeId, Work)>,
    /// Live leases as (term, item, epoch, node), judging by the effects that leaders have released.
    live_leases: BTreeSet<(u64, Work, u64, NodeId)>,
    /// Number of leases granted for items that already had a lease.
    pub(super) second_leases: usize,
    /// For each item, the machines that died or stalled while holding it.
    casualties: BTreeMap<Work, BTreeSet<u8>>,
}

impl Audit {
    pub(super) fn on_offered(&mut self, group: u32) {
        self.offered.insert(Work::new(WorkKind::Forward, group));
    }

    pub(super) fn record_casualty(&mut self, machine: u8, work: Work) {
        self.casualties.entry(work).or_default().insert(machine);
    }

    /// Returns whether `failure` blames an item that really did take down `MAX_NODE_DEATHS`
    /// machines, which the scheduler no longer treats as coincidence.
    pub(super) fn justifies_failure(&self, failure: &str) -> bool {
        let is_blamed =
            |work: &Work| failure.starts_with(&format!("{work} took down {MAX_NODE_DEATHS} nodes"));
        self.casualties
            .iter()
            .any(|(work, machines)| machines.len() >= MAX_NODE_DEATHS && is_blamed(work))
    }

    /// Records a leader's decisions. An acknowledgement that follows an acceptance promises that
    /// the result is durable.
    pub(super) fn on_decided(&mut self, term: u64, effects: &[Effect]) {
        let mut last_accepted = None;
        for effect in effects {
            match effect {
                Effect::Record(Fact::Accepted {
                    work, node, output, ..
                }) => last_accepted = Some((*node, *work, *output)),
                Effect::Ack { node, epoch } => {
                    if let Some((_, work, output)) =
                        last_accepted.filter(|(author, ..)| author == node)
                    {
                        self.results_by_ack.insert((term, *epoch), (work, output));
                    }
                }
                _ => {}
            }
        }
    }

    /// Checks and records a newly committed log entry.
    pub(super) fn on_committed(&mut self, entry: &Entry) -> Result<(), String> {
        let is_open = |job: &JobId, audit: &Self| {
            audit.opened_jobs.contains(job) && !audit.ended_jobs.contains(job)
        };
        match entry {
            Entry::JobOpened { job, .. } if !self.opened_jobs.insert(*job) => {
                Err("a job was opened twice".to_owned())
            }
            Entry::Accepted {
                job,
                work,
                piece: result,
            } => {
                if !is_open(job, self) {
                    return Err(format!("{work} accepted for a job that is not open"));
                }
                self.committed.insert((*work, result.output));
                if self.accepted.insert((*job, *work)) {
                    Ok(())
                } else {
                    Err(format!("{work} accepted twice"))
                }
            }
            Entry::Retracted { job, work }
                if !self.accepted.remove(&(*job, *work)) && !self.offered.remove(work) =>
            {
                Err(format!("{work} retracted without being accepted"))
            }
            Entry::Published { job, .. } | Entry::Failed { job, .. } => {
                if !is_open(job, self) {
                    return Err("a job that is not open ended".to_owned());
                }
                self.ended_jobs.insert(*job);
                Ok(())
            }
            Entry::Quarantined { node, .. } => {
                self.quarantined.insert(*node);
                Ok(())
            }
            _ => Ok(()),
        }
    }

    /// Records a node's `Hello` with the leases that it holds. The node has forgotten all its other
    /// leases.
    pub(super) fn on_hello(&mut self, term: u64, node: NodeId, held_epochs: &BTreeSet<u64>) {
        self.live_leases
            .retain(|(lease_term, _, epoch, lease_node)| {
                (*lease_term, *lease_node) != (term, node) || held_epochs.contains(epoch)
            });
    }

    /// Checks and records an effect that a leader makes externally visible.
    pub(super) fn on_released(
        &mut self,
        term: u64,
        effect: &Effect,
        ledger: &Ledger,
    ) -> Result<(), String> {
        if let Effect::Ack { epoch, .. } = effect {
            self.live_leases.retain(|(.., other, _)| other != epoch);
        }
        let is_known = |job: &JobId| {
            ledger.ended(*job).is_some() || ledger.open_jobs().any(|(id, _)| id == *job)
        };
        match effect {
            Effect::Assign {
                node, epoch, work, ..
            } => {
                let holder = (term, *node, *work);
                let live_leases = self
                    .live_leases
                    .iter()
                    .filter(|(lease_term, lease_work, ..)| {
                        (*lease_term, *lease_work) == (term, *work)
                    })
                    .count();
                if live_leases > 1 {
                    return Err(format!("{work} has {live_leases} leases and gets another"));
                }
                self.second_leases += live_leases;
                self.live_leases.insert((term, *work, *epoch, *node));
                match self.assignments.insert(*epoch, holder) {
                    Some(other) => Err(format!(
                        "epoch {epoch} assigned twice: {other:?}, {holder:?}"
                    )),
                    None => Ok(()),
                }
            }
            Effect::Revoke { epoch, .. } => {
                self.live_leases.retain(|(.., other, _)| other != epoch);
                Ok(())
            }
            // A quarantined node is disconnected, and all its leases end.
            Effect::Quarantine { node, .. } => {
                self.live_leases.retain(|(lease_term, _, _, lease_node)| {
                    (*lease_term, *lease_node) != (term, *node)
                });
                Ok(())
            }
            Effect::Notify {
                event: JobEvent::Lost { work, node, .. },
                ..
            } => {
                self.live_leases
                    .retain(|(lease_term, lease_work, _, lease_node)| {
                        (*lease_term, *lease_work, *lease_node) != (term, *work, *node)
                    });
                Ok(())
            }
            Effect::Ack { epoch, .. } => match self.results_by_ack.get(&(term, *epoch)) {
                Some(result) if !self.committed.contains(result) => {
                    Err(format!("{} acknowledged before it was committed", result.0))
                }
                _ => Ok(()),
            },
            Effect::Opened { job } if !is_known(job) => {
                Err("a job was confirmed before it was committed".to_owned())
            }
            Effect::Publish { job, .. } if ledger.ended(*job).is_none() => {
                Err("a proof was published before it was committed".to_owned())
            }
            _ => Ok(()),
        }
    }
}
