//! Builds and signs Starknet version 3 transactions with starknet-rust's accounts.
//!
//! The hash and the signature are computed locally from the data that is sent. A Starknet node is
//! never relied on for the hash. Nothing is sent from here, because a transaction must be written
//! to the journal first.

use crate::account::AccountSigner;
use crate::fee::Bounds;
use crate::provider::NodeProvider;
use crate::{Account, ChainError};
use serde::{Deserialize, Serialize};
use starknet_rust_accounts::{
    Account as _, AccountFactory as _, ExecutionEncoding, OpenZeppelinAccountFactory,
    SingleOwnerAccount,
};
use starknet_rust_core::types::{self, BroadcastedTransaction, Felt, FlattenedSierraClass};
use starknet_rust_core::utils::get_selector_from_name;
use starknet_rust_crypto::poseidon_hash_many;
use std::sync::Arc;

/// The network's calldata limit per transaction in felts, including the account's call encoding.
pub const MAX_CALLDATA: usize = 5_000;
/// Number of felts that precede the data of each call: address, selector and length.
pub(crate) const CALL_OVERHEAD: usize = 3;

/// One call of a contract.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Call {
    /// Address of the contract.
    pub to: Felt,
    /// Selector of the entry point.
    pub selector: Felt,
    /// Encoded arguments.
    pub data: Vec<Felt>,
}

impl Call {
    /// Creates a call to the entry point `name`.
    ///
    /// # Errors
    /// Fails if the name is not ASCII.
    pub fn new(to: Felt, name: &str, data: Vec<Felt>) -> Result<Self, ChainError> {
        let selector = get_selector_from_name(name).map_err(|_| {
            ChainError::Input(format!("{name} is not a valid entry point name: use ASCII"))
        })?;
        Ok(Self { to, selector, data })
    }
}

/// Encodes calls for the account's `__execute__`: the number of calls, then the address, selector,
/// length and data of each.
pub fn encode(calls: &[Call]) -> Vec<Felt> {
    let mut felts = vec![Felt::from(calls.len())];
    for call in calls {
        felts.extend([call.to, call.selector, Felt::from(call.data.len())]);
        felts.extend_from_slice(&call.data);
    }
    felts
}

/// Checks the calldata length against the network's limit, which a local node does not enforce.
///
/// # Errors
/// Returns `TooManyFelts` with the given label.
pub(crate) fn check_felts(label: &str, felts: usize) -> Result<(), ChainError> {
    if felts <= MAX_CALLDATA {
        return Ok(());
    }
    Err(ChainError::TooManyFelts {
        label: label.to_owned(),
        felts,
        limit: MAX_CALLDATA,
    })
}

/// The fields that a transaction hash covers in addition to the sender and the payload.
#[derive(Clone, Copy, Debug)]
pub(crate) struct TransactionParams {
    pub(crate) chain_id: Felt,
    pub(crate) nonce: Felt,
    pub(crate) bounds: Bounds,
    /// Tip per unit of L2 gas, in fri.
    pub(crate) tip: u64,
    /// Whether the transaction is only for fee estimation and can never be executed.
    pub(crate) is_estimate: bool,
}

impl TransactionParams {
    pub(crate) const fn for_simulation(chain_id: Felt, nonce: Felt) -> Self {
        Self {
            chain_id,
            nonce,
            bounds: Bounds::SIMULATION,
            tip: 0,
            is_estimate: true,
        }
    }
}

/// A signed transaction, ready to be sent, with its hash.
#[derive(Clone, Debug)]
pub(crate) struct SignedTransaction {
    pub(crate) hash: Felt,
    pub(crate) body: BroadcastedTransaction,
}

/// Sets the nonce and all fees of a transaction builder, so that it asks the node for nothing. The
/// three builders have the same setters but no common trait.
macro_rules! prepare {
    ($builder:expr, $params:expr) => {
        $builder
            .nonce($params.nonce)
            .l1_gas($params.bounds.l1_gas.amount)
            .l1_gas_price($params.bounds.l1_gas.price)
            .l2_gas($params.bounds.l2_gas.amount)
            .l2_gas_price($params.bounds.l2_gas.price)
            .l1_data_gas($params.bounds.l1_data_gas.amount)
            .l1_data_gas_price($params.bounds.l1_data_gas.price)
            .tip($params.tip)
            .prepared()
            .map_err(signing_error)
    };
}

/// Even simulated transactions are signed, so that the account's validation is part of the
/// estimate.
const SKIP_SIGNATURE: bool = false;

fn signing_error(reason: impl std::fmt::Display) -> ChainError {
    ChainError::Input(format!(
        "a transaction cannot be signed ({reason}): repeat the command"
    ))
}

fn sender<'a>(
    provider: &'a NodeProvider,
    account: &'a Account,
    chain_id: Felt,
) -> SingleOwnerAccount<&'a NodeProvider, AccountSigner<'a>> {
    SingleOwnerAccount::new(
        provider,
        AccountSigner(account),
        account.address(),
        chain_id,
        ExecutionEncoding::New,
    )
}

/// Signs an invoke transaction. Its hash is known before anything is sent.
pub(crate) async fn sign_invoke(
    provider: &NodeProvider,
    account: &Account,
    params: &TransactionParams,
    calls: &[Call],
) -> Result<SignedTransaction, ChainError> {
    let calls = calls.iter().map(|call| types::Call {
        to: call.to,
        selector: call.selector,
        calldata: call.data.clone(),
    });
    let sender = sender(provider, account, params.chain_id);
    let prepared = prepare!(sender.execute_v3(calls.collect()), params)?;
    let body = prepared
        .get_invoke_request(params.is_estimate, SKIP_SIGNATURE)
        .await;
    Ok(SignedTransaction {
        hash: prepared.transaction_hash(params.is_estimate),
        body: BroadcastedTransaction::Invoke(body.map_err(signing_error)?),
    })
}

/// Signs the declaration of a class.
pub(crate) async fn sign_declare(
    provider: &NodeProvider,
    account: &Account,
    params: &TransactionParams,
    class: &Arc<FlattenedSierraClass>,
    casm_hash: Felt,
) -> Result<SignedTransaction, ChainError> {
    let sender = sender(provider, account, params.chain_id);
    let prepared = prepare!(sender.declare_v3(class.clone(), casm_hash), params)?;
    let body = prepared
        .get_declare_request(params.is_estimate, SKIP_SIGNATURE)
        .await;
    Ok(SignedTransaction {
        hash: prepared.transaction_hash(params.is_estimate),
        body: BroadcastedTransaction::Declare(body.map_err(signing_error)?),
    })
}

/// Signs the deployment of the account itself. Its public key is both the constructor's argument
/// and the salt.
pub(crate) async fn sign_deploy_account(
    provider: &NodeProvider,
    account: &Account,
    params: &TransactionParams,
    class: Felt,
) -> Result<SignedTransaction, ChainError> {
    let factory =
        OpenZeppelinAccountFactory::new(class, params.chain_id, AccountSigner(account), provider)
            .await
            .map_err(signing_error)?;
    let prepared = prepare!(factory.deploy_v3(account.public_key()), params)?;
    let body = prepared
        .get_deploy_request(params.is_estimate, SKIP_SIGNATURE)
        .await;
    Ok(SignedTransaction {
        hash: prepared.transaction_hash(params.is_estimate),
        body: BroadcastedTransaction::DeployAccount(body.map_err(signing_error)?),
    })
}

/// Returns the address at which the universal deployer deploys a contract when the address does not
/// depend on the deploying account.
pub fn contract_address(salt: Felt, class_hash: Felt, arguments: &[Felt]) -> Felt {
    starknet_rust_core::utils::get_contract_address(salt, class_hash, arguments, Felt::ZERO)
}

/// Returns a digest that identifies a list of felts in journals. It has no meaning on the network.
pub(crate) fn digest(felts: &[Felt]) -> Felt {
    poseidon_hash_many(felts)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fee::Bound;

    fn felt(text: &str) -> Felt {
        Felt::from_hex(text).expect("hex")
    }

    #[test]
    fn calls_are_encoded_with_their_overhead() {
        let call = Call::new(Felt::ONE, "transfer", vec![Felt::TWO, Felt::THREE]).expect("ASCII");
        assert_eq!(
            call.selector,
            felt("0x83afd3f4caedc6eebf44246fe54e38c95e3179a5ec9ea81740eca5b482d12e")
        );
        let felts = encode(&[call.clone(), call]);
        assert_eq!(felts.len(), 1 + 2 * (CALL_OVERHEAD + 2));
        assert_eq!(felts[0], Felt::TWO);
        assert_eq!(felts[3], Felt::TWO);
        assert!(Call::new(Felt::ONE, "überweise", Vec::new()).is_err());
    }

    #[test]
    fn calldata_is_limited_to_5000_felts() {
        let call = |n: usize| {
            encode(&[Call {
                to: Felt::ONE,
                selector: Felt::ONE,
                data: vec![Felt::ZERO; n],
            }])
        };
        assert!(check_felts("x", call(4_996).len()).is_ok());
        let error = check_felts("segment 3", call(4_997).len()).expect_err("one too many");
        assert!(
            error.to_string().contains("segment 3: 5001 felts"),
            "{error}"
        );
    }

    /// Journals identify a transaction by the felts of [`encode`], and find it again by its hash.
    #[tokio::test]
    async fn the_signed_calldata_is_our_encoding_and_every_field_changes_the_hash() {
        let provider = crate::provider::provider(
            crate::rpc::Rpc::new("http://node.invalid").expect("an address"),
        );
        let account = Account::new(Felt::ONE, &Felt::THREE).expect("a key");
        let calls = [
            Call::new(Felt::TWO, "transfer", vec![Felt::ONE; 3]).expect("ASCII"),
            Call::new(Felt::ONE, "pause", Vec::new()).expect("ASCII"),
        ];
        let base = TransactionParams {
            chain_id: Felt::ONE,
            nonce: Felt::TWO,
            bounds: Bounds::default(),
            tip: 0,
            is_estimate: false,
        };
        let mut variants = vec![
            base,
            TransactionParams {
                chain_id: Felt::TWO,
                ..base
            },
            TransactionParams {
                nonce: Felt::ONE,
                ..base
            },
            TransactionParams { tip: 1, ..base },
            TransactionParams {
                is_estimate: true,
                ..base
            },
        ];
        for bound in [
            Bound {
                amount: 7,
                price: 0,
            },
            Bound {
                amount: 0,
                price: 7,
            },
        ] {
            let bounds = [
                Bounds {
                    l1_gas: bound,
                    ..base.bounds
                },
                Bounds {
                    l2_gas: bound,
                    ..base.bounds
                },
                Bounds {
                    l1_data_gas: bound,
                    ..base.bounds
                },
            ];
            variants.extend(bounds.map(|bounds| TransactionParams { bounds, ..base }));
        }
        let mut hashes = std::collections::BTreeSet::new();
        for params in &variants {
            let signed = sign_invoke(&provider, &account, params, &calls)
                .await
                .expect("signed");
            let BroadcastedTransaction::Invoke(body) = signed.body else {
                panic!("an invoke transaction")
            };
            let body = body.broadcasted_invoke_txn_v3;
            assert_eq!(body.calldata, encode(&calls));
            assert_eq!(body.signature, account.sign(signed.hash).expect("signed"));
            let l2_gas = body.resource_bounds.l2_gas;
            assert_eq!(
                (l2_gas.max_amount, l2_gas.max_price_per_unit),
                (params.bounds.l2_gas.amount, params.bounds.l2_gas.price)
            );
            assert!(hashes.insert(signed.hash), "{params:?}");
        }
    }
}
