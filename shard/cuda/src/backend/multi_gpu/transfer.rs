//! Copies data between the GPUs of a group. Copies are direct where the GPUs support it; small
//! copies and all others go through the host.

use super::super::CudaBackend;
use super::super::launch::{Buffer, Column, Placement, THREADS_PER_BLOCK};
use super::super::tree::ROWS_PER_HASH_BLOCK;
use super::GpuGroup;
use crate::device::{Arg, Device};
use obelysk_shard::kernels::layer::WitnessBuffers;
use std::ops::Range;
use std::sync::Arc;

/// Maximum size of the host's staging buffer for a copy, in bytes.
const MAX_STAGING_BYTES: usize = 64 << 20;
/// Size in bytes of a word, the unit that kernels copy.
const WORD_BYTES: usize = 4;
/// Minimum number of units (indivisible runs of bytes) per GPU when the caller gives no unit size.
/// The unit size is then a power of two.
const MIN_UNITS_PER_GPU: usize = 8;
/// Maximum number of thread blocks that copy one contiguous run of words.
const MAX_BLOCKS_PER_RUN: u64 = 64;

/// A part of a buffer that consists of whole units and is stored on one GPU.
pub(super) struct Part<'a, D: Device> {
    pub(super) gpu: &'a CudaBackend<D>,
    /// Byte offset of this part in the requested range.
    pub(super) offset: usize,
    pub(super) data: Buffer<D>,
}

impl<D: Device> CudaBackend<D> {
    pub(in super::super) fn is_local(&self, data: &Buffer<D>) -> bool {
        Arc::ptr_eq(&self.device, &data.device)
    }

    /// Returns the GPU of the group that stores `data`.
    pub(in super::super) fn owner_of(&self, data: &Buffer<D>) -> &Self {
        self.gpus()
            .iter()
            .find(|gpu| gpu.is_local(data))
            .unwrap_or(self)
    }

    /// Copies `from`, which is on this or another single GPU, into `to` at byte `offset`.
    pub(in super::super) fn copy_into(&self, from: &Buffer<D>, to: &Buffer<D>, offset: usize) {
        let bytes = from.len();
        if self.is_local(from) {
            if [bytes as u64, to.address() + offset as u64, from.address()]
                .iter()
                .all(|n| n.is_multiple_of(WORD_BYTES as u64))
            {
                return self.copy(from, to.arg_at(offset));
            }
        } else if bytes >> self.shard_min_log > 0
            && self.device.reaches(&from.device)
            && to.fetch_from(offset, from)
        {
            return;
        }
        let mut staged = vec![0; bytes.min(MAX_STAGING_BYTES)];
        for offset_in_copy in (0..bytes).step_by(MAX_STAGING_BYTES) {
            let staged = &mut staged[..MAX_STAGING_BYTES.min(bytes - offset_in_copy)];
            from.read(offset_in_copy, staged);
            to.write(offset + offset_in_copy, staged);
        }
    }

    /// Returns a byte range of a buffer on this GPU. Nothing is copied if the whole range is
    /// already here.
    pub(in super::super) fn local_range(&self, data: &Buffer<D>, range: Range<usize>) -> Buffer<D> {
        if let Placement::Replicated(copies) = &data.placement
            && let Some(local) = copies.iter().find(|copy| self.is_local(copy))
        {
            return local.slice(range.start, range.len());
        }
        if !data.is_sharded() && self.is_local(data) && !range.is_empty() && range.end <= data.len()
        {
            return data.slice(range.start, range.len());
        }
        match &data.slices(&range)[..] {
            [only] if self.is_local(only) => only.clone(),
            slices => self.concatenate(slices),
        }
    }

    /// Returns the entire buffer on this GPU, copying it here if necessary.
    pub(in super::super) fn to_local(&self, data: &Buffer<D>) -> Buffer<D> {
        self.local_range(data, 0..data.len())
    }

    /// Concatenates buffers from any GPUs into a new allocation on this GPU.
    pub(in super::super) fn concatenate(&self, slices: &[Buffer<D>]) -> Buffer<D> {
        let out = self.buffer(slices.iter().map(Buffer::len).sum());
        let mut offset = 0;
        for slice in slices {
            self.copy_into(slice, &out, offset);
            offset += slice.len();
        }
        out.slice(0, offset)
    }

    /// Like [`Self::concatenate`], but in one launch. The buffers must be on this GPU and consist
    /// of whole words.
    pub(in super::super) fn concatenate_local(&self, slices: &[Buffer<D>]) -> Buffer<D> {
        let out = self.buffer(slices.iter().map(Buffer::len).sum());
        let mut offset = 0;
        let mut runs = Vec::new();
        for slice in slices {
            runs.extend([
                slice.address(),
                out.address() + offset as u64,
                (slice.len() / WORD_BYTES) as u64,
            ]);
            offset += slice.len();
        }
        // Aim for about 16 words per thread.
        let blocks_per_run = (offset / WORD_BYTES / slices.len().max(1))
            .div_ceil(16 * THREADS_PER_BLOCK as usize) as u64;
        let runs = self.upload_u64(&runs);
        let blocks_per_run = blocks_per_run.clamp(1, MAX_BLOCKS_PER_RUN);
        self.launch_grid(
            "copy_runs",
            blocks_per_run * slices.len() as u64,
            THREADS_PER_BLOCK,
            0,
            &[runs.arg(), Arg::U32(blocks_per_run as u32)],
        );
        out
    }

    /// Distributes a segment's witness over all GPUs: the stacked rows that are committed, and all
    /// columns, whether or not they are stored in those rows. The data starts on this GPU, which
    /// retains only its own shard.
    pub(in super::super) fn distribute(
        &self,
        witness: WitnessBuffers<Self>,
        row_log: Option<usize>,
    ) -> WitnessBuffers<Self> {
        let Some(group) = &self.group else {
            return witness;
        };
        let WitnessBuffers { columns, rows, .. } = witness;
        // Each GPU gets a shard of every long column and a copy of every short column.
        let byte_range = |gpu: usize, column: &Column<D>| {
            if group.should_shard(column.len) {
                group.shard_range(gpu, WORD_BYTES * column.len)
            } else {
                0..WORD_BYTES * column.len
            }
        };
        let mut column_parts: Vec<Vec<Buffer<D>>> = columns.iter().map(|_| Vec::new()).collect();
        // `beside` counts the bytes that the columns take in addition to the rows.
        let mut beside = 0;
        for (i, gpu) in group.gpus.iter().enumerate() {
            let slices: Vec<_> = columns
                .iter()
                .map(|column| self.local_range(&column.data, byte_range(i, column)))
                .collect();
            let packed = gpu.to_local(&self.concatenate_local(&slices));
            let mut offset = 0;
            for (slice, parts) in slices.iter().zip(&mut column_parts) {
                parts.push(packed.slice(offset, slice.len()));
                offset += slice.len();
            }
            beside += offset;
        }
        let to_column = |(column, parts): (&Column<D>, Vec<Buffer<D>>)| Column {
            data: if group.should_shard(column.len) {
                Buffer::from_shards(parts)
            } else {
                Buffer::from_copies(parts)
            },
            len: column.len,
        };
        let columns = columns.iter().zip(column_parts).map(to_column).collect();
        let unit = row_log.map(|log| (WORD_BYTES * ROWS_PER_HASH_BLOCK) << log);
        let data = group.build_sharded(WORD_BYTES * rows.len, unit, |gpu, range| {
            gpu.concatenate(&rows.data.slices(&range))
        });
        WitnessBuffers {
            columns,
            rows: Column {
                data,
                len: rows.len,
            },
            beside,
        }
    }

    /// Uploads host bytes, sharded over all GPUs without duplication.
    pub(in super::super) fn upload_sharded(&self, bytes: &[u8]) -> Buffer<D> {
        self.sharded(bytes.len(), |gpu, range| {
            gpu.upload_overlapped(&bytes[range])
        })
    }

    /// Allocates memory that no queued kernel uses, sharded as by [`Self::upload_sharded`].
    pub(in super::super) fn idle_sharded(&self, bytes: usize) -> Buffer<D> {
        self.sharded(bytes, |gpu, range| gpu.idle_buffer(range.len()))
    }

    /// Builds a buffer from the shards that `make` returns. A short buffer stays on this GPU.
    pub(in super::super) fn sharded(
        &self,
        bytes: usize,
        make: impl Fn(&Self, Range<usize>) -> Buffer<D>,
    ) -> Buffer<D> {
        let group = self.group.as_deref();
        let Some(group) = group.filter(|_| bytes >> self.shard_min_log > 0) else {
            return make(self, 0..bytes);
        };
        group.build_sharded(bytes, None, |gpu, range| {
            make(gpu, range.clone()).slice(0, range.len())
        })
    }

    /// Splits a range of `data` into parts of whole units. Each unit goes to the GPU that stores
    /// its first byte.
    pub(super) fn split_by_owner(
        &self,
        data: &Buffer<D>,
        range: Range<usize>,
        unit: usize,
    ) -> Vec<Part<'_, D>> {
        let mut parts = Vec::new();
        let mut offset = range.start;
        while let Some(next) = data.slices(&(offset..range.end)).first() {
            let bytes = if offset + next.len() == range.end {
                next.len()
            } else {
                (next.len() / unit).max(1) * unit
            };
            let gpu = self.owner_of(next);
            let end = range.end.min(offset + bytes);
            parts.push(Part {
                gpu,
                offset: offset - range.start,
                data: gpu.local_range(data, offset..end),
            });
            offset = end;
        }
        parts
    }
}

impl<D: Device> GpuGroup<D> {
    /// Divides `bytes` bytes into one range of whole units per GPU, as far as the units go, and
    /// builds each shard with `make`.
    fn build_sharded(
        &self,
        bytes: usize,
        unit: Option<usize>,
        make: impl Fn(&CudaBackend<D>, Range<usize>) -> Buffer<D>,
    ) -> Buffer<D> {
        let count = self.gpus.len();
        let unit =
            unit.unwrap_or_else(|| 1 << (bytes / (MIN_UNITS_PER_GPU * count)).max(16).ilog2());
        let end = |gpu: usize| ((gpu * bytes.div_ceil(unit)).div_ceil(count) * unit).min(bytes);
        Buffer::from_shards(self.map_sequential(|i, gpu| make(gpu, end(i)..end(i + 1))))
    }

    /// Shards a column or vector whose size in bytes is a power of two.
    pub(in super::super) fn shard_buffer(&self, data: &Buffer<D>) -> Buffer<D> {
        Buffer::from_shards(self.map_sequential(|i, gpu| {
            gpu.concatenate(&data.slices(&self.shard_range(i, data.len())))
        }))
    }
}
