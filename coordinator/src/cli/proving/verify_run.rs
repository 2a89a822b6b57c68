//! `obelysk verify` for a run file: verifies all its steps, and says who is to blame for a mismatch.

use super::expectations::read_key_list;
use super::verify::print_warnings;
use crate::cli::args::VerifyArgs;
use crate::cli::common::exit::{Code, ExitCodeExt as _, Failure};
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use anyhow::anyhow;
use obelysk_model::{StoredModel, WeightSource as _};
use obelysk_net::service::generate::NextMask;
use obelysk_response::known::ExpectedModel;
use obelysk_response::run_file::{
    Finding, Outcome, RunError, RunRejection, RunVerdict, RunVerifier,
};
use obelysk_response::schema::Matcher;
use obelysk_response::verify::{GenerationRequest, Generator, ResponseOptions, printable};
use obelysk_runtime::cluster::remote::generation_cache_bytes;
use obelysk_runtime::inference::generate::{
    Generation, StartMasks, complete_here, open_weights, require_decoder,
};
use obelysk_runtime::inference::generation_devices::GenerationDevices;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_runtime::text::prompts::Prompt;
use serde_json::json;
use std::cell::RefCell;
use std::io::Read;

/// The flags that apply to a run file. No other may be given and then skipped.
const FLAGS: &str = "model model-id log-key tolerance default-sampling key key-list rerun strict allow \
                     json verbose log-format home transport";

/// The integer model, on this machine's CPU.
struct Weights(StoredModel);

impl Weights {
    fn open(out: &Out, model: &ModelFolder) -> Result<Self, Failure> {
        require_decoder(model)?;
        let devices = GenerationDevices::default();
        let weights = open_weights(out, model, generation_cache_bytes(), &devices)?;
        weights.check_and_pack()?;
        Ok(Self(weights))
    }
}

impl Generator for Weights {
    fn generate(&self, request: &GenerationRequest<'_>) -> Result<Vec<u32>, String> {
        let matcher = (request.constraint.as_ref())
            .map(|(constraint, vocabulary)| Matcher::new(constraint, vocabulary.clone()));
        let matcher = RefCell::new(matcher.transpose().map_err(|error| error.to_string())?);
        // One prompt starts its masks once.
        let start_masks: &StartMasks<'_> = &|| {
            let mut matcher = matcher.take();
            let next: Box<NextMask<'static>> =
                Box::new(move |completion| matcher.as_mut()?.mask_after(completion).ok());
            Ok(next)
        };
        let generation = Generation {
            decoding: &request.decoding,
            masks: request.constraint.is_some().then_some(start_masks),
            ignore_eos: false,
            allows_wraparound: true,
        };
        let prompts = [Prompt {
            ids: request.prompt.to_vec(),
            max_tokens: request.max_tokens,
        }];
        let (descriptor, ends) = (self.0.descriptor(), &request.end_tokens);
        let completions = complete_here(descriptor, &self.0, None, generation, &prompts, ends);
        let completions = completions.map_err(|error| error.to_string())?;
        Ok(completions.into_iter().flat_map(|it| it.ids).collect())
    }
}

fn check_flags(args: &VerifyArgs) -> Result<(), Failure> {
    if !args.earlier_proofs().is_empty() {
        return Err(Failure::input(
            "a run file has all its proofs: give only it",
        ));
    }
    let is_skipped = |flag: &&String| !FLAGS.split(' ').any(|it| it == *flag);
    match args.given_flags.iter().find(is_skipped) {
        Some(flag) => Err(Failure::input(format!(
            "a run file has its own requests and responses: remove --{flag}"
        ))),
        None => Ok(()),
    }
}

/// Verifies the run file that `source` reads.
pub(crate) fn run(
    out: &Out,
    home: &Home,
    args: &VerifyArgs,
    source: impl Read,
) -> Result<(), Failure> {
    check_flags(args)?;
    let folder = home.local_model(&args.model)?;
    if args.rerun && folder.is_none() {
        return Err(Failure::input(
            "--rerun needs the model's weights: run `obelysk model register` first",
        ));
    }
    let mut model: ExpectedModel = match &folder {
        Some(folder) => folder.id.into(),
        None => args.model.parse()?,
    };
    if let Some(id) = args.model_id {
        if model.select(Some(id)) != id {
            return Err(Failure::input("--model does not have the id of --model-id"));
        }
        model = id.into();
    }
    let mut options = ResponseOptions::default();
    options.tolerance = args.tolerance.unwrap_or_default();
    options.log_key = args.exchange.log_key;
    options.default_sampling = args.exchange.default_sampling;
    options.key = args.key;
    options.weights_checked = folder.iter().any(|it| home.are_weights_checked(it));
    options.source_checked = folder.iter().any(|it| home.is_source_checked(it));
    let key_list = args.key_list.as_deref().map(read_key_list).transpose()?;
    let refuse = |error| refuse_file(out, args, error);
    let verifier = RunVerifier::open(source, &model, options).map_err(refuse)?;
    let mut verifier = verifier.with_agreed_tolerance(args.tolerance.is_some());
    if let Some(list) = &key_list {
        verifier = verifier.with_key_list(list);
    }
    let weights = (folder.filter(|_| args.rerun)).map(|folder| Weights::open(out, &folder));
    let weights = weights.transpose()?;
    let generator = weights.as_ref().map(|it| it as &dyn Generator);
    let verdict = verifier.verify(generator, |finding| print_step(out, finding));
    conclude(out, args, &verdict.map_err(refuse)?)
}

fn refuse_file(out: &Out, args: &VerifyArgs, error: RunError) -> Failure {
    if matches!(error, RunError::Io(_) | RunError::Format) {
        return Failure::input(format!("cannot read {}: {error}", args.proof().display()));
    }
    out.json(&json!({ "accepted": false, "outcome": "invalid", "reason": error.to_string() }));
    out.verdict(false, "rejected", format_args!(": {error}"));
    Failure {
        code: Code::Rejected,
        error: error.into(),
    }
}

/// Prints a step with the start of its answers, in verbose mode.
fn print_step(out: &Out, finding: &Finding) {
    if !out.verbose() {
        return;
    }
    let mut parts = Vec::new();
    for message in &finding.messages {
        parts.extend(message.content.clone());
        let calls = message.tool_calls.iter();
        parts.extend(calls.map(|call| format!("{}({})", call.name, call.arguments)));
    }
    let (outcome, answers) = (finding.outcome.as_str(), printable(&parts.join(" ")));
    let step = format!("step {}", finding.step);
    out.field(&step, format_args!("{outcome}: {answers}"));
}

fn conclude(out: &Out, args: &VerifyArgs, verdict: &RunVerdict) -> Result<(), Failure> {
    let outcome = verdict.outcome();
    let result = verdict.check(args.warnings.policy());
    let result = result.map_err(|rejection| match rejection {
        RunRejection::Step(summary) => anyhow!(summary),
        RunRejection::Warnings(refused) => super::strict::explain(&refused),
    });
    out.json(&verdict.to_json(result.as_ref().err().map(ToString::to_string)));
    match &result {
        Ok(()) => out.verdict(true, "accepted", format_args!(": {}", verdict.summary())),
        Err(reason) if outcome == Outcome::Unproved => {
            out.verdict(false, "unproved", format_args!(": {reason}"));
        }
        Err(reason) => out.verdict(false, "rejected", format_args!(": {reason}")),
    }
    let counts = Outcome::ALL.map(|it| (it.as_str(), verdict.count(it)));
    let counts = counts.iter().filter(|(_, count)| *count > 0);
    let counts: Vec<_> = counts.map(|(name, n)| format!("{n} {name}")).collect();
    out.field("steps", counts.join(", "));
    out.field("model id", hex(&verdict.model_id));
    let key = match verdict.log_key {
        Some(key) if verdict.is_key_pinned => key.to_string(),
        Some(key) => format!(
            "{key}, unpinned: it is the file's own, and may be its author's. Give the server's with --log-key"
        ),
        None => "none, so no signature was checked. Give the server's with --log-key".to_owned(),
    };
    out.field("log key", key);
    // Most steps of a sample have no proof, which needs no line for each.
    let is_shown = |it: &&Finding| it.outcome != Outcome::Unproved || args.rerun || out.verbose();
    for finding in verdict.findings.iter().filter(is_shown) {
        let reason = finding.reason.as_deref().unwrap_or_default();
        let id = (finding.proof_id.as_ref()).map_or(String::new(), |id| format!(" ({id})"));
        let text = format!("step {}{id}: {reason}", finding.step);
        out.field(finding.outcome.as_str(), text);
    }
    print_warnings(out, &verdict.warnings);
    result.code(Code::Rejected)
}
