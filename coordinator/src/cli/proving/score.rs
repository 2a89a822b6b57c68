//! Implements `obelysk score`, which measures how likely the model finds given texts, and
//! optionally proves the result.

use super::batch::{self, Continuation};
use super::prompts::{BatchFile, PromptSource, ProofScope, usable_prompts};
use super::question_set::{self, Questions, ScoredText};
use super::score_report::ScoredSequences;
use super::texts::sequence_lengths;
use super::{proof_report, prove, verify};
use crate::cli::args::{ChatArgs, DeviceArgs};
use crate::cli::cluster::client_credentials::ClusterClientArgs;
use crate::cli::common::device;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::Home;
use crate::cli::common::output::{Out, hex};
use crate::cli::common::shell::quote;
use crate::cli::model::register;
use clap::{ArgGroup, Args};
use obelysk_model::infer::int16::score::MAX_TOP_LOGPROBS;
use obelysk_runtime::models::model_files::ModelFiles;
use obelysk_runtime::models::model_folder::ModelFolder;
use obelysk_sdk::{Decoding, GenerateOn, Inference, Model, Proof, ProveOptions, Prover};
use std::path::{Path, PathBuf};

/// Default size of each proof in a folder. It is that of a batch of `serve`.
const DEFAULT_PROOF_TOKENS: u32 = 1024;

/// Arguments of `score`.
#[derive(Debug, Args)]
#[command(group(ArgGroup::new("input").required(true).args(["text", "text_file", "prompt", "batch"])))]
pub(crate) struct ScoreArgs {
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
    /// Number of most probable tokens to report at each position.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(0..=i64::from(MAX_TOP_LOGPROBS)))]
    pub logprobs: u32,
    /// Proof file to write. Without it, the texts are scored but nothing is proved. With `--batch`,
    /// this is a folder of proofs if the name ends in `/` or the texts do not fit one proof; repeat
    /// the command to resume.
    #[arg(long, value_name = "FILE")]
    pub out: Option<PathBuf>,
    /// Write a folder of proofs with at most this many tokens each. Memory grows with it [default:
    /// 1024].
    #[arg(long, value_name = "N", requires = "out", conflicts_with_all = ["text", "text_file", "prompt"], value_parser = clap::value_parser!(u32).range(1..))]
    pub proof_tokens: Option<u32>,
    /// Proof mode, as for `prove`.
    #[arg(long, hide = true, requires = "out", value_parser = clap::value_parser!(u8).range(0..=2))]
    pub mode: Option<u8>,
    /// The device that proves.
    #[command(flatten)]
    pub device: DeviceArgs,
    /// The cluster that proves instead.
    #[command(flatten)]
    pub cluster: ClusterClientArgs,
}

/// Runs `score`.
pub(crate) fn run(out: &Out, home: &Home, args: &ScoreArgs) -> Result<(), Failure> {
    let sdk = home.sdk(out);
    let address = args.cluster.coordinator.as_deref();
    let cluster = address
        .map(|address| sdk.cluster(address, args.cluster.client.as_deref()))
        .transpose()?
        .map(|cluster| {
            cluster
                .generate_on(GenerateOn::Auto)
                .client_name(prove::CLIENT_NAME)
        });
    let options = prove::options(args.mode)?;
    if cluster.is_some() && args.device.device.is_some() {
        return Err(Failure::input(prove::DEVICE_ON_CLUSTER));
    }
    let prover = sdk
        .prover(device::parse_choice(&args.device)?)?
        .retain_products(args.out.is_some())
        .gpu_only(args.device.gpu_only)
        .cluster(cluster.clone());
    let model = register::with_advice(home, &args.model, || match &cluster {
        Some(cluster) => cluster.open(&args.model),
        None => sdk.open(&args.model),
    })?;
    if cluster.is_some() && args.out.is_some() {
        prover.check(&model, &options, false)?;
    }
    prover.check_scoring(&model, true)?;
    let mut scorer = Scorer {
        out,
        home,
        args,
        model: &model,
        prover,
        options,
    };
    let (Some(batch), Some(path)) = (&args.batch, &args.out) else {
        return scorer.score_at_once(&read_texts(out, model.folder(), args)?);
    };
    let files = ModelFiles::of(model.folder());
    let mut questions = Questions::read(out, model.folder(), &files, batch, args.chat.to_chat())?;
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
            invalid_lines: batch::InvalidLineArgs::default(),
            max_requests: batch::MAX_REQUESTS,
        }),
        chat: args.chat.to_chat(),
        max_tokens: 1,
        ignore_eos: true,
        allows_wraparound: false,
        decoding: Decoding::default(),
        constraint: None,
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
    let parsed = usable_prompts(out, model, &source, scope)?;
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
        .map(|text| format!(" --system {}", quote(text)));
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
    model: &'a Model,
    prover: Prover,
    options: ProveOptions,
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
        let inference = self.measure(texts)?;
        let mut proof = None;
        if let Some(path) = &args.out {
            proof.insert(self.prove(&inference)?).save(path)?;
        }
        let scored = ScoredSequences::from(&inference);
        let warnings = match args.cluster.coordinator {
            Some(_) => scored.model_warnings(home, model.folder()),
            None => Vec::new(),
        };
        let lines: Vec<usize> = texts.iter().map(|text| text.line).collect();
        out.json(&serde_json::json!({
            "model_id": hex(&model.id()), "model_folder": model.path(), "lines": lines,
            "ids": inference.ids(), "sequences": sequence_lengths(inference.sequences()),
            "texts": inference.texts(), "scores": scored.scores_json(),
            "likeliest": scored.likeliest_json(), "proof": args.out, "warnings": warnings,
            "proof_bytes": proof.as_ref().map(|proof| proof.bytes().len()),
            "core_seconds": proof.as_ref().map(|proof| proof.cpu_time().as_secs_f64()),
        }));
        scored.print(out, model.text_decoder());
        match args.out.as_ref().zip(proof) {
            Some((path, proof)) => {
                out.field("proof", path.display());
                proof_report::print_cost(out, &proof);
                out.field(
                    "check it",
                    format_args!(
                        "obelysk verify {} --model {} {}",
                        quote(path),
                        quote(proof_report::name_for_verify(home, model, &args.model)),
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
            let proof = self.prove(&self.measure(texts)?)?;
            core_seconds += proof.cpu_time().as_secs_f64();
            Ok(proof.bytes().to_vec())
        };
        let max_tokens = args.proof_tokens.unwrap_or(DEFAULT_PROOF_TOKENS) as usize;
        let results =
            question_set::complete(out, model, questions, folder, max_tokens, &mut prove)?;
        results.print(out, serde_json::json!({ "folder": folder, "model_folder": model.path(), "core_seconds": core_seconds }));
        let name = proof_report::name_for_verify(home, model, &args.model);
        out.field(
            "check it",
            format_args!(
                "obelysk verify {} --model {} {}",
                quote(folder),
                quote(name),
                verify_flags(args)
            ),
        );
        Ok(())
    }

    fn measure(&self, texts: &[ScoredText]) -> Result<Inference, Failure> {
        let given: Vec<_> = texts
            .iter()
            .map(|text| text.given().logprobs(Some(self.args.logprobs)))
            .collect();
        Ok(self.prover.score(self.model, &given)?)
    }

    fn prove(&mut self, inference: &Inference) -> Result<Proof, Failure> {
        device::print_link(self.out, self.prover.link_gpus()?);
        Ok(self.prover.prove(self.model, inference, &self.options)?)
    }
}
