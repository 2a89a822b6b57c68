//! Defines the JSON-RPC protocol between wallets and relayers, and the wallet's client for it. A
//! relayer submits spends (transactions that consume notes) from its own account in exchange for a
//! fee, which hides the sender.
//!
//! The relayer is not trusted: its fee is checked against the user's limit, and the chain shows
//! whether it sent a spend.

pub mod admission;
mod refusal;
pub mod sender;
pub mod server;
mod watcher;

use crate::PoolError;
use crate::amount::Token;
use crate::contract::Pool;
use crate::text::sanitise;
use obelysk_notes::VALUE_BITS;
use obelysk_starknet::command::felt;
use obelysk_starknet::rpc::Rpc;
use obelysk_starknet::{ChainError, Felt};
use serde_json::{Value, json};
use std::collections::BTreeMap;

/// RPC method that returns the relayer's [`Terms`]. It has no parameters.
const TERMS_METHOD: &str = "pool_terms";
/// RPC method that relays a spend. It takes `calldata`, the arguments of `spend`, and returns the
/// hash as `transaction` once the spend is in a block.
const RELAY_METHOD: &str = "pool_carry";
/// Format version of both methods.
const FORMAT: u64 = 1;
/// Minimum number of blocks for which a spend must still be valid when a relayer accepts it. A
/// spend that expires in transit would revert at the relayer's expense.
pub(crate) const MARGIN_BLOCKS: u64 = 30;
/// Maximum number of characters of a relayer's error message that are shown to the user.
const MAX_REASON_CHARS: usize = 400;

/// A relayer's offer, which is the same for all clients.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Terms {
    pub chain: Felt,
    pub pool: Felt,
    /// Account that receives the fees.
    pub account: Felt,
    /// Fee per spend in base units, by asset.
    pub fees: BTreeMap<u32, u128>,
}

impl Terms {
    pub fn json(&self) -> Value {
        let fees: Vec<Value> = self
            .fees
            .iter()
            .map(|(asset, fee)| json!({ "asset": asset, "base_units": fee.to_string() }))
            .collect();
        json!({ "format": FORMAT, "chain": self.chain, "pool": self.pool, "account": self.account, "fees": fees })
    }

    fn from_json(json: &Value) -> Option<Self> {
        let fee = |entry: &Value| {
            let units = entry["base_units"]
                .as_str()?
                .parse::<u128>()
                .ok()
                .filter(|units| units >> VALUE_BITS == 0)?;
            Some((entry["asset"].as_u64()?.try_into().ok()?, units))
        };
        let fees = json["fees"]
            .as_array()
            .filter(|_| json["format"] == FORMAT)?
            .iter()
            .map(fee)
            .collect::<Option<_>>()?;
        let account = parse_felt(&json["account"]).filter(|account| *account != Felt::ZERO)?;
        Some(Self {
            chain: parse_felt(&json["chain"])?,
            pool: parse_felt(&json["pool"])?,
            account,
            fees,
        })
    }
}

/// Parses a Starknet field element: `0x` and up to 64 hexadecimal digits.
fn parse_felt(value: &Value) -> Option<Felt> {
    let text = value
        .as_str()
        .filter(|text| text.len() <= 66 && text.starts_with("0x"))?;
    felt(text).ok()
}

/// Client for a relayer that serves the wallet's pool.
pub struct RelayerClient {
    rpc: Rpc,
    terms: Terms,
}

impl RelayerClient {
    pub async fn connect(url: &str, proxy: Option<&str>, pool: &Pool) -> Result<Self, PoolError> {
        let rpc = Rpc::with_proxy(url, proxy).map_err(|error| match error {
            ChainError::Url(_) => PoolError::Input(
                "--relayer must be a URL such as http://127.0.0.1:7460 or https://host".to_owned(),
            ),
            other => other.into(),
        })?;
        let response = rpc
            .request(TERMS_METHOD, &json!({}))
            .await
            .map_err(|error| relayer_error(&rpc, &error))?;
        let unusable = |problem: &str| {
            PoolError::Input(format!(
                "the relayer at {} {problem}: use another relayer",
                rpc.node()
            ))
        };
        let terms = Terms::from_json(&response)
            .ok_or_else(|| unusable("returned terms that this version cannot parse"))?;
        if (terms.chain, terms.pool) != (pool.chain.id(), pool.address) {
            return Err(unusable(&format!(
                "serves pool {:#x} of chain {:#x}",
                terms.pool, terms.chain
            )));
        }
        Ok(Self { rpc, terms })
    }

    pub fn account(&self) -> Felt {
        self.terms.account
    }

    pub fn fee(&self, token: &Token) -> Result<u128, PoolError> {
        let unsupported = || {
            PoolError::Input(format!(
                "the relayer at {} takes no {} as a fee: use another relayer, or --direct",
                self.rpc.node(),
                token.symbol
            ))
        };
        self.terms
            .fees
            .get(&token.id)
            .copied()
            .ok_or_else(unsupported)
    }

    /// Submits a spend and returns once the relayer reports that it is in a block.
    pub async fn relay(&self, calldata: &[Felt]) -> Result<(), PoolError> {
        self.rpc
            .request(RELAY_METHOD, &json!({ "calldata": calldata }))
            .await
            .map(drop)
            .map_err(|error| relayer_error(&self.rpc, &error))
    }
}

fn relayer_error(rpc: &Rpc, error: &ChainError) -> PoolError {
    let problem = match error {
        ChainError::Rpc { message, .. } => format!("refused the request: {message}"),
        ChainError::Unreachable { reason, .. } => format!("does not answer ({reason})"),
        ChainError::Throttled { .. } => "is overloaded".to_owned(),
        _ => "sent an invalid response: check its URL".to_owned(),
    };
    PoolError::Relayer {
        host: rpc.node().to_owned(),
        what: sanitise(&problem, MAX_REASON_CHARS),
    }
}
