//! Defines generation's GPU memory, and the copies from it to other GPUs and to the prover.

use super::super::driver::{Allocation, DeviceAllocation};
use super::{Address, CountedBytes, lock};
use crate::device::{Device, DeviceError, Location};
use bytemuck::Pod;
use std::any::Any;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, Weak};

/// The address ranges of a GPU's buffers, by their starts.
#[derive(Default)]
pub(super) struct LiveBuffers(Mutex<BTreeMap<u64, Arc<Range<u64>>>>);

impl LiveBuffers {
    /// Returns a handle that lives as long as the buffer at this address, if there is one.
    pub(crate) fn at(&self, address: u64) -> Option<Weak<Range<u64>>> {
        let buffers = lock(&self.0);
        let (_, range) = buffers.range(..=address).next_back()?;
        range.contains(&address).then(|| Arc::downgrade(range))
    }
}

/// GPU memory that counts towards generation's limit.
pub(crate) struct Buffer {
    allocation: Box<dyn Allocation>,
    counted: CountedBytes,
    live: Arc<LiveBuffers>,
    /// Whether the allocation and all uploads are known to have run, as other streams require.
    is_settled: AtomicBool,
}

impl Buffer {
    pub(super) fn new(
        allocation: Box<dyn Allocation>,
        counted: CountedBytes,
        live: &Arc<LiveBuffers>,
    ) -> Self {
        let start = allocation.address();
        lock(&live.0).insert(start, Arc::new(start..start + counted.bytes as u64));
        Self {
            allocation,
            counted,
            live: live.clone(),
            is_settled: AtomicBool::new(false),
        }
    }

    pub(crate) const fn bytes(&self) -> usize {
        self.counted.bytes
    }

    /// Returns the address of the byte at `offset`.
    pub(in crate::generation) fn at(&self, offset: usize) -> Address {
        Address(self.allocation.address() + offset as u64)
    }

    /// Like [`Self::at`], for an array that may be absent.
    pub(in crate::generation) fn at_or_null(&self, offset: Option<usize>) -> Address {
        offset.map_or(Address::NULL, |offset| self.at(offset))
    }

    pub(crate) fn upload<T: Pod>(&self, offset: usize, values: &[T]) -> Result<(), DeviceError> {
        let queued = self.allocation.upload(offset, bytemuck::cast_slice(values));
        self.is_settled.store(false, Ordering::Release);
        queued
    }

    /// Copies bytes from a buffer on any GPU, after that GPU's earlier work.
    pub(crate) fn copy_from(
        &self,
        offset: usize,
        from: &Self,
        range: Range<usize>,
    ) -> Result<(), DeviceError> {
        from.allocation.synchronise()?;
        if self
            .allocation
            .fetch(offset, &*from.allocation, range.clone())?
        {
            return Ok(());
        }
        self.upload(offset, &from.download::<u8>(range.start, range.len())?)
    }

    /// Copies uploaded bytes to the prover's memory on any GPU, in the order of the prover's work.
    /// The buffer is not used after the call.
    pub(crate) fn copy_to<D: Device>(
        &self,
        range: Range<usize>,
        to: Location<'_, D>,
    ) -> Result<(), DeviceError> {
        if !self.is_settled.load(Ordering::Acquire) {
            self.allocation.synchronise()?;
            self.is_settled.store(true, Ordering::Release);
        }
        let allocation: &dyn Any = &*self.allocation;
        if let Some(source) = allocation.downcast_ref::<DeviceAllocation<D>>()
            && source.copy_to(range.clone(), &to)?
        {
            return Ok(());
        }
        let bytes = self.download::<u8>(range.start, range.len())?;
        to.device.upload(to.memory, to.offset, &bytes)
    }

    /// Like [`Self::download`], but lends the words to `receive`, a piece at a time.
    pub(crate) fn read_words(
        &self,
        offset: usize,
        count: usize,
        receive: &mut dyn FnMut(&[i32]),
    ) -> Result<(), DeviceError> {
        self.allocation.read_words(offset, count, receive)
    }

    /// Waits for all earlier work, and returns `count` values from byte `offset`.
    pub(crate) fn download<T: Pod>(
        &self,
        offset: usize,
        count: usize,
    ) -> Result<Vec<T>, DeviceError> {
        let mut values = vec![T::zeroed(); count];
        self.allocation
            .download(offset, bytemuck::cast_slice_mut(&mut values))?;
        Ok(values)
    }
}

impl Drop for Buffer {
    fn drop(&mut self) {
        lock(&self.live.0).remove(&self.allocation.address());
    }
}
