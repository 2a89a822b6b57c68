//! End-to-end tests: on every device and in every mode, a complete proof must equal the CPU
//! backend's byte for byte.
//!
//! Interpreting a layer's proof takes seconds, so the emulator and the stand-in driver, which run
//! the same PTX, share out the models, modes and groups. A real GPU proves the longer lists.

use crate::circuits::{
    decoders, default_input, input_with_lengths, int16_decoders, with_long_rows,
};
use crate::devices::{LINK_NEVER_FAILS, gpu, group, host};
use crate::hidden::assert_no_cpu_columns;
use obelysk_cuda::{CudaBackend, Device, DeviceError, attempt};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, infer};
use obelysk_protocol::circuit::descriptor::{Descriptor, Sections};
use obelysk_protocol::circuit::lists::{self, SequenceLists, TokenMask};
use obelysk_protocol::circuit::{self, PublicInput, exp_tables, segment_count};
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::aggregate::verify_reduced;
use obelysk_protocol::verifier::mode::Mode;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::hiding;
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove_across_devices, prove_with_mode};
use obelysk_shard::registration::{Codewords, register_with_codewords};
use obelysk_test_driver::is_active as is_stand_in;
use obelysk_test_gpu::host::Host;

/// Few queries and proof-of-work bits (`g_*`), so that toy proofs are fast. Not secure.
pub const TOY_SECURITY: SecurityParams = SecurityParams {
    queries: 12,
    g_seed: 3,
    g_fold: 2,
    g_query: 4,
    ..SecurityParams::standard(1)
};

/// Registers the model, proves the input, verifies the proof and returns its bytes.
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

/// A toy model with long commitment rows, and what to prove with it.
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

fn int8_jobs() -> [Job; 2] {
    decoders().map(|config| Job::decoder(toy::decoder(&config)))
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

/// Asserts that the layers ran on the first device, as `layer_kernel` shows, and that all devices
/// did work.
#[track_caller]
fn assert_devices_used(group: &CudaBackend<Host>, layer_kernel: &str) {
    assert!(
        group.device().launched().contains(layer_kernel),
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
            "chip_round_ext",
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
fn int16_decoder_proofs_on_the_emulator_match_the_cpu() {
    let Some(host) = host() else { return };
    let [sampled, greedy] = int16_jobs();

    let linked = shuffled_group(&host, 3, LINK_NEVER_FAILS);
    sampled.assert_matches_cpu(&linked, Mode::Aggregated);
    assert!(sends(&linked) > FAILING_COPY);
    assert_devices_used(&linked, "block_softmax");

    let failing = shuffled_group(&host, 4, FAILING_COPY);
    greedy.assert_matches_cpu(&failing, Mode::Sequential);
    assert_eq!(sends(&failing), FAILING_COPY - 1);
    assert_devices_used(&failing, "block_softmax");
}

#[test]
#[ignore = "slow"]
fn format_3_layers_run_on_the_device_and_match_the_cpu() {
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
    let input = default_input(&model);
    let expected = prove_toy::<Blake2s, _>(
        &Simd::default(),
        &model,
        &input,
        Mode::Aggregated,
        Codewords::Recomputed,
    );
    assert!(
        prove_toy::<Blake2s, _>(
            &backend,
            &model,
            &input,
            Mode::Aggregated,
            Codewords::Recomputed
        ) == expected
    );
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
    let job = Job::decoder(toy::int16_with_features(
        &config,
        &[toy::all_features(&config)],
    ));
    let backend = CudaBackend::new(host.with_thread_order(3));
    job.assert_matches_cpu(&backend, Mode::Aggregated);
    let launched = backend.device().launched();
    assert!(launched.contains("claim_vectors") && launched.contains("route_tokens"));
}

#[test]
#[ignore = "long: interprets a whole proof"]
fn proof_with_masks_matches_the_cpu() {
    fn prove<B: Backend>(backend: &B, model: &IntegerModel) -> Vec<u8> {
        let masks = [7, 8].map(|id| TokenMask::from_iter([id]));
        let input = PublicInput {
            ids: vec![3, 7, 8],
            sequences: vec![circuit::Sequence::greedy(1, 2)],
            output: lists::encode(&[SequenceLists::masked(masks.into())]),
        };
        let dir = tempfile::tempdir().unwrap();
        let registered = register_with_codewords::<Blake2s, B>(
            backend,
            model,
            TOY_SECURITY,
            [7; 32],
            dir.path(),
            Codewords::Kept,
            &|_| (),
        );
        let loaded =
            LoadedModel::<Blake2s, B>::new(registered.unwrap(), model.clone(), dir.path().into());
        let proved = prove_with_mode(backend, &loaded, &input, Mode::Aggregated, &|_, _, _| ());
        proved.unwrap().0.write()
    }
    let Some(host) = host() else { return };
    let model = with_long_rows(toy::int16(&Int16Toy {
        layers: 1,
        fraction: Some(24),
        ..Int16Toy::default()
    }));
    assert!(prove(&CudaBackend::new(host), &model) == prove(&Simd::default(), &model));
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
    let mut job = Job::decoder(toy::int16(&config));
    job.input = input_with_lengths(&job.model, &[(511, 2); 9]);
    job.assert_matches_cpu(&CudaBackend::new(host), Mode::Aggregated);
}

#[test]
#[ignore = "long: interprets a large proof"]
fn proof_of_slices_matches_the_cpu() {
    let Some(host) = host() else { return };
    let config = Int16Toy {
        layers: 3,
        ..Int16Toy::default()
    };
    let job = Job::decoder(toy::int16_with_features(&config, &toy::slices(&config)));
    job.assert_matches_cpu(&CudaBackend::new(host), Mode::Aggregated);
}

/// Asserts that a proof with hidden weights equals the CPU's, including its random masking symbols.
fn assert_hidden_weights_match_cpu<D: Device>(backend: &CudaBackend<D>, security: SecurityParams) {
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        hidden_weights: true,
        ..Int16Toy::default()
    });
    if let Descriptor::Int16(d) = &mut model.descriptor {
        // Rows must be long enough for the zero-knowledge masks (pads) of a short text.
        d.row_log = 14;
    }
    let dir = tempfile::tempdir().unwrap();
    let secret = Key::new([1; 32]);
    let simd = Simd::default();
    let descriptor = model.descriptor.clone();
    let mut registered = Registered {
        descriptor,
        roots: Vec::new(),
        tables: None,
        security,
        manifest: [7; 32],
        epoch: Some([5; 16]),
    };
    let prover = hiding::HidingProver {
        backend: &simd,
        registered: &registered,
        model: &model,
        dir: dir.path(),
        secret: &secret,
    };
    let roots = hiding::commit_weights::<Blake2s, _>(&prover, &|_| ()).unwrap();
    registered.roots = roots;
    let input = default_input(&model);
    let job_key = Key::new([2; 32]);
    let prover = hiding::HidingProver {
        backend: &simd,
        registered: &registered,
        model: &model,
        dir: dir.path(),
        secret: &secret,
    };
    let expected = prover
        .prove::<Blake2s>(&input, &job_key, &|_, _, _| ())
        .unwrap()
        .0;
    let prover = hiding::HidingProver {
        backend,
        registered: &registered,
        model: &model,
        dir: dir.path(),
        secret: &secret,
    };
    assert!(
        prover
            .prove::<Blake2s>(&input, &job_key, &|_, _, _| ())
            .unwrap()
            .0
            .write()
            == expected.write()
    );
}

#[test]
#[ignore = "long: proves without layer groups"]
fn hidden_weight_proofs_on_the_emulator_match_the_cpu() {
    if let Some(host) = host() {
        let backend = CudaBackend::new(host.with_thread_order(3));
        // The next test and the proof of hidden text have separate trees.
        assert_hidden_weights_match_cpu(&backend, TOY_SECURITY.joint());
        assert_no_cpu_columns(backend.device());
    }
}

#[test]
#[ignore = "long: proves without layer groups"]
fn proofs_with_hidden_weights_on_a_gpu_are_equal() {
    if let Some(gpu) = gpu() {
        let backend = CudaBackend::new(gpu);
        assert_hidden_weights_match_cpu(&backend, TOY_SECURITY);
        if !is_stand_in() {
            assert_hidden_weights_match_cpu(&backend, TOY_SECURITY.joint());
        }
    }
}

#[test]
fn int16_decoder_proofs_on_a_gpu_match_the_cpu() {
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
fn toy_proofs_on_the_emulator_match_the_cpu() {
    let Some(host) = host() else { return };
    let [first, second] = int8_jobs();

    let pooled = shuffled_group(&host, 2, LINK_NEVER_FAILS);
    pooled.enable_memory_pool();
    Job::encoder(1).assert_matches_cpu(&pooled, Mode::Aggregated);
    assert!(sends(&pooled) > FAILING_COPY);
    pooled.devices().for_each(assert_no_cpu_columns);

    let failing = shuffled_group(&host, 4, FAILING_COPY);
    first.assert_matches_cpu(&failing, Mode::Forked);
    assert_eq!(sends(&failing), FAILING_COPY - 1);
    assert_devices_used(&failing, "softmax");

    let unlinked = shuffled_group(&host, 3, 0);
    second.assert_matches_cpu(&unlinked, Mode::Forked);
    assert_eq!(sends(&unlinked), 0);
    assert_devices_used(&unlinked, "softmax");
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
fn toy_proofs_on_a_gpu_match_the_cpu() {
    let Some(gpu) = gpu() else { return };
    let backend = CudaBackend::new(gpu);
    if is_stand_in() {
        // The tests of NCCL prove int8 decoders on the stand-in.
        Job::encoder(1).assert_matches_cpu(&backend, Mode::Sequential);
        return;
    }
    for mode in MODES {
        Job::encoder(2).assert_matches_cpu(&backend, mode);
    }
    for job in int8_jobs() {
        job.assert_matches_cpu(&backend, Mode::Forked);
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
    let model = encoder(1);
    let input = PublicInput::text(vec![1, 2, 3]);
    let mode = Mode::Aggregated;
    let expected = prove_toy::<Blake2s, _>(&Simd::default(), &model, &input, mode, Codewords::Kept);
    let dir = tempfile::tempdir().unwrap();

    let registered = register_with_codewords::<Blake2s, _>(
        &Simd::default(),
        &model,
        TOY_SECURITY,
        [7; 32],
        dir.path(),
        Codewords::Kept,
        &|_| (),
    )
    .unwrap();
    let prove_with = |second| {
        let backends = [first.with_thread_order(1), second].map(CudaBackend::new);
        let load = |_| {
            LoadedModel::<Blake2s, _>::new(
                registered.clone(),
                model.clone(),
                dir.path().to_path_buf(),
            )
        };
        let loaded = [0, 1].map(load);
        let workers: Vec<_> = backends
            .iter()
            .zip(&loaded)
            .map(|(backend, model)| ProverDevice { backend, model })
            .collect();
        attempt(|| {
            prove_across_devices(&workers, &input, mode, &|_, _, _| ())
                .unwrap()
                .0
                .write()
        })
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
    let model = toy::model(5);
    let ids = PublicInput::text(vec![1, 2]);
    let small_gpu = CudaBackend::new(host.with_budget(1 << 16));
    let result = attempt(|| {
        prove_toy::<Blake2s, _>(&small_gpu, &model, &ids, Mode::Forked, Codewords::Kept)
    });
    assert!(matches!(result, Err(DeviceError::Full { .. })));
}
