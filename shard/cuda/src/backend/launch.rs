//! Defines device buffers and launches kernels. No other module of the backend starts a kernel
//! directly.

use super::CudaBackend;
use super::memory::DeviceMemory;
use super::module::KernelModule;
use super::pool::Block;
use crate::device::{Arg, Device, DeviceError, LaunchShape, abort_step};
use crate::source;
use bytemuck::{cast_slice, cast_slice_mut};
use obelysk_protocol::field::{M31, QM31};
use std::ops::Range;
use std::sync::Arc;

/// Number of threads per block.
pub(super) const THREADS_PER_BLOCK: u32 = 256;
/// Number of threads per warp, which is also the minimum block size.
pub(super) const WARP_SIZE: u32 = 32;
/// Maximum number of blocks in a launch whose threads each process several elements. It saturates
/// any GPU.
const MAX_BLOCKS: u64 = 2048;
/// Number of elements that a thread sums before the block-wide reduction. With fewer, the reduction
/// costs more than the reads.
const ELEMENTS_PER_THREAD: u64 = 4;
/// Number of 32-bit words that each thread sets to zero.
const CLEARED_PER_THREAD: u64 = 16;
/// Size of the smallest page of host memory.
const HOST_PAGE_BYTES: usize = 4096;
/// Size of an extension field element in bytes.
pub(super) const EXT_BYTES: usize = 16;

/// A view into a device allocation. The allocation is freed when its last view is dropped.
pub(super) struct Buffer<D: Device> {
    pub(super) device: Arc<D>,
    owner: Arc<DeviceMemory<D>>,
    block: Arc<Block<D>>,
    /// Byte offset of this view in the allocation.
    start: usize,
    bytes: usize,
    pub(super) placement: Placement<D>,
}

/// Placement of a buffer on the GPUs of a group.
pub(super) enum Placement<D: Device> {
    /// Stored on one GPU.
    Single,
    /// Split into consecutive shards. Kernels cannot read such a buffer directly.
    Sharded(Arc<[Buffer<D>]>),
    /// Replicated on several GPUs. Kernels read the first copy.
    Replicated(Arc<[Buffer<D>]>),
}

impl<D: Device> Clone for Buffer<D> {
    /// Returns another view of the same memory, without copying.
    fn clone(&self) -> Self {
        let placement = match &self.placement {
            Placement::Single => Placement::Single,
            Placement::Sharded(buffers) => Placement::Sharded(buffers.clone()),
            Placement::Replicated(buffers) => Placement::Replicated(buffers.clone()),
        };
        Self {
            device: self.device.clone(),
            owner: self.owner.clone(),
            block: self.block.clone(),
            placement,
            ..*self
        }
    }
}

impl<D: Device> Buffer<D> {
    /// Creates a view of `bytes` bytes at `offset` in a block.
    pub(super) fn new(
        owner: Arc<DeviceMemory<D>>,
        block: Arc<Block<D>>,
        offset: usize,
        bytes: usize,
    ) -> Self {
        Self {
            device: owner.device.clone(),
            owner,
            start: block.start + offset,
            block,
            bytes,
            placement: Placement::Single,
        }
    }

    /// Creates a sharded buffer. There must be at least one shard.
    pub(super) fn from_shards(shards: Vec<Self>) -> Self {
        let first = shards[0].clone();
        let bytes = shards.iter().map(Self::len).sum();
        Self {
            bytes,
            placement: Placement::Sharded(shards.into()),
            ..first
        }
    }

    /// Creates a replicated buffer. There must be at least one copy.
    pub(super) fn from_copies(copies: Vec<Self>) -> Self {
        let first = copies[0].clone();
        Self {
            placement: Placement::Replicated(copies.into()),
            ..first
        }
    }

    pub(super) fn is_sharded(&self) -> bool {
        matches!(self.placement, Placement::Sharded(_))
    }

    /// Returns a byte range as non-empty views, each of which is on a single GPU.
    pub(super) fn slices(&self, range: &Range<usize>) -> Vec<Self> {
        let shards = if let Placement::Sharded(buffers) = &self.placement {
            buffers
        } else {
            std::slice::from_ref(self)
        };
        let mut offset = 0;
        let overlap = |shard: &Self| {
            let start = range.start.max(offset);
            let end = range.end.min(offset + shard.bytes);
            let shard_start = offset;
            offset += shard.bytes;
            (start < end).then(|| shard.slice(start - shard_start, end - start))
        };
        shards.iter().filter_map(overlap).collect()
    }

    /// Returns the buffer's offset in its allocation. Aborts the step if the buffer is sharded.
    fn checked_start(&self) -> usize {
        if self.is_sharded() {
            abort_step(DeviceError::Kernel {
                kernel: "any".to_owned(),
                reason: "received a buffer that is sharded over several GPUs".to_owned(),
            });
        }
        self.start
    }

    /// Returns the buffer's address as a kernel argument.
    pub(super) fn arg(&self) -> Arg {
        self.arg_at(0)
    }

    /// Returns the address of byte `offset` as a kernel argument.
    pub(super) fn arg_at(&self, offset: usize) -> Arg {
        Arg::Address(self.address() + offset as u64)
    }

    pub(super) fn address(&self) -> u64 {
        self.device.address(&self.block.memory) + self.checked_start() as u64
    }

    /// Returns a view of `bytes` bytes starting at `offset`, without copying.
    pub(super) fn slice(&self, offset: usize, bytes: usize) -> Self {
        debug_assert!(offset + bytes <= self.bytes, "slice exceeds its buffer");
        Self {
            device: self.device.clone(),
            owner: self.owner.clone(),
            block: self.block.clone(),
            start: self.checked_start() + offset,
            bytes,
            placement: Placement::Single,
        }
    }

    /// Returns the length in bytes.
    pub(super) fn len(&self) -> usize {
        self.bytes
    }

    /// Returns the allocation and this buffer's offset in it, for a call of the device.
    pub(super) fn location(&self) -> (&D::Memory, usize) {
        self.owner.flush();
        (&self.block.memory, self.checked_start())
    }

    /// Waits for all work on this buffer's device.
    pub(super) fn synchronise(&self) {
        self.owner.flush();
        or_abort(self.device.synchronise());
    }

    /// Fills the start of a new buffer. No gathered upload can be meant for it, so those may wait.
    pub(super) fn initialise(&self, bytes: &[u8]) {
        or_abort(self.device.upload(&self.block.memory, self.start, bytes));
    }

    /// Like [`Self::initialise`], on the copy stream. No queued kernel may use the buffer's memory.
    pub(super) fn initialise_overlapped(&self, bytes: &[u8]) {
        let memory = &self.block.memory;
        or_abort(self.device.upload_overlapped(memory, self.start, bytes));
    }

    /// Uploads bytes to `offset` in this buffer.
    pub(super) fn write(&self, offset: usize, bytes: &[u8]) {
        debug_assert!(
            offset + bytes.len() <= self.bytes,
            "write exceeds its buffer"
        );
        let (memory, start) = self.location();
        or_abort(self.device.upload(memory, start + offset, bytes));
    }

    /// Copies a buffer of another GPU to `offset` in this one, once that GPU has finished its work.
    /// Returns `false` if the two have no direct link.
    pub(super) fn fetch_from(&self, offset: usize, from: &Self) -> bool {
        from.synchronise();
        self.fetch_now(offset, from)
    }

    /// Like [`Self::fetch_from`], for a buffer that no queued work writes.
    fn fetch_now(&self, offset: usize, from: &Self) -> bool {
        debug_assert!(offset + from.bytes <= self.bytes, "copy exceeds its buffer");
        let (memory, start) = self.location();
        let source = (&*from.device, &*from.block.memory);
        or_abort(self.device.fetch_to(
            (memory, start + offset),
            source,
            from.checked_start(),
            from.bytes,
        ))
    }

    pub(super) fn read(&self, offset: usize, out: &mut [u8]) {
        // Fresh pages are faulted in while kernels still run, not after the wait for them.
        out.iter_mut()
            .step_by(HOST_PAGE_BYTES)
            .for_each(|byte| *byte = std::hint::black_box(0));
        let mut bytes_read = 0;
        for slice in self.slices(&(offset..offset + out.len())) {
            let (memory, start) = slice.location();
            let out = &mut out[bytes_read..bytes_read + slice.bytes];
            or_abort(slice.device.download(memory, start, out));
            bytes_read += slice.bytes;
        }
        debug_assert_eq!(bytes_read, out.len(), "read exceeds its buffer");
    }

    /// Downloads the first `count` 64-bit integers.
    pub(super) fn read_i64s(&self, count: usize) -> Vec<i64> {
        let mut out = vec![0i64; count];
        self.read(0, cast_slice_mut(&mut out));
        out
    }

    /// Downloads `count` 32-bit words, starting at word `offset`.
    pub(super) fn read_words(&self, offset: usize, count: usize) -> Vec<u32> {
        let mut out = vec![0u32; count];
        self.read(4 * offset, cast_slice_mut(&mut out));
        out
    }
}

/// A vector of extension elements on the device.
pub struct Ext<D: Device> {
    pub(super) data: Buffer<D>,
    pub(super) len: usize,
}

impl<D: Device> Ext<D> {
    pub(super) fn to_host(&self) -> Vec<QM31> {
        ext_from_words(&self.data.read_words(0, 4 * self.len))
    }
}

/// A vector of base field elements or signed bytes on the device.
pub struct Column<D: Device> {
    pub(super) data: Buffer<D>,
    pub(super) len: usize,
}

impl<D: Device> Column<D> {
    /// Downloads the column as base field elements.
    #[must_use]
    pub fn to_host(&self) -> Vec<M31> {
        bytemuck::cast_vec(self.data.read_words(0, self.len))
    }
}

/// Converts 32-bit words into extension field elements, four words each.
pub(super) fn ext_from_words(words: &[u32]) -> Vec<QM31> {
    words
        .as_chunks::<4>()
        .0
        .iter()
        .map(|w| QM31::from_u32_unchecked(w[0], w[1], w[2], w[3]))
        .collect()
}

/// Converts extension field elements into 32-bit words.
pub(super) fn ext_to_words(values: &[QM31]) -> Vec<u32> {
    let elements: Vec<_> = values.iter().map(|&v| coordinates(v)).collect();
    elements.into_flattened()
}

/// Returns the four 32-bit words of an extension field element.
pub(super) fn coordinates(v: QM31) -> [u32; 4] {
    v.to_m31_array().map(|c| c.0)
}

/// Returns an extension field element as a kernel argument.
pub(super) fn ext_arg(v: QM31) -> Arg {
    Arg::Ext(coordinates(v))
}

/// Unwraps the result of a device call, and aborts the current step on error.
pub(super) fn or_abort<T>(result: Result<T, DeviceError>) -> T {
    result.unwrap_or_else(|error| abort_step(error))
}

impl<D: Device> CudaBackend<D> {
    /// Sets a buffer of whole 32-bit words to zero.
    pub(super) fn clear(&self, out: &Buffer<D>) {
        let count = (out.bytes / 4) as u64;
        let blocks = count
            .div_ceil(u64::from(THREADS_PER_BLOCK) * CLEARED_PER_THREAD)
            .min(8 * MAX_BLOCKS);
        self.launch_grid(
            "clear",
            blocks,
            THREADS_PER_BLOCK,
            0,
            &[out.arg(), Arg::U64(count)],
        );
    }

    /// Returns `from` as a buffer on this device, or `None` if that would need a copy through the
    /// host.
    pub(super) fn fetch_direct(&self, from: &Buffer<D>) -> Option<Buffer<D>> {
        if !self.is_local(from) {
            from.synchronise();
        }
        self.fetch_finished(from)
    }

    /// Like [`Self::fetch_direct`], for a buffer that no queued work writes.
    pub(super) fn fetch_finished(&self, from: &Buffer<D>) -> Option<Buffer<D>> {
        if Arc::ptr_eq(&self.device, &from.device) {
            return Some(from.clone());
        }
        let to = self.buffer(from.bytes);
        to.fetch_now(0, from).then_some(to)
    }

    /// Copies within the device.
    pub(super) fn copy(&self, from: &Buffer<D>, to: Arg) {
        let n = (from.bytes / 4) as u64;
        self.launch_over("copy_words", n, &[from.arg(), Arg::U64(n), to]);
    }

    pub(super) fn upload_u64(&self, values: &[u64]) -> Buffer<D> {
        self.upload(cast_slice(values))
    }

    pub(super) fn upload_ext(&self, values: &[QM31]) -> Buffer<D> {
        self.constant(cast_slice(&ext_to_words(values)))
    }

    pub(super) fn upload_base(&self, values: &[M31]) -> Buffer<D> {
        self.upload(cast_slice(values))
    }

    pub(super) fn upload_vector(&self, values: &[QM31]) -> Ext<D> {
        Ext {
            data: self.upload_ext(values),
            len: values.len(),
        }
    }

    pub(super) fn empty_ext(&self, len: usize) -> Ext<D> {
        Ext {
            data: self.buffer(EXT_BYTES * len),
            len,
        }
    }

    /// Uploads positions as the 64-bit integers that kernels read.
    pub(super) fn upload_positions(&self, positions: impl Iterator<Item = usize>) -> Buffer<D> {
        self.constant(cast_slice(&positions.map(|p| p as u64).collect::<Vec<_>>()))
    }

    /// Launches a kernel over `n` elements, choosing the grid size automatically.
    pub(super) fn launch_over(&self, kernel: &'static str, n: u64, args: &[Arg]) {
        let threads = threads_for(n);
        let blocks = n.div_ceil(u64::from(threads)).min(8 * MAX_BLOCKS);
        self.launch_grid(kernel, blocks, threads, 0, args);
    }

    /// Launches a kernel with an explicit block count, block size and number of shared-memory
    /// bytes.
    pub(super) fn launch_grid(
        &self,
        kernel: &'static str,
        block_count: u64,
        threads: u32,
        shared_bytes: usize,
        args: &[Arg],
    ) {
        self.launch_grid_in(None, kernel, block_count, threads, shared_bytes, args);
    }

    /// Like [`Self::launch_grid`], but takes the kernel from a separately compiled module if one
    /// is given.
    pub(super) fn launch_grid_in(
        &self,
        module: Option<&KernelModule<D>>,
        kernel: &'static str,
        blocks: u64,
        threads: u32,
        shared_bytes: usize,
        args: &[Arg],
    ) {
        if blocks == 0 {
            return;
        }
        let signature =
            module.map_or_else(|| source::kernels().get(kernel), |m| m.kinds.get(kernel));
        or_abort(source::check_args(signature, kernel, args));
        let grid = || {
            Some(LaunchShape {
                blocks: i32::try_from(blocks).ok()? as u32,
                threads,
                shared: u32::try_from(shared_bytes).ok()?,
            })
        };
        let too_many = || DeviceError::Kernel {
            kernel: kernel.to_owned(),
            reason: format!("{blocks} blocks are too many"),
        };
        let shape = or_abort(grid().ok_or_else(too_many));
        self.memory.flush();
        // SAFETY: the arguments were just checked against the kernel's signature. Addresses come
        // from buffers that the caller borrows, and a buffer's memory is freed or reused only after
        // previously queued work. The parity tests, which run every kernel with guard regions
        // around its buffers, check that lengths fit the buffers.
        or_abort(unsafe {
            self.device
                .launch(module.map(|m| &m.module), kernel, shape, args)
        });
    }

    /// Launches a kernel that computes `sum_count` sums over `n` elements and adds them to the
    /// totals at `out`. This function appends the kernel's last argument, that address.
    pub(super) fn launch_reduction(
        &self,
        kernel: &'static str,
        n: u64,
        args: &[Arg],
        sum_count: usize,
        out: Arg,
    ) {
        let threads = threads_for(n);
        let blocks = n
            .div_ceil(u64::from(threads) * ELEMENTS_PER_THREAD)
            .clamp(1, MAX_BLOCKS);
        let full_args = [args, &[out]].concat();
        self.launch_grid(
            kernel,
            blocks,
            threads,
            sum_count * threads as usize * EXT_BYTES,
            &full_args,
        );
    }

    /// Computes the outer product `low[i mod len] * high[i / len]`, where `len` is the length of
    /// `low`.
    pub(super) fn outer_product(&self, low: &[QM31], high: &[QM31]) -> Ext<D> {
        let out = self.empty_ext(low.len() * high.len());
        let low_buffer = self.upload_ext(low);
        let high_buffer = self.upload_ext(high);
        let n = out.len as u64;
        if low.len().is_power_of_two() {
            let args = [
                low_buffer.arg(),
                high_buffer.arg(),
                Arg::U32(low.len().trailing_zeros()),
                Arg::U64(n),
                out.data.arg(),
            ];
            self.launch_over("outer", n, &args);
        } else {
            self.launch_over(
                "outer_any",
                n,
                &[
                    low_buffer.arg(),
                    high_buffer.arg(),
                    Arg::U64(low.len() as u64),
                    Arg::U64(n),
                    out.data.arg(),
                ],
            );
        }
        out
    }

    /// Binds the lowest variable on this GPU: `v[2i] + r (v[2i+1] - v[2i])`.
    pub(super) fn local_bind(&self, v: &Ext<D>, r: QM31) -> Ext<D> {
        let out = self.empty_ext(v.len / 2);
        self.launch_over(
            "bind",
            out.len as u64,
            &[
                v.data.arg(),
                ext_arg(r),
                Arg::U64(out.len as u64),
                out.data.arg(),
            ],
        );
        out
    }
}

/// Returns the block size for a launch over `n` elements.
pub(super) fn threads_for(n: u64) -> u32 {
    u32::try_from(n)
        .unwrap_or(THREADS_PER_BLOCK)
        .clamp(1, THREADS_PER_BLOCK)
        .next_multiple_of(WARP_SIZE)
}
