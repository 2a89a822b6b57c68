//! Runs one completion on an upstream, and passes on a token only if the upstream's own counts
//! show that it directly follows the ones before it.

use super::{Connection, Engine, UpstreamError, llama_cpp, llama_cpp_sampling, sglang, vllm};
use crate::engine::{Finish, Token};
use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::sampling::{Noise, NoiseSource};
use tokio::sync::mpsc::UnboundedSender;

/// Number of tokens per request once llama.cpp's stream has skipped an id. Fewer would add more
/// requests, and more would make the text arrive in bursts.
const PIECE_TOKENS: usize = 8;

/// The parsed content of one stream event, or of one whole response.
pub(super) struct Progress {
    /// The ids that it adds.
    pub ids: Vec<u32>,
    /// The upstream's count of the prompt's tokens.
    pub prompt_tokens: usize,
    /// The upstream's count of all tokens that it has generated for the request.
    pub completion_tokens: usize,
    /// Whether the upstream has ended the request.
    pub is_final: bool,
}

/// A completion that is being generated.
pub(super) struct Completion<'a> {
    upstream: &'a Connection,
    /// The prompt and the tokens that have been passed on.
    ids: Vec<u32>,
    noise_source: Option<NoiseSource>,
    /// Number of tokens that may still follow; 0 once the completion has ended.
    remaining: usize,
    tokens: &'a UnboundedSender<Result<Token, UpstreamError>>,
}

impl<'a> Completion<'a> {
    pub(super) fn new(
        upstream: &'a Connection,
        prompt: Vec<u32>,
        sampling: Option<Sampling>,
        max_tokens: usize,
        tokens: &'a UnboundedSender<Result<Token, UpstreamError>>,
    ) -> Self {
        Self {
            upstream,
            noise_source: sampling.map(|sampling| sampling.for_prompt(&prompt)),
            ids: prompt,
            remaining: max_tokens.max(1),
            tokens,
        }
    }

    /// Generates until an end token or the token limit. An upstream that stops earlier, for
    /// example at a token that only it takes for an end, is asked to continue.
    pub(super) async fn run(mut self, cache_salt: Option<&str>) -> Result<(), UpstreamError> {
        let is_llama_cpp = self.upstream.engine == Engine::LlamaCpp;
        let mut stream_skips_ids = false;
        while self.remaining > 0 {
            let known_tokens = self.ids.len();
            let noise = self.next_noise()?;
            if let Some(noise) = noise.filter(|_| is_llama_cpp) {
                self.pass_on(llama_cpp_sampling::sample(self.upstream, &self.ids, noise).await?)?;
            } else if stream_skips_ids {
                let count = self.remaining.min(PIECE_TOKENS);
                let progress = llama_cpp::complete(self.upstream, &self.ids, count).await?;
                self.accept(known_tokens, progress)?;
            } else {
                match self.stream(noise, cache_salt).await {
                    Ok(()) => {}
                    // llama.cpp streams no event for a token that ends inside a character.
                    Err(UpstreamError::MissingIds { .. }) if is_llama_cpp => {
                        stream_skips_ids = true;
                        continue;
                    }
                    Err(error) => return Err(error),
                }
            }
            if self.ids.len() == known_tokens {
                let reason = "it ended a request without a token".to_owned();
                return Err(UpstreamError::Interrupted(reason));
            }
        }
        Ok(())
    }

    /// Returns the noise on the next token's logits, or `None` for greedy decoding.
    fn next_noise(&self) -> Result<Option<Noise>, UpstreamError> {
        let Some(source) = self.noise_source else {
            return Ok(None);
        };
        let position = self.ids.len().saturating_sub(1) as u32;
        let fraction = self.upstream.model.logit_fraction;
        fraction
            .filter(|_| self.upstream.can_sample)
            .and_then(|fraction| source.noise(fraction, position))
            .map(Some)
            .ok_or(UpstreamError::CannotSample)
    }

    /// Streams one request, until the upstream or the completion ends.
    async fn stream(
        &mut self,
        noise: Option<Noise>,
        salt: Option<&str>,
    ) -> Result<(), UpstreamError> {
        let upstream = self.upstream;
        let client = &upstream.client;
        let prompt_tokens = self.ids.len();
        let mut events = match upstream.engine {
            Engine::LlamaCpp => llama_cpp::stream(upstream, &self.ids, self.remaining).await?,
            Engine::Vllm => vllm::stream(upstream, &self.ids, self.remaining, noise, salt).await?,
            Engine::Sglang => sglang::stream(upstream, &self.ids, self.remaining, salt).await?,
        };
        loop {
            let closed = || UpstreamError::Interrupted("it closed the stream".to_owned());
            let data = events.next().await?.ok_or_else(closed)?;
            let progress = match upstream.engine {
                Engine::LlamaCpp => client.parse::<llama_cpp::Output>(&data)?.progress(),
                Engine::Vllm => client.parse::<vllm::Chunk>(&data)?.progress()?,
                Engine::Sglang => client
                    .parse::<sglang::Chunk>(&data)?
                    .progress(&self.ids[prompt_tokens..])?,
            };
            let is_final = progress.is_final;
            self.accept(prompt_tokens, progress)?;
            if is_final || self.remaining == 0 {
                return Ok(());
            }
        }
    }

    /// Checks the counts of a request whose prompt had `prompt_tokens` ids, and passes on its new
    /// tokens.
    fn accept(&mut self, prompt_tokens: usize, progress: Progress) -> Result<(), UpstreamError> {
        if progress.prompt_tokens != prompt_tokens {
            return Err(UpstreamError::OtherPrompt {
                sent: prompt_tokens,
                read: progress.prompt_tokens,
            });
        }
        let received = self.ids.len() - prompt_tokens + progress.ids.len();
        if progress.completion_tokens != received {
            return Err(UpstreamError::MissingIds {
                counted: progress.completion_tokens,
                received,
            });
        }
        progress.ids.into_iter().try_for_each(|id| self.pass_on(id))
    }

    /// Sends a token to the receiver, unless the completion has already ended.
    fn pass_on(&mut self, id: u32) -> Result<(), UpstreamError> {
        let model = &self.upstream.model;
        if self.remaining == 0 {
            return Ok(());
        }
        if id >= model.vocab {
            return Err(UpstreamError::OtherTokenizer(format!(
                "it generated token {id}, and the model has only {}",
                model.vocab
            )));
        }
        self.ids.push(id);
        let is_end_token = model.end_tokens.contains(&id);
        self.remaining = if is_end_token { 0 } else { self.remaining - 1 };
        let end = match self.remaining {
            0 if is_end_token => Some(Finish::Stop),
            0 => Some(Finish::Length),
            _ => None,
        };
        // If the receiver is gone, the caller cancels this completion.
        let _ = self.tokens.send(Ok(Token { id, end }));
        Ok(())
    }
}
