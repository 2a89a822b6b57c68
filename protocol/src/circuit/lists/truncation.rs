//! Defines top-k and top-p sampling in integers, for the engine and the verifier alike.

use super::TokenList;
use super::nucleus::Nucleus;
use crate::circuit::sampling::Noise;
use std::cmp::Reverse;
use std::fmt;

/// The largest top-k. One 16-bit limb of this many gaps adds up to less than p.
pub const MAX_TOP_K: u32 = 1 << 15;
/// The top-k that applies if only top-p or min-p is given.
pub(crate) const DEFAULT_TOP_K: u32 = MAX_TOP_K;
/// The largest top-k whose candidates are all listed. Beyond it, lists [grow](Truncation::grows).
pub const MAX_FULL_TOP_K: u32 = 100;
/// Fixed-point scale of top-p.
pub(super) const TOP_P_PARTS: u32 = 1_000_000;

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
    /// of 0 and a top-p of 1 count as absent. Top-p alone implies `DEFAULT_TOP_K`.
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

    /// Returns whether each position lists only as many candidates as it takes to decide its token.
    /// Only [bounded rows](super::BoundedRows) can do that.
    #[must_use]
    pub const fn grows(self) -> bool {
        self.top_k > MAX_FULL_TOP_K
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
        let candidates = ranking.get(..self.candidates(vocab))?;
        let mut nucleus = self.nucleus(*noise, 0, candidates.len());
        nucleus.extend((candidates.iter()).map(|it| (Reverse(it.difference.into()), it.id)));
        Some(nucleus.draw()?.winner.1)
    }

    /// Starts a position at which top-k keeps this many `candidates`. `min_p` is in millionths.
    pub(crate) const fn nucleus(self, noise: Noise, min_p: u32, candidates: usize) -> Nucleus {
        Nucleus::new(noise, self.top_p, min_p, candidates)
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
        assert_eq!(only_top_p.to_string(), "top-k 32768, top-p 0.95");
        assert_eq!(
            Truncation::new(Some(32_769), None),
            Err(TruncationError::TopK(32_769))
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
