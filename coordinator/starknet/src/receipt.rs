//! Builds and writes the receipt of a completed session (a series of transactions, such as those
//! that submit one proof): its transactions, their fees, and the event that the contract emitted in
//! the last one.
//!
//! A receipt says "verified" only if the expected contract emitted its event in that very
//! transaction, never on the basis of a counter or a getter.

use crate::ChainError;
use crate::abi::{Abi, DecodedEvent};
use crate::chain::{Chain, Finality, LandedTransaction};
use crate::fee::strk;
use serde::{Deserialize, Serialize};
use starknet_rust_core::types::Felt;
use std::io::Write as _;
use std::path::Path;

/// Version of the receipt format.
const VERSION: u32 = 1;

/// The level of assurance that a receipt gives.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Assurance {
    /// All transactions succeeded, but no contract event confirms a result.
    Accepted,
    /// The contract confirmed the result with an event in the last transaction.
    Verified,
}

/// A transaction of the session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TransactionEntry {
    /// Description of the transaction.
    pub label: String,
    /// Transaction hash.
    pub hash: Felt,
    /// Block number.
    pub block: u64,
    /// Finality level of the block when the receipt was fetched.
    pub finality: Finality,
    /// L2 gas used.
    pub l2_gas: u64,
    /// STRK paid.
    pub fee: String,
}

/// The receipt of a completed session.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Receipt {
    /// Version of the receipt format.
    pub(crate) version: u32,
    /// Name of the network.
    pub network: String,
    /// The account that sent the transactions.
    pub account: Felt,
    /// The contract that was called.
    pub contract: Felt,
    /// The level of assurance.
    pub assurance: Assurance,
    /// The event that the contract emitted in the last transaction, if one was expected.
    pub event: Option<DecodedEvent>,
    /// All transactions, in order.
    pub transactions: Vec<TransactionEntry>,
    /// Total STRK paid, including reverted attempts.
    pub paid: String,
}

impl Receipt {
    /// Builds the receipt of a completed session.
    ///
    /// # Errors
    /// Returns `NoEvent` if an event is expected but this contract did not emit it in the last
    /// transaction, or `Event` if the event does not match the ABI.
    pub fn new(
        chain: &Chain,
        account: Felt,
        contract: Felt,
        labels: &[&str],
        landed: &[LandedTransaction],
        paid: u128,
        event: Option<(&Abi, &str)>,
    ) -> Result<Self, ChainError> {
        let event = match (event, landed.last()) {
            (Some((abi, name)), Some(last_transaction)) => {
                let decoded = abi.event(name, contract, &last_transaction.events)?;
                Some(decoded.ok_or_else(|| ChainError::NoEvent {
                    hash: last_transaction.hash,
                    name: name.to_owned(),
                })?)
            }
            _ => None,
        };
        let to_entry = |(label, transaction): (&&str, &LandedTransaction)| TransactionEntry {
            label: (*label).to_owned(),
            hash: transaction.hash,
            block: transaction.block,
            finality: transaction.finality,
            l2_gas: transaction.l2_gas,
            fee: strk(transaction.fee),
        };
        Ok(Self {
            version: VERSION,
            network: chain.network().to_string(),
            account,
            contract,
            assurance: if event.is_some() {
                Assurance::Verified
            } else {
                Assurance::Accepted
            },
            event,
            transactions: labels.iter().zip(landed).map(to_entry).collect(),
            paid: strk(paid),
        })
    }

    /// Writes the receipt as JSON, atomically replacing any existing file.
    ///
    /// # Errors
    /// Fails if the folder does not exist or is not writable.
    pub fn write(&self, path: &Path) -> Result<(), ChainError> {
        let text = serde_json::to_string_pretty(self);
        write_atomically(
            path,
            &text.map_err(|e| ChainError::Write {
                path: path.to_owned(),
                reason: e.to_string(),
            })?,
        )
    }
}

/// Writes `text` and a newline to `path`. An existing file is replaced atomically and keeps its
/// permissions.
pub(crate) fn write_atomically(path: &Path, text: &str) -> Result<(), ChainError> {
    let written = obelysk_files::replace_with(path, obelysk_files::Access::Private, |file| {
        if let Ok(old) = path.metadata() {
            file.set_permissions(old.permissions())?;
        }
        writeln!(file, "{text}")
    });
    written.map_err(|e| ChainError::Write {
        path: path.to_owned(),
        reason: e.to_string(),
    })
}
