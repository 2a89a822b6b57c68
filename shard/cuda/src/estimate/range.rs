//! Defines the range in which an estimated time is expected to lie.

use serde::{Deserialize, Serialize};
use std::fmt;
use std::iter::Sum;
use std::ops::{Add, Mul};

/// The factor by which the prover's kernels may be slower than the cost model says. The rates per
/// operation that other GPU provers have measured are 2 to 2.6 times lower than the model's.
pub const PROVING_SLOWDOWN: f64 = 2.6;
/// The same factor for work that waits for memory, as decoding does. With 16-bit weights and one
/// sequence, PyTorch's gpt-fast reports 1,135 GB/s on each of eight A100s for Llama 2 70B, and
/// 1,482 on two; the model assumes 1,704. Those figures include the small kernels and all-reduces,
/// which the model prices in addition.
pub(crate) const BANDWIDTH_SLOWDOWN: f64 = 1.5;

/// An estimated time in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct TimeRange {
    /// The time by the cost model.
    pub low: f64,
    /// The time if the GPU falls as far short of the model as it has for other programs.
    pub high: f64,
}

impl TimeRange {
    /// Creates a range from its two ends.
    #[must_use]
    pub const fn new(low: f64, high: f64) -> Self {
        Self { low, high }
    }

    /// Creates a range whose ends are equal.
    #[must_use]
    pub const fn exact(seconds: f64) -> Self {
        Self::new(seconds, seconds)
    }

    /// Creates a range whose high end is `slowdown` times its low end.
    #[must_use]
    pub const fn up_to(low: f64, slowdown: f64) -> Self {
        Self::new(low, low * slowdown)
    }

    /// Returns the time of two tasks that run in parallel.
    #[must_use]
    pub const fn max(self, other: Self) -> Self {
        Self::new(self.low.max(other.low), self.high.max(other.high))
    }
}

impl Add for TimeRange {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self::new(self.low + other.low, self.high + other.high)
    }
}

impl Mul<f64> for TimeRange {
    type Output = Self;

    fn mul(self, factor: f64) -> Self {
        Self::new(self.low * factor, self.high * factor)
    }
}

impl Sum for TimeRange {
    fn sum<I: Iterator<Item = Self>>(ranges: I) -> Self {
        ranges.fold(Self::default(), Add::add)
    }
}

impl fmt::Display for TimeRange {
    /// Writes both ends in the unit that suits the high end, or one number if they round alike.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (unit, unit_seconds) = match self.high {
            ..1.0 => ("ms", 1e-3),
            1.0..300.0 => ("s", 1.0),
            300.0..18_000.0 => ("min", 60.0),
            _ => ("h", 3600.0),
        };
        let [low, high] = [self.low, self.high].map(|seconds| {
            let amount = seconds / unit_seconds;
            format!("{amount:.*}", usize::from(amount < 20.0))
        });
        if low == high {
            write!(f, "{low} {unit}")
        } else {
            write!(f, "{low} to {high} {unit}")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_ends_are_written_in_one_unit() {
        let text = |low, high| TimeRange::new(low, high).to_string();
        assert_eq!(text(0.0114, 0.0253), "11.4 to 25 ms");
        assert_eq!(text(0.6, 1.56), "0.6 to 1.6 s");
        assert_eq!(text(240.0, 480.0), "4.0 to 8.0 min");
        assert_eq!(text(36_000.0, 36_001.0), "10.0 h");
    }
}
