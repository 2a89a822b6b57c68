//! Tests the size formula against real proofs.

use crate::{Golden, HIDDEN_TEXT, HIDDEN_WEIGHTS, golden};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::proof::Header;
use obelysk_protocol::verifier::size::expected_bytes;
use obelysk_protocol::verifier::statement::LazyStatement;

/// Returns the expected size of a golden proof over its real size.
fn size_ratio(golden: Golden) -> f64 {
    let header = Header::read(&mut Reader::new(golden.proof)).unwrap();
    let input = PublicInput {
        ids: header.ids,
        sequences: header.sequences,
        output: header.output,
    };
    let model = golden.model();
    let statement = LazyStatement::for_registered_suite(&model, input, header.mode).unwrap();
    expected_bytes(&model, &statement).unwrap() as f64 / golden.proof.len() as f64
}

#[test]
fn expected_size_is_within_two_percent_of_real_proofs() {
    let proofs = [
        crate::ENCODER,
        crate::INT8,
        crate::SAMPLED,
        golden!("b880065/home/models/decoder", "b880065/proofs/decoder-0"),
        golden!("b880065/home/models/decoder", "b880065/proofs/decoder-2"),
        golden!("b880065/home/models/contract", "b880065/proofs/contract-2"),
        golden!("stretched", "stretched/proof"),
        crate::JOINT,
        golden!("joint-1/home/models/joint", "joint-1/proofs/joint-0"),
        crate::JOINT_CONTRACT,
        HIDDEN_WEIGHTS,
        HIDDEN_TEXT,
    ];
    let ratios = proofs.map(size_ratio);
    assert!(
        ratios.iter().all(|ratio| (ratio - 1.0).abs() < 0.02),
        "{ratios:?}"
    );
}
