//! What a run says while it works: for people each command and what it prints, with `--json` an event a line.

use super::args::Step;
use crate::cli::output::{Out, StepOutput};
use serde_json::{Value, json};
use std::io::IsTerminal as _;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

/// How often programs hear how far a step is.
const OFTEN: Duration = Duration::from_secs(1);
/// The same for people who see no bars, as in the log of a build.
const SELDOM: Duration = Duration::from_secs(10);

/// Says what happens.
pub struct Teller<'a> {
    out: &'a Out,
    /// What the command at work lets hear.
    heard: Arc<StepOutput>,
    /// Steps that this run has.
    steps: usize,
}

impl<'a> Teller<'a> {
    /// For a run of so many steps.
    pub fn new(out: &'a Out, steps: usize) -> Self {
        Self { out, heard: Arc::default(), steps }
    }

    /// Where commands of a step print.
    pub fn inner(&self) -> Out {
        Out::called(self.out.json, self.heard.clone())
    }

    /// The same for what only its result is wanted of.
    pub fn unseen(&self) -> Out {
        Out::called(true, self.heard.clone())
    }

    /// What the last command said, as with `--json`.
    pub fn result(&self) -> Value {
        self.heard.take()
    }

    /// A step, and what is with it.
    pub fn step(&self, (number, step): (usize, Step), state: &str, more: &[(&str, Value)]) {
        let mut event = json!({ "step": step, "state": state, "percent": null, "left_s": null });
        more.iter().for_each(|(name, value)| event[name] = value.clone());
        self.out.json(&event);
        let title = format!("{number}/{} {}", self.steps, step.name());
        match state {
            "running" => self.out.heading(&title),
            "kept" => self.out.line(format_args!("{}  done before", console::style(title).bold())),
            _ => {}
        }
    }

    /// A command that is about to run, to be repeated by hand.
    pub fn command(&self, line: &str) {
        self.out.line(console::style(format!("$ {line}")).dim());
    }

    /// Something that whoever takes part in a conversation should know.
    pub fn remark(&self, text: &str) {
        self.out.note(text);
    }

    /// What the model says in a conversation.
    pub fn answer(&self, text: &str) {
        self.out.json(&json!({ "step": Step::Inference, "state": "running", "percent": null, "left_s": null, "answer": text }));
        // Nothing that a terminal would obey.
        self.out.line(text.trim().replace(|c: char| c.is_control() && c != '\n', "\u{fffd}"));
    }

    /// Works on a step, and says how far it is.
    pub fn during<T>(&self, step: Step, work: impl FnOnce() -> T) -> T {
        let pause = if self.out.json { OFTEN } else { SELDOM };
        std::thread::scope(|scope| {
            let (working, ended) = channel::<()>();
            scope.spawn(move || {
                let mut last = None;
                while ended.recv_timeout(pause) == Err(RecvTimeoutError::Timeout) {
                    let now = self.heard.progress();
                    if now != last
                        && let Some((percent, left_s)) = now
                    {
                        self.progress(step, percent, left_s);
                    }
                    last = now;
                }
            });
            let result = work();
            drop(working);
            result
        })
    }

    fn progress(&self, step: Step, percent: u8, left_s: Option<u64>) {
        self.out.json(&json!({ "step": step, "state": "running", "percent": percent, "left_s": left_s }));
        // On a terminal there are bars.
        if !self.out.json && !std::io::stderr().is_terminal() {
            let left = left_s.map(|s| format!(", about {s} s left")).unwrap_or_default();
            self.out.note(&format!("{} {percent} %{left}", step.name()));
        }
    }
}
