//! Tests that a device gives the CPU's warnings about values outside their calibrated range.

use super::features::unchecked;
use super::hybrid::wrapping;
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
        let Descriptor::Int16(descriptor) = &mut model.descriptor else {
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
            let mut on_cpu = Stage::new(descriptor, 0..3).unwrap();
            on_cpu
                .run(descriptor, &model.weights, &chunks, &|| ())
                .unwrap();
            assert_eq!(stage.overflows(0), on_cpu.overflows(0));
            assert_eq!(stage.overflows(0).any.is_some(), expected.is_some());
        } else {
            let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
            batch.join(&[3, 1, 4]).unwrap();
            batch.try_step(&model.weights).unwrap();
            let overflows = batch.overflows(0);
            assert_eq!(overflows.any.is_some(), expected.is_some());
            assert_eq!(
                overflows.wrapped.is_some(),
                expected.is_some_and(|text| text.contains("wrapped"))
            );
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

/// Asserts that a delta slice whose values wrap around gives a warning.
fn assert_recurrence_warns() {
    let Some(host) = devices::host() else { return };
    let mut model = wrapping();
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    descriptor.name = "overflows-hybrid".to_owned();
    let offload = Offload::required(whole_model(&[unchecked(host)], &model));
    let mut batch = BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap();
    batch.join(&[3, 1, 4]).unwrap();
    batch.try_step(&model.weights).unwrap();
    let is_expected = |text: &String| {
        text.starts_with("layer 0 of \"overflows-hybrid\"") && text.contains("the recurrence")
    };
    assert!(WARNINGS.lock().unwrap().iter().any(is_expected));
}

#[test]
fn a_wraparound_marks_no_other_sequence_of_its_pass() {
    let Some(host) = devices::host() else { return };
    let mut model = toy::int16(&llama());
    let Descriptor::Int16(descriptor) = &mut model.descriptor else {
        unreachable!("the toy is an int16 decoder");
    };
    // With a bias near the stream's limit, the wraparound depends on the token.
    let output = &mut descriptor.layers.last_mut().unwrap().down;
    output.bias = vec![0; descriptor.width as usize];
    output.bias[0] = ((1 << (descriptor.stream_log - 1)) - 1) << output.shift;
    let gpus = [unchecked(host)];
    let offload = Offload::required(whole_model(&gpus, &model));
    let [on_gpu, on_cpu] = [Some(offload), None].map(|offload| {
        let mut batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
        let sequences: Vec<_> = (1..9).map(|id| batch.join(&[id]).unwrap()).collect();
        batch.try_step(&model.weights).unwrap();
        Vec::from_iter(sequences.into_iter().map(|it| batch.overflows(it).wrapped))
    });
    assert_eq!(on_gpu, on_cpu);
    assert!(
        on_cpu.contains(&None) && on_cpu.contains(&Some(0)),
        "{on_cpu:?}"
    );
}

#[test]
#[ignore = "slow"]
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
    assert_recurrence_warns();
}
