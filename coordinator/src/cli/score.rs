//! Implements `obelysk score`, which measures how likely the model finds given texts, and
//! optionally proves the result.

use super::args::{ChatArgs, DeviceArgs};
use super::batch::{self, Continuation};
use super::client::ClusterClientArgs;
use super::exit::Failure;
use super::generate::{self, ProofScope, sequence_lengths};
use super::home::{Home, write_atomic};
use super::model_files::ModelFiles;
use super::output::{Out, hex};
use super::prompts::{BatchFile, PromptLine, PromptSource};
use super::scores::ScoredSequences;
use super::served::{self, Completions};
use super::texts::TextDecoder;
use super::{device, prove, register, remote, verify};
use clap::{ArgGroup, Args};
use obelysk_coordinator_core::DEFAULT_PRIORITY;
use obelysk_cuda::gpu::Gpu;
use obelysk_model::infer::int16::score::MAX_TOP_LOGPROBS;
use obelysk_node::ModelFolder;
use obelysk_sdk::internal::device::min_gpus_per_segment;
use obelysk_sdk::internal::generate::Tokens;
use obelysk_sdk::internal::prove::{
    DevicePlan, PendingJob, ProofWithCost, check_nodes_can_prove, prove_in_process,
};
use obelysk_sdk::{GivenCompletion, Mode};
use std::path::PathBuf;

/// Arguments of `score`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("input").required(true).args(["text", "text_file", "prompt", "batch"])))]
pub struct ScoreArgs {
    /// A registered model's name or folder, or a preset or hf:OWNER/NAME, which is registered on
    /// first use.
    #[arg(long)]
    pub model: String,
    /// Text whose perplexity is measured, from its second token on.
    #[arg(long, conflicts_with = "chat")]
    pub text: Option<String>,
    /// Like `--text`, from a file.
    #[arg(long, value_name = "FILE", conflicts_with = "chat")]
    pub text_file: Option<PathBuf>,
    /// Prompt whose continuations are compared.
    #[arg(long, requires = "continuation")]
    pub prompt: Option<String>,
    /// A continuation of the prompt, with its leading space if it has one. Can be repeated.
    #[arg(long, value_name = "TEXT", allow_hyphen_values = true, conflicts_with_all = ["text", "text_file", "batch"])]
    pub continuation: Vec<String>,
    /// File of requests, as for `prove --batch`. A JSON line may have "continuations", a list of
    /// texts, or "completion_ids". Any other line is scored like `--text`.
    #[arg(long, value_name = "FILE")]
    pub batch: Option<PathBuf>,
    /// Chat template options.
    #[command(flatten)]
    pub chat: ChatArgs,
    /// Number of likeliest tokens to report at each position.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=i64::from(MAX_TOP_LOGPROBS)))]
    pub logprobs: u32,
    /// Proof file to write. Without it, the texts are scored but nothing is proved.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Proof mode, as for `prove`.
    #[arg(long, requires = "out", value_parser = clap::value_parser!(u8).range(0..=2))]
    pub mode: Option<u8>,
    /// The device that proves.
    #[command(flatten)]
    pub device: DeviceArgs,
    /// The cluster that proves instead.
    #[command(flatten)]
    pub cluster: ClusterClientArgs,
}

/// Runs `score`.
pub fn run(out: &Out, home: &Home, args: &ScoreArgs) -> Result<(), Failure> {
    let remote = args.cluster.open(home)?;
    let mode = prove::mode(args.mode)?;
    if remote.is_some() && args.device.device.is_some() {
        return Err(Failure::input(prove::DEVICE_ON_CLUSTER));
    }
    let gpus = device::open(home, &device::parse_choice(&args.device)?)?;
    let model = match remote::open_published(out, home, remote.as_ref(), &args.model)? {
        Some(model) => model,
        None => register::open(out, home, &args.model)?,
    };
    let mode = mode.unwrap_or(model.registered.default_mode());
    if remote.is_some() && args.out.is_some() {
        check_nodes_can_prove(&model.registered, mode)?;
    }
    served::check_measurable(&model, true, args.device.gpu_only)?;
    let file_text = args
        .text_file
        .as_deref()
        .map(batch::read_text)
        .transpose()?;
    let source = PromptSource {
        prompt: args
            .prompt
            .as_deref()
            .or(args.text.as_deref())
            .or(file_text.as_deref()),
        ids: None,
        // A benchmark that silently lacks some of its questions would be misleading.
        batch: args.batch.as_deref().map(|path| BatchFile {
            path,
            strict: true,
            max_requests: batch::MAX_REQUESTS,
        }),
        chat: args.chat.to_chat(),
        max_tokens: 1,
        ignore_eos: true,
        sampling: None,
        continuations: Some(
            args.continuation
                .iter()
                .cloned()
                .map(Continuation::Text)
                .collect(),
        ),
    };
    let scope = if args.out.is_some() {
        ProofScope::OneProof
    } else {
        ProofScope::ProofPerPrompt
    };
    let parsed = generate::usable_prompts(out, &model, &source, scope)?;
    let lines = served::describe_lines(&parsed);
    let given = parsed
        .prompts
        .into_iter()
        .map(|line| Ok(scored_text(line)?.logprobs(Some(args.logprobs))));
    let given: Vec<_> = given.collect::<Result<_, Failure>>()?;
    let completions = served::measure(out, &model, lines, &given, remote.as_ref())?;
    let mut proved = None;
    if let Some(path) = &args.out {
        let proof = prove_scores(out, home, &model, &completions, mode, &args.cluster, gpus)?;
        write_atomic(path, &proof.proof)?;
        proved = Some(proof);
    }
    let Completions { batch, scores, .. } = &completions;
    let scored = ScoredSequences {
        ids: &batch.ids,
        sequences: &batch.sequences,
        scores,
    };
    let decoder = TextDecoder::load(&ModelFiles::of(&model));
    let warnings = match remote {
        Some(_) => verify::model_warnings(home, &model),
        None => Vec::new(),
    };
    out.json(&serde_json::json!({
        "model_id": hex(&model.id), "ids": batch.ids, "sequences": sequence_lengths(&batch.sequences),
        "texts": decoder.decode_sequences(&batch.ids, &batch.sequences), "lines": batch.line_numbers,
        "scores": scored.scores_json(), "likeliest": scored.likeliest_json(), "proof": args.out,
        "model_folder": model.path, "warnings": warnings,
        "proof_bytes": proved.as_ref().map(|proved| proved.proof.len()),
        "core_seconds": proved.as_ref().map(|proved| proved.core_seconds),
    }));
    scored.print(out, &decoder);
    match args.out.as_ref().zip(proved) {
        Some((path, proved)) => {
            out.field("proof", path.display());
            prove::print_cost(out, &proved);
            out.field(
                "check it",
                format_args!(
                    "obelysk verify {} --model {} --scored",
                    path.display(),
                    prove::name_for_verify(home, &model, &args.model)
                ),
            );
        }
        None => out.field("proof", "none: add --out FILE to prove these values"),
    }
    verify::print_warnings(out, &warnings);
    Ok(())
}

/// Returns a line's continuation, or else its own text after the first token, which has nothing
/// before it to be predicted from.
fn scored_text(line: PromptLine) -> Result<GivenCompletion, Failure> {
    let mut prompt = line.prompt.ids;
    let completion = line.completion.unwrap_or_else(|| prompt.split_off(1));
    if completion.is_empty() {
        return Err(Failure::input(format!(
            "the text of line {} has one token, but scoring needs at least two",
            line.line
        )));
    }
    Ok(GivenCompletion::new(prompt, completion))
}

fn prove_scores(
    out: &Out,
    home: &Home,
    model: &ModelFolder,
    completions: &Completions,
    mode: Mode,
    cluster: &ClusterClientArgs,
    mut gpus: Vec<Gpu>,
) -> Result<ProofWithCost, Failure> {
    let tokens = Tokens {
        ids: completions.batch.ids.clone(),
        sequences: completions.batch.sequences.clone(),
    };
    let job = PendingJob::with_lists(model, tokens, &completions.lists, mode, None)?;
    if let Some(address) = &cluster.coordinator {
        let credential = cluster.client.as_deref();
        return prove::at_coordinator(
            out,
            home,
            model,
            job.spec(),
            address,
            credential,
            DEFAULT_PRIORITY,
        );
    }
    let gpus_per_segment = min_gpus_per_segment(model, job.spec(), &gpus, None)?;
    device::connect_gpus(out, &mut gpus);
    let devices = DevicePlan {
        gpus,
        gpus_per_segment,
        gpu_only: false,
    };
    Ok(prove_in_process(out, model, job.spec(), devices)?)
}
