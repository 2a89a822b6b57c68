//! Defines the CLI's exit codes and the error type that carries an exit code.

use obelysk_model::fetch::FetchError;
use obelysk_model::fetch::remote::RemoteError;
use obelysk_sdk::Error;
use obelysk_sdk::error::ClusterError;

/// The process exit code of a failed command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Code {
    /// The proof was rejected, or a check of `model validate` or `model check` failed.
    Rejected = 1,
    /// Invalid usage, input text or files.
    Input = 2,
    /// The cluster, a node or the network failed.
    Cluster = 3,
    /// A bug in Obelysk.
    Internal = 4,
    /// `job wait`, `job fetch` or `chain wait` found the job still in progress.
    InProgress = 5,
}

/// Text shown at the end of every command's help.
pub(crate) const EXIT_CODES: &str = "Exit codes: 0 done or accepted, 1 proof rejected or check failed, 2 \
                              bad usage, input or files, 3 cluster or network failed, 4 internal \
                              error, 5 job still in progress.";

/// An error together with its exit code. Errors of the SDK get the code that suits them. Other
/// errors get [`Code::Input`] unless [`ExitCodeExt::code`] sets another code.
#[derive(Debug)]
pub(crate) struct Failure {
    /// Exit code.
    pub code: Code,
    /// The error, whose message says what went wrong and how to fix it.
    pub error: anyhow::Error,
}

impl Failure {
    /// Creates a failure for invalid usage, input or files.
    pub(crate) fn input(message: impl std::fmt::Display) -> Self {
        Self {
            code: Code::Input,
            error: anyhow::anyhow!("{message}"),
        }
    }
}

impl<E: std::error::Error + Send + Sync + 'static> From<E> for Failure {
    fn from(error: E) -> Self {
        let error = anyhow::Error::from(error);
        Self {
            code: error.downcast_ref().map_or(Code::Input, code_of),
            error,
        }
    }
}

/// Returns the exit code for an error of the SDK.
fn code_of(error: &Error) -> Code {
    match error {
        Error::Rejected(_) => Code::Rejected,
        Error::Cluster(ClusterError::UnknownJob(_)) => Code::Input,
        Error::Cluster(ClusterError::JobInProgress(_)) => Code::InProgress,
        Error::Cluster(_)
        | Error::Remote(
            RemoteError::Unreachable { .. }
            | RemoteError::Fetch(FetchError::Network { .. } | FetchError::Interrupted { .. }),
        )
        | Error::Fetch(FetchError::Network { .. } | FetchError::Interrupted { .. }) => {
            Code::Cluster
        }
        // A GPU that is full is not defective: a larger one, or a shorter text, fits.
        Error::GpuFailed(error) if error.is_full() => Code::Input,
        Error::GpuFailed(obelysk_cuda::DeviceError::Int8Decoder) => Code::Input,
        Error::GpuFailed(_) | Error::FaultyProof(_) | Error::Runtime(_) => Code::Internal,
        _ => Code::Input,
    }
}

/// Extends `Result` with a way to choose an exit code other than the default [`Code::Input`].
pub(crate) trait ExitCodeExt<T> {
    /// Converts the error into a [`Failure`] with the given exit code.
    fn code(self, code: Code) -> Result<T, Failure>;
}

impl<T, E: Into<anyhow::Error>> ExitCodeExt<T> for Result<T, E> {
    fn code(self, code: Code) -> Result<T, Failure> {
        self.map_err(|error| Failure {
            code,
            error: error.into(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_cuda::DeviceError;
    use obelysk_sdk::error::ProofFault;

    #[test]
    fn prover_failures_get_the_code_of_their_cause() {
        let out_of_memory = DeviceError::Exhausted {
            at: "upload".to_owned(),
            reason: String::new(),
        };
        let device_failure = DeviceError::Failed {
            at: "upload".to_owned(),
            reason: String::new(),
        };
        for (error, code) in [
            (Error::GpuFailed(out_of_memory), Code::Input),
            (Error::GpuFailed(DeviceError::Int8Decoder), Code::Input),
            (Error::GpuFailed(device_failure), Code::Internal),
            (Error::FaultyProof(ProofFault::OtherInput), Code::Internal),
            (
                ClusterError::FaultyProof(ProofFault::OtherInput).into(),
                Code::Cluster,
            ),
        ] {
            assert_eq!(Failure::from(error).code, code);
        }
    }
}
