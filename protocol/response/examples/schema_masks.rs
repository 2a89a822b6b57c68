//! Answers the requests of `tests/schemas`, which measures grammar 2.
//!
//! Each line of the input is a JSON request, and each line of the output its result. The first line
//! has the bytes of a vocabulary, whose last token is the end token.

use obelysk_response::grammar::{Cursor, Expression, Grammar, GrammarError, TokenTrie};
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

/// Returns a random answer, unless it grows too long. Longer answers prefer bytes that close.
fn sample(mut cursor: Cursor, state: &mut u64) -> Result<Option<String>, GrammarError> {
    let mut bytes = Vec::new();
    while bytes.len() < MAX_SAMPLE_BYTES {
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
            Err(_) => return Ok(String::from_utf8(bytes).ok()),
        }
    }
    Ok(None)
}

/// Follows a text's tokens. Returns whether all were in their masks, and the masks' number and time.
#[expect(clippy::disallowed_types, reason = "this program measures time")]
fn follow(mut cursor: Cursor, ids: &[u32]) -> Result<Value, GrammarError> {
    let start = std::time::Instant::now();
    let mut is_allowed = true;
    let mut masks = 0;
    for &id in ids {
        masks += 1;
        is_allowed = cursor.mask()?.allows(id);
        if !is_allowed {
            break;
        }
        cursor.push(id)?;
    }
    Ok(json!({ "allowed": is_allowed, "masks": masks, "seconds": start.elapsed().as_secs_f64() }))
}

fn answer(
    request: &Value,
    tokens: &Arc<TokenTrie>,
    bytes: &Arc<TokenTrie>,
) -> Result<Value, Box<dyn Error>> {
    let grammar = match Grammar::compile(&Expression::Json(request["schema"].clone())) {
        Ok(grammar) => grammar,
        Err(error) => return Ok(json!({ "refusal": error.to_string() })),
    };
    let mut texts = Vec::new();
    for ids in serde_json::from_value::<Vec<Vec<u32>>>(request["texts"].clone())? {
        texts.push(follow(Cursor::new(grammar.clone(), tokens.clone())?, &ids)?);
    }
    let mut state = 0x9e37_79b9_7f4a_7c15;
    let mut samples = Vec::new();
    for _ in 0..request["samples"].as_u64().unwrap_or(0) {
        samples.extend(sample(
            Cursor::new(grammar.clone(), bytes.clone())?,
            &mut state,
        )?);
    }
    Ok(json!({ "texts": texts, "samples": samples }))
}

fn main() -> Result<(), Box<dyn Error>> {
    let mut lines = std::io::stdin().lines();
    let vocabulary: Vec<Vec<u8>> = serde_json::from_str(&lines.next().ok_or("no vocabulary")??)?;
    let tokens = TokenTrie::new(&vocabulary, &[vocabulary.len().saturating_sub(1) as u32]);
    let bytes: Vec<Vec<u8>> = (0..=END).map(|id| vec![id as u8]).collect();
    let bytes = TokenTrie::new(&bytes, &[END]);
    for line in lines {
        let result = answer(&serde_json::from_str(&line?)?, &tokens, &bytes);
        println!(
            "{}",
            result.unwrap_or_else(|error| json!({ "failure": error.to_string() }))
        );
    }
    Ok(())
}
