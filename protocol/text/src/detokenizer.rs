//! Decodes token ids into text without hiding any of them.
//!
//! A tokenizer encodes a text as exactly one list of ids, but many lists decode to that text: lists
//! with extra special tokens, with ids that have no text, or with words split differently. A model
//! responds differently to each list, so a reader must know whether the displayed text identifies
//! the ids exactly.

use crate::tokenizer::{SECOND_TYPE_OFFSET, Tokenize};
use serde::Serialize;

/// A placeholder prefix: a text that every tokenizer can encode and that does not merge with
/// preceding text.
const ANCHOR: &str = "a";
/// The most tokens that are decoded together while each ends inside a character. This keeps the
/// time linear.
const MAX_PIECE_TOKENS: usize = 32;

/// The text decoded from a list of token ids.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DecodedText {
    /// The text. Special tokens are written out, unless the tokenizer adds them automatically when
    /// encoding.
    pub text: String,
    /// Whether encoding the text gives exactly the original ids.
    pub exact: bool,
}

/// Decodes token ids with a model's tokenizer, and checks whether the text round-trips.
pub struct Detokenizer<T> {
    tokenizer: T,
    /// The token ids of [`ANCHOR`].
    anchor: Vec<u32>,
}

fn without_types(ids: &[u32]) -> Vec<u32> {
    let token = |&id: &u32| id.checked_sub(SECOND_TYPE_OFFSET).unwrap_or(id);
    ids.iter().map(token).collect()
}

impl<T: Tokenize> Detokenizer<T> {
    /// Creates a detokenizer for the given tokenizer.
    pub fn new(tokenizer: T) -> Self {
        let anchor = tokenizer.to_ids(ANCHOR, false).unwrap_or_default();
        Self { tokenizer, anchor }
    }

    /// Returns the tokenizer.
    pub fn tokenizer(&self) -> &T {
        &self.tokenizer
    }

    /// Decodes ids that start at the beginning of a text. Two different lists of ids never have the
    /// same exact text.
    pub fn decode_full(&self, ids: &[u32]) -> DecodedText {
        let without_special = self.decode(ids, false);
        if self.encodes_to(&without_special, ids) {
            return DecodedText {
                text: without_special,
                exact: true,
            };
        }
        let with_special = self.decode_verbose(&[], ids);
        // The tokenizer's decoder drops a space at the start of a text, including text that follows
        // a leading special token, so also try decoding each run separately.
        let decoded_by_run: String = ids
            .chunk_by(|&a, &b| !self.is_special(a) && !self.is_special(b))
            .map(|run| self.decode_verbose(&[], run))
            .collect();
        let is_exact = |text: &String| {
            self.encodes_plain_to(text, ids) && !self.round_trips_without_special(text)
        };
        let exact = [&with_special, &decoded_by_run]
            .into_iter()
            .find(|text| is_exact(text))
            .cloned();
        DecodedText {
            exact: exact.is_some(),
            text: exact.unwrap_or(with_special),
        }
    }

    /// Decodes an encoder's input as one text. It is not exact if a token has the second type.
    pub fn decode_input(&self, ids: &[u32]) -> DecodedText {
        let tokens = without_types(ids);
        let mut decoded = self.decode_full(&tokens);
        decoded.exact &= tokens == ids;
        decoded
    }

    /// Returns the two texts that give exactly these ids, including their token types.
    pub fn decode_text_pair(&self, ids: &[u32]) -> Option<[String; 2]> {
        let tokens = without_types(ids);
        let [_, inner @ .., separator] = tokens.as_slice() else {
            return None;
        };
        let mut parts = inner.split(|token| token == separator);
        let texts = [parts.next()?, parts.next_back()?].map(|part| self.decode(part, true));
        (self.tokenizer.pair_to_ids(&texts[0], &texts[1])? == ids).then_some(texts)
    }

    /// Decodes ids that follow the tokens in `before`, with all special tokens written out. The
    /// decoder's special handling of the start of a text does not apply to them.
    pub fn decode_continuation(&self, before: &[u32], ids: &[u32]) -> DecodedText {
        let text = self.decode_verbose(before, ids);
        let exact =
            self.encodes_plain_to(&text, ids) || self.decode_full(&[before, ids].concat()).exact;
        DecodedText { text, exact }
    }

    /// Returns whether a completion that follows `before` decodes to `text`, with or without its
    /// final end-of-sequence token. If the model has no `eos_ids`, any special token counts as one.
    pub(crate) fn completion_matches(
        &self,
        before: &[u32],
        completion: &[u32],
        eos_ids: &[u32],
        text: &str,
    ) -> bool {
        [completion, self.without_eos(completion, eos_ids)]
            .into_iter()
            .any(|ids| self.decode_verbose(before, ids) == text)
    }

    /// Returns the text of a completion up to the first of its `stops`, or `None` if it has none.
    pub(crate) fn before_stop(
        &self,
        before: &[u32],
        completion: &[u32],
        stops: &[String],
    ) -> Option<String> {
        let mut text = self.decode_verbose(before, completion);
        let stops = stops.iter().filter(|stop| !stop.is_empty());
        text.truncate(stops.filter_map(|stop| text.find(stop.as_str())).min()?);
        Some(text)
    }

    /// Like `Self::completion_matches`, but a completion with one of `stops` must read as `text`
    /// up to the first of them.
    pub fn matches_until_stop(
        &self,
        before: &[u32],
        completion: &[u32],
        eos_ids: &[u32],
        stops: &[String],
        text: &str,
    ) -> bool {
        match self.before_stop(before, self.without_eos(completion, eos_ids), stops) {
            Some(cut) => cut == text,
            None => self.completion_matches(before, completion, eos_ids, text),
        }
    }

    /// Returns whether a scored text has the tokens that it normally gets. Other tokens, or an end
    /// token that the caller did not require, would make it look less likely.
    pub fn has_usual_tokens(
        &self,
        before: &[u32],
        completion: &[u32],
        eos_ids: &[u32],
        requires_end: bool,
    ) -> bool {
        let text_ids = self.without_eos(completion, eos_ids);
        (text_ids == completion || requires_end) && self.decode_continuation(before, text_ids).exact
    }

    /// Returns a completion without its last token, if that ends the sequence.
    pub fn without_eos<'a>(&self, completion: &'a [u32], eos_ids: &[u32]) -> &'a [u32] {
        let is_eos = |id| eos_ids.contains(&id) || (eos_ids.is_empty() && self.is_special(id));
        match completion.split_last() {
            Some((&last, rest)) if is_eos(last) => rest,
            _ => completion,
        }
    }

    /// Returns the text that each of `ids` adds to those before it. A character that spans several
    /// tokens belongs to the last of them. Together the pieces are the text of
    /// [`Self::decode_continuation`].
    pub fn pieces(&self, before: &[u32], ids: &[u32]) -> Vec<String> {
        let mut pieces = Vec::new();
        let mut context = before;
        let mut start = 0;
        for end in 1..=ids.len() {
            let pending = &ids[start..end];
            let text = self.decode_verbose(context, pending);
            let may_continue = end < ids.len() && pending.len() < MAX_PIECE_TOKENS;
            if may_continue && text.ends_with(char::REPLACEMENT_CHARACTER) {
                pieces.push(String::new());
            } else {
                pieces.push(text);
                context = pending;
                start = end;
            }
        }
        // A decoder may rewrite earlier text, for example after invalid UTF-8. The last token then
        // gets the whole text.
        let whole = self.decode_verbose(before, ids);
        if pieces.concat() != whole {
            pieces = vec![String::new(); ids.len().saturating_sub(1)];
            pieces.push(whole);
        }
        pieces
    }

    /// Returns placeholder tokens for an unknown prefix, so that the ids after them are not decoded
    /// as the start of a text.
    pub fn anchor(&self) -> &[u32] {
        &self.anchor
    }

    /// Returns whether a token is special, that is, it appears in decoded text only when special
    /// tokens are written out.
    pub fn is_special(&self, id: u32) -> bool {
        !self.is_unknown(id) && self.adds_no_text(id, false)
    }

    /// Returns whether an id never produces any text, because the tokenizer does not know it.
    fn is_unknown(&self, id: u32) -> bool {
        self.adds_no_text(id, true)
    }

    /// Returns whether appending `id` leaves the decoded text unchanged.
    fn adds_no_text(&self, id: u32, show_special: bool) -> bool {
        self.decode(&[&self.anchor[..], &[id]].concat(), show_special)
            == self.decode(&self.anchor, show_special)
    }

    /// Decodes ids with special tokens written out, and with `<id N>` for ids that have no text.
    fn decode_verbose(&self, before: &[u32], ids: &[u32]) -> String {
        let mut text = String::new();
        let mut context = before.to_vec();
        for run in ids.chunk_by(|&a, &b| self.is_unknown(a) == self.is_unknown(b)) {
            if run.first().is_some_and(|&id| self.is_unknown(id)) {
                text.extend(run.iter().map(|id| format!("<id {id}>")));
                continue;
            }
            let context_text = self.decode(&context, true);
            context.extend(run);
            let full_text = self.decode(&context, true);
            // The new ids may complete a multi-byte character that the preceding ids left
            // unfinished.
            let new_text = full_text.strip_prefix(&context_text).or_else(|| {
                full_text.strip_prefix(context_text.trim_end_matches(char::REPLACEMENT_CHARACTER))
            });
            text += &new_text.map_or_else(|| self.decode(run, true), str::to_owned);
        }
        text
    }

    /// Returns whether a text is also what some list of ids decodes to when special tokens are
    /// omitted.
    fn round_trips_without_special(&self, text: &str) -> bool {
        self.tokenizer
            .to_ids(text, true)
            .is_some_and(|ids| self.decode(&ids, false) == text)
    }

    fn encodes_to(&self, text: &str, ids: &[u32]) -> bool {
        self.tokenizer
            .to_ids(text, true)
            .is_some_and(|encoded| encoded == ids)
    }

    /// Like `encodes_to`, but without the special tokens that the tokenizer adds automatically.
    fn encodes_plain_to(&self, text: &str, ids: &[u32]) -> bool {
        self.tokenizer
            .to_ids(text, false)
            .is_some_and(|encoded| encoded == ids)
    }

    fn decode(&self, ids: &[u32], show_special: bool) -> String {
        self.tokenizer
            .to_text(ids, show_special)
            .unwrap_or_default()
    }
}
