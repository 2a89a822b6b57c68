//! Verifies the proofs of a report, each once. A continued proof rests on earlier proofs of the same
//! report, and never on a checkpoint, which the operator could forge.

use super::AnswerError;
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::{Verdict, VerifierCache, VerifyOptions, verify};
use std::collections::BTreeMap;
use std::rc::Rc;

/// The limit on the proofs of one answer, with those that it continues. No chain of `serve` is longer.
pub(crate) const MAX_CHAIN_PROOFS: usize = 1024;

/// Verifies proofs that it reads by name.
pub struct ProofVerifier<'a> {
    files: &'a dyn Fn(&str) -> Result<Vec<u8>, String>,
    cache: VerifierCache,
    verdicts: BTreeMap<(String, Digest), Result<Rc<Verdict>, AnswerError>>,
}

impl<'a> ProofVerifier<'a> {
    /// `files` reads a proof.
    pub fn new(files: &'a dyn Fn(&str) -> Result<Vec<u8>, String>) -> Self {
        Self {
            files,
            cache: VerifierCache::default(),
            verdicts: BTreeMap::new(),
        }
    }

    /// Returns the verdict of each proof of a chain, in which each may continue the one before it.
    ///
    /// # Errors
    /// The chain is too long, or a proof is missing or invalid.
    ///
    /// # Soundness
    /// Any decoding, gaps and masks are accepted, so the caller must judge those of its answer.
    pub fn verify(
        &mut self,
        model: &Registered,
        model_id: &Digest,
        chain: &[&str],
    ) -> Result<Vec<Rc<Verdict>>, AnswerError> {
        if chain.len() > MAX_CHAIN_PROOFS {
            let text = format!("it needs more than {MAX_CHAIN_PROOFS} proofs");
            return Err(AnswerError::ProofFile(text));
        }
        let mut verdicts: Vec<Rc<Verdict>> = Vec::new();
        for &name in chain {
            let verify_file = || {
                let bytes = (self.files)(name).map_err(AnswerError::ProofFile)?;
                let mut options = VerifyOptions::any_statement()
                    .any_masks(true)
                    .any_decoding(true)
                    .cache(&self.cache);
                if let Some(checkpoint) = verdicts.last().and_then(|parent| parent.checkpoint()) {
                    options = options.checkpoint(checkpoint);
                }
                let verdict = verify(model, &bytes, &options).map(Rc::new);
                verdict.map_err(|error| AnswerError::InvalidProof(error.to_string()))
            };
            let entry = self.verdicts.entry((name.to_owned(), *model_id));
            let verdict = entry.or_insert_with(verify_file).clone()?;
            verdicts.push(verdict);
        }
        Ok(verdicts)
    }
}
