//! Defines requests for completions.

use crate::{Constraint, Decoding, DeviceChoice, Prompt, Sampling, Truncation};

/// The default of [`Request::max_tokens`], as on the command line.
const DEFAULT_MAX_TOKENS: usize = 32;

/// One or more prompts, with the options for completing them.
///
/// ```
/// use obelysk_sdk::{Prompt, Request, sampling};
///
/// let greedy = Request::new("Once upon a time").max_tokens(16);
/// let sampled = Request::new(Prompt::chat(None, "Name a colour.")).sampled(sampling(0.7, 42)?);
/// # Ok::<(), obelysk_sdk::Error>(())
/// ```
#[derive(Clone, Debug)]
pub struct Request {
    /// Each prompt with its token limit.
    pub(crate) prompts: Vec<(Prompt, usize)>,
    pub(crate) decoding: Decoding,
    pub(crate) constraint: Option<Constraint>,
    pub(crate) ignore_eos: bool,
    pub(crate) allows_wraparound: bool,
    pub(crate) long_answer: bool,
    pub(crate) device: DeviceChoice,
}

impl Request {
    /// Creates a request for a greedy completion of up to 32 tokens.
    #[must_use]
    pub fn new(prompt: impl Into<Prompt>) -> Self {
        Self::batch([(prompt.into(), DEFAULT_MAX_TOKENS)])
    }

    /// Creates a request for greedy completions of several prompts, each with its token limit. They
    /// share passes over the weights, and one proof covers them all if they fit.
    #[must_use]
    pub fn batch(prompts: impl IntoIterator<Item = (Prompt, usize)>) -> Self {
        Self {
            prompts: prompts.into_iter().collect(),
            decoding: Decoding::default(),
            constraint: None,
            ignore_eos: false,
            allows_wraparound: false,
            long_answer: false,
            device: DeviceChoice::Cpu,
        }
    }

    /// Sets the maximum number of tokens to generate for each prompt.
    #[must_use]
    pub fn max_tokens(mut self, max_tokens: usize) -> Self {
        for (_, limit) in &mut self.prompts {
            *limit = max_tokens;
        }
        self
    }

    /// Sets how tokens are chosen. It replaces what [`Self::sampled`], [`Self::truncated`] and
    /// [`Self::logprobs`] have set, each of which changes one part of it.
    ///
    /// ```
    /// use obelysk_sdk::{Decoding, DecodingOption, Request, sampling};
    ///
    /// let decoding = Decoding::new(Some(sampling(0.6, 42)?))
    ///     .with_option(DecodingOption::TopP, 0.95)?
    ///     .with_option(DecodingOption::PresencePenalty, 1.5)?;
    /// let request = Request::new("Once upon a time").decoding(decoding);
    /// # Ok::<(), obelysk_sdk::Error>(())
    /// ```
    #[must_use]
    pub fn decoding(mut self, decoding: Decoding) -> Self {
        self.decoding = decoding;
        self
    }

    /// Constrains the text of each completion. It combines with any [`Self::decoding`].
    #[must_use]
    pub fn constraint(mut self, constraint: Constraint) -> Self {
        self.constraint = Some(constraint);
        self
    }

    /// Samples the completion with the parameters from [`sampling`](crate::sampling). Only int16
    /// decoders can sample.
    #[must_use]
    pub fn sampled(mut self, sampling: Sampling) -> Self {
        self.decoding = self.decoding.with_sampling(Some(sampling));
        self
    }

    /// Samples only from the tokens that this top-k and top-p keep.
    #[must_use]
    pub fn truncated(mut self, truncation: Option<Truncation>) -> Self {
        self.decoding = self.decoding.with_truncation(truncation);
        self
    }

    /// Also measures and proves log-probabilities: those of the completion's tokens, and of at
    /// least this many likeliest tokens at each position, up to 20.
    #[must_use]
    pub fn logprobs(mut self, top_logprobs: Option<u32>) -> Self {
        self.decoding = self.decoding.with_top_logprobs(top_logprobs);
        self
    }

    /// Delivers an answer even if a value of the model wraps around, which makes it meaningless. Use
    /// this only to measure speed, as with random weights.
    #[must_use]
    pub fn allow_wraparound(mut self, is_allowed: bool) -> Self {
        self.allows_wraparound = is_allowed;
        self
    }

    /// Continues past the end-of-sequence token, up to the token limit.
    #[must_use]
    pub fn ignore_eos(mut self, ignore_eos: bool) -> Self {
        self.ignore_eos = ignore_eos;
        self
    }

    /// Lets an answer exceed the 4,096 tokens and the masks of one proof, up to the model's limit with its
    /// prompt. Only a [continued proof](crate::ProveOptions::continuable) can then prove it.
    #[must_use]
    pub fn long_answer(mut self, long_answer: bool) -> Self {
        self.long_answer = long_answer;
        self
    }

    /// Sets the device on which [`Model::generate`](crate::Model::generate) runs an int16 decoder.
    /// The tokens are the same on every device. If a GPU fails, a note says so and the CPU
    /// continues. A cluster and a [`Prover`](crate::Prover) use their own devices instead.
    #[must_use]
    pub fn device(mut self, device: DeviceChoice) -> Self {
        self.device = device;
        self
    }
}
