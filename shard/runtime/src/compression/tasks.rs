//! Defines the tasks that a cluster's nodes run to compress a proof. Each has one output, a gate proof.

use super::{GateTask, keys, wraps};
use crate::error::Error;
use crate::register::encoder::Encoder;
use obelysk_gates::GateError;
use obelysk_gates::compressed::{CompressedProof, DERIVATION, Tree};
use obelysk_protocol::verifier::Registration;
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
                wraps::prove_wrap(devices, &CompressedProof::read(compressed).ok()?)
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
    let proof = Tree::of_header(&Registration::from(&model), header, divisions)
        .and_then(|tree| GateTask::new(key, &|| tree.record(earlier_keys, &inputs)).prove(devices));
    Some(proof.map(|proof| proof.bytes))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn specifications_match_golden_text() {
        let step = CompressionTask::CompressionStep {
            derivation: 1,
            step: 2,
        };
        let divided = CompressionTask::DividedStep {
            derivation: 1,
            step: 3,
        };
        assert_eq!(
            serde_json::to_string(&[step, CompressionTask::Wrap, divided]).unwrap(),
            r#"[{"compression_step":{"derivation":1,"step":2}},"wrap",{"divided_step":{"derivation":1,"step":3}}]"#
        );
    }
}
