//! Defines prompts and requests for completions.

use crate::error::{Error, RequestError};
use crate::internal::prompts::PromptEncoder;
use crate::{DeviceChoice, Message, Sampling, Truncation};
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_protocol::verifier::verdict::temperature_parts;

/// The default of [`Request::max_tokens`], as on the command line.
const DEFAULT_MAX_TOKENS: usize = 32;

/// The input of a decoder. A string converts to [`Prompt::Text`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Prompt {
    /// A text to continue.
    Text(String),
    /// A conversation, which is rendered with the model's chat template.
    Messages(Vec<Message>),
    /// Token ids, which need no tokenizer.
    Ids(Vec<u32>),
}

impl Prompt {
    /// Creates a conversation from an optional system message and one user message.
    #[must_use]
    pub fn chat(system: Option<&str>, user: &str) -> Self {
        Self::Messages(crate::internal::prompts::Chat { system }.messages(user))
    }

    pub(crate) fn ids(&self) -> Option<&[u32]> {
        match self {
            Self::Ids(ids) => Some(ids),
            Self::Text(_) | Self::Messages(_) => None,
        }
    }

    pub(crate) fn encode(&self, encoder: &PromptEncoder<'_>) -> Result<Vec<u32>, Error> {
        match self {
            Self::Text(text) => encoder.encode_prompt(text, None),
            Self::Messages(messages)
                if messages
                    .last()
                    .is_some_and(|message| message.content.trim().is_empty()) =>
            {
                Err(RequestError::EmptyPrompt.into())
            }
            Self::Messages(messages) => encoder.encode_conversation(messages),
            Self::Ids(ids) => Ok(ids.clone()),
        }
    }
}

impl From<&str> for Prompt {
    fn from(text: &str) -> Self {
        Self::Text(text.to_owned())
    }
}

impl From<String> for Prompt {
    fn from(text: String) -> Self {
        Self::Text(text)
    }
}

/// A prompt with the options for completing it.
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
    pub(crate) prompt: Prompt,
    pub(crate) max_tokens: usize,
    pub(crate) sampling: Option<Sampling>,
    pub(crate) truncation: Option<Truncation>,
    pub(crate) top_logprobs: Option<u32>,
    pub(crate) ignore_eos: bool,
    pub(crate) device: DeviceChoice,
}

impl Request {
    /// Creates a request for a greedy completion of up to 32 tokens.
    #[must_use]
    pub fn new(prompt: impl Into<Prompt>) -> Self {
        Self {
            prompt: prompt.into(),
            max_tokens: DEFAULT_MAX_TOKENS,
            sampling: None,
            truncation: None,
            top_logprobs: None,
            ignore_eos: false,
            device: DeviceChoice::Cpu,
        }
    }

    /// Sets the maximum number of tokens to generate.
    #[must_use]
    pub fn max_tokens(mut self, max_tokens: usize) -> Self {
        self.max_tokens = max_tokens;
        self
    }

    /// Samples the completion with the parameters from [`sampling`]. Only int16 decoders can
    /// sample.
    #[must_use]
    pub fn sampled(mut self, sampling: Sampling) -> Self {
        self.sampling = Some(sampling);
        self
    }

    /// Samples only from the tokens that this top-k and top-p keep. The completion is then
    /// generated on this machine's CPU.
    #[must_use]
    pub fn truncated(mut self, truncation: Option<Truncation>) -> Self {
        self.truncation = truncation;
        self
    }

    /// Also measures and proves log-probabilities: those of the completion's tokens, and of at
    /// least this many likeliest tokens at each position, up to 20.
    #[must_use]
    pub fn logprobs(mut self, top_logprobs: Option<u32>) -> Self {
        self.top_logprobs = top_logprobs;
        self
    }

    /// Continues past the end-of-sequence token, up to the token limit.
    #[must_use]
    pub fn ignore_eos(mut self, ignore_eos: bool) -> Self {
        self.ignore_eos = ignore_eos;
        self
    }

    /// Sets the device on which [`Model::generate`](crate::Model::generate) runs an int16 decoder.
    /// The tokens are the same on every device. If a GPU fails, a note says so and the CPU
    /// continues. A cluster uses the devices of its nodes instead.
    #[must_use]
    pub fn device(mut self, device: DeviceChoice) -> Self {
        self.device = device;
        self
    }
}

/// Returns the sampling parameters for [`Request::sampled`] and
/// [`Verifier::sampled`](crate::Verifier::sampled). The same parameters and prompt always give the
/// same completion.
///
/// # Errors
/// Fails unless the temperature is above 0 and at most 2, with at most three decimals, and the seed
/// is below 2^53.
pub fn sampling(temperature: f64, seed: u64) -> Result<Sampling, Error> {
    let thousandths = temperature_parts(temperature)
        .filter(|&thousandths| thousandths > 0)
        .ok_or(RequestError::Temperature(temperature))?;
    if seed >= SEED_LIMIT {
        return Err(RequestError::Seed(seed).into());
    }
    Ok(Sampling {
        temperature: thousandths,
        seed,
    })
}
