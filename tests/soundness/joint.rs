//! Attacks on joint trees and on the format of their proofs: symbols and parts that differ from the
//! committed ones, parts of the wrong kind, proofs of the other kind of registration, derived
//! values, and damaged bytes.

use crate::aggregated_forger::{
    Cheat, NoCheat, aggregated_error, prove, toy_without_grinding, verdict,
};
use crate::harness::{Forger, IDS, Toy, honest};
use crate::joint_forger::{JointTree, honest_part, packed};
use obelysk_model::IntegerModel;
use obelysk_protocol::field::{M31, ONE};
use obelysk_protocol::transcript::{Blake2s, Digest, HashSuite};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::final_sumcheck::value_rows;
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::{OpeningError, TreeOpening};
use obelysk_protocol::verifier::parsed::{read_proof, verify};
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::prover::commitment::Oracle;
use std::sync::OnceLock;

/// The oracles that carry the multiproofs. Oracles of weights and of values alternate, and the last
/// segment has only values.
const WEIGHT_TREE: usize = 0;
const VALUE_TREE: usize = 1;

/// Returns the toy model with rows so long that some oracles of values are packed with padding,
/// and others are hashed.
fn model() -> IntegerModel {
    let has_both_kinds = |&row_log: &usize| {
        let rows = || honest().circuits.iter().map(|c| value_rows(c, row_log));
        rows().any(|rows| rows < 8) && rows().any(|rows| rows > 8)
    };
    let mut model = toy_without_grinding().model.clone();
    let row_log = (6..14).find(has_both_kinds).unwrap();
    model.descriptor.encoder_mut().unwrap().row_log = row_log as u8;
    model
}

fn register_separate(model: IntegerModel) -> Toy {
    Toy::with_security(model, toy_without_grinding().registered.security)
}

/// Registers a model with joint trees. Its segment digests are the roots of its separate trees,
/// which a verifier must not accept.
fn register_joint(model: IntegerModel) -> Toy {
    let mut toy = register_separate(model);
    let root = JointTree::of_weights(&toy).root();
    let digests = toy.registered.roots.clone();
    let joint = toy.registered.with_joint_root(root);
    toy.registered = joint.with_segment_digests(digests);
    toy
}

fn joint_toy() -> &'static Toy {
    static TOY: OnceLock<Toy> = OnceLock::new();
    TOY.get_or_init(|| register_joint(model()))
}

fn forger(toy: &'static Toy, mode: u8) -> Forger {
    Forger {
        toy,
        mode,
        ..honest().clone()
    }
}

fn honest_proof() -> &'static Proof {
    static PROOF: OnceLock<Proof> = OnceLock::new();
    PROOF.get_or_init(|| prove(&forger(joint_toy(), 2), &NoCheat))
}

fn attempt(cheat: &dyn Cheat) -> Result<(), VerifyError> {
    verdict(joint_toy(), &prove(&forger(joint_toy(), 2), cheat))
}

/// Changes the opened oracles of the honest proof, which no challenge depends on.
fn with_oracles(change: impl FnOnce(&mut Vec<TreeOpening<M31>>)) -> Result<(), VerifyError> {
    let mut proof = honest_proof().clone();
    change(&mut proof.opening.as_mut().unwrap().oracles);
    verdict(joint_toy(), &proof)
}

fn verify_bytes(bytes: &[u8]) -> Result<(), VerifyError> {
    verify_reduced::<Blake2s>(&joint_toy().registered, bytes).map(|_| ())
}

fn merkle_error(oracle: usize, source: MerkleError) -> Result<(), VerifyError> {
    aggregated_error(OpeningError::Oracle { oracle, source })
}

/// Commits to the values with other parts, and proves honestly.
struct Parts<F>(F);

impl<F: Fn(&[&[M31]]) -> Vec<Digest>> Cheat for Parts<F> {
    fn value_parts(&self, symbols: &[&[M31]]) -> Vec<Digest> {
        self.0(symbols)
    }
}

/// Returns the verdict on a proof whose tree of values has `part` of each oracle's symbols.
fn attempt_with_part(part: impl Fn(&[M31]) -> Digest) -> Result<(), VerifyError> {
    attempt(&Parts(|all: &[&[M31]]| {
        all.iter().map(|symbols| part(symbols)).collect()
    }))
}

#[test]
fn honest_proofs_are_accepted_in_every_mode_and_parse_to_themselves() {
    for mode in 0..3 {
        let proof = prove(&forger(joint_toy(), mode), &NoCheat);
        assert_eq!(verdict(joint_toy(), &proof), Ok(()), "mode {mode}");
        let parsed = read_proof::<Blake2s>(&joint_toy().registered, &proof.write());
        assert_eq!(parsed, Ok(proof), "mode {mode}");
    }
}

#[test]
fn mode_0_without_chained_forks_is_rejected_in_the_second_segment() {
    let unchained = Forger {
        unchained: true,
        ..forger(joint_toy(), 0)
    };
    let outcome = verdict(joint_toy(), &prove(&unchained, &NoCheat));
    assert!(
        matches!(outcome, Err(VerifyError::Segment { index: 1, .. })),
        "{outcome:?}"
    );
}

#[test]
fn a_changed_symbol_of_any_oracle_is_rejected_by_its_tree() {
    let count = honest_proof().opening.as_ref().unwrap().oracles.len();
    for oracle in 0..count {
        let is_values = oracle % 2 == 1 || oracle == count - 1;
        let tree = if is_values { VALUE_TREE } else { WEIGHT_TREE };
        let outcome = with_oracles(|oracles| {
            *oracles[oracle].symbols.last_mut().unwrap() += M31::from_u32_unchecked(1);
        });
        assert_eq!(outcome, merkle_error(tree, MerkleError::Root), "{oracle}");
    }
}

#[test]
fn swapping_two_layers_is_rejected() {
    for (first, second, tree) in [(2, 4, WEIGHT_TREE), (3, 5, VALUE_TREE)] {
        let outcome = with_oracles(|oracles| oracles.swap(first, second));
        assert_eq!(outcome, merkle_error(tree, MerkleError::Root));
    }
    let swapped = Parts(|all: &[&[M31]]| {
        let mut parts = NoCheat.value_parts(all);
        parts.swap(1, 2);
        parts
    });
    assert_eq!(
        attempt(&swapped),
        merkle_error(VALUE_TREE, MerkleError::Root)
    );
}

#[test]
fn symbols_swapped_back_to_match_a_swapped_tree_contradict_the_claims() {
    struct Swapped;
    impl Cheat for Swapped {
        fn value_parts(&self, symbols: &[&[M31]]) -> Vec<Digest> {
            let mut parts = NoCheat.value_parts(symbols);
            parts.swap(1, 2);
            parts
        }
        fn trees(&self, trees: &mut Vec<TreeOpening<M31>>) {
            trees.swap(3, 5);
        }
    }
    assert_eq!(
        attempt(&Swapped),
        aggregated_error(OpeningError::Inconsistent { layer: 0 })
    );
}

#[test]
fn a_part_of_the_wrong_kind_or_with_padding_is_rejected() {
    let nonzero_padding = |symbols: &[M31]| {
        let mut part = honest_part(symbols);
        part[31] |= u8::from(symbols.len() < 8);
        part
    };
    type MakePart<'a> = &'a dyn Fn(&[M31]) -> Digest;
    let parts: [MakePart<'_>; 3] = [&Blake2s::leaf, &packed, &nonzero_padding];
    for part in parts {
        assert_eq!(
            attempt_with_part(part),
            merkle_error(VALUE_TREE, MerkleError::Root)
        );
    }
    assert_eq!(attempt_with_part(honest_part), Ok(()));
}

#[test]
fn a_leaf_with_a_part_too_few_or_too_many_is_rejected() {
    for extra_parts in [-1, 1] {
        let resized = Parts(|all: &[&[M31]]| {
            let mut parts = NoCheat.value_parts(all);
            parts.resize(all.len().saturating_add_signed(extra_parts), [0; 32]);
            parts
        });
        assert_eq!(
            attempt(&resized),
            merkle_error(VALUE_TREE, MerkleError::Root)
        );
    }
}

#[test]
fn an_oracle_opened_with_another_number_of_rows_is_rejected() {
    // With 8 symbols a position, a hashed oracle would pass a digest off as a packed part.
    let oracles = &honest_proof().opening.as_ref().unwrap().oracles;
    let rows = value_rows(
        &honest().circuits[1],
        joint_toy().registered.opening().h as usize,
    );
    assert!(rows > 8);
    let positions = oracles[3].symbols.len() / rows;
    for symbols in [0, 8 * positions, rows * positions - 1] {
        let outcome = with_oracles(|oracles| oracles[3].symbols.truncate(symbols));
        assert_eq!(outcome, merkle_error(3, MerkleError::Indices));
    }
}

#[test]
fn a_multiproof_has_one_place_and_one_encoding() {
    let repeated = with_oracles(|oracles| oracles[3].nodes = oracles[VALUE_TREE].nodes.clone());
    assert_eq!(repeated, merkle_error(3, MerkleError::NodeCount));
    for tree in [WEIGHT_TREE, VALUE_TREE] {
        let missing = with_oracles(|oracles| oracles[tree].nodes.clear());
        assert_eq!(missing, merkle_error(tree, MerkleError::NodeCount));
        let changed = with_oracles(|oracles| oracles[tree].nodes[0][0] ^= 1);
        assert_eq!(changed, merkle_error(tree, MerkleError::Root));
    }
}

#[test]
fn values_that_were_changed_after_the_seed_are_rejected() {
    // The root commits to other values of one segment. Everything after the seed uses the true
    // ones.
    for segment in 0..honest().circuits.len() {
        let changed = Parts(|all: &[&[M31]]| {
            let mut other_values = all[segment].to_vec();
            other_values[0] += M31::from_u32_unchecked(1);
            let mut parts = NoCheat.value_parts(all);
            parts[segment] = honest_part(&other_values);
            parts
        });
        assert_eq!(
            attempt(&changed),
            merkle_error(VALUE_TREE, MerkleError::Root)
        );
    }
    let mut replaced_root = honest_proof().clone();
    replaced_root.header.roots[0][0] ^= 1;
    let outcome = verify::<Blake2s>(&joint_toy().registered, &replaced_root);
    assert!(matches!(
        outcome,
        Err(VerifyError::Segment { index: 0, .. })
    ));
}

#[test]
fn other_weights_are_rejected_by_the_registered_root() {
    struct OtherWeights(Toy);
    impl Cheat for OtherWeights {
        fn weights(&self, segment: usize) -> Option<&dyn Oracle<Simd>> {
            self.0.oracles[segment].as_ref().map(|o| o as _)
        }
    }
    let mut changed = model();
    changed.weights.segments[1].matrices[0].data[0] ^= 1;
    let toy = Box::leak(Box::new(Toy {
        model: changed.clone(),
        ..register_joint(model())
    }));
    let forger = Forger {
        toy,
        mode: 2,
        ..Forger::from_model(&changed, &IDS, &IDS)
    };
    let proof = prove(&forger, &OtherWeights(register_separate(changed)));
    assert_eq!(
        verdict(joint_toy(), &proof),
        merkle_error(WEIGHT_TREE, MerkleError::Root)
    );
}

#[test]
fn a_proof_is_rejected_under_the_other_kind_of_registration() {
    let separate_toy: &'static Toy = Box::leak(Box::new(register_separate(model())));
    let separate_proof = prove(&forger(separate_toy, 2), &NoCheat);
    assert_eq!(verdict(separate_toy, &separate_proof), Ok(()));
    for (toy, proof) in [
        (joint_toy(), &separate_proof),
        (separate_toy, honest_proof()),
    ] {
        let mut proof = proof.clone();
        let rejected_field = |proof: &Proof| match verdict(toy, proof) {
            Err(VerifyError::Statement { field, .. }) => field,
            Err(VerifyError::Count { step, .. }) => step,
            outcome => panic!("{outcome:?}"),
        };
        assert_eq!(rejected_field(&proof), "model id");
        proof.header.model_id = toy.registered.id();
        assert_eq!(rejected_field(&proof), "protocol version");
        proof.header.version = toy.registered.proof_version();
        assert_eq!(rejected_field(&proof), "roots");
    }
}

#[test]
fn a_registration_has_one_root_of_weights_that_no_other_tree_shares() {
    let registered = &joint_toy().registered;
    assert_eq!(
        Registered::read(&registered.write()).as_ref(),
        Ok(registered)
    );
    let mut proof = honest_proof().clone();
    proof.header.roots[0] = registered.joint_root().unwrap();
    assert!(matches!(
        verdict(joint_toy(), &proof),
        Err(VerifyError::Input(_))
    ));

    let mut two_roots = registered.clone();
    two_roots.roots[1] = registered.segment_digest(1);
    // Several roots mean layer groups, which have another trailer and another format.
    let bytes = two_roots.write();
    assert!(Registered::read(&[bytes.strip_suffix(b"GRP1").unwrap(), b"JNT1"].concat()).is_err());
    let mut proof = honest_proof().clone();
    proof.header.model_id = two_roots.id();
    let outcome = verify::<Blake2s>(&two_roots, &proof);
    assert!(matches!(
        outcome,
        Err(VerifyError::Statement {
            field: "protocol version",
            ..
        })
    ));
}

#[test]
fn the_end_of_a_registration_is_canonical_and_covered_by_the_id() {
    let registered = &joint_toy().registered;
    let bytes = registered.write();
    let roots_and_trailer = 2 * 33 * registered.roots.len() + 4;
    for offset in bytes.len() - roots_and_trailer..bytes.len() {
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1;
        for changed in [&flipped[..], &bytes[..offset]] {
            if let Ok(other) = Registered::read(changed) {
                assert_eq!(other.write(), changed, "byte {offset}");
                assert_ne!(other.id(), registered.id(), "byte {offset}");
            }
        }
    }
}

#[test]
fn a_changed_round_is_rejected_whether_its_value_is_sent_or_derived() {
    let lookups_error = Err(VerifyError::Segment {
        index: 1,
        source: Box::new(VerifyError::Lookups),
    });
    for value in 0..3 {
        let mut proof = honest_proof().clone();
        proof.segments[1].claims.logup[3].rounds[1].0[value] += ONE;
        let direct = verify::<Blake2s>(&joint_toy().registered, &proof).map(|_| ());
        assert_eq!(direct, lookups_error);
        if value == 2 {
            // The bytes have no place for this value, so they stand for the honest proof.
            assert_eq!(proof.write(), honest_proof().write());
        } else {
            assert_eq!(verify_bytes(&proof.write()), lookups_error);
        }
    }
}

#[test]
fn truncated_extended_and_damaged_bytes_are_rejected() {
    let bytes = honest_proof().write();
    let is_malformed = |bytes: &[u8]| matches!(verify_bytes(bytes), Err(VerifyError::Malformed(_)));
    for offset in (0..bytes.len())
        .step_by(bytes.len() / 40)
        .chain([bytes.len() - 1])
    {
        assert!(is_malformed(&bytes[..offset]), "truncated at {offset}");
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1;
        assert!(verify_bytes(&flipped).is_err(), "byte {offset}");
    }
    assert!(is_malformed(&[&bytes[..], &[0]].concat()));
}

#[test]
fn oversized_counts_are_rejected_before_their_data_is_read() {
    let changes: [fn(&mut TreeOpening<M31>); 2] = [
        |oracle| oracle.symbols = oracle.symbols.repeat(2),
        |oracle| oracle.nodes = vec![[0; 32]; 1 << 10],
    ];
    for change in changes {
        let mut proof = honest_proof().clone();
        change(&mut proof.opening.as_mut().unwrap().oracles[3]);
        let outcome = verify_bytes(&proof.write());
        assert!(
            matches!(&outcome, Err(VerifyError::Malformed(why)) if why.contains("exceeds the bound")),
            "{outcome:?}"
        );
    }
}
