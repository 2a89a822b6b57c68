//! Tests that generation on a device gives the CPU's tokens and hidden states.

mod blocks;
mod budgets;
mod decoding;
mod estimates;
mod faults;
mod features;
mod hybrid;
mod overflows;
mod parallel;
mod prefixes;
mod traffic;
mod wrapper;

use crate::devices;
use obelysk_cuda::generation::{GenerationGpu, Generator, kernel_names};
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::int16::stage::{Chunk, Prefix, Stage};
use obelysk_model::infer::{BatchGenerator, sample_batch_with};
use obelysk_model::toy::{self, Int16Toy, Prng};
use obelysk_model::weights::MAX_INT16_WEIGHT;
use obelysk_model::{IntegerModel, Matrix};
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{Sampling, segment_count};
use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;
use wrapper::Wrapper;

const SAMPLING: Sampling = Sampling {
    temperature: 1000,
    seed: (1 << 52) + 5,
};

fn llama() -> Int16Toy {
    Int16Toy {
        fraction: Some(24),
        ..Int16Toy::default()
    }
}

fn gpt2() -> Int16Toy {
    Int16Toy {
        seed: 1,
        group: 1,
        kv_heads: 3,
        head_dim: 5,
        rotates: false,
        positions_learned: true,
        gated: false,
        biases: true,
        ..llama()
    }
}

/// Returns a model whose matrices have several steps and tiles, none of them whole.
fn wide() -> Int16Toy {
    Int16Toy {
        seed: 2,
        layers: 1,
        width: 136,
        ffn: 72,
        vocab: 1030,
        ..llama()
    }
}

fn extreme() -> IntegerModel {
    make_extreme(toy::int16(&Int16Toy {
        biases: true,
        vocab: 200,
        ..llama()
    }))
}

/// Makes a model fail the registration check: its sums overflow, its shifts are at their limits,
/// and its logits tie.
fn make_extreme(mut model: IntegerModel) -> IntegerModel {
    let mut rng = Prng::new(3);
    for matrix in model
        .weights
        .segments
        .iter_mut()
        .flat_map(|segment| &mut segment.matrices)
    {
        let mut weights: Vec<i16> = (0..matrix.data.len())
            .map(|_| (MAX_INT16_WEIGHT * rng.range(-1, 1)) as i16)
            .collect();
        if matrix.name == "head" {
            weights = weights[..5 * matrix.inputs]
                .iter()
                .copied()
                .cycle()
                .take(weights.len())
                .collect();
        }
        *matrix = Matrix::from_int16(&matrix.name, matrix.inputs, matrix.outputs, &weights);
    }
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    descriptor.stream_log = 29;
    descriptor.head.bias.clear();
    for (layer, i) in descriptor.layers.iter_mut().zip(0..) {
        layer.attn_norm.eps = 0;
        layer.score_shift = 16 - 15 * i;
        layer.o.low = 1 + 15 * i;
        layer.o.shift = 15 * i;
        layer.down.low = 16 - 15 * i;
        layer.down.shift = 0;
        layer.gated = Some(1 + 14 * i);
        layer.q_bias.fill(i32::MAX);
        layer.down.bias.fill(i32::MIN);
        layer.activation = (0..1 << 16).map(|_| rng.next_u64() as i32).collect();
    }
    model
}

fn generator(
    gpus: &[GenerationGpu],
    model: &IntegerModel,
    segments: Range<usize>,
) -> Arc<Generator> {
    Arc::new(Generator::new(gpus, toy::int16_of(model), segments).unwrap())
}

fn whole_model(gpus: &[GenerationGpu], model: &IntegerModel) -> Arc<Generator> {
    generator(gpus, model, 0..segment_count(&model.descriptor))
}

/// The rows that one sequence sends through a pipeline in one pass.
struct Feed {
    sequence: u64,
    rows: Range<usize>,
    /// Selects the token ids, so that rows can be fed again with the same or other ids.
    text: u32,
    padding_after: Option<Prefix>,
}

fn feed(sequence: u64, rows: Range<usize>, text: u32) -> Feed {
    Feed {
        sequence,
        rows,
        text,
        padding_after: None,
    }
}

/// Runs two sequences and their padding through stages that end at `ends`, and returns every
/// stage's outputs and saved rows. The first sequence has `long` rows and some more.
fn pipeline_results(
    model: &IntegerModel,
    ends: &[usize],
    long: usize,
    offload: &dyn Fn(Range<usize>) -> Option<Offload<'static>>,
) -> Vec<Vec<i32>> {
    let descriptor = toy::int16_of(model);
    let starts = std::iter::once(&0).chain(ends);
    let mut stages: Vec<Stage> = starts
        .zip(ends)
        .map(|(&start, &end)| {
            Stage::with_offload(descriptor, start..end, offload(start..end)).unwrap()
        })
        .collect();
    let prefixes = [
        Prefix::new(1, 3),
        Prefix::new(0, long + 1),
        Prefix::new(2, 3),
    ];
    let padding = |rows| Feed {
        padding_after: Some(prefixes[1]),
        ..feed(2, rows, 0)
    };
    let passes = [
        vec![feed(0, 0..long, 1), feed(1, 0..2, 2)],
        // The second sequence repeats its rows, and then replaces one of them.
        vec![feed(1, 0..2, 2), feed(0, long..long + 2, 1)],
        vec![feed(1, 1..3, 3)],
        vec![padding(0..2)],
        vec![padding(2..3)],
    ];
    let mut results = Vec::new();
    for feeds in passes {
        let ids = |feed: &Feed| {
            let id = |row: usize| {
                ((row * row + 7 * row) as u32 + feed.text) * feed.text % descriptor.vocab
            };
            feed.rows.clone().map(id).collect::<Vec<_>>()
        };
        let mut x: Vec<i32> = feeds.iter().flat_map(ids).map(u32::cast_signed).collect();
        for stage in &mut stages {
            let mut input = &x[..];
            let mut chunks = Vec::new();
            for feed in &feeds {
                let rows = input.split_off(..feed.rows.len() * stage.input_width(descriptor));
                let chunk = Chunk::new(feed.sequence, feed.rows.start, rows.unwrap());
                chunks.push(match feed.padding_after {
                    Some(prefix) => chunk.padding(prefix),
                    None => chunk
                        .with_next_token((feed.sequence == 0).then(|| SAMPLING.for_prompt(&[1]))),
                });
            }
            x = stage
                .try_run(descriptor, &model.weights, &chunks, &|| ())
                .unwrap();
            results.push(x.clone());
        }
    }
    for stage in &mut stages {
        let saved = stage.take_rows(descriptor, &prefixes).unwrap();
        results.extend(
            stage
                .segments()
                .map(|segment| saved.hidden_state_before(segment + 1)),
        );
    }
    results
}

fn assert_pipeline_matches(
    gpus: &[GenerationGpu],
    model: &IntegerModel,
    ends: &[usize],
    long: usize,
) {
    let offload = |segments| Some(Offload::required(generator(gpus, model, segments)));
    let expected = pipeline_results(model, ends, long, &|_| None);
    for (i, result) in pipeline_results(model, ends, long, &offload)
        .iter()
        .enumerate()
    {
        assert!(
            *result == expected[i],
            "result {i} of {}",
            model.descriptor.name()
        );
    }
}

/// Generates for sequences that join and leave at different steps, and returns all their tokens.
fn batch_results(model: &IntegerModel, offload: Option<Offload<'_>>) -> Vec<u32> {
    let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
    let mut tokens = Vec::new();
    for step in 0..6 {
        if step == 3 {
            batch.leave(0);
        }
        if step < 4 {
            let prompt: Vec<u32> = (step..=2 * step).collect();
            batch
                .join_with(&prompt, &(step % 2 == 1).then_some(SAMPLING).into())
                .unwrap();
        }
        tokens.extend(
            batch
                .try_step(&model.weights)
                .unwrap()
                .iter()
                .map(|token| token.id),
        );
    }
    tokens
}

fn assert_batch_matches(gpus: &[GenerationGpu], model: &IntegerModel) {
    let offload = Offload::required(whole_model(gpus, model));
    assert_eq!(
        batch_results(model, Some(offload)),
        batch_results(model, None)
    );
}

#[test]
fn every_layout_matches_the_cpu_and_every_kernel_is_launched() {
    let Some(host) = devices::host() else { return };
    let host = Arc::new(host.with_thread_order(3));
    let gpus = [GenerationGpu::new(host.clone())];
    let windowed = Int16Toy {
        seed: 4,
        window: 5,
        ..llama()
    };
    let hidden = Int16Toy {
        seed: 5,
        group: 3,
        kv_heads: 2,
        head_dim: 6,
        biases: true,
        hidden_weights: true,
        ..llama()
    };
    // Its group and its channels each exceed what attention handles at once.
    let large_heads = Int16Toy {
        seed: 6,
        layers: 1,
        group: 9,
        head_dim: 132,
        ..llama()
    };
    assert_pipeline_matches(&gpus, &toy::int16(&windowed), &[2, 4], 65);
    assert_pipeline_matches(&gpus, &toy::int16(&gpt2()), &[1, 2, 3, 4], 5);
    assert_pipeline_matches(&gpus, &toy::int16(&hidden), &[4], 5);
    assert_pipeline_matches(&gpus, &toy::int16(&large_heads), &[3], 2);
    assert_pipeline_matches(&gpus, &toy::int16(&wide()), &[3], 63);
    assert_pipeline_matches(&gpus, &extreme(), &[4], 17);
    for model in [toy::int16(&gpt2()), toy::int16(&hidden), extreme()] {
        assert_batch_matches(&gpus, &model);
    }
    assert_eq!(gpus[0].used_bytes(), 0);
    assert!(host.launched().is_disjoint(&features::KERNELS.into()));
    let with_features = toy::int16_with_features(
        &llama(),
        &[toy::all_features(&llama()), toy::latent_features(&llama())],
    );
    assert_batch_matches(&gpus, &with_features);
    // The check of this model has launched the kernel of whole-vector norms.
    assert!(host.launched().is_disjoint(&hybrid::KERNELS.into()));
    // So does that of a hybrid with the delta rule's kernels.
    whole_model(&gpus, &hybrid::hybrid(1));
    let mut launched = host.launched();
    launched.insert("multiply_plain");
    assert_eq!(launched, kernel_names().collect::<BTreeSet<_>>());
}

#[test]
fn a_gpu_without_tensor_cores_matches_the_cpu() {
    let Some(host) = devices::host() else { return };
    let device = Arc::new(Wrapper {
        architecture: 70,
        ..Wrapper::new(host.with_thread_order(6))
    });
    let gpus = [GenerationGpu::new(device.clone())];
    let long_rows = Int16Toy {
        layers: 1,
        ffn: 520,
        ..llama()
    };
    assert_pipeline_matches(&gpus, &toy::int16(&long_rows), &[3], 2);
    assert_batch_matches(&gpus, &extreme());
    let launched = device.host.launched();
    assert!(launched.contains("multiply_plain") && !launched.contains("multiply_narrow"));
}

#[test]
fn a_prompt_longer_than_a_step_is_prefilled_in_chunks() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 1,
        group: 1,
        positions: 600,
        ..llama()
    });
    let prompt: Vec<u32> = (0..515).map(|i| i * i % 19).collect();
    let gpus = [GenerationGpu::new(Arc::new(host))];
    let offload = Offload::required(whole_model(&gpus, &model));
    let [on_gpu, on_cpu] = [Some(offload), None].map(|offload| {
        let sampling = Some(SAMPLING);
        sample_batch_with(
            &model.descriptor,
            &model.weights,
            offload,
            &[&prompt],
            sampling,
            3,
            &[],
        )
        .unwrap()
    });
    assert_eq!(on_gpu, on_cpu);
}

#[test]
fn on_a_gpu() {
    let Some(gpu) = devices::gpu() else { return };
    let gpus = [GenerationGpu::new(Arc::new(gpu))];
    assert_pipeline_matches(&gpus, &toy::int16(&wide()), &[3], 63);
    assert_batch_matches(&gpus, &extreme());
}
