//! Converts between a call's arguments, which are any text, and its `input`, which must be an object.
//!
//! An input stays text in this crate. Parsing would sort its keys and respell its numbers, and the
//! next prompt would then differ from what the model wrote.

use serde_json::{Value, json};
use std::collections::BTreeMap;

/// The only key of the input that stands for arguments which are no JSON object. A tool refuses
/// such an input, whereas it might run with an empty one.
const INVALID: &str = "INVALID_JSON";

/// Returns the invalid arguments that an input stands for, if it does.
fn unwrap_invalid(input: &str) -> Option<String> {
    let mut fields: BTreeMap<String, String> = serde_json::from_str(input).ok()?;
    fields.remove(INVALID).filter(|_| fields.is_empty())
}

/// Returns the text of the input for these arguments. No two arguments have the same one.
pub(crate) fn to_input(arguments: &str) -> String {
    let is_object = crate::json::parse(arguments.as_bytes()).is_ok_and(|it| it.is_object());
    if is_object && unwrap_invalid(arguments).is_none() {
        return arguments.to_owned();
    }
    json!({ INVALID: arguments }).to_string()
}

/// Inverts [`to_input`].
pub(crate) fn from_input(input: &str) -> String {
    unwrap_invalid(input).unwrap_or_else(|| input.to_owned())
}

/// Prints valid JSON without white space and needless escapes. A prompt then does not depend on the
/// library that sent or saved its request, and has what a model most likely wrote.
pub fn compact(json: &str) -> String {
    split(json).into_iter().map(respell_string).collect()
}

/// Splits valid JSON into its tokens, each in one spelling. What remains is what a client keeps of
/// an input: the order of the keys, the values, and whether a number is an integer.
pub fn tokens(json: &str) -> Vec<String> {
    split(json).into_iter().map(respell).collect()
}

fn split(mut json: &str) -> Vec<&str> {
    let mut tokens = Vec::new();
    loop {
        json = json.trim_ascii_start();
        let is_in_word = |byte: &u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
        let length = if json.starts_with('"') {
            let mut strings = serde_json::Deserializer::from_str(json).into_iter::<String>();
            let is_valid = matches!(strings.next(), Some(Ok(_)));
            if is_valid {
                strings.byte_offset()
            } else {
                json.len()
            }
        } else {
            json.bytes().take_while(is_in_word).count().max(1)
        };
        let (token, rest) = json.split_at_checked(length).unwrap_or((json, ""));
        if token.is_empty() {
            return tokens;
        }
        tokens.push(token);
        json = rest;
    }
}

fn respell_string(token: &str) -> String {
    let text = token
        .starts_with('"')
        .then(|| serde_json::from_str(token).ok());
    text.flatten()
        .map_or_else(|| token.to_owned(), |text| Value::String(text).to_string())
}

fn respell(token: &str) -> String {
    match token.parse::<f64>() {
        Ok(number) if token.contains(['.', 'e', 'E']) => format!("{number:?}"),
        _ if token == "-0" => "0".to_owned(),
        _ => respell_string(token),
    }
}
