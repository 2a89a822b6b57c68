//! Defines `obelysk chain`. The released [`ChainCommand`] can get no new variant or field, so this
//! module adds the later commands and options to it.

use super::policy::PolicyArgs;
use crate::cli::cluster::args::parse_seconds;
use clap::{ArgMatches, Args, Command, FromArgMatches, Subcommand, value_parser};
use obelysk_starknet::command::{ChainCommand, ContractCommand, KeyArgs, PublishArgs, VerdictArgs};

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

/// The later option of `chain publish`.
#[derive(Args, Debug)]
struct VerifierChoice {
    /// Publish the verifier of compressed proofs, which serves every default registration, instead of the one
    /// for models that are registered with `--for starknet`.
    #[arg(long)]
    compressed: bool,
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
    /// `publish --compressed`.
    PublishCompressed(Box<PublishArgs>),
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
        if let Some(publish) = matches.subcommand_matches("publish")
            && VerifierChoice::from_arg_matches(publish)?.compressed
        {
            return Box::from_arg_matches(publish).map(Self::PublishCompressed);
        }
        let name = matches.subcommand_name().unwrap_or_default();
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
        VerdictCommand::augment_subcommands(ContractCommand::augment_subcommands(group))
    }

    fn augment_subcommands_for_update(group: Command) -> Command {
        Self::augment_subcommands(group)
    }

    fn has_subcommand(name: &str) -> bool {
        ChainCommand::has_subcommand(name)
            || ContractCommand::has_subcommand(name)
            || VerdictCommand::has_subcommand(name)
    }
}
