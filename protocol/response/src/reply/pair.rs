//! Tokenises a reranker's query and document, and truncates them if the request asks for that.
//!
//! The server, audits and verifiers all truncate here, so a proof covers exactly the tokens that
//! the request determines.

use obelysk_text::tokenizer::Tokenize;
use serde::{Deserialize, Serialize};

/// A query and a document, in the form that the log stores.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct TextPair {
    #[serde(rename = "pair")]
    pub(super) texts: [String; 2],
    /// The limit on all tokens, the special ones included.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) max_tokens: Option<u32>,
    /// The limit on the document's own tokens.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) max_document_tokens: Option<u32>,
}

impl TextPair {
    /// Returns the ids with their special tokens and token types, or `None` if the tokenizer fails
    /// or the limit leaves no room for text.
    pub(super) fn encode(&self, tokenizer: &dyn Tokenize) -> Option<Vec<u32>> {
        let [query, document] = &self.texts;
        let mut ids = tokenizer.pair_to_ids(query, document)?;
        let Some(max_tokens) = self.max_tokens else {
            return Some(ids);
        };
        // The special tokens stand before, between and after the texts. A probe in place of each
        // text shows where that text begins.
        let special = tokenizer.pair_to_ids("", "")?;
        let start = |query, document| {
            let probe = tokenizer.pair_to_ids(query, document)?;
            let shared = probe.iter().zip(&special).take_while(|(a, b)| a == b);
            (probe.len() > special.len()).then(|| shared.count())
        };
        let query_tokens = tokenizer.to_ids(query, false)?.len();
        let document_tokens = ids.len().checked_sub(special.len() + query_tokens)?;
        let wanted = document_tokens.min(self.max_document_tokens.unwrap_or(u32::MAX) as usize);
        let room = (max_tokens as usize).saturating_sub(special.len());
        let [query_kept, document_kept] = share([query_tokens, wanted], room);
        let query_start = start("a", "")?;
        let document_start = start("", "a")?;
        if room == 0 || document_start < query_start {
            return None;
        }
        let document_start = document_start + query_tokens;
        ids.drain(document_start + document_kept..document_start + document_tokens);
        ids.drain(query_start + query_kept..query_start + query_tokens);
        Some(ids)
    }
}

/// Divides `room` between two texts by shortening the longer one first, as `transformers` does.
fn share([first, second]: [usize; 2], room: usize) -> [usize; 2] {
    let shorter = first.min(second).min(room / 2);
    let longer = first.max(second).min(room - shorter);
    if first > second {
        [longer, shorter]
    } else {
        [shorter, longer]
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokenizers::TruncationParams;

    #[test]
    fn pairs_are_truncated_as_by_the_tokenizer_itself() {
        let file = include_bytes!("../../../../tests/golden/classifier-1/tokenizer.json");
        let tokenizer = obelysk_text::tokenizer::parse(file).unwrap();
        let text = |words: usize| ["a ", "b ", "c "].repeat(9)[..words].concat();
        for max_tokens in [4, 5, 8, 13, 40] {
            let mut reference = tokenizer.clone();
            let params = TruncationParams {
                max_length: max_tokens as usize,
                ..TruncationParams::default()
            };
            reference.with_truncation(Some(params)).unwrap();
            for (query, document) in (1..12).flat_map(|q| (0..12).map(move |d| (q, d))) {
                let pair = TextPair {
                    texts: [text(query), text(document)],
                    max_tokens: Some(max_tokens),
                    max_document_tokens: None,
                };
                let expected = reference.pair_to_ids(&text(query), &text(document));
                assert_eq!(pair.encode(&tokenizer), expected, "{pair:?}");
            }
        }
        let pair = TextPair {
            texts: [text(5), text(9)],
            max_tokens: Some(u32::MAX),
            max_document_tokens: Some(2),
        };
        let expected = tokenizer.pair_to_ids(&text(5), &text(2));
        assert_eq!(pair.encode(&tokenizer), expected);
        let max_tokens = Some(3);
        assert_eq!(TextPair { max_tokens, ..pair }.encode(&tokenizer), None);
    }
}
