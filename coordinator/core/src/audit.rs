//! Recomputes the scheduler's incrementally maintained state from scratch and compares the two. It
//! changes nothing; tests call it after every input.

use std::collections::BTreeMap;

use obelysk_net::engine::WorkKind;

use crate::choose::Choice;
use crate::inconsistency::Inconsistency;
use crate::job::{Item, Job};
use crate::schedule::agenda_entry;
use crate::state::State;
use crate::types::{JobId, Work};

impl State {
    /// Checks that all incrementally maintained state equals its recomputed value, and that no
    /// assignable item was left unassigned. The cost is proportional to items times nodes.
    ///
    /// # Errors
    /// A human-readable description of the inconsistency.
    pub fn audit(&self) -> Result<(), String> {
        self.check_consistency()
            .map_err(|inconsistency| inconsistency.to_string())
    }

    fn check_consistency(&self) -> Result<(), Inconsistency> {
        self.leases.audit()?;
        self.members.audit()?;
        self.audit_workers()?;
        for (id, job) in &self.jobs {
            self.audit_job(*id, job)
                .map_err(|cause| Inconsistency::InJob {
                    job: *id,
                    cause: Box::new(cause),
                })?;
        }
        let candidates = |(id, job): (&JobId, &Job)| {
            let checking =
                |(work, item): (&Work, &Item)| Some((item.candidate.as_ref()?.epoch, (*id, *work)));
            job.items.iter().filter_map(checking).collect::<Vec<_>>()
        };
        let checking: BTreeMap<u64, (JobId, Work)> =
            self.jobs.iter().flat_map(candidates).collect();
        if checking == self.checking {
            Ok(())
        } else {
            Err(Inconsistency::CheckingIndex)
        }
    }

    fn audit_job(&self, id: JobId, job: &Job) -> Result<(), Inconsistency> {
        for kind in WorkKind::OF_GROUP {
            let accepted = (0..job.groups)
                .filter(|group| job.accepted(kind, *group).is_some())
                .count();
            if accepted != job.accepted_count(kind) as usize {
                return Err(Inconsistency::ResultCount {
                    kind,
                    accepted,
                    counted: job.accepted_count(kind),
                });
            }
        }
        let expected_challenge = job
            .challenge()
            .filter(|challenge| job.settled_commits().as_ref() == Some(&challenge.commits));
        if expected_challenge.map(|challenge| challenge.blob) != job.current_challenge() {
            return Err(Inconsistency::ChallengeMismatch);
        }
        if job.has_stale_result() {
            return Err(Inconsistency::StaleResult);
        }
        // Recompute the job's agenda, which is its index of items by scheduling state.
        let lease_start = |epoch: u64| Some(self.leases.get(epoch)?.since_ms);
        let mut expected = BTreeMap::new();
        for work in job.items.keys() {
            if job.item_inputs(*work).is_some() != job.has_inputs(*work) {
                return Err(Inconsistency::NeedsMismatch(*work));
            }
            let has_memory = |node| self.fleet.has_memory_for(id, job.model, *work, node);
            expected.extend(
                agenda_entry(job, *work, self.now_ms, &has_memory, &lease_start)
                    .map(|entry| (*work, entry)),
            );
        }
        job.agenda.audit(&expected)?;
        // No item that is ready may be left waiting while a node could take it.
        for work in job.agenda.ready() {
            if let Choice::Node(node) = self.choose_node(id, work) {
                return Err(Inconsistency::Unassigned { work, node });
            }
        }
        Ok(())
    }
}
