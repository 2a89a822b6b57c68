//! Defines token lists, with which a statement says more about a row's logits than that the served
//! token has the largest (`docs/specification/circuits.md`, "Token lists").
//!
//! A list names an *anchor* token, and other tokens with the exact differences of their logits from
//! the anchor's. The head proves these differences, and that no unlisted token outranks the anchor.
//! Tokens are ranked by logit, and equal logits by the smaller id. A row without a list has the
//! served token as its anchor, so the served token is the model's own choice.
//!
//! A row may have a [`TokenMask`] instead. Only the tokens in it are then ranked. Everything else that
//! a [`Decoding`] can ask for is stated in [bounded rows](BoundedRows).
//!
//! The lists of a proof are stored in [`PublicInput::output`], which a decoder does not use
//! otherwise.

mod bounds;
mod check;
#[deny(clippy::arithmetic_side_effects)]
mod encoding;
mod mask;
mod mass;
mod nucleus;
mod truncation;

pub use bounds::{BoundedRows, BoundedToken, LogitBounds, max_candidates};
pub use check::{ListsError, check, check_choices, check_descriptor, check_model};
pub(crate) use check::{check_registration, check_text_choices};
pub use check::{check_text, supports_decoding};
pub(crate) use encoding::{DECODING_FORMAT, GROWING_FORMAT};
pub use encoding::{MAX_OUTPUT_VALUES, decode, encode, has_masks};
pub use encoding::{format, has_bounds};
pub(super) use encoding::{from_pair, to_pair};
pub(crate) use mask::MaskStorage;
pub use mask::{MAX_LONG_MASK_VALUES, MAX_LONG_MASKED_TOKENS};
pub use mask::{MAX_MASK_VALUES, MAX_MASKED_LOGITS, MAX_MASKED_TOKENS, MaskEncoder, TokenMask};
pub use mass::{MASS_GAP_LOGS, MASS_LIMB_LOG, MassTable, check_logprobs};
pub(crate) use nucleus::{Draw, Nucleus, Rank};
pub(crate) use truncation::DEFAULT_TOP_K;
pub use truncation::{MAX_FULL_TOP_K, MAX_TOP_K, Truncation, TruncationError};

use super::Sampling;
use super::continued::Text;
use super::decoding::{Candidate, Decoding};
use super::input::{CheckedRow, PublicInput};
use super::padded::Padded;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::ops::Range;

/// Maximum number of tokens in a list, with its anchor. The sum of one limb of their gaps then
/// stays far below p.
pub(crate) const MAX_LISTED: usize = 128;
/// Exclusive bound on the magnitude of a listed difference, which keeps its equation below p.
pub const DIFFERENCE_LIMIT: i64 = 1 << 29;

/// A token of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ListedToken {
    /// Token id.
    pub id: u32,
    /// The token's logit minus the anchor's, in the logits' fixed-point format.
    pub difference: i32,
}

impl ListedToken {
    /// Creates a listed token.
    #[must_use]
    pub const fn new(id: u32, difference: i32) -> Self {
        Self { id, difference }
    }

    /// Returns a key that sorts the likeliest token first.
    const fn rank(&self) -> (Reverse<i32>, u32) {
        (Reverse(self.difference), self.id)
    }

    /// Returns the amount that is added to this token's gap to make it 0.
    #[must_use]
    pub fn gap_offset(&self, anchor: u32) -> i32 {
        self.difference.saturating_add((self.id < anchor).into())
    }
}

/// The claim about one row of logits.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct TokenList {
    /// The token that no unlisted token outranks.
    pub anchor: u32,
    /// The other listed tokens, by ascending id.
    pub others: Vec<ListedToken>,
}

impl TokenList {
    /// Creates a list. It is validated when its statement is.
    #[must_use]
    pub const fn new(anchor: u32, others: Vec<ListedToken>) -> Self {
        Self { anchor, others }
    }

    /// Returns the list of the `top` likeliest tokens and of the token `also`, if there is one.
    /// Returns `None` if a token is missing from `logits` or a difference is too large.
    #[must_use]
    pub fn from_logits(logits: &[i32], top: usize, also: Option<u32>) -> Option<Self> {
        let logit = |id: u32| logits.get(id as usize).copied().map(i64::from);
        let mut ids: Vec<u32> = Vec::with_capacity(top + 1);
        for (&value, id) in logits.iter().zip(0..) {
            let stays_ahead = |&other: &u32| logits[other as usize] >= value;
            if ids.len() < top || !ids.last().is_none_or(stays_ahead) {
                ids.insert(ids.partition_point(stays_ahead), id);
                ids.truncate(top);
            }
        }
        let anchor = ids.pop()?;
        ids.extend(also.filter(|&id| id != anchor));
        ids.sort_unstable();
        ids.dedup();
        let listed = |id: u32| {
            let difference = logit(id)? - logit(anchor)?;
            (difference.abs() < DIFFERENCE_LIMIT).then(|| ListedToken::new(id, difference as i32))
        };
        let others = ids.into_iter().map(listed).collect::<Option<_>>()?;
        Some(Self { anchor, others })
    }

    /// Returns the list of a bounded row, whose anchor is the served token and outranks nothing.
    fn of_candidates(served: u32, candidates: &[Candidate]) -> Option<Self> {
        let anchor = candidates.iter().find(|it| it.id == served)?;
        let others = candidates.iter().filter(|it| it.id != served);
        let listed =
            |it: &Candidate| ListedToken::new(it.id, it.logit.saturating_sub(anchor.logit));
        Some(Self::new(served, others.map(listed).collect()))
    }

    /// Returns all listed tokens, the anchor first.
    pub fn tokens(&self) -> impl Iterator<Item = ListedToken> + '_ {
        std::iter::once(ListedToken::new(self.anchor, 0)).chain(self.others.iter().copied())
    }

    /// Returns the difference of a token, or `None` if it is not listed.
    #[must_use]
    pub fn difference(&self, id: u32) -> Option<i32> {
        self.tokens()
            .find(|token| token.id == id)
            .map(|token| token.difference)
    }

    /// Returns the tokens that the list proves to be the likeliest of the whole vocabulary, in
    /// order. The last is the anchor.
    #[must_use]
    pub fn ranking(&self) -> Vec<ListedToken> {
        let anchor = ListedToken::new(self.anchor, 0).rank();
        let mut ranking: Vec<_> = self
            .tokens()
            .filter(|token| token.rank() <= anchor)
            .collect();
        ranking.sort_unstable_by_key(ListedToken::rank);
        ranking
    }

    /// Returns the gap that the head commits for each of `logits`. If the list is true, it is 0 for
    /// listed tokens and not negative for the others. Returns `None` if the list is false.
    #[must_use]
    pub fn gaps(&self, logits: &[i32]) -> Option<Vec<i64>> {
        let best = i64::from(*logits.get(self.anchor as usize)?);
        let gap = |(&logit, id): (&i32, u32)| best - i64::from(logit) - i64::from(id < self.anchor);
        let mut gaps: Vec<i64> = logits.iter().zip(0..).map(gap).collect();
        for token in &self.others {
            let gap = gaps.get_mut(token.id as usize)?;
            *gap += i64::from(token.gap_offset(self.anchor));
            if *gap != 0 {
                return None;
            }
        }
        gaps.iter().all(|&gap| gap >= 0).then_some(gaps)
    }
}

/// The claim about one row of logits without noise, from which log-probabilities follow.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct ScoredRow {
    /// The listed tokens.
    pub list: TokenList,
    /// The sums of the low and of the high limbs of all tokens' entries in the [`MassTable`].
    pub mass: [u32; 2],
}

impl ScoredRow {
    /// Creates a row. It is validated when its statement is.
    #[must_use]
    pub const fn new(list: TokenList, mass: [u32; 2]) -> Self {
        Self { list, mass }
    }
}

/// The lists of one sequence. The default has none, and states an exact answer.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct SequenceLists {
    /// The limits on the tokens from which a sampled answer was drawn, unless its rows are bounded.
    pub truncation: Option<Truncation>,
    /// Lists of the logits that decided a token, by the token's index in the completion. These
    /// logits include the noise of a sampled answer, unless it is truncated.
    pub choices: BTreeMap<u32, TokenList>,
    /// One row for each token of the completion, or none. If the deciding logits have no noise, mask
    /// or bound, these rows replace `choices`.
    pub scores: Vec<ScoredRow>,
    /// The allowed tokens at each position of a constrained answer, which has no `truncation` or
    /// `choices`. Some positions may be [free](TokenMask::free), but not all.
    pub masks: Vec<TokenMask>,
    /// The decoding and the candidates of an answer in bounded rows, which has no `truncation` or
    /// `choices` either.
    pub bounded: Option<BoundedRows>,
}

impl SequenceLists {
    /// Returns the lists of an answer whose tokens were chosen from these masks. If all of them are
    /// free, it is a plain answer.
    #[must_use]
    pub fn masked(mut masks: Vec<TokenMask>) -> Self {
        if masks.iter().all(TokenMask::is_free) {
            masks.clear();
        }
        Self {
            masks,
            ..Self::default()
        }
    }

    /// Returns whether the logits that decide the tokens include noise. A truncated answer's noise
    /// is added by the verifier, outside the circuit.
    #[must_use]
    pub(crate) const fn has_noise(&self, is_sampled: bool) -> bool {
        is_sampled && self.truncation.is_none() && self.bounded.is_none()
    }

    /// Returns the number of candidates in all bounded rows.
    #[must_use]
    pub fn candidate_count(&self) -> usize {
        let rows = self.bounded.iter().flat_map(|rows| &rows.candidates);
        rows.map(Vec::len).sum()
    }

    /// Returns whether the scored rows also decide the tokens, which then need no other rows.
    const fn scores_decide(&self, is_sampled: bool) -> bool {
        let is_raw = !self.has_noise(is_sampled) && self.masks.is_empty() && self.bounded.is_none();
        is_raw && !self.scores.is_empty()
    }

    /// Returns the decoding that these lists state for a sequence with this sampling.
    #[must_use]
    pub fn decoding(&self, sampling: Option<Sampling>) -> Decoding {
        match &self.bounded {
            Some(bounded) => bounded.rules.clone().with_sampling(sampling),
            None => Decoding::new(sampling).with_truncation(self.truncation),
        }
    }

    /// Returns whether these lists, without masks, are of the kind that measuring a part of an answer
    /// with this decoding gives.
    #[must_use]
    pub fn has_form_of(&self, decoding: &Decoding, is_masked: bool) -> bool {
        let stated = self.decoding(decoding.sampling());
        stated.first_difference(decoding).is_none()
            && self.bounded.is_some() == decoding.needs_bounds(is_masked)
            && self.scores.is_empty() == decoding.top_logprobs().is_none()
            && self.masks.is_empty()
            && (self.choices.is_empty() || !is_masked)
    }

    /// Appends the lists of the tokens from index `first` on, which `part` counts from 0.
    pub fn append(&mut self, part: Self, first: usize) {
        let choices = part.choices.into_iter();
        let renumbered = choices.map(|(index, list)| (first as u32 + index, list));
        self.choices.extend(renumbered);
        self.scores.extend(part.scores);
        self.truncation = part.truncation;
        match (&mut self.bounded, part.bounded) {
            (Some(own), Some(part)) => own.candidates.extend(part.candidates),
            (own @ None, part) => *own = part,
            (Some(_), None) => {}
        }
    }

    /// Returns the lists of some tokens, which it counts from 0.
    pub(super) fn part(&self, tokens: Range<usize>) -> Self {
        fn entries<T: Clone>(all: &[T], tokens: &Range<usize>) -> Vec<T> {
            all.get(tokens.clone()).unwrap_or_default().to_vec()
        }
        let first = tokens.start as u32;
        let choices = self.choices.range(first..tokens.end as u32);
        Self {
            truncation: self.truncation,
            choices: choices.map(|(i, list)| (i - first, list.clone())).collect(),
            scores: entries(&self.scores, &tokens),
            bounded: self.bounded.as_ref().map(|rows| BoundedRows {
                rules: rows.rules.clone(),
                candidates: entries(&rows.candidates, &tokens),
            }),
            ..Self::masked(entries(&self.masks, &tokens))
        }
    }

    /// Returns the list of the logits that decided token `index` of the completion, which is
    /// `served`.
    ///
    /// # Soundness
    /// With masks or bounded rows, it says nothing about the raw logits.
    #[must_use]
    pub fn choice(&self, is_sampled: bool, index: usize, served: u32) -> TokenList {
        let scored = self
            .scores
            .get(index)
            .filter(|_| self.scores_decide(is_sampled));
        scored
            .map(|row| &row.list)
            .or_else(|| self.choices.get(&(index as u32)))
            .cloned()
            .unwrap_or(TokenList::new(served, Vec::new()))
    }
}

/// One row of the head, with everything that the statement claims about it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeadRow {
    /// The row, whose target is the list's anchor.
    pub checked: CheckedRow,
    /// The listed tokens.
    pub list: TokenList,
    /// The claimed sums of a [`ScoredRow`].
    pub mass: Option<[u32; 2]>,
    /// The tokens that are compared with the anchor, unless all are.
    pub mask: Option<TokenMask>,
    /// The key to the row's [bounds](LogitBounds), if it has any. Its list then has the candidates,
    /// and its mask and noise are part of the bounds.
    pub bounded: Option<BoundedToken>,
}

/// Returns the rows of the head. Every token of a completion has one row. If those rows have
/// noise, masks or bounds, log-probabilities need a second row for each token, after the first rows.
///
/// # Errors
/// [`ListsError`] if the lists are malformed.
pub fn head_rows(input: &PublicInput) -> Result<Vec<HeadRow>, ListsError> {
    head_rows_of(input.into())
}

/// Like [`head_rows`], also for a link of a continued proof.
pub(super) fn head_rows_of(text: Text<'_>) -> Result<Vec<HeadRow>, ListsError> {
    let input = text.input;
    if let Some(padded) = Padded::read(input)? {
        return padded.head_rows();
    }
    let all_lists = decode(input)?;
    let mut served_rows = text.served_rows().into_iter();
    let mut rows = Vec::new();
    for (number, (sequence, lists)) in input.sequences.iter().zip(all_lists).enumerate() {
        let served: Vec<_> = served_rows
            .by_ref()
            .take(sequence.completion as usize)
            .collect();
        let is_sampled = sequence.sampling.is_some();
        let has_noise = lists.has_noise(is_sampled);
        let head_row = |row: &CheckedRow, list: TokenList, mass: Option<[u32; 2]>| HeadRow {
            checked: CheckedRow {
                target: list.anchor,
                draws: row.draws.filter(|_| has_noise && mass.is_none()),
                ..*row
            },
            list,
            mass,
            mask: None,
            bounded: None,
        };
        if let Some(bounded) = &lists.bounded {
            for (index, (row, candidates)) in served.iter().zip(&bounded.candidates).enumerate() {
                let list = TokenList::of_candidates(row.target, candidates);
                let list = list.ok_or(ListsError::Malformed("a list omits its served token"))?;
                rows.push(HeadRow {
                    bounded: Some(BoundedToken {
                        sequence: number,
                        index,
                    }),
                    ..head_row(row, list, None)
                });
            }
        } else if !lists.scores_decide(is_sampled) {
            let choice = |(index, row): (usize, &CheckedRow)| HeadRow {
                mask: (lists.masks.get(index).cloned()).filter(|mask| !mask.is_free()),
                ..head_row(row, lists.choice(is_sampled, index, row.target), None)
            };
            rows.extend(served.iter().enumerate().map(choice));
        }
        let scores = served.iter().zip(lists.scores);
        rows.extend(scores.map(|(row, score)| head_row(row, score.list, Some(score.mass))));
    }
    Ok(rows)
}

/// Returns the completion of each sequence. A malformed statement gives short or empty ones.
pub(crate) fn completions(input: &PublicInput) -> impl Iterator<Item = &[u32]> {
    input
        .sequences
        .iter()
        .scan(input.ids.as_slice(), |ids, sequence| {
            let after_prompt = ids.get(sequence.prompt as usize..).unwrap_or_default();
            let length = after_prompt.len().min(sequence.completion as usize);
            let (completion, rest) = after_prompt.split_at(length);
            *ids = rest;
            Some(completion)
        })
}
