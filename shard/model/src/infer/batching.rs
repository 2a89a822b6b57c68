//! Implements continuous batching for greedy and sampled generation. Sequences can join and leave
//! between steps, and each step reads the weights once for all active sequences.
//!
//! Batching never affects results: every sequence gets the tokens that it would get alone. The
//! caller handles stop conditions. A sequence continues until it is removed or reaches the model's
//! context length.

use super::InferError;
use super::int16::accelerator::{GenerationError, Offload, OverflowRows};
use super::int16::logits::{self, Choice};
use super::offloaded::OffloadedSequences;
use super::prefix_cache::{CacheScope, PrefixCache, kv_bytes_per_token};
use super::sequences::{InputToken, Sequences};
use super::source::Source;
use super::{decoder, int16};
use crate::machine::MemoryClaim;
use obelysk_protocol::circuit::decoding::{Chooser, Chosen, Decoding, DecodingError};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::lists::TokenMask;
use obelysk_protocol::circuit::sampling::Noise;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum number of rows (tokens) per step. This bounds the memory used to prefill long prompts
/// and does not affect results.
pub(super) const MAX_ROWS_PER_STEP: usize = 512;

/// The part of generation that differs between int8 and int16 decoders: their arithmetic. Limits,
/// batching and stop conditions are shared.
pub(super) trait Session: Send {
    /// Returns the active sequences.
    fn sequences(&mut self) -> &mut Sequences;
    /// Appends the tokens to their sequences and returns the residual stream that enters the head.
    fn feed(&mut self, source: &dyn Source, tokens: &[InputToken]) -> Result<Vec<i32>, InferError>;
    /// Returns the next token for the given rows of the residual stream `x`, after adding each
    /// row's sampling noise to its logits.
    fn next_tokens(
        &self,
        source: &dyn Source,
        x: &[i32],
        rows: &[u32],
        noise: &[Option<Noise>],
        token_count: usize,
    ) -> Result<Vec<u32>, InferError>;
}

/// [`InferError`] has no variant for a decoding. [`Decoding::check`] gives the exact reason.
impl From<DecodingError> for InferError {
    fn from(error: DecodingError) -> Self {
        match error {
            DecodingError::Sampling => Self::Sampling,
            _ => Self::Kind("generation".to_owned(), "available with this decoding"),
        }
    }
}

/// A token generated for one sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NextToken {
    /// Index of the sequence.
    pub sequence: usize,
    /// Token id.
    pub id: u32,
    /// Whether the sequence has reached the context length, so no further token can follow.
    pub last: bool,
    /// The size of the token's [growing list](Chosen::listed).
    pub listed: u32,
}

/// Generates tokens for a changing batch of sequences.
pub struct BatchGenerator<'d> {
    session: Box<dyn Session + 'd>,
    /// The accelerator, if there is one. While it holds the KV caches, `session` has only lengths.
    offloaded: Option<OffloadedSequences<'d>>,
    /// The model, if it supports more than greedy decoding.
    int16_model: Option<&'d Int16Model>,
    /// The chooser of each sequence of such a model.
    choosers: BTreeMap<usize, Chooser>,
    /// The mask of each sequence that has one.
    masks: BTreeMap<usize, TokenMask>,
    /// Tokens that each sequence still has to feed, in the order in which the sequences joined.
    pending: Vec<(usize, Vec<u32>)>,
    /// The sequences that get no token until their next mask is set.
    awaiting_mask: BTreeSet<usize>,
    prefix_cache: PrefixCache,
    /// Size of one token's keys and values.
    token_bytes: usize,
}

impl<'d> BatchGenerator<'d> {
    /// Creates a generator with no sequences.
    ///
    /// # Errors
    /// Fails for encoders, which cannot generate text.
    pub fn new(descriptor: &'d Descriptor) -> Result<Self, InferError> {
        let generator = match descriptor {
            Descriptor::Encoder(_) => {
                return Err(InferError::Kind(descriptor.name().to_owned(), "a decoder"));
            }
            Descriptor::Int8(d) => Self::from_session(decoder::decode::Session::new(d, 0), None),
            Descriptor::Int16(d) => Self::from_session(int16::decode::Session::new(d, 0), Some(d)),
        };
        Ok(Self {
            token_bytes: kv_bytes_per_token(descriptor),
            ..generator
        })
    }

    /// Like [`Self::new`], but generates on the accelerator of `offload` if there is one. Call
    /// [`Self::try_step`] to tell the accelerator's errors from others.
    ///
    /// # Errors
    /// Same as [`Self::new`]. With an accelerator, the model must be an int16 decoder.
    pub fn with_offload(
        descriptor: &'d Descriptor,
        offload: Option<Offload<'d>>,
    ) -> Result<Self, InferError> {
        if offload.is_some() && descriptor.int16().is_none() {
            let name = descriptor.name().to_owned();
            return Err(InferError::Kind(name, "an int16 decoder"));
        }
        Ok(Self {
            offloaded: offload
                .zip(descriptor.int16())
                .map(|(offload, model)| OffloadedSequences::new(offload, model)),
            ..Self::new(descriptor)?
        })
    }

    /// Lets a new generator retain up to `max_bytes` of KV caches for [`Self::reuse_prefix`]. On an
    /// accelerator, they also give way to weights and running sequences.
    #[must_use]
    pub fn with_prefix_cache(self, max_bytes: usize) -> Self {
        let token_bytes = self.token_bytes.max(1);
        let state_bytes = self.int16_model.map_or(0, int16::delta::sequence_bytes);
        Self {
            prefix_cache: PrefixCache::new(max_bytes / token_bytes)
                .with_state_tokens(state_bytes.div_ceil(token_bytes)),
            ..self
        }
    }

    /// Wraps an empty session. `int16_model` is its model, unless that is an int8 decoder.
    pub(super) fn from_session(
        session: impl Session + 'd,
        int16_model: Option<&'d Int16Model>,
    ) -> Self {
        Self {
            session: Box::new(session),
            offloaded: None,
            int16_model,
            choosers: BTreeMap::new(),
            masks: BTreeMap::new(),
            pending: Vec::new(),
            awaiting_mask: BTreeSet::new(),
            prefix_cache: PrefixCache::default(),
            token_bytes: 0,
        }
    }

    /// Returns whether there are no active sequences.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.pending.is_empty()
    }

    /// Returns whether a step would compute anything.
    #[must_use]
    pub fn can_step(&self) -> bool {
        let mut pending = self.pending.iter();
        pending.any(|(sequence, ids)| ids.len() > self.awaiting_mask.contains(sequence).into())
    }

    /// Adds a greedy sequence that begins with `prompt`, and returns its index. Nothing is computed
    /// yet.
    ///
    /// # Errors
    /// Fails if the prompt is empty, too long, or has token ids outside the vocabulary.
    pub fn join(&mut self, prompt: &[u32]) -> Result<usize, InferError> {
        self.join_with(prompt, &Decoding::default())
    }

    /// Like [`Self::join`], but chooses the sequence's tokens as `decoding` says.
    ///
    /// # Errors
    /// Same as [`Self::join`]. Also fails if the decoding does not suit the model.
    pub fn join_with(&mut self, prompt: &[u32], decoding: &Decoding) -> Result<usize, InferError> {
        let chooser = match self.int16_model {
            Some(model) => Some(Chooser::new(decoding, model, prompt, &[])?),
            None if decoding.sampling().is_none() && decoding.is_argmax() => None,
            None => return Err(InferError::Sampling),
        };
        let sequence = self.session.sequences().join();
        let tokens: Vec<InputToken> = prompt
            .iter()
            .map(|&id| InputToken { sequence, id })
            .collect();
        if let Err(error) = self.session.sequences().next_positions(&tokens) {
            self.session.sequences().leave(sequence);
            return Err(error);
        }
        self.pending.push((sequence, prompt.to_vec()));
        self.choosers.extend(chooser.map(|it| (sequence, it)));
        Ok(sequence)
    }

    /// Starts a sequence that has just joined from the longest prefix of its prompt that a running or
    /// retained sequence of `scope` has, and lets later sequences of that scope start from this one.
    /// Returns the number of tokens that need no computing.
    pub fn reuse_prefix(&mut self, sequence: usize, scope: CacheScope) -> usize {
        let index = self.pending.iter().position(|(own, _)| *own == sequence);
        let Some(index) = index.filter(|_| self.session.sequences().length(sequence) == 0) else {
            return 0;
        };
        // The last token is always fed, because the head needs its hidden state.
        let prompt = &self.pending[index].1;
        let reusable = &prompt[..prompt.len() - 1];
        let on_cpu = self.session.sequences();
        let resumable = |from: usize, shared: usize| {
            let offloaded = self.offloaded.as_ref();
            on_cpu.resumable(
                from,
                offloaded.map_or(shared, |it| it.resumable(from, shared)),
            )
        };
        let Some(hit) = self.prefix_cache.join(sequence, scope, reusable, resumable) else {
            return 0;
        };
        self.make_room(hit.tokens, Some(hit.sequence));
        let prompt = &mut self.pending[index].1;
        if let Some(offloaded) = &mut self.offloaded
            && !offloaded.copy_prefix(hit.sequence, sequence, &prompt[..hit.tokens], hit.shared)
        {
            return 0;
        }
        self.session
            .sequences()
            .copy_prefix(hit.sequence, sequence, hit.tokens, hit.shared);
        let reused = prompt.drain(..hit.tokens);
        self.prefix_cache
            .record(reused.map(|id| InputToken { sequence, id }));
        hit.tokens
    }

    /// Evicts retained sequences other than `spared`, until the accelerator has room for this many
    /// more positions.
    fn make_room(&mut self, positions: usize, spared: Option<usize>) {
        while let Some(offloaded) = &self.offloaded
            && !offloaded.has_room(positions)
            && let Some(sequence) = self.prefix_cache.evict(spared)
        {
            self.free(sequence);
        }
    }

    /// Enters the host memory of the retained sequences in `claim`, and evicts some if memory is short.
    pub fn fit_prefix_cache(&mut self, claim: &mut MemoryClaim) {
        let is_on_host = self.offloaded.as_ref().is_none_or(|it| it.is_on_cpu);
        let token_bytes = if is_on_host { self.token_bytes } else { 0 };
        claim.resize(self.prefix_cache.tokens() * token_bytes);
        while claim.is_in_excess()
            && let Some(sequence) = self.prefix_cache.evict(None)
        {
            self.free(sequence);
            claim.resize(self.prefix_cache.tokens() * token_bytes);
        }
    }

    /// Evicts all retained sequences. They do not move between the accelerator and the CPU.
    fn clear_prefix_cache(&mut self) {
        while let Some(sequence) = self.prefix_cache.evict(None) {
            self.free(sequence);
        }
    }

    /// Frees a sequence's KV cache and its index.
    fn free(&mut self, sequence: usize) {
        self.session.sequences().leave(sequence);
        if let Some(offloaded) = &mut self.offloaded {
            offloaded.leave(sequence);
        }
    }

    /// Holds a sequence's next token back until [`Self::set_mask`] is called. Its prefill and the
    /// other sequences go on.
    pub fn await_mask(&mut self, sequence: usize) {
        self.awaiting_mask.insert(sequence);
    }

    /// Chooses a sequence's next tokens from `mask`, which replaces any earlier mask.
    ///
    /// # Errors
    /// Fails unless the model is an int16 decoder, and the mask fits its vocabulary and allows a token
    /// that is not suppressed.
    pub fn set_mask(&mut self, sequence: usize, mask: TokenMask) -> Result<(), InferError> {
        let fits = self.int16_model.is_some_and(|model| {
            mask.fits(model.vocab) && !mask.allows_only(&model.suppressed_tokens())
        });
        if !fits {
            return Err(InferError::Kind(
                "generation".to_owned(),
                "available with this mask",
            ));
        }
        self.awaiting_mask.remove(&sequence);
        self.masks.insert(sequence, mask);
        Ok(())
    }

    /// Returns where values have left their calibrated range in a sequence's tokens so far,
    /// including those from the prefix cache. Its answer may then differ from the float model's.
    pub fn overflows(&mut self, sequence: usize) -> OverflowRows {
        self.session.sequences().overflows(sequence)
    }

    /// Removes a sequence. Its index may be reused.
    pub fn leave(&mut self, sequence: usize) {
        self.pending.retain(|(other, _)| *other != sequence);
        self.choosers.remove(&sequence);
        self.masks.remove(&sequence);
        self.awaiting_mask.remove(&sequence);
        for unused in self.prefix_cache.retain(sequence) {
            self.free(unused);
        }
        self.session.sequences().shrink(sequence);
        if let Some(offloaded) = &mut self.offloaded
            && offloaded.is_on_cpu
            && self.pending.is_empty()
        {
            offloaded.is_on_cpu = false;
            self.clear_prefix_cache();
        }
    }

    /// Runs one forward pass over the latest token of each decoding sequence, plus as many prompt
    /// tokens as fit in the step. A sequence gets no next token until its prefill is complete.
    ///
    /// # Errors
    /// Fails if weights cannot be loaded. All sequences are then unusable.
    pub fn step<S: Source + ?Sized>(&mut self, source: &S) -> Result<Vec<NextToken>, InferError> {
        self.try_step(source)
            .map_err(GenerationError::into_infer_error)
    }

    /// Like [`Self::step`], with an error type that covers the accelerator.
    ///
    /// # Errors
    /// Same as [`Self::step`]. Also fails if the accelerator fails and the CPU may not take over.
    pub fn try_step<S: Source + ?Sized>(
        &mut self,
        source: &S,
    ) -> Result<Vec<NextToken>, GenerationError> {
        let source: &dyn Source = &source;
        // Decoding sequences go first: each needs only one row, and a client is waiting for its
        // token.
        let (decoding, prefilling): (Vec<_>, Vec<_>) =
            self.pending.iter_mut().partition(|(_, ids)| ids.len() == 1);
        let mut tokens: Vec<InputToken> = Vec::new();
        let mut output_rows: Vec<u32> = Vec::new();
        for (sequence, ids) in decoding.into_iter().chain(prefilling) {
            let held_back = self.awaiting_mask.contains(sequence).into();
            let ready = ids.len().saturating_sub(held_back);
            let count = ready.min(MAX_ROWS_PER_STEP - tokens.len());
            tokens.extend(ids.drain(..count).map(|id| InputToken {
                sequence: *sequence,
                id,
            }));
            if count > 0 && ids.is_empty() {
                output_rows.push(tokens.len() as u32 - 1);
            }
        }
        if tokens.is_empty() {
            return Ok(Vec::new());
        }
        self.make_room(tokens.len(), None);
        let ids = self.forward(source, &tokens, &output_rows)?;
        self.prefix_cache.record(tokens.iter().copied());
        let mut next = Vec::with_capacity(ids.len());
        for (&row, Chosen { id, listed }) in output_rows.iter().zip(ids) {
            let sequence = tokens[row as usize].sequence;
            if let Some(chooser) = self.choosers.get_mut(&sequence) {
                chooser.push(id);
            }
            next.push(NextToken {
                sequence,
                id,
                last: self.session.sequences().is_full(sequence),
                listed,
            });
        }
        for token in next.iter().filter(|token| !token.last) {
            let pending = self
                .pending
                .iter_mut()
                .find(|(sequence, _)| *sequence == token.sequence);
            pending.into_iter().for_each(|(_, ids)| ids.push(token.id));
        }
        Ok(next)
    }

    /// Appends `tokens` to their sequences, and returns the token that follows each of
    /// `output_rows`.
    fn forward(
        &mut self,
        source: &dyn Source,
        tokens: &[InputToken],
        output_rows: &[u32],
    ) -> Result<Vec<Chosen>, GenerationError> {
        let positions = self.session.sequences().next_positions(tokens)?;
        let mut lost_tokens = Vec::new();
        if let Some(offloaded) = &mut self.offloaded
            && !offloaded.is_on_cpu
        {
            let choices = choices(&self.choosers, &self.masks, tokens, &positions, output_rows);
            let overflows = RefCell::new(Vec::new());
            let mark = |row, kind| overflows.borrow_mut().push((row, kind));
            let outcome = offloaded.step(source, tokens, &positions, output_rows, &choices, &mark);
            let error = match outcome {
                Ok(ids) => {
                    for (row, kind) in overflows.into_inner() {
                        let sequences = self.session.sequences();
                        sequences.mark_overflow(tokens[row].sequence, positions[row], kind);
                    }
                    self.session.sequences().advance_lengths(tokens);
                    return Ok(ids);
                }
                Err(error) => error,
            };
            self.clear_prefix_cache();
            if let Some(offloaded) = &mut self.offloaded {
                lost_tokens = offloaded.fall_back(error)?;
            }
            self.session.sequences().rewind();
        }
        let choices = choices(&self.choosers, &self.masks, tokens, &positions, output_rows);
        // Run on a pool thread, which distributes work to the other threads much faster than an
        // outside thread does.
        let session = &mut self.session;
        let int16_model = self.int16_model;
        rayon::scope(|_| {
            for lost_tokens in lost_tokens.chunks(MAX_ROWS_PER_STEP) {
                session.feed(source, lost_tokens)?;
            }
            let x = session.feed(source, tokens)?;
            if output_rows.is_empty() {
                return Ok(Vec::new());
            }
            let Some(model) = int16_model.filter(|_| choices.iter().any(Choice::needs_logits))
            else {
                let noise: Vec<Option<Noise>> = choices.iter().map(Choice::noise).collect();
                let ids = session.next_tokens(source, &x, output_rows, &noise, tokens.len())?;
                return Ok(ids.into_iter().map(Chosen::from).collect());
            };
            let width = model.width as usize;
            let row = |&row: &u32| &x[row as usize * width..][..width];
            let states: Vec<i32> = output_rows.iter().flat_map(row).copied().collect();
            Ok(logits::next_tokens(model, source, &states, &choices)?)
        })
    }
}

/// Returns how the token after each of `output_rows` is chosen. A sequence without a chooser is greedy.
fn choices<'a>(
    choosers: &'a BTreeMap<usize, Chooser>,
    masks: &'a BTreeMap<usize, TokenMask>,
    tokens: &[InputToken],
    positions: &[u32],
    output_rows: &[u32],
) -> Vec<Choice<'a>> {
    let choice = |row: usize| {
        let sequence = &tokens[row].sequence;
        Choice::after(
            choosers.get(sequence)?,
            positions[row] as usize,
            masks.get(sequence),
        )
    };
    let or_greedy = |&row: &u32| choice(row as usize).unwrap_or(Choice::Largest(None));
    output_rows.iter().map(or_greedy).collect()
}

#[cfg(test)]
mod tests {
    use super::super::generate_batch;
    use super::*;
    use crate::toy::{self, DecoderToy, Int16Toy};

    #[test]
    fn joining_and_leaving_do_not_affect_other_sequences() {
        for model in [
            toy::int16(&Int16Toy::default()),
            toy::decoder(&DecoderToy::default()),
        ] {
            let prompts: [&[u32]; 4] = [&[1, 2, 3], &[4], &[5, 6, 7, 8], &[9, 1]];
            let generate_alone = |prompt: &[u32]| {
                generate_batch(&model.descriptor, &model.weights, &[prompt], 6, &[])
                    .unwrap()
                    .remove(0)
            };
            let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
            let mut active: Vec<(usize, usize, Vec<u32>)> = Vec::new();
            let mut next_prompt = 0;
            let mut steps = 0;
            while next_prompt < prompts.len() || !generator.is_empty() {
                // A new sequence joins every other step. Each ends after six tokens, so that
                // indices are reused.
                if steps % 2 == 0 && next_prompt < prompts.len() {
                    active.push((
                        generator.join(prompts[next_prompt]).unwrap(),
                        next_prompt,
                        Vec::new(),
                    ));
                    next_prompt += 1;
                }
                for token in generator.step(&model.weights).unwrap() {
                    let entry = active
                        .iter_mut()
                        .find(|(sequence, ..)| *sequence == token.sequence)
                        .unwrap();
                    entry.2.push(token.id);
                }
                let ended = active.extract_if(.., |(.., ids)| ids.len() == 6);
                for (sequence, prompt, ids) in ended {
                    assert_eq!(ids, generate_alone(prompts[prompt]));
                    generator.leave(sequence);
                }
                steps += 1;
            }
            assert!(active.is_empty() && steps > 6);
        }
    }

    #[test]
    fn a_sequence_waits_alone_for_its_mask_and_a_free_mask_allows_all_tokens() {
        let model = toy::int16(&Int16Toy::default());
        let alone = |prompt: &[u32]| {
            generate_batch(&model.descriptor, &model.weights, &[prompt], 2, &[]).unwrap()[0].clone()
        };
        let step = |generator: &mut BatchGenerator<'_>| -> Vec<u32> {
            let tokens = generator.step(&model.weights).unwrap();
            tokens.iter().map(|token| token.id).collect()
        };
        let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
        let masked = generator.join(&[1, 2, 3]).unwrap();
        let plain = generator.join(&[4, 5]).unwrap();
        generator.await_mask(masked);
        let tokens = [step(&mut generator), step(&mut generator)].concat();
        assert_eq!(tokens, alone(&[4, 5]));
        generator.leave(plain);
        assert!(!generator.can_step());

        let forced = (alone(&[1, 2, 3])[0] + 1) % 21;
        let mask = TokenMask::from_iter([forced]);
        generator.set_mask(masked, mask).unwrap();
        assert_eq!(step(&mut generator), [forced]);
        generator.set_mask(masked, TokenMask::free()).unwrap();
        let tokens = [step(&mut generator), step(&mut generator)].concat();
        assert_eq!(tokens, alone(&[1, 2, 3, forced]));
    }

    #[test]
    fn a_rejected_prompt_leaves_the_generator_unchanged() {
        let model = toy::int16(&Int16Toy::default());
        let mut generator = BatchGenerator::new(&model.descriptor).unwrap();
        assert_eq!(generator.join(&[]), Err(InferError::Empty));
        assert!(matches!(
            generator.join(&[1, u32::MAX]),
            Err(InferError::Vocabulary { position: 1, .. })
        ));
        assert!(generator.is_empty());
        assert_eq!((generator.join(&[1]), generator.join(&[2])), (Ok(0), Ok(1)));
        assert!(BatchGenerator::new(&toy::model(3).descriptor).is_err());
    }
}
