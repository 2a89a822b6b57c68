//! Queues proofs of logged answers when a client asks for them.

use super::batch::QueuedAnswer;
use super::record::{ERASED, Record};
use super::{Proofs, State, Variant};
use crate::id::ProofId;
use crate::log::{self, Entry, LogError};

/// The reason why a deferred proof of an answer that cannot be read is not made.
const UNREADABLE: &str = "its entry in the log is damaged: tell the operator";
/// The reason why a deferred proof is not made without its model.
const UNSERVED: &str = "its model is no longer served: `verify_response` may still find another \
    proof of this answer, with `continued=true`";

impl Record {
    /// Ends the wait for a deferred proof. This is not stored, so that the next process tries again.
    fn fail_deferred(&mut self, wanted: Variant, reason: String) {
        if *self.state(wanted) == State::Deferred {
            self.set(self.resolve(wanted), State::Failed(reason));
        }
    }
}

impl Proofs {
    /// Returns an answer's place in the log, once it is logged.
    pub(crate) fn entry(&self, id: ProofId) -> Option<Entry> {
        self.inner().records.get(&id)?.entry
    }

    /// Notes that a key asks about these proofs of its own. Returns those that were deferred until
    /// now, for [`Self::demand`].
    pub(crate) fn note_request(&self, key: &str, ids: &[ProofId], wanted: Variant) -> Vec<ProofId> {
        let mut inner = self.inner();
        if inner.sharing.is_follower {
            for &id in ids {
                if inner.record_of(id, key).is_some() {
                    inner.forward_request(id, wanted, false);
                }
            }
            return Vec::new();
        }
        for &id in ids {
            if matches!(wanted, Variant::Own | Variant::Conversation)
                && inner.record_of(id, key).is_some()
                && let Some(record) = inner.records.get_mut(&id)
            {
                record.wants_own = true;
            }
        }
        let is_deferred = |id: &ProofId| {
            let record = inner.record_of(*id, key);
            record.is_some_and(|record| *record.state(wanted) == State::Deferred)
        };
        ids.iter().copied().filter(is_deferred).collect()
    }

    /// Ends the batching delay of a proof for which a client waits.
    pub(crate) fn hurry(&self, id: ProofId, wanted: Variant) {
        let mut inner = self.inner();
        if inner.sharing.is_follower {
            return inner.forward_request(id, wanted, true);
        }
        inner.hurry(id, wanted);
        drop(inner);
        self.wake.notify_all();
    }

    /// Whether an answer's own proof was put off for another. If another server proves, it may have been.
    pub(crate) fn is_late(&self, id: ProofId) -> bool {
        let inner = self.inner();
        inner.sharing.is_follower || inner.records.get(&id).is_some_and(Record::has_other_proof)
    }

    /// Whether an answer's proof was never requested, or has expired.
    pub(crate) fn can_demand(&self, id: ProofId, wanted: Variant) -> bool {
        let inner = self.inner();
        let state = inner.records.get(&id).map(|record| record.state(wanted));
        matches!(state, Some(State::NotRequested | State::Expired))
    }

    /// Reads answers from the log and queues those of their proofs that are missing, while fewer
    /// than `max_unproved` answers wait. This blocks.
    pub(crate) fn demand(
        &self,
        ids: &[ProofId],
        wanted: Variant,
        max_unproved: usize,
    ) -> Result<(), LogError> {
        if self.forward_demands(ids, wanted) {
            return Ok(());
        }
        let entries = self.entries_to_read(ids, wanted, max_unproved);
        if entries.is_empty() {
            return Ok(());
        }
        let outcome = self.enqueue_entries(&entries, wanted, max_unproved);
        // Otherwise every later request would fail on this entry, and never get to the others.
        if let Err(LogError::Changed { number } | LogError::Body { number }) = &outcome
            && let Some((id, _)) = entries.iter().find(|(_, entry)| entry.number == *number)
            && let Some(record) = self.inner().records.get_mut(id)
        {
            record.fail_deferred(wanted, UNREADABLE.to_owned());
        }
        self.notify();
        outcome
    }

    /// Accepts the demands for those of these proofs that are still missing. Each is shown as queued, and
    /// enters the queue when its client asks about it and there is room.
    pub(super) fn defer(&self, ids: &[ProofId], wanted: Variant) {
        let mut inner = self.inner();
        for id in ids {
            let record = inner.records.get_mut(id);
            if let Some(record) = record.filter(|record| record.state(wanted).is_missing()) {
                record.set(record.resolve(wanted), State::Deferred);
            }
        }
    }

    /// Selects the answers whose state can change by reading them, so that a client that polls does
    /// not make the server repeat that work. Fails the deferred proofs that cannot be made.
    fn entries_to_read(
        &self,
        ids: &[ProofId],
        wanted: Variant,
        max_unproved: usize,
    ) -> Vec<(ProofId, Entry)> {
        let mut inner = self.inner();
        let mut room = max_unproved.saturating_sub(inner.unproved());
        let mut entries = Vec::new();
        for &id in ids {
            let record = inner.records.get_mut(&id);
            let Some(record) = record.filter(|record| record.state(wanted).is_missing()) else {
                continue;
            };
            if !self.models.contains(&record.model) {
                record.fail_deferred(wanted, UNSERVED.to_owned());
            } else if room > 0 {
                room -= 1;
                entries.extend(record.entry.map(|entry| (id, entry)));
            }
        }
        entries
    }

    fn enqueue_entries(
        &self,
        entries: &[(ProofId, Entry)],
        wanted: Variant,
        max_unproved: usize,
    ) -> Result<(), LogError> {
        let folder = &self.log_folder;
        let erased = log::erased(folder)?;
        let mut lines = Vec::new();
        for &(id, entry) in entries {
            if !erased.contains(&entry.number) {
                lines.push((id, log::line_of(folder, entry)?));
            } else if let Some(record) = self.inner().records.get_mut(&id) {
                // A continued proof that fails leaves the client with the answer's own.
                while record.state(wanted).is_missing() {
                    record.set(record.resolve(wanted), State::Failed(ERASED.to_owned()));
                }
            }
        }
        lines.sort_by_key(|(_, line)| line.n);
        let in_order = lines.iter().map(|(_, line)| line);
        let mut bodies = log::whole_bodies(folder, self.data_key.as_ref(), in_order)?;
        let mut inner = self.inner();
        for (id, line) in &lines {
            let has_room = inner.unproved() < max_unproved;
            let record = inner.records.get(id);
            // Another demand may have been faster.
            let record = record.filter(|record| has_room && record.state(wanted).is_missing());
            let Some((record, body)) = record.zip(bodies.remove(&line.n)) else {
                continue;
            };
            let answer = QueuedAnswer::logged(*id, record.model, line, body);
            if wanted == Variant::Continued && record.continued.is_none() {
                inner.enqueue_default(answer);
            } else {
                let variant = record.resolve(wanted);
                inner.enqueue(answer, variant);
            }
        }
        Ok(())
    }
}
