//! Defines what a prover and a verifier must agree on: the prompt and the sampling parameters.

use crate::error::{Error, RequestError};
use crate::{Message, Sampling};
use obelysk_protocol::circuit::sampling::SEED_LIMIT;
use obelysk_protocol::verifier::verdict::temperature_parts;
use obelysk_runtime::text::prompts::{Chat, PromptEncoder};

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
        Self::Messages(Chat { system }.messages(user))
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

/// Returns the sampling parameters for [`Request::sampled`](crate::Request::sampled) and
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
