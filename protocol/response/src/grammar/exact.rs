//! Parses the text of a schema, and rounds its numbers correctly.
//!
//! serde_json may miss the nearest double, depending on features that any crate can turn on. So it
//! is given only the position of each double in a list.

use serde::de::{Error as _, IgnoredAny};
use serde_json::{Error, Number, Value};

/// Parses JSON, and gives each number that is no integer of 64 bits the nearest double.
///
/// # Errors
/// The text is not JSON, or a number is too large for a double.
pub fn parse_exactly(mut text: &str) -> serde_json::Result<Value> {
    serde_json::from_str::<IgnoredAny>(text)?;
    let mut doubles = Vec::new();
    let mut numbered = String::new();
    while let Some(start) = text.find(|x| matches!(x, '"' | '-' | '0'..='9')) {
        numbered += &text[..start];
        let token;
        (token, text) = text[start..].split_at(token_length(&text.as_bytes()[start..]));
        if token.starts_with('"') || token.parse::<i64>().is_ok() || token.parse::<u64>().is_ok() {
            numbered += token;
        } else {
            let double = token.parse().ok().and_then(Number::from_f64);
            doubles.push(double.ok_or_else(|| Error::custom("number out of range"))?);
            numbered.extend([&doubles.len().to_string(), ".0"]);
        }
    }
    let mut value = crate::json::parse((numbered + text).as_bytes())?;
    restore(&mut value, &doubles);
    Ok(value)
}

/// Returns the length of the string or number with which valid JSON continues.
fn token_length(bytes: &[u8]) -> usize {
    if !bytes.starts_with(b"\"") {
        let is_part = |byte: &&u8| b"+-.0123456789Ee".contains(byte);
        return bytes.iter().take_while(is_part).count();
    }
    let mut end = 1;
    while let Some(&byte) = bytes.get(end).filter(|&&byte| byte != b'"') {
        end += if byte == b'\\' { 2 } else { 1 };
    }
    bytes.len().min(end + 1)
}

/// Replaces each position by its double. Positions begin at 1, because `-0` is read as a double too.
fn restore(value: &mut Value, doubles: &[Number]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|x| restore(x, doubles)),
        Value::Object(members) => members.values_mut().for_each(|x| restore(x, doubles)),
        Value::Number(number) if number.is_f64() => {
            let index = number.as_f64().and_then(|x| (x as usize).checked_sub(1));
            if let Some(double) = index.and_then(|index| doubles.get(index)) {
                number.clone_from(double);
            }
        }
        _ => {}
    }
}

/// Whether two texts have one schema, if serde_json may have read and printed either a few times.
#[must_use]
pub fn is_same_schema(a: &str, b: &str) -> bool {
    a == b || matches!((parse_exactly(a), parse_exactly(b)), (Ok(a), Ok(b)) if is_close(&a, &b))
}

fn is_close(a: &Value, b: &Value) -> bool {
    /// Each reading misses by at most two units in the last place.
    const MAX_DRIFT: f64 = 16.0 * f64::EPSILON;
    match (a, b) {
        (Value::Array(a), Value::Array(b)) => {
            a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_close(a, b))
        }
        (Value::Object(a), Value::Object(b)) => {
            let has = |(key, a)| b.get::<String>(key).is_some_and(|b| is_close(a, b));
            a.len() == b.len() && a.iter().all(has)
        }
        // Integers are read exactly, so they do not drift.
        (Value::Number(a), Value::Number(b)) if !(a.is_f64() && b.is_f64()) => {
            integer(a) == integer(b)
        }
        _ => match a.as_f64().zip(b.as_f64()) {
            Some((a, b)) => (a - b).abs() <= a.abs() * MAX_DRIFT,
            None => a == b,
        },
    }
}

/// Returns the value of a number without a fraction, however it is written.
fn integer(number: &Number) -> Option<i128> {
    let whole = number.as_f64().filter(|double| double.fract() == 0.0);
    number.as_i128().or(whole.map(|double| double as i128))
}
