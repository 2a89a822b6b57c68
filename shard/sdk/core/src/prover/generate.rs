//! Turns a request into an inference: tokenises its prompts, completes them, and measures whatever
//! a proof must state beyond the tokens.

use crate::error::RequestError;
use crate::{Cluster, DeviceChoice, Error, GivenCompletion, Inference, Model, Prover, Request};
use obelysk_model::infer::int16::score::ScoreError;
use obelysk_protocol::circuit::lists;
use obelysk_runtime::inference::generate::{
    Tokens, complete_all, require_decoder, require_one_proof,
};
use obelysk_runtime::inference::generation_devices::GenerationDevices;
use obelysk_runtime::inference::{products, score};
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::text::prompts::{Prompt, PromptEncoder, validate_prompt};
use obelysk_runtime::text::texts::split_sequences;

impl Prover {
    /// Completes a request's prompts with the integer model. A cluster's answer is unverified until
    /// it is proved.
    ///
    /// # Errors
    /// [`Error::Cluster`], [`Error::GpuFailed`], or an error of [`Model::generate`].
    pub fn generate(&mut self, model: &Model, request: &Request) -> Result<Inference, Error> {
        let prompts = self.tokenise(model, request)?;
        let model = &self.with_product_cache(model);
        if request.truncation.is_none() && request.top_logprobs.is_none() {
            return Ok(Inference::exact(
                model,
                self.complete(model, &prompts, request)?,
            ));
        }
        self.check_scoring(model, request.top_logprobs.is_some())?;
        let completions = if let Some(truncation) = request.truncation {
            score::complete_truncated(
                self.reporter.host(),
                &model.folder,
                &prompts,
                request.sampling,
                truncation,
                request.ignore_eos,
            )?
        } else {
            let tokens = self.complete(model, &prompts, request)?;
            split_sequences(&tokens.ids, &tokens.sequences)
                .map(|(prompt, completion)| {
                    GivenCompletion::new(prompt.to_vec(), completion.to_vec())
                        .sampled(request.sampling)
                })
                .collect()
        };
        let completions: Vec<_> = completions
            .into_iter()
            .map(|given| given.logprobs(request.top_logprobs))
            .collect();
        self.measure(model, &completions)
    }

    /// Measures completions from any source: on the CPU, or on the cluster if this machine lacks
    /// the weights.
    ///
    /// # Errors
    /// [`Error::Cluster`], or an error of [`Self::check_scoring`] or [`Model::score`].
    pub fn score(
        &self,
        model: &Model,
        completions: &[GivenCompletion],
    ) -> Result<Inference, Error> {
        self.check_scoring(model, false)?;
        self.measure(&self.with_product_cache(model), completions)
    }

    fn measure(&self, model: &Model, completions: &[GivenCompletion]) -> Result<Inference, Error> {
        let measured = score::measure_all(
            self.reporter.host(),
            &model.folder,
            completions,
            self.remote(),
        )?;
        Ok(Inference::new(model, measured))
    }

    /// Checks that this model's gaps, and optionally its log-probabilities, can be measured, before
    /// any text is at hand.
    ///
    /// # Errors
    /// [`Error::Score`] for an unsuitable model, and [`RequestError::MeasuredOnCpu`].
    pub fn check_scoring(&self, model: &Model, logprobs: bool) -> Result<(), Error> {
        score::require_lists(&model.folder)?;
        if logprobs && let Some(decoder) = model.folder.registered.descriptor.int16() {
            lists::check_logprobs(decoder).map_err(ScoreError::from)?;
        }
        if self.gpu_only {
            return Err(RequestError::MeasuredOnCpu.into());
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
            require_one_proof(&model.folder, [&prompt])?;
            prompts.push(prompt);
        }
        if let Some(warning) = encoder.and_then(|encoder| encoder.template_warning()) {
            self.reporter.host().note(warning);
        }
        Ok(prompts)
    }

    fn complete(
        &mut self,
        model: &Model,
        prompts: &[Prompt],
        request: &Request,
    ) -> Result<Tokens, Error> {
        self.link_gpus()?;
        let host = self.reporter.host();
        let remote = self.cluster.as_ref().and_then(Cluster::remote);
        GenerationDevices::borrow(&mut self.gpus, self.gpu_only, |devices| {
            complete_all(
                host,
                &model.folder,
                prompts,
                request.sampling,
                request.ignore_eos,
                remote,
                devices,
            )
        })
    }
}
