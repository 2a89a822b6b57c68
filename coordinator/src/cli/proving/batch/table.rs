//! Parses batches in CSV and TSV tables with a `prompt` column or a single one, as written by
//! spreadsheets and pandas.

use super::{
    CONTINUATION_KEYS, FileError, LIMIT_KEYS, LineError, PROMPT_IDS_KEY, Row, Rows, is_input_key,
    parse_lines,
};
use csv::{ReaderBuilder, StringRecord};
use serde_json::{Map, Value};

const DELIMITERS: [u8; 4] = *b",;\t|";
/// Placeholder delimiter for a single-column table, in which commas are ordinary text. A batch
/// never contains this byte.
const NO_DELIMITER: u8 = 0;
/// Number of lines searched for a header, so that one below a title is not read as a prompt.
const MAX_HEADER_LINE: usize = 20;
const PROMPT_COLUMN: &str = "prompt";

/// A table's header row.
pub(crate) struct Header {
    /// Line number, counted from 1; 0 if the table has no header.
    line: usize,
    /// Byte offset at which the data rows begin.
    data_offset: usize,
    delimiter: u8,
    cells: StringRecord,
}

impl Header {
    /// Finds the first line with a `prompt` cell. Unless the file extension marks the file as a
    /// table, it may be plain text that merely contains that word, so the header must then look
    /// machine-generated.
    ///
    /// # Errors
    /// Text precedes that line. It may be a title, but also the real header and its rows.
    pub(crate) fn find(text: &str, is_named_table: bool) -> Result<Option<Self>, FileError> {
        let mut end = 0;
        let mut first_line = None;
        for (index, line) in text.split_inclusive('\n').enumerate().take(MAX_HEADER_LINE) {
            end += line.len();
            let candidates = DELIMITERS
                .into_iter()
                .chain([NO_DELIMITER])
                .filter_map(|delimiter| {
                    let cells = csv_reader(line, delimiter).into_records().next()?.ok()?;
                    let fits_delimiter = (cells.len() > 1) == (delimiter != NO_DELIMITER);
                    let looks_generated = cells.iter().all(|cell| !cell.starts_with(' '))
                        && (cells.len() > 1 || first_line.is_none());
                    let has_prompt = cells.iter().any(|cell| cell_matches(cell, PROMPT_COLUMN));
                    (fits_delimiter && has_prompt && (is_named_table || looks_generated)).then_some(
                        Self {
                            line: index + 1,
                            data_offset: end,
                            delimiter,
                            cells,
                        },
                    )
                });
            if let Some(header) = candidates.max_by_key(|header| header.cells.len()) {
                return match first_line {
                    None => Ok(Some(header)),
                    Some(first) => Err(FileError::LateHeader {
                        first,
                        header: header.line,
                    }),
                };
            }
            // Spreadsheets write empty rows, and may name their delimiter first.
            let cells = line.strip_prefix("sep=").unwrap_or(line).trim();
            if !cells.bytes().all(|byte| DELIMITERS.contains(&byte)) {
                first_line.get_or_insert(index + 1);
            }
        }
        Ok(None)
    }

    /// Parses at most `limit` rows below the header, each with the number of its first line.
    ///
    /// # Errors
    /// Fails if the header has a duplicate column.
    pub(crate) fn parse_rows(&self, text: &str, limit: usize) -> Result<Rows, FileError> {
        if let Some(name) = LIMIT_KEYS.iter().chain([&PROMPT_COLUMN]).find(|name| {
            self.cells
                .iter()
                .filter(|cell| cell_matches(cell, name))
                .count()
                > 1
        }) {
            return Err(FileError::DuplicateColumn {
                line: self.line,
                name,
            });
        }
        let body = &text[self.data_offset..];
        let mut reader = csv_reader(body, self.delimiter);
        let mut cells = StringRecord::new();
        let mut rows = Vec::new();
        let mut repeated_headers = Vec::new();
        let mut start = 0;
        let mut next_line = self.line + 1;
        while rows.len() < limit && reader.read_record(&mut cells)? {
            let end = reader.position().byte() as usize;
            let consumed = body.get(start..end).unwrap_or_default();
            let raw = consumed.trim_start_matches('\n');
            let line = next_line + (consumed.len() - raw.len());
            start = end;
            next_line += consumed.matches('\n').count();
            // pandas writes a missing prompt as a lone `""`. Such a row is reported, not skipped as
            // blank.
            let is_blank = cells.iter().all(|cell| cell.trim().is_empty())
                && (cells.len() > 1 || raw.trim().is_empty());
            if self.line > 0 && cells == self.cells {
                repeated_headers.push(line);
            } else if !is_blank {
                rows.push(Row {
                    line,
                    value: self.parse_row(&cells, raw.strip_suffix('\n').unwrap_or(raw)),
                });
            }
        }
        Ok(Rows {
            rows,
            repeated_headers,
            ..Rows::default()
        })
    }

    /// Converts a row to a JSON request object. `raw` is the row's text before unquoting.
    fn parse_row(&self, cells: &StringRecord, raw: &str) -> Result<Value, LineError> {
        if !is_quoted_correctly(raw, cells, self.delimiter) {
            return Err(LineError::UnclosedQuote(raw.matches('\n').count()));
        }
        if cells
            .iter()
            .skip(self.cells.len())
            .any(|cell| !cell.trim().is_empty())
        {
            let found = cells.len();
            let expected = self.cells.len();
            return Err(LineError::ExtraCells { found, expected });
        }
        let mut request = Map::new();
        // The first columns have no names if they are the index that pandas writes.
        let columns = self.cells.iter().enumerate();
        for (column, name) in columns.skip_while(|(_, name)| name.trim().is_empty()) {
            let cell = cells.get(column).unwrap_or_default();
            // Spaces around a column's name show that the table is padded.
            let is_padded = name.trim() != name;
            let value = if cell_matches(name, PROMPT_COLUMN) {
                if is_padded && cell.starts_with(' ') && cell.trim_start().starts_with('"') {
                    return Err(LineError::SpaceBeforeQuote);
                }
                Value::from(if is_padded { cell.trim() } else { cell })
            } else if cell.trim().is_empty() {
                continue;
            } else if name.trim().is_empty() {
                return Err(LineError::UnnamedCell(column + 1));
            } else if LIMIT_KEYS.iter().any(|key| cell_matches(name, key)) {
                parse_integer(cell.trim()).map_or_else(|| cell.into(), Value::from)
            } else if is_list_column(name) {
                return Err(LineError::UnsupportedColumn(name.trim().to_owned()));
            } else {
                // The value decides whether the column could change the answer.
                cell.parse().unwrap_or_else(|_| cell.into())
            };
            request.insert(name.trim().to_owned(), value);
        }
        Ok(Value::Object(request))
    }
}

/// Parses at most `limit` rows of a table without a header as prompts. If its quotation marks are
/// not those of a table, it is plain text.
///
/// # Errors
/// Fails if the table has several columns, because any of them could hold the prompts.
pub(crate) fn parse_single_column(text: &str, limit: usize) -> Result<Rows, FileError> {
    if DELIMITERS
        .into_iter()
        .any(|delimiter| has_columns(text, delimiter, limit))
    {
        return Err(FileError::NoPromptColumn);
    }
    let implied = Header {
        line: 0,
        data_offset: 0,
        delimiter: NO_DELIMITER,
        cells: StringRecord::from(vec![PROMPT_COLUMN]),
    };
    let rows = implied.parse_rows(text, limit)?;
    if rows.rows.iter().all(|row| row.value.is_ok()) {
        Ok(rows)
    } else {
        Ok(parse_lines(text, limit, |line| Ok(line.into())))
    }
}

/// Returns whether there are several rows, and `delimiter` divides each of them. A delimiter that
/// a space follows is punctuation.
fn has_columns(text: &str, delimiter: u8, limit: usize) -> bool {
    let rows = || {
        csv_reader(text, delimiter)
            .into_records()
            .take(limit)
            .flatten()
    };
    rows().nth(1).is_some()
        && rows().all(|cells| cells.iter().skip(1).any(|cell| !cell.starts_with(' ')))
}

fn csv_reader(text: &str, delimiter: u8) -> csv::Reader<&[u8]> {
    ReaderBuilder::new()
        .has_headers(false)
        .flexible(true)
        .delimiter(delimiter)
        .from_reader(text.as_bytes())
}

/// Parses an integer, also in the forms `3.0` and `3,00`. Rejects `1.000`, which means a thousand
/// in some locales.
fn parse_integer(cell: &str) -> Option<u32> {
    let (whole, fraction) = cell.split_once(['.', ',']).unwrap_or((cell, "0"));
    whole
        .parse()
        .ok()
        .filter(|_| ["0", "00"].contains(&fraction))
}

/// Returns whether a column other than `prompt` is named like a key whose value is a list.
fn is_list_column(name: &str) -> bool {
    let mut keys = CONTINUATION_KEYS.into_iter().chain([PROMPT_IDS_KEY]);
    is_input_key(name.trim()) || keys.any(|key| cell_matches(name, key))
}

fn cell_matches(cell: &str, name: &str) -> bool {
    cell.trim().eq_ignore_ascii_case(name)
}

/// Returns whether re-quoting the cells reproduces the raw row. The `csv` crate accepts any
/// quoting, and would drop the quotation marks of `"Hi" she said`.
fn is_quoted_correctly(raw: &str, cells: &StringRecord, delimiter: u8) -> bool {
    let rest = cells.iter().try_fold(raw, |rest, cell| {
        let after = match rest.strip_prefix('"') {
            Some(quoted) => quoted
                .strip_prefix(&cell.replace('"', "\"\""))?
                .strip_prefix('"')?,
            None => rest.strip_prefix(cell)?,
        };
        after
            .strip_prefix(char::from(delimiter))
            .or(after.is_empty().then_some(after))
    });
    rest == Some("")
}
