//! Implements the wallet and pool commands. Each takes arguments and returns one report; the caller
//! prints it and chooses the exit code.

mod args;
mod balances;
mod default_pool;
mod duplicates;
mod invocation;
mod operate;
mod payments;
mod status;
mod wallet;

pub use args::*;
pub use invocation::{Invocation, Outcome};
pub use obelysk_starknet::command::Report;

use crate::contract::{self, Pool};
use crate::{PoolError, Wallet, text};
use duplicates::RetryPolicy;
use obelysk_starknet::command::{NodeArgs, PayArgs};
use obelysk_starknet::sender::Sender;
use obelysk_starknet::terminal::{Terminal, secret};
use obelysk_starknet::variables::{WALLET_PASSWORD, variable};
use std::path::{Path, PathBuf};
use std::pin::Pin;
use zeroize::Zeroizing;

/// Environment variable with the pool's address.
pub const POOL: &str = "OBELYSK_POOL";

/// A running command that yields a report.
pub type Reporting<'a> = Pin<Box<dyn Future<Output = Result<Report, PoolError>> + Send + 'a>>;

/// A running command whose result must still be acknowledged.
pub type Executing<'a> = Pin<Box<dyn Future<Output = Result<Outcome, PoolError>> + Send + 'a>>;

/// Asks the user a question, and returns whether the answer is yes.
pub type Confirm = fn(&str) -> bool;

/// Runs a command. The default wallet and all journals (records of signed transactions, for
/// resuming) are stored under `home`. `on_start` receives the startup report of a relayer, which
/// runs indefinitely.
///
/// A payment counts as reported once this returns. If the report can still be lost after that, use
/// [`execute`].
///
/// # Errors
/// The arguments, wallet or funds do not allow the command, the network is refused, or the Starknet
/// node or relayer fails.
pub fn run<'a>(
    command: &'a ShieldedCommand,
    home: &'a Path,
    terminal: Terminal,
    on_start: &'a (dyn Fn(&Report) + Sync),
) -> Reporting<'a> {
    Box::pin(async move {
        dispatch(
            command,
            false,
            RetryPolicy::default(),
            home,
            terminal,
            on_start,
        )
        .await?
        .acknowledge()
    })
}

/// Like [`run`], but the caller acknowledges the result after showing it. `confirm` is called
/// before a payment that duplicates a recent one; without it, that payment is refused.
///
/// # Errors
/// As [`run`].
pub fn execute<'a>(
    invocation: &'a Invocation,
    home: &'a Path,
    terminal: Terminal,
    confirm: Option<Confirm>,
    on_start: &'a (dyn Fn(&Report) + Sync),
) -> Executing<'a> {
    dispatch(
        invocation.command(),
        invocation.is_exact(),
        RetryPolicy {
            id: invocation.id(),
            confirm,
        },
        home,
        terminal,
        on_start,
    )
}

fn dispatch<'a>(
    command: &'a ShieldedCommand,
    exact: bool,
    retry: RetryPolicy<'a>,
    home: &'a Path,
    terminal: Terminal,
    on_start: &'a (dyn Fn(&Report) + Sync),
) -> Executing<'a> {
    let without_payment = |work: Reporting<'a>| -> Executing<'a> {
        Box::pin(async move { work.await.map(Outcome::without_payment) })
    };
    let work: Executing<'a> = match (command.node_args().map(contract::check_network), command) {
        (Some(Err(refusal)), _) => Box::pin(std::future::ready(Err(refusal))),
        (_, ShieldedCommand::Deposit(args)) => Box::pin(payments::deposit(args, retry, home)),
        (_, ShieldedCommand::Transfer(args)) => {
            Box::pin(payments::transfer(args, exact, retry, home))
        }
        (_, ShieldedCommand::Withdraw(args)) => {
            Box::pin(payments::withdraw(args, exact, retry, home))
        }
        (_, ShieldedCommand::Batch(args)) => Box::pin(payments::batch(args, exact, retry, home)),
        (_, ShieldedCommand::Wallet(command)) => {
            without_payment(Box::pin(async move { wallet::run(command, home) }))
        }
        (_, ShieldedCommand::Scan(args)) => without_payment(Box::pin(balances::scan(args, home))),
        (_, ShieldedCommand::Pool(PoolCommand::Status(args))) => {
            without_payment(Box::pin(status::status(args, home)))
        }
        (_, ShieldedCommand::Pool(PoolCommand::Check(args))) => {
            without_payment(Box::pin(status::check(args, home)))
        }
        (_, ShieldedCommand::Pool(PoolCommand::Deploy(args))) => {
            without_payment(Box::pin(operate::deploy(args, home)))
        }
        (_, ShieldedCommand::Pool(PoolCommand::Relay(args))) => {
            without_payment(Box::pin(operate::relay(args, home, on_start)))
        }
        (_, ShieldedCommand::Pool(PoolCommand::Register(args))) => {
            without_payment(Box::pin(operate::register(args, home)))
        }
        (_, ShieldedCommand::Pool(PoolCommand::Set(args))) => {
            without_payment(Box::pin(operate::set(args, home)))
        }
        (_, ShieldedCommand::Pool(PoolCommand::Admit(args))) => {
            without_payment(Box::pin(operate::admit(args, home)))
        }
        (_, ShieldedCommand::Pool(PoolCommand::Reclaim(args))) => {
            without_payment(Box::pin(operate::reclaim(args, home)))
        }
    };
    Box::pin(terminal.scope(work))
}

impl ShieldedCommand {
    /// Returns the encrypted variables file, which the caller opens; see
    /// `obelysk_starknet::variables::give`.
    pub fn secrets(&self) -> Option<&Path> {
        self.node_args()?.secrets.as_deref()
    }

    fn node_args(&self) -> Option<&NodeArgs> {
        // In the arguments, `look` holds the options for reading from a pool, and `send` those for
        // sending a transaction.
        let send = match self {
            Self::Wallet(_) => return None,
            Self::Scan(ScanArgs { look, .. })
            | Self::Pool(PoolCommand::Status(look) | PoolCommand::Check(CheckArgs { look, .. })) => {
                return Some(&look.node);
            }
            Self::Pool(PoolCommand::Deploy(args)) => return Some(&args.pay.node),
            Self::Deposit(args) => &args.send,
            Self::Transfer(TransferArgs { spend, .. })
            | Self::Withdraw(WithdrawArgs { spend, .. })
            | Self::Batch(BatchArgs { spend, .. }) => &spend.send,
            Self::Pool(PoolCommand::Relay(args)) => &args.send,
            Self::Pool(PoolCommand::Register(args)) => &args.send,
            Self::Pool(PoolCommand::Set(args)) => &args.send,
            Self::Pool(PoolCommand::Admit(args)) => &args.send,
            Self::Pool(PoolCommand::Reclaim(args)) => &args.send,
        };
        Some(&send.pay.node)
    }
}

impl WalletArgs {
    fn path(&self, home: &Path) -> PathBuf {
        self.wallet
            .clone()
            .unwrap_or_else(|| home.join("wallet.obw"))
    }

    /// Returns the password from the password file or the environment, without prompting.
    fn configured_password(&self) -> Result<Option<Zeroizing<String>>, PoolError> {
        Ok(self
            .wallet_password_file
            .as_deref()
            .map(text::read_secret_file)
            .transpose()?
            .or_else(|| variable(WALLET_PASSWORD)))
    }

    fn open(&self, home: &Path, exclusive: bool) -> Result<Wallet, PoolError> {
        let path = self.path(home);
        let password = || {
            self.configured_password()?
                .or_else(|| secret(&format!("password of {}: ", path.display())))
                .ok_or_else(no_password)
        };
        Wallet::open(&path, exclusive, &password)
    }
}

fn no_password() -> PoolError {
    PoolError::Input(format!(
        "no password for the wallet: set {WALLET_PASSWORD} or give --wallet-password-file FILE"
    ))
}

impl PoolLocationArgs {
    async fn open(&self, node: &NodeArgs, home: &Path) -> Result<Pool, PoolError> {
        let address = match self.pool {
            Some(address) => address,
            None => default_pool::find(home, &node.network)?,
        };
        Pool::open(
            contract::connect(node, self.proxy.as_deref()).await?,
            address,
        )
        .await
    }
}

fn build_sender(pay: &PayArgs, pool: &Pool, home: &Path) -> Result<Sender, PoolError> {
    Ok(Sender {
        chain: pool.chain.clone(),
        account: pay.load()?,
        home: home.to_owned(),
    })
}
