//! Attacks on layer groups: on the boundaries within and between them, on shared tables, on the rows
//! of merged layers, on the groups' order and transcripts, and on their bytes.

use crate::aggregated_forger::{NoCheat, aggregated_error};
use crate::groups_forger::{GroupCheat, Pieces, prove};
use crate::harness::{Forger, segment_error};
use crate::int16_forger::{Case, Stage, forger, recompute};
use crate::recorded::assert_agrees;
use obelysk_model::IntegerModel;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::Circuit;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Model};
use obelysk_protocol::circuit::merge::merge;
use obelysk_protocol::field::{M31, signed};
use obelysk_protocol::transcript::{Blake2s, Digest, Seed, Transcript};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::groups::{
    AssembleError, GroupProof, Groups, GroupsError, join_pieces, opening_fork,
};
use obelysk_protocol::verifier::merkle::MerkleError;
use obelysk_protocol::verifier::opening::OpeningError;
use obelysk_protocol::verifier::parsed::{read_proof, verify};
use obelysk_protocol::verifier::proof::Proof;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_test_models::reference::int16::run_reference;
use obelysk_test_support::quick_or_long;
use std::ops::Range;
use std::sync::LazyLock;

/// The embedding, two groups of two merged layers, and the head.
const SIZES: [usize; 4] = [1, 2, 2, 1];
const VIOLATED: VerifyError = VerifyError::FinalClaim("constraints, lookups and relations");

fn int16_mut(model: &mut IntegerModel) -> &mut Int16Model {
    let Descriptor::Int16(model) = &mut model.descriptor else {
        unreachable!()
    };
    model
}

/// Returns a toy whose layers all have the same activation.
fn uniform_model() -> IntegerModel {
    let mut model = toy::int16(&Int16Toy {
        layers: 4,
        ..Int16Toy::default()
    });
    int16_mut(&mut model).row_log = 10;
    int16_mut(&mut model).blowup_log = 1;
    model
}

/// The model under attack. Its second layer has an activation of its own.
static CASE: LazyLock<Case> = LazyLock::new(|| {
    let mut model = uniform_model();
    std::sync::Arc::make_mut(&mut int16_mut(&mut model).layers[1].activation)
        .iter_mut()
        .for_each(|entry| *entry -= 1);
    Case::new(model, &[(3, 1)])
});
static WITNESS: LazyLock<Forger> = LazyLock::new(|| forger(&CASE, &CASE.honest_trace));
pub static HONEST: LazyLock<Pieces> = LazyLock::new(|| prove(&WITNESS, &SIZES, &NoCheat));

fn verify_bytes(bytes: &[u8]) -> Result<(), VerifyError> {
    verify_reduced::<Blake2s>(&HONEST.registered, bytes).map(drop)
}

/// Verifies a proof as a struct and as bytes, with the same result.
fn verdict(proof: &Proof) -> Result<(), VerifyError> {
    let direct = verify::<Blake2s>(&HONEST.registered, proof).map(drop);
    assert_eq!(direct, verify_bytes(&proof.write()));
    assert_agrees(&HONEST.registered, proof, &direct);
    direct
}

fn piece_verdict(pieces: &Pieces, group: usize, bytes: &[u8]) -> Result<(), VerifyError> {
    let Pieces {
        registered,
        statement,
        seed,
        header,
        ..
    } = pieces;
    let layout = registered.layout(statement.input.tokens());
    layout.groups()[group]
        .verify_piece::<Blake2s>(registered, statement, seed, header.roots[group], bytes)
        .map(drop)
}

fn assembled(pieces: &Pieces) -> Result<Vec<u8>, AssembleError> {
    let bytes: Vec<_> = pieces.groups.iter().map(GroupProof::write).collect();
    let bytes: Vec<_> = bytes.iter().map(Vec::as_slice).collect();
    join_pieces(&pieces.registered, pieces.header.clone(), &bytes)
}

/// Asserts that the proof and this group's piece are both rejected for this reason.
#[track_caller]
fn assert_rejected(pieces: &Pieces, group: usize, reason: Result<(), VerifyError>) {
    assert_eq!(verdict(&pieces.proof()), reason);
    assert_eq!(
        piece_verdict(pieces, group, &pieces.groups[group].write()),
        reason
    );
}

fn wrong_root(oracle: usize) -> Result<(), VerifyError> {
    aggregated_error(OpeningError::Oracle {
        oracle,
        source: MerkleError::Root,
    })
}

/// Returns a witness in which every layer is valid, but the one after `layer` starts from a false state.
fn with_jump_after(layer: usize) -> Forger {
    let mut trace = CASE.honest_trace.clone();
    trace.layers[layer].ffn.x[0] += 1;
    recompute(&CASE, &mut trace, layer, Stage::Out);
    let mut forged = forger(&CASE, &trace);
    forged.columns[layer + 1].clone_from(&WITNESS.columns[layer + 1]);
    forged
}

#[test]
fn honest_pieces_verify_alone_and_assemble_to_a_valid_proof() {
    let proof = HONEST.proof();
    assert_eq!((proof.header.version, proof.segments.len()), (4, 4));
    assert_eq!(verdict(&proof), Ok(()));
    for (group, piece) in HONEST.groups.iter().enumerate() {
        assert_eq!(piece_verdict(&HONEST, group, &piece.write()), Ok(()));
    }
    assert!(assembled(&HONEST) == Ok(proof.write()));
    assert!(read_proof::<Blake2s>(&HONEST.registered, &proof.write()) == Ok(proof));
}

#[test]
fn a_false_state_between_merged_layers_is_rejected() {
    assert_rejected(
        &prove(&with_jump_after(0), &SIZES, &NoCheat),
        1,
        segment_error(1, VIOLATED),
    );
}

#[test]
fn valid_groups_that_disagree_about_their_boundary_form_no_proof() {
    let mut pieces = prove(&with_jump_after(1), &SIZES, &NoCheat);
    for group in [1, 2] {
        assert_eq!(
            piece_verdict(&pieces, group, &pieces.groups[group].write()),
            Ok(())
        );
    }
    assert_eq!(assembled(&pieces), Err(AssembleError::Boundary(2)));
    // A proof has the values once, so they contradict one side or the other.
    assert!(matches!(
        verdict(&pieces.proof()),
        Err(VerifyError::Segment { index: 3, .. })
    ));
    pieces.groups[1].boundaries[1] = pieces.groups[2].boundaries[0].clone();
    assert!(matches!(
        verdict(&pieces.proof()),
        Err(VerifyError::Segment { index: 1, .. })
    ));
}

#[test]
fn a_layer_cannot_use_the_table_of_the_layer_that_it_is_merged_with() {
    struct CountInFirstTable;
    impl GroupCheat for CountInFirstTable {
        fn columns(&self, span: &Range<usize>, circuit: &Circuit, columns: &mut [Vec<M31>]) {
            let activations = circuit
                .tables
                .iter()
                .filter(|t| t.name.ends_with(".activation"));
            let counts: Vec<_> = activations.map(|t| t.multiplicity as usize).collect();
            // Equal tables are shared, and unequal ones are not.
            assert_eq!(counts.len(), [0, 2, 0, 1, 0, 0][span.start]);
            if let [first, second] = counts[..] {
                let moved = std::mem::replace(&mut columns[second], vec![signed(0); 1 << 16]);
                columns[first]
                    .iter_mut()
                    .zip(moved)
                    .for_each(|(sum, count)| *sum += count);
            }
        }
    }
    let uniform = Box::leak(Box::new(Case::new(uniform_model(), &[(3, 1)])));
    let forged = Forger {
        columns: forger(uniform, &uniform.honest_trace).columns,
        ..WITNESS.clone()
    };
    assert_rejected(
        &prove(&forged, &SIZES, &CountInFirstTable),
        1,
        segment_error(1, VerifyError::Lookups),
    );
}

#[test]
fn merging_refuses_p_lookups_in_one_table_and_unmatched_boundaries() {
    let layers = || WITNESS.circuits[1..3].to_vec();
    let refusal = |layers| merge(layers, 10).unwrap_err().to_string();
    let mut crowded = layers();
    for layer in &mut crowded {
        let tables = &layer.tables;
        layer
            .lookups
            .iter_mut()
            .find(|lookup| tables[lookup.table].is_range())
            .unwrap()
            .log_size = 30;
    }
    assert!(refusal(crowded).contains("p or more lookups"));
    for (layer, relation) in [(0, "boundary_out.0"), (1, "boundary_in.0")] {
        let mut untied = layers();
        untied[layer].relations.retain(|r| r.name != relation);
        assert!(refusal(untied).contains("does not match"));
    }
}

#[test]
fn the_weights_of_another_layer_are_rejected_within_and_across_groups() {
    struct Weights(IntegerModel);
    impl GroupCheat for Weights {
        fn weights<'a>(&'a self, _: &'a IntegerModel) -> &'a IntegerModel {
            &self.0
        }
    }
    for other in [1, 3] {
        let mut model = CASE.toy.model.clone();
        model.weights.segments.swap(2, other);
        let mut trace = run_reference(&model, &CASE.input).unwrap();
        trace.head.clone_from(&CASE.honest_trace.head);
        assert_rejected(
            &prove(&forger(&CASE, &trace), &SIZES, &Weights(model)),
            1,
            wrong_root(0),
        );
    }
}

#[test]
fn every_opened_row_of_merged_weights_is_bound_to_its_position() {
    let changes: [fn(&mut [M31]); 3] = [
        |symbols| symbols.rotate_left(1),
        |symbols| symbols[0] += signed(1),
        |symbols| *symbols.last_mut().unwrap() += signed(1),
    ];
    for change in changes {
        let mut pieces = HONEST.clone();
        change(&mut pieces.groups[1].opening.as_mut().unwrap().oracles[0].symbols);
        assert_rejected(&pieces, 1, wrong_root(0));
    }
}

#[test]
fn values_must_be_under_their_own_groups_root_before_the_seed() {
    struct SwappedRoots;
    impl GroupCheat for SwappedRoots {
        fn roots(&self, roots: &mut [Digest]) {
            roots.swap(1, 2);
        }
    }
    assert_rejected(&prove(&WITNESS, &SIZES, &SwappedRoots), 1, wrong_root(1));

    // The last group's root enters the first group's challenges.
    let mut pieces = HONEST.clone();
    pieces.header.roots[3][0] ^= 1;
    assert!(matches!(
        verdict(&pieces.proof()),
        Err(VerifyError::Segment { index: 0, .. })
    ));

    pieces.header.roots[3] = HONEST.registered.group_roots()[3];
    let reason = "the root of the values is a root of the registration";
    assert_rejected(&pieces, 3, Err(VerifyError::Input(reason.to_owned())));
}

#[test]
fn an_opening_must_follow_its_groups_index_and_closing_digests() {
    struct FirstFork;
    impl GroupCheat for FirstFork {
        fn fork(&self, model: &Registered, seed: &Seed, _: usize) -> Transcript<Blake2s> {
            opening_fork(model, seed, 0)
        }
    }
    struct NoDigests;
    impl GroupCheat for NoDigests {
        fn closing_digests(&self, digests: &mut Vec<Digest>) {
            digests.clear();
        }
    }
    for cheat in [&FirstFork as &dyn GroupCheat, &NoDigests] {
        assert_rejected(
            &prove(&WITNESS, &SIZES, cheat),
            1,
            aggregated_error(OpeningError::Joint),
        );
    }
}

#[test]
fn swapped_repeated_missing_and_unopened_groups_are_rejected() {
    let changes: [fn(&mut Vec<GroupProof>); 5] = [
        |groups| groups.swap(1, 2),
        |groups| groups[2] = groups[1].clone(),
        |groups| drop(groups.remove(2)),
        |groups| drop(groups.pop()),
        |groups| groups[3].opening = None,
    ];
    for (case, change) in changes.into_iter().enumerate() {
        let mut pieces = HONEST.clone();
        change(&mut pieces.groups);
        assert!(
            verify::<Blake2s>(&pieces.registered, &pieces.proof()).is_err(),
            "{case}"
        );
        assert!(verify_bytes(&pieces.proof().write()).is_err(), "{case}");
    }
    assert!(piece_verdict(&HONEST, 1, &HONEST.groups[2].write()).is_err());
}

#[test]
fn the_id_fixes_the_groups_and_the_format() {
    let registered = &HONEST.registered;
    assert!(Registered::read(&registered.write()).as_ref() == Ok(registered));
    let rejected_field = |model: &Registered, proof: &Proof| match verify::<Blake2s>(model, proof) {
        Err(VerifyError::Statement { field, .. }) => field,
        outcome => panic!("{outcome:?}"),
    };
    let mut proof = HONEST.proof();
    let mut roots = registered.group_roots();
    let shifted = Groups::from_sizes([1, 3, 1, 1]).unwrap();
    let regroup = |roots: &[Digest]| registered.clone().with_group_roots(&shifted, roots);
    assert_eq!(
        rejected_field(&regroup(&roots).unwrap(), &proof),
        "model id"
    );
    for version in [2, 3] {
        proof.header.version = version;
        assert_eq!(rejected_field(registered, &proof), "protocol version");
    }
    roots[2] = roots[1];
    assert_eq!(regroup(&roots).err(), Some(GroupsError::Roots));

    let one_group = registered.clone().with_joint_root(roots[0]).write();
    assert!(
        Registered::read(&[one_group.strip_suffix(b"JNT1").unwrap(), b"GRP1"].concat()).is_err()
    );

    let mut rootless_layer = HONEST.clone();
    rootless_layer.registered.roots[2] = None;
    assert!(matches!(
        piece_verdict(&rootless_layer, 1, &HONEST.groups[1].write()),
        Err(VerifyError::Input(_))
    ));
}

#[test]
fn a_damaged_truncated_or_oversized_piece_is_rejected() {
    let bytes = HONEST.groups[1].write();
    let is_malformed = |bytes: &[u8]| {
        matches!(
            piece_verdict(&HONEST, 1, bytes),
            Err(VerifyError::Malformed(_))
        )
    };
    for offset in (0..bytes.len()).step_by(bytes.len() / quick_or_long(20, 2000)) {
        assert!(is_malformed(&bytes[..offset]), "truncated at {offset}");
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1;
        assert!(
            piece_verdict(&HONEST, 1, &flipped).is_err(),
            "byte {offset}"
        );
    }
    assert!(is_malformed(&[&bytes[..], &[0]].concat()));
    let mut oversized = HONEST.groups[1].clone();
    oversized.opening.as_mut().unwrap().oracles[1].nodes = vec![[0; 32]; 1 << 12];
    assert!(is_malformed(&oversized.write()));
}
