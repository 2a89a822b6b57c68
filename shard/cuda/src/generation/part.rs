//! Holds one GPU's part of a model: its resident weights, KV caches and activations.
//!
//! KV caches and activations must be on the GPU, whereas weights can be uploaded again. So when
//! memory runs short, the segment that will be needed last is evicted, and from then on it is
//! streamed in every pass until there is room for it again.

use super::gpu::{Buffer, CountedBytes, GenerationGpu, Grid};
use super::kernels::{PAGE_POSITIONS, VECTOR_BYTES};
use super::layout::{Dimensions, Upload, layers_of};
use super::pass::{Launcher, Stream};
use super::weights::{SegmentArrays, SegmentLayout, Tables};
use super::workspace::{DeviceState, PartialPass, Workspace};
use crate::DeviceError;
use obelysk_model::infer::decoder::Source;
use obelysk_model::infer::int16::accelerator::{CacheId, GenerationError, checked_segment};
use obelysk_protocol::circuit::descriptor::Int16Model;
use std::collections::BTreeMap;
use std::ops::Range;

/// A new workspace is larger than its pass by its size divided by this number, so that it is not
/// replaced whenever a context grows by a token.
const WORKSPACE_SLACK_DIVISOR: usize = 4;

/// The memory limit divided by this number stays free of retained KV caches, for activations and
/// for the first pages of new sequences.
const HEADROOM_DIVISOR: usize = 16;

/// The weights that are on one GPU, by segment.
struct ResidentWeights {
    gpu: GenerationGpu,
    segments: BTreeMap<usize, Buffer>,
    has_warned_of_streaming: bool,
}

impl ResidentWeights {
    /// Allocates memory just before `next_segment` runs, and evicts weights until it fits.
    fn allocate(&mut self, bytes: usize, next_segment: usize) -> Result<Buffer, DeviceError> {
        loop {
            let error = match self.gpu.allocate(bytes) {
                Err(error) if error.is_full() => error,
                outcome => return outcome,
            };
            let needed_last = self.segments.range(..next_segment).next_back();
            let Some((&segment, _)) = needed_last.or(self.segments.last_key_value()) else {
                return Err(error);
            };
            self.segments.remove(&segment);
            if !std::mem::replace(&mut self.has_warned_of_streaming, true) {
                tracing::warn!(
                    gpu = self.gpu.info().name,
                    "the weights and KV caches do not fit the GPU together, so some layers are \
                     uploaded again for every token, which is slow; use more GPUs, or generate \
                     fewer sequences at a time"
                );
            }
        }
    }

    /// Returns a segment's weights, and uploads them first if they are not resident.
    fn get(
        &mut self,
        model: &Int16Model,
        source: &dyn Source,
        segment: usize,
    ) -> Result<&Buffer, GenerationError> {
        if !self.segments.contains_key(&segment) {
            let weights = checked_segment(model, source, segment)?;
            let layout = SegmentLayout::new(model, segment);
            let buffer = self.allocate(layout.bytes, segment)?;
            layout.upload(&buffer, model, &weights)?;
            self.segments.insert(segment, buffer);
        }
        Ok(&self.segments[&segment])
    }
}

/// The result of a pass on one GPU.
pub(super) struct PartOutput<'a> {
    /// The tokens if the pass ends with the head, and otherwise the hidden states that it saves.
    pub values: Vec<i32>,
    /// The input of the next GPU, unless the pass ends with the head.
    pub state: Option<DeviceState<'a>>,
}

/// Consecutive segments of a model on one GPU.
pub(super) struct Part {
    gpu: GenerationGpu,
    pub segments: Range<usize>,
    /// The layers that have attention, in their order in a page.
    cached_layers: Vec<usize>,
    size: Dimensions,
    weights: ResidentWeights,
    tables: Tables,
    table_buffer: Buffer,
    /// The pages of each KV cache. A cache grows by a page at a time, so it is never copied.
    caches: BTreeMap<CacheId, Vec<Buffer>>,
    workspace: Option<Buffer>,
    _assigned: CountedBytes,
}

impl Part {
    /// Assigns `segments` to a GPU. Their weights are uploaded when they are first needed.
    pub fn new(
        gpu: &GenerationGpu,
        model: &Int16Model,
        segments: Range<usize>,
    ) -> Result<Self, DeviceError> {
        let mut upload = Upload::default();
        let tables = Tables::new(model, &mut upload);
        let table_buffer = gpu.allocate(upload.bytes.len())?;
        table_buffer.upload(0, &upload.bytes)?;
        Ok(Self {
            gpu: gpu.clone(),
            cached_layers: layers_of(model, &segments)
                .filter(|&layer| model.layers[layer].has_attention())
                .collect(),
            size: Dimensions::of(model),
            weights: ResidentWeights {
                gpu: gpu.clone(),
                segments: BTreeMap::new(),
                has_warned_of_streaming: false,
            },
            tables,
            table_buffer,
            caches: BTreeMap::new(),
            workspace: None,
            _assigned: gpu.assign(weight_bytes(model, segments.clone())),
            segments,
        })
    }

    pub fn is_resident(&self, segment: usize) -> bool {
        self.weights.segments.contains_key(&segment)
    }

    /// Uploads a segment's weights, unless that would exceed generation's memory limit.
    pub fn load(
        &mut self,
        model: &Int16Model,
        source: &dyn Source,
        segment: usize,
    ) -> Result<(), GenerationError> {
        let bytes = SegmentLayout::new(model, segment).bytes;
        if self.gpu.used_bytes() + bytes <= self.gpu.info().budget {
            self.weights.get(model, source, segment)?;
        }
        Ok(())
    }

    /// Returns whether the KV caches can grow by this many positions without displacing weights.
    pub fn has_room(&self, positions: usize) -> bool {
        let page_bytes = self.size.page_bytes(self.cached_layers.len());
        let budget = self.gpu.info().budget;
        self.gpu.used_bytes() + positions.div_ceil(PAGE_POSITIONS) * page_bytes
            <= budget - budget / HEADROOM_DIVISOR
    }

    /// Adds pages to a cache until it has room for `positions` positions.
    fn grow_cache(&mut self, cache: CacheId, positions: usize) -> Result<(), DeviceError> {
        let pages = self.caches.entry(cache).or_default();
        let page_bytes = self.size.page_bytes(self.cached_layers.len());
        while page_bytes > 0 && pages.len() * PAGE_POSITIONS < positions {
            pages.push(self.weights.allocate(page_bytes, self.segments.start)?);
        }
        Ok(())
    }

    /// Fills the cache `to` with the first `positions` entries of `from`.
    pub fn copy_cache(
        &mut self,
        from: CacheId,
        to: CacheId,
        positions: usize,
    ) -> Result<(), DeviceError> {
        self.grow_cache(to, positions)?;
        let originals = self.caches.get(&from).into_iter().flatten();
        let starts = (0..positions).step_by(PAGE_POSITIONS);
        for ((original, page), start) in originals.zip(&self.caches[&to]).zip(starts) {
            let vectors = page.bytes() / VECTOR_BYTES;
            self.gpu.launch(
                "copy_page",
                Grid::for_elements(vectors),
                &[
                    &original.at(0),
                    &self.size.padded_dim,
                    &(positions - start),
                    &vectors,
                    &page.at(0),
                ],
            )?;
        }
        Ok(())
    }

    /// Frees a cache, and with the last one also the activations.
    pub fn release(&mut self, cache: CacheId) {
        self.caches.remove(&cache);
        if self.caches.is_empty() {
            self.workspace = None;
        }
    }

    /// Runs a pass whose indices have been checked.
    pub fn run(
        &mut self,
        model: &Int16Model,
        source: &dyn Source,
        pass: &PartialPass<'_>,
        progress: &dyn Fn(),
    ) -> Result<PartOutput<'_>, GenerationError> {
        for row in pass.rows {
            self.grow_cache(row.cache, row.position as usize + 1)?;
        }
        let workspace = Workspace::new(model, pass, &self.caches);
        let reusable = self
            .workspace
            .take()
            .filter(|buffer| buffer.bytes() >= workspace.bytes);
        let buffer = match reusable {
            Some(buffer) => buffer,
            None => self.weights.allocate(
                workspace.bytes + workspace.bytes / WORKSPACE_SLACK_DIVISOR,
                pass.segments.start,
            )?,
        };
        let buffer = &*self.workspace.insert(buffer);
        workspace.write_inputs(buffer, pass)?;
        let tokens = || {
            Ok(PartOutput {
                values: workspace.download_tokens(model, buffer)?,
                state: None,
            })
        };
        let launcher = Launcher {
            gpu: &self.gpu,
            model,
            size: self.size,
            tables: &self.tables,
            table_buffer: &self.table_buffer,
            workspace: &workspace,
            buffer,
        };
        let stream_values = workspace.row_count * self.size.width;
        let mut x = buffer.at(workspace.input);
        for (i, segment) in pass.segments.clone().enumerate() {
            let slot = if pass.saves_rows { i } else { 0 };
            let stream = Stream {
                before: x,
                after: buffer.at(workspace.streams + slot * stream_values * size_of::<i32>()),
            };
            let arrays = SegmentLayout::new(model, segment).arrays;
            // A prefill chunk that completes no prompt needs no head.
            if matches!(arrays, SegmentArrays::Head(_)) && pass.requests.is_empty() {
                return tokens();
            }
            let weights = self.weights.get(model, source, segment)?;
            match arrays {
                SegmentArrays::Embedding(layout) => launcher.embed(weights, &layout, stream)?,
                SegmentArrays::Layer(layout) => {
                    let index = segment - 1;
                    if segment == pass.segments.start.max(1) && !model.shares_norm(index) {
                        launcher.normalise(index, x)?;
                    }
                    let cache_layer = self.cached_layers.partition_point(|&layer| layer < index);
                    launcher.layer(weights, &layout, index, cache_layer, stream)?;
                    progress();
                }
                SegmentArrays::Head(layout) => {
                    launcher.head(weights, &layout, x)?;
                    return tokens();
                }
            }
            x = stream.after;
        }
        Ok(PartOutput {
            values: workspace.download_states(model, buffer, pass)?,
            state: Some(workspace.last_state(model, buffer, pass)),
        })
    }
}

/// Returns the GPU memory that the weights of `segments` take.
pub(super) fn weight_bytes(model: &Int16Model, segments: Range<usize>) -> usize {
    segments
        .map(|segment| SegmentLayout::new(model, segment).bytes)
        .sum()
}
