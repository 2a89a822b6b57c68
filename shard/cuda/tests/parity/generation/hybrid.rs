//! Tests generation with delta slices and gated attention.

use super::features::unchecked;
use super::parallel::{linked, whole_in_slices};
use super::wrapper::Wrapper;
use super::{SAMPLING, assert_batch_matches, assert_pipeline_matches, llama, whole_model};
use crate::devices;
use obelysk_cuda::DeviceError;
use obelysk_cuda::generation::{GenerationGpu, Generator, Parallelism, Share};
use obelysk_model::IntegerModel;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::int16::stage::{Chunk, Prefix, Stage};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::{
    DeltaHead, DeltaRule, Descriptor, HeadOrder, LayerFeatures, WrappedScale,
};
use obelysk_protocol::circuit::segment_count;
use obelysk_test_gpu::host::Host;
use std::ops::Range;
use std::sync::Arc;

/// The kernels that only hybrids launch.
pub const KERNELS: [&str; 4] = [
    "convolve_heads",
    "gate_mix",
    "normalise_outputs",
    "run_delta_rule",
];

/// Returns a model with the first `layers` of a delta slice, a block and gated attention.
pub fn hybrid(layers: usize) -> IntegerModel {
    toy::hybrid(&Int16Toy { layers, ..llama() })
}

fn rule(key_heads: u32, heads: u32, head_dim: u32) -> DeltaRule {
    toy::delta_rule(HeadOrder {
        heads,
        kv_heads: key_heads,
        head_dim,
    })
}

/// Returns a model that has only delta slices, one for each rule.
fn of_rules(rules: &[DeltaRule]) -> IntegerModel {
    let shape = Int16Toy {
        layers: rules.len(),
        ..llama()
    };
    let slice = |rule: &DeltaRule| toy::hybrid_features(&shape, rule.clone())[0].clone();
    let features: Vec<LayerFeatures> = rules.iter().map(slice).collect();
    toy::int16_with_features(&shape, &features)
}

/// Returns a delta slice whose scales are far too fine for its values, which therefore wrap around.
pub fn wrapping() -> IntegerModel {
    let mut model = hybrid(1);
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    let mut features = descriptor.layers[0].features.clone();
    let rule = features.delta_rule.as_mut().unwrap();
    rule.convolutions = [4, 18, 4].map(|fraction| WrappedScale::new(1, fraction));
    rule.gates = WrappedScale::new(1, 4);
    for (head, offset) in rule
        .heads
        .iter_mut()
        .zip([0, DeltaHead::MAX_OFFSET].repeat(2))
    {
        head.gain = DeltaHead::MAX_GAIN;
        head.offset = offset;
    }
    descriptor.layers[0].features = features;
    model
}

/// A step of a stage.
enum Step {
    /// One pass. Each sequence feeds these rows of a numbered text.
    Feed(&'static [(u64, Range<usize>, usize)]),
    /// A new sequence starts from a prefix.
    Fork(Prefix, u64),
    /// A new sequence of three rows pads a prefix.
    Pad(Prefix, u64),
}

/// Takes every way into and out of a chunk.
const ALL_STEPS: &[Step] = &[
    // The state that enters the second chunk is not retained.
    Step::Feed(&[(0, 0..150, 1), (1, 0..61, 2)]),
    Step::Feed(&[(1, 61..64, 2), (0, 150..152, 1)]),
    // One sequence leaves a full chunk, and the other rejects a draft within its open chunk.
    Step::Feed(&[(0, 151..190, 3), (1, 64..66, 2)]),
    Step::Fork(Prefix::new(1, 64), 2),
    Step::Fork(Prefix::new(0, 129), 3),
    Step::Feed(&[(3, 129..131, 4), (0, 190..194, 3), (2, 64..65, 5)]),
    // A rejected draft reaches back into the chunk before, and so does a fork.
    Step::Feed(&[(0, 191..193, 4)]),
    Step::Fork(Prefix::new(0, 130), 4),
    Step::Pad(Prefix::new(1, 66), 5),
    Step::Feed(&[(4, 130..131, 5), (1, 66..67, 2)]),
];

/// Enters a second chunk within a pass, and continues it in later ones.
const FEW_STEPS: &[Step] = &[
    Step::Feed(&[(0, 0..63, 1), (1, 0..2, 2)]),
    Step::Feed(&[(0, 63..66, 1)]),
    Step::Fork(Prefix::new(0, 65), 2),
    Step::Feed(&[(2, 65..66, 3), (1, 2..3, 2), (0, 66..67, 1)]),
];

/// Returns the tokens of each step, and its sequences' rows that enter the head.
fn results(
    model: &IntegerModel,
    steps: &[Step],
    generator: Option<&Arc<Generator>>,
) -> Vec<Vec<i32>> {
    let descriptor = toy::int16_of(model);
    let segments = segment_count(&model.descriptor);
    let offload = generator.map(|generator| Offload::required(generator.clone()));
    let mut stage = Stage::with_offload(descriptor, 0..segments, offload).unwrap();
    let weights = &model.weights;
    let mut results = Vec::new();
    for step in steps {
        let mut new_rows = Vec::new();
        match *step {
            Step::Fork(from, to) => stage.fork(descriptor, weights, from, to, &|| ()).unwrap(),
            Step::Pad(after, sequence) => {
                let chunks = [Chunk::new(sequence, 0, &[0; 3]).padding(after)];
                stage.try_run(descriptor, weights, &chunks, &|| ()).unwrap();
                new_rows.push((sequence, 0..3));
            }
            Step::Feed(feeds) => {
                let ids = |(_, rows, text): &(u64, Range<usize>, usize)| -> Vec<i32> {
                    let id = |row| (row * row / 3 + text) % descriptor.vocab as usize;
                    rows.clone().map(|row| id(row) as i32).collect()
                };
                let ids: Vec<_> = feeds.iter().map(ids).collect();
                let mut chunks = Vec::new();
                for ((sequence, rows, _), ids) in feeds.iter().zip(&ids) {
                    let noise = Some(SAMPLING.for_prompt(&[1]));
                    chunks.push(Chunk::new(*sequence, rows.start, ids).with_next_token(noise));
                    new_rows.push((*sequence, rows.clone()));
                }
                results.push(stage.try_run(descriptor, weights, &chunks, &|| ()).unwrap());
            }
        }
        for (sequence, rows) in new_rows {
            let saved = stage.rows_before(descriptor, segments - 1, sequence, rows);
            results.push(saved.unwrap().to_vec());
        }
    }
    results
}

fn assert_steps_match(generator: &Arc<Generator>, model: &IntegerModel, steps: &[Step]) {
    let expected = results(model, steps, None);
    for (i, found) in results(model, steps, Some(generator)).iter().enumerate() {
        assert!(
            *found == expected[i],
            "result {i} {}",
            generator.placement()
        );
    }
}

#[test]
fn chunks_drafts_forks_and_padding_match_the_cpu() {
    let Some(host) = devices::host() else { return };
    let gpus = [unchecked(host.with_thread_order(3))];
    // The layers' records differ in size, and the first has several sets of key heads.
    let model = of_rules(&[rule(3, 3, 8), rule(1, 2, 8)]);
    assert_steps_match(&whole_model(&gpus, &model), &model, ALL_STEPS);
    assert_eq!(gpus[0].used_bytes(), 0);
}

#[test]
fn stages_and_batches_match_the_cpu() {
    let Some(host) = devices::host() else { return };
    let gpus = [unchecked(host.with_thread_order(4))];
    assert_pipeline_matches(&gpus, &hybrid(4), &[2, 3, 6], 3);
    assert_batch_matches(&gpus, &hybrid(4));
}

/// Latents overwrite the norm, which the gate reads too.
#[test]
fn a_gate_beside_latents_matches_the_cpu() {
    let Some(host) = devices::host() else { return };
    let shape = Int16Toy {
        layers: 1,
        kv_heads: 2,
        ..llama()
    };
    let [_, _, mut attention, _] = toy::hybrid_features(&shape, rule(1, 1, 8));
    attention.latents = toy::latent_features(&shape).latents;
    let model = toy::int16_with_features(&shape, &[attention]);
    assert_pipeline_matches(&[unchecked(host)], &model, &[3], 3);
}

#[test]
fn a_gpu_that_miscomputes_the_delta_rule_is_refused() {
    let Some(host) = devices::host() else { return };
    let gpus = [GenerationGpu::new(Arc::new(Wrapper {
        skipped_kernel: "normalise_outputs",
        ..Wrapper::new(host)
    }))];
    let outcome = Generator::new(&gpus, toy::int16_of(&hybrid(1)), 0..1);
    assert!(matches!(outcome, Err(DeviceError::Differs { .. })));
}

#[test]
fn wide_heads_and_wrapping_values_match_the_cpu() {
    let Some(host) = devices::host() else { return };
    let gpus = [unchecked(host.with_thread_order(5))];
    for model in [of_rules(&[rule(1, 1, 128)]), wrapping()] {
        assert_steps_match(&whole_model(&gpus, &model), &model, FEW_STEPS);
    }
}

#[test]
fn slices_match_the_cpu_and_hand_their_states_to_stages_after_a_sum_fails() {
    let Some(host) = devices::host() else { return };
    let shape = Int16Toy {
        layers: 3,
        kv_heads: 2,
        group: 1,
        ..llama()
    };
    let [first, _, attention, _] = toy::hybrid_features(&shape, rule(2, 4, 8));
    let [last, ..] = toy::hybrid_features(&shape, rule(4, 4, 8));
    let model = toy::int16_with_features(&shape, &[first, attention, last]);
    // Connecting takes a sum, and a pass four. One of the GPUs has no heads in the first layer. The
    // link fails after a layer has left its first chunk, or once there is a fork.
    for failing_sum in [8, 12] {
        let gpus = linked(&host, 3, failing_sum);
        let generator = whole_in_slices(&gpus, &model);
        assert_eq!(generator.placement().parallelism(), Parallelism::Tensor);
        assert_steps_match(&generator, &model, FEW_STEPS);
        assert_eq!(generator.placement().parallelism(), Parallelism::Pipeline);
    }
}

/// Answers three prompts with a common beginning. Returns the tokens, and how many each reused.
fn three_chats(model: &IntegerModel, offload: Option<Offload<'_>>) -> (Vec<u32>, Vec<usize>) {
    let batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
    let mut batch = batch.with_prefix_cache(usize::MAX);
    let mut tokens = Vec::new();
    let mut reused = Vec::new();
    for (common, length) in [(80, 82), (70, 72), (66, 67)] {
        let id = |row: u32| if row < common { row * row % 19 } else { 20 };
        let prompt: Vec<u32> = (0..length).map(id).collect();
        let sequence = batch.join_with(&prompt, &Some(SAMPLING).into()).unwrap();
        reused.push(batch.reuse_prefix(sequence, [0; 32]));
        for _ in 0..3 {
            tokens.push(batch.try_step(&model.weights).unwrap()[0].id);
        }
        batch.leave(sequence);
    }
    (tokens, reused)
}

#[test]
fn reused_prefixes_match_the_cpu_while_weights_are_streamed() {
    let Some(host) = devices::host() else { return };
    let model = hybrid(3);
    let expected = three_chats(&model, None);
    assert_eq!(expected.1, [0, 70, 66]);
    let all_weights = Generator::weight_bytes(toy::int16_of(&model), 0..5);
    for budget in [usize::MAX, all_weights + (200 << 10)] {
        let generator = whole_model(&[unchecked(host.with_budget(budget))], &model);
        let found = three_chats(&model, Some(Offload::required(generator.clone())));
        assert_eq!(found.0, expected.0);
        let is_resident = (0..5).all(|segment| generator.is_resident(segment));
        assert_eq!(is_resident, budget == usize::MAX);
        // Retained sequences give way before weights do.
        assert!(!is_resident || found.1 == expected.1);
    }
}

#[test]
fn a_sequence_stays_within_its_account_however_long_it_grows() {
    const ROWS: usize = 290;
    let model = of_rules(&[rule(2, 4, 64)]);
    let descriptor = toy::int16_of(&model);
    let gpus = [unchecked(Host::counting())];
    let offload = Offload::required(whole_model(&gpus, &model));
    let mut batch = BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap();
    let share = Share::whole(0..3);
    let cache_bytes = share.kv_cache_bytes(descriptor, ROWS);
    assert_eq!(cache_bytes, share.kv_cache_bytes(descriptor, 100 * ROWS));
    batch.join(&[1]).unwrap();
    batch.try_step(&model.weights).unwrap();
    let others = gpus[0].used_bytes() - share.kv_cache_bytes(descriptor, 1);
    let mut most = 0;
    for _ in 1..ROWS {
        batch.try_step(&model.weights).unwrap();
        most = most.max(gpus[0].used_bytes() - others);
    }
    assert!((cache_bytes / 2..=cache_bytes).contains(&most), "{most}");
}

#[test]
fn on_a_gpu() {
    let Some(gpu) = devices::gpu() else { return };
    let gpus = [GenerationGpu::new(Arc::new(gpu)).without_check()];
    let model = hybrid(1);
    assert_steps_match(&whole_model(&gpus, &model), &model, FEW_STEPS);
    assert_batch_matches(&gpus, &model);
}
