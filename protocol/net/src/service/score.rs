//! The scoring service: the nodes run the model over given completions, and return the token lists
//! from which gaps and log-probabilities follow.
//!
//! It uses the [generation service](super::generate), with prompts that have a
//! [`Scoring`].
//!
//! A text with masks is alone in its request. Its client sends the masks as in generation, but
//! [several ahead](super::masks::MASKS_AHEAD).

use std::ops::Range;

use obelysk_protocol::circuit::decoding::{Decoding, DecodingError};
use obelysk_protocol::circuit::descriptor::{MAX_SEQUENCES, MAX_TOKENS};
use obelysk_protocol::circuit::lists::{
    self, ListsError, SequenceLists, Truncation, TruncationError,
};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use serde::{Deserialize, Serialize};

use super::generate::{Prompt, Request, Update, run_request};
use super::stages::SamplingParams;
use super::{Dialer, ServiceError};

/// Maximum [size](request_tokens) of the scored texts of one request. A token's lists have less than
/// 8 KiB on average, so this bounds the responses that a slow client leaves with the coordinator.
pub const MAX_REQUEST_TOKENS: usize = 1 << 16;
/// Maximum size of the lists in the payload of one frame.
pub const MAX_LISTS_BYTES: u64 = (lists::MAX_OUTPUT_VALUES * size_of::<i64>()) as u64;
/// Maximum number of words in the decodings of one request. With its tokens, they fit a header.
const MAX_REQUEST_WORDS: usize = 1 << 17;

/// What to measure about a given completion, and how far that has come.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Scoring {
    /// The top-k with which the completion was sampled.
    top_k: Option<u32>,
    /// Its top-p, in millionths.
    top_p: Option<u32>,
    /// The number of likeliest tokens to list, if log-probabilities are measured.
    pub top_logprobs: Option<u32>,
    /// The number of the completion's tokens that have their lists.
    pub done: usize,
    /// Whether the text was generated for the user who learns how long it takes. Stages may then
    /// reuse its matrix products, if they have run it for this credential.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_repeat: bool,
    /// The number of candidates in the bounded rows of those tokens.
    #[serde(default, skip_serializing_if = "is_zero")]
    listed: usize,
}

pub(super) fn is_zero<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// Returns what a scored text counts towards [`MAX_REQUEST_TOKENS`]. Growing lists can be as long in a
/// short completion as in the longest.
#[must_use]
pub fn request_tokens(text: &Prompt) -> usize {
    let grows = text.decoding().is_ok_and(|it| it.has_growing_lists());
    (text.ids.len() + text.completion.len()).max(if grows { MAX_TOKENS } else { 0 })
}

impl Scoring {
    const TOP_P_PARTS: f64 = 1e6;

    /// Creates the options of a completion that has no lists yet.
    #[must_use]
    pub fn new(truncation: Option<Truncation>, top_logprobs: Option<u32>) -> Self {
        Self {
            top_k: truncation.map(Truncation::top_k),
            top_p: truncation.map(|limits| (limits.top_p() * Self::TOP_P_PARTS).round() as u32),
            top_logprobs,
            done: 0,
            is_repeat: false,
            listed: 0,
        }
    }

    /// Returns the top-k and top-p.
    ///
    /// # Errors
    /// [`TruncationError`] if a peer sent values that are out of range.
    pub fn truncation(self) -> Result<Option<Truncation>, TruncationError> {
        let top_p = self.top_p.map(|parts| f64::from(parts) / Self::TOP_P_PARTS);
        Truncation::new(self.top_k, top_p)
    }

    /// Returns the decoding that these options state for a text with this sampling.
    pub(super) fn decoding(
        self,
        sampling: Option<SamplingParams>,
    ) -> Result<Decoding, DecodingError> {
        let truncation = self.truncation().map_err(|_| DecodingError::Malformed)?;
        Ok(Decoding::new(sampling.map(Into::into))
            .with_truncation(truncation)
            .with_top_logprobs(self.top_logprobs))
    }
}

/// The index of a token that no list can state: its gap is too large, or it is not among the
/// candidates of its decoding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TooFar(usize);

impl TooFar {
    /// Refers to this token of a completion, counted from 0.
    #[must_use]
    pub const fn new(index: usize) -> Self {
        Self(index)
    }

    /// Returns the token's index in its completion.
    #[must_use]
    pub const fn index(self) -> usize {
        self.0
    }
}

/// The result for consecutive tokens of one completion.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct ScoredTokens {
    /// The tokens' indices in the completion.
    pub tokens: Range<usize>,
    /// Their lists, encoded as in a statement whose only completion is these tokens. They lack the
    /// masks and the options of bounded rows, which the receiver has, and which could overflow a header.
    lists: Vec<i64>,
    /// Growing lists could overflow it too, so they travel at the end of the frame's payload. This is
    /// then their number of values.
    #[serde(default, skip_serializing_if = "is_zero")]
    payload_values: usize,
    /// The token at which scoring ended without a result.
    too_far: Option<TooFar>,
}

impl ScoredTokens {
    /// Encodes a result. Its lists count tokens from the start of `tokens`.
    #[must_use]
    pub fn new(tokens: Range<usize>, mut result: Result<SequenceLists, TooFar>) -> Self {
        let mut grows = false;
        if let Some(rows) = result.as_mut().ok().and_then(|it| it.bounded.as_mut()) {
            grows = std::mem::take(&mut rows.rules).has_growing_lists();
        }
        let too_far = result.as_ref().err().copied();
        let lists = lists::encode(result.ok().as_slice());
        Self {
            tokens,
            too_far,
            payload_values: if grows { lists.len() } else { 0 },
            lists,
        }
    }

    /// Moves the lists that do not travel in a frame's header to the end of its payload.
    pub fn append_payload(parts: &mut [Self], payload: &mut Vec<u8>) {
        for part in parts.iter_mut().filter(|part| part.payload_values > 0) {
            payload.extend(part.lists.drain(..).flat_map(i64::to_le_bytes));
        }
    }

    /// Returns the number of bytes that these parts announce at the end of their frame's payload.
    #[must_use]
    pub fn payload_bytes(parts: &[Self]) -> usize {
        let bytes = |part: &Self| part.payload_values.saturating_mul(size_of::<i64>());
        parts.iter().map(bytes).fold(0, usize::saturating_add)
    }

    /// Undoes [`Self::append_payload`].
    ///
    /// # Errors
    /// The payload is too short.
    pub fn take_payload(parts: &mut [Self], payload: &mut Vec<u8>) -> Result<(), ListsError> {
        let start = payload.len().checked_sub(Self::payload_bytes(parts));
        let bytes = payload.split_off(start.ok_or(ListsError::Malformed("they are cut off"))?);
        payload.shrink_to_fit();
        let mut values = bytes.as_chunks().0.iter().copied().map(i64::from_le_bytes);
        for part in parts.iter_mut().filter(|part| part.payload_values > 0) {
            part.lists = values.by_ref().take(part.payload_values).collect();
        }
        Ok(())
    }

    /// Returns the token at which scoring ended without a result.
    #[must_use]
    pub const fn too_far(&self) -> Option<TooFar> {
        self.too_far
    }

    /// Checks that these are the next tokens of `text`, with well-formed lists of the requested
    /// kind. Then records the progress in `text`, and returns the lists.
    ///
    /// # Errors
    /// [`ListsError`] otherwise, in which case `text` is unchanged.
    pub fn apply_to(&self, text: &mut Prompt) -> Result<SequenceLists, ListsError> {
        let unexpected = || ListsError::Malformed("they are not the requested ones");
        let is_next = |scoring: &Scoring| !text.finished && scoring.done == self.tokens.start;
        let mut scoring = text.scoring.filter(is_next).ok_or_else(unexpected)?;
        let served = text.completion.get(self.tokens.clone());
        let served = served
            .filter(|ids| !ids.is_empty())
            .ok_or_else(unexpected)?;
        let statement = PublicInput {
            ids: served.to_vec(),
            sequences: vec![Sequence {
                prompt: 0,
                completion: served.len() as u32,
                sampling: text.sampling.map(Into::into),
            }],
            output: self.lists.clone(),
        };
        let mut lists = lists::decode(&statement)?.pop().unwrap_or_default();
        let decoding = text.decoding().map_err(|_| unexpected())?;
        if let Some(rows) = &mut lists.bounded {
            rows.rules = decoding.rules();
        }
        let is_as_requested = match self.too_far {
            Some(TooFar(index)) => self.tokens.contains(&index),
            None => lists.has_form_of(&decoding, text.is_masked),
        };
        if !is_as_requested || !lists.masks.is_empty() {
            return Err(unexpected());
        }
        text.masks.drain(..self.tokens.len().min(text.masks.len()));
        scoring.done = self.tokens.end;
        scoring.listed = scoring.listed.saturating_add(lists.candidate_count());
        text.scoring = Some(scoring);
        // No proof has room for more, and the client sees that in the lists so far.
        let is_too_long = scoring.listed > lists::max_candidates(text.is_masked);
        text.finished =
            self.too_far.is_some() || is_too_long || scoring.done == text.completion.len();
        Ok(lists)
    }
}

/// Returns the lists of each text, which must come from [`Prompt::to_score`], without its masks.
/// Reports progress and status to `on_update`.
///
/// The lists come from untrusted nodes, and are unverified until a proof of them passes.
///
/// # Errors
/// As [`generate`](super::generate::generate).
pub async fn score(
    dialer: &mut Dialer,
    model: [u8; 32],
    mut texts: &[Prompt],
    on_update: &mut (dyn FnMut(&Update) + Send),
) -> Result<Vec<Result<SequenceLists, TooFar>>, ServiceError> {
    let mut results = Vec::new();
    while !texts.is_empty() {
        let (group, rest) = texts.split_at(texts_per_request(texts));
        texts = rest;
        let mut parts = vec![Vec::new(); group.len()];
        let mut collect = |update: &Update| {
            if let Update::Scored { prompt, part } = update {
                parts[*prompt].push(part.clone());
            }
            on_update(update);
        };
        let mut request = Request::new(model, group.to_vec(), Vec::new());
        run_request(dialer, &mut request, None, &mut collect).await?;
        for (text, parts) in group.iter().zip(parts) {
            results.push(match parts.last().and_then(|part| part.too_far) {
                Some(too_far) => Err(too_far),
                None => Ok(join(text.clone(), &parts)?),
            });
        }
    }
    Ok(results)
}

/// Returns how many of the first texts fit into one request, and at least 1.
fn texts_per_request(texts: &[Prompt]) -> usize {
    if texts.first().is_some_and(|text| text.is_masked) {
        return 1;
    }
    let mut tokens = 0;
    let mut words = 0;
    let fitting = texts.iter().take(MAX_SEQUENCES).take_while(|text| {
        tokens += request_tokens(text);
        words += text.decoding_words.as_ref().map_or(0, Vec::len);
        !text.is_masked && tokens <= MAX_REQUEST_TOKENS && words <= MAX_REQUEST_WORDS
    });
    fitting.count().max(1)
}

/// Concatenates the lists of a text's parts.
fn join(mut text: Prompt, parts: &[ScoredTokens]) -> Result<SequenceLists, ListsError> {
    let mut whole = SequenceLists::default();
    for part in parts {
        whole.append(part.apply_to(&mut text)?, part.tokens.start);
    }
    Ok(whole)
}

impl From<ListsError> for ServiceError {
    fn from(error: ListsError) -> Self {
        Self::Invalid(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use obelysk_protocol::circuit::decoding::Candidate;
    use obelysk_protocol::circuit::lists::{BoundedRows, ListedToken, TokenList};

    use super::*;

    const GOLDEN_TEXT: &str = r#"{"ids":[1],"completion":[2,3,4],"max_tokens":3,"sampling":null,"finished":false,"scoring":{"top_k":null,"top_p":null,"top_logprobs":null,"done":0}}"#;
    const GOLDEN_UPDATE: &str = r#"{"scored":{"prompt":0,"part":{"tokens":{"start":2,"end":3},"lists":[4294967297,0,0,1,0,4294967305,-4294967292],"too_far":null}}}"#;

    fn text(top_logprobs: Option<u32>) -> Prompt {
        let scoring = Scoring::new(None, top_logprobs);
        Prompt::given(&[1, 2, 3, 4], Sequence::greedy(1, 3), scoring)
    }

    /// Returns lists in which the model prefers token 9 to token 4 at this index.
    fn gap_at(index: u32) -> SequenceLists {
        let mut lists = SequenceLists::default();
        let list = TokenList::new(9, vec![ListedToken::new(4, -1)]);
        lists.choices.insert(index, list);
        lists
    }

    fn exact(tokens: Range<usize>) -> ScoredTokens {
        ScoredTokens::new(tokens, Ok(SequenceLists::default()))
    }

    #[test]
    fn parts_have_their_golden_form_and_join_to_the_lists_of_the_whole_text() {
        let part = ScoredTokens::new(2..3, Ok(gap_at(0)));
        assert_eq!(
            join(text(None), &[exact(0..2), part.clone()]),
            Ok(gap_at(2))
        );
        let update = Update::Scored { prompt: 0, part };
        assert_eq!(serde_json::to_string(&update).unwrap(), GOLDEN_UPDATE);
        assert_eq!(serde_json::to_string(&text(None)).unwrap(), GOLDEN_TEXT);
    }

    #[test]
    fn parts_that_were_not_requested_are_refused() {
        for (top_logprobs, part) in [
            (None, exact(1..2)),
            (None, exact(0..0)),
            (None, exact(0..4)),
            (Some(1), exact(0..3)),
            (None, ScoredTokens::new(0..1, Ok(gap_at(0)))),
            (None, ScoredTokens::new(0..1, Err(TooFar(1)))),
        ] {
            let mut scored = text(top_logprobs);
            assert!(part.apply_to(&mut scored).is_err(), "{part:?}");
            assert_eq!(scored, text(top_logprobs));
        }
    }

    #[test]
    fn a_part_leaves_out_the_bias_and_must_have_the_form_of_its_decoding() {
        let biases = (0..1000).map(|id| (id, 1.0));
        let decoding = Decoding::default().with_logit_bias(biases).unwrap();
        let biased = Prompt::to_score(&[1, 2], Sequence::greedy(1, 1), &decoding, &[], false);
        let mut rows = BoundedRows::new(&decoding);
        rows.candidates.push(vec![Candidate::new(2, 7)]);
        let mut lists = SequenceLists::default();
        lists.bounded = Some(rows);
        let part = ScoredTokens::new(0..1, Ok(lists.clone()));
        assert!(part.lists.len() < 10);
        assert!(part.apply_to(&mut text(None)).is_err());
        assert!(exact(0..1).apply_to(&mut biased.clone()).is_err());
        assert_eq!(join(biased, &[part]), Ok(lists));
    }

    #[test]
    fn long_batches_are_divided_among_requests() {
        let long = Prompt::new(vec![1; MAX_REQUEST_TOKENS / 2], 1, None);
        assert_eq!(texts_per_request(&[long.clone(), long, text(None)]), 2);
        let many = vec![text(None); MAX_SEQUENCES + 1];
        assert_eq!(texts_per_request(&many), MAX_SEQUENCES);
        let mut masked = text(None);
        masked.is_masked = true;
        let mixed = [text(None), text(None), masked, text(None)];
        assert_eq!(
            [0, 2].map(|first| texts_per_request(&mixed[first..])),
            [2, 1]
        );
    }
}
