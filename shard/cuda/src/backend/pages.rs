//! Keeps the keys and values of continued proofs on the GPU, and lays them out as columns.
//!
//! The host owns every page, because another device or the CPU may prove the next link. The GPU that
//! computed or read a page caches it while the host has it, so that an agent's steps upload none. Like
//! retained results, the cache is emptied when an allocation fails, so plans count its memory as free.

use super::CudaBackend;
use super::launch::{Buffer, Column};
use crate::device::{Arg, Device};
use crate::gpu::lock;
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_model::infer::int16::LayerState;
use obelysk_protocol::circuit::continued::PAGE_LOG;
use obelysk_protocol::field::M31;
use obelysk_shard::kernels::layer::{WitnessBuffers, state_row_count};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, Weak};

// `pages.cu` repeats this constant.
const _: () = assert!(PAGE_LOG == 9);

/// The cache takes at most `1 / BUDGET_DIVISOR` of the device's memory budget.
const BUDGET_DIVISOR: usize = 6;
/// Cells that a thread of `page_columns` takes at a time.
const CELLS_PER_THREAD: usize = 4;

struct CachedPage<D: Device> {
    /// Shows whether the host still has the page, and keeps its address from being used again.
    host: Weak<[i16]>,
    buffer: Buffer<D>,
    last_use: u64,
}

struct Pages<D: Device> {
    /// By their address on the host.
    cached: BTreeMap<usize, CachedPage<D>>,
    bytes: usize,
    uses: u64,
}

/// The pages on one device. Those that were used longest ago are evicted first.
pub(super) struct PageCache<D: Device>(Mutex<Pages<D>>);

impl<D: Device> Default for Pages<D> {
    fn default() -> Self {
        Self {
            cached: BTreeMap::new(),
            bytes: 0,
            uses: 0,
        }
    }
}

impl<D: Device> Default for PageCache<D> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<D: Device> PageCache<D> {
    pub(super) fn bytes(&self) -> usize {
        lock(&self.0).bytes
    }

    pub(super) fn clear(&self) {
        *lock(&self.0) = Pages::default();
    }

    fn get(&self, page: &Arc<[i16]>) -> Option<Buffer<D>> {
        let pages = &mut *lock(&self.0);
        let cached = pages.cached.get_mut(&page.as_ptr().addr())?;
        pages.uses += 1;
        cached.last_use = pages.uses;
        Some(cached.buffer.clone())
    }

    fn insert(&self, page: &Arc<[i16]>, buffer: Buffer<D>, capacity: usize) {
        let pages = &mut *lock(&self.0);
        pages.uses += 1;
        let cached = CachedPage {
            host: Arc::downgrade(page),
            buffer,
            last_use: pages.uses,
        };
        pages.cached.insert(page.as_ptr().addr(), cached);
        pages.cached.retain(|_, it| it.host.strong_count() > 0);
        pages.bytes = pages.cached.values().map(|it| it.buffer.len()).sum();
        while pages.bytes > capacity
            && let Some((&oldest, _)) = pages.cached.iter().min_by_key(|(_, it)| it.last_use)
        {
            pages.bytes -= (pages.cached.remove(&oldest)).map_or(0, |it| it.buffer.len());
        }
    }
}

impl<D: Device> CudaBackend<D> {
    fn cache_page(&self, page: &Arc<[i16]>, buffer: &Buffer<D>) {
        let capacity = self.memory.budget.min(self.memory_limit) / BUDGET_DIVISOR;
        self.pages.insert(page, buffer.clone(), capacity);
    }

    /// Returns a page or a slot on this GPU. Kernels must not write to it.
    pub(super) fn page(&self, page: &Arc<[i16]>) -> Buffer<D> {
        self.pages.get(page).unwrap_or_else(|| {
            let buffer = self.upload(cast_slice(page));
            self.cache_page(page, &buffer);
            buffer
        })
    }

    /// Returns the host's copy of a page that kernels have written.
    pub(super) fn download_page(&self, buffer: &Buffer<D>) -> Arc<[i16]> {
        let mut page: Arc<[i16]> = std::iter::repeat_n(0, buffer.len() / 2).collect();
        buffer.read(0, cast_slice_mut(Arc::make_mut(&mut page)));
        self.cache_page(&page, buffer);
        page
    }

    /// Uploads the addresses of buffers.
    pub(super) fn addresses_of(&self, buffers: &[Buffer<D>]) -> Buffer<D> {
        self.upload_u64(&buffers.iter().map(Buffer::address).collect::<Vec<_>>())
    }

    /// Writes pages of one size, or parts of them, to the columns that `targets` describes. Each cell
    /// loses `shift` bits.
    pub(super) fn write_pages(&self, pages: &[Buffer<D>], shift: usize, targets: [Arg; 2]) {
        let page_cells = pages.first().map_or(0, Buffer::len) / size_of::<i16>();
        let count = pages.len() * page_cells / CELLS_PER_THREAD;
        let addresses = self.addresses_of(pages);
        let args = [
            addresses.arg(),
            Arg::U32(page_cells as u32),
            Arg::U32(shift as u32),
            targets[0],
            targets[1],
            Arg::U32(count as u32),
        ];
        self.launch_over("page_columns", count as u64, &args);
    }

    /// Lays states out as committed rows, from the cached pages.
    pub(super) fn lay_out_states(&self, layers: &[&LayerState], row_log: usize) -> Column<D> {
        let gpu = self.first_member();
        let len = state_row_count(layers, row_log) << row_log;
        let data = gpu.buffer(size_of::<M31>() * len);
        let mut offset = 0;
        for &layer in layers {
            let pages: Vec<_> = layer.pages().iter().map(|page| gpu.page(page)).collect();
            // The layer is a single block, which no index leaves.
            let start = gpu.upload_u64(&[data.address() + offset as u64]);
            gpu.write_pages(&pages, 0, [start.arg(), Arg::U32(u64::BITS - 1)]);
            let written = size_of::<M31>() * (layer.bytes() / size_of::<i16>());
            let padded = (size_of::<M31>() * state_row_count(&[layer], row_log)) << row_log;
            gpu.clear(&data.slice(offset + written, padded - written));
            offset += padded;
        }
        let oracle = WitnessBuffers {
            columns: Vec::new(),
            rows: Column { data, len },
            beside: 0,
        };
        self.distribute(oracle, Some(row_log)).rows
    }
}
