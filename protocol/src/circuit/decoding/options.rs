//! Lists the numeric options of a [`Decoding`](super::Decoding), with their names and ranges.
//! Parsers, logs and encodings loop over this table, so that they need no line for a new option.

use super::DecodingError;
use crate::circuit::lists::MAX_TOP_K;
use std::ops::RangeInclusive;

/// Fixed-point scale of every option except top-k, and of a bias.
pub(super) const PARTS: i32 = 1_000_000;

/// A number that changes how tokens are chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[non_exhaustive]
pub enum DecodingOption {
    /// Samples from this many of the likeliest tokens.
    TopK,
    /// Samples from the fewest tokens that have this share of the probability.
    TopP,
    /// Samples from the tokens that have at least this share of the likeliest one's probability.
    MinP,
    /// Divides the positive logits of the tokens in the prompt or the answer so far, and multiplies
    /// their negative ones.
    RepetitionPenalty,
    /// Is subtracted from the logits of the tokens in the answer so far.
    PresencePenalty,
    /// Is subtracted from a token's logit for each time that the answer has it so far.
    FrequencyPenalty,
}

/// The name and the values of an option. Values are in units of `1/parts`.
struct Definition {
    name: &'static str,
    parts: i32,
    range: RangeInclusive<i32>,
    /// The value with which the option has no effect.
    neutral: i32,
}

impl DecodingOption {
    /// All options. An option's number in encodings is its index plus 1, so new ones go last.
    pub const ALL: &'static [Self] = &[
        Self::TopK,
        Self::TopP,
        Self::MinP,
        Self::RepetitionPenalty,
        Self::PresencePenalty,
        Self::FrequencyPenalty,
    ];

    const fn definition(self) -> Definition {
        const PENALTY: RangeInclusive<i32> = -2 * PARTS..=2 * PARTS;
        let (name, parts, range, neutral) = match self {
            Self::TopK => ("top_k", 1, 0..=MAX_TOP_K as i32, 0),
            Self::TopP => ("top_p", PARTS, 0..=PARTS, PARTS),
            Self::MinP => ("min_p", PARTS, 0..=PARTS, 0),
            // A factor of at most 10 either way keeps a scaled logit far within 64 bits.
            Self::RepetitionPenalty => {
                ("repetition_penalty", PARTS, PARTS / 10..=10 * PARTS, PARTS)
            }
            Self::PresencePenalty => ("presence_penalty", PARTS, PENALTY, 0),
            Self::FrequencyPenalty => ("frequency_penalty", PARTS, PENALTY, 0),
        };
        Definition {
            name,
            parts,
            range,
            neutral,
        }
    }

    /// Returns the option's name in requests, such as `top_k`.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.definition().name
    }

    /// Finds an option by its [name](Self::name).
    #[must_use]
    pub fn named(name: &str) -> Option<Self> {
        let mut all = Self::ALL.iter().copied();
        all.find(|option| option.name() == name)
    }

    /// Returns the values that the option accepts.
    #[must_use]
    pub fn range(self) -> RangeInclusive<f64> {
        let (min, max) = self.definition().range.into_inner();
        self.number(min)..=self.number(max)
    }

    /// Returns whether the option applies only to sampled answers.
    #[must_use]
    pub const fn needs_sampling(self) -> bool {
        matches!(self, Self::TopK | Self::TopP | Self::MinP)
    }

    /// Returns whether the option is top-k or top-p.
    #[must_use]
    pub const fn is_released(self) -> bool {
        matches!(self, Self::TopK | Self::TopP)
    }

    pub(super) const fn neutral(self) -> i32 {
        self.definition().neutral
    }

    /// Converts a value from fixed point.
    pub(super) fn number(self, value: i32) -> f64 {
        f64::from(value) / f64::from(self.definition().parts)
    }

    /// Converts a value to fixed point, rounding it to millionths.
    pub(super) fn fixed_point(self, number: f64) -> Result<i32, DecodingError> {
        let parts = self.definition().parts;
        let is_valid = self.range().contains(&number) && (parts > 1 || number.fract() == 0.0);
        is_valid
            .then(|| (number * f64::from(parts)).round() as i32)
            .ok_or(DecodingError::Range(self))
    }

    /// Describes the accepted values, for an error.
    pub(super) fn describe_range(self) -> String {
        let kind = match self.definition().parts {
            1 => "an integer",
            _ => "a number",
        };
        let (min, max) = self.range().into_inner();
        format!("{kind} from {min} to {max}")
    }
}
