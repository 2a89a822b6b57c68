//! Tests the account of GPU memory against the prover, and what it predicts at real sizes.

use obelysk_cuda::CudaBackend;
use obelysk_cuda::budget::{
    CpuReason, GenerationPlace, GroupMemory, Machine, MemoryPlan, ModelMemory, ProvingWeights,
};
use obelysk_cuda::gpu::preset::find;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::{WeightSource as _, preset};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_protocol::verifier::groups::{Groups, choose};
use obelysk_test_gpu::estimate::BlankGroup;
use obelysk_test_gpu::host::Host;

/// A model's default registration, and a text of zeros, which is what a counting device generates.
pub struct BlankJob {
    pub descriptor: Descriptor,
    pub groups: Groups,
    pub input: PublicInput,
}

impl BlankJob {
    /// Generates half of the `tokens`.
    pub fn new(shape: &Shape, group_count: Option<usize>, tokens: u32) -> Self {
        let model = RandomModel::int16(shape, 1).with_context(tokens + 1);
        let mut descriptor = model.descriptor().clone();
        let choice = choose(&descriptor, shape.layers as usize, group_count).unwrap();
        let Descriptor::Int16(model) = &mut descriptor else {
            unreachable!("the model is an int16 decoder")
        };
        model.row_log = choice.row_log;
        model.blowup_log = choice.blowup_log;
        let input = PublicInput {
            ids: vec![0; tokens as usize],
            sequences: vec![Sequence::greedy(tokens / 2, tokens / 2)],
            output: Vec::new(),
        };
        Self {
            descriptor,
            groups: choice.groups,
            input,
        }
    }

    fn llama_3_70b() -> Self {
        let shape = Shape::from(&preset::named("llama3-70b").unwrap());
        Self::new(&shape, None, 1024)
    }

    pub fn memory(&self) -> ModelMemory {
        ModelMemory::for_input(&self.descriptor, &self.groups, &self.input).unwrap()
    }

    /// Proves a group on a counting device with this budget, and returns the peak memory and the
    /// number of times that leaves of lookups were computed.
    fn prove(&self, group: usize, budget: usize) -> [usize; 2] {
        let backend = CudaBackend::new(Host::counting().with_budget(budget));
        let scratch = tempfile::tempdir().unwrap();
        let group = BlankGroup::new(
            &backend,
            &self.descriptor,
            &self.groups,
            group,
            scratch.path(),
        );
        group
            .unwrap()
            .prove(&self.input.clone().into(), &drop)
            .unwrap();
        let device = backend.device();
        let launches = device.take_driver_calls().launches;
        [device.peak_bytes(), launches["logup_leaves"]]
    }
}

fn h100s(count: usize) -> Machine {
    Machine::new(&vec![find("H100", 90).unwrap().budget_bytes; count])
}

fn rtx_4090s(count: usize) -> Machine {
    Machine::new(&vec![find("RTX 4090", 89).unwrap().budget_bytes; count])
}

fn all_weights_are(plan: &MemoryPlan, weights: ProvingWeights) -> bool {
    plan.gpus.iter().all(|gpu| gpu.proving.weights == weights)
}

/// The shapes are limited by encoding, by lookups, and by their weights.
#[test]
#[ignore = "slow"]
fn groups_are_proved_in_the_least_memory_of_the_account() {
    for (shape, tokens) in [
        ("128,4,2,32,256", 16),
        ("256,4,2,64,512", 256),
        ("1024,8,2,128,4096", 8),
    ] {
        let shape = Shape {
            layers: 4,
            ..shape.parse().unwrap()
        };
        let job = BlankJob::new(&shape, Some(2), tokens);
        for (index, memory) in job.memory().groups().iter().enumerate() {
            job.prove(index, memory.min_bytes());
            let all_bytes = memory.full_bytes() + memory.weight_bytes();
            let [peak_bytes, whole_trees] = job.prove(index, 8 * all_bytes);
            let [_, trees] = job.prove(index, memory.untiled_bytes() + memory.weight_bytes());
            assert_eq!(trees, whole_trees, "{memory:?}");
            // With room to spare, the prover also keeps codewords and starts spans early.
            assert!(
                (all_bytes / 2..2 * all_bytes).contains(&peak_bytes),
                "{peak_bytes} {memory:?}"
            );
        }
    }
}

#[test]
#[ignore = "long: lays out 60 GB of weights"]
fn the_account_holds_for_groups_of_llama_3_70b() {
    let job = BlankJob::llama_3_70b();
    let memory = job.memory();
    let head = memory.groups().len() - 1;
    job.prove(head, memory.groups()[head].min_bytes());
    let layers = &memory.groups()[1];
    job.prove(1, layers.min_bytes());
    let [peak_bytes, _] = job.prove(1, find("H100", 90).unwrap().budget_bytes);
    let all_bytes = layers.full_bytes() + layers.weight_bytes();
    println!("{peak_bytes} bytes at peak, {all_bytes} by the account");
    assert!((peak_bytes..peak_bytes * 6 / 5).contains(&all_bytes));
}

#[test]
fn three_h100s_generate_and_prove_llama_3_70b_from_their_memory() {
    let memory = BlankJob::llama_3_70b().memory();
    for has_slices in [true, false] {
        let plan = |count| memory.plan(&h100s(count).with_slices(has_slices));
        let three = plan(3);
        assert!(three.runs_from_gpu_memory(), "{three:#?}");
        assert!(all_weights_are(&three, ProvingWeights::Gathered));
        assert!(three.gpus.iter().all(|gpu| !gpu.proving.is_tiled()));
        assert!(all_weights_are(&plan(16), ProvingWeights::Resident));
        let two = plan(2);
        assert!(matches!(
            two.generation,
            GenerationPlace::Cpu(CpuReason::Weights { .. })
        ));
        assert!(all_weights_are(&two, ProvingWeights::Uploaded));
    }
}

#[test]
fn llama_3_70b_takes_sixteen_rtx_4090s_in_one_process() {
    let memory = BlankJob::llama_3_70b().memory();
    let sixteen = memory.plan(&rtx_4090s(16));
    assert!(sixteen.runs_from_gpu_memory(), "{sixteen:#?}");
    assert!(sixteen.gpus.iter().all(|gpu| gpu.proving.is_tiled()));
    let fifteen = memory.plan(&rtx_4090s(15));
    assert_eq!(fifteen.generation, GenerationPlace::Stages);
    assert!(!fifteen.gpus.iter().all(|gpu| gpu.proving.fits()));
}

#[test]
fn kv_caches_displace_weights_and_foreign_groups_are_uploaded() {
    let job = BlankJob::llama_3_70b();
    let memory = job.memory();
    let crowded = memory.plan(&h100s(3).with_sequences(200));
    assert!(crowded.gpus.iter().all(|gpu| gpu.streamed_bytes > 0));
    assert!(!crowded.runs_from_gpu_memory());

    let stage = 0..job.groups.ranges()[7].end;
    let half = h100s(2).with_stage(stage).with_shares(vec![0..8, 8..16]);
    let weights: Vec<_> = (memory.plan(&half).gpus.iter())
        .map(|gpu| gpu.proving.weights)
        .collect();
    assert_eq!(
        weights,
        [ProvingWeights::Gathered, ProvingWeights::Uploaded]
    );

    let provers = memory.plan(&h100s(6).with_stage(0..0));
    assert_eq!(provers.generation, GenerationPlace::Nowhere);
    assert!(
        all_weights_are(&provers, ProvingWeights::Resident),
        "{provers:#?}"
    );
    let bytes = memory.groups().iter().map(GroupMemory::weight_bytes);
    let planned = provers.gpus.iter().map(|gpu| gpu.proving.weight_bytes);
    assert_eq!(planned.sum::<usize>(), bytes.sum::<usize>());
}
