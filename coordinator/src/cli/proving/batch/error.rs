//! Defines the errors of a batch file, and of one of its lines.

/// The reason why a whole batch file cannot be used.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    /// The file is blank, or has only a header.
    #[error("the file has no requests")]
    Empty,
    /// The file exceeds this limit.
    #[error("the file has more than {0} requests; split it")]
    TooManyRequests(usize),
    /// A file named like a table has several columns, but none for the prompts.
    #[error(
        "the table has no column `prompt`; add that header, or name the file .txt if each line is \
         a prompt"
    )]
    NoPromptColumn,
    /// A row with a cell `prompt` follows other rows, which would be lost if it were the header.
    #[error(
        "line {header} has a cell `prompt`, but line {first} comes before it; make the header the \
         first line, and name the prompts' column `prompt`"
    )]
    LateHeader {
        /// The first line with any text.
        first: usize,
        /// The line that looks like a header.
        header: usize,
    },
    /// Indented JSON does not parse as a whole.
    #[error("the file is not valid JSON: {0}")]
    NotJson(serde_json::Error),
    /// The header names a known column twice.
    #[error("line {line} has two columns `{name}`: rename one")]
    DuplicateColumn {
        /// The header's line.
        line: usize,
        /// The column.
        name: &'static str,
    },
    /// The table cannot be parsed.
    #[error(transparent)]
    Csv(#[from] csv::Error),
}

/// The reason why one line of a batch is not a request. Causes are kept as text, so that lines can
/// be compared.
#[derive(Debug, PartialEq, thiserror::Error)]
pub(crate) enum LineError {
    /// The line does not parse, for this reason.
    #[error("not JSON, although the file is in JSON format ({0})")]
    NotJson(String),
    /// The row is an array of several cells.
    #[error("a row with no column names; write the table with orient=\"records\"")]
    UnnamedColumns,
    /// The value is a number, a boolean or null.
    #[error("not a request ({0})")]
    NotARequest(serde_json::Value),
    /// The key could change the answer, but only the whole batch can have it.
    #[error(
        "a request of a batch cannot have \"{0}\"; remove or rename it, and use \"messages\" or an \
         option of the command instead"
    )]
    UnsupportedKey(String),
    /// Two keys differ only in case.
    #[error("\"{0}\" is given twice")]
    DuplicateKey(&'static str),
    /// The prompt has another JSON type.
    #[error("\"prompt\" must be a string")]
    PromptNotText,
    /// The messages have another JSON type.
    #[error("\"messages\" must be a list of objects")]
    MessagesNotList,
    /// A message is invalid, for this reason.
    #[error("{0}")]
    InvalidMessage(String),
    /// The request has no input, or several.
    #[error("give one of \"prompt\", \"ids\" and \"messages\"")]
    NotOneInput,
    /// The token limit under this key is not a whole number.
    #[error("\"{0}\" is {1}, not a number of tokens")]
    InvalidLimit(&'static str, serde_json::Value),
    /// The token ids do not parse, for this reason.
    #[error("not a list of token ids ({0})")]
    InvalidIds(String),
    /// `completion_ids` is not a list of token ids.
    #[error("\"completion_ids\" is not a list of token ids ({0})")]
    InvalidCompletionIds(String),
    /// `continuations` is not a list of strings.
    #[error("\"continuations\" must be a list of at least one string")]
    ContinuationsNotTexts,
    /// A cell is quoted wrongly, and swallows this many further lines.
    #[error("a quoted cell does not end with its quotation mark{}; quote the whole cell, and double any quotation marks inside it", extent(*.0))]
    UnclosedQuote(usize),
    /// The row is longer than the header.
    #[error(
        "{found} cells under a header of {expected}; quote a prompt that contains the delimiter"
    )]
    ExtraCells {
        /// Cells in the row.
        found: usize,
        /// Cells in the header.
        expected: usize,
    },
    /// The cell with this number, counted from 1, has text under an empty cell of the header.
    #[error(
        "cell {0} is in a column without a name; name it, or quote a prompt that contains the delimiter"
    )]
    UnnamedCell(usize),
    /// Padding would make the quotation marks part of the prompt.
    #[error("a space comes before the prompt's quotation mark; remove it")]
    SpaceBeforeQuote,
    /// The column holds an input that a table cannot express.
    #[error("a table cannot have `{0}`; use JSON lines, or rename the column")]
    UnsupportedColumn(String),
}

/// Returns the clause of an error message that says how many further lines a row covers.
fn extent(more_lines: usize) -> String {
    match more_lines {
        0 => String::new(),
        more => format!(", so this row extends over the next {more} lines"),
    }
}
