//! Defines a parsed command with its `--id`, and a result that the caller acknowledges after
//! showing it. Together they distinguish a retry from a second payment.

use super::{Report, RetryArgs, ShieldedCommand};
use crate::{PoolError, Wallet};
use clap::{Arg, ArgAction, ArgMatches, Args as _, Command, FromArgMatches, Subcommand};

/// Commands that make a single payment and accept `--id`. A batch is identified by its file name
/// instead.
const SINGLE_PAYMENTS: [&str; 3] = ["deposit", "transfer", "withdraw"];
/// Commands that can pay `all` and accept `--exact`.
const SPENDS: [&str; 3] = ["transfer", "withdraw", "batch"];
const EXACT_FLAG: &str = "exact";

/// A [`ShieldedCommand`] with the options of `RetryArgs` and `--exact`. As a clap subcommand, it
/// parses all of them.
#[derive(Clone, Debug)]
pub struct Invocation {
    command: ShieldedCommand,
    retry: RetryArgs,
    is_exact: bool,
}

impl Invocation {
    /// Creates an invocation. `id` is the value of `--id` for a deposit, transfer or withdrawal.
    pub fn new(command: ShieldedCommand, id: Option<String>) -> Self {
        Self {
            command,
            retry: RetryArgs { id },
            is_exact: false,
        }
    }

    pub(super) fn is_exact(&self) -> bool {
        self.is_exact
    }

    /// Returns the command.
    pub fn command(&self) -> &ShieldedCommand {
        &self.command
    }

    /// Returns the value of `--id`.
    pub fn id(&self) -> Option<&str> {
        self.retry.id.as_deref()
    }
}

impl FromArgMatches for Invocation {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let payment = matches
            .subcommand()
            .filter(|(name, _)| SINGLE_PAYMENTS.contains(name));
        let retry = payment
            .map(|(_, matches)| RetryArgs::from_arg_matches(matches))
            .transpose()?;
        Ok(Self {
            command: ShieldedCommand::from_arg_matches(matches)?,
            retry: retry.unwrap_or_default(),
            is_exact: matches.subcommand().is_some_and(|(name, matches)| {
                SPENDS.contains(&name) && matches.get_flag(EXACT_FLAG)
            }),
        })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Subcommand for Invocation {
    fn augment_subcommands(root: Command) -> Command {
        // Only the arguments are copied, because `augment_args` would also replace the command's
        // description.
        let retry = RetryArgs::augment_args(Command::new("retry"));
        let exact = Arg::new(EXACT_FLAG).long(EXACT_FLAG).action(ArgAction::SetTrue).help(
            "Make an amount of `all` empty the wallet: do not round it, and spend received dust \
             too. The exact digits of a withdrawal can identify you",
        );
        ShieldedCommand::augment_subcommands(root).mut_subcommands(|mut command| {
            if SPENDS.contains(&command.get_name()) {
                command = command.arg(&exact);
            }
            if SINGLE_PAYMENTS.contains(&command.get_name()) {
                command.args(retry.get_arguments())
            } else {
                command
            }
        })
    }

    fn augment_subcommands_for_update(root: Command) -> Command {
        Self::augment_subcommands(root)
    }

    fn has_subcommand(name: &str) -> bool {
        ShieldedCommand::has_subcommand(name)
    }
}

/// The result of a command. Until it is acknowledged, repeating a payment command finds the
/// existing payment instead of paying again.
#[must_use]
pub struct Outcome {
    report: Report,
    /// The wallet of a payment command. It is still locked, and its payments are marked as reported
    /// in memory only.
    wallet: Option<Wallet>,
}

impl Outcome {
    pub(super) fn for_payment(report: Report, wallet: Option<Wallet>) -> Self {
        Self { report, wallet }
    }

    pub(super) fn without_payment(report: Report) -> Self {
        Self {
            report,
            wallet: None,
        }
    }

    /// Returns the report to show to the user.
    pub fn report(&self) -> &Report {
        &self.report
    }

    /// Returns whether the report describes payments that were made.
    pub fn is_payment(&self) -> bool {
        self.wallet.is_some()
    }

    /// Records that the report has reached the user. From then on, the same command makes a new
    /// payment.
    ///
    /// # Errors
    /// Fails if the wallet cannot be saved.
    pub fn acknowledge(self) -> Result<Report, PoolError> {
        let advice =
            "The payment was made; repeating the command shows it again without paying twice";
        self.wallet
            .as_ref()
            .map_or(Ok(()), Wallet::save)
            .map_err(|error| error.with_status(advice.to_owned()))?;
        Ok(self.report)
    }
}
