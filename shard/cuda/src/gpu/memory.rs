//! Allocates GPU memory from the driver's stream-ordered pool, so that freeing it never blocks.

use super::driver_error;
use super::queue::Queue;
use crate::device::DeviceError;
use cudarc::driver::{CudaContext, CudaStream, DriverError, result, sys};
use std::ffi::c_void;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

/// An allocation in GPU memory, freed on drop.
pub struct GpuMemory {
    address: sys::CUdeviceptr,
    bytes: usize,
    queue: Arc<Queue>,
    /// The GPU's count of allocated bytes, from which `Drop` subtracts this allocation.
    used_bytes: Arc<AtomicUsize>,
}

impl GpuMemory {
    /// Allocates `bytes` bytes, which the caller has already added to `used`. Other streams may use
    /// the memory only after `stream` has reached the allocation. The GPU must be bound.
    pub(super) fn new(
        queue: &Arc<Queue>,
        stream: &CudaStream,
        bytes: usize,
        used: Arc<AtomicUsize>,
    ) -> Result<Self, DriverError> {
        // SAFETY: only `Drop` frees the memory, with the matching call. Only kernels can read it
        // before it is written, and their inputs are written first.
        let address = unsafe {
            if queue.context().has_async_alloc() {
                result::malloc_async(stream.cu_stream(), bytes)
            } else {
                result::malloc_sync(bytes)
            }
        }?;
        Ok(Self {
            address,
            bytes,
            queue: queue.clone(),
            used_bytes: used,
        })
    }

    pub(super) fn address(&self) -> u64 {
        self.address
    }

    /// Returns the address of a range of `bytes` bytes, or fails if it exceeds the allocation.
    pub(super) fn range_address(
        &self,
        operation: &str,
        offset: usize,
        bytes: usize,
    ) -> Result<u64, DeviceError> {
        let end = offset.checked_add(bytes).filter(|&end| end <= self.bytes);
        let out_of_bounds = || DeviceError::Failed {
            at: operation.to_owned(),
            reason: format!(
                "{bytes} bytes at offset {offset} exceed the allocation of {} bytes",
                self.bytes
            ),
        };
        end.map(|_| self.address + offset as u64)
            .ok_or_else(out_of_bounds)
    }
}

impl Drop for GpuMemory {
    fn drop(&mut self) {
        self.used_bytes.fetch_sub(self.bytes, Ordering::Relaxed);
        let is_pooled = self.queue.context().has_async_alloc();
        // If the GPU is lost or hung, its memory is gone too and there is nothing to free.
        if self.queue.bind().is_err() || !(is_pooled || self.queue.may_release()) {
            return;
        }
        // SAFETY: `new` allocated the memory with the matching call, and it is freed only once.
        // Kernels that use it were launched earlier on this stream, and the calls that use other
        // streams wait for them before they return.
        let freed = unsafe {
            if is_pooled {
                result::free_async(self.address, self.queue.stream.cu_stream())
            } else {
                result::free_sync(self.address)
            }
        };
        if let Err(error) = freed {
            tracing::debug!(%error, "failed to free GPU memory");
        }
    }
}

/// Configures the pool to retain freed memory, because the next step needs a similar amount.
pub(super) fn retain_pool_memory(context: &CudaContext) -> Result<(), DeviceError> {
    if !context.has_async_alloc() {
        return Ok(());
    }
    let mut threshold = u64::MAX;
    let value = std::ptr::from_mut(&mut threshold).cast::<c_void>();
    let attribute = sys::CUmemPool_attribute::CU_MEMPOOL_ATTR_RELEASE_THRESHOLD;
    // SAFETY: the device belongs to this context.
    let pool = unsafe { result::device::get_default_mem_pool(context.cu_device()) };
    // SAFETY: the pool belongs to this device; the attribute value is a 64-bit integer that
    // outlives the call.
    pool.and_then(|pool| unsafe { result::mem_pool::set_attribute(pool, attribute, value) })
        .map_err(driver_error("the memory pool"))
}
