//! Prints command output. Results go to stdout as human-readable text or JSON. Progress and errors
//! go to stderr. Progress bars appear only on a terminal; elsewhere, [`heartbeat`] prints plain
//! progress lines instead.
//!
//! Everything that is printed passes through [`escape`], so styles are given apart from texts.

pub(crate) mod escape;
pub(crate) mod heartbeat;
pub(crate) mod table;

use console::{Style, style};
use indicatif::{ProgressBar, ProgressStyle};
pub(crate) use obelysk_runtime::host::format_bytes as format_size;
use serde::Serialize;
use serde_json::Value;
use std::io::{IsTerminal as _, Write as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// Captures the result and progress of a command that runs as a step of another command.
#[derive(Debug, Default)]
pub(crate) struct StepOutput {
    result: Mutex<Value>,
    bar: Mutex<Option<ProgressBar>>,
    /// The human-readable lines that were held back instead of printed.
    lines: Mutex<Vec<String>>,
}

impl StepOutput {
    /// Takes the latest result, in its `--json` form. Returns null if there is none.
    pub(crate) fn take(&self) -> Value {
        std::mem::take(&mut *self.result.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Takes the human-readable lines that were held back.
    pub(crate) fn take_lines(&self) -> Vec<String> {
        std::mem::take(&mut *self.lines.lock().unwrap_or_else(PoisonError::into_inner))
    }

    /// Returns the current progress bar's percentage and, once it can be estimated, the seconds
    /// remaining.
    pub(crate) fn progress(&self) -> Option<(u8, Option<u64>)> {
        let bar = self
            .bar
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()?;
        let done = bar.position();
        let total = bar
            .length()
            .filter(|total| *total > 0 && !bar.is_finished())?;
        // Extrapolate from the overall rate, because the rate of the latest steps is erratic when
        // steps are long.
        let seconds_left = (bar.elapsed().as_secs() * (total - done.min(total))).checked_div(done);
        Some((
            (done.saturating_mul(100) / total).min(100) as u8,
            seconds_left,
        ))
    }
}

/// The output handle through which a command prints.
#[derive(Clone, Debug)]
pub(crate) struct Out {
    /// Whether results are printed as JSON.
    pub json: bool,
    /// Whether the user asked for details with `--verbose`.
    verbose: bool,
    /// Whether human-readable lines go to `capture` instead of stdout.
    captures_lines: bool,
    /// Whether results and progress bars are suppressed.
    silent: bool,
    /// Receives the result and progress if this command runs as a step of another command.
    capture: Option<Arc<StepOutput>>,
}

impl Out {
    /// Creates a handle that prints JSON if `json` is set, and human-readable text otherwise.
    pub(crate) const fn new(json: bool) -> Self {
        Self {
            json,
            verbose: false,
            captures_lines: false,
            silent: false,
            capture: None,
        }
    }

    /// Creates a handle that prints only errors and notes, for background work in a server.
    pub(crate) const fn silent() -> Self {
        Self {
            json: true,
            verbose: false,
            captures_lines: false,
            silent: true,
            capture: None,
        }
    }

    /// Sets whether details are printed.
    pub(crate) const fn with_verbose(mut self, verbose: bool) -> Self {
        self.verbose = verbose;
        self
    }

    /// Creates a handle for a step of this command, which passes its result on through `capture`.
    /// The step's human-readable text is printed if `show_text` is set, and otherwise held back in
    /// `capture`.
    pub(crate) const fn for_step(&self, capture: Arc<StepOutput>, show_text: bool) -> Self {
        Self {
            json: self.json,
            verbose: self.verbose,
            captures_lines: !show_text,
            silent: false,
            capture: Some(capture),
        }
    }

    /// Returns whether the user asked for details, such as token ids and phase timings.
    pub(crate) const fn verbose(&self) -> bool {
        self.verbose
    }

    /// Registers a progress bar with the heartbeat and with the enclosing command, if any. A silent
    /// handle returns a hidden bar instead.
    fn attach_bar(&self, bar: ProgressBar) -> ProgressBar {
        let bar = if self.silent {
            ProgressBar::hidden()
        } else {
            heartbeat::track(&bar);
            bar
        };
        if let Some(capture) = &self.capture {
            *capture.bar.lock().unwrap_or_else(PoisonError::into_inner) = Some(bar.clone());
        }
        bar
    }

    /// Prints human-readable text, except with `--json`. It may have several lines, so a value
    /// from somebody else belongs in [`Self::field`] or [`Self::row`].
    pub(crate) fn line(&self, text: impl std::fmt::Display) {
        self.write_line(escape::lines(text));
    }

    /// Prints exactly one line, except with `--json`.
    pub(crate) fn row(&self, text: impl std::fmt::Display) {
        self.write_line(escape::one_line(text));
    }

    /// Prints one line that begins with a styled text, except with `--json`.
    pub(crate) fn styled(
        &self,
        style: &Style,
        start: impl std::fmt::Display,
        rest: impl std::fmt::Display,
    ) {
        self.write_line(format!(
            "{}{}",
            style.apply_to(escape::one_line(start)),
            escape::one_line(rest)
        ));
    }

    /// Prints a verdict in green or red, followed by `rest`, except with `--json`.
    pub(crate) fn verdict(&self, passed: bool, verdict: &str, rest: impl std::fmt::Display) {
        let bold = Style::new().bold();
        self.styled(
            &if passed { bold.green() } else { bold.red() },
            verdict,
            rest,
        );
    }

    /// Prints a warning that belongs to the result, except with `--json`.
    pub(crate) fn warning(&self, text: &str) {
        self.styled(
            &Style::new().yellow(),
            format_args!("{:<16} {text}", "warning"),
            "",
        );
    }

    /// Prints the lines that a step held back.
    pub(crate) fn replay(&self, capture: &StepOutput) {
        capture
            .take_lines()
            .into_iter()
            .for_each(|line| self.write_line(line));
    }

    /// Prints an escaped line. A closed pipe is ignored, because the reader chose to stop reading.
    fn write_line(&self, text: String) {
        if self.json {
            return;
        }
        if let Some(capture) = self.capture.as_ref().filter(|_| self.captures_lines) {
            capture
                .lines
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .push(text);
            return;
        }
        let _ = writeln!(std::io::stdout(), "{text}");
        // Output that goes to a file or another program tells the user nothing.
        if std::io::stdout().is_terminal() {
            heartbeat::note_output();
        }
    }

    /// Prints a labelled value, except with `--json`.
    pub(crate) fn field(&self, name: &str, value: impl std::fmt::Display) {
        self.styled(
            &Style::new().dim(),
            format_args!("{name:<16}"),
            format_args!(" {value}"),
        );
    }

    /// Prints a heading, except with `--json`.
    pub(crate) fn heading(&self, text: &str) {
        self.write_line(style(escape::lines(text)).bold().to_string());
    }

    /// Prints the result as JSON if `--json` is set. For a step of another command, it stores the
    /// result for the caller instead.
    pub(crate) fn json(&self, value: &impl Serialize) {
        if let Some(capture) = &self.capture {
            *capture
                .result
                .lock()
                .unwrap_or_else(PoisonError::into_inner) =
                serde_json::to_value(value).unwrap_or_default();
            return;
        }
        if self.json && !self.silent {
            let text =
                serde_json::to_string(value).unwrap_or_else(|e| format!("{{\"error\":\"{e}\"}}"));
            let _ = writeln!(std::io::stdout(), "{}", escape::json(&text));
        }
    }

    /// Prints an error on stderr.
    pub(crate) fn error(&self, text: &str) {
        let text = escape::lines(text);
        let _ = writeln!(
            std::io::stderr(),
            "{} {text}",
            style("error:").for_stderr().red().bold()
        );
    }

    /// Prints a note on stderr.
    pub(crate) fn note(&self, text: &str) {
        Self::labelled("note:", text);
    }

    /// Prints a warning on stderr, for a command whose stdout is only its result.
    pub(crate) fn warn_on_stderr(&self, text: &str) {
        Self::labelled("warning:", text);
    }

    fn labelled(label: &str, text: &str) {
        let text = escape::lines(text);
        heartbeat::note_output();
        let _ = writeln!(
            std::io::stderr(),
            "{} {text}",
            style(label).for_stderr().yellow()
        );
    }

    /// Starts a progress bar of known length with a time estimate. It is drawn only if stderr is a
    /// terminal.
    pub(crate) fn bar(&self, len: usize, label: &'static str) -> ProgressBar {
        let bar = self
            .attach_bar(ProgressBar::new(len as u64))
            .with_message(label);
        let template = "{spinner} {msg:<22} [{bar:30}] {pos}/{len} {elapsed} left {eta}";
        bar.set_style(
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
        );
        bar.enable_steady_tick(Duration::from_millis(200));
        bar
    }

    /// Starts a progress bar that counts bytes, with a time estimate. It is drawn only if stderr is
    /// a terminal.
    pub(crate) fn byte_bar(&self, label: String) -> ProgressBar {
        let bar = self
            .attach_bar(ProgressBar::new(0))
            .with_prefix(escape::one_line(label));
        let template =
            "{spinner} {prefix} [{bar:30}] {binary_bytes}/{binary_total_bytes} left {eta}  {msg}";
        bar.set_style(
            ProgressStyle::with_template(template).unwrap_or_else(|_| ProgressStyle::default_bar()),
        );
        bar.enable_steady_tick(Duration::from_millis(200));
        bar
    }

    /// Starts a spinner for work of unknown length.
    pub(crate) fn spinner(&self, label: impl Into<String>) -> ProgressBar {
        let bar = self
            .attach_bar(ProgressBar::new_spinner())
            .with_message(escape::one_line(label.into()));
        bar.set_style(
            ProgressStyle::with_template("{spinner} {msg} {elapsed}")
                .unwrap_or_else(|_| ProgressStyle::default_spinner()),
        );
        bar.enable_steady_tick(Duration::from_millis(200));
        bar
    }
}

/// Formats bytes as lowercase hexadecimal.
pub(crate) fn hex(digest: &[u8]) -> String {
    hex::encode(digest)
}

/// Formats a count with its noun, as in "1 job" and "2 jobs".
pub(crate) fn plural(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}
