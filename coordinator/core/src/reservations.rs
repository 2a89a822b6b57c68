//! Keeps a node idle for a moment, for the owner whose turn it is.
//!
//! A job has nothing ready while the coordinator checks its last commit and derives its challenge.
//! That takes milliseconds, but another owner's item that starts meanwhile is never interrupted.

use crate::job::Job;
use crate::state::State;
use crate::types::{JobId, NodeId, Reservation};

/// Limits the time that a node loses if the coordinator is slow.
const MAX_RESERVATION_MS: u64 = 100;

impl State {
    /// Reserves a node for a job, if other owners have jobs and the job's owner goes before them.
    pub(super) fn reserve(&mut self, node: NodeId, job: JobId) {
        let owner = self.shares.owner(job);
        let others = (self.queue.iter()).filter(|other| self.shares.owner(**other) != owner);
        let lowest_rank = others.map(|other| self.shares.owner_rank(*other)).min();
        if lowest_rank.is_some_and(|rank| self.shares.owner_rank(job) < rank) {
            let until_ms = self.now_ms + MAX_RESERVATION_MS;
            self.reservations
                .insert(node, Reservation { job, until_ms });
            self.members.touch(node);
        }
    }

    /// Frees each reserved node, unless its job still waits for the coordinator alone. The jobs'
    /// agendas must be up to date.
    pub(super) fn end_reservations(&mut self) {
        let count = self.reservations.len();
        self.reservations.retain(|node, reservation| {
            let awaits_coordinator = |job: &Job| {
                job.current_challenge().is_none()
                    && !job.agenda.has_work_for_nodes()
                    && job.agenda.has_unfinished(*node)
            };
            let holds = self.now_ms < reservation.until_ms
                && self
                    .jobs
                    .get(&reservation.job)
                    .is_some_and(awaits_coordinator);
            if !holds {
                self.members.touch(*node);
            }
            holds
        });
        if self.reservations.len() < count {
            self.refresh();
        }
    }
}
