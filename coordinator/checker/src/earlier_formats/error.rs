//! The reasons why a segment's result is not accepted.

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
