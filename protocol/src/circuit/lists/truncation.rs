//! Defines top-k and top-p sampling in integers, for the engine and the verifier alike.

use super::TokenList;
use super::mass::exp_negative;
use crate::circuit::sampling::Noise;
use std::cmp::Reverse;
use std::fmt;

/// The largest top-k. A proof lists this many tokens in every row.
pub const MAX_TOP_K: u32 = 100;
/// The top-k that applies if only top-p is given, because a proof must list the candidates.
pub const DEFAULT_TOP_K: u32 = 64;
/// Fixed-point scale of top-p.
const TOP_P_PARTS: u32 = 1_000_000;

/// An unsupported top-k or top-p.
#[derive(Clone, Copy, Debug, PartialEq, thiserror::Error)]
#[non_exhaustive]
pub enum TruncationError {
    /// Top-k is too large.
    #[error("top-k must be at most {MAX_TOP_K}, or 0 for no limit, but it is {0}")]
    TopK(u32),
    /// Top-p is not a probability.
    #[error("top-p must be between 0 and 1, but it is {0}")]
    TopP(f64),
}

/// Limits on the tokens from which a sampled answer is drawn. Top-k keeps the k likeliest tokens.
/// Top-p then keeps the fewest of those that have the share p of their probability at the sampling
/// temperature.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Truncation {
    top_k: u32,
    /// In units of 1/[`TOP_P_PARTS`].
    top_p: u32,
}

impl Truncation {
    /// Returns the truncation for a request's parameters, or `None` if they limit nothing: a top-k
    /// of 0 and a top-p of 1 count as absent. Top-p alone implies [`DEFAULT_TOP_K`].
    ///
    /// # Errors
    /// Fails if top-k exceeds [`MAX_TOP_K`], or top-p is not between 0 and 1.
    pub fn new(top_k: Option<u32>, top_p: Option<f64>) -> Result<Option<Self>, TruncationError> {
        let top_k = top_k.filter(|&top_k| top_k > 0);
        let top_p = top_p.unwrap_or(1.0);
        if let Some(top_k) = top_k.filter(|&top_k| top_k > MAX_TOP_K) {
            return Err(TruncationError::TopK(top_k));
        }
        if !(0.0..=1.0).contains(&top_p) {
            return Err(TruncationError::TopP(top_p));
        }
        let top_p = (top_p * f64::from(TOP_P_PARTS)).round() as u32;
        Ok((top_k.is_some() || top_p < TOP_P_PARTS).then(|| Self {
            top_k: top_k.unwrap_or(DEFAULT_TOP_K),
            top_p,
        }))
    }

    /// Returns top-k.
    #[must_use]
    pub const fn top_k(self) -> u32 {
        self.top_k
    }

    /// Returns top-p, which is 1 if only top-k applies.
    #[must_use]
    pub fn top_p(self) -> f64 {
        f64::from(self.top_p) / f64::from(TOP_P_PARTS)
    }

    /// Returns the number of tokens that top-k keeps in a vocabulary of this size.
    #[must_use]
    pub fn candidates(self, vocab: u32) -> usize {
        self.top_k.min(vocab) as usize
    }

    pub(crate) const fn words(self) -> [u32; 2] {
        [self.top_k, self.top_p]
    }

    pub(crate) const fn from_words([top_k, top_p]: [u32; 2]) -> Option<Self> {
        if top_k == 0 || top_k > MAX_TOP_K || top_p > TOP_P_PARTS {
            return None;
        }
        Some(Self { top_k, top_p })
    }

    /// Returns the token that `noise` draws: the kept token with the largest noisy logit, or the
    /// smallest id among equals. Returns `None` if the list, which has no noise, ranks fewer tokens
    /// than top-k keeps.
    #[must_use]
    pub fn choose(self, list: &TokenList, noise: &Noise, vocab: u32) -> Option<u32> {
        let ranking = list.ranking();
        let candidates = ranking.get(..self.candidates(vocab))?.iter();
        let scores = candidates.map(|token| (token.id, i64::from(token.difference)));
        self.draw(&scores.collect::<Vec<_>>(), 0, noise)
    }

    /// Applies min-p, in millionths, and top-p to the tokens that top-k keeps, and draws one of the
    /// rest. `candidates` has their ids and scores, the best first.
    pub(crate) fn draw(self, candidates: &[(u32, i64)], min_p: u32, noise: &Noise) -> Option<u32> {
        let &(_, best) = candidates.first()?;
        let weight = |score: i64| {
            // Far smaller distances already have the weight 0.
            let distance = u32::try_from(best.abs_diff(score)).unwrap_or(u32::MAX);
            u128::from(exp_negative(distance, noise.temperature()))
        };
        // Both sides of each comparison are multiplied by 10^6, so that nothing is rounded.
        let parts = u128::from(TOP_P_PARTS);
        let min_weight = weight(best) * u128::from(min_p);
        let weights = candidates.iter().map(|&(_, score)| weight(score));
        let weights: Vec<u128> = weights
            .take_while(|weight| weight * parts >= min_weight)
            .collect();
        let needed = weights.iter().sum::<u128>() * u128::from(self.top_p);
        let mut sum = 0;
        let last_kept = weights.iter().position(|weight| {
            sum += weight * parts;
            sum >= needed
        })?;
        let noisy_rank =
            |&&(id, score): &&(u32, i64)| (Reverse(score + i64::from(noise.for_token(id))), id);
        let drawn = candidates[..=last_kept].iter().min_by_key(noisy_rank);
        drawn.map(|&(id, _)| id)
    }
}

impl fmt::Display for Truncation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "top-k {}, top-p {}", self.top_k, self.top_p())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::circuit::Sampling;

    #[test]
    fn parameters_are_checked_and_neutral_ones_limit_nothing() {
        assert_eq!(Truncation::new(Some(0), Some(1.0)), Ok(None));
        let only_top_p = Truncation::new(None, Some(0.95)).unwrap().unwrap();
        assert_eq!(only_top_p.to_string(), "top-k 64, top-p 0.95");
        assert_eq!(
            Truncation::new(Some(101), None),
            Err(TruncationError::TopK(101))
        );
        for top_p in [-0.1, 1.1, f64::NAN] {
            assert!(Truncation::new(None, Some(top_p)).is_err());
        }
    }

    #[test]
    fn tokens_are_drawn_in_proportion_among_those_that_are_kept() {
        const FRACTION: u8 = 16;
        const DRAWS: u32 = 4000;
        let logits = [0.1f64, 0.4, 0.2, 0.3].map(|p| (p.ln() * 65_536.0) as i32);
        let source = Sampling {
            temperature: 1000,
            seed: 5,
        }
        .for_prompt(&[1]);
        for (top_k, top_p, expected) in [
            (3, 1.0, [0.0, 4.0 / 9.0, 2.0 / 9.0, 3.0 / 9.0]),
            // The first two tokens have 7/9 of the three that top-k keeps.
            (3, 0.75, [0.0, 4.0 / 7.0, 0.0, 3.0 / 7.0]),
            (100, 0.75, [0.0, 4.0 / 9.0, 2.0 / 9.0, 3.0 / 9.0]),
            (4, 0.0, [0.0, 1.0, 0.0, 0.0]),
        ] {
            let truncation = Truncation::new(Some(top_k), Some(top_p)).unwrap().unwrap();
            let list = TokenList::from_logits(&logits, truncation.candidates(4), None).unwrap();
            let mut shares = [0.0f64; 4];
            for position in 0..DRAWS {
                let noise = source.noise(FRACTION, position).unwrap();
                shares[truncation.choose(&list, &noise, 4).unwrap() as usize] +=
                    1.0 / f64::from(DRAWS);
            }
            for (found, expected) in shares.into_iter().zip(expected) {
                assert!((found - expected).abs() < 0.03 && (found == 0.0) == (expected == 0.0));
            }
        }
    }
}
