//! Adds the filters, tests and string methods that MiniJinja lacks or implements differently from
//! Jinja2 and Python, for which chat templates are written.

use minijinja::value::{Kwargs, Tuple, Value, ValueKind, from_args};
use minijinja::{Environment, Error, ErrorKind, State};

/// Maximum indentation width, which bounds the memory that `indent` allocates.
const MAX_INDENT: usize = 64;

/// Registers the Python-compatible filters, tests and string methods in `environment`.
pub fn install(environment: &mut Environment<'static>) {
    environment.set_unknown_method_callback(call_method);
    environment.add_test("iterable", |value: &Value| {
        !value.is_none() && value.try_iter().is_ok()
    });
    environment.add_test("sequence", |value: &Value| {
        matches!(
            value.kind(),
            ValueKind::Seq | ValueKind::String | ValueKind::Map | ValueKind::Undefined
        )
    });
    environment.add_filter("trim", |value: &Value, characters: Option<&str>| {
        value
            .to_string()
            .trim_matches(strip_predicate(characters))
            .to_owned()
    });
    environment.add_filter(
        "replace",
        |value: &Value, old: &str, new: &str, count: Option<usize>| {
            value
                .to_string()
                .replacen(old, new, count.unwrap_or(usize::MAX))
        },
    );
    environment.add_filter("indent", indent);
    for name in ["length", "count"] {
        environment.add_filter(name, |value: &Value| {
            if value.is_undefined() {
                Ok(0)
            } else {
                minijinja::filters::length(value)
            }
        });
    }
    for name in ["escape", "e"] {
        environment.add_filter(name, escape);
    }
}

/// Calls a string method as Python would. Other methods fall back to MiniJinja's Python
/// compatibility layer.
fn call_method(
    state: &mut State,
    value: &Value,
    name: &str,
    args: &[Value],
) -> Result<Value, Error> {
    let fallback = minijinja_contrib::pycompat::unknown_method_callback;
    let Some(text) = value.as_str() else {
        return fallback(state, value, name, args);
    };
    let argument = || from_args::<(&str,)>(args).map(|(argument,)| argument);
    let characters =
        || from_args::<(Option<&str>,)>(args).map(|(characters,)| strip_predicate(characters));
    Ok(match name {
        "strip" => text.trim_matches(characters()?).into(),
        "lstrip" => text.trim_start_matches(characters()?).into(),
        "rstrip" => text.trim_end_matches(characters()?).into(),
        "removeprefix" => text.strip_prefix(argument()?).unwrap_or(text).into(),
        "removesuffix" => text.strip_suffix(argument()?).unwrap_or(text).into(),
        "split" | "rsplit" => {
            let (separator, count): (Option<&str>, Option<i64>) = from_args(args)?;
            let max_parts = count
                .and_then(|count| usize::try_from(count).ok())
                .map_or(usize::MAX, |count| count.saturating_add(1));
            split(text, separator, max_parts, name == "rsplit")
                .into_iter()
                .map(Value::from)
                .collect()
        }
        "splitlines" => {
            let (keep_ends,): (Option<bool>,) = from_args(args)?;
            split_lines(text, keep_ends.unwrap_or(false))
                .into_iter()
                .map(Value::from)
                .collect()
        }
        "partition" | "rpartition" => {
            let separator = argument()?;
            let parts = match name {
                "partition" => text
                    .split_once(separator)
                    .map_or([text, "", ""], |(head, tail)| [head, separator, tail]),
                _ => text
                    .rsplit_once(separator)
                    .map_or(["", "", text], |(head, tail)| [head, separator, tail]),
            };
            Tuple::from(parts.map(Value::from)).into()
        }
        "index" | "rindex" => {
            let offset = if name == "index" {
                text.find(argument()?)
            } else {
                text.rfind(argument()?)
            };
            let at = offset
                .ok_or_else(|| Error::new(ErrorKind::InvalidOperation, "substring not found"))?;
            text[..at].chars().count().into()
        }
        "title" => title(text).into(),
        _ => return fallback(state, value, name, args),
    })
}

/// Returns whether Python treats the character as white space. Unlike Rust, it includes the four
/// ASCII separators.
fn is_space(character: char) -> bool {
    character.is_whitespace() || ('\x1c'..='\x1f').contains(&character)
}

/// Returns a predicate that matches the given characters, or white space if none are given.
fn strip_predicate(characters: Option<&str>) -> impl Fn(char) -> bool {
    move |character| {
        characters.map_or_else(
            || is_space(character),
            |characters| characters.contains(character),
        )
    }
}

/// Splits `text` into at most `parts` parts. Without a separator, splits at runs of white space.
fn split<'a>(
    text: &'a str,
    separator: Option<&str>,
    max_parts: usize,
    from_end: bool,
) -> Vec<&'a str> {
    let mut pieces = Vec::new();
    match separator {
        Some(separator) if from_end => pieces.extend(text.rsplitn(max_parts, separator)),
        Some(separator) => pieces.extend(text.splitn(max_parts, separator)),
        None => {
            let mut rest = text;
            loop {
                rest = if from_end {
                    rest.trim_end_matches(is_space)
                } else {
                    rest.trim_start_matches(is_space)
                };
                let cut = if from_end {
                    rest.rsplit_once(is_space).map(|(a, b)| (b, a))
                } else {
                    rest.split_once(is_space)
                };
                let Some((word, after)) = cut.filter(|_| pieces.len() + 1 < max_parts) else {
                    break;
                };
                pieces.push(word);
                rest = after;
            }
            pieces.extend(Some(rest).filter(|rest| !rest.is_empty()));
        }
    }
    if from_end {
        pieces.reverse();
    }
    pieces
}

/// Splits `text` into lines like Python's `splitlines`.
fn split_lines(text: &str, keep_ends: bool) -> Vec<&str> {
    let is_end = |character| matches!(character, '\n'..='\r' | '\x1c'..='\x1e' | '\u{85}' | '\u{2028}' | '\u{2029}');
    let mut lines = Vec::new();
    let mut rest = text;
    while let Some((at, end)) = rest.match_indices(is_end).next() {
        let next = at
            + if rest[at..].starts_with("\r\n") {
                2
            } else {
                end.len()
            };
        lines.push(&rest[..if keep_ends { next } else { at }]);
        rest = &rest[next..];
    }
    lines.extend(Some(rest).filter(|rest| !rest.is_empty()));
    lines
}

/// Converts `text` to title case like Python's `title`: a word begins after any uncased character.
fn title(text: &str) -> String {
    let mut out = String::new();
    let mut in_word = false;
    for character in text.chars() {
        if in_word {
            out.extend(character.to_lowercase());
        } else {
            out.extend(character.to_uppercase());
        }
        in_word = character.is_lowercase() || character.is_uppercase();
    }
    out
}

/// Implements Jinja2's `indent` filter. `first` and `blank` say whether the first line and blank
/// lines are indented too.
fn indent(
    value: &Value,
    width: Option<usize>,
    first: Option<bool>,
    blank: Option<bool>,
    kwargs: Kwargs,
) -> Result<String, Error> {
    let width = width.or(kwargs.get("width")?).unwrap_or(4);
    let first = first.or(kwargs.get("first")?).unwrap_or(false);
    let blank = blank.or(kwargs.get("blank")?).unwrap_or(false);
    kwargs.assert_all_used()?;
    if width > MAX_INDENT {
        return Err(Error::new(
            ErrorKind::InvalidOperation,
            format!("indent: a width of {width} is too large"),
        ));
    }
    let text = format!("{value}\n");
    let indented = |(number, line): (usize, &str)| {
        let is_indented = if number == 0 {
            first
        } else {
            blank || !line.is_empty()
        };
        " ".repeat(if is_indented { width } else { 0 }) + line
    };
    Ok(split_lines(&text, false)
        .into_iter()
        .enumerate()
        .map(indented)
        .collect::<Vec<_>>()
        .join("\n"))
}

/// Escapes HTML with the same entities as MarkupSafe.
fn escape(value: &Value) -> Value {
    if value.is_safe() {
        return value.clone();
    }
    let entities = [
        ("&", "&amp;"),
        ("<", "&lt;"),
        (">", "&gt;"),
        ("'", "&#39;"),
        ("\"", "&#34;"),
    ];
    Value::from_safe_string(
        entities
            .iter()
            .fold(value.to_string(), |text, (character, entity)| {
                text.replace(character, entity)
            }),
    )
}
