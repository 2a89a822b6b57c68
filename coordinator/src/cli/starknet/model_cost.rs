//! Replaces `obelysk_starknet::model_cost` in a build without Starknet, where every estimate fails.

use crate::cli::features;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_sdk::Mode;
use std::fmt;

fn refusal() -> String {
    features::refusal("an estimate of fees", "starknet")
}

pub(crate) fn unsupported(_: &Registered) -> Option<String> {
    Some(refusal())
}

#[derive(Clone, Copy, serde::Serialize)]
pub(crate) enum JobCost {}

impl JobCost {
    pub(crate) fn new(_: &Registered, _: &PublicInput, _: Mode) -> Result<Self, String> {
        Err(refusal())
    }
}

impl fmt::Display for JobCost {
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        match *self {}
    }
}

pub(crate) enum ModelCost {}

impl ModelCost {
    pub(crate) fn new(_: &Registered) -> Result<Self, String> {
        Err(refusal())
    }

    pub(crate) fn lines(&self) -> Vec<String> {
        match *self {}
    }
}
