//! Tests that the prover takes weights from generation's copy on the GPUs, and not from the host.

use crate::circuits::default_input;
use crate::devices::{LINK_NEVER_FAILS, host};
use crate::end_to_end::TOY_SECURITY;
use crate::memory::BlankJob;
use crate::rng::Rng;
use crate::stand_in::{on_stand_in, open};
use obelysk_cuda::backend::Column;
use obelysk_cuda::budget::{ModelMemory, WeightOrigin, generation_limit};
use obelysk_cuda::estimate::prove_group_alone;
use obelysk_cuda::generation::{Generator, Parallelism};
use obelysk_cuda::{CudaBackend, Device, ResidentModels, attempt};
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::int16::stage::{Chunk, Prefix, Stage};
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::source::Segment;
use obelysk_model::store::StoreError;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, WeightSource};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::{Blake2s, Digest};
use obelysk_protocol::verifier::groups::Groups;
use obelysk_protocol::verifier::registered::{Registered, SecurityParams};
use obelysk_shard::job::{Backend, LoadedModel, SpanWeights};
use obelysk_shard::kernels::CommitKernels as _;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::local::{ProverDevice, prove_across_devices};
use obelysk_shard::registration::register_groups;
use obelysk_test_driver::{Setting, StandIn, own_folder, set_faults};
use obelysk_test_gpu::estimate::write_blank_tree;
use obelysk_test_gpu::host::Host;
use std::ops::Range;
use std::sync::Arc;

const BOTH: [Parallelism; 2] = [Parallelism::Tensor, Parallelism::Pipeline];
/// An odd number, so that slices are uneven.
const GPUS: usize = 3;

/// A model whose weights cannot be read.
struct Unreadable(Descriptor);

impl WeightSource for Unreadable {
    fn descriptor(&self) -> &Descriptor {
        &self.0
    }

    fn segments(&self) -> usize {
        segment_count(&self.0)
    }

    fn segment(&self, index: usize) -> Result<Segment<'_>, StoreError> {
        Err(StoreError::Index { index, segments: 0 })
    }
}

/// The provers of one process, which also generates on all their GPUs.
struct Process {
    provers: Vec<CudaBackend<Host>>,
    generator: Arc<Generator>,
}

impl Process {
    /// Publishes a generator that has loaded nothing yet.
    fn new(host: &Host, id: Digest, descriptor: &Descriptor, parallelism: Parallelism) -> Self {
        let devices = host.linked_devices(GPUS, LINK_NEVER_FAILS);
        let provers: Vec<_> = devices.into_iter().map(CudaBackend::new).collect();
        let gpus: Vec<_> = (provers.iter().flat_map(CudaBackend::generation_gpus))
            .map(|gpu| {
                let limit = generation_limit(gpu.info().budget);
                gpu.shared(limit, || ()).without_check()
            })
            .collect();
        let model = descriptor.int16().unwrap();
        let segments = 0..segment_count(descriptor);
        let generator = Generator::with_parallelism(&gpus, model, segments, Some(parallelism));
        let generator = Arc::new(generator.unwrap());
        assert_eq!(generator.placement().parallelism(), parallelism);
        let models = ResidentModels::default();
        models.publish(id, &generator);
        for prover in &provers {
            prover.shared_gpus().gather_from(&models);
        }
        Self { provers, generator }
    }

    fn loaded(host: &Host, id: Digest, model: &dyn WeightSource, parallelism: Parallelism) -> Self {
        let process = Self::new(host, id, model.descriptor(), parallelism);
        for segment in process.generator.segments() {
            process.generator.load(&model, segment).unwrap();
        }
        process
    }

    /// Takes memory from the last prover, until it has `bytes` free.
    fn leave_free(&self, bytes: usize) -> impl Sized + use<> {
        let prover = &self.provers[GPUS - 1];
        let excess = prover.free_memory().unwrap() - bytes;
        prover.device().allocate(excess).unwrap()
    }
}

fn with_features(shape: &Int16Toy) -> IntegerModel {
    toy::int16_with_features(shape, &[toy::all_features(shape)])
}

/// Compares a random combination of a span's rows with the CPU's.
fn assert_rows_of<D: Device>(
    model: &dyn WeightSource,
    segments: Range<usize>,
    backend: &CudaBackend<D>,
    rows: &Column<D>,
) {
    let descriptor = model.descriptor();
    let row_log = descriptor.row_log().into();
    let weights = SpanWeights::read(model, segments).unwrap();
    let expected = weights.stack(descriptor).bytes;
    let factors = Rng::new(1).felts(expected.len() >> row_log);
    let expected = Reference.to_host(&Reference.combine_int8(&expected, row_log, &factors));
    let found = attempt(|| backend.to_host(&backend.combine_int8(rows, row_log, &factors)));
    assert!(found.unwrap() == expected, "{}", descriptor.name());
}

#[test]
#[ignore = "slow"]
fn gathered_rows_are_the_committed_rows() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        kv_heads: 2,
        ..Int16Toy::default()
    };
    let gpt2 = Int16Toy {
        group: 1,
        kv_heads: 3,
        head_dim: 5,
        rotates: false,
        positions_learned: true,
        gated: false,
        ..shape
    };
    let vectors = Shape {
        layers: 2,
        vocab: 100,
        .."256,8,4,32,32".parse().unwrap()
    };
    let models: [Box<dyn WeightSource>; 6] = [
        Box::new(with_features(&shape)),
        Box::new(toy::int16_with_features(
            &shape,
            &[toy::latent_features(&shape)],
        )),
        Box::new(toy::int16_with_features(
            &Int16Toy { layers: 4, ..shape },
            &toy::slices(&shape),
        )),
        Box::new(toy::int16(&gpt2)),
        Box::new(toy::hybrid(&Int16Toy { layers: 3, ..shape })),
        Box::new(RandomModel::int16(&vectors, 1)),
    ];
    let id = Digest::default();
    for (model, parallelism) in models.iter().flat_map(|m| BOTH.map(|p| (&**m, p))) {
        // A small budget divides the pieces into several copies.
        let Process { provers, generator } =
            Process::loaded(&host.with_budget(6 << 20), id, model, parallelism);
        let split = provers[0].with_peers(&provers[1..]).with_shard_threshold(0);
        for (prover, segments) in [(&provers[1], generator.segments()), (&split, 1..3)] {
            let unreadable = Unreadable(model.descriptor().clone());
            let gather = || prover.gathered_weights(&id, &unreadable, segments.clone());
            let rows = attempt(gather).unwrap().unwrap();
            assert_rows_of(model, segments, prover, &rows);
        }
    }
}

/// The memory is reserved as for a span that is loaded ahead, so the upload uses another stream.
#[test]
fn weights_are_uploaded_once_generations_gpu_is_lost() {
    let machine = StandIn::default()
        .with(Setting::Gpus, 2)
        .with(Setting::FaultyGpu, 1)
        .with(Setting::LostFromCall, 0)
        .with(Setting::Triggered, true);
    on_stand_in(&machine, || {
        let [prover, other] = [0, 1].map(|gpu| CudaBackend::new(open(gpu).unwrap()));
        let toy = with_features(&Int16Toy::default());
        let model: &dyn WeightSource = &toy;
        let gpu = other.generation_gpus().remove(0).without_check();
        let generator = Arc::new(Generator::new(&[gpu], toy::int16_of(&toy), 1..3).unwrap());
        (1..3).for_each(|segment| generator.load(&model, segment).unwrap());
        let id = Digest::default();
        let models = ResidentModels::default();
        models.publish(id, &generator);
        prover.shared_gpus().gather_from(&models);
        let stack = SpanWeights::read(model, 1..2)
            .unwrap()
            .stack(&toy.descriptor);
        let loader = || prover.reserving_int8(stack.bytes.len()).unwrap();
        let gathered = loader().gathered_weights(&id, model, 2..3).unwrap();
        assert_rows_of(model, 2..3, &prover, &gathered);

        set_faults(&own_folder().unwrap(), true);
        let loader = loader();
        assert!(loader.gathered_weights(&id, model, 1..2).is_none());
        assert_eq!(prover.shared_gpus().origin(&id, 1..2), WeightOrigin::Host);
        assert_rows_of(model, 1..2, &prover, &loader.int8(stack.bytes));
    });
}

/// Two provers take the spans in turn: one beside slices, and one beside stages.
#[test]
#[ignore = "slow: interprets a whole proof"]
fn a_proof_from_gathered_weights_in_the_least_memory_is_the_cpus() {
    fn prove<B: Backend>(devices: &[ProverDevice<'_, Blake2s, B>], toy: &IntegerModel) -> Vec<u8> {
        let mode = devices[0].model.registered.default_mode();
        let input = default_input(toy);
        let proved = attempt(|| prove_across_devices(devices, &input, mode, &|_, _, _| ()));
        proved.unwrap().unwrap().0.write()
    }
    let Some(host) = host() else { return };
    let mut toy = with_features(&Int16Toy::default());
    if let Descriptor::Int16(model) = &mut toy.descriptor {
        model.row_log = 12;
        model.blowup_log = 1;
    }
    let folder = tempfile::tempdir().unwrap();
    let dir = folder.path();
    let groups = Groups::from_sizes([2, 2]).unwrap();
    let cpu = Simd::default();
    let registered =
        register_groups::<Blake2s, _>(&cpu, &toy, &groups, TOY_SECURITY, [7; 32], dir, &|_| ());
    let registered = registered.unwrap();
    let model = &LoadedModel::new(registered.clone(), toy.clone(), dir.to_owned());
    let backend = &cpu;
    let expected = prove(&[ProverDevice { backend, model }], &toy);

    let memory = ModelMemory::for_input(&toy.descriptor, &groups, &default_input(&toy)).unwrap();
    let min_bytes = memory.groups().iter().map(|group| group.min_bytes()).max();
    let host = host.with_budget(64 << 20);
    let processes = BOTH.map(|parallelism| Process::loaded(&host, model.id, &toy, parallelism));
    let _taken = (processes.each_ref()).map(|process| process.leave_free(min_bytes.unwrap()));
    let models = BOTH.map(|_| {
        let weights = Unreadable(toy.descriptor.clone());
        LoadedModel::with_tile_limit(registered.clone(), weights, dir.to_owned(), 0)
    });
    let devices = processes.iter().zip(&models);
    let devices: Vec<_> = devices
        .map(|(process, model)| ProverDevice {
            backend: &process.provers[GPUS - 1],
            model,
        })
        .collect();
    assert!(prove(&devices, &toy) == expected);
}

#[test]
fn a_proof_uploads_weights_only_if_generation_has_none() {
    let shape = Shape {
        layers: 4,
        .."1024,8,2,128,4096".parse().unwrap()
    };
    let job = BlankJob::new(&shape, Some(2), 8);
    let weights = IntegerModel {
        weights: RandomModel::int16(&shape, 1).all().unwrap(),
        descriptor: job.descriptor.clone(),
    };
    let registered = Registered {
        descriptor: job.descriptor.clone(),
        roots: vec![Some(Digest::default()); weights.segments()],
        segment_digests: Vec::new(),
        tables: None,
        security: SecurityParams::standard(job.descriptor.blowup_log()),
        manifest: Digest::default(),
        epoch: None,
    };
    let registered = registered.with_blank_groups(&job.groups).unwrap();
    let folder = tempfile::tempdir().unwrap();
    write_blank_tree(&registered, 0, folder.path()).unwrap();
    let model = LoadedModel::new(registered, weights, folder.path().to_owned());
    let memory = job.memory().groups()[0].clone();
    let prove = |prover: &CudaBackend<Host>| {
        model.evict_tiles();
        prover.device().take_counts();
        // A counting device fails the last step, which compares the opened symbols with the roots.
        let outcome = attempt(|| {
            prove_group_alone(prover, &model, &job.input.clone().into(), 0, vec![], &drop)
        });
        assert!(outcome.is_ok());
        model.evict_tiles();
        prover.device().take_counts().uploaded_bytes
    };
    let host = Host::counting().with_budget(1 << 30);
    for parallelism in BOTH {
        let process = Process::loaded(&host, model.id, &*model.model, parallelism);
        let _taken = process.leave_free(memory.min_bytes());
        let Process { provers, generator } = process;
        let prover = &provers[GPUS - 1];
        let origin = || prover.shared_gpus().origin(&model.id, 0..2);
        assert_eq!(origin(), WeightOrigin::Generation);
        let beside_generator = prove(prover);
        assert!(beside_generator < memory.weight_bytes() / 4);
        drop(generator);
        assert_eq!(origin(), WeightOrigin::Host);
        assert!(prove(prover) > memory.weight_bytes());
    }
}

#[test]
fn the_prover_leaves_room_for_a_generator_that_is_loading() {
    let toy = toy::int16(&Int16Toy::default());
    let id = Digest::default();
    let host = Host::counting().with_budget(64 << 20);
    let Process { provers, generator } =
        Process::new(&host, id, &toy.descriptor, Parallelism::Tensor);
    let prover = &provers[0];
    let free_bytes = prover.free_memory().unwrap();
    assert_eq!(prover.shared_gpus().available_bytes(), free_bytes);
    let source: &dyn WeightSource = &toy;
    generator.load(&source, 1).unwrap();
    assert_eq!(prover.free_memory(), Some(free_bytes));
    assert!(prover.device().used() < (64 << 20) - free_bytes);

    // A span is gathered only if all of it is there, and not after its copy was doubted.
    assert!(prover.gathered_weights(&id, source, 1..3).is_none());
    assert!(provers[1].gathered_weights(&id, source, 1..2).is_some());
    prover.shared_gpus().stop_gathering(&id);
    assert!(provers[1].gathered_weights(&id, source, 1..2).is_none());
    drop(generator);
    assert_eq!(prover.free_memory(), Some(64 << 20));
}

/// Runs rows of one sequence through a stage, and returns the token after them.
fn next_token(stage: &mut Stage, model: &IntegerModel, sequence: u64, rows: Range<usize>) -> i32 {
    let ids: Vec<i32> = rows.clone().map(|row| (row % 7) as i32).collect();
    let chunks = [Chunk::new(sequence, rows.start, &ids).with_next_token(None)];
    let tokens = stage.try_run(toy::int16_of(model), &model.weights, &chunks, &|| ());
    tokens.unwrap()[0]
}

#[test]
#[ignore = "slow"]
fn idle_sequences_give_way_to_the_prover_and_continue_with_the_same_states() {
    let Some(host) = host() else { return };
    // A hybrid has both keys and recurrent states.
    let model = toy::hybrid(&Int16Toy {
        layers: 3,
        kv_heads: 2,
        positions: 128,
        ..Int16Toy::default()
    });
    let descriptor = toy::int16_of(&model);
    let segments = 0..segment_count(&model.descriptor);
    let head = segments.end - 1;
    for parallelism in BOTH {
        let process = Process::loaded(&host, [1; 32], &model, parallelism);
        let gpus = process.provers[0].shared_gpus();
        let offload = Some(Offload::required(process.generator.clone()));
        let mut stages = [offload, None].map(|offload| {
            let stage = Stage::with_offload(descriptor, segments.clone(), offload).unwrap();
            stage.saving_only(descriptor, &[2])
        });
        let all_bytes = gpus.available_bytes();
        for stage in &mut stages {
            for (sequence, rows) in [70, 5, 9].into_iter().enumerate() {
                next_token(stage, &model, sequence as u64, 0..rows);
            }
        }
        let with_caches = gpus.available_bytes();
        std::thread::sleep(std::time::Duration::from_millis(600));
        gpus.make_room(with_caches, 0);
        assert_eq!(
            gpus.available_bytes(),
            with_caches,
            "nothing moves needlessly"
        );
        gpus.make_room(usize::MAX, 0);
        assert!(with_caches < all_bytes && gpus.available_bytes() == all_bytes);

        // One sequence continues, and a new one starts from a part of another.
        let [found, expected] = stages.map(|mut stage| {
            let from = Prefix::new(0, 66);
            stage
                .fork(descriptor, &model.weights, from, 3, &|| ())
                .unwrap();
            [(1, 5..8), (3, 66..72), (0, 70..71)].map(|(sequence, rows)| {
                let token = next_token(&mut stage, &model, sequence, rows.clone());
                let state = |segment| stage.rows_before(descriptor, segment, sequence, 0..rows.end);
                (
                    token,
                    [2, head].map(|segment| state(segment).unwrap().to_vec()),
                )
            })
        });
        assert!(found == expected, "{parallelism:?}");
    }
}
