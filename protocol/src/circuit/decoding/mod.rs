//! Defines how the tokens of an answer are chosen (`docs/specification/decoding.md`).
//!
//! A [`Decoding`] travels unchanged from a request's parser to the head. Only a [`Chooser`] looks
//! inside it, so every generator and the verifier choose alike.

mod chooser;
mod options;
#[cfg(test)]
mod tests;
mod words;

pub use chooser::{Candidate, Chooser, Chosen};
pub use options::DecodingOption;

use super::Sampling;
use super::descriptor::{Descriptor, Int16Model};
use super::lists::{self, DEFAULT_TOP_K, ListsError, Truncation};
use options::PARTS;
use std::collections::BTreeMap;
use std::fmt;

/// Maximum number of tokens with a bias. Every log entry and every proof of the answer lists them.
pub(crate) const MAX_BIASED_TOKENS: usize = 1024;
/// Maximum magnitude of a bias, as in OpenAI's API. The most negative one bans its token.
const MAX_BIAS: i32 = 100;
/// Maximum number of fractional bits of a logit that is adjusted, so that no step overflows.
const MAX_ADJUSTED_FRACTION: u8 = 24;

/// The reason why a decoding is invalid, or does not suit a model.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum DecodingError {
    /// An option is out of range.
    #[error("`{}` must be {}", .0.name(), .0.describe_range())]
    Range(DecodingOption),
    /// The bias of this token is out of range.
    #[error("the `logit_bias` of token {0} must be a number from -{MAX_BIAS} to {MAX_BIAS}")]
    Bias(u32),
    /// A token has two biases.
    #[error("`logit_bias` names token {0} twice: remove one of them")]
    RepeatedBias(u32),
    /// Too many tokens have a bias.
    #[error("`logit_bias` can name at most {MAX_BIASED_TOKENS} tokens")]
    TooManyBiases,
    /// A token with a bias is not one of the model's.
    #[error("`logit_bias` names token {id}, but this model's ids are below {vocab}")]
    Vocabulary {
        /// The token's id.
        id: u32,
        /// The number of the model's tokens.
        vocab: u32,
    },
    /// A greedy answer has an option of sampling.
    #[error("`{}` applies to sampled answers: give a temperature above 0", .0.name())]
    Greedy(DecodingOption),
    /// The model cannot sample with this temperature or seed.
    #[error("this model cannot sample with this temperature and seed: lower the temperature")]
    Sampling,
    /// The model's proofs cannot state this decoding.
    #[error(transparent)]
    Model(ListsError),
    /// The encoding has an unknown version.
    #[error("the decoding has version {0}, which this release cannot read: use a newer one")]
    Version(u32),
    /// The encoding is cut off or not canonical.
    #[error("the decoding is malformed")]
    Malformed,
}

/// How the tokens of an answer are chosen, and whether their log-probabilities are wanted. The
/// default is greedy.
///
/// The parts apply in vLLM's order: a constraint's mask, the bias, the repetition, presence and
/// frequency penalties, the temperature, min-p, top-k and top-p.
#[derive(Clone, Debug, Default)]
pub struct Decoding {
    sampling: Option<Sampling>,
    /// The fixed-point value of each option that is not neutral, without an implied top-k.
    values: [Option<i32>; DecodingOption::ALL.len()],
    /// Tokens by ascending id, with their biases in millionths, of which none is 0.
    biases: Vec<(u32, i32)>,
    top_logprobs: Option<u32>,
}

impl Decoding {
    /// Creates a decoding that samples from all tokens, or is greedy.
    #[must_use]
    pub const fn new(sampling: Option<Sampling>) -> Self {
        Self {
            sampling,
            values: [None; DecodingOption::ALL.len()],
            biases: Vec::new(),
            top_logprobs: None,
        }
    }

    /// Replaces the temperature and the seed.
    #[must_use]
    pub fn with_sampling(self, sampling: Option<Sampling>) -> Self {
        Self { sampling, ..self }
    }

    /// Sets an option, which is rounded to millionths. Top-p or min-p without a top-k implies
    /// `DEFAULT_TOP_K`, because no row of a proof can list more candidates.
    ///
    /// # Errors
    /// [`DecodingError::Range`].
    pub fn with_option(self, option: DecodingOption, value: f64) -> Result<Self, DecodingError> {
        Ok(self.with_value(option, option.fixed_point(value)?))
    }

    fn with_value(mut self, option: DecodingOption, value: i32) -> Self {
        self.values[option as usize] = Some(value).filter(|&value| value != option.neutral());
        self
    }

    /// Replaces top-k and top-p.
    #[must_use]
    pub fn with_truncation(self, truncation: Option<Truncation>) -> Self {
        let words = truncation.map(|truncation| truncation.words().map(u32::cast_signed));
        let [top_k, top_p] = words.unwrap_or([0, PARTS]);
        self.with_value(DecodingOption::TopK, top_k)
            .with_value(DecodingOption::TopP, top_p)
    }

    /// Replaces the amounts that are added to the logits of these tokens. A token with a bias of
    /// -100 is chosen only where a constraint allows no token without one.
    ///
    /// # Errors
    /// A bias is out of range, a token is repeated, or there are too many.
    pub fn with_logit_bias(
        self,
        biases: impl IntoIterator<Item = (u32, f64)>,
    ) -> Result<Self, DecodingError> {
        let mut sorted = BTreeMap::new();
        for (id, bias) in biases {
            if !(f64::from(-MAX_BIAS)..=f64::from(MAX_BIAS)).contains(&bias) {
                return Err(DecodingError::Bias(id));
            }
            let value = (bias * f64::from(PARTS)).round() as i32;
            if sorted.insert(id, value).is_some() {
                return Err(DecodingError::RepeatedBias(id));
            }
            if sorted.len() > MAX_BIASED_TOKENS {
                return Err(DecodingError::TooManyBiases);
            }
        }
        let biases = sorted.into_iter().filter(|&(_, bias)| bias != 0).collect();
        Ok(Self { biases, ..self })
    }

    /// Asks for the log-probabilities of the answer's tokens, and of this many likeliest ones at
    /// each position. They are those of the raw logits, and change no token.
    #[must_use]
    pub fn with_top_logprobs(self, top_logprobs: Option<u32>) -> Self {
        Self {
            top_logprobs,
            ..self
        }
    }

    /// Returns the temperature and the seed, or `None` if the decoding is greedy.
    #[must_use]
    pub const fn sampling(&self) -> Option<Sampling> {
        self.sampling
    }

    /// Returns the number of likeliest tokens to report, if log-probabilities are wanted.
    #[must_use]
    pub const fn top_logprobs(&self) -> Option<u32> {
        self.top_logprobs
    }

    /// Returns the fixed-point value that applies, unless it is the neutral one.
    const fn value(&self, option: DecodingOption) -> Option<i32> {
        let implies_top_k = self.values[DecodingOption::TopP as usize].is_some()
            || self.values[DecodingOption::MinP as usize].is_some();
        match (option, self.values[option as usize]) {
            (DecodingOption::TopK, None) if implies_top_k => Some(DEFAULT_TOP_K as i32),
            (_, value) => value,
        }
    }

    const fn value_or_neutral(&self, option: DecodingOption) -> i32 {
        match self.value(option) {
            Some(value) => value,
            None => option.neutral(),
        }
    }

    /// Returns an option's value, unless it has no effect.
    #[must_use]
    pub fn option(&self, option: DecodingOption) -> Option<f64> {
        self.value(option).map(|value| option.number(value))
    }

    /// Returns the options that have an effect, with their values.
    pub fn options(&self) -> impl Iterator<Item = (DecodingOption, f64)> + '_ {
        let all = DecodingOption::ALL.iter();
        all.filter_map(|&option| Some((option, self.option(option)?)))
    }

    /// Returns top-k and top-p, if the tokens are drawn from a limited number of candidates.
    #[must_use]
    pub const fn truncation(&self) -> Option<Truncation> {
        Truncation::from_words([
            self.value_or_neutral(DecodingOption::TopK).cast_unsigned(),
            self.value_or_neutral(DecodingOption::TopP).cast_unsigned(),
        ])
    }

    /// Returns the tokens that have a bias, by ascending id.
    pub fn logit_bias(&self) -> impl ExactSizeIterator<Item = (u32, f64)> + '_ {
        let biases = self.biases.iter();
        biases.map(|&(id, bias)| (id, f64::from(bias) / f64::from(PARTS)))
    }

    /// Returns whether there is at most a temperature and a seed.
    #[must_use]
    pub fn is_plain(&self) -> bool {
        self.is_argmax() && self.top_logprobs.is_none()
    }

    /// Returns whether each token is simply the one with the largest logit, after any noise.
    #[must_use]
    pub fn is_argmax(&self) -> bool {
        self.options().next().is_none() && self.biases.is_empty()
    }

    /// Returns whether there is a min-p, a penalty or a bias.
    #[must_use]
    pub fn is_adjusted(&self) -> bool {
        self.options().any(|(option, _)| !option.is_released()) || !self.biases.is_empty()
    }

    /// Returns whether a proof states the answer in [bounded rows](lists::BoundedRows).
    #[must_use]
    pub fn needs_bounds(&self, is_masked: bool) -> bool {
        self.is_adjusted() || self.has_growing_lists() || (is_masked && self.truncation().is_some())
    }

    /// Returns whether top-k is so large that the lists [grow](Truncation::grows).
    #[must_use]
    pub fn has_growing_lists(&self) -> bool {
        self.truncation().is_some_and(Truncation::grows)
    }

    /// Returns whether the top-k follows from a top-p or a min-p, instead of having been set.
    #[must_use]
    pub const fn has_implied_top_k(&self) -> bool {
        self.values[DecodingOption::TopK as usize].is_none() && self.truncation().is_some()
    }

    /// Returns only the options and the bias, which a statement has in its token lists.
    #[must_use]
    pub fn rules(&self) -> Self {
        self.clone().with_sampling(None).with_top_logprobs(None)
    }

    /// Returns the name of the first parameter by which two decodings may choose other tokens. It
    /// compares a request with a proof or a log entry. Log-probabilities do not count.
    #[must_use]
    pub fn first_difference(&self, other: &Self) -> Option<&'static str> {
        let temperature = |decoding: &Self| decoding.sampling.map(|it| it.temperature);
        if temperature(self) != temperature(other) {
            return Some("temperature");
        }
        if self.sampling != other.sampling {
            return Some("seed");
        }
        // Top-k is compared last, because the option that implies it is the better one to name.
        let mut options = DecodingOption::ALL.iter().rev();
        match options.find(|&&option| self.value(option) != other.value(option)) {
            Some(option) => Some(option.name()),
            None => (self.biases != other.biases).then_some("logit_bias"),
        }
    }

    /// Checks that a model with this descriptor can generate and prove with the decoding. Its
    /// registration has [further conditions](lists::supports_decoding).
    ///
    /// # Errors
    /// [`DecodingError`] with the reason.
    pub fn check(&self, descriptor: &Descriptor) -> Result<(), DecodingError> {
        if self.is_plain() {
            return self.check_sampling(descriptor.logit_fraction());
        }
        let (model, _) = lists::check_descriptor(descriptor).map_err(DecodingError::Model)?;
        if self.top_logprobs.is_some() {
            lists::check_logprobs(model).map_err(DecodingError::Model)?;
        }
        self.check_generation(model)
    }

    /// Checks that the sampling suits logits with this many fractional bits, and that no option
    /// lacks it.
    pub(crate) fn check_sampling(&self, fraction: Option<u8>) -> Result<(), DecodingError> {
        let Some(sampling) = self.sampling else {
            let needs_sampling = self.options().filter(|(option, _)| option.needs_sampling());
            // The first may be only implied.
            let option = needs_sampling.last();
            return option.map_or(Ok(()), |(option, _)| Err(DecodingError::Greedy(option)));
        };
        let fits = fraction.is_some_and(|fraction| sampling.fits(fraction));
        fits.then_some(()).ok_or(DecodingError::Sampling)
    }

    /// Checks what a [`Chooser`] relies on.
    fn check_generation(&self, model: &Int16Model) -> Result<(), DecodingError> {
        self.check_sampling(model.head.fraction)?;
        if self.is_adjusted() && !can_adjust(model) {
            return Err(DecodingError::Model(ListsError::Model));
        }
        let vocab = model.vocab;
        match self.biases.last() {
            Some(&(id, _)) if id >= vocab => Err(DecodingError::Vocabulary { id, vocab }),
            _ => Ok(()),
        }
    }
}

/// Returns whether the model's logits have a scale at which biases and penalties can be stated.
pub(crate) fn can_adjust(model: &Int16Model) -> bool {
    let fraction = model.head.fraction;
    fraction.is_some_and(|fraction| fraction <= MAX_ADJUSTED_FRACTION)
}

/// An implied top-k equals the same explicit one.
impl PartialEq for Decoding {
    fn eq(&self, other: &Self) -> bool {
        self.first_difference(other).is_none() && self.top_logprobs == other.top_logprobs
    }
}

impl Eq for Decoding {}

impl From<Option<Sampling>> for Decoding {
    fn from(sampling: Option<Sampling>) -> Self {
        Self::new(sampling)
    }
}

impl From<Truncation> for Decoding {
    fn from(truncation: Truncation) -> Self {
        Self::default().with_truncation(Some(truncation))
    }
}

/// Lists everything that decides a token, or writes `greedy`.
impl fmt::Display for Decoding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts: Vec<String> = self.sampling.iter().map(Sampling::to_string).collect();
        let option = |(option, value): (DecodingOption, f64)| format!("{} {value}", option.name());
        parts.extend(self.options().map(option));
        let bias = |(id, bias): (u32, f64)| format!("{id}={bias}");
        let biases: Vec<String> = self.logit_bias().map(bias).collect();
        parts.extend((!biases.is_empty()).then(|| format!("logit_bias {}", biases.join(" "))));
        if parts.is_empty() {
            return f.write_str("greedy");
        }
        f.write_str(&parts.join(", "))
    }
}
