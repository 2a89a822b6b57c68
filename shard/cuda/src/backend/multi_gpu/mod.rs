//! Proves one segment on a group of GPUs. The group's backend is the backend of its first GPU,
//! which refers to the others. Each buffer records the location of its shards.
//!
//! Long columns and vectors are all sharded at the same fractions of their length. Sumchecks bind
//! the lowest variable first, so a GPU needs no rows from other GPUs until little data remains.
//! Rows to encode and weights are distributed in whole rows. Data that a GPU needs but does not
//! have is copied to it, so placement affects only the cost of a step, never its result.

mod claims;
mod lookups;
mod rows;
mod tables;
mod transfer;
mod vectors;

pub(super) use lookups::ShardedFractions;

use super::CudaBackend;
use super::launch::Buffer;
use crate::device::Device;
use rayon::prelude::*;
use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};

/// log2 of the minimum length at which a column or vector is sharded. A smaller shard would not
/// keep a GPU busy for the duration of a launch.
pub(super) const SHARD_MIN_LOG: usize = 16;
/// log2 of the number of leaves in the smallest lookup tile.
const MIN_TILE_LOG: usize = super::gram::GROUP_LOG;

/// The GPUs of a group, each with its own single-GPU backend.
pub(super) struct GpuGroup<D: Device> {
    pub(super) gpus: Vec<CudaBackend<D>>,
    shard_min_log: usize,
    /// log2 of the number of units: the equal parts of a vector that are distributed over the GPUs.
    units_log: usize,
}

impl<D: Device> CudaBackend<D> {
    /// Combines this backend's devices with those of `others` into one backend that splits every
    /// segment across them. Results do not change. The first GPU also runs the forward pass and
    /// briefly stores all of a segment's values.
    #[must_use]
    pub fn with_peers(&self, others: &[Self]) -> Self {
        Self::from_gpus(
            self.gpus()
                .iter()
                .chain(others.iter().flat_map(Self::gpus))
                .cloned()
                .collect(),
            self.shard_min_log,
        )
    }

    /// Returns a backend on the same GPUs that shards columns and vectors of at least `2^log`
    /// elements; `log` is raised to the smallest supported value if necessary. Results do not
    /// change. The default threshold is the size at which a shard is worth a launch.
    #[must_use]
    pub fn with_shard_threshold(&self, log: usize) -> Self {
        Self::from_gpus(self.gpus().to_vec(), log)
    }

    /// Returns all devices, starting with the group's first GPU.
    pub fn devices(&self) -> impl Iterator<Item = &D> {
        self.gpus().iter().map(Self::device)
    }

    /// Returns a backend that uses only the group's first GPU, and shares its caches.
    #[must_use]
    pub fn first_member(&self) -> Self {
        self.gpus()[0].clone()
    }

    /// Builds a group's backend from at least one single-GPU backend.
    pub(super) fn from_gpus(mut gpus: Vec<Self>, shard_min_log: usize) -> Self {
        // If the units cannot be divided evenly, use enough units that each GPU gets at least four.
        let count = gpus.len();
        let units_log = if count.is_power_of_two() {
            count.ilog2()
        } else {
            count.ilog2() + 3
        } as usize;
        let shard_min_log = shard_min_log.max(units_log + MIN_TILE_LOG);
        gpus[0].first_gpu = None;
        gpus[0].shard_min_log = shard_min_log;
        let first = Arc::new(gpus[0].clone());
        for gpu in &mut gpus[1..] {
            gpu.first_gpu = Some(first.clone());
            gpu.shard_min_log = shard_min_log;
        }
        Self {
            group: (count > 1).then(|| {
                Arc::new(GpuGroup {
                    gpus,
                    shard_min_log,
                    units_log,
                })
            }),
            ..Self::clone(&first)
        }
    }

    /// Returns the GPUs of the group, or only this backend if there is no group.
    pub(super) fn gpus(&self) -> &[Self] {
        self.group
            .as_ref()
            .map_or(std::slice::from_ref(self), |group| &group.gpus)
    }

    /// Returns the group if it shards vectors of length `len`.
    pub(super) fn group_for_len(&self, len: usize) -> Option<&GpuGroup<D>> {
        self.group
            .as_deref()
            .filter(|group| group.should_shard(len))
    }

    /// Returns the group if `data` is sharded.
    pub(super) fn group_if_sharded(&self, data: &Buffer<D>) -> Option<&GpuGroup<D>> {
        self.group.as_deref().filter(|_| data.is_sharded())
    }
}

impl<D: Device> GpuGroup<D> {
    fn should_shard(&self, len: usize) -> bool {
        len.is_power_of_two() && len >> self.shard_min_log > 0
    }

    /// Returns the units assigned to a GPU.
    fn unit_range(&self, gpu: usize) -> Range<usize> {
        let end = |gpu: usize| (gpu << self.units_log) / self.gpus.len();
        end(gpu)..end(gpu + 1)
    }

    /// Returns the range of a GPU's shard among `len` elements or bytes.
    fn shard_range(&self, gpu: usize, len: usize) -> Range<usize> {
        let units = self.unit_range(gpu);
        let unit = len >> self.units_log;
        units.start * unit..units.end * unit
    }

    /// Runs `work` for each GPU in turn. Suitable for work that only queues launches.
    fn map_sequential<T>(&self, work: impl Fn(usize, &CudaBackend<D>) -> T) -> Vec<T> {
        self.gpus
            .iter()
            .enumerate()
            .map(|(i, gpu)| work(i, gpu))
            .collect()
    }

    /// Runs `work` for all GPUs in parallel, one thread each. Suitable for work that makes many
    /// launches or waits for results.
    fn map_parallel<T: Send>(&self, work: impl Fn(usize, &CudaBackend<D>) -> T + Sync) -> Vec<T> {
        self.map_parallel_with(vec![(); self.gpus.len()], |i, gpu, ()| work(i, gpu))
    }

    /// Like [`Self::map_parallel`], but passes each GPU its own input.
    fn map_parallel_with<A: Send, T: Send>(
        &self,
        inputs: Vec<A>,
        work: impl Fn(usize, &CudaBackend<D>, A) -> T + Sync,
    ) -> Vec<T> {
        let slots: Vec<_> = inputs
            .into_iter()
            .map(|input| Mutex::new((Some(input), None)))
            .collect();
        in_parallel(slots.len(), &|i| {
            let mut slot = slots[i].lock().unwrap_or_else(PoisonError::into_inner);
            slot.1 = slot.0.take().map(|input| work(i, &self.gpus[i], input));
        });
        slots
            .into_iter()
            .filter_map(|slot| slot.into_inner().unwrap_or_else(PoisonError::into_inner).1)
            .collect()
    }
}

/// Runs `work(i)` in parallel for each `i` below `count`. It is not generic, so that the threading
/// code is not compiled again for every caller.
fn in_parallel(count: usize, work: &(dyn Fn(usize) + Sync)) {
    (0..count).into_par_iter().with_max_len(1).for_each(work);
}
