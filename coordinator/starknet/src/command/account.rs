//! Implements `chain account`, which creates and deploys a new account or imports one from another
//! tool. It never overwrites a file.

use super::{AccountArgs, NodeArgs, PayArgs, Report, completion_report, dry_run_report, felt};
use crate::account::PermissionCheck;
use crate::fee::{strk, strk_rounded_up};
use crate::network::FAUCET;
use crate::new_account::{CLASS, address, create as new_key, deploy as send, estimate};
use crate::release::ACCOUNT;
use crate::session::check_signer;
use crate::{Account, ChainError, Felt};
use clap::{Args, Subcommand};
use serde_json::json;
use std::io::Write as _;
use std::path::{Path, PathBuf};
use zeroize::Zeroizing;

/// Warning for an account whose class is older than Sierra 1.7.
pub(super) const CHARGED_BY_STEPS_WARNING: &str = "this account's class is charged by Cairo steps, so proofs cost a third to a half more than \
     with an account from `chain account create --class obelysk`";

/// Subcommands of `obelysk chain account`.
#[derive(Subcommand, Clone, Debug)]
pub enum AccountCommand {
    /// Generate a key and write it to an account file, with the address to fund with STRK. Works
    /// offline.
    Create(CreateArgs),
    /// Deploy a created account once its address has been funded with STRK. Does nothing if it is
    /// already deployed.
    Deploy(Box<DeployAccountArgs>),
    /// Import an account from sncast, starkli or the environment into an account file, after
    /// checking that the network accepts its signature. Sends no transaction.
    Import(Box<ImportArgs>),
}

/// Arguments of `import`.
#[derive(Args, Clone, Debug)]
pub struct ImportArgs {
    /// Account file to create; it must not exist yet. An encrypted key stays encrypted, in
    /// FILE.keystore.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// The account to import.
    #[command(flatten)]
    pub from: AccountArgs,
    /// RPC node and network.
    #[command(flatten)]
    pub node: NodeArgs,
}

/// Arguments of `create`.
#[derive(Args, Clone, Debug)]
pub struct CreateArgs {
    /// Account file to create; it must not exist yet. Anyone who can read it can spend the
    /// account's funds.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Account class: the hash of a class whose constructor takes a public key, or `obelysk`, which
    /// makes proofs cheaper but must first be declared by `chain publish` [default: OpenZeppelin's
    /// class, which is declared on all networks].
    #[arg(long, value_name = "CLASS", value_parser = parse_class)]
    pub class: Option<Felt>,
}

/// Arguments of `deploy`.
#[derive(Args, Clone, Debug)]
pub struct DeployAccountArgs {
    /// Class hash that was passed to `create`, if any.
    #[arg(long, value_name = "CLASS", value_parser = parse_class)]
    pub class: Option<Felt>,
    /// Node, account and fee options. The account pays for its own deployment.
    #[command(flatten)]
    pub pay: PayArgs,
}

impl AccountCommand {
    pub(super) fn node(&self) -> Option<&NodeArgs> {
        match self {
            Self::Create(_) => None,
            Self::Deploy(args) => Some(&args.pay.node),
            Self::Import(args) => Some(&args.node),
        }
    }
}

pub(super) async fn run(command: &AccountCommand) -> Result<Report, ChainError> {
    match command {
        AccountCommand::Create(args) => create(args),
        AccountCommand::Deploy(args) => deploy(args).await,
        AccountCommand::Import(args) => import(args).await,
    }
}

/// Parses `--class`: a class hash, or `obelysk` for this release's account class.
fn parse_class(text: &str) -> Result<Felt, String> {
    if text == "obelysk" {
        Ok(ACCOUNT.class)
    } else {
        felt(text)
    }
}

fn create(args: &CreateArgs) -> Result<Report, ChainError> {
    let account = new_key(args.class.unwrap_or(CLASS))?.0;
    save(&args.file, &account, None)?;
    let address = account.address();
    let file = args.file.display();
    let class_option = args
        .class
        .filter(|class| *class != ACCOUNT.class)
        .map(|class| format!(" --class {class:#x}"))
        .unwrap_or_default();
    let text = format!(
        "account {address:#x}\nkey in {file}: back it up, it cannot be recovered\nsend STRK to \
         this address, then run `obelysk chain account deploy --account {file} --network \
         NAME{class_option}`\n`obelysk chain cost` estimates how much you need; free STRK for \
         Sepolia is available at {FAUCET}"
    );
    Ok(Report {
        text,
        json: json!({ "address": address, "public_key": account.public_key(), "file": args.file }),
    })
}

async fn import(args: &ImportArgs) -> Result<Report, ChainError> {
    let (account, keystore) = Account::read(
        &args.from.source(Some(&args.node.network)),
        PermissionCheck::Warn,
    )?;
    let chain = args.node.connect().await?;
    let address = account.address();
    check_signer(&chain, &account).await?;
    let balance = chain.balance(address).await?;
    let is_charged_by_steps = chain.is_charged_by_steps(address).await?;
    save(&args.file, &account, keystore.as_deref().map(Vec::as_slice))?;
    let mut text = format!(
        "account {address:#x} is saved in {}: it has {} STRK on {}",
        args.file.display(),
        strk_rounded_up(balance),
        chain.network()
    );
    if is_charged_by_steps {
        text = format!("{text}\n{CHARGED_BY_STEPS_WARNING}");
    }
    let json = json!({ "address": address, "public_key": account.public_key(), "file": args.file, "strk": strk(balance) });
    Ok(Report { text, json })
}

/// Writes an account file that contains the key, or that points to a keystore written next to it.
fn save(path: &Path, account: &Account, keystore: Option<&[u8]>) -> Result<(), ChainError> {
    let address = account.address();
    let Some(keystore) = keystore else {
        let text = format!(
            "{{\n  \"address\": \"{address:#x}\",\n  \"private_key\": \"{}\"\n}}\n",
            *account.key_text()
        );
        return write_private_file(path, Zeroizing::new(text).as_bytes());
    };
    let name = format!(
        "{}.keystore",
        path.file_name().unwrap_or_default().to_string_lossy()
    );
    write_private_file(
        path,
        format!("{:#}\n", json!({ "address": address, "keystore": name })).as_bytes(),
    )?;
    // If the keystore cannot be written, remove the account file so that it never points to an
    // unrelated keystore.
    write_private_file(&path.with_file_name(name), keystore)
        .inspect_err(|_| drop(std::fs::remove_file(path)))
}

/// Creates a new file that only its owner can access.
fn write_private_file(path: &Path, bytes: &[u8]) -> Result<(), ChainError> {
    let mut options = std::fs::OpenOptions::new();
    options.write(true).create_new(true);
    #[cfg(unix)]
    std::os::unix::fs::OpenOptionsExt::mode(&mut options, 0o600);
    let written = options
        .open(path)
        .and_then(|mut file| file.write_all(bytes).and_then(|()| file.sync_all()));
    written.map_err(|e| ChainError::Write {
        path: path.to_owned(),
        reason: e.to_string(),
    })
}

async fn deploy(args: &DeployAccountArgs) -> Result<Report, ChainError> {
    let account = args.pay.load()?;
    let is_obelysk_class = address(account.public_key(), ACCOUNT.class) == account.address();
    let class = args.class.unwrap_or(if is_obelysk_class {
        ACCOUNT.class
    } else {
        CLASS
    });
    let chain = args.pay.node.connect().await?;
    let subject = format!("account {:#x}", account.address());
    let details = json!({ "address": account.address(), "class": class });
    if args.pay.fee.dry_run {
        return Ok(dry_run_report(
            &subject,
            "deployed",
            details,
            estimate(&chain, &account, class).await?.as_slice(),
        ));
    }
    let landed = send(&chain, &account, class, &args.pay.fee.options()).await?;
    Ok(completion_report(
        &chain,
        &subject,
        "deployed",
        details,
        landed.as_ref(),
    ))
}
