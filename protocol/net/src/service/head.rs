//! Encodes and decodes what a chunk asks of the model's head: tokens, or token lists.
//!
//! The coordinator uses the smallest [`ChunkKind`] that can express a request.
//! A node reads every kind as one [`HeadRequest`].

use std::ops::Range;

use obelysk_protocol::circuit::Sampling;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingError};
use obelysk_protocol::circuit::lists::TokenMask;
use serde::{Deserialize, Serialize};

use super::generate::Prompt;
use super::stages::{ChunkKind, SamplingParams};

/// The lengths of the parts that follow a chunk's rows in the payload, in this order.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TextLengths {
    /// The words of [`Decoding::to_words`].
    decoding_words: usize,
    prompt_tokens: usize,
    completion_tokens: usize,
    /// The words of each requested token's mask, or 0 if that is free. Empty without masks.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    mask_words: Vec<usize>,
}

/// A request to the head, as it is sent.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct EncodedRequest {
    /// The kind of the chunk.
    pub kind: ChunkKind,
    /// The bytes that follow the chunk's rows in the payload.
    pub suffix: Vec<u8>,
}

impl EncodedRequest {
    /// Requests the token after each of the last `count` rows of `text`, whose completion in those
    /// rows is `fed`. A mask applies to a single token.
    #[must_use]
    pub fn tokens(text: &Prompt, fed: &[u32], count: usize, mask: Option<&TokenMask>) -> Self {
        // A free position is an ordinary token to the stage.
        let mask = mask.filter(|mask| !mask.is_free());
        if let Some(decoding) = &text.decoding_words {
            let masks = mask.map_or(&[][..], std::slice::from_ref);
            let (text, suffix) = encode_text(decoding, &text.ids, fed, masks);
            let kind = ChunkKind::Decoded { count, text };
            return Self { kind, suffix };
        }
        let prompt_tokens = text.ids.len();
        let kind = match (mask, text.sampling) {
            (Some(mask), sampling) => ChunkKind::Masked {
                prompt_tokens,
                mask_words: mask.words().len(),
                sampling,
            },
            (None, sampling) if count > 1 => ChunkKind::Drafted {
                draft_tokens: count - 1,
                prompt_tokens,
                sampling,
            },
            (None, Some(sampling)) => ChunkKind::Sampled(sampling, prompt_tokens),
            (None, None) => ChunkKind::Greedy,
        };
        let has_prompt = mask.is_some() || text.sampling.is_some();
        let prompt = has_prompt.then_some(text.ids.as_slice());
        let suffix = to_bytes(prompt.into_iter().chain(mask.map(TokenMask::words)));
        Self { kind, suffix }
    }

    /// Requests the lists of these tokens of a given completion. If the text is masked, `masks` has
    /// one for each. Returns `None` if the text is not scored, or lacks the tokens.
    #[must_use]
    pub fn lists(text: &Prompt, tokens: Range<usize>, masks: &[TokenMask]) -> Option<Self> {
        let mut scoring = text.scoring?;
        let completion = text.completion.get(..tokens.end)?;
        if let Some(decoding) = &text.decoding_words {
            let (text, suffix) = encode_text(decoding, &text.ids, completion, masks);
            let first = tokens.start;
            let kind = ChunkKind::Listed { first, text };
            return Some(Self { kind, suffix });
        }
        scoring.done = tokens.start;
        let kind = ChunkKind::Scored {
            prompt_tokens: text.ids.len(),
            end: tokens.end,
            sampling: text.sampling,
            scoring,
        };
        let suffix = to_bytes([text.ids.as_slice(), completion]);
        Some(Self { kind, suffix })
    }
}

fn encode_text(
    decoding: &[u32],
    prompt: &[u32],
    completion: &[u32],
    masks: &[TokenMask],
) -> (TextLengths, Vec<u8>) {
    let lengths = TextLengths {
        decoding_words: decoding.len(),
        prompt_tokens: prompt.len(),
        completion_tokens: completion.len(),
        mask_words: masks.iter().map(|mask| mask.words().len()).collect(),
    };
    let parts = [decoding, prompt, completion].into_iter();
    let bytes = to_bytes(parts.chain(masks.iter().map(TokenMask::words)));
    (lengths, bytes)
}

fn to_bytes<'a>(parts: impl IntoIterator<Item = &'a [u32]>) -> Vec<u8> {
    let words = parts.into_iter().flatten();
    words.flat_map(|word| word.to_le_bytes()).collect()
}

impl ChunkKind {
    /// Returns the number of tokens with which the last stage answers the chunk.
    #[must_use]
    pub const fn chosen_tokens(&self) -> usize {
        match self {
            Self::Greedy | Self::Sampled(..) | Self::Masked { .. } => 1,
            Self::Drafted { draft_tokens, .. } => draft_tokens.saturating_add(1),
            Self::Decoded { count, .. } => *count,
            Self::Text | Self::Padding(_) | Self::Scored { .. } | Self::Listed { .. } => 0,
        }
    }

    /// Returns whether the chunk's token follows those of all other chunks in the output.
    #[must_use]
    pub const fn is_answered_last(&self) -> bool {
        matches!(self, Self::Masked { .. })
    }

    /// Returns the completion's tokens whose lists the last stage returns, if it returns any.
    #[must_use]
    pub const fn listed_tokens(&self) -> Option<Range<usize>> {
        match self {
            Self::Scored { scoring, end, .. } => Some(scoring.done..*end),
            Self::Listed { first, text } => Some(*first..text.completion_tokens),
            _ => None,
        }
    }
}

/// A defect in a request to the head.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum HeadRequestError {
    /// The payload is too short.
    #[error("a forward pass lacks the text that it declares")]
    MissingText,
    /// There are masks, but not one for each requested token.
    #[error("a forward pass has masks that do not match its tokens")]
    Masks,
    /// The decoding cannot be read.
    #[error(transparent)]
    Decoding(#[from] DecodingError),
}

/// The text of a request to the head. The chunk's kind says which tokens or lists are wanted.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct HeadRequest {
    /// How the tokens are chosen.
    pub decoding: Decoding,
    /// The prompt. It may be empty if no choice depends on it.
    pub prompt: Vec<u32>,
    /// The beginning of the completion. It may be empty if no choice depends on it.
    pub completion: Vec<u32>,
    /// The mask of each requested token, or none.
    pub masks: Vec<TokenMask>,
}

impl HeadRequest {
    /// Removes a chunk's request from the start of `input`, which follows the chunk's rows. Returns
    /// `None` if the chunk asks nothing of the head.
    ///
    /// # Errors
    /// [`HeadRequestError`] if the request is malformed.
    pub fn take(kind: &ChunkKind, input: &mut &[i32]) -> Result<Option<Self>, HeadRequestError> {
        let mut take = |count: usize| -> Result<Vec<u32>, HeadRequestError> {
            let words = input.split_off(..count);
            let words = words.ok_or(HeadRequestError::MissingText)?;
            Ok(words.iter().map(|word| word.cast_unsigned()).collect())
        };
        let plain = |sampling: Option<SamplingParams>, prompt| Self {
            decoding: Decoding::new(sampling.map(Sampling::from)),
            prompt,
            completion: Vec::new(),
            masks: Vec::new(),
        };
        Ok(Some(match *kind {
            ChunkKind::Text | ChunkKind::Padding(_) => return Ok(None),
            ChunkKind::Greedy => plain(None, Vec::new()),
            ChunkKind::Sampled(sampling, tokens) => plain(Some(sampling), take(tokens)?),
            ChunkKind::Drafted {
                prompt_tokens,
                sampling,
                ..
            } => plain(sampling, take(sampling.map_or(0, |_| prompt_tokens))?),
            ChunkKind::Masked {
                prompt_tokens,
                mask_words,
                sampling,
            } => {
                let mut request = plain(sampling, take(prompt_tokens)?);
                request.masks = vec![TokenMask::from_words(take(mask_words)?)];
                request
            }
            ChunkKind::Scored {
                prompt_tokens,
                end,
                sampling,
                scoring,
            } => Self {
                decoding: scoring.decoding(sampling)?,
                prompt: take(prompt_tokens)?,
                completion: take(end)?,
                masks: Vec::new(),
            },
            ChunkKind::Decoded { ref text, .. } | ChunkKind::Listed { ref text, .. } => {
                // Of the tokens that a chunk chooses, only a single one can have a mask.
                let masked_tokens = match kind.listed_tokens() {
                    Some(tokens) => tokens.len(),
                    None => usize::from(kind.chosen_tokens() == 1),
                };
                if ![0, masked_tokens].contains(&text.mask_words.len()) {
                    return Err(HeadRequestError::Masks);
                }
                let mut request = Self {
                    decoding: Decoding::from_words(&take(text.decoding_words)?)?,
                    prompt: take(text.prompt_tokens)?,
                    completion: take(text.completion_tokens)?,
                    masks: Vec::new(),
                };
                for &words in &text.mask_words {
                    request.masks.push(match words {
                        0 => TokenMask::free(),
                        _ => TokenMask::from_words(take(words)?),
                    });
                }
                request
            }
        }))
    }
}

#[cfg(test)]
mod tests {
    use obelysk_protocol::circuit::Sequence;
    use obelysk_protocol::circuit::decoding::DecodingOption;

    use super::super::stages::from_payload;
    use super::*;

    const SAMPLING: Option<Sampling> = Some(Sampling {
        temperature: 3,
        seed: 4,
    });

    fn decoding(option: DecodingOption) -> Decoding {
        Decoding::new(SAMPLING).with_option(option, 0.5).unwrap()
    }

    /// Reads a request, and checks that it uses its whole payload and that no shorter one will do.
    fn read(request: &EncodedRequest) -> HeadRequest {
        let payload = from_payload(&request.suffix);
        for cut in 0..payload.len() {
            let outcome = HeadRequest::take(&request.kind, &mut &payload[..cut]);
            assert_eq!(outcome, Err(HeadRequestError::MissingText));
        }
        let mut input = payload.as_slice();
        let read = HeadRequest::take(&request.kind, &mut input);
        assert!(input.is_empty());
        read.unwrap().unwrap()
    }

    #[test]
    fn plain_requests_have_the_frames_of_earlier_releases() {
        let mask = TokenMask::from_iter([2]);
        let json = |request: &EncodedRequest| serde_json::to_string(&request.kind).unwrap();
        let text = Prompt::with_decoding(vec![7, 8], 5, &Decoding::new(SAMPLING));
        let masked = EncodedRequest::tokens(&text, &[9], 1, Some(&mask));
        let golden = r#"{"masked":{"prompt_tokens":2,"mask_words":1,"sampling":{"temperature":3,"seed":4}}}"#;
        assert_eq!(json(&masked), golden);
        assert_eq!(from_payload(&masked.suffix), [7, 8, 4]);
        assert_eq!(read(&masked).masks, [mask]);

        let top_p = decoding(DecodingOption::TopP).with_top_logprobs(Some(2));
        let top_p = top_p.with_option(DecodingOption::TopK, 64.0).unwrap();
        let text = Prompt::to_score(&[7, 8, 9], Sequence::greedy(1, 2), &top_p, &[], false);
        let scored = EncodedRequest::lists(&text, 1..2, &[]).unwrap();
        let golden = r#"{"scored":{"prompt_tokens":1,"end":2,"sampling":{"temperature":3,"seed":4},"scoring":{"top_k":64,"top_p":500000,"top_logprobs":2,"done":1}}}"#;
        assert_eq!(json(&scored), golden);
        assert_eq!(read(&scored).decoding, top_p);
    }

    #[test]
    fn a_decoding_reaches_the_head_with_its_text_and_masks() {
        let min_p = decoding(DecodingOption::MinP);
        let masks = [TokenMask::free(), TokenMask::from_iter([40])];
        let mut expected = HeadRequest {
            decoding: min_p.clone(),
            prompt: vec![7],
            completion: vec![8, 9, 40],
            masks: masks.to_vec(),
        };
        let text = Prompt::to_score(&[7, 8, 9, 40], Sequence::greedy(1, 3), &min_p, &[], false);
        let listed = EncodedRequest::lists(&text, 1..3, &masks).unwrap();
        assert_eq!(read(&listed), expected);
        let golden = r#"{"listed":{"first":1,"text":{"decoding_words":12,"prompt_tokens":1,"completion_tokens":3,"mask_words":[0,2]}}}"#;
        assert_eq!(serde_json::to_string(&listed.kind).unwrap(), golden);

        let text = Prompt::with_decoding(vec![7], 9, &min_p);
        let drafted = EncodedRequest::tokens(&text, &[8, 9, 40], 3, None);
        expected.masks.clear();
        assert_eq!(read(&drafted), expected);
        let golden = r#"{"decoded":{"count":3,"text":{"decoding_words":12,"prompt_tokens":1,"completion_tokens":3}}}"#;
        assert_eq!(serde_json::to_string(&drafted.kind).unwrap(), golden);

        let both = EncodedRequest::tokens(&text, &[8, 9], 2, masks.last());
        let outcome = HeadRequest::take(&both.kind, &mut &from_payload(&both.suffix)[..]);
        assert_eq!(outcome, Err(HeadRequestError::Masks));
    }
}
