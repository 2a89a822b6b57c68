//! Reads the options with which a proof states more than an exact answer:
//! completions that are given, or proved with log-probabilities.

use super::batch::Continuation;
use super::prompts::PromptLine;
use super::token_ids;
use crate::cli::common::exit::Failure;
use clap::Args;
use obelysk_model::infer::int16::score::MAX_TOP_LOGPROBS;
use obelysk_sdk::GivenCompletion;
use std::path::PathBuf;

/// The options of `prove` that make a proof state more than an exact answer.
#[derive(Debug, Args)]
pub(crate) struct ServedArgs {
    /// Prove this completion instead of generating one: a file with one JSON array of the token ids
    /// that another engine served. The proof states how far each token is from the model's choice.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["text", "batch", "max_tokens", "ignore_eos"])]
    pub completion_ids: Option<PathBuf>,
    /// Prove this text as the completion. Prefer `--completion-ids`, because the text may be
    /// tokenised otherwise than it was served.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, conflicts_with_all = ["text", "batch", "max_tokens", "ignore_eos", "completion_ids"])]
    pub completion: Option<String>,
    /// Also prove the log-probability of each token, and of the N most probable tokens at its
    /// position.
    #[arg(long, value_name = "N", conflicts_with = "text", value_parser = clap::value_parser!(u32).range(0..=i64::from(MAX_TOP_LOGPROBS)))]
    pub logprobs: Option<u32>,
}

impl ServedArgs {
    /// Returns whether any of these options is given.
    pub(crate) fn is_given(&self) -> bool {
        self.completion_ids.is_some() || self.completion.is_some() || self.logprobs.is_some()
    }

    /// Returns the completion that is given on the command line, if any.
    pub(crate) fn continuations(&self) -> Result<Vec<Continuation>, Failure> {
        let Some(path) = &self.completion_ids else {
            return Ok(self
                .completion
                .iter()
                .cloned()
                .map(Continuation::Text)
                .collect());
        };
        match <[_; 1]>::try_from(token_ids::read(path)?) {
            Ok([ids]) => Ok(vec![Continuation::Ids(ids)]),
            Err(lists) => Err(Failure::input(format!(
                "{} has {} lists of token ids, but one prompt needs one: for several, use --batch \
                 with \"completion_ids\" in each line",
                path.display(),
                lists.len()
            ))),
        }
    }
}

/// Returns a line's prompt with its given completion.
pub(crate) fn given_completion(line: &PromptLine) -> Result<GivenCompletion, Failure> {
    let completion = line.completion.clone().ok_or_else(|| {
        Failure::input(format!(
            "line {} has no \"completion_ids\", but other lines do: give them in every line or in \
             none",
            line.line
        ))
    })?;
    Ok(GivenCompletion::new(line.prompt.ids.clone(), completion))
}
