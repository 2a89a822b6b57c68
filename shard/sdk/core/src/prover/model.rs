//! Adds the methods of [`Model`] that prepare inputs, and its shortcuts for a [`Prover`] in this
//! process.

use crate::error::RequestError;
use crate::{
    Cluster, Constraint, DeviceChoice, Error, GivenCompletion, Inference, Model, Proof,
    ProveOptions, Prover, Request,
};
use obelysk_runtime::cluster::remote;
use obelysk_runtime::inference::generate::Tokens;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::proving::hidden::ProofCounter;
use obelysk_runtime::text::encoder_input;

impl Model {
    /// Returns whether the weights are on this machine, and not only the registration.
    #[must_use]
    pub fn has_weights(&self) -> bool {
        remote::has_weights(&self.folder)
    }

    /// Returns whether a cluster's nodes can generate and score with this model. They prove others
    /// too.
    #[must_use]
    pub fn runs_on_nodes(&self) -> bool {
        remote::runs_on_stages(&self.folder)
    }

    /// Returns the number of proofs that remain, if the weights are hidden and this folder has
    /// their counter.
    #[must_use]
    pub fn proofs_left(&self) -> Option<u64> {
        ProofCounter::for_model(&self.folder)?.remaining().ok()
    }

    /// Completes a prompt with the integer model, which is the model that proofs are about.
    ///
    /// # Errors
    /// [`Error::Request`] if the request does not suit the model, [`Error::Device`] if a selected
    /// GPU cannot be opened, or an error in reading the model's files.
    pub fn generate(&self, request: &Request) -> Result<Inference, Error> {
        self.generate_on(request, None)
    }

    pub(super) fn generate_on(
        &self,
        request: &Request,
        cluster: Option<&Cluster>,
    ) -> Result<Inference, Error> {
        let remote = cluster.and_then(Cluster::remote);
        let is_remote = remote.is_some_and(|remote| remote.generates_on_cluster(&self.folder));
        let device = if is_remote {
            DeviceChoice::Cpu
        } else {
            request.device.clone()
        };
        let inference = self.prover(device, cluster)?.generate(self, request)?;
        self.note_missing_text();
        Ok(inference)
    }

    /// Measures completions from any source against the integer model, on the CPU. It generates and
    /// proves nothing: [`Inference::scores`] has the result, and [`Self::prove`] proves it if the
    /// completions fit into one proof.
    ///
    /// ```no_run
    /// use obelysk_sdk::{GivenCompletion, Home, Tolerance, Verifier};
    ///
    /// let model = Home::find()?.open("smollm2")?;
    /// let served = model.score(&[GivenCompletion::new(vec![504, 6376], vec![314, 4461])])?;
    /// let proof = model.prove(&served)?;
    /// Verifier::new(&model).tolerance(Tolerance::new(1.0)?).verify(&proof)?;
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// [`Error::Score`] if a completion does not suit the model, or if the model is not an int16
    /// decoder, has hidden weights or is registered for a contract.
    pub fn score(&self, completions: &[GivenCompletion]) -> Result<Inference, Error> {
        self.score_on(completions, None)
    }

    pub(super) fn score_on(
        &self,
        completions: &[GivenCompletion],
        cluster: Option<&Cluster>,
    ) -> Result<Inference, Error> {
        let inference = self
            .prover(DeviceChoice::Cpu, cluster)?
            .score(self, completions)?;
        self.note_missing_text();
        Ok(inference)
    }

    /// States that these completions were generated under a constraint, for [`Self::score`]. They
    /// must then be the model's own.
    ///
    /// # Errors
    /// [`RequestError::Constraint`] if a completion violates it, or the model's tokens cannot follow
    /// it.
    pub fn constrain(
        &self,
        completions: Vec<GivenCompletion>,
        constraint: &Constraint,
    ) -> Result<Vec<GivenCompletion>, Error> {
        constraint.for_model(self)?.apply(completions)
    }

    fn note_missing_text(&self) {
        if let Some(home) = &self.home
            && let Some(warning) = self.text_decoder().warning()
        {
            home.reporter.host().note(&warning);
        }
    }

    /// Tokenises the input of an encoder. Proving it computes the embedding, which
    /// [`Verified::embedding`](crate::Verified::embedding) returns.
    ///
    /// # Errors
    /// Fails if the model is a decoder or has no tokenizer, or if the text is too long.
    pub fn encoder_input(&self, text: &str) -> Result<Inference, Error> {
        if self.is_decoder() {
            return Err(RequestError::NotAnEncoder.into());
        }
        self.encoder_ids(encoder_input::encode_text(&self.folder, text)?)
    }

    /// Tokenises two texts for a classifier or a reranker. Proving them computes the scores, which
    /// [`Verified::classification`](crate::Verified::classification) returns.
    ///
    /// # Errors
    /// Fails if the model is no classifier or has no tokenizer, or if the texts are too long.
    pub fn pair_input(&self, text: &str, text_pair: &str) -> Result<Inference, Error> {
        self.encoder_ids(encoder_input::encode_pair(&self.folder, text, text_pair)?)
    }

    /// Like [`Self::encoder_input`], for token ids. They should include the special tokens.
    ///
    /// # Errors
    /// Fails if the model is a decoder, or if the ids are too many or outside its vocabulary.
    pub fn encoder_ids(&self, ids: Vec<u32>) -> Result<Inference, Error> {
        if self.is_decoder() {
            return Err(RequestError::NotAnEncoder.into());
        }
        encoder_input::check_encoder_input(&self.folder, &ids)?;
        // Without its head, a classifier would give a proof but no label.
        ModelFiles::of(&self.folder).classifier()?;
        Ok(Inference::exact(
            self,
            Tokens {
                ids,
                sequences: Vec::new(),
            },
        ))
    }

    /// Proves an inference of this model on all CPU cores, and verifies the proof before returning
    /// it.
    ///
    /// # Errors
    /// As for [`Self::prove_with`].
    pub fn prove(&self, inference: &Inference) -> Result<Proof, Error> {
        self.prove_with(inference, &ProveOptions::default())
    }

    /// Like [`Self::prove`], with options. A registration with hidden weights allows a limited
    /// number of proofs, and each call uses up one of them.
    ///
    /// # Errors
    /// Fails if the weights are missing, the options do not suit the model, a selected GPU cannot
    /// be opened, or the inference is another model's.
    pub fn prove_with(
        &self,
        inference: &Inference,
        options: &ProveOptions,
    ) -> Result<Proof, Error> {
        self.prover(options.device.clone(), None)?
            .prove(self, inference, options)
    }

    pub(super) fn prover(
        &self,
        device: DeviceChoice,
        cluster: Option<&Cluster>,
    ) -> Result<Prover, Error> {
        Ok(Prover::new(self.home.as_ref(), device)?.cluster(cluster.cloned()))
    }
}
