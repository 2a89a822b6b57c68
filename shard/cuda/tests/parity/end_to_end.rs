//! End-to-end tests: on every device and in every mode, a complete proof must equal the CPU
//! backend's byte for byte.
//!
//! Interpreting a layer's proof takes seconds, so the emulator and the stand-in driver, which run
//! the same PTX, share out the models, modes and groups. A real GPU proves the longer lists.

use crate::circuits::{input_with_lengths, int16_decoders, with_long_rows};
use crate::devices::{LINK_NEVER_FAILS, gpu, group, host};
use crate::hidden::assert_no_cpu_columns;
use crate::layer_groups::GroupedJob;
use obelysk_cuda::{CudaBackend, Device, DeviceError, attempt};
use obelysk_model::{IntegerModel, infer};
use obelysk_protocol::circuit::descriptor::Sections;
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::{self, PublicInput, exp_tables, segment_count};
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::SecurityParams;
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::prove_with_mode;
use obelysk_shard::registration::{Codewords, register_with_codewords};
use obelysk_test_driver::is_active as is_stand_in;
use obelysk_test_gpu::host::Host;
use obelysk_test_models::toy::{self, DecoderToy, Int16Toy};
use std::slice;

/// Few queries and proof-of-work bits (`g_*`), so that toy proofs are fast. Not secure.
pub const TOY_SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};

/// Registers the model without layer groups, proves the input, verifies the proof and returns its
/// bytes.
pub fn prove_and_verify<S: HashSuite, B: Backend>(
    backend: &B,
    model: &IntegerModel,
    input: &PublicInput,
    security: SecurityParams,
    mode: Mode,
    codewords: Codewords,
) -> Vec<u8> {
    let dir = tempfile::tempdir().unwrap();
    let registered = register_with_codewords::<S, B>(
        backend,
        model,
        security,
        [7; 32],
        dir.path(),
        codewords,
        &|_| (),
    )
    .unwrap();
    let loaded =
        LoadedModel::<S, B>::new(registered.clone(), model.clone(), dir.path().to_path_buf());
    let (proof, _) = prove_with_mode(backend, &loaded, input, mode, &|_, _, _| ()).unwrap();
    let bytes = proof.write();
    verify_reduced::<S>(&registered, &bytes).unwrap();
    bytes
}

fn prove_toy<S: HashSuite, B: Backend>(
    backend: &B,
    model: &IntegerModel,
    input: &PublicInput,
    mode: Mode,
    codewords: Codewords,
) -> Vec<u8> {
    prove_and_verify::<S, B>(backend, model, input, TOY_SECURITY, mode, codewords)
}

/// Prompt and completion lengths that give 16 rows, so the columns are long enough to shard over
/// three devices.
const SEQUENCE_LENGTHS: (u32, u32) = (15, 2);
/// Number of the copy at which the link between devices fails. The first rows have been sent by
/// then.
const FAILING_COPY: usize = 25;

const MODES: [Mode; 3] = [Mode::Sequential, Mode::Forked, Mode::Aggregated];

/// Returns a toy encoder with short commitment rows.
fn encoder(layers: usize) -> IntegerModel {
    toy::model_with_shape(
        5,
        toy::Shape {
            layers,
            ..toy::SMALL
        },
    )
}

/// A toy model with long commitment rows and without layer groups, and what to prove with it.
struct Job {
    model: IntegerModel,
    input: PublicInput,
    codewords: Codewords,
}

impl Job {
    fn encoder(layers: usize) -> Self {
        Self {
            model: with_long_rows(encoder(layers)),
            input: PublicInput::text(vec![1, 2, 3]),
            codewords: Codewords::Kept,
        }
    }

    fn decoder(model: IntegerModel) -> Self {
        let model = with_long_rows(model);
        Self {
            input: input_with_lengths(&model, &[SEQUENCE_LENGTHS]),
            model,
            codewords: Codewords::Recomputed,
        }
    }

    fn prove<B: Backend>(&self, backend: &B, mode: Mode) -> Vec<u8> {
        prove_toy::<Blake2s, B>(backend, &self.model, &self.input, mode, self.codewords)
    }

    #[track_caller]
    fn assert_matches_cpu<D: Device>(&self, backend: &CudaBackend<D>, mode: Mode) {
        assert!(
            self.prove(backend, mode) == self.prove(&Simd::default(), mode),
            "{mode:?}"
        );
    }
}

fn int16_jobs() -> [Job; 2] {
    int16_decoders().map(|config| Job::decoder(toy::int16(&config)))
}

/// Returns a group of devices with shuffled warps.
fn shuffled_group(host: &Host, count: usize, failing_copy: usize) -> CudaBackend<Host> {
    group(&host.with_thread_order(3), count, failing_copy)
}

/// Returns the number of copies that the group's link has carried.
fn sends(group: &CudaBackend<Host>) -> usize {
    group
        .devices()
        .map(|device| device.take_counts().sends)
        .sum()
}

/// Asserts that the layers ran on the first device, and that all devices did work.
#[track_caller]
fn assert_devices_used(group: &CudaBackend<Host>) {
    assert!(
        group.device().launched().contains("block_softmax"),
        "layers should run on the device"
    );
    for device in group.devices() {
        assert_no_cpu_columns(device);
        let main_kernels = [
            "multiply_each",
            "absorb_rows",
            "gkr_bind_base",
            "claim_vectors",
            "round_sums",
            "gram_tables_ext",
        ];
        assert!(
            main_kernels
                .iter()
                .all(|kernel| device.launched().contains(kernel)),
            "{:?}",
            device.launched()
        );
    }
}

#[test]
#[ignore = "long: the same proofs always run on the stand-in driver"]
fn proofs_without_groups_on_the_emulator_match_the_cpu() {
    let Some(host) = host() else { return };
    let [sampled, greedy] = int16_jobs();

    let linked = shuffled_group(&host, 3, LINK_NEVER_FAILS);
    sampled.assert_matches_cpu(&linked, Mode::Aggregated);
    assert!(sends(&linked) > FAILING_COPY);
    assert_devices_used(&linked);

    let failing = shuffled_group(&host, 4, FAILING_COPY);
    greedy.assert_matches_cpu(&failing, Mode::Sequential);
    assert_eq!(sends(&failing), FAILING_COPY - 1);
    assert_devices_used(&failing);
}

#[test]
#[ignore = "slow"]
fn layers_with_one_witness_run_on_the_device_and_match_the_cpu() {
    let Some(host) = host() else { return };
    let mut model = with_long_rows(toy::int16(&Int16Toy {
        layers: 1,
        biases: true,
        ..Int16Toy::default()
    }));
    model
        .descriptor
        .set_sections(&Sections::default().with_one_witness())
        .unwrap();
    let backend = CudaBackend::new(host.with_thread_order(3));
    GroupedJob::decoder(model, &[(3, 2)])
        .assert_matches_cpu::<Blake2s, _>(slice::from_ref(&backend));
    assert!(
        backend.device().launched().contains("block_softmax"),
        "the layer ran on the CPU"
    );
}

#[test]
#[ignore = "slow"]
fn proof_of_a_layer_with_features_matches_the_cpu() {
    let Some(host) = host() else { return };
    let config = Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    };
    let model = toy::int16_with_features(&config, &[toy::all_features(&config)]);
    let job = GroupedJob::decoder(with_long_rows(model), &[SEQUENCE_LENGTHS]);
    let backend = CudaBackend::new(host.with_thread_order(3));
    job.assert_matches_cpu::<Blake2s, _>(slice::from_ref(&backend));
    let launched = backend.device().launched();
    assert!(launched.contains("claim_vectors") && launched.contains("route_tokens"));
}

#[test]
#[ignore = "long: interprets a whole proof"]
fn proof_with_masks_matches_the_cpu() {
    let Some(host) = host() else { return };
    let model = with_long_rows(toy::int16(&Int16Toy {
        layers: 1,
        fraction: Some(24),
        ..Int16Toy::default()
    }));
    let masks = [7, 8].map(|id| TokenMask::from_iter([id]));
    let input = PublicInput {
        ids: vec![3, 7, 8],
        sequences: vec![circuit::Sequence::greedy(1, 2)],
        output: lists::encode(&[SequenceLists::masked(masks.into())]),
    };
    let job = GroupedJob::new::<Blake2s>(model, input, &[2, 1]);
    let expected = job.prove::<Blake2s, _>(&[Simd::default()]);
    assert!(job.prove::<Blake2s, _>(&[CudaBackend::new(host)]) == expected);
}

#[test]
#[ignore = "long: interprets a large proof"]
fn proof_of_a_long_text_matches_the_cpu() {
    let Some(host) = host() else { return };
    let config = Int16Toy {
        layers: 1,
        group: 1,
        width: 8,
        ffn: 8,
        positions: 600,
        ..Int16Toy::default()
    };
    GroupedJob::decoder(with_long_rows(toy::int16(&config)), &[(511, 2); 9])
        .assert_matches_cpu::<Blake2s, _>(&[CudaBackend::new(host)]);
}

#[test]
#[ignore = "long: interprets a large proof"]
fn proof_of_slices_matches_the_cpu() {
    let Some(host) = host() else { return };
    let config = Int16Toy {
        layers: 3,
        ..Int16Toy::default()
    };
    let model = toy::int16_with_features(&config, &toy::slices(&config));
    GroupedJob::decoder(with_long_rows(model), &[SEQUENCE_LENGTHS])
        .assert_matches_cpu::<Blake2s, _>(&[CudaBackend::new(host)]);
}

#[test]
fn proofs_without_groups_on_a_gpu_match_the_cpu() {
    let Some(gpu) = gpu() else { return };
    let backend = CudaBackend::new(gpu);
    let jobs = int16_jobs();
    if is_stand_in() {
        jobs[0].assert_matches_cpu(&backend, Mode::Forked);
        return;
    }
    for job in &jobs {
        for mode in MODES {
            job.assert_matches_cpu(&backend, mode);
        }
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn proofs_without_groups_on_pooled_and_unlinked_devices_match_the_cpu() {
    let Some(host) = host() else { return };
    let pooled = shuffled_group(&host, 2, LINK_NEVER_FAILS);
    pooled.enable_memory_pool();
    Job::encoder(1).assert_matches_cpu(&pooled, Mode::Aggregated);
    assert!(sends(&pooled) > FAILING_COPY);
    pooled.devices().for_each(assert_no_cpu_columns);

    let [_, greedy] = int16_jobs();
    let unlinked = shuffled_group(&host, 3, 0);
    greedy.assert_matches_cpu(&unlinked, Mode::Forked);
    assert_eq!(sends(&unlinked), 0);
    assert_devices_used(&unlinked);
}

/// Asserts that a registration with joint trees, and its proof, equal the CPU's. The model has
/// oracles whose parts are packed symbols, and oracles whose parts are hashes.
fn assert_joint_trees_match_cpu<D: Device>(backend: &CudaBackend<D>) {
    fn proof<B: Backend>(backend: &B) -> Vec<u8> {
        let model = with_long_rows(encoder(1));
        let input = PublicInput::text(vec![1, 2, 3]);
        let security = TOY_SECURITY.joint();
        let codewords = Codewords::Recomputed;
        prove_and_verify::<Blake2s, B>(
            backend,
            &model,
            &input,
            security,
            Mode::Aggregated,
            codewords,
        )
    }
    assert!(proof(backend) == proof(&Simd::default()));
}

#[test]
#[ignore = "long: proves without layer groups"]
fn joint_trees_match_the_cpu() {
    // The stand-in's child process need not repeat the parent's part.
    if !is_stand_in()
        && let Some(host) = host()
    {
        assert_joint_trees_match_cpu(&group(&host, 2, LINK_NEVER_FAILS));
    }
    if let Some(gpu) = gpu() {
        assert_joint_trees_match_cpu(&CudaBackend::new(gpu));
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn encoder_proofs_without_groups_on_a_gpu_match_the_cpu() {
    let Some(gpu) = gpu() else { return };
    let backend = CudaBackend::new(gpu);
    if is_stand_in() {
        Job::encoder(1).assert_matches_cpu(&backend, Mode::Sequential);
        return;
    }
    for mode in MODES {
        Job::encoder(2).assert_matches_cpu(&backend, mode);
    }
}

#[test]
#[ignore = "long: interprets a large proof"]
fn poseidon_proof_matches_the_cpu() {
    let Some(host) = host() else { return };
    // The embedding has weights, columns and tables to hash. A layer only has more of each.
    let model = with_long_rows(encoder(0));
    let ids = PublicInput::text(vec![1, 2]);
    let expected = prove_toy::<Poseidon252, _>(
        &Simd::default(),
        &model,
        &ids,
        Mode::Forked,
        Codewords::Kept,
    );
    assert!(
        prove_toy::<Poseidon252, _>(
            &CudaBackend::new(host),
            &model,
            &ids,
            Mode::Forked,
            Codewords::Kept
        ) == expected
    );
}

/// Emulates two GPUs in one machine; the second may run out of memory.
#[test]
#[ignore = "slow"]
fn two_parallel_devices_match_the_cpu_or_return_a_device_error() {
    let Some(first) = host() else { return };
    let input = PublicInput::text(vec![1, 2, 3]);
    let job = GroupedJob::new::<Blake2s>(encoder(1), input, &[1, 2]);
    let expected = job.prove::<Blake2s, _>(&[Simd::default()]);
    let prove_with = |second| {
        job.try_prove::<Blake2s, _>(&[first.with_thread_order(1), second].map(CudaBackend::new))
    };
    assert!(prove_with(first.with_thread_order(2)).unwrap() == expected);
    assert!(matches!(
        prove_with(first.with_budget(1 << 16)),
        Err(DeviceError::Full { .. })
    ));
}

/// Bytes per leaf of a fully resident lookup tree.
const TREE_BYTES_PER_LEAF: usize = 52;

#[test]
#[ignore = "slow"]
fn a_gpu_too_small_for_a_whole_segment_proves_it_in_tiles() {
    let Some(host) = host() else { return };
    let model = encoder(1);
    let ids = PublicInput::text(vec![1, 2, 3]);
    let statement = PublicInput {
        output: infer::run(&model, &ids.ids).unwrap().pooled,
        ..ids.clone()
    };
    let leaves = |segment| -> usize {
        let circuit =
            circuit::build(&model.descriptor, &exp_tables(), &statement, segment).unwrap();
        circuit.leaves().iter().map(|leaf| 1 << leaf.log_size).sum()
    };
    let max_leaves = (0..segment_count(&model.descriptor))
        .map(leaves)
        .max()
        .unwrap();
    let small_gpu = CudaBackend::new(host.with_budget(max_leaves * TREE_BYTES_PER_LEAF));
    let expected = prove_toy::<Blake2s, _>(
        &Simd::default(),
        &model,
        &ids,
        Mode::Forked,
        Codewords::Kept,
    );
    assert!(
        attempt(|| prove_toy::<Blake2s, _>(
            &small_gpu,
            &model,
            &ids,
            Mode::Forked,
            Codewords::Kept
        ))
        .unwrap()
            == expected
    );
}

#[test]
fn gpu_too_small_for_a_step_returns_an_error() {
    let Some(host) = host() else { return };
    let job = GroupedJob::new::<Blake2s>(toy::model(5), PublicInput::text(vec![1, 2]), &[2, 2]);
    let small_gpu = CudaBackend::new(host.with_budget(1 << 16));
    let result = job.try_prove::<Blake2s, _>(&[small_gpu]);
    assert!(matches!(result, Err(DeviceError::Full { .. })));
}

#[test]
fn an_int8_decoder_is_refused_with_the_remedy() {
    let job = GroupedJob::decoder(toy::decoder(&DecoderToy::default()), &[(3, 2)]);
    let error = job.try_prove::<Blake2s, _>(&[CudaBackend::new(Host::counting())]);
    let error = error.unwrap_err();
    assert_eq!(error, DeviceError::Int8Decoder);
    assert!(error.to_string().contains("--weights int16"), "{error}");
}
