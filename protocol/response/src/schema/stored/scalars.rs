//! Builds the rules for the characters of JSON strings, and for numbers within bounds.

use super::grammar::{Count, Grammar, NodeId, RETURN};

/// The largest magnitude of a number, so that it fits the integers of any client.
const MAX_MAGNITUDE: i128 = i64::MAX as i128;
/// Maximum number of digits after the point. Below a million, a double then keeps them all, so that
/// no number is rounded to an exclusive bound.
const MAX_FRACTION_DIGITS: usize = 9;

/// The integers from `min` to `max`.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Interval {
    pub min: i128,
    pub max: i128,
}

impl Interval {
    pub(crate) const WIDEST: Self = Self {
        min: -MAX_MAGNITUDE,
        max: MAX_MAGNITUDE,
    };
}

/// A set of numbers.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Numbers {
    pub integers: Interval,
    /// The integers between which the other numbers lie, if there are others.
    pub fractions: Option<Interval>,
}

/// Adds the rule for one character: RFC 8259, section 7, with the UTF-8 of RFC 3629, section 4.
pub fn character(grammar: &mut Grammar) -> NodeId {
    let one_more = grammar.byte(0x80..=0xbf, RETURN);
    let two_more = grammar.byte(0x80..=0xbf, one_more);
    let three_more = grammar.byte(0x80..=0xbf, two_more);
    let first_bytes = [
        (b' '..=b'!', RETURN),
        (b'#'..=b'[', RETURN),
        (b'\\'..=b'\\', escape(grammar)),
        (b']'..=0x7f, RETURN),
        (0xc2..=0xdf, one_more),
        (0xe0..=0xe0, grammar.byte(0xa0..=0xbf, one_more)),
        (0xe1..=0xec, two_more),
        (0xed..=0xed, grammar.byte(0x80..=0x9f, one_more)),
        (0xee..=0xef, two_more),
        (0xf0..=0xf0, grammar.byte(0x90..=0xbf, two_more)),
        (0xf1..=0xf3, three_more),
        (0xf4..=0xf4, grammar.byte(0x80..=0x8f, two_more)),
    ];
    let alternatives = first_bytes.map(|(range, next)| grammar.byte(range, next));
    grammar.choice(&alternatives)
}

/// Adds what follows a backslash. Surrogates, from D800 to DFFF, are left out.
fn escape(grammar: &mut Grammar) -> NodeId {
    const HEX: &str = "0123456789abcdefABCDEF";
    let fourth = one_of(grammar, HEX, RETURN);
    let third = one_of(grammar, HEX, fourth);
    let second = one_of(grammar, HEX, third);
    let after_d = grammar.byte(b'0'..=b'7', third);
    let codes = [
        one_of(grammar, "0123456789abcefABCEF", second),
        one_of(grammar, "dD", after_d),
    ];
    let code = grammar.choice(&codes);
    let escapes = [
        grammar.literal("u", code),
        one_of(grammar, "\"\\/bfnrt", RETURN),
    ];
    grammar.choice(&escapes)
}

fn one_of(grammar: &mut Grammar, letters: &str, next: NodeId) -> NodeId {
    let alternatives: Vec<_> = letters
        .bytes()
        .map(|byte| grammar.byte(byte..=byte, next))
        .collect();
    grammar.choice(&alternatives)
}

/// Adds the rule for one of these numbers.
pub fn number(grammar: &mut Grammar, numbers: Numbers) -> NodeId {
    let mut alternatives = Vec::new();
    let mut after_integer = RETURN;
    if let Some(Interval { min, max }) = numbers.fractions {
        let count = |min, max| Count {
            min,
            max: Some(max),
        };
        let zero = grammar.literal("0", RETURN);
        let zeros = grammar.repeat(zero, count(1, MAX_FRACTION_DIGITS), "", RETURN);
        let zeros = grammar.literal(".", zeros);
        after_integer = grammar.choice(&[zeros, RETURN]);
        let digit = grammar.byte(b'0'..=b'9', RETURN);
        let mut fraction = grammar.choice(&[]);
        for later_digits in 0..MAX_FRACTION_DIGITS {
            let later = grammar.repeat(digit, count(0, later_digits), "", RETURN);
            let firsts = [
                grammar.literal("0", fraction),
                grammar.byte(b'1'..=b'9', later),
            ];
            fraction = grammar.choice(&firsts);
        }
        fraction = grammar.literal(".", fraction);
        alternatives.push(digits(grammar, "", min.max(0), max - 1, fraction));
        alternatives.push(digits(grammar, "-", (-max).max(0), -min - 1, fraction));
    }
    let Interval { min, max } = numbers.integers;
    alternatives.push(digits(grammar, "", min.max(0), max, after_integer));
    alternatives.push(digits(grammar, "-", (-max).max(1), -min, after_integer));
    grammar.choice(&alternatives)
}

/// Adds a sign and a magnitude from `min` to `max`.
fn digits(grammar: &mut Grammar, sign: &str, mut min: i128, max: i128, next: NodeId) -> NodeId {
    let mut any_digits = vec![next];
    for length in 0..max.to_string().len() {
        any_digits.push(grammar.byte(b'0'..=b'9', any_digits[length]));
    }
    let mut alternatives = Vec::new();
    while min <= max {
        let low = min.to_string();
        let high = max.min(10i128.pow(low.len() as u32) - 1);
        alternatives.push(between(
            grammar,
            low.as_bytes(),
            high.to_string().as_bytes(),
            &any_digits,
        ));
        min = high + 1;
    }
    let magnitude = grammar.choice(&alternatives);
    grammar.literal(sign, magnitude)
}

/// Adds the texts from `low` to `high`, which have equally many digits. `any_digits[n]` begins any
/// n digits.
fn between(grammar: &mut Grammar, low: &[u8], high: &[u8], any_digits: &[NodeId]) -> NodeId {
    let zeros = vec![b'0'; low.len()];
    let nines = vec![b'9'; low.len()];
    if low == zeros && high == nines {
        return any_digits[low.len()];
    }
    let mut alternatives = Vec::new();
    for digit in low[0]..=high[0] {
        let from = if digit == low[0] { low } else { &zeros };
        let to = if digit == high[0] { high } else { &nines };
        let rest = between(grammar, &from[1..], &to[1..], any_digits);
        alternatives.push(grammar.byte(digit..=digit, rest));
    }
    grammar.choice(&alternatives)
}
