//! Tests tensor-parallel generation: its results, its sums, its memory and its failures.

use super::features::{dense, mixture, sliced, unchecked};
use super::prefixes::two_turns;
use super::wrapper::Wrapper;
use super::{batch_results, extreme, gpt2, llama, make_extreme, pipeline_results, wide};
use crate::devices;
use crate::layer_groups::GroupedJob;
use crate::stand_in::real_or_stand_in;
use obelysk_cuda::CudaBackend;
use obelysk_cuda::generation::{GenerationGpu, Generator, Parallelism, Share};
use obelysk_cuda::gpu::nccl;
use obelysk_model::infer::BatchGenerator;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_model::{IntegerModel, WeightSource as _, preset};
use obelysk_protocol::circuit::descriptor::{Experts, Int16Model};
use obelysk_protocol::circuit::segment_count;
use obelysk_protocol::transcript::Blake2s;
use obelysk_test_gpu::host::Host;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Returns GPUs whose link fails at its all-reduce number `failing_sum`. Connecting takes the first.
pub fn linked(host: &Host, count: usize, failing_sum: usize) -> Vec<GenerationGpu> {
    let hosts = host.linked_devices(count, failing_sum);
    hosts.into_iter().map(unchecked).collect()
}

fn in_slices(
    gpus: &[GenerationGpu],
    model: &IntegerModel,
    segments: Range<usize>,
) -> Arc<Generator> {
    let forced = Some(Parallelism::Tensor);
    let generator = Generator::with_parallelism(gpus, toy::int16_of(model), segments, forced);
    Arc::new(generator.unwrap())
}

pub fn whole_in_slices(gpus: &[GenerationGpu], model: &IntegerModel) -> Arc<Generator> {
    in_slices(gpus, model, 0..segment_count(&model.descriptor))
}

/// Asserts that stages that end at `ends`, each in slices on all `gpus`, give the CPU's tokens and
/// rows.
fn assert_slices_match(gpus: &[GenerationGpu], model: &IntegerModel, ends: &[usize], long: usize) {
    let generators = std::sync::Mutex::new(Vec::new());
    let offload = |segments| {
        let generator = in_slices(gpus, model, segments);
        generators.lock().unwrap().push(generator.clone());
        Some(Offload::required(generator))
    };
    assert!(
        pipeline_results(model, ends, long, &offload)
            == pipeline_results(model, ends, long, &|_| None),
        "on {} GPUs",
        gpus.len()
    );
    for generator in generators.into_inner().unwrap() {
        let expected = format!("tensor-parallel on {} GPUs", gpus.len());
        assert_eq!(generator.placement().to_string(), expected);
    }
}

fn assert_batch_matches(generator: &Arc<Generator>, model: &IntegerModel) {
    let offload = Offload::required(generator.clone());
    assert_eq!(
        batch_results(model, Some(offload)),
        batch_results(model, None)
    );
}

/// Returns a shape whose heads no number of GPUs but five divides.
fn five_heads() -> Int16Toy {
    Int16Toy {
        kv_heads: 5,
        head_dim: 6,
        biases: true,
        ..llama()
    }
}

fn narrow() -> Int16Toy {
    Int16Toy { ffn: 5, ..llama() }
}

#[test]
fn plain_layers_match_the_cpu_on_2_3_and_8_gpus() {
    let Some(host) = devices::host() else { return };
    let host = host.with_thread_order(3);
    let [two, three, eight] = [2, 3, 8].map(|count| linked(&host, count, usize::MAX));
    let windowed = Int16Toy {
        window: 5,
        kv_heads: 2,
        layers: 1,
        ..llama()
    };
    let hidden = Int16Toy {
        hidden_weights: true,
        ..five_heads()
    };
    // A tiled product, a second page, and a GPU without heads.
    assert_slices_match(&three, &toy::int16(&windowed), &[3], 65);
    assert_slices_match(&two, &toy::int16(&gpt2()), &[1, 2, 3, 4], 3);
    assert_slices_match(&three, &toy::int16(&hidden), &[4], 3);
    assert_slices_match(&two, &toy::int16(&wide()), &[3], 5);
    // Some of these have no heads, no channels or no tokens.
    assert_slices_match(&eight, &toy::int16(&narrow()), &[4], 2);
    for (gpus, model) in [(&three, extreme()), (&eight, toy::int16(&five_heads()))] {
        assert_batch_matches(&whole_in_slices(gpus, &model), &model);
        assert!(gpus.iter().all(|gpu| gpu.used_bytes() == 0));
    }
}

#[test]
fn dense_block_beside_experts_matches_the_cpu_on_1_and_3_gpus() {
    let Some(host) = devices::host() else { return };
    let host = host.with_thread_order(4);
    let model = toy::int16_with_features(&five_heads(), &[toy::dense_block_features()]);
    assert_slices_match(&linked(&host, 3, usize::MAX), &model, &[4], 2);
    super::assert_pipeline_matches(&[super::features::unchecked(host)], &model, &[2, 4], 3);
}

#[test]
fn every_feature_matches_the_cpu_on_2_3_and_8_gpus() {
    let Some(host) = devices::host() else { return };
    let host = host.with_thread_order(4);
    let [two, three, eight] = [2, 3, 8].map(|count| linked(&host, count, usize::MAX));
    let shape = Int16Toy {
        biases: false,
        ..five_heads()
    };
    let sliced_heads = Int16Toy {
        layers: toy::SLICES,
        ..shape
    };
    let with_sinks = toy::int16_with_features(&sliced_heads, &toy::slices(&sliced_heads));
    let latents = toy::int16_with_features(&shape, &[toy::latent_features(&shape)]);
    assert_slices_match(&three, &dense(&shape), &[4], 3);
    assert_slices_match(&two, &make_extreme(dense(&shape)), &[4], 2);
    assert_slices_match(&three, &with_sinks, &[3, 6], 2);
    assert_slices_match(&two, &latents, &[4], 2);
    assert_slices_match(
        &two,
        &mixture(llama(), Experts::new(3, 2, true, 11)),
        &[3],
        13,
    );
    let experts = mixture(narrow(), Experts::new(3, 2, true, 11));
    for model in [dense(&llama()), sliced(), experts] {
        assert_batch_matches(&whole_in_slices(&eight, &model), &model);
    }
}

#[test]
fn masks_and_reused_prefixes_match_the_cpu() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 1,
        kv_heads: 2,
        ..llama()
    });
    let generator = whole_in_slices(&linked(&host, 3, usize::MAX), &model);
    let offload = Offload::required(generator.clone());
    assert_eq!(two_turns(&model, Some(offload)), two_turns(&model, None));
    assert_eq!(generator.placement().parallelism(), Parallelism::Tensor);
}

#[test]
fn slices_that_do_not_fit_are_streamed() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 3,
        ..gpt2()
    });
    let gpus = linked(&host.with_budget(900 << 10), 2, usize::MAX);
    let generator = whole_in_slices(&gpus, &model);
    assert_batch_matches(&generator, &model);
    assert!(!(0..5).all(|segment| generator.is_resident(segment)));
    assert_eq!(generator.placement().parallelism(), Parallelism::Tensor);
}

#[test]
fn a_pass_sums_the_embedding_and_two_limbs_of_each_branch() {
    let hosts = Host::counting().linked_devices(3, usize::MAX);
    let hosts: Vec<_> = hosts.into_iter().map(Arc::new).collect();
    let gpu = |host: &Arc<Host>| GenerationGpu::new(host.clone()).without_check();
    let gpus: Vec<_> = hosts.iter().map(gpu).collect();
    let shape = five_heads();
    let model = toy::int16(&shape);
    let offload = Offload::required(whole_in_slices(&gpus, &model));
    let mut batch = BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap();
    hosts.iter().for_each(|host| _ = host.take_counts());
    batch.join(&[1; 7]).unwrap();
    let branches = 2 * shape.layers;
    for rows in [7, 1, 1, 1] {
        batch.try_step(&model.weights).unwrap();
        for counts in hosts.iter().map(|host| host.take_counts()) {
            assert_eq!(counts.sends, 1 + branches);
            let values = rows * shape.width as usize * (1 + 2 * branches);
            assert_eq!(counts.sent_bytes, values * size_of::<u32>());
        }
    }
}

#[test]
fn stages_continue_with_the_same_caches_after_any_sum_fails() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&five_heads());
    let expected_rows = pipeline_results(&model, &[4], 3, &|_| None);
    // A pass has five sums. There is no link, or it fails in the first pass or in later ones.
    for failing_sum in [0, 2, 9, 21] {
        let gpus = linked(&host, 3, failing_sum);
        let generator = whole_in_slices(&gpus, &model);
        assert_batch_matches(&generator, &model);
        let placement = generator.placement();
        assert_eq!(placement.parallelism(), Parallelism::Pipeline);
        assert!(placement.reason().is_some_and(|why| why.contains("NCCL")));
        assert_eq!(generator.failure(), None);
        drop(generator);
        assert!(gpus.iter().all(|gpu| gpu.used_bytes() == 0));

        let generator = whole_in_slices(&linked(&host, 3, failing_sum), &model);
        let offload = |_| Some(Offload::required(generator.clone()));
        assert!(pipeline_results(&model, &[4], 3, &offload) == expected_rows);
        assert_eq!(generator.placement().parallelism(), Parallelism::Pipeline);
    }
}

#[test]
fn caches_of_several_pages_move_to_stages_that_lack_attention_in_places() {
    let Some(host) = devices::host() else { return };
    let shape = Int16Toy {
        layers: toy::SLICES + 1,
        kv_heads: 2,
        group: 1,
        ..llama()
    };
    let model = toy::int16_with_features(&shape, &toy::slices(&shape));
    // The prefill has six sums, after the one that connects.
    let generator = whole_in_slices(&linked(&host, 3, 10), &model);
    let offload = |_| Some(Offload::required(generator.clone()));
    assert!(
        pipeline_results(&model, &[7], 65, &offload)
            == pipeline_results(&model, &[7], 65, &|_| None)
    );
    assert!(
        generator
            .placement()
            .to_string()
            .starts_with("in stages on 3 GPUs: NCCL")
    );
}

#[test]
fn the_cpu_continues_after_one_of_the_gpus_fails() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&five_heads());
    for (failing_gpu, launches) in [(0, 3), (2, 40)] {
        let hosts = host.linked_devices(3, usize::MAX).into_iter();
        let devices: Vec<_> = hosts.map(Wrapper::new).map(Arc::new).collect();
        let gpu = |device: &Arc<Wrapper>| GenerationGpu::new(device.clone()).without_check();
        let gpus: Vec<_> = devices.iter().map(gpu).collect();
        let generator = whole_in_slices(&gpus, &model);
        assert_eq!(generator.placement().parallelism(), Parallelism::Tensor);
        (devices[failing_gpu].launches_left).store(launches, Ordering::Relaxed);
        let warnings = AtomicUsize::new(0);
        let warn = |_: &_| _ = warnings.fetch_add(1, Ordering::Relaxed);
        let offload = Offload::with_fallback(generator.clone(), warn);
        assert_eq!(
            batch_results(&model, Some(offload)),
            batch_results(&model, None)
        );
        assert_eq!(warnings.into_inner(), 1);
        assert!(generator.failure().is_some());
        assert!(gpus.iter().all(|gpu| gpu.used_bytes() == 0));
    }
}

#[test]
fn a_pipeline_takes_all_shared_gpus_but_only_the_dedicated_ones_that_it_needs() {
    let model = toy::int16(&Int16Toy {
        layers: 3,
        ..llama()
    });
    let place = |gpus: &[GenerationGpu]| {
        let generator = Generator::with_parallelism(gpus, toy::int16_of(&model), 0..5, None);
        generator.unwrap().placement().to_string()
    };
    let dedicated = linked(&Host::counting().with_budget(1 << 30), 3, usize::MAX);
    let share = |gpu: &GenerationGpu| gpu.clone().shared(1 << 29, || ());
    let shared: Vec<_> = dedicated.iter().map(share).collect();
    assert!(place(&dedicated).starts_with("on 1 GPU: the model is too small"));
    assert!(place(&shared).starts_with("in stages on 3 GPUs: the model is too small"));
}

fn with_llama_3_70b(test: impl FnOnce(&Int16Model, Range<usize>)) {
    let random = RandomModel::int16(&Shape::from(&preset::named("llama3-70b").unwrap()), 0);
    test(random.descriptor().int16().unwrap(), 0..random.segments());
}

#[test]
fn uneven_slices_of_llama_3_70b_have_even_bytes() {
    with_llama_3_70b(|model, segments| {
        let whole = Share::whole(segments.clone());
        for gpus in [2, 3, 5, 8, 16] {
            let shares = Parallelism::Tensor.divide(model, segments.clone(), &vec![0; gpus]);
            let even = whole.weight_bytes(model) as f64 / gpus as f64;
            for share in &shares {
                let ratio = share.weight_bytes(model) as f64 / even;
                assert!((0.96..1.04).contains(&ratio), "{ratio} on {gpus} GPUs");
            }
            let caches = shares.iter().map(|share| share.kv_cache_bytes(model, 1024));
            assert_eq!(
                caches.sum::<usize>(),
                80 * 2 * 1024 * 1024 * size_of::<i16>()
            );
        }
    });
}

#[test]
fn the_account_of_a_share_covers_what_its_gpu_holds() {
    let gpus = linked(&Host::counting(), 3, usize::MAX);
    let model = dense(&five_heads());
    let descriptor = toy::int16_of(&model);
    let offload = Offload::required(whole_in_slices(&gpus, &model));
    let mut batch = BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap();
    batch.join(&[1; 100]).unwrap();
    batch.try_step(&model.weights).unwrap();
    for (gpu, share) in gpus
        .iter()
        .zip(Parallelism::Tensor.divide(descriptor, 0..4, &[0; 3]))
    {
        let fixed = share.weight_bytes(descriptor) + share.kv_cache_bytes(descriptor, 100);
        let workspace = share.workspace_bytes(descriptor, 100, 100);
        let used = gpu.used_bytes();
        assert!(
            (fixed + workspace / 2..=fixed + workspace).contains(&used),
            "{used}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn slices_and_their_graphs_match_the_cpu_while_proofs_run_on_a_gpu_pair() {
    let Some(pair) = real_or_stand_in::<2>() else {
        return;
    };
    if devices::available_or_skip(nccl::version(), "REQUIRE_NCCL").is_none() {
        return;
    }
    let provers = pair.map(CudaBackend::new);
    let gpus = provers.iter().flat_map(CudaBackend::generation_gpus);
    let gpus: Vec<_> = gpus.map(GenerationGpu::without_check).collect();
    let model = dense(&five_heads());
    let generator = whole_in_slices(&gpus, &model);
    let job = GroupedJob::two_layers(&[2, 2], false);
    std::thread::scope(|scope| {
        scope.spawn(|| job.assert_matches_cpu::<Blake2s, _>(&provers));
        assert_slices_match(&gpus, &model, &[4], 2);
        (0..3).for_each(|_| assert_batch_matches(&generator, &model));
    });
    assert_eq!(generator.placement().parallelism(), Parallelism::Tensor);
}
