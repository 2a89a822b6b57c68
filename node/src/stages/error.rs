//! The error of loading or running a stage: the consecutive layers that this node runs in
//! pipeline-parallel generation. Its message is sent to the coordinator.

use obelysk_model::infer::InferError;
use obelysk_model::infer::int16::accelerator::GenerationError;
use obelysk_model::infer::int16::score::ScoreError;
use obelysk_model::store::StoreError;
use obelysk_net::service::head::HeadRequestError;
use obelysk_protocol::circuit::decoding::DecodingError;
use tokio::task::JoinError;

use obelysk_net::error::TransportError;

/// The reason why this node cannot generate with a model.
#[derive(Debug, thiserror::Error)]
pub(super) enum StageError {
    #[error("the node does not have the model")]
    UnknownModel,
    #[error("the model is not a 16-bit decoder")]
    NotInt16,
    /// The coordinator asked for saved activations, but this node has run no pass of the model.
    #[error("the node runs no stage of this model, so there are no activations to export")]
    NoRows,
    #[error("malformed request: a forward pass has fewer input rows than it declares")]
    MissingInput,
    #[error("malformed request: {0}")]
    Head(#[from] HeadRequestError),
    #[error("internal error: the node's stage panicked; report this with the node's log")]
    Panicked,
    #[error(transparent)]
    Download(#[from] TransportError),
    #[error(transparent)]
    Weights(#[from] StoreError),
    #[error(transparent)]
    Inference(#[from] InferError),
    #[error(transparent)]
    Pass(#[from] GenerationError),
    #[error(transparent)]
    Score(#[from] ScoreError),
    #[error("malformed request: {0}")]
    Decoding(#[from] DecodingError),
    /// The stage cannot be placed or loaded on the node's GPUs.
    #[error(transparent)]
    Gpu(#[from] obelysk_runtime::Error),
    /// The task that reads weights panicked or was cancelled.
    #[error(transparent)]
    Task(#[from] JoinError),
}
