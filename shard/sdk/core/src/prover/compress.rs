//! Compresses a proof, and derives the key of compressed proofs.

use crate::progress::Reporter;
use crate::{CompressOptions, Error, KeyList, Model, Sampling, VerificationKey};
use obelysk_gates::GateError;
use obelysk_gates::compressed::Statement;
use obelysk_runtime::compression;
use obelysk_runtime::models::home::{HomeFolder, write_private};
use std::path::Path;

/// A proof of about 0.4 MB, whatever the size of its model. A [`Verifier`](crate::Verifier) accepts it in
/// place of the original.
///
/// ```no_run
/// use obelysk_sdk::{CompressOptions, Home, Verifier};
///
/// let model = Home::find()?.open("smollm2")?;
/// let small = model.compress(std::fs::read("proof.obk")?, &CompressOptions::default())?;
/// small.save("small.obk")?;
/// // Without a key, the verifier derives it from the registration.
/// Verifier::new(&model).key(small.key()).verify(&small)?;
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone)]
pub struct CompressedProof {
    bytes: Vec<u8>,
    key: VerificationKey,
}

impl std::fmt::Debug for CompressedProof {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CompressedProof")
            .field("key", &self.key)
            .finish_non_exhaustive()
    }
}

impl CompressedProof {
    /// Returns the bytes, as `obelysk compress` writes them.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns the key, which this machine has derived from the registration.
    #[must_use]
    pub const fn key(&self) -> VerificationKey {
        self.key
    }

    /// Writes the proof to a file atomically.
    ///
    /// # Errors
    /// Fails if the file cannot be written.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), Error> {
        write_private(path.as_ref(), &self.bytes)
    }
}

impl AsRef<[u8]> for CompressedProof {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Model {
    /// Verifies a proof of greedy or sampled answers, or of an encoder's output, and compresses it. This takes minutes
    /// of CPU time and some gigabytes of memory, but no weights.
    ///
    /// # Errors
    /// [`Error::Rejected`] if the proof is invalid, [`Error::NotCompressible`] for another kind of proof, and
    /// [`Error::Cluster`]. A cluster needs a model that a [`Home`](crate::Home) opened.
    ///
    /// # Panics
    /// With a cluster, panics in an async task, because it blocks. Use `spawn_blocking` there.
    pub fn compress(
        &self,
        proof: impl AsRef<[u8]>,
        options: &CompressOptions,
    ) -> Result<CompressedProof, Error> {
        let (reporter, home) = self.reporter_and_home();
        let compressed = compression::compress(
            reporter.host(),
            home,
            self.registration(),
            proof.as_ref(),
            options,
        )?;
        Ok(CompressedProof {
            bytes: compressed.write(),
            key: compressed.named_key(),
        })
    }

    /// Derives the key of all compressed proofs of one greedy answer with these numbers of tokens. An encoder has no
    /// completion. This takes seconds, or minutes for a large model, unless the home folder has cached it.
    ///
    /// # Errors
    /// [`Error::NotCompressible`] if no such proof can be compressed.
    pub fn verification_key(
        &self,
        prompt_tokens: u32,
        completion_tokens: Option<u32>,
    ) -> Result<VerificationKey, Error> {
        let statement =
            Statement::of_lengths(self.registration(), prompt_tokens, completion_tokens, None)?;
        Ok(self.derive_key(&statement)?)
    }

    /// Like [`Self::verification_key`], for a sampled answer. Each seed and temperature has a key of its own.
    ///
    /// # Errors
    /// [`Error::NotCompressible`] if no such proof can be compressed.
    pub fn sampled_verification_key(
        &self,
        prompt_tokens: u32,
        completion_tokens: u32,
        sampling: Sampling,
    ) -> Result<VerificationKey, Error> {
        let completion = Some(completion_tokens);
        let statement = Statement::of_lengths(
            self.registration(),
            prompt_tokens,
            completion,
            Some(sampling),
        )?;
        Ok(self.derive_key(&statement)?)
    }

    /// Returns the keys of all compressed proofs of [padded](crate::ProveOptions::padded) answers that have up to
    /// `max_tokens` with their prompts. Published lists cover 1,024. Unless the model is known or the home folder has
    /// cached it, deriving the list takes minutes.
    ///
    /// # Errors
    /// [`Error::NotCompressible`] if no such proof can be compressed.
    pub fn key_list(&self, max_tokens: u32) -> Result<KeyList, Error> {
        let (reporter, home) = self.reporter_and_home();
        Ok(compression::key_list(
            reporter.host(),
            home,
            self.registration(),
            max_tokens,
        )?)
    }

    pub(crate) fn derive_key(&self, statement: &Statement) -> Result<VerificationKey, GateError> {
        let (reporter, home) = self.reporter_and_home();
        compression::key(reporter.host(), home, self.registration(), statement)
    }

    fn reporter_and_home(&self) -> (Reporter, Option<&HomeFolder>) {
        let home = self.home.as_ref();
        let reporter = home.map(|home| home.reporter.clone()).unwrap_or_default();
        (reporter, home.map(|home| &home.folder))
    }
}
