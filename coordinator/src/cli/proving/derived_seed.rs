//! Implements the `verify` options that require a derived sampling seed. The server derives such a
//! seed from its signature on the client's request and nonce, so it cannot search for a seed that
//! gives a preferred answer. See `docs/specification/seeds.md`, "Verification".

use super::texts::split_sequences;
use crate::cli::serving::args::DerivedSeedArgs;
use obelysk_endpoint::seed::Derivation;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::aggregate::Accepted;

impl DerivedSeedArgs {
    /// Returns the derivation, if it was given. Clap requires either all three values or none.
    fn derivation(&self) -> Option<Derivation> {
        Some(Derivation::new(
            self.seed_key?,
            self.seed_nonce.clone()?,
            self.choice,
            self.seed_signature?,
        ))
    }

    /// Returns the seed that the answer must have. The seed is known to be bound to the client's
    /// nonce only after [`Self::check`] has passed.
    pub fn seed(&self) -> Option<u64> {
        self.seed_signature.map(|signature| signature.seed())
    }

    /// Checks the signature against one sequence of an accepted proof, whose prompt and temperature
    /// the caller has compared.
    ///
    /// # Errors
    /// Fails if the server could have chosen that sequence's seed.
    pub fn check(
        &self,
        model_id: &Digest,
        accepted: &Accepted,
        sequence_index: usize,
    ) -> anyhow::Result<()> {
        let Some(derivation) = self.derivation() else {
            return Ok(());
        };
        let sampling = accepted
            .sequences
            .get(sequence_index)
            .and_then(|sequence| sequence.sampling);
        let prompt = split_sequences(&accepted.ids, &accepted.sequences)
            .nth(sequence_index)
            .map(|(prompt, _)| prompt);
        let Some((sampling, prompt)) = sampling.zip(prompt) else {
            anyhow::bail!("the proof is valid, but its answer was not sampled");
        };
        derivation
            .verify(model_id, sampling, prompt)
            .map_err(|error| anyhow::anyhow!("the proof is valid, but {error}"))
    }
}
