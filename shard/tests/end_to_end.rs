//! End-to-end tests in one process: a toy model is registered and proved, and the proof is
//! serialised, parsed and verified.

use crate::common::{with_cheap_code, with_threads};
use obelysk_model::{IntegerModel, StoredModel, toy};
use obelysk_protocol::circuit::PublicInput;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::job::{Backend, JobError, LoadedModel};
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove, prove_across_devices, prove_with_mode};
use obelysk_shard::registration::{Codewords, register, register_with_codewords};
use obelysk_test_support::sample;
use std::sync::Mutex;

/// Few queries and little grinding (proof of work), so that the tests are fast.
const TOY_SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};

fn forked_proof<S: HashSuite, B: Backend>(backend: &B, ids: &[u32]) -> Vec<u8> {
    proof_in_mode::<S, B>(backend, ids, Mode::Forked)
}

fn proof_in_mode<S: HashSuite, B: Backend>(backend: &B, ids: &[u32], mode: Mode) -> Vec<u8> {
    verified_proofs::<S, B>(backend, toy::model(5), ids, &[mode]).remove(0)
}

/// Returns a model for the tests on the slow reference backend.
fn one_layer_model() -> IntegerModel {
    toy::model_with_shape(
        5,
        toy::Shape {
            layers: 1,
            ..toy::SMALL
        },
    )
}

fn one_layer_proof<B: Backend>(backend: &B, ids: &[u32], mode: Mode) -> Vec<u8> {
    verified_proofs::<Blake2s, B>(backend, one_layer_model(), ids, &[mode]).remove(0)
}

/// Registers the model once, then proves and verifies it in each of `modes`. Returns the serialised
/// proofs.
fn verified_proofs<S: HashSuite, B: Backend>(
    backend: &B,
    model: IntegerModel,
    ids: &[u32],
    modes: &[Mode],
) -> Vec<Vec<u8>> {
    let dir = tempfile::tempdir().unwrap();
    let registered =
        register::<S, B>(backend, &model, TOY_SECURITY, [7; 32], dir.path(), &|_| ()).unwrap();
    let loaded = LoadedModel::<S, B>::new(registered.clone(), model, dir.path().to_path_buf());
    let prove_in_mode = |&mode: &Mode| {
        let (proof, _) = prove_with_mode(
            backend,
            &loaded,
            &PublicInput::text(ids.to_vec()),
            mode,
            &|_, _, _| (),
        )
        .unwrap();
        let bytes = proof.write();
        let accepted = verify_reduced::<S>(&registered, &bytes).unwrap();
        assert_eq!((accepted.ids.as_slice(), accepted.mode), (ids, mode));
        bytes
    };
    modes.iter().map(prove_in_mode).collect()
}

#[test]
fn weights_from_disk_and_recomputed_codewords_give_the_same_proof() {
    let backend = Simd::default();
    let ids = &[3, 1, 4, 1, 5];
    let expected = forked_proof::<Blake2s, _>(&backend, ids);
    let source = tempfile::tempdir().unwrap();
    let dir = tempfile::tempdir().unwrap();
    toy::model(5).save(source.path(), None).unwrap();
    // With a cache limit of zero, every segment is read from disk each time it is needed.
    let stored_model = StoredModel::open(source.path(), 0).unwrap();

    let registered = register_with_codewords::<Blake2s, _>(
        &backend,
        &stored_model,
        TOY_SECURITY,
        [7; 32],
        dir.path(),
        Codewords::Recomputed,
        &|_| (),
    )
    .unwrap();
    let loaded = LoadedModel::<Blake2s, _>::with_tile_limit(
        registered,
        stored_model,
        dir.path().to_path_buf(),
        0,
    );
    let (proof, _) = prove(&backend, &loaded, &PublicInput::text(ids.to_vec())).unwrap();
    assert!(proof.write() == expected);
    // The aggregated opening reads the codewords again. Compare codewords stored in a file with
    // codewords recomputed after a segment's weights were evicted.
    let input = PublicInput::text(ids.to_vec());
    let (proof, _) =
        prove_with_mode(&backend, &loaded, &input, Mode::Aggregated, &|_, _, _| ()).unwrap();
    assert!(proof.write() == proof_in_mode::<Blake2s, _>(&backend, ids, Mode::Aggregated));
}

#[test]
#[ignore = "long: proves without layer groups"]
fn proving_on_several_devices_gives_the_same_proof() {
    let model = toy::model(5);
    let input = PublicInput::text(vec![3, 1, 4, 1, 5]);
    let dir = tempfile::tempdir().unwrap();
    let backend = Simd::default();
    let registered =
        register::<Blake2s, _>(&backend, &model, TOY_SECURITY, [7; 32], dir.path(), &|_| ())
            .unwrap();
    let load = |_| {
        LoadedModel::<Blake2s, Simd>::new(
            registered.clone(),
            model.clone(),
            dir.path().to_path_buf(),
        )
    };
    // Also covers more devices than segments.
    let backends = [(); 7].map(|()| Simd::default());
    let loaded: Vec<_> = (0..backends.len()).map(load).collect();
    let devices: Vec<_> = backends
        .iter()
        .zip(&loaded)
        .map(|(backend, model)| ProverDevice { backend, model })
        .collect();
    for mode in [Mode::Sequential, Mode::Forked, Mode::Aggregated] {
        let expected = proof_in_mode::<Blake2s, _>(&backend, &input.ids, mode);
        for device_count in sample(1, [2, 3, devices.len()]) {
            let progress_events = Mutex::new(Vec::new());
            let on_progress = |phase: &'static str, n, total| {
                progress_events.lock().unwrap().push((phase, n, total))
            };
            let (proof, _) =
                prove_across_devices(&devices[..device_count], &input, mode, &on_progress).unwrap();
            assert!(
                proof.write() == expected,
                "{mode:?} on {device_count} devices"
            );
            let segments = proof.segments.len();
            let mut progress_events = progress_events.into_inner().unwrap();
            progress_events.sort_unstable();
            assert!(
                progress_events.into_iter().eq(["commit", "prove"]
                    .iter()
                    .flat_map(|&p| (1..=segments).map(move |n| (p, n, segments))))
            );
        }
    }
    assert!(matches!(
        prove_across_devices::<Blake2s, Simd>(&[], &input, Mode::Forked, &|_, _, _| ()),
        Err(JobError::Place)
    ));
}

#[test]
#[ignore = "long: proves without layer groups"]
fn every_mode_proves_and_all_differ() {
    let ids = &[1, 2, 3, 4, 5];
    let proofs = [Mode::Sequential, Mode::Forked, Mode::Aggregated]
        .map(|mode| proof_in_mode::<Blake2s, _>(&Simd::default(), ids, mode));
    assert!(proofs[0] != proofs[1] && proofs[1] != proofs[2] && proofs[2] != proofs[0]);
}

#[test]
#[ignore = "long: proves without layer groups"]
fn aggregated_proof_is_identical_for_any_backend_and_thread_count() {
    let ids = &[5, 6, 7];
    let reference = one_layer_proof(&Reference, ids, Mode::Aggregated);
    for simd in Simd::all() {
        for threads in sample(1, [1, 2, 3]) {
            let proof = with_threads(threads, || one_layer_proof(&simd, ids, Mode::Aggregated));
            assert!(proof == reference, "{simd:?}, {threads} threads");
        }
    }
}

#[test]
#[ignore = "long: the reference backend hashes slowly, and the decoders also prove under Poseidon"]
fn a_toy_proof_verifies_under_poseidon() {
    verified_proofs::<Poseidon252, _>(
        &Reference,
        with_cheap_code(one_layer_model()),
        &[1, 2, 3],
        &[Mode::Forked, Mode::Aggregated],
    );
}

#[test]
fn both_backends_write_the_same_proof() {
    for ids in sample(
        1,
        [
            &[1u32, 2, 3, 4][..],
            &[5, 6, 7],
            &[8],
            &[1, 2, 3, 4, 5, 6, 7, 8],
        ],
    ) {
        assert!(
            one_layer_proof(&Reference, ids, Mode::Forked)
                == one_layer_proof(&Simd::default(), ids, Mode::Forked),
            "{} tokens",
            ids.len()
        );
    }
}

#[test]
fn proof_bytes_match_the_pinned_hash() {
    // Changing this hash requires a new protocol version.
    let bytes = forked_proof::<Blake2s, _>(&Simd::default(), &[1, 2, 3, 4]);
    assert_eq!(
        hex::encode(Blake2s::hash(0, &bytes)),
        "32e02c8767709fa2056fe753b7fe6c569c5b4394e63901cf15f13cc4bcd90b4b"
    );
}
