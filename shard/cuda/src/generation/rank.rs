//! Holds what one GPU of a part has besides its weights: tables, KV caches and activations.

use super::gpu::{Buffer, GenerationGpu, Grid};
use super::kernels::{PAGE_POSITIONS, VECTOR_BYTES};
use super::layout::{Dimensions, Upload, cached_layers};
use super::placement::Share;
use super::slice::Slice;
use super::weights::{HeadChannels, Tables};
use crate::DeviceError;
use obelysk_model::infer::int16::accelerator::CacheId;
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::collections::BTreeMap;

/// The memory limit divided by this number stays free of retained KV caches, for activations and
/// for the first pages of new sequences.
const HEADROOM_DIVISOR: usize = 16;

/// The pages of each KV cache. A cache grows by a page at a time, so it is never copied.
pub(super) type Caches = BTreeMap<CacheId, Vec<Buffer>>;

/// One GPU with its slice of a part.
pub(super) struct Rank {
    pub gpu: GenerationGpu,
    pub slice: Slice,
    pub size: Dimensions,
    pub heads: HeadChannels,
    pub tables: Tables,
    pub table_buffer: Buffer,
    /// The size of a page of a KV cache, which is zero without heads or attention.
    pub page_bytes: usize,
    pub caches: Caches,
    /// The pages of the caches that have given way to the prover, in host memory.
    pub swapped: BTreeMap<CacheId, Vec<Vec<u8>>>,
}

impl Rank {
    pub(crate) fn new(
        gpu: &GenerationGpu,
        model: &Int16Model,
        share: &Share,
    ) -> Result<Self, DeviceError> {
        let size = Dimensions::of(model, share.slice());
        let heads = HeadChannels::new(model, size);
        let mut upload = Upload::default();
        let tables = Tables::new(size, &heads, &mut upload);
        let table_buffer = gpu.allocate(upload.bytes.len())?;
        table_buffer.upload(0, &upload.bytes)?;
        Ok(Self {
            gpu: gpu.clone(),
            slice: share.slice(),
            size,
            heads,
            tables,
            table_buffer,
            page_bytes: size.page_bytes(cached_layers(model, &share.segments()).count()),
            caches: BTreeMap::new(),
            swapped: BTreeMap::new(),
        })
    }

    /// Returns whether the KV caches can grow by this many positions, and the records of delta slices
    /// by `record_bytes`, without displacing weights.
    pub(crate) fn has_room(&self, positions: usize, record_bytes: usize) -> bool {
        let budget = self.gpu.info().budget;
        self.gpu.used_bytes() + positions.div_ceil(PAGE_POSITIONS) * self.page_bytes + record_bytes
            <= budget - budget / HEADROOM_DIVISOR
    }

    /// Copies the first `positions` entries of a cache to `to`, which must have the pages for them.
    /// No row uses a later position before it has written it, so whole pages are copied.
    pub(crate) fn copy_cache(
        &self,
        from: CacheId,
        to: CacheId,
        positions: usize,
    ) -> Result<(), DeviceError> {
        if let Some(originals) = self.swapped.get(&from) {
            let mut pairs = self.caches[&to].iter().zip(originals);
            return pairs.try_for_each(|(page, original)| page.upload(0, original));
        }
        let originals = self.caches.get(&from).into_iter().flatten();
        let pairs = originals.zip(&self.caches[&to]);
        let vectors = self.page_bytes / VECTOR_BYTES;
        for (original, page) in pairs.take(positions.div_ceil(PAGE_POSITIONS)) {
            let grid = Grid::for_elements(vectors);
            (self.gpu).launch("copy_page", grid, &[&original.at(0), &vectors, &page.at(0)])?;
        }
        Ok(())
    }

    /// Moves the first `length` entries of a cache to the host.
    pub(crate) fn swap_out(&mut self, cache: CacheId, length: usize) -> Result<(), DeviceError> {
        if self.page_bytes > 0 {
            let pages = (0..length.div_ceil(PAGE_POSITIONS)).map(|i| self.download_page(cache, i));
            self.swapped.insert(cache, pages.collect::<Result<_, _>>()?);
            self.caches.remove(&cache);
        }
        Ok(())
    }

    pub(crate) fn download_page(
        &self,
        cache: CacheId,
        index: usize,
    ) -> Result<Vec<u8>, DeviceError> {
        match self.swapped.get(&cache) {
            Some(pages) => Ok(pages[index].clone()),
            None => self.caches[&cache][index].download(0, self.page_bytes),
        }
    }
}
