//! A job's specification together with its model, and the shapes of its results.

use std::sync::Arc;

use obelysk_model::bounded_cache::Key;
use obelysk_node::engine::Verdict;
use obelysk_node::job_bytes::{JobSpec, hidden_from_bytes, strip_salt};
use obelysk_protocol::circuit::Segments;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::registered::Registered;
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
            .token_ids()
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

    /// Decodes the hidden state that follows a segment.
    pub(super) fn decode_hidden_state(
        &self,
        segment: usize,
        blob: Option<&&[u8]>,
    ) -> Result<Vec<i32>, Verdict> {
        // If the permit has grants (one encrypted key per segment), every hidden state except the
        // head's ends with a salt that is derived from its boundary's key.
        let salting_permit = self
            .spec
            .permit
            .as_ref()
            .filter(|permit| !permit.grants.is_empty() && segment + 1 < self.segment_count());
        let key = salting_permit.map(|permit| permit.shared.key.boundary(segment as u32));
        let state = strip_salt(blob.copied().unwrap_or_default(), key.as_ref()).map_err(reject)?;
        let descriptor = &self.model.descriptor;
        let state =
            hidden_from_bytes(descriptor, state, self.hidden_len(segment)).map_err(reject)?;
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

    /// Returns the job's statement, given an encoder's pooled output.
    pub(super) fn statement<S: HashSuite>(
        &self,
        output: &[i64],
    ) -> Result<LazyStatement, VerifyError> {
        LazyStatement::new::<S>(
            &self.model,
            self.spec.input_with_output(output),
            self.spec.mode,
        )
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
