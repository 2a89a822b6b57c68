//! Defines the errors of this crate. Messages suggest a remedy, and name options as the command
//! line spells them: `--max-tokens` is [`Request::max_tokens`](crate::Request::max_tokens) here.

pub use obelysk_protocol::circuit::decoding::DecodingError;
pub use obelysk_protocol::verifier::VerifyError;
#[cfg(feature = "prover")]
#[doc(inline)]
pub use obelysk_runtime::error::{ClusterError, HiddenError};
#[doc(inline)]
pub use obelysk_runtime::error::{
    Error, ExpectationError, ModelFileError, ModelFolderError, ProofFault, RegistrationError,
    Rejection, RequestError,
};
