//! Parses JSON that all parsers read in the same way.
//!
//! serde_json already refuses comments, trailing data, lone surrogates, `NaN` and deep nesting. What
//! remains are the keys and numbers on which valid parsers disagree.

use crate::verify::{Mismatch, malformed, printable};
use serde_json::Value;
use std::collections::BTreeSet;

/// The fields that `serve` sends or that OpenAI's clients act on.
const KNOWN_KEYS: &str = "annotations answers api arguments audio bytes cached_tokens call_id \
    choices code completion_tokens completion_tokens_details content content_index created \
    created_at data delta digest document embedding entry error finish_reason format function \
    function_call id ignored incomplete_details index input_tokens input_tokens_details \
    instructions item item_id label leaf logprob logprobs message metadata model model_id name \
    num_classes obelysk object output output_index output_parsed output_text output_tokens \
    output_tokens_details parsed parsed_arguments part probs prompt_token_ids prompt_tokens \
    prompt_tokens_details proofs reason reasoning reasoning_content reasoning_tokens receipt refusal \
    relevance_score request response results role root sampling scores seed seed_signature \
    sequence_number signature state status summary system_fingerprint temperature text text_offset \
    token token_ids token_logprobs tokens tool_calls tool_choice tools top_k top_logprobs top_p \
    total_tokens type upstream url usage version \
    content_block partial_json stop_reason stop_sequence thinking";
/// The fields whose keys are a client's or the model's, and may differ only in case.
const FREE_FIELDS: [&str; 7] = [
    "metadata",
    "parameters",
    "schema",
    "top_logprobs",
    "parsed",
    "parsed_arguments",
    "output_parsed",
];
/// No common writer of JSON gives a smaller whole number an exponent.
const MIN_SCIENTIFIC_INTEGER: f64 = 1e15;
/// Nor does any give one to a larger fraction.
const MAX_SCIENTIFIC_FRACTION: f64 = 1e-3;

/// An object that is being read.
struct OpenObject {
    /// Its keys so far, folded unless they are free.
    keys: BTreeSet<String>,
    has_free_keys: bool,
    /// Whether its last key is one of the [`FREE_FIELDS`].
    is_in_free_field: bool,
}

/// Parses one value. Returns `None` if the text is not JSON.
pub(super) fn parse(text: &str) -> Result<Option<Value>, Mismatch> {
    let Ok(value) = crate::json::parse(text.as_bytes()) else {
        return Ok(None);
    };
    let mut objects: Vec<OpenObject> = Vec::new();
    let mut rest = text;
    let starts_token = |first: char| matches!(first, '{' | '}' | '"' | '-' | '0'..='9');
    while let Some(start) = rest.find(starts_token) {
        let token;
        (token, rest) = split_token(&rest[start..]);
        match token.as_bytes() {
            b"{" => objects.push(OpenObject {
                keys: BTreeSet::new(),
                has_free_keys: objects
                    .last()
                    .is_some_and(|outer| outer.has_free_keys || outer.is_in_free_field),
                is_in_free_field: false,
            }),
            b"}" => drop(objects.pop()),
            [b'"', ..] => {
                if let Some(object) = objects.last_mut()
                    && rest.trim_ascii_start().starts_with(':')
                {
                    object.add_key(token)?;
                }
            }
            _ if is_usual_number(token) => {}
            _ => return Err(fault("it writes a number as", token)),
        }
    }
    Ok(Some(value))
}

/// Splits a brace, a string or a number from the start of valid JSON.
fn split_token(text: &str) -> (&str, &str) {
    let bytes = text.as_bytes();
    let mut end = 1;
    match bytes.first() {
        Some(b'"') => {
            while let Some(&byte) = bytes.get(end).filter(|&&byte| byte != b'"') {
                end += if byte == b'\\' { 2 } else { 1 };
            }
            end += 1;
        }
        Some(b'{' | b'}') => {}
        _ => {
            let is_in_number = |byte: &u8| byte.is_ascii_digit() || b"+-.eE".contains(byte);
            while bytes.get(end).is_some_and(is_in_number) {
                end += 1;
            }
        }
    }
    text.split_at_checked(end).unwrap_or((text, ""))
}

impl OpenObject {
    /// Checks the next key, given with its quotes and escapes.
    fn add_key(&mut self, literal: &str) -> Result<(), Mismatch> {
        let key: String = serde_json::from_str(literal).unwrap_or_default();
        self.is_in_free_field = FREE_FIELDS.contains(&key.as_str());
        let identity = if self.has_free_keys {
            key
        } else {
            // A parser in C may end a key at NUL, and one that is lazy may compare it with its
            // escapes.
            let folded: String = fold(&key).collect();
            let spelling = &literal[1..literal.len() - 1];
            let is_imitated = |known: &str| {
                let letters = known.bytes().filter(|&byte| byte != b'_');
                letters.eq(folded.bytes()) && known != spelling
            };
            if key.contains(char::is_control) || KNOWN_KEYS.split(' ').any(is_imitated) {
                return Err(fault("some parsers take another key for its key", literal));
            }
            folded
        };
        if self.keys.insert(identity) {
            Ok(())
        } else {
            Err(fault("it repeats the key", literal))
        }
    }
}

/// Removes the differences between keys that some parser ignores: case, separators, and characters
/// that are not displayed.
fn fold(key: &str) -> impl Iterator<Item = char> {
    let is_ignored = |letter: char| {
        letter.is_whitespace()
            || matches!(letter, '_' | '-' | '\u{ad}' | '\u{200b}'..='\u{200f}' | '\u{2060}' | '\u{feff}')
            // This dot is what lower case leaves of a Turkish capital I.
            || letter == '\u{307}'
    };
    // Only upper case maps the long s and ligatures to ASCII, and only lower case the Kelvin sign.
    key.chars()
        .flat_map(char::to_lowercase)
        .flat_map(char::to_uppercase)
        .flat_map(char::to_lowercase)
        .filter(move |&letter| !is_ignored(letter))
}

/// Whether a number has a form that writers of JSON use. Of `120e-1` and `4.99999999999999999`, a
/// parser that expects an integer may read only the first digits.
fn is_usual_number(literal: &str) -> bool {
    let digits = literal.strip_prefix('-').unwrap_or(literal);
    let size: f64 = digits.parse().unwrap_or(f64::NAN);
    // serde_json may be wrong in the last bit. That matters for a count, and not for a logarithm.
    let is_count = |value: f64| value >= 0.0 && value.fract() == 0.0;
    let is_whole = size.fract() == 0.0 || serde_json::from_str(literal).is_ok_and(is_count);
    if is_whole && size < MIN_SCIENTIFIC_INTEGER {
        let whole = digits.strip_suffix(".0").unwrap_or(digits);
        return literal != "-0" && whole.bytes().all(|byte| byte.is_ascii_digit());
    }
    digits.split_once(['e', 'E']).is_none_or(|(mantissa, _)| {
        matches!(mantissa.as_bytes(), [b'1'..=b'9'] | [b'1'..=b'9', b'.', ..])
            && !(MAX_SCIENTIFIC_FRACTION..MIN_SCIENTIFIC_INTEGER).contains(&size)
    })
}

fn fault(problem: &str, token: &str) -> Mismatch {
    malformed(&format!("{problem} {}", printable(token)))
}
