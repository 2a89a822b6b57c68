//! Reads clients' receipts for audits, and implements `obelysk log receipts`, with which a client
//! checks its own.

use super::log::reject;
use crate::cli::common::exit::Failure;
use crate::cli::common::home::read_bounded;
use crate::cli::common::output::Out;
use crate::cli::proving::verify::print_warnings;
use obelysk_endpoint::checkpoint::LogKey;
use obelysk_endpoint::receipt::{ClientReceipts, ReceiptsError};
use obelysk_sdk::WarningPolicy;
use serde_json::json;
use std::path::PathBuf;

/// Maximum size of a file of responses, whose requests are all held in memory.
const MAX_FILE_BYTES: u64 = 256 << 20;

/// Runs `log receipts`.
pub(crate) fn run(
    out: &Out,
    files: &[PathBuf],
    key: &LogKey,
    policy: WarningPolicy,
) -> Result<(), Failure> {
    let receipts = read(files, key, &|reason| reject(out, reason))?;
    let entries = receipts.entries();
    let warnings = receipts.warnings();
    crate::cli::proving::strict::check(policy, &warnings)
        .map_err(|refused| reject(out, refused.to_string()))?;
    out.json(&json!({ "holds": true, "entries": entries, "warnings": warnings.texts(), "warning_codes": warnings.codes() }));
    out.verdict(true, "passed", "");
    out.field("signed answers", entries.len());
    out.field(
        "not checked",
        "whether the model gave them: verify their proofs, or audit with --receipts",
    );
    print_warnings(out, &warnings);
    Ok(())
}

/// Reads and checks saved responses. `reject` reports one that has no valid receipt.
pub(crate) fn read(
    files: &[PathBuf],
    key: &LogKey,
    reject: &dyn Fn(String) -> Failure,
) -> Result<ClientReceipts, Failure> {
    let mut receipts = ClientReceipts::default();
    for file in files {
        let bytes = read_bounded(file, MAX_FILE_BYTES)?;
        receipts.add(&bytes, key).map_err(|error| {
            let reason = format!("{}: {error}", file.display());
            match error {
                ReceiptsError::Rejected { .. } => reject(reason),
                _ => Failure::input(reason),
            }
        })?;
    }
    Ok(receipts)
}
