//! Compares the estimate of generation with the calls and the traced times of real passes.

use super::budgets::BlankWeights;
use super::features::{dense, mixture, sliced};
use super::hybrid::hybrid;
use super::parallel::{linked, whole_in_slices};
use super::{gpt2, llama, whole_model};
use crate::devices::{self, cache_folder};
use obelysk_cuda::device::LinkSpeed;
use obelysk_cuda::estimate::{
    GenerationMode, GenerationRoute, GenerationStage, GpuSpec, Link, PassEstimate, TimeRange,
};
use obelysk_cuda::generation::{GenerationGpu, Generator, Parallelism};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::toy;
use obelysk_model::{WeightSource as _, preset};
use obelysk_protocol::circuit::descriptor::{Experts, Int16Model};
use obelysk_test_gpu::estimate::Tracer;
use obelysk_test_gpu::host::Host;
use std::sync::Arc;

const NO_RELAY: Link = Link::new(0.0, f64::INFINITY);

fn h100() -> &'static GpuSpec {
    GpuSpec::named("h100").unwrap()
}

fn one_stage(model: &Int16Model, gpus: usize, mode: GenerationMode) -> GenerationRoute<'_> {
    let stage = GenerationStage::new(0..model.layers.len() + 2, gpus, mode);
    GenerationRoute::new(h100(), model, vec![stage], NO_RELAY)
}

fn shape_of(name: &str) -> Shape {
    Shape::from(&preset::named(name).unwrap())
}

#[test]
fn launches_and_all_reduces_are_those_of_real_passes() {
    const PROMPT: usize = 7;
    let shape = llama();
    let models = [
        toy::int16(&shape),
        toy::int16(&gpt2()),
        dense(&shape),
        sliced(),
        hybrid(4),
        mixture(shape, Experts::new(3, 2, true, 11)),
        toy::int16_with_features(&shape, &[toy::latent_features(&shape)]),
    ];
    for (model, gpus) in models.iter().flat_map(|m| [1, 3, 8].map(|gpus| (m, gpus))) {
        let hosts = Host::counting().linked_devices(gpus, usize::MAX);
        let hosts: Vec<_> = hosts.into_iter().map(Arc::new).collect();
        let device = |host: &Arc<Host>| GenerationGpu::new(host.clone()).without_check();
        let devices: Vec<_> = hosts.iter().map(device).collect();
        let generator = [whole_model, whole_in_slices][usize::from(gpus > 1)](&devices, model);
        let offload = Some(Offload::required(generator));
        let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
        batch.join(&[1; PROMPT]).unwrap();
        let route = one_stage(toy::int16_of(model), gpus, GenerationMode::TensorParallel);
        for estimate in [route.prefill(PROMPT), route.token(1, PROMPT)] {
            hosts.iter().for_each(|host| _ = host.take_counts());
            batch.try_step(&model.weights).unwrap();
            let counts: Vec<_> = hosts.iter().map(|host| host.take_counts()).collect();
            let launches = counts.iter().map(|counts| counts.launches).sum();
            assert_eq!(
                [
                    estimate.launches,
                    estimate.all_reduces,
                    estimate.all_reduce_bytes
                ],
                [launches, counts[0].sends, counts[0].sent_bytes],
                "{gpus} GPUs"
            );
        }
    }
}

/// Asserts that the estimates of a prompt and of a batch's token are close to the times that the
/// tracer derives from the kernels' code. If not, the rates in `estimate/pass.rs` are out of date.
fn assert_close_to_traced(shape: &Shape, batch_size: usize, context: usize) {
    let random = RandomModel::int16(shape, 0);
    let model = random.descriptor().int16().unwrap();
    let tracer = Arc::new(Tracer::new(h100(), cache_folder()).unwrap());
    let gpus = [GenerationGpu::new(tracer.clone()).without_check()];
    let generator = Generator::new(&gpus, model, 0..model.layers.len() + 2).unwrap();
    let offload = Some(Offload::required(Arc::new(generator)));
    let mut batch = BatchGenerator::with_offload(random.descriptor(), offload).unwrap();
    let compare = |name: &str, estimate: PassEstimate| {
        let traced = tracer.take_estimate();
        println!(
            "{name}, batch {batch_size}, context {context}: {} s",
            estimate.kernel_seconds
        );
        for k in &traced.kernels {
            let microseconds = k.seconds * 1e6;
            println!(
                "  {:<18} {} {microseconds:>8.1} µs {}",
                k.kernel, k.launches, k.bound
            );
        }
        let ratio = estimate.kernel_seconds / traced.total.kernel_seconds;
        assert!((0.8..1.2).contains(&ratio), "{name}: {ratio}");
        let weight_bytes = Generator::weight_bytes(model, 1..model.layers.len() + 2);
        assert!(estimate.memory_bytes > weight_bytes - weight_bytes / 50);
    };
    let route = one_stage(model, 1, GenerationMode::Pipeline);
    for _ in 0..batch_size {
        batch.join(&vec![1; context]).unwrap();
    }
    tracer.set_recording(batch_size == 1);
    while batch.try_step(&BlankWeights(model)).unwrap().len() < batch_size {}
    if batch_size == 1 {
        compare("prefill", route.prefill(context));
    }
    tracer.set_recording(true);
    batch.try_step(&BlankWeights(model)).unwrap();
    compare("token", route.token(batch_size, context));
}

#[test]
#[ignore = "slow"]
fn kernel_times_are_close_to_those_of_the_traced_code() {
    let Some(_) = devices::host() else { return };
    let whole = shape_of("llama3-70b");
    let eighth = Shape {
        heads: whole.heads / 8,
        kv_heads: whole.kv_heads / 8,
        ffn: whole.ffn / 8,
        layers: 1,
        vocab: 1024,
        ..whole
    };
    assert_close_to_traced(&eighth, 1, 512);
    assert_close_to_traced(&eighth, 16, 200);
    let small = Shape {
        layers: 1,
        vocab: 1024,
        ..shape_of("smollm2-360m")
    };
    assert_close_to_traced(&small, 1, 1000);
}

#[test]
fn modes_of_llama_3_70b_rank_as_their_bytes_suggest() {
    let random = RandomModel::int16(&shape_of("llama3-70b"), 0);
    let model = random.descriptor().int16().unwrap();
    let segments = model.layers.len() + 2;
    let cut = |gpu: usize| gpu * segments / 8;
    let stage = |gpu| GenerationStage::new(cut(gpu)..cut(gpu + 1), 1, GenerationMode::Pipeline);
    let relay = Link::new(1e-4, 1.25e9);
    let routes = [
        one_stage(model, 8, GenerationMode::TensorParallel),
        one_stage(model, 3, GenerationMode::TensorParallel),
        one_stage(model, 8, GenerationMode::Pipeline),
        GenerationRoute::new(h100(), model, (0..8).map(stage).collect(), relay),
    ];
    let tokens = routes.each_ref().map(|route| route.token(1, 768));
    let prompts = routes.each_ref().map(|route| route.prefill(512).seconds);
    for (token, prompt) in tokens.iter().zip(prompts) {
        println!("token {}, prompt {prompt}", token.seconds);
        // Every mode reads the 139 GB of the layers and the head once.
        assert_eq!(token.memory_bytes / 1_000_000_000, 139);
        assert!(token.seconds.high > 1.4 * token.seconds.low);
    }
    assert!(tokens.is_sorted_by_key(|token| token.seconds.low));
    assert!((139.0 / 2800.0..0.06).contains(&tokens[2].seconds.low));
    assert!((139.0 / 8.0 / 2800.0..0.015).contains(&tokens[0].seconds.low));
    assert_eq!(tokens.map(|token| token.all_reduces), [161, 161, 0, 0]);
    // Relayed stages overlap a prompt's chunks, and the GPUs of one pipeline do not.
    assert!(prompts[3].low < prompts[2].low);

    let [parallel, ..] = &routes;
    let kernel = TimeRange::exact(0.008);
    let slowdown = parallel.token_while_proving(1, 768, kernel).low / tokens[0].seconds.low;
    assert!(slowdown > 1.0 && slowdown <= 1.5);
}

#[test]
fn tensor_parallelism_is_chosen_where_it_pays() {
    let fastest = |spec: &GpuSpec, name, gpus| {
        let random = RandomModel::int16(&shape_of(name), 0);
        GenerationMode::fastest(spec, random.descriptor().int16().unwrap(), gpus)
    };
    let slow = h100().with_link(Link::new(50e-6, 1e9));
    assert_eq!(
        fastest(h100(), "llama3-8b", 4),
        GenerationMode::TensorParallel
    );
    assert_eq!(fastest(&slow, "llama3-8b", 4), GenerationMode::Pipeline);
    assert_eq!(fastest(h100(), "llama3-8b", 1), GenerationMode::Pipeline);
    assert_eq!(fastest(h100(), "smollm2-360m", 8), GenerationMode::Pipeline);
}

#[test]
fn a_generator_follows_the_estimate_for_its_measured_link() {
    let shape = Shape {
        layers: 2,
        vocab: 1024,
        ..shape_of("llama3-70b")
    };
    let random = RandomModel::int16(&shape, 0);
    let model = random.descriptor().int16().unwrap();
    for (speed, expected) in [
        (LinkSpeed::new(15e-6, 200e9), Parallelism::Tensor),
        (LinkSpeed::new(1e-3, 1e9), Parallelism::Pipeline),
    ] {
        let gpus = linked(&Host::counting().with_link_speed(speed), 8, usize::MAX);
        let placement = Generator::new(&gpus, model, 0..4).unwrap().placement();
        assert_eq!(placement.parallelism(), expected, "{placement}");
    }
}
