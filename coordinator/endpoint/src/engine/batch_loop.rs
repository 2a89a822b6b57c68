//! Generates on a model's own thread with continuous batching: sequences share each pass over the
//! weights, and join or leave between passes. Masks are computed on other threads, so a sequence
//! that waits for one holds up no other.

use super::{CompletionRequest, Event, Events, Finish, Token};
use crate::error::ApiError;
use obelysk_model::infer::{BatchGenerator, InferError, NextToken};
use obelysk_model::machine::{CacheMemory, MemoryUse};
use obelysk_model::{StoredModel, WeightSource};
use obelysk_net::service::masks::MaskSource;
use obelysk_protocol::circuit::lists::TokenMask;
use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, TryRecvError, channel};
use std::time::{Duration, Instant};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

/// An idle thread checks at this interval whether a proof needs the prefix cache's memory.
const MEMORY_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// A pass waits for a new mask for the last pass's time divided by this number. Most masks arrive by
/// then, and would otherwise miss every second pass.
const MASK_WAIT_DIVISOR: u32 = 16;

/// The weights and settings of a model's generation thread.
pub(crate) struct LocalGeneration {
    pub weights: Arc<StoredModel>,
    /// Maximum number of sequences in a batch. Further ones are queued.
    pub max_running: usize,
    pub prefix_cache_bytes: usize,
}

/// A handle of a model's thread, which exits once this is dropped and its completions have ended.
pub(crate) struct ModelThread {
    commands: Sender<Command>,
}

enum Command {
    Start(Box<Completion>),
    /// A completion has a new mask, or will get no more.
    Wake,
}

/// The thread's ends of the channels to the task that computes a completion's masks. Each holds at
/// most one value, because tokens and masks alternate.
struct MaskChannels {
    tokens: UnboundedSender<u32>,
    masks: Receiver<TokenMask>,
    /// The time until which the next pass waits for the mask that is being computed.
    deadline: Option<Instant>,
}

/// A completion that is queued or running.
struct Completion {
    request: CompletionRequest,
    events: Events,
    masks: Option<MaskChannels>,
}

impl ModelThread {
    pub(super) fn start(generation: LocalGeneration) -> Self {
        let (commands, receiver) = channel();
        std::thread::spawn(move || {
            if let Ok(generator) = generation.generator() {
                let batch = BatchLoop {
                    generation: &generation,
                    generator,
                    waiting: VecDeque::new(),
                    running: BTreeMap::new(),
                };
                batch.run(&receiver);
            }
        });
        Self { commands }
    }

    /// Queues a completion. If the thread has exited, `events` is dropped.
    pub(super) fn complete(
        &self,
        request: CompletionRequest,
        masks: Option<MaskSource>,
        events: Events,
    ) {
        let masks = masks.map(|source| {
            let (tokens, token_receiver) = unbounded_channel();
            let (mask_sender, masks) = channel();
            let task = MaskTask {
                source,
                tokens: token_receiver,
                masks: mask_sender,
                events: events.clone(),
                commands: self.commands.clone(),
            };
            tokio::spawn(task.run());
            MaskChannels {
                tokens,
                masks,
                deadline: None,
            }
        });
        let completion = Completion {
            request,
            events,
            masks,
        };
        let _ = self.commands.send(Command::Start(Box::new(completion)));
    }
}

/// Answers each token of a completion with the next mask.
struct MaskTask {
    source: MaskSource,
    tokens: UnboundedReceiver<u32>,
    masks: Sender<TokenMask>,
    events: Events,
    commands: Sender<Command>,
}

impl MaskTask {
    /// A send fails only if the completion has ended, which closes `tokens` too.
    async fn run(mut self) {
        let mut completion = Vec::new();
        let last_event = loop {
            match self.source.after(&completion).await {
                Ok(Some(mask)) => _ = self.masks.send(mask),
                Ok(None) => break Ok(Event::MasksEnded),
                Err(error) => break Err(ApiError::internal(error)),
            }
            let _ = self.commands.send(Command::Wake);
            let Some(id) = self.tokens.recv().await else {
                return;
            };
            completion.push(id);
        };
        let _ = self.events.send(last_event);
        drop(self.masks);
        let _ = self.commands.send(Command::Wake);
    }
}

impl LocalGeneration {
    fn generator(&self) -> Result<BatchGenerator<'_>, InferError> {
        BatchGenerator::new(self.weights.descriptor())
            .map(|generator| generator.with_prefix_cache(self.prefix_cache_bytes))
    }
}

impl Completion {
    /// Adds the completion to the generator, and returns its sequence's index.
    fn join(&self, generator: &mut BatchGenerator<'_>) -> Result<usize, InferError> {
        let request = &self.request;
        let sequence = generator.join_with(&request.prompt, &request.decoding)?;
        if let Some(scope) = request.cache_scope {
            let tokens = generator.reuse_prefix(sequence, scope);
            let _ = self.events.send(Ok(Event::Cached(tokens)));
        }
        if self.masks.is_some() {
            generator.await_mask(sequence);
        }
        Ok(sequence)
    }

    /// Hands a new mask to the generator, and returns whether the completion goes on. If it does
    /// not, its sequence has left the generator.
    fn poll(&mut self, sequence: usize, generator: &mut BatchGenerator<'_>) -> bool {
        // A long prefill sends no tokens, so a failed send would not reveal a cancellation.
        let mut goes_on = !self.events.is_closed();
        if let Some(channels) = &mut self.masks {
            match channels.masks.try_recv() {
                Ok(mask) => {
                    channels.deadline = None;
                    if let Err(error) = generator.set_mask(sequence, mask) {
                        let _ = self.events.send(Err(ApiError::internal(error)));
                        goes_on = false;
                    }
                }
                Err(TryRecvError::Empty) => {}
                Err(TryRecvError::Disconnected) => goes_on = false,
            }
        }
        if !goes_on {
            generator.leave(sequence);
        }
        goes_on
    }
}

/// The state of a model's thread.
struct BatchLoop<'a> {
    generation: &'a LocalGeneration,
    generator: BatchGenerator<'a>,
    /// The server's slots bound this queue.
    waiting: VecDeque<Completion>,
    running: BTreeMap<usize, Completion>,
}

impl BatchLoop<'_> {
    fn run(mut self, commands: &Receiver<Command>) {
        let mut received = None;
        let mut prefix_memory = CacheMemory::of_process().claim(MemoryUse::Prefixes, 0);
        loop {
            for command in received.into_iter().chain(commands.try_iter()) {
                if let Command::Start(completion) = command {
                    self.waiting.push_back(*completion);
                }
            }
            self.update_batch();
            self.generator.fit_prefix_cache(&mut prefix_memory);
            if !self.generator.can_step() {
                received = match commands.recv_timeout(MEMORY_CHECK_INTERVAL) {
                    Err(RecvTimeoutError::Disconnected) => return,
                    command => command.ok(),
                };
                continue;
            }
            let masks = self.running.values().flat_map(|running| &running.masks);
            received = masks
                .filter_map(|channels| channels.deadline)
                .max()
                .and_then(|deadline| deadline.checked_duration_since(Instant::now()))
                .and_then(|wait| commands.recv_timeout(wait).ok());
            if received.is_none() && self.step().is_err() {
                return;
            }
        }
    }

    /// Applies new masks, removes cancelled completions, and admits waiting ones.
    fn update_batch(&mut self) {
        let generator = &mut self.generator;
        self.running
            .retain(|&sequence, completion| completion.poll(sequence, generator));
        self.waiting.retain(|waiting| !waiting.events.is_closed());
        while self.running.len() < self.generation.max_running
            && let Some(mut completion) = self.waiting.pop_front()
        {
            match completion.join(generator) {
                Ok(sequence) => {
                    if completion.poll(sequence, generator) {
                        self.running.insert(sequence, completion);
                    }
                }
                Err(error) => _ = completion.events.send(Err(ApiError::internal(error))),
            }
        }
    }

    /// Runs one pass over the weights, and sends out its tokens. Fails if generation cannot go on.
    fn step(&mut self) -> Result<(), InferError> {
        let started = Instant::now();
        let weights: &dyn WeightSource = &*self.generation.weights;
        match self.generator.try_step(weights) {
            Ok(tokens) => {
                let mask_deadline = Instant::now() + started.elapsed() / MASK_WAIT_DIVISOR;
                for token in tokens {
                    self.deliver(token, mask_deadline);
                }
            }
            Err(error) => {
                tracing::error!(%error, "inference failed; aborting the running completions");
                for completion in std::mem::take(&mut self.running).into_values() {
                    let _ = completion.events.send(Err(ApiError::internal(&error)));
                }
                self.generator = self.generation.generator()?;
            }
        }
        Ok(())
    }

    fn deliver(&mut self, token: NextToken, mask_deadline: Instant) {
        let NextToken {
            sequence,
            id,
            last,
            listed,
        } = token;
        let Some(completion) = self.running.get_mut(&sequence) else {
            return;
        };
        let is_end_token = completion.request.end_tokens.contains(&id);
        let remaining = &mut completion.request.max_tokens;
        *remaining = remaining.saturating_sub(1);
        let end = if is_end_token {
            Some(Finish::Stop)
        } else {
            (last || *remaining == 0).then_some(Finish::Length)
        };
        let overflows = self.generator.overflows(sequence);
        if overflows.any.is_some() {
            let _ = completion.events.send(Ok(Event::OutOfRange));
        }
        if listed > 0 {
            let _ = completion.events.send(Ok(Event::Listed(listed)));
        }
        let event = match overflows.wrapped {
            Some(_) => Err(ApiError::wraparound()),
            None => Ok(Event::Token(Token { id, end })),
        };
        let is_over = event.is_err() || end.is_some();
        if completion.events.send(event).is_err() || is_over {
            self.running.remove(&sequence);
            self.generator.leave(sequence);
        } else if let Some(channels) = &mut completion.masks {
            self.generator.await_mask(sequence);
            channels.deadline = Some(mask_deadline);
            let _ = channels.tokens.send(id);
        }
    }
}

#[cfg(test)]
mod tests;
