//! Registers toy models with joint trees, and proves them in one process.

use crate::common::{at_half_rate, with_cheap_code, with_threads};
use crate::decoder::fixture::TOY_SECURITY;
use crate::{decoder, int16};
use obelysk_model::IntegerModel;
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::job::{Backend, JobError, LoadedModel};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove, prove_across_devices};
use obelysk_shard::prover::aggregate::join::AggregateError;
use obelysk_shard::registration::{
    Codewords, JointRegistrar, RegisterError, rebuild_segment, register, weight_tree_path,
};
use obelysk_test_models::toy;
use obelysk_test_support::sample;
use tempfile::TempDir;

pub const MODES: [Mode; 3] = [Mode::Sequential, Mode::Forked, Mode::Aggregated];

/// A model with a joint registration, and the folder of its tree.
pub struct JointModel {
    pub model: IntegerModel,
    pub registered: Registered,
    pub dir: TempDir,
}

impl JointModel {
    fn new<S: HashSuite, B: Backend>(backend: &B, model: &IntegerModel) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let security = TOY_SECURITY.joint();
        let registered = register::<S, B>(backend, model, security, [7; 32], dir.path(), &|_| ());
        Self {
            model: model.clone(),
            registered: Registered::read(&registered.unwrap().write()).unwrap(),
            dir,
        }
    }

    /// Loads the model with a cache of one segment.
    pub fn load<S: HashSuite, B: Backend>(&self) -> LoadedModel<S, B> {
        let dir = self.dir.path().to_owned();
        LoadedModel::with_tile_limit(self.registered.clone(), self.model.clone(), dir, 0)
    }

    /// Proves on all backends together, verifies the proof and returns its bytes.
    pub fn proof<S: HashSuite, B: Backend>(
        &self,
        backends: &[B],
        input: &PublicInput,
        mode: Mode,
    ) -> Vec<u8> {
        let models: Vec<_> = backends.iter().map(|_| self.load::<S, B>()).collect();
        let pairs = backends.iter().zip(&models);
        let devices: Vec<_> = pairs
            .map(|(backend, model)| ProverDevice { backend, model })
            .collect();
        let (proof, _) = prove_across_devices(&devices, input, mode, &|_, _, _| ()).unwrap();
        assert_eq!(proof.header.roots.len(), self.registered.groups().count());
        let bytes = proof.write();
        let accepted = verify_reduced::<S>(&self.registered, &bytes).unwrap();
        assert_eq!((&accepted.ids, accepted.mode), (&input.ids, mode));
        bytes
    }
}

/// Returns an encoder with rows of `2^row_log` cells, and its input. Its head has no weights.
pub fn encoder(row_log: u8) -> (IntegerModel, PublicInput) {
    let shape = toy::Shape {
        layers: 1,
        row_log,
        ..toy::SMALL
    };
    let input = PublicInput::text(vec![3, 1, 4]);
    (toy::model_with_shape(5, shape), input)
}

#[test]
#[ignore = "long: proves without layer groups"]
fn every_kind_of_model_proves_in_every_mode_on_any_number_of_devices() {
    let int8 = with_cheap_code(toy::decoder(&decoder::toys::toys()[0]));
    let int8_input = decoder::toys::input(&int8, &[(2, 2)], 0);
    let int16 = toy::int16(&int16::toys::toys()[0]);
    let int16_input = int16::toys::input(&int16, &[(2, 2)], 0);
    let backends = [(); 5].map(|()| Simd::default());
    for (model, input) in [encoder(14), (int8, int8_input), (int16, int16_input)] {
        let joint = JointModel::new::<Blake2s, _>(&backends[0], &model);
        for (mode, devices) in sample(1, MODES.into_iter().zip([2, 5, 3])) {
            let alone = joint.proof::<Blake2s, _>(&backends[..1], &input, mode);
            let together = joint.proof::<Blake2s, _>(&backends[..devices], &input, mode);
            assert!(alone == together, "{mode:?} on {devices} devices");
        }
    }
}

#[test]
#[ignore = "slow"]
fn bytes_depend_neither_on_the_backend_nor_on_the_threads() {
    let (model, input) = encoder(9);
    let reference = JointModel::new::<Blake2s, _>(&Reference, &model);
    let expected = reference.proof::<Blake2s, _>(&[Reference], &input, Mode::Aggregated);
    for (simd, threads) in Simd::all().into_iter().zip([3, 1, 2]) {
        let proof = with_threads(threads, || {
            let joint = JointModel::new::<Blake2s, _>(&simd, &model);
            joint.proof::<Blake2s, _>(&[simd], &input, Mode::Aggregated)
        });
        assert!(proof == expected, "{threads} threads");
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn a_proof_under_poseidon_opens_the_function_tables_once() {
    let (model, input) = encoder(10);
    let backends = [Simd::default()];
    let joint = JointModel::new::<Poseidon252, _>(&backends[0], &model);
    assert!(joint.registered.tables.is_some());
    joint.proof::<Poseidon252, _>(&backends, &input, Mode::Aggregated);
}

#[test]
fn other_weights_or_a_damaged_tree_give_no_proof() {
    let backend = Simd::default();
    let (model, input) = encoder(9);
    let mut joint = JointModel::new::<Blake2s, _>(&backend, &model);
    let failure = |joint: &JointModel| prove(&backend, &joint.load::<Blake2s, _>(), &input).err();
    let check_layer = |joint: &JointModel| {
        let JointModel {
            model,
            registered,
            dir,
        } = joint;
        rebuild_segment::<Blake2s, _>(&backend, model, registered, dir.path(), Codewords::Kept, 1)
    };
    let is_mismatch = |error| {
        matches!(
            error,
            Some(JobError::Aggregate(AggregateError::Answer { .. }))
        )
    };
    check_layer(&joint).unwrap();

    let weight = &mut joint.model.weights.segments[1].matrices[0].data[0];
    *weight = i8::from(*weight == 0);
    assert!(matches!(
        check_layer(&joint),
        Err(RegisterError::Weights { segment: 1 })
    ));
    assert!(is_mismatch(failure(&joint)));
    joint.model = model;

    let path = weight_tree_path(joint.dir.path());
    let mut tree = std::fs::read(&path).unwrap();
    let leaves = 64..tree.len() / 2;
    tree[leaves].fill(0);
    std::fs::write(&path, &tree).unwrap();
    assert!(is_mismatch(failure(&joint)));

    std::fs::write(&path, &tree[..100]).unwrap();
    assert!(matches!(failure(&joint), Some(JobError::Register(_))));
}

fn assert_resumes_from_every_checkpoint<S: HashSuite>() {
    let backend = Simd::default();
    let model = at_half_rate(toy::model(5), toy::SMALL.row_log);
    let expected = JointModel::new::<S, _>(&backend, &model);
    let mut registrar = JointRegistrar::<S>::new(&model).unwrap();
    let mut checkpoints = Vec::new();
    while !registrar.is_complete() {
        registrar.commit_next(&backend).unwrap();
        checkpoints.extend(registrar.checkpoint());
    }
    assert!(checkpoints.len() > 1);
    for checkpoint in checkpoints {
        let mut resumed = JointRegistrar::<S>::new(&model).unwrap();
        assert_eq!(resumed.resume(&checkpoint[..checkpoint.len() - 1]), None);
        assert!(resumed.resume(&checkpoint) > Some(0));
        while !resumed.is_complete() {
            resumed.commit_next(&backend).unwrap();
        }
        let registered = resumed.finish(&backend, TOY_SECURITY, [7; 32], expected.dir.path());
        assert!(registered.unwrap() == expected.registered);
    }
}

#[test]
#[ignore = "slow"]
fn an_interrupted_registration_resumes_to_the_same_tree() {
    assert_resumes_from_every_checkpoint::<Blake2s>();
    assert_resumes_from_every_checkpoint::<Poseidon252>();
}
