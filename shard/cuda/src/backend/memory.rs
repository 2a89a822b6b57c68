//! Creates the buffers of one device with few driver calls. Memory comes from a [`Pool`], small
//! uploads are gathered into one copy, and small zeroed buffers are cut from one cleared block.
//!
//! A device that checks memory accesses gets an exact allocation for each buffer instead, so that
//! it notices a kernel that leaves its buffer or reads unwritten memory.

use super::CudaBackend;
use super::constants::MIN_CACHED_BYTES;
use super::launch::{Buffer, EXT_BYTES, or_abort};
use super::module::KernelModule;
use super::pool::{Block, Pool};
use crate::device::{Device, DeviceError, QUEUED_BYTES};
use crate::sharing::GpuSharing;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};

/// Smallest memory budget at which memory is pooled. Partly used blocks would take a noticeable
/// share of a smaller one.
const MIN_POOLED_BUDGET: usize = 128 << 20;
/// Alignment of buffers that share a block: one sector of the GPU's caches.
const ALIGNMENT: usize = 32;
/// Size of a block that receives gathered uploads. A longer copy would wait for the device.
const UPLOAD_BLOCK_BYTES: usize = QUEUED_BYTES;
/// Size of a cleared block.
const ZEROED_BLOCK_BYTES: usize = 512 << 10;
/// Size of the largest buffer that is cut from a cleared block.
const MAX_ZEROED_BYTES: usize = ZEROED_BLOCK_BYTES / 4;

/// The part of a block that has not been handed out yet.
struct Remainder<D: Device> {
    block: Arc<Block<D>>,
    /// Byte offset of the remainder in the block.
    offset: usize,
}

/// The block that receives small uploads.
struct UploadBlock<D: Device> {
    remainder: Remainder<D>,
    /// The bytes that belong just before the remainder, and have not been sent yet.
    pending: Vec<u8>,
}

/// The memory of one device, shared by all backends and buffers on it.
pub(super) struct DeviceMemory<D: Device> {
    pub(super) device: Arc<D>,
    /// Number of bytes that this process may use.
    pub(super) budget: usize,
    pub(super) sharing: Arc<GpuSharing>,
    /// The kernels for gathered weights, which are compiled on first use.
    pub(super) tiling_kernels: OnceLock<Arc<KernelModule<D>>>,
    is_pooled: AtomicBool,
    pool: Arc<Pool<D>>,
    uploads: Mutex<Option<UploadBlock<D>>>,
    zeroed: Mutex<Option<Remainder<D>>>,
    /// Total size of the buffers created since this counter was last reset.
    requested_bytes: AtomicUsize,
}

// A poisoned lock is harmless, because no update can panic halfway.
fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<D: Device> DeviceMemory<D> {
    pub(super) fn new(device: D) -> Self {
        let budget = device.facts().budget;
        Self {
            is_pooled: AtomicBool::new(!device.checks_accesses() && budget >= MIN_POOLED_BUDGET),
            device: Arc::new(device),
            budget,
            sharing: Arc::new(GpuSharing::new(budget)),
            tiling_kernels: OnceLock::new(),
            pool: Arc::new(Pool::new(budget)),
            uploads: Mutex::new(None),
            zeroed: Mutex::new(None),
            requested_bytes: AtomicUsize::new(0),
        }
    }

    fn is_pooled(&self) -> bool {
        self.is_pooled.load(Ordering::Relaxed)
    }

    /// Returns the part of the budget that no buffer uses, and that generation will not need soon.
    pub(super) fn free_bytes(&self) -> usize {
        let used = self.device.used().saturating_sub(self.pool.idle_bytes());
        self.budget
            .saturating_sub(used + self.sharing.reserved_bytes())
    }

    /// Sends the gathered uploads. It must precede every device call that may access a buffer.
    pub(super) fn flush(&self) {
        // The lock is held during the copy, so that no other thread's launch overtakes it.
        let sent = lock(&self.uploads)
            .as_mut()
            .map_or(Ok(()), |uploads| self.send(uploads));
        or_abort(sent);
    }

    /// Sends the pending bytes. After a failure they stay pending, because other threads may still
    /// launch kernels that read them.
    fn send(&self, uploads: &mut UploadBlock<D>) -> Result<(), DeviceError> {
        let UploadBlock { remainder, pending } = uploads;
        if !pending.is_empty() {
            let start = remainder.block.start + remainder.offset - pending.len();
            self.device
                .upload(&remainder.block.memory, start, pending)?;
            pending.clear();
        }
        Ok(())
    }

    /// Returns a buffer that receives `bytes` at the next [`Self::flush`].
    fn gather(self: &Arc<Self>, bytes: &[u8]) -> Result<Buffer<D>, DeviceError> {
        let len = bytes.len().max(EXT_BYTES);
        let padded_len = len.next_multiple_of(ALIGNMENT);
        let mut current = lock(&self.uploads);
        let uploads = match &mut *current {
            Some(uploads) if uploads.remainder.offset + padded_len <= UPLOAD_BLOCK_BYTES => uploads,
            full => {
                full.as_mut().map_or(Ok(()), |uploads| self.send(uploads))?;
                let block = Arc::new(self.pool.take(&self.device, UPLOAD_BLOCK_BYTES)?);
                full.insert(UploadBlock {
                    remainder: Remainder { block, offset: 0 },
                    pending: Vec::new(),
                })
            }
        };
        let end = uploads.pending.len() + padded_len;
        uploads.pending.extend_from_slice(bytes);
        uploads.pending.resize(end, 0);
        Ok(self.cut(&mut uploads.remainder, len))
    }

    /// Hands out the next `bytes` bytes of a block.
    fn cut(self: &Arc<Self>, remainder: &mut Remainder<D>, bytes: usize) -> Buffer<D> {
        let buffer = self.view(remainder.block.clone(), remainder.offset, bytes);
        remainder.offset += bytes.next_multiple_of(ALIGNMENT);
        buffer
    }

    fn view(self: &Arc<Self>, block: Arc<Block<D>>, offset: usize, bytes: usize) -> Buffer<D> {
        self.requested_bytes.fetch_add(bytes, Ordering::Relaxed);
        Buffer::new(self.clone(), block, offset, bytes)
    }

    /// Gives as much unused memory as possible back to the driver.
    pub(super) fn release(&self) {
        self.flush();
        lock(&self.uploads).take_if(|uploads| uploads.pending.is_empty());
        *lock(&self.zeroed) = None;
        self.pool.release();
    }
}

impl<D: Device> CudaBackend<D> {
    /// Pools memory and gathers uploads as on a GPU, even on a device that
    /// [checks accesses](Device::checks_accesses). Results do not change, but the device no longer
    /// knows where one buffer ends and the next begins.
    pub fn enable_memory_pool(&self) {
        for gpu in self.gpus() {
            gpu.memory.is_pooled.store(true, Ordering::Relaxed);
        }
    }

    /// Returns, for each GPU, the total size of the buffers created since the last call.
    pub fn take_requested_bytes(&self) -> impl Iterator<Item = usize> {
        let take = |gpu: &Self| gpu.memory.requested_bytes.swap(0, Ordering::Relaxed);
        self.gpus().iter().map(take)
    }

    /// Returns a block of at least `bytes` bytes.
    fn block(&self, bytes: usize) -> Arc<Block<D>> {
        let exact = || self.device.allocate(bytes).map(Block::unpooled);
        let block = if self.memory.is_pooled() {
            self.memory.pool.take(&self.device, bytes)
        } else {
            exact()
        };
        Arc::new(self.retry_if_full(block, exact))
    }

    /// Unwraps the result of an allocation. If the device was full, empties the caches and returns
    /// the result of `retry` instead.
    pub(super) fn retry_if_full<T>(
        &self,
        result: Result<T, DeviceError>,
        retry: impl FnOnce() -> Result<T, DeviceError>,
    ) -> T {
        if !result.as_ref().is_err_and(DeviceError::is_full) {
            return or_abort(result);
        }
        self.clear_constants();
        self.retained.clear();
        self.pages.clear();
        self.memory.release();
        or_abort(retry())
    }

    /// Allocates uninitialised memory.
    pub(super) fn buffer(&self, bytes: usize) -> Buffer<D> {
        // Devices reject zero-size allocations.
        let bytes = bytes.max(EXT_BYTES);
        self.memory.view(self.block(bytes), 0, bytes)
    }

    /// Wraps an allocation of `bytes` bytes that does not come from the pool.
    pub(super) fn adopt(&self, memory: D::Memory, bytes: usize) -> Buffer<D> {
        self.memory
            .view(Arc::new(Block::unpooled(memory)), 0, bytes)
    }

    /// Allocates one uninitialised buffer for each size. Buffers of equal size share an allocation,
    /// which is freed with the last of them.
    pub(super) fn buffers(&self, sizes: &[usize]) -> Vec<Buffer<D>> {
        if !self.memory.is_pooled() {
            return sizes.iter().map(|&bytes| self.buffer(bytes)).collect();
        }
        let sizes = sizes.iter().map(|&bytes| bytes.max(EXT_BYTES));
        let mut totals = BTreeMap::new();
        for bytes in sizes.clone() {
            *totals.entry(bytes).or_insert(0) += bytes.next_multiple_of(ALIGNMENT);
        }
        let mut remainders = BTreeMap::new();
        let cut = |bytes: usize| {
            let remainder = remainders.entry(bytes).or_insert_with(|| Remainder {
                block: self.block(totals[&bytes]),
                offset: 0,
            });
            self.memory.cut(remainder, bytes)
        };
        sizes.map(cut).collect()
    }

    /// Copies bytes to a new buffer.
    pub(super) fn upload(&self, bytes: &[u8]) -> Buffer<D> {
        if self.memory.is_pooled() && bytes.len() < MIN_CACHED_BYTES {
            match self.memory.gather(bytes) {
                // An allocation of the exact size may still fit.
                Err(error) if error.is_full() => {}
                gathered => return or_abort(gathered),
            }
        }
        let buffer = self.buffer(bytes.len());
        buffer.initialise(bytes);
        buffer
    }

    /// Allocates `count` 32-bit words and sets them to zero.
    pub(super) fn zeros(&self, count: usize) -> Buffer<D> {
        let bytes = (4 * count).max(EXT_BYTES);
        if !self.memory.is_pooled() || bytes > MAX_ZEROED_BYTES {
            let buffer = self.buffer(bytes);
            self.clear(&buffer);
            return buffer;
        }
        if let Some(remainder) = &mut *lock(&self.memory.zeroed)
            && remainder.offset + bytes <= ZEROED_BLOCK_BYTES
        {
            return self.memory.cut(remainder, bytes);
        }
        // The lock is not held here, because a device that runs out of memory takes it.
        let block = self.block(ZEROED_BLOCK_BYTES);
        let memory = self.memory.clone();
        self.clear(&Buffer::new(memory, block.clone(), 0, ZEROED_BLOCK_BYTES));
        let mut remainder = Remainder { block, offset: 0 };
        let buffer = self.memory.cut(&mut remainder, bytes);
        *lock(&self.memory.zeroed) = Some(remainder);
        buffer
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::device::attempt;
    use crate::host::Host;

    fn backend() -> CudaBackend<Host> {
        CudaBackend::new(Host::counting().with_budget(MIN_POOLED_BUDGET))
    }

    #[test]
    fn freed_buffers_are_reused_and_live_ones_never_overlap() {
        let backend = backend();
        let allocate_all = || {
            let sizes: Vec<usize> = (0..300).map(|i| 1 + i * i).collect();
            let mut buffers = backend.buffers(&[100, 4096, 100, 0, 4096]);
            buffers.extend(sizes.iter().map(|&bytes| backend.buffer(bytes)));
            buffers.sort_by_key(Buffer::address);
            for pair in buffers.windows(2) {
                assert!(pair[0].address() + pair[0].len() as u64 <= pair[1].address());
                assert!(pair[1].address().is_multiple_of(ALIGNMENT as u64));
            }
        };
        allocate_all();
        assert!(backend.device.used() > 0);
        assert_eq!(backend.free_bytes(), MIN_POOLED_BUDGET);
        // Some of the blocks exceed the limit on idle memory, and are allocated again.
        let cold = backend.device.take_driver_calls().allocations;
        allocate_all();
        assert!(backend.device.take_driver_calls().allocations < cold / 4);
    }

    #[test]
    fn a_full_device_gets_all_idle_memory_back() {
        let backend = backend();
        drop([
            backend.upload(&[1; 40]),
            backend.zeros(5),
            backend.buffer(5000),
        ]);
        let everything = backend.buffer(MIN_POOLED_BUDGET - 64);
        assert_eq!(backend.free_bytes(), 64);
        let last = backend.upload(&[1; 64]);
        assert!(attempt(|| backend.buffer(1)).is_err_and(|error| error.is_full()));
        drop([everything, last]);
        assert_eq!(backend.device.used(), 0);
    }

    #[test]
    fn small_uploads_and_zeros_share_driver_calls() {
        let backend = backend();
        let buffers: Vec<_> = (0..100).map(|len| backend.upload(&vec![1; len])).collect();
        assert_eq!(backend.device.take_driver_calls().uploads, 0);
        buffers[7].read_words(0, 1);
        assert_eq!(backend.device.take_driver_calls().uploads, 1);
        (0..100).for_each(|count| drop(backend.zeros(count)));
        assert_eq!(backend.device.take_driver_calls().launch_count(), 1);
    }
}
