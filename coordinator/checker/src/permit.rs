//! Checks that a job has a permit (the model owner's authorisation for one proof) exactly if its
//! model has hidden weights.

use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_runtime::proving::job_bytes::JobSpec;

/// The reason why a job's permit does not fit its model.
#[derive(Debug, thiserror::Error)]
pub(super) enum PermitError {
    #[error(
        "the model's weights are hidden, so the job needs a permit: submit it using the folder in \
         which the weights were registered"
    )]
    Missing,
    #[error("the job's permit is not valid for this model")]
    Invalid,
}

/// Checks a permit's number, and that it has a grant (an encrypted key for this proof) for every
/// segment. Its authenticity is checked by the nodes, each with the keys of its segments.
pub(super) fn check_permit(model: &Registered, spec: &JobSpec) -> Result<(), PermitError> {
    // Only a model with hidden weights limits its number of proofs. `permit.number` counts the
    // proofs before this one.
    match (model.max_proofs(), &spec.permit) {
        (None, None) => Ok(()),
        (Some(max_proofs), Some(permit))
            if permit.number < max_proofs
                && permit.grants.len() == segment_count(&model.descriptor) =>
        {
            Ok(())
        }
        (Some(_), None) => Err(PermitError::Missing),
        _ => Err(PermitError::Invalid),
    }
}
