//! Reuses small blocks of device memory, so that allocating and freeing them needs no driver call.
//! A device runs its work in call order, so a freed block can be handed out again at once.
//!
//! Large allocations go to the driver. The kernel that fills one takes longer than the call, and
//! caching them would add gigabytes to the peak memory use.

use crate::device::{Device, DeviceError};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

/// Size of the smallest block. Every block is aligned to it, as the driver's allocations are.
const MIN_BLOCK_BYTES: usize = 256;
/// Size of the largest block. A fast GPU writes it in about twice the time of a driver call.
const MAX_BLOCK_BYTES: usize = 16 << 20;
/// A block takes at most `1 / BLOCK_BUDGET_DIVISOR` of the device's memory budget.
const BLOCK_BUDGET_DIVISOR: usize = 256;
/// Number of block sizes from one power of two to the next. A block then exceeds the requested size
/// by less than a quarter.
const SIZES_PER_DOUBLING: usize = 4;
/// Blocks of one size are cut from a slab: one allocation, which is this many times smaller than
/// the largest block, unless it consists of a single block.
const SLAB_DIVISOR: usize = 8;
/// Maximum number of blocks in a slab.
const MAX_SLAB_BLOCKS: usize = 64;
/// Once the free blocks take as much memory as this many of the largest, a block that is a whole
/// slab goes back to the driver.
const MAX_IDLE_BLOCKS: usize = 16;

/// A range of device memory. It returns to its pool, or to the driver, when it is dropped.
pub(super) struct Block<D: Device> {
    pub(super) memory: Arc<D::Memory>,
    /// Byte offset of the block in `memory`.
    pub(super) start: usize,
    lease: Option<Lease<D>>,
}

/// The origin of a pooled block.
struct Lease<D: Device> {
    pool: Arc<Pool<D>>,
    size: usize,
}

impl<D: Device> Block<D> {
    /// Wraps a whole allocation, which belongs to no pool.
    pub(super) fn unpooled(memory: D::Memory) -> Self {
        Self {
            memory: Arc::new(memory),
            start: 0,
            lease: None,
        }
    }
}

impl<D: Device> Drop for Block<D> {
    fn drop(&mut self) {
        if let Some(Lease { pool, size }) = &self.lease {
            let block = FreeBlock {
                slab: self.memory.clone(),
                start: self.start,
            };
            pool.give_back(block, *size);
        }
    }
}

struct FreeBlock<D: Device> {
    slab: Arc<D::Memory>,
    start: usize,
}

struct FreeLists<D: Device> {
    by_size: BTreeMap<usize, Vec<FreeBlock<D>>>,
    /// Total size of the free blocks.
    bytes: usize,
}

/// The free blocks of one device.
pub(super) struct Pool<D: Device> {
    max_block_bytes: usize,
    free: Mutex<FreeLists<D>>,
}

impl<D: Device> Pool<D> {
    /// Creates an empty pool for a device with a memory budget of `budget` bytes.
    pub(super) fn new(budget: usize) -> Self {
        Self {
            max_block_bytes: (budget / BLOCK_BUDGET_DIVISOR).min(MAX_BLOCK_BYTES),
            free: Mutex::new(FreeLists {
                by_size: BTreeMap::new(),
                bytes: 0,
            }),
        }
    }

    // A poisoned lock is harmless, because every listed block is free.
    fn lock(&self) -> MutexGuard<'_, FreeLists<D>> {
        self.free.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the number of bytes that are allocated on the device but in no buffer.
    pub(super) fn idle_bytes(&self) -> usize {
        self.lock().bytes
    }

    fn blocks_per_slab(&self, size: usize) -> usize {
        (self.max_block_bytes / SLAB_DIVISOR / size).clamp(1, MAX_SLAB_BLOCKS)
    }

    /// Returns a block of at least `bytes` bytes.
    pub(super) fn take(
        self: &Arc<Self>,
        device: &D,
        bytes: usize,
    ) -> Result<Block<D>, DeviceError> {
        if bytes > self.max_block_bytes {
            return device.allocate(bytes).map(Block::unpooled);
        }
        let step = bytes.next_power_of_two() / (2 * SIZES_PER_DOUBLING);
        let size = bytes.next_multiple_of(step.max(MIN_BLOCK_BYTES));
        let mut free = self.lock();
        let list = free.by_size.entry(size).or_default();
        let block = if let Some(block) = list.pop() {
            free.bytes -= size;
            block
        } else {
            let count = self.blocks_per_slab(size);
            let slab = Arc::new(device.allocate(count * size)?);
            list.extend((1..count).map(|i| FreeBlock {
                slab: slab.clone(),
                start: i * size,
            }));
            free.bytes += (count - 1) * size;
            FreeBlock { slab, start: 0 }
        };
        Ok(Block {
            memory: block.slab,
            start: block.start,
            lease: Some(Lease {
                pool: self.clone(),
                size,
            }),
        })
    }

    fn give_back(&self, block: FreeBlock<D>, size: usize) {
        let mut free = self.lock();
        let has_room = free.bytes + size <= MAX_IDLE_BLOCKS * self.max_block_bytes;
        if has_room || self.blocks_per_slab(size) > 1 {
            free.bytes += size;
            free.by_size.entry(size).or_default().push(block);
        }
    }

    /// Frees every slab of which no block is in use.
    pub(super) fn release(&self) {
        let FreeLists { by_size, bytes } = &mut *self.lock();
        for (&size, list) in by_size {
            let mut free_blocks = BTreeMap::new();
            for block in &*list {
                *free_blocks.entry(Arc::as_ptr(&block.slab)).or_insert(0) += 1;
            }
            let count = list.len();
            list.retain(|block| {
                free_blocks[&Arc::as_ptr(&block.slab)] < self.blocks_per_slab(size)
            });
            *bytes -= (count - list.len()) * size;
        }
    }
}
