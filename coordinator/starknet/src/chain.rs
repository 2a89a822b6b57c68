//! A typed client for a Starknet RPC node: reads state, estimates fees and sends transactions.
//! Connecting fails if the node serves a different chain than expected.

use crate::ChainError;
use crate::abi::Abi;
pub use crate::network::Network;
use crate::provider::{NodeProvider, chain_error, provider};
use crate::rpc::{Rpc, code, parse_result};
use crate::transaction::{Call, SignedTransaction};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starknet_rust_core::types::{
    BlockId, BlockTag, BroadcastedTransaction, Event, FeeEstimate, Felt, FunctionCall,
};
use starknet_rust_providers::Provider as _;

/// Address of the STRK token, in which fees are paid. It is the same on every network.
pub const STRK: Felt =
    Felt::from_hex_unchecked("0x4718f5a0fc34cc1af16a1cdee98ffb20c31f5cd61d6ab07201858f4287c938d");
/// Lowest supported minor version of the 0.x JSON-RPC API: the first that has the `pre_confirmed`
/// block tag.
const MIN_RPC_MINOR_VERSION: u32 = 9;
/// First Sierra version that networks charge by gas instead of by Cairo steps.
const FIRST_SIERRA_VERSION_WITH_GAS: [u128; 2] = [1, 7];
/// Maximum number of blocks by which one of a provider's nodes is assumed to lag behind the others.
const MAX_LAG_BLOCKS: u64 = 32;
/// Block tag of the state that includes everything the sequencer has executed.
const PRE_CONFIRMED: &str = "pre_confirmed";
/// The same state, for the provider.
const CURRENT_STATE: BlockId = BlockId::Tag(BlockTag::PreConfirmed);

/// Finality level of an accepted transaction.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Finality {
    /// Included in a Starknet block.
    AcceptedOnL2,
    /// Included in a block that the base layer (L1) has verified.
    AcceptedOnL1,
}

/// A transaction that has been included in a block, with the data from its receipt.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LandedTransaction {
    /// Transaction hash.
    pub hash: Felt,
    /// Number of the block that includes the transaction.
    pub block: u64,
    /// Finality level when the receipt was last fetched.
    pub finality: Finality,
    /// Fee paid, in fri (10^-18 STRK).
    #[serde(with = "crate::fee::decimal")]
    pub fee: u128,
    /// L2 gas used.
    pub l2_gas: u64,
    /// Events that contracts emitted during the transaction.
    pub events: Vec<Event>,
    /// Revert reason, if the transaction reverted. A reverted transaction changes no contract
    /// state, but its fee is still charged.
    pub reverted: Option<String>,
}

/// Status of a transaction as reported by a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TransactionStatus {
    Unknown,
    /// Accepted by the node, but not yet in a block.
    Pending,
    InBlock,
}

/// Result of one attempt to send a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum SendOutcome {
    /// The node accepted the transaction, or already had it.
    Accepted,
    /// The node definitely rejected the transaction.
    Rejected(String),
    /// The node definitely rejected the transaction, because its nonce is not the account's next
    /// nonce.
    BadNonce(String),
    /// The node accepted the transaction but reported a different hash than the signed one, so its
    /// responses cannot be trusted.
    HashMismatch(String),
    /// The provider's proxy did not forward the request. An earlier attempt may still have reached
    /// the node.
    NotForwarded(String),
    /// There was no usable response, so the node may or may not have the transaction.
    Unknown(String),
}

/// A connection to an RPC node that has been checked to serve the expected chain.
#[derive(Clone, Debug)]
pub struct Chain {
    pub(crate) rpc: Rpc,
    pub(crate) provider: NodeProvider,
    network: Network,
}

impl Chain {
    /// Connects to a node and checks that it serves the `expected` network.
    ///
    /// # Errors
    /// Fails if the node is unreachable, has an unsupported API version or serves another chain. A
    /// local node is never accepted as a public network.
    pub async fn connect(url: &str, expected: &Network) -> Result<Self, ChainError> {
        Self::connect_with_client(Rpc::new(url)?, expected).await
    }

    pub(crate) async fn connect_with_client(
        rpc: Rpc,
        expected: &Network,
    ) -> Result<Self, ChainError> {
        let provider = provider(rpc.clone());
        let version = provider
            .spec_version()
            .await
            .map_err(|error| match chain_error(error) {
                // Nodes of other blockchains also speak JSON-RPC, but lack this method.
                ChainError::Rpc {
                    code: code::NO_METHOD,
                    method,
                    ..
                } => ChainError::Answer {
                    method,
                    reason: "the node has no such method".to_owned(),
                },
                other => other,
            })?;
        let mut parts = version
            .split(['.', '-'])
            .map(|part| part.parse::<u32>().ok());
        if !matches!((parts.next(), parts.next()), (Some(Some(major)), Some(Some(minor))) if major > 0 || minor >= MIN_RPC_MINOR_VERSION)
        {
            return Err(ChainError::OldNode(version.chars().take(40).collect()));
        }
        let id = provider.chain_id().await.map_err(chain_error)?;
        // Local nodes reuse the chain IDs of public networks, but only local nodes implement this
        // method.
        let local = match rpc.read::<Value>("devnet_getConfig", json!({})).await {
            Ok(_) => true,
            Err(error @ (ChainError::Unreachable { .. } | ChainError::Throttled { .. })) => {
                return Err(error);
            }
            Err(_) => false,
        };
        let network = Network { id, local };
        if !network.satisfies(expected) {
            return Err(ChainError::Network {
                expected: expected.to_string(),
                found: network.to_string(),
            });
        }
        Ok(Self {
            rpc,
            provider,
            network,
        })
    }

    /// Returns the network that the node serves.
    pub fn network(&self) -> &Network {
        &self.network
    }

    /// Returns the host and port of the node.
    pub fn node(&self) -> &str {
        self.rpc.node()
    }

    /// Returns the chain ID, which signatures are bound to.
    pub fn id(&self) -> Felt {
        self.network.id
    }

    /// Returns whether this is a local node. A local node charges gas like a public network only
    /// for classes whose version field requests it.
    pub fn is_local(&self) -> bool {
        self.network.local
    }

    /// Returns the number of the latest block.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub async fn block(&self) -> Result<u64, ChainError> {
        self.provider.block_number().await.map_err(chain_error)
    }

    /// Returns the timestamp of the latest block, in seconds since the Unix epoch.
    pub(crate) async fn latest_timestamp(&self) -> Result<u64, ChainError> {
        let params = json!({ "block_id": "latest" });
        let block: Value = self
            .rpc
            .read("starknet_getBlockWithTxHashes", params)
            .await?;
        let malformed = || ChainError::Answer {
            method: "starknet_getBlockWithTxHashes",
            reason: "the block has no timestamp".to_owned(),
        };
        block["timestamp"].as_u64().ok_or_else(malformed)
    }

    /// Returns the price of L2 gas in the latest block, in fri per unit.
    pub(crate) async fn l2_gas_price(&self) -> Result<u128, ChainError> {
        let method = "starknet_getBlockWithTxHashes";
        let block: Value = self
            .rpc
            .read(method, json!({ "block_id": "latest" }))
            .await?;
        let price = parse_hex_u128(&block["l2_gas_price"]["price_in_fri"]);
        price.ok_or_else(|| ChainError::Answer {
            method,
            reason: "the block has no L2 gas price".to_owned(),
        })
    }

    /// Returns whether the account exists and its class is so old that the network charges by Cairo
    /// steps, which then also applies to every contract the account calls.
    pub(crate) async fn is_charged_by_steps(&self, account: Felt) -> Result<bool, ChainError> {
        let params = json!({ "block_id": PRE_CONFIRMED, "contract_address": account });
        let class: Option<Value> = none_if_not_found(
            self.rpc.read("starknet_getClassAt", params).await,
            code::CONTRACT_NOT_FOUND,
        )?;
        // A Sierra program starts with its version. Classes from before Cairo 1 have no Sierra
        // program.
        Ok(class.is_some_and(|class| {
            [0, 1].map(|i| parse_hex_u128(&class["sierra_program"][i]))
                < FIRST_SIERRA_VERSION_WITH_GAS.map(Some)
        }))
    }

    /// Returns whether the account would still accept an outside execution (SNIP-9) with this
    /// nonce.
    pub(crate) async fn is_outside_nonce_unused(
        &self,
        account: Felt,
        nonce: Felt,
    ) -> Result<bool, ChainError> {
        let response = self
            .call(&Call::new(
                account,
                "is_valid_outside_execution_nonce",
                vec![nonce],
            )?)
            .await;
        match response {
            Ok(response) => Ok(response.first() == Some(&Felt::ONE)),
            Err(ChainError::Rpc { .. }) => Err(ChainError::Input(format!(
                "account {account:#x} does not support outside execution (SNIP-9, version 2): use \
                 another account, or remove --paymaster"
            ))),
            Err(error) => Err(error),
        }
    }

    /// Returns the hashes of the transactions in `block` whose calldata contains `felts` as a
    /// contiguous run.
    pub(crate) async fn transactions_containing(
        &self,
        block: u64,
        felts: &[Felt],
    ) -> Result<Vec<Felt>, ChainError> {
        let contains_felts = |transaction: &RawTransaction| {
            transaction
                .calldata
                .as_ref()
                .is_some_and(|data| data.windows(felts.len()).any(|window| window == felts))
        };
        Ok(self
            .transactions(block)
            .await?
            .into_iter()
            .filter(contains_felts)
            .map(|transaction| transaction.transaction_hash)
            .collect())
    }

    /// Returns the account's next nonce, counting everything the sequencer has executed.
    ///
    /// # Errors
    /// Returns `NoContract` if the account is not deployed on this network. Also fails if the node
    /// is unreachable.
    pub async fn nonce(&self, account: Felt) -> Result<Felt, ChainError> {
        let nonce = self.provider.get_nonce(CURRENT_STATE, account).await;
        nonce.map_err(|e| map_no_contract(chain_error(e), code::CONTRACT_NOT_FOUND, account))
    }

    /// Returns the account's next nonce after `block`, or after the latest block if `None`. Returns
    /// zero if the account did not exist yet.
    pub(crate) async fn nonce_after(
        &self,
        account: Felt,
        block: Option<u64>,
    ) -> Result<Felt, ChainError> {
        let block = block.map_or(BlockId::Tag(BlockTag::Latest), BlockId::Number);
        let nonce = self
            .provider
            .get_nonce(block, account)
            .await
            .map_err(chain_error);
        Ok(none_if_not_found(nonce, code::CONTRACT_NOT_FOUND)?.unwrap_or(Felt::ZERO))
    }

    /// Returns the account's STRK balance in fri, saturating at 2^128 - 1.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub async fn balance(&self, account: Felt) -> Result<u128, ChainError> {
        let response = self
            .call(&Call::new(STRK, "balanceOf", vec![account])?)
            .await?;
        let [low, high] = response[..] else {
            return Err(ChainError::Answer {
                method: "starknet_call",
                reason: "expected a balance of two felts".to_owned(),
            });
        };
        Ok(if high == Felt::ZERO {
            u128::try_from(low).unwrap_or(u128::MAX)
        } else {
            u128::MAX
        })
    }

    /// Executes a read-only call against the current state.
    ///
    /// # Errors
    /// Fails if the contract does not exist, the call reverts, or the node is unreachable.
    pub async fn call(&self, call: &Call) -> Result<Vec<Felt>, ChainError> {
        self.call_in(call, CURRENT_STATE)
            .await
            .map_err(|e| map_no_contract(e, code::CONTRACT_NOT_FOUND, call.to))
    }

    /// Executes a read-only call against the state after `block`.
    pub(crate) async fn call_in(
        &self,
        call: &Call,
        block: BlockId,
    ) -> Result<Vec<Felt>, ChainError> {
        let request = FunctionCall {
            contract_address: call.to,
            entry_point_selector: call.selector,
            calldata: call.data.clone(),
        };
        self.provider
            .call(request, block)
            .await
            .map_err(chain_error)
    }

    /// Returns the class hash of the contract at `address`, or `None` if there is no contract.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub(crate) async fn class_hash_at(&self, address: Felt) -> Result<Option<Felt>, ChainError> {
        self.class_hash_in(address, CURRENT_STATE).await
    }

    /// Like [`Self::class_hash_at`], in the state after `block`.
    pub(crate) async fn class_hash_in(
        &self,
        address: Felt,
        block: BlockId,
    ) -> Result<Option<Felt>, ChainError> {
        let hash = self.provider.get_class_hash_at(block, address).await;
        none_if_not_found(hash.map_err(chain_error), code::CONTRACT_NOT_FOUND)
    }

    /// Returns whether the class is declared.
    ///
    /// # Errors
    /// Fails if the node is unreachable.
    pub(crate) async fn is_declared(&self, class: Felt) -> Result<bool, ChainError> {
        let params = json!({ "block_id": PRE_CONFIRMED, "class_hash": class });
        let definition: Option<Value> = none_if_not_found(
            self.rpc.read("starknet_getClass", params).await,
            code::CLASS_NOT_FOUND,
        )?;
        Ok(definition.is_some())
    }

    /// Returns the ABI of the contract at `address`.
    ///
    /// # Errors
    /// Returns `NoContract` if there is no contract, or `Abi` if the ABI is malformed.
    pub async fn abi_at(&self, address: Felt) -> Result<Abi, ChainError> {
        let params = json!({ "block_id": PRE_CONFIRMED, "contract_address": address });
        let class: Value = self
            .rpc
            .read("starknet_getClassAt", params)
            .await
            .map_err(|e| map_no_contract(e, code::CONTRACT_NOT_FOUND, address))?;
        let text = class["abi"].as_str().ok_or_else(|| {
            ChainError::Abi("the node returned no ABI, or the contract predates Cairo 1".to_owned())
        })?;
        Abi::parse(text)
    }

    /// Checks that the contract at `address` has the `expected` class.
    ///
    /// # Errors
    /// Returns `NoContract` if there is no contract at `address`, or `WrongClass` if it has another
    /// class.
    pub async fn expect_class(&self, address: Felt, expected: Felt) -> Result<(), ChainError> {
        match self.class_hash_at(address).await? {
            None => Err(ChainError::NoContract { address }),
            Some(found) if found != expected => Err(ChainError::WrongClass {
                address,
                found,
                expected,
            }),
            Some(_) => Ok(()),
        }
    }

    /// Estimates the fees of the transactions as if they were executed now, in order.
    ///
    /// # Errors
    /// Returns `Rpc` with code 41 and the index of the first transaction that would fail.
    pub(crate) async fn estimate(
        &self,
        transactions: &[SignedTransaction],
    ) -> Result<Vec<FeeEstimate>, ChainError> {
        let bodies: Vec<_> = transactions
            .iter()
            .map(|transaction| transaction.body.clone())
            .collect();
        let estimates = self
            .provider
            .estimate_fee(bodies, [], CURRENT_STATE)
            .await
            .map_err(chain_error)?;
        if estimates.len() != transactions.len() {
            let reason = format!(
                "{} estimates for {} transactions",
                estimates.len(),
                transactions.len()
            );
            return Err(ChainError::Answer {
                method: "starknet_estimateFee",
                reason,
            });
        }
        Ok(estimates)
    }

    /// Sends a transaction, without retrying.
    pub(crate) async fn send(&self, transaction: &SignedTransaction) -> SendOutcome {
        let provider = &self.provider;
        let reported_hash = match &transaction.body {
            BroadcastedTransaction::Invoke(body) => provider
                .add_invoke_transaction(body)
                .await
                .map(|sent| sent.transaction_hash),
            BroadcastedTransaction::Declare(body) => provider
                .add_declare_transaction(body)
                .await
                .map(|sent| sent.transaction_hash),
            BroadcastedTransaction::DeployAccount(body) => provider
                .add_deploy_account_transaction(body)
                .await
                .map(|sent| sent.transaction_hash),
        };
        match reported_hash.map_err(chain_error) {
            Ok(hash) if hash == transaction.hash => SendOutcome::Accepted,
            Ok(hash) => SendOutcome::HashMismatch(format!(
                "the node calls it {hash:#x}, which is not the signed hash: look up both hashes \
                 on another node"
            )),
            Err(ChainError::Rpc {
                code: code::DUPLICATE,
                ..
            }) => SendOutcome::Accepted,
            Err(ChainError::Rpc {
                code: code::BAD_NONCE,
                message,
                ..
            }) => SendOutcome::BadNonce(message),
            Err(ChainError::Rpc { code, message, .. }) if code::REJECTIONS.contains(&code) => {
                SendOutcome::Rejected(message)
            }
            Err(
                error @ (ChainError::Throttled { .. }
                | ChainError::RequestTooLarge { .. }
                | ChainError::Denied { .. }),
            ) => SendOutcome::NotForwarded(error.to_string()),
            Err(error) => SendOutcome::Unknown(error.to_string()),
        }
    }

    pub(crate) async fn status(&self, hash: Felt) -> Result<TransactionStatus, ChainError> {
        let params = json!({ "transaction_hash": hash });
        let response: Option<Value> = none_if_not_found(
            self.rpc.read("starknet_getTransactionStatus", params).await,
            code::TRANSACTION_NOT_FOUND,
        )?;
        Ok(
            match response
                .as_ref()
                .and_then(|status| status["finality_status"].as_str())
            {
                None => TransactionStatus::Unknown,
                Some("ACCEPTED_ON_L2" | "ACCEPTED_ON_L1") => TransactionStatus::InBlock,
                Some(_) => TransactionStatus::Pending,
            },
        )
    }

    /// Returns the receipt of a transaction, or `None` if it is not in a block yet.
    ///
    /// # Errors
    /// Fails if the node is unreachable, or returns the receipt of a different transaction.
    pub async fn receipt(&self, hash: Felt) -> Result<Option<LandedTransaction>, ChainError> {
        let method = "starknet_getTransactionReceipt";
        let params = json!({ "transaction_hash": hash });
        let response: Option<RawReceipt> = none_if_not_found(
            self.rpc.read(method, params).await,
            code::TRANSACTION_NOT_FOUND,
        )?;
        let Some(raw) = response else { return Ok(None) };
        let malformed = |reason: &str| ChainError::Answer {
            method,
            reason: reason.to_owned(),
        };
        if raw.transaction_hash != hash {
            return Err(malformed("the receipt is for a different transaction"));
        }
        let finality = match raw.finality_status.as_str() {
            "ACCEPTED_ON_L2" => Finality::AcceptedOnL2,
            "ACCEPTED_ON_L1" => Finality::AcceptedOnL1,
            _ => return Ok(None),
        };
        let reverted = match raw.execution_status.as_str() {
            "SUCCEEDED" => None,
            "REVERTED" => Some(crate::error::revert_reason(
                raw.revert_reason.as_deref().unwrap_or("no reason given"),
            )),
            _ => {
                return Err(malformed(
                    "the execution status is neither SUCCEEDED nor REVERTED",
                ));
            }
        };
        Ok(Some(LandedTransaction {
            hash,
            block: raw
                .block_number
                .ok_or_else(|| malformed("the transaction is accepted but has no block number"))?,
            finality,
            fee: u128::try_from(raw.actual_fee.amount)
                .map_err(|_| malformed("the fee exceeds 2^128"))?,
            l2_gas: raw.execution_resources.l2_gas,
            events: raw.events,
            reverted,
        }))
    }

    /// Returns the hash and calldata of the transaction in `block` that used this nonce of the
    /// account, if there is one.
    pub(crate) async fn find_by_nonce(
        &self,
        block: u64,
        account: Felt,
        nonce: Felt,
    ) -> Result<Option<(Felt, Vec<Felt>)>, ChainError> {
        let transactions = self.transactions(block).await?;
        let matching = transactions.into_iter().find(|transaction| {
            transaction.sender_address == Some(account) && transaction.nonce == Some(nonce)
        });
        Ok(matching.map(|transaction| {
            (
                transaction.transaction_hash,
                transaction.calldata.unwrap_or_default(),
            )
        }))
    }

    async fn transactions(&self, block: u64) -> Result<Vec<RawTransaction>, ChainError> {
        let method = "starknet_getBlockWithTxs";
        let params = json!({ "block_id": { "block_number": block } });
        // Callers never revisit a block, so a missing block counts as empty only if it is old
        // enough to have been pruned.
        let response = if self.block().await?.saturating_sub(block) > MAX_LAG_BLOCKS {
            none_if_not_found(self.rpc.read(method, params).await, code::BLOCK_NOT_FOUND)?
        } else {
            let lagging = || ChainError::Unreachable {
                node: self.node().to_owned(),
                reason: format!("the node does not have block {block} yet"),
            };
            Some(
                self.read_when_block_available(method, params)
                    .await?
                    .ok_or_else(lagging)?,
            )
        };
        response.map_or(Ok(Vec::new()), |response| {
            parse_result::<RawBlock>(method, response).map(|block| block.transactions)
        })
    }

    /// Calls an RPC method that only local nodes implement.
    pub(crate) async fn devnet_request(
        &self,
        method: &'static str,
        params: Value,
    ) -> Result<Value, ChainError> {
        self.rpc.request_once(method, &params).await
    }
}

#[derive(Deserialize)]
struct RawReceipt {
    transaction_hash: Felt,
    actual_fee: RawFee,
    finality_status: String,
    execution_status: String,
    revert_reason: Option<String>,
    block_number: Option<u64>,
    events: Vec<Event>,
    execution_resources: RawResources,
}

#[derive(Deserialize)]
struct RawFee {
    amount: Felt,
}

#[derive(Deserialize)]
struct RawResources {
    l2_gas: u64,
}

#[derive(Deserialize)]
struct RawBlock {
    transactions: Vec<RawTransaction>,
}

#[derive(Deserialize)]
struct RawTransaction {
    transaction_hash: Felt,
    sender_address: Option<Felt>,
    nonce: Option<Felt>,
    calldata: Option<Vec<Felt>>,
}

fn parse_hex_u128(value: &Value) -> Option<u128> {
    u128::from_str_radix(value.as_str()?.strip_prefix("0x")?, 16).ok()
}

/// Turns an RPC error with the code `not_found_code` into `Ok(None)`.
pub(crate) fn none_if_not_found<T>(
    response: Result<T, ChainError>,
    not_found_code: i64,
) -> Result<Option<T>, ChainError> {
    match response {
        Ok(value) => Ok(Some(value)),
        Err(ChainError::Rpc { code, .. }) if code == not_found_code => Ok(None),
        Err(error) => Err(error),
    }
}

/// Turns an RPC error with the code `not_found_code` into `NoContract`.
fn map_no_contract(error: ChainError, not_found_code: i64, address: Felt) -> ChainError {
    match error {
        ChainError::Rpc { code, .. } if code == not_found_code => {
            ChainError::NoContract { address }
        }
        other => other,
    }
}
