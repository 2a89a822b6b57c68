//! A job's specification together with its model, and the shapes of its results.

use std::sync::Arc;

use obelysk_model::bounded_cache::Key;
use obelysk_net::engine::Verdict;
use obelysk_protocol::circuit::Segments;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::proving::job_bytes::{JobSpec, hidden_from_bytes, strip_salt};
use obelysk_shard::hidden_state;

use crate::error::reject;

/// A job specification together with its registered model.
pub(super) struct Job {
    pub(super) spec: JobSpec,
    pub(super) model: Arc<Registered>,
}

impl Job {
    pub(super) fn segments(&self) -> Segments {
        let tokens = self
            .spec
            .ids
            .len()
            .saturating_sub(self.spec.sequences.len());
        Segments::new(&self.model.descriptor, tokens)
    }

    pub(super) fn segment_count(&self) -> usize {
        self.segments().count()
    }

    /// Returns the number of values in the hidden state after a segment, which is 0 after the head.
    pub(super) fn hidden_len(&self, segment: usize) -> usize {
        hidden_state::state_len(&self.model.descriptor, &self.spec.input(), segment + 1)
    }

    /// Returns the number of values that precede those in a forward result: the hidden state of the
    /// parent's rows, if the job restores its states.
    pub(super) fn history_len(&self, segment: usize) -> usize {
        let history = self.spec.history();
        history.map_or(0, |it| it.state_len(&self.model.descriptor, segment + 1))
    }

    /// Decodes the hidden state of the own rows that follows a segment.
    pub(super) fn decode_hidden_state(
        &self,
        segment: usize,
        blob: Option<&&[u8]>,
    ) -> Result<Vec<i32>, Verdict> {
        // With a permit, every hidden state except the head's ends with a salt that is derived from
        // its boundary's key.
        let salting_permit = self
            .spec
            .permit
            .as_ref()
            .filter(|_| segment + 1 < self.segment_count());
        let key = salting_permit.map(|permit| permit.shared.key.boundary(segment as u32));
        let state = strip_salt(blob.copied().unwrap_or_default(), key.as_ref()).map_err(reject)?;
        let descriptor = &self.model.descriptor;
        let history_len = self.history_len(segment);
        let len = history_len + self.hidden_len(segment);
        let mut state = hidden_from_bytes(descriptor, state, len).map_err(reject)?;
        if let Some(history) = self.spec.history() {
            let parts = history.split(descriptor, segment + 1, &state[..history_len]);
            parts.map_err(reject)?;
            state.drain(..history_len);
        }
        if hidden_state::is_in_range(descriptor, &self.spec.input(), &state) {
            Ok(state)
        } else {
            Err(reject(
                "the hidden state has a value that no segment can produce",
            ))
        }
    }

    /// Returns the number of output channels in a segment's commit. Only an encoder's head has any.
    pub(super) fn output_channels(&self, segment: usize) -> usize {
        match &self.model.descriptor {
            Descriptor::Encoder(descriptor) if segment + 1 == self.segment_count() => {
                descriptor.width as usize
            }
            _ => 0,
        }
    }

    /// Returns the job's statement, given an encoder's pooled output. A link's has no roots of states yet.
    pub(super) fn statement<S: HashSuite>(
        &self,
        output: &[i64],
    ) -> Result<LazyStatement, VerifyError> {
        match self.spec.link {
            None => self.spec.statement::<S>(&self.model, output, &[]),
            Some(_) => self.spec.uncommitted_link(&self.model),
        }
    }
}

/// Returns a cache key that covers the whole job specification and `parts`.
pub(super) fn cache_key(job: &Job, parts: &[&[u8]]) -> Key {
    let mut key = blake3::Hasher::new();
    for part in std::iter::once(&*job.spec.encode()).chain(parts.iter().copied()) {
        key.update(&(part.len() as u64).to_le_bytes()).update(part);
    }
    key.finalize().into()
}
