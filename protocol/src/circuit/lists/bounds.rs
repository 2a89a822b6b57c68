//! Defines bounded rows, with which a statement describes any decoding
//! (`docs/specification/decoding.md`).
//!
//! The statement gives the logits of each position's candidates. From those, the verifier computes a
//! bound for every other token. The head proves the logits and the bounds, and knows no penalty,
//! mask or noise in such a row.

use super::{DIFFERENCE_LIMIT, Draw, ListsError, Rank, SequenceLists, TokenMask, decode};
use crate::circuit::continued::Text;
use crate::circuit::decoding::{Candidate, Chooser, Decoding};
use crate::circuit::descriptor::Int16Model;
use crate::circuit::int16::LOGIT_TOP;

/// Returns the maximum number of candidates in all rows of one answer. That leaves room among a
/// statement's [values](super::MAX_OUTPUT_VALUES) for its log-probabilities, and for any masks.
#[must_use]
pub const fn max_candidates(is_masked: bool) -> usize {
    if is_masked { 3 << 18 } else { 7 << 18 }
}

/// The claims about one answer whose rows are bounded.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct BoundedRows {
    /// The options and the bias. The temperature and the seed are the sequence's.
    pub rules: Decoding,
    /// The candidates for each token of the completion, by ascending id.
    pub candidates: Vec<Vec<Candidate>>,
}

impl BoundedRows {
    /// Creates the claims about no tokens yet.
    #[must_use]
    pub fn new(decoding: &Decoding) -> Self {
        Self {
            rules: decoding.rules(),
            candidates: Vec::new(),
        }
    }
}

/// The token that a bounded row of the head decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BoundedToken {
    pub(super) sequence: usize,
    /// The index in the proof's own part of the completion.
    pub(super) index: usize,
}

/// The claims about one bounded row.
struct Row {
    candidates: Vec<Candidate>,
    mask: Option<TokenMask>,
    last_rank: Rank,
    draw: Draw,
}

/// The bounded rows of one answer.
struct Answer {
    chooser: Chooser,
    /// The index in the answer of the first row's token. It is 0 unless an earlier link has some.
    first: usize,
    rows: Vec<Row>,
}

/// The bounds on the logits in all bounded rows of a statement.
#[derive(Default)]
pub struct LogitBounds {
    vocab: u32,
    /// One entry for each sequence.
    answers: Vec<Option<Answer>>,
}

impl LogitBounds {
    /// Reads the bounded rows of a statement, and checks that they fit the model.
    ///
    /// # Errors
    /// [`ListsError`].
    ///
    /// # Soundness
    /// The caller must still check that each served token is the drawn one.
    pub fn new<'a>(model: &Int16Model, text: impl Into<Text<'a>>) -> Result<Self, ListsError> {
        let text = text.into();
        let input = text.input;
        if !super::has_bounds(input) {
            return Ok(Self::default());
        }
        let all_ids = text.ids();
        let mut ids = all_ids.as_slice();
        let mut answers = Vec::new();
        for (sequence, lists) in input.sequences.iter().zip(decode(input)?) {
            let mut take = |tokens: usize| {
                let taken = ids.split_off(..tokens);
                taken.ok_or(ListsError::Malformed("a sequence lacks tokens"))
            };
            // Penalties count the answer's tokens in earlier links too.
            let (start, first) = match text.prefix.map(|prefix| prefix.answer_start()) {
                Some(start) => (start, text.first_checked().saturating_sub(start)),
                None => (sequence.prompt as usize, 0),
            };
            let prompt = take(start)?;
            let completion = take(first.saturating_add(sequence.completion as usize))?;
            if lists.bounded.is_none() {
                answers.push(None);
                continue;
            }
            let decoding = lists.decoding(sequence.sampling);
            // Otherwise one answer would have two forms, between which a prover could choose. The
            // masks of a link's answer may all lie in other links.
            if !decoding.needs_bounds(!lists.masks.is_empty() || text.prefix.is_some()) {
                return Err(ListsError::Malformed(
                    "an answer has bounded rows without need",
                ));
            }
            let chooser = Chooser::new(&decoding, model, prompt, completion)
                .map_err(|_| ListsError::Malformed("a decoding does not suit the model"))?;
            let rows = checked_rows(&chooser, first, &decoding, lists)?;
            answers.push(Some(Answer {
                chooser,
                first,
                rows,
            }));
        }
        Ok(Self {
            vocab: model.vocab,
            answers,
        })
    }

    /// Returns a row, with its answer's chooser and its token's index in that answer.
    fn row(&self, token: BoundedToken) -> Option<(&Chooser, usize, &Row)> {
        let answer = self.answers.get(token.sequence)?.as_ref()?;
        let row = answer.rows.get(token.index)?;
        Some((&answer.chooser, answer.first + token.index, row))
    }

    /// Returns the token that a row's candidates draw.
    pub(super) fn drawn(&self, token: BoundedToken) -> Option<u32> {
        self.row(token).map(|(_, _, row)| row.draw.winner.1)
    }

    /// Returns the bounds of `count` tokens from `first` on, or `None` if the statement lacks the
    /// row. That of a candidate is its logit, and that of a padding or suppressed token is 0.
    #[must_use]
    pub fn of_tokens(&self, token: BoundedToken, first: u32, count: usize) -> Option<Vec<i32>> {
        let (chooser, index, row) = self.row(token)?;
        let mut bounds = vec![0; count];
        let real = &mut bounds[..count.min(self.vocab.saturating_sub(first) as usize)];
        let mask = row.mask.as_ref();
        chooser.fill_bounds(index, row.last_rank, row.draw, mask, first, real);
        for candidate in &row.candidates {
            let offset = candidate.id.checked_sub(first);
            if let Some(bound) = offset.and_then(|offset| real.get_mut(offset as usize)) {
                *bound = candidate.logit;
            }
        }
        Some(bounds)
    }

    /// Returns whether a row's claims are true of these raw logits.
    #[must_use]
    pub fn admits(&self, token: BoundedToken, logits: &[i32]) -> bool {
        self.row(token).is_some_and(|(chooser, _, row)| {
            let is_true = |it: &Candidate| logits.get(it.id as usize) == Some(&it.logit);
            let is_allowed = |id: u32| chooser.allows(id, row.mask.as_ref());
            let bounds = self.of_tokens(token, 0, logits.len()).unwrap_or_default();
            let mut cells = logits.iter().zip(bounds).zip(0..);
            row.candidates.iter().all(is_true)
                && cells.all(|((&logit, bound), id)| logit <= bound || !is_allowed(id))
        })
    }
}

/// Checks what the head takes for granted about the candidates of one answer.
fn checked_rows(
    chooser: &Chooser,
    first: usize,
    decoding: &Decoding,
    lists: SequenceLists,
) -> Result<Vec<Row>, ListsError> {
    let require = |condition: bool, reason| match condition {
        true => Ok(()),
        false => Err(ListsError::Malformed(reason)),
    };
    let mut masks = lists.masks.into_iter();
    let mut rows = Vec::new();
    for candidates in lists.bounded.unwrap_or_default().candidates {
        let mask = masks.next().filter(|mask| !mask.is_free());
        // The head compares nothing with the mask, so a forbidden candidate must be refused here.
        let is_allowed = |id: u32| chooser.allows(id, mask.as_ref());
        let are_allowed = candidates.iter().all(|candidate| is_allowed(candidate.id));
        require(are_allowed, "a candidate is not an allowed token")?;
        // A prover must not shrink top-k wherever it likes. So a row has all its candidates, or the draw
        // below allows for those that it lacks.
        let all = chooser.candidate_count(mask.as_ref());
        let fewest = if decoding.has_growing_lists() { 1 } else { all };
        let has_enough = (fewest..=all).contains(&candidates.len());
        require(has_enough, "a row has a wrong number of candidates")?;
        // A larger value could equal the true logit mod p.
        let logits = || candidates.iter().map(|it| i64::from(it.logit));
        let is_in_range = logits().all(|logit| logit.abs() <= LOGIT_TOP);
        require(is_in_range, "a logit is too large")?;
        // Where no position has a mask, the same request gives a list of format 1. With that list's
        // limit, the two forms agree even if the weights are out of bounds.
        let spread = logits().max().unwrap_or(0) - logits().min().unwrap_or(0);
        let is_close = decoding.needs_bounds(false) || spread < DIFFERENCE_LIMIT;
        require(is_close, "a difference is too large")?;
        let index = first + rows.len();
        let last_rank = chooser.last_rank(index, &candidates);
        let draw = chooser.decide(index, &candidates, mask.as_ref());
        rows.push(Row {
            last_rank: last_rank.ok_or(ListsError::Malformed("a row has no candidate"))?,
            draw: draw.ok_or(ListsError::Malformed(
                "a row's candidates do not decide its token",
            ))?,
            candidates,
            mask,
        });
    }
    Ok(rows)
}
