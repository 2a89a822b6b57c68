//! Declares a contract class. This needs no journal of sent transactions, because a class can be
//! declared only once and the Starknet node can report whether it has been.

use crate::chain::{Chain, LandedTransaction, SendOutcome};
use crate::class::Artifact;
use crate::confirmation::{Outcome, PendingTransaction, wait_for_outcome};
use crate::fee::Bounds;
use crate::release::missing_libraries;
use crate::rpc::code;
use crate::session::{Estimate, Options, affordable_bounds, announce_and_check_cost, check_signer};
use crate::transaction::{SignedTransaction, TransactionParams, sign_declare as sign};
use crate::{Account, ChainError};
use starknet_rust_core::types::Felt;
use std::time::{Duration, Instant};

const LABEL: &str = "declaring the class";
/// Interval between polls of the nonce: a third of the block time.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Estimates the cost of declaring the class, or returns `None` if it is already declared. Sends
/// nothing.
///
/// # Errors
/// Fails if the network would reject the declaration, or the node is unreachable.
pub async fn estimate(
    chain: &Chain,
    account: &Account,
    artifact: &Artifact,
) -> Result<Option<Estimate>, ChainError> {
    if chain.is_declared(artifact.hash()).await? {
        return Ok(None);
    }
    let nonce = chain.nonce(account.address()).await?;
    let signed = sign_declaration(
        chain,
        account,
        artifact,
        &TransactionParams::for_simulation(chain.id(), nonce),
    )
    .await?;
    let fees = match chain.estimate(std::slice::from_ref(&signed)).await {
        Err(ChainError::Rpc {
            code: code::ALREADY_DECLARED,
            ..
        }) => return Ok(None),
        Err(ChainError::Rpc { message, .. }) => {
            check_signer(chain, account).await?;
            return Err(ChainError::WouldRevert {
                label: LABEL.to_owned(),
                reason: message,
            });
        }
        other => other?,
    };
    // A declaration has no calldata and is exempt from the L2 gas limit.
    fees.first()
        .map(|fee| Estimate::new(LABEL, 0, fee, account.bid(), u64::MAX))
        .transpose()
}

/// Reads the libraries of the class that the network lacks from the class's folder, and estimates
/// the cost of declaring each.
async fn plan_libraries(
    chain: &Chain,
    account: &Account,
    artifact: &Artifact,
) -> Result<Vec<(Artifact, Estimate)>, ChainError> {
    let mut planned = Vec::new();
    for library in missing_libraries(chain, artifact.hash()).await? {
        let compiled = library.read(artifact.folder())?;
        if let Some(cost) = estimate(chain, account, &compiled).await? {
            let label = format!("declaring {}", library.name);
            planned.push((compiled, Estimate { label, ..cost }));
        }
    }
    Ok(planned)
}

/// Estimates every declaration that [`run`] would send. Sends nothing.
pub(crate) async fn estimate_with_libraries(
    chain: &Chain,
    account: &Account,
    artifact: &Artifact,
) -> Result<Vec<Estimate>, ChainError> {
    let libraries = plan_libraries(chain, account, artifact).await?;
    let own = estimate(chain, account, artifact).await?;
    Ok(libraries
        .into_iter()
        .map(|(_, cost)| cost)
        .chain(own)
        .collect())
}

/// Declares the class and returns the transaction, or returns `None` if it is already declared.
///
/// The verifier of this release cannot run without its libraries. Those that are missing are read
/// from the folder of its files and declared first, under the same fee limit, and the last
/// transaction is returned.
///
/// # Errors
/// Fails if the fee could exceed the limit in `options` or the account's balance, if the network
/// rejects the declaration, or if its outcome is not known yet.
pub async fn run(
    chain: &Chain,
    account: &Account,
    artifact: &Artifact,
    options: &Options,
) -> Result<Option<LandedTransaction>, ChainError> {
    let mut planned = plan_libraries(chain, account, artifact).await?;
    let own = estimate(chain, account, artifact).await?;
    if planned.is_empty() {
        let Some(own) = own else { return Ok(None) };
        let bounds = affordable_bounds(chain, account, &own, options).await?;
        return send(chain, account, artifact, bounds, options.patience).await;
    }
    planned.extend(own.map(|cost| (artifact.clone(), cost)));
    let estimates: Vec<Estimate> = planned.iter().map(|(_, cost)| cost.clone()).collect();
    announce_and_check_cost(chain, account, &estimates, 0, options.max_fee).await?;
    let mut last = None;
    for (class, cost) in &planned {
        last = send(chain, account, class, cost.bounds, options.patience)
            .await?
            .or(last);
    }
    Ok(last)
}

/// Like [`run`], with resource bounds that the caller has already checked.
pub(crate) async fn send(
    chain: &Chain,
    account: &Account,
    artifact: &Artifact,
    bounds: Bounds,
    timeout: Duration,
) -> Result<Option<LandedTransaction>, ChainError> {
    let block = chain.block().await?;
    let nonce = settled_nonce(chain, account.address(), timeout).await?;
    let signed = sign_declaration(
        chain,
        account,
        artifact,
        &TransactionParams {
            chain_id: chain.id(),
            nonce,
            bounds,
            tip: account.bid().tip,
            is_estimate: false,
        },
    )
    .await?;
    let rejection_error = |reason| ChainError::Refused {
        label: LABEL.to_owned(),
        reason,
    };
    let is_accepted = match chain.send(&signed).await {
        SendOutcome::Accepted => true,
        SendOutcome::Unknown(_) => false,
        SendOutcome::HashMismatch(reason) => {
            return Err(ChainError::Unknown {
                label: LABEL.to_owned(),
                hash: signed.hash,
                reason,
            });
        }
        SendOutcome::Rejected(reason)
        | SendOutcome::NotForwarded(reason)
        | SendOutcome::BadNonce(reason) => {
            // Another sender may have declared the class in the meantime.
            return if chain.is_declared(artifact.hash()).await? {
                Ok(None)
            } else {
                Err(rejection_error(reason))
            };
        }
    };
    let pending = PendingTransaction {
        label: LABEL,
        account: account.address(),
        signed: &signed,
        nonce,
        block,
        calldata: &[],
        sibling_hashes: Vec::new(),
        just_accepted: is_accepted,
    };
    match wait_for_outcome(chain, &pending, timeout, || chain.send(&signed)).await? {
        Outcome::Landed(landed) => Ok(Some(landed)),
        Outcome::Rejected(_) if chain.is_declared(artifact.hash()).await? => Ok(None),
        Outcome::Rejected(reason) => Err(rejection_error(reason)),
        Outcome::Displaced(_) => Err(rejection_error(
            "another transaction of the account used its nonce".to_owned(),
        )),
    }
}

/// Waits until all the account's transactions are in a block, then returns its next nonce. Gateways
/// reject a declaration while earlier transactions are pending.
async fn settled_nonce(
    chain: &Chain,
    account: Felt,
    timeout: Duration,
) -> Result<Felt, ChainError> {
    let start = Instant::now();
    loop {
        let nonce = chain.nonce(account).await?;
        if chain.nonce_after(account, None).await? >= nonce || start.elapsed() >= timeout {
            return Ok(nonce);
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn sign_declaration(
    chain: &Chain,
    account: &Account,
    artifact: &Artifact,
    params: &TransactionParams,
) -> Result<SignedTransaction, ChainError> {
    sign(
        &chain.provider,
        account,
        params,
        &artifact.for_declaration(chain.is_local()),
        artifact.casm_hash(),
    )
    .await
}
