//! Measures a completion that is given instead of generated: the gap of each token, and optionally
//! log-probabilities. One prefill yields the token lists that a proof of the completion states.

use super::super::InferError;
use super::super::batching::MAX_ROWS_PER_STEP;
use super::super::sequences::InputToken;
use super::super::source::Source;
use super::accelerator::{Accelerator, GenerationError, Pass, PassOutput, TokenRequest};
use super::decode::{Session, head_products, normalise_rows};
use super::shape;
use crate::packed::PackedWeights;
use obelysk_parallel::prelude::*;
use obelysk_protocol::circuit::descriptor::{Bias, Descriptor, Int16Model};
use obelysk_protocol::circuit::int16::ABSENT;
use obelysk_protocol::circuit::lists::{
    self, ListsError, MassTable, ScoredRow, SequenceLists, TokenList, TokenMask, Truncation,
};
use obelysk_protocol::circuit::sampling::Noise;
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::verifier::CompletionScore;
use std::sync::Arc;

/// The largest number of likeliest tokens that can be requested, as in OpenAI's API.
pub const MAX_TOP_LOGPROBS: u32 = 20;
/// Number of rows whose logits are in memory at once.
const ROWS_PER_HEAD_PASS: usize = 64;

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
    /// The logits of this token, counted from 0, differ by more than a proof can state.
    #[error(
        "token {0} of the completion is so unlikely that a proof cannot state its gap: check that \
         the ids come from this model's tokenizer"
    )]
    TooFar(usize),
}

/// A prompt with a completion from any source, and what to measure about it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GivenCompletion {
    prompt: Vec<u32>,
    completion: Vec<u32>,
    sampling: Option<Sampling>,
    truncation: Option<Truncation>,
    top_logprobs: Option<u32>,
}

impl GivenCompletion {
    /// Creates a completion that is compared with the model's greedy choices.
    #[must_use]
    pub const fn new(prompt: Vec<u32>, completion: Vec<u32>) -> Self {
        Self {
            prompt,
            completion,
            sampling: None,
            truncation: None,
            top_logprobs: None,
        }
    }

    /// Compares the completion with the model's choices under this sampling noise. The engine must
    /// have added the same noise.
    #[must_use]
    pub fn sampled(self, sampling: Option<Sampling>) -> Self {
        Self { sampling, ..self }
    }

    /// States that the integer model sampled the completion with this top-k and top-p. Such a
    /// completion must be exact.
    #[must_use]
    pub fn truncated(self, truncation: Option<Truncation>) -> Self {
        Self { truncation, ..self }
    }

    /// Also measures log-probabilities at temperature 1: those of the completion's tokens, and of
    /// at least this many likeliest tokens at each position.
    #[must_use]
    pub fn logprobs(self, top_logprobs: Option<u32>) -> Self {
        Self {
            top_logprobs,
            ..self
        }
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
            sampling: self.sampling,
        }
    }

    /// Returns the top-k and top-p with which the completion was sampled.
    #[must_use]
    pub const fn truncation(&self) -> Option<Truncation> {
        self.truncation
    }

    /// Returns the number of likeliest tokens to list, if log-probabilities are measured.
    #[must_use]
    pub const fn top_logprobs(&self) -> Option<u32> {
        self.top_logprobs
    }

    /// Checks everything that does not need the weights.
    ///
    /// # Errors
    /// [`ScoreError`] if the completion or its options do not suit the model.
    pub fn check(&self, descriptor: &Descriptor) -> Result<(), ScoreError> {
        let (model, fraction) = lists::check_descriptor(descriptor)?;
        if self.completion.is_empty() {
            return Err(ScoreError::EmptyCompletion);
        }
        if let Some(top) = self.top_logprobs {
            lists::check_logprobs(model)?;
            if top > MAX_TOP_LOGPROBS {
                return Err(ScoreError::TopLogprobs(top));
            }
        }
        match self.sampling {
            Some(sampling) if !sampling.fits(fraction) => Err(InferError::Sampling.into()),
            None if self.truncation.is_some() => Err(ScoreError::GreedyTruncation),
            _ => Ok(shape::check_input(model, &self.input())?),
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
    /// shows that lists from another machine are true.
    ///
    /// # Errors
    /// [`ScoreError`] if the completion or the lists do not suit the model, or if a truncated
    /// answer is not the one that they draw.
    pub fn from_lists(
        descriptor: &Descriptor,
        given: &GivenCompletion,
        lists: SequenceLists,
    ) -> Result<Self, ScoreError> {
        given.check(descriptor)?;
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
    let lists = list_tokens(model, source, given, 0, &states, &|| ())?;
    Measured::from_lists(descriptor, given, lists)
}

/// Returns the lists of consecutive tokens of a completion, from token `first` on. `states` has the
/// head's input for each. The lists count tokens from `first`.
pub(super) fn list_tokens(
    model: &Int16Model,
    source: &dyn Source,
    given: &GivenCompletion,
    first: usize,
    states: &[i32],
    progress: &dyn Fn(),
) -> Result<SequenceLists, ScoreError> {
    let fraction = model.head.fraction.ok_or(ListsError::Model)?;
    let table = given
        .top_logprobs
        .map(|_| MassTable::new(model))
        .transpose()?;
    let noise_source = given
        .sampling
        .filter(|_| given.truncation.is_none())
        .map(|sampling| sampling.for_prompt(&given.prompt));
    let first_checked = given.prompt.len() - 1;
    let width = model.width as usize;
    let weights = head_weights(model, source)?;
    let mut lists = SequenceLists::default();
    lists.truncation = given.truncation;
    for (pass, states) in states.chunks(ROWS_PER_HEAD_PASS * width).enumerate() {
        let measure_row = |(row, logits): (usize, Vec<i32>)| {
            let index = first + pass * ROWS_PER_HEAD_PASS + row;
            let position = (first_checked + index) as u32;
            let noise = noise_source.and_then(|source| source.noise(fraction, position));
            RowLists::new(model, given, index, logits, noise, table.as_ref())
                .ok_or(ScoreError::TooFar(index))
        };
        let logits = head_logits(model, &weights, source, states);
        let rows: Vec<_> = logits
            .into_par_iter()
            .enumerate()
            .map(measure_row)
            .collect();
        for (row, index) in rows.into_iter().zip((pass * ROWS_PER_HEAD_PASS) as u32..) {
            let RowLists { choice, score } = row?;
            lists.choices.extend(choice.map(|list| (index, list)));
            lists.scores.extend(score);
        }
        progress();
    }
    Ok(lists)
}

/// The lists of one token of a completion.
struct RowLists {
    choice: Option<TokenList>,
    score: Option<ScoredRow>,
}

impl RowLists {
    /// Returns `None` if a difference of logits is too large.
    fn new(
        model: &Int16Model,
        given: &GivenCompletion,
        index: usize,
        mut logits: Vec<i32>,
        noise: Option<Noise>,
        table: Option<&MassTable>,
    ) -> Option<Self> {
        let vocab = model.vocab as usize;
        let served = Some(given.completion[index]);
        let candidates = given
            .truncation
            .map_or(1, |truncation| truncation.candidates(model.vocab));
        let mut score = None;
        if let Some(table) = table {
            let top = (given.top_logprobs? as usize).max(candidates);
            let list = TokenList::from_logits(&logits[..vocab], top, served)?;
            let mass = table.sums(list.gaps(&logits)?);
            score = Some(ScoredRow::new(list, mass));
        }
        match noise {
            Some(noise) => noise.add_to(0, &mut logits[..vocab]),
            None if score.is_some() => {
                return Some(Self {
                    choice: None,
                    score,
                });
            }
            None => {}
        }
        let list = TokenList::from_logits(&logits[..vocab], candidates, served)?;
        Some(Self {
            choice: Some(list).filter(|list| !list.others.is_empty()),
            score,
        })
    }
}

fn head_weights(model: &Int16Model, source: &dyn Source) -> Result<Arc<PackedWeights>, InferError> {
    let segment = model.layers.len() + 1;
    let weights = source.packed(segment)?;
    shape::check_packed(model, &weights, segment)?;
    Ok(weights)
}

/// Returns the logits of each row of the residual stream `x`, which is indexed by `row * width +
/// c`. They include those of the padding tokens.
fn head_logits(
    model: &Int16Model,
    weights: &PackedWeights,
    source: &dyn Source,
    x: &[i32],
) -> Vec<Vec<i32>> {
    let rows = x.len() / model.width as usize;
    let u = normalise_rows(&model.head.norm, x, model.width as usize);
    let biases = weights.biases.hidden_or(Bias::Head, &model.head.bias);
    let chunks = head_products(model, weights, source).map_products(
        &weights.matrices[0],
        model.vocab as usize,
        &u,
        |_, sums| sums.to_vec(),
    );
    let cap = super::LogitCap::new(model);
    let row_logits = |row: usize| {
        let mut logits = Vec::with_capacity(model.head_outputs());
        for chunk in &chunks {
            logits.extend(
                chunk
                    .iter()
                    .skip(row)
                    .step_by(rows)
                    .map(|&sum| cap.apply(sum)),
            );
        }
        for (logit, &bias) in logits.iter_mut().zip(biases) {
            *logit = i32::wrapping_add(*logit, bias);
        }
        logits.resize(model.head_outputs(), ABSENT);
        logits
    };
    (0..rows).into_par_iter().map(row_logits).collect()
}

/// A limit on the tokens from which the next one is chosen.
pub(in crate::infer) enum Restriction {
    Truncated(Truncation),
    Masked(TokenMask),
}

/// Returns the token that follows each requested row of the residual stream `x`, when some rows
/// have a restriction and so need whole rows of logits.
pub(in crate::infer) fn next_tokens<'r>(
    model: &Int16Model,
    source: &dyn Source,
    x: &[i32],
    requests: &[TokenRequest],
    restriction: &(dyn Fn(u32) -> Option<&'r Restriction> + Sync),
) -> Result<Vec<u32>, InferError> {
    let width = model.width as usize;
    let choose = |(mut logits, request): (Vec<i32>, &TokenRequest)| {
        let logits = &mut logits[..model.vocab as usize];
        let restriction = restriction(request.row);
        if let Some((Restriction::Truncated(truncation), noise)) = restriction.zip(request.noise) {
            let list = TokenList::from_logits(logits, truncation.candidates(model.vocab), None)?;
            return truncation.choose(&list, &noise, model.vocab);
        }
        request
            .noise
            .iter()
            .for_each(|noise| noise.add_to(0, logits));
        match restriction {
            Some(Restriction::Masked(mask)) => mask.choose(logits),
            _ => Some(TokenList::from_logits(logits, 1, None)?.anchor),
        }
    };
    let mut ids = Vec::new();
    for requests in requests.chunks(ROWS_PER_HEAD_PASS) {
        let row = |request: &TokenRequest| &x[request.row as usize * width..][..width];
        let states: Vec<i32> = requests.iter().flat_map(row).copied().collect();
        let weights = head_weights(model, source)?;
        let logits = head_logits(model, &weights, source, &states);
        let chosen: Option<Vec<u32>> = logits.into_par_iter().zip(requests).map(choose).collect();
        ids.extend(chosen.ok_or(InferError::Drawn)?);
    }
    Ok(ids)
}

/// Like [`next_tokens`], but runs the head on an accelerator first. That returns no logits, so the
/// CPU repeats the head for the rows whose restriction may change the token.
pub(in crate::infer) fn next_tokens_on<'r>(
    accelerator: &dyn Accelerator,
    model: &Int16Model,
    source: &dyn Source,
    x: &[i32],
    requests: &[TokenRequest],
    restriction: &(dyn Fn(u32) -> Option<&'r Restriction> + Sync),
) -> Result<Vec<u32>, GenerationError> {
    let width = model.width as usize;
    let head = model.layers.len() + 1;
    let row = |request: &TokenRequest| &x[request.row as usize * width..][..width];
    let input: Vec<i32> = requests.iter().flat_map(row).copied().collect();
    let renumbered: Vec<TokenRequest> = (0..)
        .zip(requests)
        .map(|(row, request)| TokenRequest { row, ..*request })
        .collect();
    let unrestricted = accelerator.run(&Pass {
        segments: head..head + 1,
        rows: &[],
        input: &input,
        output: PassOutput::Tokens(&renumbered),
        source,
        progress: &|| (),
    })?;
    let mut ids: Vec<u32> = unrestricted.into_iter().map(i32::cast_unsigned).collect();
    // If a mask allows the best of all tokens, that is also the best of the mask's.
    let (open_ids, open_requests): (Vec<&mut u32>, Vec<TokenRequest>) = ids
        .iter_mut()
        .zip(requests.iter().copied())
        .filter(|(id, request)| match restriction(request.row) {
            Some(Restriction::Masked(mask)) => !mask.allows(**id),
            other => other.is_some(),
        })
        .unzip();
    let chosen = next_tokens(model, source, x, &open_requests, restriction)?;
    open_ids
        .into_iter()
        .zip(chosen)
        .for_each(|(id, chosen)| *id = chosen);
    Ok(ids)
}
