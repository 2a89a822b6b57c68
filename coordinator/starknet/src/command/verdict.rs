//! Implements `chain wait`, which asks the verifier itself about a proof that someone else submits.

use super::{KeyArgs, NodeArgs, Report, felt};
use crate::Felt;
use crate::origin::{self, Role};
use crate::release::VERIFIER_ADDRESS;
use crate::rpc::RpcFuture;
use crate::submit::ChainModel;
use crate::terminal::note;
use clap::Args;
use serde_json::json;
use std::time::{Duration, Instant};

/// About the time of a block.
const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Arguments of `wait`.
#[derive(Args, Clone, Debug)]
#[non_exhaustive]
pub struct VerdictArgs {
    /// The proof and its model.
    #[command(flatten)]
    pub about: KeyArgs,
    /// Address of the verifier contract [default: the shared one for this model, as for `submit`].
    #[arg(long, value_name = "HEX", value_parser = felt, default_value = VERIFIER_ADDRESS, hide_default_value = true)]
    pub contract: Felt,
    /// The network and its node.
    #[command(flatten)]
    pub node: NodeArgs,
}

impl VerdictArgs {
    /// Waits until the verifier has recorded a claim. Returns `None` after the timeout.
    ///
    /// # Errors
    /// Fails if the contract is not a verifier, or the node is unreachable at the start or at the timeout.
    pub fn wait<'a>(
        &'a self,
        model: &'a ChainModel,
        timeout: Duration,
    ) -> RpcFuture<'a, Option<Report>> {
        Box::pin(async move {
            let chain = self.node.connect().await?;
            let contract = model.verifier(self.contract);
            origin::check(&chain, contract, Role::Verifier, None).await?;
            model.preflight(&chain, contract).await?;
            let (key, claim) = (model.key(), model.claim());
            note(&format!("asking the verifier at {contract:#x}"));
            let started = Instant::now();
            loop {
                let is_last = started.elapsed() >= timeout;
                match model.is_verified(&chain, contract).await {
                    Ok(true) => break,
                    Ok(false) if is_last => return Ok(None),
                    Err(error) if is_last || !error.is_network() => return Err(error),
                    _ => tokio::time::sleep(POLL_INTERVAL).await,
                }
            }
            Ok(Some(Report {
                text: format!("verified: key {key:#x}, claim {claim:#x}"),
                json: json!({ "key": key, "claim": claim, "contract": contract }),
            }))
        })
    }
}
