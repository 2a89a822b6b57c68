//! Defines the arguments of `obelysk run` and the steps of a run.

use super::legacy::LegacyArgs;
use crate::cli::args::SamplingArgs;
use crate::cli::common::bid::BidArgs;
use crate::cli::common::encryption::parse_recipient;
use crate::cli::serving::args::StoreArgs;
use crate::cli::start::demo::DEFAULT_SENTENCE;
use clap::{ArgGroup, Args, ValueEnum};
use serde::{Deserialize, Serialize};
use std::path::PathBuf;

/// The options that apply only to generated answers and their audit.
const DECODER_FLAGS: [&str; 7] = [
    "prompt",
    "chat",
    "max_tokens",
    "temperature",
    "benchmark",
    "recipient",
    "store",
];

/// Arguments of `run`.
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("what").required(true).args(["source", "model", "preset", "hf_model", "onnx"])))]
pub(crate) struct RunArgs {
    /// Published model to run: a preset, a folder, a GGUF or ONNX file, hf:OWNER/NAME,
    /// hf:OWNER/NAME@REVISION or pypi:PACKAGE.
    pub source: Option<String>,
    /// Model to run: a registered model's name or folder, the built-in `pocket` model, a preset, or
    /// hf:OWNER/NAME. See `model list`.
    #[arg(long)]
    pub model: Option<String>,
    /// Preset to run: a published model that Obelysk knows by name, such as smollm2.
    #[arg(long)]
    pub preset: Option<String>,
    /// Model to run, by its repository name on Hugging Face.
    #[arg(long, value_name = "OWNER/NAME")]
    pub hf_model: Option<String>,
    /// Embedding model to run, as an ONNX file with its tokenizer.json beside it.
    #[arg(long, value_name = "FILE", conflicts_with_all = DECODER_FLAGS)]
    pub onnx: Option<String>,
    /// Text to embed, for an embedding model. Such a run has no log and no audit [default with
    /// --onnx: the text that `demo` uses].
    #[arg(long, conflicts_with_all = DECODER_FLAGS)]
    pub text: Option<String>,
    /// Name to register the model under [default: derived from the source].
    #[arg(long)]
    pub name: Option<String>,
    /// Prompt to complete [default: the prompt that `demo` uses].
    #[arg(long)]
    pub prompt: Option<String>,
    /// Send the prompt as a user message through the model's chat template. Without --prompt, start
    /// an interactive conversation and prove every answer.
    #[arg(long)]
    pub chat: bool,
    /// System message to put before the conversation.
    #[arg(long, value_name = "TEXT", requires = "chat")]
    pub system: Option<String>,
    /// Maximum number of tokens to generate per answer.
    #[arg(long, default_value_t = 32, value_parser = crate::cli::args::parse_token_count)]
    pub max_tokens: usize,
    /// Sampling options.
    #[command(flatten)]
    pub sampling: SamplingArgs,
    /// Also benchmark the model's generation speed.
    #[arg(long)]
    pub benchmark: bool,
    /// Number of local node processes to prove with. With 0, proving runs in this process.
    #[arg(long, default_value_t = 0, value_parser = clap::value_parser!(u32).range(0..=64))]
    pub nodes: u32,
    /// Prove on a running cluster. Pass the address that its coordinator printed.
    #[arg(long, value_name = "ADDRESS", conflicts_with = "nodes")]
    pub coordinator: Option<String>,
    /// Client credentials file for submitting jobs to that coordinator.
    #[arg(long, value_name = "FILE", requires = "coordinator")]
    pub client: Option<PathBuf>,
    /// Device to generate and prove on in this process: cpu, cuda:N, cuda:0,1 or cuda:all [default:
    /// cpu].
    #[arg(long, value_name = "DEVICE", conflicts_with_all = ["nodes", "coordinator"])]
    pub device: Option<String>,
    /// Fail instead of falling back to the CPU when the GPU cannot do some of the work.
    #[arg(long)]
    pub gpu_only: bool,
    /// Rerun this step and all later steps.
    #[arg(long, value_enum, value_name = "STEP")]
    pub resume_from: Option<Step>,
    /// Start a new run instead of resuming an earlier run of the same command.
    #[arg(long, conflicts_with = "resume_from")]
    pub new: bool,
    /// Skip the setup step, which checks this machine.
    #[arg(long)]
    pub skip_setup: bool,
    /// Skip the audit step.
    #[arg(long)]
    pub no_audit: bool,
    /// Encrypt the texts and proofs in the audit report to this age public key. Can be repeated.
    #[arg(long, value_name = "AGE1…", value_parser = parse_recipient)]
    pub recipient: Vec<String>,
    /// Additional storage locations for the audit report.
    #[command(flatten)]
    pub keep: StoreArgs,
    /// File created by `secrets encrypt` that supplies tokens and keys for environment variables
    /// that are not set.
    #[arg(long, value_name = "FILE")]
    pub secrets: Option<PathBuf>,
    /// Output folder for the run [default: `runs/DATE_TIME_NAME` in the home folder].
    #[arg(long, value_name = "DIR")]
    pub out: Option<PathBuf>,
    /// Options for submitting the proof on chain as the last step.
    #[command(flatten)]
    pub sending: SubmissionArgs,
    /// Options of the legacy shell scripts.
    #[command(flatten)]
    pub older: LegacyArgs,
}

impl RunArgs {
    /// Returns the steps of the run, in order.
    pub(crate) fn steps(&self) -> Vec<Step> {
        Step::ALL
            .into_iter()
            .filter(|step| self.includes(*step))
            .collect()
    }

    /// Returns the text to embed, if this is the run of an embedding model.
    pub(crate) fn text_to_embed(&self) -> Option<&str> {
        let default = self.onnx.is_some().then_some(DEFAULT_SENTENCE);
        self.text.as_deref().or(default)
    }

    /// Returns whether the run includes this step.
    pub(crate) fn includes(&self, step: Step) -> bool {
        match step {
            Step::Inference | Step::Capture | Step::Audit if self.text_to_embed().is_some() => {
                false
            }
            Step::Setup => !self.skip_setup,
            Step::Audit => !self.no_audit,
            Step::Submit => self.sending.submit,
            _ => true,
        }
    }
}

/// Options for on-chain submission: the contract, the paying account and the fee limit. They are
/// passed on to `submit`.
#[derive(Clone, Debug, Default, Args)]
pub(crate) struct SubmissionArgs {
    /// Submit the proof to a Starknet contract after all other steps. The model is registered for
    /// this as NAME-chain.
    #[arg(long, requires = "contract", requires = "network")]
    pub submit: bool,
    /// With --submit, prove the answer and estimate its cost, without sending any transaction.
    #[arg(long)]
    pub dry_run: bool,
    /// Address of the verifier contract.
    #[arg(long, value_name = "HEX")]
    pub contract: Option<String>,
    /// Starknet network of the contract: mainnet, sepolia, devnet (a local node) or a chain id.
    #[arg(long, value_name = "NAME")]
    pub network: Option<String>,
    /// URL of a Starknet RPC node [default: OBELYSK_RPC].
    #[arg(long, value_name = "URL")]
    pub rpc: Option<String>,
    /// File of the account that pays the fees, as for `submit` [default: OBELYSK_STARKNET_ADDRESS
    /// and OBELYSK_STARKNET_KEY].
    #[arg(long, value_name = "FILE")]
    pub account: Option<PathBuf>,
    /// Maximum total fee of all transactions, in STRK, such as 0.25.
    #[arg(long, value_name = "STRK")]
    pub max_fee: Option<String>,
    /// The tip and the margins.
    #[command(flatten)]
    pub bid: BidArgs,
    /// URL of a paymaster service that submits the transactions.
    #[arg(long, value_name = "URL")]
    pub paymaster: Option<String>,
}

/// The steps of a run, in execution order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Step {
    /// Check this machine.
    Setup,
    /// Download the model's files.
    Model,
    /// Validate the files and register the model.
    Validate,
    /// Generate the answers.
    Inference,
    /// Write the answers to an inference log.
    Capture,
    /// Prove the answers.
    Prove,
    /// Verify the proof.
    Verify,
    /// Audit the log.
    Audit,
    /// Submit the proof to a contract.
    Submit,
}

impl Step {
    /// All steps, in execution order.
    pub(crate) const ALL: [Self; 9] = [
        Self::Setup,
        Self::Model,
        Self::Validate,
        Self::Inference,
        Self::Capture,
        Self::Prove,
        Self::Verify,
        Self::Audit,
        Self::Submit,
    ];

    /// Returns what the step does, for the progress display.
    pub(crate) const fn description(self) -> &'static str {
        match self {
            Self::Setup => "check this machine",
            Self::Model => "download the model",
            Self::Validate => "validate and register the model",
            Self::Inference => "generate the answer",
            Self::Capture => "log the answer",
            Self::Prove => "prove the answer",
            Self::Verify => "verify the proof",
            Self::Audit => "audit the log",
            Self::Submit => "submit the proof on chain",
        }
    }

    /// Returns the step's name as it is written on the command line and in files.
    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Setup => "setup",
            Self::Model => "model",
            Self::Validate => "validate",
            Self::Inference => "inference",
            Self::Capture => "capture",
            Self::Prove => "prove",
            Self::Verify => "verify",
            Self::Audit => "audit",
            Self::Submit => "submit",
        }
    }
}
