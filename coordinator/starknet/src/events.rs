//! Reads a contract's events and past state block by block, for clients that follow the contract.
//!
//! Only blocks that have a hash are read, so that a client that stores the results can later detect
//! a reorganisation of the chain.

use crate::chain::{Chain, none_if_not_found};
use crate::rpc::{RpcFuture, code, parse_result};
use crate::transaction::Call;
use crate::{ChainError, Felt};
use serde::Deserialize;
use serde_json::{Value, json};
use starknet_rust_core::types::BlockId;
use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

/// Number of events requested per page: the maximum that common nodes return.
const PAGE_SIZE: usize = 1_000;
/// The error code of a node that does not return pages of the requested size.
const PAGE_SIZE_TOO_BIG: i64 = 31;
const GET_EVENTS: &str = "starknet_getEvents";
/// Time that a lagging node may take to receive a block that another node already has: several
/// block times of a public network.
const LAG_TIMEOUT: Duration = Duration::from_secs(15);
/// The lag timeout for a local node, where a missing block was most likely aborted.
const LOCAL_LAG_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between requests for a missing block.
const LAG_POLL_INTERVAL: Duration = Duration::from_millis(400);

/// Bounds the wait for a node that is behind. Providers spread requests over several nodes, so any
/// request may reach such a node.
#[derive(Debug)]
pub struct LagTimer {
    timeout: Duration,
    /// Time of the first wait. The duration of the first request does not count towards the
    /// timeout.
    start: Option<Instant>,
}

impl LagTimer {
    /// Sleeps before the next request and returns true, or returns false immediately once the
    /// timeout has passed.
    pub async fn wait(&mut self) -> bool {
        if self.start.get_or_insert_with(Instant::now).elapsed() >= self.timeout {
            return false;
        }
        tokio::time::sleep(LAG_POLL_INTERVAL).await;
        true
    }
}

/// The number and hash of a block.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct Block {
    /// Block number.
    #[serde(rename = "block_number")]
    pub number: u64,
    /// Block hash.
    #[serde(rename = "block_hash")]
    pub hash: Felt,
}

/// An event, with the block and transaction that emitted it.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct EmittedEvent {
    /// Number of the block.
    pub block_number: u64,
    /// Hash of the block.
    pub block_hash: Felt,
    /// Hash of the transaction.
    pub transaction_hash: Felt,
    /// The selector of the event's name, followed by the fields that are marked as keys.
    pub keys: Vec<Felt>,
    /// The remaining fields.
    pub data: Vec<Felt>,
}

/// One page of events.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Page {
    /// The events, in the order they were emitted.
    pub events: Vec<EmittedEvent>,
    /// Token for requesting the next page, if there may be more events.
    pub continuation_token: Option<String>,
}

impl Chain {
    /// Returns the latest block.
    pub fn head(&self) -> RpcFuture<'_, Block> {
        Box::pin(self.rpc.read("starknet_blockHashAndNumber", json!([])))
    }

    /// Returns a new timer that bounds one wait for a block.
    pub fn lag_timer(&self) -> LagTimer {
        LagTimer {
            timeout: if self.is_local() {
                LOCAL_LAG_TIMEOUT
            } else {
                LAG_TIMEOUT
            },
            start: None,
        }
    }

    /// Retries a request about a block until the node has that block. Returns `None` if the node
    /// does not catch up in time.
    pub(crate) async fn read_when_block_available(
        &self,
        method: &'static str,
        params: Value,
    ) -> Result<Option<Value>, ChainError> {
        let mut timer = self.lag_timer();
        loop {
            let response: Option<Value> = none_if_not_found(
                self.rpc.read(method, params.clone()).await,
                code::BLOCK_NOT_FOUND,
            )?;
            // A node that is one block behind may return the block that it is still building, which
            // has no hash.
            let response = response.filter(|response| {
                response.get("transactions").is_none() || response["block_hash"].is_string()
            });
            if response.is_some() || !timer.wait().await {
                return Ok(response);
            }
        }
    }

    /// Returns the hash of a block, waiting for a lagging node. Returns `None` if the node does not
    /// catch up in time.
    pub fn block_hash(&self, number: u64) -> RpcFuture<'_, Option<Felt>> {
        Box::pin(async move {
            let method = "starknet_getBlockWithTxHashes";
            let response = self
                .read_when_block_available(
                    method,
                    json!({ "block_id": { "block_number": number } }),
                )
                .await?;
            response
                .map(|mut block| {
                    parse_result(
                        method,
                        block
                            .get_mut("block_hash")
                            .map(Value::take)
                            .unwrap_or_default(),
                    )
                })
                .transpose()
        })
    }

    /// Like `Self::events_in`, up to the block `last`, waiting for a lagging node. Returns `None`
    /// if the node does not catch up in time.
    pub fn events_until(
        &self,
        contract: Felt,
        from: u64,
        last: Block,
        token: Option<&str>,
    ) -> RpcFuture<'_, Option<Page>> {
        // Identify the last block by hash. Given a block number that it has not reached, a node may
        // return only the events that it has so far.
        let params = event_filter(contract, from, json!({ "block_hash": last.hash }), token);
        Box::pin(async move {
            with_accepted_page_size(params, |params| {
                self.read_when_block_available(GET_EVENTS, params)
            })
            .await?
            .map(|page| parse_result(GET_EVENTS, page))
            .transpose()
        })
    }

    /// Returns whether the block is part of the chain. A lagging node also yields false; use
    /// [`Self::block_hash`] to distinguish the two cases.
    pub fn contains_block(&self, block: Block) -> RpcFuture<'_, bool> {
        Box::pin(async move {
            let params = json!({ "block_id": { "block_number": block.number } });
            let response = self.rpc.read("starknet_getBlockWithTxHashes", params).await;
            let response: Option<Value> = none_if_not_found(response, code::BLOCK_NOT_FOUND)?;
            Ok(response.is_some_and(|response| {
                response["block_hash"]
                    .as_str()
                    .and_then(|hash| Felt::from_hex(hash).ok())
                    == Some(block.hash)
            }))
        })
    }

    /// Returns a page of the contract's events in a range of blocks. `token` is
    /// the continuation token of the previous page.
    pub(crate) fn events_in(
        &self,
        contract: Felt,
        blocks: RangeInclusive<u64>,
        token: Option<&str>,
    ) -> RpcFuture<'_, Page> {
        let last = json!({ "block_number": blocks.end() });
        let params = event_filter(contract, *blocks.start(), last, token);
        Box::pin(with_accepted_page_size(params, |params| {
            self.rpc.read(GET_EVENTS, params)
        }))
    }

    /// Executes a read-only call against the state after `block`, or against the current state if
    /// `None`.
    pub fn call_after(&self, call: Call, block: Option<u64>) -> RpcFuture<'_, Vec<Felt>> {
        Box::pin(async move {
            let Some(block) = block else {
                return self.call(&call).await;
            };
            self.call_in(&call, BlockId::Number(block)).await
        })
    }
}

/// Requests a page of events, halving its size for as long as the node finds it too large.
async fn with_accepted_page_size<T, F: Future<Output = Result<T, ChainError>>>(
    mut params: Value,
    request: impl Fn(Value) -> F,
) -> Result<T, ChainError> {
    let mut page_size = PAGE_SIZE;
    loop {
        params["filter"]["chunk_size"] = json!(page_size);
        match request(params.clone()).await {
            Err(ChainError::Rpc {
                code: PAGE_SIZE_TOO_BIG,
                ..
            }) if page_size > 1 => page_size /= 2,
            result => return result,
        }
    }
}

fn event_filter(contract: Felt, from: u64, to: Value, token: Option<&str>) -> Value {
    let mut filter =
        json!({ "address": contract, "from_block": { "block_number": from }, "to_block": to });
    if let Some(token) = token {
        filter["continuation_token"] = json!(token);
    }
    json!({ "filter": filter })
}

impl EmittedEvent {
    /// Returns the selector of an event name, which is the first key of each such event.
    ///
    /// # Errors
    /// Fails if the name is not ASCII.
    pub fn key(name: &str) -> Result<Felt, ChainError> {
        Ok(Call::new(Felt::ZERO, name, Vec::new())?.selector)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_support::http::{MockServer, Response};

    #[tokio::test]
    async fn a_page_that_is_too_large_is_halved() {
        let node = MockServer::start(|request| {
            let call: Value = serde_json::from_slice(&request.body).unwrap();
            let mut reply = json!({ "jsonrpc": "2.0", "id": call["id"] });
            let page_size = call["params"]["filter"]["chunk_size"].as_u64();
            match call["method"].as_str().unwrap() {
                "starknet_specVersion" => reply["result"] = json!("0.10.0"),
                "starknet_chainId" => reply["result"] = json!("0x534e5f5345504f4c4941"),
                GET_EVENTS if page_size > Some(100) => {
                    reply["error"] =
                        json!({ "code": 31, "message": "Requested page size is too big" });
                }
                _ => reply["result"] = json!({ "events": [], "continuation_token": "next" }),
            }
            Response::new(200, reply.to_string())
        });
        let chain = Chain::connect(&node.url(), &"devnet".parse().unwrap())
            .await
            .unwrap();
        let page = chain.events_in(Felt::ONE, 0..=9, None).await.unwrap();
        assert_eq!(page.continuation_token.as_deref(), Some("next"));
        let last = Block {
            number: 9,
            hash: Felt::ONE,
        };
        assert_eq!(
            chain.events_until(Felt::ONE, 0, last, None).await.unwrap(),
            Some(page)
        );
    }
}
