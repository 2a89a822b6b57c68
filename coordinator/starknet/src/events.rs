//! What a contract has said, block by block, and how it stood then: for those who follow it.
//!
//! Only blocks that have a hash are read, so that whoever keeps what they read can find out later whether the chain still has it.

use crate::chain::{Chain, optional};
use crate::rpc::{Asking, code};
use crate::transaction::Call;
use crate::{ChainError, Felt};
use serde::Deserialize;
use serde_json::{Value, json};

/// Events asked for at a time: what the common nodes give at most.
const PAGE: usize = 1_000;

/// A block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Block {
    /// Its number.
    #[serde(rename = "block_number")]
    pub number: u64,
    /// Its hash.
    #[serde(rename = "block_hash")]
    pub hash: Felt,
}

/// An event, and where it was emitted.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Emitted {
    /// Number of its block.
    pub block_number: u64,
    /// Hash of its block.
    pub block_hash: Felt,
    /// Its transaction.
    pub transaction_hash: Felt,
    /// The hash of its name, then the fields that are keys.
    pub keys: Vec<Felt>,
    /// Its other fields.
    pub data: Vec<Felt>,
}

/// Some events in their order.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Page {
    /// They.
    pub events: Vec<Emitted>,
    /// What to ask with for the next ones, if there may be more.
    pub continuation_token: Option<String>,
}

impl Chain {
    /// The latest block.
    pub fn head(&self) -> Asking<'_, Block> {
        Box::pin(self.rpc.read("starknet_blockHashAndNumber", json!([])))
    }

    /// Whether this block is part of the chain.
    pub fn has(&self, block: Block) -> Asking<'_, bool> {
        Box::pin(async move {
            let params = json!({ "block_id": { "block_number": block.number } });
            let found = self.rpc.read("starknet_getBlockWithTxHashes", params).await;
            let found: Option<Value> = optional(found, code::BLOCK_NOT_FOUND)?;
            Ok(found
                .is_some_and(|found| found["block_hash"].as_str().and_then(|hash| Felt::from_hex(hash).ok()) == Some(block.hash)))
        })
    }

    /// Events of a contract in the blocks `from` to `to`, both included; after those of the page that gave `token`.
    pub fn events(&self, contract: Felt, (from, to): (u64, u64), token: Option<&str>) -> Asking<'_, Page> {
        let (from, to) = (json!({ "block_number": from }), json!({ "block_number": to }));
        let mut filter = json!({ "address": contract, "from_block": from, "to_block": to, "chunk_size": PAGE });
        if let Some(token) = token {
            filter["continuation_token"] = json!(token);
        }
        Box::pin(self.rpc.read("starknet_getEvents", json!({ "filter": filter })))
    }

    /// Executes a call on a copy of the state after a block, or of the present one.
    pub fn call_after(&self, call: Call, block: Option<u64>) -> Asking<'_, Vec<Felt>> {
        Box::pin(async move {
            let Some(block) = block else { return self.call(&call).await };
            let request = json!({ "contract_address": call.to, "entry_point_selector": call.selector, "calldata": call.data });
            self.rpc.read("starknet_call", json!({ "request": request, "block_id": { "block_number": block } })).await
        })
    }
}

impl Emitted {
    /// The first key of events of this name.
    ///
    /// # Errors
    /// The name is not ASCII.
    pub fn key(name: &str) -> Result<Felt, ChainError> {
        Ok(Call::new(Felt::ZERO, name, Vec::new())?.selector)
    }
}
