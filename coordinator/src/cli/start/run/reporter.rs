//! Reports the progress of a run. It prints one line per step, with `--verbose` also each command
//! and its output, and with `--json` one event per line.

use super::args::Step;
use crate::cli::common::output::{Out, StepOutput};
use serde_json::{Value, json};
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// Interval between progress events with `--json`.
const JSON_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);

/// Prints the steps, commands and progress of a run.
pub(crate) struct Reporter<'a> {
    out: &'a Out,
    /// The captured result and progress of the current command.
    capture: Arc<StepOutput>,
    /// The steps of this run, in order.
    steps: Vec<Step>,
}

impl<'a> Reporter<'a> {
    /// Creates a reporter for a run with these steps.
    pub(crate) fn new(out: &'a Out, steps: Vec<Step>) -> Self {
        Self {
            out,
            capture: Arc::default(),
            steps,
        }
    }

    /// Returns the output handle for the commands of a step. It prints only with `--verbose`.
    pub(crate) fn step_out(&self) -> Out {
        self.out.for_step(self.capture.clone(), self.out.verbose())
    }

    /// Returns the output handle for a command whose output the closing summary does not cover.
    pub(crate) fn visible_out(&self) -> Out {
        self.out.for_step(self.capture.clone(), true)
    }

    /// Returns an output handle that captures a command's result without printing it.
    pub(crate) fn quiet_out(&self) -> Out {
        self.out.for_step(self.capture.clone(), false)
    }

    /// Prints the text that the last command held back, which explains why it failed.
    fn print_captured_lines(&self) {
        self.out.replay(&self.capture);
    }

    /// Takes the `--json` result of the last command.
    pub(crate) fn take_result(&self) -> Value {
        self.capture.take()
    }

    /// Reports a step's state: `running`, `done`, `failed` or `kept` (an earlier result is reused).
    /// `extra_fields` are added to the JSON event.
    pub(crate) fn report_step(
        &self,
        report_step: Step,
        state: &str,
        extra_fields: &[(&str, Value)],
    ) {
        let mut event =
            json!({ "step": report_step, "state": state, "percent": null, "left_s": null });
        extra_fields
            .iter()
            .for_each(|(name, value)| event[name] = value.clone());
        self.out.json(&event);
        let number = self
            .steps
            .iter()
            .take_while(|other| **other <= report_step)
            .count();
        let title = format!("{number}/{} {:<10}", self.steps.len(), report_step.name());
        let bold = console::Style::new().bold();
        match state {
            "running" => {
                self.out
                    .styled(&bold, title, format_args!(" {}", report_step.description()))
            }
            "kept" => self.out.styled(&bold, title, " already done"),
            "failed" => self.print_captured_lines(),
            _ => {}
        }
        self.capture.take_lines();
    }

    /// Prints a command that is about to run, so that the user can repeat it by hand. Without
    /// `--verbose`, it is printed only if it fails.
    pub(crate) fn report_command(&self, line: &str) {
        self.capture.take_lines();
        self.step_out()
            .styled(&console::Style::new().dim(), format_args!("$ {line}"), "");
    }

    /// Prints the warnings among the machine checks that just ran, unless the full list was
    /// printed.
    pub(crate) fn note_warnings(&self) {
        let result = self.take_result();
        if self.out.verbose() || self.out.json {
            return;
        }
        for check in result["checks"].as_array().into_iter().flatten() {
            if let (Some(detail), Some(remedy)) =
                (check["detail"].as_str(), check["remedy"].as_str())
            {
                self.note(&format!("{detail}: {remedy}"));
            }
        }
    }

    /// Prints a note for the user on stderr.
    pub(crate) fn note(&self, text: &str) {
        self.out.note(text);
    }

    /// Prints the model's answer in a conversation.
    pub(crate) fn report_answer(&self, text: &str) {
        self.out.json(&json!({ "step": Step::Inference, "state": "running", "percent": null, "left_s": null, "answer": text }));
        // Replace control characters, so that the model's output cannot control the terminal.
        self.out.line(
            text.trim()
                .replace(|c: char| c.is_control() && c != '\n', "\u{fffd}"),
        );
    }

    /// Runs `work`. With `--json`, it periodically reports the step's progress as an event.
    pub(crate) fn with_progress<T>(&self, step: Step, work: impl FnOnce() -> T) -> T {
        if !self.out.json {
            return work();
        }
        std::thread::scope(|scope| {
            let (stop_sender, stop_receiver) = channel::<()>();
            scope.spawn(move || {
                let mut last_progress = None;
                while stop_receiver.recv_timeout(JSON_PROGRESS_INTERVAL)
                    == Err(RecvTimeoutError::Timeout)
                {
                    let current = self.capture.progress();
                    if current != last_progress
                        && let Some((percent, left_s)) = current
                    {
                        self.report_progress(step, percent, left_s);
                    }
                    last_progress = current;
                }
            });
            let result = work();
            drop(stop_sender);
            result
        })
    }

    fn report_progress(&self, step: Step, percent: u8, left_s: Option<u64>) {
        self.out.json(
            &json!({ "step": step, "state": "running", "percent": percent, "left_s": left_s }),
        );
    }
}
