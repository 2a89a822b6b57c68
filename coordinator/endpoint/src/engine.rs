//! Runs inference on integer models with continuous batching: sequences share each pass over the
//! weights, and join or leave between passes.
//!
//! Each model has its own thread, so that a prompt never waits for another model's pass. This
//! module handles tokens, not text.

use crate::cluster::{ClusterCompleter, unavailable};
use crate::error::ApiError;
use crate::upstream::{Upstream, UpstreamError};
use obelysk_model::infer::int16::accelerator::{GenerationError, Offload};
use obelysk_model::infer::{self, BatchGenerator, InferError};
use obelysk_model::store::StoreError;
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::ServiceError;
use obelysk_net::service::generate::{NextMask, Prompt};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::Truncation;
use obelysk_response::schema::{SchemaError, Vocabulary};
use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::sync::{Arc, OnceLock};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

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

/// A stream of generated tokens. Dropping it cancels the completion.
pub type Tokens = UnboundedReceiver<Result<Token, GenerationError>>;

struct CompletionRequest {
    prompt: Vec<u32>,
    sampling: Option<Sampling>,
    truncation: Option<Truncation>,
    masks: Option<Box<NextMask<'static>>>,
    max_tokens: usize,
    tokens: UnboundedSender<Result<Token, GenerationError>>,
}

/// A sequence that is being generated.
struct ActiveSequence {
    remaining_tokens: usize,
    completion: Vec<u32>,
    masks: Option<Box<NextMask<'static>>>,
    tokens: UnboundedSender<Result<Token, GenerationError>>,
}

/// Generates completions with one model.
pub struct Completer {
    location: Location,
    /// The bytes of the model's tokens, once an answer has had a schema.
    pub(crate) vocabulary: OnceLock<Result<Arc<Vocabulary>, SchemaError>>,
}

/// The place where a model's tokens are generated.
enum Location {
    /// The model's own thread in this process.
    Thread {
        requests: Sender<CompletionRequest>,
        is_on_cpu: bool,
    },
    Cluster(ClusterCompleter),
    Upstream {
        upstream: Upstream,
        /// The cluster that scores its answers, unless this process does.
        cluster: Option<ClusterCompleter>,
    },
}

/// Tokens from this process, a cluster or an upstream. Dropping it cancels the completion.
pub(crate) enum TokenStream {
    Local(Tokens),
    Cluster(UnboundedReceiver<Result<Token, ServiceError>>),
    Upstream(UnboundedReceiver<Result<Token, UpstreamError>>),
}

impl TokenStream {
    /// Returns the next token, or `None` if the generator has stopped.
    pub(crate) async fn next(&mut self) -> Option<Result<Token, ApiError>> {
        match self {
            Self::Local(tokens) => Some(tokens.recv().await?.map_err(ApiError::internal)),
            Self::Cluster(tokens) => {
                Some(tokens.recv().await?.map_err(|cause| unavailable(&cause)))
            }
            Self::Upstream(tokens) => Some(tokens.recv().await?.map_err(|error| {
                tracing::warn!(%error, "an answer failed");
                ApiError::from(&error)
            })),
        }
    }
}

impl Completer {
    /// Starts the model's thread, which exits when this value is dropped. It generates up to
    /// `max_running` sequences at a time and queues the rest.
    #[must_use]
    pub fn start(weights: Arc<StoredModel>, end_tokens: Vec<u32>, max_running: usize) -> Self {
        Self::start_with(weights, None, end_tokens, max_running)
    }

    /// Like [`Self::start`], but generates on the accelerator of `offload` if there is one.
    pub(crate) fn start_with(
        weights: Arc<StoredModel>,
        offload: Option<Offload<'static>>,
        end_tokens: Vec<u32>,
        max_running: usize,
    ) -> Self {
        let (requests, receiver) = channel();
        let is_on_cpu = offload.is_none();
        std::thread::spawn(move || {
            run_batch_loop(
                &weights,
                offload.as_ref(),
                &end_tokens,
                max_running,
                &receiver,
            )
        });
        Self {
            vocabulary: OnceLock::new(),
            location: Location::Thread {
                requests,
                is_on_cpu,
            },
        }
    }

    /// Creates a completer that generates on a cluster and has no local thread.
    pub(crate) const fn on_cluster(cluster: ClusterCompleter) -> Self {
        Self {
            vocabulary: OnceLock::new(),
            location: Location::Cluster(cluster),
        }
    }

    /// Creates a completer that an upstream generates for.
    pub(crate) const fn on_upstream(upstream: Upstream, cluster: Option<ClusterCompleter>) -> Self {
        Self {
            vocabulary: OnceLock::new(),
            location: Location::Upstream { upstream, cluster },
        }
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
            Location::Thread { .. } => None,
            Location::Cluster(cluster) => Some(cluster),
            Location::Upstream { cluster, .. } => cluster.as_ref(),
        }
    }

    /// Whether top-k and top-p can be applied, which only the CPU's generator does.
    pub(crate) const fn can_truncate(&self) -> bool {
        matches!(
            self.location,
            Location::Thread {
                is_on_cpu: true,
                ..
            }
        )
    }

    /// Whether tokens can be chosen from masks.
    pub(crate) const fn can_mask(&self) -> bool {
        self.can_truncate() || matches!(self.location, Location::Cluster(_))
    }

    /// Generates up to `max_tokens` tokens after a prompt, greedily or by sampling. `truncation`
    /// requires [`Self::can_truncate`]. The stream is empty if the model's thread has exited.
    /// `masks` require [`Self::can_mask`].
    pub(crate) fn stream(
        &self,
        prompt: Vec<u32>,
        sampling: Option<Sampling>,
        truncation: Option<Truncation>,
        masks: Option<Box<NextMask<'static>>>,
        max_tokens: usize,
    ) -> TokenStream {
        match &self.location {
            Location::Thread { .. } => TokenStream::Local(
                self.send_to_thread(prompt, sampling, truncation, masks, max_tokens),
            ),
            Location::Cluster(cluster) => {
                let prompt = Prompt::new(prompt, max_tokens.max(1), sampling);
                TokenStream::Cluster(cluster.complete(prompt, masks))
            }
            Location::Upstream { upstream, .. } => {
                TokenStream::Upstream(upstream.stream(prompt, sampling, max_tokens))
            }
        }
    }

    /// Generates up to `max_tokens` tokens after a prompt, greedily or by sampling. The stream is
    /// empty if the model has no thread, or the thread has exited.
    #[must_use]
    pub fn complete(
        &self,
        prompt: Vec<u32>,
        sampling: Option<Sampling>,
        max_tokens: usize,
    ) -> Tokens {
        self.send_to_thread(prompt, sampling, None, None, max_tokens)
    }

    fn send_to_thread(
        &self,
        prompt: Vec<u32>,
        sampling: Option<Sampling>,
        truncation: Option<Truncation>,
        masks: Option<Box<NextMask<'static>>>,
        max_tokens: usize,
    ) -> Tokens {
        let (tokens, receiver) = unbounded_channel();
        if let Location::Thread { requests, .. } = &self.location {
            // If the send fails, the token sender is dropped and the caller sees a closed channel.
            let _ = requests.send(CompletionRequest {
                prompt,
                sampling,
                truncation,
                masks,
                max_tokens,
                tokens,
            });
        }
        receiver
    }
}

/// The model's thread: admits waiting requests, runs one pass over the weights, and sends out the
/// tokens.
fn run_batch_loop(
    weights: &StoredModel,
    offload: Option<&Offload<'static>>,
    end_tokens: &[u32],
    max_running: usize,
    requests: &Receiver<CompletionRequest>,
) {
    let descriptor = weights.descriptor();
    let Ok(mut generator) = BatchGenerator::with_offload(descriptor, offload.cloned()) else {
        return;
    };
    let mut active: BTreeMap<usize, ActiveSequence> = BTreeMap::new();
    loop {
        while active.len() < max_running {
            let request = match requests.try_recv() {
                Err(TryRecvError::Empty) if active.is_empty() => {
                    requests.recv().map_err(|_| TryRecvError::Disconnected)
                }
                request => request,
            };
            match request {
                Ok(request) if request.tokens.is_closed() => {}
                Ok(request) => {
                    let joined = match request.sampling.zip(request.truncation) {
                        Some((sampling, truncation)) => {
                            generator.join_truncated(&request.prompt, sampling, truncation)
                        }
                        None => generator.join_sampled(&request.prompt, request.sampling),
                    };
                    match joined {
                        Ok(sequence) => drop(active.insert(
                            sequence,
                            ActiveSequence {
                                remaining_tokens: request.max_tokens.max(1),
                                completion: Vec::new(),
                                masks: request.masks,
                                tokens: request.tokens,
                            },
                        )),
                        Err(error) => drop(request.tokens.send(Err(error.into()))),
                    }
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) if active.is_empty() => return,
                Err(TryRecvError::Disconnected) => break,
            }
        }
        // A sequence without a next mask ends. The source of its masks knows the reason.
        active.retain(|&sequence, state| {
            let Some(next_mask) = &mut state.masks else {
                return true;
            };
            let is_set = next_mask(&state.completion)
                .is_some_and(|mask| generator.set_mask(sequence, mask).is_ok());
            if !is_set {
                generator.leave(sequence);
            }
            is_set
        });
        match generator.try_step(weights as &dyn WeightSource) {
            Ok(generated) => {
                for token in generated {
                    let Some(state) = active.get_mut(&token.sequence) else {
                        continue;
                    };
                    state.remaining_tokens -= 1;
                    state.completion.push(token.id);
                    let at_limit = token.last || state.remaining_tokens == 0;
                    let end = if end_tokens.contains(&token.id) {
                        Some(Finish::Stop)
                    } else {
                        at_limit.then_some(Finish::Length)
                    };
                    if state.tokens.send(Ok(Token { id: token.id, end })).is_err() || end.is_some()
                    {
                        active.remove(&token.sequence);
                        generator.leave(token.sequence);
                    }
                }
            }
            Err(error) => {
                tracing::error!(%error, "inference failed; aborting the running completions");
                std::mem::take(&mut active)
                    .into_values()
                    .for_each(|state| drop(state.tokens.send(Err(error.clone()))));
                let Ok(new_generator) = BatchGenerator::with_offload(descriptor, offload.cloned())
                else {
                    return;
                };
                generator = new_generator;
            }
        }
        // A long prefill sends no tokens, so a failed send would not reveal a cancellation. Check
        // explicitly.
        let cancelled: Vec<usize> = active
            .iter()
            .filter(|(_, state)| state.tokens.is_closed())
            .map(|(&sequence, _)| sequence)
            .collect();
        for sequence in cancelled {
            active.remove(&sequence);
            generator.leave(sequence);
        }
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
