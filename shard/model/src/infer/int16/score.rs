//! Measures a completion that is given instead of generated: the gap of each token, and optionally
//! log-probabilities. One prefill yields the token lists that a proof of the completion states.

use super::super::InferError;
use super::super::batching::MAX_ROWS_PER_STEP;
use super::super::sequences::InputToken;
use super::super::source::Source;
use super::decode::Session;
use super::logits::{self, ROWS_PER_HEAD_PASS};
use super::shape;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::decoding::{Candidate, Chooser, Decoding, DecodingError};
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::int16::ABSENT;
use obelysk_protocol::circuit::lists::{
    self, BoundedRows, ListsError, MassTable, ScoredRow, SequenceLists, TokenList, TokenMask,
    Truncation,
};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::verifier::CompletionScore;

/// The largest number of likeliest tokens that can be requested, as in OpenAI's API.
pub const MAX_TOP_LOGPROBS: u32 = 20;

/// The reason why a completion cannot be measured.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ScoreError {
    /// The tokens do not suit the model, or its weights cannot be read.
    #[error(transparent)]
    Infer(#[from] InferError),
    /// The model cannot have token lists, or a truncated answer is not the model's.
    #[error(transparent)]
    Lists(#[from] ListsError),
    /// The completion has no tokens.
    #[error("the completion has no tokens: give at least one")]
    EmptyCompletion,
    /// Too many likeliest tokens were requested.
    #[error("at most {MAX_TOP_LOGPROBS} likeliest tokens can be proved, but {0} are requested")]
    TopLogprobs(u32),
    /// A greedy answer has top-k or top-p.
    #[error("top-k and top-p apply to sampled answers: give a temperature above 0")]
    GreedyTruncation,
    /// The decoding does not suit the model.
    #[error(transparent)]
    Decoding(#[from] DecodingError),
    /// The logits of this token, counted from 0, differ by more than a proof can state.
    #[error(
        "token {0} of the completion is so unlikely that a proof cannot state its gap: check that \
         the ids come from this model's tokenizer, and that the model does not suppress it"
    )]
    TooFar(usize),
}

/// A prompt with a completion from any source, and what to measure about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenCompletion {
    prompt: Vec<u32>,
    completion: Vec<u32>,
    decoding: Decoding,
    /// One mask for each token of the completion, or none.
    masks: Vec<TokenMask>,
}

impl GivenCompletion {
    /// Creates a completion that is compared with the model's greedy choices.
    #[must_use]
    pub const fn new(prompt: Vec<u32>, completion: Vec<u32>) -> Self {
        Self {
            prompt,
            completion,
            decoding: Decoding::new(None),
            masks: Vec::new(),
        }
    }

    /// Compares the completion with the model's choices under this sampling noise. The engine must
    /// have added the same noise.
    #[must_use]
    pub fn sampled(self, sampling: Option<Sampling>) -> Self {
        Self {
            decoding: self.decoding.with_sampling(sampling),
            ..self
        }
    }

    /// States that the integer model sampled the completion with this top-k and top-p. Such a
    /// completion must be exact.
    #[must_use]
    pub fn truncated(self, truncation: Option<Truncation>) -> Self {
        Self {
            decoding: self.decoding.with_truncation(truncation),
            ..self
        }
    }

    /// Also measures log-probabilities at temperature 1: those of the completion's tokens, and of
    /// at least this many likeliest tokens at each position.
    #[must_use]
    pub fn logprobs(self, top_logprobs: Option<u32>) -> Self {
        Self {
            decoding: self.decoding.with_top_logprobs(top_logprobs),
            ..self
        }
    }

    /// Replaces all of the above with one decoding. With any option or bias, the completion must be
    /// exact.
    #[must_use]
    pub fn decoded(self, decoding: Decoding) -> Self {
        Self { decoding, ..self }
    }

    /// States that each token was chosen from its mask. Such a completion must be exact.
    #[must_use]
    pub fn masked(self, masks: Vec<TokenMask>) -> Self {
        Self {
            masks: SequenceLists::masked(masks).masks,
            ..self
        }
    }

    /// Marks the completion as constrained, and gives the masks of its tokens from index `first` on.
    /// That suffices to measure those tokens.
    #[must_use]
    pub fn with_masks_at(mut self, first: usize, masks: Vec<TokenMask>) -> Self {
        self.masks = vec![TokenMask::free(); self.completion.len()];
        let own = self.masks.iter_mut().skip(first);
        own.zip(masks).for_each(|(own, mask)| *own = mask);
        self
    }

    /// Returns how the completion's tokens were chosen, apart from any masks.
    #[must_use]
    pub const fn decoding(&self) -> &Decoding {
        &self.decoding
    }

    /// Returns the mask of each token of a constrained completion.
    #[must_use]
    pub fn masks(&self) -> &[TokenMask] {
        &self.masks
    }

    /// Returns whether the model must run to find the lists. Masks alone need no measuring, because
    /// the proof shows that the tokens are exact.
    #[must_use]
    pub fn needs_logits(&self) -> bool {
        self.masks.is_empty() || !self.decoding.is_plain()
    }

    /// Returns the token ids of the prompt, followed by those of the completion.
    #[must_use]
    pub fn ids(&self) -> Vec<u32> {
        [&self.prompt[..], &self.completion].concat()
    }

    /// Returns the lengths and the sampling parameters.
    #[must_use]
    pub const fn sequence(&self) -> Sequence {
        Sequence {
            prompt: self.prompt.len() as u32,
            completion: self.completion.len() as u32,
            sampling: self.decoding.sampling(),
        }
    }

    /// Returns the top-k and top-p with which the completion was sampled.
    #[must_use]
    pub const fn truncation(&self) -> Option<Truncation> {
        self.decoding.truncation()
    }

    /// Returns the number of likeliest tokens to list, if log-probabilities are measured.
    #[must_use]
    pub const fn top_logprobs(&self) -> Option<u32> {
        self.decoding.top_logprobs()
    }

    /// Checks everything that does not need the weights.
    ///
    /// # Errors
    /// [`ScoreError`] if the completion or its options do not suit the model.
    pub fn check(&self, descriptor: &Descriptor) -> Result<(), ScoreError> {
        let (model, _) = lists::check_descriptor(descriptor)?;
        if self.completion.is_empty() {
            return Err(ScoreError::EmptyCompletion);
        }
        if let Some(top) = self.top_logprobs() {
            lists::check_logprobs(model)?;
            if top > MAX_TOP_LOGPROBS {
                return Err(ScoreError::TopLogprobs(top));
            }
        }
        if !self.masks.is_empty() && self.masks.len() != self.completion.len() {
            return Err(ListsError::Malformed("only some tokens have a mask").into());
        }
        match self.decoding.check(descriptor) {
            Err(DecodingError::Sampling) => Err(InferError::Sampling.into()),
            Err(DecodingError::Greedy(option)) if option.is_released() => {
                Err(ScoreError::GreedyTruncation)
            }
            Err(error) => Err(error.into()),
            Ok(()) => Ok(shape::check_input(model, &self.input())?),
        }
    }

    fn input(&self) -> PublicInput {
        PublicInput {
            ids: self.ids(),
            sequences: vec![self.sequence()],
            output: Vec::new(),
        }
    }
}

/// The result of [`measure`].
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct Measured {
    /// The lists that a proof of the completion states.
    pub lists: SequenceLists,
    /// The values that a verifier of that proof obtains.
    pub score: CompletionScore,
}

impl Measured {
    /// Derives the gaps and log-probabilities that `lists` claim for a completion. Only a proof
    /// shows that lists from another machine are true. The completion's own masks are added to them.
    ///
    /// # Errors
    /// [`ScoreError`] if the completion or the lists do not suit the model, or if a truncated
    /// answer is not the one that they draw.
    pub fn from_lists(
        descriptor: &Descriptor,
        given: &GivenCompletion,
        mut lists: SequenceLists,
    ) -> Result<Self, ScoreError> {
        if !given.masks.is_empty() {
            lists.masks.clone_from(&given.masks);
        }
        given.check(descriptor)?;
        check_candidate_count(&lists, !given.masks.is_empty())?;
        let (model, _) = lists::check_descriptor(descriptor)?;
        let mut input = given.input();
        input.output = lists::encode(std::slice::from_ref(&lists));
        lists::check(model, &input)?;
        lists::check_choices(model, &input)?;
        let score = CompletionScore::claimed(descriptor, &input)?
            .pop()
            .unwrap_or_default();
        Ok(Self { lists, score })
    }
}

fn check_candidate_count(lists: &SequenceLists, is_masked: bool) -> Result<(), ListsError> {
    let limit = lists::max_candidates(is_masked);
    match lists.candidate_count() > limit {
        true => Err(ListsError::TooManyCandidates(limit)),
        false => Ok(()),
    }
}

/// Runs the integer model over a given completion on the CPU, and generates nothing.
///
/// # Errors
/// [`ScoreError`] if the completion does not suit the model, or if the weights cannot be read.
pub fn measure<S: Source + ?Sized>(
    descriptor: &Descriptor,
    source: &S,
    given: &GivenCompletion,
) -> Result<Measured, ScoreError> {
    given.check(descriptor)?;
    let (model, _) = lists::check_descriptor(descriptor)?;
    let source: &dyn Source = &source;
    let input = given.input();
    let first_checked = given.prompt.len() - 1;
    let width = model.width as usize;
    let mut session = Session::new(model, 1);
    let mut states = Vec::new();
    // The last token is predicted but never read.
    for ids in input.ids[..input.tokens()].chunks(MAX_ROWS_PER_STEP) {
        let tokens: Vec<_> = ids
            .iter()
            .map(|&id| InputToken { sequence: 0, id })
            .collect();
        let skipped = first_checked
            .saturating_sub(session.length(0))
            .min(ids.len());
        // A pool thread distributes work much faster than an outside thread does.
        let x = rayon::scope(|_| session.feed(source, &tokens))?;
        states.extend_from_slice(&x[skipped * width..]);
    }
    let head = |states: &[i32]| logits::on_cpu(model, source, states);
    let lists = list_tokens(model, &head, given, 0, &states, &|| ())?;
    Measured::from_lists(descriptor, given, lists)
}

/// Returns the raw logits for each row of the head's input.
pub(super) type Head<'a> = dyn Fn(&[i32]) -> Result<Vec<Vec<i32>>, InferError> + 'a;

/// Returns the lists of consecutive tokens of a completion, from token `first` on. `states` has the
/// head's input for each. The lists count tokens from `first`, and have no masks.
pub(super) fn list_tokens(
    model: &Int16Model,
    head: &Head<'_>,
    given: &GivenCompletion,
    first: usize,
    states: &[i32],
    progress: &dyn Fn(),
) -> Result<SequenceLists, ScoreError> {
    let decoding = &given.decoding;
    let table = decoding.top_logprobs().map(|_| MassTable::new(model));
    let measurer = RowMeasurer {
        model,
        given,
        chooser: Chooser::new(decoding, model, &given.prompt, &given.completion)?,
        table: table.transpose()?,
        is_bounded: decoding.needs_bounds(!given.masks.is_empty()),
    };
    let mut lists = SequenceLists::default();
    if measurer.is_bounded {
        lists.bounded = Some(BoundedRows::new(decoding));
    } else {
        lists.truncation = decoding.truncation();
    }
    let passes = states.chunks(ROWS_PER_HEAD_PASS * model.width as usize);
    for (done, states) in (0..).step_by(ROWS_PER_HEAD_PASS).zip(passes) {
        let measure_row = |(row, logits)| measurer.measure(first + done + row, logits);
        let rows = head(states)?.into_par_iter().enumerate();
        let rows: Vec<_> = rows.map(measure_row).collect();
        for (row, index) in rows.into_iter().zip(done as u32..) {
            let row = row?;
            lists.choices.extend(row.choice.map(|list| (index, list)));
            lists.scores.extend(row.score);
            if let Some(bounded) = &mut lists.bounded {
                bounded.candidates.push(row.candidates);
            }
        }
        // This only bounds the memory. A node has a part of an answer, whose own limit it cannot apply.
        check_candidate_count(&lists, false)?;
        progress();
    }
    Ok(lists)
}

/// The lists of one token of a completion.
#[derive(Default)]
struct RowLists {
    choice: Option<TokenList>,
    score: Option<ScoredRow>,
    /// Empty unless the row is bounded.
    candidates: Vec<Candidate>,
}

/// Finds the lists of a completion's tokens from their logits.
struct RowMeasurer<'a> {
    model: &'a Int16Model,
    given: &'a GivenCompletion,
    chooser: Chooser,
    /// The table of probabilities, if log-probabilities are measured.
    table: Option<MassTable>,
    is_bounded: bool,
}

impl RowMeasurer<'_> {
    fn measure(&self, index: usize, mut logits: Vec<i32>) -> Result<RowLists, ScoreError> {
        let too_far = || ScoreError::TooFar(index);
        let vocab = self.model.vocab as usize;
        let served = self.given.completion[index];
        // Only a suppressed token has this logit. Its probability is 0, so it has no gap.
        if logits.get(served as usize) == Some(&ABSENT) {
            return Err(too_far());
        }
        let mask = self.given.masks.get(index);
        let truncation = self.given.truncation();
        // A list of differences must rank all that top-k keeps. A bounded row has them already.
        let ranked = (truncation.filter(|_| !self.is_bounded))
            .map_or(1, |truncation| truncation.candidates(self.model.vocab));
        let mut row = RowLists::default();
        if let Some((table, top)) = self.table.as_ref().zip(self.given.top_logprobs()) {
            let list = TokenList::from_logits(&logits, ranked.max(top as usize), Some(served));
            let list = list.ok_or_else(too_far)?;
            logits.resize(self.model.head_outputs(), ABSENT);
            let mass = table.sums(list.gaps(&logits).ok_or_else(too_far)?);
            logits.truncate(vocab);
            row.score = Some(ScoredRow::new(list, mass));
        }
        if self.is_bounded || mask.is_some() {
            // No gap can be stated here, so the token must be the model's own.
            let candidates = self.chooser.candidates(index, &logits, mask);
            if self.chooser.draw(index, &candidates, mask) != Some(served) {
                return Err(ListsError::NotSampled { sequence: 0, index }.into());
            }
            row.candidates = candidates;
            return Ok(row);
        }
        match self.chooser.noise(index).filter(|_| truncation.is_none()) {
            Some(noise) => noise.add_to(0, &mut logits),
            None if row.score.is_some() => return Ok(row),
            None => {}
        }
        let list = TokenList::from_logits(&logits, ranked, Some(served)).ok_or_else(too_far)?;
        row.choice = Some(list).filter(|list| !list.others.is_empty());
        Ok(row)
    }
}
