//! Proves in a mode that the caller chooses, instead of the registration's default.

use crate::hiding::{HidingProver, ProofKeys, Secret};
use crate::job::{Backend, JobError, LoadedModel};
use crate::local::{Phases, Progress, ProverDevice, prove_across_devices, prove_with_masking};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::HashSuite;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::proof::Proof;

/// Like [`prove`](crate::local::prove), in the given mode and with progress reports.
///
/// # Errors
/// As [`prove`](crate::local::prove).
pub fn prove_with_mode<S: HashSuite, B: Backend>(
    backend: &B,
    model: &LoadedModel<S, B>,
    input: &PublicInput,
    mode: Mode,
    progress: &Progress<'_>,
) -> Result<(Proof, Phases), JobError> {
    prove_across_devices(&[ProverDevice { backend, model }], input, mode, progress)
}

impl<B: Backend, K: Secret> HidingProver<'_, B, K> {
    /// Like [`Self::prove`], in the given mode.
    ///
    /// # Errors
    /// As for [`Self::prove`].
    pub fn prove_with_mode<S: HashSuite>(
        &self,
        input: &PublicInput,
        mode: Mode,
        job_key: &Key,
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        let keys = self.job_keys::<S>(input, mode as u8, job_key)?;
        self.prove_with_keys_and_mode::<S>(input, mode, &keys, progress)
    }

    /// Like [`Self::prove_with_keys`], in the given mode.
    ///
    /// # Errors
    /// As for [`Self::prove_with_mode`].
    ///
    /// # Secrecy
    /// The mode is part of the statement, so keys used for one mode must not be reused for another.
    pub fn prove_with_keys_and_mode<S: HashSuite>(
        &self,
        input: &PublicInput,
        mode: Mode,
        keys: &ProofKeys,
        progress: &Progress<'_>,
    ) -> Result<(Proof, Phases), JobError> {
        prove_with_masking::<S, B>(&self.masking(keys), input, mode as u8, progress)
    }
}
