//! Defines `obelysk chain`, which adds further commands and options to [`ChainCommand`].

use super::ask::AskArgs;
use super::key_list::RegisterListArgs;
use super::policy::PolicyArgs;
use super::template::TemplateArgs;
use crate::cli::cluster::args::parse_seconds;
use clap::builder::ArgPredicate;
use clap::error::ErrorKind;
use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand, value_parser};
use obelysk_starknet::command::{
    ChainCommand, ContractCommand, DeployArgs, KeyArgs, PayArgs, PublishArgs, SubmitArgs,
    VerdictArgs, parse_arguments,
};
use std::path::PathBuf;

/// Options of `chain key` that take the place of a proof.
#[derive(Args, Debug)]
pub struct Lengths {
    /// Instead of a proof: the exact number of tokens in the prompt, or in an encoder's text.
    #[arg(long, value_name = "N", conflicts_with = "proof", value_parser = value_parser!(u32).range(1..))]
    pub prompt_tokens: Option<u32>,
    /// Instead of a proof: the exact number of tokens in the completion.
    #[arg(long, value_name = "N", conflicts_with = "proof", requires = "prompt_tokens", value_parser = value_parser!(u32).range(1..))]
    pub completion_tokens: Option<u32>,
}

/// Options of `chain key` for a model key, which it prints if it has neither a proof nor lengths.
#[derive(Args, Debug)]
pub struct ListArgs {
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

/// The later options of `chain publish`.
#[derive(Args, Debug)]
struct VerifierChoice {
    /// Publish the verifier of compressed proofs, which serves every default registration, instead of the one
    /// for models that are registered with `--for starknet`.
    #[arg(long)]
    compressed: bool,
    /// Also publish the Answers contract, through which other contracts ask a model. Implies --compressed.
    #[arg(long)]
    answers: bool,
}

/// Arguments of `submit`.
#[derive(Args, Debug)]
#[command(mut_arg("network", |network| {
    // The calls are the same on every network.
    let network = network.required(false).required_unless_present("calldata");
    network.default_value_if("calldata", ArgPredicate::IsPresent, "")
}))]
pub struct SubmitInvocation {
    #[command(flatten)]
    pub args: SubmitArgs,
    /// Write the transactions to this JSON file instead of sending them, so that any wallet can pay. Needs a
    /// default registration, but no network or account.
    #[arg(long, value_name = "FILE", conflicts_with_all = ["dry_run", "max_fee", "paymaster", "receipt"])]
    pub calldata: Option<PathBuf>,
}

/// The subcommands for contracts that ask a model questions.
#[derive(Debug, Subcommand)]
pub enum QuestionCommand {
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

/// The subcommand that follows someone else's submission.
#[derive(Debug, Subcommand)]
pub enum VerdictCommand {
    /// Wait until the verifier contract has accepted a proof's statement, for example from a coordinator.
    /// Needs no account.
    Wait(Box<WaitArgs>),
}

/// Arguments of `chain wait`.
#[derive(Args, Debug)]
pub struct WaitArgs {
    #[command(flatten)]
    pub verdict: VerdictArgs,
    /// Exit with code 5 after this long: a number followed by s, m, h or d.
    #[arg(long, value_name = "TIME", value_parser = parse_seconds, default_value = "1h")]
    pub timeout: u64,
    #[command(flatten)]
    pub policy: PolicyArgs,
}

/// A parsed subcommand of `chain`.
#[derive(Debug)]
pub enum ChainInvocation {
    /// `call` or `invoke`.
    Contract(ContractCommand),
    /// `key` without a proof.
    KeyOfLengths {
        model: String,
        prompt: u32,
        completion: Option<u32>,
        policy: PolicyArgs,
    },
    /// `key` with neither a proof nor lengths.
    ModelKey(String, ListArgs, PolicyArgs),
    /// `key` with a proof.
    KeyOfProof(KeyArgs, PolicyArgs),
    /// `publish --answers`.
    PublishAnswers(Box<PublishArgs>),
    /// `publish --compressed`.
    PublishCompressed(Box<PublishArgs>),
    /// `template`, `ask` or `register-list`.
    Question(QuestionCommand),
    /// `wait`.
    Verdict(VerdictCommand),
    /// Any other subcommand.
    Other(Box<ChainCommand>),
}

impl FromArgMatches for ChainInvocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        if let Some(key) = matches.subcommand_matches("key") {
            let lengths = Lengths::from_arg_matches(key)?;
            let policy = PolicyArgs::from_arg_matches(key)?;
            let model = key.get_one::<String>("model").cloned().unwrap_or_default();
            return Ok(match lengths.prompt_tokens {
                Some(prompt) => Self::KeyOfLengths {
                    model,
                    prompt,
                    completion: lengths.completion_tokens,
                    policy,
                },
                None if key.contains_id("proof") => {
                    Self::KeyOfProof(KeyArgs::from_arg_matches(key)?, policy)
                }
                None => Self::ModelKey(model, ListArgs::from_arg_matches(key)?, policy),
            });
        }
        if let Some(publish) = matches.subcommand_matches("publish") {
            let choice = VerifierChoice::from_arg_matches(publish)?;
            if choice.answers {
                return Box::from_arg_matches(publish).map(Self::PublishAnswers);
            }
            if choice.compressed {
                return Box::from_arg_matches(publish).map(Self::PublishCompressed);
            }
        }
        if let Some(deploy) = matches.subcommand_matches("deploy") {
            let command = ChainCommand::Deploy(deploy_args(deploy)?);
            return Ok(Self::Other(Box::new(command)));
        }
        let name = matches.subcommand_name().unwrap_or_default();
        if QuestionCommand::has_subcommand(name) {
            return QuestionCommand::from_arg_matches(matches).map(Self::Question);
        }
        if VerdictCommand::has_subcommand(name) {
            return VerdictCommand::from_arg_matches(matches).map(Self::Verdict);
        }
        if ContractCommand::has_subcommand(name) {
            return ContractCommand::from_arg_matches(matches).map(Self::Contract);
        }
        Box::from_arg_matches(matches).map(Self::Other)
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

/// Reads the arguments of `deploy`. A list may span several words, so they cannot be parsed one by one.
fn deploy_args(matches: &ArgMatches) -> Result<DeployArgs, clap::Error> {
    let words = Vec::from_iter(
        matches
            .get_many::<String>("arguments")
            .into_iter()
            .flatten()
            .cloned(),
    );
    let felt = |name| matches.get_one(name).copied().unwrap_or_default();
    Ok(DeployArgs {
        class: felt("class"),
        arguments: parse_arguments(&words)
            .map_err(|reason| clap::Error::raw(ErrorKind::ValueValidation, reason))?,
        salt: felt("salt"),
        pay: PayArgs::from_arg_matches(matches)?,
    })
}

impl Subcommand for ChainInvocation {
    fn augment_subcommands(group: Command) -> Command {
        let lengths = PolicyArgs::augment_args(Lengths::augment_args(Command::new("lengths")));
        let lengths = ListArgs::augment_args(lengths);
        let group = ChainCommand::augment_subcommands(group).mut_subcommand("key", |key| {
            let key = key.args(lengths.get_arguments());
            key.mut_arg("proof", |proof| proof.required(false))
        });
        let choice = VerifierChoice::augment_args(Command::new("choice"));
        let group = group.mut_subcommand("publish", |publish| publish.args(choice.get_arguments()));
        let group = group.mut_subcommand("deploy", |deploy| {
            deploy.mut_arg("arguments", |arguments| {
                let help = "Constructor arguments, as felts and lists such as \"[1, 2]\"";
                arguments.value_parser(value_parser!(String)).help(help)
            })
        });
        let group =
            VerdictCommand::augment_subcommands(ContractCommand::augment_subcommands(group));
        QuestionCommand::augment_subcommands(group)
    }

    fn augment_subcommands_for_update(group: Command) -> Command {
        Self::augment_subcommands(group)
    }

    fn has_subcommand(name: &str) -> bool {
        ChainCommand::has_subcommand(name)
            || ContractCommand::has_subcommand(name)
            || VerdictCommand::has_subcommand(name)
            || QuestionCommand::has_subcommand(name)
    }
}
