//! A client for paymasters (SNIP-29): services that submit an account's calls and pay the network
//! fee. The paymaster is not trusted: its offers are validated in [`crate::outside_execution`], and
//! execution is confirmed on chain.

use crate::ChainError;
use crate::outside_execution::calls_json;
use crate::rpc::{Rpc, code};
use crate::transaction::Call;
use crate::variables::variable;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starknet_rust_core::types::Felt;

/// Environment variable with the paymaster's API key. With a key the paymaster sponsors the fees;
/// without one it is paid in STRK.
pub const KEY: &str = "OBELYSK_PAYMASTER_KEY";
/// Environment variable that selects who pays when there is an API key: `sponsored` (the paymaster)
/// or `default` (the account).
pub(crate) const MODE: &str = "OBELYSK_PAYMASTER_MODE";
/// HTTP header for the API key.
const KEY_HEADER: &str = "x-paymaster-api-key";

/// A paymaster's offer to submit calls. It is sent back unchanged together with the signature.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Offer {
    /// The message to sign, as SNIP-12 typed data.
    pub typed_data: Value,
    /// Execution parameters, including how the fee is paid.
    pub parameters: Value,
}

/// A client for one paymaster.
#[derive(Clone, Debug)]
pub struct Paymaster {
    rpc: Rpc,
    /// Whether the paymaster pays the fees under a sponsorship agreement.
    sponsored: bool,
}

impl Paymaster {
    /// Creates a client for the paymaster at `url`, using the API key from the environment if there
    /// is one. Sends no request.
    ///
    /// # Errors
    /// Fails if the URL is invalid, or the key is not a valid header value.
    pub fn new(url: &str) -> Result<Self, ChainError> {
        let key = variable(KEY);
        Self::with_key(url, key.as_deref().map(String::as_str))?
            .with_mode(variable(MODE).as_deref().map(String::as_str))
    }

    /// Sets the fee mode from its SNIP-29 name.
    fn with_mode(self, mode: Option<&str>) -> Result<Self, ChainError> {
        match mode {
            None => Ok(self),
            Some(mode @ ("sponsored" | "default")) => Ok(Self {
                sponsored: mode == "sponsored",
                ..self
            }),
            Some(_) => Err(ChainError::Input(format!(
                "{MODE} is not a valid mode: use `sponsored`, or `default` for the account to pay"
            ))),
        }
    }

    /// Like [`Self::new`], with an explicit API key.
    ///
    /// # Errors
    /// Fails like [`Self::new`].
    pub fn with_key(url: &str, key: Option<&str>) -> Result<Self, ChainError> {
        let rpc = Rpc::new(url)?;
        let rpc = key.map_or(Ok(rpc.clone()), |key| rpc.with_header(KEY_HEADER, key, KEY))?;
        Ok(Self {
            rpc,
            sponsored: key.is_some(),
        })
    }

    /// Returns whether the paymaster sponsors the fees.
    pub(crate) const fn is_sponsored(&self) -> bool {
        self.sponsored
    }

    /// Returns the host and port of the paymaster.
    pub fn host(&self) -> &str {
        self.rpc.node()
    }

    /// Requests an offer to submit `calls` that expires at `expires_at`, in seconds since the Unix
    /// epoch.
    pub(crate) async fn request_offer(
        &self,
        account: Felt,
        calls: &[Call],
        token: Felt,
        expires_at: u64,
    ) -> Result<Offer, ChainError> {
        let fee_mode = if self.sponsored {
            json!({ "mode": "sponsored" })
        } else {
            json!({ "mode": "default", "gas_token": token })
        };
        let time_bounds = json!({ "execute_after": 1, "execute_before": expires_at });
        let params = json!({
            "transaction": { "type": "invoke", "invoke": { "user_address": account, "calls": calls_json(calls) } },
            "parameters": { "version": "0x1", "fee_mode": fee_mode, "time_bounds": time_bounds },
        });
        self.rpc
            .read("paymaster_buildTransaction", params)
            .await
            .map_err(|error| match error {
                ChainError::Answer { .. }
                | ChainError::Rpc {
                    code: code::NO_METHOD,
                    ..
                } => {
                    let problem = format!(
                        "the server at {} did not return a SNIP-29 offer",
                        self.host()
                    );
                    ChainError::Refused {
                        label: "the call".to_owned(),
                        reason: format!("{problem}: check the URL in --paymaster"),
                    }
                }
                other => other,
            })
    }

    /// Sends a signed offer to the paymaster and returns the transaction hash that it reports.
    /// Sending the same offer repeatedly is safe, because the account executes it only once.
    pub(crate) async fn execute(
        &self,
        account: Felt,
        offer: &Offer,
        signature: &[Felt],
    ) -> Result<Felt, ChainError> {
        let invoke = json!({ "user_address": account, "typed_data": offer.typed_data, "signature": signature });
        let params = json!({ "transaction": { "type": "invoke", "invoke": invoke }, "parameters": offer.parameters });
        let response: ExecuteResponse = self
            .rpc
            .request_once("paymaster_executeTransaction", &params)
            .await?;
        Ok(response.transaction_hash)
    }
}

#[derive(Deserialize)]
struct ExecuteResponse {
    transaction_hash: Felt,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fee_mode_can_override_sponsorship_with_an_api_key() {
        let service = Paymaster::with_key("http://127.0.0.1:1", Some("key")).unwrap();
        let sponsored = [None, Some("sponsored"), Some("default"), Some("free")]
            .map(|mode| Some(service.clone().with_mode(mode).ok()?.sponsored));
        assert_eq!(sponsored, [Some(true), Some(true), Some(false), None]);
    }
}
