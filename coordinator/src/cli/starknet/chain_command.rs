//! Defines the arguments of `obelysk chain` and `obelysk submit`.

use super::ask::AskArgs;
use super::key_list::RegisterListArgs;
use super::policy::PolicyArgs;
use super::template::TemplateArgs;
use crate::cli::cluster::args::parse_seconds;
use clap::builder::ArgPredicate;
use clap::{Args, Subcommand, value_parser};
use obelysk_starknet::command::{ChainCommand, SubmitArgs, VerdictArgs};
use std::path::PathBuf;

/// Subcommands of `chain`.
#[derive(Debug, Subcommand)]
pub(crate) enum ChainSubcommand {
    #[command(flatten)]
    Starknet(Box<ChainCommand>),
    /// Show the one model key that covers a model's padded answers, or the key and the claim under
    /// which the verifier contract stores a proof.
    Key(Box<KeyQuery>),
    /// Wait until the verifier contract has accepted a proof's statement, for example from a coordinator.
    /// Needs no account.
    Wait(Box<WaitArgs>),
    /// Print a model key and the token ids of a prompt with slots, as the arguments of a contract's constructor.
    /// Works offline.
    Template(Box<TemplateArgs>),
    /// Answer a contract's question: read it, prove the model's answer, submit the proof and call the contract.
    /// Repeating an interrupted command resumes it.
    Ask(Box<AskArgs>),
    /// Register a model's key list with the Answers contract, as `ask` does when needed. Does nothing if it is
    /// already registered.
    RegisterList(Box<RegisterListArgs>),
}

/// Arguments of `chain key`.
#[derive(Args, Debug)]
pub(crate) struct KeyQuery {
    /// Proof file.
    #[arg(value_name = "PROOF")]
    pub proof: Option<PathBuf>,
    /// Registered name or folder of the model, or a known preset or id.
    #[arg(long)]
    pub model: String,
    /// Instead of a proof: the exact number of tokens in the prompt, or in an encoder's text.
    #[arg(long, value_name = "N", conflicts_with = "proof", value_parser = value_parser!(u32).range(1..))]
    pub prompt_tokens: Option<u32>,
    /// Instead of a proof: the exact number of tokens in the completion.
    #[arg(long, value_name = "N", conflicts_with = "proof", requires = "prompt_tokens", value_parser = value_parser!(u32).range(1..))]
    pub completion_tokens: Option<u32>,
    #[command(flatten)]
    pub policy: PolicyArgs,
    #[command(flatten)]
    pub list: ListArgs,
}

/// Options of `chain key` for a model key, which it prints if it has neither a proof nor lengths.
#[derive(Args, Debug)]
pub(crate) struct ListArgs {
    /// For a model key: cover prompts and answers of up to this many tokens together [default: 1024].
    #[arg(long, value_name = "N", conflicts_with_all = FOR_ONE_KEY, value_parser = value_parser!(u32).range(1..=4096))]
    pub max_tokens: Option<u32>,
    /// For a model key: write its key list to this file, for `verify --key-list`.
    #[arg(long, value_name = "FILE", conflicts_with_all = FOR_ONE_KEY)]
    pub out: Option<std::path::PathBuf>,
    /// For a model key: derive it anew, even if this release or the cache has the model's list.
    #[arg(long, conflicts_with_all = FOR_ONE_KEY)]
    pub derive: bool,
}

/// The arguments of `chain key` that select the key of one statement.
const FOR_ONE_KEY: [&str; 3] = ["proof", "prompt_tokens", "completion_tokens"];

/// Arguments of `submit`.
#[derive(Args, Debug)]
#[command(mut_arg("network", |network| {
    // The calls are the same on every network.
    let network = network.required(false).required_unless_present("calldata");
    network.default_value_if("calldata", ArgPredicate::IsPresent, "")
}))]
pub(crate) struct SubmitInvocation {
    #[command(flatten)]
    pub args: SubmitArgs,
    /// Write the transactions to this JSON file instead of sending them, so that any wallet can pay. Needs a
    /// default registration, but no network or account.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["dry_run", "max_fee", "paymaster", "receipt"])]
    pub calldata: Option<PathBuf>,
}

/// Arguments of `chain wait`.
#[derive(Args, Debug)]
pub(crate) struct WaitArgs {
    #[command(flatten)]
    pub verdict: VerdictArgs,
    /// Exit with code 5 after this long: a number followed by s, m, h or d.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds, default_value = "1h")]
    pub timeout: u64,
    #[command(flatten)]
    pub policy: PolicyArgs,
}
