//! Queues the proof of a logged answer that has none, when its client demands it.

use super::batch::{QueuedAnswer, batch_owner};
use super::{Proofs, State};
use crate::id::ProofId;
use crate::log::{self, Entry, LogError};

impl Proofs {
    /// Returns an answer's place in the log, once it is logged.
    pub(crate) fn entry(&self, id: ProofId) -> Option<Entry> {
        self.inner().records.get(&id)?.entry
    }

    /// Whether an answer's proof was never requested, or has expired.
    pub(crate) fn can_demand(&self, id: ProofId) -> bool {
        let inner = self.inner();
        let state = inner.records.get(&id).map(|record| &record.state);
        matches!(state, Some(State::NotRequested | State::Expired))
    }

    /// Reads an answer from the log and queues its proof. This blocks. The caller must check
    /// [`Self::can_demand`], and allow no other demand between that and the end of this one.
    pub(crate) fn demand(&self, id: ProofId) -> Result<(), LogError> {
        let record = self.inner().records.get(&id).cloned();
        let Some((entry, record)) = record.and_then(|record| Some((record.entry?, record))) else {
            return Ok(());
        };
        let folder = &self.log_folder;
        if log::erased(folder)?.contains(&entry.number) {
            self.inner()
                .set_state(id, State::Failed("its text was erased".to_owned()));
            return Ok(());
        }
        let line = log::line_of(folder, entry)?;
        let bodies =
            log::bodies_with_decodings(folder, self.data_key.as_ref(), std::iter::once(&line))?;
        let mut inner = self.inner();
        for (body, decoding) in bodies.into_values() {
            let owner = batch_owner(&record.key, &body.user);
            let answer = QueuedAnswer::new(id, owner, record.model, body.ids, line.sequence());
            inner.waiting.push(answer.with_decoding(decoding));
        }
        inner.set_state(id, State::Queued);
        drop(inner);
        self.notify();
        Ok(())
    }
}
