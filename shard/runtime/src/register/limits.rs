//! Estimates the limits that follow from a registration: longest text, proof size and fees.

use super::{Suite, Trees};
use crate::error::{Error, RegistrationError};
use crate::extension::Extension;
use crate::host::Host;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::LazyStatement;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_protocol::verifier::size::expected_bytes;
use obelysk_shard::registration::blank_input;
use serde_json::{Value, json};

/// The number of tokens for which a proof's size is estimated, unless the context is shorter.
pub(super) const ESTIMATED_TOKENS: usize = 64;

/// The limits of a registration.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Limits {
    /// The longest text of one proof. A contract may take less.
    pub max_tokens: usize,
    /// The number of tokens of the proof whose size is estimated.
    pub tokens: usize,
    /// The estimated size of that proof.
    pub proof_bytes: u64,
    /// The registration's trees.
    pub trees: Trees,
    /// The fees, if the model is registered for a contract.
    pub starknet: Option<ContractCost>,
}

/// The estimated fees of a typical text and of the longest one.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct ContractCost {
    /// The figures, as in the key `starknet` of `obelysk model register --json`.
    pub report: Value,
    /// The same for display.
    pub lines: Vec<String>,
}

impl Limits {
    /// Adds the keys `limits` and `starknet` of `obelysk model register --json` to an object.
    pub fn add_json(&self, result: &mut Value) {
        result["limits"] = json!({
            "max_tokens": self.max_tokens, "tokens": self.tokens, "proof_bytes": self.proof_bytes,
        });
        result["starknet"] = json!(self.starknet.as_ref().map(|cost| &cost.report));
    }
}

/// Computes the limits.
///
/// # Errors
/// The model is registered for a contract that cannot verify it after all.
pub fn estimate(
    host: &dyn Host,
    extension: Option<&dyn Extension>,
    model: &Registered,
) -> Result<Limits, Error> {
    let starknet = (model.suite() == Suite::Poseidon252.id())
        .then(|| contract_cost(host, extension, model))
        .transpose()?;
    let descriptor = &model.descriptor;
    let max_tokens = model.max_tokens().min(descriptor.positions() as usize);
    let tokens = ESTIMATED_TOKENS.min(max_tokens);
    // A decoder's last token has no row.
    let rows = tokens.saturating_sub(descriptor.generates().into());
    let proof_bytes = proof_bytes(model, rows.max(1)).map_err(RegistrationError::NoStatement)?;
    Ok(Limits {
        max_tokens,
        tokens,
        proof_bytes,
        trees: Trees::of(model),
        starknet,
    })
}

/// Returns the expected size of a proof of this many rows, in the registration's default mode.
///
/// # Errors
/// The model has no such proof.
pub fn proof_bytes(model: &Registered, rows: usize) -> Result<u64, VerifyError> {
    let input = blank_input(&model.descriptor, rows);
    let statement = LazyStatement::for_registered_suite(model, input, model.default_mode() as u8)?;
    expected_bytes(model, &statement)
}

fn contract_cost(
    host: &dyn Host,
    extension: Option<&dyn Extension>,
    model: &Registered,
) -> Result<ContractCost, Error> {
    let extension = extension.ok_or(Error::NeedsExtension("estimating fees on Starknet"))?;
    let spinner = host.spinner("estimating the limits");
    let cost = extension.contract_cost(model);
    spinner.finish();
    cost.map_err(|reason| {
        let reason = format!("the model is registered, but is of no use on Starknet: {reason}");
        RegistrationError::NotForContract(reason).into()
    })
}
