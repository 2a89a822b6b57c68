//! Parses payment files: tables separated by commas, semicolons or tabs, a JSON array, or JSON
//! lines, in UTF-8 or UTF-16.
//!
//! Parsing does not depend on any pool. Only empty lines, comments and lines above the header are
//! skipped, and ambiguous numbers are rejected.

use crate::PoolError;
use crate::text::sanitise;
use obelysk_files::{TextError, decode_text};
use serde_json::value::RawValue;
use std::collections::BTreeMap;
use std::io::Read as _;
use std::path::Path;

/// Maximum number of payments in a file. Each takes seconds and one block.
const MAX_PAYMENTS: usize = 1_000;
/// Maximum file size, about a kilobyte per payment.
const MAX_BYTES: u64 = 1 << 20;
/// The accepted names of each column. Letter case, spaces and punctuation are ignored.
const COLUMNS: [&[&str]; 5] = [
    &["action", "type", "kind", "operation"],
    &["asset", "token", "currency"],
    &["amount"],
    &["to", "address", "recipient", "payee"],
    &["toviewingkey", "viewingkey"],
];
/// Indices into `COLUMNS` of the two columns that a header must have.
const ASSET_COLUMN: usize = 1;
const AMOUNT_COLUMN: usize = 2;

/// One payment as written in the file. Missing fields are empty.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Line {
    /// The line number, or the position in a JSON array, starting at 1.
    pub number: usize,
    pub action: String,
    pub asset: String,
    pub amount: String,
    pub to: String,
    pub viewing_key: String,
}

/// The reason why a payment file cannot be parsed. Line numbers start at 1.
#[derive(Debug, thiserror::Error)]
enum ParseError {
    #[error("it is a workbook: save the sheet as CSV")]
    Workbook,
    #[error(transparent)]
    NotText(#[from] TextError),
    #[error("it has no payments")]
    Empty,
    #[error("it has more than {MAX_PAYMENTS} payments: split it")]
    TooManyPayments,
    #[error("it looks like JSON, but is not a list of payments ({0})")]
    Json(#[from] serde_json::Error),
    #[error("it has no header: begin it with a line like action,asset,amount,to")]
    NoHeader,
    #[error("line {number}: `{name}` is the second column with this meaning: rename one")]
    DuplicateColumn { number: usize, name: String },
    #[error("line {number}: a quotation mark is never closed")]
    UnclosedQuote { number: usize },
    #[error(
        "line {number}: it has more cells than the header: is there a {delimiter:?} in an amount \
         or a remark?"
    )]
    ExtraCells { number: usize, delimiter: char },
    #[error(
        "line {number}: {amount} may be {integer}{fraction} or {integer}.{fraction}0: write one \
         of these"
    )]
    AmbiguousAmount {
        number: usize,
        amount: String,
        integer: String,
        fraction: String,
    },
}

pub fn read(path: &Path) -> Result<Vec<Line>, PoolError> {
    let file_error = |reason: String| PoolError::Input(format!("{}: {reason}", path.display()));
    let mut bytes = Vec::new();
    let read =
        std::fs::File::open(path).and_then(|file| file.take(MAX_BYTES + 1).read_to_end(&mut bytes));
    if read.map_err(|e| file_error(format!("cannot be read ({e})")))? as u64 > MAX_BYTES {
        return Err(file_error(format!(
            "it is longer than {MAX_BYTES} bytes: split it"
        )));
    }
    parse(&bytes).map_err(|error| file_error(error.to_string()))
}

fn parse(bytes: &[u8]) -> Result<Vec<Line>, ParseError> {
    // The magic bytes of ZIP (.xlsx, .ods) and OLE (.xls) files.
    if bytes.starts_with(b"PK\x03\x04") || bytes.starts_with(b"\xd0\xcf\x11\xe0") {
        return Err(ParseError::Workbook);
    }
    let text = decode_text(bytes)?
        .replace("\r\n", "\n")
        .replace('\r', "\n");
    let start: String = text
        .chars()
        .filter(|c| !c.is_whitespace())
        .take(2)
        .collect();
    let lines = if start.starts_with('{') || ["[{", "[]"].contains(&start.as_str()) {
        parse_json(&text)
    } else {
        parse_table(&text)
    };
    match lines? {
        lines if lines.is_empty() => Err(ParseError::Empty),
        lines if lines.len() > MAX_PAYMENTS => Err(ParseError::TooManyPayments),
        lines => Ok(lines),
    }
}

fn column_index(name: &str) -> Option<usize> {
    let name: String = name
        .chars()
        .filter(char::is_ascii_alphabetic)
        .map(|c| c.to_ascii_lowercase())
        .collect();
    COLUMNS
        .iter()
        .position(|names| names.contains(&name.as_str()))
}

fn parse_fields(number: usize, fields: &[(&str, String)]) -> Result<Line, ParseError> {
    let mut values: [Option<String>; 5] = Default::default();
    for (name, value) in fields {
        if column_index(name)
            .is_some_and(|index| values[index].replace(value.trim().to_owned()).is_some())
        {
            return Err(ParseError::DuplicateColumn {
                number,
                name: sanitise(name, 40),
            });
        }
    }
    let [action, asset, amount, to, viewing_key] = values.map(Option::unwrap_or_default);
    Ok(Line {
        number,
        action,
        asset,
        amount,
        to,
        viewing_key,
    })
}

/// Parses a JSON array or JSON lines. Numbers are kept as text and never pass through floating
/// point.
fn parse_json(text: &str) -> Result<Vec<Line>, ParseError> {
    type Object<'a> = BTreeMap<String, &'a RawValue>;
    let objects: Vec<Object<'_>> = if text.trim_start().starts_with('[') {
        serde_json::from_str(text)?
    } else {
        serde_json::Deserializer::from_str(text)
            .into_iter()
            .collect::<Result<_, _>>()?
    };
    let as_text = |raw: &RawValue| {
        serde_json::from_str::<Option<String>>(raw.get())
            .map_or_else(|_| raw.get().to_owned(), Option::unwrap_or_default)
    };
    let parse_object = |(index, object): (usize, &Object<'_>)| {
        parse_fields(
            index + 1,
            &object
                .iter()
                .map(|(name, raw)| (name.as_str(), as_text(raw)))
                .collect::<Vec<_>>(),
        )
    };
    objects.iter().enumerate().map(parse_object).collect()
}

fn parse_table(text: &str) -> Result<Vec<Line>, ParseError> {
    let is_header = |cells: &[String]| {
        [ASSET_COLUMN, AMOUNT_COLUMN]
            .iter()
            .all(|wanted| cells.iter().any(|cell| column_index(cell) == Some(*wanted)))
    };
    for delimiter in [',', ';', '\t', '|'] {
        let (rows, unclosed) = split_rows(text, delimiter);
        let Some(index) = rows.iter().position(|(_, cells)| is_header(cells)) else {
            continue;
        };
        if let Some(number) = unclosed {
            return Err(ParseError::UnclosedQuote { number });
        }
        let header = &rows[index].1;
        let is_payment = |cells: &[String]| {
            cells.iter().any(|cell| !cell.trim().is_empty())
                && !cells[0].trim_start().starts_with('#')
                && cells != header
        };
        return rows[index + 1..]
            .iter()
            .filter(|(_, cells)| is_payment(cells))
            .map(|(number, cells)| parse_row(*number, header, cells, delimiter))
            .collect();
    }
    Err(ParseError::NoHeader)
}

fn parse_row(
    number: usize,
    header: &[String],
    cells: &[String],
    delimiter: char,
) -> Result<Line, ParseError> {
    let named_columns = header
        .iter()
        .rposition(|name| !name.trim().is_empty())
        .map_or(0, |last| last + 1);
    if cells
        .iter()
        .skip(named_columns)
        .any(|cell| !cell.trim().is_empty())
    {
        return Err(ParseError::ExtraCells { number, delimiter });
    }
    let mut payment = parse_fields(
        number,
        &header
            .iter()
            .map(String::as_str)
            .zip(cells.iter().cloned())
            .collect::<Vec<_>>(),
    )?;
    // If the delimiter is not a comma, a comma may be the decimal mark and a point may separate
    // thousands.
    let Some((integer, fraction)) = payment.amount.split_once(if delimiter == ',' {
        &[','][..]
    } else {
        &[',', '.']
    }) else {
        return Ok(payment);
    };
    if !integer
        .bytes()
        .chain(fraction.bytes())
        .all(|b| b.is_ascii_digit())
    {
        return Ok(payment);
    }
    // An amount such as 1,250 could have either a decimal mark or a thousands separator.
    if (1..=3).contains(&integer.len()) && !integer.starts_with('0') && fraction.len() == 3 {
        return Err(ParseError::AmbiguousAmount {
            number,
            amount: payment.amount.clone(),
            integer: integer.to_owned(),
            fraction: fraction.to_owned(),
        });
    }
    payment.amount = format!("{integer}.{fraction}");
    Ok(payment)
}

/// Splits text into rows of cells as in RFC 4180, each with the number of its first line. Also
/// returns the line number of a row with an unclosed quote, if any.
fn split_rows(text: &str, delimiter: char) -> (Vec<(usize, Vec<String>)>, Option<usize>) {
    let mut rows = Vec::new();
    let mut cells = Vec::new();
    let mut cell = String::new();
    let mut line_number = 1;
    let mut row_start_line = 1;
    let mut quoted = false;
    let mut chars = text.chars().chain(['\n']).peekable();
    while let Some(c) = chars.next() {
        line_number += usize::from(c == '\n');
        match c {
            '"' if quoted && chars.next_if_eq(&'"').is_some() => cell.push('"'),
            '"' if quoted || cell.chars().all(char::is_whitespace) => quoted = !quoted,
            c if quoted || c != delimiter && c != '\n' => cell.push(c),
            c => {
                cells.push(std::mem::take(&mut cell));
                if c == '\n' {
                    rows.push((
                        std::mem::replace(&mut row_start_line, line_number),
                        std::mem::take(&mut cells),
                    ));
                }
            }
        }
    }
    (rows, quoted.then_some(row_start_line))
}

#[cfg(test)]
mod tests;
