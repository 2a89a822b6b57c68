//! Takes the records of old answers without a proof out of memory. Their lines in the log say all that
//! the records did, so only an index remains.

use super::record::{Record, State};
use super::{Inner, Proofs};
use crate::id::{ProofId, parse_hex};
use crate::log::{self, Entry};
use std::collections::{BTreeMap, VecDeque};

/// Number of answers whose records stay in memory in any case.
const RECENT_ANSWERS: usize = 1024;
/// Maximum number of proofs that are listed for a key.
pub(crate) const MAX_LISTED_PROOFS: usize = 100;

#[derive(Default)]
pub(super) struct Archive {
    /// The latest answers to be logged or recalled, oldest first.
    recent: VecDeque<ProofId>,
    /// The entry number of each archived answer, by [`index_key`].
    numbers: BTreeMap<u64, u64>,
}

/// Returns the half of an id in which the answers to one request differ. It is random too.
const fn index_key(id: ProofId) -> u64 {
    u128::from_be_bytes(id.0) as u64
}

/// Returns whether an answer's line in the log says all that its record does.
fn can_be_archived(record: &Record) -> bool {
    record.own == State::NotRequested && !record.has_other_proof() && record.compressed.is_none()
}

impl Inner {
    /// Adds a logged answer to the recent ones, and archives the oldest if they are too many.
    pub(super) fn note_recent(&mut self, id: ProofId) {
        let Some(archive) = &mut self.archive else {
            return;
        };
        let key = self.records.get(&id).map(|record| &record.key);
        if let Some(listed) = key.and_then(|key| self.by_key.get_mut(key))
            && listed.len() > 2 * MAX_LISTED_PROOFS
        {
            *listed = listed.split_off(listed.len() - MAX_LISTED_PROOFS);
        }
        archive.recent.push_back(id);
        if archive.recent.len() > RECENT_ANSWERS
            && let Some(old) = archive.recent.pop_front()
            && let Some(record) = self.records.get(&old)
            && let Some(entry) = record.entry
            && can_be_archived(record)
            && !archive.numbers.contains_key(&index_key(old))
        {
            archive.numbers.insert(index_key(old), entry.number);
            self.records.remove(&old);
        }
    }
}

impl Proofs {
    /// Archives from now on. The caller must [`Self::recall`] an answer before it asks about that.
    pub(crate) fn start_archiving(&self) {
        let mut inner = self.inner();
        inner.archive = Some(Archive::default());
        let number = |(id, record): (&ProofId, &Record)| Some((record.entry?.number, *id));
        let mut logged: Vec<_> = inner.records.iter().filter_map(number).collect();
        logged.sort_unstable();
        logged.into_iter().for_each(|(_, id)| inner.note_recent(id));
    }

    /// Moves these answers to the end of the recent ones, so that their records stay while a request uses
    /// them, and while it recalls others.
    pub(crate) fn keep_in_memory(&self, ids: &[ProofId]) {
        let mut inner = self.inner();
        // Most requests poll for a proof, and such a record stays anyway.
        let may_leave = |id| inner.records.get(id).is_some_and(can_be_archived);
        if ids.iter().any(may_leave)
            && let Some(archive) = &mut inner.archive
        {
            // The sort is stable.
            let recent = archive.recent.make_contiguous();
            recent.sort_by_cached_key(|id| ids.contains(id));
        }
    }

    /// Returns the entry number of an archived answer. Only half of the id is compared.
    pub(crate) fn archived_number(&self, id: ProofId) -> Option<u64> {
        let inner = self.inner();
        inner.archive.as_ref()?.numbers.get(&index_key(id)).copied()
    }

    /// Restores an archived answer's record. This blocks.
    pub(crate) fn recall(&self, entry: Entry) {
        let line = match log::line_of(&self.log_folder, entry) {
            Ok(line) => line,
            Err(error) => return tracing::error!(%error, "cannot read an answer's line"),
        };
        let (Ok(id), Some(model)) = (line.id.parse(), parse_hex(&line.model_id)) else {
            return;
        };
        let mut inner = self.inner();
        let archive = inner.archive.as_mut();
        // Another request may have been faster, and may have demanded a proof since.
        if archive.is_some_and(|archive| archive.numbers.remove(&index_key(id)).is_some()) {
            let mut record = Record::new(inner.intern_key(&line.key), model, State::NotRequested);
            record.entry = Some(entry);
            record.tokens = line.tokens();
            inner.records.insert(id, record);
            inner.note_recent(id);
        }
    }
}
