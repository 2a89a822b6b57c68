//! Parses NAME=VALUE lines in the style of `.env` files. Nothing in them is expanded or executed.

use obelysk_files::{TextError, decode_text};
use zeroize::Zeroizing;

/// The variables that a file defines. Their values are wiped on drop.
#[derive(Default)]
pub(crate) struct Variables(Vec<(String, Zeroizing<String>)>);

/// The reason why a file cannot be parsed. Lines are numbered from 1.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ParseError {
    #[error(transparent)]
    NotText(#[from] TextError),
    #[error("line {line} has no `=`: lines are NAME=VALUE")]
    NoEquals { line: usize },
    #[error("line {line} has no name before `=`: names are letters, digits and `_`")]
    InvalidName { line: usize },
    #[error("line {line}: a quotation mark is missing, or something follows it")]
    Quoting { line: usize },
}

impl Variables {
    /// Parses the contents of a file.
    ///
    /// # Errors
    /// Fails on invalid encoding or syntax. The message gives the number of an invalid line, but
    /// never its content.
    pub(crate) fn parse(bytes: &[u8]) -> Result<Self, ParseError> {
        let text = Zeroizing::new(decode_text(bytes)?.into_owned());
        let mut variables = Self::default();
        for (number, line) in
            (1..).zip(text.split("\r\n").flat_map(|part| part.split(['\r', '\n'])))
        {
            let line = line.trim();
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            let line = line
                .strip_prefix("export")
                .filter(|rest| rest.starts_with([' ', '\t']))
                .map_or(line, str::trim_start);
            let (name, value) = line
                .split_once('=')
                .ok_or(ParseError::NoEquals { line: number })?;
            let name = name.trim_end();
            let has_valid_chars = name
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || byte == b'_');
            if !has_valid_chars || name.is_empty() || name.starts_with(|c: char| c.is_ascii_digit())
            {
                return Err(ParseError::InvalidName { line: number });
            }
            let value = unquote(value.trim()).ok_or(ParseError::Quoting { line: number })?;
            variables.0.push((name.to_owned(), value));
        }
        Ok(variables)
    }

    /// Returns the variable names in file order.
    pub(crate) fn names(&self) -> impl Iterator<Item = &str> {
        self.0.iter().map(|(name, _)| &name[..])
    }

    /// Returns the last value assigned to `name`, which is matched case-insensitively.
    pub(crate) fn get(&self, name: &str) -> Option<&Zeroizing<String>> {
        self.0
            .iter()
            .rev()
            .find(|(key, _)| key.eq_ignore_ascii_case(name))
            .map(|(_, value)| value)
    }
}

/// Strips the quotation marks and any trailing comment from a value, and resolves escapes in double
/// quotes. Returns `None` if the quoting is malformed.
fn unquote(text: &str) -> Option<Zeroizing<String>> {
    let Some(quote) = text
        .chars()
        .next()
        .filter(|quote| ['"', '\''].contains(quote))
    else {
        let end = text
            .find(" #")
            .or_else(|| text.find("\t#"))
            .unwrap_or(text.len());
        return Some(Zeroizing::new(text[..end].trim_end().to_owned()));
    };
    let mut value = Zeroizing::new(String::with_capacity(text.len()));
    let mut chars = text[1..].chars();
    while let Some(next) = chars.next() {
        match next {
            end if end == quote => {
                let rest = chars.as_str().trim_start();
                return (rest.is_empty() || rest.starts_with('#')).then_some(value);
            }
            '\\' if quote == '"' => match chars.next()? {
                'n' => value.push('\n'),
                'r' => value.push('\r'),
                't' => value.push('\t'),
                literal @ ('"' | '\\' | '$' | '`') => value.push(literal),
                other => value.extend(['\\', other]),
            },
            other => value.push(other),
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(line: &str) -> Option<String> {
        Variables::parse(line.as_bytes())
            .ok()?
            .get("A")
            .map(|value| value.to_string())
    }

    #[test]
    fn values_are_parsed_like_a_shell() {
        for (line, expected) in [
            ("A=1", "1"),
            ("export A = \"x y\" # remark", "x y"),
            ("A=x y # remark", "x y"),
            ("A=x#y", "x#y"),
            ("A='$HOME \\n'", "$HOME \\n"),
            ("A=\"a\\\"b\\n\\d\"", "a\"b\n\\d"),
            ("A=", ""),
            ("A=a=b", "a=b"),
            ("a=1", "1"),
            ("A=1\nA=2", "2"),
            ("# remark\rA=1\rB=2\r", "1"),
            ("\u{feff}\r\n# remark\r\nA=1\r\n\r\n", "1"),
        ] {
            assert_eq!(value(line).as_deref(), Some(expected), "{line:?}");
        }
    }

    #[test]
    fn errors_give_the_line_number_but_not_the_content() {
        for (text, number) in [
            ("A=1\nsecret", 2),
            ("A='secret", 1),
            ("A='secret' more", 1),
            ("\n9A=secret", 2),
            ("A B=secret", 1),
            ("=secret", 1),
        ] {
            let error = Variables::parse(text.as_bytes())
                .err()
                .unwrap_or_else(|| panic!("{text:?} is read"))
                .to_string();
            assert!(
                error.contains(&format!("line {number}")) && !error.contains("secret"),
                "{error}"
            );
        }
        assert!(
            Variables::parse(b"A=1\nB=\xe9")
                .is_err_and(|error| error.to_string().starts_with("line 2 is neither"))
        );
    }
}
