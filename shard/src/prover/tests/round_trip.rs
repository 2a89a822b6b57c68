//! Tests that honest openings of all shapes verify, that their bytes are canonical, and that prover
//! and verifier end with the same transcript.

use super::{Case, ClaimKind, params};
use crate::kernels::reference::Reference;
use crate::kernels::simd::Simd;
use crate::kernels::{CodeShape, Masks};
use crate::prover::commitment::{CommittedValues, Oracle};
use crate::prover::opening::prove;
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252, Transcript};
use obelysk_protocol::verifier::bytes::Reader;
use obelysk_protocol::verifier::opening::{OpeningParams, OpeningProof, OpeningShape};
use obelysk_protocol::verifier::ungrouped::verify_own_opening;

fn assert_round_trip<S: HashSuite>(params: OpeningParams, spec: &[(usize, ClaimKind)]) {
    let case = Case::new::<S>(&Reference, 7, params, spec);
    let mut prover = Transcript::<S>::new("test");
    let proof = prove(&Reference, &mut prover, &params, &case.inputs()).unwrap();
    let mut bytes = Vec::new();
    proof.write(&mut bytes);
    let shape = OpeningShape::of(&params, &case.statement()).unwrap();
    let mut reader = Reader::new(&bytes);
    let parsed = OpeningProof::read(&mut reader, &shape).unwrap();
    assert_eq!((&parsed, reader.remaining()), (&proof, 0));
    let mut verifier = Transcript::<S>::new("test");
    assert_eq!(
        verify_own_opening(&mut verifier, &params, &case.statement(), &parsed),
        Ok(()),
        "{params:?} {spec:?}"
    );
    assert_eq!(prover.digest(), verifier.digest());
}

#[test]
fn every_shape_opens() {
    for h in [2, 3, 4, 6, 9] {
        for rows in [1, 2, 3, 5, 8] {
            assert_round_trip::<Blake2s>(
                params(h, 1 + rows as u32 % 3),
                &[(rows, ClaimKind::Point)],
            );
            for slot_log in 0..=2 {
                assert_round_trip::<Blake2s>(params(h, 2), &[(rows, ClaimKind::Tiles(slot_log))]);
            }
        }
        assert_round_trip::<Blake2s>(
            params(h, 1),
            &[(3, ClaimKind::Tiles(1)), (5, ClaimKind::Point)],
        );
        assert_round_trip::<Blake2s>(
            params(h, 2),
            &[
                (5, ClaimKind::Point),
                (8, ClaimKind::Tiles(2)),
                (1, ClaimKind::Tiles(0)),
            ],
        );
    }
}

#[test]
fn poseidon_opens_through_the_same_code() {
    let tiny = OpeningParams {
        h: 5,
        blowup_log: 1,
        tail: 0,
        salt: 0,
        queries: 4,
        g_fold: 1,
        g_query: 1,
    };
    assert_round_trip::<Poseidon252>(tiny, &[(2, ClaimKind::Point), (3, ClaimKind::Tiles(1))]);
}

/// Rows with tails (appended random coefficients) and leaves with salts (random symbols) use the
/// same claims and the same verifier, and every backend produces the same bytes.
#[test]
fn rows_with_tails_open_on_every_backend() {
    let spec = [
        (5, ClaimKind::Point),
        (8, ClaimKind::Tiles(2)),
        (1, ClaimKind::Tiles(0)),
    ];
    for (h, tail, salt, queries) in [
        (3, 4, 5, 3),
        (5, 16, 5, 15),
        (9, 32, 0, 31),
        (10, 64, 5, 40),
        (10, 0, 5, 40),
    ] {
        let params = OpeningParams {
            tail,
            salt,
            queries,
            ..params(h, 1 + h % 2)
        };
        assert_round_trip::<Blake2s>(params, &spec);
        let expected =
            Case::new::<Blake2s>(&Reference, 7, params, &spec).prove::<Blake2s>(&Reference);
        for simd in Simd::all() {
            let mut case = Case::new::<Blake2s>(&simd, 7, params, &spec);
            assert!(
                case.prove::<Blake2s>(&simd) == expected,
                "{simd:?} {params:?}"
            );
            case.oracles
                .iter_mut()
                .for_each(CommittedValues::forget_words);
            assert!(
                case.prove::<Blake2s>(&simd) == expected,
                "{simd:?} {params:?}, encoded again"
            );
        }
    }
}

/// Without salts, anyone who guesses that rows are equal can confirm the guess from the leaf
/// digests.
#[test]
fn salts_give_equal_leaves_different_digests() {
    let code = CodeShape {
        h: 4,
        blowup_log: 1,
    };
    let rows = vec![M31::from_u32_unchecked(0); 16];
    let distinct_digests = |masks: Option<Masks>| {
        let oracle =
            CommittedValues::with_masks::<Blake2s>(&Reference, code, rows.clone(), 1, masks);
        let all: Vec<(u32, usize)> = (0..32).map(|i| (0, i)).collect();
        let mut leaves = Oracle::<Reference>::nodes(&oracle, &Reference, &all);
        leaves.sort_unstable();
        leaves.dedup();
        leaves
    };
    let masks = |key, salt| Masks {
        key: Key::new([key; 32]),
        tail: 0,
        salt,
    };
    assert_eq!(
        (
            distinct_digests(None).len(),
            distinct_digests(Some(masks(1, 0))).len(),
            distinct_digests(Some(masks(1, 5))).len()
        ),
        (1, 1, 32)
    );
    // Two trees over the same rows do not share a leaf digest either.
    assert!(
        distinct_digests(Some(masks(1, 5)))
            .iter()
            .all(|leaf| !distinct_digests(Some(masks(2, 5))).contains(leaf))
    );
}
