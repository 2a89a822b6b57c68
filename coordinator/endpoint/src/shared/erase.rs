//! Erases answers from all replicas and from the bucket, while the other servers run.

use super::follower::{HEARTBEAT_INTERVAL, Heartbeat};
use super::journal::{Commit, Event, name_of};
use super::store::to_json;
use super::{Replica, SharedError, SharedState};
use crate::erase::{LOG_FOLDER, check_numbers, to_be_proved};
use crate::log;
use crate::proofs::{ProverStatus, plan_erasure};
use obelysk_net::identity::FolderLock;
use std::collections::BTreeSet;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// Number of attempts to rewrite a commit, each of which fails only if another erasure succeeds.
const MAX_REWRITES: usize = 8;

fn interrupted() -> SharedError {
    let text = "a server or another erasure got in the way: run the command again";
    std::io::Error::other(text).into()
}

impl SharedState {
    /// Like [`crate::erase::erase`]. Only this folder's server must be stopped.
    ///
    /// # Errors
    /// The folder is in use, the log is too short, or the bucket fails. Calling this again resumes.
    pub fn erase(&self, numbers: &BTreeSet<u64>) -> Result<usize, SharedError> {
        let _lock = FolderLock::take(&self.folder)?;
        let replica = self.replica(None)?;
        let lines = log::chain(&self.folder.join(LOG_FOLDER))?;
        check_numbers(&lines, numbers)?;
        // A server could otherwise read one again after it has dropped its copies.
        self.store.delete_responses(Duration::ZERO)?;
        // As the prover, this process sees all outcomes there will be, and ends the proofs in flight.
        if !replica.replace_prover(replica.tip().prover, Some(replica.process))? {
            return Err(interrupted());
        }
        let plan = with_heartbeats(&replica, || {
            let plan = plan_erasure(&self.folder, numbers, &to_be_proved(&lines, numbers))?;
            // Answers that were logged since `lines` were read may share a proof with an erased one.
            Ok::<_, SharedError>((plan, log::chain(&self.folder.join(LOG_FOLDER))?))
        });
        let (plan, lines) = plan?;
        let id_of = |number: u64| lines.get(number as usize)?.0.id.parse().ok();
        let mut events = vec![Event::Erased(numbers.clone())];
        for (variant, outcome) in plan.outcomes {
            let ids: Option<_> = outcome.numbers().map(id_of).collect();
            events.push(Event::outcome(variant, ids.unwrap_or_default(), outcome));
        }
        if !replica.commit_as_prover(|| Some(events.clone()))? {
            return Err(interrupted());
        }
        // An identical answer's proof has the same name, so nobody may prove until the files are gone.
        with_heartbeats(&replica, || {
            // An interrupted erasure leaves objects that no outcome names.
            let kept: BTreeSet<_> = plan
                .kept
                .iter()
                .map(|it| self.store.proof_name(it))
                .collect();
            let mut names = self.store.proofs_older_than(Duration::ZERO)?;
            names.retain(|name| !kept.contains(name));
            names.iter().try_for_each(|name| self.store.delete(name))
        })?;
        replica.replace_prover(Some(replica.process), None)?;
        self.store.delete_responses(Duration::ZERO)?;
        let mut blanked = 0;
        for &number in numbers {
            if number >= blanked {
                blanked = self.blank(self.position_of(number, replica.position())?, numbers)?;
            }
        }
        replica.save_position()?;
        Ok(plan.lost_proofs)
    }

    /// Finds the commit of an entry among the first `end`.
    fn position_of(&self, number: u64, mut end: u64) -> Result<u64, SharedError> {
        let mut first = 0;
        while first < end {
            let middle = first.midpoint(end);
            if self.store.commit_at(middle)?.tip.size > number {
                end = middle;
            } else {
                first = middle + 1;
            }
        }
        Ok(first)
    }

    /// Rewrites a commit without the bodies of these entries, and returns the log's size after it.
    fn blank(&self, position: u64, numbers: &BTreeSet<u64>) -> Result<u64, SharedError> {
        let name = name_of(position);
        for _ in 0..MAX_REWRITES {
            let (bytes, version) = self.store.get_versioned(&name)?;
            let mut commit = Commit::parse(&bytes)?;
            let mut number = commit.tip.size;
            for event in commit.events.iter_mut().rev() {
                if let Event::Answer(entry) = event {
                    number -= 1;
                    if numbers.contains(&number) {
                        entry.body.clear();
                    }
                }
            }
            if (self.store).put_if(&name, &to_json(&commit)?, Some(&version))? {
                return Ok(commit.tip.size);
            }
        }
        Err(interrupted())
    }
}

/// Keeps the servers from replacing this process as the prover while it works.
fn with_heartbeats<T>(replica: &Replica, work: impl FnOnce() -> T) -> T {
    let (stop, stopped) = channel::<()>();
    std::thread::scope(|scope| {
        scope.spawn(move || {
            while stopped.recv_timeout(HEARTBEAT_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                // Without heartbeats the erasure is refused, which the caller reports.
                let _ = replica.store.put_heartbeat(&Heartbeat {
                    process: replica.process,
                    count: obelysk_net::identity::unix_now(),
                    status: ProverStatus::default(),
                });
            }
        });
        let outcome = work();
        drop(stop);
        outcome
    })
}
