//! Tests the sizes at which the kernels divide their work differently.

use super::features::mixture;
use super::wrapper::Wrapper;
use super::{assert_pipeline_matches, llama, make_extreme};
use crate::devices;
use obelysk_cuda::generation::GenerationGpu;
use obelysk_model::IntegerModel;
use obelysk_model::toy::{self, Int16Toy};
use obelysk_protocol::circuit::descriptor::{Experts, LayerFeatures};
use std::sync::Arc;

/// Compares a prompt of `rows` rows, and the passes after it, on a GPU of this size.
fn assert_matches_on(multiprocessors: usize, model: &IntegerModel, rows: usize) {
    let Some(host) = devices::host() else { return };
    let device = Wrapper {
        multiprocessors: Some(multiprocessors),
        ..Wrapper::new(host.with_thread_order(5))
    };
    let gpus = [GenerationGpu::new(Arc::new(device)).without_check()];
    assert_pipeline_matches(&gpus, model, &[3], rows);
}

fn assert_matches(shape: Int16Toy, rows: usize) {
    let model = toy::int16(&Int16Toy { layers: 1, ..shape });
    assert_matches_on(132, &model, rows);
    assert_matches_on(132, &make_extreme(model), 2);
}

fn with_attention(shape: Int16Toy, is_fine: bool) -> IntegerModel {
    let mut features = LayerFeatures::default();
    features.fine_attention = is_fine;
    toy::int16_with_features(&Int16Toy { layers: 1, ..shape }, &[features])
}

#[test]
fn tiles_of_queries_may_begin_within_a_row() {
    for (group, rows) in [(3, 66), (17, 13)] {
        let shape = Int16Toy {
            group,
            kv_heads: 2,
            ..llama()
        };
        assert_matches(shape, rows);
    }
}

#[test]
fn a_block_of_attention_may_take_some_or_all_pages() {
    for (multiprocessors, window, is_fine) in [(1, 0, false), (132, 0, true), (1, 130, true)] {
        let shape = Int16Toy {
            group: 1,
            window,
            ..llama()
        };
        assert_matches_on(multiprocessors, &with_attention(shape, is_fine), 260);
    }
}

#[test]
fn heads_may_be_wider_than_a_tile() {
    let shape = Int16Toy {
        group: 1,
        head_dim: 136,
        ..llama()
    };
    assert_matches_on(1, &make_extreme(with_attention(shape, true)), 130);
}

#[test]
fn blocks_may_share_the_tiles_of_a_product() {
    let model = make_extreme(toy::int16(&Int16Toy {
        layers: 1,
        width: 264,
        ffn: 136,
        ..llama()
    }));
    // The projections into the stream have 18, and then 70 columns.
    assert_matches_on(132, &model, 7);
    assert_matches_on(5, &model, 33);
}

#[test]
fn an_expert_may_have_several_tiles() {
    let shape = Int16Toy { ffn: 72, ..llama() };
    assert_matches_on(132, &mixture(shape, Experts::new(2, 2, true, 11)), 70);
}

#[test]
fn rows_may_be_unaligned_or_wider_than_a_block() {
    for width in [18, 2050, 2052] {
        assert_matches(Int16Toy { width, ..llama() }, 2);
    }
}

#[test]
#[ignore = "long: interprets attention over 2,100 positions"]
fn fine_sums_may_span_more_pages_than_a_block_takes() {
    let shape = Int16Toy {
        group: 1,
        positions: 2200,
        ..llama()
    };
    assert_matches_on(1, &with_attention(shape, true), 2100);
}
