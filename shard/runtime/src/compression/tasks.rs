//! Defines the tasks that a cluster's nodes run to compress a proof. Each has one output, a gate proof.
//!
//! A node verifies that proof before it returns it. A client's false key or input therefore makes the task fail,
//! and the coordinator may quarantine a node whose output is invalid.

use super::{GateTask, keys, wraps};
use crate::error::Error;
use crate::register::encoder::Encoder;
use obelysk_gates::compressed::{CompressedProof, DERIVATION, Tree, WrappedProof};
use obelysk_gates::{GateError, verify};
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::registered::Registered;
use serde::{Deserialize, Serialize};

/// The specification of a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum CompressionTask {
    /// Proves a step of a tree. Inputs: the registration, the proof's header, the keys of all steps, and
    /// then the group's bytes or the children's proofs.
    CompressionStep {
        /// The version of the derivation that gave the keys.
        derivation: u32,
        /// The step's index.
        step: usize,
    },
    /// Like [`Self::CompressionStep`], for a long or sampled text. The first input is the division of its groups.
    DividedStep {
        /// The version of the derivation that gave the keys.
        derivation: u32,
        /// The step's index.
        step: usize,
    },
    /// Proves the wrap. Input: the compressed proof.
    Wrap,
}

impl CompressionTask {
    /// Computes the output. Returns `None` if this release cannot interpret the task. Blocking.
    #[must_use]
    pub fn run(self, devices: &Encoder<'_>, inputs: &[Vec<u8>]) -> Option<Result<Vec<u8>, Error>> {
        let proof = match (self, inputs) {
            (Self::Wrap, [compressed]) => {
                let compressed = CompressedProof::read(compressed).ok()?;
                let gates = wraps::prove_wrap(devices, &compressed);
                gates.and_then(|it| WrappedProof::new(compressed, it.clone()).map(|_| it))
            }
            (
                Self::CompressionStep {
                    derivation: DERIVATION,
                    step,
                },
                inputs,
            ) => prove_step(devices, step, &[], inputs)?,
            (
                Self::DividedStep {
                    derivation: DERIVATION,
                    step,
                },
                [divisions, inputs @ ..],
            ) => prove_step(devices, step, divisions, inputs)?,
            _ => return None,
        };
        Some(proof.map_err(Error::from))
    }
}

fn prove_step(
    devices: &Encoder<'_>,
    step: usize,
    divisions: &[u8],
    inputs: &[Vec<u8>],
) -> Option<Result<Vec<u8>, GateError>> {
    let [model, header, keys, inputs @ ..] = inputs else {
        return None;
    };
    let model = Registered::read(model).ok()?;
    let header = Header::read(&mut Reader::new(header)).ok()?;
    let keys = keys::decode(keys)?;
    let (key, earlier_keys) = keys.get(..=step)?.split_last()?;
    let inputs: Vec<&[u8]> = inputs.iter().map(Vec::as_slice).collect();
    let tree = match Tree::of_header(&model, header, divisions) {
        Ok(tree) => tree,
        Err(error) => return Some(Err(error)),
    };
    let output = tree.output(tree.steps().get(step)?);
    // The node was chosen by the memory that the key's shape needs.
    let record = || match tree.record(earlier_keys, &inputs)? {
        recording if recording.shape() == key.shape() => Ok(recording),
        _ => Err(GateError::Unsupported("a step whose key has another shape")),
    };
    let proof = GateTask::new(key, &record).prove(devices);
    let check = |bytes: Vec<u8>| verify::<Blake2s>(key, &output, &bytes).map(|()| bytes);
    Some(proof.and_then(|proof| check(proof.bytes)))
}
