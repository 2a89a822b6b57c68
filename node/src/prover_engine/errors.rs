//! Attributes the failure of a work item to its cause, which decides whom the coordinator blames.

use obelysk_net::engine::EngineError;
use obelysk_protocol::transcript::Digest;
use obelysk_runtime::proving::hidden::HiddenError;
use obelysk_runtime::proving::job_bytes::JobBytesError;
use obelysk_shard::job::JobError;

pub(crate) fn check_root(expected: Option<Digest>, computed: Digest) -> Result<(), EngineError> {
    if expected == Some(computed) {
        Ok(())
    } else {
        Err(EngineError::Disagrees(
            "the committed root does not match".to_owned(),
        ))
    }
}

#[expect(clippy::needless_pass_by_value, reason = "for map_err")]
pub(crate) fn malformed(e: JobBytesError) -> EngineError {
    EngineError::Malformed(e.to_string())
}

/// Blames a prover error on the request, on another node's result, on this node's copy of the
/// model, or on a bug.
pub(crate) fn job_error(e: JobError) -> EngineError {
    match e {
        _ if crate::out_of_memory::is_cause_of(&e) => EngineError::out_of_memory(),
        JobError::Infer(_)
        | JobError::Redacted(_)
        | JobError::Hidden { .. }
        | JobError::HiddenValue(_)
        | JobError::Completion { .. } => EngineError::Malformed(e.to_string()),
        JobError::Verify(_) => EngineError::Disagrees(e.to_string()),
        JobError::Register(_) | JobError::Store(_) | JobError::Epoch | JobError::Counted(_) => {
            EngineError::Model(e.to_string())
        }
        JobError::Witness(_)
        | JobError::Circuit(_)
        | JobError::Opening(_)
        | JobError::Aggregate(_)
        | JobError::Place => EngineError::Internal(e.to_string()),
    }
}

/// Attributes an error either to the job or to this node's copy of the model.
pub(crate) fn engine_error(error: HiddenError) -> EngineError {
    match error {
        HiddenError::Forbidden | HiddenError::SecondSeed => {
            EngineError::Malformed(error.to_string())
        }
        _ => EngineError::Model(error.to_string()),
    }
}
