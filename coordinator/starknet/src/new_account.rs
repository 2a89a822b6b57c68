//! Creates and deploys a new account. Its address is derived from the key and the class, so it can
//! be funded with STRK first and then pay for its own deployment.

use crate::account::Account;
use crate::chain::{Chain, LandedTransaction, SendOutcome, TransactionStatus};
use crate::confirmation::PROPAGATION_GRACE;
use crate::fee::MAX_L2_GAS;
use crate::rpc::code;
use crate::session::{Estimate, Options, affordable_bounds};
use crate::transaction::{TransactionParams, contract_address, sign_deploy_account};
use crate::{ChainError, Felt};
use starknet_rust_signers::SigningKey;
use std::time::{Duration, Instant};
use zeroize::Zeroizing;

/// Class hash of OpenZeppelin's account 1.0.0, which is declared on all networks. Its constructor
/// takes a public key.
pub(crate) const CLASS: Felt =
    Felt::from_hex_unchecked("0x5b4b537eaa2399e3aa99c4e2e0208ebd6c71bc1467938cd52c798c601e43564");
const LABEL: &str = "deploying the account";
/// Interval between polls of the transaction's status.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the address of the account with this public key and class. The public key also serves as
/// the salt.
#[must_use]
pub(crate) fn address(public_key: Felt, class: Felt) -> Felt {
    contract_address(public_key, class, &[public_key])
}

/// Generates a private key, and returns its account and the key in hexadecimal.
///
/// # Errors
/// Fails if the generated key is not valid for the curve, which the generator rules out.
pub(crate) fn create(class: Felt) -> Result<(Account, Zeroizing<String>), ChainError> {
    let key = SigningKey::from_random();
    let address = address(key.verifying_key().scalar(), class);
    let account = Account::new(address, &key.secret_scalar())?;
    let text = account.key_text();
    Ok((account, text))
}

/// Checks that the account's address is the one derived from its key and `class`.
fn check_address(account: &Account, class: Felt) -> Result<(), ChainError> {
    let actual = account.address();
    let expected = address(account.public_key(), class);
    if actual == expected {
        return Ok(());
    }
    let reason = format!(
        "its address is {actual:#x}, but this key and class give {expected:#x}: deploy it with \
         the tool that created it, or pass its --class"
    );
    Err(ChainError::Account {
        what: "account".to_owned(),
        reason,
    })
}

/// Estimates the cost of deploying the account, or returns `None` if it is already deployed. Sends
/// nothing.
///
/// # Errors
/// Fails if the address does not match the key and class, the class is not declared, or the node is
/// unreachable.
pub(crate) async fn estimate(
    chain: &Chain,
    account: &Account,
    class: Felt,
) -> Result<Option<Estimate>, ChainError> {
    check_address(account, class)?;
    if chain.class_hash_at(account.address()).await?.is_some() {
        return Ok(None);
    }
    if !chain.is_declared(class).await? {
        return Err(ChainError::NotDeclared(class));
    }
    let params = TransactionParams::for_simulation(chain.id(), Felt::ZERO);
    let fees = chain
        .estimate(&[sign_deploy_account(&chain.provider, account, &params, class).await?])
        .await
        .map_err(|error| match error {
            ChainError::Rpc {
                code: code::CONTRACT_ERROR | code::EXECUTION_ERROR,
                message,
                ..
            } => ChainError::WouldRevert {
                label: LABEL.to_owned(),
                reason: message,
            },
            other => other,
        })?;
    // The calldata is one felt: the public key.
    fees.first()
        .map(|fee| Estimate::new(LABEL, 1, fee, account.bid(), MAX_L2_GAS))
        .transpose()
}

/// Deploys the account and returns the transaction, or returns `None` if it is already deployed.
/// The account's first nonce can be used only once, so repeating this call never pays twice.
///
/// # Errors
/// Fails if the address has too little STRK, the fee could exceed the limit in `options`, the node
/// rejects the transaction, or the outcome is not known yet.
pub(crate) async fn deploy(
    chain: &Chain,
    account: &Account,
    class: Felt,
    options: &Options,
) -> Result<Option<LandedTransaction>, ChainError> {
    let Some(estimate) = estimate(chain, account, class).await? else {
        return Ok(None);
    };
    let bounds = affordable_bounds(chain, account, &estimate, options).await?;
    let params = TransactionParams {
        chain_id: chain.id(),
        nonce: Felt::ZERO,
        bounds,
        tip: account.bid().tip,
        is_estimate: false,
    };
    let signed = sign_deploy_account(&chain.provider, account, &params, class).await?;
    let unknown_outcome_error = |reason: String| ChainError::Unknown {
        label: LABEL.to_owned(),
        hash: signed.hash,
        reason,
    };
    let send_error = match chain.send(&signed).await {
        SendOutcome::Accepted => None,
        SendOutcome::Unknown(reason) => Some(reason),
        SendOutcome::HashMismatch(reason) => return Err(unknown_outcome_error(reason)),
        SendOutcome::Rejected(reason)
        | SendOutcome::NotForwarded(reason)
        | SendOutcome::BadNonce(reason) => {
            // A transaction from an earlier run may have deployed the account in the meantime.
            let is_deployed = chain.class_hash_at(account.address()).await?.is_some();
            return if is_deployed {
                Ok(None)
            } else {
                Err(ChainError::Refused {
                    label: LABEL.to_owned(),
                    reason,
                })
            };
        }
    };
    let started_at = Instant::now();
    while started_at.elapsed() < options.patience {
        if let Some(landed) = chain
            .receipt(signed.hash)
            .await
            .map_err(|e| unknown_outcome_error(e.to_string()))?
        {
            return match &landed.reverted {
                Some(reason) => Err(ChainError::Refused {
                    label: LABEL.to_owned(),
                    reason: reason.clone(),
                }),
                None => Ok(Some(landed)),
            };
        }
        if let Some(reason) = send_error
            .as_ref()
            .filter(|_| started_at.elapsed() >= PROPAGATION_GRACE)
            && chain.status(signed.hash).await? == TransactionStatus::Unknown
        {
            return Err(unknown_outcome_error(reason.clone()));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    Err(unknown_outcome_error(
        "it is not in a block yet: repeat the command later".to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn new_accounts_have_distinct_keys_and_addresses() {
        let [first, second] = [(); 2].map(|()| create(CLASS).expect("random"));
        assert!(first.0.address() != second.0.address() && first.1 != second.1);
        let restored = Account::new(first.0.address(), &Felt::from_hex(&first.1).expect("a key"))
            .expect("a key");
        assert!(check_address(&restored, CLASS).is_ok());
        let error = check_address(&restored, Felt::ONE)
            .expect_err("another class")
            .to_string();
        assert!(
            error.contains("--class") && !error.contains(first.1.as_str()),
            "{error}"
        );
    }
}
