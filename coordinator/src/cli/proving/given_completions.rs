//! Obtains the completions of `prove` and `score` when a proof states more than an exact answer:
//! completions that are given, sampled with top-k or top-p, or proved with log-probabilities.

use super::batch::Continuation;
use super::generate::{self, GeneratedBatch, ProofScope};
use super::prompts::{PromptLine, PromptSource, Prompts};
use super::texts::split_sequences;
use super::token_ids;
use crate::cli::common::exit::Failure;
use crate::cli::common::output::Out;
use crate::cli::remote::ClusterClient;
use clap::Args;
use obelysk_model::infer::int16::score::{MAX_TOP_LOGPROBS, ScoreError};
use obelysk_node::ModelFolder;
use obelysk_protocol::circuit::lists::{self, SequenceLists};
use obelysk_sdk::internal::generation_devices::GenerationDevices;
use obelysk_sdk::internal::score;
use obelysk_sdk::{CompletionScore, GivenCompletion, Truncation};
use std::path::PathBuf;

/// Top-k and top-p.
#[derive(Debug, Args)]
pub struct TruncationArgs {
    /// Sampling draws only from the K likeliest tokens, at most 100; 0 sets no limit.
    #[arg(long, value_name = "K", requires = "temperature")]
    pub top_k: Option<u32>,
    /// Sampling draws only from the likeliest tokens that have this share of the probability, among
    /// the 64 likeliest or those of `--top-k`.
    #[arg(
        long,
        value_name = "P",
        requires = "temperature",
        allow_negative_numbers = true
    )]
    pub top_p: Option<f64>,
}

impl TruncationArgs {
    /// Returns the truncation, or `None` if the arguments limit nothing.
    pub fn parse(&self) -> Result<Option<Truncation>, Failure> {
        Ok(Truncation::new(self.top_k, self.top_p)?)
    }
}

/// The options of `prove` that make a proof state more than an exact answer.
#[derive(Debug, Args)]
pub struct ServedArgs {
    /// Prove this completion instead of generating one: a file with one JSON array of the token ids
    /// that another engine served. The proof states how far each token is from the model's choice.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["text", "batch", "max_tokens", "ignore_eos"])]
    pub completion_ids: Option<PathBuf>,
    /// Like `--completion-ids`, with a text. Its tokens may differ from those that were served.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, conflicts_with_all = ["text", "batch", "max_tokens", "ignore_eos", "completion_ids"])]
    pub completion: Option<String>,
    /// Also prove the log-probability of each token, and those of the N likeliest tokens at its
    /// position.
    #[arg(long, value_name = "N", conflicts_with = "text", value_parser = clap::value_parser!(u32).range(0..=i64::from(MAX_TOP_LOGPROBS)))]
    pub logprobs: Option<u32>,
    /// Top-k and top-p.
    #[command(flatten)]
    pub truncation: TruncationArgs,
}

impl ServedArgs {
    /// Returns whether any of these options is given.
    pub fn is_given(&self) -> bool {
        self.completion_ids.is_some() || self.completion.is_some() || self.logprobs.is_some()
    }

    /// Returns the completion that is given on the command line, if any.
    pub fn continuations(&self) -> Result<Vec<Continuation>, Failure> {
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

/// Completions, with what a proof states about them beyond their tokens.
#[derive(Default)]
pub struct Completions {
    /// The prompts and completions.
    pub batch: GeneratedBatch,
    /// The token lists of each sequence. Empty if nothing was measured.
    pub lists: Vec<SequenceLists>,
    /// The gaps and log-probabilities of each sequence. Empty if nothing was measured.
    pub scores: Vec<CompletionScore>,
}

/// Returns the completions that `prove` proves: the given ones, or else generated ones.
pub fn complete(
    out: &Out,
    model: &ModelFolder,
    source: &PromptSource<'_>,
    args: &ServedArgs,
    remote: Option<&ClusterClient>,
    devices: &GenerationDevices,
    gpu_only: bool,
) -> Result<Completions, Failure> {
    let truncation = args.truncation.parse()?;
    let parsed = generate::usable_prompts(out, model, source, ProofScope::OneProof)?;
    let is_given = parsed.prompts.iter().any(|line| line.completion.is_some());
    if !is_given && truncation.is_none() && args.logprobs.is_none() {
        let batch = generate::complete_all(out, model, source, parsed, remote, devices)?;
        return Ok(Completions {
            batch,
            ..Completions::default()
        });
    }
    check_measurable(model, args.logprobs.is_some(), gpu_only)?;
    if args.completion.is_some() {
        out.note(
            "warning: tokenising --completion may give other tokens than were served, with larger \
             gaps; prefer --completion-ids",
        );
    }
    let mut batch = describe_lines(&parsed);
    let given = if is_given {
        parsed
            .prompts
            .into_iter()
            .map(given_completion)
            .collect::<Result<_, _>>()?
    } else if let Some(truncation) = truncation {
        let prompts: Vec<_> = parsed.prompts.into_iter().map(|line| line.prompt).collect();
        score::complete_truncated(
            out,
            model,
            &prompts,
            source.sampling,
            truncation,
            source.ignore_eos,
        )?
    } else {
        batch = generate::complete_all(out, model, source, parsed, remote, devices)?;
        split_sequences(&batch.ids, &batch.sequences)
            .map(|(prompt, completion)| GivenCompletion::new(prompt.to_vec(), completion.to_vec()))
            .collect()
    };
    let with_options = |given: GivenCompletion| {
        given
            .sampled(source.sampling)
            .truncated(truncation)
            .logprobs(args.logprobs)
    };
    measure(
        out,
        model,
        batch,
        &given.into_iter().map(with_options).collect::<Vec<_>>(),
        remote,
    )
}

/// Refuses, before any work starts, a model or a device with which nothing can be measured.
pub fn check_measurable(
    model: &ModelFolder,
    logprobs: bool,
    gpu_only: bool,
) -> Result<(), Failure> {
    score::require_lists(model)?;
    if let Some(decoder) = model.registered.descriptor.int16().filter(|_| logprobs) {
        lists::check_logprobs(decoder).map_err(ScoreError::from)?;
    }
    if gpu_only {
        return Err(Failure::input(
            "gaps, log-probabilities, top-k and top-p are measured on the CPU before the GPU \
             proves them: remove --gpu-only",
        ));
    }
    Ok(())
}

fn given_completion(line: PromptLine) -> Result<GivenCompletion, Failure> {
    let completion = line.completion.ok_or_else(|| {
        Failure::input(format!(
            "line {} has no \"completion_ids\", but other lines do: give them in every line or in \
             none",
            line.line
        ))
    })?;
    Ok(GivenCompletion::new(line.prompt.ids, completion))
}

/// Returns a batch that says where each prompt came from, and has no tokens yet.
pub fn describe_lines(parsed: &Prompts) -> GeneratedBatch {
    GeneratedBatch {
        line_numbers: parsed.prompts.iter().map(|line| line.line).collect(),
        skipped: parsed.skipped.clone(),
        ignored: parsed.ignored.clone(),
        ..GeneratedBatch::default()
    }
}

/// Measures the completions, and puts their tokens into `batch`.
pub fn measure(
    out: &Out,
    model: &ModelFolder,
    batch: GeneratedBatch,
    given: &[GivenCompletion],
    remote: Option<&ClusterClient>,
) -> Result<Completions, Failure> {
    let measured = score::measure_all(out, model, given, remote)?;
    Ok(Completions {
        batch: GeneratedBatch {
            ids: measured.tokens.ids,
            sequences: measured.tokens.sequences,
            ..batch
        },
        lists: measured.lists,
        scores: measured.scores,
    })
}
