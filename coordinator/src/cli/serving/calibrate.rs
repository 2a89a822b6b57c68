//! Implements `obelysk model calibrate`, which suggests a tolerance for an upstream's answers.

use super::serve::{load_weights, served_model, unread_weights};
use super::upstream::{self, MAX_USEFUL_TOLERANCE, UpstreamArgs};
use crate::cli::cluster::client_credentials::ClusterClientArgs;
use crate::cli::cluster::local_cluster::runtime;
use crate::cli::common::exit::{Code, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use clap::Args;
use obelysk_endpoint::audit::GapSummary;
use obelysk_endpoint::upstream::MAX_USUAL_TOLERANCE;
use obelysk_protocol::verifier::{CompletionScore, Tolerance};
use obelysk_runtime::cluster::remote::{self, generation_cache_bytes};
use obelysk_runtime::host::Host;
use serde_json::json;

/// The questions that the upstream answers, one a line.
const QUESTIONS: &str = include_str!("calibration_prompts.txt");
/// The least token limit of an answer. Openings are more predictable than the text after them.
const MIN_ANSWER_TOKENS: usize = 100;
/// The tolerances that can be suggested. Below the first, the rounding of the integer model
/// itself would fail long answers.
const STEPS: [f64; 5] = [0.25, 0.5, MAX_USUAL_TOLERANCE, 2.0, MAX_USEFUL_TOLERANCE];
/// The factor by which other answers' gaps may exceed the measured ones and still pass.
const MARGIN: f64 = 2.0;

/// Arguments of `model calibrate`.
#[derive(Debug, Args)]
#[command(mut_arg("upstream", |arg| arg.required(true)))]
pub(crate) struct CalibrateArgs {
    /// Registered name or folder of the model that the upstream runs.
    pub model: String,
    /// The engine to measure.
    #[command(flatten)]
    pub upstream: UpstreamArgs,
    /// Number of tokens to generate, if the answers are long enough. Fewer make the suggestion
    /// less reliable.
    #[arg(long, default_value_t = 3000, value_parser = clap::value_parser!(u32).range(1..=40_000))]
    pub tokens: u32,
    /// The cluster that scores the answers.
    #[command(flatten)]
    pub cluster: ClusterClientArgs,
}

/// Runs `model calibrate`.
pub(crate) fn run(out: &Out, home: &Home, args: &CalibrateArgs) -> Result<(), Failure> {
    let options = args.upstream.options()?;
    let options = options.ok_or_else(|| Failure::input("give --upstream"))?;
    let remote = args.cluster.open(home)?;
    let folder = home.open_or_fetch(out, remote.as_ref(), &args.model)?;
    upstream::check_supported(&folder)?;
    let cluster = remote::select(remote.as_ref(), &folder)?;
    let weights = match cluster {
        Some(_) => unread_weights(&folder),
        None => load_weights(out, &folder, generation_cache_bytes())?,
    };
    let model = served_model(out, folder, weights)?;
    let runtime = runtime()?;
    let upstream = runtime.block_on(upstream::connect(out, &options, &model))?;
    let mut remaining = args.tokens as usize;
    let answer_tokens = remaining
        .div_ceil(QUESTIONS.lines().count())
        .max(MIN_ANSWER_TOKENS);
    let bar = Host::bar(out, remaining, "measuring");
    let mut scores = Vec::new();
    for question in QUESTIONS.lines() {
        let answer = upstream::score_answer(
            &*bar,
            &upstream,
            &model,
            cluster,
            question,
            answer_tokens.min(remaining),
        );
        let score = runtime.block_on(answer)?;
        remaining -= score.tokens().len();
        bar.set_position(u64::from(args.tokens) - remaining as u64);
        scores.push(score);
        if remaining == 0 {
            break;
        }
    }
    bar.finish();

    let suggestion = suggest(&scores);
    let gaps = GapSummary::new(scores.iter(), suggestion.unwrap_or_default())
        .ok_or_else(|| Failure::input("the upstream generated no tokens"))?;
    let engine = upstream.engine().name();
    out.json(&json!({
        "model_id": hex(&model.registered.id()),
        "engine": engine,
        "tolerance": suggestion.map(Tolerance::nats),
        "answers": gaps.answers,
        "tokens": gaps.tokens,
        "exact_tokens": gaps.exact_tokens,
        "largest_gap": gaps.largest,
        "mean_gap": gaps.mean,
    }));
    out.field("upstream", engine);
    out.field(
        "exact tokens",
        format_args!(
            "{} of {}, in {} answers",
            gaps.exact_tokens, gaps.tokens, gaps.answers
        ),
    );
    out.field("largest gap", format_args!("{:.3}", gaps.largest));
    out.field("mean gap", format_args!("{:.5}", gaps.mean));
    let Some(tolerance) = suggestion else {
        out.field(
            "tolerance",
            "none: the upstream runs another model, or too coarse a copy",
        );
        return Err(Failure {
            code: Code::Rejected,
            error: anyhow::anyhow!(
                "no tolerance up to {MAX_USEFUL_TOLERANCE} leaves a margin: the upstream runs \
                 another model than `{}`, or too coarse a copy. Serve weights of 8 bits or more",
                model.name
            ),
        });
    };
    out.field("tolerance", tolerance);
    if tolerance.nats() > MAX_USUAL_TOLERANCE {
        out.note(&format!(
            "a tolerance above {MAX_USUAL_TOLERANCE} also admits cheaper copies of the model, and \
             verifiers may refuse it: serve weights of 8 bits or more"
        ));
    }
    Ok(())
}

/// Returns the least step at which each answer, and an audit of all, would pass with gaps that are
/// [`MARGIN`] times as large.
fn suggest(scores: &[CompletionScore]) -> Option<Tolerance> {
    let mut steps = STEPS.iter().filter_map(|&nats| Tolerance::new(nats).ok());
    steps.find(|&tolerance| {
        let has_margin = |scores: &[CompletionScore]| {
            GapSummary::new(scores.iter(), tolerance).is_none_or(|gaps| {
                MARGIN * gaps.largest <= gaps.tolerance && MARGIN * gaps.mean <= gaps.allowed_mean
            })
        };
        scores.iter().all(|score| tolerance.admits(score))
            && scores.chunks(1).all(has_margin)
            && has_margin(scores)
    })
}
