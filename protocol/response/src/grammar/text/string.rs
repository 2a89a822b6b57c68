//! Reads the inside of a JSON string, or a plain text, byte by byte, and decides whether it can
//! still end in a language and within limits on its length.

use super::dfa::{DEAD, Dfa, Edge, State, letter};
use super::{Language, Languages};
use crate::grammar::Result;
use crate::grammar::budget::Budget;
use crate::grammar::rules::{Count, UNLIMITED};
use std::sync::Arc;

/// The characters that stand for themselves in a string, and that `.` matches.
const ORDINARY: [[u32; 2]; 4] = [
    [0x20, 0x21],
    [0x23, 0x5b],
    [0x5d, 0x2027],
    [0x202a, char::MAX as u32],
];

/// Whether a character stands for itself in a string, and is matched by `.`.
pub fn is_ordinary(character: char) -> bool {
    let has = |&[first, last]: &[u32; 2]| (first..=last).contains(&character.into());
    ORDINARY.iter().any(has)
}

/// A character of UTF-8 (RFC 3629, section 4), of which `missing` bytes have not been read.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Utf8 {
    /// The least and the largest scalar value that it can become.
    first: u32,
    last: u32,
    missing: u8,
}

impl Utf8 {
    /// Reads the next byte, which begins another character if this one is whole.
    pub fn read(self, byte: u8) -> Option<Self> {
        let bits = u32::from(byte);
        let (prefix, missing, min, max) = match (self.missing, byte) {
            (0, 0..=0x7f) => (bits, 0, 0, 0x7f),
            (0, 0xc2..=0xdf) => (bits & 0x1f, 1, 0x80, 0x7ff),
            (0, 0xe0..=0xed) => (bits & 0xf, 2, 0x800, 0xd7ff),
            (0, 0xee..=0xef) => (bits & 0xf, 2, 0xe000, 0xffff),
            (0, 0xf0..=0xf4) => (bits & 7, 3, 0x1_0000, 0x10_ffff),
            (1.., 0x80..=0xbf) => {
                let prefix = self.first >> (6 * self.missing) << 6 | bits & 0x3f;
                (prefix, self.missing - 1, self.first, self.last)
            }
            _ => return None,
        };
        let first = min.max(prefix << (6 * missing));
        let last = max.min(((prefix + 1) << (6 * missing)) - 1);
        (first <= last).then_some(Self {
            first,
            last,
            missing,
        })
    }

    /// Forgets which character this is, unless that limits the bytes that may follow.
    pub fn anonymous(self) -> Self {
        let last = (1 << (6 * self.missing)) - 1;
        if self.last - self.first == last {
            Self {
                first: 0,
                last,
                ..self
            }
        } else {
            self
        }
    }
}

/// The beginning of a character's spelling.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
enum Partial {
    #[default]
    None,
    Utf8(Utf8),
    /// This many bytes of UTF-8 are missing from a character that has already been counted.
    Counted(u8),
    Backslash,
    /// Follows `\u` with `digits` hexadecimal digits, of which a surrogate pair has eight.
    Hexadecimal {
        value: u32,
        digits: u8,
    },
    /// Follows a high surrogate, and waits for the byte `\` or `u`.
    Surrogate {
        value: u32,
        expected: u8,
    },
}

/// The beginning of a string, after its opening quote.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct StringState {
    state: u32,
    count: u32,
    partial: Partial,
}

/// A string's state after an allowed byte.
pub enum StringStep {
    Inside(StringState),
    Closed,
}

/// A set of strings.
pub struct StringRule {
    dfa: Arc<Dfa>,
    length: Count,
    /// Whether printable ASCII must be written without needless escapes.
    is_plain: bool,
    /// Row `n` has the length of each state's shortest ending of at least `n` characters. There are
    /// no rows if the language has all strings.
    endings: Vec<Vec<u32>>,
    /// The states after which any ordinary characters are allowed, as far as the length allows.
    is_open: Vec<bool>,
}

impl StringRule {
    /// Returns the rule, unless it has no strings.
    pub fn new(
        languages: &Languages,
        language: Language,
        length: Count,
        is_plain: bool,
        budget: &mut Budget,
    ) -> Result<Option<Self>> {
        let dfa = languages.automaton(language).clone();
        Self::of_automaton(dfa, language == Language::ALL, length, is_plain, budget)
    }

    pub(super) fn of_automaton(
        dfa: Arc<Dfa>,
        has_all_strings: bool,
        length: Count,
        is_plain: bool,
        budget: &mut Budget,
    ) -> Result<Option<Self>> {
        let size: usize = dfa.states.iter().map(|state| 1 + state.edges.len()).sum();
        budget.spend(8 + size)?;
        let mut endings = Vec::new();
        if !has_all_strings {
            budget.spend_each(length.min as usize, 4 + size / 4)?;
            endings.push(dfa.distances(|state| state.accepts, |state| state.edges.clone()));
            for row in 0..length.min as usize {
                let shortest = |state: &State| {
                    let after = |edge: &Edge| endings[row].get(edge.target as usize).copied();
                    let rest = state.edges.iter().filter_map(after).min();
                    rest.unwrap_or(DEAD).saturating_add(1)
                };
                let next = dfa.states.iter().map(shortest).collect();
                endings.push(next);
            }
        }
        let ordinary = |state: &State| {
            let edges = |[first, last]: [u32; 2]| state.edges_between(first, letter(last));
            ORDINARY.map(edges).concat()
        };
        // Under a maximum, the string must be able to end after each character.
        let is_safe = |edge: &Edge| {
            let target = dfa.states.get(edge.target as usize);
            target.is_some_and(|target| target.accepts || length.max == UNLIMITED)
        };
        let to_unsafe = dfa.distances(|state| !ordinary(state).iter().all(is_safe), ordinary);
        let rule = Self {
            is_open: to_unsafe.iter().map(|&steps| steps == DEAD).collect(),
            dfa,
            length,
            is_plain,
            endings,
        };
        Ok(rule.can_end(0, 0).then_some(rule))
    }

    fn can_end(&self, state: u32, count: u32) -> bool {
        let needed = self.length.min.saturating_sub(count);
        let shortest = match self.endings.get(needed as usize) {
            _ if state == DEAD => return false,
            Some(row) => row[state as usize],
            None => needed,
        };
        shortest != DEAD && u64::from(count) + u64::from(shortest) <= self.length.max.into()
    }

    /// Returns `n` if the allowed runs of ordinary characters are exactly those of up to `n`.
    pub(crate) fn ordinary_room(&self, at: StringState) -> Option<u32> {
        (at.partial == Partial::None && self.is_open[at.state as usize])
            .then(|| self.length.max - at.count)
    }

    /// Reads a byte, unless no string of the set continues with it.
    pub fn read(
        &self,
        at: StringState,
        byte: u8,
        budget: &mut Budget,
    ) -> Result<Option<StringStep>> {
        let state = &self.dfa.states[at.state as usize];
        budget.spend(state.edges.len() / 16)?;
        if at.partial == Partial::None && byte == b'"' {
            return Ok(self.is_complete(at).then_some(StringStep::Closed));
        }
        Ok(self.read_inside(at, byte).map(StringStep::Inside))
    }

    /// Like [`Self::read`], for a text in which each character stands for itself.
    pub(crate) fn read_unquoted(
        &self,
        at: StringState,
        byte: u8,
        budget: &mut Budget,
    ) -> Result<Option<StringState>> {
        budget.spend(self.dfa.states[at.state as usize].edges.len() / 16)?;
        Ok(match at.partial {
            Partial::None => (Utf8::default().read(byte)).and_then(|start| self.utf8(at, start)),
            _ => self.read_inside(at, byte),
        })
    }

    /// Whether the characters so far are a string of the set.
    pub fn is_complete(&self, at: StringState) -> bool {
        at.partial == Partial::None
            && self.dfa.states[at.state as usize].accepts
            && at.count >= self.length.min
    }

    fn read_inside(&self, at: StringState, byte: u8) -> Option<StringState> {
        let with = |partial| StringState { partial, ..at };
        match (at.partial, byte) {
            (Partial::None, 0..0x20) => None,
            (Partial::None, b'\\') => {
                let is_allowed = |code| self.allows_any(at, code, code);
                (is_allowed(b'"'.into()) || is_allowed(b'\\'.into()) || self.allows_units(at, 0, 0))
                    .then_some(with(Partial::Backslash))
            }
            (Partial::None, _) => self.utf8(at, Utf8::default().read(byte)?),
            (Partial::Utf8(character), _) => self.utf8(at, character.read(byte)?),
            (Partial::Counted(1), 0x80..=0xbf) => Some(with(Partial::None)),
            (Partial::Counted(missing), 0x80..=0xbf) => Some(with(Partial::Counted(missing - 1))),
            (Partial::Backslash, b'"' | b'\\') => self.character(at, byte.into()),
            (Partial::Backslash, b'/') if !self.is_plain => self.character(at, byte.into()),
            (Partial::Backslash, b'b') => self.character(at, 8),
            (Partial::Backslash, b't') => self.character(at, 9),
            (Partial::Backslash, b'n') => self.character(at, 10),
            (Partial::Backslash, b'f') => self.character(at, 12),
            (Partial::Backslash, b'r') => self.character(at, 13),
            (Partial::Backslash, b'u') => self.hexadecimal(at, 0, 0),
            (Partial::Hexadecimal { value, digits }, _) => {
                let value = value << 4 | char::from(byte).to_digit(16)?;
                self.hexadecimal(at, value, digits + 1)
            }
            (Partial::Surrogate { value, expected }, _) if byte == expected => {
                Some(with(match byte {
                    b'u' => Partial::Hexadecimal { value, digits: 4 },
                    _ => Partial::Surrogate {
                        value,
                        expected: b'u',
                    },
                }))
            }
            _ => None,
        }
    }

    fn character(&self, at: StringState, code: u32) -> Option<StringState> {
        let state = self.dfa.states[at.state as usize].next(letter(code));
        self.can_end(state, at.count + 1).then(|| StringState {
            state,
            count: self.length.after(at.count, 0),
            partial: Partial::None,
        })
    }

    /// Whether some scalar value of a range may follow.
    fn allows_any(&self, at: StringState, first: u32, last: u32) -> bool {
        let state = &self.dfa.states[at.state as usize];
        let can_end = |edge: &Edge| self.can_end(edge.target, at.count + 1);
        first <= last && (state.edges_between(letter(first), letter(last)).iter()).any(can_end)
    }

    fn utf8(&self, at: StringState, character: Utf8) -> Option<StringState> {
        let Utf8 { first, last, .. } = character;
        if character.missing == 0 {
            return self.character(at, first);
        }
        let edges = self.dfa.states[at.state as usize].edges_between(letter(first), letter(last));
        // If the missing bytes do not matter, all such characters share one state.
        if edges.len() == 1 && character.anonymous().first == 0 {
            return Some(StringState {
                partial: Partial::Counted(character.missing),
                ..self.character(at, first)?
            });
        }
        self.allows_any(at, first, last).then_some(StringState {
            partial: Partial::Utf8(character),
            ..at
        })
    }

    /// Whether the digits of one `\u`, or of a surrogate pair, begin a character that may follow.
    fn allows_units(&self, at: StringState, value: u32, digits: u8) -> bool {
        let missing_bits = 4 * (if digits > 4 { 8 } else { 4 } - u32::from(digits));
        let first = value << missing_bits;
        let last = first | ((1 << missing_bits) - 1);
        let pairs = |first: u32, last: u32| {
            first <= last && self.allows_any(at, from_surrogates(first), from_surrogates(last))
        };
        if digits > 4 {
            let high = first & 0xffff_0000;
            return pairs(first.max(high | 0xdc00), last.min(high | 0xdfff));
        }
        let after_controls = if self.is_plain { 0x7f } else { 0x20 };
        [[0, 0x1f], [after_controls, 0xd7ff], [0xe000, 0xffff]]
            .iter()
            .any(|range| self.allows_any(at, first.max(range[0]), last.min(range[1])))
            || pairs(
                first.max(0xd800) << 16 | 0xdc00,
                last.min(0xdbff) << 16 | 0xdfff,
            )
    }

    fn hexadecimal(&self, at: StringState, value: u32, digits: u8) -> Option<StringState> {
        let partial = match (digits, value) {
            _ if !self.allows_units(at, value, digits) => return None,
            (4, 0xd800..0xdc00) => Partial::Surrogate {
                value,
                expected: b'\\',
            },
            (4, _) => return self.character(at, value),
            (8, _) => return self.character(at, from_surrogates(value)),
            _ => Partial::Hexadecimal { value, digits },
        };
        Some(StringState { partial, ..at })
    }
}

/// Returns the scalar value of a high and a low surrogate, which are the halves of one word.
const fn from_surrogates(pair: u32) -> u32 {
    0x1_0000 + ((pair >> 16 & 0x3ff) << 10 | pair & 0x3ff)
}
