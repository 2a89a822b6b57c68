//! Divides the GPUs of one machine into groups for a proof. Each group proves its own segments and
//! splits each segment across its GPUs.

use crate::CudaBackend;
use crate::backend::LEAF_BYTES;
use crate::device::Device;
use obelysk_protocol::circuit::descriptor::Descriptor;
use obelysk_protocol::circuit::{self, Circuit, PublicInput, Segments, exp_tables};

/// Minimum number of committed values for which splitting a segment pays off. One GPU finishes a
/// smaller segment before its data would reach the others.
const MIN_CELLS_TO_SPLIT: usize = 1 << 24;

/// Returns the minimum number of GPUs per segment, for GPUs with these memory budgets.
///
/// The result is normally one, because proving whole segments in parallel needs the least
/// communication. It is higher if the lookups of a layer or the head would otherwise not fit in
/// memory, or if that segment is large and some GPUs would have no segment.
#[must_use]
pub fn gpus_per_segment(descriptor: &Descriptor, input: &PublicInput, budgets: &[usize]) -> usize {
    let gpu_count = budgets.len();
    let segments = Segments::new(descriptor, input.tokens()).count();
    let budget = budgets.iter().copied().min().unwrap_or(0);
    if gpu_count < 2 {
        return 1;
    }
    let tables = exp_tables();
    // Skip a circuit that cannot be built; the prover reports that error later.
    // In a sliced model, segment 2 is the first feed-forward slice.
    let circuits = [1, 2, segments - 1]
        .into_iter()
        .filter_map(|segment| circuit::build(descriptor, &tables, input, segment).ok());
    let gpus_needed = |circuit: Circuit| {
        let min_gpus = (1..gpu_count)
            .find(|&gpus| bytes_per_gpu(descriptor, &circuit, gpus) <= budget)
            .unwrap_or(gpu_count);
        // `stack().1` is the number of committed values in the segment.
        if circuit.stack().1 < MIN_CELLS_TO_SPLIT {
            min_gpus
        } else {
            min_gpus.max(gpu_count.div_ceil(segments))
        }
    };
    circuits.map(gpus_needed).max().unwrap_or(1)
}

/// Estimates the bytes per GPU for a segment that is split over `gpus` GPUs, with its whole lookup
/// tree resident.
fn bytes_per_gpu(descriptor: &Descriptor, circuit: &Circuit, gpus: usize) -> usize {
    let weight_bytes: usize = circuit
        .matrices
        .iter()
        .map(|m| m.inputs * m.outputs * descriptor.weight_digits())
        .sum();
    let leaves: usize = circuit
        .leaves()
        .iter()
        .map(|leaf| 1usize << leaf.log_size)
        .sum();
    // With several GPUs each value is stored twice: once in its row and once in its column.
    let value_bytes = 4 * circuit.stack().1 * gpus.min(2);
    (weight_bytes + value_bytes + LEAF_BYTES * leaves) / gpus
}

/// Divides the devices into as many groups as possible with at least `min_size` devices each, or
/// into a single group if there are too few. Group sizes differ by at most one.
#[must_use]
pub fn partition<D>(devices: Vec<D>, min_size: usize) -> Vec<Vec<D>> {
    let device_count = devices.len();
    let group_count = (device_count / min_size.max(1)).max(device_count.min(1));
    let mut devices = devices.into_iter();
    let group = |i: usize| {
        let size = (i + 1) * device_count / group_count - i * device_count / group_count;
        devices.by_ref().take(size).collect()
    };
    (0..group_count).map(group).collect()
}

/// Returns the backend that splits segments across these devices, or `None` if there are none.
#[must_use]
pub fn form_group<D: Device>(devices: Vec<D>) -> Option<CudaBackend<D>> {
    let members: Vec<_> = devices.into_iter().map(CudaBackend::new).collect();
    let (first, others) = members.split_first()?;
    Some(first.with_peers(others))
}

/// Returns a backend for each group of the [`partition`].
#[must_use]
pub fn form_groups<D: Device>(devices: Vec<D>, min_size: usize) -> Vec<CudaBackend<D>> {
    partition(devices, min_size)
        .into_iter()
        .filter_map(form_group)
        .collect()
}
