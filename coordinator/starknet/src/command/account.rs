//! `chain account`: an account for whoever has none.

use super::{NodeArgs, PayArgs, Report, done, felt, rehearsed};
use crate::new_account::{CLASS, create as new_key, deploy as send, estimate};
use crate::{ChainError, Felt};
use clap::{Args, Subcommand};
use serde_json::json;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

/// Accounts of one's own.
#[derive(Subcommand, Clone, Debug)]
pub enum AccountCommand {
    /// Make a key and write it to a file, with the address that STRK is to be sent to. Asks no node.
    Create(CreateArgs),
    /// Deploy such an account, once there is STRK at its address; nothing happens if it is there.
    Deploy(Box<DeployAccountArgs>),
}

/// Arguments of `create`.
#[derive(Args, Clone, Debug)]
pub struct CreateArgs {
    /// File to write, which must not be there yet. Whoever can read it can spend what the account has.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Class of the account, whose constructor takes a public key [default: OpenZeppelin's, which all networks have].
    #[arg(long, value_name = "CLASS", value_parser = felt)]
    pub class: Option<Felt>,
}

/// Arguments of `deploy`.
#[derive(Args, Clone, Debug)]
pub struct DeployAccountArgs {
    /// As for `create`.
    #[arg(long, value_name = "CLASS", value_parser = felt)]
    pub class: Option<Felt>,
    /// Where it is sent; the account itself pays.
    #[command(flatten)]
    pub pay: PayArgs,
}

impl AccountCommand {
    pub(super) fn node(&self) -> Option<&NodeArgs> {
        match self {
            Self::Create(_) => None,
            Self::Deploy(args) => Some(&args.pay.node),
        }
    }
}

pub(super) async fn run(command: &AccountCommand) -> Result<Report, ChainError> {
    match command {
        AccountCommand::Create(args) => create(args),
        AccountCommand::Deploy(args) => deploy(args).await,
    }
}

fn create(args: &CreateArgs) -> Result<Report, ChainError> {
    let (account, key) = new_key(args.class.unwrap_or(CLASS))?;
    let text = Zeroizing::new(format!("{{\n  \"address\": \"{:#x}\",\n  \"private_key\": \"{}\"\n}}\n", account.address(), *key));
    write(&args.file, &text).map_err(|e| ChainError::Write { path: args.file.clone(), reason: e.to_string() })?;
    let (address, file) = (account.address(), args.file.display());
    let next = format!("send STRK there, then run `obelysk chain account deploy --account {file} --network NAME`");
    let text = format!("account {address:#x}\nkey in {file}: keep a copy, nobody can make it again\n{next}");
    Ok(Report { text, json: json!({ "address": address, "public_key": account.public_key(), "file": args.file }) })
}

/// A new file for its owner alone.
fn write(path: &Path, text: &str) -> std::io::Result<()> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let mut file = options.open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}

async fn deploy(args: &DeployAccountArgs) -> Result<Report, ChainError> {
    let (account, class) = (args.pay.load()?, args.class.unwrap_or(CLASS));
    let chain = args.pay.node.connect().await?;
    let (what, facts) = (format!("account {:#x}", account.address()), json!({ "address": account.address(), "class": class }));
    if args.pay.fee.dry_run {
        return Ok(rehearsed(&what, "deployed", facts, estimate(&chain, &account, class).await?.as_slice()));
    }
    let landed = send(&chain, &account, class, &args.pay.fee.options()).await?;
    Ok(done(&chain, &what, "deployed", facts, landed.as_ref()))
}
