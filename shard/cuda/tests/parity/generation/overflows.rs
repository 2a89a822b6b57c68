//! Tests that a device gives the CPU's warnings about values outside their calibrated range.

use super::features::unchecked;
use super::parallel::{linked, whole_in_slices};
use super::{llama, whole_model};
use crate::devices;
use crate::features::layer_on_device;
use obelysk_cuda::CudaBackend;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::int16::stage::{Chunk, Stage};
use obelysk_model::toy;
use obelysk_protocol::circuit::descriptor::{Descriptor, Int16Layer, LayerFeatures};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_shard::job::forward_state;
use std::fmt::Debug;
use std::sync::Mutex;
use tracing::field::Field;
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

static WARNINGS: Mutex<Vec<String>> = Mutex::new(Vec::new());

/// Collects the warnings of all threads in [`WARNINGS`].
struct Collector;

impl Subscriber for Collector {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        *metadata.level() == Level::WARN
    }

    fn event(&self, event: &Event<'_>) {
        event.record(&mut |_: &Field, value: &dyn Debug| {
            WARNINGS.lock().unwrap().push(format!("{value:?}"));
        });
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}
    fn record_follows_from(&self, _: &Id, _: &Id) {}
    fn enter(&self, _: &Id) {}
    fn exit(&self, _: &Id) {}
}

/// Changes layer 1 of a toy, and asserts that a stage, a batch, a batch in slices and a witness
/// each give the expected warning.
fn assert_warns(features: &LayerFeatures, change: fn(&mut Int16Layer), expected: Option<&str>) {
    let Some(host) = devices::host() else { return };
    let backend = CudaBackend::new(host.with_thread_order(0));
    let three_gpus = linked(&host, 3, usize::MAX);
    let gpus = [unchecked(host)];
    for path in ["batch", "slices", "stage", "witness"] {
        let mut model = toy::int16_with_features(&llama(), std::slice::from_ref(features));
        let Descriptor::Language(descriptor) = &mut model.descriptor else {
            unreachable!("the toy is an int16 decoder");
        };
        // A warning is given once for each name.
        let name = format!("overflows-{path}-{}", features.experts.is_some());
        descriptor.name.clone_from(&name);
        change(&mut descriptor.layers[1]);
        let offload = Some(Offload::required(match path {
            "slices" => whole_in_slices(&three_gpus, &model),
            _ => whole_model(&gpus, &model),
        }));
        if path == "witness" {
            let input = PublicInput {
                ids: vec![3, 1, 4, 0],
                sequences: vec![Sequence::greedy(3, 1)],
                output: Vec::new(),
            };
            let mut x = forward_state(&model, &input, 0, &[]).unwrap().unwrap();
            // The fourth row is padding, whose wrap-around gives no warning.
            x.iter_mut()
                .skip(3)
                .step_by(4)
                .for_each(|x| *x = (1 << 23) - 1);
            layer_on_device(&backend, &model, &input, 2, &x).unwrap();
        } else if path == "stage" {
            let descriptor = toy::int16_of(&model);
            let mut stage = Stage::with_offload(descriptor, 0..3, offload).unwrap();
            let chunks = [Chunk::new(0, 0, &[3, 1, 4])];
            stage
                .try_run(descriptor, &model.weights, &chunks, &|| ())
                .unwrap();
            assert_eq!(stage.first_out_of_range(0), expected.map(|_| 0));
        } else {
            let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
            batch.join(&[3, 1, 4]).unwrap();
            batch.try_step(&model.weights).unwrap();
            assert_eq!(batch.is_out_of_range(0), expected.is_some());
        }
        let mut warnings = std::mem::take(&mut *WARNINGS.lock().unwrap());
        warnings.retain(|text| text.contains(&name));
        assert_eq!(warnings.len(), expected.iter().len(), "{warnings:?}");
        for (text, expected) in warnings.iter().zip(expected) {
            assert!(
                text.starts_with("layer 1 ") && text.contains(expected),
                "{text}"
            );
        }
    }
}

#[test]
fn each_overflow_gives_one_warning_that_names_its_layer() {
    tracing::subscriber::set_global_default(Collector).unwrap();
    let wrap = |layer: &mut Int16Layer| layer.o.bias = vec![3 << 23; 16];
    let clip = |layer: &mut Int16Layer| toy::clip_activation(layer, 2000);
    for (features, wrapped) in [
        (LayerFeatures::default(), "residual stream wrapped"),
        (toy::all_features(&llama()), "branch's output wrapped"),
    ] {
        assert_warns(&features, |_| (), None);
        assert_warns(&features, wrap, Some(wrapped));
        assert_warns(&features, clip, Some("clipped"));
    }
}
