//! Tests generation on devices that are too small, full, lost or miscomputing.

use super::wrapper::Wrapper;
use super::{
    assert_batch_matches, assert_pipeline_matches, batch_results, generator, gpt2, llama,
    pipeline_results, whole_model,
};
use crate::devices;
use obelysk_cuda::generation::{GenerationGpu, Generator, device_error};
use obelysk_cuda::{Device as _, DeviceError};
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::toy::{self, Int16Toy};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};

/// Enough memory for the tables and two of a toy's layers, but not for three.
const TWO_LAYERS_BYTES: usize = 900 << 10;

/// Returns an offload with a fallback that counts its warnings.
fn counting_fallback(generator: Arc<Generator>, warnings: &Arc<AtomicUsize>) -> Offload<'static> {
    let warnings = warnings.clone();
    Offload::with_fallback(generator, move |_| {
        _ = warnings.fetch_add(1, Ordering::Relaxed)
    })
}

#[test]
fn layers_that_do_not_fit_go_to_further_gpus_or_are_streamed() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 3,
        ..gpt2()
    });
    let descriptor = toy::int16_of(&model);
    let hosts = host.with_budget(TWO_LAYERS_BYTES).linked_devices(3, 0);
    let gpus: Vec<_> = hosts
        .into_iter()
        .map(|host| GenerationGpu::new(Arc::new(host)).without_check())
        .collect();
    assert!(!Generator::fits(&gpus[..1], descriptor, 0..5));
    assert!(Generator::fits(&gpus[..2], descriptor, 0..5));
    for (count, is_resident) in [(3, true), (1, false)] {
        let generator = whole_model(&gpus[..count], &model);
        let offload = Offload::required(generator.clone());
        assert_eq!(
            batch_results(&model, Some(offload)),
            batch_results(&model, None)
        );
        assert_eq!(
            (0..5).all(|segment| generator.is_resident(segment)),
            is_resident
        );
        assert_eq!(gpus[2].used_bytes(), 0, "two GPUs are enough");
        drop(generator);
        assert_pipeline_matches(&gpus[..count], &model, &[5], 2);
    }
}

#[test]
fn states_pass_directly_between_gpus_that_can_copy() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 3,
        ..gpt2()
    });
    // Stages need no NCCL.
    let pair = || {
        host.with_budget(TWO_LAYERS_BYTES)
            .linked_devices(2, 0)
            .into_iter()
    };
    let direct: Vec<_> = pair().map(Arc::new).collect();
    let staged: Vec<_> = pair().map(Wrapper::new).map(Arc::new).collect();
    for gpus in [
        [0, 1].map(|i| GenerationGpu::new(direct[i].clone()).without_check()),
        [0, 1].map(|i| GenerationGpu::new(staged[i].clone()).without_check()),
    ] {
        assert_batch_matches(&gpus, &model);
    }
    let [direct, staged] = [&*direct[0], &staged[0].host].map(|host| host.take_counts());
    assert!(
        direct.sends > 1 && staged.sends == 0,
        "{direct:?} {staged:?}"
    );
    assert_eq!(
        staged.downloaded_bytes - direct.downloaded_bytes,
        direct.sent_bytes
    );
}

#[test]
fn caches_grow_and_are_released_and_a_full_gpu_is_an_error() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&llama());
    let gpus = [GenerationGpu::new(Arc::new(host.with_budget(TWO_LAYERS_BYTES))).without_check()];
    let generator = whole_model(&gpus, &model);
    (0..4).for_each(|segment| generator.load(&model.weights, segment).unwrap());
    let weight_bytes = gpus[0].used_bytes();
    let new_batch = || {
        let offload = Offload::required(generator.clone());
        BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap()
    };
    let mut batch = new_batch();
    let sequence = batch.join(&[1, 2]).unwrap();
    batch.try_step(&model.weights).unwrap();
    assert!(gpus[0].used_bytes() > weight_bytes);
    batch.leave(sequence);
    assert_eq!(gpus[0].used_bytes(), weight_bytes);

    (0..300).for_each(|_| _ = batch.join(&[1]).unwrap());
    let error = batch.try_step(&model.weights).unwrap_err();
    assert!(
        device_error(&error).is_some_and(DeviceError::is_full),
        "{error}"
    );
    drop(batch);
    let mut batch = new_batch();
    batch.join(&[1]).unwrap();
    batch
        .try_step(&model.weights)
        .expect("a GPU that was full is used again");
}

#[test]
fn a_shared_gpu_reclaims_the_caches_of_other_users() {
    let Some(host) = devices::host() else { return };
    let host = Arc::new(host.with_budget(2 * TWO_LAYERS_BYTES));
    let other_cache = Mutex::new(host.allocate(2 * TWO_LAYERS_BYTES).ok());
    let gpu = GenerationGpu::new(host.clone())
        .without_check()
        .shared(TWO_LAYERS_BYTES, move || {
            *other_cache.lock().unwrap() = None
        });
    assert_batch_matches(&[gpu], &toy::int16(&llama()));
    assert_eq!(host.used(), 0);
}

#[test]
fn the_cpu_continues_with_the_same_results_after_a_failure_at_any_step() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 1,
        ..llama()
    });
    let device = Arc::new(Wrapper::new(host));
    let gpus = [GenerationGpu::new(device.clone()).without_check()];
    let fail_after = |launches| device.launches_left.store(launches, Ordering::Relaxed);
    let expected_tokens = batch_results(&model, None);
    let expected_rows = pipeline_results(&model, &[3], 3, &|_| None);
    // A pass has 14 launches, and the head has 3. In the pipeline, launch 51 copies a KV cache.
    for launches in [0, 15, 40, 51, 70] {
        let warnings = Arc::default();
        fail_after(launches);
        let offload = counting_fallback(whole_model(&gpus, &model), &warnings);
        assert_eq!(batch_results(&model, Some(offload)), expected_tokens);
        fail_after(launches);
        let offload = |segments| {
            Some(counting_fallback(
                generator(&gpus, &model, segments),
                &warnings,
            ))
        };
        assert_eq!(pipeline_results(&model, &[3], 3, &offload), expected_rows);
        assert_eq!(
            warnings.load(Ordering::Relaxed),
            2,
            "after {launches} launches"
        );
    }
    let generator = whole_model(&gpus, &model);
    for launches in [5, isize::MAX] {
        fail_after(launches);
        let offload = Offload::required(generator.clone());
        let mut batch = BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap();
        batch.join(&[1]).unwrap();
        let error = batch.try_step(&model.weights).unwrap_err();
        assert!(matches!(
            device_error(&error),
            Some(DeviceError::Failed { .. })
        ));
        assert_eq!(gpus[0].used_bytes(), 0, "a failed GPU is not used again");
    }
}

#[test]
fn a_gpu_that_miscomputes_generates_nothing() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&llama());
    for skipped_kernel in ["prefill_mix", "choose_tokens"] {
        let gpu = GenerationGpu::new(Arc::new(Wrapper {
            skipped_kernel,
            ..Wrapper::new(host.with_thread_order(0))
        }));
        let outcome = Generator::new(&[gpu], toy::int16_of(&model), 0..4);
        assert!(
            matches!(outcome, Err(DeviceError::Differs { .. })),
            "{outcome:?}"
        );
    }
}

#[test]
fn a_pass_of_another_model_is_rejected() {
    let Some(host) = devices::host() else { return };
    let gpus = [GenerationGpu::new(Arc::new(host)).without_check()];
    let offload = Offload::required(whole_model(&gpus, &toy::int16(&llama())));
    let other = toy::int16(&Int16Toy {
        vocab: 99,
        ..llama()
    });
    let mut batch = BatchGenerator::with_offload(&other.descriptor, Some(offload)).unwrap();
    batch.join(&[98]).unwrap();
    let error = batch.try_step(&other.weights).unwrap_err();
    assert!(matches!(
        device_error(&error),
        Some(DeviceError::Kernel { .. })
    ));
}
