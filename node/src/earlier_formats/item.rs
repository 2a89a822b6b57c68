//! Decodes the work item of one segment, and encodes its results.

use crate::engine::{EngineError, WorkRequest};
use crate::hidden::Share;
use crate::job_bytes::{
    CommitBlob, JobSpec, OpenJob, decode_claims, hidden_from_bytes, hidden_to_bytes, state_salt,
    strip_salt,
};
use crate::prover_engine::errors::malformed;
use obelysk_model::bounded_cache::Key;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Digest, HashSuite};
use obelysk_protocol::verifier::aggregate::{StatementView as _, check_input};
use obelysk_protocol::verifier::proof::{MODE_AGGREGATED, MODE_FORKED};
use obelysk_shard::hidden_state;
use obelysk_shard::job::{Backend, LoadedModel, SegmentClaims};

/// A work item with its inputs decoded.
pub(super) struct DecodedItem<'a, S: HashSuite, B: Backend> {
    pub(super) model: &'a LoadedModel<S, B>,
    pub(super) spec: JobSpec,
    /// The segment's keys and permission to prove, if the job has hidden weights and carries them.
    pub(super) share: Option<Share>,
    pub(super) input: PublicInput,
    pub(super) segment: usize,
    /// The hidden state that enters the segment; empty for segment 0.
    pub(super) input_state: Vec<i32>,
    /// The cache key: a digest of the specification, the segment and the hidden state.
    pub(super) cache_key: Key,
}

impl<'a, S: HashSuite, B: Backend> DecodedItem<'a, S, B> {
    pub(super) fn segments(&self) -> usize {
        self.model.registered.segments(&self.input).count()
    }

    /// Returns whether all segments are opened together, in aggregated steps.
    pub(super) fn has_aggregated_opening(&self) -> bool {
        self.spec.mode == MODE_AGGREGATED || self.model.registered.is_joint()
    }

    /// Encodes the hidden state that the segment passes on, as a forward blob. It is empty for the
    /// head. If the item has a `share`, a salt from the key of the outgoing boundary is appended.
    pub(super) fn state_blob(&self, output_state: &[i32]) -> Vec<u8> {
        if self.segment + 1 == self.segments() {
            return Vec::new();
        }
        let mut blob = hidden_to_bytes(&self.model.registered.descriptor, output_state);
        blob.extend(
            self.share
                .iter()
                .flat_map(|share| state_salt(&share.edges.boundaries[1])),
        );
        blob
    }

    /// Returns the cache key of the joint state: a digest of everything that the segment's part in
    /// the aggregated opening depends on.
    pub(super) fn aggregated_key(&self, challenge: &[u8], claims: &[u8]) -> Key {
        let lengths = [challenge.len(), claims.len()]
            .map(|n| (n as u64).to_le_bytes())
            .concat();
        blake3::Hasher::new()
            .update(&self.cache_key)
            .update(&lengths)
            .update(challenge)
            .update(claims)
            .finalize()
            .into()
    }

    /// Decodes the result of the segment's prove item.
    pub(super) fn decode_segment_claims(
        &self,
        job: &OpenJob,
        blob: &[u8],
    ) -> Result<SegmentClaims, EngineError> {
        let model = &self.model.registered;
        let circuit = job
            .statement
            .circuit(model, self.segment)
            .map_err(|e| EngineError::Malformed(e.to_string()))?;
        let (boundaries, proof) =
            decode_claims(blob, model, self.input.tokens(), self.segment, &circuit)
                .map_err(malformed)?;
        Ok(SegmentClaims { boundaries, proof })
    }

    /// Decodes and validates a request's specification and the hidden state before its segment.
    pub(super) fn decode(
        model: &'a LoadedModel<S, B>,
        request: &WorkRequest,
        inputs: &[Vec<u8>],
    ) -> Result<Self, EngineError> {
        let share = Share::decode(&request.spec).map_err(malformed)?;
        let spec = share.as_ref().map_or_else(
            || JobSpec::decode(&request.spec),
            |share| Ok(share.job.clone()),
        );
        let spec = spec.map_err(malformed)?;
        if !matches!(spec.mode, MODE_FORKED | MODE_AGGREGATED) {
            return Err(EngineError::Malformed(
                "only layer groups are proved on nodes in mode 0".to_owned(),
            ));
        }
        let share = share.or_else(|| Share::for_segment(&spec, request.segment));
        let descriptor = &model.registered.descriptor;
        let segment = request.segment as usize;
        let input = spec.input();
        if spec.model != request.model || segment >= model.registered.segments(&input).count() {
            return Err(EngineError::Malformed(format!(
                "segment {segment} of a job for another model"
            )));
        }
        let missing =
            || EngineError::Malformed("the hidden state before the segment is missing".to_owned());
        check_input(descriptor, &input).map_err(|e| EngineError::Malformed(e.to_string()))?;
        let (input_state, bytes) = match segment {
            0 => (Vec::new(), &[][..]),
            _ => {
                let bytes = inputs.first().ok_or_else(missing)?;
                let state = strip_salt(
                    bytes,
                    share.as_ref().map(|share| &share.edges.boundaries[0]),
                )
                .map_err(malformed)?;
                (
                    hidden_from_bytes(
                        descriptor,
                        state,
                        hidden_state::state_len(descriptor, &input, segment),
                    )
                    .map_err(malformed)?,
                    bytes.as_slice(),
                )
            }
        };
        let key = blake3::Hasher::new()
            .update(&request.spec)
            .update(&request.segment.to_le_bytes())
            .update(bytes)
            .finalize();
        Ok(Self {
            model,
            spec,
            share,
            input,
            segment,
            input_state,
            cache_key: key.into(),
        })
    }
}

/// Builds the result of a commit item: the root, the digest of the outgoing hidden state and, for
/// the head, the model's output.
pub(super) fn commit_blob<S: HashSuite, B: Backend>(
    item: &DecodedItem<'_, S, B>,
    root: Digest,
    output_state: &[i32],
) -> CommitBlob {
    let descriptor = &item.model.registered.descriptor;
    let is_head = item.segment + 1 == item.segments();
    let output = if is_head {
        hidden_state::output(descriptor, &item.input, &item.input_state)
    } else {
        Vec::new()
    };
    CommitBlob {
        root,
        after: blake3::hash(&item.state_blob(output_state)).into(),
        output,
    }
}
