//! Tests the opening of function tables in a proof with joint trees. `tests/soundness/joint.rs`
//! attacks the joint trees themselves.

use crate::JOINT_CONTRACT;
use obelysk_protocol::field::M31;
use obelysk_protocol::transcript::Poseidon252;
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::{OpeningError, TreeOpening};
use obelysk_protocol::verifier::parsed::{read_proof, verify};

#[test]
fn function_tables_are_opened_exactly_once() {
    let model = JOINT_CONTRACT.model();
    let honest = read_proof::<Poseidon252>(&model, JOINT_CONTRACT.proof).unwrap();
    assert!(honest.write() == JOINT_CONTRACT.proof);
    let oracles = &honest.opening.as_ref().unwrap().oracles;
    // Every segment has weights, functions and values, in this order.
    let (first, repeated) = (1, 4);
    assert_eq!(oracles[repeated], TreeOpening::default());
    let mut changed = oracles[first].clone();
    changed.symbols[0] += M31::from_u32_unchecked(1);
    let other_symbols = TreeOpening {
        nodes: Vec::new(),
        ..changed.clone()
    };
    for (oracle, opening, source) in [
        (first, changed, MerkleError::Root),
        (repeated, other_symbols, MerkleError::Indices),
    ] {
        let mut forged = honest.clone();
        forged.opening.as_mut().unwrap().oracles[oracle] = opening;
        let expected = OpeningError::Oracle { oracle, source }.to_string();
        assert_eq!(
            verify::<Poseidon252>(&model, &forged),
            Err(VerifyError::Opening(expected))
        );
    }
}
