//! Tracks one signed transaction, polling the node by hash until the outcome is certain.
//!
//! A transaction that the node does not know is resent *unchanged*. The network executes each nonce
//! once, so the same bytes can safely be sent any number of times. The transaction is abandoned
//! only after finding another transaction that used its nonce.

use crate::ChainError;
use crate::chain::{Chain, LandedTransaction, SendOutcome, TransactionStatus};
use crate::transaction::SignedTransaction;
use backon::{BackoffBuilder, ExponentialBuilder};
use starknet_rust_core::types::Felt;
use std::future::Future;
use std::time::{Duration, Instant};

/// Maximum interval between status polls.
const MAX_POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The intervals between status polls.
const POLL_INTERVALS: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(40))
    .with_max_delay(MAX_POLL_INTERVAL)
    .without_max_times();
/// Time for which a node may not yet report a transaction that it has just accepted. Gateways
/// propagate transactions within seconds.
pub(crate) const PROPAGATION_GRACE: Duration = Duration::from_secs(15);
/// Maximum number of resends before the transaction is reported as dropped.
const MAX_RESENDS: usize = 3;
/// One delay for each resend, which applies if it gets no response. They grow to respect rate limits.
const RESEND_DELAYS: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_secs(1))
    .with_max_times(MAX_RESENDS);
/// Number of blocks that are scanned one by one for the transaction that used a nonce. Larger
/// ranges are first narrowed by binary search.
const LINEAR_SCAN_BLOCKS: u64 = 8;
/// Maximum number of blocks to scan on a node that keeps no historical state. At one block every
/// 1.5 seconds, this is 25 minutes.
const MAX_SCAN_BLOCKS: u64 = 1_000;

/// A transaction that may have been sent.
pub(crate) struct PendingTransaction<'a> {
    pub(crate) label: &'a str,
    pub(crate) account: Felt,
    pub(crate) signed: &'a SignedTransaction,
    pub(crate) nonce: Felt,
    /// Number of the latest block at the time of signing.
    pub(crate) block: u64,
    /// The calldata passed to the account. Empty for a declaration.
    pub(crate) calldata: &'a [Felt],
    /// Hashes of other attempts at the same step of a session, that is, transactions with the same
    /// calls.
    pub(crate) sibling_hashes: Vec<Felt>,
    /// Whether the node has just reported that it accepted the transaction.
    pub(crate) just_accepted: bool,
}

/// The final outcome of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    /// This transaction, or another one for the same step, is in a block.
    Landed(LandedTransaction),
    /// The node rejects the transaction and does not know it from an earlier send.
    Rejected(String),
    /// Another transaction used its nonce.
    Displaced(Felt),
}

/// Polls until the transaction's outcome is certain or the timeout passes. Calls `send` to resend
/// the transaction.
pub(crate) async fn wait_for_outcome<F, S>(
    chain: &Chain,
    pending: &PendingTransaction<'_>,
    timeout: Duration,
    send: S,
) -> Result<Outcome, ChainError>
where
    S: Fn() -> F,
    F: Future<Output = SendOutcome>,
{
    let hash = pending.signed.hash;
    let unknown_outcome_error = |reason: String| ChainError::Unknown {
        label: pending.label.to_owned(),
        hash,
        reason,
    };
    let start = Instant::now();
    let mut poll_intervals = POLL_INTERVALS.build();
    let mut next_resend = start
        + if pending.just_accepted {
            PROPAGATION_GRACE
        } else {
            Duration::ZERO
        };
    let mut resend_delays = RESEND_DELAYS.build();
    let mut next_block = pending.block;
    let mut last_status = "it is not in a block yet".to_owned();
    loop {
        match chain
            .status(hash)
            .await
            .map_err(|e| unknown_outcome_error(e.to_string()))?
        {
            TransactionStatus::InBlock => {
                if let Some(landed) = chain
                    .receipt(hash)
                    .await
                    .map_err(|e| unknown_outcome_error(e.to_string()))?
                {
                    return Ok(Outcome::Landed(landed));
                }
            }
            TransactionStatus::Pending => {}
            TransactionStatus::Unknown
                if chain
                    .nonce(pending.account)
                    .await
                    .map_err(|e| unknown_outcome_error(e.to_string()))?
                    > pending.nonce =>
            {
                match find_nonce_user(chain, pending, &mut next_block)
                    .await
                    .map_err(|e| unknown_outcome_error(e.to_string()))?
                {
                    Some((included_hash, _))
                        if included_hash == hash
                            || pending.sibling_hashes.contains(&included_hash) =>
                    {
                        if let Some(landed) = chain
                            .receipt(included_hash)
                            .await
                            .map_err(|e| unknown_outcome_error(e.to_string()))?
                        {
                            return Ok(Outcome::Landed(landed));
                        }
                    }
                    Some((other, calldata))
                        if !calldata.is_empty() && calldata == pending.calldata =>
                    {
                        return Err(ChainError::SameCalls {
                            label: pending.label.to_owned(),
                            other,
                        });
                    }
                    Some((other, _)) => return Ok(Outcome::Displaced(other)),
                    None => {
                        last_status = "its nonce was used, but the transaction that used it is not \
                                       in a block yet"
                            .to_owned()
                    }
                }
            }
            TransactionStatus::Unknown if Instant::now() >= next_resend => {
                let Some(resend_delay) = resend_delays.next() else {
                    return Err(ChainError::Dropped {
                        label: pending.label.to_owned(),
                        hash,
                        reason: last_status,
                    });
                };
                next_resend = Instant::now() + PROPAGATION_GRACE;
                match send().await {
                    // A bad nonce means that the nonce advanced between the poll and the resend.
                    // The next iteration finds out why.
                    SendOutcome::Accepted | SendOutcome::BadNonce(_) => {}
                    SendOutcome::Rejected(reason) => return Ok(Outcome::Rejected(reason)),
                    SendOutcome::HashMismatch(reason) | SendOutcome::NotForwarded(reason) => {
                        return Err(unknown_outcome_error(reason));
                    }
                    SendOutcome::Unknown(reason) => {
                        last_status = reason;
                        next_resend = Instant::now() + resend_delay;
                    }
                }
            }
            TransactionStatus::Unknown => {}
        }
        if start.elapsed() >= timeout {
            return Err(unknown_outcome_error(last_status));
        }
        tokio::time::sleep(poll_intervals.next().unwrap_or(MAX_POLL_INTERVAL)).await;
    }
}

/// Finds the transaction that used the nonce, searching blocks from `next_block` onwards. Returns
/// its hash and calldata.
async fn find_nonce_user(
    chain: &Chain,
    pending: &PendingTransaction<'_>,
    next_block: &mut u64,
) -> Result<Option<(Felt, Vec<Felt>)>, ChainError> {
    let latest_block = chain.block().await?;
    // Invariant: the nonce was unused before `next_block`, and if any block has used it, it is used
    // by the end of `last_candidate_block`.
    let mut last_candidate_block = latest_block;
    while last_candidate_block.saturating_sub(*next_block) > LINEAR_SCAN_BLOCKS {
        let middle = next_block.midpoint(last_candidate_block);
        match chain.nonce_after(pending.account, Some(middle)).await {
            Ok(nonce) if nonce > pending.nonce => last_candidate_block = middle,
            Ok(_) => *next_block = middle + 1,
            Err(ChainError::Rpc { .. }) => break,
            Err(error) => return Err(error),
        }
    }
    if last_candidate_block.saturating_sub(*next_block) > MAX_SCAN_BLOCKS {
        return Err(ChainError::Input(format!(
            "another transaction used its nonce more than {MAX_SCAN_BLOCKS} blocks ago; use an \
             archive node, or look up the hash in a block explorer and move the journal away if \
             it is not there"
        )));
    }
    while *next_block <= last_candidate_block {
        if let Some(transaction) = chain
            .find_by_nonce(*next_block, pending.account, pending.nonce)
            .await?
        {
            return Ok(Some(transaction));
        }
        *next_block += 1;
    }
    Ok(None)
}
