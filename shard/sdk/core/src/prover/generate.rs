//! Turns a request into an inference: tokenises its prompts, completes them, and measures whatever
//! a proof must state beyond the tokens.

use crate::constraint::{ModelConstraint, refusal};
use crate::error::RequestError;
use crate::{Cluster, DeviceChoice, Error, GivenCompletion, Inference, Model, Prover, Request};
use obelysk_model::infer::int16::score::ScoreError;
use obelysk_net::service::generate::NextMask;
use obelysk_protocol::circuit::lists;
use obelysk_response::schema::{Matcher, SchemaError};
use obelysk_runtime::inference::generate::{
    Completions, Generation, StartMasks, complete_all, require_decoder, require_one_chain,
    require_one_proof,
};
use obelysk_runtime::inference::products;
use obelysk_runtime::inference::score::{self, MeasuredBatch};
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::proving::chain::require_continuable;
use obelysk_runtime::text::prompts::{Prompt, PromptEncoder, validate_prompt};
use obelysk_runtime::text::texts::split_sequences;
use std::sync::{Arc, OnceLock};

impl Prover {
    /// Completes a request's prompts with the integer model. A cluster's answer is unverified until
    /// it is proved.
    ///
    /// # Errors
    /// [`Error::Cluster`], [`Error::GpuFailed`], or an error of [`Model::generate`].
    pub fn generate(&mut self, model: &Model, request: &Request) -> Result<Inference, Error> {
        let mut inference = self.complete(model, request)?;
        if let Some(measured) = self.measure_generated(model, &inference)? {
            inference.measured = measured;
            inference.unmeasured.clear();
        }
        Ok(inference)
    }

    /// Like [`Self::generate`], for answers that may never be proved. With more than a temperature
    /// and a seed, a proof needs a second pass over the text, which this leaves to [`Self::plan`].
    /// So the result has no [`Inference::scores`].
    ///
    /// # Errors
    /// As [`Self::generate`].
    pub fn complete(&mut self, model: &Model, request: &Request) -> Result<Inference, Error> {
        let prompts = self.tokenise(model, request)?;
        let is_masked = request.constraint.is_some();
        if is_masked && request.ignore_eos {
            return Err(RequestError::ConstraintPastEnd.into());
        }
        score::require_decoding(&model.folder, &request.decoding, is_masked)?;
        let constraint = request.constraint.as_ref();
        let constraint = constraint.map(|it| it.for_model(model)).transpose()?;
        let model = &self.with_product_cache(model);
        let generated = self.choose_tokens(model, &prompts, request, constraint.as_ref())?;
        let mut inference = Inference::exact(model, generated.tokens);
        inference.out_of_range = generated.out_of_range;
        if request.decoding.is_plain() && !is_masked {
            return Ok(inference);
        }
        let given = |(prompt, completion): (&[u32], &[u32])| {
            GivenCompletion::new(prompt.to_vec(), completion.to_vec())
                .decoded(request.decoding.clone())
        };
        let sequences = split_sequences(inference.ids(), inference.sequences());
        let completions = sequences.map(given).collect();
        inference.unmeasured = match constraint {
            Some(constraint) => constraint.apply(completions)?,
            None => completions,
        };
        Ok(inference)
    }

    /// Finds the token lists that a generated inference still lacks, if any.
    pub(super) fn measure_generated(
        &self,
        model: &Model,
        inference: &Inference,
    ) -> Result<Option<MeasuredBatch>, Error> {
        let own = &inference.unmeasured;
        if own.is_empty() {
            return Ok(None);
        }
        if !own.iter().any(GivenCompletion::needs_logits) {
            return MeasuredBatch::of_masks(&model.folder, own).map(Some);
        }
        let folder = (model.folder.clone()).with_products(inference.products.clone());
        self.measure(&folder, own).map(Some)
    }

    fn measure(
        &self,
        model: &ModelFolder,
        completions: &[GivenCompletion],
    ) -> Result<MeasuredBatch, Error> {
        let host = self.reporter.host();
        self.with_devices(|devices| {
            score::measure_all(host, model, completions, self.remote(), devices)
        })
    }

    /// Measures completions from any source: on the prover's devices, or on the cluster if
    /// [`Cluster::generate_on`] selects it.
    ///
    /// # Errors
    /// [`Error::Cluster`], [`Error::GpuFailed`], or an error of [`Self::check_scoring`] or [`Model::score`].
    pub fn score(
        &self,
        model: &Model,
        completions: &[GivenCompletion],
    ) -> Result<Inference, Error> {
        self.check_scoring(model, false)?;
        let model = &self.with_product_cache(model);
        let measured = self.measure(&model.folder, completions)?;
        Ok(Inference::new(model, measured))
    }

    /// Checks that this model's gaps, and optionally its log-probabilities, can be measured, before
    /// any text is at hand.
    ///
    /// # Errors
    /// [`Error::Score`] for an unsuitable model.
    pub fn check_scoring(&self, model: &Model, logprobs: bool) -> Result<(), Error> {
        score::require_lists(&model.folder)?;
        if logprobs && let Some(decoder) = model.folder.registered.descriptor.int16() {
            lists::check_logprobs(decoder).map_err(ScoreError::from)?;
        }
        Ok(())
    }

    /// Returns the model for one inference, with a cache if its proof would read one.
    fn with_product_cache(&self, model: &Model) -> Model {
        let proves_here =
            self.cluster.is_none() && (self.device == DeviceChoice::Cpu || self.nodes > 0);
        let products = (self.retains_products && proves_here)
            .then(|| products::for_inference(&model.folder.registered, &model.folder.path))
            .flatten();
        let mut model = model.clone();
        model.folder = model.folder.with_products(products);
        model
    }

    /// Tokenises the prompts, and checks that each fits into a proof with its completion.
    fn tokenise(&self, model: &Model, request: &Request) -> Result<Vec<Prompt>, Error> {
        require_decoder(&model.folder)?;
        if request.long_answer {
            require_continuable(&model.folder.registered)?;
        }
        if request.prompts.is_empty() {
            return Err(RequestError::EmptyPrompt.into());
        }
        let files = ModelFiles::of(&model.folder);
        // Token ids need no tokenizer, so it is loaded for the first text.
        let mut encoder = None;
        let descriptor = &model.folder.registered.descriptor;
        let mut prompts = Vec::new();
        for (prompt, max_tokens) in &request.prompts {
            let ids = match (prompt.ids(), &encoder) {
                (Some(ids), _) => ids.to_vec(),
                (None, Some(encoder)) => prompt.encode(encoder)?,
                (None, None) => {
                    let opened = PromptEncoder::open(&files).map_err(RequestError::NoTokenizer)?;
                    prompt.encode(encoder.insert(opened.for_model(descriptor)))?
                }
            };
            let prompt = validate_prompt(descriptor, ids, *max_tokens)?;
            if request.long_answer {
                require_one_chain(descriptor, &prompt)?;
            } else {
                require_one_proof(&model.folder, [&prompt])?;
            }
            prompts.push(prompt);
        }
        if let Some(warning) = encoder.and_then(|encoder| encoder.template_warning()) {
            self.reporter.host().note(warning);
        }
        Ok(prompts)
    }

    fn choose_tokens(
        &self,
        model: &Model,
        prompts: &[Prompt],
        request: &Request,
        constraint: Option<&ModelConstraint>,
    ) -> Result<Completions, Error> {
        let host = self.reporter.host();
        let remote = self.cluster.as_ref().and_then(Cluster::remote);
        let failure = &Arc::new(OnceLock::new());
        let start_masks = constraint.map(|it| move || it.start(request.long_answer, failure));
        let generation = Generation {
            decoding: &request.decoding,
            masks: start_masks.as_ref().map(|it| it as &StartMasks<'_>),
            ignore_eos: request.ignore_eos,
            allows_wraparound: request.allows_wraparound,
        };
        let tokens = self.with_devices(|devices| {
            complete_all(host, &model.folder, prompts, generation, remote, devices)
        })?;
        failure
            .get()
            .map_or(Ok(tokens), |error| Err(refusal(error)))
    }
}

impl ModelConstraint {
    /// Returns the source of one completion's masks. If it ends the completion for another reason
    /// than that a proof has no room for more masks, it sets `failure`.
    fn start(
        &self,
        is_long_answer: bool,
        failure: &Arc<OnceLock<SchemaError>>,
    ) -> Result<Box<NextMask<'static>>, Error> {
        let rules = if is_long_answer {
            &self.chain_rules
        } else {
            &self.rules
        };
        let mut matcher = Matcher::new(rules, self.vocabulary.clone()).map_err(refusal)?;
        let failure = failure.clone();
        let suppressed = self.suppressed.clone();
        Ok(Box::new(move |completion| {
            let mask = matcher.usable_mask_after(completion, &suppressed);
            if let Err(error) = &mask
                && *error != SchemaError::TooManyMasks
            {
                failure.get_or_init(|| error.clone());
            }
            mask.ok()
        }))
    }

    /// Gives each completion its masks.
    pub(super) fn apply(
        &self,
        completions: Vec<GivenCompletion>,
    ) -> Result<Vec<GivenCompletion>, Error> {
        let apply = |given: GivenCompletion| {
            let masks = self.masks(&given.ids()[given.sequence().prompt as usize..]);
            Ok(given.masked(masks.map_err(refusal)?))
        };
        completions.into_iter().map(apply).collect()
    }
}
