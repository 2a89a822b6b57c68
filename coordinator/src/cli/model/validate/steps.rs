//! Defines the options and the report of a run of steps, which `model validate` and `bench fleet`
//! share.

use crate::cli::common::output::{Out, format_size};
use clap::Args;
use obelysk_model::validate::internal::{Run, RunError, Step};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::verifier::registered::Registered;
use serde::Serialize;
use std::iter::Sum;

/// The options that ask for estimates of continued proofs.
#[derive(Debug, Args)]
pub(crate) struct StepArgs {
    /// Also estimate a continued proof, which inherits this many of the prompt's tokens from an
    /// earlier proof.
    #[arg(long, value_name = "TOKENS")]
    pub inherited_tokens: Option<u32>,
    /// Also estimate a run of this many answers that are each proved before the next. The text of
    /// the other options is its first step.
    #[arg(long, requires = "step_tokens", value_parser = clap::value_parser!(u32).range(1..=1000))]
    steps: Option<u32>,
    /// Number of tokens that each later step adds. They end with an answer as long as the first.
    #[arg(long, value_name = "TOKENS", requires = "steps")]
    step_tokens: Option<u32>,
}

impl StepArgs {
    /// Returns the run that starts with this text, if one was asked for.
    pub(crate) fn run(&self, sequence: Sequence) -> Result<Option<Run>, RunError> {
        if self.inherited_tokens.is_none() && self.steps.is_none() {
            return Ok(None);
        }
        let first = Step {
            sequence,
            inherited_tokens: self.inherited_tokens.unwrap_or(0) as usize,
        };
        let steps = self.steps.unwrap_or(1) as usize;
        Run::new(first, steps, self.step_tokens.unwrap_or(0) as usize).map(Some)
    }
}

/// The time of proving in both ways.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct ProvingTimes<T> {
    pub continued: T,
    /// `None` if the history is too long for one proof of the model.
    pub whole_history: Option<T>,
}

/// The estimates for one step.
#[derive(Serialize)]
pub(crate) struct StepReport<T> {
    tokens: usize,
    inherited_tokens: usize,
    links: usize,
    #[serde(flatten)]
    times: ProvingTimes<T>,
}

impl<T> StepReport<T> {
    pub(crate) fn new(step: Step, links: usize, times: ProvingTimes<T>) -> Self {
        Self {
            tokens: step.tokens(),
            inherited_tokens: step.inherited_tokens,
            links,
            times,
        }
    }
}

/// The estimates for a run.
#[derive(Serialize)]
pub(crate) struct RunReport<T> {
    steps: Vec<StepReport<T>>,
    #[serde(flatten)]
    pub total: ProvingTimes<T>,
    /// The keys and values of the last step.
    state_bytes: u64,
}

impl<T: Copy + Sum> RunReport<T> {
    pub(crate) fn new(model: &Registered, run: &Run, steps: Vec<StepReport<T>>) -> Self {
        let decoder = model.descriptor.int16();
        Self {
            total: ProvingTimes {
                continued: steps.iter().map(|step| step.times.continued).sum(),
                whole_history: steps.iter().map(|step| step.times.whole_history).sum(),
            },
            state_bytes: decoder.map_or(0, |decoder| run.last().state_bytes(decoder)),
            steps,
        }
    }

    /// Prints the first step, the last one and the sum.
    pub(crate) fn print(&self, out: &Out, format_time: fn(T) -> String) {
        let count = self.steps.len();
        for (step, number) in self.steps.iter().zip(1..) {
            if number == 1 || number == count || out.verbose() {
                let times = step.times.describe(format_time);
                let new_tokens = step.tokens - step.inherited_tokens;
                out.field(
                    &format!("step {number}"),
                    format_args!("{new_tokens} of {} tokens are new: {times}", step.tokens),
                );
            }
        }
        if count > 1 {
            let times = self.total.describe(format_time);
            out.field(&format!("all {count} steps"), times);
        }
        let state = format_size(self.state_bytes);
        out.field(
            "keys and values",
            format_args!("{state}, retained for the next step"),
        );
    }
}

impl<T: Copy> ProvingTimes<T> {
    pub(crate) fn describe(self, format_time: fn(T) -> String) -> String {
        let whole_history = self.whole_history.map(format_time);
        format!(
            "{} continued; {} with the whole history",
            format_time(self.continued),
            whole_history.as_deref().unwrap_or("too long for one proof")
        )
    }
}
