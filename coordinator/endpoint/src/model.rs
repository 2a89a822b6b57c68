//! A served model: tokenises prompts and runs inference, using only the files that its model id
//! covers.

use crate::cluster::ClusterGeneration;
use crate::engine::{Completer, LocalGeneration, Location, encode};
use crate::error::ApiError;
use crate::log::{AnswerDecoding, Kind};
use crate::token_limit::TokenLimit;
use crate::upstream::Upstream;
use obelysk_model::StoredModel;
use obelysk_model::chat::ChatTemplate;
use obelysk_model::embedding::embedding;
use obelysk_model::import::{ImportError, SentenceSettings, TextTokenizer};
use obelysk_model::infer::InferError;
use obelysk_protocol::circuit::decoding::DecodingError;
use obelysk_protocol::circuit::lists::{
    MAX_MASKED_LOGITS, check_logprobs, check_model, supports_decoding,
};
use obelysk_protocol::transcript::Digest;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_response::reply::{
    Abilities, Dialect, EncodedPrompt, EncoderAnswer, EncoderOptions, EncoderTask, Prompt,
};
use obelysk_response::schema::{SchemaError, Vocabulary};
use obelysk_text::classifier::Classifier;
use std::path::PathBuf;
use std::sync::Arc;

/// Everything that is loaded for a model before it is served.
pub struct ServedModel {
    /// The name that requests use.
    pub name: String,
    /// The folder with its registered files.
    pub folder: PathBuf,
    /// Its registration, against which proofs are verified.
    pub registered: Registered,
    /// Its weights, which have been checked.
    pub weights: Arc<StoredModel>,
    /// Its tokenizer.
    pub tokenizer: TextTokenizer,
    /// Its chat template, if it has one.
    pub template: Option<ChatTemplate>,
    /// The end-of-sequence tokens.
    pub ends: Vec<u32>,
    /// The settings for computing an encoder's embedding.
    pub sentence: SentenceSettings,
}

/// A running model.
pub struct Model {
    /// Its registration, weights and tokenizer.
    pub about: ServedModel,
    /// The model id.
    pub id: Digest,
    /// Generates completions; `None` for an encoder.
    pub completer: Option<Completer>,
    /// Maximum number of tokens in a prompt and its completion together.
    pub longest: usize,
}

/// The backends that can generate for a model. The first available one is used: `upstream`, then
/// a cluster that serves the model, then the CPU.
#[derive(Default)]
pub(crate) struct Placement<'a> {
    pub upstream: Option<Upstream>,
    pub clusters: &'a [ClusterGeneration],
    /// The size of the prefix cache in this process. 0 also turns off that of a cluster.
    pub prefix_cache_bytes: usize,
}

impl Model {
    /// Starts the model with up to `max_running` concurrent sequences of at most `max_tokens`
    /// tokens each, or with 0 as many as the model takes.
    #[must_use]
    pub fn start(served: ServedModel, max_running: usize, max_tokens: usize) -> Self {
        let limit = TokenLimit::new(&served, max_tokens, None, None);
        Self::start_with(served, max_running, limit, Placement::default())
    }

    /// Like [`Self::start`], for a model that need not generate on the CPU.
    pub(crate) fn start_with(
        served: ServedModel,
        max_running: usize,
        limit: TokenLimit,
        placement: Placement<'_>,
    ) -> Self {
        let id = served.registered.id();
        let cluster =
            (placement.clusters.iter()).find_map(|cluster| cluster.completer(id, max_running));
        let location = match (placement.upstream, cluster) {
            (Some(upstream), cluster) => Some(Location::Upstream { upstream, cluster }),
            (None, Some(cluster)) => Some(Location::Cluster(cluster)),
            (None, None) => served.registered.descriptor.generates().then(|| {
                Location::thread(LocalGeneration {
                    weights: served.weights.clone(),
                    max_running,
                    prefix_cache_bytes: placement.prefix_cache_bytes,
                })
            }),
        };
        let has_prefix_cache = placement.prefix_cache_bytes > 0;
        Self {
            id,
            completer: location.map(|location| Completer::new(location, limit, has_prefix_cache)),
            longest: limit.tokens,
            about: served,
        }
    }

    /// Returns [`Self::longest`] with its cause.
    pub(crate) fn limit(&self) -> TokenLimit {
        self.completer.as_ref().map_or_else(
            || TokenLimit::new(&self.about, self.longest, None, None),
            |completer| completer.limit,
        )
    }

    /// Returns the upstream, if one generates this model's answers.
    pub(crate) fn upstream(&self) -> Option<&Upstream> {
        self.completer.as_ref()?.upstream()
    }

    /// Returns the name of the upstream's engine, if there is an upstream.
    pub(crate) fn upstream_name(&self) -> Option<&'static str> {
        self.upstream().map(|upstream| upstream.engine().name())
    }

    /// Returns the `system_fingerprint` of responses, a prefix of the model id. It changes whenever
    /// a weight does.
    #[must_use]
    pub fn fingerprint(&self) -> String {
        format!("obk_{}", &hex::encode(self.id)[..16])
    }

    /// Returns what the server can do with this model, given its ability to sample.
    pub(crate) fn abilities(&self, logit_fraction: Option<u8>) -> Abilities {
        let registered = &self.about.registered;
        let completer = self
            .completer
            .as_ref()
            .filter(|_| check_model(registered).is_ok());
        let int16_model = registered.descriptor.int16();
        let is_own_engine = completer.is_some_and(Completer::is_own_engine);
        Abilities {
            logit_fraction,
            can_truncate: is_own_engine,
            can_compose: is_own_engine && supports_decoding(registered),
            can_limit_tokens: self
                .completer
                .as_ref()
                .is_some_and(Completer::is_own_engine),
            default_sampling: None,
            can_score: completer.is_some()
                && int16_model.is_some_and(|model| check_logprobs(model).is_ok()),
            can_constrain: is_own_engine
                && int16_model.is_some_and(|model| model.head_outputs() <= MAX_MASKED_LOGITS),
            upstream: self.upstream_name(),
        }
    }

    /// Returns the bytes of a decoder's tokens. The first call blocks while it decodes them.
    pub(crate) fn vocabulary(&self) -> Result<Arc<Vocabulary>, SchemaError> {
        let completer = self.completer.as_ref().ok_or(SchemaError::Vocabulary)?;
        let size = self.about.registered.descriptor.vocab();
        let build = || Vocabulary::new(&self.about.tokenizer, size, &self.about.ends);
        completer.vocabulary.get_or_init(build).clone()
    }

    /// Tokenises and validates a prompt. A template may insert the Unix time `created`.
    ///
    /// # Errors
    /// The prompt is invalid for this model, or exceeds this request's limit.
    pub(crate) fn tokenise_within(
        &self,
        limit: TokenLimit,
        kind: Kind,
        prompt: &Prompt,
        created: u64,
    ) -> Result<EncodedPrompt, ApiError> {
        let param = match kind {
            Kind::Chat => "messages",
            Kind::Completion => "prompt",
            Kind::Embedding if matches!(prompt, Prompt::Pair(_)) => "documents",
            Kind::Embedding => "input",
        };
        let invalid = |error: &dyn std::fmt::Display| {
            ApiError::invalid_field("invalid_value", param, error.to_string())
        };
        let encoded: EncodedPrompt = match prompt {
            Prompt::Text(text) => self
                .about
                .tokenizer
                .encode(text)
                .map_err(|error| match error {
                    ImportError::TooLong { tokens, .. } => {
                        too_long_error(limit, kind, param, tokens)
                    }
                    error => invalid(&error),
                })?
                .into(),
            Prompt::Ids(ids)
                if kind == Kind::Embedding && !self.about.tokenizer.has_special_ends(ids) =>
            {
                return Err(invalid(&format_args!(
                    "These token ids are not from the tokenizer of `{}`: they lack its first and \
                     last special token. Send the text instead. With LangChain's \
                     OpenAIEmbeddings, set check_embedding_ctx_length=False.",
                    self.about.name
                )));
            }
            Prompt::Ids(_) | Prompt::Pair(_) => {
                prompt.encode(&self.about.tokenizer, None, Dialect::Current)?
            }
            Prompt::Conversation(_) | Prompt::Messages(_) => {
                let template = self.template()?.clone().at_time(created);
                prompt.encode(
                    &self.about.tokenizer,
                    Some(template.as_ref()),
                    Dialect::Current,
                )?
            }
        };
        let ids = &encoded.ids;
        let descriptor = &self.about.registered.descriptor;
        let vocab = descriptor.vocab();
        if let Some((position, &id)) = ids
            .iter()
            .enumerate()
            .find(|&(_, &id)| !descriptor.accepts_id(id))
        {
            return Err(invalid(&InferError::Vocabulary {
                id,
                position,
                vocab,
            }));
        }
        if ids.is_empty() {
            return Err(invalid(&InferError::Empty));
        }
        // Reserve one token for the completion.
        let tokens = ids.len();
        let max_prompt_tokens = limit.tokens - usize::from(kind != Kind::Embedding);
        if tokens > max_prompt_tokens {
            return Err(too_long_error(limit, kind, param, tokens));
        }
        Ok(encoded)
    }

    fn template(&self) -> Result<&ChatTemplate, ApiError> {
        self.about.template.as_ref().ok_or_else(|| {
            let text = format!(
                "`{}` has no chat template: use /v1/completions, with the text as the model \
                 expects it",
                self.about.name
            );
            ApiError::invalid_field("unsupported_value", "model", text)
        })
    }

    /// Checks that a bias names only the model's tokens, and that a proof can state the
    /// log-probabilities of these prompts, if it must.
    pub(crate) fn check_decoding(
        &self,
        limit: TokenLimit,
        decoding: &AnswerDecoding,
        prompts: &[EncodedPrompt],
    ) -> Result<(), ApiError> {
        // The model's abilities have ruled out the other errors.
        let checked = decoding.parameters.check(&self.about.registered.descriptor);
        if let Err(error @ DecodingError::Vocabulary { .. }) = checked {
            let text = error.to_string();
            return Err(ApiError::invalid_field("invalid_value", "logit_bias", text));
        }
        let limit = limit.for_decoding(decoding);
        let longest = prompts.iter().map(|prompt| prompt.ids.len()).max();
        match longest.filter(|tokens| decoding.scores_prompt && *tokens >= limit.tokens) {
            Some(tokens) => Err(too_long_error(limit, Kind::Completion, "prompt", tokens)),
            None => Ok(()),
        }
    }

    /// Checks that the model can perform an encoder's task, or with `None` that it generates text.
    pub(crate) fn check_task(
        &self,
        task: Option<EncoderTask>,
        classifier: Option<&Classifier>,
    ) -> Result<(), ApiError> {
        use EncoderTask::{Classify, Embed, Rerank};
        let labels = classifier.map(|head| head.labels().len());
        let problem = match (task, self.completer.is_some(), labels) {
            (None, true, _)
            | (Some(Embed), false, None)
            | (Some(Classify), _, Some(_))
            | (Some(Rerank), _, Some(1)) => return Ok(()),
            (Some(Embed), true, _) => {
                "this model generates text and is not an embedding model: use an encoder such as \
                 `minilm`"
            }
            (_, true, _) => "this model generates text: use a classifier or a reranker",
            (_, _, None) => "this is an embedding model: use /v1/embeddings",
            (_, _, Some(1)) => "this is a reranker: use /v1/rerank or /classify",
            _ => "this is a classifier with several labels: use /classify",
        };
        Err(ApiError::invalid_field(
            "unsupported_value",
            "model",
            problem,
        ))
    }

    /// Like [`Self::embed`], for any task of an encoder.
    pub(crate) fn run_encoder(
        &self,
        classifier: Option<&Classifier>,
        options: EncoderOptions,
        ids: &[u32],
    ) -> Result<(Vec<i64>, EncoderAnswer), ApiError> {
        let Some(classifier) = classifier else {
            return self.embed(ids).map(|(sums, vector)| (sums, vector.into()));
        };
        let state = encode(&self.about.weights, ids).map_err(ApiError::internal)?;
        let result = classifier
            .classify(&state)
            .ok_or_else(|| ApiError::internal("the head does not fit the model"))?;
        Ok((state, options.answer(result)))
    }

    /// Computes an embedding, and returns the integer sums that its proof states together with the
    /// vector. This blocks while the model runs.
    ///
    /// # Errors
    /// The weights can no longer be loaded.
    pub fn embed(&self, ids: &[u32]) -> Result<(Vec<i64>, Vec<f32>), ApiError> {
        let sums = encode(&self.about.weights, ids).map_err(ApiError::internal)?;
        let encoder = self
            .about
            .registered
            .descriptor
            .encoder()
            .filter(|encoder| !encoder.is_classifier())
            .ok_or_else(|| ApiError::internal("the model is not an embedding model"))?;
        let vector = embedding(self.about.sentence, &encoder.output, &sums, ids.len());
        Ok((sums, vector))
    }
}

fn too_long_error(limit: TokenLimit, kind: Kind, param: &str, tokens: usize) -> ApiError {
    let message_middle = if kind == Kind::Embedding {
        "; the input"
    } else {
        ", of prompt and answer together; the prompt"
    };
    // Some clients recognise the error by the first words of OpenAI's message.
    let (owner, cause) = if limit.is_context() {
        ("model", String::new())
    } else {
        ("server", format!(" The limit is {limit}."))
    };
    let text = format!(
        "This {owner}'s maximum context length is {} tokens{message_middle} has {tokens}. \
         Shorten it.{cause}",
        limit.tokens
    );
    ApiError::invalid_field("context_length_exceeded", param, text)
}
