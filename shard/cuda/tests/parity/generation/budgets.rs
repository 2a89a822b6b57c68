//! Limits the work of one generated token of Llama 3 8B.

use super::traffic::TrafficCounter;
use crate::devices::available_or_skip;
use obelysk_cuda::Device;
use obelysk_cuda::device::QUEUED_BYTES;
use obelysk_cuda::generation::{GenerationGpu, Generator};
use obelysk_cuda::gpu::compile;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::{BatchGenerator, InferError};
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::source::Segment;
use obelysk_model::weights::int16_segment_shapes;
use obelysk_model::{Matrix, SegmentWeights, WeightSource, preset};
use obelysk_protocol::circuit::descriptor::Int16Model;
use obelysk_test_gpu::host::Host;
use std::sync::Arc;

const MAX_LAUNCHES_PER_LAYER: usize = 16;
/// All layers cost the same, and with few of them the embedding and the head weigh more.
const LAYERS: u32 = 2;
/// The longest context that a proof can cover, less a few tokens.
const CONTEXT: usize = 4090;
const MAX_READ_RATIO: f64 = 1.1;

/// Weights that are almost all zero. They take no memory until they are read.
pub struct BlankWeights<'a>(pub &'a Int16Model);

impl Source for BlankWeights<'_> {
    fn segment(&self, index: usize) -> Result<Segment<'_>, InferError> {
        // The counting device reads an upload until it finds a byte that is not zero.
        let digits = |count: usize| {
            let mut digits = vec![0; count];
            digits[0] = 1;
            digits
        };
        let matrix = |(name, inputs, outputs)| Matrix {
            name,
            inputs,
            outputs,
            data: digits(inputs * outputs),
            high: digits(inputs * outputs),
        };
        let matrices = int16_segment_shapes(self.0, index)
            .into_iter()
            .map(matrix)
            .collect();
        Ok(Segment::Shared(Arc::new(SegmentWeights { matrices })))
    }
}

fn llama_3_8b() -> RandomModel {
    let shape = Shape {
        layers: LAYERS,
        ..Shape::from(&preset::named("llama3-8b").unwrap())
    };
    RandomModel::int16(&shape, 0)
}

/// Prefills one sequence on `device`, calls `before_token`, and generates one more token.
fn generate_token<D: Device>(device: &Arc<D>, random: &RandomModel, before_token: impl FnOnce()) {
    let descriptor = random.descriptor();
    let model = descriptor.int16().unwrap();
    let gpus = [GenerationGpu::new(device.clone()).without_check()];
    let generator = Generator::new(&gpus, model, 0..model.layers.len() + 2).unwrap();
    let offload = Offload::required(Arc::new(generator));
    let mut batch = BatchGenerator::with_offload(descriptor, Some(offload)).unwrap();
    batch.join(&[1; CONTEXT]).unwrap();
    while batch.try_step(&BlankWeights(model)).unwrap().is_empty() {}
    before_token();
    batch.try_step(&BlankWeights(model)).unwrap();
}

#[test]
fn a_token_takes_few_launches_one_upload_and_one_download() {
    let host = Arc::new(Host::counting());
    generate_token(&host, &llama_3_8b(), || {
        host.take_counts();
        host.take_driver_calls();
    });
    let counts = host.take_counts();
    let calls = host.take_driver_calls();
    println!("{counts:?}\n{calls:?}");
    assert!(counts.launches <= MAX_LAUNCHES_PER_LAYER * LAYERS as usize);
    assert_eq!(
        [calls.uploads, calls.downloads, calls.allocations],
        [1, 1, 0]
    );
    assert!(counts.copied_bytes() <= QUEUED_BYTES / 16);
}

#[test]
#[ignore = "slow"]
fn a_token_reads_little_more_than_the_weights_and_the_cache() {
    if available_or_skip(compile::version(), "REQUIRE_KERNELS").is_none() {
        return;
    }
    let random = llama_3_8b();
    let device = Arc::new(TrafficCounter::new());
    generate_token(&device, &random, || {
        *device.launches.lock().unwrap() = Some(Vec::new())
    });
    let launches = device.launches.lock().unwrap().take().unwrap();
    println!("{launches:?}");
    let head_start = launches
        .iter()
        .rposition(|loads| loads.kernel == "normalise_rows");
    let (layers, head) = launches.split_at(head_start.unwrap());

    let model = random.descriptor().int16().unwrap();
    let matrices = int16_segment_shapes(model, 1);
    let weights: usize = matrices
        .iter()
        .map(|(_, inputs, outputs)| inputs * outputs)
        .sum();
    let cache = 2 * CONTEXT * (model.kv_heads * model.head_dim) as usize;
    for (name, launches, values) in [
        ("layers", layers, LAYERS as usize * (weights + cache)),
        ("head", head, model.vocab as usize * model.width as usize),
    ] {
        let bytes: u64 = launches.iter().map(|loads| loads.bytes).sum();
        let ratio = bytes as f64 / (values * size_of::<i16>()) as f64;
        println!("{name}: {bytes} bytes, {ratio:.3} times the minimum");
        assert!((1.0..=MAX_READ_RATIO).contains(&ratio), "{name}: {ratio}");
    }
}
