//! Detokenises a stream of tokens incrementally. The output has no partial UTF-8 characters, and
//! ends before a stop sequence.

use obelysk_text::tokenizer::Tokenize;

/// Number of prompt tokens that are decoded as context, because tokenizers drop a leading space at
/// the start of a text.
const CONTEXT_TOKENS: usize = 8;

/// One unit of decoded text.
pub enum Symbol {
    Letter(char),
    /// The name of a special token, which is not part of an answer's text.
    Special(String),
}

/// Decodes the tokens that follow `prompt` in the same way as the server, without special tokens.
pub fn decode_as_served(tokenizer: &dyn Tokenize, prompt: &[u32], ids: &[u32]) -> String {
    let mut detokeniser = Detokeniser::new(prompt);
    let text: String = ids
        .iter()
        .map(|&id| detokeniser.push(tokenizer, id))
        .collect();
    text + &detokeniser.flush(tokenizer)
}

/// Returns the name of a token, if it is special.
pub(crate) fn special_name(tokenizer: &dyn Tokenize, id: u32) -> Option<String> {
    tokenizer.to_text(&[id], false).filter(String::is_empty)?;
    tokenizer
        .to_text(&[id], true)
        .filter(|name| !name.is_empty())
}

/// Decodes a completion one token at a time.
pub(crate) struct Detokeniser {
    /// The prompt's last tokens, then the completion's.
    ids: Vec<u32>,
    /// Index in `ids` at which the decoded window starts.
    window_start: usize,
    /// Number of `ids` whose text has already been emitted, including the prompt's.
    emitted_tokens: usize,
}

impl Detokeniser {
    /// Starts decoding after a prompt.
    pub(crate) fn new(prompt: &[u32]) -> Self {
        let ids = prompt[prompt.len().saturating_sub(CONTEXT_TOKENS)..].to_vec();
        Self {
            window_start: 0,
            emitted_tokens: ids.len(),
            ids,
        }
    }

    /// Adds a token and returns the text that it completes, which may be empty.
    pub(crate) fn push(&mut self, tokenizer: &dyn Tokenize, id: u32) -> String {
        self.ids.push(id);
        let text = self.pending_text(tokenizer);
        if text.is_empty() || text.ends_with(char::REPLACEMENT_CHARACTER) {
            return String::new();
        }
        self.window_start = self.emitted_tokens;
        self.emitted_tokens = self.ids.len();
        text
    }

    /// Returns the buffered text, even if it ends in a partial character.
    pub(crate) fn flush(&mut self, tokenizer: &dyn Tokenize) -> String {
        let text = self.pending_text(tokenizer);
        self.window_start = self.emitted_tokens;
        self.emitted_tokens = self.ids.len();
        text
    }

    /// Decodes the tokens whose text has not been emitted yet.
    fn pending_text(&self, tokenizer: &dyn Tokenize) -> String {
        let decode = |ids: &[u32]| tokenizer.to_text(ids, false).unwrap_or_default();
        let emitted_text = decode(&self.ids[self.window_start..self.emitted_tokens]);
        let window_text = decode(&self.ids[self.window_start..]);
        // The previous text's last character may have been completed only by the new tokens.
        let new_text = window_text.strip_prefix(&emitted_text).or_else(|| {
            window_text.strip_prefix(emitted_text.trim_end_matches(char::REPLACEMENT_CHARACTER))
        });
        new_text.unwrap_or_default().to_owned()
    }
}

/// Finds stop sequences in streamed text. A stop sequence may name a special token in full, and
/// special tokens that it does not name do not interrupt it.
pub(crate) struct StopMatcher {
    stops: Vec<String>,
    buffer: Vec<Symbol>,
    /// The position in `stops` of the one that was found.
    matched: Option<usize>,
}

impl StopMatcher {
    /// Creates a matcher.
    pub(crate) fn new(stops: &[String]) -> Self {
        Self {
            stops: stops.to_vec(),
            buffer: Vec::new(),
            matched: None,
        }
    }

    /// Whether a stop sequence was found.
    pub(crate) const fn has_matched(&self) -> bool {
        self.matched.is_some()
    }

    /// Returns the stop sequence that was found. Of several, it is the one that begins first.
    pub(crate) fn matched(&self) -> Option<&str> {
        Some(self.stops.get(self.matched?)?)
    }

    /// Adds symbols, and returns those that certainly precede every stop sequence.
    pub(crate) fn push(&mut self, symbols: impl Iterator<Item = Symbol>) -> Vec<Symbol> {
        if self.has_matched() {
            return Vec::new();
        }
        let searched = self.buffer.len();
        self.buffer.extend(symbols);
        let starts = (searched..self.buffer.len()).flat_map(|last| {
            let symbols = &self.buffer[..=last];
            self.stops
                .iter()
                .enumerate()
                .filter_map(move |(index, stop)| {
                    Some((start_of_suffix(symbols, stop)?, last, index))
                })
        });
        if let Some((start, _, index)) = starts.min() {
            self.matched = Some(index);
            self.buffer.truncate(start);
            return self.flush();
        }
        let may_start_stop = |&start: &usize| {
            self.stops
                .iter()
                .any(|stop| is_beginning(&self.buffer[start..], stop))
        };
        let length = self.buffer.len();
        let safe_length = (0..length).find(may_start_stop).unwrap_or(length);
        self.buffer.drain(..safe_length).collect()
    }

    /// Returns the buffered symbols of an answer that ended without a stop sequence.
    pub(crate) fn flush(&mut self) -> Vec<Symbol> {
        std::mem::take(&mut self.buffer)
    }
}

/// Returns the position from which `symbols` spell `stop`, if they end with it.
fn start_of_suffix(symbols: &[Symbol], stop: &str) -> Option<usize> {
    let mut rest = stop;
    for (position, symbol) in symbols.iter().enumerate().rev() {
        let is_inside = position + 1 < symbols.len();
        rest = match symbol {
            Symbol::Letter(letter) => rest.strip_suffix(*letter),
            Symbol::Special(name) => rest
                .strip_suffix(name.as_str())
                .or(is_inside.then_some(rest)),
        }?;
        if rest.is_empty() {
            return Some(position);
        }
    }
    None
}

/// Whether `symbols` spell a beginning of `stop`.
fn is_beginning(symbols: &[Symbol], stop: &str) -> bool {
    let rest = symbols
        .iter()
        .enumerate()
        .try_fold(stop, |rest, (position, symbol)| match symbol {
            Symbol::Letter(letter) => rest.strip_prefix(*letter),
            Symbol::Special(name) => rest
                .strip_prefix(name.as_str())
                .or((position > 0).then_some(rest)),
        });
    rest.is_some()
}
