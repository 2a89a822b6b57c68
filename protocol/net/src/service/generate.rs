//! The generation service: a client sends prompts to the coordinator, which streams tokens back as
//! the nodes produce them.
//!
//! Each stream carries one request, and closing the stream cancels it. The coordinator does not
//! persist requests, so after a restart the client resends the request with the tokens received so
//! far.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use obelysk_protocol::circuit::decoding::{Decoding, DecodingError};
use obelysk_protocol::circuit::lists::TokenMask;
use obelysk_protocol::circuit::{Sampling, Sequence};
use serde::{Deserialize, Serialize};

use super::masks::{MASKS_AHEAD, MaskSource, send_mask};
use super::score::{MAX_LISTS_BYTES, ScoredTokens, Scoring};
use super::stages::SamplingParams;
use super::{Dialer, LeaderStream, ServiceError, receive, send};
use crate::error::TransportError;
use crate::identity::Id;

pub use super::masks::NextMask;

/// The service's name. For a prompt whose tokens are chosen from masks, the client sends a frame with
/// the mask before each token.
pub const SERVICE: &str = "generate/1";
/// Time to keep reconnecting after losing a coordinator that accepted the request. A restart takes
/// seconds; a new machine takes minutes.
pub const RECONNECT_TIMEOUT: Duration = Duration::from_secs(600);
const RECONNECT_PAUSE: Duration = Duration::from_millis(500);

/// A prompt and its completion so far.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Prompt {
    /// The prompt's token ids.
    pub ids: Vec<u32>,
    /// The tokens generated so far.
    pub completion: Vec<u32>,
    /// Maximum number of tokens in the completion.
    pub max_tokens: usize,
    /// Sampling parameters, or `None` for greedy decoding.
    pub sampling: Option<SamplingParams>,
    /// Whether the completion has ended.
    pub finished: bool,
    /// Whether a token so far was [out of range](TokenNotes::out_of_range). Only the client keeps it.
    #[serde(skip)]
    pub is_out_of_range: bool,
    /// Whether a token so far followed a [wraparound](TokenNotes::wrapped). Only the client keeps it.
    #[serde(skip)]
    pub has_wrapped: bool,
    /// What to measure, if the completion is given instead of generated.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub scoring: Option<Scoring>,
    /// Whether each token waits for a mask from the client.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_masked: bool,
    /// The words of the whole [`Decoding`], if the other fields cannot express it. Its sampling equals
    /// [`Self::sampling`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub decoding_words: Option<Vec<u32>>,
    /// The masks of the next tokens: at a client that scores, all that remain, and at the coordinator
    /// those that have arrived. They travel in frames of their own.
    #[serde(skip)]
    pub masks: VecDeque<TokenMask>,
    /// Lets the prompt start from the rows of other prompts with the same scope, and they from its
    /// rows, if they have the same credential. A scope is secret: a client with it could infer its
    /// prompts from response times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cache_scope: Option<Id<32>>,
}

impl Prompt {
    /// Creates a prompt with an empty completion.
    #[must_use]
    pub fn new(ids: Vec<u32>, max_tokens: usize, sampling: Option<Sampling>) -> Self {
        Self {
            ids,
            completion: Vec::new(),
            max_tokens,
            sampling: sampling.map(Into::into),
            finished: max_tokens == 0,
            is_out_of_range: false,
            has_wrapped: false,
            scoring: None,
            is_masked: false,
            decoding_words: None,
            masks: VecDeque::new(),
            cache_scope: None,
        }
    }

    /// Creates a prompt whose tokens are chosen with any decoding. Its log-probabilities are
    /// [scored](Self::to_score) afterwards.
    #[must_use]
    pub fn with_decoding(ids: Vec<u32>, max_tokens: usize, decoding: &Decoding) -> Self {
        let decoding = decoding.clone().with_top_logprobs(None);
        Self {
            decoding_words: (!decoding.is_plain()).then(|| decoding.to_words()),
            ..Self::new(ids, max_tokens, decoding.sampling())
        }
    }

    /// Creates a text to [score](super::score) without a decoding. `ids` has its
    /// prompt, followed by its completion.
    #[must_use]
    pub fn given(ids: &[u32], sequence: Sequence, scoring: Scoring) -> Self {
        let (prompt, completion) = ids.split_at(ids.len().min(sequence.prompt as usize));
        Self {
            completion: completion.to_vec(),
            scoring: Some(scoring),
            ..Self::new(prompt.to_vec(), completion.len(), sequence.sampling)
        }
    }

    /// Creates a text to [score](super::score), whose completion was chosen with this decoding from
    /// these masks, if there are any. `sequence` gives only the lengths. For `is_repeat`, see
    /// [`Scoring::is_repeat`].
    #[must_use]
    pub fn to_score(
        ids: &[u32],
        sequence: Sequence,
        decoding: &Decoding,
        masks: &[TokenMask],
        is_repeat: bool,
    ) -> Self {
        let mut scoring = Scoring::new(decoding.truncation(), decoding.top_logprobs());
        scoring.is_repeat = is_repeat;
        let mut text = Self::given(ids, sequence, scoring);
        text.sampling = decoding.sampling().map(Into::into);
        text.is_masked = !masks.iter().all(TokenMask::is_free);
        if text.is_masked {
            text.masks = masks.iter().cloned().collect();
            // The coordinator waits for exactly one mask for each token.
            text.masks.resize(text.completion.len(), TokenMask::free());
        }
        // Only these texts need more than `scoring` and `sampling` say.
        if text.is_masked
            || decoding.has_growing_lists()
            || text.decoding().as_ref() != Ok(decoding)
        {
            text.decoding_words = Some(decoding.to_words());
        }
        text
    }

    /// Returns how the completion's tokens are chosen, and what is measured about them.
    ///
    /// # Errors
    /// [`DecodingError`] if a peer sent an invalid decoding.
    pub fn decoding(&self) -> Result<Decoding, DecodingError> {
        let sampling = self.sampling.map(Sampling::from);
        let decoding = match (&self.decoding_words, self.scoring) {
            (Some(words), _) => Decoding::from_words(words)?,
            (None, Some(scoring)) => scoring.decoding(self.sampling)?,
            (None, None) => Decoding::new(sampling),
        };
        (decoding.sampling() == sampling)
            .then_some(decoding)
            .ok_or(DecodingError::Malformed)
    }

    /// Returns the masks of the next `count` tokens, as far as they are here.
    #[must_use]
    pub fn next_masks(&self, count: usize) -> Vec<TokenMask> {
        self.masks.iter().take(count).cloned().collect()
    }

    /// Returns a copy for a record, in which the masks would take too much memory.
    #[must_use]
    pub fn without_masks(&self) -> Self {
        Self {
            masks: VecDeque::new(),
            ..self.clone()
        }
    }
}

/// The source of the drafts for speculative decoding. It affects only speed, never a token.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum DraftSource {
    /// Repetitions in the prompt and the completion so far.
    #[default]
    Prompt,
    /// No drafts.
    None,
    /// The published model with this name or id.
    Model(String),
}

impl DraftSource {
    fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

impl From<&str> for DraftSource {
    fn from(text: &str) -> Self {
        match text {
            "prompt" => Self::Prompt,
            "none" => Self::None,
            name => Self::Model(name.to_owned()),
        }
    }
}

/// A request for completions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Request {
    /// The id of the model to generate with.
    pub model: Id<32>,
    /// The prompts to complete, each with its progress.
    pub prompts: Vec<Prompt>,
    /// Tokens that end a completion.
    pub end_tokens: Vec<u32>,
    /// The source of drafts.
    #[serde(default, skip_serializing_if = "DraftSource::is_default")]
    pub draft: DraftSource,
    /// Identifies the request when it is sent again, so that no token is billed twice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<Id<16>>,
}

impl Request {
    /// Creates a request to complete these prompts.
    #[must_use]
    pub const fn new(model: [u8; 32], prompts: Vec<Prompt>, end_tokens: Vec<u32>) -> Self {
        Self {
            model: Id(model),
            prompts,
            end_tokens,
            draft: DraftSource::Prompt,
            id: None,
        }
    }
}

/// The facts that travel with a generated token.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct TokenNotes {
    /// Whether a value left the model's calibrated range in the text before this token.
    pub out_of_range: bool,
    /// Whether such a value wrapped around, so that the token says nothing about the float model's.
    pub wrapped: bool,
    /// Number of candidates that a proof lists for the token, if its lists grow.
    pub listed: u32,
}

impl TokenNotes {
    fn is_empty(&self) -> bool {
        *self == Self::default()
    }
}

/// A frame of the response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Update {
    /// The next token of a completion.
    Token {
        /// The prompt's index in the request.
        prompt: usize,
        /// The generated token's id.
        id: u32,
        /// Whether this is the completion's last token.
        last: bool,
        /// Whether an accepted draft saved this token's round trip through the stages.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        speculated: bool,
        /// The stages' notes on the token.
        #[serde(default, skip_serializing_if = "TokenNotes::is_empty")]
        notes: TokenNotes,
    },
    /// A prompt starts from rows that the nodes already have. Only a prompt with a
    /// [scope](Prompt::cache_scope) gets this.
    Cached {
        /// The prompt's index in the request.
        prompt: usize,
        /// Number of tokens that need no computing.
        tokens: usize,
    },
    /// The lists of the next tokens of a given completion.
    Scored {
        /// The prompt's index in the request.
        prompt: usize,
        /// The tokens and their lists.
        part: ScoredTokens,
    },
    /// A human-readable explanation of why the request is waiting or slow.
    Status(String),
    /// The request failed, with cause and remedy.
    Failed(String),
    /// The request failed, but may succeed later. Only a request that scores gets this.
    Unavailable(String),
    /// The request was refused, because its credential has used up a quota.
    OverQuota(String),
}

/// Completes the request's prompts in place, and reports each token and status to `on_update`.
///
/// Nothing is proved yet: the tokens come from untrusted nodes, and are unverified until a proof of
/// them passes.
///
/// # Errors
/// [`ServiceError`] if the coordinator cannot be reached, refuses the request or sends an invalid
/// update. If the coordinator is lost
/// after accepting the request, reconnection is attempted for ten minutes.
pub async fn generate(
    dialer: &mut Dialer,
    request: &mut Request,
    on_update: &mut (dyn FnMut(&Update) + Send),
) -> Result<(), ServiceError> {
    run_request(dialer, request, None, on_update).await
}

/// Like [`generate`], for a request with one prompt, whose tokens are chosen from masks. The
/// completion also ends where `masks` has no next mask.
///
/// # Errors
/// As [`generate`] and [`MaskSource::after`].
pub async fn generate_masked(
    dialer: &mut Dialer,
    request: &mut Request,
    masks: &mut MaskSource,
    on_update: &mut (dyn FnMut(&Update) + Send),
) -> Result<(), ServiceError> {
    request
        .prompts
        .iter_mut()
        .for_each(|prompt| prompt.is_masked = true);
    run_request(dialer, request, Some(masks), on_update).await
}

/// Sends the request until all its prompts are finished.
/// `on_update` receives only updates that fit the request.
pub(super) async fn run_request(
    dialer: &mut Dialer,

    request: &mut Request,
    mut masks: Option<&mut MaskSource>,
    on_update: &mut (dyn FnMut(&Update) + Send),
) -> Result<(), ServiceError> {
    request.id = crate::submit::submission_key().ok().map(Id);
    let mut last_contact: Option<Instant> = None;
    while request.prompts.iter().any(|prompt| !prompt.finished) {
        let outcome = match dialer.open(SERVICE).await {
            Ok(mut stream) => {
                let masks = masks.as_deref_mut();
                let outcome = stream_completions(&mut stream, request, masks, on_update).await;
                stream.close().await;
                // The coordinator was not lost, so the caller decides whether to try again.
                if matches!(outcome, Err(ServiceError::Unavailable(_))) {
                    return outcome;
                }
                last_contact = Some(Instant::now());
                if let Some(error) = outcome.as_ref().err().filter(|error| error.is_temporary()) {
                    on_update(&Update::Status(format!(
                        "the coordinator is unreachable ({error}); the tokens so far are kept"
                    )));
                }
                outcome
            }
            Err(error) => Err(error),
        };
        match outcome {
            Err(error)
                if error.is_temporary()
                    && last_contact.is_some_and(|at| at.elapsed() < RECONNECT_TIMEOUT) =>
            {
                tokio::time::sleep(RECONNECT_PAUSE).await;
            }
            outcome => outcome?,
        }
    }
    Ok(())
}

/// Sends the request on one stream, and applies updates until every completion has ended.
async fn stream_completions(
    stream: &mut LeaderStream,

    request: &mut Request,
    mut masks: Option<&mut MaskSource>,
    on_update: &mut (dyn FnMut(&Update) + Send),
) -> Result<(), ServiceError> {
    send(&mut stream.send, request, &[]).await?;
    let mut sent_mask = None;
    // The number of a scored text's next masks that the coordinator has.
    let mut sent_ahead = 0;
    while request.prompts.iter().any(|prompt| !prompt.finished) {
        if let [text] = &request.prompts[..] {
            for mask in text.masks.iter().take(MASKS_AHEAD).skip(sent_ahead) {
                // As below, a reason for a failure is still to be received.
                let _ = send_mask(&mut stream.send, mask).await;
                sent_ahead += 1;
            }
        }
        if let [prompt] = &mut request.prompts[..]
            && let Some(masks) = &mut masks
            && sent_mask.is_none()
        {
            let Some(mask) = masks.after(&prompt.completion).await? else {
                prompt.finished = true;
                break;
            };
            // A coordinator that stopped reading has sent the reason, which is received below.
            let _ = send_mask(&mut stream.send, &mask).await;
            sent_mask = Some(mask);
        }
        let (mut update, mut payload) = receive(&mut stream.recv, MAX_LISTS_BYTES)
            .await?
            .ok_or(TransportError::Truncated("before the last token"))?;
        if let Update::Scored { part, .. } = &mut update {
            ScoredTokens::take_payload(std::slice::from_mut(part), &mut payload)?;
        }
        match &update {
            Update::Token {
                prompt,
                id,
                last,
                notes,
                ..
            } => {
                let is_allowed = sent_mask.take().is_none_or(|mask| mask.allows(*id));
                let expects_token = |prompt: &&mut Prompt| {
                    !prompt.finished
                        && is_allowed
                        && prompt.scoring.is_none()
                        && (*last || prompt.completion.len() + 1 < prompt.max_tokens)
                };
                let prompt = request.prompts.get_mut(*prompt).filter(expects_token);
                let prompt = prompt.ok_or_else(|| {
                    ServiceError::Invalid("a token that was not requested".to_owned())
                })?;
                prompt.completion.push(*id);
                prompt.finished = *last;
                prompt.is_out_of_range |= notes.out_of_range;
                prompt.has_wrapped |= notes.wrapped;
            }
            Update::Scored { prompt, part } => {
                let text = request.prompts.get_mut(*prompt).ok_or_else(|| {
                    ServiceError::Invalid("lists of a text that was not sent".to_owned())
                })?;
                part.apply_to(text)?;
                sent_ahead = sent_ahead.saturating_sub(part.tokens.len());
            }
            Update::Failed(reason) => return Err(ServiceError::refused(reason)),
            Update::Unavailable(reason) => return Err(ServiceError::Unavailable(reason.clone())),
            Update::OverQuota(reason) => return Err(ServiceError::OverQuota(reason.clone())),
            Update::Status(_) | Update::Cached { .. } => {}
        }
        on_update(&update);
    }
    Ok(())
}
