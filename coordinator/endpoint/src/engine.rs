//! Runs inference on integer models: in this process, on a cluster or at an upstream. This module
//! handles tokens, not text.
//!
//! Each local model has its own thread, so that a prompt never waits for another model's pass.

mod batch_loop;

use crate::cluster::ClusterCompleter;
use crate::error::ApiError;
use crate::id::random;
use crate::scope::Scope;
use crate::token_limit::TokenLimit;
use crate::upstream::{Upstream, UpstreamError};
use obelysk_model::infer::{self, CacheScope, InferError};
use obelysk_model::store::StoreError;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::masks::MaskSource;
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_response::schema::{SchemaError, Vocabulary};
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

pub(crate) use batch_loop::LocalGeneration;
use batch_loop::ModelThread;

/// The reason why a completion ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Finish {
    /// The model emitted an end token, or a stop sequence appeared.
    Stop,
    /// The token limit was reached.
    Length,
}

impl Finish {
    /// Returns the finish reason as it appears in responses and in the log.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Stop => "stop",
            Self::Length => "length",
        }
    }
}

/// A generated token.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    /// The token id.
    pub id: u32,
    /// The finish reason, if this is the last token. An end-of-sequence token contributes no text.
    pub end: Option<Finish>,
}

/// One event in the generation of a completion.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Event {
    /// This many tokens come from the prefix cache.
    Cached(usize),
    /// A value has left the model's calibrated range, so later tokens may not be the float model's.
    OutOfRange,
    /// A proof lists this many candidates for the next token. Only lists that grow are reported.
    Listed(u32),
    Token(Token),
    /// The source of masks has no next mask, so no token follows.
    MasksEnded,
}

/// The channel of a completion's events. Its length is bounded by the number of tokens requested.
pub(crate) type Events = UnboundedSender<Result<Event, ApiError>>;

/// A prompt, and how to complete it.
pub(crate) struct CompletionRequest {
    pub prompt: Vec<u32>,
    /// Anything but a temperature and a seed requires [`Completer::is_own_engine`].
    pub decoding: Decoding,
    pub max_tokens: usize,
    /// Others than the model's own require [`Completer::is_own_engine`].
    pub end_tokens: Vec<u32>,
    /// From [`Completer::cache_scope`].
    pub cache_scope: Option<CacheScope>,
}

/// Generates completions with one model.
pub struct Completer {
    location: Location,
    /// The key from which cache scopes are derived, or `None` without a prefix cache.
    scope_key: Option<[u8; 32]>,
    pub(crate) limit: TokenLimit,
    /// The bytes of the model's tokens, once an answer has had a schema.
    pub(crate) vocabulary: OnceLock<Result<Arc<Vocabulary>, SchemaError>>,
}

/// The place where a model's tokens are generated.
pub(crate) enum Location {
    /// The model's own thread in this process.
    Thread(ModelThread),
    Cluster(ClusterCompleter),
    Upstream {
        upstream: Upstream,
        /// The cluster that scores its answers, unless this process does.
        cluster: Option<ClusterCompleter>,
    },
}

impl Location {
    /// Starts a model's thread.
    pub(crate) fn thread(generation: LocalGeneration) -> Self {
        Self::Thread(ModelThread::start(generation))
    }
}

/// The events of one completion. Dropping it cancels the completion.
pub(crate) enum TokenStream {
    /// From this process or a cluster.
    Own(UnboundedReceiver<Result<Event, ApiError>>),
    Upstream(UnboundedReceiver<Result<Token, UpstreamError>>),
}

impl TokenStream {
    /// Returns the next event, or `None` if the generator has stopped.
    pub(crate) async fn next(&mut self) -> Option<Result<Event, ApiError>> {
        match self {
            Self::Own(events) => events.recv().await,
            Self::Upstream(tokens) => {
                Some(tokens.recv().await?.map(Event::Token).map_err(|error| {
                    tracing::warn!(%error, "an answer failed");
                    ApiError::from(&error)
                }))
            }
        }
    }
}

impl Completer {
    pub(crate) fn new(location: Location, limit: TokenLimit, has_prefix_cache: bool) -> Self {
        let has_cache = has_prefix_cache || matches!(location, Location::Upstream { .. });
        Self {
            location,
            scope_key: random().filter(|_| has_cache),
            limit,
            vocabulary: OnceLock::new(),
        }
    }

    /// Returns the name of a scope in the prefix cache, if there is a cache. Other clients of a
    /// cluster or an upstream cannot guess it.
    pub(crate) fn cache_scope(&self, scope: &Scope) -> Option<CacheScope> {
        Some(blake3::keyed_hash(self.scope_key.as_ref()?, &scope.digest()).into())
    }

    /// Returns the upstream, if one generates the tokens.
    pub(crate) const fn upstream(&self) -> Option<&Upstream> {
        match &self.location {
            Location::Upstream { upstream, .. } => Some(upstream),
            _ => None,
        }
    }

    /// Returns the cluster that runs the model, unless this process does.
    pub(crate) const fn cluster(&self) -> Option<&ClusterCompleter> {
        match &self.location {
            Location::Thread(_) => None,
            Location::Cluster(cluster) => Some(cluster),
            Location::Upstream { cluster, .. } => cluster.as_ref(),
        }
    }

    /// Whether Obelysk's own engine generates, which obeys masks and every option of a decoding.
    pub(crate) const fn is_own_engine(&self) -> bool {
        self.upstream().is_none()
    }

    /// Starts a completion. `masks` require [`Self::is_own_engine`]. The stream is empty if the model's
    /// thread has exited.
    pub(crate) fn stream(
        &self,
        request: CompletionRequest,
        masks: Option<MaskSource>,
    ) -> TokenStream {
        let (events, receiver) = unbounded_channel();
        match &self.location {
            Location::Thread(thread) => thread.complete(request, masks, events),
            Location::Cluster(cluster) => cluster.complete(request, masks, events),
            Location::Upstream { upstream, .. } => {
                let sampling = request.decoding.sampling();
                let salt = request.cache_scope.map(hex::encode);
                let tokens = upstream.stream(request.prompt, sampling, request.max_tokens, salt);
                return TokenStream::Upstream(tokens);
            }
        }
        TokenStream::Own(receiver)
    }
}

/// An error while computing an embedding.
#[derive(Debug, thiserror::Error)]
pub enum EncodeError {
    /// The model does not accept the input.
    #[error(transparent)]
    Infer(#[from] InferError),
    /// The weights cannot be loaded.
    #[error(transparent)]
    Weights(#[from] StoreError),
}

/// Runs an encoder on these tokens and returns the pooled integer sums, which its proof states.
///
/// # Errors
/// [`EncodeError`] if the model is not an encoder, does not accept the tokens, or its weights
/// cannot be loaded.
pub fn encode(weights: &StoredModel, ids: &[u32]) -> Result<Vec<i64>, EncodeError> {
    let descriptor = weights.descriptor();
    let Descriptor::Encoder(encoder) = descriptor else {
        return Err(InferError::Kind(descriptor.name().to_owned(), "an encoder").into());
    };
    let tokens = ids.len();
    // The hidden state has one row per token, plus padding.
    let rows = infer::padded_length(ids.len());
    // Segment 0 is the embedding, and the layers follow it. `u` is a norm's output.
    let mut hidden_state = infer::embed(encoder, &*weights.segment(0)?, ids, rows)?
        .norm
        .u;
    for (layer_index, spec) in encoder.layers.iter().enumerate() {
        hidden_state = infer::layer(
            encoder,
            spec,
            &*weights.segment(layer_index + 1)?,
            &hidden_state,
            tokens,
            rows,
        )?
        .ffn
        .norm
        .u;
    }
    Ok(infer::pool(
        &hidden_state,
        encoder.pooled_tokens(tokens),
        rows,
    ))
}
