//! Runs starknet-rust's JSON-RPC provider over [`Rpc`], which bounds responses, waits out rate
//! limits and keeps access keys out of messages.
//!
//! Blocks, receipts, events and classes are read through [`Rpc`] directly. The provider's types
//! require every field of the newest API version, and we need only a few fields that all supported
//! versions have.

use crate::ChainError;
use crate::rpc::{Rpc, parse_result};
use async_trait::async_trait;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use starknet_rust_providers::jsonrpc::{
    JsonRpcClientError, JsonRpcMethod, JsonRpcResponse, JsonRpcTransport,
};
use starknet_rust_providers::{JsonRpcClient, ProviderError, ProviderRequestData};
use std::sync::{Mutex, PoisonError};

/// The typed client of a node's API.
pub(crate) type NodeProvider = JsonRpcClient<Transport>;

/// The provider's connection to a node.
#[derive(Clone, Debug)]
pub(crate) struct Transport(Rpc);

/// A [`ChainError`] on its way through the provider, which hands it back only by reference.
#[derive(Debug, thiserror::Error)]
#[error("a request to the Starknet node failed")]
pub(crate) struct TransportError(Mutex<Option<ChainError>>);

impl From<ChainError> for TransportError {
    fn from(error: ChainError) -> Self {
        Self(Mutex::new(Some(error)))
    }
}

/// Creates a provider that sends its requests through `rpc`.
pub(crate) fn provider(rpc: Rpc) -> NodeProvider {
    JsonRpcClient::new(Transport(rpc))
}

/// Recovers the transport's error from the provider's.
pub(crate) fn chain_error(error: ProviderError) -> ChainError {
    if let ProviderError::Other(inner) = &error
        && let Some(JsonRpcClientError::<TransportError>::TransportError(slot)) =
            inner.as_any().downcast_ref()
        && let Some(error) = slot.0.lock().unwrap_or_else(PoisonError::into_inner).take()
    {
        return error;
    }
    internal_error(error)
}

fn internal_error(reason: impl std::fmt::Display) -> ChainError {
    ChainError::Input(format!(
        "internal error in a Starknet request ({reason}): report this"
    ))
}

/// Whether a request may be repeated after a failed connection.
#[derive(Clone, Copy)]
enum Access {
    Read,
    /// The request sends a transaction. Only the journal may decide to send it again.
    Write,
}

/// Returns the name and access of each method that is called through the provider. A method must be
/// listed here before it can be used, so that no transaction is ever retried by default.
fn describe(method: JsonRpcMethod) -> Result<(&'static str, Access), ChainError> {
    use JsonRpcMethod as Method;
    Ok(match method {
        Method::SpecVersion => ("starknet_specVersion", Access::Read),
        Method::ChainId => ("starknet_chainId", Access::Read),
        Method::BlockNumber => ("starknet_blockNumber", Access::Read),
        Method::GetNonce => ("starknet_getNonce", Access::Read),
        Method::GetClassHashAt => ("starknet_getClassHashAt", Access::Read),
        Method::Call => ("starknet_call", Access::Read),
        Method::EstimateFee => ("starknet_estimateFee", Access::Read),
        Method::AddInvokeTransaction => ("starknet_addInvokeTransaction", Access::Write),
        Method::AddDeclareTransaction => ("starknet_addDeclareTransaction", Access::Write),
        Method::AddDeployAccountTransaction => {
            ("starknet_addDeployAccountTransaction", Access::Write)
        }
        other => return Err(internal_error(format_args!("{other:?} is not supported"))),
    })
}

#[async_trait]
impl JsonRpcTransport for Transport {
    type Error = TransportError;

    async fn send_request<P, R>(
        &self,
        method: JsonRpcMethod,
        params: P,
    ) -> Result<JsonRpcResponse<R>, TransportError>
    where
        P: Serialize + Send + Sync,
        R: DeserializeOwned + Send,
    {
        let (name, access) = describe(method)?;
        let params = serde_json::to_value(params).map_err(internal_error)?;
        // The node's own errors also travel as transport errors, which keeps their codes and
        // shortened messages.
        let result = match access {
            Access::Read => self.0.read::<Value>(name, params).await?,
            Access::Write => self.0.request(name, &params).await?,
        };
        Ok(JsonRpcResponse::Success {
            id: None,
            result: parse_result(name, result)?,
        })
    }

    async fn send_requests<R>(
        &self,
        _requests: R,
    ) -> Result<Vec<JsonRpcResponse<Value>>, TransportError>
    where
        R: AsRef<[ProviderRequestData]> + Send + Sync,
    {
        Err(internal_error("batches are not supported").into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use obelysk_test_support::http::{MockServer, Response};
    use starknet_rust_providers::Provider as _;

    #[tokio::test]
    async fn errors_of_the_node_keep_their_code_and_hide_the_url() {
        let body = r#"{"error": {"code": 24, "message": "Block not found"}}"#;
        let server = MockServer::start(move |_| Response::new(200, body));
        let rpc = Rpc::new(&format!("{}/SECRET", server.url())).expect("an address");
        let error = chain_error(provider(rpc).block_number().await.expect_err("no block"));
        assert!(
            matches!(
                error,
                ChainError::Rpc {
                    method: "starknet_blockNumber",
                    code: 24,
                    ..
                }
            ),
            "{error}"
        );
        assert!(!format!("{error} {error:?}").contains("SECRET"));
    }
}
