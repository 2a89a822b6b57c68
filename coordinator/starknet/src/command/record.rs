//! Implements `chain record`, which timestamps a file on chain. Only the file's SHA-256 is
//! published, not its contents.

use super::submission::journal_path;
use super::{PayArgs, Report, dry_run_report, felt};
use crate::chain::LandedTransaction;
use crate::fee::strk;
use crate::origin::{self, Role};
use crate::session::{Session, Step, estimate, run};
use crate::transaction::{Call, digest};
use crate::{ChainError, Felt};
use clap::Args;
use ring::digest::{Context, SHA256};
use serde_json::json;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

/// The records contract's only entry point, and the type of its argument.
const ENTRY_POINT: &str = "record";
const ARGUMENT_TYPE: &str = "core::integer::u256";
/// Name of the event that the contract emits.
const EVENT_NAME: &str = "Recorded";

/// Arguments of `record`.
#[derive(Args, Clone, Debug)]
pub struct RecordArgs {
    /// File whose SHA-256 is recorded, such as `log/checkpoint` of `obelysk serve`.
    #[arg(value_name = "FILE")]
    pub file: PathBuf,
    /// Address of the `records` contract, which stores file hashes. This is not the verifier
    /// contract.
    #[arg(long, value_name = "HEX", value_parser = felt)]
    pub contract: Felt,
    /// Node, account and fee options.
    #[command(flatten)]
    pub pay: PayArgs,
}

/// Computes the SHA-256 of a file.
fn sha256(path: &Path) -> Result<[u8; 32], ChainError> {
    let read_error =
        |e: std::io::Error| ChainError::Input(format!("cannot read {}: {e}", path.display()));
    let mut file = File::open(path).map_err(read_error)?;
    let mut hash = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 16];
    loop {
        match file.read(&mut buffer).map_err(read_error)? {
            0 => break,
            read => hash.update(&buffer[..read]),
        }
    }
    let mut out = [0; 32];
    out.copy_from_slice(hash.finish().as_ref());
    Ok(out)
}

/// Records the file's hash on chain, unless the local journal shows that this account already did.
pub async fn record(args: &RecordArgs, home: &Path) -> Result<Report, ChainError> {
    let hash = sha256(&args.file)?;
    // The contract takes a `u256`, which is encoded with the low half first.
    let (high, low) = hash.split_at(16);
    let halves = [low, high].map(Felt::from_bytes_be_slice);
    let account = args.pay.load()?;
    let chain = args.pay.node.connect().await?;
    let abi = chain.abi_at(args.contract).await?;
    abi.require(ENTRY_POINT, &[ARGUMENT_TYPE])?;
    origin::check_for_account(&chain, args.contract, Role::Records, &account, home).await?;
    let calls = vec![Call::new(args.contract, ENTRY_POINT, halves.to_vec())?];
    let steps = [Step::new("recording the file", calls)];
    let journal = journal_path(
        home,
        "record",
        [
            chain.id(),
            args.contract,
            account.address(),
            digest(&halves),
        ],
    );
    let options = args.pay.fee.options();
    let previous: Option<LandedTransaction> = if journal.exists() {
        Session::open(&chain, &account, &steps, options, &journal)?
            .records()
            .first()
            .and_then(|record| record.done.clone())
    } else {
        None
    };
    let hash_hex = hex::encode(hash);
    let subject = format!("sha256 {hash_hex}");
    let mut details =
        json!({ "sha256": hash_hex, "contract": args.contract, "by": account.address() });
    if args.pay.fee.dry_run {
        let estimates = if previous.is_some() {
            Vec::new()
        } else {
            estimate(&chain, &account, &steps).await?
        };
        return Ok(dry_run_report(&subject, "recorded", details, &estimates));
    }
    let landed = run(&chain, &account, &steps, options, &journal)
        .await?
        .0
        .pop();
    let landed = landed.ok_or_else(|| {
        ChainError::Input("nothing was sent, and nothing was recorded before".to_owned())
    })?;
    let event = abi.event(EVENT_NAME, args.contract, &landed.events)?;
    let event = event.ok_or_else(|| ChainError::NoEvent {
        hash: landed.hash,
        name: EVENT_NAME.to_owned(),
    })?;
    if event.field("digest") != Some(&halves[..])
        || event.field("by") != Some(&[account.address()][..])
    {
        let reason = "it names a different file or account".to_owned();
        return Err(ChainError::Event {
            name: EVENT_NAME.to_owned(),
            reason,
        });
    }
    let sent = previous.is_none_or(|previous| previous.hash != landed.hash);
    details["sent"] = json!(sent);
    details["transaction"] = json!({ "hash": landed.hash, "block": landed.block, "l2_gas": landed.l2_gas, "fee_strk": strk(landed.fee) });
    let suffix = if sent {
        format!(", {} STRK", strk(landed.fee))
    } else {
        "; it was recorded earlier, so nothing was sent".to_owned()
    };
    let mut text = format!(
        "{subject} is recorded: transaction {:#x} in block {}{suffix}",
        landed.hash, landed.block
    );
    if let Some(page) = chain.network().explorer(landed.hash) {
        text = format!("{text}\n{page}");
        details["transaction"]["page"] = json!(page);
    }
    Ok(Report {
        text,
        json: details,
    })
}
