//! Tests when a segment is split across GPUs, and counts the gain for one layer of Llama 3 8B at
//! 1,024 tokens.

use crate::counts::count_llama_layer;
use crate::devices::LINK_NEVER_FAILS;
use obelysk_cuda::groups::{form_groups, gpus_per_segment};
use obelysk_cuda::{CudaBackend, Device as _};
use obelysk_model::random_model::{RandomModel, Shape};
use obelysk_model::{WeightSource as _, preset};
use obelysk_protocol::circuit::{PublicInput, Sequence};
use obelysk_test_gpu::host::{Counts, Host};

/// Memory budget for buffers on a 24 GB GPU.
const BUDGET: usize = 21 << 30;

#[test]
#[ignore = "slow"]
fn eight_gpus_divide_memory_and_work_of_a_layer() {
    let count_on = |count: usize| {
        let device = Host::counting().with_budget(BUDGET);
        let counted = count_llama_layer(device.linked_devices(count, LINK_NEVER_FAILS));
        (counted.segments[1], counted.gpus)
    };
    let (single, single_gpu) = count_on(1);
    let count = 8;
    let (total, gpus) = count_on(count);
    let max_per_gpu = |counter: fn(&Counts) -> usize| {
        gpus.iter()
            .map(|gpu| counter(&gpu.segments[1]))
            .max()
            .unwrap()
    };
    let peak_bytes = gpus.iter().map(|gpu| gpu.gpu_bytes).max().unwrap();
    // Expresses a GPU's count in tenths of an equal share of the single-GPU count.
    let tenths = |per_gpu: usize, single_total: usize| 10 * per_gpu * count / single_total;
    // Memory is divided less well than work, because a range check takes 16 bytes on one GPU, and
    // 56 in a split segment.
    assert!(
        tenths(peak_bytes, single_gpu[0].gpu_bytes) < 26,
        "{peak_bytes} bytes"
    );
    assert!(
        tenths(
            max_per_gpu(|c| c.committed_bytes),
            single.counts.committed_bytes
        ) < 14
    );
    assert!(
        tenths(
            max_per_gpu(|c| c.uploaded_bytes),
            single.counts.uploaded_bytes
        ) < 15
    );
    // The first GPU is excluded, because it also runs the forward pass.
    assert!(gpus[1..].iter().all(|gpu| tenths(
        gpu.segments[1].allocated_bytes,
        single.counts.allocated_bytes
    ) < 21));
    assert!(
        max_per_gpu(|c| c.allocated_bytes)
            < single.counts.allocated_bytes / count + single.counts.allocated_bytes / 2
    );
    assert!(
        total.committed_twice_bytes == 0
            && 10 * total.counts.copied_bytes() <= 12 * total.fewest_bytes,
        "{total:?}"
    );
    assert!(
        total.counts.sent_bytes < total.counts.committed_bytes * 5 / 2
            && max_per_gpu(|c| c.launches) < 2 * single.counts.launches
    );
}

#[test]
fn segments_are_split_if_they_do_not_fit_or_gpus_would_be_idle() {
    let group_size_for = |name: &str, (layers, tokens): (u32, u32), budgets: &[usize]| {
        let model = RandomModel::int16(
            &Shape {
                layers,
                vocab: 64,
                ..Shape::from(&preset::named(name).unwrap())
            },
            1,
        );
        let input = PublicInput {
            ids: vec![0; tokens as usize + 1],
            sequences: vec![Sequence::greedy(tokens, 1)],
            output: Vec::new(),
        };
        gpus_per_segment(model.descriptor(), &input, budgets)
    };
    assert_eq!(group_size_for("llama3-70b", (8, 1024), &[BUDGET; 8]), 2);
    assert_eq!(group_size_for("llama3-70b", (8, 2048), &[BUDGET; 8]), 4);
    assert_eq!(
        group_size_for("llama3-70b", (8, 1024), &[128 << 30, BUDGET]),
        2
    );
    assert_eq!(group_size_for("llama3-70b", (8, 1024), &[72 << 30; 8]), 1);
    assert_eq!(group_size_for("llama3-70b", (8, 128), &[BUDGET; 8]), 1);
    assert_eq!(group_size_for("llama3-8b", (2, 128), &[BUDGET; 8]), 2);
    assert_eq!(
        group_size_for("llama3-8b", (2, 1), &[BUDGET; 8]),
        1,
        "the segments are too small to split"
    );

    let sizes = |count: usize, min_size: usize| -> Vec<usize> {
        let devices = (1..=count)
            .map(|number| Host::counting().with_budget(number))
            .collect();
        let groups = form_groups(devices, min_size);
        assert!(
            groups
                .iter()
                .flat_map(CudaBackend::devices)
                .map(|device| device.facts().budget)
                .eq(1..=count)
        );
        groups.iter().map(|group| group.devices().count()).collect()
    };
    assert_eq!(
        [
            sizes(8, 3),
            sizes(5, 2),
            sizes(2, 9),
            sizes(2, 1),
            sizes(0, 1)
        ],
        [vec![4, 4], vec![2, 3], vec![2], vec![1, 1], vec![]]
    );
}
