//! Applies the auditor's tolerance to the answers that an upstream engine served: to each answer,
//! and to all of them together. A cheaper model can stay within the tolerance on short answers,
//! but not on thousands of tokens.

use super::{AnswerError, Finding, Gap};
use crate::log::AnswerDecoding;
use obelysk_protocol::verifier::{CompletionScore, Tolerance};
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::fmt;

/// The findings on a report under one tolerance.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct CheckedReport {
    /// The number of each selected answer, with the result of verifying it.
    pub findings: Vec<(u64, Finding)>,
    pub(super) tolerance: Tolerance,
    /// The gaps of the answers that an upstream served, by their numbers.
    pub(super) scores: BTreeMap<u64, CompletionScore>,
}

/// The gaps of all selected answers that an upstream served, in nats.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct GapSummary {
    /// The tolerance that was applied.
    pub tolerance: f64,
    /// Number of answers.
    pub answers: usize,
    /// Number of their tokens.
    pub tokens: usize,
    /// Number of tokens that are the model's own choice.
    pub exact_tokens: usize,
    /// The largest gap of a token.
    pub largest: f64,
    /// The mean gap of all tokens.
    pub mean: f64,
    /// The largest mean that passes.
    pub allowed_mean: f64,
}

impl GapSummary {
    /// Sums up the gaps of answers, or returns `None` if they have no tokens. Together they have
    /// the allowance of one answer of their total length.
    ///
    /// The same holds for the shortest k answers, whatever k is, so that a long exact answer cannot
    /// dilute the others. If such a group fails, the summary is that of the largest one.
    pub fn new<'s>(
        scores: impl Iterator<Item = &'s CompletionScore> + Clone,
        tolerance: Tolerance,
    ) -> Option<Self> {
        let mut by_length: Vec<_> = scores.collect();
        by_length.sort_by_key(|score| score.tokens().len());
        let (mut tokens, mut sum) = (0, 0.0);
        let mut group = by_length.len();
        for (score, count) in by_length.iter().zip(1..) {
            tokens += score.tokens().len();
            sum += score.gap_sum();
            let length = score.tokens().len();
            // Answers of equal length have no order, so a group has all of them or none.
            let ends_group = by_length
                .get(count)
                .is_none_or(|next| next.tokens().len() > length);
            if ends_group && sum > tolerance.allowed_sum(tokens) {
                group = count;
            }
        }
        Self::of_group(by_length[..group].iter().copied(), tolerance)
    }

    fn of_group<'s>(
        scores: impl Iterator<Item = &'s CompletionScore> + Clone,
        tolerance: Tolerance,
    ) -> Option<Self> {
        let tokens: usize = scores.clone().map(|score| score.tokens().len()).sum();
        let sum: f64 = scores.clone().map(CompletionScore::gap_sum).sum();
        (tokens > 0).then(|| Self {
            tolerance: tolerance.nats(),
            answers: scores.clone().count(),
            tokens,
            exact_tokens: scores.clone().map(CompletionScore::exact_tokens).sum(),
            largest: scores.map(CompletionScore::largest_gap).fold(0.0, f64::max),
            mean: sum / tokens as f64,
            allowed_mean: tolerance.allowed_sum(tokens) / tokens as f64,
        })
    }

    /// Whether the mean gap is within the tolerance.
    #[must_use]
    pub fn mean_passes(&self) -> bool {
        self.mean <= self.allowed_mean
    }

    /// Whether every token is the model's own choice.
    #[must_use]
    pub const fn is_exact(&self) -> bool {
        self.exact_tokens == self.tokens
    }
}

impl fmt::Display for GapSummary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {} tokens exact; largest {:.3} of {} allowed; mean {:.4} of {:.4} allowed",
            self.exact_tokens,
            self.tokens,
            self.largest,
            self.tolerance,
            self.mean,
            self.allowed_mean
        )
    }
}

impl CheckedReport {
    /// Adds the gaps that the operator's rerun measured for an upstream's answer without a proof.
    pub fn add_rerun(&mut self, number: u64, score: CompletionScore) {
        let unproved = (number, Finding::Logged(Gap::Proof));
        let Some((_, finding)) = self.findings.iter_mut().find(|found| **found == unproved) else {
            return;
        };
        if let Err(error) = check_tolerance(&score, self.tolerance) {
            *finding = Finding::Wrong(error.to_string());
        }
        self.scores.insert(number, score);
    }

    /// Sums up the gaps of the answers that an upstream served, if there are any.
    #[must_use]
    pub fn gaps(&self) -> Option<GapSummary> {
        GapSummary::new(self.scores.values(), self.tolerance)
    }
}

/// Checks the proved gaps, options and bias of an answer against its log entry. Only an entry that
/// names an upstream gets the tolerance, so that every gap counts towards the mean.
pub(super) fn check_score(
    score: &CompletionScore,
    decoding: &AnswerDecoding,
    tolerance: Tolerance,
) -> Result<(), AnswerError> {
    // The sampling was compared together with the tokens.
    let logged = decoding.sampled(score.decoding().sampling());
    if logged.first_difference(score.decoding()).is_some() {
        Err(AnswerError::OtherAnswer)
    } else if decoding.upstream.is_some() {
        check_tolerance(score, tolerance)
    } else if score.is_exact() {
        Ok(())
    } else {
        Err(AnswerError::NotExact)
    }
}

fn check_tolerance(score: &CompletionScore, tolerance: Tolerance) -> Result<(), AnswerError> {
    if tolerance.admits(score) {
        return Ok(());
    }
    Err(AnswerError::Gaps {
        tolerance,
        least: score.least_tolerance(),
    })
}
