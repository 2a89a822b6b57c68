//! Splits PTX into words, strings and punctuation, and skips comments.

use crate::error::ParseError;

/// A cursor over the tokens of a text. The empty token marks the end.
pub(super) struct Tokens<'a> {
    /// The text after the current token.
    rest: &'a str,
    current: &'a str,
    /// The line of the current token.
    line: u32,
}

fn is_word_byte(byte: u8) -> bool {
    byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'$' | b'%' | b'.')
}

/// Returns the length of the word at the start of `bytes`. A modifier may contain `::`.
fn word_length(bytes: &[u8]) -> usize {
    let mut length = 0;
    loop {
        match bytes[length..] {
            [b':', b':', ..] => length += 2,
            [byte, ..] if is_word_byte(byte) => length += 1,
            _ => return length,
        }
    }
}

impl<'a> Tokens<'a> {
    pub(super) fn new(text: &'a str) -> Self {
        let mut tokens = Self {
            rest: text,
            current: "",
            line: 1,
        };
        tokens.take();
        tokens
    }

    pub(super) fn peek(&self) -> &'a str {
        self.current
    }

    pub(super) fn line(&self) -> u32 {
        self.line
    }

    /// Returns the current token and moves to the next.
    pub(super) fn take(&mut self) -> &'a str {
        self.skip_blanks();
        let length = match self.rest.as_bytes() {
            [b'"', ..] => self.rest[1..]
                .find('"')
                .map_or(self.rest.len(), |end| end + 2),
            bytes @ [byte, ..] if is_word_byte(*byte) => word_length(bytes),
            _ => self.rest.chars().next().map_or(0, char::len_utf8),
        };
        let (token, rest) = self.rest.split_at(length);
        self.rest = rest;
        std::mem::replace(&mut self.current, token)
    }

    fn skip_blanks(&mut self) {
        loop {
            let length = match self.rest.as_bytes() {
                [b'/', b'/', ..] => self.rest.find('\n').unwrap_or(self.rest.len()),
                [b'/', b'*', ..] => self.rest.find("*/").map_or(self.rest.len(), |end| end + 2),
                [byte, ..] if byte.is_ascii_whitespace() => 1,
                _ => return,
            };
            let (skipped, rest) = self.rest.split_at(length);
            self.line += skipped.bytes().filter(|&byte| byte == b'\n').count() as u32;
            self.rest = rest;
        }
    }

    /// Takes the current token if it is `token`.
    pub(super) fn accept(&mut self, token: &str) -> bool {
        let is_present = self.current == token;
        if is_present {
            self.take();
        }
        is_present
    }

    pub(super) fn require(&mut self, token: &str) -> Result<(), ParseError> {
        if self.accept(token) {
            Ok(())
        } else {
            Err(self.unexpected(&format!("`{token}`")))
        }
    }

    /// Skips the rest of the current line.
    pub(super) fn skip_line(&mut self) {
        let line = self.line;
        while self.line == line && !self.take().is_empty() {}
    }

    /// Skips past the next occurrence of `token`.
    pub(super) fn skip_past(&mut self, token: &str) {
        while ![token, ""].contains(&self.take()) {}
    }

    pub(super) fn name(&mut self) -> Result<&'a str, ParseError> {
        match self.current.as_bytes() {
            [first, ..] if is_word_byte(*first) && !first.is_ascii_digit() && *first != b'.' => {
                Ok(self.take())
            }
            _ => Err(self.unexpected("a name")),
        }
    }

    pub(super) fn is_at_number(&self) -> bool {
        self.current
            .starts_with(|c: char| c.is_ascii_digit() || c == '-')
    }

    /// Takes an integer. A negative one is returned in two's complement.
    pub(super) fn number(&mut self) -> Result<u64, ParseError> {
        let is_negative = self.accept("-");
        let digits = self.current.trim_end_matches('U');
        let parsed = match digits.as_bytes() {
            [b'0', b'x' | b'X', ..] => u64::from_str_radix(&digits[2..], 16),
            [b'0', b'b' | b'B', ..] => u64::from_str_radix(&digits[2..], 2),
            [b'0', ..] => u64::from_str_radix(digits, 8),
            _ => digits.parse(),
        };
        let number = parsed.map_err(|_| self.unexpected("an integer"))?;
        self.take();
        Ok(if is_negative {
            number.wrapping_neg()
        } else {
            number
        })
    }

    pub(super) fn unexpected(&self, expected: &str) -> ParseError {
        ParseError {
            line: self.line,
            reason: format!("expected {expected}, found `{}`", self.current),
        }
    }
}
