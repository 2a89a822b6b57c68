//! Tests masks, top-k and reused prefixes on a device, also when it is full or fails.

use super::wrapper::Wrapper;
use super::{SAMPLING, llama, whole_model};
use crate::devices;
use obelysk_cuda::generation::GenerationGpu;
use obelysk_model::IntegerModel;
use obelysk_model::infer::int16::accelerator::Offload;
use obelysk_model::infer::{BatchGenerator, MIN_CACHED_TOKENS};
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::decoding::Decoding;
use obelysk_protocol::circuit::lists::{TokenMask, Truncation};
use std::sync::Arc;
use std::sync::atomic::Ordering;

/// Runs two turns, each of a masked and a truncated sequence. Returns their tokens, and the number
/// that each sequence reused.
pub fn two_turns(model: &IntegerModel, offload: Option<Offload<'_>>) -> (Vec<u32>, Vec<usize>) {
    let batch = BatchGenerator::with_offload(&model.descriptor, offload).unwrap();
    let mut batch = batch.with_prefix_cache(usize::MAX);
    let truncation = Truncation::new(Some(2), None).unwrap().unwrap();
    let mut text: Vec<u32> = (0..MIN_CACHED_TOKENS as u32).collect();
    let mut reused = Vec::new();
    for _ in 0..2 {
        let masked = batch.join_with(&text, &Some(SAMPLING).into()).unwrap();
        let decoding = Decoding::from(truncation).with_sampling(Some(SAMPLING));
        let truncated = batch.join_with(&text, &decoding).unwrap();
        reused.extend([masked, truncated].map(|sequence| batch.reuse_prefix(sequence, [0; 32])));
        for mask in [(3..5).collect(), TokenMask::free(), (0..20).collect()] {
            batch.set_mask(masked, mask).unwrap();
            let tokens = batch.try_step(&model.weights).unwrap();
            text.extend(tokens.iter().map(|token| token.id));
        }
        batch.leave(masked);
        batch.leave(truncated);
    }
    (text, reused)
}

#[test]
fn restricted_tokens_and_reused_prefixes_match_the_cpu_also_after_a_failure() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        layers: 1,
        ..llama()
    });
    let device = Arc::new(Wrapper::new(host));
    let gpus = [GenerationGpu::new(device.clone()).without_check()];
    let expected = two_turns(&model, None);
    assert!(expected.1[2] > MIN_CACHED_TOKENS);
    let offload = Offload::required(whole_model(&gpus, &model));
    assert_eq!(two_turns(&model, Some(offload)), expected);
    let launches = isize::MAX - device.launches_left.load(Ordering::Relaxed);
    // The second turn begins by copying caches, about halfway through.
    for launches in [5, launches / 2 - 1, launches / 2, launches - 2] {
        device.launches_left.store(launches, Ordering::Relaxed);
        let offload = Offload::with_fallback(whole_model(&gpus, &model), |_| ());
        assert_eq!(two_turns(&model, Some(offload)).0, expected.0);
    }
    assert_eq!(gpus[0].used_bytes(), 0);
}

#[test]
#[ignore = "slow"]
fn retained_caches_give_way_to_the_weights() {
    let Some(host) = devices::host() else { return };
    let model = toy::int16(&Int16Toy {
        group: 1,
        kv_heads: 2,
        ..llama()
    });
    let gpus = [GenerationGpu::new(Arc::new(host.with_budget(900 << 10))).without_check()];
    let generator = whole_model(&gpus, &model);
    let offload = Offload::required(generator.clone());
    let batch = BatchGenerator::with_offload(&model.descriptor, Some(offload)).unwrap();
    let mut batch = batch.with_prefix_cache(usize::MAX);
    let mut answer = |scope: u8| {
        let sequence = batch.join(&[1; MIN_CACHED_TOKENS + 1]).unwrap();
        let reused = batch.reuse_prefix(sequence, [scope; 32]);
        batch.try_step(&model.weights).unwrap();
        batch.leave(sequence);
        reused
    };
    (0..64).for_each(|scope| assert_eq!(answer(scope), 0));
    assert_eq!([answer(63), answer(0)], [MIN_CACHED_TOKENS, 0]);
    assert!((0..4).all(|segment| generator.is_resident(segment)));
}
