//! Parses a pattern of ECMA-262 with regex-syntax, whose own dialect differs.
//!
//! Each literal is rewritten as a hexadecimal escape, and each lookahead as a named group. So the
//! parser sees only the syntax on which both dialects agree.

use regex_syntax::ast::Ast;
use regex_syntax::ast::parse::ParserBuilder;

/// The beginnings of the names of groups that stand for lookaheads.
const POSITIVE_LOOKAHEAD: &str = "ahead";
pub(crate) const NEGATIVE_LOOKAHEAD: &str = "not_ahead";
/// Maximum nesting of groups, which bounds the recursion over a syntax tree.
const MAX_GROUP_DEPTH: u32 = 32;

/// The reason for a refusal, unless a more specific one is known.
const INVALID: &str = "is not valid: check its brackets, escapes, ranges and counts";

/// The part of a string that a pattern must match.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    Anywhere,
    Whole,
}

/// A character, or the letter of a class such as `\d`.
#[derive(Clone, Copy)]
enum Atom {
    Character(u32),
    Class(char),
}

struct Rewriter<'a> {
    rest: &'a str,
    output: String,
    scope: Scope,
    /// The reason, if rewriting fails.
    problem: &'static str,
}

/// Returns the syntax tree of a pattern, or the reason why it is invalid or not supported.
pub fn parse(source: &str, scope: Scope) -> Result<Ast, &'static str> {
    let mut rewriter = Rewriter {
        rest: source,
        output: String::new(),
        scope,
        problem: INVALID,
    };
    rewriter.pattern().ok_or(rewriter.problem)?;
    // A group nests an alternation, a sequence and a repetition. The rewriter has the exact limit.
    let mut parser = ParserBuilder::new().nest_limit(8 * MAX_GROUP_DEPTH).build();
    parser.parse(&rewriter.output).map_err(|_| INVALID)
}

impl<'a> Rewriter<'a> {
    const fn refuse<T>(&mut self, problem: &'static str) -> Option<T> {
        self.problem = problem;
        None
    }

    fn next(&mut self) -> Option<char> {
        let mut characters = self.rest.chars();
        let character = characters.next()?;
        self.rest = characters.as_str();
        Some(character)
    }

    fn skip(&mut self, prefix: &str) -> bool {
        let rest = self.rest.strip_prefix(prefix);
        rest.map(|rest| self.rest = rest).is_some()
    }

    fn take_while(&mut self, accept: impl Fn(char) -> bool) -> &'a str {
        let rest = self.rest.trim_start_matches(accept);
        let taken = &self.rest[..self.rest.len() - rest.len()];
        self.rest = rest;
        taken
    }

    fn write(&mut self, atom: Atom) {
        self.output += &match atom {
            Atom::Character(code) => format!("\\x{{{code:x}}}"),
            Atom::Class(name) => format!("\\{name}"),
        };
    }

    fn pattern(&mut self) -> Option<()> {
        let mut depth = 0u32;
        while let Some(character) = self.next() {
            match character {
                '\\' => {
                    let atom = self.escape()?;
                    self.write(atom);
                }
                '[' => self.class()?,
                '{' => self.brace()?,
                '(' if depth == MAX_GROUP_DEPTH => return self.refuse("nests groups too deeply"),
                '(' => {
                    depth += 1;
                    self.group()?;
                }
                ')' => {
                    depth = depth.checked_sub(1)?;
                    self.output.push(')');
                }
                '|' | '*' | '+' | '?' | '.' | '^' | '$' => self.output.push(character),
                _ => self.write(Atom::Character(character.into())),
            }
        }
        Some(())
    }

    fn group(&mut self) -> Option<()> {
        let unique = self.output.len();
        if self.skip("?=") {
            self.output += &format!("(?P<{POSITIVE_LOOKAHEAD}{unique}>");
        } else if self.skip("?!") {
            self.output += &format!("(?P<{NEGATIVE_LOOKAHEAD}{unique}>");
        } else if self.skip("?<=") || self.skip("?<!") {
            return self.refuse("has a lookbehind, which is not supported");
        } else {
            if self.skip("?<") || self.skip("?P<") {
                let name = self.take_while(|x| x.is_ascii_alphanumeric() || x == '_');
                (!name.is_empty() && self.skip(">")).then_some(())?;
            } else if !self.skip("?:") && self.rest.starts_with('?') {
                return self.refuse(
                    "has a flag such as `(?i)` or another special group, which is not supported: \
                     list the characters, as in `[Yy]es`",
                );
            }
            self.output += "(?:";
        }
        Some(())
    }

    /// Reads what follows `{`, which is a literal unless it begins a count.
    fn brace(&mut self) -> Option<()> {
        let before = self.rest;
        let count = self.take_while(|x| x.is_ascii_digit() || x == ',');
        if count.is_empty() || count.matches(',').count() > 1 || !self.skip("}") {
            self.rest = before;
            self.write(Atom::Character('{'.into()));
            return Some(());
        }
        self.output += &format!("{{{count}}}");
        if count.starts_with(',') {
            return self.refuse("has `{,n}`, which dialects read differently: write `{0,n}`");
        }
        Some(())
    }

    fn hexadecimal(&mut self, length: usize) -> Option<u32> {
        let (digits, rest) = self.rest.split_at_checked(length)?;
        self.rest = rest;
        let add = |code: u32, digit: char| code.checked_mul(16)?.checked_add(digit.to_digit(16)?);
        digits.chars().try_fold(0, add).filter(|_| length > 0)
    }

    /// Reads what follows a backslash.
    fn escape(&mut self) -> Option<Atom> {
        Some(Atom::Character(match self.next()? {
            name @ ('d' | 'D' | 's' | 'S' | 'w' | 'W') => return Some(Atom::Class(name)),
            't' => 9,
            'n' => 10,
            'v' => 11,
            'f' => 12,
            'r' => 13,
            '0' if !self.rest.starts_with(|x: char| x.is_ascii_digit()) => 0,
            'c' => u32::from(self.next().filter(char::is_ascii_alphabetic)?) % 32,
            'x' => self.hexadecimal(2)?,
            'u' if self.skip("{") => {
                let code = self.hexadecimal(self.rest.find('}')?)?;
                self.skip("}");
                code
            }
            'u' => match self.hexadecimal(4)? {
                high @ 0xd800..0xdc00 if self.skip("\\u") => {
                    let low = self.hexadecimal(4).filter(|x| x >> 10 == 0xdc00 >> 10)?;
                    0x10000 + ((high & 0x3ff) << 10 | low & 0x3ff)
                }
                code => code,
            },
            other if other.is_ascii_alphanumeric() => return self.refuse(escape_problem(other)),
            other => other.into(),
        }))
    }

    fn class_atom(&mut self) -> Option<Atom> {
        match self.next()? {
            '\\' if self.skip("b") => Some(Atom::Character(8)),
            '\\' => self.escape(),
            // Other dialects begin a POSIX class so.
            '[' if self.rest.starts_with(':') && self.has_posix_name() => {
                self.refuse("has a POSIX class, which is not supported: use a range such as `a-z`")
            }
            other => Some(Atom::Character(other.into())),
        }
    }

    fn has_posix_name(&self) -> bool {
        let after = self.rest[1..].trim_start_matches(|x: char| x.is_ascii_lowercase());
        after.starts_with(":]")
    }

    /// Reads what follows `[`.
    fn class(&mut self) -> Option<()> {
        let is_negated = self.skip("^");
        if self.skip("]") {
            // JSON Schema prescribes ECMA-262, but a whole answer's pattern is often Python's.
            if self.scope == Scope::Whole {
                return self.refuse(
                    "has `[]` or `[^]`, which dialects read differently: write `\\]` for a \
                     bracket, or `[\\s\\S]` for any character",
                );
            }
            self.output += if is_negated { r"[\s\S]" } else { r"[^\s\S]" };
            return Some(());
        }
        self.output += if is_negated { "[^" } else { "[" };
        while !self.skip("]") {
            let first = self.class_atom()?;
            self.write(first);
            if !self.rest.starts_with("-]") && self.skip("-") {
                let last = self.class_atom()?;
                match (first, last) {
                    (Atom::Character(_), Atom::Character(_)) => self.output.push('-'),
                    _ => self.write(Atom::Character('-'.into())),
                }
                self.write(last);
            }
        }
        self.output.push(']');
        Some(())
    }
}

/// Returns the reason why a backslash before this letter or digit is refused.
const fn escape_problem(letter: char) -> &'static str {
    match letter {
        '1'..='9' | 'k' => "has a backreference, which is not supported",
        'b' | 'B' => "has a word boundary, which is not supported",
        'p' | 'P' => "has a Unicode property, which is not supported: use a range such as `[À-ÿ]`",
        'A' | 'Z' | 'z' => {
            "has `\\A`, `\\Z` or `\\z`: remove it, because the whole answer must match"
        }
        _ => "has an unknown escape",
    }
}
