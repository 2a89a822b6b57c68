//! Prints results on stdout, as text or as JSON, and progress on stderr.

use indicatif::ProgressBar;
use serde::Serialize;
use std::fmt::Display;
use std::io::Write as _;
use std::time::Duration;

pub use obelysk_net::usage::format_bytes as format_size;

const SPINNER_INTERVAL: Duration = Duration::from_millis(200);

/// The handle through which a benchmark prints.
pub struct Out {
    pub json: bool,
}

/// A closed pipe is ignored, because the reader chose to stop reading.
fn print_line(text: impl Display) {
    let _ = writeln!(std::io::stdout(), "{text}");
}

impl Out {
    /// Prints text, except with `--json`.
    pub fn line(&self, text: impl Display) {
        if !self.json {
            print_line(text);
        }
    }

    pub fn heading(&self, text: &str) {
        self.line(console::style(text).bold());
    }

    pub fn field(&self, name: &str, value: impl Display) {
        self.line(format_args!("{name:<16} {value}"));
    }

    /// Prints the result, only with `--json`.
    pub fn json(&self, value: &impl Serialize) {
        if self.json {
            print_line(serde_json::json!(value));
        }
    }

    pub fn note(&self, text: &str) {
        eprintln!("note: {text}");
    }

    /// Starts a spinner, which is drawn only if stderr is a terminal.
    pub fn spinner(&self, label: impl Into<String>) -> ProgressBar {
        let spinner = ProgressBar::new_spinner().with_message(label.into());
        spinner.enable_steady_tick(SPINNER_INTERVAL);
        spinner
    }
}
