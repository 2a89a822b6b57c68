//! Implements `obelysk score`, which measures how likely the model finds given texts, and
//! optionally proves the result.

use super::batch::{self, Continuation};
use super::generate::{self, GeneratedBatch, ProofScope, sequence_lengths};
use super::given_completions::{self, Completions};
use super::prompts::{BatchFile, PromptSource};
use super::question_set::{self, Questions, ScoredText};
use super::score_report::ScoredSequences;
use super::texts::TextDecoder;
use super::{prove, verify};
use crate::cli::args::{ChatArgs, DeviceArgs};
use crate::cli::cluster::client_credentials::ClusterClientArgs;
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::{Home, write_atomic};
use crate::cli::common::output::{Out, hex};
use crate::cli::model::register;
use crate::cli::model_files::ModelFiles;
use crate::cli::remote;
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
use obelysk_sdk::internal::remote::ClusterClient;
use obelysk_sdk::{Mode, Model};
use std::path::{Path, PathBuf};

/// Default size of each proof in a folder. It is that of a batch of `serve`.
const DEFAULT_PROOF_TOKENS: u32 = 1024;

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
    /// Proof file to write. Without it, the texts are scored but nothing is proved. For `--batch`,
    /// a folder of proofs if the name ends in `/` or one proof is too small; repeat the command to
    /// resume.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Write a folder of proofs with at most this many tokens each. Memory grows with it [default:
    /// 1024].
    #[arg(long, value_name = "N", requires = "out", conflicts_with_all = ["text", "text_file", "prompt"], value_parser = clap::value_parser!(u32).range(1..))]
    pub proof_tokens: Option<u32>,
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
    given_completions::check_measurable(&model, true, args.device.gpu_only)?;
    let mut scorer = Scorer {
        out,
        home,
        args,
        model: &model,
        remote: remote.as_ref(),
        mode,
        gpus: Some(gpus),
    };
    let (Some(batch), Some(path)) = (&args.batch, &args.out) else {
        return scorer.score_at_once(&read_texts(out, &model, args)?);
    };
    let files = ModelFiles::of(&model);
    let mut questions = Questions::read(out, &model, &files, batch, args.chat.to_chat())?;
    questions
        .template_warning()
        .into_iter()
        .for_each(|warning| out.note(warning));
    let wants_folder =
        args.proof_tokens.is_some() || path.is_dir() || path.to_string_lossy().ends_with('/');
    let total = questions.remaining();
    if !wants_folder
        && let texts = questions.next_proof(usize::MAX)?
        && texts.len() == total
    {
        return scorer.score_at_once(texts);
    }
    scorer.score_into_folder(&mut questions, path)
}

/// Reads all texts into memory.
fn read_texts(
    out: &Out,
    model: &ModelFolder,
    args: &ScoreArgs,
) -> Result<Vec<ScoredText>, Failure> {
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
    let parsed = generate::usable_prompts(out, model, &source, scope)?;
    parsed.prompts.into_iter().map(ScoredText::new).collect()
}

/// Returns the flags with which `verify` checks what these arguments prove.
fn verify_flags(args: &ScoreArgs) -> String {
    let Some(batch) = &args.batch else {
        return "--scored".to_owned();
    };
    let chat = if args.chat.chat { " --chat" } else { "" };
    let system = args
        .chat
        .system
        .as_ref()
        .map(|text| format!(" --system '{}'", text.replace('\'', r"'\''")));
    format!(
        "--batch {}{chat}{}",
        batch.display(),
        system.unwrap_or_default()
    )
}

/// The model and the devices of one run.
struct Scorer<'a> {
    out: &'a Out,
    home: &'a Home,
    args: &'a ScoreArgs,
    model: &'a ModelFolder,
    remote: Option<&'a ClusterClient>,
    mode: Mode,
    /// The GPUs for the first proof. A proof consumes its GPUs, so later ones open them again.
    gpus: Option<Vec<Gpu>>,
}

impl Scorer<'_> {
    /// Scores the texts, proves them in one file if that is requested, and prints every detail.
    fn score_at_once(&mut self, texts: &[ScoredText]) -> Result<(), Failure> {
        let Self {
            out,
            home,
            args,
            model,
            ..
        } = *self;
        let completions = self.measure(texts)?;
        let mut proved = None;
        if let Some(path) = &args.out {
            let proof = self.prove(&completions)?;
            write_atomic(path, &proof.proof)?;
            proved = Some(proof);
        }
        let Completions { batch, scores, .. } = &completions;
        let scored = ScoredSequences {
            ids: &batch.ids,
            sequences: &batch.sequences,
            scores,
        };
        let decoder = TextDecoder::load(&ModelFiles::of(model));
        let warnings = match self.remote {
            Some(_) => scored.model_warnings(home, model),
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
                        "obelysk verify {} --model {} {}",
                        path.display(),
                        prove::name_for_verify(home, model, &args.model),
                        verify_flags(args)
                    ),
                );
            }
            None => out.field("proof", "none: add --out FILE to prove these values"),
        }
        verify::print_warnings(out, &warnings);
        Ok(())
    }

    /// Completes a folder of proofs, and prints the result of each question.
    fn score_into_folder(
        &mut self,
        questions: &mut Questions<'_>,
        folder: &Path,
    ) -> Result<(), Failure> {
        let Self {
            out,
            home,
            args,
            model,
            ..
        } = *self;
        let mut core_seconds = 0.0;
        let mut prove = |texts: &[ScoredText]| {
            let proved = self.prove(&self.measure(texts)?)?;
            core_seconds += proved.core_seconds;
            Ok(proved.proof)
        };
        let max_tokens = args.proof_tokens.unwrap_or(DEFAULT_PROOF_TOKENS) as usize;
        let opened = Model::from_folder(home, model.clone());
        let results =
            question_set::complete(out, &opened, questions, folder, max_tokens, &mut prove)?;
        results.print(out, serde_json::json!({ "folder": folder, "model_folder": model.path, "core_seconds": core_seconds }));
        let name = prove::name_for_verify(home, model, &args.model);
        out.field(
            "check it",
            format_args!(
                "obelysk verify {} --model {name} {}",
                folder.display(),
                verify_flags(args)
            ),
        );
        Ok(())
    }

    fn measure(&self, texts: &[ScoredText]) -> Result<Completions, Failure> {
        let lines = GeneratedBatch {
            line_numbers: texts.iter().map(|text| text.line).collect(),
            ..GeneratedBatch::default()
        };
        let given: Vec<_> = texts
            .iter()
            .map(|text| text.given().logprobs(Some(self.args.logprobs)))
            .collect();
        given_completions::measure(self.out, self.model, lines, &given, self.remote)
    }

    fn prove(&mut self, completions: &Completions) -> Result<ProofWithCost, Failure> {
        let Self {
            out,
            home,
            args,
            model,
            mode,
            ..
        } = *self;
        let cluster = &args.cluster;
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
                crate::cli::cluster::local_cluster::JobOrigin::prove(DEFAULT_PRIORITY),
            );
        }
        let mut gpus = match self.gpus.take() {
            Some(gpus) => gpus,
            None => device::open(home, &device::parse_choice(&args.device)?)?,
        };
        let gpus_per_segment = min_gpus_per_segment(model, job.spec(), &gpus, None)?;
        device::connect_gpus(out, &mut gpus);
        let devices = DevicePlan {
            gpus,
            gpus_per_segment,
            gpu_only: false,
        };
        Ok(prove_in_process(out, model, job.spec(), devices)?)
    }
}
