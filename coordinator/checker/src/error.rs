//! The reasons why a segment's result or a job's permit is not accepted.

use obelysk_node::job_bytes::JobBytesError;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::bytes::BytesError;
use obelysk_shard::prover::aggregate::join::AggregateError;

/// An error in decoding or verifying a segment's results.
#[derive(Debug, thiserror::Error)]
pub(super) enum SegmentError {
    #[error(transparent)]
    Blob(#[from] JobBytesError),
    #[error(transparent)]
    Opening(#[from] BytesError),
    #[error("the opening is malformed: it has {0} bytes too many")]
    TrailingBytes(usize),
    #[error("segments of mode {0} cannot be checked individually")]
    Mode(u8),
    #[error(transparent)]
    Verify(#[from] VerifyError),
    #[error(transparent)]
    Aggregate(#[from] AggregateError),
}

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
