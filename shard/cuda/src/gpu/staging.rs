//! Copies between host and GPU through a ring of pinned buffers. The GPU reads and writes pinned
//! memory directly, so the host fills one buffer while another is on its way, and the copy calls
//! never block. The caller's memory is not used after a call has returned, even after a timeout.
//!
//! A copy locks only the buffers that it uses, so a thread that waits for a download holds up no other.

use super::queue::Queue;
use super::{driver_error, lock};
use crate::device::DeviceError;
use cudarc::driver::{CudaEvent, CudaStream, result, sys};
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};

/// Size of one buffer. Its copy takes about fifty times as long as the calls that queue it.
const BUFFER_BYTES: usize = 2 << 20;
/// Number of buffers. Pinned memory cannot be paged out, so a ring is no larger than it must be to
/// keep the bus busy, and to give each span in flight a buffer.
const BUFFER_COUNT: usize = 8;

/// A ring of pinned buffers whose copies run on one stream.
pub(super) struct StagingRing {
    queue: Arc<Queue>,
    pub(super) stream: Arc<CudaStream>,
    /// The buffers, which are laid end to end in one allocation.
    buffers: Vec<Mutex<Buffer>>,
    /// Counts the buffers that were tried, so that they are used in turn.
    next: AtomicUsize,
}

struct Buffer {
    address: *mut u8,
    /// The event that follows the buffer's latest copy.
    copied: CudaEvent,
}

// SAFETY: the value owns its part of the pinned memory, which any thread may use.
unsafe impl Send for Buffer {}

impl StagingRing {
    pub(super) fn new(queue: &Arc<Queue>, stream: Arc<CudaStream>) -> Result<Self, DeviceError> {
        let failed = driver_error("allocating pinned host memory");
        let events: Vec<_> = (0..BUFFER_COUNT)
            .map(|_| queue.context().new_event(None))
            .collect::<Result<_, _>>()
            .map_err(&failed)?;
        // SAFETY: creating the events bound the context. Each buffer is written before it is read,
        // and only `Drop` frees the memory.
        let start = unsafe { result::malloc_host(BUFFER_COUNT * BUFFER_BYTES, 0) };
        let start: *mut u8 = start.map_err(&failed)?.cast();
        let buffer = |(index, copied): (usize, CudaEvent)| {
            let address = start.wrapping_add(index * BUFFER_BYTES);
            Mutex::new(Buffer { address, copied })
        };
        Ok(Self {
            queue: queue.clone(),
            stream,
            buffers: events.into_iter().enumerate().map(buffer).collect(),
            next: AtomicUsize::new(0),
        })
    }

    fn next_buffer(&self) -> &Mutex<Buffer> {
        &self.buffers[self.next.fetch_add(1, Ordering::Relaxed) % BUFFER_COUNT]
    }

    /// Takes the next buffer that no copy has locked.
    fn try_take(&self) -> Option<MutexGuard<'_, Buffer>> {
        (0..BUFFER_COUNT).find_map(|_| self.next_buffer().try_lock().ok())
    }

    /// Takes a buffer, and waits if all are locked. The caller must hold none.
    fn take(&self) -> MutexGuard<'_, Buffer> {
        self.try_take().unwrap_or_else(|| lock(self.next_buffer()))
    }

    /// Queues a copy of `bytes` to `address`. It waits only when all buffers are in use.
    ///
    /// # Safety
    /// The range at `address` must be memory of this GPU until the stream has reached the copy.
    pub(super) unsafe fn upload(&self, address: u64, bytes: &[u8]) -> Result<(), DeviceError> {
        let stream = self.stream.cu_stream();
        let mut to = address;
        for chunk in bytes.chunks(BUFFER_BYTES) {
            let buffer = self.take();
            self.queue.wait(&buffer.copied)?;
            // SAFETY: the chunk fits in the buffer, which the GPU has finished with and which stays
            // unchanged until its event has passed. The caller guarantees the destination.
            unsafe {
                (buffer.address).copy_from_nonoverlapping(chunk.as_ptr(), chunk.len());
                sys::cuMemcpyHtoDAsync_v2(to, buffer.address.cast(), chunk.len(), stream)
            }
            .result()
            .and_then(|()| buffer.copied.record(&self.stream))
            .map_err(driver_error("upload"))?;
            to += chunk.len() as u64;
        }
        Ok(())
    }

    /// Copies from `address` to `out`, after the stream's earlier work.
    ///
    /// # Safety
    /// The range at `address` must be memory of this GPU.
    pub(super) unsafe fn download(&self, address: u64, out: &mut [u8]) -> Result<(), DeviceError> {
        let bytes = out.len();
        let mut filled = 0;
        let fill = |piece: &[u8]| {
            out[filled..][..piece.len()].copy_from_slice(piece);
            filled += piece.len();
        };
        // SAFETY: guaranteed by the caller.
        unsafe { self.read(address, bytes, fill) }
    }

    /// Like [`Self::download`], but lends each filled buffer to `receive`.
    ///
    /// # Safety
    /// The range at `address` must be memory of this GPU.
    pub(super) unsafe fn read(
        &self,
        address: u64,
        bytes: usize,
        mut receive: impl FnMut(&[u8]),
    ) -> Result<(), DeviceError> {
        self.queue.bind()?;
        let stream = self.stream.cu_stream();
        let mut queued = 0;
        while queued < bytes {
            let mut round = Vec::new();
            let buffers =
                std::iter::once(self.take()).chain(std::iter::from_fn(|| self.try_take()));
            for buffer in buffers.take((bytes - queued).div_ceil(BUFFER_BYTES)) {
                let length = BUFFER_BYTES.min(bytes - queued);
                let from = address + queued as u64;
                // SAFETY: the chunk fits in the buffer, and any upload from that buffer is earlier
                // in the same stream. The caller guarantees the source.
                unsafe { sys::cuMemcpyDtoHAsync_v2(buffer.address.cast(), from, length, stream) }
                    .result()
                    .and_then(|()| buffer.copied.record(&self.stream))
                    .map_err(driver_error("download"))?;
                queued += length;
                round.push((buffer, length));
            }
            for (buffer, length) in round {
                self.queue.wait(&buffer.copied)?;
                // SAFETY: the GPU has written this many bytes to the buffer.
                receive(unsafe { std::slice::from_raw_parts(buffer.address, length) });
            }
        }
        Ok(())
    }
}

impl Drop for StagingRing {
    fn drop(&mut self) {
        // An error means that the GPU is lost, so that it copies nothing, or that it has hung,
        // which the release finds out.
        let _ = self.queue.finish(&self.stream);
        // SAFETY: `new` allocated the memory, it is freed only once, and no copy is queued.
        let free = || unsafe { result::free_host(lock(&self.buffers[0]).address.cast()) };
        if let Some(Err(error)) = self.queue.release(free) {
            tracing::debug!(%error, "failed to free pinned host memory");
        }
    }
}
