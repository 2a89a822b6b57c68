//! Tests that a valid proof is rejected after one felt of the statement or the proof is changed,
//! either to another value or to another encoding of the same value.

use super::Verifiers;
use super::golden::golden;
use obelysk_notes::{Felt, P, Statement};
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_spend::proof::{HEAD_FELTS, Head, LEAF_FELTS};
use obelysk_spend::shape::{CELLS, ROUNDS};
use obelysk_spend::verifier::challenges;
use obelysk_spend::{Error, verify_felts};

/// Environment variable with the stride N. Both verifiers are tested on every N-th felt of the
/// proof, and the Rust verifier ten times as densely. A stride of 1 tests every felt.
const STRIDE_VAR: &str = "OBELYSK_SPEND_STRIDE";

/// Offsets in the proof of the evaluations, the message and the nonce. The proof's head holds the
/// Merkle root, two felts per sumcheck round, the evaluations, the message (`CELLS` elements, two
/// per felt) and the nonce. The opened leaves and Merkle nodes follow.
const EVALUATIONS_OFFSET: usize = 1 + 2 * ROUNDS;
const MESSAGE_OFFSET: usize = NONCE_OFFSET - CELLS / 2;
const NONCE_OFFSET: usize = HEAD_FELTS - 1;

fn power_of_two(bits: u32) -> Felt {
    Felt::TWO.pow(bits)
}

fn replace_felt(felts: &[Felt], index: usize, felt: Felt) -> Vec<Felt> {
    let mut felts = felts.to_vec();
    felts[index] = felt;
    felts
}

/// Returns a felt in which the given 31-bit limb is the M31 prime `P`, which is out of range, and
/// all other limbs are 0.
fn limb_of_p(limb: u32) -> Felt {
    Felt::from(P) * power_of_two(31 * limb)
}

pub async fn changed_statements_are_rejected(verifiers: &Verifiers) {
    let (statement, proof) = golden();
    for index in 0..Statement::FELTS {
        // The proof-of-work nonce is valid for a different transcript with probability 1/4,096,
        // which happens for none of these statements.
        let verdict = verifiers
            .verify(
                &format!("statement {index}"),
                &replace_felt(&statement, index, statement[index] + Felt::ONE),
                &proof,
            )
            .await;
        assert_eq!(verdict, Err(Error::Grinding), "{index}");
    }
    // Felt 0 of the statement identifies the pool in four limbs, and felts 1 to 5 are digests of
    // eight limbs. Felt 6 is the asset, 7 the amount withdrawn (below `2^112`), and 8 a flag. Each
    // change below leaves its felt's range.
    let digests = (1..6).flat_map(|index| {
        [
            (index, limb_of_p(index as u32 + 2)),
            (index, statement[index] + power_of_two(248)),
        ]
    });
    let others = [
        (0, limb_of_p(0)),
        (0, statement[0] + power_of_two(124)),
        (6, P.into()),
        (6, statement[6] + power_of_two(32)),
    ];
    let amounts = [
        (7, statement[7] + power_of_two(112)),
        (7, statement[7] + power_of_two(128)),
        (8, Felt::TWO),
        (8, P.into()),
    ];
    let lengths = [
        statement[..9].to_vec(),
        [&statement[..], &[Felt::ZERO]].concat(),
    ];
    for changed in digests
        .chain(others)
        .chain(amounts)
        .map(|(index, felt)| replace_felt(&statement, index, felt))
        .chain(lengths)
    {
        let verdict = verifiers
            .verify("invalid statement", &changed, &proof)
            .await;
        assert!(
            matches!(verdict, Err(Error::Statement(_))),
            "{changed:?}: {verdict:?}"
        );
    }
}

pub async fn invalid_encodings_are_rejected(verifiers: &Verifiers) {
    let (statement, proof) = golden();
    let packed_offsets = [1, EVALUATIONS_OFFSET, MESSAGE_OFFSET, HEAD_FELTS];
    let too_large = packed_offsets.map(|index| (index, proof[index] + power_of_two(248)));
    let limbs = (0..8).map(|limb| (packed_offsets[limb % 4], limb_of_p(limb as u32)));
    // These felts use only four limbs, seven limbs and 64 bits respectively.
    let unused_bits_set = [
        (2, proof[2] + power_of_two(124)),
        (
            MESSAGE_OFFSET - 1,
            proof[MESSAGE_OFFSET - 1] + power_of_two(217),
        ),
        (NONCE_OFFSET, proof[NONCE_OFFSET] + power_of_two(64)),
    ];
    for (index, felt) in too_large.into_iter().chain(limbs).chain(unused_bits_set) {
        assert_eq!(
            verifiers
                .verify(
                    &format!("felt {index}"),
                    &statement,
                    &replace_felt(&proof, index, felt)
                )
                .await,
            Err(Error::Encoding),
            "{index}"
        );
    }
    let node_count_error = Error::Tree(MerkleError::NodeCount);
    let longer = [&proof[..], &[Felt::ZERO]].concat();
    let truncated = [
        &proof[..0],
        &proof[..NONCE_OFFSET],
        &proof[..HEAD_FELTS + 3],
    ]
    .map(|truncated| (truncated, Error::Length));
    for (changed, error) in truncated.into_iter().chain([
        (&proof[..proof.len() - 1], node_count_error.clone()),
        (&longer[..], node_count_error),
    ]) {
        assert_eq!(
            verifiers.verify("wrong length", &statement, changed).await,
            Err(error),
            "{}",
            changed.len()
        );
    }
    assert_eq!(
        verify_felts(&statement, &vec![Felt::ZERO; 1 << 20]),
        Err(Error::Length)
    );
}

pub async fn changed_proof_felts_are_rejected(verifiers: &Verifiers) {
    let (statement, proof) = golden();
    let head = Head::read(&mut &proof[..]).expect("a head");
    let opened_leaf_count = challenges(
        &Statement::from_felts(&statement).expect("a statement"),
        &head,
    )
    .expect("a valid nonce")
    .positions
    .len();
    let nodes_offset = HEAD_FELTS + opened_leaf_count * LEAF_FELTS;
    let boundaries = [
        1,
        EVALUATIONS_OFFSET,
        MESSAGE_OFFSET,
        NONCE_OFFSET,
        HEAD_FELTS,
        nodes_offset,
        proof.len(),
    ];
    let stride: usize =
        std::env::var(STRIDE_VAR).map_or(150, |stride| stride.parse().expect("a number"));
    for index in 0..proof.len() {
        let changed = || replace_felt(&proof, index, proof[index] + Felt::ONE);
        if index % stride == 0 || boundaries.contains(&index) || boundaries.contains(&(index + 1)) {
            assert!(
                verifiers
                    .verify(&format!("felt {index}"), &statement, &changed())
                    .await
                    .is_err(),
                "{index}"
            );
        } else if index % stride.div_ceil(10) == 0 {
            assert!(verify_felts(&statement, &changed()).is_err(), "{index}");
        }
    }
}
