//! Checks the Cairo code against the test vectors of `obelysk-notes`, and measures the gas of the
//! Poseidon2 permutation P.

use super::fixture::{Fixture, TEST_CONTRACTS, felts};
use crate::support::{artifact, call};
use obelysk_starknet::Felt;

/// Maximum L2 gas of one permutation.
const MAX_GAS: u64 = 500_000;

pub async fn cairo_matches_the_test_vectors(fixture: &Fixture) {
    let network = &fixture.network;
    let probe = network
        .deploy(
            network.declare(&artifact(TEST_CONTRACTS, "probe")).await,
            Vec::new(),
        )
        .await;
    let felts = |text: &str| {
        text.split(' ')
            .map(|word| Felt::from_hex(word).expect("hex"))
            .collect::<Vec<_>>()
    };
    for line in include_str!("../../../../protocol/notes/tests/vectors.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        let (name, rest) = line.split_once(' ').expect("a name");
        let (arguments, expected) = rest.split_once(" = ").expect("an answer");
        assert_eq!(
            network
                .view(probe, name, felts(arguments))
                .await
                .expect("answers"),
            felts(expected),
            "{line}"
        );
    }
    let gas = async |times: u64| {
        network
            .simulate(0, vec![call(probe, "permute", felts![1, 2, times])])
            .await
            .expect("runs")
            .l2_gas
    };
    let gas_per_permutation = (gas(101).await - gas(1).await) / 100;
    println!("P: {gas_per_permutation} L2 gas");
    assert!((100_000..=MAX_GAS).contains(&gas_per_permutation));
}
