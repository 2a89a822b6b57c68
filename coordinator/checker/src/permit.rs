//! Checks that a job has a permit (the model owner's authorisation for one proof) exactly if its
//! model has hidden weights.

use obelysk_node::job_bytes::{JobSpec, Permit};
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::verifier::proof::MODE_FORKED;
use obelysk_protocol::verifier::registered::Registered;

use super::error::PermitError;

/// Returns the permit of a job with hidden weights, after checking its shape. Its authenticity is
/// checked by the nodes, each with the key of its segment.
pub(super) fn checked_permit<'a>(
    model: &Registered,
    spec: &'a JobSpec,
) -> Result<Option<&'a Permit>, PermitError> {
    // A grant holds one segment's encrypted key for this proof. Permits from earlier releases have
    // none.
    let has_valid_grants = |permit: &Permit| {
        permit.grants.len() == segment_count(&model.descriptor)
            || (permit.grants.is_empty() && !model.is_grouped())
    };
    // Only a model with hidden weights limits its number of proofs. `permit.number` counts the
    // proofs before this one, and `MODE_FORKED` is mode 1.
    match (model.max_proofs(), &spec.permit) {
        (None, None) => Ok(None),
        (Some(max_proofs), Some(permit))
            if permit.number < max_proofs
                && (spec.mode == MODE_FORKED || model.is_grouped())
                && has_valid_grants(permit) =>
        {
            Ok(Some(permit))
        }
        (Some(_), None) => Err(PermitError::Missing),
        _ => Err(PermitError::Invalid),
    }
}
