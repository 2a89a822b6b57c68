//! Tests generation with layer features, slices and experts.

use super::wrapper::Wrapper;
use super::{
    assert_batch_matches, assert_pipeline_matches, batch_results, gpt2, llama, make_extreme,
    whole_model,
};
use crate::devices;
use obelysk_cuda::DeviceError;
use obelysk_cuda::generation::{GenerationGpu, Generator};
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::{
    Experts, Latents, LayerFeatures, QkNorm, SigmoidRouting,
};
use obelysk_test_gpu::host::Host;
use std::sync::Arc;

/// The kernels that only layers with features launch.
pub const KERNELS: [&str; 9] = [
    "activate_experts",
    "multiply_expert_tiles",
    "multiply_experts",
    "normalise_branch",
    "normalise_heads",
    "normalise_latents",
    "route_rows",
    "sum_head_squares",
    "sum_routes",
];

pub fn unchecked(host: Host) -> GenerationGpu {
    GenerationGpu::new(Arc::new(host)).without_check()
}

/// Returns a model of two layers, which have every feature except slices and experts between them.
pub fn dense(shape: &Int16Toy) -> IntegerModel {
    let mut first = toy::all_features(shape);
    first.experts = None;
    let mut last = first.clone();
    let [attention, ..] = toy::slices(shape);
    last.frequencies = None;
    last.fine_attention = !shape.hidden_weights;
    last.sinks = attention.sinks;
    last.v_bias = attention.v_bias;
    last.qk_norm = Some(QkNorm::new(false, [1 << 33, 1 << 14]));
    last.logit_cap = last.score_cap.take();
    last.suppressed_tokens = (0..shape.vocab).step_by(3).collect();
    for norm in last.post_norms.iter_mut().flatten() {
        norm.keeps_fraction = true;
    }
    toy::int16_with_features(shape, &[first, last])
}

/// Returns a model of two sliced layers, which has ten segments.
pub fn sliced() -> IntegerModel {
    let shape = Int16Toy {
        layers: 2 * toy::SLICES,
        ..llama()
    };
    toy::int16_with_features(&shape, &toy::slices(&shape))
}

pub fn mixture(shape: Int16Toy, experts: Experts) -> IntegerModel {
    let mut features = LayerFeatures::default();
    features.experts = Some(experts);
    toy::int16_with_features(&Int16Toy { layers: 1, ..shape }, &[features])
}

#[test]
fn dense_features_match_the_cpu() {
    let Some(host) = devices::host() else { return };
    let gpus = [unchecked(host.with_thread_order(3))];
    // Its norms take more than one warp.
    let grouped = Int16Toy {
        group: 3,
        kv_heads: 2,
        head_dim: 24,
        width: 136,
        window: 3,
        ..llama()
    };
    let hidden = Int16Toy {
        hidden_weights: true,
        ..gpt2()
    };
    assert_pipeline_matches(&gpus, &dense(&grouped), &[4], 3);
    assert_pipeline_matches(&gpus, &dense(&hidden), &[2, 3, 4], 3);
    assert_pipeline_matches(&gpus, &make_extreme(dense(&llama())), &[4], 3);
    assert_batch_matches(&gpus, &dense(&llama()));
}

#[test]
fn fine_attention_matches_the_cpu_over_several_pages_and_rounds_of_heads() {
    let Some(host) = devices::host() else { return };
    let shape = Int16Toy {
        layers: 1,
        group: 9,
        kv_heads: 1,
        ..llama()
    };
    let mut features = LayerFeatures::default();
    features.fine_attention = true;
    let model = toy::int16_with_features(&shape, &[features]);
    // This GPU also runs its own check of these kernels.
    let gpus = [GenerationGpu::new(Arc::new(host))];
    assert_pipeline_matches(&gpus, &model, &[3], 70);
}

#[test]
fn slices_match_the_cpu_across_stages_and_gpus() {
    let Some(host) = devices::host() else { return };
    let model = sliced();
    let gpus = [unchecked(host.with_thread_order(4))];
    assert_pipeline_matches(&gpus, &model, &[10], 2);
    assert_pipeline_matches(&gpus, &model, &[2, 3, 8, 10], 2);
    assert_batch_matches(&gpus, &model);
    // Each of these holds two feed-forward slices, so shared norms pass between them.
    let small = host.with_budget(800 << 10).linked_devices(3, 0);
    let gpus: Vec<_> = small.into_iter().map(unchecked).collect();
    assert!(!Generator::fits(&gpus[..2], toy::int16_of(&model), 0..10));
    assert_pipeline_matches(&gpus, &model, &[10], 2);
    assert_batch_matches(&gpus, &model);
}

#[test]
#[ignore = "slow"]
fn experts_match_the_cpu_with_and_without_tensor_cores() {
    let wide = Int16Toy {
        width: 72,
        ffn: 68,
        ..llama()
    };
    let few = mixture(wide, Experts::new(3, 2, true, 11));
    let mut many = mixture(llama(), Experts::new(70, 5, false, 12));
    // Repeated rows make the router's logits tie.
    let router = many.weights.segments[1].matrices.last_mut().unwrap();
    for digits in [&mut router.data, &mut router.high] {
        digits.copy_within(..35 * router.inputs, 35 * router.inputs);
    }
    let extreme = make_extreme(mixture(llama(), Experts::new(2, 2, false, 1)));
    for host in devices::host().into_iter().chain(devices::oldest_host()) {
        let gpus = [unchecked(host.with_thread_order(5))];
        assert_pipeline_matches(&gpus, &few, &[3], 13);
        assert_pipeline_matches(&gpus, &many, &[3], 2);
        assert_pipeline_matches(&gpus, &extreme, &[3], 2);
    }
}

#[test]
fn latents_and_sigmoid_routing_match_the_cpu() {
    let Some(host) = devices::host() else { return };
    let shape = Int16Toy {
        kv_heads: 2,
        ..llama()
    };
    // Its norms and its router take more than one warp.
    let mut wide = toy::latent_features(&shape);
    wide.latents = Some(Latents::new([136, 8, 16], [1 << 33, 1 << 14]));
    wide.experts = Some(Experts::new(40, 2, true, 5));
    wide.sigmoid_routing = Some(SigmoidRouting::new(8, 3, vec![7; 40]));
    let mut ungrouped = toy::latent_features(&shape);
    ungrouped.qk_norm = toy::all_features(&shape).qk_norm;
    ungrouped.sigmoid_routing = Some(SigmoidRouting::new(
        1,
        1,
        (0..12).map(|e| e << 13).collect(),
    ));
    let model = toy::int16_with_features(&shape, &[wide, ungrouped]);
    assert_pipeline_matches(&[unchecked(host.with_thread_order(3))], &model, &[2, 4], 3);
}

#[test]
fn a_pass_with_features_waits_once() {
    let host = Arc::new(Host::counting());
    let gpus = [GenerationGpu::new(host.clone()).without_check()];
    let downloads = [toy::int16(&llama()), dense(&llama()), sliced()].map(|model| {
        batch_results(&model, Some(Offload::required(whole_model(&gpus, &model))));
        host.take_driver_calls().downloads
    });
    assert_eq!(downloads, [6; 3]);
}

#[test]
fn kernels_are_checked_when_a_model_first_needs_them() {
    let Some(host) = devices::host() else { return };
    let gpus = [GenerationGpu::new(Arc::new(Wrapper {
        skipped_kernel: "normalise_heads",
        ..Wrapper::new(host)
    }))];
    let create = |model| Generator::new(&gpus, toy::int16_of(&model), 0..1);
    create(toy::int16(&llama())).unwrap();
    assert!(matches!(
        create(dense(&llama())),
        Err(DeviceError::Differs { .. })
    ));
    assert!(
        create(toy::int16(&llama())).is_err(),
        "the GPU is no longer trusted"
    );
}

#[test]
fn on_a_gpu() {
    let Some(gpu) = devices::gpu() else { return };
    let gpus = [GenerationGpu::new(Arc::new(gpu))];
    assert_pipeline_matches(&gpus, &sliced(), &[3, 10], 2);
}
