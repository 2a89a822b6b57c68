//! Decides what happens to the lines of a batch that cannot be used: they fail the command, unless
//! the user asks to skip them.

use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use serde::Serialize;
use std::fmt;

/// The options for a batch's invalid lines.
#[derive(Clone, Copy, Debug, Default, clap::Args)]
pub(crate) struct InvalidLineArgs {
    /// Report the invalid lines of a batch, and process the others.
    #[arg(long, requires = "batch", overrides_with = "strict")]
    pub skip_invalid: bool,
    /// Exit with code 2, before any work starts, if a batch line is invalid. This is the default.
    #[arg(long, requires = "batch", overrides_with = "skip_invalid")]
    strict: bool,
}

/// What the numbers of a batch's requests count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Numbering {
    /// The lines of the file.
    #[default]
    Lines,
    /// The requests in one JSON value, which may have any line breaks.
    Requests,
}

/// A request of a batch file that cannot be used.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct InvalidLine {
    /// The request's number, from 1.
    pub line: usize,
    /// What that number counts.
    #[serde(skip)]
    pub numbering: Numbering,
    /// The reason why it cannot be used.
    pub reason: String,
}

impl Numbering {
    /// Describes the request with this number, which cannot be used.
    pub(crate) fn invalid(self, line: usize, reason: impl ToString) -> InvalidLine {
        InvalidLine {
            line,
            numbering: self,
            reason: reason.to_string(),
        }
    }
}

impl fmt::Display for InvalidLine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let noun = match self.numbering {
            Numbering::Lines => "line",
            Numbering::Requests => "request",
        };
        write!(f, "{noun} {}: {}", self.line, self.reason)
    }
}

impl InvalidLineArgs {
    /// Reports every invalid line.
    ///
    /// # Errors
    /// There is one that must not be skipped, or no request is `usable`.
    pub(crate) fn report(
        self,
        out: &Out,
        invalid: &[InvalidLine],
        usable: usize,
    ) -> Result<(), Failure> {
        let suffix = if self.skip_invalid { "; skipped" } else { "" };
        for line in invalid {
            out.note(&format!("{line}{suffix}"));
        }
        match invalid.first() {
            Some(first) if usable == 0 => Err(Failure::input(format!(
                "no line of the batch can be used; the first is {first}"
            ))),
            Some(first) if !self.skip_invalid => Err(Failure::input(format!(
                "{} of the batch's lines cannot be used, so none is; the first is {first}",
                invalid.len()
            ))),
            _ => Ok(()),
        }
    }
}
