//! Applies min-p and top-p to the best candidates of a position, and draws a token from those that
//! they keep (`docs/specification/decoding.md`).
//!
//! Candidates are added in the order of their ranks. None that is still missing weighs more than the
//! last one, so a few of them often decide the token, however many top-k keeps.

use super::mass::exp_negative;
use super::truncation::TOP_P_PARTS;
use crate::circuit::sampling::Noise;
use std::cmp::Reverse;

/// Sorts the token with the best score first, and the smaller id among equals.
pub(crate) type Rank = (Reverse<i64>, u32);

/// The token that some candidates decide.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Draw {
    /// The token, with the score that it has after its noise.
    pub winner: Rank,
    /// Whether top-p may keep a missing candidate. The draw is then valid only if none of those
    /// outranks the winner after its noise.
    pub is_open: bool,
}

/// The best candidates of one position.
pub(crate) struct Nucleus {
    noise: Noise,
    /// Both are in units of 1/[`TOP_P_PARTS`].
    top_p: u32,
    min_p: u32,
    best_score: Option<i64>,
    /// Number of candidates that may still count. It is 0 once min-p has dropped one.
    missing: usize,
    /// The weight of the last candidate that min-p keeps.
    last_weight: u128,
    /// For each candidate that min-p keeps, the sum of the weights and the winner up to it.
    prefixes: Vec<(u128, Rank)>,
}

impl Nucleus {
    /// Starts a position at which top-k keeps this many `candidates`.
    pub(crate) const fn new(noise: Noise, top_p: u32, min_p: u32, candidates: usize) -> Self {
        Self {
            noise,
            top_p,
            min_p,
            best_score: None,
            missing: candidates,
            last_weight: 0,
            prefixes: Vec::new(),
        }
    }

    /// Adds the next candidate by rank.
    pub(crate) fn push(&mut self, (Reverse(score), id): Rank) {
        let best = *self.best_score.get_or_insert(score);
        // Far smaller distances already have the weight 0.
        let distance = u32::try_from(best.abs_diff(score)).unwrap_or(u32::MAX);
        let weight = u128::from(exp_negative(distance, self.noise.temperature()));
        let best_weight = self.prefixes.first().map_or(weight, |&(sum, _)| sum);
        // Both sides of each comparison are multiplied by 10^6, so that nothing is rounded.
        if weight * u128::from(TOP_P_PARTS) < best_weight * u128::from(self.min_p) {
            self.missing = 0;
            return;
        }
        let noisy = (Reverse(score + i64::from(self.noise.for_token(id))), id);
        let (sum, winner) = self.prefixes.last().copied().unwrap_or((0, noisy));
        self.prefixes.push((sum + weight, winner.min(noisy)));
        self.last_weight = weight;
        self.missing = self.missing.saturating_sub(1);
    }

    /// Returns the draw, unless it depends on the weights of the missing candidates.
    pub(crate) fn draw(&self) -> Option<Draw> {
        let &(least_total, last_winner) = self.prefixes.last()?;
        let most_total = least_total + self.missing as u128 * self.last_weight;
        // Returns the last prefix that top-p keeps, or `None` if that would need a missing candidate.
        let kept = |total: u128| {
            let needed = total * u128::from(self.top_p);
            let is_short = |&(sum, _): &(u128, Rank)| sum * u128::from(TOP_P_PARTS) < needed;
            self.prefixes.get(self.prefixes.partition_point(is_short))
        };
        // A winner that is beaten never returns, so one that both extremes have is that of all totals.
        let &(_, winner) = kept(least_total)?;
        let longest = kept(most_total);
        (longest.map_or(last_winner, |&(_, winner)| winner) == winner).then_some(Draw {
            winner,
            is_open: longest.is_none(),
        })
    }
}

impl Extend<Rank> for Nucleus {
    fn extend<I: IntoIterator<Item = Rank>>(&mut self, ranks: I) {
        ranks.into_iter().for_each(|rank| self.push(rank));
    }
}
