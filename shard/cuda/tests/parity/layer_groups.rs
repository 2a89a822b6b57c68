//! Tests layer groups on a device: the CPU's bytes, what is copied, and what fits in memory.

use crate::circuits::{default_input, input_with_lengths, with_long_rows};
use crate::devices::{LINK_NEVER_FAILS, gpu, group, host};
use crate::end_to_end::TOY_SECURITY;
use crate::hidden::assert_no_cpu_columns;
use crate::rng::Rng;
use obelysk_cuda::estimate::{GroupEvent, SampleGroup};
use obelysk_cuda::{CudaBackend, Device, DeviceError, attempt};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::score::{GivenCompletion, measure};
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, WeightSource as _, preset};
use obelysk_protocol::circuit::continued::Answer;
use obelysk_protocol::circuit::decoding::{Decoding, DecodingOption};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::lists::{self, TokenMask};
use obelysk_protocol::circuit::{PublicInput, Sampling, Sequence};
use obelysk_protocol::field::M31;
use obelysk_protocol::masks::Key;
use obelysk_protocol::transcript::{Blake2s, HashSuite, Poseidon252};
use obelysk_protocol::verifier::VerifyError;
use obelysk_protocol::verifier::aggregate::{LazyStatement, check_proof, verify_reduced};
use obelysk_protocol::verifier::groups::{Groups, choose};
use obelysk_protocol::verifier::registered::Registered;
use obelysk_shard::continued::{TextState, prove_chain};
use obelysk_shard::group::{GroupProver, HiddenState, ProofSeed};
use obelysk_shard::job::{Backend, LoadedModel};
use obelysk_shard::kernels::layer::LayerKernels as _;
use obelysk_shard::kernels::reference::Reference;
use obelysk_shard::kernels::simd::Simd;
use obelysk_shard::kernels::{CodeShape, CommitKernels as _, Masks};
use obelysk_shard::local::{ProverDevice, prove_across_devices};
use obelysk_shard::prover::commitment::CommittedValues;
use obelysk_shard::prover::group_tree::{GroupTree, QueryPositions};
use obelysk_shard::prover::joint_tree::JointTreeBuilder;
use obelysk_shard::registration::register_groups;
use obelysk_test_gpu::estimate::BlankGroup;
use obelysk_test_gpu::host::Host;
use std::ops::Range;
use tempfile::TempDir;

fn assert_joint_tree<S: HashSuite, D: Device>(
    backend: &CudaBackend<D>,
    h: u32,
    row_counts: &[usize],
    masks: Option<&Masks>,
) {
    let code = CodeShape {
        h,
        blowup_log: 1 + u32::from(masks.is_some()),
    };
    let kernels = backend.joint_tree_kernels::<S>().unwrap();
    let mut rng = Rng::new(h.into());
    let mut expected = JointTreeBuilder::new::<S>(code.log_n(), row_counts.len());
    let mut states = None;
    for (index, &rows) in row_counts.iter().enumerate() {
        let values: Vec<M31> = (0..rows << h)
            .map(|_| M31::reduce(rng.next() >> 3))
            .collect();
        let on_cpu = CommittedValues::in_joint_tree(
            code,
            Reference.base(values.clone()),
            rows,
            masks.cloned(),
        );
        expected.push(on_cpu.leaf_parts::<S>(&Reference));
        let parts = kernels.parts(&backend.base(values), code, masks);
        states = Some(kernels.absorb(states, parts, index, row_counts.len()));
    }
    let states = states.unwrap();
    let resident = kernels.resident_from(&states, 1).unwrap();
    let nodes = kernels.nodes_from(states, 1);
    let ids = [(0, 1), (code.log_n() - 1, 0)];
    assert_eq!(resident.nodes(&ids), [nodes[1], nodes[nodes.len() - 1]]);
    assert_eq!(nodes.len(), (1 << code.log_n()) - 1);
    assert_eq!(
        nodes.last(),
        Some(&expected.finish().root()),
        "{row_counts:?}"
    );
}

/// Covers odd and even numbers of parts, which are packed, hashed or salted.
pub fn joint_trees<D: Device>(backend: &CudaBackend<D>) {
    for row_counts in [&[1][..], &[40, 8], &[8, 9, 3], &[17, 33, 16, 1]] {
        assert_joint_tree::<Blake2s, D>(backend, 5, row_counts, None);
    }
    let masks = Masks {
        key: Key::new([1; 32]),
        tail: 4,
        salt: 3,
    };
    assert_joint_tree::<Blake2s, D>(backend, 7, &[2, 9], Some(&masks));
    for row_counts in [&[8, 9][..], &[3]] {
        assert_joint_tree::<Poseidon252, D>(backend, 2, row_counts, None);
    }
}

/// Covers rows that are encoded whole, the shortest that are not, batches of a row, and more digits
/// than the kernel takes.
pub fn neighbouring_symbols<D: Device>(backend: &CudaBackend<D>) {
    for (h, digits, memory) in [
        (5, 2, usize::MAX),
        (12, 1, usize::MAX),
        (12, 2, 0),
        (12, 4, usize::MAX),
    ] {
        let backend = backend.with_memory_limit(memory);
        let code = CodeShape { h, blowup_log: 1 };
        let values = Rng::new(h.into()).bytes((3 * digits) << h);
        let queries = QueryPositions::for_group_trees(code.log_n(), &[3, 9, 37, (2 << h) - 1]);
        let expected = Reference.symbols_digits(&values, digits, code, queries.wide());
        assert!(
            backend.symbols_digits(&backend.int8(values), digits, code, queries.wide()) == expected,
            "{h}"
        );
    }
}

/// Covers both code rates, several chunks, slots of every size in several blocks, and rows of the
/// values whose sums are closest to overflowing.
pub fn symbols_of_long_rows<D: Device>(backend: &CudaBackend<D>) {
    let cpu = Simd::default();
    for (h, blowup_log, query_count) in [(13, 1, 300), (15, 2, 40), (18, 1, 3)] {
        let code = CodeShape { h, blowup_log };
        let mut rng = Rng::new(h.into());
        let mut values = rng.bases(1 << h);
        values.resize(2 << h, -M31::from_u32_unchecked(1));
        let mut queried: Vec<usize> = (0..query_count)
            .map(|_| rng.next() as usize % (1 << code.log_n()))
            .collect();
        queried.sort_unstable();
        let queries = QueryPositions::for_group_trees(code.log_n(), &queried);
        let positions = queries.wide();
        let codewords = cpu.encode_base(&cpu.base(values.clone()), code);
        let symbols = backend.symbols_base(&backend.base(values), code, positions);
        assert!(symbols == cpu.words_at(&codewords, code, positions), "{h}");
        let plane = |rng: &mut Rng| [rng.bytes(1 << h), vec![i8::MIN; 1 << h]].concat();
        let weights = [plane(&mut rng), plane(&mut rng)].concat();
        let expected = cpu.symbols_digits(&weights, 2, code, positions);
        let symbols = backend.symbols_digits(&backend.int8(weights), 2, code, positions);
        assert!(symbols == expected, "{h}");
    }
}

pub fn set_code(descriptor: &mut Descriptor, row_log: u8, blowup_log: u8) {
    let Descriptor::Int16(model) = descriptor else {
        unreachable!("the model is an int16 decoder")
    };
    model.row_log = row_log;
    model.blowup_log = blowup_log;
}

/// A toy that is registered in groups, and what to prove with it.
pub struct GroupedJob {
    model: IntegerModel,
    pub input: PublicInput,
    pub registered: Registered,
    folder: TempDir,
}

impl GroupedJob {
    pub fn new<S: HashSuite>(model: IntegerModel, input: PublicInput, sizes: &[usize]) -> Self {
        let folder = tempfile::tempdir().unwrap();
        let groups = Groups::from_sizes(sizes.iter().copied()).unwrap();
        let registered = register_groups::<S, _>(
            &Simd::default(),
            &model,
            &groups,
            TOY_SECURITY,
            [7; 32],
            folder.path(),
            &|_| (),
        )
        .unwrap();
        Self {
            model,
            input,
            registered,
            folder,
        }
    }

    /// Registers a decoder with its head in a group of its own, for random prompts and completions
    /// of these lengths.
    pub fn decoder(model: IntegerModel, lengths: &[(u32, u32)]) -> Self {
        let input = input_with_lengths(&model, lengths);
        let sizes = [1 + model.descriptor.layer_count(), 1];
        Self::new::<Blake2s>(model, input, &sizes)
    }

    /// Registers two layers at rate 1/2. Their weights end inside a row, so a span pads them.
    pub fn two_layers(sizes: &[usize], has_experts: bool) -> Self {
        let shape = Int16Toy {
            layers: 2,
            ..Int16Toy::default()
        };
        let mut model = if has_experts {
            toy::int16_with_features(
                &shape,
                &[toy::all_features(&shape), toy::all_features(&shape)],
            )
        } else {
            toy::int16(&shape)
        };
        set_code(&mut model.descriptor, 12, 1);
        let matrices = &model.weights.segments[1].matrices;
        assert_ne!(
            matrices.iter().map(|m| m.data.len()).sum::<usize>() % (1 << 12),
            0
        );
        let input = default_input(&model);
        Self::new::<Blake2s>(model, input, sizes)
    }

    fn load<S: HashSuite, B: Backend>(&self) -> LoadedModel<S, B> {
        LoadedModel::new(
            self.registered.clone(),
            self.model.clone(),
            self.folder.path().to_owned(),
        )
    }

    pub fn prove<S: HashSuite, B: Backend>(&self, backends: &[B]) -> Vec<u8> {
        self.try_prove::<S, B>(backends).unwrap()
    }

    /// Returns the proof, or the error of the device that failed.
    pub fn try_prove<S: HashSuite, B: Backend>(
        &self,
        backends: &[B],
    ) -> Result<Vec<u8>, DeviceError> {
        let loaded: Vec<_> = backends.iter().map(|_| self.load::<S, B>()).collect();
        let devices = backends.iter().zip(&loaded);
        let devices: Vec<_> = devices
            .map(|(backend, model)| ProverDevice { backend, model })
            .collect();
        let mode = self.registered.default_mode();
        let proved = attempt(|| prove_across_devices(&devices, &self.input, mode, &|_, _, _| ()));
        Ok(proved?.unwrap().0.write())
    }

    pub fn assert_matches_cpu<S: HashSuite, D: Device>(&self, backends: &[CudaBackend<D>]) {
        let expected = self.prove::<S, _>(&[Simd::default()]);
        verify_reduced::<S>(&self.registered, &expected).unwrap();
        assert!(self.prove::<S, _>(backends) == expected);
    }
}

/// Returns the roots and the output of the first group, whose two layers are merged.
pub fn commit_merged<B: Backend>(backend: &B, job: &GroupedJob) -> (Vec<[u8; 32]>, Vec<i32>) {
    let layout = job.registered.layout(job.input.tokens());
    let group = &layout.groups()[0];
    assert_eq!(group.spans(), [0..1, 1..3]);
    let model = &job.load::<Blake2s, B>();
    let devices = [ProverDevice { backend, model }];
    let prover = GroupProver::new(&devices, group).unwrap();
    let start = || HiddenState::new(Vec::new());
    let output = prover.forward(&job.input, start()).unwrap();
    let committed = prover.commit(&job.input, start(), &drop).unwrap();
    (committed.roots().to_vec(), output.values().to_vec())
}

/// Compares the root and the output of a group whose two layers of experts are merged.
pub fn merged_witness<D: Device>(backend: &CudaBackend<D>) {
    let job = GroupedJob::two_layers(&[3, 1], true);
    assert!(commit_merged(backend, &job) == commit_merged(&Simd::default(), &job));
}

/// The forward pass retains its results, and the commitment is computed from them.
#[test]
fn a_witness_from_retained_products_matches_the_cpu() {
    let Some(host) = host() else { return };
    let job = GroupedJob::two_layers(&[3, 1], true);
    let backend = CudaBackend::new(host).retaining().unwrap();
    assert!(commit_merged(&backend, &job) == commit_merged(&Simd::default(), &job));
    let launches = backend.device().take_driver_calls().launches;
    // Both layers ran twice. Adding to their retained sums again would have changed the root.
    assert_eq!(launches["block_mix"], 4);
    assert!(backend.retained_bytes() > 0);
    backend.release_pooled_memory();
    assert_eq!(backend.retained_bytes(), 0);
}

/// Covers gains, masks and routing in a block of four rows, on one device and on two.
#[test]
#[ignore = "long: interprets a large proof"]
fn proof_with_a_short_block_matches_the_cpu() {
    let Some(host) = host() else { return };
    let mut job = GroupedJob::two_layers(&[3, 1], true);
    job.input = input_with_lengths(&job.model, &[(40, 1), (25, 3)]);
    assert!(job.registered.short_block(job.input.tokens()).is_some());
    for count in [1, 2] {
        let backends = [group(&host, count, LINK_NEVER_FAILS)];
        job.assert_matches_cpu::<Blake2s, _>(&backends);
        backends
            .iter()
            .flat_map(CudaBackend::devices)
            .for_each(assert_no_cpu_columns);
    }
}

/// The first link ends within the prompt. The second masks a page that is longer than its block of
/// queries, and opens both states.
#[test]
#[ignore = "slow"]
fn continued_proof_matches_the_cpu() {
    let Some(host) = host() else { return };
    let mut job = GroupedJob::two_layers(&[3, 1], false);
    job.input = input_with_lengths(&job.model, &[(6, 2)]);
    let links = [0..3, 3..7];
    let backend = CudaBackend::new(host);
    assert!(prove_links(&backend, &job, &links) == prove_links(&Simd::default(), &job, &links));
    assert_no_cpu_columns(backend.device());
}

#[test]
fn a_lost_state_is_computed_again_on_the_device() {
    let Some(host) = host() else { return };
    let job = GroupedJob::two_layers(&[2, 2], false);
    let ids = [3, 1, 4, 1, 5];
    let expected = TextState::compute(&Simd::default(), &job.load::<Blake2s, _>(), &ids).unwrap();
    let backend = CudaBackend::new(host);
    TextState::restore(&backend, &job.load::<Blake2s, _>(), expected.checkpoint()).unwrap();
    assert!(backend.device().launched().contains("new_page"));
}

#[test]
#[ignore = "long: interprets a proof of two million scores"]
fn link_with_indexed_scores_matches_the_cpu() {
    let Some(host) = host() else { return };
    let shape = Int16Toy {
        layers: 1,
        group: 8,
        positions: 1024,
        ..Int16Toy::default()
    };
    let mut model = toy::int16(&shape);
    set_code(&mut model.descriptor, 12, 1);
    let input = input_with_lengths(&model, &[(700, 2)]);
    let job = GroupedJob::new::<Blake2s>(model, input, &[2, 1]);
    let links = std::slice::from_ref(&(0..701));
    let on_cpu = prove_links(&Simd::default(), &job, links);
    let backend = CudaBackend::new(host.with_budget(4 << 30));
    assert!(prove_links(&backend, &job, links) == on_cpu);
    assert!(backend.device().launched().contains("index_histogram"));
}

/// Returns the continued proof of a job's only sequence.
pub fn prove_links<B: Backend>(backend: &B, job: &GroupedJob, links: &[Range<usize>]) -> Vec<u8> {
    let (prompt, completion) = job
        .input
        .ids
        .split_at(job.input.sequences[0].prompt as usize);
    let answer = Answer::new(prompt, completion, None, lists::SequenceLists::default()).unwrap();
    let model = &job.load::<Blake2s, B>();
    let devices = [ProverDevice { backend, model }];
    let proved = attempt(|| prove_chain(&devices, &answer, None, links, &|_, _, _| ()));
    proved.unwrap().unwrap().proof
}

#[test]
fn states_match_the_cpu_whatever_the_dropped_rows_of_the_input_hold() {
    fn forward<B: Backend>(backend: &B, job: &GroupedJob, group: usize, state: &[i32]) -> Vec<i32> {
        let layout = job.registered.layout(job.input.tokens());
        let model = &job.load::<Blake2s, B>();
        let devices = [ProverDevice { backend, model }];
        let prover = GroupProver::new(&devices, &layout.groups()[group]).unwrap();
        let output = prover.forward(&job.input, HiddenState::new(state.to_vec()));
        output.unwrap().values().to_vec()
    }
    let Some(host) = host() else { return };
    let backend = group(&host, 1, LINK_NEVER_FAILS);
    let mut job = GroupedJob::two_layers(&[1, 1, 2], true);
    job.input = input_with_lengths(&job.model, &[(40, 1), (25, 3)]);
    let mut state = Vec::new();
    for group in 0..2 {
        let expected = forward(&Simd::default(), &job, group, &state);
        for channel in state.as_chunks_mut::<128>().0 {
            channel[68..].fill(i32::MIN + 12_345);
        }
        assert!(forward(&Simd::default(), &job, group, &state) == expected);
        assert!(forward(&backend, &job, group, &state) == expected);
        state = expected;
    }
    backend.devices().for_each(assert_no_cpu_columns);
}

/// The embedding, the layers and the head each have a thread.
#[test]
#[ignore = "slow: interprets a whole proof"]
fn spans_in_flight_match_the_cpu_on_a_gpu() {
    let Some(gpu) = gpu() else { return };
    let backend = CudaBackend::new(gpu);
    GroupedJob::two_layers(&[4], false).assert_matches_cpu::<Blake2s, _>(&[backend]);
}

/// Only the device has the layer's input, until the empty cache evicts it with the witness.
#[test]
#[ignore = "slow: interprets half a proof"]
fn an_evicted_input_is_downloaded_first() {
    fn prove<B: Backend>(backend: &B, job: &GroupedJob) -> Vec<u8> {
        let registered = &job.registered;
        let layout = registered.layout(job.input.tokens());
        let model = &job.load::<Blake2s, B>();
        let devices = [ProverDevice { backend, model }];
        let prover = GroupProver::new(&devices, &layout.groups()[0]).unwrap();
        let prover = prover.with_cache_bytes(0);
        let committed = prover.commit(&job.input, HiddenState::new(Vec::new()), &drop);
        let committed = committed.unwrap();
        assert_eq!(committed.witness_bytes(), 0);
        let mode = registered.default_mode() as u8;
        let statement = LazyStatement::new::<Blake2s>(registered, job.input.clone(), mode).unwrap();
        let seed = ProofSeed::draw(backend, registered, &statement, committed.roots());
        prover
            .prove(&statement, &seed, committed)
            .unwrap()
            .0
            .write()
    }
    let Some(host) = host() else { return };
    let job = GroupedJob::two_layers(&[2, 2], false);
    assert!(prove(&CudaBackend::new(host), &job) == prove(&Simd::default(), &job));
}

/// The second group's spans are shared by two backends, and each backend splits its own.
#[test]
#[ignore = "long: a grouped proof always runs on the stand-in driver"]
fn grouped_proof_with_experts_on_split_devices_matches_the_cpu() {
    let Some(host) = host() else { return };
    let backends = [1, 2, 1].map(|count| group(&host, count, LINK_NEVER_FAILS));
    GroupedJob::two_layers(&[1, 3], true).assert_matches_cpu::<Blake2s, _>(&backends);
    assert!(backends[1].device().launched().contains("merge_columns"));
    backends
        .iter()
        .flat_map(CudaBackend::devices)
        .for_each(assert_no_cpu_columns);
}

#[test]
#[ignore = "long: interprets a large proof"]
fn grouped_poseidon_proof_matches_the_cpu() {
    let Some(host) = host() else { return };
    let mut model = with_long_rows(toy::int16(&Int16Toy {
        layers: 1,
        ..Int16Toy::default()
    }));
    set_code(&mut model.descriptor, 10, 1);
    let input = default_input(&model);
    GroupedJob::new::<Poseidon252>(model, input, &[2, 1])
        .assert_matches_cpu::<Poseidon252, _>(&[CudaBackend::new(host)]);
}

/// Returns a decoding with top-p, a penalty and log-probabilities.
pub fn penalised_decoding() -> Decoding {
    let sampling = Sampling {
        temperature: 900,
        seed: 3,
    };
    Decoding::new(Some(sampling))
        .with_top_logprobs(Some(2))
        .with_option(DecodingOption::TopP, 0.9)
        .and_then(|it| it.with_option(DecodingOption::RepetitionPenalty, 1.3))
        .unwrap()
}

/// Returns the statement of an answer with masks.
pub fn decoded_input(model: &IntegerModel, decoding: Decoding) -> PublicInput {
    let prompt = vec![3, 4];
    let masks = vec![(2..9).collect(), TokenMask::free(), (4..6).collect()];
    let mut batch = BatchGenerator::new(&model.descriptor).unwrap();
    let sequence = batch.join_with(&prompt, &decoding).unwrap();
    let next_token = |mask: &TokenMask| {
        batch.set_mask(sequence, mask.clone()).unwrap();
        batch.step(&model.weights).unwrap()[0].id
    };
    let completion = masks.iter().map(next_token).collect();
    let given = GivenCompletion::new(prompt, completion)
        .decoded(decoding)
        .masked(masks);
    let measured = measure(&model.descriptor, &model.weights, &given).unwrap();
    PublicInput {
        ids: given.ids(),
        sequences: vec![given.sequence()],
        output: lists::encode(&[measured.lists]),
    }
}

#[test]
#[ignore = "slow"]
fn proof_with_bounded_rows_matches_the_cpu_on_a_gpu() {
    let Some(gpu) = gpu() else { return };
    let mut model = toy::int16(&Int16Toy {
        layers: 1,
        biases: true,
        fraction: Some(24),
        ..Int16Toy::default()
    });
    set_code(&mut model.descriptor, 12, 1);
    let input = decoded_input(&model, penalised_decoding());
    assert_eq!(lists::format(&input), Some(7));
    let job = GroupedJob::new::<Blake2s>(model, input, &[2, 1]);
    let expected = job.prove::<Blake2s, _>(&[Simd::default()]);
    // The toy's low security is the last thing that the verifier checks.
    let verdict = check_proof::<Blake2s>(&job.registered, &expected, None);
    assert!(
        matches!(verdict, Err(VerifyError::Security { .. })),
        "{verdict:?}"
    );
    assert!(job.prove::<Blake2s, _>(&[CudaBackend::new(gpu)]) == expected);
}

/// Returns a text of zeros, which is what a counting device generates.
fn zeros(prompt: u32, completion: u32) -> PublicInput {
    PublicInput {
        ids: vec![0; (prompt + completion) as usize],
        sequences: vec![Sequence::greedy(prompt, completion)],
        output: Vec::new(),
    }
}

#[test]
fn a_group_downloads_only_its_pruned_tree_and_streams_when_memory_is_short() {
    let shape = Shape {
        layers: 32,
        .."64,2,1,32,128".parse().unwrap()
    };
    let mut descriptor = RandomModel::int16(&shape, 1).descriptor().clone();
    set_code(&mut descriptor, 16, 1);
    let groups = Groups::from_sizes([1, 32, 1]).unwrap();
    let input = zeros(8, 1);
    // Returns the launches of each kernel.
    let prove = |occupied_bytes: usize| {
        let backend = CudaBackend::new(Host::counting().with_budget(4 << 30));
        let device = backend.device();
        let _generation = device.allocate(occupied_bytes).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let group = BlankGroup::new(
            &backend,
            &descriptor,
            &groups,
            SampleGroup::INDEX,
            scratch.path(),
        );
        let on_event = |event| {
            if event == GroupEvent::Committed {
                // The layers' outputs take less than the tree.
                let counts = device.take_counts();
                assert!(
                    (counts.downloaded_bytes as u64) < 2 * GroupTree::bytes(17),
                    "{counts:?}"
                );
            }
        };
        group
            .unwrap()
            .prove(&input.clone().into(), &on_event)
            .unwrap();
        device.take_driver_calls().launches
    };
    assert_eq!(prove(16)["merge_columns"], 4);
    assert!(prove((4 << 30) - (64 << 20))["merge_columns"] > 4);
}

#[test]
fn witnesses_that_do_not_fit_are_computed_again_without_their_products() {
    let shape = Shape {
        layers: 4,
        .."256,4,1,64,512".parse().unwrap()
    };
    let mut descriptor = RandomModel::int16(&shape, 1)
        .with_context(1025)
        .descriptor()
        .clone();
    set_code(&mut descriptor, 16, 1);
    let groups = Groups::from_sizes([1, 4, 1]).unwrap();
    let launches = |budget: usize| {
        let backend = CudaBackend::new(Host::counting().with_budget(budget));
        let scratch = tempfile::tempdir().unwrap();
        let group = BlankGroup::new(&backend, &descriptor, &groups, 1, scratch.path()).unwrap();
        group.prove(&zeros(1024, 1).into(), &drop).unwrap();
        backend.device().take_driver_calls().launches
    };
    let ample = launches(16 << 30);
    let short = launches(512 << 20);
    assert!(short["block_softmax"] > ample["block_softmax"], "{short:?}");
    for kernel in ["multiply_tiles", "count_rows"] {
        assert_eq!(short[kernel], ample[kernel], "{kernel}");
    }
}

#[test]
fn spans_are_in_flight_only_if_they_have_room() {
    let shape = Shape {
        layers: 32,
        .."64,2,1,32,128".parse().unwrap()
    };
    let mut descriptor = RandomModel::int16(&shape, 1).descriptor().clone();
    set_code(&mut descriptor, 16, 1);
    let groups = Groups::from_sizes([1, 32, 1]).unwrap();
    let threads = |budget: usize| {
        let backend = CudaBackend::new(Host::counting().with_budget(budget));
        let scratch = tempfile::tempdir().unwrap();
        let group = BlankGroup::new(&backend, &descriptor, &groups, 1, scratch.path()).unwrap();
        group.prove(&zeros(8, 1).into(), &drop).unwrap();
        backend.device().peak_threads()
    };
    // Each of the four spans needs 56 MiB.
    assert_eq!([4 << 30, 224 << 20, 80 << 20].map(threads), [4, 2, 1]);
}

#[test]
#[ignore = "long: lays out 40 GB of weights"]
fn groups_of_llama_3_70b_fit_a_gpu_of_24_gb() {
    let shape = Shape::from(&preset::named("llama3-70b").unwrap());
    let mut descriptor = RandomModel::int16(&shape, 1)
        .with_context(1025)
        .descriptor()
        .clone();
    let choice = choose(&descriptor, shape.layers as usize, None).unwrap();
    set_code(&mut descriptor, choice.row_log, choice.blowup_log);
    let ranges = choice.groups.ranges();
    let largest = (0..ranges.len()).max_by_key(|&index| ranges[index].len());
    // The last group has the head. Beside generation's weights, it must stream its own.
    for (index, occupied_bytes) in [(largest.unwrap(), 16), (ranges.len() - 1, 9 << 30)] {
        let backend = CudaBackend::new(Host::counting().with_budget(21 << 30));
        let _generation = backend.device().allocate(occupied_bytes).unwrap();
        let scratch = tempfile::tempdir().unwrap();
        let group =
            BlankGroup::new(&backend, &descriptor, &choice.groups, index, scratch.path()).unwrap();
        group.prove(&zeros(1, 1024).into(), &drop).unwrap();
        let counts = backend.device().take_counts();
        println!(
            "{} bytes of weights, {} at peak: {counts:?}",
            group.weight_bytes(),
            backend.device().peak_bytes()
        );
        let is_resident = counts.uploaded_bytes < group.weight_bytes() + (1 << 30);
        assert_eq!(is_resident, occupied_bytes < 1 << 30);
    }
}
