//! Draws a proof's seed, the only challenge that its groups share.

use crate::job::Backend;
use obelysk_protocol::transcript::{Digest, HashSuite, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{StatementView, absorb_roots};
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::seed::main_transcript;
use obelysk_protocol::verifier::stretching::seed_grinding;

/// The main transcript just after the seed was drawn.
#[derive(Clone)]
pub struct ProofSeed<S: HashSuite> {
    pub(crate) transcript: Transcript<S>,
    pub(crate) seed: Seed,
    pub(crate) nonce: u64,
    pub(super) roots: Vec<Digest>,
}

impl<S: HashSuite> ProofSeed<S> {
    /// Absorbs the statement and all roots, and grinds the proof of work.
    pub fn draw<B: Backend>(
        backend: &B,
        model: &Registered,
        statement: &impl StatementView,
        roots: &[Digest],
    ) -> Self {
        let mut transcript = main_transcript::<S>(model, statement);
        absorb_roots(&mut transcript, roots);
        // A statement whose circuits cannot be built has no valid proof, whatever its nonce.
        let bits = seed_grinding(model, statement).unwrap_or(0);
        let nonce = backend.grind::<S>(&transcript.pow_prefix(bits), bits);
        transcript.accept_pow(bits, nonce);
        Self::after_nonce(transcript, roots, nonce)
    }

    /// Repeats [`Self::draw`] with the nonce that another machine has found.
    ///
    /// # Errors
    /// [`VerifyError`] if the nonce is invalid, or the statement has no circuits.
    pub fn from_nonce(
        model: &Registered,
        statement: &impl StatementView,
        roots: &[Digest],
        nonce: u64,
    ) -> Result<Self, VerifyError> {
        let mut transcript = main_transcript::<S>(model, statement);
        absorb_roots(&mut transcript, roots);
        if !transcript.accept_pow(seed_grinding(model, statement)?, nonce) {
            return Err(VerifyError::Grinding("the seed"));
        }
        Ok(Self::after_nonce(transcript, roots, nonce))
    }

    fn after_nonce(transcript: Transcript<S>, roots: &[Digest], nonce: u64) -> Self {
        Self {
            seed: Seed(transcript.digest()),
            transcript,
            nonce,
            roots: roots.to_vec(),
        }
    }

    /// Returns the seed.
    #[must_use]
    pub const fn seed(&self) -> &Seed {
        &self.seed
    }

    /// Returns the proof of work that precedes the seed.
    #[must_use]
    pub const fn nonce(&self) -> u64 {
        self.nonce
    }

    /// Returns the proof's header, without the boundary values that assembling adds.
    #[must_use]
    pub fn header(&self, model: &Registered, statement: &impl StatementView) -> Header {
        let input = statement.input().clone();
        Header {
            version: model.proof_version(),
            suite: S::ID,
            mode: statement.mode(),
            model_id: *statement.model_id(),
            ids: input.ids,
            sequences: input.sequences,
            output: input.output,
            roots: self.roots.clone(),
            seed_nonce: self.nonce,
            boundaries: Vec::new(),
        }
    }
}
