//! Defines a registered model, which generates and proves in this process.

use crate::error::RequestError;
use crate::internal::device;
use crate::internal::generate::{Tokens, complete_all, require_decoder, require_one_proof};
use crate::internal::generation_devices::GenerationDevices;
use crate::internal::home::HomeFolder;
use crate::internal::host::Host as _;
use crate::internal::model_files::ModelFiles;
use crate::internal::model_folder::ModelFolder;
use crate::internal::prompts::{PromptEncoder, validate_prompt};
use crate::internal::prove::{self, DevicePlan, PendingJob};
use crate::internal::remote::ClusterClient;
use crate::internal::score::{self, MeasuredBatch};
use crate::internal::texts::{CompletionEnd, TextDecoder, split_sequences};
use crate::progress::Callback;
use crate::{
    CompletionScore, DeviceChoice, Error, GivenCompletion, ModelId, Proof, ProveOptions, Request,
};
use obelysk_cuda::gpu::{Gpu, nccl};
use std::path::Path;

/// A registered model. Opening one is cheap; each call that needs the weights reads them.
#[derive(Clone, Debug)]
pub struct Model {
    pub(crate) folder: ModelFolder,
    /// The home folder that opened the model. It records whether the weights were checked.
    pub(crate) home: Option<HomeFolder>,
    pub(crate) callback: Callback,
}

impl Model {
    /// Opens a model's folder or its `registered.obr` file, without a [`Home`](crate::Home).
    /// Nothing is downloaded or written.
    ///
    /// # Errors
    /// [`Error::Folder`] if the path holds no valid registration.
    pub fn open(path: impl AsRef<Path>) -> Result<Self, Error> {
        let folder = ModelFolder::open_any(&std::path::absolute(path)?)?;
        Ok(Self {
            folder,
            home: None,
            callback: Callback::default(),
        })
    }

    /// Wraps a model that the command line has opened.
    #[doc(hidden)]
    #[must_use]
    pub fn from_folder(home: &HomeFolder, folder: ModelFolder) -> Self {
        Self {
            folder,
            home: Some(home.clone()),
            callback: Callback::default(),
        }
    }

    /// Returns the model id, which commits to the weights, the tokenizer and the chat template.
    #[must_use]
    pub fn id(&self) -> ModelId {
        self.folder.id
    }

    /// Returns the model's folder.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.folder.path
    }

    /// Returns `true` for a decoder, which generates text, and `false` for an encoder, which embeds
    /// it.
    #[must_use]
    pub fn is_decoder(&self) -> bool {
        self.folder.registered.descriptor.generates()
    }

    /// Completes a prompt with the integer model, which is the model that proofs are about.
    ///
    /// # Errors
    /// [`Error::Request`] if the request does not suit the model, [`Error::Device`] if a selected
    /// GPU cannot be opened, or an error in reading the model's files.
    pub fn generate(&self, request: &Request) -> Result<Inference, Error> {
        self.generate_on(request, None)
    }

    /// Like [`Self::generate`], but may generate on the cluster `remote`.
    pub(crate) fn generate_on(
        &self,
        request: &Request,
        remote: Option<&ClusterClient>,
    ) -> Result<Inference, Error> {
        require_decoder(&self.folder)?;
        let files = ModelFiles::of(&self.folder);
        let ids = match request.prompt.ids() {
            Some(ids) => ids.to_vec(),
            None => {
                let encoder = PromptEncoder::open(&files).map_err(RequestError::NoTokenizer)?;
                let ids = request.prompt.encode(&encoder)?;
                encoder
                    .template_warning()
                    .into_iter()
                    .for_each(|warning| self.callback.note(warning));
                ids
            }
        };
        let descriptor = &self.folder.registered.descriptor;
        let prompt = validate_prompt(descriptor, ids, request.max_tokens)?;
        require_one_proof(&self.folder, [&prompt])?;
        if request.top_logprobs.is_some() {
            score::require_lists(&self.folder)?;
        }
        if let Some(truncation) = request.truncation {
            let given = score::complete_truncated(
                &self.callback,
                &self.folder,
                &[prompt],
                request.sampling,
                truncation,
                request.ignore_eos,
            )?;
            let given: Vec<_> = given
                .into_iter()
                .map(|given| given.logprobs(request.top_logprobs))
                .collect();
            return self.score(&given);
        }
        let mut gpus = if remote.is_some_and(|remote| remote.generates_on_cluster(&self.folder)) {
            Vec::new()
        } else {
            self.open_gpus(&request.device)?
        };
        if let Err(error) = nccl::link(&mut gpus) {
            self.callback.note(&error.to_string());
        }
        let tokens = complete_all(
            &self.callback,
            &self.folder,
            &[prompt],
            request.sampling,
            request.ignore_eos,
            remote,
            &GenerationDevices::dedicated(gpus, false),
        )?;
        if request.top_logprobs.is_some() {
            let (prompt, completion) = tokens.ids.split_at(tokens.sequences[0].prompt as usize);
            let given = GivenCompletion::new(prompt.to_vec(), completion.to_vec());
            let given = given
                .sampled(request.sampling)
                .logprobs(request.top_logprobs);
            return self.score_on(&[given], remote);
        }
        Ok(self.inference(MeasuredBatch {
            tokens,
            ..MeasuredBatch::default()
        }))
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

    /// Like [`Self::score`], but may measure on the cluster `remote`.
    pub(crate) fn score_on(
        &self,
        completions: &[GivenCompletion],
        remote: Option<&ClusterClient>,
    ) -> Result<Inference, Error> {
        Ok(self.inference(score::measure_all(
            &self.callback,
            &self.folder,
            completions,
            remote,
        )?))
    }

    /// Decodes the first completion of a decoder's sequences.
    fn inference(&self, measured: MeasuredBatch) -> Inference {
        let tokens = &measured.tokens;
        let text_decoder = TextDecoder::load(&ModelFiles::of(&self.folder));
        text_decoder
            .warning()
            .into_iter()
            .for_each(|warning| self.callback.note(&warning));
        let decoded = text_decoder
            .decode_sequences(&tokens.ids, &tokens.sequences)
            .into_iter()
            .next();
        Inference {
            model: self.id(),
            completion: decoded.map(|text| text.completion).unwrap_or_default(),
            end: text_decoder
                .completion_ends(&tokens.ids, &tokens.sequences)
                .into_iter()
                .next()
                .flatten(),
            measured,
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
        let ids = prove::encode_text(&self.folder, text)?;
        prove::check_encoder_input(&self.folder, &ids)?;
        Ok(Inference {
            model: self.id(),
            measured: MeasuredBatch {
                tokens: Tokens {
                    ids,
                    sequences: Vec::new(),
                },
                ..MeasuredBatch::default()
            },
            completion: String::new(),
            end: None,
        })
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
        let job = self.job(inference, options)?;
        // Open the GPUs first, so that a missing one does not use up a proof of hidden weights.
        let mut gpus = self.open_gpus(&options.device)?;
        if gpus.len() > 1
            && let Err(error) = nccl::link(&mut gpus)
        {
            self.callback.note(&error.to_string());
        }
        let gpus_per_segment = device::min_gpus_per_segment(&self.folder, job.spec(), &gpus, None)?;
        let spec = job.into_permitted_spec(&self.folder)?;
        let devices = DevicePlan {
            gpus,
            gpus_per_segment,
            gpu_only: false,
        };
        Ok(Proof::new(
            prove::prove_in_process(&self.callback, &self.folder, &spec, devices)?,
            &spec,
        ))
    }

    /// Opens the selected GPUs, if any.
    fn open_gpus(&self, choice: &DeviceChoice) -> Result<Vec<Gpu>, Error> {
        Ok(match (choice, &self.home) {
            (DeviceChoice::Cpu, _) => Vec::new(),
            (choice, Some(home)) => choice.open(&home.kernel_cache())?,
            (choice, None) => choice.open(&HomeFolder::find(None)?.kernel_cache())?,
        })
    }

    /// Checks that the inference and the options suit this model, and creates their proof job.
    pub(crate) fn job(
        &self,
        inference: &Inference,
        options: &ProveOptions,
    ) -> Result<PendingJob, Error> {
        if inference.model != self.id() {
            return Err(RequestError::OtherModel.into());
        }
        let tokens = inference.measured.tokens.clone();
        let is_sampled = tokens
            .sequences
            .iter()
            .any(|sequence| sequence.sampling.is_some());
        let mode = options
            .mode
            .unwrap_or(self.folder.registered.default_mode());
        prove::check_hiding(&self.folder, options.hide, is_sampled)?;
        let lists = &inference.measured.lists;
        PendingJob::with_lists(&self.folder, tokens, lists, mode, options.hide)
    }
}

/// One run of a model that can be proved: a prompt with its completion, or the input of an encoder.
/// If [`Model::score`] measured several completions, the texts and ids are those of the first.
#[derive(Clone, Debug)]
pub struct Inference {
    /// The id of the model that this inference belongs to.
    model: ModelId,
    measured: MeasuredBatch,
    completion: String,
    end: Option<CompletionEnd>,
}

impl Inference {
    /// Returns the completion's text, with special tokens written out. It is empty for an encoder,
    /// and if the model has no usable tokenizer.
    #[must_use]
    pub fn completion(&self) -> &str {
        &self.completion
    }

    /// Returns the token ids of the prompt, or of an encoder's input.
    #[must_use]
    pub fn prompt_ids(&self) -> &[u32] {
        self.split().0
    }

    /// Returns the token ids of the completion.
    #[must_use]
    pub fn completion_ids(&self) -> &[u32] {
        self.split().1
    }

    /// Returns the gaps and log-probabilities of each completion, as a verifier will obtain them.
    /// The list is empty for a generated answer without log-probabilities, top-k or top-p.
    #[must_use]
    pub fn scores(&self) -> &[CompletionScore] {
        &self.measured.scores
    }

    /// Returns how the completion ends, if the model has end-of-sequence tokens.
    #[must_use]
    pub fn end(&self) -> Option<CompletionEnd> {
        self.end
    }

    /// Returns the token ids of the prompt and of the completion.
    fn split(&self) -> (&[u32], &[u32]) {
        let Tokens { ids, sequences } = &self.measured.tokens;
        split_sequences(ids, sequences).next().unwrap_or((ids, &[]))
    }
}
