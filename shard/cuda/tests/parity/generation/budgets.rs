//! Limits the work of one generated token of Llama 3 8B.

use obelysk_cuda::device::QUEUED_BYTES;
use obelysk_cuda::generation::{GenerationGpu, Generator};
use obelysk_cuda::host::Host;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::{BatchGenerator, InferError};
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::source::Segment;
use obelysk_model::weights::int16_segment_shapes;
use obelysk_model::{Matrix, SegmentWeights, WeightSource, preset};
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::sync::Arc;

const MAX_LAUNCHES_PER_LAYER: usize = 16;
/// All layers cost the same, and with few of them the embedding and the head weigh more.
const LAYERS: u32 = 2;
const CONTEXT: usize = 1000;

/// Weights that are almost all zero. They take no memory until they are read.
struct BlankWeights<'a>(&'a Int16Model);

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

#[test]
fn a_token_takes_few_launches_one_upload_and_one_download() {
    let shape = Shape {
        layers: LAYERS,
        ..Shape::from(&preset::named("llama3-8b").unwrap())
    };
    let random = RandomModel::int16(&shape, 0);
    let descriptor = random.descriptor();
    let model = descriptor.int16().unwrap();
    let host = Arc::new(Host::counting());
    let gpus = [GenerationGpu::new(host.clone()).without_check()];
    let generator = Generator::new(&gpus, model, 0..model.layers.len() + 2).unwrap();
    let offload = Offload::required(Arc::new(generator));
    let mut batch = BatchGenerator::with_offload(descriptor, Some(offload)).unwrap();
    batch.join(&[1; CONTEXT]).unwrap();
    while batch.try_step(&BlankWeights(model)).unwrap().is_empty() {}
    host.take_counts();
    host.take_driver_calls();

    batch.try_step(&BlankWeights(model)).unwrap();
    let counts = host.take_counts();
    let calls = host.take_driver_calls();
    println!(
        "{counts:?}\n{calls:?}\n{} bytes on the GPU",
        gpus[0].used_bytes()
    );
    assert!(counts.launches <= MAX_LAUNCHES_PER_LAYER * model.layers.len());
    assert_eq!(
        [calls.uploads, calls.downloads, calls.allocations],
        [1, 1, 0]
    );
    assert!(counts.copied_bytes() <= QUEUED_BYTES / 16);
}
