//! Converts the token lists of a statement into gaps and log-probabilities, in nats.

use super::tolerance::Tolerance;
use crate::circuit::continued::Answer;
use crate::circuit::decoding::Decoding;
use crate::circuit::descriptor::Descriptor;
use crate::circuit::lists::{
    self, ListsError, MassTable, ScoredRow, SequenceLists, TokenMask, Truncation,
};
use crate::circuit::{PublicInput, Sequence};

/// A token with its log-probability.
#[derive(Clone, Copy, Debug, PartialEq)]
#[non_exhaustive]
pub struct TokenLogprob {
    /// Token id.
    pub id: u32,
    /// The natural logarithm of its probability at temperature 1.
    pub logprob: f64,
}

/// What a statement says about one token of a completion.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct TokenScore {
    /// The served token.
    pub id: u32,
    /// The token that the model chooses after the served tokens before it.
    pub choice: u32,
    /// The logit of `choice` minus that of `id`, with the noise of a sampled answer.
    pub gap: f64,
    /// The served token's log-probability at temperature 1, if the statement has it.
    pub logprob: Option<f64>,
    /// The likeliest tokens in order, if the statement has log-probabilities.
    pub top: Vec<TokenLogprob>,
}

/// What a statement says about one completion.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct CompletionScore {
    tokens: Vec<TokenScore>,
    decoding: Decoding,
    logprob_error: Option<f64>,
    masks: Vec<TokenMask>,
}

impl CompletionScore {
    /// Returns what a statement claims about each completion, without verifying anything. Take
    /// proved scores from [`Verdict::scores`](super::Verdict::scores).
    ///
    /// # Errors
    /// [`ListsError`] if the lists are malformed or do not fit the model.
    pub fn claimed(descriptor: &Descriptor, input: &PublicInput) -> Result<Vec<Self>, ListsError> {
        if input.sequences.is_empty() {
            return Ok(Vec::new());
        }
        let completions = input.sequences.iter().zip(lists::completions(input));
        Self::from_lists(descriptor, completions, &lists::decode(input)?)
    }

    /// Like [`Self::claimed`], for an answer that a continued proof is to state.
    ///
    /// # Errors
    /// [`ListsError`] if the lists do not fit the model.
    pub fn of_answer(descriptor: &Descriptor, answer: &Answer) -> Result<Vec<Self>, ListsError> {
        let sequence = answer.sequence();
        let completion = (&sequence, &answer.ids()[sequence.prompt as usize..]);
        let lists = std::slice::from_ref(answer.lists());
        Self::from_lists(descriptor, std::iter::once(completion), lists)
    }

    fn from_lists<'a>(
        descriptor: &Descriptor,
        completions: impl Iterator<Item = (&'a Sequence, &'a [u32])>,
        all_lists: &[SequenceLists],
    ) -> Result<Vec<Self>, ListsError> {
        let has_lists = all_lists.iter().any(|it| *it != SequenceLists::default());
        let model = has_lists.then(|| lists::check_descriptor(descriptor));
        let model = model.transpose()?;
        let unit = model.map_or(1.0, |(_, fraction)| 2f64.powi(fraction.into()));
        let scored_model = model.filter(|_| all_lists.iter().any(|lists| !lists.scores.is_empty()));
        let table = scored_model
            .map(|(model, _)| MassTable::new(model))
            .transpose()?;
        let logprob_error = scored_model
            .zip(table.as_ref())
            .map(|((model, _), table)| table.error_bound(model.head_outputs()));
        let mut scores = Vec::new();
        for ((sequence, completion), lists) in completions.zip(all_lists) {
            let token = |(index, &id): (usize, &u32)| {
                let mut token = TokenScore {
                    id,
                    choice: id,
                    gap: 0.0,
                    logprob: None,
                    top: Vec::new(),
                };
                // The statement's own check has shown that these answers are the drawn ones.
                if lists.truncation.is_none() && lists.bounded.is_none() {
                    let list = lists.choice(sequence.sampling.is_some(), index, id);
                    let best = list.ranking()[0];
                    token.choice = best.id;
                    token.gap =
                        f64::from(best.difference - list.difference(id).unwrap_or(0)) / unit;
                }
                if let (Some(row), Some(table)) = (lists.scores.get(index), &table) {
                    token.set_logprobs(row, table.anchor_logprob(row), unit);
                }
                token
            };
            scores.push(Self {
                tokens: completion.iter().enumerate().map(token).collect(),
                decoding: lists.decoding(sequence.sampling),
                masks: lists.masks.clone(),
                logprob_error: logprob_error.filter(|_| !lists.scores.is_empty()),
            });
        }
        Ok(scores)
    }

    /// Appends the tokens of an answer's next link. Returns `None` if they were chosen with another
    /// decoding, or if only one of the two has log-probabilities.
    pub(super) fn followed_by(mut self, next: Self) -> Option<Self> {
        if self.decoding.first_difference(&next.decoding).is_some()
            || self.logprob_error.is_some() != next.logprob_error.is_some()
        {
            return None;
        }
        // A link in which every token was allowed has no masks.
        if !self.masks.is_empty() || !next.masks.is_empty() {
            let length = self.tokens.len() + next.tokens.len();
            self.masks.resize(self.tokens.len(), TokenMask::free());
            self.masks.extend(next.masks);
            self.masks.resize(length, TokenMask::free());
        }
        self.tokens.extend(next.tokens);
        Some(self)
    }

    /// Returns one entry for each token of the completion.
    #[must_use]
    pub fn tokens(&self) -> &[TokenScore] {
        &self.tokens
    }

    /// Returns the top-k and top-p with which the completion was sampled.
    #[must_use]
    pub const fn truncation(&self) -> Option<Truncation> {
        self.decoding.truncation()
    }

    /// Returns how the completion's tokens were chosen, apart from [`Self::masks`].
    #[must_use]
    pub const fn decoding(&self) -> &Decoding {
        &self.decoding
    }

    /// Returns the sets from which the tokens of a constrained answer were chosen. Its choices and
    /// gaps consider only those. Any other answer has none.
    #[must_use]
    pub fn masks(&self) -> &[TokenMask] {
        &self.masks
    }

    /// Returns the number of tokens that are the model's own choice.
    #[must_use]
    pub fn exact_tokens(&self) -> usize {
        self.tokens
            .iter()
            .filter(|token| token.id == token.choice)
            .count()
    }

    /// Returns whether every token is the model's own choice, under [`Self::decoding`] and
    /// [`Self::masks`].
    #[must_use]
    pub fn is_exact(&self) -> bool {
        self.exact_tokens() == self.tokens.len()
    }

    /// Returns the largest gap.
    #[must_use]
    pub fn largest_gap(&self) -> f64 {
        self.tokens
            .iter()
            .map(|token| token.gap)
            .fold(0.0, f64::max)
    }

    /// Returns the sum of the gaps.
    #[must_use]
    pub fn gap_sum(&self) -> f64 {
        self.tokens.iter().fold(0.0, |sum, token| sum + token.gap)
    }

    /// Returns the least tolerance that admits the completion, or `None` if none does.
    #[must_use]
    pub fn least_tolerance(&self) -> Option<Tolerance> {
        Tolerance::least_for(self)
    }

    /// Returns the log-probability of the whole completion, if the statement has it.
    #[must_use]
    pub fn logprob(&self) -> Option<f64> {
        self.tokens.iter().map(|token| token.logprob).sum()
    }

    /// Returns the completion's perplexity, if the statement has log-probabilities.
    #[must_use]
    pub fn perplexity(&self) -> Option<f64> {
        Some((-self.logprob()? / self.tokens.len() as f64).exp())
    }

    /// Returns a bound on the distance of each token's log-probability from the one that the
    /// integer logits give exactly. Typical errors are far smaller.
    #[must_use]
    pub const fn logprob_error(&self) -> Option<f64> {
        self.logprob_error
    }
}

impl TokenScore {
    /// Sets the log-probabilities. `unit` is one nat in the logits' fixed-point format.
    fn set_logprobs(&mut self, row: &ScoredRow, anchor_logprob: f64, unit: f64) {
        let logprob = |difference: i32| (anchor_logprob + f64::from(difference) / unit).min(0.0);
        self.logprob = row.list.difference(self.id).map(logprob);
        let ranking = row.list.ranking().into_iter();
        self.top = ranking
            .map(|token| TokenLogprob {
                id: token.id,
                logprob: logprob(token.difference),
            })
            .collect();
    }
}

#[cfg(test)]
impl CompletionScore {
    /// Returns a completion of `length` tokens, of which the first have these gaps.
    pub(super) fn with_gaps(gaps: &[f64], length: usize) -> Self {
        let token = |index: usize| TokenScore {
            id: 0,
            choice: (index < gaps.len()).into(),
            gap: gaps.get(index).copied().unwrap_or(0.0),
            logprob: None,
            top: Vec::new(),
        };
        Self {
            tokens: (0..length).map(token).collect(),
            ..Self::default()
        }
    }
}
