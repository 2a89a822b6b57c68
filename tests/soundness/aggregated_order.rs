//! Tests the transcript order in every mode, with otherwise honest provers that draw a challenge
//! too early or fail to absorb a message. Also checks that a proof cannot be relabelled as another
//! mode, and that changing bytes of a mode 2 proof invalidates it.
//!
//! A fork is a segment's own Fiat-Shamir transcript. Its last digest (its closing) must be absorbed
//! into the main transcript before the aggregated opening of all segments starts.

use crate::aggregated_forger::{
    Cheat, NoCheat, aggregated_error, attempt, honest, prove, toy_without_grinding, verdict,
};
use crate::harness::{Forger, toy};
use obelysk_model::toy::Prng;
use obelysk_protocol::field::{ONE, QM31};
use obelysk_protocol::transcript::{Blake2s, Digest, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{absorb_closing, verify_reduced};
use obelysk_protocol::verifier::opening::{
    OpeningError, OpeningParams, absorb_all, label, row_vars,
};
use obelysk_protocol::verifier::parsed::verify;
use obelysk_protocol::verifier::proof::Proof;
use obelysk_test_support::{quick_or_long, sample};
use std::sync::OnceLock;

/// Draws the challenges δ from which the oracles' batching coefficients are derived.
fn draw_delta(transcript: &mut Transcript<Blake2s>, oracles: usize) -> Vec<QM31> {
    transcript.draw_many(label::DELTA, row_vars(oracles) as usize)
}

/// Incorrect ways to join the segments' transcript forks, each of which leaves something unbound.
#[derive(Debug)]
enum WrongOrder {
    /// A fork's digest is taken before the rows are combined.
    BeforeRows,
    /// The batching weights are drawn before the last fork is absorbed.
    DeltaEarly,
    /// Forks are not absorbed.
    NoClosings,
    /// One fork is not absorbed.
    OneMissing(usize),
    /// The forks are absorbed in the wrong order.
    Swapped,
    /// The statement of the aggregated opening is not absorbed.
    NoStatement,
    /// The wrong number of oracles is absorbed.
    OtherCount,
}

impl Cheat for WrongOrder {
    fn closing_digest(&self, _: usize, before_rows: Digest, after: Digest) -> Digest {
        if matches!(self, Self::BeforeRows) {
            before_rows
        } else {
            after
        }
    }

    fn join_forks(
        &self,
        transcript: &mut Transcript<Blake2s>,
        closings: &[Digest],
        params: &OpeningParams,
        oracles: usize,
    ) -> Vec<QM31> {
        let mut closings = closings.to_vec();
        match self {
            Self::BeforeRows | Self::NoStatement | Self::OtherCount => {}
            Self::DeltaEarly => {
                let last_closing = closings.split_off(closings.len() - 1);
                closings.iter().for_each(|d| absorb_closing(transcript, d));
                absorb_all(transcript, params, oracles);
                let challenges = draw_delta(transcript, oracles);
                last_closing
                    .iter()
                    .for_each(|d| absorb_closing(transcript, d));
                return challenges;
            }
            Self::NoClosings => closings.clear(),
            Self::OneMissing(l) => drop(closings.remove(*l)),
            Self::Swapped => closings.swap(1, 2),
        }
        closings.iter().for_each(|d| absorb_closing(transcript, d));
        match self {
            Self::NoStatement => {}
            Self::OtherCount => absorb_all(transcript, params, oracles + 1),
            _ => absorb_all(transcript, params, oracles),
        }
        draw_delta(transcript, oracles)
    }
}

#[test]
fn forging_the_order_in_which_forks_are_joined_is_rejected() {
    let orders = [
        WrongOrder::BeforeRows,
        WrongOrder::DeltaEarly,
        WrongOrder::NoClosings,
        WrongOrder::OneMissing(0),
        WrongOrder::OneMissing(3),
        WrongOrder::Swapped,
        WrongOrder::NoStatement,
        WrongOrder::OtherCount,
    ];
    for order in &orders {
        assert_eq!(
            attempt(order),
            aggregated_error(OpeningError::Joint),
            "{order:?}"
        );
    }
}

/// Sends the oracles' values at ζ, the joint sumcheck's final point, without absorbing them.
struct ValuesUnbound;

impl Cheat for ValuesUnbound {
    fn absorb_values(&self, _: &mut Transcript<Blake2s>, _: &[QM31]) {}
}

#[test]
fn values_missing_from_the_transcript_are_rejected() {
    assert_eq!(
        attempt(&ValuesUnbound),
        aggregated_error(OpeningError::Fold)
    );
}

#[test]
fn proof_relabelled_as_another_mode_is_rejected() {
    let toy = toy_without_grinding();
    let proofs = [0, 1].map(|mode| {
        Forger {
            toy,
            mode,
            ..crate::harness::honest().clone()
        }
        .prove()
        .proof
    });
    let proofs = [
        proofs[0].clone(),
        proofs[1].clone(),
        prove(&honest(toy), &NoCheat),
    ];
    for (mode, proof) in proofs.iter().enumerate() {
        assert_eq!(verdict(toy, proof), Ok(()), "mode {mode}");
        for other in (0..=2).filter(|other| *other != mode) {
            let mut relabelled = proof.clone();
            relabelled.header.mode = other as u8;
            let direct = verify::<Blake2s>(&toy.registered, &relabelled);
            assert!(
                matches!(direct, Err(VerifyError::Segment { index: 0, .. })),
                "{mode} as {other}: {direct:?}"
            );
            assert!(
                verify_reduced::<Blake2s>(&toy.registered, &relabelled.write()).is_err(),
                "{mode} as {other}"
            );
        }
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn forging_a_chain_of_forks_is_rejected() {
    // Two mode 0 proofs: in the first, all forks start from the seed; in the second, the second
    // fork ends with a different digest than the third fork assumes.
    let toy = toy_without_grinding();
    let forger = Forger {
        toy,
        mode: 0,
        ..crate::harness::honest().clone()
    };
    let unchained = Forger {
        unchained: true,
        ..forger.clone()
    }
    .prove()
    .proof;
    assert!(matches!(
        verdict(toy, &unchained),
        Err(VerifyError::Segment { index: 1, .. })
    ));
    let mut proof = forger.prove().proof;
    let combined = proof.segments[1].opening.combined.as_mut().unwrap();
    combined.query_nonce += 1;
    assert!(matches!(
        verdict(toy, &proof),
        Err(VerifyError::Segment { index: 1, .. })
    ));
}

/// Returns an honest mode 2 proof with grinding, and its bytes.
fn honest_proof() -> &'static (Proof, Vec<u8>) {
    static PROOF: OnceLock<(Proof, Vec<u8>)> = OnceLock::new();
    PROOF.get_or_init(|| {
        let proof = prove(&honest(toy()), &NoCheat);
        let bytes = proof.write();
        (proof, bytes)
    })
}

fn is_accepted(bytes: &[u8]) -> bool {
    verify_reduced::<Blake2s>(&toy().registered, bytes).is_ok()
}

#[test]
#[ignore = "long: proves without layer groups"]
fn no_changed_byte_prefix_or_extension_of_mode_2_is_accepted() {
    let (proof, bytes) = honest_proof();
    assert!(is_accepted(bytes));
    let mut rng = Prng::new(31);
    let proof_len = bytes.len();
    let mut opening_bytes = Vec::new();
    proof.opening.as_ref().unwrap().write(&mut opening_bytes);
    // The aggregated opening comes last in the proof. These offsets cover bytes of each of its
    // fields.
    let opening_offsets =
        (proof_len - opening_bytes.len()..proof_len - opening_bytes.len() + 700).step_by(7);
    let random_offsets: Vec<usize> = (0..120)
        .map(|_| rng.range(0, proof_len as i32 - 1) as usize)
        .collect();
    for offset in sample(30, opening_offsets.chain(random_offsets)) {
        let mut forged = bytes.clone();
        forged[offset] ^= 1 << (offset % 8);
        assert!(!is_accepted(&forged), "byte {offset}");
    }
    for cut in sample(
        40,
        (0..200)
            .chain((200..proof_len).step_by(proof_len / 50))
            .chain(proof_len - 40..proof_len),
    ) {
        let verdict = verify_reduced::<Blake2s>(&toy().registered, &bytes[..cut]);
        assert!(verdict.is_err(), "cut at {cut}");
    }
    for suffix in [&[0u8][..], &opening_bytes, bytes] {
        assert!(matches!(
            verify_reduced::<Blake2s>(&toy().registered, &[bytes, suffix].concat()),
            Err(VerifyError::Malformed(_))
        ));
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn noise_after_a_valid_prefix_of_mode_2_is_rejected() {
    let (_, bytes) = honest_proof();
    let mut rng = Prng::new(37);
    for _ in 0..quick_or_long(10, 120) {
        let prefix_len = rng.range(4, bytes.len() as i32 - 1) as usize;
        let noise: Vec<u8> = (0..rng.range(0, 400))
            .map(|_| rng.next_u64() as u8)
            .collect();
        assert!(!is_accepted(&[&bytes[..prefix_len], &noise].concat()));
        // Also pad with noise to the length of the valid proof, so that the parser reaches the
        // counts.
        let filled: Vec<u8> = bytes[..prefix_len]
            .iter()
            .copied()
            .chain((prefix_len..bytes.len()).map(|_| rng.next_u64() as u8))
            .collect();
        assert!(!is_accepted(&filled));
    }
}

#[test]
fn every_value_of_the_aggregated_opening_is_checked() {
    let toy = toy_without_grinding();
    let honest_proof = prove(&honest(toy), &NoCheat);
    type List = fn(&mut Proof) -> Vec<&mut QM31>;
    let lists: [(&str, List, OpeningError); 3] = [
        (
            "joint",
            |p| {
                p.opening
                    .iter_mut()
                    .flat_map(|o| o.joint.iter_mut().flat_map(|r| &mut r.0))
                    .collect()
            },
            OpeningError::Joint,
        ),
        (
            "values",
            |p| p.opening.iter_mut().flat_map(|o| &mut o.values).collect(),
            OpeningError::Joint,
        ),
        (
            "message",
            |p| p.opening.iter_mut().flat_map(|o| &mut o.message).collect(),
            OpeningError::Fold,
        ),
    ];
    for (name, list, step) in lists {
        for i in 0..list(&mut honest_proof.clone()).len() {
            let mut proof = honest_proof.clone();
            *list(&mut proof)[i] += ONE;
            assert_eq!(verdict(toy, &proof), aggregated_error(step), "{name} {i}");
        }
    }
    // A segment's fork does not check its row polynomials; the checks after the join do.
    for l in 0..3 {
        for k in 0..honest_proof.segments[l].opening.rows[0].len() {
            let mut proof = honest_proof.clone();
            proof.segments[l].opening.rows[0][k].poly.0[1] += ONE;
            assert_eq!(
                verdict(toy, &proof),
                aggregated_error(OpeningError::Joint),
                "segment {l}, row round {k}"
            );
        }
    }
}
