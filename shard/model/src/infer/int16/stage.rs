//! Runs one stage of pipeline-parallel generation: a range of segments, with the KV caches and
//! hidden states of the sequences that passed through it.
//!
//! A chain of stages produces exactly the same tokens as
//! [`BatchGenerator`](crate::infer::BatchGenerator). A stage saves the rows (one hidden state per
//! token) at each of its segment boundaries, for two reasons. First, rows that are fed again are
//! returned without recomputation, so a pipeline that lost a stage can be rebuilt by replaying its
//! sequences. Second, the saved rows are the hidden states that proving starts from, once the
//! [padding](Chunk::padding) has also gone through the pipeline.

mod saved_values;

use super::super::batching::MAX_ROWS_PER_STEP;
use super::super::sequences::{InputToken, KvHeadCache, LayerCaches};
use super::super::source::{Repeated, Source};
use super::super::{InferError, check_size, check_vocabulary};
use super::accelerator::{
    Accelerator, AcceleratorCache, GenerationError, Offload, Overflow, OverflowRows, Pass,
    PassOutput, Row, StateReceiver,
};
use super::decode::ForwardPass;
use super::delta::RecurrentCache;
use super::forward::embed_tokens;
use super::logits::{self, Choice};
use super::score::{GivenCompletion, ScoreError, list_tokens};
use super::shape;

use obelysk_protocol::circuit::decoding::Chooser;
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_protocol::circuit::lists::{SequenceLists, TokenMask};
use obelysk_protocol::circuit::sampling::NoiseSource;
use saved_values::SavedValues;
use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;

/// The first rows of a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Prefix {
    sequence: u64,
    rows: usize,
}

impl Prefix {
    /// Refers to the first `rows` rows of `sequence`.
    #[must_use]
    pub const fn new(sequence: u64, rows: usize) -> Self {
        Self { sequence, rows }
    }
}

/// Consecutive rows of one sequence.
#[derive(Clone, Debug)]
pub struct Chunk<'a> {
    sequence: u64,
    start: usize,
    input: &'a [i32],
    padding_after: Option<Prefix>,
    /// Number of rows, counted from the last, whose next token is requested.
    token_rows: usize,
    decider: Decider<'a>,
    is_repeat: bool,
}

/// What decides the tokens that a chunk requests.
#[derive(Clone, Copy, Debug)]
enum Decider<'a> {
    /// The largest logit, after any noise.
    Largest(Option<NoiseSource>),
    Chooser(&'a Chooser, Option<&'a TokenMask>),
}

impl<'a> Decider<'a> {
    /// Returns the choice of the token after `row`, unless that is in a chooser's prompt.
    fn after(self, descriptor: &Int16Model, row: usize) -> Option<Choice<'a>> {
        match self {
            Self::Largest(source) => {
                let noise =
                    |source: NoiseSource| source.noise(descriptor.head.fraction?, row as u32);
                Some(Choice::Largest(source.and_then(noise)))
            }
            Self::Chooser(chooser, mask) => Choice::after(chooser, row, mask),
        }
    }
}

impl<'a> Chunk<'a> {
    /// Creates a chunk that begins at row `start`. For the first stage, `input` has one token id
    /// per row. For later stages, it is the residual stream, row by row.
    #[must_use]
    pub const fn new(sequence: u64, start: usize, input: &'a [i32]) -> Self {
        Self {
            sequence,
            start,
            input,
            padding_after: None,
            token_rows: 0,
            decider: Decider::Largest(None),
            is_repeat: false,
        }
    }

    /// Marks the rows as the padding that fills a proof's last token block. Padding has a zero
    /// embedding and rotary position 0, and attends to the proof's last sequence, `after`.
    #[must_use]
    pub const fn padding(self, after: Prefix) -> Self {
        Self {
            padding_after: Some(after),
            ..self
        }
    }

    /// Sets whether the rows may reuse cached products; see [`Repeated`].
    #[must_use]
    pub const fn repeated(self, is_repeat: bool) -> Self {
        Self { is_repeat, ..self }
    }

    /// Requests the token that follows the last row from the last stage. The token is sampled with
    /// `noise_source`, or greedy if that is `None`.
    #[must_use]
    pub const fn with_next_token(self, noise_source: Option<NoiseSource>) -> Self {
        self.with_next_tokens(1, noise_source)
    }

    /// Requests the token that follows each of the last `count` rows, to verify a draft. The noise
    /// depends on the position, so each token is the one that decoding row by row would give.
    #[must_use]
    pub(crate) const fn with_next_tokens(
        self,
        count: usize,
        noise_source: Option<NoiseSource>,
    ) -> Self {
        Self {
            token_rows: count,
            decider: Decider::Largest(noise_source),
            ..self
        }
    }

    /// Like `Self::with_next_tokens`, with any decoding. `chooser` must have the completion up to
    /// the chunk's last row, with any draft. `mask` applies to each requested token.
    #[must_use]
    pub const fn with_chosen_tokens(
        self,
        count: usize,
        chooser: &'a Chooser,
        mask: Option<&'a TokenMask>,
    ) -> Self {
        Self {
            token_rows: count,
            decider: Decider::Chooser(chooser, mask),
            ..self
        }
    }
}

/// Returns the number of values per row that enter a segment: a token id, or a hidden state.
fn row_width(descriptor: &Int16Model, segment: usize) -> usize {
    segment
        .checked_sub(1)
        .map_or(1, |layer| descriptor.state_width(layer))
}

/// The state of one sequence in a stage.
#[derive(Debug)]
struct SequenceState {
    rows: usize,
    /// The rows that precede row 0 in the KV cache, if the sequence is padding.
    padding_after: Option<Prefix>,
    /// The stage's input, followed by the output of each of its segments except the head. All are
    /// stored row by row. Those that the stage does not save stay empty.
    boundaries: Vec<SavedValues>,
    /// The KV cache on the CPU, indexed by layer and KV head.
    cache: Vec<Vec<KvHeadCache>>,
    /// The recurrent state of each layer on the CPU.
    recurrent: Vec<RecurrentCache>,
    /// The KV cache on the accelerator. If it exists, those on the CPU are empty.
    accelerator_cache: Option<AcceleratorCache>,
    overflows: OverflowRows,
    /// The sizes of the growing lists of the tokens that the last chunk requested, or none.
    listed: Vec<u32>,
}

impl SequenceState {
    const fn is_padding(&self) -> bool {
        self.padding_after.is_some()
    }

    /// Returns the number of KV cache positions before row 0.
    fn cache_offset(&self) -> usize {
        self.padding_after.map_or(0, |prefix| prefix.rows)
    }
}

/// A pipeline stage that runs a range of segments. Segment 0 is the embedding, followed by the
/// layers and then the head.
#[derive(Debug)]
pub struct Stage {
    segments: Range<usize>,
    /// The boundaries whose rows are not saved, counted from the stage's input.
    unsaved_boundaries: Vec<usize>,
    sequences: BTreeMap<u64, SequenceState>,
    offload: Option<Offload<'static>>,
    /// Whether the CPU has taken over the current sequences from the accelerator.
    has_fallen_back: bool,
}

impl Stage {
    /// Creates a stage with no sequences.
    ///
    /// # Errors
    /// Fails if the range is empty or extends beyond the model's last segment.
    pub fn new(descriptor: &Int16Model, segments: Range<usize>) -> Result<Self, InferError> {
        if segments.is_empty() || segments.end > descriptor.layers.len() + 2 {
            return Err(InferError::Segment(segments.end));
        }
        Ok(Self {
            segments,
            unsaved_boundaries: Vec::new(),
            sequences: BTreeMap::new(),
            offload: None,
            has_fallen_back: false,
        })
    }

    /// Like [`Self::new`], but runs on the accelerator of `offload` if there is one. Call
    /// [`Self::try_run`] to tell the accelerator's errors from others.
    ///
    /// # Errors
    /// Same as [`Self::new`].
    pub fn with_offload(
        descriptor: &Int16Model,
        segments: Range<usize>,
        offload: Option<Offload<'static>>,
    ) -> Result<Self, InferError> {
        Ok(Self {
            offload,
            ..Self::new(descriptor, segments)?
        })
    }

    /// Makes a new stage save only the rows that enter these segments, besides its input and the
    /// output of its last layer, which replays and the head need.
    #[must_use]
    pub fn saving_only(mut self, descriptor: &Int16Model, segments: &[usize]) -> Self {
        self.unsaved_boundaries = (self.segments.start + 1..self.layers(descriptor).end)
            .filter(|segment| !segments.contains(segment))
            .map(|segment| segment - self.segments.start)
            .collect();
        self
    }

    /// Returns these rows of a sequence as they enter `segment`, if the stage has saved them.
    #[must_use]
    pub fn rows_before(
        &self,
        descriptor: &Int16Model,
        segment: usize,
        sequence: u64,
        rows: Range<usize>,
    ) -> Option<Cow<'_, [i32]>> {
        let boundary = segment.checked_sub(self.segments.start)?;
        let saved = self.sequences.get(&sequence)?.boundaries.get(boundary)?;
        let width = row_width(descriptor, segment);
        saved.get(rows.start.checked_mul(width)?..rows.end.checked_mul(width)?)
    }

    /// Returns the accelerator that holds the current sequences, if any does.
    fn active_offload(&self) -> Option<&Offload<'static>> {
        self.offload.as_ref().filter(|_| !self.has_fallen_back)
    }

    /// Returns the stage's range of segments.
    #[must_use]
    pub fn segments(&self) -> Range<usize> {
        self.segments.clone()
    }

    /// Returns the number of values in one row of the stage's input.
    #[must_use]
    pub fn input_width(&self, descriptor: &Int16Model) -> usize {
        row_width(descriptor, self.segments.start)
    }

    /// Returns whether the stage ends with the head, and so outputs tokens instead of rows.
    #[must_use]
    pub(crate) const fn has_head(&self, descriptor: &Int16Model) -> bool {
        self.segments.end == descriptor.layers.len() + 2
    }

    /// Returns the range of the stage's segments that are transformer layers.
    fn layers(&self, descriptor: &Int16Model) -> Range<usize> {
        self.segments.start.max(1)..self.segments.end.min(descriptor.layers.len() + 1)
    }

    /// Returns whether the stage has no sequences.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.sequences.is_empty()
    }

    /// Returns whether the stage has these rows.
    #[must_use]
    pub fn has_rows(&self, prefix: Prefix) -> bool {
        self.sequence_with_prefix(prefix).is_ok()
    }

    /// Returns where values of this stage have left their calibrated range in a sequence.
    #[must_use]
    pub fn overflows(&self, sequence: u64) -> OverflowRows {
        let state = self.sequences.get(&sequence);
        state.map(|state| state.overflows).unwrap_or_default()
    }

    /// Returns the sizes of the lists of the tokens that a sequence's last chunk requested, if its
    /// lists grow.
    #[must_use]
    pub fn listed(&self, sequence: u64) -> &[u32] {
        let state = self.sequences.get(&sequence);
        state.map_or(&[], |state| &state.listed)
    }

    /// Frees a sequence's KV cache and saved rows.
    pub fn release(&mut self, sequence: u64) {
        self.sequences.remove(&sequence);
    }

    /// Runs chunks of distinct sequences through the stage, reading each segment's weights at most
    /// once.
    ///
    /// Returns the output rows of all chunks in order. The last stage instead returns the tokens
    /// that the chunks requested. `progress` is called after each layer.
    ///
    /// # Errors
    /// Fails if a chunk does not fit the model or leaves a gap in its sequence, or if weights
    /// cannot be read. The stage may then have dropped the chunks' sequences.
    pub fn run(
        &mut self,
        descriptor: &Int16Model,
        source: &dyn Source,
        chunks: &[Chunk<'_>],
        progress: &dyn Fn(),
    ) -> Result<Vec<i32>, InferError> {
        self.try_run(descriptor, source, chunks, progress)
            .map_err(GenerationError::into_infer_error)
    }

    /// Like [`Self::run`], with an error type that covers the accelerator.
    ///
    /// # Errors
    /// Same as [`Self::run`]. Also fails if the accelerator fails and the CPU may not take over.
    /// The stage has then dropped all sequences.
    pub fn try_run(
        &mut self,
        descriptor: &Int16Model,
        source: &dyn Source,
        chunks: &[Chunk<'_>],
        progress: &dyn Fn(),
    ) -> Result<Vec<i32>, GenerationError> {
        self.with_fallback(descriptor, source, progress, |stage| {
            stage.run_chunks(descriptor, source, chunks, progress)
        })
    }

    /// Starts `sequence` with a copy of the rows and the KV cache of `from`, which then need no
    /// computing. Its chunks begin after those rows.
    ///
    /// # Errors
    /// Fails if the stage lacks the rows, or as [`Self::try_run`] if the accelerator fails.
    pub fn fork(
        &mut self,
        descriptor: &Int16Model,
        source: &dyn Source,
        from: Prefix,
        sequence: u64,
        progress: &dyn Fn(),
    ) -> Result<(), GenerationError> {
        self.with_fallback(descriptor, source, progress, |stage| {
            let state = stage.copy_of(descriptor, source, from, progress)?;
            stage.sequences.insert(sequence, state);
            Ok(())
        })
    }

    /// Calls `work`. If the accelerator fails and the CPU may take over, moves all sequences to the
    /// CPU and calls it again.
    fn with_fallback<T>(
        &mut self,
        descriptor: &Int16Model,
        source: &dyn Source,
        progress: &dyn Fn(),
        work: impl Fn(&mut Self) -> Result<T, GenerationError>,
    ) -> Result<T, GenerationError> {
        self.has_fallen_back &= !self.is_empty();
        match (work(self), &self.offload) {
            (Err(error @ GenerationError::Accelerator(_)), Some(offload)) => {
                let sequences = std::mem::take(&mut self.sequences);
                offload.allow_fallback(error)?;
                self.has_fallen_back = true;
                self.replay(descriptor, source, sequences, progress)?;
                work(self)
            }
            (outcome, _) => outcome,
        }
    }

    /// Recomputes sequences from their saved input.
    fn replay(
        &mut self,
        descriptor: &Int16Model,
        source: &dyn Source,
        sequences: BTreeMap<u64, SequenceState>,
        progress: &dyn Fn(),
    ) -> Result<(), GenerationError> {
        let values_per_chunk = MAX_ROWS_PER_STEP * self.input_width(descriptor);
        let mut sequences: Vec<_> = sequences.into_iter().collect();
        // Padding needs the KV cache of its prefix, so it comes last. It is of no use once that
        // prefix has been released.
        sequences.sort_by_key(|(_, state)| state.is_padding());
        for (sequence, state) in sequences {
            let padding_after = state.padding_after;
            if padding_after.is_some_and(|prefix| !self.has_rows(prefix)) {
                continue;
            }
            let inputs = state.boundaries[0].slice(0..state.boundaries[0].len());
            for (i, input) in inputs.chunks(values_per_chunk).enumerate() {
                let chunk = Chunk {
                    padding_after,
                    ..Chunk::new(sequence, i * MAX_ROWS_PER_STEP, input)
                };
                self.run_chunks(descriptor, source, &[chunk], progress)?;
            }
        }
        Ok(())
    }

    /// Runs the chunks where the sequences' KV caches are. If the accelerator fails, the sequences
    /// stay in the stage, but only their saved input is valid.
    fn run_chunks(
        &mut self,
        descriptor: &Int16Model,
        source: &dyn Source,
        chunks: &[Chunk<'_>],
        progress: &dyn Fn(),
    ) -> Result<Vec<i32>, GenerationError> {
        for (i, chunk) in chunks.iter().enumerate() {
            if chunks[..i]
                .iter()
                .any(|other| other.sequence == chunk.sequence)
            {
                return Err(InferError::Sequence(chunk.sequence as usize).into());
            }
            if !self.sequences.contains_key(&chunk.sequence) {
                let fresh = match chunk.padding_after {
                    Some(prefix) => self.new_padding(descriptor, source, prefix, progress)?,
                    None => self.new_sequence(descriptor),
                };
                self.sequences.insert(chunk.sequence, fresh);
            }
        }
        let mut states: Vec<SequenceState> = chunks
            .iter()
            .filter_map(|chunk| self.sequences.remove(&chunk.sequence))
            .collect();
        // Repeated rows form a batch of their own, so that no others read the cache.
        let output = [false, true]
            .into_iter()
            .try_for_each(|repeats| {
                self.compute_new_rows(descriptor, source, chunks, repeats, &mut states, progress)
            })
            .and_then(|()| self.output(descriptor, source, chunks, &mut states));
        if !matches!(output, Err(GenerationError::Inference(_))) {
            self.sequences
                .extend(chunks.iter().map(|chunk| chunk.sequence).zip(states));
        }
        output
    }

    /// Creates the state of an empty sequence.
    fn new_sequence(&self, descriptor: &Int16Model) -> SequenceState {
        let boundary_count = self.segments.len() + 1 - usize::from(self.has_head(descriptor));
        let layers = self.layers(descriptor).len();
        SequenceState {
            rows: 0,
            padding_after: None,
            boundaries: vec![SavedValues::default(); boundary_count],
            cache: vec![vec![KvHeadCache::default(); descriptor.kv_heads as usize]; layers],
            recurrent: vec![RecurrentCache::default(); layers],
            accelerator_cache: self.active_offload().map(Offload::new_cache),
            overflows: OverflowRows::default(),
            listed: Vec::new(),
        }
    }

    /// Creates the state of padding, which starts with a copy of the caches of the prefix that it follows.
    fn new_padding(
        &self,
        descriptor: &Int16Model,
        source: &dyn Source,
        prefix: Prefix,
        progress: &dyn Fn(),
    ) -> Result<SequenceState, GenerationError> {
        let mut state = self.copy_of(descriptor, source, prefix, progress)?;
        state.rows = 0;
        state.padding_after = Some(prefix);
        state.overflows = OverflowRows::default();
        state.boundaries.fill(SavedValues::default());
        Ok(state)
    }

    /// Returns the most of a sequence's first `positions` after which its caches can resume.
    fn resumable(&self, state: &SequenceState, positions: usize) -> usize {
        match self.active_offload().zip(state.accelerator_cache.as_ref()) {
            Some((offload, cache)) => {
                (offload.accelerator()).resumable_rows(cache.id, positions as u32) as usize
            }
            None => RecurrentCache::resumable(&state.recurrent, positions),
        }
    }

    /// Returns a copy of a prefix's saved rows and caches. If a recurrent state cannot resume at its end,
    /// the last rows are computed again.
    fn copy_of(
        &self,
        descriptor: &Int16Model,
        source: &dyn Source,
        prefix: Prefix,
        progress: &dyn Fn(),
    ) -> Result<SequenceState, GenerationError> {
        let original = self.sequence_with_prefix(prefix)?;
        let mut state = self.new_sequence(descriptor);
        state.rows = self.resumable(original, prefix.rows);
        state.overflows = original.overflows.within(prefix.rows);
        for (copy, saved) in state.boundaries.iter_mut().zip(&original.boundaries) {
            copy.clone_from(saved);
            copy.truncate(saved.len() / original.rows.max(1) * state.rows);
        }
        let caches = original
            .accelerator_cache
            .as_ref()
            .zip(state.accelerator_cache.as_ref());
        if let Some((offload, (from, to))) = self.active_offload().zip(caches) {
            offload
                .accelerator()
                .copy_cache(from.id, to.id, prefix.rows as u32)?;
        } else {
            let length = original.cache_offset() + original.rows;
            let originals = original.cache.iter().flatten();
            for (head, original) in state.cache.iter_mut().flatten().zip(originals) {
                *head = original.prefix(state.rows, length);
            }
            let layers = original.recurrent.iter();
            state.recurrent = layers.map(|layer| layer.forked(prefix.rows)).collect();
        }
        let width = self.input_width(descriptor);
        let gap = original.boundaries[0].slice(state.rows * width..prefix.rows * width);
        for input in gap.chunks(MAX_ROWS_PER_STEP * width) {
            let chunk = Chunk::new(prefix.sequence, state.rows, input);
            let states = std::slice::from_mut(&mut state);
            self.compute_new_rows(descriptor, source, &[chunk], false, states, progress)?;
        }
        Ok(state)
    }

    /// Returns the sequence that `prefix` refers to, if the stage has at least that many of its
    /// rows.
    fn sequence_with_prefix(&self, prefix: Prefix) -> Result<&SequenceState, InferError> {
        let found = self
            .sequences
            .get(&prefix.sequence)
            .filter(|sequence| sequence.rows >= prefix.rows);
        found.ok_or(InferError::Sequence(prefix.sequence as usize))
    }

    /// Saves a chunk's new input rows and returns their number. A saved row that differs from the
    /// chunk's row came from a rejected draft or a faulty stage, so it is dropped together with all
    /// later rows. Saved rows after which a recurrent state cannot resume count as new.
    fn save_input(
        &self,
        descriptor: &Int16Model,
        chunk: &Chunk<'_>,
        state: &mut SequenceState,
    ) -> Result<usize, InferError> {
        let width = self.input_width(descriptor);
        let rows = chunk.input.len() / width;
        check_size(
            "rows of a stage's input",
            chunk.input.len(),
            rows.max(1) * width,
        )?;
        if chunk.start > state.rows || chunk.token_rows > rows {
            return Err(InferError::Sequence(chunk.sequence as usize));
        }
        if !state.is_padding() && chunk.start + rows > descriptor.positions as usize {
            return Err(InferError::TooLong {
                tokens: chunk.start + rows,
                max: descriptor.positions as usize,
            });
        }
        let input = &state.boundaries[0];
        let end = input.len().min((chunk.start + rows) * width);
        let matching_rows = (input.slice(chunk.start * width..end).chunks_exact(width))
            .zip(chunk.input.chunks_exact(width))
            .take_while(|(saved, new)| saved == new)
            .count();
        if matching_rows == rows {
            return Ok(0);
        }
        let valid_rows = chunk.start + matching_rows;
        let resumable = self.resumable(state, state.cache_offset() + valid_rows);
        // Padding does not have the rows of the sequence that it follows.
        let lacks_rows = InferError::Sequence(chunk.sequence as usize);
        state.rows = resumable
            .checked_sub(state.cache_offset())
            .ok_or(lacks_rows)?;
        state.overflows = state.overflows.within(valid_rows);
        for (i, boundary) in state.boundaries.iter_mut().enumerate() {
            let rows = if i == 0 { valid_rows } else { state.rows };
            boundary.truncate(rows * row_width(descriptor, self.segments.start + i));
        }
        (state.recurrent.iter_mut()).for_each(|layer| layer.truncate(resumable));
        // A cache on an accelerator has no length: new rows overwrite the dropped ones.
        let cached_values = (state.cache_offset() + state.rows) * descriptor.head_dim as usize;
        for head in state.cache.iter_mut().flatten() {
            head.keys.truncate(cached_values);
            head.values.truncate(head.keys.len());
        }
        state.boundaries[0].extend_from_slice(&chunk.input[matching_rows * width..]);
        Ok(chunk.start + rows - state.rows)
    }

    /// Computes and saves the rows that the sequences do not have yet: those of the repeated chunks, or
    /// those of the others.
    fn compute_new_rows(
        &self,
        descriptor: &Int16Model,
        source: &dyn Source,
        chunks: &[Chunk<'_>],
        repeats: bool,
        states: &mut [SequenceState],
        progress: &dyn Fn(),
    ) -> Result<(), GenerationError> {
        let repeated = Repeated::new(source);
        let source = if repeats { &repeated } else { source };
        let mut batch = Batch {
            unsaved_boundaries: self.unsaved_boundaries.clone(),
            ..Batch::default()
        };
        for (chunk, state) in chunks.iter().zip(states.iter_mut()) {
            let is_repeat = chunk.is_repeat && self.active_offload().is_none();
            let new_rows = if is_repeat == repeats {
                self.save_input(descriptor, chunk, state)?
            } else {
                0
            };
            batch.push(state, new_rows, self.input_width(descriptor));
            state.rows += new_rows;
        }
        if batch.tokens.is_empty() {
            return Ok(());
        }
        if self.segments.start == 0 {
            let ids = batch.input.iter().map(|id| id.cast_unsigned());
            check_vocabulary(descriptor.vocab, ids)?;
        }
        if let Some(offload) = self.active_offload() {
            let segments = self.segments.start..self.layers(descriptor).end;
            return batch.run_on(
                offload.accelerator(),
                descriptor,
                segments,
                source,
                states,
                progress,
            );
        }
        let mut x = std::mem::take(&mut batch.input);
        if self.segments.start == 0 {
            x = embed(descriptor, source, &x, &batch, states)?;
            batch.save(&x, 1, states);
        }
        let mut pass = ForwardPass::new(
            descriptor,
            &batch.tokens,
            &batch.positions,
            &batch.rotary_positions,
            source,
        );
        for (layer, segment) in self.layers(descriptor).enumerate() {
            let spec = shape::checked_layer_spec(descriptor, segment - 1)?;
            check_size(
                "layer input",
                x.len(),
                batch.tokens.len() * row_width(descriptor, segment),
            )?;
            let weights = source.packed(segment)?;
            shape::check_packed(descriptor, &weights, segment)?;
            let mut caches: Vec<Vec<KvHeadCache>> = states
                .iter_mut()
                .map(|state| std::mem::take(&mut state.cache[layer]))
                .collect();
            let mut recurrent: Vec<RecurrentCache> = states
                .iter_mut()
                .map(|state| std::mem::take(&mut state.recurrent[layer]))
                .collect();
            let own_caches = LayerCaches {
                keys: &mut caches,
                recurrent: &mut recurrent,
            };
            // Work that starts on a pool thread is distributed to the other threads much sooner.
            // Weights are read outside the pool, because fetching them may wait for work that needs
            // the pool.
            rayon::scope(|_| pass.run_layer(segment - 1, spec, &weights, own_caches, &mut x));
            for ((state, cache), recurrent) in states.iter_mut().zip(caches).zip(recurrent) {
                state.cache[layer] = cache;
                state.recurrent[layer] = recurrent;
            }
            batch.save(&x, segment + 1 - self.segments.start, states);
            progress();
        }
        batch.mark_overflows(pass.overflows(), states);
        Ok(())
    }

    /// Returns the chunks' output rows or, in the last stage, the requested next tokens.
    fn output(
        &self,
        descriptor: &Int16Model,
        source: &dyn Source,
        chunks: &[Chunk<'_>],
        states: &mut [SequenceState],
    ) -> Result<Vec<i32>, GenerationError> {
        let width = row_width(descriptor, self.segments.end);
        let mut x = Vec::new();
        let mut choices = Vec::new();
        for (chunk, state) in chunks.iter().zip(&mut *states) {
            state.listed.clear();
            let end = chunk.start + chunk.input.len() / self.input_width(descriptor);
            let last_boundary = &state.boundaries[state.boundaries.len() - 1];
            if !self.has_head(descriptor) {
                x.extend_from_slice(&last_boundary.slice(chunk.start * width..end * width));
            } else {
                let rows = end - chunk.token_rows..end;
                x.extend_from_slice(&last_boundary.slice(rows.start * width..end * width));
                for row in rows {
                    let choice = chunk.decider.after(descriptor, row);
                    choices.push(choice.ok_or(InferError::Sequence(chunk.sequence as usize))?);
                }
            }
        }
        if choices.is_empty() {
            return Ok(x);
        }
        let tokens = match self.active_offload().map(Offload::accelerator) {
            Some(device) => logits::next_tokens_on(device, descriptor, source, &x, &choices)?,
            None => logits::next_tokens(descriptor, source, &x, &choices)?,
        };
        let mut sizes = tokens.iter().map(|token| token.listed);
        for (chunk, state) in chunks.iter().zip(states) {
            let own = sizes.by_ref().take(chunk.token_rows);
            state.listed.extend(own.filter(|&size| size > 0));
        }
        Ok(tokens.iter().map(|token| token.id.cast_signed()).collect())
    }

    /// Returns the lists of these tokens of a given completion, counted from the first of them. The
    /// rows that predict them must have passed this stage as `sequence`. The head runs where the
    /// stage does.
    ///
    /// # Errors
    /// Fails if the stage lacks the head or the rows, if weights cannot be read, or with
    /// [`ScoreError::TooFar`].
    pub fn score(
        &self,
        descriptor: &Int16Model,
        source: &dyn Source,
        sequence: u64,
        given: &GivenCompletion,
        tokens: Range<usize>,
        progress: &dyn Fn(),
    ) -> Result<SequenceLists, ScoreError> {
        let lengths = given.sequence();
        let width = descriptor.width as usize;
        let head_input = || {
            let first_row = (lengths.prompt as usize).checked_sub(1)?;
            let rows = self.sequences.get(&sequence)?.boundaries.last()?;
            rows.get((first_row + tokens.start) * width..(first_row + tokens.end) * width)
        };
        let is_in_completion = !tokens.is_empty() && tokens.end <= lengths.completion as usize;
        let states = (self.has_head(descriptor) && is_in_completion)
            .then(head_input)
            .flatten()
            .ok_or(InferError::Sequence(sequence as usize))?;
        let head = |states: &[i32]| {
            if let Some(offload) = self.active_offload() {
                match logits::on_accelerator(offload.accelerator(), descriptor, source, states) {
                    Ok(rows) => return Ok(rows),
                    Err(error) => offload
                        .allow_fallback(error)
                        .map_err(GenerationError::into_infer_error)?,
                }
            }
            logits::on_cpu(descriptor, source, states)
        };
        list_tokens(descriptor, &head, given, tokens.start, &states, progress)
    }

    /// Removes sequences from the stage and returns their saved rows, from which a proof's hidden
    /// states are built. `prefixes` lists the rows in the proof's order, with the padding last.
    ///
    /// # Errors
    /// Fails if the stage does not have all of these rows.
    pub fn take_rows(
        &mut self,
        descriptor: &Int16Model,
        prefixes: &[Prefix],
    ) -> Result<SavedRows, InferError> {
        prefixes
            .iter()
            .try_for_each(|prefix| self.sequence_with_prefix(*prefix).map(drop))?;
        let removed = prefixes
            .iter()
            .filter_map(|prefix| self.sequences.remove_entry(&prefix.sequence));
        let boundaries = removed
            .map(|(id, sequence)| (id, sequence.boundaries))
            .collect();
        Ok(SavedRows {
            first_segment: self.segments.start,
            widths: (self.segments.start..=self.segments.end)
                .map(|segment| row_width(descriptor, segment))
                .collect(),
            prefixes: prefixes.to_vec(),
            boundaries,
        })
    }
}

/// The new rows of one forward pass, gathered from all its chunks.
#[derive(Default)]
struct Batch {
    /// The sequence of each row, identified by the index of its chunk.
    tokens: Vec<InputToken>,
    /// Position of each row in its KV cache.
    positions: Vec<u32>,
    /// Position of each row for RoPE and the position embedding. It is 0 for padding.
    rotary_positions: Vec<u32>,
    input: Vec<i32>,
    /// Number of new rows in each chunk.
    rows_per_chunk: Vec<usize>,
    unsaved_boundaries: Vec<usize>,
}

impl Batch {
    fn push(&mut self, state: &SequenceState, new_rows: usize, input_width: usize) {
        let rows = state.rows..state.rows + new_rows;
        self.tokens.extend(rows.clone().map(|_| InputToken {
            sequence: self.rows_per_chunk.len(),
            id: 0,
        }));
        self.positions
            .extend(rows.clone().map(|row| (state.cache_offset() + row) as u32));
        self.rotary_positions.extend(
            rows.clone()
                .map(|row| if state.is_padding() { 0 } else { row as u32 }),
        );
        self.input.extend_from_slice(
            &state.boundaries[0].slice(rows.start * input_width..rows.end * input_width),
        );
        self.rows_per_chunk.push(new_rows);
    }

    /// Runs the rows through `segments` on an accelerator, and saves the states that are kept.
    fn run_on(
        &self,
        accelerator: &dyn Accelerator,
        descriptor: &Int16Model,
        segments: Range<usize>,
        source: &dyn Source,
        states: &mut [SequenceState],
        progress: &dyn Fn(),
    ) -> Result<(), GenerationError> {
        if segments.is_empty() {
            return Ok(());
        }
        let row = |(i, token): (usize, &InputToken)| {
            let state = &states[token.sequence];
            let cache = state.accelerator_cache.as_ref();
            Ok(Row {
                cache: cache.ok_or(InferError::Sequence(token.sequence))?.id,
                position: self.positions[i],
                rotary_position: self.rotary_positions[i],
                is_padding: state.is_padding(),
            })
        };
        let rows: Result<Vec<Row>, InferError> = self.tokens.iter().enumerate().map(row).collect();
        let overflows = RefCell::new(Vec::new());
        let pass = Pass {
            segments: segments.clone(),
            rows: &rows?,
            input: &self.input,
            output: PassOutput::Rows,
            source,
            progress,
            on_out_of_range: &|row, kind| overflows.borrow_mut().push((row, kind)),
        };
        let mut saver = RowSaver {
            batch: self,
            descriptor,
            first_segment: segments.start,
            states,
            received: 0,
        };
        accelerator.run_into(&pass, &mut saver)?;
        self.mark_overflows(overflows.into_inner(), states);
        Ok(())
    }

    /// Records in their sequences that these rows of the batch have left the calibrated range.
    fn mark_overflows(
        &self,
        rows: impl IntoIterator<Item = (usize, Overflow)>,
        states: &mut [SequenceState],
    ) {
        for (row, kind) in rows {
            let state = &mut states[self.tokens[row].sequence];
            let own_row = self.positions[row] as usize - state.cache_offset();
            state.overflows.mark(own_row, kind);
        }
    }

    /// Appends the rows of `x` to one boundary of their sequences.
    fn save(&self, x: &[i32], boundary: usize, states: &mut [SequenceState]) {
        if self.unsaved_boundaries.contains(&boundary) {
            return;
        }
        let width = x.len() / self.tokens.len();
        let mut remaining_rows = x;
        for (state, row_count) in states.iter_mut().zip(&self.rows_per_chunk) {
            let (rows, tail) = remaining_rows.split_at(row_count * width);
            state.boundaries[boundary].extend_from_slice(rows);
            remaining_rows = tail;
        }
    }
}

/// Appends an accelerator's states to the boundaries of a batch's sequences.
struct RowSaver<'a> {
    batch: &'a Batch,
    descriptor: &'a Int16Model,
    first_segment: usize,
    states: &'a mut [SequenceState],
    /// The number of values of the current state that have arrived.
    received: usize,
}

impl RowSaver<'_> {
    const fn boundary_after(&self, segment: usize) -> usize {
        segment + 1 - self.first_segment
    }
}

impl StateReceiver for RowSaver<'_> {
    fn value_count(&self, segment: usize) -> usize {
        self.batch.tokens.len() * row_width(self.descriptor, segment + 1)
    }

    fn wants(&self, segment: usize) -> bool {
        !(self.batch.unsaved_boundaries).contains(&self.boundary_after(segment))
    }

    fn append(&mut self, segment: usize, mut values: &[i32]) {
        let boundary = self.boundary_after(segment);
        let width = row_width(self.descriptor, segment + 1);
        let mut sequence_end = 0;
        for (state, row_count) in self.states.iter_mut().zip(&self.batch.rows_per_chunk) {
            sequence_end += row_count * width;
            let missing = sequence_end.saturating_sub(self.received);
            let (own, later) = values.split_at(missing.min(values.len()));
            state.boundaries[boundary].extend_from_slice(own);
            self.received += own.len();
            values = later;
        }
        if self.received == sequence_end {
            self.received = 0;
        }
    }
}

/// Returns the embeddings of a batch's token ids, row by row.
fn embed(
    descriptor: &Int16Model,
    source: &dyn Source,
    ids: &[i32],
    batch: &Batch,
    states: &[SequenceState],
) -> Result<Vec<i32>, InferError> {
    let weights = source.segment(0)?;
    shape::check_matrices(descriptor, &weights, 0)?;
    let tokens: Vec<(u32, u32)> = ids
        .iter()
        .map(|id| id.cast_unsigned())
        .zip(batch.rotary_positions.iter().copied())
        .collect();
    let by_channel = embed_tokens(descriptor, &weights, &tokens, tokens.len());
    let mut x = vec![0; by_channel.len()];
    for (row, out) in x.chunks_exact_mut(descriptor.width as usize).enumerate() {
        if !states[batch.tokens[row].sequence].is_padding() {
            out.iter_mut()
                .zip(by_channel[row..].iter().step_by(tokens.len()))
                .for_each(|(out, value)| *out = *value);
        }
    }
    Ok(x)
}

/// The rows that a stage saved for the sequences of one proof.
#[derive(Debug)]
pub struct SavedRows {
    first_segment: usize,
    /// The number of values per row at each boundary.
    widths: Vec<usize>,
    prefixes: Vec<Prefix>,
    boundaries: BTreeMap<u64, Vec<SavedValues>>,
}

impl SavedRows {
    /// Returns the hidden state that enters `segment`, in the channel-major layout that proofs use.
    /// It is empty before the embedding, after the head, and where the stage saved no rows.
    #[must_use]
    pub fn hidden_state_before(&self, segment: usize) -> Vec<i32> {
        let Some(boundary) = segment
            .checked_sub(self.first_segment)
            .filter(|_| segment > 0)
        else {
            return Vec::new();
        };
        let width = self.widths.get(boundary).copied().unwrap_or(1);
        let prefix_rows = |prefix: &Prefix| {
            self.boundaries
                .get(&prefix.sequence)?
                .get(boundary)?
                .get(0..prefix.rows * width)
        };
        let texts: Vec<_> = self.prefixes.iter().filter_map(prefix_rows).collect();
        let rows: Vec<&[i32]> = texts.iter().flat_map(|x| x.chunks_exact(width)).collect();
        channel_major(&rows)
    }
}

/// Transposes rows of equal length into the layout of a proof's hidden state.
#[must_use]
pub fn channel_major(rows: &[&[i32]]) -> Vec<i32> {
    /// The channels in one cache line. Taking them together reads each line of a row once.
    const LINE_CHANNELS: usize = 16;
    let width = rows.first().map_or(0, |row| row.len());
    let mut out = vec![0; width * rows.len()];
    let bands = out.chunks_mut(LINE_CHANNELS * rows.len().max(1));
    for (band, out) in bands.enumerate() {
        for (tile, tile_rows) in rows.chunks(LINE_CHANNELS).enumerate() {
            for (channel, out) in (band * LINE_CHANNELS..).zip(out.chunks_exact_mut(rows.len())) {
                for (cell, row) in out[tile * LINE_CHANNELS..].iter_mut().zip(tile_rows) {
                    *cell = row[channel];
                }
            }
        }
    }
    out
}

#[cfg(test)]
mod tests;
