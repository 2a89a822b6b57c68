//! Turns generation's rows into the hidden states that enter layer groups, and caches those where
//! this node's work items look for their inputs.
//!
//! The rows come from the node's own stage, or are *mirrored* from another node's. The cache is
//! addressed by digest, so missing or false rows only make a work item download its input.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError};

use obelysk_model::infer::int16::stage::channel_major;
use obelysk_net::service::stages::{Prefix, Upload, to_payload};
use obelysk_wire::BlobRef;

use super::StageContext;
use obelysk_net::identity::Id;
use obelysk_runtime::models::model_folder::ModelFolder;

/// Returns the first segment of every layer group but the first.
pub(super) fn group_starts(folder: &ModelFolder) -> Vec<usize> {
    let groups = folder.registered.groups();
    groups
        .ranges()
        .iter()
        .skip(1)
        .map(|group| group.start)
        .collect()
}

/// Identifies the rows of one sequence as they enter a segment.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct RowsKey {
    pub(super) sequence: u64,
    pub(super) model: Id<32>,
    pub(super) segment: usize,
}

/// The mirrored rows of all models, within one limit.
#[derive(Debug)]
pub(super) struct MirroredRows {
    rows: BTreeMap<RowsKey, Vec<i32>>,
    value_count: usize,
    max_values: usize,
}

impl MirroredRows {
    pub(super) const fn new(max_bytes: usize) -> Self {
        Self {
            rows: BTreeMap::new(),
            value_count: 0,
            max_values: max_bytes / size_of::<i32>(),
        }
    }

    /// Replaces a sequence's values from `offset` on, and evicts the oldest sequences if necessary.
    /// A sequence with a gap is useless, and is dropped.
    pub(super) fn write(&mut self, key: RowsKey, offset: usize, values: &[i32]) {
        let mut saved = self.rows.remove(&key).unwrap_or_default();
        self.value_count -= saved.len();
        if offset <= saved.len() {
            saved.truncate(offset);
            saved.extend_from_slice(values);
            self.value_count += saved.len();
            self.rows.insert(key, saved);
        }
        while self.value_count > self.max_values
            && let Some((_, oldest)) = self.rows.pop_first()
        {
            self.value_count -= oldest.len();
        }
    }

    /// Starts `sequence` with the first `values` values of `from`, if they are here.
    pub(super) fn fork(&mut self, from: RowsKey, values: usize, sequence: u64) {
        let prefix = self.rows.get(&from).and_then(|saved| saved.get(..values));
        if let Some(prefix) = prefix.map(<[i32]>::to_vec) {
            self.write(RowsKey { sequence, ..from }, 0, &prefix);
        }
    }

    pub(super) fn release(&mut self, model: Id<32>, sequence: u64) {
        let key = |segment| RowsKey {
            sequence,
            model,
            segment,
        };
        for (_, saved) in self.rows.extract_if(key(0)..=key(usize::MAX), |_, _| true) {
            self.value_count -= saved.len();
        }
    }

    /// Returns the state that enters `segment` in a proof of these rows, if all of them are here.
    pub(super) fn state_before(
        &self,
        model: Id<32>,
        segment: usize,
        width: usize,
        prefixes: &[Prefix],
    ) -> Option<Vec<i32>> {
        let mut rows = Vec::new();
        for prefix in prefixes {
            let saved = self.rows.get(&RowsKey {
                sequence: prefix.sequence,
                model,
                segment,
            })?;
            rows.extend(
                saved
                    .get(..prefix.rows.checked_mul(width)?)?
                    .chunks_exact(width),
            );
        }
        Some(channel_major(&rows))
    }
}

impl StageContext {
    /// Caches a state as a forward result, and returns its digest.
    pub(super) fn cache_state(&self, state: &[i32]) -> Id<32> {
        let bytes = to_payload(state);
        let blob = BlobRef::of(&bytes);
        self.session
            .blob_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .put(blob, Arc::new(bytes));
        Id(blob.digest)
    }

    /// Uploads a cached state that another node needs.
    pub(super) async fn upload_cached(self: Arc<Self>, model: Id<32>, export: u64, blob: BlobRef) {
        let cached = self
            .session
            .blob_cache
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .get(blob);
        let header = Upload::HiddenState {
            model,
            export,
            segment: 0,
            input: Id([0; 32]),
            output: Id(blob.digest),
        };
        if let Err(error) = self.upload(&header, &cached.unwrap_or_default()).await {
            tracing::warn!(%error, "a cached state was not uploaded");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rejected_drafts_are_replaced_and_incomplete_or_old_sequences_are_dropped() {
        let model = Id([1; 32]);
        let key = |sequence| RowsKey {
            sequence,
            model,
            segment: 3,
        };
        let state = |rows: &MirroredRows, sequence| {
            rows.state_before(model, 3, 2, &[Prefix::new(sequence, 2)])
        };
        let mut rows = MirroredRows::new(6 * size_of::<i32>());
        rows.write(key(1), 0, &[1, 2, 9, 9]);
        rows.write(key(1), 2, &[3, 4]);
        rows.write(key(2), 2, &[5; 4]);
        assert_eq!(
            [state(&rows, 1), state(&rows, 2)],
            [Some(vec![1, 3, 2, 4]), None]
        );
        rows.write(key(2), 0, &[5; 4]);
        assert_eq!([state(&rows, 1), state(&rows, 2)], [None, Some(vec![5; 4])]);
        rows.fork(key(2), 2, 3);
        rows.write(key(3), 2, &[6, 7]);
        assert_eq!(state(&rows, 3), Some(vec![5, 6, 5, 7]));
        rows.release(model, 2);
        rows.release(model, 3);
        assert_eq!(rows.value_count, 0);
    }
}
