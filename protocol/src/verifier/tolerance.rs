//! Defines the policy by which a verifier accepts answers that another engine served.

use super::score::{CompletionScore, TokenScore};
use std::fmt;
use std::str::FromStr;

/// Fixed-point scale of a tolerance.
const PARTS: u32 = 1000;
/// The largest tolerance in nats. Beyond it, tokens that are 20,000 times less likely than the
/// model's choice would pass.
const MAX_NATS: u32 = 10;
/// The mean gap that a tolerance of 1 allows is the inverse of this number. Errors of size `s` in
/// the logits give mean gaps in proportion to `s^2`, so the allowance grows with the square.
const MEAN_DIVISOR: f64 = 128.0;

/// A value that is not a tolerance.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a tolerance is a number of nats from 0 to {MAX_NATS}, but this is {0}: use 0.25 for an F16 \
     engine, 0.5 for BF16, or 1 for 8-bit weights"
)]
pub struct ToleranceError(String);

/// How far a served answer may be from the model's own choices. A token's *gap* is the largest
/// logit minus its own, in nats. At tolerance `t`, an answer of `n` tokens passes if no gap exceeds
/// `t` and their sum is at most `t + n t^2 / 128`. The same must hold for each of its prefixes, so
/// that a prover gains no allowance by appending tokens after the answer's end.
///
/// The default accepts only exact answers. A tolerance must come from the verifier's caller, never
/// from the prover.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Tolerance(u32);

impl Tolerance {
    /// Accepts only the model's own choices, so not even the other token of a tie.
    pub const EXACT: Self = Self(0);

    /// Creates a tolerance, rounded down to three decimals.
    ///
    /// # Errors
    /// Fails unless `nats` is a number from 0 to 10.
    pub fn new(nats: f64) -> Result<Self, ToleranceError> {
        // A decimal such as 0.29 is stored as slightly less, and must not be rounded down.
        const SLACK: f64 = 1e-6;
        if !(0.0..=f64::from(MAX_NATS)).contains(&nats) {
            return Err(ToleranceError(nats.to_string()));
        }
        Ok(Self((nats * f64::from(PARTS) + SLACK) as u32))
    }

    /// Returns the largest gap that passes.
    #[must_use]
    pub fn nats(self) -> f64 {
        f64::from(self.0) / f64::from(PARTS)
    }

    /// Returns the largest mean gap over many answers, as in an audit.
    #[must_use]
    pub fn allowed_mean(self) -> f64 {
        self.nats() * self.nats() / MEAN_DIVISOR
    }

    /// Returns the largest sum of the gaps of an answer with this many tokens.
    #[must_use]
    pub fn allowed_sum(self, tokens: usize) -> f64 {
        self.nats() + tokens as f64 * self.allowed_mean()
    }

    /// Returns whether an answer passes.
    #[must_use]
    pub fn admits(self, score: &CompletionScore) -> bool {
        self.admits_tokens(score.tokens())
    }

    /// Returns whether these tokens pass as an answer.
    #[must_use]
    pub fn admits_tokens(self, tokens: &[TokenScore]) -> bool {
        let mut sum = 0.0;
        let mut prefixes = tokens.iter().zip(1..);
        tokens.iter().all(|token| token.choice == token.id)
            || (self != Self::EXACT
                && prefixes.all(|(token, length)| {
                    sum += token.gap;
                    token.gap <= self.nats() && sum <= self.allowed_sum(length)
                }))
    }

    /// Returns the least tolerance that admits an answer, or `None` if none does.
    pub(super) fn least_for(score: &CompletionScore) -> Option<Self> {
        let largest = Self(MAX_NATS * PARTS);
        let mut range = 0..largest.0;
        while !range.is_empty() {
            let middle = range.start.midpoint(range.end);
            if Self(middle).admits(score) {
                range.end = middle;
            } else {
                range.start = middle + 1;
            }
        }
        largest.admits(score).then_some(Self(range.start))
    }
}

impl FromStr for Tolerance {
    type Err = ToleranceError;

    fn from_str(text: &str) -> Result<Self, ToleranceError> {
        Self::new(
            text.parse()
                .map_err(|_| ToleranceError(format!("{text:?}")))?,
        )
    }
}

impl fmt::Display for Tolerance {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.nats().fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tolerances_are_bounded_and_never_rounded_up() {
        for (text, shown) in [
            ("0", "0"),
            ("0.29", "0.29"),
            ("0.2509", "0.25"),
            ("10", "10"),
        ] {
            assert_eq!(text.parse::<Tolerance>().unwrap().to_string(), shown);
        }
        for text in ["-0.1", "NaN", "inf", "10.1", "", "1,5"] {
            assert!(text.parse::<Tolerance>().is_err(), "{text}");
        }
    }

    #[test]
    fn both_the_largest_gap_and_the_sum_are_bounded() {
        let tolerance = Tolerance::new(1.0).unwrap();
        let answer = |gaps: &[f64]| CompletionScore::with_gaps(gaps, 128);
        assert!(tolerance.admits(&answer(&[1.0])));
        // The second gap is affordable after 128 tokens, but tokens that follow it do not count.
        let mut far_apart = [0.0; 128];
        (far_apart[0], far_apart[127]) = (1.0, 1.0);
        assert!(tolerance.admits(&answer(&far_apart)));
        assert!(!tolerance.admits(&answer(&[1.0, 1.0])));
        assert!(!tolerance.admits(&answer(&[1.001])));
        let many_small = answer(&[0.25; 9]);
        assert!(!tolerance.admits(&many_small));
        // 1.976 + 9 * 1.976^2 / 128 is the first such sum above 2.25.
        assert_eq!(many_small.least_tolerance(), Tolerance::new(1.976).ok());
        assert_eq!(answer(&[10.5]).least_tolerance(), None);
        assert_eq!(answer(&[]).least_tolerance(), Some(Tolerance::EXACT));
    }
}
