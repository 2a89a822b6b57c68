//! Runs consecutive segments of a model on one GPU, or on several that each hold a slice of them.
//!
//! The calling thread prepares all memory and reads the weights. A thread for each GPU then uploads
//! the pass's inputs, launches the same sequence of kernels and sums, and downloads the outputs.

use super::cache_transfer::SlicedCaches;
use super::delta::RecurrentCaches;
use super::gpu::{Buffer, CountedBytes, GenerationGpu, GpuSet};
use super::inputs::{DeviceState, InputLayout, PartialPass};
use super::kernels::PAGE_POSITIONS;
use super::layout::cached_layers;
use super::outputs::{self, Outputs};
use super::overflow;
use super::pass::Launcher;
use super::placement::Share;
use super::rank::Rank;
use super::weight_cache::{SharedSegments, WeightCache};
use super::weights::SegmentLayout;
use super::workspace::Workspace;
use crate::DeviceError;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::{CacheId, GenerationError, Overflow, StateReceiver};
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

/// The result of a pass through a part.
pub(super) struct PartOutput<'a> {
    /// The tokens and any logits, if the pass ends with the head.
    pub values: Vec<i32>,
    /// The input of the next part, unless the pass ends with the head.
    pub state: Option<DeviceState<'a>>,
}

/// Consecutive segments of a model on their GPUs.
pub(super) struct Part {
    pub segments: Range<usize>,
    /// The layers that have attention, in their order in a page.
    pub cached_layers: Vec<usize>,
    pub ranks: Vec<Rank>,
    /// The part of each cache that delta slices have in place of pages.
    pub recurrent: RecurrentCaches,
    /// The GPUs of the ranks, if there are several.
    set: Option<Arc<GpuSet>>,
    weights: WeightCache,
    /// The activations of each rank, or none while there is no sequence.
    workspaces: Vec<Buffer>,
    /// The number of positions that have been written in each KV cache.
    lengths: BTreeMap<CacheId, usize>,
    /// The time at which each KV cache that is on the GPUs was last written.
    written_at: BTreeMap<CacheId, Instant>,
    _assigned: Vec<CountedBytes>,
}

impl Part {
    /// Assigns shares of the same segments to GPUs, which must be those of `set` if there are
    /// several. The weights are uploaded when they are first needed.
    pub(crate) fn new(
        model: &Int16Model,
        gpus: &[GenerationGpu],
        shares: &[Share],
        set: Option<Arc<GpuSet>>,
        shared: SharedSegments,
    ) -> Result<Self, DeviceError> {
        let segments = shares[0].segments();
        let ranks = gpus.iter().zip(shares);
        Ok(Self {
            cached_layers: cached_layers(model, &segments).collect(),
            segments,
            _assigned: (ranks.clone())
                .map(|(gpu, share)| gpu.assign(share.weight_bytes(model)))
                .collect(),
            ranks: ranks
                .map(|(gpu, share)| Rank::new(gpu, model, share))
                .collect::<Result<_, _>>()?,
            recurrent: RecurrentCaches::new(model, shares),
            set,
            weights: WeightCache::new(shared),
            workspaces: Vec::new(),
            lengths: BTreeMap::new(),
            written_at: BTreeMap::new(),
        })
    }

    pub(crate) const fn is_sliced(&self) -> bool {
        self.set.is_some()
    }

    pub(crate) fn is_resident(&self, segment: usize) -> bool {
        self.weights.contains(segment)
    }

    /// Uploads a segment's weights, unless that would exceed generation's memory limit.
    pub(crate) fn load(
        &mut self,
        model: &Int16Model,
        source: &dyn Source,
        segment: usize,
    ) -> Result<(), GenerationError> {
        let fits = |rank: &Rank| {
            let bytes = SegmentLayout::new(model, rank.slice, segment).bytes;
            rank.gpu.used_bytes() + bytes <= rank.gpu.info().budget
        };
        if self.ranks.iter().all(fits) {
            self.weights.load(&self.ranks, model, source, segment)?;
        }
        Ok(())
    }

    /// Returns whether the caches can grow by this many positions without displacing weights. The
    /// positions may be those of a new sequence.
    pub(crate) fn has_room(&self, positions: usize) -> bool {
        self.ranks.iter().enumerate().all(|(index, rank)| {
            let records = self.recurrent.layout(index);
            rank.has_room(positions, records.sequence_bytes(positions))
        })
    }

    /// Adds pages to a cache until it has room for `positions` positions. One that was swapped out
    /// returns to the GPUs.
    pub(crate) fn grow_cache(
        &mut self,
        cache: CacheId,
        positions: usize,
    ) -> Result<(), DeviceError> {
        let first = self.segments.start;
        for rank in &mut self.ranks {
            let pages = rank.caches.entry(cache).or_default();
            let swapped = rank.swapped.get(&cache).map_or(&[][..], Vec::as_slice);
            let page_count = positions.div_ceil(PAGE_POSITIONS).max(swapped.len());
            while rank.page_bytes > 0 && pages.len() < page_count {
                pages.push(self.weights.allocate(&rank.gpu, rank.page_bytes, first)?);
            }
            for (page, bytes) in pages.iter().zip(swapped) {
                page.upload(0, bytes)?;
            }
            rank.swapped.remove(&cache);
        }
        Ok(())
    }

    /// Fills the cache `to` with the first `positions` entries of `from`.
    pub(crate) fn copy_cache(
        &mut self,
        from: CacheId,
        to: CacheId,
        positions: usize,
    ) -> Result<(), DeviceError> {
        self.grow_cache(to, positions)?;
        self.recurrent
            .copy(from, to, positions, &mut |rank, bytes| {
                (self.weights).allocate(&self.ranks[rank].gpu, bytes, self.segments.start)
            })?;
        for rank in &self.ranks {
            rank.copy_cache(from, to, positions)?;
        }
        self.record_length(to, positions);
        Ok(())
    }

    /// Frees a cache.
    pub(crate) fn release(&mut self, cache: CacheId) {
        self.lengths.remove(&cache);
        self.recurrent.release(cache);
        for rank in &mut self.ranks {
            rank.swapped.remove(&cache);
        }
        self.free_pages(cache);
    }

    /// Returns the caches on the GPUs, each with the time at which it was last written.
    pub(crate) const fn written_at(&self) -> &BTreeMap<CacheId, Instant> {
        &self.written_at
    }

    /// Moves a cache to host memory, where it stays until its sequence continues.
    pub(crate) fn swap_out(&mut self, cache: CacheId) -> Result<(), DeviceError> {
        let length = self.lengths.get(&cache).copied().unwrap_or(0);
        for rank in &mut self.ranks {
            rank.swap_out(cache, length)?;
        }
        self.recurrent.swap_out(cache)?;
        self.free_pages(cache);
        Ok(())
    }

    /// Frees a cache's GPU memory, and with the last cache also the activations.
    fn free_pages(&mut self, cache: CacheId) {
        self.written_at.remove(&cache);
        for rank in &mut self.ranks {
            rank.caches.remove(&cache);
        }
        if self.ranks.iter().all(|rank| rank.caches.is_empty()) {
            self.workspaces.clear();
        }
    }

    /// Frees the weights and the activations, and returns the KV caches.
    pub(crate) fn into_caches(self) -> SlicedCaches {
        SlicedCaches {
            ranks: self.ranks,
            lengths: self.lengths,
            recurrent: self.recurrent,
        }
    }

    /// Records that a cache's first `positions` positions have been written.
    fn record_length(&mut self, cache: CacheId, positions: usize) {
        let length = self.lengths.entry(cache).or_default();
        *length = positions.max(*length);
        self.written_at.insert(cache, Instant::now());
    }

    /// Runs a pass whose indices have been checked. `receiver` gets nothing unless all GPUs succeed.
    pub(crate) fn run(
        &mut self,
        model: &Int16Model,
        source: &dyn Source,
        pass: &PartialPass<'_>,
        progress: &dyn Fn(),
        on_out_of_range: &dyn Fn(usize, Overflow),
        receiver: &mut dyn StateReceiver,
    ) -> Result<PartOutput<'_>, GenerationError> {
        let head = model.layers.len() + 1;
        let Range { start, mut end } = pass.segments;
        let has_head = end > head;
        // A prefill chunk that completes no prompt needs no head.
        if has_head && pass.requests.is_empty() {
            end = head;
        }
        for row in pass.rows {
            self.grow_cache(row.cache, row.position as usize + 1)?;
        }
        let records = self.recurrent.plan(pass.rows, &mut |rank, bytes| {
            self.weights.allocate(&self.ranks[rank].gpu, bytes, start)
        })?;
        let inputs = InputLayout::new(model, pass.shape(model));
        let upload = inputs.encode(model, pass);
        let layouts: Vec<Workspace<'_>> = (self.ranks.iter())
            .map(|rank| Workspace::new(model, rank.slice, &inputs, pass.positions()))
            .collect();
        self.reserve_workspaces(&layouts, start)?;

        // A round runs the segments that are resident together, which normally are all of them.
        let mut downloads = Vec::new();
        let mut next = start;
        while next < end {
            self.weights.load(&self.ranks, model, source, next)?;
            let round = next..(next..end).find(|&s| !self.is_resident(s)).unwrap_or(end);
            downloads = self.on_each_gpu(|gpu, index| {
                let (layout, buffer) = (&layouts[index], &self.workspaces[index]);
                if round.start == start {
                    let mut own = inputs.with_pages(&upload, pass, &self.ranks[index].caches);
                    (self.recurrent).encode(&records, index, layout, buffer, &mut own);
                    layout.write_inputs(buffer, &own, pass)?;
                }
                let launch = |gpu: &GenerationGpu| self.launch(model, gpu, index, layout, &round);
                match inputs.shape.graph_key(buffer, self.weights.evictions()) {
                    Some(key) if round == (start..end) => gpu.replay(&key, launch)?,
                    _ => gpu.run_once(launch)?,
                }
                if round.end < end {
                    return gpu.synchronise().map(|()| Outputs::default());
                }
                let logit_count = pass.logit_rows() * self.ranks[index].size.tokens;
                outputs::download(layout, buffer, logit_count)
            })?;
            (round.start.max(1)..round.end.min(head)).for_each(|_| progress());
            next = round.end;
        }
        for row in pass.rows {
            self.record_length(row.cache, row.position as usize + 1);
        }
        self.recurrent.finish(records);
        overflow::warn(
            model,
            &outputs::overflows(&inputs, &downloads),
            on_out_of_range,
        );
        if has_head {
            return Ok(PartOutput {
                values: outputs::tokens_and_logits(&inputs, pass, &downloads),
                state: None,
            });
        }
        outputs::deliver_states(model, &layouts[0], &self.workspaces[0], receiver)?;
        Ok(PartOutput {
            values: Vec::new(),
            state: Some(layouts[0].last_state(model, &self.workspaces[0])),
        })
    }

    /// Makes every rank's workspace large enough for its layout. They are replaced together, so
    /// that all ranks discard their graphs together.
    fn reserve_workspaces(
        &mut self,
        layouts: &[Workspace<'_>],
        next_segment: usize,
    ) -> Result<(), DeviceError> {
        let fits = |(buffer, layout): (&Buffer, &Workspace<'_>)| buffer.bytes() >= layout.bytes;
        if self.workspaces.is_empty() || !self.workspaces.iter().zip(layouts).all(fits) {
            self.workspaces.clear();
            self.workspaces = (self.ranks.iter().zip(layouts))
                .map(|(rank, layout)| {
                    (self.weights).allocate(&rank.gpu, layout.bytes_with_slack(), next_segment)
                })
                .collect::<Result<_, _>>()?;
        }
        Ok(())
    }

    /// Calls `work` with each GPU and the index of its rank, while proving yields to it.
    fn on_each_gpu<T: Send>(
        &self,
        work: impl Fn(&GenerationGpu, usize) -> Result<T, DeviceError> + Sync,
    ) -> Result<Vec<T>, GenerationError> {
        let Some(set) = &self.set else {
            let gpu = &self.ranks[0].gpu;
            return Ok(vec![gpu.in_turn(|| work(gpu, 0))?]);
        };
        set.run(0..self.ranks.len(), |gpu, index| Ok(work(gpu, index)?))
    }

    /// Launches one rank's kernels and sums for these resident segments.
    fn launch(
        &self,
        model: &Int16Model,
        gpu: &GenerationGpu,
        index: usize,
        workspace: &Workspace<'_>,
        segments: &Range<usize>,
    ) -> Result<(), DeviceError> {
        let rank = &self.ranks[index];
        let launcher = Launcher {
            gpu,
            model,
            size: rank.size,
            tables: &rank.tables,
            table_buffer: &rank.table_buffer,
            cached_layers: &self.cached_layers,
            records: self.recurrent.layout(index),
            workspace,
            buffer: &self.workspaces[index],
        };
        segments.clone().try_for_each(|segment| {
            let layout = SegmentLayout::new(model, rank.slice, segment);
            launcher.segment(self.weights.buffer(segment, index), &layout)
        })
    }
}
