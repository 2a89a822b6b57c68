//! Defines the job: the work that gives one proof. It is one statement, or a chain of them if the proof is
//! continued. An [executor](super::executor) runs it, and returns only a proof that `Job::verify` accepts.
//!
//! A registration with hidden weights allows only a limited number of proofs. Each of its jobs is counted
//! and carries a permit, the owner's authorisation for one proof.

use super::admission::admit_registered;
use super::chain::{Answer, Chain, ChainSummary, Conflict, LinkLimits, default_limits};
use super::hidden;
use super::job_bytes::JobSpec;
use crate::error::{Error, ProofFault, RequestError};
use crate::inference::score::MeasuredBatch;
use crate::models::model_folder::ModelFolder;
use crate::ungrouped::modes::JobMode;
use obelysk_gates::compressed::Statement;
use obelysk_model::infer::InferError;
use obelysk_protocol::circuit::lists;
use obelysk_protocol::circuit::padded::{Padded, unpadded};
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_protocol::verifier::{self, Checkpoint, CompletionScore, VerifyOptions};
use std::ops::Range;

/// A job that has passed every check, and has not started.
#[derive(Clone)]
pub struct Job {
    /// The claim of the proof. Unless the job is a chain, this is its one statement.
    spec: JobSpec,
    mode: JobMode,
    /// The tokens that `spec` omits, which its permit carries.
    hidden_text: Option<TextOpening>,
    chain: Option<Chain>,
}

impl Job {
    /// Creates the job that proves a batch as one statement.
    ///
    /// # Errors
    /// Fails if no verifier would accept that proof.
    pub fn new(
        model: &ModelFolder,
        batch: &MeasuredBatch,
        mode: JobMode,
        hidden_parts: Option<HiddenParts>,
    ) -> Result<Self, Error> {
        let tokens = batch.tokens.clone();
        let mut spec = JobSpec::new(model.id, mode.id(), tokens.ids, tokens.sequences);
        let hidden_text = hidden_parts
            .map(|parts| hidden::hide(&mut spec, parts))
            .transpose()?;
        spec.lists = lists::encode(&batch.lists);
        admit_registered(&model.registered, &spec)?;
        Ok(Self {
            spec,
            mode,
            hidden_text,
            chain: None,
        })
    }

    /// Makes the statement a padded one, so that a model key covers its compressed proof.
    ///
    /// # Errors
    /// [`Error::NotCompressible`] unless this is one greedy and exact answer, with at most choices, of a model whose
    /// proofs can be compressed.
    pub fn padded(mut self, model: &ModelFolder) -> Result<Self, Error> {
        let input = Padded::new(&model.registered.descriptor, &self.spec.input())
            .map_err(|error| Error::NotCompressible(error.to_string()))?
            .input();
        Statement::blank(&model.registered, &input, self.spec.mode)?;
        self.spec.ids = input.ids;
        self.spec.sequences = input.sequences;
        self.spec.lists = input.output;
        admit_registered(&model.registered, &self.spec)?;
        Ok(self)
    }

    /// Creates the job that proves one answer as a chain, in links of at most `max_link_rows` new rows.
    ///
    /// # Errors
    /// [`RequestError::NotContinuable`], also for several answers.
    pub fn continued(
        model: &ModelFolder,
        batch: &MeasuredBatch,
        parent: Option<&Checkpoint>,
        max_link_rows: Option<usize>,
    ) -> Result<Self, Error> {
        let tokens = batch.tokens.clone();
        let [sequence] = tokens.sequences[..] else {
            return Err(Conflict::Batch.into());
        };
        let (prompt, completion) = tokens.ids.split_at(sequence.prompt as usize);
        let answer_lists = batch.lists.first().cloned().unwrap_or_default();
        let answer = Answer::new(prompt, completion, sequence.sampling, answer_lists)
            .ok_or(InferError::Empty)?;
        let mode = JobMode::choose(None, &model.registered);
        let mut spec = JobSpec::new(model.id, mode.id(), tokens.ids, tokens.sequences);
        spec.lists = lists::encode(&batch.lists);
        let chain = Chain::new(model, answer, parent, max_link_rows)?;
        // The executor cuts it to fit its own memory. This only finds a text with too many links early.
        chain.cut(&model.registered, default_limits())?;
        Ok(Self {
            spec,
            mode,
            hidden_text: None,
            chain: Some(chain),
        })
    }

    /// Returns what the proof states. For a chain, that is the whole text.
    #[must_use]
    pub const fn spec(&self) -> &JobSpec {
        &self.spec
    }

    /// Returns the proof's mode.
    #[must_use]
    pub const fn mode(&self) -> JobMode {
        self.mode
    }

    /// Returns whether the statement omits a prompt or a completion.
    #[must_use]
    pub const fn hides_text(&self) -> bool {
        self.hidden_text.is_some()
    }

    /// Returns the chain, if the proof is continued.
    #[must_use]
    pub const fn chain(&self) -> Option<&Chain> {
        self.chain.as_ref()
    }

    /// Returns the rows of each link under these limits, or none if the job is one statement.
    ///
    /// # Errors
    /// The error of `limits`, or [`RequestError::NotContinuable`] if there would be too many links.
    pub fn links(
        &self,
        model: &ModelFolder,
        limits: impl FnOnce() -> Result<LinkLimits, Error>,
    ) -> Result<Vec<Range<usize>>, Error> {
        match &self.chain {
            Some(chain) => Ok(chain.cut(&model.registered, limits()?)?),
            None => Ok(Vec::new()),
        }
    }

    /// Uses up a proof of hidden weights, unless the job has its permit or needs none. So a job that is
    /// run again counts once.
    ///
    /// # Errors
    /// As [`hidden::permit`].
    pub fn permit(&mut self, model: &ModelFolder) -> Result<(), Error> {
        if model.registered.has_hidden_weights() && self.spec.permit.is_none() {
            self.spec.permit = Some(hidden::permit(model, &self.spec, self.hidden_text.clone())?);
        }
        Ok(())
    }

    /// Verifies a proof and compares it with the job, including the tokens that it hides. For a chain that
    /// was cut into `links`, returns its summary.
    pub(super) fn verify(
        &self,
        model: &ModelFolder,
        links: &[Range<usize>],
        proof: &[u8],
    ) -> Result<Option<ChainSummary>, ProofFault> {
        let registered = &model.registered;
        // The verifier needs no policy, because its verdict is compared with the whole statement below.
        let options = VerifyOptions::any_statement()
            .any_masks(true)
            .any_decoding(true)
            .opening(self.spec.text().cloned());
        let parent = self.chain().and_then(Chain::parent);
        let options = parent.into_iter().fold(options, VerifyOptions::checkpoint);
        let verdict = verifier::verify(registered, proof, &options)?;
        let input = match self.spec.text() {
            Some(opening) => opening.fill(registered, &self.spec.input())?,
            None => self.spec.input(),
        };
        let input = unpadded(&input).map_err(|_| ProofFault::OtherInput)?;
        // The scores hold the decodings and masks. A chain's may exceed what one statement can list.
        let scores = match &self.chain {
            Some(chain) => CompletionScore::of_answer(&registered.descriptor, chain.answer()),
            None => CompletionScore::claimed(&registered.descriptor, &input),
        };
        let accepted = verdict.accepted();
        let is_for_job = *verdict.model_id() == model.id
            && scores.is_ok_and(|scores| scores == verdict.scores())
            && accepted.ids == input.ids
            && accepted.sequences == input.sequences;
        match (&self.chain, verdict.checkpoint()) {
            (None, _) if is_for_job => Ok(None),
            (Some(chain), Some(checkpoint)) if is_for_job => {
                Ok(Some(chain.summarize(links, checkpoint.clone())))
            }
            _ => Err(ProofFault::OtherInput),
        }
    }
}

/// Refuses options under which a proof would reveal the hidden text or weights. Call this before a
/// proof is counted.
pub fn check_hiding(
    model: &ModelFolder,
    hidden_parts: Option<HiddenParts>,
    is_sampled: bool,
) -> Result<(), RequestError> {
    let has_hidden_weights = model.registered.has_hidden_weights();
    match hidden_parts {
        Some(_) if !has_hidden_weights => Err(RequestError::HideWithPublicWeights),
        Some(HiddenParts { prompt: true, .. }) if is_sampled => {
            Err(RequestError::HideSampledPrompt)
        }
        _ => Ok(()),
    }
}
