//! Answers the requests of `tests/schemas`, which measures grammar 2.
//!
//! The first line of the input has the bytes of a vocabulary, whose last token is the end token.
//! Each later line is `{"compile": SCHEMA}`, `{"follow": TOKENS}`, `{"encode": null}` or
//! `{"sample": WORDS}`, and gets a line with a `result` or an `error`.

use obelysk_protocol::circuit::lists::{MaskEncoder, TokenMask};
use obelysk_response::grammar::{
    Cursor, Expression, Grammar, GrammarError, TokenTrie, parse_exactly,
};
use serde_json::{Value, json};
use std::error::Error;
use std::sync::Arc;

/// The end token of the vocabulary of single bytes, with which answers are sampled.
const END: u32 = 256;
/// An answer that is longer is given up.
const MAX_SAMPLE_BYTES: usize = 6000;

/// Returns the next number of a xorshift generator.
fn random(state: &mut u64) -> u64 {
    *state ^= *state << 13;
    *state ^= *state >> 7;
    *state ^= *state << 17;
    *state >> 16
}

/// Returns a random answer, unless it grows too long. Longer answers prefer bytes that close, and
/// the words are often tried, so that required keys appear.
fn sample(
    mut cursor: Cursor,
    words: &[String],
    state: &mut u64,
) -> Result<Option<String>, Box<dyn Error>> {
    let mut bytes = Vec::new();
    while bytes.len() < MAX_SAMPLE_BYTES {
        if !words.is_empty()
            && !random(state).is_multiple_of(8)
            && cursor.mask()?.allows(b'"'.into())
        {
            let word = &words[random(state) as usize % words.len()];
            if cursor.read(word.as_bytes()).is_ok() {
                bytes.extend(word.bytes());
            }
        }
        let mask = cursor.mask()?;
        let urge = 1 + bytes.len() as u64 / 40;
        let weight = |id: u32| match u8::try_from(id) {
            _ if !mask.allows(id) => 0,
            Ok(b'"') => 300,
            Ok(b'}' | b']') | Err(_) => 40 * urge,
            Ok(b',' | b'@' | b':' | b'.' | b'\\') => 80,
            Ok(b' '..=b'~') => 20,
            Ok(_) => 1,
        };
        let mut rest = random(state) % (0..=END).map(weight).sum::<u64>();
        let mut id = 0;
        while rest >= weight(id) {
            rest -= weight(id);
            id += 1;
        }
        cursor.push(id)?;
        match u8::try_from(id) {
            Ok(byte) => bytes.push(byte),
            Err(_) => return Ok(Some(String::from_utf8(bytes)?)),
        }
    }
    Ok(None)
}

/// Returns the mask of each token, if all allow their tokens.
fn follow(mut cursor: Cursor, ids: &[u32]) -> Result<Option<Vec<TokenMask>>, GrammarError> {
    let mut masks = Vec::new();
    for &id in ids {
        let mask = cursor.mask()?;
        if !mask.allows(id) {
            return Ok(None);
        }
        cursor.push(id)?;
        masks.push(mask);
    }
    Ok(Some(masks))
}

struct Engine {
    tokens: Arc<TokenTrie>,
    bytes: Arc<TokenTrie>,
    grammar: Option<Arc<Grammar>>,
    /// The masks of the text that was followed last.
    masks: Option<Vec<TokenMask>>,
    random: u64,
}

impl Engine {
    fn answer(&mut self, request: &Value) -> Result<Value, Box<dyn Error>> {
        if let Some(schema) = request.get("compile") {
            self.grammar = Some(Grammar::compile(&Expression::Json(schema.clone()))?);
            return Ok(Value::Null);
        }
        let grammar = self.grammar.clone().ok_or("no schema")?;
        if let Some(ids) = request.get("follow") {
            let ids: Vec<u32> = serde_json::from_value(ids.clone())?;
            self.masks = follow(Cursor::new(grammar, self.tokens.clone())?, &ids)?;
            return Ok(self.masks.is_some().into());
        }
        if request.get("encode").is_some() {
            let mut encoder = MaskEncoder::default();
            let masks = self.masks.take().unwrap_or_default();
            let pairs: usize = masks.iter().map(|mask| encoder.encode(mask).len()).sum();
            return Ok(pairs.into());
        }
        let words: Vec<String> = serde_json::from_value(request["sample"].clone())?;
        let cursor = Cursor::new(grammar, self.bytes.clone())?;
        Ok(sample(cursor, &words, &mut self.random)?.into())
    }
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut lines = std::io::stdin().lines();
    let vocabulary: Vec<Vec<u8>> = serde_json::from_str(&lines.next().ok_or("no vocabulary")??)?;
    let bytes: Vec<Vec<u8>> = (0..=END).map(|id| vec![id as u8]).collect();
    let mut engine = Engine {
        tokens: TokenTrie::new(&vocabulary, &[vocabulary.len().saturating_sub(1) as u32]),
        bytes: TokenTrie::new(&bytes, &[END]),
        grammar: None,
        masks: None,
        random: 0x9e37_79b9_7f4a_7c15,
    };
    for line in lines {
        match engine.answer(&parse_exactly(&line?)?) {
            Ok(result) => println!("{}", json!({ "result": result })),
            Err(error) => println!("{}", json!({ "error": error.to_string() })),
        }
    }
    Ok(())
}
