//! Tests that proofs with hidden weights and texts leak nothing: an observer with many proofs, or
//! with a list of likely texts and weights, learns nothing unless some randomness is omitted (the
//! pads that mask sent values, the masking key, or the salts in Merkle leaves).

use super::padded_prover::{EMBED, HEAD, Registrar, Tamper, Witness, model};
use super::toys::input;
use crate::common::at_half_rate;
use crate::view::FixedChallenges;
use obelysk_protocol::field::{M31, signed};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::Blake2s;
use obelysk_protocol::verifier::text::{HiddenParts, TextOpening};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels as _, Masks};
use obelysk_shard::prover::commitment::{CommittedValues, Oracle as _};
use std::collections::BTreeSet;

/// The environment variable that overrides the total number of proofs for both witnesses, and the
/// default number.
const PROOFS: (&str, u32) = ("OBELYSK_READER_PROOFS", 64);
/// Threshold for distinguishing the witnesses. χ² with three degrees of freedom exceeds it with
/// probability 10^-11, and a proof has fewer than 10^6 bit pairs.
const CHI_SQUARED_THRESHOLD: f64 = 55.0;

fn key(number: u32) -> Key {
    Key::new([5; 32]).segment(number)
}

/// Returns proofs of one witness, each under other keys. `witness_seed` determines the weights and
/// the text.
fn proofs_of(
    witness_seed: u32,
    proofs: u32,
    last_segment: usize,
    tamper: Tamper<'_>,
) -> impl Iterator<Item = Vec<u8>> {
    let model = model(witness_seed.into());
    let row_log = model.descriptor.row_log();
    let model = at_half_rate(model, row_log);
    let input = input(&model, &[(2, 1)], witness_seed.into());
    let mut public_input = input.clone();
    let text = TextOpening::take(
        &mut public_input,
        HiddenParts {
            prompt: true,
            completion: true,
        },
        key(0),
    );
    let witness = Witness::new(&model, &public_input, &input);
    (0..proofs).map(move |n| {
        let [secret, proof_key, salt] =
            [0, 1, 2].map(|part| key(witness_seed).segment(n).segment(part));
        let text = TextOpening {
            salt,
            ..text.clone()
        };
        Registrar::new::<FixedChallenges>(model.clone(), secret)
            .prove_up_to::<FixedChallenges>(last_segment, &witness, &proof_key, &text, tamper)
            .write()
    })
}

/// Counts how often each bit pair of a proof takes each value.
fn histogram(proofs: impl Iterator<Item = Vec<u8>>) -> Vec<[u32; 4]> {
    let mut counts = Vec::new();
    for bytes in proofs {
        assert!(counts.is_empty() || counts.len() == 4 * bytes.len());
        counts.resize(4 * bytes.len(), [0; 4]);
        let pairs = bytes
            .iter()
            .flat_map(|byte| [0, 2, 4, 6].map(|shift| usize::from(byte >> shift & 3)));
        counts
            .iter_mut()
            .zip(pairs)
            .for_each(|(count, pair)| count[pair] += 1);
    }
    counts
}

/// Returns the largest χ² between the proofs of two witnesses, up to segment `last`.
fn max_chi_squared(proofs: u32, last_segment: usize, tamper: Tamper<'_>) -> f64 {
    let [a, b] = [0, 1]
        .map(|witness_seed| histogram(proofs_of(witness_seed, proofs / 2, last_segment, tamper)));
    assert!(
        a.len() == b.len() && a.len() < 1_000_000,
        "{} and {} pairs of bits",
        a.len(),
        b.len()
    );
    let term =
        |(&a, &b): (&u32, &u32)| f64::from(a.abs_diff(b)).powi(2) / f64::from((a + b).max(1));
    a.iter()
        .zip(&b)
        .map(|(a, b)| a.iter().zip(b).map(term).sum())
        .fold(0.0, f64::max)
}

/// Zeroes pad 100. Row 1 holds the pads, four cells each.
fn remove_one_pad(_segment: usize, random_rows: &mut [Vec<M31>]) {
    random_rows[1][400..404].fill(signed(0));
}

/// Returns whether a proof has a symbol that changes with the witness, but not with the keys. Two
/// proofs of each witness suffice: three random bytes look like that with probability below 2^-46.
fn has_unmasked_symbol(last_segment: usize, tamper: Tamper<'_>) -> bool {
    let [a, b] = [0, 1].map(|seed| proofs_of(seed, 2, last_segment, tamper).collect::<Vec<_>>());
    assert!(a.iter().chain(&b).all(|proof| proof.len() == a[0].len()));
    let is_unmasked = |&i: &usize| a[0][i] == a[1][i] && b[0][i] == b[1][i] && a[0][i] != b[0][i];
    let unmasked: Vec<usize> = (0..a[0].len()).filter(is_unmasked).collect();
    unmasked
        .windows(3)
        .any(|bytes| bytes[2] - bytes[0] < size_of::<M31>())
}

/// This finds a missing mask. A biased one needs the many proofs of the next two tests.
#[test]
#[ignore = "slow"]
fn every_symbol_that_depends_on_the_witness_is_masked() {
    assert!(!has_unmasked_symbol(HEAD, &|_, _| ()));
    assert!(has_unmasked_symbol(EMBED, &remove_one_pad), "control");
}

/// All proofs use the same challenges, because with hash-derived challenges even unpadded values
/// would look random.
#[test]
#[ignore = "long: a statistical test of many proofs"]
fn proofs_of_two_witnesses_are_indistinguishable() {
    let proofs = std::env::var(PROOFS.0).map_or(PROOFS.1, |n| n.parse().expect("a number"));
    let chi_squared = max_chi_squared(proofs, HEAD, &|_, _| ());
    println!("largest χ² in {proofs} proofs: {chi_squared:.1}");
    assert!(chi_squared < CHI_SQUARED_THRESHOLD);
}

/// A single segment is enough for the observer to distinguish them.
#[test]
#[ignore = "long: a statistical test of many proofs"]
fn proofs_are_distinguishable_without_one_of_their_pads() {
    assert!(max_chi_squared(PROOFS.1, EMBED, &remove_one_pad) > CHI_SQUARED_THRESHOLD);
}

/// An attacker with a different key finds nothing. With the registrar's key, or if no key is used,
/// the attacker finds the right candidate.
#[test]
fn dictionary_attack_on_weights_or_text_fails_without_the_key() {
    let backend = Simd::default();
    let weights_root = |candidate: u32, key: Option<Key>| {
        let row = backend.base(vec![signed(candidate.into()); 32]);
        let masks = key.map(|key| Masks {
            key,
            tail: 8,
            salt: 5,
        });
        CommittedValues::with_masks::<Blake2s>(
            &backend,
            CodeShape {
                h: 5,
                blowup_log: 2,
            },
            row,
            1,
            masks,
        )
        .root()
    };
    let text_root = |candidate: u32, salt: Key| {
        TextOpening {
            salt,
            ids: vec![3, candidate],
        }
        .root()
    };
    let search = |root, guess: &dyn Fn(u32) -> [u8; 32]| {
        (0..1_000).find(|&candidate| guess(candidate) == root)
    };
    for (attacker_key, expected) in [(2, None), (1, Some(271))] {
        assert_eq!(
            search(weights_root(271, Some(key(1))), &|candidate| weights_root(
                candidate,
                Some(key(attacker_key))
            )),
            expected
        );
        assert_eq!(
            search(text_root(271, key(1)), &|candidate| text_root(
                candidate,
                key(attacker_key)
            )),
            expected
        );
    }
    assert_eq!(
        search(weights_root(271, None), &|candidate| weights_root(
            candidate, None
        )),
        Some(271)
    );
}

/// A row of zeros has the same symbol at every position, so only the salts make its leaves differ.
#[test]
fn equal_leaves_have_different_digests() {
    let backend = Simd::default();
    let code = CodeShape {
        h: 5,
        blowup_log: 2,
    };
    let leaves: Vec<(u32, usize)> = (0..1 << code.log_n())
        .map(|position| (0, position))
        .collect();
    let count_distinct_digests = |salt: u32| {
        let masks = Masks {
            key: key(1),
            tail: 0,
            salt,
        };
        let tree = CommittedValues::with_masks::<Blake2s>(
            &backend,
            code,
            backend.base(vec![signed(0); 32]),
            1,
            Some(masks),
        );
        tree.nodes(&backend, &leaves)
            .into_iter()
            .collect::<BTreeSet<_>>()
            .len()
    };
    assert_eq!(
        [count_distinct_digests(5), count_distinct_digests(0)],
        [leaves.len(), 1]
    );
}
