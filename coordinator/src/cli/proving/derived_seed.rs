//! Implements the `verify` options that require a derived sampling seed. The server derives such a
//! seed from its signature on the client's request and nonce, so it cannot search for a seed that
//! gives a preferred answer. See `docs/specification/seeds.md`, "Verification".

use super::texts::split_sequences;
use clap::{ArgGroup, Args};
use obelysk_endpoint::seed::{Derivation, Nonce, SeedKey, SeedSignature};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::aggregate::Accepted;

/// Arguments of `verify` that require a derived seed. A server that can vary the prompt or
/// temperature can search for a seed, so both must be given.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("signed_prompt").args(["prompt", "prompt_ids"]).multiple(true)))]
pub(crate) struct DerivedSeedArgs {
    /// Require a seed derived with this server key. You must have obtained the key, and
    /// the model id, before choosing the nonce.
    #[arg(long, value_name = "HEX", requires_all = ["seed_nonce", "seed_signature", "temperature", "signed_prompt"])]
    #[arg(conflicts_with_all = ["seed", "drawn", "text"])]
    pub seed_key: Option<SeedKey>,
    /// The `seed_nonce` that you sent.
    #[arg(long, value_name = "TEXT", requires = "seed_key", conflicts_with_all = ["seed", "drawn", "text"], allow_hyphen_values = true)]
    pub seed_nonce: Option<Nonce>,
    /// The `seed_signature` in the response.
    #[arg(long, value_name = "HEX", requires = "seed_key", conflicts_with_all = ["seed", "drawn", "text"])]
    pub seed_signature: Option<SeedSignature>,
    /// The answer's position among the prompts × `n` answers that you requested, from 0. Count it
    /// yourself: never copy the response's `index`.
    #[arg(long, value_name = "INDEX", default_value_t = 0, requires = "seed_key", conflicts_with_all = ["seed", "drawn", "text"])]
    pub choice: u32,
}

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
    pub(crate) fn seed(&self) -> Option<u64> {
        self.seed_signature.map(|signature| signature.seed())
    }

    /// Checks the signature against one sequence of an accepted proof, whose prompt and temperature
    /// the caller has compared.
    ///
    /// # Errors
    /// Fails if the server could have chosen that sequence's seed.
    pub(crate) fn check(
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
