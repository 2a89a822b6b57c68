//! Decides whether the input or a GPU is to blame when a proof on GPUs fails.
//!
//! A GPU that miscalculates may finish its own segment without an error. The fault then shows only
//! later: as an invalid proof, or as a completion that the head does not confirm.

use super::job_bytes::JobSpec;
use crate::error::{Error, ProofFault};
use crate::machine::MemoryBudget;
use crate::models::model_folder::ModelFolder;
use obelysk_cuda::DeviceError;
use obelysk_protocol::verifier::VerifyError;
use obelysk_shard::job::{self, JobError};

/// Returns whether the error says that the model cannot have produced the job's tokens.
pub(super) fn rejects_input(error: &Error) -> bool {
    matches!(
        error,
        Error::Prove(
            JobError::Completion { .. }
                | JobError::HiddenValue(_)
                | JobError::Infer(_)
                | JobError::Redacted(_)
                | JobError::Witness(_)
        )
    )
}

/// Returns the error to report for a failed proof on the GPUs named `gpus`. `run_on_cpu` is called
/// only if the error rejects the input, and that error stands only if the CPU fails too.
pub(super) fn diagnose(
    error: Error,
    gpus: &str,
    run_on_cpu: impl FnOnce() -> Result<(), Error>,
) -> Error {
    let invalid_proof = |cause: String| {
        Error::FaultyProof(ProofFault::Gpu {
            gpus: gpus.to_owned(),
            cause,
        })
    };
    match error {
        Error::FaultyProof(fault) => invalid_proof(fault.to_string()),
        Error::Prove(JobError::Verify(VerifyError::Input(_) | VerifyError::TextOpening)) => error,
        // The prover replays some of the verifier's steps on its own proof.
        Error::Prove(JobError::Verify(_) | JobError::Opening(_) | JobError::Aggregate(_)) => {
            invalid_proof(error.to_string())
        }
        _ if rejects_input(&error) => match run_on_cpu() {
            Ok(()) => Error::GpuFailed(DeviceError::Differs {
                name: gpus.to_owned(),
                what: "the model's forward pass",
            }),
            // The CPU's error names values, which must not be shown for hidden weights.
            Err(_) if matches!(error, Error::Prove(JobError::Redacted(_))) => error,
            Err(on_cpu) => on_cpu,
        },
        _ => error,
    }
}

/// Runs all segments of the job on the CPU, without proving them.
pub(super) fn forward_on_cpu(model: &ModelFolder, spec: &JobSpec) -> Result<(), Error> {
    let weights = model.open_weights(MemoryBudget::of_node(1).weight_bytes(), &|_| ())?;
    let input = match spec.text() {
        Some(text) => text
            .fill(&model.registered, &spec.input())
            .map_err(JobError::Verify)?,
        None => spec.input(),
    };
    let mut state = Vec::new();
    for segment in 0..model.registered.segments(&input).count() {
        state = job::forward_state(&weights, &input, segment, &state)?.unwrap_or_default();
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn false_completion(found: u32) -> Error {
        Error::Prove(JobError::Completion {
            row: 1,
            found,
            claimed: 3,
        })
    }

    #[test]
    fn an_invalid_proof_names_the_gpu_and_a_remedy() {
        for error in [
            Error::FaultyProof(ProofFault::OtherInput),
            Error::Prove(JobError::Verify(VerifyError::Lookups)),
        ] {
            let cause = error.to_string();
            let error = diagnose(error, "H100", || panic!("the input is not in doubt"));
            assert!(matches!(error, Error::FaultyProof(_)));
            let text = error.to_string();
            assert!(
                ["H100", "--device", &cause]
                    .iter()
                    .all(|part| text.contains(part)),
                "{text}"
            );
        }
    }

    #[test]
    fn a_completion_is_false_only_if_the_cpu_agrees() {
        assert!(matches!(
            diagnose(false_completion(2), "H100", || Ok(())),
            Error::GpuFailed(DeviceError::Differs { .. })
        ));
        assert!(matches!(
            diagnose(false_completion(2), "H100", || Err(false_completion(4))),
            Error::Prove(JobError::Completion { found: 4, .. })
        ));
        assert!(matches!(
            diagnose(Error::Prove(JobError::Redacted("false")), "H100", || Err(
                false_completion(4)
            )),
            Error::Prove(JobError::Redacted(_))
        ));
    }
}
