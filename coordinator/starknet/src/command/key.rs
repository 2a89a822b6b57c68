//! Implements `chain key`, which shows the values that identify a proof on chain. It works offline.

use super::Report;
use crate::ChainError;
use crate::submit::ChainModel;
use obelysk_chain::{Shape, calls, programs};
use obelysk_protocol::circuit::Sequence;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::transcript::{HashSuite as _, Poseidon252};
use obelysk_protocol::verifier::registered::Registered;
use serde_json::json;

/// Reports a key and a claim.
#[must_use]
pub fn key_report(chain_model: &ChainModel) -> Report {
    let key = chain_model.key();
    let claim = chain_model.claim();
    Report {
        text: format!("key {key:#x}\nclaim {claim:#x}"),
        json: json!({ "key": key, "claim": claim }),
    }
}

/// Reports the key of all proofs of one text with these numbers of tokens. An encoder has no
/// completion.
///
/// # Errors
/// Fails if the contract could verify no such proof.
pub fn key_of_lengths(
    model: &Registered,
    prompt: u32,
    completion: Option<u32>,
) -> Result<Report, ChainError> {
    let refuse = |reason: &str| Err(ChainError::Input(reason.to_owned()));
    if model.suite() != Poseidon252::ID {
        return refuse(
            "the contract cannot verify this model: register it with the defaults, or with --for starknet",
        );
    }
    let is_encoder = matches!(model.descriptor, Descriptor::Encoder(_));
    let shape = match (is_encoder, completion) {
        (true, None) => Shape::Text(prompt as usize),
        (true, Some(_)) => return refuse("an encoder has no completion: omit --completion-tokens"),
        (false, None) => {
            return refuse("the key also fixes the answer's length: give --completion-tokens");
        }
        (false, Some(completion)) => Shape::Sequences(vec![Sequence::greedy(prompt, completion)]),
    };
    let descriptor = programs(model, &shape)
        .and_then(|programs| calls::descriptor(model, &shape, &programs))
        .map_err(|error| ChainError::Input(format!("these lengths have no key: {error}")))?;
    let key = calls::key(&descriptor);
    Ok(Report {
        text: format!("key {key:#x}"),
        json: json!({ "key": key }),
    })
}
