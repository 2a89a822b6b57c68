//! Registers toy models with layer groups, and proves them in one process and step by step.

use crate::common::{at_half_rate, with_cheap_code};
use crate::decoder;
use crate::decoder::fixture::TOY_SECURITY;
use crate::int16::long;
use crate::int16::toys::{input, toys};
use crate::joint::{JointModel, MODES, encoder};
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::{LazyStatement, verify_bytes};
use obelysk_protocol::verifier::groups::{self, Groups, GroupsError};
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_protocol::verifier::size::expected_bytes;
use obelysk_shard::group::{GroupProver, HiddenState, ProofSeed, ProverDevice};
use obelysk_shard::job::JobError;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove;
use obelysk_shard::registration::{RegisterError, group_tree_path, rebuild_group, register_groups};
use obelysk_test_models::toy::{self, Int16Toy, all_features, int16_with_features, slices};
use obelysk_test_support::sample;
use std::fs;
use std::sync::Mutex;

const GOLDEN: &str = "../../tests/golden/groups-1/proofs";

pub fn grouped<S: HashSuite>(
    model: IntegerModel,
    sizes: &[usize],
    security: SecurityParams,
) -> JointModel {
    let dir = tempfile::tempdir().unwrap();
    let groups = Groups::from_sizes(sizes.iter().copied()).unwrap();
    let registered = register_groups::<S, _>(
        &Simd::default(),
        &model,
        &groups,
        security,
        [7; 32],
        dir.path(),
        &|_| (),
    );
    let registered = Registered::read(&registered.unwrap().write()).unwrap();
    assert_eq!(registered.groups(), groups);
    JointModel {
        model,
        registered,
        dir,
    }
}

pub fn proof<S: HashSuite>(model: &JointModel, input: &PublicInput) -> Vec<u8> {
    model.proof::<S, _>(&[Simd::default()], input, Mode::Aggregated)
}

pub fn int16_toy(layers: usize) -> IntegerModel {
    at_half_rate(
        toy::int16(&Int16Toy {
            layers,
            ..toys()[2]
        }),
        13,
    )
}

#[test]
#[ignore = "slow"]
fn every_kind_of_model_has_the_same_bytes_on_any_number_of_devices() {
    let int8 = with_cheap_code(toy::decoder(&decoder::toys::toys()[0]));
    let int8_input = decoder::toys::input(&int8, &[(2, 2)], 0);
    let int16_input = input(&int16_toy(3), &[(66, 2)], 0);
    let backends = [(); 5].map(|()| Simd::default());
    for (model, input) in [encoder(12), (int8, int8_input), (int16_toy(3), int16_input)] {
        let sizes = [model.descriptor.layer_count(), 2];
        let model = grouped::<Blake2s>(model, &sizes, TOY_SECURITY);
        for (mode, devices) in sample(2, MODES.into_iter().zip([5, 2, 3])) {
            let alone = model.proof::<Blake2s, _>(&backends[..1], &input, mode);
            let together = model.proof::<Blake2s, _>(&backends[..devices], &input, mode);
            assert!(alone == together, "{mode:?} on {devices} devices");
        }
    }
}

#[test]
fn pieces_that_are_proved_without_a_cache_assemble_to_the_same_proof() {
    let model = grouped::<Blake2s>(int16_toy(3), &[3, 1, 1], TOY_SECURITY.stretched());
    let registered = &model.registered;
    let input = input(&model.model, &[(3, 2)], 0);
    let backend = &Simd::default();
    let devices = [ProverDevice {
        backend,
        model: &model.load::<Blake2s, _>(),
    }];
    let layout = registered.layout(input.tokens());
    let prover = |group| {
        GroupProver::new(&devices, group)
            .unwrap()
            .with_cache_bytes(0)
    };

    let state = Mutex::new(Vec::new());
    let commit = |group| {
        let received = HiddenState::new(state.lock().unwrap().clone());
        let send = |output: HiddenState<Simd>| *state.lock().unwrap() = output.values().to_vec();
        prover(group).commit(&input, received, &send).unwrap()
    };
    let committed: Vec<_> = layout.groups().iter().map(commit).collect();
    assert!(committed.iter().all(|group| group.witness_bytes() == 0));
    let roots: Vec<_> = committed.iter().map(|group| group.roots()[0]).collect();
    let statement = LazyStatement::new::<Blake2s>(registered, input.clone(), 2).unwrap();
    let seed = ProofSeed::draw(backend, registered, &statement, &roots);
    let mut pieces = Vec::new();
    for (group, committed) in layout.groups().iter().zip(committed).rev() {
        let piece = prover(group)
            .prove(&statement, &seed, committed)
            .unwrap()
            .0
            .write();
        group
            .verify_piece::<Blake2s>(
                registered,
                &statement,
                seed.seed(),
                roots[group.index()],
                &piece,
            )
            .unwrap();
        pieces.insert(0, piece);
    }
    let pieces: Vec<_> = pieces.iter().map(Vec::as_slice).collect();
    let assembled = groups::join_pieces(registered, seed.header(registered, &statement), &pieces);
    assert!(assembled.unwrap() == proof::<Blake2s>(&model, &input));
}

#[test]
#[ignore = "slow"]
fn every_group_opens_the_function_tables_under_poseidon() {
    let (model, input) = encoder(10);
    let model = grouped::<Poseidon252>(model, &[1, 2], TOY_SECURITY);
    assert!(model.registered.tables.is_some());
    proof::<Poseidon252>(&model, &input);
}

#[test]
#[ignore = "slow"]
fn passes_stay_in_their_layers_group() {
    let model = grouped::<Blake2s>(
        at_half_rate(toy::int16(&long::toy(2)), 16),
        &[2, 2],
        TOY_SECURITY,
    );
    let input = input(&model.model, &[(512, 1); 9], 1);
    let layout = model.registered.layout(input.tokens());
    assert_eq!(layout.groups()[1].spans(), [3..4, 4..5, 5..6]);
    proof::<Blake2s>(&model, &input);
}

#[test]
fn spans_are_even_and_shorten_as_the_text_grows() {
    let model = grouped::<Blake2s>(int16_toy(12), &[12, 2], TOY_SECURITY);
    let lengths = |tokens| -> Vec<_> {
        model
            .registered
            .layout(tokens)
            .spans()
            .map(|span| span.len())
            .collect()
    };
    assert_eq!(lengths(1), [1, 6, 5, 1, 1]);
    assert_eq!(lengths(512), [1, 2, 2, 2, 2, 2, 1, 1, 1]);
    assert_eq!(lengths(1024), [1; 14]);
}

#[test]
fn any_number_of_groups_up_to_the_segments_with_weights_can_be_chosen() {
    for (model, max) in [(int16_toy(1), 12), (encoder(10).0, 11)] {
        let choose = |count| groups::choose(&model.descriptor, 10, Some(count));
        for count in 1..=max {
            let groups = choose(count).unwrap().groups;
            assert_eq!(
                (groups.count(), groups.group_of(11)),
                (count, Some(count - 1))
            );
            assert!(
                groups
                    .ranges()
                    .iter()
                    .all(|group| group.start < group.end.min(max))
            );
        }
        for requested in [0, max + 1] {
            assert_eq!(
                choose(requested),
                Err(GroupsError::Count { requested, max })
            );
        }
    }
}

#[test]
fn a_groups_tree_is_rebuilt_only_from_the_registered_weights() {
    let backend = Simd::default();
    let mut model = grouped::<Blake2s>(int16_toy(2), &[1, 3], TOY_SECURITY);
    let input = input(&model.model, &[(1, 1)], 0);
    let rebuild = |model: &JointModel| {
        rebuild_group::<Blake2s, _>(
            &backend,
            &model.model,
            &model.registered,
            model.dir.path(),
            1,
        )
    };
    let path = group_tree_path(model.dir.path(), 1);
    let tree = fs::read(&path).unwrap();
    fs::remove_file(&path).unwrap();
    assert!(matches!(
        prove(&backend, &model.load::<Blake2s, _>(), &input),
        Err(JobError::Register(_))
    ));
    rebuild(&model).unwrap();
    assert!(fs::read(&path).unwrap() == tree);

    let weight = &mut model.model.weights.segments[2].matrices[0].data[0];
    *weight = i8::from(*weight == 0);
    assert!(matches!(
        rebuild(&model),
        Err(RegisterError::Weights { segment: 2 })
    ));
}

/// Returns a model with slices, experts and all other features, merged in two groups, and a sampled
/// answer.
fn with_features() -> (JointModel, PublicInput) {
    let toy = Int16Toy {
        layers: 5,
        fraction: Some(24),
        ..toys()[0]
    };
    let features = [&slices(&toy)[..], &[all_features(&toy)]].concat();
    let model = at_half_rate(int16_with_features(&toy, &features), 14);
    let input = input(&model, &[(2, 2)], 1);
    (
        grouped::<Blake2s>(model, &[4, 3], SecurityParams::standard(1)),
        input,
    )
}

#[test]
fn merged_features_give_the_golden_proof_of_the_expected_size() {
    let (model, input) = with_features();
    let golden = fs::read(format!("{GOLDEN}/features-2.obk")).unwrap();
    assert!(model.registered.write() == fs::read(format!("{GOLDEN}/registered.obr")).unwrap());
    assert!(
        verify_bytes::<Blake2s>(&model.registered, &golden)
            .unwrap()
            .security_bits
            >= 100.0
    );
    assert!(proof::<Blake2s>(&model, &input) == golden);
    let statement = LazyStatement::new::<Blake2s>(&model.registered, input, 2).unwrap();
    let expected = expected_bytes(&model.registered, &statement).unwrap();
    assert!(
        expected.abs_diff(golden.len() as u64) < expected / 30,
        "{expected}"
    );
}

#[test]
#[ignore = "writes golden files"]
fn write_golden_proof_with_groups() {
    let (model, input) = with_features();
    fs::create_dir_all("../../tests/golden/new").unwrap();
    fs::write(
        "../../tests/golden/new/registered.obr",
        model.registered.write(),
    )
    .unwrap();
    fs::write(
        "../../tests/golden/new/features-2.obk",
        proof::<Blake2s>(&model, &input),
    )
    .unwrap();
}
