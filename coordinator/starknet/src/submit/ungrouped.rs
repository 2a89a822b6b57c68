//! Checks that a verifier contract supports one of the encodings that preceded layer groups.

use super::{
    ChainModel, FELT_SPAN_TYPE, NESTED_SPAN_TYPE, SESSION_HANDLE_TYPE, U32_TYPE, Verification,
};
use crate::ChainError;
use crate::abi::Abi;
use crate::release::VERIFIER_ADDRESS;
use obelysk_chain::{Program, calls};
use obelysk_protocol::verifier::registered::Registered;
use starknet_rust_core::types::Felt;

/// A model's requirements on the contract's encodings 1 to 3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct EarlierEncoding {
    /// Whether the model needs the contract's encoding 2, which supports 16-bit weights and
    /// programs larger than one call.
    needs_second_encoding: bool,
    /// Whether the model has joint trees, which need the entry points of encoding 3.
    has_joint_trees: bool,
}

impl EarlierEncoding {
    pub fn of(model: &Registered, programs: &[Program]) -> Self {
        Self {
            needs_second_encoding: calls::takes_second_encoding(model, programs),
            has_joint_trees: model.is_joint(),
        }
    }

    /// Checks that a verifier with this ABI has the entry points that the encoding adds.
    pub fn check_supported_by(&self, abi: &Abi, contract: Felt) -> Result<(), ChainError> {
        if self.has_joint_trees {
            let arguments = [SESSION_HANDLE_TYPE, NESTED_SPAN_TYPE, FELT_SPAN_TYPE];
            return abi.require("joint_opening", &arguments).map_err(|error| match error {
                ChainError::NoEntryPoint { .. } => ChainError::Input(format!(
                    "the verifier at {contract:#x} is of an earlier class, which does not support \
                     joint trees, so nothing was sent: `obelysk chain publish` deploys the current \
                     verifier at {VERIFIER_ADDRESS}; or register the model with `--suite poseidon252` \
                     and prove again"
                )),
                other => other,
            });
        }
        match self
            .needs_second_encoding
            .then(|| abi.require("evaluate", &[FELT_SPAN_TYPE, U32_TYPE, FELT_SPAN_TYPE]))
        {
            Some(Err(ChainError::NoEntryPoint { .. })) => Err(ChainError::Input(format!(
                "the verifier at {contract:#x} is of an earlier class, which supports neither \
                 16-bit weights nor programs larger than one call, so nothing was sent: `obelysk \
                 chain publish` deploys the current verifier at {VERIFIER_ADDRESS}"
            ))),
            result => result.unwrap_or(Ok(())),
        }
    }
}

impl ChainModel {
    /// Returns whether the model has joint trees.
    pub(crate) fn has_joint_trees(&self) -> bool {
        matches!(&self.verification, Verification::Whole { earlier, .. } if earlier.has_joint_trees)
    }
}
