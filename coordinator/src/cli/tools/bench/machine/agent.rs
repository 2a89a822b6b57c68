//! Describes the agent that `bench machine` times: a long first step, and short ones that continue
//! its proof.

use crate::cli::common::exit::Failure;
use clap::Args;
use obelysk_model::validate::internal::Step;
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::passes::MAX_LONG_TOKENS;
use serde::Serialize;

/// One in this many of a step's tokens is generated. The others are a tool's result.
const TOKENS_PER_GENERATED: u32 = 8;

/// The agent's options.
#[derive(Clone, Copy, Debug, Args)]
#[command(next_help_heading = "Agent")]
pub(crate) struct AgentArgs {
    /// Number of tokens in the agent's first step. 0 leaves the agent out.
    #[arg(long, default_value_t = 8000, value_parser = clap::value_parser!(u32).range(0..=16_384))]
    history_tokens: u32,
    /// Number of new tokens in each later step, of which an eighth are generated.
    #[arg(long, default_value_t = 256, value_parser = clap::value_parser!(u32).range(2..=4096))]
    step_tokens: u32,
    /// Number of later steps.
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u32).range(0..=64))]
    steps: u32,
}

/// The times of one step.
#[derive(Clone, Copy, Serialize)]
pub(crate) struct StepTimes {
    pub new_tokens: usize,
    pub inherited_tokens: usize,
    pub generation_seconds: f64,
    pub proof_seconds: f64,
    /// From the request until the client has verified the proof.
    pub seconds: f64,
}

impl AgentArgs {
    fn generated_tokens(self) -> u32 {
        self.step_tokens.div_ceil(TOKENS_PER_GENERATED)
    }

    /// Returns the length of the text after the last step.
    pub(crate) const fn text_tokens(self) -> u32 {
        match self.history_tokens {
            0 => 0,
            history => history + self.steps * self.step_tokens,
        }
    }

    pub(crate) fn check(self) -> Result<(), Failure> {
        let generated = self.generated_tokens();
        if (1..=generated).contains(&self.history_tokens) {
            return Err(Failure::input(format!(
                "a step generates {generated} tokens, so --history-tokens must exceed that"
            )));
        }
        if self.text_tokens() as usize > MAX_LONG_TOKENS {
            return Err(Failure::input(format!(
                "the agent's text can have {MAX_LONG_TOKENS} tokens: lower --history-tokens or --steps"
            )));
        }
        Ok(())
    }

    /// Returns all steps. The last token of one has no row, so the next does not inherit it.
    pub(crate) fn steps(self) -> Vec<Step> {
        let generated = self.generated_tokens();
        let step = |index: u32| {
            let tokens = self.history_tokens + index * self.step_tokens;
            Step {
                sequence: Sequence::greedy(tokens - generated, generated),
                inherited_tokens: match index {
                    0 => 0,
                    _ => (tokens - self.step_tokens - 1) as usize,
                },
            }
        };
        let indices = (0..=self.steps).filter(|_| self.history_tokens > 0);
        indices.map(step).collect()
    }
}
