//! Runs work items of models with hidden weights, whose proofs are zero-knowledge. Each proof needs
//! a permit (an authorisation from the model's owner). A segment is proved and opened in a single
//! item, with every sent value masked by one-time pads unique to that proof.

use super::item::{DecodedItem, commit_blob};
use crate::engine::{EngineError, WorkKind};
use crate::hidden::{SegmentPermit, bind_seed};
use crate::job_bytes::segment_to_bytes;
use crate::prover_engine::ProverEngine;
use crate::prover_engine::errors::{check_root, engine_error, job_error};
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::aggregate::{
    ForkSeeds, SegmentBoundaries, SegmentInstance, StatementView as _, verify_segment,
};
use obelysk_shard::hiding::{HidingProver, MaskedSegment};
use obelysk_shard::job::Backend;
use obelysk_shard::registration::code_shape;
use std::sync::{Mutex, PoisonError};

/// A cached committed segment. Proving consumes it, which leaves `None`.
pub type CommittedSlot<B> = Mutex<Option<MaskedSegment<B>>>;

impl<S: HashSuite, B: Backend> ProverEngine<S, B> {
    /// Runs a work item with hidden weights, and returns its result.
    pub(super) fn run_with_hidden_weights(
        &self,
        item: &DecodedItem<'_, S, B>,
        kind: WorkKind,
        challenge: &[u8],
        progress: &dyn Fn(u32),
    ) -> Result<Vec<u8>, EngineError> {
        let model = item.model;
        let model_folder = self.folder_of(model);
        // Forward items need a permit too: a client that can have layers computed freely could
        // solve for their weights.
        let permit = SegmentPermit::new(
            &model_folder,
            &model.registered,
            &item.spec,
            item.share.as_ref(),
            item.segment,
        )
        .map_err(engine_error)?;
        let prover = HidingProver {
            backend: &*self.hidden_backend,
            registered: &model.registered,
            model: &*model.model,
            dir: &model_folder,
            secret: &permit.secret,
        };
        let commit = || {
            prover
                .commit_witness::<S>(&item.input, item.segment, &item.input_state, &permit.keys)
                .map_err(job_error)
        };
        let cached_slot = || {
            self.caches
                .segments
                .committed_hidden
                .get_or_compute(item.cache_key, || {
                    let committed = commit()?;
                    let bytes = committed.bytes(code_shape(&model.registered.descriptor));
                    Ok::<_, EngineError>((Mutex::new(Some(committed)), bytes))
                })
        };
        Ok(match kind {
            WorkKind::Forward => {
                let output_state = prover
                    .forward_segment(&item.input, item.segment, &item.input_state, &permit.keys)
                    .map_err(job_error)?;
                item.state_blob(&output_state)
            }
            WorkKind::Commit => {
                let slot = cached_slot()?;
                let guard = slot.lock().unwrap_or_else(PoisonError::into_inner);
                let encode_commit = |committed: &MaskedSegment<B>| {
                    commit_blob(item, committed.root(), committed.output_state()).encode()
                };
                match &*guard {
                    Some(committed) => encode_commit(committed),
                    // A concurrent prove item has just consumed the cached value.
                    None => encode_commit(&commit()?),
                }
            }
            WorkKind::Prove => {
                let (job, challenge) = self.decode_statement(item, challenge)?;
                let cached = cached_slot()?
                    .lock()
                    .unwrap_or_else(PoisonError::into_inner)
                    .take();
                self.caches
                    .segments
                    .committed_hidden
                    .remove(&item.cache_key);
                let committed = cached.map_or_else(commit, Ok)?;
                let committed_root = committed.root();
                check_root(challenge.commit_root(item.segment), committed_root)?;
                // Only one challenge may ever be drawn under a permit's id (its ticket).
                bind_seed(&model_folder, &permit.ticket, &job.seed).map_err(engine_error)?;
                progress(500);
                let (proof, boundaries) = prover
                    .prove_segment::<S>(&job.statement, &job.seed, item.segment, committed)
                    .map_err(job_error)?;
                // An invalid proof must not leave this node. The item would be proved again with
                // the same pads under other challenges, and the two proofs together reveal weights.
                let circuit = job
                    .statement
                    .circuit(&model.registered, item.segment)
                    .map_err(|error| job_error(error.into()))?;
                verify_segment::<S>(
                    &model.registered,
                    &job.statement,
                    ForkSeeds::new(job.seed),
                    SegmentInstance::new(item.segment, &circuit, committed_root),
                    SegmentBoundaries::default()
                        .with_incoming(&boundaries.0)
                        .with_outgoing(&boundaries.1),
                    &proof,
                )
                .map_err(|_| {
                    EngineError::Internal(
                        "the segment's proof is invalid, so it was withheld".to_owned(),
                    )
                })?;
                segment_to_bytes(&boundaries, &proof)
            }
            // The result of the prove item already includes the opening.
            WorkKind::Open => Vec::new(),
            WorkKind::Joint => {
                return Err(EngineError::Malformed(
                    "a model with hidden weights has no joint steps".to_owned(),
                ));
            }
        })
    }
}
