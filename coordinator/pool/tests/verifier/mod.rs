//! Runs the Rust and Cairo spend verifiers side by side: both must give every proof the same
//! verdict for the same reason. Without a local node, only the Rust verifier is tested.

mod forged;
#[path = "../../../../shard/spend/tests/spend/golden.rs"]
mod golden;
#[path = "../../../../shard/spend/tests/spend/sample.rs"]
mod sample;
mod steps;
mod tampered;

use crate::support::{TestNetwork, artifact, call};
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_spend::{Error, MAX_FELTS, VERIFIER_CLASS, verify_felts};
use obelysk_spend_prover::prove;
use obelysk_starknet::Felt;
use obelysk_starknet::class::Artifact;
use sample::spend;

/// The verifier's share of the 300 million L2 gas that a spend may use.
const MAX_GAS: u64 = 190_000_000;

fn verifier_class() -> Artifact {
    artifact("protocol/cairo/artifacts", "spend")
}

/// The local node and the address of the Cairo verifier on it; `None` if no node is available.
struct Verifiers(Option<(TestNetwork, Felt)>);

fn verify_calldata(statement: &[Felt], proof: &[Felt]) -> Vec<Felt> {
    [
        &[statement.len().into()],
        statement,
        &[proof.len().into()],
        proof,
    ]
    .concat()
}

/// Returns the revert reasons of the contract that correspond to an error of the Rust verifier.
fn revert_reasons(error: &Error) -> &'static [&'static str] {
    match error {
        Error::Statement(_) => &["statement", "not canonical"],
        Error::Length => &["calldata too short"],
        Error::Encoding => &["not canonical", "padding", "not a u64"],
        Error::Grinding => &["grinding"],
        Error::Kernel(_) => &["kernel"],
        Error::Symbol(_) => &["symbol"],
        Error::Tree(MerkleError::NodeCount) => &["merkle nodes", "calldata too long"],
        Error::Tree(MerkleError::Root) => &["merkle root"],
        Error::Tree(_) | Error::Circuit(_) => &[],
    }
}

impl Verifiers {
    async fn new(test: &str) -> Self {
        let Some(network) = TestNetwork::new(test, &[]).await else {
            return Self(None);
        };
        let contract = network
            .deploy(network.declare(&verifier_class()).await, Vec::new())
            .await;
        Self(Some((network, contract)))
    }

    /// Runs both verifiers, asserts that they agree, and returns the verdict.
    async fn verify(&self, label: &str, statement: &[Felt], proof: &[Felt]) -> Result<(), Error> {
        let verdict = verify_felts(statement, proof);
        let Some((network, contract)) = &self.0 else {
            return verdict;
        };
        match (
            &verdict,
            network
                .view(*contract, "verify", verify_calldata(statement, proof))
                .await,
        ) {
            (Ok(()), Ok(returned)) => assert!(returned.is_empty()),
            (Err(error), Err(revert)) => {
                let text = revert.to_string();
                let is_reported = |reason: &&str| {
                    text.contains(&format!(
                        "\"{:#x}\"",
                        Felt::from_bytes_be_slice(reason.as_bytes())
                    ))
                };
                assert!(
                    revert_reasons(error).iter().any(is_reported),
                    "{label}: {error:?}, but {text}"
                );
            }
            (_, contract) => panic!("{label}: {verdict:?}, but the contract returned {contract:?}"),
        }
        verdict
    }

    /// Checks that valid spends are accepted: with two notes, with one note, and with the maximum
    /// value in both inputs.
    async fn assert_valid_spends_accepted(&self) {
        let (statement, proof) = golden::golden();
        assert_eq!(self.verify("golden", &statement, &proof).await, Ok(()));
        let max_value = (1 << 112) - 1;
        for (seed, values, withdraws_everything) in [
            (2, ([0, max_value], [0, 0]), true),
            (3, ([max_value, max_value], [max_value, 0]), false),
        ] {
            let (statement, witness) = spend(seed, values, withdraws_everything);
            let proof = prove(&statement, &witness, &[seed; 32]).expect("proves");
            assert_eq!(
                self.verify("a valid spend", &statement.felts(), &proof)
                    .await,
                Ok(())
            );
        }
        let Some((network, contract)) = &self.0 else {
            return;
        };
        let cost = network
            .simulate(
                0,
                vec![call(
                    *contract,
                    "verify",
                    verify_calldata(&statement, &proof),
                )],
            )
            .await
            .expect("executes");
        println!(
            "a proof of {} felts is verified for {} L2 gas",
            proof.len(),
            cost.l2_gas
        );
        // With a proof of the maximum length, the calldata must stay below the network's limit of
        // 5,000 felts.
        assert!(cost.l2_gas <= MAX_GAS && cost.felts - proof.len() + MAX_FELTS <= 4_900);
    }
}

#[tokio::test]
#[ignore = "slow"]
async fn both_verifiers_accept_only_valid_spends() {
    let verifiers = Verifiers::new("both_verifiers_accept_only_valid_spends").await;
    verifiers.assert_valid_spends_accepted().await;
    forged::forged_traces_are_rejected(&verifiers).await;
    steps::lies_in_later_steps_are_rejected(&verifiers).await;
    tampered::changed_statements_are_rejected(&verifiers).await;
    tampered::invalid_encodings_are_rejected(&verifiers).await;
    tampered::changed_proof_felts_are_rejected(&verifiers).await;
}

#[test]
fn verifier_class_has_the_trusted_hash_and_one_entry_point() {
    assert_eq!(format!("{:#x}", verifier_class().hash()), VERIFIER_CLASS);
    let casm = include_str!("../../../../protocol/cairo/artifacts/spend.casm.json");
    assert!(
        casm.contains("\"TestLessThan") && !casm.contains("SystemCall"),
        "the verifier must not use storage, other classes or events"
    );
    let compiled: serde_json::Value = serde_json::from_str(casm).expect("JSON");
    let count = |kind: &str| {
        compiled["entry_points_by_type"][kind]
            .as_array()
            .map(Vec::len)
    };
    assert_eq!(
        ["EXTERNAL", "L1_HANDLER", "CONSTRUCTOR"].map(count),
        [1, 0, 0].map(Some)
    );
}
